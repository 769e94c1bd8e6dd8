"""The bytes of Kombu's messages, and what the cluster does for those that are tasks of Celery.

A message is a line of JSON with its properties and headers, and then its body.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias

from kombu import compression, serialization
from kombu.utils.json import dumps, loads

from ..options import SendOptions

# A message as Kombu's virtual transports have it, with `body`, `headers` and `properties`.
Raw: TypeAlias = dict[str, Any]

# A retry is sent while its predecessor is still stored, so a task id has several names.
_NAMES_PER_TASK = 3
# The property of a task that stands in for a revoked one.
_REVOKED = "swarmmq_revoked"
_TRANSIENT_MODE = 1
# The headers of a worker's events, and of its replies to remote control.
_EVENT_HEADERS = ({"hostname"}, {"ticket", "clock"})


class Outgoing(NamedTuple):
    """A message as the native module publishes it."""

    exchange: str
    routing_key: str
    headers: dict[str, Any]
    data: bytes
    options: SendOptions
    # By these `revoke` finds it.
    names: list[str]


def encode(raw: Raw) -> bytes:
    body = raw["body"]
    head: str = dumps({name: value for name, value in raw.items() if name != "body"})
    return b"\n".join([head.encode(), body.encode() if isinstance(body, str) else body or b""])


def decode(data: bytes) -> Raw | None:
    """`None`: it is no message of this transport."""
    head, _, body = data.partition(b"\n")
    try:
        raw: Raw = loads(head)
        is_whole = isinstance(raw["headers"], dict) and raw["properties"]["delivery_info"].keys()
    except Exception:  # The decoder raises anything for hostile input.
        return None
    if not is_whole:
        return None
    raw["properties"].pop("body_encoding", None)
    return raw | {"body": body}


def outgoing(raw: Raw, exchange: str, routing_key: str) -> Outgoing:
    headers = raw["headers"]
    names = []
    if is_task(raw):
        names = task_names(headers["id"])
        retries = headers.get("retries")
        first = retries % len(names) if isinstance(retries, int) else 0
        names = names[first:] + names[:first]
    return Outgoing(exchange, routing_key, headers, encode(raw), _options_of(raw), names)


def _options_of(raw: Raw) -> SendOptions:
    """The cluster keeps a task until its time, and orders it by its priority."""
    properties = raw["properties"]
    priority = int(properties.get("priority") or 0)
    options: SendOptions = {"priority": "low" if priority < 4 else "normal"}
    if priority > 6:
        options["priority"] = "high"
    if is_task(raw):
        # A worker reports a time that it cannot read. One without a zone it reads as UTC.
        with suppress(TypeError, ValueError):
            eta = datetime.fromisoformat(raw["headers"].get("eta"))
            options["at"] = eta if eta.tzinfo else eta.replace(tzinfo=UTC)
    # With a time of its own it is the worker that finds a task expired, and records that.
    if properties.get("expiration") is not None and "at" not in options:
        options["ttl"] = max(int(properties["expiration"]), 1) / 1000
    return options


def is_task(raw: Raw) -> bool:
    return "task" in raw["headers"] and "id" in raw["headers"]


def is_event(raw: Raw) -> bool:
    """Whether a worker sends it from its event loop, which must run through an outage."""
    is_transient = raw["properties"].get("delivery_mode") == _TRANSIENT_MODE
    return is_transient and raw["headers"].keys() in _EVENT_HEADERS


def task_names(task_id: object) -> list[str]:
    return [f"task {task_id} {number}" for number in range(_NAMES_PER_TASK)]


def revoked_ids(raw: Raw, exchange: str) -> list[str]:
    """The tasks that a message revokes for all workers."""
    if not exchange.endswith(".pidbox") or "expires" not in raw["headers"]:
        return []
    body = raw["body"]
    if method := raw["headers"].get("compression"):
        body = compression.decompress(body, method)
    # This process has just serialized it.
    command = serialization.loads(body, raw["content-type"], raw["content-encoding"], force=True)
    if command["method"] != "revoke" or command["destination"] or command.get("pattern"):
        return []
    ids = command["arguments"].get("task_id") or []
    return [ids] if isinstance(ids, str) else list(ids)


def revocation_notice(raw: Raw, queue: str) -> Outgoing:
    """Stands in for a task that was deleted, so that a worker records it as revoked."""
    raw["properties"][_REVOKED] = True
    return Outgoing("", queue, {}, encode(raw), {"priority": "high"}, [])


@contextmanager
def heeding_revocation(properties: dict[str, Any], headers: dict[str, Any]) -> Iterator[None]:
    """Lets this worker take a notice for a revoked task, but not a later task with its id."""
    worker = sys.modules.get("celery.worker.state")
    task_id = headers.get("id")
    if not properties.pop(_REVOKED, False) or not worker or task_id in worker.revoked:
        yield
        return
    worker.revoked.add(task_id)
    try:
        yield
    finally:
        worker.revoked.discard(task_id)


def rejected(raw: Raw, queue: str, exchange: str, routing_key: str | None) -> Outgoing:
    """A rejected message for the dead-letter exchange of its queue, with RabbitMQ's headers."""
    headers, properties = dict(raw["headers"]), dict(raw["properties"])
    origin = properties["delivery_info"]
    key = origin["routing_key"] if routing_key is None else routing_key
    death = {
        "queue": queue,
        "reason": "rejected",
        "count": 1,
        "time": datetime.now(UTC).replace(microsecond=0, tzinfo=None),
        "exchange": origin["exchange"],
        "routing-keys": [origin["routing_key"]],
    }
    if expiration := properties.pop("expiration", None):
        death["original-expiration"] = expiration
    others = []
    for earlier in headers.get("x-death", []):
        if (earlier.get("queue"), earlier.get("reason")) == (queue, "rejected"):
            death = earlier | {"count": earlier.get("count", 0) + 1}
        else:
            others.append(earlier)
    headers["x-death"] = [death, *others]
    for name, value in [("queue", queue), ("reason", "rejected"), ("exchange", origin["exchange"])]:
        headers.setdefault(f"x-first-death-{name}", value)
        headers[f"x-last-death-{name}"] = value
    properties["delivery_info"] = {"exchange": exchange, "routing_key": key}
    return outgoing(raw | {"headers": headers, "properties": properties}, exchange, key)
