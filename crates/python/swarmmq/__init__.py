"""Client of SwarmMQ: publish and consume messages with end-to-end encryption.

This module has the blocking API. `swarmmq.aio` has the same classes and methods for asyncio.

    with swarmmq.connect() as client:
        client.producer().send("shop.orders", "two apples")
        client.subscribe("shop.orders").run(lambda job: print(job.body))
"""

from ._aio_typed import AsyncJob, AsyncSentJob
from ._blocking_typed import Job, SentJob
from ._definition import JobCall
from ._jobs import JobFunction, Jobs
from ._native import Message, Receipt
from ._new_message import NewMessage
from ._worker import DeadLetter, JobCancelled, Retry
from .blocking import (
    Attempt,
    Batch,
    Client,
    Consumer,
    JobHandle,
    Pending,
    Producer,
    Puller,
    Received,
    connect,
    stop_signal,
)
from .errors import (
    ClosedError,
    ConfigurationError,
    Error,
    FailedError,
    ForkError,
    InvalidError,
    JobFailedError,
    LeaseLostError,
    NoSuchJobError,
    RecordGoneError,
    UndecryptableError,
    UnknownOutcomeError,
    UnreachableError,
)
from .job_records import AddressJobs, BatchInfo, FailedAttempt, JobRecord, JobStatus, ScheduleInfo
from .records import AddressInfo, ClusterStatus, GroupInfo, Leased, Problem, Redriven, Reply

__version__ = "0.2.0"

__all__ = [
    "AddressInfo",
    "AddressJobs",
    "AsyncJob",
    "AsyncSentJob",
    "Attempt",
    "Batch",
    "BatchInfo",
    "Client",
    "ClosedError",
    "ClusterStatus",
    "ConfigurationError",
    "Consumer",
    "DeadLetter",
    "Error",
    "FailedAttempt",
    "FailedError",
    "ForkError",
    "GroupInfo",
    "InvalidError",
    "Job",
    "JobCall",
    "JobCancelled",
    "JobFailedError",
    "JobFunction",
    "JobHandle",
    "JobRecord",
    "JobStatus",
    "Jobs",
    "LeaseLostError",
    "Leased",
    "Message",
    "NewMessage",
    "NoSuchJobError",
    "Pending",
    "Problem",
    "Producer",
    "Puller",
    "Receipt",
    "Received",
    "RecordGoneError",
    "Redriven",
    "Reply",
    "Retry",
    "ScheduleInfo",
    "SentJob",
    "UndecryptableError",
    "UnknownOutcomeError",
    "UnreachableError",
    "connect",
    "stop_signal",
]
