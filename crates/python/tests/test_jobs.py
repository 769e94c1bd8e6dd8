"""Typed jobs on real nodes, and the command `swarmmq-worker`."""

import asyncio
import multiprocessing
import pathlib
import textwrap
import threading
import time

import pytest
from conftest import StartWorker, lag, line, until

import swarmmq
from swarmmq import AsyncJob, Client, Job, Jobs
from swarmmq.testing import Cluster

APP = """
    import os, pathlib, signal, time
    import swarmmq

    jobs = swarmmq.Jobs()

    def pay() -> str:
        with open("payments", "a") as file:
            print(os.getpid(), file=file)
        return f"paid by {os.getpid()}"

    @jobs.job("charge")
    def charge(job: swarmmq.Job) -> str:
        payment = job.step("pay", pay)
        job.message.send("invoices", payment)
        print("charged", flush=True)
        while not pathlib.Path("finish").exists():
            time.sleep(0.01)
        return payment
"""


@pytest.fixture
def jobs(swarmmq_cluster: Cluster) -> Jobs:
    return Jobs()


@pytest.fixture
def app(tmp_path: pathlib.Path) -> pathlib.Path:
    (tmp_path / "app.py").write_text(textwrap.dedent(APP))
    return tmp_path


def test_blocking_and_async_functions_form_a_pipeline(jobs: Jobs, client: Client) -> None:
    @jobs.job("first", backoff="10ms")
    def first(job: Job, number: int) -> None:
        job.then(second, number + job.attempt)
        if job.attempt == 1:
            raise ValueError(number)

    @jobs.job("second")
    async def second(job: AsyncJob, number: int) -> None:
        await job.then(third.options(dedup_key="end"), number * 10)

    @jobs.job("third")
    def third(number: int) -> list[int]:
        return [number]

    sent = first.send(1)
    with pytest.raises(swarmmq.NoSuchJobError):
        third.find(dedup_key="end")
    with jobs.worker(only=["first"]):
        assert [it.reason for it in sent.wait(30).attempts] == ["the handler raised ValueError"]
    assert [client.address_info(it).order for it in ("first", "second")] == ["none", "none"]
    with jobs.worker():
        assert third.find(dedup_key="end", timeout=30).result(30) == [30]
    assert client.address_jobs("second").records == 1


def test_an_existing_address_keeps_its_order_unless_the_job_names_one(
    jobs: Jobs, client: Client
) -> None:
    def nothing() -> None: ...

    client.create_address("any", "total")
    client.create_address("keyed", "total")
    jobs.job("any")(nothing).send()
    with pytest.raises(swarmmq.FailedError) as raised:
        jobs.job("keyed", order="key")(nothing).send()
    assert raised.value.code == "order_conflict"
    with pytest.raises(swarmmq.FailedError, match="order"), jobs.worker():
        pytest.fail("the worker has started")


def test_a_failing_job_holds_up_no_other(jobs: Jobs) -> None:
    @jobs.job("invert", backoff="1m")
    def invert(number: int) -> float:
        return 1 / number

    failing, other = invert.send(0), invert.send(4)
    with jobs.worker(concurrency=1):
        assert other.result(30) == 0.25
        until(lambda: failing.record().state == "retrying")


def test_undecodable_arguments_are_dead_at_once_and_are_not_quoted(
    jobs: Jobs, client: Client
) -> None:
    @jobs.job("add")
    def add(numbers: dict[str, int]) -> None: ...

    reasons = {
        b"secret\xff": "the body is not JSON",
        b'["secret"]': "the body is list, not an object",
        b"": "the body lacks numbers",
        b'{"numbers":{},"secret":1}': "the body has an unknown name",
        b'{"numbers":{"secret":"secret"}}': "numbers[] is str, not int",
        b"[" * 100_000: "the body is nested too deeply",
    }
    with jobs.worker():
        for body, reason in reasons.items():
            record = add.find(client.producer().send("add", body, keep=60).id).wait(30)
            assert record.state == "dead"
            assert [it.reason for it in record.attempts] == [f"invalid arguments for add: {reason}"]


def test_progress_can_be_watched_and_a_running_job_cancelled(jobs: Jobs) -> None:
    stopped = threading.Event()

    @jobs.job("endless")
    def endless(job: Job) -> None:
        try:
            job.progress({"percent": 40})
            while True:
                time.sleep(0.01)
        finally:
            stopped.set()

    sent = endless.send()
    with jobs.worker():
        for record in sent.watch():
            if record.state == "running" and record.progress == {"percent": 40}:
                assert sent.cancel() == "done"
        assert record.state == "cancelled"
        assert stopped.wait(30)
    with pytest.raises(swarmmq.JobFailedError, match="cancelled"):
        sent.result()


def test_a_batch_with_a_dead_job_calls_only_its_failure_callback(jobs: Jobs) -> None:
    @jobs.job("part", attempts=1)
    async def part(job: AsyncJob, number: int) -> None:
        if number == 0:
            raise ValueError
        await job.add_to_batch(part, number - 1)

    @jobs.job("end")
    def end(job: Job, outcome: str) -> tuple[str, str | None]:
        return outcome, job.batch

    async def main() -> None:
        named = end.options(dedup_key="end")
        batch = await jobs.send_batch_async(
            [part.bind(2)], on_success=named.bind("good"), on_failure=named.bind("bad")
        )
        stop = asyncio.Event()
        worker = asyncio.create_task(jobs.run_async(stop))
        callback = await end.find_async(dedup_key="end", timeout=30)
        assert await callback.result(30) == ("bad", batch)
        info = await (await jobs.client_async()).batch_info(batch)
        assert (info.state, info.failed) == ("failed", 1)
        stop.set()
        await worker

    asyncio.run(main())


def test_a_schedule_ticks_after_its_worker_has_stopped(jobs: Jobs, client: Client) -> None:
    @jobs.job("report")
    def report(job: Job, kind: str) -> str:
        assert job.tick
        return f"{kind} at {job.tick.microsecond}"

    jobs.schedule("* * * * * *", report.bind("sales"))
    with jobs.worker():
        pass
    until(lambda: lag(client, "report"))
    tick = report.find(client.peek("report")[-1].id)
    with jobs.worker():
        assert tick.result(30) == "sales at 0"


def test_a_sender_needs_only_publish_and_a_follow_up_needs_its_rule(
    swarmmq_cluster: Cluster, client: Client, tmp_path: pathlib.Path
) -> None:
    def as_principal(name: str, rule: str) -> Jobs:
        keyring = tmp_path / name
        swarmmq_cluster.command("access", "add", name, "--allow", rule, "--out", str(keyring))
        return Jobs(f"{swarmmq_cluster.url.partition('?')[0]}?keyring={keyring}")

    def audit() -> None: ...

    def charge(job: Job) -> str:
        with pytest.raises(swarmmq.FailedError) as raised:
            job.then(elsewhere)
        return raised.value.code

    client.create_address("shop.charge", "none")
    client.create_group("shop.charge", "default")
    till, billing = (
        as_principal("till", "publish:shop"),
        as_principal("billing", "use:shop@default"),
    )
    elsewhere = Jobs().job("audit")(audit)
    billing.job("shop.charge")(charge)
    sent = till.job("shop.charge")(charge).send()
    with billing.worker():
        assert sent.result(30) == "not_allowed"


def test_a_result_that_is_too_large_is_not_retried(jobs: Jobs) -> None:
    @jobs.job("large")
    def large() -> str:
        return "x" * (1 << 20)

    with jobs.worker():
        record = large.send().wait(30)
    [attempt] = record.attempts
    assert attempt.reason.startswith("the result of large is too large")
    assert "at most 1 MiB" in attempt.reason


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_jobs_connect_again_after_a_fork_and_after_a_close(jobs: Jobs, client: Client) -> None:
    @jobs.job("note")
    def note() -> None: ...

    note.send()
    child = multiprocessing.get_context("fork").Process(target=note.send)
    child.start()
    child.join()
    jobs.client().close()
    note.send()
    assert (child.exitcode, client.address_info("note").messages) == (0, 3)


def test_the_step_of_a_killed_worker_does_not_run_again(
    client: Client, start_worker: StartWorker, app: pathlib.Path
) -> None:
    client.create_address("charge", "none", lease=2)
    sent = client.job(client.producer().send("charge", "", keep=60))
    first = start_worker("app:jobs")
    assert line(first) == "charged"
    first.kill()
    (app / "finish").touch()
    start_worker("app:jobs")

    assert sent.result(60) == b'"paid by %d"' % first.pid
    assert (app / "payments").read_text() == f"{first.pid}\n"
    until(lambda: client.peek("invoices"))
    assert [it.body for it in client.peek("invoices")] == [b"paid by %d" % first.pid]


def test_sigterm_lets_the_running_job_finish_and_starts_no_other(
    client: Client, start_worker: StartWorker, app: pathlib.Path
) -> None:
    worker = start_worker("app:jobs", "--concurrency", "1", "--grace", "1m")
    running = client.job(client.producer().send("charge", "", keep=60))
    assert line(worker) == "charged"
    waiting = client.job(client.producer().send("charge", "", keep=60))
    worker.terminate()
    assert worker.stderr and any("stopping" in text for text in worker.stderr)
    (app / "finish").touch()
    assert worker.wait() == 0
    assert [it and it.state for it in (running.record(), waiting.record())] == [
        "succeeded",
        "waiting",
    ]


def test_the_command_names_what_is_wrong(start_worker: StartWorker, app: pathlib.Path) -> None:
    (app / "broken.py").write_text("import absent_library")
    mistakes = {
        "app": (2, "expected MODULE:NAME"),
        "ap:jobs": (2, "there is no module ap in"),
        "app.py:jobs": (2, "leave out .py"),
        "app:pay": (2, "app has no swarmmq.Jobs called pay; try app:jobs"),
        "app:jobs --concurrency 0": (2, "a number from 1 on"),
        "app:jobs --grace 5": (2, "a duration is like"),
        "app:jobs --only chrage": (2, "no job has the address chrage; there are: charge"),
        "broken:jobs": (1, "No module named 'absent_library'"),
    }
    for words, (code, text) in mistakes.items():
        worker = start_worker(*words.split())
        assert text in worker.communicate()[1]
        assert worker.returncode == code
