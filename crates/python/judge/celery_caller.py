"""A process of a Celery program that sends tasks or remote commands."""

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

from celery.exceptions import TimeoutError as NoResultError

from celery_app import Setup, create
from steps import Result, Run, comes_true, waited

_COUNTDOWN_SECONDS = 2
# Long enough for a deployment to replace the worker.
_REVOKED_COUNTDOWN_SECONDS = 12


class Caller:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._results: dict[str, Any] = {}

    def set_up(self, setup: Setup) -> None:
        os.environ["TZ"] = setup.settings.get("caller_zone", "UTC")
        time.tzset()
        self._setup = setup
        self._app = create(setup)

    def send(self, label: str, task: str = "plain", timing: str = "", **choices: Any) -> Result:
        """`_due` is the time before which the task must not start."""
        now = datetime.now(UTC)
        later = now + timedelta(seconds=_COUNTDOWN_SECONDS)
        timings: dict[str, dict[str, Any]] = {
            "": {},
            "countdown": {"countdown": _COUNTDOWN_SECONDS},
            "eta": {"eta": later.astimezone(timezone(timedelta(hours=-3)))},
            "naive_eta": {"eta": later.replace(tzinfo=None)},
            "past_eta": {"eta": now - timedelta(days=1)},
            "expires_late": {"expires": 3600},
            "expires_waiting": {"expires": 0.5},
            "expires_before_due": {"countdown": _COUNTDOWN_SECONDS, "expires": 0.5},
            "revoked_countdown": {"countdown": _REVOKED_COUNTDOWN_SECONDS},
        }
        options = timings[timing]
        due = now.timestamp() + options.get("countdown", 0)
        if timing in ("eta", "naive_eta"):
            due = later.timestamp()
        if self._setup.settings.get("exchange"):
            key = choices.get("key", "order.new")
            options |= {"exchange": f"{self._run.id}shop", "routing_key": key}
        for _ in range(choices.get("copies", 1)):
            result = self._app.tasks[task].apply_async([label], task_id=self._id(label), **options)
        self._results[label] = result
        if timing == "revoked_countdown":
            result.revoke()
        if timing == "expires_waiting":
            time.sleep(2 * options["expires"])
        return {"_due": due}

    def hold(self, label: str, labels: list[str]) -> None:
        for its_label in labels:
            self.send(its_label, "hold")

    def broadcast(self, label: str) -> None:
        self._app.tasks["plain"].apply_async(
            [label], queue=f"{self._run.id}all", ignore_result=True
        )

    def poll(self, label: str, times: int) -> Result:
        result = self._results[label]
        is_in_time = self._comes_true(lambda: result.state == "STARTED")
        return waited(is_in_time, {"states": [result.state for _ in range(times)]})

    def collect(self, labels: list[str]) -> Result:
        got: list[str] = []
        for label in labels:
            try:
                value = self._results[label].get(self._run.patience_seconds, propagate=False)
            except NoResultError:
                return waited(False, {"got": got})
            got.append(repr(value))
        return {"got": got}

    def revoke_last(self, label: str) -> Result:
        seconds = self._run.patience_seconds
        replies = self._app.control.revoke(self._id(label), reply=True, limit=1, timeout=seconds)
        return waited(bool(replies), {})

    def inspect(self, workers: list[str]) -> Result:
        """Asks all workers, and not those with given names."""
        inspector = self._app.control.inspect(
            timeout=self._run.patience_seconds, limit=len(workers)
        )
        queues = inspector.active_queues() or {}
        counts = {name: len(consumed) for name, consumed in queues.items()}
        return waited(len(counts) == len(workers), {"pongs": inspector.ping(), "queues": counts})

    def await_pongs(self, workers: list[str]) -> Result:
        """A worker sends its acknowledgements in its loop, so two replies come after those."""
        return waited(
            all(self._comes_true(lambda: self._inspected("ping", workers)) for _ in "12"), {}
        )

    def await_quiet(self, workers: list[str]) -> Result:
        """Until no task is in hand, and each is acknowledged."""

        def is_idle() -> bool:
            replies = [self._inspected(command, workers) for command in ("reserved", "active")]
            return all(reply and not any(reply.values()) for reply in replies)

        is_in_time = self._comes_true(lambda: self._backlog() == 0) and self._comes_true(is_idle)
        return self.await_pongs(workers) if is_in_time else waited(False, {})

    def await_backlog(self, messages: int) -> Result:
        if self._comes_true(lambda: self._backlog() == messages):
            return {"messages": messages}
        return waited(False, {"messages": self._backlog()})

    def _backlog(self) -> int:
        with self._app.pool.acquire_channel(block=True) as (_, channel):
            return int(channel.queue_declare(f"{self._run.id}work", passive=True).message_count)

    def _inspected(self, command: str, workers: list[str]) -> dict[str, Any]:
        """Empty unless all reply. A worker that is still starting misses the command."""
        names = [f"{worker}@judge" for worker in workers]
        inspector = self._app.control.inspect(names, timeout=5)
        replies = getattr(inspector, command)() or {}
        return replies if len(replies) == len(names) else {}

    def _comes_true(self, condition: Callable[[], object]) -> bool:
        return comes_true(condition, self._run.patience_seconds, pause_seconds=0.1)

    def _id(self, label: str) -> str:
        return f"{self._run.id}-{label}"
