"""Measures the CPU time of this process for each message of 1 KiB, with all its threads.

`cargo x python --measure` runs it. It fails if a median misses its target.
"""

import asyncio
import collections
import statistics
import sys
import threading
import time
from collections.abc import Callable

import swarmmq
from swarmmq import aio
from swarmmq.testing import Cluster

BODY = bytes(1_024)
MESSAGES = 100_000
ROUNDS = 5
SENT_MICROSECONDS_MAX = 15
RECEIVED_MICROSECONDS_MAX = 25


def enqueue(url: str, count: int) -> None:
    with swarmmq.connect(url) as client:
        producer = client.producer()
        for pending in [producer.enqueue("a", BODY) for _ in range(count)]:
            pending.result()


def receive(url: str, count: int) -> None:
    with swarmmq.connect(url) as client:
        consumer = client.subscribe("a")
        for pending in [next(consumer).ack_later() for _ in range(count)]:
            pending.result()


async def enqueue_async(url: str, count: int) -> None:
    async with await aio.connect(url) as client:
        producer = client.producer()
        for pending in [await producer.enqueue("a", BODY) for _ in range(count)]:
            await pending.result()


async def receive_async(url: str, count: int) -> None:
    async with await aio.connect(url) as client:
        consumer = await client.subscribe("a")
        for pending in [(await anext(consumer)).ack_later() for _ in range(count)]:
            await pending.result()


def send_singly(url: str, count: int) -> None:
    with swarmmq.connect(url) as client:
        producer = client.producer()
        for _ in range(count):
            producer.send("a", BODY)


def work_in_threads(url: str, count: int) -> None:
    stop, left = threading.Event(), list(range(count))

    def handle(_: swarmmq.Message) -> None:
        if not left.pop():
            stop.set()

    with swarmmq.connect(url) as client:
        client.subscribe("a").run(handle, concurrency=16, stop=stop)


async def work_in_tasks(url: str, count: int) -> None:
    stop, left = asyncio.Event(), list(range(count))

    async def handle(_: swarmmq.Message) -> None:
        if not left.pop():
            stop.set()

    async with await aio.connect(url) as client:
        await (await client.subscribe("a")).run(handle, concurrency=16, stop=stop)


# Name, work, messages, and the target if there is one. Each second line takes what the first sent.
CASES: list[tuple[str, Callable[[str, int], object], int, int | None]] = [
    ("enqueue, blocking", enqueue, MESSAGES, SENT_MICROSECONDS_MAX),
    ("receive and ack_later, blocking", receive, MESSAGES, RECEIVED_MICROSECONDS_MAX),
    ("enqueue, asyncio", enqueue_async, MESSAGES, SENT_MICROSECONDS_MAX),
    ("receive and ack_later, asyncio", receive_async, MESSAGES, RECEIVED_MICROSECONDS_MAX),
    ("send one at a time, blocking", send_singly, 2_000, None),
    ("worker with 16 threads", work_in_threads, 2_000, None),
    ("send one at a time, blocking", send_singly, 2_000, None),
    ("worker with 16 tasks", work_in_tasks, 2_000, None),
]


def main() -> bool:
    costs = collections.defaultdict(list)
    with Cluster(3) as cluster:
        for _ in range(ROUNDS):
            for name, work, count, target in CASES:
                began = time.process_time()
                if asyncio.iscoroutine(result := work(cluster.url, count)):
                    asyncio.run(result)
                costs[name, target].append((time.process_time() - began) / count * 1e6)
    for (name, target), values in costs.items():
        median, spread = statistics.median(values), f"{min(values):.1f} to {max(values):.1f}"
        print(f"{name}: {median:.1f} us ({spread}), target {target or 'none'}")
    return all(not target or statistics.median(it) <= target for (_, target), it in costs.items())


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
