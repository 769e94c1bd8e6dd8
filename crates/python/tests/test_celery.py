"""Celery with `swarmmq://` as its broker: real workers, and Flower."""

import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import kombu
import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from conftest import lag, take, until

HERE = pathlib.Path(__file__).parent
# Longer than Celery tries to connect, with the timeout of `celery_tasks.py`.
OUTAGE_SECONDS = 6
POOLS = ["prefork", "threads"]


@pytest.fixture
def app(swarmmq_cluster):
    with Celery(broker=swarmmq_cluster.url, backend="rpc://", set_as_current=False) as app:
        yield app


@pytest.fixture
def celery(swarmmq_cluster):
    """Starts a command of Celery. It is killed after the test, with its children."""
    started = []

    def start(*words):
        words = [sys.executable, "-m", "celery", "-A", "celery_tasks", *words]
        started.append(subprocess.Popen(words, cwd=HERE, start_new_session=True))
        return started[-1]

    yield start
    for process in started:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def worker(celery, app):
    def start(name="a", pool="prefork", concurrency=1, prefetch=1):
        slots = [f"-c{concurrency}", f"--prefetch-multiplier={prefetch}"]
        process = celery("worker", "-E", f"-n{name}@test", f"--pool={pool}", *slots)
        until(lambda: app.control.ping([f"{name}@test"], timeout=0.3))
        return process

    return start


@pytest.fixture
def reported(client):
    consumer = client.subscribe("log")

    def next_text():
        received = take(consumer)
        received.ack()
        return received.body.decode()

    return next_text


def send(app, name, *arguments, **options):
    return app.send_task(f"celery_tasks.{name}", arguments, **options)


@pytest.mark.parametrize("pool", [*POOLS, "eventlet", "gevent"])
def test_tasks_have_results_and_a_worker_can_be_inspected_and_stopped(app, worker, client, pool):
    process = worker(pool=pool, concurrency=2)
    results = [send(app, "add", number, 1) for number in range(50)]
    assert [result.get(30) for result in results] == list(range(1, 51))
    assert app.control.inspect(limit=1).stats()["a@test"]["total"] == {"celery_tasks.add": 50}
    app.control.shutdown()
    assert (process.wait(30), lag(client, "celery.celery")) == (0, 0)


def test_the_cluster_keeps_delays_and_priorities(app, worker, client, reported):
    send(app, "note", "later", countdown=3600)
    revoked = send(app, "note", "revoked", countdown=3600)
    for text, priority in [("usual", None), ("urgent", 9)]:
        send(app, "note", text, priority=priority)
    first = worker()
    assert [reported(), reported()] == ["urgent", "usual"]
    assert client.address_info("celery.celery").delayed == 2
    assert app.control.inspect(limit=1).scheduled() == {"a@test": []}

    # A worker that starts later learns of it from the first.
    assert app.control.revoke(revoked.id, reply=True, limit=1)
    worker("b")
    first.terminate()
    first.wait(30)
    assert app.control.inspect(limit=1).revoked() == {"b@test": [revoked.id]}
    began = time.monotonic()
    send(app, "note", "soon", countdown=1)
    assert reported() == "soon" and time.monotonic() - began > 0.9


def test_a_task_that_is_revoked_while_no_worker_runs_is_deleted_and_reported(app, worker, client):
    results = [send(app, "add", 1, 2), send(app, "add", 1, 2, countdown=3600)]
    # A program may send one id again, and so does each retry.
    send(app, "add", 1, 2, countdown=3600, task_id=results[1].id)
    kept = send(app, "add", 3, 4, task_id="same id")
    send(app, "add", 3, 4, task_id="same id")
    assert client.address_info("celery.celery").messages == 5

    app.control.revoke([result.id for result in results])

    assert client.address_info("celery.celery").delayed == 0
    worker()
    for result in results:
        with pytest.raises(TaskRevokedError):
            result.get(30)
    assert kept.get(30) == 7
    until(lambda: lag(client, "celery.celery") == 0)
    assert app.control.inspect(limit=1).stats()["a@test"]["total"] == {"celery_tasks.add": 2}
    # This worker has heard of no revocation, so the ids are free again.
    assert app.control.inspect(limit=1).revoked() == {"a@test": []}


def test_an_eta_without_a_zone_is_utc_wherever_the_caller_is(client, start):
    eta = (datetime.now(UTC) + timedelta(minutes=-1)).replace(tzinfo=None)
    caller = start(f"""
        import datetime, os, time, celery
        os.environ["TZ"] = "EST5"
        time.tzset()
        celery.Celery(broker="swarmmq://").send_task("late", eta={eta!r})
    """)
    assert caller.wait(60) == 0
    info = client.address_info("celery.celery")
    assert (info.messages, info.delayed) == (1, 0)


def test_a_polled_state_stays_however_often_it_is_put_back(app, worker, tmp_path):
    worker()
    result = send(app, "tracked", str(tmp_path / "end"))
    until(lambda: result.state == "STARTED")
    assert {result.state for _ in range(15)} == {"STARTED"}
    (tmp_path / "end").touch()
    assert result.get(30) == "ended"


def test_the_queues_of_a_killed_worker_and_a_caller_end_and_only_those(app, worker, client, start):
    def queues():
        return {name for name in client.addresses() if ".-exchange." not in name}

    process = worker()
    caller = start("""
        import celery
        app = celery.Celery(broker="swarmmq://", backend="rpc://")
        assert app.send_task("celery_tasks.add", [1, 2]).get(30) == 3
    """)
    assert caller.wait(60) == 0
    os.killpg(process.pid, signal.SIGKILL)
    app.control.enable_events()
    assert len(queues()) > 1
    until(lambda: queues() == {"celery.celery"}, seconds=60)


def test_a_worker_takes_over_the_name_of_a_killed_one(worker):
    os.killpg(worker().pid, signal.SIGKILL)
    assert worker().poll() is None


@pytest.mark.swarmmq(nodes=3)
@pytest.mark.parametrize("pool", POOLS)
def test_a_job_outlasts_its_lease_all_leaders_and_a_warm_shutdown(
    app, worker, client, reported, swarmmq_cluster, tmp_path, pool
):
    client.create_address("celery.celery", "none", lease=3)
    first = worker(pool=pool)
    send(app, "wait_for", str(tmp_path / "end"))
    assert reported() == "begun"
    worker("b", pool)
    first.terminate()
    for node in [1, 2, 3]:
        swarmmq_cluster.kill(node)
        send(app, "note", str(node))
        assert reported() == str(node)
        swarmmq_cluster.start(node)
    until(lambda: client.address_info("celery.celery").groups["default"].lag_seconds > 10)
    (tmp_path / "end").touch()
    assert (reported(), first.wait(30)) == ("ended", 0)
    assert lag(client, "celery.celery") == lag(client, "log") == 0


@pytest.mark.parametrize("pool", POOLS)
def test_the_job_of_a_killed_worker_starts_elsewhere(app, worker, reported, tmp_path, pool):
    first = worker(pool=pool)
    send(app, "wait_for", str(tmp_path / "end"))
    assert reported() == "begun"
    worker("b", pool)
    first.kill()
    killed = time.monotonic()
    assert reported() == "begun" and time.monotonic() - killed < 5


@pytest.mark.parametrize("pool", POOLS)
def test_only_the_tasks_that_a_killed_worker_has_begun_count_a_failure(
    app, worker, reported, client, tmp_path, pool
):
    first = worker(pool=pool, concurrency=2, prefetch=3)
    for _ in range(6):
        send(app, "wait_for", str(tmp_path / "end"))
    assert [reported(), reported()] == ["begun"] * 2
    until(lambda: len(app.control.inspect(timeout=0.3).reserved()["a@test"]) == 4)
    os.killpg(first.pid, signal.SIGKILL)
    consumer = client.subscribe("celery.celery")
    again = [take(consumer) for _ in range(6)]
    assert sorted(message.attempt for message in again) == [1, 1, 1, 1, 2, 2]


def test_a_chain_continues_after_an_outage(app, worker, reported, swarmmq_cluster, tmp_path):
    worker()
    steps = [("pause", str(tmp_path / "end")), ("note", "second")]
    first, second = (app.signature(f"celery_tasks.{it}", [to], immutable=True) for it, to in steps)
    (first | second)()
    until((tmp_path / "end.begun").exists)
    swarmmq_cluster.kill(1)
    (tmp_path / "end").touch()
    time.sleep(OUTAGE_SECONDS)
    swarmmq_cluster.start(1)
    assert reported() == "second"


def test_what_no_worker_can_run_becomes_a_dead_letter(app, worker, client):
    worker()
    client.producer().send("celery.celery", b"\xff")
    send(app, "unknown")
    until(lambda: client.address_info("celery.celery").groups["default"].dead_lettered == 2)
    assert send(app, "add", 1, 2).get(30) == 3


def test_flower_sees_workers_and_tasks(app, worker, celery, monkeypatch):
    def get(path):
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}") as page:
            return json.load(page)
        return {}

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    worker()
    celery("flower", f"--port={port}", "--address=127.0.0.1")
    until(lambda: get("api/workers?status=1").get("a@test"))
    id = send(app, "add", 1, 2).id
    until(lambda: get(f"api/task/info/{id}").get("result") == "3")
    assert "celery_tasks.add" in get("api/workers?refresh=1")["a@test"]["registered"]


def test_the_program_of_the_guide_runs(swarmmq_cluster, tmp_path):
    page = (HERE.parents[2] / "docs/guides/celery.md").read_text()
    program, script = re.findall(r"<!-- python-tests -->\n```\w+\n(.*?)```", page, re.S)
    (tmp_path / "tasks.py").write_text(program)
    path = f"{pathlib.Path(sys.executable).parent}:{os.environ['PATH']}"
    words = ["bash", "-ec", script]
    printed = subprocess.check_output(words, cwd=tmp_path, env=os.environ | {"PATH": path})
    assert b"two apples" in printed and b"pong" in printed


@pytest.mark.timeout(600)
def test_the_tests_of_kombu_pass(tmp_path):
    # Only its source package has them.
    download = f"-m pip download -q --no-deps --no-binary kombu kombu=={kombu.__version__}"
    subprocess.run([sys.executable, *download.split()], cwd=tmp_path, check=True)
    subprocess.run("tar xf *.gz --strip-components 1 --wildcards '*/t/*'", shell=True, cwd=tmp_path)
    options = f"-m pytest -q -p no:cacheprovider -c {os.devnull} --noconftest --tb=line"
    words = [sys.executable, *options.split(), HERE / "kombu_suite.py"]
    printed = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True).stdout
    # They expect that one call of `drain_events` waits for three messages.
    listed = {"TestPriority::test_publish_consume", "TestPriority::test_publish_requeue_consume"}
    failed = set(re.findall(r"^(?:FAILED|ERROR) \S*?::(\S+)", printed, re.M))
    assert failed <= listed and " passed" in printed, printed
