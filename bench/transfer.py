#!/usr/bin/env python3
"""Measures `load` and `dump`: transfer.py [--messages N] [--nodes N] PROGRAM

It loads plain lines, and dumps them. Then it loads that dump into a second cluster, with one of two
groups marked as done, and compares the dump of that cluster.
"""

import argparse
import base64
import contextlib
import json
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

BODY_BYTES = 1024
COMPARED = ("address", "key", "body", "priority")


@contextlib.contextmanager
def cluster(program: Path, nodes: int) -> Iterator[Path]:
    """The directory of a local cluster."""
    with tempfile.TemporaryDirectory() as directory:
        up = [str(program), "dev", "up", "--nodes", str(nodes)]
        subprocess.run(up, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        try:
            yield Path(directory)
        finally:
            down = [str(program), "dev", "down"]
            subprocess.run(down, cwd=directory, check=True, stdout=subprocess.DEVNULL)


def measure(name: str, command: list[str], directory: Path, messages: int) -> None:
    began = time.monotonic()
    process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - began
    if status != 0:
        raise SystemExit(f"{name} has failed")
    rate = messages * BODY_BYTES / 1e6 / seconds
    memory = usage.ru_maxrss * 1024 / 1e6
    print(f"{name}: {seconds:.1f} s, {rate:.0f} MB of bodies a second, {memory:.0f} MB", flush=True)


def write_plain(path: Path, messages: int) -> None:
    draws = random.Random(1)
    with path.open("w") as file:
        for number in range(messages):
            body = base64.b64encode(draws.randbytes(BODY_BYTES * 3 // 4)).decode()
            file.write(f'{{"address":"orders","key":"{number % 1000}","body":"{body}"}}\n')


def add_state(source: Path, target: Path) -> None:
    state = b'{"groups":["slow"],"settled_by":["fast"],'
    with source.open("rb") as lines, target.open("wb") as file:
        file.writelines(state + line[1:] for line in lines)


def compare(loaded: Path, dumped: Path) -> None:
    with loaded.open("rb") as first, dumped.open("rb") as second:
        for before, after in zip(map(json.loads, first), map(json.loads, second), strict=True):
            if any(before.get(name) != after.get(name) for name in (*COMPARED, "groups")):
                raise SystemExit(f"{before} has become {after}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("program", type=Path)
    arguments = parser.parse_args()
    program, messages = arguments.program.resolve(), arguments.messages

    def run(name: str, directory: Path, *words: str | Path) -> None:
        measure(name, [str(word) for word in (program, *words)], directory, messages)

    with tempfile.TemporaryDirectory() as files:
        lines, dump = Path(files, "lines"), Path(files, "dump")
        write_plain(lines, messages)
        with cluster(program, arguments.nodes) as old:
            run("load of plain lines", old, "load", lines)
            run("dump", old, "dump", "--output", dump)
        add_state(dump, lines)
        dump.unlink()
        with cluster(program, arguments.nodes) as new:
            run("load with the state of groups", new, "load", lines)
            run("dump with the state of groups", new, "dump", "--output", dump)
        compare(lines, dump)


if __name__ == "__main__":
    main()
