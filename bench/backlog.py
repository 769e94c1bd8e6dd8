#!/usr/bin/env python3
"""Measures what a backlog of 16-byte messages costs: backlog.py [OPTIONS] PROGRAM

Its memory, the longest step of an event loop, the throughput beside it by turns with an empty cluster,
a restart, the copy to an empty disk, consuming, a seek and a purge. With --addresses, idle addresses take the
place of the backlog.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from by_turns import Cluster, by_turns, show

# For the work that follows a command, such as freeing memory in steps.
AFTERMATH_S = 3


def megabytes(cluster, field):
    texts = [Path(f"/proc/{node['pid']}/status").read_text() for node in cluster.nodes()]
    return max(int(re.search(rf"{field}:\s+(\d+)", text)[1]) for text in texts) * 1024 / 1e6


def record_long_steps(stack):
    """In all processes that start from now on."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    source, library = Path(__file__).with_name("long_steps.c"), directory / "long_steps.so"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    os.environ |= {"LD_PRELOAD": str(library), "LONG_STEPS": str(directory / "steps")}


@contextlib.contextmanager
def step(cluster, name):
    steps = Path(os.environ["LONG_STEPS"])
    steps.write_text("")
    began = time.monotonic()
    yield
    seconds = time.monotonic() - began
    time.sleep(AFTERMATH_S)
    pids = {str(node["pid"]) for node in cluster.nodes()}
    lines = [line.split() for line in steps.read_text().splitlines()]
    longest = max([2] + [float(used) for pid, _, used in lines if pid in pids])
    memory = f"{megabytes(cluster, 'VmRSS'):.0f} MB, at most {megabytes(cluster, 'VmHWM'):.0f} MB"
    print(f"{name}: {seconds:.1f} s, no step above {longest:.0f} ms, {memory}", flush=True)


def wait_until_whole(cluster):
    """A cluster near its limit of addresses is never `healthy`."""
    deadline = time.monotonic() + 1800
    while True:
        command = [cluster.program, "status", "--json"]
        status = json.loads(subprocess.run(command, cwd=cluster.directory, capture_output=True).stdout)
        if "problems" in status and all(it["kind"] == "table_filling" for it in status["problems"]):
            return
        assert time.monotonic() < deadline, status
        time.sleep(0.1)


def fill(cluster, count, order, options, distinct):
    """The first half also fills the caches, so only the second one shows what a message takes.
    Returns when that began, in seconds since 1970."""
    cluster.run(f"address create backlog --order {order}")
    cluster.run("group create backlog default")
    used, starts = [], []
    for _ in range(2):
        starts.append(int(time.time()))
        with step(cluster, f"send {count // 2:,}"):
            if distinct:
                cluster.run_example("keyed_backlog", f"{count // 2} {distinct}")
            else:
                cluster.run(f"send backlog 0123456789abcdef --count {count // 2} {options}")
        used.append(megabytes(cluster, "VmRSS"))
    print(f"memory of a message: {(used[1] - used[0]) * 2e6 / count:.1f} B")
    return starts[1]


def beside(empty, full, turns):
    with step(empty, "load on the empty cluster"), step(full, "load beside the backlog"):
        figures = by_turns([empty, full], turns, lambda cluster: cluster.measure(0, "total"))
    show(figures, ["without it", "beside it"])


def beside_reader(empty, full, turns):
    """The reader takes processor time from both clusters, but the event loops of only one."""
    command = [full.program, "recv", "backlog"]
    with open("/dev/null", "w") as out, subprocess.Popen(command, cwd=full.directory, stdout=out) as reader:
        try:
            figures = by_turns([empty, full], turns, lambda cluster: cluster.measure(1000, "key"))
            assert reader.poll() is None, "the reader has ended"
        finally:
            reader.terminate()
    show(figures, ["without its reader", "beside its reader"])


def receive_all(cluster, count, groups):
    names = ["default"] + [f"other-{number}" for number in range(1, groups)]
    for name in names[1:]:
        cluster.run(f"group create backlog {name} --from start")
    with step(cluster, f"{groups} groups receive all"), ThreadPoolExecutor(groups) as pool:
        list(pool.map(lambda name: cluster.run_example("read_backlog", f"{count} {name}"), names))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=10_000_000)
    parser.add_argument("--addresses", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--order", default="total")
    parser.add_argument("--send", default="", help="options for `send`, such as '--delay 1d'")
    parser.add_argument("--distinct", choices=["key", "dedup-key"], help="one for each message")
    parser.add_argument("--groups", type=int, help="so many receive all, and nothing follows")
    parser.add_argument("program")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        record_long_steps(stack)
        cluster, last = Cluster(stack, arguments.program, arguments.nodes), arguments.nodes
        if arguments.addresses:
            with step(cluster, f"use {arguments.addresses:,} addresses"):
                cluster.leave_idle(arguments.addresses, arguments.order)
            with step(cluster, "address ls"):
                assert cluster.run("address ls").count("idle.") == arguments.addresses
            with step(cluster, "address rm"):
                cluster.run("address rm idle.0 --yes")
        else:
            middle = fill(cluster, arguments.messages, arguments.order, arguments.send, arguments.distinct)
            with step(cluster, "create a group"):
                cluster.run("group create backlog other --from start")
            with step(cluster, "remove that group"):
                cluster.run("group rm backlog other --yes")
        if arguments.groups:
            return receive_all(cluster, arguments.messages, arguments.groups)
        if arguments.turns:
            empty = Cluster(stack, arguments.program, arguments.nodes)
            beside(empty, cluster, arguments.turns)
        for name in ["restart after kill -9"] + ["start with an empty disk"] * (last > 1):
            with step(cluster, name):
                cluster.run(f"dev kill {last}")
                if "empty" in name:
                    shutil.rmtree(Path(cluster.directory, f".swarmmq/node-{last}/data"))
                cluster.run(f"dev start {last}")
                wait_until_whole(cluster)
        if arguments.addresses:
            return
        if not arguments.send:
            if arguments.turns:
                beside_reader(empty, cluster, arguments.turns)
            with step(cluster, f"receive {arguments.messages // 50:,}"):
                cluster.run(f"recv backlog -n {arguments.messages // 50}")
            with step(cluster, "seek past half of the backlog"):
                cluster.run(f"group seek backlog default --to {middle} --discard --yes")
        with step(cluster, "purge"):
            cluster.run("address purge backlog --yes")


if __name__ == "__main__":
    main()
