"""What one measurement does. Every driver gets a `Load`, and does the same work for it."""

from dataclasses import dataclass, replace
from typing import Literal

Work = Literal[
    # The queue is empty at the start.
    "send",  # Each send waits for its confirmation.
    "enqueue",  # Sends in bulk.
    "request",  # Each of `slots` requesters waits for its reply.
    "stream",  # Sends in bulk, while `consumers` receive.
    "idle",  # Sends to one idle address after the other, and waits until the message arrives.
    "publish",  # Sends to a topic, until each of `groups` queues has a copy.
    # The queue has `count` messages at the start.
    "receive",  # A plain loop receives and acknowledges in bulk, for each of `groups`.
    "pipe",  # The same through a pipe.
    "worker",  # A worker runs empty jobs.
    "typed",  # Each job is a function with arguments and a record.
    "retry",  # Each job fails once, and is retried at once.
    "follow-up",  # Each job sends one message to `next_address`.
    "batch",  # The jobs are one batch, whose callback is sent to `next_address`.
    "result",  # Each job stores a result.
    "backup",
    "restore",
    # `count` is a number of addresses.
    "apply",  # Creates them.
    "reapply",  # Applies a file that changes nothing.
    "export",
]

KEY_FOR_EACH = -1


@dataclass(frozen=True)
class Load:
    work: Work
    count: int
    slots: int = 1
    """Jobs, requests or connections at a time."""
    body_bytes: int = 100
    order: Literal["total", "key", "none"] = "none"
    shards: int = 1
    keys: int = 0
    """Distinct keys, which take turns. 0 is no key; see also `KEY_FOR_EACH`."""
    per_key: int = 0
    """The groups' limit per key. With order `key`, more than 1 turns runs on."""
    delay_ms: int = 0
    names: Literal["none", "new", "replace"] = "none"
    """Whether each message has a deduplication key, and whether a stored message has it too."""
    groups: int = 1
    consumers: int = 1
    addresses: int = 0
    """Addresses below a wildcard, which share the messages. 0 is `address` itself."""
    address: str = "jobs"

    @property
    def operations(self) -> int:
        return self.count * self.groups

    @property
    def subscription(self) -> str:
        return f"{self.address}.>" if self.addresses else self.address

    @property
    def next_address(self) -> str:
        return f"{self.address}-next"

    @property
    def next_count(self) -> int:
        """Messages that `next_address` has after the work."""
        if self.work in ("follow-up", "backup", "restore"):
            return self.count
        return 1 if self.work == "batch" else 0

    @property
    def group_names(self) -> list[str]:
        return ["default", *(f"group-{number}" for number in range(1, self.groups))]

    @property
    def needs_own_cluster(self) -> bool:
        """Whether the work reads the whole cluster, or leaves many addresses in it."""
        is_administration = self.work in ("backup", "restore", "apply", "reapply", "export")
        return is_administration or self.addresses > 0

    def address_of(self, number: int) -> str:
        return f"{self.address}.{number % self.addresses}" if self.addresses else self.address

    def body(self) -> bytes:
        """JSON, so that it is also the arguments of a typed job."""
        return b'{"text":"' + b"x" * (self.body_bytes - len('{"text":""}')) + b'"}'

    def scaled(self, factor: float) -> "Load":
        def scale(size: int) -> int:
            return min(size, 2) if size * factor < 2 else round(size * factor)

        count = scale(self.count)
        if factor >= 1:
            return replace(self, count=count)
        consumers, addresses = scale(self.consumers), scale(self.addresses)
        return replace(self, count=count, consumers=consumers, addresses=addresses)
