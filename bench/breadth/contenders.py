"""Builds of SwarmMQ and peers: for each, its servers and the commands of its drivers."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from load import Load
from rows import Interface
from servers import PEERS, Servers, cluster, nats, rabbitmq, valkey

HERE = Path(__file__).resolve().parent
NODE_DRIVER = "bench/node/driver.ts"
_PEERS_PYTHON = PEERS / "python/bin/python"
_MODULES = {"asyncio": "asyncio_api", "blocking": "blocking_api", "cli": "command_line"}

Command = list[str | Path]


@dataclass(frozen=True)
class Contender:
    name: str
    """Contenders of one name share their servers."""
    start: Callable[[ExitStack], Servers]
    driver: Callable[[Load], Command]
    fixture: Callable[[Load], Command] | None = None
    """Fills the queue before the driver runs and checks it afterwards, unless the driver does."""


def _python(interpreter: Path, module: str) -> Callable[[Load], Command]:
    return lambda load: [interpreter, "-P", "-m", f"drivers.{module}", json.dumps(asdict(load))]


@dataclass(frozen=True)
class Build:
    name: str
    binary: Path
    python: Path
    """Has the wheel of this build, and Celery."""
    example: Path
    """`measure_paths` of this build."""
    node_project: Path
    """Has the npm package of this build, and the copy of `bench/node` that imports it."""

    def contender(self, interface: Interface) -> Contender:
        def start(stack: ExitStack) -> Servers:
            return cluster.start(stack, self.binary, with_sqs=interface == "sqs")

        def rust(load: Load) -> Command:
            return [self.example, *(f"{name}={value}" for name, value in asdict(load).items())]

        def node(load: Load) -> Command:
            return ["node", self.node_project / NODE_DRIVER, json.dumps(asdict(load))]

        if interface == "node":
            return Contender(self.name, start, node, _python(self.python, "fixture"))
        if interface == "sqs":
            return Contender(f"{self.name} with SQS", start, _python(_PEERS_PYTHON, "sqs"))
        if interface == "celery":
            return Contender(self.name, start, _python(self.python, "celery_tasks"))
        driver = rust if interface == "rust" else _python(self.python, _MODULES[interface])
        return Contender(self.name, start, driver, _python(self.python, "fixture"))


def peers(python_with_celery: Path) -> dict[str, Contender]:
    def bullmq(load: Load) -> Command:
        return ["node", HERE / "drivers/bullmq.js", json.dumps(asdict(load))]

    jetstream = _python(_PEERS_PYTHON, "jetstream")
    celery = _python(python_with_celery, "celery_tasks")
    contenders = [
        Contender("bullmq-always", lambda stack: valkey.start(stack, "always"), bullmq),
        Contender("bullmq-everysec", lambda stack: valkey.start(stack, "everysec"), bullmq),
        Contender("nats-always", lambda stack: nats.start(stack, "always"), jetstream),
        Contender("nats-default", lambda stack: nats.start(stack, "2m"), jetstream),
        Contender("rabbitmq-3-nodes", lambda stack: rabbitmq.start(stack, 3), celery),
        Contender("rabbitmq-1-node", lambda stack: rabbitmq.start(stack, 1), celery),
    ]
    return {contender.name: contender for contender in contenders}
