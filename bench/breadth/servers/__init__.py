"""Starts each broker on loopback, with its data in a temporary directory."""

import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

PEERS = Path(__file__).resolve().parents[2] / "target/peers"
"""Where bench/peers.sh installs them."""


@dataclass(frozen=True)
class Servers:
    pids: list[int]
    variables: dict[str, str]
    """The environment by which a driver finds them."""


def data_directory(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="breadth-")))
