"""The calls of typed jobs that wait. `generate.py` derives the blocking classes from this file."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import fields
from datetime import datetime
from inspect import isroutine
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from . import _json
from ._connection import Connection, Opened
from ._definition import Definition, JobCall
from ._misuse import HandedIn
from ._new_message import NewMessage
from ._waiting import wait
from ._worker import DeadLetter
from .aio import Attempt, Client, JobHandle, Producer, connect
from .errors import FailedError, NoSuchJobError
from .job_records import JobRecord, JobStatus
from .options import Data, Duration, MessageStatus

if TYPE_CHECKING:
    from ._jobs import JobFunction

P = ParamSpec("P")
R = TypeVar("R")


class AsyncJob:
    """The attempt that a job's function runs in, as its optional first parameter.

    Follow-ups are stored if and only if the function returns, and then exactly once.
    """

    message: Attempt
    """Has the headers, the key and the sender, and sends follow-ups of plain bytes."""

    def __init__(self, message: Attempt, sender: AsyncSender | None) -> None:
        self.message = message
        self._sender = sender
        self._handed_in = HandedIn()

    @property
    def id(self) -> str:
        """The same in every attempt. Use it as the idempotency key of a side effect."""
        return self.message.id

    @property
    def attempt(self) -> int:
        """1, plus one for each failed attempt."""
        return self.message.attempt

    @property
    def batch(self) -> str | None:
        """Id of the batch that it is a job of, or whose callback it is."""
        ended = self.message.headers.get("swarmmq-batch")
        return self.message.batch or (ended.decode() if ended else None)

    @property
    def tick(self) -> datetime | None:
        """The time for which a schedule has sent it."""
        text = self.message.headers.get("swarmmq-tick")
        return datetime.fromisoformat(text.decode()) if text else None

    def then(
        self, function: JobFunction[P, Any], /, *arguments: P.args, **named: P.kwargs
    ) -> Awaitable[None]:
        """Hands in a call of `function` as a follow-up."""
        call = _bind(function, *arguments, **named)
        return self._handed_in.call(self._hand_in, call, self.message.send)

    def then_batch(
        self,
        calls: Iterable[NewMessage],
        *,
        on_success: NewMessage | None = None,
        on_failure: NewMessage | None = None,
    ) -> Awaitable[str]:
        """Hands in a batch of calls from `JobFunction.bind` as follow-ups. Returns its id."""
        return self._handed_in.call(self._hand_in_batch, list(calls), on_success, on_failure)

    def add_to_batch(
        self, function: JobFunction[P, Any], /, *arguments: P.args, **named: P.kwargs
    ) -> Awaitable[None]:
        """Like `then`, and the batch of this job waits for the follow-up too."""
        call = _bind(function, *arguments, **named)
        return self._handed_in.call(self._hand_in, call, self.message.add_to_batch)

    async def step(
        self,
        name: str,
        function: Callable[P, Awaitable[R]],
        /,
        *arguments: P.args,
        **named: P.kwargs,
    ) -> R:
        """Calls `function` and stores its result, unless an attempt has stored one under `name`.

        The result is plain JSON, or has the type that `function` is annotated to return.
        """
        kind = _json.annotation(function, "return") if isroutine(function) else Any
        convert = _json.converter(kind)

        def invalid(mismatch: _json.Mismatch) -> DeadLetter:
            # The name of a step may be made of arguments.
            return DeadLetter(f"invalid result of a step: {mismatch.describe('the value')}")

        async def encoded() -> bytes:
            value = await function(*arguments, **named)
            try:
                return _json.encode(convert, value)
            except _json.Mismatch as mismatch:
                raise invalid(mismatch) from None

        stored = await self.message.step(name, encoded)
        try:
            result: R = _json.decode(convert, stored)
        except _json.Mismatch as mismatch:
            raise invalid(mismatch) from None
        return result

    async def progress(self, value: object) -> None:
        """Stores plain JSON, such as a percentage. Call it a few times a second at most."""
        try:
            body = _json.encode(_json.plain, value)
        except _json.Mismatch as mismatch:
            raise TypeError(f"progress(): {mismatch.describe('the value')}") from None
        await self.message.progress(body)

    async def redrives(self) -> int:
        """How often the job has returned from the dead letters."""
        return await self.message.redrives()

    async def _hand_in(self, call: NewMessage, send: Callable[..., Awaitable[None]]) -> None:
        await self._prepare(call)
        await send(call.address, call.body, **call.options)

    async def _hand_in_batch(
        self, jobs: list[NewMessage], on_success: NewMessage | None, on_failure: NewMessage | None
    ) -> str:
        for call in [*jobs, on_success, on_failure]:
            await self._prepare(call)
        return await self.message.send_batch(jobs, on_success=on_success, on_failure=on_failure)

    async def _prepare(self, call: NewMessage | None) -> None:
        _check_call(call)
        if self._sender is not None:
            await self._sender.prepare(call)


class AsyncSentJob(Generic[R]):
    """A job that was sent. A call with a `timeout` raises `TimeoutError` after it."""

    id: str
    """`JobFunction.find` takes it, in any process."""

    def __init__(self, id: str, handle: JobHandle, definition: Definition) -> None:
        self.id = id
        self._handle = handle
        self._definition = definition

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._definition.address}>"

    async def result(self, timeout: Duration | None = None) -> R:
        """Waits for what the function returns, also through its retries and through outages.

        Raises `JobFailedError`, `RecordGoneError` or `NoSuchJobError`.
        """
        result: R = self._definition.decode_result(await self._handle.result(timeout))
        return result

    async def record(self) -> JobStatus[R]:
        """Its state, its attempts and its progress now."""
        return self._decode(await self._handle.record())

    async def wait(self, timeout: Duration | None = None) -> JobStatus[R]:
        """Waits for its end, good or bad."""
        return self._decode(await self._handle.wait(timeout))

    async def watch(self, timeout: Duration | None = None) -> AsyncIterator[JobStatus[R]]:
        """Yields its record now and after changes of state or progress, until it has ended.

        `timeout` is for each wait for a change.
        """
        record = await self._handle.record()
        while True:
            status = self._decode(record)
            yield status
            if status.has_ended:
                return
            record = await self._handle.changed(record, timeout=timeout)

    async def cancel(self) -> MessageStatus:
        """Deletes the job. If it runs, its function is cancelled and its follow-ups are dropped."""
        return await self._handle.cancel()

    def _decode(self, record: JobRecord | None) -> JobStatus[R]:
        if record is None:
            raise _no_such_job(self._definition)
        values = {field.name: getattr(record, field.name) for field in fields(JobStatus)}
        if record.progress is not None:
            values["progress"] = _json.decode(_json.plain, record.progress)
        if record.result is not None:
            values["result"] = self._definition.decode_result(record.result)
        return JobStatus(**values)


class AsyncSender:
    """Uses the connection of a `Jobs`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def client(self) -> Client:
        opened = await self._opened()
        return Client(opened._native, opened.tracing)

    async def create_address(self, definition: Definition) -> None:
        """A send or a subscription would create it with the order `total`."""
        opened = await self._opened()
        if definition.address not in opened.addresses:
            jobs = (await self.client())._jobs
            await wait(jobs.ensure_address(definition.address, definition.order))
            opened.addresses.add(definition.address)

    async def prepare(self, call: NewMessage | None) -> None:
        _check_call(call)
        if isinstance(call, JobCall):
            await self.create_address(call._definition)

    async def send(self, call: JobCall[R]) -> AsyncSentJob[R]:
        await self.prepare(call)
        producer = await self._producer()
        receipt = await producer.send(call.address, call.body, **call.options)
        handle = producer._client.job(receipt, address=call.address)
        return AsyncSentJob(receipt.id, handle, call._definition)

    async def send_batch(
        self,
        calls: Iterable[NewMessage],
        on_success: NewMessage | None,
        on_failure: NewMessage | None,
    ) -> str:
        await self.prepare(on_success)
        await self.prepare(on_failure)
        producer = await self._producer()
        async with producer.batch(on_success=on_success, on_failure=on_failure) as batch:
            for call in calls:
                await self.prepare(call)
                await batch.send(call.address, call.body, **call.options)
        return batch.id

    async def find(
        self, definition: Definition, id: str | None, dedup_key: Data | None, timeout: Duration
    ) -> AsyncSentJob[Any]:
        client, address = await self.client(), definition.address
        sought = client.job(id, address=address, dedup_key=dedup_key)
        try:
            record = await sought.record() or await sought.changed(None, timeout=timeout)
        except TimeoutError:
            record = None
        if record is None:
            raise _no_such_job(definition)
        handle = sought if id else client.job(record.id, address=address)
        return AsyncSentJob(record.id, handle, definition)

    async def _producer(self) -> Producer:
        opened = await self._opened()
        return Producer(Client(opened._native, opened.tracing), opened.producer)

    async def _opened(self) -> Opened:
        connection = self._connection
        if opened := connection.current():
            return opened
        client = await connect(connection.url, tracing=connection.is_traced, **connection.options)
        opened = connection.offer(Opened(client._native, client._tracing))
        if opened._native is not client._native:
            await client.close()
        return opened


async def perform(definition: Definition, message: Attempt, sender: AsyncSender | None) -> None:
    """Makes one attempt at a job, and hands in its result."""
    job = AsyncJob(message, sender)
    result = await definition.call(job, message.body)
    job._handed_in.check(definition.name)
    body = definition.encode_result(result)
    if body is None:
        return
    try:
        message.set_result(body)
    except FailedError as error:
        if error.code != "too_large":
            raise
        raise DeadLetter(f"the result of {definition.name} is too large: {error}") from error


def _bind(function: JobFunction[P, R], /, *arguments: P.args, **named: P.kwargs) -> JobCall[R]:
    if isinstance(function, NewMessage):
        raise TypeError("give the function and then its arguments, without `bind`")
    return function.bind(*arguments, **named)


def _check_call(call: object) -> None:
    if call is not None and not isinstance(call, NewMessage):
        raise TypeError(f"a batch needs calls from `bind`, not a {type(call).__name__}")


def _no_such_job(definition: Definition) -> NoSuchJobError:
    return NoSuchJobError(f"the cluster knows no such job at {definition.address}", "no_such_job")
