"""A process of a program: it has one object, whose methods the judge calls through a pipe."""

import multiprocessing
import os
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from steps import MISSED, Result, Run

# Forks of one process that has imported the libraries cost a tenth of a new interpreter.
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(
    [
        "kombu.transport.pyamqp",
        "celery.app.amqp",
        "celery.app.control",
        "celery.backends.rpc",
        "swarmmq.celery",
        "celery_caller",
        "kombu_client",
    ]
)


class Process:
    def __init__(self, create: Callable[[Run], object], run: Run) -> None:
        # A method may wait for more than one condition.
        self._call_seconds_max = 180 + 3 * run.patience_seconds
        self._pipe, other_end = CONTEXT.Pipe()
        self._process = CONTEXT.Process(target=_serve, args=(create, run, other_end), daemon=True)
        self._process.start()
        other_end.close()

    def call(self, method: str, arguments: dict[str, Any]) -> Result:
        self._pipe.send((method, arguments))
        if not self._pipe.poll(self._call_seconds_max):
            return {MISSED: True, "error": "the call did not return"}
        try:
            result: Result = self._pipe.recv()
        except EOFError:
            return {MISSED: True, "error": "the process crashed"}
        return result

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(create: Callable[[Run], object], run: Run, pipe: Connection) -> None:
    served = create(run)
    while True:
        try:
            method, arguments = pipe.recv()
        except EOFError:
            os._exit(0)
        try:
            result = getattr(served, method)(**arguments) or {}
        except Exception as error:
            result = described(error)
        pipe.send(result)


def described(error: Exception) -> Result:
    """A program tells errors apart by their class and their AMQP code, not by their text."""
    code = getattr(error, "reply_code", None)
    return {"error": str(code), "error_class": type(error).__name__, "_text": str(error)}
