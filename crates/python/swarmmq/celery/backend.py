"""The result backend of Celery: `result_backend = "swarmmq://HOST,HOST?keyring=PATH"`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any

from celery import maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError, ChordError, TimeoutError
from celery.result import ResultSet
from kombu.utils.encoding import ensure_bytes

from .._waiting import log
from ..errors import UnknownOutcomeError, UnreachableError
from ._chords import Chord, ExpiredError, Node, members_of
from ._cluster import MESSAGE_BYTES_MAX, cluster_at, has_code
from ._once import sending_once
from ._store import Store, Watch

__all__ = ["Backend"]

# Nothing extends the time of a chord, so it must cover the whole header.
_CHORD_SECONDS = 7 * 24 * 3600
_INTERVAL_SECONDS = 0.5

Meta = dict[str, Any]


class Backend(KeyValueStoreBackend):
    """Its option is `prefix`, by default that of the broker."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True
    # So a group runs its callbacks when its last result is read.
    is_async = True
    key_t = str

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url or "swarmmq://", **options)
        conf = app.conf
        transport = (conf.broker_transport_options or {}) | conf.result_backend_transport_options
        self._prefix = transport.get("prefix", "celery")
        self._failure_seconds = self.prepare_expires(conf.get("result_failure_expires"))
        chord_expires = conf.get("result_chord_expires")
        if chord_expires is None:
            self._chord_seconds = max(self.expires or 0, _CHORD_SECONDS)
        else:
            self._chord_seconds = self.prepare_expires(chord_expires)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: Meta | None = None) -> Any:
        return super().__reduce__(args, (kwargs or {}) | {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """It names the file of a keyring, but has no secret."""
        return str(self.url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        if isinstance(exc, UnknownOutcomeError | UnreachableError):
            return True
        return has_code(exc, "deadline", "quorum_lost", "busy")

    def _store(self, kind: str = "results") -> Store:
        """It is not kept: a child process needs a client of its own."""
        timeout = self.app.conf.broker_connection_timeout
        return Store(cluster_at(self.url, self._prefix, timeout), kind)

    # Values

    def get(self, key: str) -> bytes | None:
        return self._store().get(key)

    def mget(self, keys: list[str]) -> list[bytes | None]:
        return self._store().get_all(keys)

    def set(self, key: str, value: bytes | str) -> None:
        self._store().set(key, _fitting(value), self.expires)

    def _set_with_state(self, key: str, value: bytes | str, state: str) -> None:
        seconds = self._failure_seconds if state == states.FAILURE else self.expires
        self._store().set(key, _fitting(value), seconds)

    def delete(self, key: str) -> None:
        self._store().delete(key)

    # Waiting

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        for _, meta in self._ended([result.id], **options):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        waiting: dict[str, list[Any]] = {}
        for node in result.results:
            if isinstance(node, ResultSet):
                yield node.id, node.results
            elif node._cache:
                yield node.id, node._cache
            else:
                waiting.setdefault(node.id, []).append(node)
        for task_id, meta in self._ended(waiting, **options):
            for node in waiting[task_id]:
                yield task_id, node._maybe_set_cache(meta)

    def _ended(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yields each task when it has ended."""
        self._ensure_not_eager()
        interval = interval or _INTERVAL_SECONDS
        end = math.inf if timeout is None else time.monotonic() + timeout
        next_interval = time.monotonic() + interval
        pending = {self.get_key_for_task(task_id): task_id for task_id in task_ids}
        with closing(Watch(self._store(), pending)) as watch:
            changes = watch.read()
            while True:
                count = len(pending)
                for key, value in changes:
                    meta = self.decode_result(value)
                    if on_message:
                        on_message(meta)
                    if meta["status"] in states.READY_STATES:
                        watch.drop(key)
                        yield pending.pop(key), meta
                # Also at an end: Celery then raises the error of a parent, and not `ChordError`.
                if len(pending) < count or time.monotonic() >= next_interval:
                    if on_interval:
                        on_interval()
                    next_interval = time.monotonic() + interval
                if not pending:
                    return
                if time.monotonic() >= end:
                    raise TimeoutError("The operation timed out.")
                changes = watch.wait(min(end, next_interval) - time.monotonic())

    # Chords

    def _chord(self, group_id: str) -> Chord:
        key = self.get_key_for_chord(group_id)
        return Chord.find(self._store("chords"), self._chord_seconds, key)

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args
        header = [_node_of(result) for result in results]
        key = self.get_key_for_chord(group_id)
        Chord.begin(self._store("chords"), self._chord_seconds, key, header)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        try:
            chord = self._chord(chord_id)
        except ExpiredError:
            raise _expired(chord_id) from None
        for task_id in members_of(_node_of(result)):
            chord.add_member(task_id)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if not request.id or not request.group:
            return
        encoded = self.encode([state, self.encode_result(result, state), request.group_index])
        body = maybe_signature(request.chord, app=self.app)
        try:
            chord = self._chord(request.group)
            if chord.report(str(request.id), _fitting(encoded)):
                self._send_body(chord, body)
                chord.close()
        except ExpiredError:
            # Of all the members that notice it, the first reports it.
            if self.get_state(body.id) not in states.READY_STATES:
                self._fail_body(body, _expired(request.group))

    def _send_body(self, chord: Chord, body: Any) -> None:
        header, added, outcomes = chord.collect()
        try:
            results = self._results(header, added, outcomes)
            with sending_once(f"chord {chord.run}"):
                body.delay(results)
        except ChordError as error:
            self._fail_body(body, error)
        except Exception as cause:
            failure = ChordError(f"Callback error: {cause!r}")
            failure.__cause__ = cause
            self._fail_body(body, failure)

    def _results(
        self, header: list[Node], added: list[str], outcomes: dict[str, bytes]
    ) -> list[Any]:
        """In the order of the header. An added task follows the one that has added it."""
        decoded = {task_id: self.decode(outcome) for task_id, outcome in outcomes.items()}

        def result_of(node: Node) -> Any:
            if not isinstance(node, str):
                return [result_of(child) for child in node]
            state, result, _ = decoded[node]
            if state in states.EXCEPTION_STATES:
                result = self.exception_to_python(result)
            if state in states.PROPAGATE_STATES:
                raise ChordError(f"Dependency {node} raised {result!r}") from result
            return result

        placed: list[tuple[int, Node]] = list(enumerate(header))
        for task_id in added:
            index = decoded[task_id][2]
            placed.append((len(header) if index is None else index, task_id))
        return [result_of(node) for _, node in sorted(placed, key=lambda it: it[0])]

    def _fail_body(self, body: Any, error: Exception) -> None:
        """Celery takes the traceback from the exception that is being handled."""
        try:
            raise error
        except ChordError:
            log.exception("the chord with the body %s has failed", body.id)
            self.chord_error_from_stack(body, error)


def _node_of(result: Any) -> Node:
    if isinstance(result, ResultSet):
        return [_node_of(child) for child in result.results]
    return str(result.id)


def _expired(group_id: str) -> Any:
    return ChordError(
        f"chord {group_id} is unknown: its header has run for longer than result_chord_expires, "
        "or its sender has another result backend"
    )


def _fitting(value: bytes | str) -> bytes:
    data: bytes = ensure_bytes(value)
    if len(data) > MESSAGE_BYTES_MAX:
        raise BackendStoreError(
            f"the result has {len(data):,} bytes, and SwarmMQ stores at most {MESSAGE_BYTES_MAX:,};"
            " store it elsewhere and return a reference"
        )
    return data
