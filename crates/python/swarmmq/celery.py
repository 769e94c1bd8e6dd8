"""A transport for Kombu, and so for Celery: `broker_url = "swarmmq://HOST,HOST?keyring=PATH"`.

A queue is an address with the group `default`. An exchange is an address too, or one for each
routing key if it is direct, and a queue that is bound to it is a group there. So the cluster keeps
all bindings, and a message is written once for any number of queues.

A message is a line of JSON with its properties and headers, and then its body.
"""

from __future__ import annotations

import collections
import hashlib
import os
import re
import select
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from amqp.exceptions import ChannelError, RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.json import dumps, loads

from . import __version__, _kombu  # noqa: F401
from ._native import Call, Mailbox, Message
from ._waiting import block, log, log_warnings
from .blocking import Client, Consumer, Producer, connect
from .errors import ConfigurationError, Error, FailedError, InvalidError, UndecryptableError
from .options import AddressOptions, SendOptions

__all__ = ["Transport"]

_GROUP = "default"
_MESSAGE_BYTES_MAX = 16 << 20
# For which a transient queue outlasts its consumer, and a transient message waits in an exchange.
_TRANSIENT_SECONDS = 30
# For one poll of the event loop, so that a flood of events cannot stop its timers.
_DELIVERIES_MAX = 256
_TRANSIENT_MODE = 1
_CALL_SECONDS = 30
# Celery would drop the next step of a chain after an error, and acknowledge the task.
_CALL_SECONDS_IN_TASK = 3600


def _segment(name: str) -> str:
    """A name as one segment of an address, or as a group."""
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", name) and name != "dlq":
        return name
    readable = re.sub(r"[^A-Za-z0-9_-]", "-", name)[:44]
    return f"-{readable}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def _has_code(error: Error, *codes: str) -> bool:
    return isinstance(error, FailedError) and error.code in codes


@contextmanager
def _unless(*codes: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        if not _has_code(error, *codes):
            raise


@contextmanager
def _as_kombu() -> Iterator[None]:
    """Celery connects again after an error of the connection."""
    try:
        yield
    except (ConfigurationError, InvalidError):
        raise
    except Error as error:
        lasts = _has_code(error, "not_allowed", "limit", "quota")
        raise (ChannelError if lasts else RecoverableConnectionError)(str(error)) from error


class _Unawaited:
    """Calls whose results only the log gets."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._calls: collections.deque[Call[Any]] = collections.deque()
        self._lock = threading.Lock()

    def add(self, call: Call[Any]) -> None:
        self._calls.append(call)
        self.check()

    def check(self, *, waits: bool = False) -> None:
        with self._lock:
            while self._calls:
                try:
                    if not waits and self._calls[0].poll() is ...:
                        return
                    block(self._calls[0])
                except Error as error:
                    if not _has_code(error, "no_such_address", "forked"):
                        log.warning("%s: %s", self._what, error)
                self._calls.popleft()


@dataclass
class _Cluster:
    """What all connections of a process to one URL share. It outlasts outages."""

    client: Client
    producer: Producer
    # Its own, so that events which cannot be sent take nothing from tasks.
    of_events: Producer
    unconfirmed: _Unawaited = field(default_factory=lambda: _Unawaited("a task may be lost"))
    events: _Unawaited = field(default_factory=lambda: _Unawaited("an event is dropped"))


_clusters: dict[tuple[int, str, bool], _Cluster] = {}


def _is_in_task() -> bool:
    task = getattr(sys.modules.get("celery"), "current_task", None)
    return bool(task and not task.request.is_eager and not task.request.called_directly)


def _cluster_at(url: str, timeout: float) -> _Cluster:
    key = os.getpid(), url, _is_in_task()
    known = _clusters.get(key)
    if known and known.client.connection_state not in ("closed", "rejected"):
        return known
    deadline, timeout = (_CALL_SECONDS_IN_TASK,) * 2 if key[2] else (_CALL_SECONDS, timeout)
    given = None if url.rstrip("/") == "swarmmq:" else url
    client = connect(given, connect_timeout=timeout, deadline=deadline, sends_create=False)
    of_events = client.producer(in_flight=1 << 16, deadline=5)
    known = _clusters[key] = _Cluster(client, client.producer(deadline=deadline), of_events)
    return known


def _matches(pattern: str, routing_key: str) -> bool:
    """As in AMQP 0-9-1, 3.1.3.3: `*` stands for one word, and `#` for none or more."""
    words = routing_key.split(".") if routing_key else []
    # How many words the pattern can have taken so far.
    taken = {0}
    for part in pattern.split(".") if pattern else []:
        if part == "#" and taken:
            taken = set(range(min(taken), len(words) + 1))
        else:
            taken = {at + 1 for at in taken if at < len(words) and part in ("*", words[at])}
    return len(words) in taken


@dataclass(frozen=True)
class _Source:
    """A group from which a queue gets messages."""

    address: str
    group: str
    is_transient: bool = False


@dataclass
class _Queue:
    # `None`: it is durable.
    idle_seconds: float | None = None
    is_exclusive: bool = False
    # Until then it is not declared again, by the monotonic clock.
    declared_until: float = 0
    # With the patterns of which a routing key must match one. `None`: any.
    bound: dict[_Source, set[str] | None] = field(default_factory=dict)


@dataclass(eq=False)
class _Subscription:
    channel: Channel
    queue: str
    source: _Source
    consumer: Consumer
    no_ack: bool
    # `None`: it is cancelled, and stays only until its messages are settled.
    callback: Callable[[Any], object] | None
    receiving: Call[Message | None] | None = None
    unsettled: int = 0

    def poll(self, mailbox: Mailbox) -> Message | None:
        while self.callback:
            self.receiving = self.receiving or self.consumer._native.receive(None)
            call, self.receiving = self.receiving, None
            try:
                result = call.poll(mailbox)
            except UndecryptableError as error:
                log.warning("message skipped: %s", error)
                continue
            if result is not ...:
                return result
            self.receiving = call
            break
        return None


class Channel(virtual.Channel):
    """Kombu's base class keeps exchanges and builds messages. It delivers nothing here."""

    supports_fanout = True
    do_restore = False
    body_encoding = None
    prefix = "celery"
    confirm_publish = True
    from_transport_options = ("prefix", "confirm_publish")

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._cluster, self._client = connection.cluster, connection.cluster.client
        self._by_tag: dict[str, list[_Subscription]] = {}
        self._held: dict[str, tuple[_Subscription, Message]] = {}
        self._acks = _Unawaited("a task may run again")

    def _address(self, queue: str) -> str:
        return f"{self.prefix}.{_segment(queue)}"

    def _exchange_address(self, exchange: str, direct_key: str | None) -> str:
        name = exchange if direct_key is None else f"{exchange} {direct_key}"
        return f"{self.prefix}.-{'fanout' if direct_key is None else 'direct'}.{_segment(name)}"

    def _queue(self, name: str) -> _Queue:
        queue: _Queue = self.connection.queues.setdefault(name, _Queue())
        return queue

    def _sources(self, queue: str) -> list[_Source]:
        return [_Source(self._address(queue), _GROUP), *self._queue(queue).bound]

    def _create(self, address: str, idle_seconds: float | None, ttl_ms: int = 0) -> None:
        options: AddressOptions = {"message_bytes_max": _MESSAGE_BYTES_MAX}
        if idle_seconds:
            options |= {"expire_after": idle_seconds, "max_age": idle_seconds}
        elif ttl_ms:
            options["max_age"] = ttl_ms / 1000
        # An operator may have created it with another order.
        with _unless("order_conflict"):
            self._client.create_address(address, "none", **options)

    def _counts(self, queue: str) -> Iterator[tuple[_Source, int, int]]:
        """For each source that exists: its ready messages and its consumers."""
        for source in self._sources(queue):
            with _unless("no_such_address"):
                if group := self._client.address_info(source.address).groups.get(source.group):
                    yield source, group.lag_messages - group.leased, group.consumers

    @_as_kombu()
    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid.uuid4()}"
        if not passive:
            own, arguments = self._queue(queue), options.get("arguments") or {}
            # With the backend `rpc://`, Celery declares its queue for each task and result.
            is_consumed = any(
                it.queue == queue and it.callback for it in self.connection.subscriptions
            )
            if time.monotonic() < own.declared_until or own.idle_seconds and is_consumed:
                return queue_declare_ok_t(queue, 0, 0)
            own.is_exclusive = bool(options.get("exclusive"))
            if own.is_exclusive or options.get("auto_delete"):
                own.idle_seconds = max(_TRANSIENT_SECONDS, arguments.get("x-expires", 0) / 1000)
            self._create(self._address(queue), own.idle_seconds, arguments.get("x-message-ttl", 0))
            with _unless("exists"):
                self._client.create_group(self._address(queue), _GROUP)
            own.declared_until = time.monotonic() + (1 if own.idle_seconds else 0)
        counts = list(self._counts(queue))
        if not counts:
            raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "queue_declare", "404")
        return queue_declare_ok_t(queue, sum(ready for _, ready, _ in counts), counts[0][2])

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def _binding(self, queue: str, exchange: str, routing_key: str) -> _Source:
        own, is_direct = self._queue(queue), self.typeof(exchange).type == "direct"
        address = self._exchange_address(exchange, routing_key if is_direct else None)
        # A worker must not get the commands that were meant for an earlier one of its name.
        is_private = own.is_exclusive or own.idle_seconds is not None and not is_direct
        group = _segment(f"{queue} {self.connection.id}" if is_private else queue)
        return _Source(address, group, own.idle_seconds is not None)

    @_as_kombu()
    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if not exchange:
            return
        own, kind = self._queue(queue), self.typeof(exchange)
        source = self._binding(queue, exchange, routing_key)
        self._create(source.address, own.idle_seconds if kind.type == "direct" else None)
        if source.is_transient:
            # Only a consumer can create a group that ends by itself.
            self._join(source).close()
        else:
            with _unless("exists"):
                self._client.create_group(source.address, source.group, start="end")
        is_new = source not in own.bound
        patterns = own.bound.setdefault(source, set() if kind.type == "topic" else None)
        if patterns is not None:
            patterns.add(routing_key)
        for all_of_tag in self._by_tag.values():
            if is_new and (first := all_of_tag[0]).queue == queue:
                all_of_tag.append(self._subscribe(queue, source, first.no_ack, first.callback))

    @_as_kombu()
    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        bound, source = self._queue(queue).bound, self._binding(queue, exchange, routing_key)
        if patterns := bound.get(source):
            patterns.discard(routing_key)
        if not patterns:
            bound.pop(source, None)
            for all_of_tag in self._by_tag.values():
                for subscription in (it for it in all_of_tag if it.source == source):
                    self._cancel(subscription)
            with _unless("no_such_address", "no_such_group"):
                self._client.remove_group(source.address, source.group)

    @_as_kombu()
    def queue_purge(self, queue: str, **_: Any) -> int:
        count = 0
        for source, ready, _consumers in self._counts(queue):
            if source.address == self._address(queue):
                count += self._client.purge_address(source.address) or 0
            elif ready:
                self._client.seek_group(source.address, source.group, "end")
                count += ready
        return count

    @_as_kombu()
    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        counts = list(self._counts(queue))
        if any(if_empty and ready or if_unused and users for _, ready, users in counts):
            return
        for source, _ready, _users in counts:
            if source.address == self._address(queue):
                self._client.remove_address(source.address)
            else:
                self._client.remove_group(source.address, source.group)
        self.connection.queues.pop(queue, None)

    def after_reply_message_received(self, queue: str) -> None:
        """A queue for replies ends by itself, and serves the next command until then."""

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        properties, body = message["properties"], message["body"]
        properties["delivery_info"].update(exchange=exchange or "", routing_key=routing_key)
        head = dumps({name: value for name, value in message.items() if name != "body"})
        data = b"\n".join([head.encode(), body.encode() if isinstance(body, str) else body or b""])
        try:
            self._route(data, _options_of(message), (exchange, routing_key or ""), properties)
        except Error as error:
            # Not an error of the connection: the client has repeated the message already, and a
            # second call could store it twice.
            raise OperationalError(str(error)) from error

    def _route(self, data: bytes, options: SendOptions, to: tuple[str, str], of: Any) -> None:
        (exchange, key), cluster = to, self._cluster
        is_transient = of.get("delivery_mode") == _TRANSIENT_MODE
        if not exchange:
            addresses = [self._address(key)]
        else:
            addresses = [self._exchange_address(exchange, it) for it in (key, None)]
            if exchange in self.state.exchanges:
                del addresses[self.typeof(exchange).type == "direct"]
            if is_transient and "at" not in options:
                options.setdefault("ttl", _TRANSIENT_SECONDS)
        # A worker sends events and replies from its event loop, which must run through an outage.
        is_event = is_transient and exchange and len(addresses) == 1
        if is_event or not self.confirm_publish and key in self.connection.queues and not exchange:
            producer = cluster.of_events if is_event else cluster.producer
            calls = cluster.events if is_event else cluster.unconfirmed
            calls.add(producer.enqueue(addresses[0], data, **options)._call)
            return
        for address in addresses:
            with _unless("no_such_address"):
                cluster.producer.send(address, data, **options)
                return
        # Nothing is bound, or the receiver of a reply has gone. But a task must not be dropped.
        if not exchange and not is_transient:
            self._create(addresses[0], None)
            cluster.producer.send(addresses[0], data, **options)

    def _join(self, source: _Source) -> Consumer:
        return self._client.subscribe(
            source.address,
            group=source.group,
            start="end" if source.is_transient else None,
            lifetime=_TRANSIENT_SECONDS if source.is_transient else "permanent",
            credit_messages=1 << 16,
            credit_bytes=256 << 20,
        )

    def _subscribe(
        self, queue: str, source: _Source, no_ack: bool, callback: Callable[[Any], object] | None
    ) -> _Subscription:
        subscription = _Subscription(self, queue, source, self._join(source), no_ack, callback)
        self._limit(subscription)
        self.connection.subscriptions.append(subscription)
        return subscription

    def _limit(self, subscription: _Subscription) -> None:
        """As in RabbitMQ, the prefetch count is that of each queue."""
        if self.qos.prefetch_count and subscription.callback and not subscription.no_ack:
            subscription.consumer._native.set_job_slots(self.qos.prefetch_count)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self.qos.prefetch_count = prefetch_count
        for all_of_tag in self._by_tag.values():
            for subscription in all_of_tag:
                self._limit(subscription)

    @_as_kombu()
    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> str:
        sources = self._sources(queue)
        self._by_tag[consumer_tag] = [
            self._subscribe(queue, it, no_ack, callback) for it in sources
        ]
        return consumer_tag

    def basic_cancel(self, consumer_tag: str) -> None:
        for subscription in self._by_tag.pop(consumer_tag, []):
            self._cancel(subscription)

    def _cancel(self, subscription: _Subscription) -> None:
        """Tasks that still run keep their leases."""
        if subscription not in self.connection.subscriptions:
            return
        subscription.callback = None
        if subscription.receiving:
            subscription.receiving.cancel()
        if subscription.unsettled:
            subscription.consumer._native.set_job_slots(0)
            return
        self.connection.subscriptions.remove(subscription)
        self._acks.check(waits=True)
        subscription.consumer.close()

    @_as_kombu()
    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        self._acks.check(waits=True)
        for source in [source for source, ready, _ in self._counts(queue) if ready]:
            subscription = self._subscribe(queue, source, no_ack, None)
            subscription.consumer._native.set_job_slots(1)
            try:
                while received := subscription.consumer.receive(1):
                    if message := self.admit(subscription, received):
                        return message
            finally:
                self._cancel(subscription)
        return None

    def admit(self, subscription: _Subscription, received: Message) -> Any:
        """The message for Kombu. `None`: it is not for this queue, or not of this transport."""
        head, _, body = received.body.partition(b"\n")
        try:
            raw = loads(head)
            properties = raw["properties"]
            properties["delivery_info"]["redelivered"] = received.redelivered
            key = str(properties["delivery_info"]["routing_key"])
        except Exception:  # Its decoder raises anything for hostile input.
            self._acks.add(received._dead_letter("it is no message of Kombu"))
            self._acks.check(waits=True)
            return None
        patterns = self._queue(subscription.queue).bound.get(subscription.source)
        is_wanted = patterns is None or any(_matches(pattern, key) for pattern in patterns)
        tag = properties["delivery_tag"] = f"{received.id} {next(self._delivery_tags)}"
        if is_wanted and not subscription.no_ack:
            self._held[tag] = subscription, received
            subscription.unsettled += 1
        else:
            self._acks.add(received._ack())
        properties.pop("body_encoding", None)
        return self.Message(raw | {"body": body}, channel=self) if is_wanted else None

    def _settle(self, tag: str, settlement: Callable[[Message], Call[None]]) -> None:
        # Otherwise the channel has closed and returned it.
        if held := self._held.pop(tag, None):
            subscription, received = held
            call = settlement(received)
            with suppress(Error):
                # That starts it. An error comes again when it is checked.
                call.poll()
            self._acks.add(call)
            subscription.unsettled -= 1
            if not subscription.callback:
                self._cancel(subscription)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = list(self._held) if multiple and delivery_tag in self._held else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            self._settle(tag, Message._ack)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """A task that is put back too often, or not at all, becomes a dead letter."""
        if requeue:
            self._settle(delivery_tag, lambda it: it._retry(0, "put back by its worker"))
        else:
            self._settle(delivery_tag, lambda it: it._dead_letter("rejected by its worker"))

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._held):
            self._settle(tag, Message._release)

    def close(self) -> None:
        # A child has copies of its parent's channels.
        if not self.closed and self.connection and self.connection.pid == os.getpid():
            self._held.clear()
            self._by_tag.clear()
            for subscription in [it for it in self.connection.subscriptions if it.channel is self]:
                subscription.unsettled = 0
                self._cancel(subscription)
            self._cluster.unconfirmed.check(waits=True)
        super().close()


def _options_of(message: Any) -> SendOptions:
    """The cluster keeps a task until its time, and orders it by its priority."""
    properties, eta = message["properties"], message["headers"].get("eta")
    priority = int(properties.get("priority") or 0)
    options: SendOptions = {"priority": "low" if priority < 4 else "normal"}
    if priority > 6:
        options["priority"] = "high"
    # A worker reports a time that it cannot read.
    with suppress(TypeError, ValueError, OverflowError):
        options["at"] = datetime.fromisoformat(eta).astimezone()
    # With a time of its own it is the worker that finds a task expired, and records that.
    if properties.get("expiration") is not None and "at" not in options:
        options["ttl"] = max(int(properties["expiration"]), 1) / 1000
    return options


class Transport(virtual.Transport):
    """Its options are `prefix`, by default `celery`, and `confirm_publish`, by default true."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "swarmmq"
    connection_errors = (RecoverableConnectionError,)
    channel_errors = (ChannelError,)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.id, self.pid = uuid.uuid4().hex, os.getpid()
        self.queues: dict[str, _Queue] = {}
        self.subscriptions: list[_Subscription] = []
        self._mailbox: Mailbox | None = None
        self._on_tick: Callable[[], None] | None = None

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, *_: Any, **__: Any) -> str:
        """It names the file of a keyring, but has no secret."""
        return uri

    @_as_kombu()
    def establish_connection(self) -> Any:
        self.cluster = _cluster_at(self.client.hostname, self.client.connect_timeout or 10)
        return super().establish_connection()

    def verify_connection(self, connection: Any) -> bool:
        is_own = self.pid == os.getpid()
        return is_own and self.cluster.client.connection_state not in ("closed", "rejected")

    @property
    def mailbox(self) -> Mailbox:
        self._mailbox = self._mailbox or Mailbox()
        return self._mailbox

    def _deliver_ready(self) -> int:
        """Takes one message of each subscription after the other, while any has one."""
        self.mailbox.take()
        count, active = 0, list(self.subscriptions)
        while active and count < _DELIVERIES_MAX:
            subscription = active.pop(0)
            with _as_kombu():
                received = subscription.poll(self.mailbox)
            if received:
                active.append(subscription)
                message = subscription.channel.admit(subscription, received)
                if message and subscription.callback:
                    count += 1
                    subscription.callback(message)
        return count

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        end = None if timeout is None else time.monotonic() + timeout
        readable = select.poll()
        readable.register(self.mailbox, select.POLLIN)
        while not self._deliver_ready():
            log_warnings()
            left = 1 if end is None else end - time.monotonic()
            if left <= 0:
                raise TimeoutError("timed out")
            readable.poll(min(left, 1) * 1000)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        def deliver() -> None:
            log_warnings()
            if self._deliver_ready() == _DELIVERIES_MAX:
                loop.call_soon(deliver)

        # On each tick too, because a new subscription fetches only once it is polled.
        self._on_tick, self._loop = deliver, loop
        loop.on_tick.add(deliver)
        loop.add_reader(self.mailbox.fileno(), deliver)

    def close_connection(self, connection: Any) -> None:
        if self._on_tick and self.pid == os.getpid():
            self._loop.on_tick.discard(self._on_tick)
            self._loop.remove(self.mailbox.fileno())
            self._on_tick = None
        super().close_connection(connection)


# A new worker then learns from the others which tasks are revoked.
with suppress(ImportError):
    from celery.worker.consumer.mingle import Mingle

    Mingle.compatible_transports.add(Transport.driver_type)
