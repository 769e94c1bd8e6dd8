"""One measurement: runs a driver, and times its work.

A driver prepares, prints `ready` and reads a line. It does the work, prints `done` with the number
of operations that it has counted, and reads a line. Then it checks the broker's own counts, and
exits with 0 if they agree. A fixture does the same, without work and without `done`.
"""

import select
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass

from contenders import HERE, Command, Contender
from load import Load
from servers import Servers, data_directory

from processes import Child, cpu_seconds

# Filling a queue can take longer than emptying it.
_UNTIMED_LIMITS = 5


class CutOff(Exception):
    """The time limit has passed."""


@dataclass(frozen=True)
class Sample:
    rate: float
    """Operations a second."""
    server_us: float
    """CPU time of all servers for one operation, in microseconds."""
    client_us: float


class _Driver(Child):
    def read(self, seconds_max: float, stage: str) -> str:
        assert self.process.stdout
        if not select.select([self.process.stdout], [], [], seconds_max)[0]:
            raise CutOff(f"{stage} took over {seconds_max:g} s")
        return self.process.stdout.readline().decode().strip()

    def expect(self, line: str, seconds_max: float, stage: str) -> None:
        printed = self.read(seconds_max, stage)
        if printed != line:
            raise self.failure(f"{stage} ended with {printed!r} instead of {line!r}")

    def resume(self) -> None:
        assert self.process.stdin
        try:
            self.process.stdin.write(b"\n")
        except BrokenPipeError as error:
            raise self.failure("the driver has exited early") from error

    def check(self, seconds_max: float) -> None:
        self.resume()
        try:
            code = self.process.wait(seconds_max)
        except subprocess.TimeoutExpired as error:
            raise CutOff(f"the check took over {seconds_max:g} s") from error
        if code != 0:
            raise self.failure(f"the check exited with {code}")


def measure(contender: Contender, servers: Servers, load: Load, seconds_max: float) -> Sample:
    """Raises `CutOff` or `Failed` unless all the work was done in time."""
    untimed_max = _UNTIMED_LIMITS * seconds_max
    with ExitStack() as stack:
        variables = servers.variables | {
            "PYTHONPATH": str(HERE),
            "TMPDIR": str(data_directory(stack)),
        }

        def prepared(command: Command) -> _Driver:
            child = _Driver(stack, command, variables, piped=True)
            child.expect("ready", untimed_max, "the preparation")
            return child

        fixture = prepared(contender.fixture(load)) if contender.fixture else None
        driver = prepared(contender.driver(load))
        client_before = cpu_seconds([driver.process.pid])
        server_before = cpu_seconds(servers.pids)
        began = time.perf_counter()
        driver.resume()
        driver.expect(f"done {load.operations}", seconds_max, "the work")
        seconds = time.perf_counter() - began
        server_seconds = cpu_seconds(servers.pids) - server_before
        client_seconds = cpu_seconds([driver.process.pid]) - client_before
        driver.check(untimed_max)
        if fixture:
            fixture.check(untimed_max)
    return Sample(
        rate=load.operations / seconds,
        server_us=server_seconds * 1e6 / load.operations,
        client_us=client_seconds * 1e6 / load.operations,
    )
