"""A program is a list of steps, and its transcript has one result for each step."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

# Plain JSON. A field whose name begins with `_` is printed, but not compared.
Result: TypeAlias = dict[str, Any]

MISSED = "missed_deadline"
"""The field of a result that says that a condition did not come true."""

LONG_PAUSE_SECONDS = 45
"""Longer than any life that a transport might give to what is transient."""


@dataclass(frozen=True)
class Step:
    """`place` says which process acts. An interpreter has one method for each `verb`."""

    place: str
    verb: str
    arguments: dict[str, Any] = field(default_factory=dict)
    # A plan adds the rest.
    hints: dict[str, Any] = field(default_factory=dict)
    situations: tuple[str, ...] = ()
    is_wait: bool = False
    is_refused: bool = False
    # Fields of the result in which SwarmMQ must do better than RabbitMQ, with their values.
    promised: Result = field(default_factory=dict)

    def __str__(self) -> str:
        arguments = " ".join(f"{name}={value!r}" for name, value in self.arguments.items())
        situations = "".join(f"  [{situation}]" for situation in self.situations)
        return f"{self.place:4} {'  ' * self.is_wait}{self.verb} {arguments}{situations}"


@dataclass(frozen=True)
class Run:
    """One execution of one program."""

    url: str
    # Part of every name, so that programs can share a broker.
    id: str
    patience_seconds: float


class Interpreter(Protocol):
    def do(self, step: Step) -> Result: ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class Language:
    """Kombu or Celery."""

    name: str
    features: Sequence[str]
    # From a seed, and the features to leave out.
    generate: Callable[[int, set[str]], list[Step]]
    # Takes any steps. Drops those whose result is left to chance, and adds the waits.
    plan: Callable[[list[Step]], list[Step]]
    interpreter: Callable[[Run], Interpreter]
    # Follows the last of the steps with a count of all messages. `None`: no step has a situation.
    audited: Callable[[list[Step]], list[Step]] | None = None


class UnfitError(Exception):
    """A step cannot be taken here, or RabbitMQ's answer would depend on timing."""


def require(is_fit: object) -> None:
    if not is_fit:
        raise UnfitError


def waited(is_in_time: bool, result: Result) -> Result:
    return result if is_in_time else result | {MISSED: True}


def comes_true(
    condition: Callable[[], object],
    seconds: float,
    pause_seconds: float = 0.01,
    pause_seconds_max: float = 0.4,
) -> bool:
    """Asks less and less often, until `condition` holds or `seconds` have passed."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds, pause_seconds_max)
    return True
