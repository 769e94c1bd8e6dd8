"""The application that the workers of the tests run. A task reports to the address `log`."""

import json
import os
import pathlib
import time

from celery import Celery, group

import swarmmq

app = Celery("celery_tasks", broker="swarmmq://")
app.conf.result_backend = "rpc://"
app.conf.task_acks_late = True
app.conf.broker_connection_timeout = 0.5
app.conf.worker_prefetch_multiplier = 1
app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))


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


@app.task
def echo(value):
    return value


@app.task
def reporting(value):
    report(json.dumps(value))
    return value


@app.task
def fail(text):
    raise KeyError(text)


@app.task
def on_error(request, error, traceback):
    report(f"{type(error).__name__}: {error}")


@app.task
def text_of(length):
    return "x" * length


@app.task(bind=True, track_started=True)
def staged(self, path):
    """Each state lasts until the file of its name exists."""
    if self.request.retries:
        return "ended"
    pause(f"{path}/STARTED")
    self.update_state(state="PROGRESS", meta={"done": 1})
    pause(f"{path}/PROGRESS")
    raise self.retry(exc=KeyError("again"), countdown=0, queue="later")


@app.task(bind=True)
def retried(self, value):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return value


@app.task(bind=True)
def adding(self, value, count):
    for number in range(count):
        self.add_to_chord(echo.s(f"{value}{number}"))
    return value


@app.task(bind=True)
def replaced(self, values):
    return self.replace(group(echo.s(value) for value in values))
