"""Runs the functions of a `Jobs` as one handler of the usual worker."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from . import _aio_typed, _blocking_typed, aio, blocking
from ._connection import Connection
from ._definition import Definition, JobCall
from ._threads import Threads
from ._waiting import log
from ._worker import until_set
from .errors import InvalidError
from .options import ScheduleOptions, WorkerOptions

CONCURRENCY_DEFAULT = 8
GRACE_DEFAULT = "10s"
# The default of a consumer, which also limits the jobs of a worker.
_CREDIT_MIN = 256


@dataclass(frozen=True)
class Schedule:
    name: str
    expression: str
    call: JobCall[Any]
    options: ScheduleOptions


class JobWorker:
    def __init__(
        self,
        connection: Connection,
        definitions: Mapping[str, Definition],
        schedules: list[Schedule],
        options: WorkerOptions,
    ) -> None:
        if unknown := options.keys() - WorkerOptions.__optional_keys__:
            raise TypeError(f"there is no option {min(unknown)!r}")
        addresses = options.get("only") or list(definitions)
        if not addresses:
            raise InvalidError("no function has the decorator @jobs.job", "invalid_argument")
        for address in addresses:
            if address not in definitions:
                why = f"no job has the address {address}; there are: {', '.join(definitions)}"
                raise InvalidError(why, "invalid_argument")
            definitions[address].check()
        self._definitions = {address: definitions[address] for address in addresses}
        self._schedules = [it for it in schedules if it.call.address in addresses]
        self._options = options
        self._sender = _blocking_typed.Sender(connection)
        self._async_sender = _aio_typed.AsyncSender(connection)
        self._threads = Threads()
        self._is_ready = threading.Event()

    async def run(self, stop: asyncio.Event) -> None:
        concurrency = self._options.get("concurrency", CONCURRENCY_DEFAULT)
        client = await self._async_sender.client()
        for definition in self._definitions.values():
            await self._async_sender.create_address(definition)
        for it in self._schedules:
            await client.set_schedule(it.name, it.expression, it.call, **it.options)
        credit = max(_CREDIT_MIN, concurrency)
        async with await client.subscribe(self._definitions, credit_messages=credit) as consumer:
            log.info("worker started: %s", ", ".join(self._definitions))
            self._is_ready.set()
            noting = asyncio.ensure_future(_note_stop(stop))
            try:
                await consumer.run(
                    self._handle,
                    concurrency=concurrency,
                    stop=stop,
                    grace=self._options.get("grace", GRACE_DEFAULT),
                    job_timeout=self._options.get("job_timeout"),
                )
            finally:
                noting.cancel()
                self._threads.close()
        log.info("worker stopped")

    def run_blocking(self, stop: threading.Event) -> None:
        if not isinstance(stop, threading.Event):
            raise TypeError("this worker needs an Event of threading as stop")

        async def run() -> None:
            stopped = asyncio.Event()
            waiting = asyncio.ensure_future(until_set(stop))
            waiting.add_done_callback(lambda _: stopped.set())
            await self.run(stopped)

        # The factory keeps the event loop that the program has set for this thread.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(run())

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """An error of the worker is raised at the start of the block, or else at its end."""
        stop = threading.Event()
        ended: Future[None] = Future()

        def run() -> None:
            try:
                self.run_blocking(stop)
                ended.set_result(None)
            except BaseException as error:
                if self._is_ready.is_set():
                    log.error("the worker has ended: %s", error)
                ended.set_exception(error)
            self._is_ready.set()

        threading.Thread(target=run, name="swarmmq-worker", daemon=True).start()
        try:
            self._is_ready.wait()
            if not ended.done():
                yield
        finally:
            stop.set()
            ended.result()

    async def _handle(self, message: aio.Attempt) -> None:
        definition = self._definitions[message.address]
        if definition.is_async:
            await _aio_typed.perform(definition, message, self._async_sender)
            return
        attempt = blocking.Attempt._with(message, message._tracing)
        await self._threads.run(lambda: _blocking_typed.perform(definition, attempt, self._sender))


async def _note_stop(stop: asyncio.Event) -> None:
    await stop.wait()
    log.info("worker stopping: running jobs can finish")
