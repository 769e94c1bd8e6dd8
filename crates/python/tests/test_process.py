"""Living in an interpreter: its lock, Ctrl-C, its exit, and `fork`."""

import pathlib
import pickle
import signal
import threading
from contextlib import suppress

import pytest
from conftest import Start, lag, line, take, until

from swarmmq import Client, testing


def test_other_threads_run_while_one_waits(client: Client) -> None:
    consumer = client.subscribe("a")
    sending = threading.Timer(0.05, client.producer().send, ["a", "from another thread"])
    sending.start()
    assert take(consumer).body == b"from another thread"
    sending.join()


WAITS = {
    "receive": """
        with swarmmq.connect() as client, client.subscribe("a") as consumer:
            held = consumer.receive()
            print("waiting")
            consumer.receive()
    """,
    "receive in asyncio": """
        async def main():
            async with await aio.connect() as client:
                consumer = await client.subscribe("a")
                held = await consumer.receive()
                print("waiting")
                await consumer.receive()
        asyncio.run(main())
    """,
    "worker": """
        def handle(job):
            print("waiting")
            time.sleep(600)
        swarmmq.connect().subscribe("a").run(handle)
    """,
    "worker in asyncio": """
        async def handle(job):
            print("waiting")
            await asyncio.sleep(600)
        async def main():
            await (await (await aio.connect()).subscribe("a")).run(handle)
        asyncio.run(main())
    """,
}
IMPORTS = """
        import asyncio, signal, time, swarmmq
        from swarmmq import aio
        # A shell starts its background jobs with this signal ignored.
        signal.signal(signal.SIGINT, signal.default_int_handler)
"""


@pytest.mark.parametrize("name", WAITS)
def test_ctrl_c_ends_a_wait_and_counts_no_failure(client: Client, start: Start, name: str) -> None:
    client.producer().send("a", "x")
    process = start(IMPORTS + WAITS[name])
    assert line(process) == "waiting"
    until(lambda: pathlib.Path(f"/proc/{process.pid}/stat").read_text().split()[2] == "S")
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=10)
    assert errors.endswith("KeyboardInterrupt\n") and process.returncode == -signal.SIGINT
    again = take(client.subscribe("a"))
    assert (again.attempt, again.redelivered) == (1, True)


@pytest.mark.parametrize("scope", ["global kept", "pass"], ids=["alive", "collected"])
def test_the_exit_sends_what_was_enqueued(client: Client, start: Start, scope: str) -> None:
    process = start(f"""
        import swarmmq
        def main():
            {scope}
            kept = swarmmq.connect().producer(in_flight=2000)
            for number in range(2000):
                kept.enqueue("a", bytes(1024))
        main()
    """)
    assert (process.communicate(), process.returncode) == (("", ""), 0)
    assert client.address_info("a").messages == 2_000


def test_the_exit_is_clean_while_daemon_threads_use_the_client(start: Start) -> None:
    program = """
        import contextlib, threading, swarmmq
        client, busy = swarmmq.connect(), threading.Event()
        def consume():
            for message in client.subscribe("a"):
                message.ack_later()
                busy.set()
        def produce():
            producer = client.producer()
            while True:
                with contextlib.suppress(swarmmq.Error):
                    producer.enqueue("a", "x")
        for work in (consume, produce):
            threading.Thread(target=work, daemon=True).start()
        busy.wait()
    """
    for _ in range(5):
        process = start(program)
        assert (process.communicate(), process.returncode) == (("", ""), 0)


def test_a_child_connects_anew_and_leaves_its_parents_objects_alone(
    client: Client, start: Start
) -> None:
    client.producer().send("a", "held by the parent")
    process = start("""
        import asyncio, os, sys, warnings, swarmmq
        from swarmmq import aio
        warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
        client = swarmmq.connect()
        producer, consumer = client.producer(), client.subscribe("a")
        held = consumer.receive()
        async def send():
            await (await aio.connect()).producer().send("b", "child")
        for _ in range(10):
            pending = [producer.enqueue("load", bytes(1024)) for _ in range(200)]
            if os.fork() == 0:
                for use in (client.addresses, producer.flush, held.ack, pending[0].result):
                    try:
                        use()
                        sys.exit("an inherited object was used")
                    except swarmmq.ForkError as error:
                        assert "connect()" in str(error)
                del client, producer, consumer, held, pending, use
                swarmmq.connect().producer().send("b", "child")
                asyncio.run(send())
                sys.exit(0)
            assert os.wait()[1] == 0
        producer.flush()
        held.ack()
    """)
    assert (process.communicate(), process.returncode) == (("", ""), 0)
    assert lag(client, "a") == 0
    assert [client.address_info(it).messages for it in ("b", "load")] == [20, 2_000]


@pytest.mark.parametrize("module", ["swarmmq", "swarmmq.aio"])
def test_a_signal_for_a_child_ends_the_child_and_stops_no_worker(start: Start, module: str) -> None:
    program = f"""
        import asyncio, multiprocessing, time, swarmmq.aio
        async def main():
            stop = {module}.stop_signal()
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])
            child.start()
            child.terminate()
            await asyncio.to_thread(child.join)
            print(child.exitcode, stop.is_set())
        asyncio.run(main())
    """
    assert line(start(program)) == "-15 False"


def test_receipts_and_messages_cross_to_other_processes(client: Client) -> None:
    receipt = client.producer().send("a", "x", key="k", headers={"h": "v"}, delay=0, ttl=60)
    assert pickle.loads(pickle.dumps(receipt)) == receipt
    received = take(client.subscribe("a"))
    copy = pickle.loads(pickle.dumps(received))
    fields = [name for name in dir(copy) if not name.startswith("_")]
    assert [getattr(copy, name) for name in fields] == [getattr(received, name) for name in fields]
    assert testing.message("x", attempt=2).redelivered


@pytest.mark.parametrize(
    "program",
    [
        "swarmmq.connect().subscribe('a').run(lambda _: (print('begun'), time.sleep(600)), "
        "stop=announced(swarmmq.stop_signal()), grace=600)",
        "asyncio.run(main())",
    ],
)
def test_a_second_signal_ends_a_worker_at_once(program: str, client: Client, start: Start) -> None:
    client.producer().send("a", "x")
    process = start(f"""
        import asyncio, threading, time, swarmmq
        from swarmmq import aio
        def announced(stop):
            threading.Thread(target=lambda: (stop.wait(), print("stopping")), daemon=True).start()
            return stop
        async def main():
            async with aio.connect():
                stop = aio.stop_signal()
                print("begun")
                await stop.wait()
                print("stopping")
                await asyncio.sleep(600)
        {program}
    """)
    for expected in ["begun", "stopping"]:
        assert line(process) == expected
        process.send_signal(signal.SIGINT)
    assert process.wait(30) == -signal.SIGINT


def test_a_handler_is_cancelled_under_gevent(client: Client, start: Start) -> None:
    client.producer().send("a", "x")
    process = start("""
        from gevent import monkey
        monkey.patch_all()
        import time, swarmmq
        def handle(job):
            try:
                time.sleep(600)
            except swarmmq.JobCancelled:
                print("cancelled")
                raise
        swarmmq.connect().subscribe("a").run(handle, job_timeout=0.2)
    """)
    assert line(process) == "cancelled"


def test_a_cluster_ends_with_its_process(start: Start) -> None:
    process = start("""
        import time, swarmmq.testing
        cluster = swarmmq.testing.Cluster()
        print(cluster.pid(1), cluster.environment["SWARMMQ_KEYRING"])
        time.sleep(600)
    """)
    pid, keyring = line(process).split()
    process.kill()
    until(lambda: not pathlib.Path(keyring).parent.exists())
    with suppress(FileNotFoundError):
        assert not pathlib.Path(f"/proc/{pid}/cmdline").read_bytes()
