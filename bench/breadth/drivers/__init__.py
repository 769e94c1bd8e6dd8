"""One module for each interface and peer. Each is a process, as `trial` describes."""

import json
import os
import sys

from load import Load


def given_load() -> Load:
    return Load(**json.loads(sys.argv[1]))


def broker() -> str:
    """The URL of the broker."""
    return os.environ["BREADTH_BROKER"]


def _pause(line: str) -> None:
    os.write(1, f"{line}\n".encode())
    if not os.read(0, 1):
        sys.exit("the benchmark has exited")


def ready() -> None:
    """Returns when the clock has started."""
    _pause("ready")


def done(operations: int) -> None:
    """Stops the clock."""
    _pause(f"done {operations}")


def check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"{what}: {found!r} instead of {expected!r}")
