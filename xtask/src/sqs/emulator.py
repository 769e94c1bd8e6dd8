"""A plugin of pytest with what only an emulator has: a reset, and the account of the caller."""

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
