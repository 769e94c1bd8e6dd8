#!/usr/bin/env python3
"""Measures follow-ups, batches, records and schedules: jobs.py [OPTIONS] PROGRAM

A job with one follow-up and a job that sends and then acknowledges alternate on one cluster. Each
large table gets a cluster of its own.
"""

import argparse
import contextlib
import subprocess

from backlog import record_long_steps, step
from by_turns import Cluster, by_turns, show

WAYS = ["send-then-ack", "follow-up"]
# For each number of job slots, jobs that take some seconds.
JOBS = {1: 500, 16: 5_000, 256: 30_000}
# The unit of the figure that each table gives.
TABLES = {"batch": "jobs per second", "records": "jobs per second", "schedules": "ms late at most"}


def measure(cluster: Cluster, words: str) -> float:
    return float(cluster.run_example("measure_jobs", words, subprocess.PIPE))


def compare_ways(program: str, turns: int) -> None:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, program)

        def rates(way: str) -> dict[str, float]:
            return {
                f"jobs per second, {slots} slots": measure(cluster, f"{way} {count} {slots}")
                for slots, count in JOBS.items()
            }

        show(by_turns(WAYS, turns, rates), WAYS)


def fill_table(program: str, work: str, count: int, unit: str) -> None:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, program)
        with step(cluster, f"{work}, {count:,}"):
            print(f"{measure(cluster, f'{work} {count}'):,.0f} {unit}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=7, help="0 leaves the comparison out")
    parser.add_argument("--batch", type=int, default=1_000_000)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--schedules", type=int, default=10_000)
    parser.add_argument("program")
    arguments = parser.parse_args()
    if arguments.turns:
        compare_ways(arguments.program, arguments.turns)
    with contextlib.ExitStack() as stack:
        record_long_steps(stack)
        for work, unit in TABLES.items():
            if count := getattr(arguments, work):
                fill_table(arguments.program, work, count, unit)


if __name__ == "__main__":
    main()
