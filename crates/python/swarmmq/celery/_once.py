"""Stores a task once, although several processes send it: the body of a chord, or a tick."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from .._waiting import block
from ..errors import Error
from ._cluster import Cluster, has_code
from ._messages import Outgoing

# For this time after the first process, a second one stores nothing.
_NAME_SECONDS = 24 * 3600

_names: ContextVar[Iterator[str] | None] = ContextVar("names", default=None)


@contextmanager
def sending_once(name: str) -> Iterator[None]:
    """Names the messages that the block sends by their order. Other brokers ignore it."""
    token = _names.set(f"{name} {number}" for number in itertools.count())
    try:
        yield
    finally:
        _names.reset(token)


def next_name() -> str | None:
    """`None`: no such block runs."""
    names = _names.get()
    return next(names) if names else None


def publish(cluster: Cluster, task: Outgoing, name: str) -> int:
    """Returns the number of queues that have the task, from this call or from an earlier one."""
    options = task.options | {"dedup_key": name, "dedup_for": _NAME_SECONDS}
    count = 0
    for address in block(cluster.host.route(task)):
        try:
            cluster.producer.send(address, task.data, **options)
        except Error as error:
            if not has_code(error, "no_such_address"):
                raise
        else:
            count += 1
    return count
