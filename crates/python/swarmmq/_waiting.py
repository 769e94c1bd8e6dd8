"""Waits for a native call, in a thread or in an event loop, and closes clients at the exit.

Both wait for a file descriptor with Python's own means. So other threads run meanwhile, and signals
and cancellation work as they do for a socket.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import itertools
import logging
import os
import selectors
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ParamSpec, Protocol, TypeVar

from . import _native
from ._native import Call, Mailbox

T = TypeVar("T")
P = ParamSpec("P")

log = logging.getLogger("swarmmq")

# A blocked thread wakes this often, because an exception from another thread does not wake it.
_BLOCK_SECONDS_MAX = 0.2
# A task whose calls never have to wait lets the other tasks run after this many.
_CALLS_PER_YIELD = 128
_EXIT_SECONDS_MAX = 10
_WARNING_SECONDS = 1


def log_warnings() -> None:
    for text in _native.take_warnings():
        log.warning("%s", text)


class ThreadMailbox:
    """A mailbox that a thread or a greenlet can wait for."""

    def __init__(self) -> None:
        self.mailbox = Mailbox()
        # gevent and eventlet replace this class. eventlet removes `select.poll`.
        self._selector = selectors.DefaultSelector()
        self._selector.register(self.mailbox, selectors.EVENT_READ)

    def wait(self, seconds: float) -> bool:
        """Returns whether a call is due for another poll."""
        return bool(self._selector.select(seconds))


class _IdleMailboxes(threading.local):
    """A list, because a signal handler can begin a wait within another one."""

    def __init__(self) -> None:
        self.all: list[ThreadMailbox] = []


class _LoopMailbox:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.mailbox = Mailbox()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        self._is_watching = False
        loop.add_reader(self.mailbox.fileno(), self._on_readable)

    def watch(self) -> None:
        """Logs the warnings of clients for as long as any task waits."""
        if self.waiting and not self._is_watching:
            self._is_watching = True
            asyncio.get_running_loop().call_later(_WARNING_SECONDS, self._check)

    def _check(self) -> None:
        self._is_watching = False
        log_warnings()
        self.watch()

    def _on_readable(self) -> None:
        for token in self.mailbox.take():
            self.wake(token)

    def wake(self, token: int) -> None:
        woken = self.waiting.get(token)
        if woken is not None and not woken.done():
            woken.set_result(None)


class _HasNativeClient(Protocol):
    _native: _native.Client


_idle = _IdleMailboxes()
_loops: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopMailbox]
_loops = weakref.WeakKeyDictionary()
_tokens = itertools.count()
_checked_tasks: weakref.WeakSet[asyncio.Task[object]] = weakref.WeakSet()
_clients: weakref.WeakSet[_HasNativeClient] = weakref.WeakSet()
_has_connected = False


def block(call: Call[T], *, keep: bool = False) -> T:
    """Blocks until `call` has its result. An interruption cancels it, unless `keep` is set."""
    result = call.poll()
    if result is not ...:
        return result
    idle = _idle.all
    own = idle.pop() if idle else ThreadMailbox()
    try:
        while (result := call.poll(own.mailbox)) is ...:
            if not own.wait(_BLOCK_SECONDS_MAX):
                log_warnings()
            own.mailbox.take()
        return result
    finally:
        idle.append(own)
        if not keep:
            call.cancel()


async def wait(call: Call[T], *, keep: bool = False) -> T:
    """Like `block`, for asyncio. No `await` lies between taking the result and returning it."""
    token = next(_tokens)
    try:
        if token % _CALLS_PER_YIELD == 0 and _is_busy_task():
            await asyncio.sleep(0)
        result = call.poll()
        if result is not ...:
            return result
        loop = asyncio.get_running_loop()
        own = _loop_mailbox(loop)
        try:
            while (result := call.poll(own.mailbox, token)) is ...:
                own.waiting[token] = loop.create_future()
                own.watch()
                await own.waiting[token]
            return result
        finally:
            own.waiting.pop(token, None)
    finally:
        if not keep:
            call.cancel()


class Wakeups:
    """Lets one task wait for a native object that has `mailbox` and `token`, or for `wake`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._own = _loop_mailbox(self._loop)
        self.mailbox = self._own.mailbox
        self.token = next(_tokens)

    def next(self) -> asyncio.Future[None]:
        """No `await` may lie between the last look at the object and this call."""
        woken = self._own.waiting[self.token] = self._loop.create_future()
        self._own.watch()
        return woken

    def wake(self) -> None:
        self._own.wake(self.token)

    def close(self) -> None:
        self._own.waiting.pop(self.token, None)


class _Closing(Protocol):
    async def close(self) -> None: ...


C = TypeVar("C", bound=_Closing)


class Opening(Coroutine[Any, Any, C]):
    """A coroutine that `async with` takes too, and whose result that closes."""

    def __init__(self, opening: Coroutine[Any, Any, C]) -> None:
        self._opening = opening

    def __await__(self) -> Generator[Any, None, C]:
        return self._opening.__await__()

    def send(self, value: Any) -> Any:
        return self._opening.send(value)

    def throw(self, *error: Any) -> Any:
        return self._opening.throw(*error)

    def close(self) -> None:
        self._opening.close()

    async def __aenter__(self) -> C:
        self._opened = await self._opening
        return self._opened

    async def __aexit__(self, *_: object) -> None:
        await self._opened.close()


def opens(function: Callable[P, Coroutine[Any, Any, C]]) -> Callable[P, Opening[C]]:
    """Makes `async with function()` mean `async with await function()`."""

    @functools.wraps(function)
    def call(*arguments: P.args, **options: P.kwargs) -> Opening[C]:
        return Opening(function(*arguments, **options))

    return call


def _is_busy_task() -> bool:
    """False at a task's first check, so that tasks which start together keep their order."""
    task = asyncio.current_task()
    if task is None or task in _checked_tasks:
        return True
    _checked_tasks.add(task)
    return False


def _loop_mailbox(loop: asyncio.AbstractEventLoop) -> _LoopMailbox:
    own = _loops.get(loop)
    if own is None:
        own = _loops[loop] = _LoopMailbox(loop)
    return own


def close_at_exit(client: _HasNativeClient) -> None:
    """Has `client` closed when the interpreter exits, so that it sends what it was given."""
    global _has_connected
    _has_connected = True
    _clients.add(client)


@atexit.register
def _close_all() -> None:
    if not _has_connected:
        return
    for client in list(_clients):
        block(client._native.close())
    # Clients that were collected close in the background.
    if not block(_native.clients_ended(_EXIT_SECONDS_MAX)):
        log.warning("a client has not closed; its last messages may be unsent")


def _forget_parent() -> None:
    """A child that read the mailboxes of its parent would take the parent's wake-ups."""
    global _has_connected
    _has_connected = False
    _idle.all = []
    _loops.clear()
    _clients.clear()


os.register_at_fork(after_in_child=_forget_parent)
