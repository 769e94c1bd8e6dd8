#!/usr/bin/env python3
"""Shows on one machine what more nodes gain: nodes.py [OPTIONS] PROGRAM

Each node gets a small share of a processor, which stands for a machine of its own. A cluster of
three and a larger one take turns with the same clients, each of which saturates its own address.
It needs root and control groups of version 1.
"""

import argparse
import contextlib
import json
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from by_turns import Cluster, by_turns, share, show, used


def wait_until_arranged(cluster):
    deadline = time.monotonic() + 120
    while (plan := json.loads(cluster.run("placement plan --json")))["moves"]:
        assert time.monotonic() < deadline, plan
        time.sleep(0.2)


def measure(cluster, arguments):
    load = f"bench e2e --json --order {arguments.order} --duration {arguments.seconds}"
    pids = [node["pid"] for node in cluster.nodes()]
    before, began = [used(pid)[0] for pid in pids], time.monotonic()
    with ThreadPoolExecutor(arguments.clients) as pool:
        loads = [f"{load} --address load.{client}" for client in range(arguments.clients)]
        count = sum(json.loads(report)["delivered"] for report in pool.map(cluster.run, loads))
    seconds = time.monotonic() - began
    spent_us = [(used(pid)[0] - ns) / 1e3 for pid, ns in zip(pids, before)]
    return {
        "delivered per second": count / seconds,
        "us of the nodes per message": sum(spent_us) / count,
        "percent of their shares used": statistics.mean(spent_us) / seconds / 100 / arguments.percent,
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=9)
    parser.add_argument("--percent", type=int, default=12, help="10 or more")
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--order", default="total")
    parser.add_argument("--shards", type=int, default=1, help="of each address; needs --order")
    parser.add_argument("--seconds", type=int, default=8)
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("program")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as groups, contextlib.ExitStack() as stack:
        counts, clusters = [3, arguments.nodes], []
        for count in counts:
            cluster = Cluster(stack, arguments.program, count)
            wait_until_arranged(cluster)
            for client in range(arguments.clients):
                cluster.run(f"address create load.{client} --order {arguments.order} --shards {arguments.shards}")
            for node in cluster.nodes():
                group = share(groups, node["pid"], arguments.percent)
                (group / "cgroup.procs").write_text(str(node["pid"]))
            clusters.append(cluster)
        figures = by_turns(clusters, arguments.turns, lambda cluster: measure(cluster, arguments))
    show(figures, [f"{count} nodes" for count in counts])


if __name__ == "__main__":
    main()
