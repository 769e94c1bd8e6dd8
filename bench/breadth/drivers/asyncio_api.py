"""The driver for `swarmmq.aio`. Each work returns the operations that it has counted."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from load import Load

from drivers import check, done, given_load, ready
from drivers.messages import messages
from swarmmq import Jobs, Retry, aio

# A prime, so that successive messages go to addresses that are far apart.
_STRIDE = 7919


class Countdown:
    def __init__(self, count: int) -> None:
        self.counted, self._count = 0, count
        self.reached = asyncio.Event()

    def count(self) -> None:
        self.counted += 1
        if self.counted == self._count:
            self.reached.set()


async def _confirmed(pending: Sequence[aio.Pending[Any]]) -> int:
    return len([await outcome.result() for outcome in pending])


async def send(client: aio.Client, load: Load) -> int:
    producer, body = client.producer(), load.body()
    ready()
    return len([await producer.send(to, body, **options) for to, options in messages(load)])


async def _send_all(client: aio.Client, load: Load) -> int:
    producer, body = client.producer(), load.body()
    pending = [await producer.enqueue(to, body, **options) for to, options in messages(load)]
    return await _confirmed(pending)


async def enqueue(client: aio.Client, load: Load) -> int:
    ready()
    return await _send_all(client, load)


async def receive(client: aio.Client, load: Load) -> int:
    ready()
    acknowledged = 0
    for group in load.group_names:
        async with await client.subscribe(load.subscription, group=group) as consumer:
            pending = [(await anext(consumer)).ack_later() for _ in range(load.count)]
            acknowledged += await _confirmed(pending)
    return acknowledged


async def stored_next(client: aio.Client, load: Load) -> int:
    """Waits until the follow-ups or the callback have arrived, and returns their number."""
    stored = 0
    while stored < load.next_count:
        stored = (await client.address_info(load.next_address)).messages
    return stored


async def worker(client: aio.Client, load: Load) -> int:
    jobs = Countdown(load.count)

    async def handle(job: aio.Attempt) -> None:
        if load.work == "retry" and job.attempt == 1:
            raise Retry("the first attempt", delay=0)
        if load.work == "follow-up":
            await job.send(load.next_address, job.body)
        elif load.work == "result":
            job.set_result(job.body)
        jobs.count()

    ready()
    consumer = await client.subscribe(load.subscription)
    await consumer.run(handle, concurrency=load.slots, stop=jobs.reached)
    await stored_next(client, load)
    return jobs.counted


async def typed(_: aio.Client, load: Load) -> int:
    app, jobs = Jobs(), Countdown(load.count)

    @app.job(load.address)
    async def handle(text: str) -> None:
        jobs.count()

    await app.client_async()
    ready()
    await app.run_async(stop=jobs.reached, concurrency=load.slots)
    return jobs.counted


async def request(client: aio.Client, load: Load) -> int:
    producer, body, replies = client.producer(), load.body(), Countdown(load.count)

    async def respond(job: aio.Attempt) -> None:
        await producer.reply(job, job.body)

    async def request_share(first: int) -> None:
        for _ in range(first, load.count, load.slots):
            check("reply", (await client.request(load.address, body)).body, body)
            replies.count()

    consumer = await client.subscribe(load.address)
    ready()
    responder = consumer.run(respond, concurrency=load.slots, stop=replies.reached)
    await asyncio.gather(responder, *map(request_share, range(load.slots)))
    return replies.counted


async def stream(client: aio.Client, load: Load) -> int:
    received, pending = Countdown(load.count), []

    async def consume(consumer: aio.Consumer) -> None:
        async for message in consumer:
            pending.append(message.ack_later())
            received.count()

    consumers = [await client.subscribe(load.address) for _ in range(load.consumers)]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(consume(consumer)) for consumer in consumers]
        await asyncio.to_thread(ready)
        await _send_all(client, load)
        await received.reached.wait()
        acknowledged = await _confirmed(pending)
        for task in tasks:
            task.cancel()
    return acknowledged


async def idle(client: aio.Client, load: Load) -> int:
    producer, consumer = client.producer(), await client.subscribe(load.subscription)

    async def deliver(address: str) -> None:
        await producer.send(address, load.body())
        message = await consumer.receive()
        check("address", message.address, address)
        pending.append(message.ack_later())

    pending: list[aio.Pending[None]] = []
    # The first delivery shows that the subscription has started.
    await deliver(load.address_of(0))
    await pending.pop().result()
    ready()
    for number in range(1, load.count + 1):
        await deliver(load.address_of(number * _STRIDE))
    return await _confirmed(pending)


WORKS: dict[str, Callable[[aio.Client, Load], Awaitable[int]]] = {
    "send": send,
    "enqueue": enqueue,
    "receive": receive,
    "typed": typed,
    "request": request,
    "stream": stream,
    "idle": idle,
    **dict.fromkeys(["worker", "retry", "follow-up", "batch", "result"], worker),
}


async def main(load: Load) -> None:
    async with await aio.connect() as client:
        done(await WORKS[load.work](client, load))


if __name__ == "__main__":
    asyncio.run(main(given_load()))
