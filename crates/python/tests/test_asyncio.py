"""What only asyncio has: many tasks, cancellation, and several event loops."""

import asyncio
import gc
import os
import random

import pytest
from conftest import lag

from swarmmq import Client, aio


def test_cancelled_receives_lose_no_message_and_count_no_failure(client: Client) -> None:
    count, cancelled = 1_000, 0
    got: list[tuple[int, int, bool]] = []

    async def main() -> None:
        nonlocal cancelled
        async with await aio.connect() as own:
            consumer, producer = await own.subscribe("a"), own.producer()

            async def produce() -> None:
                for number in range(count):
                    # A receive that finds a message may end before it is cancelled.
                    while cancelled <= number // 5:
                        await asyncio.sleep(0)
                    await producer.send("a", str(number))

            producing = asyncio.create_task(produce())
            while len(got) < count:
                receiving = asyncio.create_task(consumer.receive())
                await asyncio.sleep(random.choice([0, 0, 0.001]))
                cancelled += receiving.cancel()
                await asyncio.wait([receiving])
                if not receiving.cancelled() and (received := receiving.result()):
                    got.append((int(received.body), received.attempt, received.redelivered))
                    received.ack_later()
            await producing

    asyncio.run(main())
    assert got == [(number, 1, False) for number in range(count)]
    assert cancelled > 100 and lag(client, "a") == 0


def test_a_cancelled_enqueue_sends_nothing_and_a_cancelled_wait_keeps_the_outcome(
    client: Client,
) -> None:
    async def main() -> list[bytes]:
        async with await aio.connect() as own:
            producer, handed = own.producer(in_flight=1), []
            for number in range(300):
                enqueuing = asyncio.create_task(producer.enqueue("a", str(number)))
                await asyncio.sleep(0)
                if not enqueuing.cancel():
                    handed.append((b"%d" % number, enqueuing.result()))
            waiting = [asyncio.create_task(handed[-1][1].result()) for _ in range(3)]
            await asyncio.sleep(0)
            waiting[0].cancel()
            assert await waiting[1] == await waiting[2]
            return [body for body, _ in handed]

    handed = asyncio.run(main())
    assert 0 < len(handed) < 300
    assert [it.body for it in client.peek("a", 1_000)] == handed


def test_a_thousand_tasks_send_in_their_order(client: Client) -> None:
    async def main() -> list[str]:
        async with await aio.connect() as own:
            producer = own.producer()
            receipts = await asyncio.gather(*(producer.send("a", "x") for _ in range(1_000)))
            return [receipt.id for receipt in receipts]

    assert asyncio.run(main()) == [it.id for it in client.peek("a", 2_000)]


@pytest.mark.usefixtures("swarmmq_cluster")
def test_a_client_serves_one_event_loop_after_the_other_and_leaks_no_descriptor() -> None:
    own = asyncio.run(aio.connect(direct=False))
    producer = own.producer()

    def descriptors_after(loops: int) -> int:
        for _ in range(loops):
            asyncio.run(producer.send("a", "x"))
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    assert descriptors_after(1) + 10 > descriptors_after(50)
    asyncio.run(own.close())
