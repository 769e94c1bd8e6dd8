"""Three nodes of SwarmMQ as `dev up` starts them: sealed, with TLS, every write synced."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

from processes import Failed, environment_with, free_ports
from servers import Servers, data_directory


def start(stack: ExitStack, binary: Path, *, with_sqs: bool) -> Servers:
    directory = data_directory(stack)
    description = directory / ".swarmmq/cluster.json"

    def run(*words: str) -> None:
        ended = subprocess.run(
            [binary, *words],
            cwd=directory,
            env=environment_with({}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        if ended.returncode != 0:
            raise Failed(f"swarmmq {' '.join(words)}: {ended.stdout}{ended.stderr}")

    def stop() -> None:
        if description.exists():
            run("dev", "down")

    stack.callback(stop)
    run("dev", "up", "--nodes", "3", *([f"--sqs={free_ports(1)[0]}"] if with_sqs else []))
    run("status", "--wait", "healthy")
    cluster = json.loads(description.read_text())
    pids = [node["pid"] for node in cluster["nodes"]]
    variables = {
        "SWARMMQ_SERVERS": ",".join(node["client"] for node in cluster["nodes"]),
        "SWARMMQ_KEYRING": str(description.parent / cluster["keyring"]),
        "BREADTH_BINARY": str(binary),
        "BREADTH_BROKER": "swarmmq://",
    }
    if with_sqs:
        pids.append(cluster["sqs"]["pid"])
        variables["BREADTH_BROKER"] = f"http://{cluster['sqs']['listen']}"
    return Servers(pids, variables)
