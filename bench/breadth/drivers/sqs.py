"""The driver for SQS and SNS, with boto3 in `slots` threads.

`send` and `worker` handle one message in a request, `enqueue` and `receive` ten. boto3 limits the
rate, so the figure that matters is the CPU time of the nodes and the front end.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import boto3  # type: ignore[import-not-found, import-untyped, unused-ignore]
from botocore.config import Config  # type: ignore[import-not-found, import-untyped, unused-ignore]
from load import Load

from drivers import broker, check, done, given_load, ready

_BATCH_MESSAGES = 10
_COUNTS = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]


def _client(service: str, load: Load) -> Any:
    return boto3.client(
        service,
        endpoint_url=broker(),
        region_name="us-east-1",
        aws_access_key_id="any",
        aws_secret_access_key="any",
        config=Config(max_pool_connections=load.slots, defaults_mode="legacy"),
    )


def _in_threads(load: Load, step: int, call: Callable[[int], int]) -> int:
    """Divides `count` into parts of `step` messages, and sums what `call` returns for them."""
    sizes = [min(step, load.count - first) for first in range(0, load.count, step)]
    with ThreadPoolExecutor(load.slots) as pool:
        return sum(pool.map(call, sizes))


class Queue:
    def __init__(self, client: Any, name: str, body: str) -> None:
        self._client, self._body = client, body
        self._url = client.create_queue(QueueName=name)["QueueUrl"]

    def attributes(self, names: list[str]) -> list[str]:
        found = self._client.get_queue_attributes(QueueUrl=self._url, AttributeNames=names)
        return [found["Attributes"][name] for name in names]

    def messages(self) -> int:
        return sum(map(int, self.attributes(_COUNTS)))

    def send(self, _: int) -> int:
        self._client.send_message(QueueUrl=self._url, MessageBody=self._body)
        return 1

    def send_batch(self, size: int) -> int:
        entries = [{"Id": str(number), "MessageBody": self._body} for number in range(size)]
        sent = self._client.send_message_batch(QueueUrl=self._url, Entries=entries)
        return len(sent["Successful"])

    def _receipts(self, size: int) -> list[str]:
        receipts: list[str] = []
        while len(receipts) < size:
            response = self._client.receive_message(
                QueueUrl=self._url, MaxNumberOfMessages=size - len(receipts), WaitTimeSeconds=20
            )
            receipts += [message["ReceiptHandle"] for message in response.get("Messages", [])]
        return receipts

    def take(self, _: int) -> int:
        [receipt] = self._receipts(1)
        self._client.delete_message(QueueUrl=self._url, ReceiptHandle=receipt)
        return 1

    def take_batch(self, size: int) -> int:
        entries = [
            {"Id": str(number), "ReceiptHandle": receipt}
            for number, receipt in enumerate(self._receipts(size))
        ]
        deleted = self._client.delete_message_batch(QueueUrl=self._url, Entries=entries)
        return len(deleted["Successful"])

    def delete(self) -> None:
        self._client.delete_queue(QueueUrl=self._url)


def _publish(load: Load, queues: list[Queue]) -> None:
    sns, body = _client("sns", load), load.body().decode()
    topic = sns.create_topic(Name=load.address)["TopicArn"]
    for queue in queues:
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue.attributes(["QueueArn"])[0])

    def publish(_: int) -> int:
        sns.publish(TopicArn=topic, Message=body)
        return 1

    # Copying to a new subscription can begin late.
    publish(1)
    for queue in queues:
        queue.take(1)
    ready()
    published = _in_threads(load, 1, publish)
    copies = 0
    while copies < published * len(queues):
        copies = sum(queue.messages() for queue in queues)
    done(copies)
    sns.delete_topic(TopicArn=topic)


def main(load: Load) -> None:
    sqs, body = _client("sqs", load), load.body().decode()
    queues = [Queue(sqs, f"{load.address}-{group}", body) for group in load.group_names]
    is_receiving = load.work in ("worker", "receive")
    if load.work == "publish":
        _publish(load, queues)
    else:
        [queue] = queues
        step, call = {
            "send": (1, queue.send),
            "enqueue": (_BATCH_MESSAGES, queue.send_batch),
            "worker": (1, queue.take),
            "receive": (_BATCH_MESSAGES, queue.take_batch),
        }[load.work]
        if is_receiving:
            check("sent", _in_threads(load, _BATCH_MESSAGES, queue.send_batch), load.count)
        ready()
        done(_in_threads(load, step, call))
    for queue in queues:
        check("messages in a queue", queue.messages(), 0 if is_receiving else load.count)
        queue.delete()


if __name__ == "__main__":
    main(given_load())
