"""What the cluster reports about jobs, batches and schedules. These classes only hold data."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Generic, Literal, Self, TypeVar

from ._native import Message, Record
from .options import JobState

R = TypeVar("R")


@dataclass(frozen=True)
class FailedAttempt:
    at: datetime
    reason: str


@dataclass(frozen=True)
class _Record:
    id: str
    address: str
    group: str | None
    """`None`: the address has no group."""
    state: JobState
    failures: int
    """Failed attempts since its latest redrive."""
    attempts: list[FailedAttempt]
    """The latest failed attempts, the oldest first. Only a job with `keep` lists them."""
    redrives: int
    steps: int
    batch: str | None
    due_at: datetime | None
    """When its delay or its pause ends."""
    ended_at: datetime | None
    kept_until: datetime | None

    @property
    def has_ended(self) -> bool:
        return self.state not in ("delayed", "waiting", "running", "retrying")


@dataclass(frozen=True)
class JobRecord(_Record):
    """What the cluster knows about a job, for one group."""

    progress: bytes | None = field(repr=False)
    result: bytes | None = field(repr=False)
    """Only a job that has succeeded has one."""
    message: Message | None
    """The job's own message, with `with_message` and while that is stored."""
    _native: Record = field(repr=False, compare=False)

    @classmethod
    def _of(cls, native: Record | None) -> Self | None:
        if native is None:
            return None
        fields = native.fields()
        attempts = [FailedAttempt(*attempt) for attempt in fields.pop("attempts")]
        return cls(attempts=attempts, _native=native, **fields)


@dataclass(frozen=True)
class JobStatus(_Record, Generic[R]):
    """The record of a job of `Jobs`, with progress and result decoded."""

    progress: Any = field(repr=False)
    result: R | None = field(repr=False)


@dataclass(frozen=True)
class BatchInfo:
    """The counts of a batch. They follow its jobs by some milliseconds."""

    id: str
    state: Literal["open", "running", "succeeded", "failed"]
    total: int | None
    """Its jobs so far. `None`: its creator has not closed it."""
    succeeded: int
    failed: int
    opened_at: datetime
    ended_at: datetime | None

    @property
    def has_ended(self) -> bool:
        return self.state in ("succeeded", "failed")


@dataclass(frozen=True)
class ScheduleInfo:
    """A schedule without its message."""

    address: str
    name: str | None
    """`None`: a process holds it, and this client cannot open its messages."""
    expression: str
    zone: str
    catch_up: timedelta
    skip_overlap: bool
    state: Literal["active", "held", "paused", "revoked"]
    sender: str | None
    """The principal that its ticks come from. `None`: root."""
    last: datetime | None
    next: datetime
    skipped: int
    """Ticks that were left out because the one before had not ended."""
    missed_at: datetime | None
    """The latest time at which it gave up ticks that were too late."""


@dataclass(frozen=True)
class AddressJobs:
    """What the cluster stores for the jobs of an address, beside their messages."""

    keep: timedelta
    """Time for which the records of new messages stay, unless they have one of their own."""
    records: int
    begun: int
    """Jobs that have steps, progress or listed attempts, and have not ended or are dead."""
    in_batches: int
    successors: int
    incoming: int
    """Follow-ups on their way to the address, and callbacks that wait for their batches."""
    schedules: int
