"""The command `swarmmq-worker`."""

import argparse
import asyncio
import importlib
import logging
import os
import sys

from . import _native, aio
from ._job_worker import CONCURRENCY_DEFAULT, GRACE_DEFAULT
from ._jobs import Jobs
from .errors import Error, InvalidError

_DESCRIPTION = """\
Runs the functions of a swarmmq.Jobs, and sets its schedules. Unless that has a URL, it connects by
SWARMMQ_SERVERS and SWARMMQ_KEYRING. After SIGTERM or Ctrl-C no job starts, and running jobs can
finish. A second signal ends the process at once."""


def main() -> int:
    parser = _parser()
    given = parser.parse_args()
    try:
        jobs = _load(given.jobs)
    except _NotFound as error:
        parser.error(str(error))
    # It changes nothing if the module has set up logging.
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")

    async def work() -> None:
        await jobs.run_async(
            aio.stop_signal(),
            concurrency=given.concurrency,
            grace=given.grace,
            job_timeout=given.job_timeout,
            only=given.only,
        )

    try:
        asyncio.run(work())
    except Error as error:
        print(f"error: {error}", file=sys.stderr)
        return 2 if isinstance(error, InvalidError) else 1
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("swarmmq-worker", description=_DESCRIPTION)
    add = parser.add_argument
    add("jobs", metavar="MODULE:NAME", help="such as app:jobs, for `jobs` in app.py")
    add(
        "--concurrency",
        type=_count,
        default=CONCURRENCY_DEFAULT,
        metavar="N",
        help="jobs that run at a time (default: %(default)s)",
    )
    add(
        "--grace",
        type=_duration,
        default=GRACE_DEFAULT,
        metavar="TIME",
        help="time for running jobs after a signal (default: %(default)s)",
    )
    add("--job-timeout", type=_duration, metavar="TIME", help="a longer attempt fails")
    add("--only", action="append", metavar="ADDRESS", help="run only this job; can be repeated")
    return parser


def _count(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) < 2**32):
        raise argparse.ArgumentTypeError(f"expected a number from 1 on, not {text!r}")
    return int(text)


def _duration(text: str) -> float:
    try:
        return _native.seconds(text)
    except InvalidError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


class _NotFound(Exception):
    """The path names no `Jobs`."""


def _load(path: str) -> Jobs:
    """An exception from within the module keeps its traceback."""
    module_name, _, name = path.partition(":")
    parts = module_name.split(".")
    if not name.isidentifier() or not all(map(str.isidentifier, parts)):
        raise _NotFound(f"expected MODULE:NAME, such as app:jobs, not {path!r}")
    sys.path.insert(0, os.getcwd())
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        missing = (error.name or "").split(".")
        if parts[: len(missing)] != missing:
            raise
        hint = "; leave out .py" if parts[-1] == "py" else ""
        why = f"there is no module {module_name} in {os.getcwd()} or on the path of Python{hint}"
        raise _NotFound(why) from None
    jobs = getattr(module, name, None)
    if not isinstance(jobs, Jobs):
        found = [f"{module_name}:{key}" for key, it in vars(module).items() if isinstance(it, Jobs)]
        hint = f"; try {' or '.join(found)}" if found else ""
        raise _NotFound(f"{module_name} has no swarmmq.Jobs called {name}{hint}")
    return jobs
