"""Generates Kombu programs, and runs them. Each seed uses its own subset of the features."""

import random
import time
from collections import Counter
from typing import Any

from kombu_client import Client
from kombu_model import OBSERVER, SHORT_EXPIRES_SECONDS, SHORT_TTL_SECONDS, Model, audited, plan
from processes import Process
from steps import LONG_PAUSE_SECONDS, Language, Result, Run, Step, comes_true, waited

_KINDS = ["direct", "topic", "fanout", "headers"]
# The share of the seeds that have each feature.
_FEATURES = {
    **dict.fromkeys(_KINDS, 0.45),
    **dict.fromkeys(["processes", "connections", "channels", "get", "consume", "count"], 0.6),
    **dict.fromkeys(["prefetch", "cancel", "unbind", "requeue", "close"], 0.5),
    **dict.fromkeys(["no_ack", "ack_multiple", "reject", "recover", "purge", "delete"], 0.3),
    **dict.fromkeys(["transient", "exclusive", "auto_delete", "mandatory", "properties"], 0.3),
    **dict.fromkeys(["poll", "kill", "redeclare", "missing", "odd_names", "long_life"], 0.25),
    **dict.fromkeys(["expires", "message_ttl", "expiration", "priority", "mixed_prefetch"], 0.12),
    "auto_delete_exchange": 0.2,
    "long_pause": 0.03,
}
_KEYS = ["a", "b", "a.b", "a.b.c", "b.c", "", "a.", "A", "*"]
_PATTERNS = ["#", "*", "a.#", "a.*", "#.c", "*.b.#", "a.#.b", "*.*", "#.#", "a", "a.b", ""]
_STYLES = ["text", "binary", "empty", "large", "compressed", "headers", "typed_headers"]
_STYLES += ["properties"]
_HOUR_SECONDS = 3600


class _Generator:
    def __init__(self, seed: int, without: set[str]) -> None:
        self._random = random.Random(seed)
        drawn = {name for name, share in _FEATURES.items() if self._random.random() < share}
        self._features = drawn - without
        self._model = Model()
        self._steps: list[Step] = []
        self._places = [
            process + connection + channel
            for process in ("ABC" if "processes" in self._features else "A")
            for connection in ("12" if "connections" in self._features else "1")
            for channel in ("xy" if "channels" in self._features else "x")
        ]
        self._places = self._random.sample(self._places, min(4, len(self._places)))
        is_odd = "odd_names" in self._features
        # The long name is ASCII: otherwise some refusals of RabbitMQ become its internal error.
        queues = ["q.é", "q-1", "Q 1/e@" + "n" * 150] if is_odd else ["q1", "q2", "q3"]
        self._queues = {name: self._queue_flags() for name in queues[: self._random.randint(1, 3)]}
        kinds = [kind for kind in _KINDS if kind in self._features]
        self._exchanges = {
            f"{kind}.é *" if is_odd else kind: self._exchange_flags(kind) for kind in kinds
        }
        self._prefetch = self._random.randint(1, 3) if "prefetch" in self._features else 0

    def program(self) -> list[Step]:
        for exchange, flags in self._exchanges.items():
            self._add(self._place(), "declare_exchange", exchange=exchange, **flags)
        for _ in self._queues:
            self._declare()
            self._bind()
        moves = [self._publish] * 5 + [self._declare, self._bind, self._bind] + [self._settle] * 3
        optional = {
            "get": [self._get] * 2,
            "consume": [self._consume] * 2,
            "count": [self._count],
            "cancel": [self._cancel],
            "unbind": [self._unbind],
            "close": [self._close],
            "kill": [self._kill],
            "recover": [self._recover],
            "purge": [self._purge],
            "delete": [self._delete],
            "poll": [self._poll],
            "redeclare": [self._redeclare],
            "missing": [self._misdirect],
            "expires": [self._consume_expiring],
        }
        moves += [move for name in optional if name in self._features for move in optional[name]]
        for _ in range(self._random.randint(10, 35)):
            self._random.choice(moves)()
        if "long_pause" in self._features:
            self._add(OBSERVER, "pause", seconds=LONG_PAUSE_SECONDS)
        self._account()
        return self._steps

    def _account(self) -> None:
        """Shows every message that is left, also those that were not settled."""
        for consumer in self._model.consumers():
            self._add(consumer.place, "cancel", name=consumer.name)
        for place in sorted({held.place for held in self._model.held}):
            self._add(place, "close_channel")
        for name, queue in list(self._model.queues.items()):
            place = self._model.place_with_access(queue)
            self._add(place, "get_all", queue=name, **self._flag("properties", "inspects", 1))

    def _add(self, place: str, verb: str, **arguments: Any) -> None:
        self._steps += self._model.take(Step(place, verb, arguments))

    def _uses(self, feature: str, share: float = 0.4) -> bool:
        return feature in self._features and self._random.random() < share

    def _flag(self, feature: str, name: str, share: float = 0.4) -> dict[str, Any]:
        return {name: True} if self._uses(feature, share) else {}

    def _place(self, queue: str = "") -> str:
        """Mostly one that may use `queue`."""
        known = self._model.queues.get(queue)
        if known and known.owner and not self._uses("missing", 0.3):
            return self._random.choice([place for place in self._places if known.owner in place])
        return self._random.choice(self._places)

    def _queue(self) -> str:
        if self._uses("missing", 0.2):
            return self._random.choice([*self._queues, "absent"])
        if not self._model.queues:
            self._declare()
        return self._random.choice(list(self._model.queues or self._queues))

    def _exchange(self) -> str:
        name = self._random.choice(list(self._exchanges))
        is_needed = name not in self._model.exchanges and not self._uses("missing")
        if is_needed:
            self._add(self._place(), "declare_exchange", exchange=name, **self._exchanges[name])
        return name

    def _queue_flags(self) -> dict[str, Any]:
        flags = self._flag("exclusive", "exclusive") | self._flag("auto_delete", "auto_delete", 0.6)
        if self._uses("transient"):
            flags["durable"] = False
        if self._uses("long_life"):
            flags[self._random.choice(["expires", "message_ttl"])] = _HOUR_SECONDS
        if self._uses("message_ttl"):
            flags["message_ttl"] = SHORT_TTL_SECONDS
        if self._uses("priority", 0.7):
            flags["max_priority"] = 9
        return flags

    def _exchange_flags(self, kind: str) -> dict[str, Any]:
        flags = {"kind": kind} | self._flag("auto_delete_exchange", "auto_delete", 0.7)
        return flags | {"durable": False} if self._uses("transient") else flags

    def _declare(self) -> None:
        absent = [name for name in self._queues if name not in self._model.queues]
        queue = self._random.choice(absent or list(self._queues))
        self._add(self._place(queue), "declare_queue", queue=queue, **self._queues[queue])

    def _redeclare(self) -> None:
        changes: list[dict[str, Any]] = [{}, {"durable": False}, {"auto_delete": True}]
        if self._exchanges and self._random.random() < 0.4:
            exchange = self._exchange()
            change = self._random.choice([*changes, {"kind": self._random.choice(_KINDS)}])
            flags = self._exchanges[exchange] | change
            self._add(self._place(), "declare_exchange", exchange=exchange, **flags)
            return
        queue = self._queue()
        change = self._random.choice([*changes, {"exclusive": True}, {"message_ttl": 600}])
        flags = self._queues.get(queue, {}) | change
        self._add(self._place(queue), "declare_queue", queue=queue, **flags)

    def _misdirect(self) -> None:
        """Names what does not exist, or a queue from a connection that may not own it."""
        queue = self._queue()
        label = f"m{len(self._steps)}"
        calls: list[tuple[str, dict[str, Any]]] = [
            ("publish", {"exchange": "absent", "key": "a", "label": label}),
            ("publish", {"exchange": "", "key": "absent", "label": label}),
            ("bind", {"queue": queue, "exchange": "absent", "key": "a"}),
            ("unbind", {"queue": queue, "exchange": "absent", "key": "a"}),
            ("check_exchange", {"exchange": "absent"}),
            ("delete_exchange", {"exchange": "absent"}),
            *((verb, {"queue": queue}) for verb in ("count", "get", "purge", "delete_queue")),
        ]
        verb, arguments = self._random.choice(calls)
        self._add("D1x", verb, **arguments)

    def _headers(self) -> dict[str, Any]:
        values: dict[str, list[object]] = {"colour": ["red", "blue"], "size": [1, 2, "1"]}
        names = [name for name in values if self._random.random() < 0.7]
        return {name: self._random.choice(values[name]) for name in names}

    def _bind(self) -> None:
        if not self._exchanges:
            return
        queue = self._queue()
        exchange = self._exchange()
        kind = self._exchanges[exchange]["kind"]
        binding: dict[str, Any] = {
            "key": self._random.choice(_PATTERNS if kind == "topic" else _KEYS)
        }
        if kind == "headers":
            mode = self._random.choice([{}, {"x-match": "all"}, {"x-match": "any"}])
            binding["match"] = mode | self._headers() or None
        self._add(self._place(queue), "bind", queue=queue, exchange=exchange, **binding)

    def _unbind(self) -> None:
        binds = [step.arguments for step in self._steps if step.verb == "bind"]
        if binds:
            binding = self._random.choice(binds)
            self._add(self._place(binding["queue"]), "unbind", **binding)

    def _route(self, place: str) -> dict[str, Any]:
        if not self._exchanges or self._random.random() < 0.25:
            return {"exchange": "", "key": self._queue()}
        exchange = self._exchange()
        flags = self._exchanges[exchange]
        if self._random.random() < 0.3:
            self._add(place, "declare_exchange", exchange=exchange, **flags)
        keys = list(_KEYS)
        if flags["kind"] == "direct" and exchange in self._model.exchanges:
            keys += [binding.key for binding in self._model.exchanges[exchange].bindings] * 9
        route = {"exchange": exchange, "key": self._random.choice(keys)}
        return route | {"headers": self._headers()} if flags["kind"] == "headers" else route

    def _publish(self) -> None:
        place = self._place()
        options = self._route(place) | self._flag("mandatory", "mandatory")
        options["label"] = f"m{len(self._steps)}"
        if self._random.random() < 0.4:
            options["times"] = self._random.randint(2, 5)
        if self._uses("transient", 0.6):
            options["delivery_mode"] = 1
        if self._uses("properties", 0.7):
            options["style"] = self._random.choice(_STYLES)
        if self._uses("priority"):
            options["priority"] = self._random.choice([5, 9])
        if self._uses("long_life"):
            options["expiration"] = _HOUR_SECONDS
        if self._uses("expiration"):
            options["expiration"] = SHORT_TTL_SECONDS
        self._add(place, "publish", **options)

    def _reading(self) -> dict[str, Any]:
        return self._flag("no_ack", "no_ack") | self._flag("properties", "inspects", 1)

    def _on_a_queue(self, verb: str, **arguments: Any) -> None:
        queue = self._queue()
        self._add(self._place(queue), verb, queue=queue, **arguments)

    def _get(self) -> None:
        self._on_a_queue("get", **self._reading())

    def _poll(self) -> None:
        self._on_a_queue("poll", times=self._random.choice([2, 13]))

    def _purge(self) -> None:
        self._on_a_queue("purge")

    def _count(self) -> None:
        if self._exchanges and self._random.random() < 0.2:
            self._add(self._place(), "check_exchange", exchange=self._exchange())
        else:
            self._on_a_queue("count")

    def _consume(self) -> None:
        prefetch = self._random.randint(0, 3) if self._uses("mixed_prefetch", 1) else self._prefetch
        name = f"c{len(self._steps)}"
        self._on_a_queue("consume", name=name, prefetch=prefetch, **self._reading())

    def _consume_expiring(self) -> None:
        if "expiring" in self._model.queues:
            return
        name = f"c{len(self._steps)}"
        # A channel of its own, since a start that is too slow closes the channel.
        place = f"{self._place()[:2]}e"
        self._add(place, "consume", queue="expiring", name=name, declares_expiring=True)
        if self._random.random() < 0.5:
            self._add(OBSERVER, "pause", seconds=1.5 * SHORT_EXPIRES_SECONDS)

    def _cancel(self) -> None:
        if consumers := self._model.consumers():
            consumer = self._random.choice(consumers)
            self._add(consumer.place, "cancel", name=consumer.name)

    def _settle(self) -> None:
        if not self._model.held:
            return
        held = self._random.choice(self._model.held)
        own = [other for other in self._model.held if other.place == held.place]
        index = [other for other in own if other.queue.name == held.queue.name].index(held)
        chosen = {"queue": held.queue.name, "index": index}
        if self._uses("requeue"):
            for _ in range(12 if self._uses("poll") else 1):
                self._add(held.place, "reject", **chosen, requeue=True)
        elif self._uses("reject"):
            self._add(held.place, "reject", **chosen)
        else:
            self._add(held.place, "ack", **chosen, **self._flag("ack_multiple", "multiple", 0.7))

    def _busy_place(self) -> str:
        busy = [held.place for held in self._model.held]
        busy += [consumer.place for consumer in self._model.consumers()]
        return self._random.choice([*busy, self._place()])

    def _recover(self) -> None:
        self._add(self._busy_place(), "recover")

    def _close(self) -> None:
        self._add(self._busy_place(), self._random.choice(["close_channel", "close_connection"]))

    def _kill(self) -> None:
        self._add(self._busy_place(), "kill")

    def _delete(self) -> None:
        if self._exchanges and self._random.random() < 0.3:
            condition = self._flag("delete", "if_unused")
            self._add(self._place(), "delete_exchange", exchange=self._exchange(), **condition)
        else:
            conditions = self._flag("delete", "if_unused", 0.25)
            self._on_a_queue("delete_queue", **conditions, **self._flag("delete", "if_empty", 0.25))


class _Interpreter:
    """Hands each step to its process, which starts at its first step."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._processes: dict[str, Process] = {}

    def do(self, step: Step) -> Result:
        name = step.place[0]
        if step.verb == "pause":
            time.sleep(step.arguments["seconds"])
            return {}
        if step.verb == "audit":
            return self._audit(**step.arguments, **step.hints)
        if step.verb == "kill":
            if name in self._processes:
                self._processes.pop(name).kill()
            return {}
        if name not in self._processes:
            self._processes[name] = Process(Client, self._run)
        call = {"place": step.place, "verb": step.verb, "arguments": step.arguments | step.hints}
        return self._processes[name].call("do", call)

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()

    def _audit(self, kept: dict[str, int], places: dict[str, str]) -> Result:
        """Takes messages by all means, in any order, until each queue has yielded its number."""
        missing = Counter(kept)
        for process in self._processes.values():
            process.call("return_held", {})

        def has_all() -> bool:
            for process in self._processes.values():
                missing.subtract(process.call("harvest", {}).get("counts", {}))
            for queue in +missing:
                got = self.do(Step(places[queue], "get_all", {"queue": queue})).get("got", [])
                missing[queue] -= len(got)
            return not +missing

        is_in_time = comes_true(has_all, self._run.patience_seconds)
        return waited(is_in_time, {"messages": sum(kept.values()) - (+missing).total()})


def _generate(seed: int, without: set[str]) -> list[Step]:
    return _Generator(seed, without).program()


KOMBU = Language("kombu", list(_FEATURES), _generate, plan, _Interpreter, audited)
