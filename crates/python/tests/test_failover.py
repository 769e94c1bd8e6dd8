"""A leader is killed under load."""

import asyncio
import json

import pytest

from swarmmq import Message, Receipt, aio
from swarmmq.testing import Cluster

KILLS = 3
MESSAGES_PER_PHASE = 500


@pytest.mark.swarmmq(nodes=3)
def test_killed_leaders_lose_and_double_nothing(swarmmq_cluster: Cluster) -> None:
    pending: list[aio.Pending[Receipt]] = []
    worked: list[tuple[int, str]] = []

    def leader() -> int:
        info = json.loads(swarmmq_cluster.command("address", "info", "a", "--json"))
        return int(info["shards"][0]["leader"])

    async def handle(job: Message) -> None:
        worked.append((int(job.body), job.id))

    async def produce(producer: aio.Producer) -> None:
        while True:
            pending.append(await producer.enqueue("a", b"%1024d" % len(pending)))

    async def progress(count: int) -> None:
        async with asyncio.timeout(60):
            while len(worked) < count:
                await asyncio.sleep(0.01)

    async def main() -> list[str]:
        async with await aio.connect() as client:
            await client.create_address("a", min_age=3_600)
            stop, consumer = asyncio.Event(), await client.subscribe("a")
            working = asyncio.create_task(consumer.run(handle, concurrency=64, stop=stop))
            producing = asyncio.create_task(produce(client.producer(in_flight=8)))
            for _ in range(KILLS):
                await progress(len(worked) + MESSAGES_PER_PHASE)
                node = await asyncio.to_thread(leader)
                await asyncio.to_thread(swarmmq_cluster.kill, node)
                await progress(len(pending) + MESSAGES_PER_PHASE)
                await asyncio.to_thread(swarmmq_cluster.start, node)
            assert producing.cancel()
            ids = [(await it.result()).id for it in pending]
            await progress(len(ids))
            stop.set()
            await working
            info = await client.address_info("a")
            assert (info.messages, info.groups["default"].lag_messages) == (len(ids), 0)
            return ids

    ids = asyncio.run(main())
    assert sorted(worked) == list(enumerate(ids))
