"""The application of every Celery program. Its tasks write what they do into a journal."""

import json
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from celery import Celery, signals
from celery.exceptions import Reject
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

KEYS = {1: ["order.new"], 2: ["order.new", "invoice.new"]}
"""The routing keys for which each release binds the queue."""


@dataclass(frozen=True)
class Setup:
    url: str
    id: str
    directory: str
    release: int
    # The arguments of the step `configure`.
    settings: dict[str, Any]

    def note(self, event: str, name: str) -> None:
        with Path(self.directory, "journal").open("a") as journal:
            journal.write(f"{event} {name} {time.time()}\n")


def create(setup: Setup) -> Any:
    settings = setup.settings
    app = Celery("judge", broker=setup.url, backend="rpc://")
    app.conf.update(
        broker_transport_options={"confirm_publish": True, "prefix": setup.id},
        broker_connection_timeout=60,
        control_exchange=setup.id,
        event_exchange=f"{setup.id}events",
        task_queues=[_work_queue(setup), Broadcast(f"{setup.id}all")],
        task_default_queue=f"{setup.id}work",
        task_default_delivery_mode="transient" if settings.get("transient") else "persistent",
        task_acks_late=settings.get("acks_late", False),
        worker_prefetch_multiplier=settings.get("prefetch", 4),
        result_expires=None if settings.get("keeps_results") else 86400,
        timezone=settings.get("timezone"),
    )
    _add_tasks(app, setup)
    return app


def _work_queue(setup: Setup) -> Any:
    name = f"{setup.id}work"
    kind = setup.settings.get("exchange")
    durable = not setup.settings.get("transient")
    if not kind:
        return Queue(name, Exchange(name), name, durable=durable)
    exchange = Exchange(f"{setup.id}shop", kind, durable=durable)
    keys = KEYS[setup.release]
    if kind == "topic":
        keys = [key.replace("new", "#") for key in keys]
    return Queue(name, [binding(exchange, key) for key in keys], durable=durable)


def _add_tasks(app: Any, setup: Setup) -> None:
    def plain(task: Any, label: str) -> str:
        return f"result of {label}"

    def fail(task: Any, label: str) -> None:
        raise ValueError(label)

    def retry(task: Any, label: str) -> str:
        if task.request.retries < 2:
            raise task.retry(countdown=task.request.retries)
        return f"{label} after {task.request.retries} retries"

    def reject(task: Any, label: str) -> str:
        if Path(setup.directory, "journal").read_text().count(f"start {label} ") <= 12:
            raise Reject(requeue=True)
        return f"{label} redelivered: {task.request.delivery_info['redelivered']}"

    def hold(task: Any, label: str) -> None:
        while not Path(setup.directory, label).exists():
            time.sleep(0.1)

    for function in (plain, fail, retry):
        app.task(function, name=function.__name__, bind=True)
    app.task(reject, name="reject", bind=True, acks_late=True)
    app.task(hold, name="hold", bind=True, track_started=True)

    def note_start(args: list[str], **_: object) -> None:
        setup.note("start", args[0])

    def note_end(args: list[str], **_: object) -> None:
        setup.note("end", args[0])

    signals.task_prerun.connect(note_start, weak=False)
    # It is sent when the result is stored.
    signals.task_postrun.connect(note_end, weak=False)


def __getattr__(name: str) -> Any:
    """`celery -A celery_app:worker_app`, with a `Setup` as JSON in `JUDGE_SETUP`."""
    if name != "worker_app":
        raise AttributeError(name)
    return create(Setup(**json.loads(os.environ["JUDGE_SETUP"])))
