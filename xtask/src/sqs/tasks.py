"""The Celery application of the page. Only the environment says where SQS is."""

import os
import pathlib

from celery import Celery

app = Celery("tasks", broker=os.environ["BROKER"])


@app.task
def touch(path):
    pathlib.Path(path).touch()
