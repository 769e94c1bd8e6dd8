"""The client that the blocking calls of a `Jobs` share with those for asyncio."""

from __future__ import annotations

import os
import weakref
from typing import TYPE_CHECKING

from . import _native
from ._waiting import block, close_at_exit
from .options import ConnectOptions

if TYPE_CHECKING:
    from ._tracing import Tracing


class Opened:
    def __init__(self, native: _native.Client, tracing: Tracing | None) -> None:
        self._native = native
        self.tracing = tracing
        self.producer = native.producer({})
        self.addresses: set[str] = set()
        """Those that are known to exist."""
        close_at_exit(self)


class Connection:
    """It is opened at its first use, and again after a fork or a `close`."""

    def __init__(self, url: str | None, is_traced: bool, options: ConnectOptions) -> None:
        self.url = url
        self.is_traced = is_traced
        self.options = options
        self._by_process: dict[int, Opened] = {}
        _all.add(self)

    def current(self) -> Opened | None:
        opened = self._by_process.get(os.getpid())
        if opened is not None and opened._native.connection_state() == "closed":
            self._by_process.pop(os.getpid(), None)
            return None
        return opened

    def offer(self, opened: Opened) -> Opened:
        """Of threads or tasks that connect at once the first wins. No lock could serve both."""
        return self._by_process.setdefault(os.getpid(), opened)

    def close(self) -> None:
        if opened := self._by_process.pop(os.getpid(), None):
            block(opened._native.close())


_all: weakref.WeakSet[Connection] = weakref.WeakSet()


def close_all() -> None:
    """For the end of a test, after which the variables name another cluster."""
    for connection in list(_all):
        connection.close()
