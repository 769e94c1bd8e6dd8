"""Follow-ups, records, steps, batches and schedules for messages of bytes."""

import asyncio
import pickle
import threading
from datetime import timedelta
from typing import Any

import pytest
from conftest import take, until

import swarmmq
from swarmmq import Attempt, Client, NewMessage, aio, testing


def state(handle: swarmmq.JobHandle) -> str | None:
    record = handle.record()
    return record.state if record else None


def test_only_the_attempt_that_succeeds_stores_follow_ups_and_result(client: Client) -> None:
    calls, stop = [], threading.Event()

    def step() -> str:
        calls.append("step")
        return "paid"

    def handle(job: Attempt) -> str:
        job.send("next", job.step("pay", step) + b" in %d" % job.attempt)
        job.set_result(f"result {job.attempt}")
        if job.attempt == 1:
            raise swarmmq.Retry("not yet")
        stop.set()
        return "ignored"

    receipt = client.producer().send("jobs", "x", keep="1h", backoff="10ms")
    client.subscribe("jobs").run(handle, stop=stop)

    record = client.job(receipt.id).wait(30)
    assert record and (record.state, record.result) == ("succeeded", b"result 2")
    assert [attempt.reason for attempt in record.attempts] == ["not yet"]
    assert record.ended_at and record.kept_until == record.ended_at + timedelta(hours=1)
    assert take(client.subscribe("next")).body == b"paid in 2"
    assert (client.address_info("next").messages, calls) == (1, ["step"])


def test_what_a_plain_handler_returns_is_no_result(client: Client) -> None:
    stop = threading.Event()

    def handle(_: swarmmq.Message) -> str:
        stop.set()
        return "ignored"

    receipt = client.producer().send("jobs", "x", keep=60)
    client.subscribe("jobs").run(handle, stop=stop)
    assert client.job(receipt, address="jobs").result(30) is None


def test_a_record_shows_progress_and_a_wait_has_a_timeout(client: Client) -> None:
    handle = client.job(address="jobs", dedup_key="name")
    assert handle.record() is None
    client.producer().send("jobs", "body", dedup_key="name", keep=60)
    waiting = handle.changed(None, with_message=True, timeout=30)
    assert waiting and waiting.state == "waiting"
    assert waiting.message and waiting.message.body == b"body"
    for timeout in (0, 0.05):
        with pytest.raises(TimeoutError):
            handle.changed(waiting, timeout=timeout)
        with pytest.raises(TimeoutError):
            handle.result(timeout)

    job = take(client.subscribe("jobs"))
    job.progress("40")
    running = handle.changed(waiting, timeout=0)
    assert running and (running.state, running.progress) == ("running", b"40")
    job.set_result("done")
    job.ack()
    assert handle.result(0) == b"done"


def test_each_cause_of_a_missing_result_has_its_error(client: Client) -> None:
    producer, consumer = client.producer(), client.subscribe("jobs")
    dead = client.job(producer.send("jobs", "x", keep=60, attempts=1))
    take(consumer).retry("no luck")
    with pytest.raises(swarmmq.JobFailedError, match="no luck"):
        dead.result(30)

    unkept = client.job(producer.send("jobs", "x"), address="jobs")
    take(consumer).ack()
    with pytest.raises(swarmmq.RecordGoneError):
        unkept.result(30)
    with pytest.raises(swarmmq.NoSuchJobError):
        client.job(testing.message("").id).result(30)

    client.redrive("jobs")
    assert take(consumer).redrives() == 1


def test_a_cancelled_job_stores_nothing_that_it_has_handed_in(client: Client) -> None:
    receipt = client.producer().send("jobs", "x", keep=60)
    job = take(client.subscribe("jobs"))
    job.send("next", "x")
    assert client.cancel_job(receipt.id) == "done"
    with pytest.raises(swarmmq.LeaseLostError):
        job.progress("50")
    assert (state(client.job(receipt)), client.peek("next")) == ("cancelled", [])


def test_a_unique_message_has_one_successor(client: Client) -> None:
    def is_stored() -> bool:
        return not client.producer().send("jobs", "x", dedup_key="k", unique=True).deduplicated

    assert [is_stored(), is_stored()] == [True, False]
    running = take(client.subscribe("jobs"))
    assert [is_stored(), is_stored()] == [True, False]
    assert client.address_jobs("jobs").successors == 1
    running.ack()


def test_an_address_can_keep_records(client: Client) -> None:
    client.create_address("jobs")
    client.keep_records("jobs", "2h")
    assert client.kept_records() == {"jobs": timedelta(hours=2)}
    receipt = client.producer().send("jobs", "x")
    take(client.subscribe("jobs")).ack()
    assert state(client.job(receipt)) == "succeeded"


def test_a_batch_waits_for_what_its_jobs_add(client: Client) -> None:
    with client.producer().batch(on_success=NewMessage("done", "yes")) as batch:
        batch.send("jobs", "first")
    consumer = client.subscribe("jobs")
    first = take(consumer)
    assert first.batch == pickle.loads(pickle.dumps(first)).batch == batch.id
    first.add_to_batch("jobs", "second")
    first.ack()
    second = take(consumer)
    with pytest.raises(TimeoutError):
        client.wait_for_batch(batch.id, 0.1)
    second.ack()
    info = client.wait_for_batch(batch.id, 30)
    assert (info.state, info.total, info.succeeded) == ("succeeded", 2, 2)
    callback = take(client.subscribe("done"))
    assert (callback.body, callback.headers["swarmmq-batch"]) == (b"yes", batch.id.encode())


def test_an_exception_in_its_block_fails_a_batch(client: Client) -> None:
    batch = client.producer().batch(on_failure=NewMessage("failed", "sorry"))
    with pytest.raises(ZeroDivisionError), batch:
        batch.send("jobs", "first")
        raise ZeroDivisionError
    assert client.wait_for_batch(batch.id, 10).state == "failed"
    assert take(client.subscribe("failed")).body == b"sorry"
    with pytest.raises(swarmmq.ClosedError):
        batch.send("jobs", "late")


def test_a_schedule_ticks_and_can_be_paused_run_and_removed(client: Client) -> None:
    message = NewMessage("ticks", "now", headers={"a": b"b"}, keep=timedelta(hours=1), attempts=2)
    info = client.set_schedule("often", "* * * * * *", message, catch_up="1m", skip_overlap=True)
    assert (info.name, info.state, info.catch_up.seconds) == ("often", "active", 60)
    assert client.schedule_message("ticks", "often") == message
    consumer = client.subscribe("ticks")
    tick = take(consumer)
    assert tick.headers["swarmmq-schedule"] == b"often"
    client.pause_schedule("ticks", "often")
    assert [it.state for it in client.schedules("ticks")] == ["paused"]
    assert client.run_schedule("ticks", "often").id == take(consumer).id
    client.resume_schedule("ticks", "often")
    until(lambda: client.schedules()[0].skipped)
    client.remove_schedule("ticks", "often")
    with pytest.raises(swarmmq.NoSuchJobError):
        client.run_schedule("ticks", "often")


def test_asyncio_has_the_same_calls(client: Client) -> None:
    async def main() -> None:
        stop = asyncio.Event()

        async def paid() -> str:
            return "paid"

        async def handle(job: aio.Attempt) -> None:
            await job.progress("half")
            parts = [NewMessage("parts", await job.step("pay", paid))]
            job.set_result(await job.send_batch(parts))
            stop.set()

        async with aio.connect() as client:
            async with client.producer().batch() as outer:
                await outer.send("jobs", "x", keep=60)
            [message] = await client.peek("jobs")
            await (await client.subscribe("jobs")).run(handle, stop=stop)
            inner = await client.job(message.id).result(30)
            part = await (await client.subscribe("parts")).receive()
            assert inner and (part.body, part.batch) == (b"paid", inner.decode())
            assert [it.state async for it in client.watch_batch(outer.id)][-1] == "succeeded"

    asyncio.run(main())


def test_bad_input_is_refused_at_the_call(client: Client) -> None:
    send = client.producer().send
    send("jobs", "x")
    job = take(client.subscribe("jobs"))
    refused: list[tuple[Any, str]] = [
        (lambda: send("jobs", "x", keep="soon"), "a duration is like"),
        (lambda: send("jobs", "x", keep="400d"), "366 days"),
        (lambda: send("jobs", "x", attempts=0), "at least 1 attempt"),
        (lambda: client.job(), "either the id"),
        (lambda: client.job("7"), "id of a message"),
        (lambda: client.batch_info("7"), "32 hexadecimal"),
        (lambda: client.set_schedule("s", "61 * * * *", NewMessage("a", "")), "61"),
        (lambda: job.send("no spaces", "x"), "no spaces"),
        (lambda: job.send("next", bytes(2 << 20)), "bytes"),
        (lambda: job.add_to_batch("next", "x"), "no batch"),
        (lambda: job.step("", bytes), "name of a step"),
    ]
    for call, text in refused:
        with pytest.raises(swarmmq.FailedError, match=text):
            call()
    with pytest.raises(TypeError, match="expected a NewMessage"):
        job.send_batch(["text"])  # type: ignore[list-item]
    job.ack()


def test_a_handler_can_be_tested_without_a_cluster() -> None:
    def handle(job: Attempt) -> None:
        job.progress("half")
        job.send("next", job.step("pay", lambda: "new"), delay=5)
        job.add_to_batch("more", "x")
        job.set_result(job.send_batch([NewMessage("parts", "a")]))

    job = testing.message("x", in_batch=True)
    job.outputs.steps["pay"] = b"stored"
    handle(job)
    assert job.outputs.follow_ups == [NewMessage("next", "stored", delay=5)]
    assert job.outputs.added_to_batch == [NewMessage("more", "x")]
    assert job.outputs.progress == [b"half"]
    assert job.outputs.result == job.outputs.batches[0].id.encode()
    asyncio.run(testing.for_asyncio(job).progress("all"))
    assert job.outputs.progress[-1] == b"all"
    with pytest.raises(swarmmq.NoSuchJobError):
        handle(testing.message("x"))
    assert testing.message("x").id != testing.message("x").id
