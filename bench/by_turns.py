#!/usr/bin/env python3
"""Compares builds of swarmmq by turns: by_turns.py [OPTIONS] OLD NEW...

A build is a file, `tree` for the working tree, a revision, or `release` for the latest baseline.
`releases` stands for that and every tag of a release. Earlier builds stay in target/baselines.

Each build gets a cluster and runs its own `bench e2e`. Short loads alternate between them, because
a shared machine drifts by more than most changes. A result is the median, and the median ratio to
the first build with its 95 % interval. The other scripts here measure in the same way.
"""

import argparse
import contextlib
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

IDLE_S = 1
PERIOD_US = 10_000
ROOT = Path(__file__).resolve().parent.parent
BUILD = ["cargo", "build", "--quiet", "--release", "--locked", "-p", "swarmmq-cli"]
# For each rate of `--check`: a figure, and the ratios to each earlier build that it accepts.
CHECKS = {
    0: ("confirmed per second", lambda ratio: ratio >= 0.9),
    1000: ("p50 of delivery, us", lambda ratio: ratio <= 1.1),
}


def executable(build):
    if build == "tree":
        subprocess.run(BUILD, cwd=ROOT, check=True)
        return ROOT / "target/release/swarmmq"
    if Path(build).is_file():
        return Path(build)
    revision = latest_baseline() if build == "release" else build
    return built_from(git("log", "-1", "--format=%H", revision, "--")[:8])


def latest_baseline() -> str:
    """The commit of the release that froze the latest data format."""
    folders = (ROOT / "baseline").glob("format-*")
    latest = max(folders, key=lambda folder: int(folder.name.removeprefix("format-")))
    return (latest / "commit").read_text().strip()


def git(*words):
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True)


def expanded(build):
    """Small losses add up, so the last release alone is no measure."""
    return ["release", *git("tag", "--list", "v*", "--merged", "HEAD").split()] if build == "releases" else [build]


def built_from(commit):
    place = ROOT / "target/baselines"
    if not (place / commit).is_file():
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
            subprocess.run(["tar", "-xm"], input=archive, cwd=source, check=True)
            own = dict.fromkeys(["CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR"], str(place / "build"))
            subprocess.run(BUILD, cwd=source, env=os.environ | own, check=True)
        shutil.copy(place / "build/release/swarmmq", place / commit)
    return place / commit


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
    """The nodes of `swarmmq dev up`, until `stack` ends."""

    def __init__(self, stack, program, nodes=3):
        self.program = Path(program).resolve()
        self.directory = stack.enter_context(tempfile.TemporaryDirectory())
        self.run(f"dev up --nodes {nodes}")
        stack.callback(self.run, "dev down")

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

    def run_example(self, name, words, stdout=None):
        subprocess.run(f"cargo build --quiet --release -p swarmmq-client --example {name}".split(), cwd=ROOT, check=True)
        program = ROOT / "target/release/examples" / name
        return subprocess.run(f"{self.run('dev env')}'{program}' {words}", shell=True, check=True, stdout=stdout).stdout

    def measure(self, rate, order, options="", addresses=1):
        """With several addresses, the latencies are those of the first."""
        before, children = self.used(), sum(os.times()[2:4])
        load = f"bench e2e --rate {rate} --order {order} --duration 3 --json {options}"
        with ThreadPoolExecutor(addresses) as pool:
            report, *others = map(json.loads, pool.map(self.run, [load] * addresses))
        for name in ["published", "publish_per_s"]:
            report[name] += sum(other[name] for other in others)
        loaded, clients_s = self.used(), sum(os.times()[2:4]) - children
        time.sleep(IDLE_S)
        wake_ups = (self.used()[1] - loaded[1]) / IDLE_S / len(self.nodes())
        return {
            "us of the nodes per message": (loaded[0] - before[0]) / 1e3 / report["published"],
            "us of the clients per message": clients_s * 1e6 / report["published"],
            "confirmed per second": report["publish_per_s"],
            "p50 of delivery, us": report["latency_us"]["p50"],
            "p99 of delivery, us": report["latency_us"]["p99"],
            "wake-ups per second and node after the load": wake_ups,
        }


def by_turns(clusters, turns, measure):
    """Measures each cluster in each turn. Returns for each figure the values of each cluster."""
    results = {cluster: [] for cluster in clusters}
    for turn in range(turns):
        for cluster in clusters[:: 1 if turn % 2 else -1]:
            results[cluster].append(measure(cluster))
    return {name: [[it[name] for it in of] for of in results.values()] for name in results[clusters[0]][0]}


def show(figures, labels):
    """Prints what `by_turns` returns, with a label for each cluster."""
    for name, of_clusters in figures.items():
        print(name)
        for label, values in zip(labels, of_clusters):
            against = "" if values is of_clusters[0] else change(values, of_clusters[0])
            print(f"  {label:<20} {statistics.median(values):10.1f}  {against}", flush=True)


def ratios(values, first):
    return sorted(value / base for value, base in zip(values, first))


def change(values, first):
    percents = [100 * (ratio - 1) for ratio in ratios(values, first)]
    low = max(0, math.floor(len(percents) / 2 - 0.98 * math.sqrt(len(percents))))
    return f"{statistics.median(percents):+.1f} % ({percents[low]:+.1f} to {percents[-1 - low]:+.1f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    rates = parser.add_mutually_exclusive_group()
    rates.add_argument("--rate", type=int, default=10_000, help="0 saturates")
    rates.add_argument("--check", action="store_true", help="fail if the last build is a tenth worse than any other")
    parser.add_argument("--turns", type=int, default=25)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--order", default="total")
    parser.add_argument("--load", default="", help="options for `bench e2e`")
    parser.add_argument("--idle-addresses", type=int, default=0, help="in the last cluster only")
    parser.add_argument("builds", nargs="+")
    arguments, worse = parser.parse_args(), []
    arguments.builds = [it for build in arguments.builds for it in expanded(build)]
    if arguments.check and len(arguments.builds) < 2:
        parser.error("--check needs two builds")
    programs = [executable(build) for build in arguments.builds]
    with contextlib.ExitStack() as stack:
        clusters = [Cluster(stack, program, arguments.nodes) for program in programs]
        if arguments.idle_addresses:
            clusters[-1].leave_idle(arguments.idle_addresses)
        for rate in CHECKS if arguments.check else [arguments.rate]:
            load = (rate, arguments.order, arguments.load)
            figures = by_turns(clusters, arguments.turns, lambda cluster: cluster.measure(*load))
            print(f"--rate {rate}")
            show(figures, [Path(build).name for build in arguments.builds])
            if arguments.check:
                name, accepts = CHECKS[rate]
                for build, values in zip(arguments.builds, figures[name]):
                    if not accepts(statistics.median(ratios(figures[name][-1], values))):
                        worse.append(f"{name} than {build}")
    if worse:
        sys.exit(f"a tenth worse in {'; '.join(worse)}")


if __name__ == "__main__":
    main()
