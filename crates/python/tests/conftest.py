"""What the tests share. All of them use the installed wheel and real nodes."""

import pathlib
import subprocess
import sys
import sysconfig
import textwrap
import time
from collections.abc import Callable, Iterator
from typing import TypeAlias

import pytest

import swarmmq
from swarmmq.testing import Cluster

Start: TypeAlias = Callable[[str], subprocess.Popen[str]]
StartWorker: TypeAlias = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def client(swarmmq_client: swarmmq.Client) -> swarmmq.Client:
    return swarmmq_client


@pytest.fixture
def start(swarmmq_cluster: Cluster) -> Iterator[Start]:
    """Starts a Python program that reaches the cluster. It is killed after the test."""
    started: list[subprocess.Popen[str]] = []

    def start(program: str) -> subprocess.Popen[str]:
        words = [sys.executable, "-P", "-u", "-c", textwrap.dedent(program)]
        pipe = subprocess.PIPE
        started.append(subprocess.Popen(words, stdout=pipe, stderr=pipe, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def start_worker(swarmmq_cluster: Cluster, tmp_path: pathlib.Path) -> Iterator[StartWorker]:
    """The same for `swarmmq-worker WORDS`, in the directory of the test."""
    started: list[subprocess.Popen[str]] = []

    def start(*words: str) -> subprocess.Popen[str]:
        command = [f"{sysconfig.get_path('scripts')}/swarmmq-worker", *words]
        pipe = subprocess.PIPE
        started.append(subprocess.Popen(command, cwd=tmp_path, stdout=pipe, stderr=pipe, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout and process.stderr
    return process.stdout.readline().strip() or f"ended: {process.stderr.read()}"


def until(condition: Callable[[], object], seconds: float = 30) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.01)


def lag(client: swarmmq.Client, address: str) -> int:
    return client.address_info(address).groups["default"].lag_messages


def take(consumer: swarmmq.Consumer) -> swarmmq.Received:
    received = consumer.receive(30)
    assert received is not None
    return received
