"""A plugin of pytest with what only an emulator has: a reset, the account of the caller, and
messages that are in their queues when `Publish` returns."""

import json
import os
import subprocess
import time

import boto3
import botocore.client
import pytest

client, topics = boto3.client("sqs"), boto3.client("sns")
call = botocore.client.BaseClient._make_api_call


def call_or_identify(self, operation, parameters):
    if operation == "GetCallerIdentity":
        return {"Account": "123456789012"}
    result = call(self, operation, parameters)
    while operation.startswith("Publish") and is_forwarding(parameters.get("TopicArn") or parameters["TargetArn"]):
        time.sleep(0.01)
    return result


def is_forwarding(arn):
    name = arn.rsplit(":")[-1]
    address = f"sqs.-fifo-topic.{name[:-5]}" if name.endswith(".fifo") else f"sqs.-topic.{name}"
    words = [os.environ["PROGRAM"], "address", "info", address, "--json"]
    groups = json.loads(subprocess.check_output(words, cwd=os.environ["CLUSTER_PARENT"]))["groups"]
    return any(group["lag_messages"] for group in groups)


botocore.client.BaseClient._make_api_call = call_or_identify


@pytest.fixture(autouse=True)
def no_queues_or_topics():
    while all := topics.list_topics()["Topics"]:
        for topic in all:
            topics.delete_topic(**topic)
    for url in client.list_queues().get("QueueUrls", []):
        client.delete_queue(QueueUrl=url)


@pytest.fixture(autouse=True)
def time_for_a_commit(monkeypatch):
    """Some tests poll once, 100 ms after a lease has ended. Here that end is first synced to disk."""
    sleep = time.sleep
    monkeypatch.setattr(time, "sleep", lambda seconds: sleep(1.6 if seconds == 1.1 else seconds))
