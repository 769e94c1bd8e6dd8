#!/usr/bin/env python3
"""Turns the output of a measurement into Markdown tables: tables.py PART <OUTPUT

The parts are backlog, backup, adaptive, soak and workers, as measure.sh runs them, and jobs, which
is the short form of workers. Figures are copied, never computed.
It fails if the output lacks a figure that the page needs.
"""

import re
import sys

# The names in the output of by_turns.py, and on the page.
FIGURES = {
    "us of the nodes per message": "CPU time of the nodes, us/msg",
    "us of the clients per message": "CPU time of the clients, us/msg",
    "confirmed per second": "confirmed msg/s",
    "p50 of delivery, us": "delivery p50, us",
    "p99 of delivery, us": "delivery p99, us",
    "wake-ups per second and node after the load": "wake-ups per second and node, after the load",
}


def find(pattern, output):
    """The groups of each match that ends with its line. There must be one."""
    matches = [match.groups() for match in re.finditer(f"{pattern} *$", output, re.MULTILINE)]
    if not matches:
        sys.exit(f"the output has no line like {pattern}")
    return matches


def table(head, rows):
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *rows])


def grouped(count):
    return f"{int(count):,}"


def comparison(output, subject, heads):
    """A table of what backlog.py measures by turns, without and beside `subject`."""
    pattern = rf"^(.+)\n  without {subject} +([\d.]+) *\n  beside {subject} +([\d.]+)  (.+)"
    rows = [(FIGURES[name], *figures) for name, *figures in find(pattern, output)]
    return table([*heads, "change (95 % interval)"], rows)


def backlog(output):
    steps = find(r"^(.+): ([\d.]+) s, no step above (\d+) ms, (\d+) MB, at most (\d+) MB", output)
    [(message_bytes,)] = find(r"^memory of a message: (-?[\d.]+) B", output)
    head = ["operation", "time, s", "longest stall, ms", "memory, MB", "peak memory, MB"]
    return [
        f"A waiting message takes {message_bytes} bytes of memory.",
        table(head, steps),
        comparison(output, "it", ["at saturation", "empty cluster", "beside the backlog"]),
        comparison(output, "its reader", ["at 1,000 msg/s", "empty cluster", "backlog being read"]),
    ]


def backup(output):
    [(median, p99, longest, confirmed, restored, age)] = find(
        r"lag: median (\d+) ms, p99 (\d+) ms, at most (\d+) ms; "
        r"(\d+) orders confirmed, (\d+) restored as of (\d+) ms before the loss",
        output,
    )
    rows = [
        ("median lag, ms", median),
        ("p99 of the lag, ms", p99),
        ("longest lag, ms", longest),
        ("orders confirmed", confirmed),
        ("orders restored", restored),
        ("age of the restored state at the loss, ms", age),
    ]
    return [table(["figure", "measured"], [(name, grouped(count)) for name, count in rows])]


def adaptive(output):
    time = r" +([\d.]+ m?s|never)"
    pattern = rf"^(\S+) +total +(static|adaptive){time * 4} +\d+ +\d+ ?(\S*)"
    rows = [
        (f"`{situation}`", cluster, *times, gain or "-")
        for situation, cluster, *times, gain in find(pattern, output)
    ]
    [(count, errors)] = find(r"^(\d+) messages: (lost .+)", output)
    head = ["situation", "cluster", "ack p50", "ack p99", "delivery p99", "ack p99 while settling", "gain"]
    return [table(head, rows), f"Of {grouped(count)} messages: {errors}."]


def soak(output):
    [(minutes, faults, attacks, publishes, percent)] = find(
        r"^(\d+) minutes, (\d+) faults, (\d+) attacks, (\d+) publishes, ([\d.]+) % within 1 s", output
    )
    totals = [minutes, faults, grouped(attacks), grouped(publishes), f"{percent} %"]
    medians = find(r"^  (.+): (\d+), (\d+): (?:flat|GROWS)", output)
    return [
        table(["minutes", "faults", "attacks", "publishes", "confirmed within 1 s"], [totals]),
        table(["median", "second quarter", "last quarter"], medians),
    ]


def job_rate(output: str, interface: str, slots: int, contender: str = r"1:\S+") -> str:
    """A median of bench/breadth, in jobs a second."""
    row = rf"^worker/{interface}/slots-{slots}, .+\n(?:  .+\n)*?  {contender} +([\d,]+)\.\d .+"
    return find(row, output)[0][0]


def job_rows(output: str, all_slots: list[int]) -> list[list[str]]:
    ours = {"Rust": "rust", "TypeScript": "node", "asyncio": "asyncio", "Python threads": "blocking"}
    peers = {"every write synced": "bullmq-always", "synced once a second": "bullmq-everysec"}
    rows = [(f"**SwarmMQ**, {name}: TLS, synced", it, r"1:\S+") for name, it in ours.items()]
    rows += [(f"BullMQ: plain text, {name}", "node", it) for name, it in peers.items()]
    return [
        [name, *(job_rate(output, interface, slots, contender) for slots in all_slots)]
        for name, interface, contender in rows
    ]


def workers(output: str) -> list[str]:
    return [table(["", "1 slot", "16 slots", "256 slots"], job_rows(output, [1, 16, 256]))]


def jobs(output: str) -> list[str]:
    return [table(["one worker with 16 slots", "jobs/s"], job_rows(output, [16]))]


PARTS = {part.__name__: part for part in [backlog, backup, adaptive, soak, workers, jobs]}

if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in PARTS:
        sys.exit(__doc__)
    print("\n\n".join(PARTS[sys.argv[1]](sys.stdin.read())))
