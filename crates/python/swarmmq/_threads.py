"""Threads for blocking handlers, which a cancelled task interrupts with an exception.

`ThreadPoolExecutor` cannot do this: it has no way to interrupt a thread, and the exit of the
interpreter would wait for a handler that hangs.
"""

import asyncio
import contextvars
import ctypes
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class JobCancelled(BaseException):
    """Raised inside a blocking handler that must stop. `except Exception` does not catch it."""


class _Work:
    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._context = contextvars.copy_context()
        self._lock = threading.Lock()
        # Set only while an exception for this thread would be caught in `run`.
        self._interrupt: Callable[[], object] | None = None
        self.is_cancelled = False
        self.loop = asyncio.get_running_loop()
        self.ended = asyncio.Event()
        self.result: object = None
        self.error: BaseException | None = None

    def run(self, interrupt: Callable[[], object]) -> None:
        # `JobCancelled` comes at most once, and also while another exception is handled.
        try:
            try:
                with self._lock:
                    self._interrupt = interrupt
                    is_wanted = not self.is_cancelled
                if is_wanted:
                    self.result = self._context.run(self._function)
            finally:
                with self._lock:
                    self._interrupt = None
                if self.is_cancelled:
                    # An exception that is still on its way arrives here.
                    time.sleep(0)
        except BaseException as error:
            self.error = error

    def cancel(self) -> None:
        """A thread within a call of C code gets the exception when that call returns."""
        with self._lock:
            self.is_cancelled = True
            if self._interrupt is not None:
                self._interrupt()


def _interruption() -> Callable[[], object]:
    """What raises `JobCancelled` in the calling thread, which gevent makes a greenlet."""
    patches = sys.modules.get("gevent.monkey")
    if patches and patches.is_module_patched("threading"):
        gevent = sys.modules["gevent"]
        own = gevent.getcurrent()
        return lambda: gevent.kill(own, JobCancelled)
    arguments = ctypes.c_ulong(threading.get_ident()), ctypes.py_object(JobCancelled)
    return lambda: ctypes.pythonapi.PyThreadState_SetAsyncExc(*arguments)


class Threads:
    """Threads are used again, so that handlers can keep connections in `threading.local`.

    Waking a thread costs more than a short job. So a thread that ends a job takes the next one, and
    only one other is woken at a time, in case that job blocks.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: deque[_Work] = deque()
        self._ended: list[_Work] = []
        self._sleeping: list[queue.SimpleQueue[None]] = []
        # Threads that are awake and have no job. There is one while any job is pending.
        self._searching = 0
        self._is_closed = False

    async def run(self, function: Callable[[], object]) -> object:
        """Calls `function` in a thread. If cancelled, interrupts it and waits for its end."""
        work = _Work(function)
        self._submit(work)
        try:
            await work.ended.wait()
        except asyncio.CancelledError:
            work.cancel()
            await work.ended.wait()
            raise
        if isinstance(work.error, KeyboardInterrupt | GeneratorExit):
            raise RuntimeError("the handler raised what only the interpreter may") from work.error
        if work.error is not None:
            raise work.error
        return work.result

    def close(self) -> None:
        """Ends the threads, each when it has no job."""
        with self._lock:
            self._is_closed = True
            while self._sleeping:
                self._wake()

    def _submit(self, work: _Work) -> None:
        with self._lock:
            self._is_closed = False
            if len(self._pending) >= self._searching + len(self._sleeping):
                threading.Thread(target=self._serve, name="swarmmq-job", daemon=True).start()
                self._searching += 1
            elif not self._searching:
                self._wake()
            self._pending.append(work)

    def _wake(self) -> None:
        self._searching += 1
        self._sleeping.pop().put(None)

    def _serve(self) -> None:
        interrupt, alarm = _interruption(), queue.SimpleQueue[None]()
        while work := self._take(alarm):
            work.run(interrupt)
            if work.is_cancelled:
                # The exception may have left the thread's own state half changed, so it ends. The
                # loop is closed if the worker has abandoned this thread and ended.
                with suppress(RuntimeError):
                    work.loop.call_soon_threadsafe(work.ended.set)
                return
            self._report(work)

    def _take(self, alarm: queue.SimpleQueue[None]) -> _Work | None:
        while True:
            with self._lock:
                self._searching -= 1
                if self._pending:
                    work = self._pending.popleft()
                    if self._pending and not self._searching:
                        self._wake()
                    return work
                if self._is_closed:
                    return None
                self._sleeping.append(alarm)
            alarm.get()

    def _report(self, work: _Work) -> None:
        with self._lock:
            self._searching += 1
            self._ended.append(work)
            is_first = len(self._ended) == 1
        if is_first:
            # The loop is closed if an interrupt has ended it.
            with suppress(RuntimeError):
                work.loop.call_soon_threadsafe(self._announce)

    def _announce(self) -> None:
        with self._lock:
            ended, self._ended = self._ended, []
        for work in ended:
            work.ended.set()
