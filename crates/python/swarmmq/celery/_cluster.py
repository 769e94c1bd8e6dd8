"""What all of Kombu's connections in one process share, and errors as Kombu expects them."""

from __future__ import annotations

import collections
import functools
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from amqp import exceptions

from .._native import Call, VirtualHost
from .._waiting import block, log
from ..blocking import Client, Producer, connect
from ..errors import ConfigurationError, Error, FailedError, InvalidError

GROUP = "default"
MESSAGE_BYTES_MAX = 16 << 20
_CONNECT_SECONDS = 10
_CALL_SECONDS = 30
# Celery would drop the next step of a chain after an error, and acknowledge the task.
_CALL_SECONDS_IN_TASK = 3600
_REFUSALS = {
    "ACCESS_REFUSED": exceptions.AccessRefused,
    "NOT_FOUND": exceptions.NotFound,
    "RESOURCE_LOCKED": exceptions.ResourceLocked,
    "PRECONDITION_FAILED": exceptions.PreconditionFailed,
    "NOT_IMPLEMENTED": exceptions.AMQPNotImplementedError,
}


def has_code(error: Exception, *codes: str) -> bool:
    return isinstance(error, FailedError) and error.code in codes


def refusal(error: Error) -> Exception | None:
    """The exception that RabbitMQ's transport raises in its place, if there is one."""
    kind = _REFUSALS.get(error.code)
    return kind(str(error), reply_code=kind.code) if kind else None


@contextmanager
def as_kombu() -> Iterator[None]:
    """Celery connects again after an error of the connection."""
    try:
        yield
    except (ConfigurationError, InvalidError):
        raise
    except Error as error:
        lasts = has_code(error, "not_allowed", "limit", "quota")
        kind = exceptions.ChannelError if lasts else exceptions.RecoverableConnectionError
        raise refusal(error) or kind(str(error)) from error


class Unawaited:
    """Calls whose results only the log gets."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._calls: collections.deque[Call[Any]] = collections.deque()
        self._lock = threading.Lock()

    def add(self, call: Call[Any]) -> None:
        self._calls.append(call)
        self.check()

    def check(self, *, waits: bool = False) -> None:
        with self._lock:
            while self._calls:
                try:
                    if not waits and self._calls[0].poll() is ...:
                        return
                    block(self._calls[0])
                except Error as error:
                    # Its queue was deleted, or the call is the parent process's.
                    if not has_code(error, "no_such_address", "address_removed", "forked"):
                        log.warning("%s: %s", self._what, error)
                self._calls.popleft()


@dataclass
class Cluster:
    """One prefix of one cluster. It outlasts outages."""

    client: Client
    prefix: str
    host: VirtualHost
    # For which a call waits through an outage.
    call_seconds: float
    unconfirmed: Unawaited = field(default_factory=lambda: Unawaited("a task may be lost"))
    events: Unawaited = field(default_factory=lambda: Unawaited("an event is dropped"))
    # By queue: the subscriptions of this process that only hold messages, and consume no more.
    idle: collections.Counter[str] = field(default_factory=collections.Counter)
    has_checked_layout: bool = False
    # Those of release 0.2 whose queues may lack their bindings. `None`: they are not listed yet.
    unchecked_old_addresses: set[str] | None = None

    @property
    def is_open(self) -> bool:
        return self.client.connection_state not in ("closed", "rejected")

    @functools.cached_property
    def producer(self) -> Producer:
        """For messages with names of their own."""
        return self.client.producer(deadline=self.call_seconds)


_clusters: dict[tuple[int, str, str, bool], Cluster] = {}


def cluster_at(url: str, prefix: str, connect_timeout: float | None) -> Cluster:
    is_in_task = _is_in_task()
    key = os.getpid(), url, prefix, is_in_task
    known = _clusters.get(key)
    if known and known.is_open:
        return known
    deadline = _CALL_SECONDS_IN_TASK if is_in_task else _CALL_SECONDS
    connect_timeout = connect_timeout or _CONNECT_SECONDS
    client = connect(
        None if url.rstrip("/") == "swarmmq:" else url,
        connect_timeout=_CALL_SECONDS_IN_TASK if is_in_task else connect_timeout,
        deadline=deadline,
        sends_create=False,
    )
    host = client._native.virtual_host(prefix, deadline)
    known = _clusters[key] = Cluster(client, prefix, host, deadline)
    return known


def _is_in_task() -> bool:
    task = getattr(sys.modules.get("celery"), "current_task", None)
    return bool(task and not task.request.is_eager and not task.request.called_directly)
