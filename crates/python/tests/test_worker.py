"""The promises for workers, each with tasks and with threads."""

import asyncio
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import pytest
from conftest import Start, lag, line, take, until

import swarmmq
from swarmmq import Client, Message, aio
from swarmmq.testing import Cluster


class Worker:
    """A worker of the address `jobs` in a thread. The job `hang` runs until it is cancelled."""

    def __init__(self, is_async: bool, pool: ThreadPoolExecutor) -> None:
        self._is_async, self._pool = is_async, pool
        self.stop = threading.Event()
        self.begun: list[tuple[bytes, int]] = []
        self.cancelled = 0
        self.ended: Future[None]

    def start(self, handler: Callable[[Message], object] = id, **settings: Any) -> None:
        self._handler, self._settings = handler, settings
        run = (lambda: asyncio.run(self._run_tasks())) if self._is_async else self._run_threads
        self.ended = self._pool.submit(run)

    def finish(self) -> None:
        self.stop.set()
        self.ended.result(30)

    def _run_threads(self) -> None:
        def handle(job: Message) -> None:
            try:
                self.begun.append((job.body, job.attempt))
                while job.body == b"hang":
                    time.sleep(0.01)
                self._handler(job)
            except swarmmq.JobCancelled:
                # Returning must not acknowledge the job.
                self.cancelled += 1

        with swarmmq.connect(close_timeout=1) as client:
            client.subscribe("jobs").run(handle, stop=self.stop, **self._settings)

    async def _run_tasks(self) -> None:
        async def handle(job: Message) -> None:
            try:
                self.begun.append((job.body, job.attempt))
                if job.body == b"hang":
                    await asyncio.Event().wait()
                self._handler(job)
            except asyncio.CancelledError:
                self.cancelled += 1

        stop = asyncio.Event()
        stopping = asyncio.ensure_future(asyncio.to_thread(self.stop.wait))
        stopping.add_done_callback(lambda _: stop.set())
        try:
            async with await aio.connect(close_timeout=1) as client:
                await (await client.subscribe("jobs")).run(handle, stop=stop, **self._settings)
        finally:
            self.stop.set()


@pytest.fixture(params=["tasks", "threads"])
def worker(request: pytest.FixtureRequest, client: Client) -> Iterator[Worker]:
    client.create_address("jobs", attempts_max=2, backoff_first=0.01)
    client.create_group("jobs", "default")
    with ThreadPoolExecutor() as pool:
        worker = Worker(request.param == "tasks", pool)
        yield worker
        worker.stop.set()


def send(client: Client, *bodies: str) -> None:
    with client.producer() as producer:
        for body in bodies:
            producer.send("jobs", body)


def dead_letters(client: Client) -> dict[bytes, str]:
    return {it.body: it.dead_reason for it in client.peek("jobs.dlq")}


def test_a_message_is_settled_by_how_its_handler_ends(worker: Worker, client: Client) -> None:
    def handle(job: Message) -> None:
        match job.body:
            case b"error":
                raise KeyError("quotes the body")
            case b"exit":
                sys.exit(0)
            case b"retry":
                raise swarmmq.Retry("busy", delay=0)
            case b"bad delay":
                raise swarmmq.Retry("busy", delay=-1)
            case b"dead":
                raise swarmmq.DeadLetter("no stock")

    send(client, "error", "exit", "retry", "bad delay", "dead", "good")
    worker.start(handle)
    until(lambda: lag(client, "jobs") == 0)
    worker.finish()
    reasons = dead_letters(client)
    assert reasons.keys() == {b"error", b"exit", b"retry", b"bad delay", b"dead"}
    assert "KeyError" in reasons[b"error"] and "quotes" not in reasons[b"error"]
    assert "busy" in reasons[b"retry"] and "no stock" in reasons[b"dead"]
    assert [body for body, _ in worker.begun].count(b"dead") == 1 and len(worker.begun) == 10


def test_a_timeout_cancels_a_job_and_frees_its_slot(worker: Worker, client: Client) -> None:
    send(client, "hang", "good")
    worker.start(job_timeout=0.5)
    until(lambda: lag(client, "jobs") == 0)
    [(body, reason)] = dead_letters(client).items()
    assert (body, worker.cancelled) == (b"hang", 2) and "timed out" in reason


def test_a_stop_counts_no_failure_and_starts_no_job(worker: Worker, client: Client) -> None:
    send(client, *["hang"] * 5)
    worker.start(concurrency=3, grace=0.1)
    until(lambda: len(worker.begun) == 3)
    assert client.address_info("jobs").groups["default"].leased == 3
    worker.finish()
    assert (len(worker.begun), worker.cancelled) == (3, 3)
    consumer = client.subscribe("jobs")
    again = [take(consumer) for _ in range(5)]
    assert [it.attempt for it in again] == [1] * 5


def test_a_job_that_ends_within_the_grace_is_acknowledged(worker: Worker, client: Client) -> None:
    send(client, "stops the worker")
    worker.start(lambda _: worker.stop.set())
    worker.ended.result(30)
    assert lag(client, "jobs") == 0


def test_a_job_is_cancelled_when_its_lease_runs_out_in_an_outage(
    worker: Worker, client: Client, swarmmq_cluster: Cluster
) -> None:
    client.update_address("jobs", lease=1, attempts_max=10)
    send(client, "hang")
    worker.start(grace=0)
    until(lambda: worker.begun)
    swarmmq_cluster.kill(1)
    until(lambda: worker.cancelled == 1)
    swarmmq_cluster.start(1)
    until(lambda: len(worker.begun) == 2)
    worker.finish()


def test_a_job_runs_once_through_an_outage(
    worker: Worker, client: Client, swarmmq_cluster: Cluster
) -> None:
    send(client, "hang")
    worker.start(grace=0)
    until(lambda: worker.begun)
    swarmmq_cluster.kill(1)
    # The outage is the subject, and is longer than the time in which a dead worker is noticed.
    assert not wait([worker.ended], timeout=5).done
    swarmmq_cluster.start(1)
    rival = client.subscribe("jobs")
    assert (rival.receive(4), worker.begun, worker.cancelled) == (None, [(b"hang", 1)], 0)
    worker.finish()
    assert take(rival).attempt == 1


def test_closing_its_consumer_ends_a_worker(client: Client) -> None:
    send(client, "job")
    consumer = client.subscribe("jobs")

    def handle(_: Message) -> None:
        consumer.close()
        while True:
            time.sleep(0.01)

    with pytest.raises(swarmmq.ClosedError):
        consumer.run(handle)
    assert take(client.subscribe("jobs")).attempt == 1


def test_cancelling_a_worker_cancels_its_jobs_and_counts_no_failure(client: Client) -> None:
    send(client, "job")
    steps: list[str] = []

    async def main() -> None:
        begun = asyncio.Event()

        async def handle(_: Message) -> None:
            try:
                begun.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                steps.append("cleaned up")

        async with await aio.connect() as own:
            working = asyncio.create_task((await own.subscribe("jobs")).run(handle))
            await begun.wait()
            working.cancel()
            await asyncio.wait([working])
            assert working.cancelled() and steps == ["cleaned up"]

    asyncio.run(main())
    assert take(client.subscribe("jobs")).attempt == 1


def test_a_removed_group_ends_the_worker(worker: Worker, client: Client) -> None:
    send(client, "hang")
    worker.start()
    until(lambda: worker.begun)
    client.remove_group("jobs", "default")
    with pytest.raises(swarmmq.FailedError) as failed:
        worker.ended.result(30)
    assert (failed.value.code, worker.cancelled) == ("group_removed", 1)


def test_a_thread_stuck_in_c_code_blocks_no_later_job(client: Client) -> None:
    client.create_address("jobs", attempts_max=1)
    send(client, "stuck", "good")
    stuck, stop, continued, ended = threading.Lock(), threading.Event(), [], threading.Event()
    stuck.acquire()

    def handle(job: Message) -> None:
        if job.body == b"good":
            return stop.set()
        try:
            stuck.acquire()
            continued.append(job)
        finally:
            ended.set()

    client.subscribe("jobs").run(handle, stop=stop, job_timeout=0.5)
    stuck.release()
    assert ended.wait(30) and continued == []
    assert list(dead_letters(client)) == [b"stuck"]


def test_a_coroutine_that_has_not_run_is_never_acknowledged(client: Client) -> None:
    async def handle(_: Message) -> None: ...

    def wrapped(job: Message) -> object:
        stop.set()
        return handle(job)

    stop = threading.Event()
    send(client, "x")
    with client.subscribe("jobs") as consumer:
        with pytest.raises(TypeError, match="swarmmq.aio"):
            consumer.run(handle)
        consumer.run(wrapped, stop=stop)
    assert lag(client, "jobs") == 1


def test_arguments_of_the_wrong_kind_acknowledge_nothing(client: Client) -> None:
    async def generate() -> AsyncIterator[None]:
        yield

    def wrapped(job: Message) -> object:
        stop.set()
        return generate()

    async def main() -> None:
        async with await aio.connect() as own:
            await (await own.subscribe("jobs")).run(wrapped, stop=stop)  # type: ignore[arg-type]

    stop = threading.Event()
    send(client, "x")
    with pytest.raises(TypeError, match="Event of asyncio"):
        asyncio.run(main())
    with client.subscribe("jobs") as consumer:
        with pytest.raises(TypeError, match="cannot be called"):
            consumer.run(None)  # type: ignore[arg-type]
        consumer.run(wrapped, stop=stop)
    assert lag(client, "jobs") == 1


def test_only_the_job_that_crashes_the_process_becomes_a_dead_letter(
    client: Client, start: Start
) -> None:
    client.create_address("jobs", attempts_max=3, backoff_first=0.01)
    client.create_group("jobs", "default")
    send(client, "a", "b", "crash", "c")
    program = """
        import os, threading, swarmmq
        together = threading.Barrier(4)
        def handle(job):
            if job.attempt == 1:
                together.wait()
            if job.body == b"crash":
                os._exit(9)
            if job.attempt == 1:
                threading.Event().wait()
        swarmmq.connect().subscribe("jobs").run(handle, concurrency=4)
    """
    process = start(program)
    while lag(client, "jobs") > 0:
        until(lambda: process.poll() is not None or lag(client, "jobs") == 0)  # noqa: B023
        if process.poll() is not None:
            assert process.returncode == 9
            process = start(program)
    assert list(dead_letters(client)) == [b"crash"]


@pytest.mark.parametrize("handler", ["def", "async def"])
def test_the_jobs_of_a_worker_that_was_frozen_keep_the_rate(
    client: Client, start: Start, swarmmq_cluster: Cluster, handler: str
) -> None:
    client.create_group("jobs", "default")
    swarmmq_cluster.command("group", "set", "jobs", "default", "--rate", "1/s")
    process = start(f"""
        import asyncio, inspect, time, swarmmq, swarmmq.aio
        {handler} handle(job):
            print(time.monotonic())
        async def main():
            await (await (await swarmmq.aio.connect()).subscribe("jobs")).run(handle, concurrency=8)
        if inspect.iscoroutinefunction(handle):
            asyncio.run(main())
        swarmmq.connect().subscribe("jobs").run(handle, concurrency=8)
    """)
    send(client, "first")
    until(lambda: lag(client, "jobs") == 0)
    process.send_signal(signal.SIGSTOP)
    send(client, *["later"] * 3)
    until(lambda: client.address_info("jobs").groups["default"].leased == 3)
    thawed = time.monotonic()
    process.send_signal(signal.SIGCONT)
    later = [float(line(process)) - thawed for _ in range(4)][1:]
    assert all(at >= number for number, at in enumerate(later)), later


def test_jobs_keep_the_rate_although_their_event_loop_is_stalled_again_and_again(
    client: Client, swarmmq_cluster: Cluster
) -> None:
    client.create_group("jobs", "default")
    swarmmq_cluster.command("group", "set", "jobs", "default", "--rate", "2/s")
    send(client, *["job"] * 6)
    starts: list[float] = []

    async def main() -> None:
        done = asyncio.Event()

        async def handle(_: Message) -> None:
            starts.append(time.monotonic())
            if len(starts) <= 2:
                time.sleep(3)
            if len(starts) == 6:
                done.set()

        async with await aio.connect() as own:
            await (await own.subscribe("jobs")).run(handle, stop=done, concurrency=8)

    asyncio.run(main())
    assert all(at >= starts[1] + 3 + number / 2 for number, at in enumerate(starts[2:])), starts


BLOCKING = """
    import swarmmq
    def handle(job):
        print("begun")
        stop.wait()
    stop = swarmmq.stop_signal()
    swarmmq.connect().subscribe("jobs").run(handle, stop=stop)
"""
ASYNCIO = """
    import asyncio
    from swarmmq import aio
    async def main():
        async def handle(job):
            print("begun")
            await stop.wait()
        stop = aio.stop_signal()
        await (await (await aio.connect()).subscribe("jobs")).run(handle, stop=stop)
    asyncio.run(main())
"""


@pytest.mark.parametrize("program", [BLOCKING, ASYNCIO], ids=["threads", "tasks"])
def test_sigterm_lets_the_running_job_finish(client: Client, start: Start, program: str) -> None:
    send(client, "first", "second")
    process = start(program)
    assert line(process) == "begun"
    process.send_signal(signal.SIGTERM)
    assert (process.communicate(), process.returncode) == (("", ""), 0)
    assert lag(client, "jobs") == 1


QUICK_JOBS = """
    import asyncio, os, time
    from swarmmq import aio
    async def handle(job):
        if job.body == b"500":
            print("special")
            {special}
    async def main():
        await (await (await aio.connect()).subscribe("jobs")).run(handle)
    asyncio.run(main())
"""


@pytest.mark.parametrize("special", ["os._exit(1)", "time.sleep(600)"])
def test_a_job_that_kills_or_blocks_its_process_costs_its_run_no_attempt(
    client: Client, start: Start, special: str
) -> None:
    producer = client.producer()
    for pending in [producer.enqueue("jobs", str(number)) for number in range(1000)]:
        pending.result()
    assert line(start(QUICK_JOBS.format(special=special))) == "special"

    is_killed = special.startswith("os")
    expected = dict.fromkeys(range(501, 1000), 1) | ({500: 2} if is_killed else {})
    consumer, attempts = client.subscribe("jobs"), {}
    for _ in expected:
        # Within a lease, which would return them too.
        received = consumer.receive(20)
        assert received is not None
        attempts[int(received.body)] = received.attempt
        received.ack_later()
    assert attempts == expected
