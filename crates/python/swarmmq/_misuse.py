"""Finds the mistakes in a handler that would lose a follow-up without a word."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import CORO_CLOSED, CORO_CREATED, getcoroutinestate, iscoroutine
from typing import ParamSpec, TypeVar

from ._worker import DeadLetter
from .errors import InvalidError

P = ParamSpec("P")
T = TypeVar("T")

_is_in_step: ContextVar[bool] = ContextVar("swarmmq_is_in_step", default=False)


@contextmanager
def in_step() -> Iterator[None]:
    token = _is_in_step.set(True)
    try:
        yield
    finally:
        _is_in_step.reset(token)


def refuse_in_step() -> None:
    if _is_in_step.get():
        why = "a step cannot hand in follow-ups, since a later attempt would skip it"
        raise InvalidError(why, "not_allowed")


class HandedIn:
    """The calls that hand in the follow-ups of one attempt. In a thread they are no coroutines."""

    def __init__(self) -> None:
        self._calls: list[object] = []

    def call(self, function: Callable[P, T], /, *arguments: P.args, **named: P.kwargs) -> T:
        call = function(*arguments, **named)
        self._calls.append(call)
        return call

    def check(self, function: str) -> None:
        """Raises `DeadLetter` unless all have ended. Another attempt would forget them again."""
        coroutines = [it for it in self._calls if iscoroutine(it)]
        unfinished = [it for it in coroutines if getcoroutinestate(it) != CORO_CLOSED]
        for call in unfinished:
            if getcoroutinestate(call) == CORO_CREATED:
                call.close()
        if unfinished:
            raise DeadLetter(f"{function} has not awaited a follow-up, as in `await job.then(...)`")
