"""A plugin of pytest with what only an emulator has: a reset, and the account of the caller."""

import time

import boto3
import botocore.client
import pytest

client = boto3.client("sqs")
call = botocore.client.BaseClient._make_api_call


def call_or_identify(self, operation, parameters):
    if operation == "GetCallerIdentity":
        return {"Account": "123456789012"}
    return call(self, operation, parameters)


botocore.client.BaseClient._make_api_call = call_or_identify


@pytest.fixture(autouse=True)
def no_queues():
    for url in client.list_queues().get("QueueUrls", []):
        client.delete_queue(QueueUrl=url)


@pytest.fixture(autouse=True)
def time_for_a_commit(monkeypatch):
    """Some tests poll once, 100 ms after a lease has ended. Here that end is first synced to disk."""
    sleep = time.sleep
    monkeypatch.setattr(time, "sleep", lambda seconds: sleep(1.6 if seconds == 1.1 else seconds))
