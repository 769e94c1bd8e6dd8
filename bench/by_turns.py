#!/usr/bin/env python3
"""Compares builds of swarmmq by turns: by_turns.py [--rate N] [--turns N] OLD NEW...

Each build gets a cluster of three nodes, and short loads alternate between them, because a shared
machine drifts by more than most changes. A result is the median, and the median ratio to the first
build with its 95 % interval.
"""

import argparse
import contextlib
import json
import math
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

IDLE_S = 1
PERIOD_US = 10_000
ROOT = Path(__file__).resolve().parent.parent


def used(pid):
    """Nanoseconds on a processor, and how often a thread got one."""
    stats = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # A thread can end after it was listed.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            stats.append((thread / "schedstat").read_text().split())
    return sum(int(it[0]) for it in stats), sum(int(it[2]) for it in stats)


def share(stack, name, percent):
    """A control group with that much of a processor. It must be empty when `stack` ends."""
    group = Path(f"/sys/fs/cgroup/cpu/swarmmq-bench-{name}")
    group.mkdir()
    stack.callback(group.rmdir)
    (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
    (group / "cpu.cfs_quota_us").write_text(str(PERIOD_US * percent // 100))
    return group


class Cluster:
    def __init__(self, program, directory, nodes=3):
        self.program, self.directory = Path(program).resolve(), directory
        self.run(f"dev up --nodes {nodes}")

    def nodes(self):
        return json.loads(Path(self.directory, ".swarmmq/cluster.json").read_text())["nodes"]

    def run(self, words):
        command = [self.program, *words.split()]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def used(self):
        return [sum(it) for it in zip(*(used(node["pid"]) for node in self.nodes()))]

    def leave_idle(self, addresses, order="key"):
        """Creates addresses, each with a group whose consumer has left."""
        self.run_example("idle_addresses", f"{addresses} {order}")

    def run_example(self, name, words):
        subprocess.run(f"cargo build --quiet --workspace --example {name}".split(), cwd=ROOT, check=True)
        program = ROOT / "target/debug/examples" / name
        subprocess.run(f"{self.run('dev env')}'{program}' {words}", shell=True, check=True)

    def measure(self, rate, order, options="", addresses=1):
        """With several addresses, the latencies are those of the first."""
        before = self.used()
        load = f"bench e2e --rate {rate} --order {order} --duration 3 --json {options}"
        with ThreadPoolExecutor(addresses) as pool:
            report, *others = map(json.loads, pool.map(self.run, [load] * addresses))
        for name in ["published", "publish_per_s"]:
            report[name] += sum(other[name] for other in others)
        loaded = self.used()
        time.sleep(IDLE_S)
        return {
            "us of the nodes per message": (loaded[0] - before[0]) / 1e3 / report["published"],
            "confirmed per second": report["publish_per_s"],
            "p50 of delivery, us": report["latency_us"]["p50"],
            "p99 of delivery, us": report["latency_us"]["p99"],
            "wake-ups per second and node after the load": (self.used()[1] - loaded[1]) / IDLE_S / 3,
        }


def summary(values, first):
    ratios = sorted(100 * (value / base - 1) for value, base in zip(values, first))
    low = max(0, math.floor(len(ratios) / 2 - 0.98 * math.sqrt(len(ratios))))
    change = f"{statistics.median(ratios):+.1f} % ({ratios[low]:+.1f} to {ratios[-1 - low]:+.1f})"
    return f"{statistics.median(values):10.1f}  {'' if values == first else change}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=int, default=10_000, help="0 saturates")
    parser.add_argument("--turns", type=int, default=25)
    parser.add_argument("--order", default="total")
    parser.add_argument("--load", default="", help="options for `bench e2e`")
    parser.add_argument("--idle-addresses", type=int, default=0, help="in the last cluster only")
    parser.add_argument("programs", nargs="+")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        results = {}
        for program in arguments.programs:
            cluster = Cluster(program, stack.enter_context(tempfile.TemporaryDirectory()))
            stack.callback(cluster.run, "dev down")
            results[cluster] = []
        if arguments.idle_addresses:
            cluster.leave_idle(arguments.idle_addresses)
        for turn in range(arguments.turns):
            for cluster in list(results)[:: 1 if turn % 2 else -1]:
                results[cluster].append(cluster.measure(arguments.rate, arguments.order, arguments.load))
    first = next(iter(results.values()))
    for name in first[0]:
        print(name)
        for cluster, turns in results.items():
            print(f"  {cluster.program.name:<20}", summary(*([it[name] for it in of] for of in (turns, first))))


if __name__ == "__main__":
    main()
