"""The driver for the blocking API. Each work returns the operations that it has counted."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from load import Load

import swarmmq
from drivers import check, done, given_load, ready
from drivers.messages import messages
from swarmmq import Attempt, Client, Jobs, Retry


class Countdown:
    def __init__(self, count: int) -> None:
        self.counted, self._count = 0, count
        self._lock = threading.Lock()
        self.reached = threading.Event()

    def count(self) -> None:
        with self._lock:
            self.counted += 1
            if self.counted == self._count:
                self.reached.set()


def send(client: Client, load: Load) -> int:
    producer, body = client.producer(), load.body()
    ready()
    return len([producer.send(to, body, **options) for to, options in messages(load)])


def enqueue(client: Client, load: Load) -> int:
    producer, body = client.producer(), load.body()
    ready()
    pending = [producer.enqueue(to, body, **options) for to, options in messages(load)]
    return len([outcome.result() for outcome in pending])


def receive(client: Client, load: Load) -> int:
    ready()
    acknowledged = 0
    for group in load.group_names:
        with client.subscribe(load.subscription, group=group) as consumer:
            pending = [next(consumer).ack_later() for _ in range(load.count)]
            acknowledged += len([outcome.result() for outcome in pending])
    return acknowledged


def worker(client: Client, load: Load) -> int:
    jobs = Countdown(load.count)

    def handle(job: Attempt) -> None:
        if load.work == "retry" and job.attempt == 1:
            raise Retry("the first attempt", delay=0)
        if load.work == "follow-up":
            job.send(load.next_address, job.body)
        elif load.work == "result":
            job.set_result(job.body)
        jobs.count()

    ready()
    client.subscribe(load.subscription).run(handle, concurrency=load.slots, stop=jobs.reached)
    stored = 0
    while stored < load.next_count:
        stored = client.address_info(load.next_address).messages
    return jobs.counted


def typed(_: Client, load: Load) -> int:
    app, jobs = Jobs(), Countdown(load.count)

    @app.job(load.address)
    def handle(text: str) -> None:
        jobs.count()

    app.client()
    ready()
    app.run(stop=jobs.reached, concurrency=load.slots)
    return jobs.counted


def request(client: Client, load: Load) -> int:
    producer, body, stop = client.producer(), load.body(), threading.Event()

    def respond(job: Attempt) -> None:
        producer.reply(job, job.body)

    def request_share(first: int) -> int:
        share = range(first, load.count, load.slots)
        for _ in share:
            check("reply", client.request(load.address, body).body, body)
        return len(share)

    consumer = client.subscribe(load.address)
    ready()
    with ThreadPoolExecutor(load.slots + 1) as pool:
        responder = pool.submit(consumer.run, respond, concurrency=load.slots, stop=stop)
        try:
            replies = sum(pool.map(request_share, range(load.slots)))
        finally:
            stop.set()
        responder.result()
    return replies


WORKS: dict[str, Callable[[Client, Load], int]] = {
    "send": send,
    "enqueue": enqueue,
    "receive": receive,
    "typed": typed,
    "request": request,
    **dict.fromkeys(["worker", "retry", "follow-up", "batch", "result"], worker),
}


def main(load: Load) -> None:
    with swarmmq.connect() as client:
        done(WORKS[load.work](client, load))


if __name__ == "__main__":
    main(given_load())
