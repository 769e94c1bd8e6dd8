"""Sending, receiving, pulling and administration, with the blocking API."""

import os
import pickle
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from conftest import lag, take, until

import swarmmq
from swarmmq import Client
from swarmmq.testing import Cluster


def test_a_message_arrives_with_all_its_fields(client: Client) -> None:
    headers: dict[str, bytes | str] = {"text": "ä", "binary": b"\xff"}
    receipt = client.producer().send("a", memoryview(b"secret"), key="anna", headers=headers)
    got = take(client.subscribe("a"))
    assert (got.id, got.address, got.key, got.body) == (receipt.id, "a", b"anna", b"secret")
    assert got.headers == {"text": "ä".encode(), "binary": b"\xff"}
    assert (got.attempt, got.redelivered, got.is_request) == (1, False, False)
    assert (got.sender, got.due_at, got.delay, got.ttl) == ("root", None, None, None)
    assert abs(datetime.now(UTC) - got.published_at) < timedelta(minutes=1)
    assert "secret" not in repr(got) and "anna" not in repr(got)
    got.ack()
    assert lag(client, "a") == 0


def test_the_command_line_and_python_read_each_other(
    client: Client, swarmmq_cluster: Cluster
) -> None:
    swarmmq_cluster.command("send", "to.python", "one")
    client.producer(compress=True).send("to.shell", "two" * 100)
    assert client.peek("to.python")[0].body == b"one"
    assert swarmmq_cluster.command("recv", "to.shell", "-n", "1").strip() == "two" * 100


def test_a_dedup_key_stores_a_message_once(client: Client) -> None:
    receipts = [client.producer().send("a", "x", dedup_key="order-1") for _ in range(2)]
    assert [receipt.duplicate for receipt in receipts] == [False, True]
    assert len(client.peek("a")) == 1


def test_delayed_messages_come_late_and_expired_ones_never(client: Client) -> None:
    producer, began = client.producer(), time.monotonic()
    producer.send("a", "expired", ttl=0.1)
    producer.send("a", "delay", delay=timedelta(seconds=0.5))
    producer.send("a", "at", at=datetime.now(UTC) + timedelta(seconds=1))
    producer.send("a", "tomorrow", delay=86_400)
    until(lambda: client.address_info("a").delayed == 1)
    assert time.monotonic() - began >= 0.9
    consumer = client.subscribe("a")
    assert [take(consumer).body for _ in range(2)] == [b"delay", b"at"]


def test_a_high_priority_overtakes(client: Client) -> None:
    client.create_address("a", "none")
    producer = client.producer()
    for _ in range(20):
        producer.send("a", "low", key="one shard", priority="low")
    producer.send("a", "high", key="one shard", priority="high")
    assert b"high" in [it.body for it in client.puller("a").receive(3)]


def test_pipelined_messages_keep_their_order_in_each_group(client: Client) -> None:
    consumers = [client.subscribe("shop.>", group=group) for group in ("one", "two")]
    with client.producer(in_flight=16) as producer:
        pending = [producer.enqueue("shop.a", str(number)) for number in range(500)]
    ids = [it.result().id for it in pending]
    assert pending[0].result().id == ids[0]
    for consumer in consumers:
        for number, received in zip(range(500), consumer, strict=False):
            assert (received.id, int(received.body)) == (ids[number], number)
            received.ack_later()


def test_each_settlement_has_its_effect(client: Client) -> None:
    client.producer().send("a", "x")
    consumer = client.subscribe("a")
    take(consumer).release()
    second = take(consumer)
    assert (second.attempt, second.redelivered) == (1, True)
    second.retry("busy", delay=0)
    third = take(consumer)
    assert third.attempt == 2
    third.dead_letter("no stock")
    assert [it.dead_reason for it in client.peek("a.dlq")] == ["group default: no stock"]
    assert client.redrive("a", reason="another") == swarmmq.Redriven(moved=0, stayed=0)
    assert client.redrive("a", group="default") == swarmmq.Redriven(moved=1, stayed=0)
    take(consumer).ack_later().result()
    assert consumer.receive(timeout=0.05) is None


def test_a_dropped_message_is_a_failure_but_a_closed_consumer_is_not(client: Client) -> None:
    client.create_address("a", backoff_first=0.01)
    client.producer().send("a", "x")
    with client.subscribe("a") as consumer:
        take(consumer)
        held = take(consumer)
    assert take(client.subscribe("a")).attempt == held.attempt == 2
    with pytest.raises(swarmmq.LeaseLostError):
        held.ack()


def test_threads_share_a_consumer_and_closing_ends_their_iteration(client: Client) -> None:
    consumer, producer = client.subscribe("a"), client.producer()

    def consume() -> list[int]:
        numbers = []
        for received in consumer:
            numbers.append(int(received.body))
            received.ack()
        return numbers

    with ThreadPoolExecutor(4) as pool:
        results = [pool.submit(consume) for _ in range(4)]
        for number in range(300):
            producer.send("a", str(number))
        until(lambda: lag(client, "a") == 0)
        consumer.close()
    assert sorted(sum((it.result() for it in results), [])) == list(range(300))


def test_a_receipt_settles_in_another_client(client: Client) -> None:
    client.producer().send("a", "x")
    puller = client.puller("a")
    [first] = puller.receive(10)
    with swarmmq.connect() as other:
        assert other.set_lease(first.receipt, 60) == "done"
        assert other.release(first.receipt) == "done"
        [second] = puller.receive()
        assert other.ack(first.receipt) == "stale"
        assert other.retry(second.receipt, "busy", delay=0) == "done"
        [third] = puller.receive(lease=0.1)
        assert (third.body, third.attempt) == (b"x", 2)
        until(lambda: client.address_info("a").groups["default"].leased == 0)
        assert other.ack(third.receipt, late=True) == "done"
        assert other.dead_letter(third.receipt, "too late") == "gone"
    assert puller.receive(timeout=0) == []


def test_a_request_gets_its_reply_or_an_unknown_outcome(client: Client) -> None:
    with pytest.raises(swarmmq.FailedError) as failed:
        client.request("prices", "apples")
    assert failed.value.code == "no_such_address"
    consumer, producer = client.subscribe("prices"), client.producer()
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(client.request, "prices", "apples")
        request = take(consumer)
        assert request.is_request and producer.reply(request, "2", headers={"unit": "euro"})
        assert (reply.result().body, reply.result().headers) == (b"2", {"unit": b"euro"})
    with pytest.raises(swarmmq.UnknownOutcomeError):
        client.request("prices", "pears", timeout=0.1)


def test_addresses_and_groups_are_administrated(client: Client) -> None:
    client.create_address("a", "key", attempts_max=3, min_age=60)
    client.update_address("a", lease=timedelta(seconds=5))
    client.create_group("a", "billing")
    client.producer().send("a", "x", key="k")
    info = client.address_info("a")
    assert (info.order, info.messages, info.groups["billing"].lag_messages) == ("key", 1, 1)
    assert (info.options["attempts_max"], info.options["lease"]) == (3, 5)
    assert info.options.keys() == swarmmq.options.AddressOptions.__optional_keys__
    with pytest.raises(swarmmq.FailedError, match="up to 1 of") as raised:
        client.update_address("a", max_age=3600)
    assert raised.value.code == "would_discard"
    client.update_address("a", max_age=3600, discard=True)
    assert client.seek_group("a", "billing", "end") == 0
    assert client.purge_address("a", dry_run=True) == len(client.peek("a")) == 1
    assert (client.purge_address("a"), client.peek("a")) == (1, [])
    client.remove_group("a", "billing")
    assert (client.address_info("a").groups, client.addresses()) == ({}, ["a"])
    client.remove_address("a")
    assert client.addresses() == []
    assert (client.connection_state, client.keyring_problem()) == ("connected", None)
    assert client.status().state == "healthy"


def test_a_named_producer_fences_the_earlier_one(client: Client) -> None:
    old = client.named_producer("importer")
    old.send("a", "1")
    client.named_producer("importer").send("a", "2")
    with pytest.raises(swarmmq.Error) as fenced:
        old.send("a", "3")
    assert fenced.value.code == "fenced"


def test_bad_input_gets_a_typed_error_and_sends_nothing(client: Client) -> None:
    send: Any = client.producer().send
    invalid: list[dict[str, object]] = [
        {"delay": -1},
        {"ttl": float("nan")},
        {"delay": 1e300},
        {"at": datetime.now()},
        {"delay": 1, "at": datetime.now(UTC)},
        {"priority": "urgent"},
        {"key": "k" * 257},
    ]
    for options in invalid:
        with pytest.raises(swarmmq.InvalidError):
            send("a", "x", **options)
    mistyped: list[Any] = [(7, {}), ("x", {"dealy": 1}), ("x", {"headers": {"a": 1}})]
    for body, options in mistyped:
        with pytest.raises(TypeError):
            send("a", body, **options)
    calls: list[Any] = [
        lambda: send("no spaces", "x"),
        lambda: client.ack("forged"),
        lambda: client.producer(in_flight=-1),
        lambda: client.subscribe([]),
        lambda: client.peek("a", -1),
        lambda: client.subscribe("a").run(print, concurrency=0),
    ]
    for call in calls:
        with pytest.raises(swarmmq.InvalidError):
            call()
    assert client.peek("a") == []


def test_failed_and_unknown_outcomes_stay_apart(client: Client, swarmmq_cluster: Cluster) -> None:
    producer = client.producer(deadline=5)
    producer.send("a", "stored")
    os.kill(swarmmq_cluster.pid(1), signal.SIGSTOP)
    with pytest.raises(swarmmq.UnknownOutcomeError) as unknown:
        producer.send("a", "sent without a response")
    swarmmq_cluster.kill(1)
    until(lambda: client.connection_state == "disconnected")
    with pytest.raises(swarmmq.FailedError) as failed:
        client.producer(deadline=0.1).send("a", "never sent")
    assert unknown.value.code == failed.value.code == "deadline"
    assert not isinstance(unknown.value, swarmmq.FailedError)
    copy = pickle.loads(pickle.dumps(unknown.value))
    assert (type(copy), copy.code, str(copy)) == (unknown.type, "deadline", str(unknown.value))
    with pytest.raises(swarmmq.UnreachableError):
        swarmmq.connect(connect_timeout=0.1)
    swarmmq_cluster.start(1)
    assert b"never sent" not in [it.body for it in client.peek("a")]


def test_a_wrong_configuration_and_a_closed_client_say_so(client: Client) -> None:
    with pytest.raises(swarmmq.ConfigurationError, match="no/such"):
        swarmmq.connect("swarmmq://localhost?keyring=no/such")
    producer = client.producer()
    client.close()
    with pytest.raises(swarmmq.ClosedError):
        producer.send("a", "x")


def test_a_timeout_does_not_take_a_dead_node_for_an_empty_queue(
    client: Client, swarmmq_cluster: Cluster
) -> None:
    consumer = client.subscribe("a")
    assert consumer.receive(timeout=0.05) is None
    swarmmq_cluster.kill(1)
    with pytest.raises(swarmmq.FailedError) as raised:
        consumer.receive(timeout=0.05)
    assert raised.value.code == "deadline"
    swarmmq_cluster.start(1)


def test_two_schedules_store_each_tick_once_and_end_with_their_client(client: Client) -> None:
    with pytest.raises(swarmmq.InvalidError) as raised:
        client.producer().every("0 0 30 2 *", "UTC", "a", "x")
    assert raised.value.code == "invalid_schedule"
    consumer = client.subscribe("a")
    with ThreadPoolExecutor() as threads:
        schedule = ("* * * * * *", "Europe/Berlin", "a", "x")
        runs = [threads.submit(client.producer().every, *schedule) for _ in range(2)]
        try:
            ticks = []
            for _ in range(3):
                received = take(consumer)
                ticks.append(received.headers["swarmmq-tick"].decode())
                received.ack()
        finally:
            client.close()
        assert all(isinstance(run.exception(), swarmmq.Error) for run in runs)
    first, second, third = map(datetime.fromisoformat, ticks)
    assert second - first == third - second == timedelta(seconds=1)


def test_a_name_stands_for_its_message(client: swarmmq.Client) -> None:
    producer = client.producer()
    first = producer.send("named", "old", dedup_key="k", delay=3600)
    again = producer.send("named", "old", dedup_key="k")
    assert (again.id, again.deduplicated) == (first.id, True)
    producer.send("named", "new", dedup_key="k", delay=3600, replace=True)
    assert client.cancel_message(first.id) == "gone"
    assert client.cancel_message("named", dedup_key="k") == "done"
    assert not producer.send("named", "last", dedup_key="k", delay=3600).deduplicated
    assert [client.run_message("named", dedup_key="k") for _ in "12"] == ["done", "too_late"]
    with client.subscribe("named") as consumer:
        received = consumer.receive(timeout=30)
        assert received is not None
        assert received.body == b"last"
        with pytest.raises(swarmmq.Error) as refusal:
            producer.send("named", "late", dedup_key="k", replace=True)
        assert refusal.value.code == "too_late"


def test_a_sink_follows_an_address_and_resumes_after_its_position(client: Client) -> None:
    producer = client.producer()
    receipts = [producer.send("a", body) for body in ("1", "2")]
    first = next(client.follow("a"))
    assert (first.shard, first.offset) == (receipts[0].shard, receipts[0].offset)
    assert pickle.loads(pickle.dumps(first)).position == first.position

    resumed = client.follow("a", start="after:" + first.position)
    assert next(resumed).body == b"2"
    producer.send("a", "3")
    assert next(resumed).body == b"3"

    producer.send("b", "x")
    with pytest.raises(swarmmq.FailedError) as refused:
        client.peek("b", start=first.position)
    assert refused.value.code == "foreign_position"
