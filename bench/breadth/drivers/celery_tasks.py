"""The driver for Celery, with the same settings on SwarmMQ and on RabbitMQ.

Tasks are acknowledged late and have no results. RabbitMQ has a quorum queue and confirms.
"""

import multiprocessing
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from celery import Celery, signals
from load import Load

from drivers import broker, check, done, given_load, ready

_FILLING_THREADS = 8


def _app(load: Load) -> Any:
    app = Celery("breadth", broker=broker())
    app.conf.update(
        task_default_queue=load.address,
        task_acks_late=True,
        task_ignore_result=True,
        broker_transport_options={"confirm_publish": True},
        worker_enable_remote_control=False,
        worker_redirect_stdouts=False,
    )
    if broker().startswith("amqp:"):
        app.conf.task_default_queue_type = "quorum"
    return app


def _waiting_tasks(app: Any, load: Load) -> int:
    """Also declares the queue."""
    with app.connection_for_write() as connection:
        queue = app.amqp.queues[load.address](connection.default_channel)
        queue.declare()
        return int(queue.queue_declare(passive=True).message_count)


def _run_worker(app: Any, load: Load, ran: Any, all_ran: Any) -> None:
    def stop_after_the_last_task() -> None:
        all_ran.wait()
        done(ran.value)
        os.kill(os.getpid(), signal.SIGTERM)

    def start_clock(**_: object) -> None:
        ready()
        threading.Thread(target=stop_after_the_last_task, daemon=True).start()

    # The worker sends this signal before its event loop takes the first task.
    signals.worker_ready.connect(start_clock, weak=False)
    options = {"without_gossip": True, "without_mingle": True, "without_heartbeat": True}
    app.Worker(pool="prefork", concurrency=load.slots, quiet=True, **options).start()


def main(load: Load) -> None:
    app, text = _app(load), load.body().decode()
    forking = multiprocessing.get_context("fork")
    ran, all_ran = forking.Value("q", 0), forking.Event()

    def count(_text: str) -> None:
        with ran.get_lock():
            ran.value += 1
            if ran.value == load.count:
                all_ran.set()

    task = app.task(name="count")(count)
    check("tasks at the start", _waiting_tasks(app, load), 0)
    if load.work == "send":
        # The first call connects.
        task.delay(text)
        ready()
        done(len([task.delay(text).id for _ in range(load.count)]))
        check("stored tasks", _waiting_tasks(app, load), load.count + 1)
    else:
        with ThreadPoolExecutor(_FILLING_THREADS) as pool:
            list(pool.map(lambda _: task.delay(text).id, range(load.count)))
        _run_worker(app, load, ran, all_ran)
        check("tasks that ran", ran.value, load.count)
        check("tasks that are left", _waiting_tasks(app, load), 0)
    with app.connection_for_write() as connection:
        connection.default_channel.queue_delete(load.address)


if __name__ == "__main__":
    main(given_load())
