"""Attempts without a cluster, for the unit tests of handlers and jobs. `testing` exports them."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, cast

from . import _aio_typed, _blocking_typed, _json, _native, aio, blocking
from ._definition import JobCall
from ._native import Message
from ._new_message import NewMessage
from .errors import FailedError, NoSuchJobError
from .options import Data

R = TypeVar("R")


@dataclass(frozen=True)
class SentBatch:
    id: str
    jobs: list[NewMessage]
    on_success: NewMessage | None
    on_failure: NewMessage | None


@dataclass
class Outputs:
    """What a handler has handed in and stored. Put in the `steps` of an earlier attempt."""

    follow_ups: list[NewMessage] = field(default_factory=list)
    added_to_batch: list[NewMessage] = field(default_factory=list)
    batches: list[SentBatch] = field(default_factory=list)
    result: bytes | None = None
    progress: list[bytes] = field(default_factory=list)
    steps: dict[str, bytes] = field(default_factory=dict)
    _returned: set[str] = field(default_factory=set, init=False, repr=False, compare=False)


class _Done:
    """A native call that has its result."""

    def __init__(self, result: object = None) -> None:
        self._result = result

    def poll(self) -> object:
        return self._result

    def cancel(self) -> None:
        """There is nothing to stop."""


class _Work:
    """Has the methods of `_native.Work`."""

    def __init__(self, message: Message, outputs: Outputs) -> None:
        self._message = message
        self._outputs = outputs

    def send(self, message: NewMessage, _: object) -> _Done:
        _native.check_message(message)
        self._outputs.follow_ups.append(message)
        return _Done()

    def add_to_batch(self, message: NewMessage, _: object) -> _Done:
        _native.check_message(message)
        if self._message.batch is None:
            raise NoSuchJobError("this job belongs to no batch", "no_such_job")
        self._outputs.added_to_batch.append(message)
        return _Done()

    def send_batch(
        self,
        messages: list[NewMessage],
        on_success: NewMessage | None,
        on_failure: NewMessage | None,
        _: object,
    ) -> _Done:
        for message in [*messages, *filter(None, [on_success, on_failure])]:
            _native.check_message(message)
        batch = SentBatch(uuid.uuid4().hex, messages, on_success, on_failure)
        self._outputs.batches.append(batch)
        return _Done(batch.id)

    def set_result(self, body: Data) -> None:
        self._outputs.result = _bytes(body)

    def progress(self, body: Data) -> _Done:
        self._outputs.progress.append(_bytes(body))
        return _Done()

    def stored_step(self, name: str) -> _Done:
        if name in self._outputs._returned:
            raise FailedError("a step with this name has returned in this attempt", "exists")
        if name in self._outputs.steps:
            self._outputs._returned.add(name)
        return _Done(self._outputs.steps.get(name))

    def store_step(self, name: str, result: Data) -> _Done:
        self._outputs.steps.setdefault(name, _bytes(result))
        return self.stored_step(name)

    def redrives(self) -> _Done:
        return _Done(0)


class LocalAttempt(blocking.Attempt):
    """From `message`."""

    outputs: Outputs

    def _work(self) -> _native.Work:
        return cast(_native.Work, _Work(self, self.outputs))


class AsyncLocalAttempt(aio.Attempt):
    """From `for_asyncio`."""

    outputs: Outputs

    def _work(self) -> _native.Work:
        return cast(_native.Work, _Work(self, self.outputs))


def message(
    body: Data,
    *,
    address: str = "test",
    key: Data | None = None,
    headers: Mapping[str, Data] | None = None,
    attempt: int = 1,
    in_batch: bool = False,
    id: str | None = None,
) -> LocalAttempt:
    """A message with a new id, for the unit test of a handler. It needs no cluster."""
    pairs = [(name, _bytes(value)) for name, value in (headers or {}).items()]
    content = _bytes(body), None if key is None else _bytes(key), pairs
    origin = id or _new_id(), address, "test", int(time.time() * 1000)
    fields = origin, content, (attempt, attempt > 1, ""), (None, None, None)
    made = LocalAttempt._with(
        Message._of(fields, 0, 0, uuid.uuid4().hex if in_batch else None), None
    )
    made.outputs = Outputs()
    return made


def for_asyncio(message: LocalAttempt) -> AsyncLocalAttempt:
    """The same message for an `async def` handler. The two share their `outputs`."""
    made = AsyncLocalAttempt._with(message, None)
    made.outputs = message.outputs
    return made


class LocalJob(Generic[R]):
    """Runs a call from `JobFunction.bind` in this process, through JSON as a worker does.

    Each `run` is one more attempt, which has the steps of those before.
    """

    id: str
    attempt: int
    outputs: Outputs
    """Those of the latest attempt. A cluster stores its follow-ups only if it has returned."""

    def __init__(self, call: JobCall[R], *, in_batch: bool = False) -> None:
        self._call = call
        self._in_batch = in_batch
        self.id = _new_id()
        self.attempt = 0
        self.outputs = Outputs()

    @property
    def progress(self) -> list[Any]:
        """The values that the latest attempt has reported."""
        return [_json.decode(_json.plain, body) for body in self.outputs.progress]

    def run(self) -> R:
        """Returns or raises what the function does."""
        if self._call._definition.is_async:
            return asyncio.run(self.run_async())
        _blocking_typed.perform(self._call._definition, self._next_attempt(), None)
        return self._result()

    async def run_async(self) -> R:
        """The same within an event loop."""
        if not self._call._definition.is_async:
            return await asyncio.to_thread(self.run)
        await _aio_typed.perform(self._call._definition, for_asyncio(self._next_attempt()), None)
        return self._result()

    def _next_attempt(self) -> LocalAttempt:
        call = self._call
        self.attempt += 1
        self.outputs = Outputs(steps=self.outputs.steps)
        made = message(
            call.body,
            address=call.address,
            key=call.options.get("key"),
            headers=call.options.get("headers"),
            attempt=self.attempt,
            in_batch=self._in_batch,
            id=self.id,
        )
        made.outputs = self.outputs
        return made

    def _result(self) -> R:
        result: R = self._call._definition.decode_result(self.outputs.result)
        return result


def _new_id() -> str:
    return f"{uuid.uuid4().hex}-1-1-1"


def _bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))
