#!/usr/bin/env python3
"""Shows on a small machine what I/O threads gain on a large one: threads.py [OPTIONS] PROGRAM

The event loop, the disk's thread and each I/O thread of every node get a small share of a
processor each, which stands for one of their own. A cluster with I/O threads and one without take
turns. It needs root and control groups of version 1.
"""

import argparse
import contextlib
import os
from pathlib import Path

from by_turns import Cluster, by_turns, share, show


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
        counts, clusters = [0, arguments.threads], []
        load = (arguments.rate, arguments.order, arguments.load, arguments.addresses)
        for threads in counts:
            os.environ["SWARMMQ_IO_THREADS"] = str(threads)
            cluster = Cluster(stack, arguments.program, arguments.nodes)
            # A cluster would take the leadership from a single slow node.
            for node in cluster.nodes():
                throttle(groups, node["pid"], arguments.percent)
            cluster.measure(*load)
            clusters.append(cluster)
        figures = by_turns(clusters, arguments.turns, lambda cluster: cluster.measure(*load))
    show(figures, [f"{count} I/O threads" for count in counts])


main()
