"""Typed functions as jobs: the decorator, and what it makes of a function."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, suppress
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, Unpack, cast, overload

from . import _native, aio, blocking
from ._aio_typed import AsyncJob, AsyncSender, AsyncSentJob
from ._blocking_typed import Job, Sender, SentJob
from ._connection import Connection
from ._definition import Definition, JobCall
from ._job_worker import JobWorker, Schedule
from ._new_message import NewMessage
from .errors import InvalidError
from .options import (
    ConnectOptions,
    Data,
    Duration,
    Order,
    ScheduleOptions,
    SendOptions,
    WorkerOptions,
)

P = ParamSpec("P")
R = TypeVar("R")

_KEEP_DEFAULT = "1d"


class JobFunction(Generic[P, R]):
    """A function that workers run, from `Jobs.job`.

    Arguments that do not fit its signature raise `TypeError` here, before anything is sent.
    """

    def __init__(self, jobs: Jobs, definition: Definition, options: SendOptions) -> None:
        _native.check_message(NewMessage(definition.address, b"", **options))
        self._jobs = jobs
        self._definition = definition
        self._options = options
        self.__doc__ = definition.function.__doc__

    def __repr__(self) -> str:
        return f"<JobFunction {self._definition.name} at {self.address}>"

    @property
    def address(self) -> str:
        return self._definition.address

    def options(self, **options: Unpack[SendOptions]) -> JobFunction[P, R]:
        """The same function with further options of a message: `f.options(delay=60).send()`."""
        return JobFunction(self._jobs, self._definition, self._options | options)

    def bind(self, /, *arguments: P.args, **named: P.kwargs) -> JobCall[R]:
        """The call as a value, for a batch, a callback, a schedule or a test. Sends nothing."""
        return self._definition.bind(arguments, named, self._options)

    def send(self, /, *arguments: P.args, **named: P.kwargs) -> SentJob[R]:
        """Stores a call, and fails like `Producer.send`. Within a job use `Job.then`."""
        return self._jobs._sender.send(self.bind(*arguments, **named))

    async def send_async(self, /, *arguments: P.args, **named: P.kwargs) -> AsyncSentJob[R]:
        return await self._jobs._async_sender.send(self.bind(*arguments, **named))

    def find(
        self, id: str | None = None, *, dedup_key: Data | None = None, timeout: Duration = 0
    ) -> SentJob[R]:
        """The job with this id, or the latest with this name.

        Waits `timeout` for a name that a follow-up has yet to bring. Then raises `NoSuchJobError`.
        """
        return self._jobs._sender.find(self._definition, id, dedup_key, timeout)

    async def find_async(
        self, id: str | None = None, *, dedup_key: Data | None = None, timeout: Duration = 0
    ) -> AsyncSentJob[R]:
        return await self._jobs._async_sender.find(self._definition, id, dedup_key, timeout)


class _Decorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[Concatenate[AsyncJob, P], Coroutine[Any, Any, R]], /
    ) -> JobFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[Job, P], R], /) -> JobFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> JobFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> JobFunction[P, R]: ...


class Jobs:
    """The jobs and schedules of a program. `swarmmq-worker MODULE:NAME` runs them.

    It takes the arguments of `connect`. It connects at its first use, and again after a fork, so
    create it at import. Methods that wait have a twin for asyncio, whose name ends in `_async`.
    """

    def __init__(
        self, url: str | None = None, *, tracing: bool = False, **options: Unpack[ConnectOptions]
    ) -> None:
        self._connection = Connection(url, tracing, options)
        self._sender = Sender(self._connection)
        self._async_sender = AsyncSender(self._connection)
        self._definitions: dict[str, Definition] = {}
        self._schedules: dict[tuple[str, str], Schedule] = {}

    def job(
        self, address: str, *, order: Order | None = None, **options: Unpack[SendOptions]
    ) -> _Decorator:
        """Makes a function the job of `address`. `options` are the defaults of its messages.

        Records stay for a day unless `keep` says otherwise. With `unique` and no `dedup_key`, the
        arguments are the name. Without `order` a new address has the order `none`.
        """
        if not isinstance(address, str):
            raise TypeError('a job needs an address: @jobs.job("shop.charge")')
        if order not in (None, "total", "key", "none"):
            raise InvalidError(f"an order is total, key or none, not {order!r}", "invalid_argument")

        def decorate(function: Callable[..., Any], /) -> JobFunction[..., Any]:
            if other := self._definitions.get(address):
                why = f"{address} is the address of {other.name} already"
                raise InvalidError(why, "invalid_argument")
            definition = Definition(function, address, order, (Job, AsyncJob))
            # An annotation may name a class further down. Its first use checks it again.
            with suppress(NameError):
                definition.check()
            decorated: JobFunction[..., Any]
            decorated = JobFunction(self, definition, {"keep": _KEEP_DEFAULT, **options})
            self._definitions[address] = definition
            return decorated

        return cast(_Decorator, decorate)

    def schedule(
        self,
        expression: str,
        call: JobCall[Any],
        *,
        name: str | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> None:
        """Declares a schedule, which each worker of the job sets in the cluster when it starts.

        It ticks while no worker runs, until `Client.remove_schedule`. By default it has the name of
        the function.
        """
        if not isinstance(call, JobCall) or call._definition not in self._definitions.values():
            raise TypeError("a schedule needs a call of one of these jobs, from `bind`")
        name = call._definition.name if name is None else name
        _native.check_schedule(name, expression, call, options)
        if (call.address, name) in self._schedules:
            why = f"{call.address} has a schedule {name!r} already; give this one another name"
            raise InvalidError(why, "invalid_argument")
        self._schedules[call.address, name] = Schedule(name, expression, call, options)

    def send_batch(
        self,
        calls: Iterable[NewMessage],
        *,
        on_success: NewMessage | None = None,
        on_failure: NewMessage | None = None,
    ) -> str:
        """Sends any number of calls from `JobFunction.bind` as a batch, and returns its id.

        Within a job use `Job.then_batch`.
        """
        return self._sender.send_batch(calls, on_success, on_failure)

    async def send_batch_async(
        self,
        calls: Iterable[NewMessage],
        *,
        on_success: NewMessage | None = None,
        on_failure: NewMessage | None = None,
    ) -> str:
        return await self._async_sender.send_batch(calls, on_success, on_failure)

    def client(self) -> blocking.Client:
        """Its client, for the counts of batches, for schedules and for administration."""
        return self._sender.client()

    async def client_async(self) -> aio.Client:
        return await self._async_sender.client()

    def run(self, stop: threading.Event | None = None, **options: Unpack[WorkerOptions]) -> None:
        """Runs a worker until `stop` is set: `def` in threads, and `async def` in tasks."""
        self._worker(options).run_blocking(stop or threading.Event())

    async def run_async(
        self, stop: asyncio.Event | None = None, **options: Unpack[WorkerOptions]
    ) -> None:
        await self._worker(options).run(stop or asyncio.Event())

    def worker(self, **options: Unpack[WorkerOptions]) -> AbstractContextManager[None]:
        """Runs a worker in the background of a `with` block, for tests and small programs."""
        return self._worker(options).in_background()

    def close(self) -> None:
        """Closes its client. A later call connects again."""
        self._connection.close()

    def _worker(self, options: WorkerOptions) -> JobWorker:
        schedules = list(self._schedules.values())
        return JobWorker(self._connection, self._definitions, schedules, options)
