"""Child processes: their start and stop, and their CPU time."""

import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

_START_SECONDS_MAX = 180
_POLL_SECONDS = 0.02
_LOG_BYTES_SHOWN = 2_000
# Variables that would lead a client to another cluster, to AWS or through a proxy.
_FOREIGN_PREFIXES = ("SWARMMQ_", "AWS_", "CELERY_", "RABBITMQ_")


class Failed(Exception):
    """A server or a driver has failed, or the work was not done."""


def environment_with(variables: Mapping[str, str]) -> dict[str, str]:
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(_FOREIGN_PREFIXES) and not name.lower().endswith("_proxy")
    }
    return inherited | dict(variables)


class Child:
    """A process that is killed with all its children when `stack` ends."""

    def __init__(
        self,
        stack: ExitStack,
        command: Sequence[str | Path],
        variables: Mapping[str, str],
        *,
        piped: bool = False,
    ) -> None:
        self._log = stack.enter_context(tempfile.TemporaryFile())
        self.process = subprocess.Popen(
            command,
            bufsize=0,
            env=environment_with(variables),
            stdin=subprocess.PIPE if piped else subprocess.DEVNULL,
            stdout=subprocess.PIPE if piped else self._log,
            stderr=self._log,
            start_new_session=True,
        )
        stack.enter_context(self.process)
        stack.callback(self._kill)

    def _kill(self) -> None:
        # The group no longer exists if all its processes have exited.
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def failure(self, what: str) -> Failed:
        self._log.seek(0)
        log = self._log.read()[-_LOG_BYTES_SHOWN:].decode(errors="replace")
        return Failed(f"{what}\n{log}".strip())

    def wait_for_port(self, port: int) -> None:
        deadline = time.monotonic() + _START_SECONDS_MAX
        while self.process.poll() is None and time.monotonic() < deadline:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    return
            time.sleep(_POLL_SECONDS)
        raise self.failure("a server did not start")


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [server.getsockname()[1] for server in servers]


def cpu_seconds(pids: Sequence[int]) -> float:
    """CPU time of these processes and their descendants, including those that have exited."""
    children: dict[int, list[int]] = {}
    reaped_ticks: dict[int, int] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        # A process can exit after it was listed.
        with suppress(FileNotFoundError, ProcessLookupError):
            pid, fields = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()
            children.setdefault(int(fields[1]), []).append(pid)
            reaped_ticks[pid] = int(fields[13]) + int(fields[14])

    def of_tree(pid: int) -> float:
        # The clock of `clock_getcpuclockid`, which has nanoseconds where /proc has 10 ms.
        own = time.clock_gettime(~pid << 3 | 2)
        reaped = reaped_ticks[pid] / os.sysconf("SC_CLK_TCK")
        return own + reaped + sum(of_tree(child) for child in children.get(pid, []))

    try:
        return sum(of_tree(pid) for pid in pids)
    except (OSError, KeyError) as error:
        raise Failed(f"a measured process has exited: {error!r}") from error
