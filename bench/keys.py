#!/usr/bin/env python3
"""Measures what many principals cost: keys.py [OPTIONS] OLD NEW

In a cluster of each build, all principals may send to and read from one address. It compares the
start of a client by turns. Then each principal of the new one runs a sender, and some are removed.
"""

import argparse
import contextlib
import json
import subprocess
import time

from by_turns import Cluster, by_turns, show


def timed(cluster, words):
    began = time.monotonic()
    output = cluster.run(words)
    return (time.monotonic() - began) * 1e3, output


def connect(stack, cluster, names):
    for name in names:
        command = [cluster.program, "send", "shared", "-", "--keyring", name]
        sender = subprocess.Popen(command, cwd=cluster.directory, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        stack.callback(sender.wait)
        stack.callback(sender.kill)
        sender.stdin.write(b"first\n")
        sender.stdin.flush()
    deadline = time.monotonic() + 60
    while cluster.run("recv shared --peek").count("first") < len(names):
        assert time.monotonic() < deadline, "not all senders have connected"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--principals", type=int, default=256)
    parser.add_argument("--turns", type=int, default=25)
    parser.add_argument("builds", nargs=2)
    arguments = parser.parse_args()
    names = [f"p{number}" for number in range(arguments.principals)]
    with contextlib.ExitStack() as stack:
        clusters = [Cluster(stack, program) for program in arguments.builds]
        for cluster in clusters:
            cluster.run("address create shared")
            for name in names:
                cluster.run(f"access add {name} --allow use:shared --out {name}")

        def start(cluster):
            return {"ms for a process that sends one message": timed(cluster, "send shared x --keyring p0")[0]}

        show(by_turns(clusters, arguments.turns, start), ["old", "new"])
        connect(stack, clusters[1], names)
        for name in names[-5:]:
            ms, output = timed(clusters[1], f"access remove {name} --yes --json")
            result = json.loads(output)
            print(f"removal: {ms:.0f} ms, {len(result['confirmed'])} confirmed, {len(result['unconfirmed'])} not")
        print("after five rotations of all")
        show(by_turns(clusters, arguments.turns, start), ["old", "new"])


if __name__ == "__main__":
    main()
