"""A channel of Kombu, with the methods of AMQP 0-9-1. The native module routes and keeps queues."""

from __future__ import annotations

import collections
import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from amqp.exceptions import AMQPNotImplementedError, ConsumerCancelled, error_for_code
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from .._native import Call, Message, QueueState
from .._waiting import block, log
from ..errors import Error
from . import _messages, _old_layout, _once
from ._cluster import MESSAGE_BYTES_MAX, as_kombu, has_code, refusal
from ._messages import Outgoing, Raw
from ._subscription import Subscription

if TYPE_CHECKING:
    from . import Transport

T = TypeVar("T")

# A `get` looks again after this time whether another consumer has taken the message.
_GET_SECONDS = 0.5
# It gives up after this time: the queue is paused, or its messages pause before a retry.
_GET_SECONDS_MAX = 5
_NO_ROUTE = 312


class Channel(virtual.Channel):
    """Kombu's base class only builds messages here."""

    supports_fanout = True
    do_restore = False
    body_encoding = None
    confirm_publish = True
    from_transport_options = ("confirm_publish",)

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self.events: dict[str, set[Callable[..., object]]] = collections.defaultdict(set)
        self.consumers: dict[str, Subscription] = {}
        self._cluster = connection.cluster
        self._host = connection.cluster.host
        self._queues = connection.queues
        self._settlements = connection.settlements
        # By queue. Each has messages that are not settled.
        self._getters: dict[str, Subscription] = {}
        self._held: dict[int, tuple[Subscription, Message]] = {}
        self._tags = itertools.count(1)

    @contextmanager
    def _method(self) -> Iterator[None]:
        """As in AMQP, a refusal cancels the channel's consumers and returns their messages."""
        with as_kombu():
            try:
                yield
            except Error as error:
                if refusal(error):
                    self._reset()
                raise

    def _call(self, start: Callable[[], Call[T]]) -> T:
        """Calls the cluster after all that this connection has sent without waiting."""
        with self._method():
            self._settlements.check(waits=True)
            self._cluster.unconfirmed.check(waits=True)
            return block(start())

    # Exchanges and queues

    def exchange_declare(
        self,
        exchange: str = "",
        type: str | None = "direct",
        durable: bool = False,
        auto_delete: bool = True,
        arguments: dict[str, Any] | None = None,
        passive: bool | None = False,
        **_: Any,
    ) -> None:
        if passive:
            return self._call(lambda: self._host.check_exchange(exchange))
        alternate = (arguments or {}).get("alternate-exchange")
        options = (type or "direct", bool(durable), bool(auto_delete), alternate)
        return self._call(lambda: self._host.declare_exchange(exchange, *options))

    def exchange_delete(self, exchange: str, if_unused: bool = False, **_: Any) -> None:
        self._call(lambda: self._host.delete_exchange(exchange, bool(if_unused)))

    def exchange_bind(self, *_: Any, **__: Any) -> None:
        raise AMQPNotImplementedError("SwarmMQ binds no exchange to another; bind its queues")

    exchange_unbind = exchange_bind

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str | None = "",
        passive: bool = False,
        durable: bool = False,
        exclusive: bool = False,
        auto_delete: bool = True,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        options = (bool(durable), bool(exclusive), bool(auto_delete), arguments or {})
        if passive:
            state = self._inspect(queue or "")
        else:
            state = self._call(lambda: self._queues.declare_queue(queue or "", *options))
        consumers = max(state.subscriptions - self._cluster.idle[state.name], 0)
        return queue_declare_ok_t(state.name, state.messages, consumers)

    def _inspect(self, queue: str) -> QueueState:
        return self._call(lambda: self._queues.inspect_queue(queue))

    def queue_bind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str | None = "",
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> None:
        self._call(lambda: self._queues.bind(queue, exchange, routing_key or "", arguments or {}))

    def queue_unbind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str | None = "",
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> None:
        self._call(lambda: self._queues.unbind(queue, exchange, routing_key or "", arguments or {}))

    def queue_purge(self, queue: str, **_: Any) -> int:
        return self._call(lambda: self._queues.purge_queue(queue))

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> int:
        idle = self._cluster.idle[queue] if if_unused else None
        return self._call(lambda: self._queues.delete_queue(queue, idle, bool(if_empty)))

    def after_reply_message_received(self, queue: str) -> None:
        """A queue for replies has ended with its consumer."""

    # Publishing

    def basic_publish(
        self,
        message: Raw,
        exchange: str | None = "",
        routing_key: str | None = "",
        mandatory: bool = False,
        **_: Any,
    ) -> None:
        exchange = exchange or ""
        routing_key = routing_key or ""
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        outgoing = _messages.outgoing(message, exchange, routing_key)
        revoked_ids = _messages.revoked_ids(message, exchange)
        is_event = bool(exchange) and _messages.is_event(message)
        name = None if is_event else _once.next_name()
        must_wait = mandatory or revoked_ids or name
        try:
            if exchange and not is_event:
                _old_layout.await_bindings(self._cluster, self, exchange, routing_key)
            if not must_wait and (is_event or not self.confirm_publish):
                calls = self._cluster.events if is_event else self._cluster.unconfirmed
                calls.add(block(self._host.publish_later(outgoing, is_event)))
                return
            self._cluster.unconfirmed.check(waits=True)
            if not self._publish(outgoing, name):
                self._unrouted(message, outgoing, mandatory, name)
            if revoked_ids:
                self._revoke(revoked_ids)
        except Error as error:
            if refused := refusal(error):
                self._reset()
                raise refused from error
            # Not an error of the connection: the client has repeated the message already, and a
            # second call could store it twice.
            raise OperationalError(str(error)) from error

    def _publish(self, outgoing: Outgoing, name: str | None) -> int:
        """Returns the number of queues that have the message. With a name, they store it once."""
        if name:
            return _once.publish(self._cluster, outgoing, name)
        return block(self._host.publish(outgoing))

    def _unrouted(
        self, message: Raw, outgoing: Outgoing, mandatory: bool, name: str | None
    ) -> None:
        """RabbitMQ drops a message without a queue. A task must not vanish like that."""
        if mandatory:
            error = error_for_code(_NO_ROUTE, "NO_ROUTE", (60, 50), AMQPNotImplementedError)
            if not self.events["basic_return"]:
                raise error
            message["properties"]["delivery_tag"] = None
            returned = self.Message(message, channel=self)
            for on_return in self.events["basic_return"]:
                on_return(error, outgoing.exchange, outgoing.routing_key, returned)
        elif _messages.is_task(message) and outgoing.exchange:
            log.warning(
                "task %s is dropped: no queue is bound to exchange %r for routing key %r",
                message["headers"]["id"],
                outgoing.exchange,
                outgoing.routing_key,
            )
        elif _messages.is_task(message):
            address = self._host.address_of(outgoing.routing_key)
            client = self._cluster.client
            client.create_address(
                address, "none", message_bytes_max=MESSAGE_BYTES_MAX, dedup_window=0
            )
            if not self._publish(outgoing, name):
                raise OperationalError(f"the task is not stored: {address} was removed again")

    def _revoke(self, task_ids: list[str]) -> None:
        """Workers forget a revocation, so the tasks that still wait are deleted."""
        names = [name for task_id in task_ids for name in _messages.task_names(task_id)]
        for queue, data in block(self._host.withdraw(names)):
            if raw := _messages.decode(data):
                block(self._host.publish(_messages.revocation_notice(raw, queue)))

    # Consuming

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """As in RabbitMQ, only a global count reaches the consumers that exist."""
        self.qos.prefetch_count = prefetch_count
        if apply_global:
            for subscription in self.consumers.values():
                subscription.limit(prefetch_count)

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        on_cancel: Callable[[str], object] | None = None,
        exclusive: bool = False,
        **_: Any,
    ) -> str:
        if exclusive:
            raise AMQPNotImplementedError("SwarmMQ has no exclusive consumers, but such queues")
        state = self._inspect(queue)
        with self._method():
            _old_layout.warn_once(self._cluster)
            subscription = Subscription(self._cluster, state, no_ack, callback)
            subscription.on_cancel = on_cancel
            subscription.limit(self.qos.prefetch_count)
            self.consumers[consumer_tag] = subscription
            block(self._queues.consumer_began(state))
        return consumer_tag

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        if subscription := self.consumers.pop(consumer_tag, None):
            self._stop(subscription)
            if subscription.queue.is_auto_delete:
                self._end_if_unused(subscription.queue.name)

    def _stop(self, subscription: Subscription) -> None:
        subscription.stop()
        if not subscription.unsettled:
            self._settlements.check(waits=True)
            subscription.close()

    def _end_if_unused(self, queue: str) -> None:
        # In an outage a worker must go on. The cluster ends the queue later.
        if self._cluster.client.connection_state != "connected":
            return
        try:
            block(self._queues.consumer_ended(queue, self._cluster.idle[queue]))
        except Error as error:
            log.warning("queue %r ends later than its last consumer: %s", queue, error)

    def deliver_next(self, consumer_tag: str) -> bool:
        """Hands the consumer its next message. False: there is none now."""
        subscription = self.consumers.get(consumer_tag)
        with as_kombu():
            try:
                received = subscription and subscription.poll(self.connection.mailbox)
            except Error as error:
                if not subscription or not has_code(error, "address_removed", "group_removed"):
                    raise
                self._cancelled_by_cluster(consumer_tag, subscription)
                return True
        if not subscription or not received:
            return False
        message = self._admit(subscription, received)
        if message and subscription.callback:
            message.delivery_info["consumer_tag"] = consumer_tag
            with _messages.heeding_revocation(message.properties, message.headers):
                subscription.callback(message)
        return True

    def _cancelled_by_cluster(self, consumer_tag: str, subscription: Subscription) -> None:
        del self.consumers[consumer_tag]
        self._stop(subscription)
        if not subscription.on_cancel:
            raise ConsumerCancelled(f"queue {subscription.queue.name!r} was deleted")
        subscription.on_cancel(consumer_tag)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        end = time.monotonic() + _GET_SECONDS_MAX
        while (state := self._inspect(queue)).messages > state.delayed and time.monotonic() < end:
            with self._method():
                getter = self._getters.pop(queue, None)
                getter = getter or Subscription(self._cluster, state, no_ack, None)
                getter.no_ack = no_ack
                message = None
                try:
                    if received := getter.receive(_GET_SECONDS):
                        message = self._admit(getter, received)
                finally:
                    # One that has waited in vain would go on fetching.
                    if message and getter.unsettled:
                        self._getters[queue] = getter
                    else:
                        self._stop(getter)
            if message:
                return message
        return None

    def _admit(self, subscription: Subscription, received: Message) -> Any:
        """The message for Kombu. `None`: it is not of this transport."""
        raw = _messages.decode(received.body)
        if not raw:
            self._settlements.add(received._dead_letter("it is no message of Kombu"))
            self._settlements.check(waits=True)
            return None
        properties = raw["properties"]
        properties["delivery_info"]["redelivered"] = received.redelivered
        properties["delivery_tag"] = next(self._tags)
        if subscription.no_ack:
            self._settlements.add(received._ack())
        else:
            self._held[properties["delivery_tag"]] = subscription, received
            subscription.unsettled += 1
            if subscription.has_slots and not _messages.is_task(raw):
                received._begin().poll()
        message = self.Message(raw, channel=self)
        if message.content_encoding and not message.headers.get("compression"):
            # RabbitMQ's client does that, and leaves what is no text as it is.
            with suppress(LookupError, UnicodeError):
                message.body = message.body.decode(message.content_encoding)
        return message

    def begin_task(self, delivery_tag: int) -> None:
        """From now on the task is to blame if this process dies. Any thread may call it."""
        if held := self._held.get(delivery_tag):
            block(held[1]._begin())

    # Settling

    def _settle(self, tag: int, settlement: Callable[[Message], Call[None]]) -> None:
        # Otherwise the channel has returned it.
        if not (held := self._held.pop(tag, None)):
            return
        subscription, received = held
        call = settlement(received)
        with suppress(Error):
            # That starts it. An error comes again when it is checked.
            call.poll()
        self._settlements.add(call)
        subscription.unsettled -= 1
        if not subscription.callback and not subscription.unsettled:
            if self._getters.get(subscription.queue.name) is subscription:
                del self._getters[subscription.queue.name]
            self._stop(subscription)

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        earlier = [tag for tag in self._held if tag < delivery_tag] if multiple else []
        for tag in [*earlier, delivery_tag]:
            self._settle(tag, Message._ack)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """A requeue is no failed attempt. What no other queue takes becomes a dead letter."""
        if requeue:
            self._settle(delivery_tag, Message._release)
        elif self._pass_to_dead_letter_exchange(delivery_tag):
            self._settle(delivery_tag, Message._ack)
        else:
            self._settle(delivery_tag, lambda held: held._dead_letter("rejected by its worker"))

    def _pass_to_dead_letter_exchange(self, tag: int) -> bool:
        if tag not in self._held:
            return False
        subscription, received = self._held[tag]
        target = subscription.queue.dead_letter_target
        raw = target and _messages.decode(received.body)
        if not target or not raw:
            return False
        try:
            rejected = _messages.rejected(raw, subscription.queue.name, *target)
            return block(self._host.publish(rejected)) > 0
        except Error as error:
            log.warning("a rejected message stays a dead letter of its queue: %s", error)
            return False

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._held):
            self._settle(tag, Message._release)

    def _reset(self) -> None:
        """Cancels all consumers, and returns the messages that are not settled."""
        consumers = list(self.consumers.values())
        self.consumers.clear()
        for subscription in consumers:
            self._stop(subscription)
        # A message that is only dropped would count a failed attempt.
        self.basic_recover()
        for queue in {it.queue.name for it in consumers if it.queue.is_auto_delete}:
            self._end_if_unused(queue)

    def close(self) -> None:
        # A child has copies of its parent's channels.
        if not self.closed and self.connection and self.connection.pid == os.getpid():
            self._reset()
            self._cluster.unconfirmed.check(waits=True)
        super().close()
