"""Types of arguments. The keyword arguments of a method are one of these dictionaries."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Literal, TypeAlias, TypedDict

Data: TypeAlias = bytes | bytearray | memoryview | str
"""Text is sent as UTF-8, and received as bytes."""
Duration: TypeAlias = float | timedelta | str
"""A number is in seconds. Text has a unit: `200ms`, `30s`, `10m`, `12h`, `7d`."""
Order: TypeAlias = Literal["total", "key", "none"]
Start: TypeAlias = Literal["oldest", "end"] | str | datetime
"""A `datetime` needs a time zone, here and in all other arguments."""
ReceiptStatus: TypeAlias = Literal["done", "gone", "stale"]
"""Committed; the message had left its group; the lease had ended, and nothing changed."""
MessageStatus: TypeAlias = Literal["done", "too_late", "gone"]
"""Committed; its state does not allow that, and nothing changed; it is not stored."""
JobState: TypeAlias = Literal[
    "delayed", "waiting", "running", "retrying", "succeeded", "dead", "cancelled", "expired", "gone"
]
"""`gone`: the job has ended, and its record has expired or was never kept."""
ConnectionState: TypeAlias = Literal["connected", "degraded", "disconnected", "rejected", "closed"]


class ConnectOptions(TypedDict, total=False):
    connect_timeout: Duration
    """How long `connect` tries. Default 10 s. After its success the client never gives up."""
    deadline: Duration
    """Time for administration, `peek` and receipts. Default 30 s."""
    close_timeout: Duration
    """Longest wait of `close`. Default 5 s."""
    keepalive_timeout: Duration
    """Silence after which a connection counts as broken. Default 10 s."""
    direct: bool
    """False: use only the listed servers, and do not connect to leaders. Default true."""
    sends_create: bool
    """Whether a message creates its address. Default true."""
    zone: str | None
    """Prefer a gateway in this zone. Without a URL the default is `SWARMMQ_ZONE`."""


class ProducerOptions(TypedDict, total=False):
    in_flight: int
    """Messages without an outcome, at which `enqueue` waits. Default 256."""
    deadline: Duration
    """Time from the call to the outcome of a message. Default 30 s."""
    order: Order | None
    """Order that addresses must have, or are created with. Default: any, and `total`."""
    compress: bool
    """Compress before encryption. Not where a secret stands next to text that others choose."""
    reveal_trace_context: Sequence[str]
    """Addresses for which nodes can read the trace context."""


class SendOptions(TypedDict, total=False):
    key: Data | None
    """Messages with the same key keep their order, except with order `none`. At most 256 bytes."""
    headers: Mapping[str, Data] | None
    """Encrypted with the body. At most 32, and 8 KiB."""
    dedup_key: Data | None
    """Name of the message. It is taken while that is stored, and by default 24 hours longer."""
    replace: bool | None
    """Take the place of the message with this name. Fails with `too_late` if a group has had it."""
    dedup_for: Duration | None
    """Take the name for exactly this time, whatever becomes of the message."""
    delay: Duration | None
    """Deliver no earlier than this long after the message is stored."""
    at: datetime | None
    """Deliver no earlier than this time of the cluster's clock."""
    ttl: Duration | None
    """No delivery begins later than this long after the message is stored."""
    priority: Literal["high", "normal", "low"] | None
    """For the orders `key` and `none`."""
    traced: bool
    """Nodes record each step of the message, for `swarmmq trace`."""
    keep: Duration | None
    """The job has a record with its result, which stays this long after its end."""
    unique: bool | None
    """Its name means "one waiting at a time". A send during the run stores one successor."""
    attempts: int | None
    """Failed attempts after which it is a dead letter, in place of those of its address."""
    backoff: Duration | None
    """Pause after its first failed attempt. It doubles with each further one."""
    max_backoff: Duration | None
    """Longest such pause."""


class ScheduleOptions(TypedDict, total=False):
    zone: str
    """A name of the IANA database. Default `UTC`."""
    catch_up: Duration
    """How late a tick may come after an outage. Older ones are left out. Default 1 hour."""
    skip_overlap: bool
    """Leave a tick out while the one before it waits or runs. Default false."""


class WorkerOptions(TypedDict, total=False):
    concurrency: int
    """Jobs that run at a time. Default 8."""
    grace: Duration
    """Time that running jobs have after the stop. Default 10 s."""
    job_timeout: Duration | None
    """A longer attempt is cancelled, and counts as failed. Default: none."""
    only: list[str] | None
    """The addresses whose jobs it runs. Default: all."""


class SubscribeOptions(TypedDict, total=False):
    group: str
    """Each group gets all messages; its consumers share them. Default `default` or `temporary`."""
    start: Start | None
    """Where a new group starts. Default: the oldest message for the first one, else the end."""
    lifetime: Literal["permanent", "temporary"] | Duration
    """When a new group is removed: never (default), with its consumers, or after this idle time."""
    discard: bool
    """Lets a temporary group use up messages that wait for a first group. Default false."""
    credit_messages: int
    """Messages that the consumer can hold. Default 256."""
    credit_bytes: int
    """The same in bytes. Default 8 MiB."""
    prefetch: int | None
    """Messages fetched in advance. Default: by the pace of the program."""
    deadline: Duration
    """Time for joining, and for each settlement. Default 30 s."""
    undecryptable: Literal["dead_letter", "retry"]
    """What happens to a message that cannot be decrypted. Default `dead_letter`."""


class AddressOptions(TypedDict, total=False):
    attempts_max: int
    """Failed attempts after which a message becomes a dead letter. Default 10."""
    lease: Duration
    """Lease of a delivery, which a consumer extends by itself. Default 30 s."""
    backoff_first: Duration
    """Pause after the first failed attempt. It doubles with each further one. Default 1 s."""
    backoff_max: Duration
    """Longest such pause. Default 60 s."""
    delay: Duration
    """Delay of messages that name none. Default 0."""
    min_age: Duration
    """Time that messages stay at least, even if they are settled. Default 0."""
    max_age: Duration
    """Time after which a ready message expires. Default 0: never."""
    dead_letters_expired: bool
    """Whether expired messages become dead letters. Default false: they are deleted."""
    dedup_window: Duration
    """Time for which a `dedup_key` outlasts its message. Default 24 hours. 0: until settled."""
    expire_after: Duration
    """Time without messages and consumers after which the address is removed. Default 0: never."""
    backlog_bytes_max: int
    """Largest backlog of one shard. Sending beyond it fails."""
    message_bytes_max: int
    """Limit for body and headers of a message. Default 1 MiB, at most 16 MiB."""
    shards: int
    """Number of shards, each a queue of its own. Default 1. It is fixed at creation."""
