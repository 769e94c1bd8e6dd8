"""Attempts, records and batches for asyncio. `generate.py` derives the blocking classes from it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Self, Unpack

from . import _native
from ._misuse import in_step, refuse_in_step
from ._native import Message
from ._new_message import NewMessage
from ._waiting import wait
from .errors import ClosedError
from .job_records import JobRecord
from .options import Data, Duration, MessageStatus, SendOptions

if TYPE_CHECKING:
    from ._tracing import Tracing


class Attempt(Message):
    """A message, and one attempt at it. The handler of a worker gets this.

    Follow-ups and the result are stored if and only if this attempt acknowledges the message.
    `LeaseLostError` from any method means that the attempt is over.
    """

    __slots__ = ("_tracing",)
    _tracing: Tracing | None

    @classmethod
    def _with(cls, message: Message, tracing: Tracing | None) -> Self:
        attempt = cls(message)
        attempt._tracing = tracing
        return attempt

    def _work(self) -> _native.Work:
        return _native.Work(self)

    async def send(self, address: str, body: Data, **options: Unpack[SendOptions]) -> None:
        """Hands in a follow-up, which the acknowledgement stores exactly once.

        Fails at once if no rule allows the message, if a quota is used up, or if it is too large.
        """
        refuse_in_step()
        with send_span(self._tracing, address) as context:
            await wait(self._work().send(NewMessage(address, body, **options), context))

    async def send_batch(
        self,
        messages: Iterable[NewMessage],
        *,
        on_success: NewMessage | None = None,
        on_failure: NewMessage | None = None,
    ) -> str:
        """Hands in a whole batch as follow-ups. Returns its id, which the acknowledgement makes
        known to the cluster.
        """
        refuse_in_step()
        jobs = list(messages)
        with send_span(self._tracing, "_batch") as context:
            return await wait(self._work().send_batch(jobs, on_success, on_failure, context))

    async def add_to_batch(self, address: str, body: Data, **options: Unpack[SendOptions]) -> None:
        """Like `send`, and the batch of this job waits for the follow-up too.

        Raises `NoSuchJobError` if this job has no batch.
        """
        refuse_in_step()
        with send_span(self._tracing, address) as context:
            await wait(self._work().add_to_batch(NewMessage(address, body, **options), context))

    def set_result(self, body: Data) -> None:
        """Hands in the result, of at most 1 MiB. A job without `keep` drops it."""
        self._work().set_result(body)

    async def progress(self, body: Data) -> None:
        """Stores the progress. Each call is a write to a majority: make a few a second at most."""
        await wait(self._work().progress(body))

    async def step(self, name: str, function: Callable[[], Awaitable[Data]]) -> bytes:
        """Calls `function` and stores its result, unless an attempt has stored one under `name`.

        A process that dies between the call and the write calls the function again. Each step of
        a job needs a name of its own, and its function cannot hand in follow-ups.
        """
        stored = await wait(self._work().stored_step(name))
        if stored is not None:
            return stored
        with in_step():
            result = await function()
        return await wait(self._work().store_step(name, result))

    async def redrives(self) -> int:
        """How often the job has returned from the dead letters."""
        return await wait(self._work().redrives())


class JobHandle:
    """Names a job, from `Client.job`. A call with a `timeout` raises `TimeoutError` after it.

    The job's sender, the consumers of its group and the administrators of its address may use it.
    """

    def __init__(self, native: _native.JobHandle) -> None:
        self._native = native

    async def record(self, *, with_message: bool = False) -> JobRecord | None:
        """The record now. `None`: the cluster knows no such job."""
        return JobRecord._of(await wait(self._native.record(with_message)))

    async def changed(
        self,
        known: JobRecord | None,
        *,
        with_message: bool = False,
        timeout: Duration | None = None,
    ) -> JobRecord | None:
        """Waits until the record differs from `known` in its job, its state or its progress.

        With `None` it waits for a job with the name. A start can be reported up to 2 s late.
        """
        native = known._native if known else None
        return JobRecord._of(await wait(self._native.changed(native, with_message, timeout)))

    async def wait(self, timeout: Duration | None = None) -> JobRecord | None:
        """Waits until the job has ended, also through outages. `None`: there is no such job."""
        return JobRecord._of(await wait(self._native.wait(timeout)))

    async def result(self, timeout: Duration | None = None) -> bytes | None:
        """Waits for the result. `None`: the job has succeeded without one.

        Raises `JobFailedError`, `RecordGoneError` or `NoSuchJobError`.
        """
        return await wait(self._native.result(timeout))

    async def cancel(self) -> MessageStatus:
        """Like `Client.cancel_message`, but it also stops a job that runs."""
        return await wait(self._native.cancel())


class Batch:
    """A batch that is open within its `with` block, from `Producer.batch`. Its jobs start at once.

    The end of the block waits until all jobs are stored, and closes the batch. After an exception
    the batch fails instead. So it does 30 s after its process has died.
    """

    def __init__(
        self,
        producer: _native.Producer,
        tracing: Tracing | None,
        on_success: NewMessage | None,
        on_failure: NewMessage | None,
    ) -> None:
        self._producer = producer
        self._tracing = tracing
        self._callbacks = on_success, on_failure
        self._native: _native.Batch | None = None

    async def __aenter__(self) -> Self:
        with send_span(self._tracing, "_batch") as context:
            self._native = await wait(self._producer.batch(*self._callbacks, context))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await wait(self._opened().close() if kind is None else self._opened().give_up())

    @property
    def id(self) -> str:
        """For `Client.batch_info`."""
        return self._opened().id

    async def send(self, address: str, body: Data, **options: Unpack[SendOptions]) -> None:
        """Sends a job, and waits only while the producer is full. It cannot have a `dedup_key`.

        If a job cannot be stored, this or a later call fails, and so does the batch.
        """
        with send_span(self._tracing, address) as context:
            await wait(self._opened().send(NewMessage(address, body, **options), context))

    def _opened(self) -> _native.Batch:
        if self._native is None:
            raise ClosedError("a batch is open only within its `with` block", "closed")
        return self._native


def send_span(
    tracing: Tracing | None, address: str
) -> AbstractContextManager[list[tuple[str, str]] | None]:
    return tracing.send(address) if tracing else nullcontext()
