"""Creates and fills the addresses of a load, and checks the cluster's counts after the work.

The drivers of the libraries and of the command line all start from this state.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from load import Load

from drivers import check, given_load, ready
from drivers.asyncio_api import stored_next
from drivers.command_line import run_swarmmq
from drivers.messages import messages
from swarmmq import NewMessage, Receipt, aio

T = TypeVar("T")

_CALLS_AT_ONCE = 64
_RECORDS_CHECKED = 100
_START_EMPTY = ("send", "enqueue", "request", "stream", "idle", "apply", "reapply", "export")
_LEAVE_MESSAGES = ("send", "enqueue", "backup", "restore")


def _addresses(load: Load) -> list[str]:
    if load.work in ("apply", "reapply", "export"):
        return [f"{load.address}.{number}" for number in range(load.count)]
    return [load.address_of(number) for number in range(max(load.addresses, 1))]


async def _for_each(addresses: list[str], call: Callable[[str], Awaitable[T]]) -> list[T]:
    outcomes: list[T] = []
    for first in range(0, len(addresses), _CALLS_AT_ONCE):
        outcomes += await asyncio.gather(*map(call, addresses[first : first + _CALLS_AT_ONCE]))
    return outcomes


async def _create(client: aio.Client, load: Load) -> None:
    async def create(address: str) -> None:
        await client.create_address(
            address, load.order, shards=load.shards, message_bytes_max=16 << 20
        )
        for group in load.group_names:
            await client.create_group(address, group)
            if load.per_key:
                await asyncio.to_thread(
                    run_swarmmq, "group", "set", address, group, "--per-key", load.per_key
                )

    if load.work != "apply":
        await _for_each(_addresses(load), create)
    if load.work in ("follow-up", "batch"):
        await create(load.next_address)


async def _fill(client: aio.Client, load: Load) -> list[Receipt]:
    producer, body = client.producer(), load.body()
    if load.work == "batch":
        async with producer.batch(on_success=NewMessage(load.next_address, body)) as batch:
            for address, options in messages(load):
                await batch.send(address, body, **options)
        return []
    if load.names == "replace":
        body = b"replaced"
    elif load.work in _START_EMPTY:
        return []
    pending = [
        await producer.enqueue(address, body, **options) for address, options in messages(load)
    ]
    return [await outcome.result() for outcome in pending]


async def _check(client: aio.Client, load: Load, receipts: list[Receipt]) -> None:
    infos = await _for_each(_addresses(load), client.address_info)
    groups = [group for info in infos for group in info.groups.values()]
    check("groups", len(groups), len(infos) * load.groups)
    check("dead letters", sum(group.dead_lettered for group in groups), 0)
    if load.work in _LEAVE_MESSAGES:
        check("stored messages", sum(info.messages for info in infos), load.count)
        check("delayed", sum(info.delayed for info in infos), load.count if load.delay_ms else 0)
    else:
        check("unsettled messages", sum(group.lag_messages for group in groups), 0)
    if load.next_count:
        check("messages that followed", await stored_next(client, load), load.next_count)
    if load.names == "replace":
        check(
            "bodies", {message.body for message in await client.peek(load.address)}, {load.body()}
        )
    if load.work in ("result", "typed"):
        for receipt in receipts[:: max(1, load.count // _RECORDS_CHECKED)]:
            result = await client.job(receipt).result(0)
            if load.work == "result":
                check("result", result, load.body())


async def main(load: Load) -> None:
    async with await aio.connect() as client:
        await _create(client, load)
        receipts = await _fill(client, load)
        await asyncio.to_thread(ready)
        await _check(client, load, receipts)
        if not load.needs_own_cluster:
            await client.remove_address(load.address)
            if load.next_count:
                await client.remove_address(load.next_address)


if __name__ == "__main__":
    asyncio.run(main(given_load()))
