"""Runs a Celery program: starts and stops its workers, and reads the journal of its tasks."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from celery_app import Setup
from celery_caller import Caller
from processes import Process
from steps import MISSED, Result, Run, Step, comes_true, waited

_OWN_VERBS = ["configure", "start", "stop", "kill", "open_gates", "pause", "account"]
_OWN_VERBS += ["await_starts", "await_ends"]
# Importing Celery is no test of the broker, and takes long on a busy machine.
_START_SECONDS_MAX = 120
# Two clocks of one machine, with times that are rounded to milliseconds.
_EARLY_SECONDS_MAX = 0.05


class Interpreter:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._temporary = tempfile.TemporaryDirectory(prefix="judge-")
        self._directory = Path(self._temporary.name)
        (self._directory / "journal").touch()
        self._settings: dict[str, Any] = {}
        self._callers: dict[str, Process] = {}
        self._workers: dict[str, subprocess.Popen[bytes]] = {}
        self._due: dict[str, float] = {}
        self._revoked: set[str] = set()

    def do(self, step: Step) -> Result:
        arguments = step.arguments | step.hints
        if step.verb in _OWN_VERBS:
            return getattr(self, step.verb)(step.place, **arguments) or {}
        result = self._call(step.place, step.verb, **arguments)
        if "_due" in result:
            self._due[arguments["label"]] = result.pop("_due")
        if arguments.get("timing") == "revoked_countdown":
            self._revoked.add(arguments["label"])
        return result

    def close(self) -> None:
        for name in list(self._workers):
            self.kill(name)
        for caller in self._callers.values():
            caller.kill()
        self._temporary.cleanup()

    def configure(self, place: str, **settings: Any) -> None:
        self._settings = settings

    def start(
        self, name: str, pool: str, slots: int, release: int, gossips: bool = False
    ) -> Result:
        words = f"-m celery -A celery_app:worker_app worker -l info -n {name}@judge".split()
        words += ["--pool", pool, "--concurrency", str(slots)]
        quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
        words += ["--task-events"] if gossips else quiet
        setup = {"JUDGE_SETUP": json.dumps(asdict(self._setup(release)))}
        with self._log(name).open("w") as log:
            worker = self._workers[name] = subprocess.Popen(
                [sys.executable, "-u", *words],
                cwd=self._directory,
                env=os.environ | setup,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

        def is_ready() -> bool:
            return f"{name}@judge ready." in self._log(name).read_text()

        comes_true(lambda: is_ready() or worker.poll() is not None, _START_SECONDS_MAX)
        result = self._call("C", "await_pongs", workers=[name]) if is_ready() else waited(False, {})
        return result and result | self._last_words()

    def stop(self, name: str, gates: Sequence[str] = ()) -> Result:
        """A warm shutdown. Held tasks go on once it has begun."""
        worker = self._workers[name]
        worker.terminate()
        has_begun = self._comes_true(lambda: "Warm shutdown" in self._log(name).read_text())
        self.open_gates(name, gates)
        if not has_begun or not self._comes_true(lambda: worker.poll() is not None):
            return waited(False, self._last_words())
        del self._workers[name]
        return {"exit_code": worker.returncode}

    def kill(self, name: str, gates: Sequence[str] = ()) -> None:
        worker = self._workers.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        self.open_gates(name, gates)

    def open_gates(self, place: str, gates: Sequence[str]) -> None:
        for gate in gates:
            (self._directory / gate).touch()

    def pause(self, place: str, seconds: float) -> None:
        time.sleep(seconds)

    def account(self, place: str, stopped: list[str]) -> Result:
        time.sleep(max(0, max(self._due.values(), default=0) - time.time()))
        # It is due after every other task.
        self._call("A", "send", label="last", timing="countdown")
        last = self.await_ends(place, {"last": 1})
        if MISSED in last:
            return last
        result = self._call("C", "await_quiet", workers=sorted(self._workers))
        for name in stopped:
            result |= self.stop(name)
        runs = self._counts("start")
        revoked_runs = sum(runs.pop(label, 0) for label in self._revoked)
        early = [
            label
            for label, at in self._events("start")
            if at < self._due.get(label, 0) - _EARLY_SECONDS_MAX
        ]
        return result | {"runs": dict(runs), "revoked_runs": revoked_runs, "early": sorted(early)}

    def await_starts(self, place: str, labels: list[str]) -> Result:
        return self._await_counts("start", dict.fromkeys(labels, 1))

    def await_ends(self, place: str, runs: dict[str, int]) -> Result:
        return self._await_counts("end", runs)

    def _await_counts(self, event: str, awaited: dict[str, int]) -> Result:
        """The deadline starts anew with each event, since tasks may wait for one another."""
        while missing := Counter(awaited) - self._counts(event):
            if not self._comes_true(lambda: Counter(awaited) - self._counts(event) != missing):
                runs = {label: awaited[label] - missing[label] for label in awaited}
                return waited(False, {"runs": runs} | self._last_words())
        return {"runs": awaited}

    def _events(self, event: str) -> list[tuple[str, float]]:
        lines = (self._directory / "journal").read_text().split("\n")[:-1]
        entries = [line.split() for line in lines]
        return [(label, float(at)) for its_event, label, at in entries if its_event == event]

    def _counts(self, event: str) -> Counter[str]:
        return Counter(label for label, _ in self._events(event))

    def _comes_true(self, condition: Callable[[], object]) -> bool:
        return comes_true(condition, self._run.patience_seconds)

    def _log(self, worker: str) -> Path:
        return self._directory / f"{worker}.log"

    def _last_words(self) -> Result:
        return {"_logs": {name: self._log(name).read_text()[-500:] for name in self._workers}}

    def _setup(self, release: int) -> Setup:
        return Setup(self._run.url, self._run.id, str(self._directory), release, self._settings)

    def _call(self, caller: str, method: str, **arguments: Any) -> Result:
        if caller not in self._callers:
            self._callers[caller] = Process(Caller, self._run)
            self._callers[caller].call("set_up", {"setup": self._setup(2 if caller == "B" else 1)})
        return self._callers[caller].call(method, arguments)
