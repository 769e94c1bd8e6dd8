"""Client of SwarmMQ: publish and consume messages with end-to-end encryption.

This module has the blocking API. `swarmmq.aio` has the same classes and methods for asyncio.

    with swarmmq.connect() as client:
        client.producer().send("shop.orders", "two apples")
        client.subscribe("shop.orders").run(lambda job: print(job.body))
"""

from ._native import Message, Receipt
from ._worker import DeadLetter, JobCancelled, Retry
from .blocking import Client, Consumer, Pending, Producer, Puller, Received, connect, stop_signal
from .errors import (
    ClosedError,
    ConfigurationError,
    Error,
    FailedError,
    ForkError,
    InvalidError,
    LeaseLostError,
    UndecryptableError,
    UnknownOutcomeError,
    UnreachableError,
)
from .records import AddressInfo, ClusterStatus, GroupInfo, Leased, Problem, Redriven, Reply

__version__ = "0.2.0"

__all__ = [
    "AddressInfo",
    "Client",
    "ClosedError",
    "ClusterStatus",
    "ConfigurationError",
    "Consumer",
    "DeadLetter",
    "Error",
    "FailedError",
    "ForkError",
    "GroupInfo",
    "InvalidError",
    "JobCancelled",
    "LeaseLostError",
    "Leased",
    "Message",
    "Pending",
    "Problem",
    "Producer",
    "Puller",
    "Receipt",
    "Received",
    "Redriven",
    "Reply",
    "Retry",
    "UndecryptableError",
    "UnknownOutcomeError",
    "UnreachableError",
    "connect",
    "stop_signal",
]
