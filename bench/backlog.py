#!/usr/bin/env python3
"""Measures what a backlog of 16-byte messages costs: backlog.py [OPTIONS] PROGRAM

Its memory, the stalls of the event loops, the throughput beside it by turns with an empty cluster,
a restart, the copy to an empty disk, consuming, and a purge. With --addresses, idle addresses take the
place of the backlog.
"""

import argparse
import contextlib
import json
import re
import shutil
import subprocess
import time
import urllib.request
from pathlib import Path

from by_turns import Cluster, by_turns, show

# Longer than a node takes to publish its metrics.
REPORT_S = 1.5


def megabytes(cluster, field):
    texts = [Path(f"/proc/{node['pid']}/status").read_text() for node in cluster.nodes()]
    return max(int(re.search(rf"{field}:\s+(\d+)", text)[1]) for text in texts) * 1024 / 1e6


def lags(cluster):
    """For each process and bound in seconds: how often the event loop was later than that."""
    later = {}
    for node in cluster.nodes():
        text = urllib.request.urlopen(f"http://{node['admin']}/metrics").read().decode()
        buckets = re.findall(r'swarmmq_loop_lag_seconds_bucket\{le="(.*?)"\} (\d+)', text)
        later |= {(node["pid"], float(bound)): int(buckets[-1][1]) - int(n) for bound, n in buckets}
    return later


@contextlib.contextmanager
def step(cluster, name):
    before, began = lags(cluster), time.monotonic()
    yield
    seconds = time.monotonic() - began
    time.sleep(REPORT_S)
    after = lags(cluster)
    exceeded = {bound for (pid, bound), n in after.items() if n > before.get((pid, bound), 0)}
    stall = min(bound for _, bound in after if bound not in exceeded)
    memory = f"{megabytes(cluster, 'VmRSS'):.0f} MB, at most {megabytes(cluster, 'VmHWM'):.0f} MB"
    print(f"{name}: {seconds:.1f} s, stalls below {stall * 1e3:g} ms, {memory}", flush=True)


def wait_until_whole(cluster):
    """A cluster near its limit of addresses is never `healthy`."""
    deadline = time.monotonic() + 1800
    while True:
        command = [cluster.program, "status", "--json"]
        status = json.loads(subprocess.run(command, cwd=cluster.directory, capture_output=True).stdout)
        if "problems" in status and all("near its limit" in it["what"] for it in status["problems"]):
            return
        assert time.monotonic() < deadline, status
        time.sleep(0.1)


def fill(cluster, count, order, options, distinct):
    """The first half also fills the caches, so only the second one shows what a message takes."""
    cluster.run(f"address create backlog --order {order}")
    cluster.run("group create backlog default")
    used = []
    for _ in range(2):
        with step(cluster, f"send {count // 2:,}"):
            if distinct:
                cluster.run_example("keyed_backlog", f"{count // 2} {distinct}")
            else:
                cluster.run(f"send backlog 0123456789abcdef --count {count // 2} {options}")
        used.append(megabytes(cluster, "VmRSS"))
    print(f"memory of a message: {(used[1] - used[0]) * 2e6 / count:.1f} B")


def beside(empty, full, turns):
    with step(empty, "load without it"), step(full, "load beside it"):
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


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=10_000_000)
    parser.add_argument("--addresses", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--order", default="total")
    parser.add_argument("--send", default="", help="options for `send`, such as '--delay 1d'")
    parser.add_argument("--distinct", choices=["key", "dedup-key"], help="one for each message")
    parser.add_argument("program")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        cluster, last = Cluster(stack, arguments.program, arguments.nodes), arguments.nodes
        if arguments.addresses:
            with step(cluster, f"use {arguments.addresses:,} addresses"):
                cluster.leave_idle(arguments.addresses, arguments.order)
            with step(cluster, "address ls"):
                assert cluster.run("address ls").count("idle.") == arguments.addresses
            with step(cluster, "address rm"):
                cluster.run("address rm idle.0 --yes")
        else:
            fill(cluster, arguments.messages, arguments.order, arguments.send, arguments.distinct)
            with step(cluster, "a new group"):
                cluster.run("group create backlog other --from start")
            cluster.run("group rm backlog other --yes")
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
        with step(cluster, "purge"):
            cluster.run("address purge backlog --yes")


main()
