"""The application that `test_celery.py` runs. A task reports by a message to the address `log`."""

import pathlib
import time

from celery import Celery

import swarmmq

app = Celery("celery_tasks", broker="swarmmq://", backend="rpc://")
app.conf.task_acks_late = True
app.conf.broker_connection_timeout = 0.5
app.conf.worker_prefetch_multiplier = 1


def report(text):
    with swarmmq.connect() as client:
        client.producer().send("log", text)


@app.task
def add(a, b):
    return a + b


@app.task(ignore_result=True)
def note(text):
    report(text)


@app.task(ignore_result=True)
def pause(path):
    pathlib.Path(f"{path}.begun").touch()
    while not pathlib.Path(path).exists():
        time.sleep(0.05)


@app.task(ignore_result=True)
def wait_for(path):
    report("begun")
    pause(path)
    report("ended")


@app.task(track_started=True)
def tracked(path):
    pause(path)
    return "ended"
