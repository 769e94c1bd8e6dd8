"""Plans a Kombu program with a small model of RabbitMQ.

The model judges nothing. It knows what to wait for after a step whose effect arrives later, and
which steps would leave a result to chance. If it is wrong, RabbitMQ misses a deadline, and the
judge fails.

A place such as `A1x` is channel `x` of connection 1 of process `A`.
"""

import pickle
from dataclasses import dataclass, field, replace
from typing import Any

from steps import Step, UnfitError, require

OBSERVER = "O1x"
SHORT_TTL_SECONDS = 0.2
SHORT_EXPIRES_SECONDS = 2


@dataclass(order=True)
class Message:
    rank: int
    number: int
    is_expired: bool


@dataclass
class Consumer:
    place: str
    name: str
    prefetch: int
    no_ack: bool


@dataclass(eq=False)
class Queue:
    name: str
    flags: dict[str, Any]
    # The connection of an exclusive queue.
    owner: str | None
    ready: list[Message] = field(default_factory=list)
    consumers: list[Consumer] = field(default_factory=list)

    @property
    def expires_soon(self) -> bool:
        return self.flags.get("expires") == SHORT_EXPIRES_SECONDS

    @property
    def has_short_ttl(self) -> bool:
        return self.flags.get("message_ttl") == SHORT_TTL_SECONDS

    @property
    def has_exact_count(self) -> bool:
        """RabbitMQ counts an expired message until that reaches the head."""
        return not any(message.is_expired for message in self.ready)

    def drop_expired(self) -> None:
        while self.ready and self.ready[0].is_expired:
            del self.ready[0]


@dataclass
class Binding:
    queue: str
    key: str
    match: dict[str, Any] | None


@dataclass
class Exchange:
    kind: str
    flags: dict[str, Any]
    bindings: list[Binding] = field(default_factory=list)


@dataclass(eq=False)
class Held:
    """A message that is delivered and not settled."""

    place: str
    queue: Queue
    message: Message
    consumer: str | None
    # The step that caused the delivery. Within one step, queues deliver in any order.
    step: int


@dataclass
class Effects:
    """What one step has caused."""

    place: str
    hints: dict[str, Any] = field(default_factory=dict)
    situations: list[str] = field(default_factory=list)
    is_refused: bool = False
    # For each connection: how many messages each consumer gets, and how many are cancelled.
    deliveries: dict[str, dict[str, int]] = field(default_factory=dict)
    cancellations: dict[str, int] = field(default_factory=dict)
    # Queues whose counts change later, with the channel that must ask for them, if one must.
    changing: dict[str, str | None] = field(default_factory=dict)
    ending_queues: list[Queue] = field(default_factory=list)
    ending_exchanges: list[str] = field(default_factory=list)


class RefusedError(Exception):
    """RabbitMQ closes the channel. The argument names the situation."""


class Model:
    """Has one method for each verb of a program."""

    def __init__(self) -> None:
        self.queues: dict[str, Queue] = {}
        self.exchanges: dict[str, Exchange] = {}
        self.held: list[Held] = []
        # For each queue: the messages that the last step has left to be settled or delivered.
        self.kept: dict[str, int] = {}
        self._steps = 0
        self._published = 0
        self._effects = Effects(OBSERVER)

    def take(self, step: Step) -> list[Step]:
        """Returns the step with its waits. If it is unfit, returns nothing and changes nothing."""
        before = pickle.dumps(self.__dict__)
        self._steps += 1
        self._effects = Effects(step.place)
        try:
            try:
                getattr(self, step.verb)(step.place, **step.arguments)
            except RefusedError as refusal:
                self._effects.is_refused = True
                self._note(str(refusal))
                self._close(step.place)
            self.kept = {name: self._count_kept(queue) for name, queue in self.queues.items()}
            for queue in self.queues.values():
                self._deliver(queue)
        except UnfitError:
            self.__dict__ = pickle.loads(before)
            return []
        planned = replace(
            step,
            hints=self._effects.hints,
            situations=tuple(dict.fromkeys(self._effects.situations)),
            is_refused=self._effects.is_refused,
        )
        return [planned, *self._waits()]

    def place_with_access(self, queue: Queue) -> str:
        return f"{queue.owner}z" if queue.owner else OBSERVER

    def declare_exchange(self, place: str, exchange: str, kind: str, **flags: Any) -> None:
        known = self.exchanges.setdefault(exchange, Exchange(kind, flags))
        if known.kind != kind or known.flags != flags:
            raise RefusedError("exchange-redeclared-differently")

    def check_exchange(self, place: str, exchange: str) -> None:
        self._exchange(exchange)

    def delete_exchange(self, place: str, exchange: str, if_unused: bool = False) -> None:
        if exchange in self.exchanges and if_unused and self.exchanges[exchange].bindings:
            raise RefusedError("exchange-in-use")
        self.exchanges.pop(exchange, None)

    def declare_queue(self, place: str, queue: str, **flags: Any) -> None:
        owner = place[:2] if flags.get("exclusive") else None
        if owner:
            # Kombu makes an exclusive queue auto-delete, and RabbitMQ makes it transient.
            flags |= {"auto_delete": True, "durable": False}
        known = self.queues.setdefault(queue, Queue(queue, flags, owner))
        if known.owner not in (None, place[:2]):
            raise RefusedError("queue-of-another-connection")
        if known.flags != flags:
            raise RefusedError("queue-redeclared-differently")
        self.count(place, queue)

    def count(self, place: str, queue: str) -> None:
        known = self._queue(place, queue)
        self._effects.hints |= {"is_exact": known.has_exact_count} | self._tolerance(known, place)

    def purge(self, place: str, queue: str) -> None:
        self._effects.hints["is_exact"] = self._queue(place, queue).has_exact_count
        self.queues[queue].ready.clear()
        if any(held.queue is self.queues[queue] for held in self.held):
            self._note("purge-with-unsettled-messages")

    def delete_queue(
        self, place: str, queue: str, if_unused: bool = False, if_empty: bool = False
    ) -> None:
        if queue not in self.queues:
            return
        known = self._queue(place, queue)
        self._effects.hints["is_exact"] = known.has_exact_count
        if if_unused and known.consumers or if_empty and known.ready:
            raise RefusedError("queue-in-use")
        if if_unused:
            self._note_holders(known)
        for consumer in known.consumers:
            connection = consumer.place[:2]
            # The notice would be raised in the middle of this call.
            require(connection != place[:2])
            cancellations = self._effects.cancellations
            cancellations[connection] = cancellations.get(connection, 0) + 1
            self._note("queue-deleted-under-a-consumer")
        self._remove(known)

    def bind(self, place: str, queue: str, exchange: str, key: str, match: Any = None) -> None:
        bindings = self._exchange(exchange).bindings
        self._queue(place, queue)
        if Binding(queue, key, match) not in bindings:
            bindings.append(Binding(queue, key, match))

    def unbind(self, place: str, queue: str, exchange: str, key: str, match: Any = None) -> None:
        if queue in self.queues and exchange in self.exchanges:
            self._queue(place, queue)
            self._unbind(exchange, [Binding(queue, key, match)])

    def publish(self, place: str, exchange: str, key: str, times: int = 1, **options: Any) -> None:
        queues = self._route(exchange, key, options.get("headers", {}))
        if options.get("mandatory") and not queues:
            self._effects.hints["is_returned"] = True
            self._note("mandatory-without-a-route")
        expires_soon = options.get("expiration") == SHORT_TTL_SECONDS
        for queue in queues:
            has_priorities = "max_priority" in queue.flags
            priority = options.get("priority", 0)
            if priority:
                self._note("priority")
            is_expired = expires_soon or queue.has_short_ttl
            if is_expired:
                require(not queue.consumers and not has_priorities)
                self._effects.changing[queue.name] = None
            for _ in range(times):
                self._published += 1
                rank = -priority if has_priorities else 0
                queue.ready.append(Message(rank, self._published, is_expired))
            queue.ready.sort()

    def get(self, place: str, queue: str, no_ack: bool = False, inspects: bool = False) -> None:
        known = self._queue(place, queue)
        if not known.ready:
            return
        message = known.ready.pop(0)
        if no_ack:
            self._effects.changing[queue] = place
        else:
            self.held.append(Held(place, known, message, None, self._steps))

    def poll(self, place: str, queue: str, times: int) -> None:
        self._note_return(self._queue(place, queue))
        self._effects.changing[queue] = place

    def get_all(self, place: str, queue: str, inspects: bool = False) -> None:
        self._queue(place, queue).ready.clear()
        self._effects.changing[queue] = place

    def consume(self, place: str, queue: str, name: str, **options: Any) -> None:
        if options.get("declares_expiring"):
            require(queue not in self.queues)
            self.queues[queue] = Queue(queue, {"expires": SHORT_EXPIRES_SECONDS}, None)
        known = self._queue(place, queue)
        require(not known.has_short_ttl)
        consumer = Consumer(place, name, options.get("prefetch", 0), options.get("no_ack", False))
        for other in self.consumers():
            if other.place == place and other.prefetch != consumer.prefetch:
                self._note("prefetch-changed-beside-a-consumer")
        known.consumers.append(consumer)
        self._effects.changing[queue] = None

    def consumers(self) -> list[Consumer]:
        return [consumer for queue in self.queues.values() for consumer in queue.consumers]

    def cancel(self, place: str, name: str) -> None:
        named = [consumer for consumer in self.consumers() if consumer.name == name]
        require(named and named[0].place == place)
        if self._has_capacity(named[0]) and any(held.consumer == name for held in self.held):
            self._note("cancelled-with-unsettled-messages")
        self._cancel(named)

    def ack(self, place: str, queue: str, index: int, multiple: bool = False) -> None:
        chosen = self._chosen(place, queue, index)
        settled = [chosen]
        if multiple:
            own = [held for held in self.held if held.place == place]
            require(
                all(held.consumer == chosen.consumer for held in own if held.step == chosen.step)
            )
            settled = own[: own.index(chosen) + 1]
        self._settle(settled, place, requeue=False)

    def reject(self, place: str, queue: str, index: int, requeue: bool = False) -> None:
        self._settle([self._chosen(place, queue, index)], place, requeue)

    def recover(self, place: str) -> None:
        self._settle([held for held in self.held if held.place == place], place, requeue=True)

    def close_channel(self, place: str) -> None:
        self._close(place)

    def close_connection(self, place: str) -> None:
        self._close(place[:2])

    def kill(self, place: str) -> None:
        if any(held.place[0] == place[0] for held in self.held):
            self._note("killed-with-unsettled-messages")
        for queue in self.queues.values():
            # A count could not tell its consumer from a holder.
            is_reading = any(consumer.place[0] == place[0] for consumer in queue.consumers)
            require(not is_reading or not self._holders(queue, place))
        self._close(place[0])

    def pause(self, place: str, seconds: float) -> None:
        """Nothing that is left may expire."""

    def _note(self, situation: str) -> None:
        self._effects.situations.append(situation)

    def _count_kept(self, queue: Queue) -> int:
        ready = sum(not message.is_expired for message in queue.ready)
        return ready + sum(held.queue is queue for held in self.held)

    def _holders(self, queue: Queue, place: str) -> int:
        """The getters and cancelled consumers of other processes that have unsettled messages."""
        active = {consumer.name for consumer in queue.consumers}
        foreign = [held for held in self.held if held.queue is queue and held.place[0] != place[0]]
        return len({(held.place, held.consumer) for held in foreign if held.consumer not in active})

    def _note_holders(self, queue: Queue) -> None:
        if self._holders(queue, self._effects.place):
            self._note("unused-queue-ends-beside-a-holder")

    def _note_return(self, queue: Queue) -> None:
        if len(queue.ready) > 1:
            self._note("message-returns-among-others")

    def _tolerance(self, queue: Queue, place: str) -> dict[str, Any]:
        """Lets a count report holders apart from consumers, if the broker counts them."""
        holders = self._holders(queue, place)
        return {"active": len(queue.consumers), "holders": holders} if holders else {}

    def _exchange(self, name: str) -> Exchange:
        if name not in self.exchanges:
            raise RefusedError("missing-exchange")
        return self.exchanges[name]

    def _queue(self, place: str, name: str) -> Queue:
        if name not in self.queues:
            raise RefusedError("missing-queue")
        if self.queues[name].owner not in (None, place[:2]):
            raise RefusedError("queue-of-another-connection")
        return self.queues[name]

    def _route(self, exchange: str, key: str, headers: dict[str, Any]) -> list[Queue]:
        if not exchange:
            if key in self.queues:
                return [self.queues[key]]
            self._note("publish-to-a-missing-queue")
            return []
        if exchange not in self.exchanges:
            raise RefusedError("publish-to-a-missing-exchange")
        known = self.exchanges[exchange]
        matching = [bound for bound in known.bindings if _matches(known.kind, bound, key, headers)]
        return [self.queues[name] for name in dict.fromkeys(bound.queue for bound in matching)]

    def _chosen(self, place: str, queue: str, index: int) -> Held:
        own = [held for held in self.held if held.place == place and held.queue.name == queue]
        require(index < len(own))
        return own[index]

    def _settle(self, settled: list[Held], requester: str | None, requeue: bool) -> None:
        for held in settled:
            self.held.remove(held)
            if self.queues.get(held.queue.name) is not held.queue:
                continue
            self._effects.changing[held.queue.name] = requester
            if requeue:
                held.queue.ready.append(held.message)
                held.queue.ready.sort()
                self._note_return(held.queue)

    def _cancel(self, cancelled: list[Consumer]) -> None:
        for queue in list(self.queues.values()):
            left = [consumer for consumer in queue.consumers if consumer not in cancelled]
            if left == queue.consumers:
                continue
            queue.consumers = left
            self._effects.changing.setdefault(queue.name, None)
            if not left and (queue.flags.get("auto_delete") or queue.expires_soon):
                self._note_holders(queue)
                if queue.expires_soon and any(held.queue is queue for held in self.held):
                    self._note("unused-queue-ends-beside-a-holder")
                self._end(queue)

    def _close(self, prefix: str) -> None:
        """Closes a channel, a connection or a process."""
        returned = [held for held in self.held if held.place.startswith(prefix)]
        cancelled = [consumer for consumer in self.consumers() if consumer.place.startswith(prefix)]
        for queue in self.queues.values():
            # Channels close in any order, and a consumer would see that order.
            holders = {held.place for held in returned if held.queue is queue}
            readers = {consumer.place for consumer in queue.consumers if consumer in cancelled}
            require(not holders or not queue.consumers or len(holders | readers) == 1)
        self._settle(returned, None, requeue=True)
        self._cancel(cancelled)
        for queue in list(self.queues.values()):
            if queue.owner and queue.owner.startswith(prefix):
                self._end(queue)

    def _end(self, queue: Queue) -> None:
        self._effects.ending_queues.append(queue)
        self._remove(queue)

    def _remove(self, queue: Queue) -> None:
        del self.queues[queue.name]
        for name, exchange in list(self.exchanges.items()):
            self._unbind(name, [bound for bound in exchange.bindings if bound.queue == queue.name])

    def _unbind(self, name: str, removed: list[Binding]) -> None:
        exchange = self.exchanges[name]
        left = [binding for binding in exchange.bindings if binding not in removed]
        if exchange.bindings and not left and exchange.flags.get("auto_delete"):
            del self.exchanges[name]
            self._effects.ending_exchanges.append(name)
            self._note("auto-delete-exchange-ends")
        exchange.bindings = left

    def _has_capacity(self, consumer: Consumer) -> bool:
        unsettled = sum(held.consumer == consumer.name for held in self.held)
        return consumer.no_ack or not consumer.prefetch or unsettled < consumer.prefetch

    def _deliver(self, queue: Queue) -> None:
        while True:
            if queue.ready and queue.ready[0].is_expired:
                self._effects.changing.setdefault(queue.name, None)
                queue.drop_expired()
            takers = [consumer for consumer in queue.consumers if self._has_capacity(consumer)]
            if not queue.ready or not takers:
                return
            require(len(takers) == 1)
            taker = takers[0]
            message = queue.ready.pop(0)
            if not taker.no_ack:
                self.held.append(Held(taker.place, queue, message, taker.name, self._steps))
            counts = self._effects.deliveries.setdefault(taker.place[:2], {})
            counts[taker.name] = counts.get(taker.name, 0) + 1
            if not self._effects.changing.get(queue.name):
                self._effects.changing[queue.name] = taker.place

    def _waits(self) -> list[Step]:
        effects = self._effects
        waits = []
        for connection in sorted(effects.deliveries | effects.cancellations):
            arguments: dict[str, Any] = {"counts": effects.deliveries.get(connection, {})}
            if connection in effects.cancellations:
                arguments["cancelled"] = effects.cancellations[connection]
            waits.append(Step(connection, "await_deliveries", arguments))
        for queue in effects.ending_queues:
            arguments = {"queue": queue.name}
            hints = {"expires": queue.expires_soon}
            waits.append(Step(OBSERVER, "await_no_queue", arguments, hints))
        for name in effects.ending_exchanges:
            waits.append(Step(OBSERVER, "await_no_exchange", {"exchange": name}))
        for name, requester in effects.changing.items():
            if changing := self.queues.get(name):
                arguments = {"queue": name, "consumers": len(changing.consumers)}
                if changing.has_exact_count:
                    arguments["messages"] = len(changing.ready)
                place = requester or self.place_with_access(changing)
                hints = self._tolerance(changing, place)
                waits.append(Step(place, "await_count", arguments, hints))
        return [replace(wait, is_wait=True) for wait in waits]


def plan(steps: list[Step]) -> list[Step]:
    model = Model()
    return [planned for step in steps if not step.is_wait for planned in model.take(step)]


def audited(steps: list[Step]) -> list[Step]:
    """Replaces the waits of the last step with one that takes all messages that must be left."""
    model = Model()
    for step in steps:
        if not step.is_wait:
            model.take(step)
    places = {name: model.place_with_access(queue) for name, queue in model.queues.items()}
    return [*steps, Step(OBSERVER, "audit", {"kept": model.kept}, {"places": places}, is_wait=True)]


def _matches(kind: str, binding: Binding, key: str, headers: dict[str, Any]) -> bool:
    if kind == "direct":
        return binding.key == key
    if kind == "topic":
        return _matches_words(_words(binding.key), _words(key))
    if kind == "headers":
        match = dict(binding.match or {})
        combine = any if match.pop("x-match", "all") == "any" else all
        return combine(headers.get(name) == value for name, value in match.items())
    return True


def _words(key: str) -> list[str]:
    return key.split(".") if key else []


def _matches_words(pattern: list[str], words: list[str]) -> bool:
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(_matches_words(pattern[1:], words[taken:]) for taken in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and _matches_words(pattern[1:], words[1:])
