"""The two brokers, each on free loopback ports and in a directory of its own."""

import json
import os
import socket
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

_START_SECONDS_MAX = 300
# One scheduler that sleeps when it is idle. By default Erlang spins on every CPU.
_ERLANG_FLAGS = (
    "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"
)
_CONFIGURATION = """\
listeners.tcp.default = 127.0.0.1:{port}
log.console = true
log.console.level = error
log.file = false
collect_statistics_interval = 600000
deprecated_features.permit.transient_nonexcl_queues = true
"""


@contextmanager
def rabbitmq(installation: Path) -> Iterator[str]:
    """Runs the RabbitMQ of a conda environment, and yields its URL."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rabbitmq-")))
        port, epmd_port, distribution_port = _free_ports(3)
        (home / "rabbitmq.conf").write_text(_CONFIGURATION.format(port=port))
        environment = {
            "PATH": f"{installation / 'bin'}:{os.defpath}",
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "ERL_AFLAGS": _ERLANG_FLAGS,
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(epmd_port),
            # The script then replaces itself with Erlang, so that there is one process to stop.
            "RUNNING_UNDER_SYSTEMD": "true",
            "RABBITMQ_NODENAME": "judge@localhost",
            "RABBITMQ_DIST_PORT": str(distribution_port),
            "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(home / "data"),
            "RABBITMQ_LOG_BASE": str(home / "log"),
        }
        log = home / "output"
        for program, its_port in {"epmd": epmd_port, "rabbitmq-server": port}.items():
            with log.open("a") as output:
                process = subprocess.Popen(
                    [installation / "bin" / program],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            stack.callback(process.wait)
            stack.callback(process.kill)
            if not _comes_to_listen(process, its_port):
                raise RuntimeError(f"{program} did not start:\n{log.read_text()}")
        yield f"amqp://127.0.0.1:{port}//"


@contextmanager
def swarmmq(binary: Path) -> Iterator[str]:
    """Runs a cluster of one node, and yields its URL."""
    with tempfile.TemporaryDirectory(prefix="swarmmq-") as directory:

        def dev(*words: str) -> str:
            command = [str(binary), "dev", *words, "--dir", directory, "--json"]
            return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True)

        described = json.loads(dev("up", "--nodes", "1").splitlines()[-1])
        try:
            keyring = urllib.parse.quote(described["keyring"])
            yield f"swarmmq://{described['nodes'][0]['client']}?keyring={keyring}"
        finally:
            dev("down")


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        return [stack.enter_context(server).getsockname()[1] for server in servers]


def _comes_to_listen(process: subprocess.Popen[bytes], port: int) -> bool:
    deadline = time.monotonic() + _START_SECONDS_MAX
    while process.poll() is None and time.monotonic() < deadline:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return True
        time.sleep(0.2)
    return False
