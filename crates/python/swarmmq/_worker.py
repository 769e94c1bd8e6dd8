"""The worker loop: runs a handler for each message, and settles the message by how it ended.

Invariant: a message is acknowledged only if its handler returned without being cancelled. A handler
is cancelled before its message is given back. Blocking handlers run under the same loop, each in a
thread of `_threads.py`. Those in tasks are suspended while their lease is not certain.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import AsyncGeneratorType, CoroutineType, GeneratorType, coroutine
from typing import Any, TypeVar

from . import _native
from ._native import Call, Lease, Message
from ._threads import JobCancelled as JobCancelled
from ._threads import Threads
from ._waiting import log, wait
from .errors import (
    ClosedError,
    Error,
    InvalidError,
    LeaseLostError,
    UndecryptableError,
    UnknownOutcomeError,
)
from .options import Duration

T = TypeVar("T")

# A cancelled handler has this long to end. Then the worker continues without it.
_CANCEL_SECONDS = 1
# With more such handlers the worker raises an error, so that its process can be restarted.
_ABANDONED_MAX = 100
# No event loop can wait for a `threading.Event`.
_STOP_POLL_SECONDS = 0.05
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class Retry(Exception):
    """Raise it in a handler for a failed attempt. The message comes again after `delay`.

    The default is the back-off of the address. The cluster keeps 256 bytes of `reason` unencrypted.
    """

    def __init__(self, reason: str, delay: Duration | None = None) -> None:
        super().__init__(reason)
        self.reason = str(reason)
        self.delay = delay


class DeadLetter(Exception):
    """Raise it in a handler to move the message to `ADDRESS.dlq` now.

    The cluster keeps 256 bytes of `reason` unencrypted.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = str(reason)


@dataclass(frozen=True)
class Settings:
    consumer: _native.Consumer
    span: Callable[[Message], AbstractContextManager[None]]
    concurrency: int
    grace: Duration
    job_timeout: Duration | None


async def run_tasks(
    settings: Settings, handler: Callable[[Message], Awaitable[object]], stop: asyncio.Event | None
) -> None:
    """Runs a worker whose jobs are tasks."""
    stop = stop or asyncio.Event()
    _check_types(handler, stop, asyncio.Event)
    await _Worker(settings, handler, stop.is_set, suspends=True).run(stop.wait)


def run_threads(
    settings: Settings, handler: Callable[[Message], object], stop: threading.Event | None
) -> None:
    """Runs a worker whose jobs are in threads, with an event loop of its own."""
    if inspect.iscoroutinefunction(handler):
        raise TypeError("this worker needs a blocking handler; use swarmmq.aio for `async def`")
    stop = stop or threading.Event()
    _check_types(handler, stop, threading.Event)
    threads, is_stopped = Threads(), stop.is_set

    async def in_thread(message: Message) -> object:
        return await threads.run(lambda: handler(message))

    async def stopped() -> None:
        while not is_stopped():
            await asyncio.sleep(_STOP_POLL_SECONDS)

    try:
        # The factory keeps the event loop that the program has set for this thread.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(_Worker(settings, in_thread, is_stopped, suspends=False).run(stopped))
    finally:
        threads.close()


def _check_types(handler: object, stop: object, event: type) -> None:
    if not callable(handler):
        raise TypeError(f"the handler is a {type(handler).__name__}, which cannot be called")
    if not isinstance(stop, event):
        raise TypeError(f"this worker needs an Event of {event.__module__} as stop")


def _end_at_next_signal() -> None:
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_DFL)


def task_stop_signal() -> asyncio.Event:
    stop, loop = asyncio.Event(), asyncio.get_running_loop()

    def on_signal() -> None:
        _end_at_next_signal()
        stop.set()

    _keep_signals_from_children()
    for number in _STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal)
    return stop


def thread_stop_signal() -> threading.Event:
    stop = threading.Event()

    def on_signal(*_: object) -> None:
        _end_at_next_signal()
        # In a thread, because the interrupted code may hold the lock of the event.
        threading.Thread(target=stop.set).start()

    _keep_signals_from_children()
    for number in _STOP_SIGNALS:
        signal.signal(number, on_signal)
    return stop


@functools.cache
def _keep_signals_from_children() -> None:
    """A forked child would ignore these signals, and pass them to its parent's event loop.

    They are blocked during the fork, because one can arrive before the child has run at all.
    """
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def reset() -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def _seconds(name: str, duration: Duration) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not seconds >= 0:
        raise InvalidError(f"{name} is at least 0 s, not {seconds} s", "invalid_argument")
    return seconds


class _Job:
    """A message from its arrival until its handler has ended."""

    def __init__(self, message: Message, lease: Lease) -> None:
        self.message, self.lease = message, lease
        self.started = asyncio.Event()
        self.is_cancelled = False


class _Worker:
    def __init__(
        self,
        settings: Settings,
        handler: Callable[[Message], Awaitable[object]],
        is_stopped: Callable[[], bool],
        suspends: bool,
    ) -> None:
        if not 1 <= settings.concurrency < 2**32:
            raise InvalidError("concurrency is at least 1, and below 2**32", "invalid_argument")
        timeout = settings.job_timeout
        self._timeout_seconds = None if timeout is None else _seconds("job_timeout", timeout)
        self._grace_seconds = _seconds("grace", settings.grace)
        self._settings, self._handler, self._is_stopped = settings, handler, is_stopped
        self._suspends = suspends
        self._slots = asyncio.Semaphore(settings.concurrency)
        self._running: set[asyncio.Task[None]] = set()
        # The tasks of handlers that wait for a certain lease, or for a rate.
        self._waiting: dict[_Job, asyncio.Task[BaseException | None]] = {}
        # Bounded by the credit of the consumer.
        self._settling: set[asyncio.Task[None]] = set()
        self._abandoned: set[asyncio.Task[BaseException | None]] = set()
        self._errors: list[BaseException] = []
        self._failed = asyncio.Event()

    async def run(self, stopped: Callable[[], Awaitable[object]]) -> None:
        consumer = self._settings.consumer
        consumer.set_job_slots(self._settings.concurrency)
        receiving: set[asyncio.Task[None]] = set()
        self._spawn(receiving, self._receive())
        ends = [asyncio.ensure_future(stopped()), asyncio.ensure_future(self._failed.wait())]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            consumer.set_job_slots(0)
            for waiting in self._waiting.values():
                waiting.cancel()
            await _ended(self._running, self._grace_seconds)
        finally:
            for task in (*ends, *receiving):
                task.cancel()
            # A task that is cancelled before its first step would drop its message unsettled.
            await asyncio.sleep(0)
            for task in self._running:
                task.cancel()
            await _ended(self._running)
            # Closing bounds the wait for the settlements.
            await wait(consumer.close())
            await _ended(self._settling)
        if self._errors:
            raise self._errors[0]

    def _spawn(self, tasks: set[asyncio.Task[None]], work: Awaitable[None]) -> None:
        """Starts a task that is in `tasks` while it runs. Its error ends the worker."""

        def on_done(task: asyncio.Task[None]) -> None:
            tasks.discard(task)
            if not task.cancelled() and (error := task.exception()):
                self._errors.append(error)
                self._failed.set()

        task = asyncio.ensure_future(work)
        tasks.add(task)
        task.add_done_callback(on_done)

    async def _receive(self) -> None:
        while True:
            await self._slots.acquire()
            try:
                message = await wait(self._settings.consumer.receive(None))
            except UndecryptableError as error:
                log.warning("message skipped: %s", error)
                self._slots.release()
                continue
            assert message is not None, "a receive without a timeout returns a message"
            self._spawn(self._running, self._run_job(message))

    async def _run_job(self, message: Message) -> None:
        settlement = message._release()
        try:
            # This round trip to the client's thread also lets it report that the job has begun.
            lease = await wait(message._lease())
            ending = lease.ending()
            if ending.poll() is ... and not (self._is_stopped() or self._errors):
                settlement = await self._supervise(_Job(message, lease), ending) or settlement
        finally:
            self._slots.release()
            self._settle(message, settlement)
        if len(self._abandoned) > _ABANDONED_MAX:
            raise RuntimeError(f"more than {_ABANDONED_MAX} cancelled handlers have not ended")

    async def _supervise(self, job: _Job, ending: Call[None]) -> Call[None] | None:
        """Runs the handler. Returns its settlement, or `None` if the message goes back."""
        message = job.message
        task = self._waiting[job] = asyncio.ensure_future(self._start(job))
        lost = asyncio.ensure_future(wait(ending))
        ends: list[asyncio.Future[Any]] = [lost]
        if (seconds := self._timeout_seconds) is not None:
            ends.append(asyncio.ensure_future(self._time_out(job, seconds)))
        try:
            await asyncio.wait([task, *ends], return_when=asyncio.FIRST_COMPLETED)
            if not job.started.is_set():
                return None
            if task.done():
                return _settlement(message, task.result())
            if lost.done():
                log.warning("job %s cancelled: its lease is lost", message.id)
                return None
            return _settlement(message, Retry(f"timed out after {self._timeout_seconds} s"))
        finally:
            for end in ends:
                end.cancel()
            self._waiting.pop(job, None)
            await self._cancel(job, task)

    async def _time_out(self, job: _Job, seconds: float) -> None:
        await job.started.wait()
        await (wait(job.lease.certain(seconds)) if self._suspends else asyncio.sleep(seconds))

    async def _start(self, job: _Job) -> BaseException | None:
        if not job.lease.is_certain():
            await wait(job.lease.certain(0))
        # No other task runs between the grant and the handler.
        if not await wait(job.message._start()) or self._is_stopped():
            return None
        del self._waiting[job]
        job.started.set()
        work = self._handle(job.message)
        return await (_while_certain(job, work) if self._suspends else work)

    async def _handle(self, message: Message) -> BaseException | None:
        """Returns how the handler failed. Even `sys.exit` fails only this job."""
        try:
            with self._settings.span(message):
                # An ordinary function has done its work by now.
                started: object = self._handler(message)
                result = await started if inspect.isawaitable(started) else started
                if inspect.iscoroutine(result):
                    result.close()
                if isinstance(result, CoroutineType | GeneratorType | AsyncGeneratorType):
                    raise TypeError("the handler returned work that has not run")
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            return error
        return None

    async def _cancel(self, job: _Job, task: asyncio.Task[BaseException | None]) -> None:
        job.is_cancelled = True
        if task.cancel():
            await asyncio.wait([task], timeout=_CANCEL_SECONDS)
        if not task.done():
            log.warning("job %s was cancelled and has not ended; it is abandoned", job.message.id)
            self._abandoned.add(task)
            task.add_done_callback(self._abandoned.discard)

    def _settle(self, message: Message, settlement: Call[None]) -> None:
        async def confirm() -> None:
            try:
                await wait(settlement)
            # Any other error is a refusal, after which the worker could complete no job.
            except (UnknownOutcomeError, LeaseLostError, ClosedError) as error:
                log.warning("settlement of job %s not confirmed: %s", message.id, error)

        self._spawn(self._settling, confirm())
        # The first poll starts it, before the consumer can close. `confirm` gets the same result.
        with suppress(Error):
            settlement.poll()


@coroutine
def _while_certain(job: _Job, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
    """Awaits `work`, and holds its next step back while the lease is not certain.

    Once the worker has cancelled the job, it runs freely: it has to clean up. Any other
    cancellation is held back, such as that of `asyncio.timeout`.
    """
    error: BaseException | None = None
    while True:
        try:
            if not (job.is_cancelled or isinstance(error, GeneratorExit) or job.lease.is_certain()):
                yield from wait(job.lease.certain(0)).__await__()
        except BaseException as interruption:
            error = interruption
            continue
        try:
            awaited = work.send(None) if error is None else work.throw(error)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            error = yield awaited
        except BaseException as interruption:
            error = interruption


def _settlement(message: Message, error: BaseException | None) -> Call[None]:
    if error is None:
        return message._ack()
    is_intended = isinstance(error, Retry | DeadLetter)
    details = None if is_intended else error
    log.warning(
        "job %s failed in attempt %d: %r", message.id, message.attempt, error, exc_info=details
    )
    try:
        if isinstance(error, Retry):
            return message._retry(error.delay, error.reason)
        if isinstance(error, DeadLetter):
            return message._dead_letter(error.reason)
    except (TypeError, ValueError) as invalid:
        return _settlement(message, invalid)
    # Reasons are not encrypted, and the text of an exception may quote the body.
    return message._retry(None, f"the handler raised {type(error).__qualname__}")


async def _ended(tasks: set[asyncio.Task[None]], seconds: float | None = None) -> None:
    if tasks:
        await asyncio.wait(tasks, timeout=seconds)
