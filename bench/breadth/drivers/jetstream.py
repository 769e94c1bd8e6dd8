"""The driver for NATS JetStream: a file stream with three replicas, and durable pull consumers."""

import asyncio
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]
from load import Load

from drivers import broker, check, done, given_load, ready

_WINDOW_MESSAGES = 1_000
_WINDOW_BYTES = 8 << 20
_TIMEOUT_SECONDS = 60
_POLL_SECONDS = 0.1


def _window(load: Load) -> int:
    return max(1, min(_WINDOW_MESSAGES, _WINDOW_BYTES // load.body_bytes))


async def _create_stream(client: Any, load: Load) -> None:
    """Repeats the request while the servers elect their leader and find each other."""
    impatient = client.jetstream(timeout=2)
    async with asyncio.timeout(_TIMEOUT_SECONDS):
        while True:
            try:
                await impatient.add_stream(name=load.address, num_replicas=3)
                return
            except (nats.errors.TimeoutError, nats.js.errors.APIError):
                await asyncio.sleep(_POLL_SECONDS)


async def _send(stream: Any, load: Load) -> int:
    body = load.body()
    return len([await stream.publish(load.address, body) for _ in range(load.count)])


async def _enqueue(stream: Any, load: Load) -> int:
    body, pending = load.body(), []
    for number in range(load.count):
        headers = {"Nats-Msg-Id": str(number)} if load.names == "new" else None
        pending.append(await stream.publish_async(load.address, body, headers=headers))
    return len([await confirmation for confirmation in pending])


async def _receive(subscription: Any, load: Load) -> int:
    received = 0
    while received < load.count:
        wanted = min(_window(load), load.count - received)
        for message in await subscription.fetch(wanted, timeout=_TIMEOUT_SECONDS):
            await message.ack()
            received += 1
    # An acknowledgement has no response, so only the consumer's state shows that it is stored.
    while (await subscription.consumer_info()).num_ack_pending:
        pass
    return received


async def main(load: Load) -> None:
    client = await nats.connect(broker())
    stream = client.jetstream(timeout=_TIMEOUT_SECONDS, publish_async_max_pending=_window(load))
    await _create_stream(client, load)
    if load.work == "receive":
        settings = nats.js.api.ConsumerConfig
        subscriptions = [
            await stream.pull_subscribe(load.address, group, config=settings(max_ack_pending=-1))
            for group in load.group_names
        ]
        await _enqueue(stream, load)
        ready()
        done(sum([await _receive(subscription, load) for subscription in subscriptions]))
        for subscription in subscriptions:
            check("undelivered messages", (await subscription.consumer_info()).num_pending, 0)
    else:
        work = {"send": _send, "enqueue": _enqueue}[load.work]
        ready()
        done(await work(stream, load))
    check("stored messages", (await stream.stream_info(load.address)).state.messages, load.count)
    await stream.delete_stream(load.address)
    await client.close()


if __name__ == "__main__":
    asyncio.run(main(given_load()))
