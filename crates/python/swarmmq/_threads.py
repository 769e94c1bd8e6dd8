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
from collections.abc import Callable
from contextlib import suppress


class JobCancelled(BaseException):
    """Raised inside a blocking handler that must stop. `except Exception` does not catch it."""


class _Work:
    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        # Set only while an exception for this thread would be caught in `run`.
        self._interrupt: Callable[[], object] | None = None
        self._is_cancelled = False
        self.ended = asyncio.Event()
        self.result: object = None
        self.error: BaseException | None = None

    def run(self) -> None:
        # `JobCancelled` comes at most once, and also while another exception is handled.
        try:
            try:
                with self._lock:
                    self._interrupt = _interruption()
                    is_wanted = not self._is_cancelled
                if is_wanted:
                    self.result = self._context.run(self._function)
            finally:
                with self._lock:
                    self._interrupt = None
                if self._is_cancelled:
                    # An exception that is still on its way arrives here.
                    time.sleep(0)
        except BaseException as error:
            self.error = error
        # The loop is closed if the worker has abandoned this thread and ended.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self.ended.set)

    def cancel(self) -> None:
        """A thread within a call of C code gets the exception when that call returns."""
        with self._lock:
            self._is_cancelled = True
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
    """Threads are used again, so that handlers can keep connections in `threading.local`."""

    def __init__(self) -> None:
        self._idle: list[queue.SimpleQueue[_Work | None]] = []

    async def run(self, function: Callable[[], object]) -> object:
        """Calls `function` in a thread. If cancelled, interrupts it and waits for its end."""
        inbox, work = self._idle.pop() if self._idle else _start_thread(), _Work(function)
        inbox.put(work)
        try:
            await work.ended.wait()
        except asyncio.CancelledError:
            work.cancel()
            # The exception may have left the thread's own state half changed.
            inbox.put(None)
            await work.ended.wait()
            raise
        self._idle.append(inbox)
        if isinstance(work.error, KeyboardInterrupt | GeneratorExit):
            raise RuntimeError("the handler raised what only the interpreter may") from work.error
        if work.error is not None:
            raise work.error
        return work.result

    def close(self) -> None:
        while self._idle:
            self._idle.pop().put(None)


def _start_thread() -> queue.SimpleQueue[_Work | None]:
    inbox: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()

    def serve() -> None:
        while (work := inbox.get()) is not None:
            work.run()

    threading.Thread(target=serve, name="swarmmq-job", daemon=True).start()
    return inbox
