"""One process of a Kombu program. It makes the same calls on either broker."""

import hashlib
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from typing import Any

import kombu
from amqp.exceptions import ConsumerCancelled

from kombu_model import SHORT_EXPIRES_SECONDS, SHORT_TTL_SECONDS
from processes import described
from steps import Result, Run, comes_true, waited

_PROPERTIES = ["app_id", "correlation_id", "delivery_mode", "expiration", "message_id"]
_PROPERTIES += ["priority", "reply_to", "timestamp", "type"]
# More than any program puts into a queue.
_MESSAGES_MAX = 1000
_COUNT_HINTS = ["is_exact", "active", "holders"]
# A queue whose process is gone may stay this much longer, so that it outlasts a failover.
_END_SECONDS = 30


class Client:
    """Has one method for each verb. Connections and channels open at their first use."""

    def __init__(self, run: Run) -> None:
        # It warns when a channel closes before the response to `recover` has arrived.
        logging.getLogger("amqp").setLevel(logging.ERROR)
        self._run = run
        self._place = ""
        self._connections: dict[str, Any] = {}
        self._channels: dict[str, Any] = {}
        self._consumers: dict[str, Any] = {}
        # For each channel, in the order of delivery, with the name of the queue.
        self._held: dict[str, list[tuple[str, Any]]] = defaultdict(list)
        # For each connection and consumer: what no result has reported yet.
        self._arrived: dict[str, dict[str, list[Result]]] = defaultdict(dict)
        # The queue of each message that a `no_ack` consumer has got since the last wait.
        self._unacknowledged: list[str] = []

    def do(self, place: str, verb: str, arguments: dict[str, Any]) -> Result:
        self._place = place
        try:
            return getattr(self, verb)(**arguments) or {}
        except Exception as error:
            # AMQP closes a channel at its first error. A careful program takes a new one.
            self.close_channel()
            return described(error)

    def declare_exchange(self, exchange: str, kind: str, **flags: Any) -> None:
        self._exchange(exchange, type=kind, **flags).declare()

    def check_exchange(self, exchange: str) -> None:
        self._exchange(exchange).declare(passive=True)

    def delete_exchange(self, exchange: str, if_unused: bool = False) -> None:
        self._exchange(exchange).delete(if_unused=if_unused)

    def declare_queue(self, queue: str, **flags: Any) -> Result:
        hints = {name: flags.pop(name) for name in _COUNT_HINTS if name in flags}
        return _counts(self._queue(queue, **flags).queue_declare(), **hints)

    def count(self, queue: str, **hints: Any) -> Result:
        return _counts(self._queue(queue).queue_declare(passive=True), **hints)

    def purge(self, queue: str, is_exact: bool = True) -> Result:
        purged = self._queue(queue).purge()
        return {"purged": purged} if is_exact else {}

    def delete_queue(self, queue: str, is_exact: bool = True, **conditions: bool) -> Result:
        deleted = self._queue(queue).delete(**conditions)
        return {"deleted": deleted} if is_exact else {}

    def bind(self, queue: str, exchange: str, key: str, match: Any = None) -> None:
        self._queue(queue).bind_to(self._exchange(exchange), key, match)

    def unbind(self, queue: str, exchange: str, key: str, match: Any = None) -> None:
        self._queue(queue).unbind_from(self._exchange(exchange), key, match)

    def publish(
        self,
        exchange: str,
        key: str,
        label: str,
        times: int = 1,
        style: str = "json",
        is_returned: bool = False,
        **options: Any,
    ) -> Result:
        returned: list[str] = []

        def on_return(error: Any, *_: object) -> None:
            returned.append(str(error.reply_code))

        is_mandatory = options.get("mandatory")
        producer = kombu.Producer(self._channel, on_return=on_return if is_mandatory else None)
        for number in range(times):
            content = _content(f"{label}.{number}", style)
            headers = content.pop("headers", {}) | options.get("headers", {})
            producer.publish(
                exchange=self._name(exchange) if exchange else "",
                routing_key=key if exchange else self._name(key),
                **content | options | {"headers": headers},
            )
        if options.get("expiration") == SHORT_TTL_SECONDS:
            time.sleep(1.5 * SHORT_TTL_SECONDS)
        if not is_mandatory:
            return {}
        is_in_time = not is_returned or self._drain_until(lambda: len(returned) >= times)
        return waited(is_in_time, {"returned": list(returned)})

    def get(self, queue: str, no_ack: bool = False, inspects: bool = False) -> Result:
        message = self._queue(queue).get(no_ack=no_ack)
        if message is None:
            return {"got": []}
        if not no_ack:
            self._held[self._place].append((queue, message))
        return {"got": [_message(message, inspects)]}

    def poll(self, queue: str, times: int) -> Result:
        """Gets a message and puts it back at once, as `rpc://` does with an unfinished state."""
        got = []
        for _ in range(times):
            if message := self._queue(queue).get(no_ack=False):
                got.append(_message(message, inspects=False))
                message.requeue()
        return {"got": got}

    def get_all(self, queue: str, inspects: bool = False) -> Result:
        got: list[Result] = []
        while len(got) < _MESSAGES_MAX and (message := self._queue(queue).get(no_ack=False)):
            got.append(_message(message, inspects))
            message.ack()
        return {"got": got}

    def consume(self, queue: str, name: str, prefetch: int = 0, **options: bool) -> Result:
        place = self._place
        no_ack = options.get("no_ack", False)

        def on_message(message: Any) -> None:
            arrived = self._arrived[place[:2]].setdefault(name, [])
            arrived.append(_message(message, options.get("inspects", False)))
            if no_ack:
                self._unacknowledged.append(queue)
            else:
                self._held[place].append((queue, message))

        def start() -> None:
            queues = [self._queue(queue)]
            consumer = kombu.Consumer(
                self._channel, queues, no_ack, auto_declare=False, on_message=on_message
            )
            consumer.qos(prefetch_count=prefetch)
            consumer.consume()
            self._consumers[name] = consumer

        def starts_before_expiry() -> bool:
            self.declare_queue(queue, expires=SHORT_EXPIRES_SECONDS)
            return not self._is_not_found(start)

        if options.get("declares_expiring"):
            return waited(comes_true(starts_before_expiry, self._run.patience_seconds), {})
        start()
        return {}

    def cancel(self, name: str) -> None:
        self._consumers.pop(name).cancel()

    def ack(self, queue: str, index: int, multiple: bool = False) -> None:
        self._take(queue, index, multiple).ack(multiple=multiple)

    def reject(self, queue: str, index: int, requeue: bool = False) -> None:
        self._take(queue, index, with_earlier=False).reject(requeue=requeue)

    def recover(self) -> None:
        self._held[self._place].clear()
        self._channel.basic_recover(requeue=True)

    def close_channel(self) -> None:
        self._held.pop(self._place, None)
        if channel := self._channels.pop(self._place, None):
            channel.close()

    def close_connection(self) -> None:
        name = self._place[:2]
        for place in [place for place in self._channels if place.startswith(name)]:
            del self._channels[place]
            self._held.pop(place, None)
        if connection := self._connections.pop(name, None):
            connection.release()

    def await_deliveries(self, counts: dict[str, int], cancelled: int = 0) -> Result:
        arrived = self._arrived[self._place]
        notices = 0

        def has_all() -> bool:
            has_messages = all(len(arrived.get(name, [])) >= counts[name] for name in counts)
            return has_messages and notices >= cancelled

        while True:
            try:
                is_in_time = self._drain_until(has_all)
                # A message too many shows here, or else in a later result.
                self._drain(0.01)
                break
            except ConsumerCancelled:
                notices += 1
                if notices > cancelled:
                    raise
        del self._arrived[self._place]
        self._unacknowledged.clear()
        return waited(is_in_time, {"got": arrived} | ({"cancelled": notices} if notices else {}))

    def await_count(self, queue: str, active: int = 0, holders: int = 0, **awaited: int) -> Result:
        seen: Result = {}

        def is_reached() -> bool:
            nonlocal seen
            is_exact = "messages" in awaited
            seen = self.count(queue, is_exact=is_exact, active=active, holders=holders)
            return awaited.items() <= seen.items()

        is_in_time = comes_true(is_reached, self._run.patience_seconds)
        return waited(is_in_time, seen)

    def await_no_queue(self, queue: str, expires: bool) -> Result:
        def has_ended() -> bool:
            return self._is_not_found(lambda: self.count(queue))

        seconds = self._run.patience_seconds + _END_SECONDS
        if expires:
            # Each passive declare renews the queue's lease.
            return waited(comes_true(has_ended, seconds, 1.5 * SHORT_EXPIRES_SECONDS, seconds), {})
        return waited(comes_true(has_ended, seconds), {})

    def await_no_exchange(self, exchange: str) -> Result:
        def has_ended() -> bool:
            return self._is_not_found(lambda: self.check_exchange(exchange))

        return waited(comes_true(has_ended, self._run.patience_seconds), {})

    def return_held(self) -> None:
        """Only its next delivery proves that the broker still has an unsettled message."""
        for held in self._held.values():
            for _, message in held:
                message.requeue()
            held.clear()

    def harvest(self) -> Result:
        """Acknowledges what this process has or gets, and counts it by queue."""
        for place in list(self._channels):
            self._place = place
            with suppress(ConsumerCancelled):
                self._drain(0.01)
        counts = Counter(self._unacknowledged)
        self._unacknowledged.clear()
        for held in self._held.values():
            for queue, message in held:
                message.ack()
                counts[queue] += 1
            held.clear()
        return {"counts": counts}

    @property
    def _connection(self) -> Any:
        name = self._place[:2]
        if name not in self._connections:
            options = {"confirm_publish": True, "prefix": self._run.id}
            connection = kombu.Connection(self._run.url, transport_options=options)
            connection.connect_timeout = 60
            self._connections[name] = connection
        return self._connections[name]

    @property
    def _channel(self) -> Any:
        if self._place not in self._channels:
            self._channels[self._place] = self._connection.channel()
        return self._channels[self._place]

    def _name(self, name: str) -> str:
        return f"{self._run.id}{name}"

    def _queue(self, name: str, **flags: Any) -> Any:
        return kombu.Queue(self._name(name), channel=self._channel, **flags)

    def _exchange(self, name: str, **flags: Any) -> Any:
        return kombu.Exchange(self._name(name), channel=self._channel, **flags)

    def _take(self, queue: str, index: int, with_earlier: bool) -> Any:
        held = self._held[self._place]
        position = [at for at, entry in enumerate(held) if entry[0] == queue][index]
        message = held[position][1]
        del held[0 if with_earlier else position : position + 1]
        return message

    def _is_not_found(self, call: Callable[[], object]) -> bool:
        try:
            call()
        except self._connection.channel_errors as error:
            self.close_channel()
            # 405: the exclusive queue of a connection that is about to end.
            if str(error.reply_code) not in ("404", "405"):
                raise
            return str(error.reply_code) == "404"
        return False

    def _drain(self, seconds: float) -> None:
        with suppress(TimeoutError):
            self._connection.drain_events(timeout=seconds)

    def _drain_until(self, condition: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + self._run.patience_seconds
        while not condition() and time.monotonic() < deadline:
            self._drain(0.5)
        return condition()


def _counts(declared: Any, is_exact: bool = True, active: int = 0, holders: int = 0) -> Result:
    counts = {"consumers": declared.consumer_count}
    if active < declared.consumer_count <= active + holders:
        counts = {"consumers": active, "counts_holders": True}
    return counts | {"messages": declared.message_count} if is_exact else counts


def _content(label: str, style: str) -> dict[str, Any]:
    """Arguments for `Producer.publish`."""
    nested = {"text": "é\n", "number": -(2**40), "list": [1, "a", None], "table": {"yes": True}}
    typed = {"real": 0.5, "decimal": Decimal("1.25"), "time": datetime(2030, 1, 2, 3, 4, 5)}
    properties = {"correlation_id": label, "message_id": label, "reply_to": "r", "app_id": "a"}
    styles: dict[str, dict[str, Any]] = {
        "json": {"body": label},
        "text": {"body": f"{label}\né", "content_type": "text/plain"},
        "binary": {"body": label.encode() + b"\n\0\xff", "content_type": "application/data"},
        "empty": {"body": b"", "content_type": "application/data"},
        "large": {"body": label + "x" * 200_000},
        "compressed": {"body": label, "compression": "zlib"},
        "headers": {"body": label, "headers": nested},
        "typed_headers": {"body": label, "headers": typed},
        "properties": {"body": label, "type": "t", "timestamp": 1_900_000_000, **properties},
    }
    return styles[style]


def _message(message: Any, inspects: bool) -> Result:
    body = repr(message.payload)
    if len(body) > 60:
        body = f"{body[:20]} {hashlib.sha256(body.encode()).hexdigest()[:16]}"
    delivery = message.delivery_info
    result = {"body": body, "redelivered": delivery.get("redelivered")}
    if inspects:
        result |= {name: delivery.get(name) for name in ("exchange", "routing_key")}
        result |= {name: repr(message.properties.get(name)) for name in _PROPERTIES}
        result["headers"] = repr(sorted(message.headers.items()))
        result["content"] = f"{message.content_type} {message.content_encoding}"
        result["body_type"] = type(message.body).__name__
    return result
