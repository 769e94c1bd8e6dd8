"""The result backend `swarmmq://` and the scheduler `swarmmq`, with real workers."""

import json
import os
import pickle
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest
import test_celery
from celery import Celery, chord, group, uuid
from celery.app.task import Context
from celery.exceptions import (
    BackendStoreError,
    ChordError,
    ImproperlyConfigured,
    TaskRevokedError,
    TimeoutError,
)
from celery.schedules import crontab, schedule
from conftest import take, until
from kombu.exceptions import OperationalError
from test_celery import send

from swarmmq.celery import _cluster, _messages
from swarmmq.celery._chords import Chord
from swarmmq.celery._store import Store
from swarmmq.celery.scheduler import Scheduler

celery, reported, worker = test_celery.celery, test_celery.reported, test_celery.worker

RESULTS = "celery.-state.results"


def new_app(url, **settings):
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(settings)
    return app


@pytest.fixture(autouse=True)
def closed_clients(swarmmq_cluster):
    """A process keeps its clients, which would try to reach a cluster that has ended."""
    yield
    while _cluster._clusters:
        _cluster._clusters.popitem()[1].client.close()


@pytest.fixture
def app(swarmmq_cluster, monkeypatch):
    settings = {"result_backend": "swarmmq://", "result_extended": True}
    monkeypatch.setenv("TEST_SETTINGS", json.dumps(settings))
    with new_app(swarmmq_cluster.url) as app:
        yield app


@pytest.fixture
def task(app):
    return lambda name, *arguments: app.signature(f"celery_tasks.{name}", arguments)


def queued(client):
    """The arguments of the tasks that wait."""
    if "celery.celery" not in client.addresses():
        return []
    tasks = [_messages.decode(message.body) for message in client.peek("celery.celery", 1000)]
    return [json.loads(raw["body"])[0] for raw in tasks]


def counted(monkeypatch, kind, method):
    """The list gets an item for each call."""
    calls, original = [], getattr(kind, method)
    monkeypatch.setattr(kind, method, lambda *them: calls.append(1) or original(*them))
    return calls


# States


def test_any_process_reads_each_state_any_number_of_times(app, worker, client, start, tmp_path):
    result = send(app, "staged", str(tmp_path))
    assert result.state == "PENDING"
    worker()
    for state in ["STARTED", "PROGRESS"]:
        until(lambda state=state: result.state == state)
        assert {app.AsyncResult(result.id).state for _ in range(15)} == {state}
        meta = result.info
        (tmp_path / state).touch()
    assert meta == {"done": 1}
    until(lambda: result.state == "RETRY")
    assert isinstance(result.info, KeyError)
    app.control.add_consumer("later")
    assert result.get(30) == "ended"
    assert (result.name, result.worker, result.retries) == ("celery_tasks.staged", "a@test", 1)
    other = start(f"""
        import celery
        print(celery.Celery(backend="swarmmq://").AsyncResult({result.id!r}).get(0))
    """)
    assert other.communicate(timeout=60) == ("ended\n", "")
    assert client.address_info(RESULTS).messages == 1
    assert client.status().problems == []


def test_failures_revocations_and_results_that_are_too_large_are_raised(app, worker):
    revoked = send(app, "add", 1, 2)
    revoked.revoke()
    worker()
    failed = send(app, "fail", "no such order")
    with pytest.raises(KeyError, match="no such order"):
        failed.get(30)
    assert isinstance(app.AsyncResult(failed.id).get(30, propagate=False), KeyError)
    assert (failed.state, "raise KeyError(text)" in failed.traceback) == ("FAILURE", True)
    with pytest.raises(TaskRevokedError):
        revoked.get(30)
    assert len(send(app, "text_of", 2 << 20).get(30)) == 2 << 20
    with pytest.raises(BackendStoreError, match="at most 16,777,216"):
        send(app, "text_of", 16 << 20).get(30)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_a_chord_gets_its_results_in_order_in_each_pool(task, worker, reported, client, pool):
    worker(pool=pool, concurrency=3)
    header = [task("retried" if number % 7 == 0 else "echo", number) for number in range(30)]
    assert chord(header, task("reporting"))().get(60) == list(range(30))
    until(lambda: client.address_info("celery.celery").messages == 0)
    assert client.address_info("log").messages == 1
    assert json.loads(reported()) == list(range(30))


def test_get_is_woken_by_each_state_and_keeps_its_timeout(app):
    result, seen, intervals = app.AsyncResult("a" * 1000), [], []
    app.backend.store_result(result.id, {"done": 0}, "PROGRESS")
    with pytest.raises(TimeoutError):
        result.get(0.3, interval=0.05, on_interval=lambda: intervals.append(1))
    assert intervals

    def on_message(meta):
        seen.append(meta["result"])
        later = ({"done": 1}, "PROGRESS") if len(seen) == 1 else ("ended", "SUCCESS")
        if len(seen) < 3:
            threading.Timer(0.1, app.backend.store_result, [result.id, *later]).start()

    began = time.monotonic()
    assert result.get(30, interval=60, on_message=on_message) == "ended"
    assert seen == [{"done": 0}, {"done": 1}, "ended"]
    # Without a wake-up, the leader responds after 2 s for each.
    assert time.monotonic() - began < 2


def test_a_failure_behind_many_pending_tasks_ends_the_wait_for_a_group(app):
    results = app.GroupResult("id", [app.AsyncResult(str(number)) for number in range(600)])
    with pytest.raises(KeyError):
        results.get(30, on_interval=lambda: app.backend.mark_as_failure("599", KeyError()))


def test_a_success_stays_until_it_is_forgotten(app):
    app.AsyncResult("id").forget()
    app.backend.mark_as_done("id", 1)
    app.backend.mark_as_started("id")
    assert app.AsyncResult("id").get(0) == 1
    app.AsyncResult("id").forget()
    assert app.AsyncResult("id").state == "PENDING"
    app.backend.mark_as_done("id", 2)
    assert pickle.loads(pickle.dumps(app.backend)).get_result("id") == 2


def test_results_expire_without_a_cleanup_task(swarmmq_cluster, client):
    short = new_app(swarmmq_cluster.url, result_expires=timedelta(seconds=1))
    lasting = new_app(swarmmq_cluster.url, result_expires=None, result_failure_expires=1)
    short.backend.mark_as_done("short", 1)
    until(lambda: client.address_info(RESULTS).messages == 0)
    lasting.backend.mark_as_done("lasting", 2)
    lasting.backend.mark_as_failure("failed", KeyError())
    until(lambda: lasting.AsyncResult("failed").state == "PENDING")
    assert (short.AsyncResult("short").state, short.AsyncResult("lasting").get(0)) == ("PENDING", 2)
    assert [message.ttl for message in client.peek(RESULTS)][0] is None
    assert not Scheduler(short).schedule


def test_the_prefix_of_the_broker_keeps_applications_apart(app, swarmmq_cluster, client):
    settings = {"broker_transport_options": {"prefix": "shop"}, "result_compression": "gzip"}
    shop = new_app(swarmmq_cluster.url, **settings)
    shop.backend.mark_as_done("id", "x" * 100_000)
    assert (len(shop.AsyncResult("id").get(0)), app.AsyncResult("id").state) == (100_000, "PENDING")
    assert len(client.peek("shop.-state.results")[0].body) < 1000


def test_the_rules_of_the_guide_suffice(swarmmq_cluster, tmp_path):
    def app_of(name, *rules):
        allowed = [word for rule in rules for word in ["--allow", rule]]
        swarmmq_cluster.command("access", "add", name, *allowed, "--out", str(tmp_path / name))
        servers = swarmmq_cluster.environment["SWARMMQ_SERVERS"]
        return new_app(f"swarmmq://{servers}?keyring={quote(str(tmp_path / name))}")

    first, second = (app_of(name, "use:celery", "admin:celery") for name in ["first", "second"])
    reader = app_of("reader", "consume:celery.-state.results")
    first.backend.mark_as_started("id")
    second.backend.mark_as_done("id", 3)
    assert reader.AsyncResult("id").get(30) == 3
    first.AsyncResult("id").forget()
    assert second.AsyncResult("id").state == "PENDING"


@pytest.mark.swarmmq(nodes=3)
def test_a_wait_outlasts_all_leaders(app, swarmmq_cluster):
    app.backend.mark_as_started("id")
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(app.AsyncResult("id").get, 90)
        for node in [1, 2, 3]:
            swarmmq_cluster.kill(node)
            app.backend.store_result("id", node, "PROGRESS")
            swarmmq_cluster.start(node)
        app.backend.mark_as_done("id", "ended")
        assert waiting.result() == "ended"


# Workflows


def test_chains_groups_and_nested_chords(app, task, worker):
    worker(concurrency=2)
    assert (task("add", 1, 2) | task("add", 3)).delay().get(30) == 6
    results = group(task("echo", number) for number in range(5)).delay()
    results.save()
    assert app.GroupResult.restore(results.id, app=app).get(30) == list(range(5))
    results.delete()
    assert app.GroupResult.restore(results.id, app=app) is None

    header = [
        task("echo", 1) | group(task("add", 10), task("add", 20)),
        chord([task("echo", 2), task("echo", 3)], task("echo")),
        task("replaced", [4, 5]),
        task("echo", 6) | task("add", 1),
    ]
    assert chord(header, task("echo"))().get(30) == [[11, 21], [2, 3], [4, 5], 7]
    generated = (task("echo", number) for number in range(3))
    bodies = group(task("echo"), task("echo"))
    assert chord(generated, bodies)().get(30) == [[0, 1, 2]] * 2
    grown = chord([task("adding", "a", 5), task("echo", "b")], task("echo"))
    assert grown().get(30) == ["a", "a0", "a1", "a2", "a3", "a4", "b"]


def test_a_failed_header_fails_the_body_and_calls_its_errback_once(
    app, task, worker, reported, client
):
    worker(concurrency=2)
    body = task("reporting").on_error(task("on_error"))
    result = chord([task("fail", "first"), task("echo", 1), task("fail", "second")], body)()
    with pytest.raises(KeyError):
        result.get(30, interval=60)
    with pytest.raises(ChordError, match=r"Dependency .* raised KeyError\('first'\)"):
        app.AsyncResult(result.id).get(30)
    assert reported().startswith("ChordError: Dependency")
    until(lambda: client.address_info("celery.celery").messages == 0)
    assert client.address_info("log").messages == 0


def begun_chord(app, size):
    """Returns its body, and a function that ends a task of its header as a worker does."""
    group_id, task_ids = uuid(), [uuid() for _ in range(size)]
    body = app.signature("body")
    result = body.freeze()
    app.backend.apply_chord((group_id, [app.AsyncResult(it) for it in task_ids]), body)

    def end(index):
        request = Context(id=task_ids[index], group=group_id, group_index=index, chord=body)
        app.backend.on_chord_part_return(request, "SUCCESS", index)

    return result, end


def test_tasks_that_run_twice_count_once_and_send_one_body(app, client):
    _, end = begun_chord(app, 20)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(end, [index for index in range(20) if index != 7] * 2))
        assert queued(client) == []
        list(threads.map(end, [7] * 8 + list(range(20))))
    assert queued(client) == [[list(range(20))]]


@pytest.mark.parametrize("step", ["collect", "close"])
def test_a_worker_that_dies_at_the_end_of_a_header_loses_and_doubles_no_body(
    app, client, monkeypatch, step
):
    def die(_):
        raise SystemExit

    _, end = begun_chord(app, 2)
    end(0)
    with monkeypatch.context() as patched, pytest.raises(SystemExit):
        patched.setattr(Chord, step, die)
        end(1)
    if step == "close":
        assert queued(client) == [[[0, 1]]]
        take(client.subscribe("celery.celery")).ack()
    end(1)
    assert queued(client) == ([] if step == "close" else [[[0, 1]]])


@pytest.mark.parametrize("order", [list, reversed])
def test_a_chord_takes_a_few_reads_for_each_task(app, client, monkeypatch, order):
    monkeypatch.setattr("swarmmq.celery._chords._PAGE_MEMBERS", 16)
    _, end = begun_chord(app, 50)
    reads = counted(monkeypatch, Store, "_handle")
    for index in order(range(50)):
        end(index)
    assert queued(client) == [[list(range(50))]]
    assert len(reads) < 7 * 50


def test_a_chord_that_has_expired_fails_its_body(swarmmq_cluster, client):
    body, end = begun_chord(new_app(swarmmq_cluster.url, result_chord_expires=1), 2)
    until(lambda: client.address_info("celery.-state.chords").messages == 0)
    end(0)
    with pytest.raises(ChordError, match="result_chord_expires"):
        body.get(0)


def test_a_header_with_one_id_twice_is_refused(task, client):
    header = [task("echo", number).set(task_id="same") for number in range(2)]
    with pytest.raises(ValueError, match="a task id twice"):
        chord(header, task("echo"))()
    assert queued(client) == []


# Beat


class Clock:
    def __init__(self):
        self.now = datetime(2030, 1, 1, 12, 0, 20, tzinfo=UTC)

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def scheduler(swarmmq_cluster, clock):
    """Starts one with an entry for each 90 s and one for each minute. Its clock can be behind."""

    def start(behind=0):
        def now():
            return clock() - timedelta(seconds=behind)

        schedules = {"interval": schedule(90, nowfun=now), "cron": crontab(nowfun=now)}
        entries = {it: {"task": it, "args": [it], "schedule": schedules[it]} for it in schedules}
        return Scheduler(new_app(swarmmq_cluster.url, beat_schedule=entries))

    return start


def ticks(client):
    return [queued(client).count([name]) for name in ["interval", "cron"]]


def test_schedulers_with_other_starts_and_clocks_send_each_tick_once(scheduler, clock, client):
    running = [scheduler()]
    assert running[0].tick() == pytest.approx(40, abs=5)
    with ThreadPoolExecutor(3) as threads:
        for step in range(1, 38):
            clock.now += timedelta(seconds=10)
            if step in (4, 11):
                running.append(scheduler(behind=step - 4))
            list(threads.map(Scheduler.tick, running))
            assert ticks(client) == [step // 9, (step + 2) // 6]


def test_a_restart_across_a_tick_neither_loses_nor_doubles_it(
    scheduler, clock, client, monkeypatch
):
    def die(*_):
        raise SystemExit

    scheduler().tick()
    clock.now += timedelta(seconds=95)
    with monkeypatch.context() as patched, pytest.raises(SystemExit):
        patched.setattr(Store, "set", die)
        scheduler().tick()
    assert sum(ticks(client)) == 1
    for _ in range(2):
        scheduler().tick()
        assert ticks(client) == [1, 1]
    # As in Celery, one run makes up for all that were missed.
    clock.now += timedelta(hours=1)
    for _ in range(2):
        scheduler().tick()
        assert ticks(client) == [2, 2]


def test_a_tick_that_cannot_be_sent_stays_due(scheduler, clock, client, monkeypatch, caplog):
    def refuse(*_, **__):
        raise OperationalError("no majority")

    running = scheduler()
    running.tick()
    clock.now += timedelta(seconds=95)
    with monkeypatch.context() as patched:
        patched.setattr("swarmmq.celery.scheduler._RETRY_SECONDS", 0)
        patched.setattr(running, "send_task", refuse)
        running.tick()
    assert ticks(client) == [0, 0] and "no majority" in caplog.text
    running.tick()
    assert ticks(client) == [1, 1]


def test_the_scheduler_refuses_another_broker():
    with pytest.raises(ImproperlyConfigured, match="needs a broker"):
        Scheduler(Celery(broker="memory://", set_as_current=False))


def test_two_beat_processes_send_each_tick_once_and_either_can_die(celery, client, monkeypatch):
    entries = {"often": {"task": "celery_tasks.echo", "args": [1], "schedule": 0.5}}
    settings = {"beat_scheduler": "swarmmq", "beat_schedule": entries}
    monkeypatch.setenv("TEST_SETTINGS", json.dumps(settings))
    first = celery("beat")
    until(lambda: queued(client), 60)
    began = time.monotonic()
    second = celery("beat")
    until(lambda: len(queued(client)) >= 12, 60)
    os.killpg(first.pid, signal.SIGKILL)
    count = len(queued(client))
    until(lambda: len(queued(client)) >= count + 2, 60)
    assert len(queued(client)) <= (time.monotonic() - began) / 0.5 + 3
    second.terminate()
    assert second.wait(30) == 0
