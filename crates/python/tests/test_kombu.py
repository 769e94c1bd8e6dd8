"""Exchanges and queues through Kombu alone, and the upgrade from release 0.2."""

import json
import pathlib
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import celery
import kombu
import pytest
from amqp.exceptions import AMQPNotImplementedError, NotFound, PreconditionFailed
from conftest import until

import swarmmq.celery  # noqa: F401
from swarmmq.testing import _find_binary

FORMAT_3 = pathlib.Path(__file__).parents[3] / "baseline/format-3/cluster.tar.gz"
NEWS = kombu.Exchange("news", "topic")


@pytest.fixture
def connection(swarmmq_cluster):
    with kombu.Connection(swarmmq_cluster.url) as connection:
        yield connection


def payloads(connection, name):
    queue = kombu.Queue(name, channel=connection.default_channel)
    return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


def bind_elsewhere(url, queue, pattern):
    program = f"""if True:
        import kombu, swarmmq.celery
        queue = kombu.Queue({queue!r}, kombu.Exchange("news", "topic"), {pattern!r})
        with kombu.Connection({url!r}) as connection:
            queue(connection).declare()
    """
    subprocess.run([sys.executable, "-P", "-c", program], check=True)


def check_bindings_of_other_processes(url):
    with kombu.Connection(url) as connection:
        producer = connection.Producer(exchange=NEWS)
        for pattern in ["eu.#", "us.#", "*.b"]:
            bind_elsewhere(url, "work", pattern)
            for key in ["eu.a", "us.b"]:
                producer.publish(key, routing_key=key)
        assert payloads(connection, "work") == ["eu.a", "eu.a", "us.b", "eu.a", "us.b"]


def test_a_publisher_routes_by_the_bindings_of_other_processes(swarmmq_cluster):
    check_bindings_of_other_processes(swarmmq_cluster.url)


def test_that_holds_before_and_after_an_upgrade_is_finalized(tmp_path):
    def run(*words):
        ended = subprocess.run([_find_binary(), *words], cwd=tmp_path, capture_output=True)
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout.splitlines()[-1])

    with tarfile.open(FORMAT_3) as archive:
        archive.extractall(tmp_path / "old", filter="data")
    restore = ["--restore", "old/backups", "--keys-from", "old/.swarmmq", "--keep-principals"]
    cluster = run("dev", "up", "--nodes", "1", "--json", *restore)
    url = f"swarmmq://{cluster['nodes'][0]['client']}?keyring={cluster['keyring']}"
    try:
        assert run("upgrade", "status", "--json")["format"] == 3
        check_bindings_of_other_processes(url)
        with kombu.Connection(url) as connection:
            kombu.Queue("own", NEWS, "#", exclusive=True)(connection).declare()
            run("upgrade", "finalize", "--json")
            bind_elsewhere(url, "work", "asia.#")
            connection.Producer(exchange=NEWS).publish("asia.a", routing_key="asia.a")
            assert payloads(connection, "work") == payloads(connection, "own") == ["asia.a"]
    finally:
        run("dev", "down", "--json")


def test_no_flag_of_a_queue_or_a_message_sets_a_time_to_live(connection, client):
    kombu.Queue("work", NEWS, "#", auto_delete=True, durable=False)(connection).declare()
    connection.Producer(exchange=NEWS).publish("a", routing_key="a", delivery_mode="transient")
    options = client.address_info("celery.work").options
    assert (options["max_age"], options["expire_after"]) == (0, 0)
    assert [message.ttl for message in client.peek("celery.work")] == [None]


def test_a_closed_channel_returns_its_messages_in_order_and_counts_no_attempt(connection, client):
    work = kombu.Queue("work")
    work(connection).declare()
    client.update_address("celery.work", attempts_max=1)
    for body in "abc":
        connection.Producer().publish(body, routing_key="work")
    with connection.channel() as channel:
        assert [work(channel).get().payload for _ in range(2)] == ["a", "b"]
    assert payloads(connection, "work") == ["a", "b", "c"]


def test_a_rejected_message_goes_to_the_dead_letter_exchange(connection):
    kombu.Queue("failed", NEWS, "failed")(connection).declare()
    arguments = {"x-dead-letter-exchange": "news", "x-dead-letter-routing-key": "failed"}
    work = kombu.Queue("work", NEWS, "work", queue_arguments=arguments)(connection)
    work.declare()
    connection.Producer(exchange=NEWS).publish("a", routing_key="work")

    work.get().reject()

    message = kombu.Queue("failed")(connection).get()
    [death] = message.headers["x-death"]
    assert (message.payload, death["queue"], death["routing-keys"]) == ("a", "work", ["work"])
    assert work.get() is None


def test_what_rabbitmq_refuses_or_would_honour_is_refused(connection):
    kombu.Queue("work")(connection).declare()
    with pytest.raises(PreconditionFailed, match="durable"):
        kombu.Queue("work", durable=False)(connection).declare()
    with pytest.raises(AMQPNotImplementedError, match="x-max-length"):
        kombu.Queue("short", max_length=1)(connection).declare()
    with pytest.raises(NotFound, match="no exchange 'missing'"):
        connection.Producer().publish("a", exchange="missing", retry=True)


def test_a_task_for_a_missing_queue_is_kept_and_another_message_is_not(connection):
    connection.Producer().publish("reply", routing_key="work")
    connection.Producer().publish("task", routing_key="work", headers={"task": "a", "id": "1"})
    kombu.Queue("work")(connection).declare()
    assert payloads(connection, "work") == ["task"]


def bind_as_before(client, address, queue):
    """The addresses and groups that a worker of release 0.2 creates."""
    for name, group in [(address, queue), (f"celery.{queue}", "default")]:
        client.create_address(name, "none")
        client.create_group(name, group)


def test_no_task_misses_a_queue_that_only_an_old_worker_has_bound(connection, client, caplog):
    for queue in ["known", "foreign"]:
        bind_as_before(client, "celery.-fanout.news", queue)
    url = connection.hostname
    with celery.Celery(broker=url) as app, ThreadPoolExecutor() as threads:
        app.conf.task_queues = [kombu.Queue("known", NEWS, "eu.#")]
        sending = threads.submit(
            lambda: (app.set_current(), app.send_task("a", exchange=NEWS, routing_key="eu.a"))
        )
        until(lambda: "has bound celery.foreign" in caplog.text or sending.done())
        bind_elsewhere(url, "foreign", "*.a")
        sending.result()
    assert [len(payloads(connection, name)) for name in ["known", "foreign"]] == [1, 1]


def send_as_before(client, address, key, eta=None):
    """A task in the bytes and at the address of release 0.2."""
    head = {
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"task": "a", "id": key, "eta": eta and eta.isoformat()},
        "properties": {"delivery_info": {"exchange": "news", "routing_key": key}},
    }
    client.producer().send(address, f"{json.dumps(head)}\n{json.dumps(key)}", at=eta)


def test_the_upgrade_moves_each_task_once_and_drops_none(connection, client, swarmmq_cluster):
    def upgrade():
        words = [sys.executable, "-P", "-m", "swarmmq.celery.upgrade", swarmmq_cluster.url]
        return subprocess.run(words, capture_output=True, text=True)

    topic, direct = "celery.-fanout.news", "celery.-direct.-mails-mails-0123456789abcdef"
    for address, queue in [(topic, "eu"), (topic, "us"), (direct, "mails")]:
        bind_as_before(client, address, queue)
    for key in ["eu.a", "us.b", "eu.c"]:
        send_as_before(client, topic, key)
    send_as_before(client, topic, "eu.later", datetime.now(UTC) + timedelta(days=1))
    send_as_before(client, direct, "mails")
    kombu.Queue("eu", NEWS, "eu.#")(connection).declare()

    first = upgrade()
    kombu.Queue("us", NEWS, "us.#")(connection).declare()
    second = upgrade()

    assert first.returncode == 1 and "which messages are for celery.us" in first.stderr
    assert second.returncode == 0, second.stderr
    assert not {topic, direct} & set(client.addresses())
    found = [payloads(connection, name) for name in ["eu", "us", "mails"]]
    assert found == [["eu.a", "eu.c"], ["us.b"], ["mails"]]
    assert client.address_info("celery.eu").delayed == 1
