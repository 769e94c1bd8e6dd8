#!/usr/bin/env python3
"""Shows on a small machine what I/O threads gain on a large one: threads.py [OPTIONS] PROGRAM

The event loop, the disk's thread and each I/O thread of every node get a small share of a
processor each, which stands for one of their own. A cluster with I/O threads and one without take
turns. It needs root and control groups of version 1.
"""

import argparse
import contextlib
import os
import tempfile
from pathlib import Path

from by_turns import Cluster, share, summary


def throttle(stack, pid, percent):
    for thread in Path(f"/proc/{pid}/task").iterdir():
        name = (thread / "comm").read_text()
        if thread.name == str(pid) or name.startswith(("io-", "disk")):
            (share(stack, thread.name, percent) / "tasks").write_text(thread.name)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--threads", type=int, default=3)
    parser.add_argument("--order", default="total")
    parser.add_argument("--addresses", type=int, default=1, help="each has a load of its own")
    parser.add_argument("--load", default="--in-flight 1024", help="options for `bench e2e`")
    parser.add_argument("--percent", type=int, default=10, help="10 or more")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rate", type=int, default=0, help="0 saturates")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("program")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as groups, contextlib.ExitStack() as stack:
        results = {}
        load = (arguments.rate, arguments.order, arguments.load, arguments.addresses)
        for threads in [0, arguments.threads]:
            os.environ["SWARMMQ_IO_THREADS"] = str(threads)
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            cluster = Cluster(arguments.program, directory, arguments.nodes)
            stack.callback(cluster.run, "dev down")
            # A cluster would take the leadership from a single slow node.
            for node in cluster.nodes():
                throttle(groups, node["pid"], arguments.percent)
            cluster.measure(*load)
            results[cluster] = []
        for turn in range(arguments.turns):
            for cluster in list(results)[:: 1 if turn % 2 else -1]:
                results[cluster].append(cluster.measure(*load))
    without, with_threads = results.values()
    for name in without[0]:
        print(f"{name}:", summary(*([it[name] for it in of] for of in (with_threads, without))))


main()
