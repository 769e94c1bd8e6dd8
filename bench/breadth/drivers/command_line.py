"""The driver for the command line. The time includes the start of each command.

A work that prints no messages returns its count if its commands succeed. The fixture checks it.
"""

import os
import subprocess
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path

from load import Load

from drivers import done, given_load, ready

_LINE_BYTES_MAX = 1024


def run_swarmmq(*words: object, given: bytes = b"") -> bytes:
    command = [os.environ["BREADTH_BINARY"], *map(str, words)]
    return subprocess.run(command, input=given, stdout=subprocess.PIPE, check=True).stdout


def send(load: Load) -> int:
    ready()
    return len([run_swarmmq("send", load.address, load.body().decode()) for _ in range(load.count)])


def enqueue(load: Load) -> int:
    options = ["--delay", f"{load.delay_ms}ms"] if load.delay_ms else []
    if load.body_bytes > _LINE_BYTES_MAX:
        Path("body").write_bytes(load.body())
        ready()
        run_swarmmq("send", load.address, *["--file", "body"] * load.count, *options)
    else:
        lines = (load.body() + b"\n") * load.count
        ready()
        run_swarmmq("send", load.address, "-", *options, given=lines)
    return load.count


def receive(load: Load) -> int:
    command = [os.environ["BREADTH_BINARY"], "recv", load.address, "-n", str(load.count)]
    ready()
    with Path("received").open("wb") as file:
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, check=True)
    return Path("received").stat().st_size // (load.body_bytes + 1)


def pipe(load: Load) -> int:
    ready()
    return run_swarmmq("recv", load.address, "-n", load.count).count(b"\n")


def worker(load: Load) -> int:
    handler = {
        "follow-up": ["cat", "--then", load.next_address],
        "result": ["cat", "--result"],
    }.get(load.work, ["true"])
    ready()
    options = ["-n", load.count, "--parallel", load.slots, "--json"]
    return run_swarmmq("recv", load.address, *options, "--exec", *handler).count(b'"acknowledged"')


def apply(load: Load) -> int:
    names = [f'addresses."{load.address}.{number}"' for number in range(load.count)]
    tables = [f'[{name}]\norder = "none"\n[{name}.groups.default]\n' for name in names]
    Path("cluster.toml").write_text("".join(tables))
    ready()
    run_swarmmq("apply", "cluster.toml")
    return load.count


def reapply(load: Load) -> int:
    exported = run_swarmmq("export")
    Path("cluster.toml").write_bytes(exported)
    addresses = len(tomllib.loads(exported.decode())["addresses"])
    ready()
    run_swarmmq("apply", "cluster.toml")
    return addresses


def export(load: Load) -> int:
    ready()
    return run_swarmmq("export").count(b".groups.default]")


def _back_up() -> None:
    run_swarmmq("backup", "create", "--to", "backups")


def _restore(load: Load) -> None:
    run_swarmmq(
        "restore", "--from", "backups", "--address", load.address, "--as", load.next_address
    )


def backup(load: Load) -> int:
    ready()
    _back_up()
    return load.count


def restore(load: Load) -> int:
    _back_up()
    ready()
    _restore(load)
    return load.count


WORKS: dict[str, Callable[[Load], int]] = {
    **{work.__name__: work for work in (send, enqueue, receive, pipe)},
    **{work.__name__: work for work in (apply, reapply, export, backup, restore)},
    **dict.fromkeys(["worker", "follow-up", "batch", "result"], worker),
}


def main(load: Load) -> None:
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        done(WORKS[load.work](load))
        if load.work == "backup":
            # The fixture counts the restored messages.
            _restore(load)


if __name__ == "__main__":
    main(given_load())
