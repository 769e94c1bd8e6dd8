"""Values by name, for results, chords and schedules.

A value is a message at an address without groups, and its name is the deduplication key. The record
of a message has its body, so reading consumes nothing.
"""

from __future__ import annotations

import collections
import hashlib
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime

from .._native import Call, JobHandle, Receipt, Record
from .._waiting import ThreadMailbox, block, log_warnings
from ..errors import Error
from ..job_records import JobRecord
from ..options import SendOptions
from ._cluster import MESSAGE_BYTES_MAX, Cluster, has_code

_KEY_BYTES_MAX = 256
# Requests that one call has open.
_WINDOW = 256
# Among more names than that, the others get the window after this time.
_WINDOW_SECONDS = 1


class Store:
    """The values at `PREFIX.-state.KIND`. No queue has such an address."""

    def __init__(self, cluster: Cluster, kind: str) -> None:
        self._cluster = cluster
        self._address = f"{cluster.prefix}.-state.{kind}"

    def set(self, name: str, value: bytes, seconds: float | None) -> None:
        """Stores a value for `seconds`. With 0 or `None` it stays."""
        self._send(value, {"dedup_key": _key(name), "replace": True, "ttl": seconds or None})

    def add(self, name: str, value: bytes, seconds: float | None) -> bool:
        """Like `set`, unless the name has a value. Of concurrent calls, one returns true."""
        return not self._send(value, {"dedup_key": _key(name), "ttl": seconds or None}).deduplicated

    def _send(self, value: bytes, options: SendOptions) -> Receipt:
        try:
            return self._cluster.producer.send(self._address, value, **options)
        except Error as error:
            if not has_code(error, "no_such_address", "address_removed"):
                raise
        self._cluster.client.create_address(
            self._address, "none", message_bytes_max=MESSAGE_BYTES_MAX, dedup_window=0
        )
        return self._cluster.producer.send(self._address, value, **options)

    def delete(self, name: str) -> None:
        try:
            self._cluster.client.cancel_message(self._address, dedup_key=_key(name))
        except Error as error:
            if not has_code(error, "no_such_address"):
                raise

    def get(self, name: str) -> bytes | None:
        return _value(block(self._handle(name).record(True)))

    def get_all(self, names: Sequence[str]) -> list[bytes | None]:
        return [_value(record) for record in self._records(names)]

    def _records(self, names: Sequence[str]) -> Iterator[Record | None]:
        for first in range(0, len(names), _WINDOW):
            calls = [self._handle(name).record(True) for name in names[first : first + _WINDOW]]
            if len(calls) == 1:
                yield block(calls[0])
                continue
            records: dict[int, Record | None] = {}
            with closing(_Calls()) as running:
                for number, call in enumerate(calls):
                    running.start(number, call)
                while running.open:
                    records.update(running.wait(_WINDOW_SECONDS))
            yield from (records[number] for number in range(len(calls)))

    def _handle(self, name: str) -> JobHandle:
        """The native one, whose calls can run side by side."""
        return self._cluster.client.job(address=self._address, dedup_key=_key(name))._native


class Watch:
    """The values of some names as they change. Of quick changes it can see only the last."""

    def __init__(self, store: Store, names: Iterable[str]) -> None:
        self._store = store
        self._names = list(names)
        # By the number of its name. A name that was dropped has none.
        self._known: dict[int, Record | None] = {}
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._unwatched: collections.deque[int] = collections.deque()
        self._calls = _Calls()
        self._window_end = time.monotonic() + _WINDOW_SECONDS

    def read(self) -> Iterator[tuple[str, bytes]]:
        """The present values. It must come before `wait`."""
        return self._values(enumerate(self._store._records(self._names)))

    def wait(self, seconds: float) -> Iterator[tuple[str, bytes]]:
        """The values that have changed. Waits at most `seconds`, also in an outage."""
        if time.monotonic() >= self._window_end:
            self._window_end = time.monotonic() + _WINDOW_SECONDS
            if len(self._known) > _WINDOW:
                self._unwatched.extend(self._calls.open)
                self._calls.close()
        while self._unwatched and len(self._calls.open) < _WINDOW:
            number = self._unwatched.popleft()
            if number in self._known:
                handle = self._store._handle(self._names[number])
                self._calls.start(number, handle.changed(self._known[number], True, None))
        return self._values(self._calls.wait(min(seconds, _WINDOW_SECONDS)).items())

    def _values(self, records: Iterable[tuple[int, Record | None]]) -> Iterator[tuple[str, bytes]]:
        for number, record in records:
            self._known[number] = record
            self._unwatched.append(number)
            if (value := _value(record)) is not None:
                yield self._names[number], value

    def drop(self, name: str) -> None:
        """Stops watching a name whose value has just come."""
        del self._known[self._numbers[name]]

    def close(self) -> None:
        self._calls.close()


class _Calls:
    """Calls for which one thread waits at once, each with a number."""

    def __init__(self) -> None:
        self.open: dict[int, Call[Record | None]] = {}
        self._due: list[int] = []
        self._waiting: ThreadMailbox | None = None

    def start(self, number: int, call: Call[Record | None]) -> None:
        self.open[number] = call
        self._due.append(number)

    def wait(self, seconds: float) -> dict[int, Record | None]:
        """The results that have come. It can return early without any."""
        waiting = self._waiting = self._waiting or ThreadMailbox()
        if not self._due and not waiting.wait(max(seconds, 0)):
            log_warnings()
        due, self._due = self._due + waiting.mailbox.take(), []
        results = {}
        for number in due:
            call = self.open.get(number)
            if call and (result := call.poll(waiting.mailbox, number)) is not ...:
                results[number] = result
                del self.open[number]
        return results

    def close(self) -> None:
        while self.open:
            self.open.popitem()[1].cancel()


def _key(name: str) -> bytes:
    key = name.encode()
    return key if 0 < len(key) <= _KEY_BYTES_MAX else hashlib.sha256(key).digest()


def _value(native: Record | None) -> bytes | None:
    record = JobRecord._of(native)
    message = record.message if record else None
    if message is None:
        return None
    # The cluster can delete an expired message late.
    if message.ttl and message.published_at + message.ttl <= datetime.now(UTC):
        return None
    return message.body
