"""Results that only hold data."""

from dataclasses import dataclass, field
from typing import Literal, Self

from ._native import Message
from .options import AddressOptions, Order


class Leased(Message):
    """A message from `Puller.receive`. Dropping it changes nothing: its lease runs out."""

    __slots__ = ("receipt",)
    receipt: str
    """Settles the message from any process: see `Client.ack`."""

    def __new__(cls, message: Message, receipt: str) -> Self:
        leased = super().__new__(cls, message)
        leased.receipt = receipt
        return leased


@dataclass(frozen=True)
class Reply:
    """The reply to a request, decrypted."""

    id: str
    headers: dict[str, bytes] = field(repr=False)
    body: bytes = field(repr=False)


@dataclass(frozen=True)
class GroupInfo:
    """One group of an address."""

    lag_messages: int
    """Messages that the group has not settled, including leased ones."""
    lag_seconds: float
    """Age of the oldest of them."""
    leased: int
    dead_lettered: int
    consumers: int


@dataclass(frozen=True)
class AddressInfo:
    """An address with its groups."""

    order: Order
    options: AddressOptions
    """All settings, with durations in seconds."""
    messages: int
    delayed: int
    """Those of the messages that are not due yet."""
    bytes: int
    groups: dict[str, GroupInfo]


@dataclass(frozen=True)
class Problem:
    """A problem of the cluster. Its sentences are for people."""

    kind: str
    """Its cause, for programs: a name such as `node_unreachable`."""
    what: str
    meaning: str
    action: str


@dataclass(frozen=True)
class ClusterStatus:
    """The cluster as the connected node sees it."""

    state: Literal["healthy", "degraded", "critical"]
    problems: list[Problem]


@dataclass(frozen=True)
class Redriven:
    """The result of `Client.redrive`."""

    moved: int
    stayed: int
    """Dead letters that match, but a consumer holds them or their group was removed."""
