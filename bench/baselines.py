#!/usr/bin/env python3
"""Compares the working tree by turns with earlier builds: baselines.py [--check] [NAME...]

Each is built once from its commit, stays in target/baselines, and runs its own `bench e2e`.
"""

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile

from by_turns import ROOT, Cluster, summary

LAST_RECORDING = ["git", "log", "-1", "--format=%H", "--", "baseline/cluster.tar.gz"]
# Commit and number of nodes. The first three ended the phases of the project, and had no TLS.
BASELINES = {
    "one-node": ("97f6ab23", 1),
    "replicated": ("543cb9cb", 3),
    "routed": ("13dd4515", 3),
    "release": (subprocess.check_output(LAST_RECORDING, cwd=ROOT, text=True)[:8], 3),
}
# For each rate: the figures, and the ratios to the release that `--check` accepts.
FIGURES = {
    0: {"confirmed per second": lambda it: it >= 0.9, "us of the nodes per message": None},
    1000: {"p50 of delivery, us": lambda it: it <= 1.1, "us of the nodes per message": None},
}
BUILD = ["cargo", "build", "--quiet", "--release", "--locked"]


def build(commit):
    place = ROOT / "target/baselines"
    if not (place / commit).exists():
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
            subprocess.run(["tar", "-xm"], input=archive, cwd=source, check=True)
            own = dict.fromkeys(["CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR"], str(place / "build"))
            subprocess.run([*BUILD, "-p", "swarmmq-cli"], cwd=source, env=os.environ | own, check=True)
        shutil.copy(place / "build/release/swarmmq", place / commit)
    return place / commit


def compare(name, turns):
    """Prints the figures of the working tree. Returns those that are a tenth worse."""
    (commit, nodes), worse = BASELINES[name], []
    with contextlib.ExitStack() as stack:
        clusters = []
        for program in [build(commit), ROOT / "target/release/swarmmq"]:
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            clusters.append(Cluster(program, directory, nodes))
            stack.callback(clusters[-1].run, "dev down")
        for rate, figures in FIGURES.items():
            results = {cluster: [] for cluster in clusters}
            for turn in range(turns):
                for cluster in clusters[:: 1 if turn % 2 else -1]:
                    results[cluster].append(cluster.measure(rate, "total"))
            for figure, accepts in figures.items():
                old, new = ([it[figure] for it in of] for of in results.values())
                print(f"against {name}, rate {rate}, {figure}:", summary(new, old), flush=True)
                if accepts and not accepts(statistics.median(a / b for a, b in zip(new, old))):
                    worse.append(figure)
    return worse


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a tenth worse than the release")
    parser.add_argument("--turns", type=int, default=25)
    parser.add_argument("names", nargs="*", default=list(BASELINES), help=", ".join(BASELINES))
    arguments = parser.parse_args()
    if not BASELINES.keys() >= set(arguments.names):
        parser.error(f"the names are {', '.join(BASELINES)}")
    subprocess.run(BUILD, cwd=ROOT, check=True)
    names = dict.fromkeys(arguments.names + ["release"] * arguments.check)
    worse = {name: compare(name, arguments.turns) for name in names}
    if arguments.check and worse["release"]:
        sys.exit(f"a tenth worse than the release: {'; '.join(worse['release'])}")


if __name__ == "__main__":
    main()
