"""Runs the handlers of a worker. The native module says when a job starts and when it is cancelled.

Blocking handlers run under the same loop, each in a thread of `_threads.py`.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Generic, TypeVar

from . import _native
from ._native import Message
from ._threads import JobCancelled as JobCancelled
from ._threads import Threads
from ._waiting import Wakeups, log
from .errors import Error, InvalidError
from .options import Duration

M = TypeVar("M", bound=Message)

# With more handlers that ignore their cancellation, the worker raises an error, so that its
# process can be restarted.
_ABANDONED_MAX = 100
# No event loop can wait for a `threading.Event`.
_STOP_POLL_SECONDS = 0.05
_UNFINISHED_WORK = (CoroutineType, GeneratorType, AsyncGeneratorType)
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
class Settings(Generic[M]):
    consumer: _native.Consumer
    wrap: Callable[[Message], M]
    """Makes the argument of the handler."""
    span: Callable[[Message], AbstractContextManager[None]]
    concurrency: int
    grace: Duration
    job_timeout: Duration | None


async def run_tasks(
    settings: Settings[M], handler: Callable[[M], Awaitable[object]], stop: asyncio.Event | None
) -> None:
    """Runs a worker whose jobs are tasks."""
    stop = stop or asyncio.Event()
    _check_types(handler, stop, asyncio.Event)
    await _Worker(settings, handler, stop.is_set).run(stop.wait)


def run_threads(
    settings: Settings[M], handler: Callable[[M], object], stop: threading.Event | None
) -> None:
    """Runs a worker whose jobs are in threads, with an event loop of its own."""
    if inspect.iscoroutinefunction(handler):
        raise TypeError("this worker needs a blocking handler; use swarmmq.aio for `async def`")
    stop = stop or threading.Event()
    _check_types(handler, stop, threading.Event)
    threads = Threads()

    async def in_thread(message: M) -> object:
        return await threads.run(lambda: handler(message))

    try:
        # The factory keeps the event loop that the program has set for this thread.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(_Worker(settings, in_thread, stop.is_set).run(lambda: until_set(stop)))
    finally:
        threads.close()


async def until_set(event: threading.Event) -> None:
    while not event.is_set():
        await asyncio.sleep(_STOP_POLL_SECONDS)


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
    if isinstance(duration, str):
        return _native.seconds(duration)
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not seconds >= 0:
        raise InvalidError(f"{name} is at least 0 s, not {seconds} s", "invalid_argument")
    return seconds


@dataclass(slots=True)
class _Job:
    message: Message
    task: asyncio.Task[BaseException | None]


class _NotStarted(Exception):
    """The worker was stopped before the task of a job had its first step."""


class _Worker:
    def __init__(
        self,
        settings: Settings[M],
        handler: Callable[[M], Awaitable[object]],
        is_stopped: Callable[[], bool],
    ) -> None:
        if not 1 <= settings.concurrency < 2**32:
            raise InvalidError("concurrency is at least 1, and below 2**32", "invalid_argument")
        timeout = settings.job_timeout
        timeout_seconds = None if timeout is None else _seconds("job_timeout", timeout)
        grace_seconds = _seconds("grace", settings.grace)
        self._native = settings.consumer.work(settings.concurrency, grace_seconds, timeout_seconds)
        self._span = settings.span
        self._wrap: Callable[[Message], Any] = settings.wrap
        self._handler: Callable[[Any], Awaitable[object]] = handler
        self._is_stopped = is_stopped
        self._jobs: dict[int, _Job] = {}
        self._cancelled: set[int] = set()
        self._abandoned: set[int] = set()

    async def run(self, stopped: Callable[[], Awaitable[object]]) -> None:
        self._wakeups = Wakeups()
        stopping = asyncio.ensure_future(stopped())
        stopping.add_done_callback(lambda _: self._native.stop())
        try:
            await self._serve()
        except (Exception, asyncio.CancelledError):
            self._native.stop_now()
            # The first exception is the one to raise.
            with suppress(Error):
                await self._serve(is_ending=True)
            raise
        finally:
            stopping.cancel()
            self._wakeups.close()
            self._native.close()

    async def _serve(self, is_ending: bool = False) -> None:
        wakeups, loop = self._wakeups, asyncio.get_running_loop()
        while (events := self._native.advance(wakeups.mailbox, wakeups.token)) is not None:
            for event in events:
                if (message := event.message) is not None:
                    number, task = event.job, loop.create_task(self._handle(message))
                    self._jobs[number] = _Job(message, task)
                    task.add_done_callback(functools.partial(self._on_done, number))
                elif event.kind == "warning":
                    log.warning("%s", event.text)
                elif event.kind == "cancel":
                    self._cancel(event.job, event.text)
                else:
                    self._abandon(event.job)
            if len(self._abandoned) > _ABANDONED_MAX and not is_ending:
                raise RuntimeError(f"more than {_ABANDONED_MAX} cancelled handlers have not ended")
            await wakeups.next()

    def _abandon(self, number: int) -> None:
        log.warning(
            "job %s was cancelled and has not ended; it is abandoned, "
            "and may run beside its next attempt",
            self._jobs[number].message.id,
        )
        self._abandoned.add(number)

    async def _handle(self, message: Message) -> BaseException | None:
        """Returns how the handler failed. Even `sys.exit` fails only this job."""
        if self._is_stopped():
            self._native.stop()
            return _NotStarted()
        try:
            with self._span(message):
                # An ordinary function has done its work by now.
                started: object = self._handler(self._wrap(message))
                result = await started if inspect.isawaitable(started) else started
                if isinstance(result, _UNFINISHED_WORK):
                    if isinstance(result, CoroutineType):
                        result.close()
                    raise TypeError("the handler returned work that has not run")
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            return error
        return None

    def _cancel(self, number: int, why: str) -> None:
        job = self._jobs[number]
        self._cancelled.add(number)
        job.task.cancel()
        if why:
            log.warning("job %s cancelled: %s", job.message.id, why)

    def _on_done(self, number: int, task: asyncio.Task[BaseException | None]) -> None:
        self._wakeups.wake()
        message = self._jobs.pop(number).message
        was_cancelled = number in self._cancelled
        self._cancelled.discard(number)
        self._abandoned.discard(number)
        if was_cancelled or task.cancelled() or task.exception():
            self._native.release(number)
        else:
            self._finish(number, message, task.result())

    def _finish(self, number: int, message: Message, error: BaseException | None) -> None:
        if error is None:
            return self._native.ack(number)
        if isinstance(error, _NotStarted):
            return self._native.release(number)
        details = None if isinstance(error, Retry | DeadLetter) else error
        log.warning(
            "job %s failed in attempt %d: %r", message.id, message.attempt, error, exc_info=details
        )
        try:
            if isinstance(error, Retry):
                return self._native.retry(number, error.delay, error.reason)
            if isinstance(error, DeadLetter):
                return self._native.dead_letter(number, error.reason)
        except (TypeError, ValueError) as invalid:
            return self._finish(number, message, invalid)
        # Reasons are not encrypted, and the text of an exception may quote the body.
        code = f" ({error.code})" if isinstance(error, Error) and len(error.args) > 1 else ""
        reason = f"the handler raised {type(error).__qualname__}{code}"
        return self._native.retry(number, None, reason)
