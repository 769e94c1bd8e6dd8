"""Generates Celery programs. Each seed uses its own subset of the features."""

import random
from typing import Any

from celery_interpreter import Interpreter
from celery_model import Model, plan
from steps import LONG_PAUSE_SECONDS, Language, Step

_POOLS = ["solo", "prefork", "threads", "eventlet"]
# The share of the seeds that have each feature.
_FEATURES = {
    **dict.fromkeys(_POOLS, 0.4),
    **dict.fromkeys(["exchanges", "release", "acks_late", "results", "countdowns"], 0.6),
    **dict.fromkeys(["transient_tasks", "keeps_results", "zones", "revoke"], 0.4),
    **dict.fromkeys(["retry", "reject_requeue", "task_expires", "same_id", "failures"], 0.4),
    **dict.fromkeys(["broadcast", "inspect", "gossip", "long_pause"], 0.4),
    **dict.fromkeys(["shutdown", "worker_kill", "polled_state"], 0.5),
    "hold": 0.8,
}
# A start costs about as much CPU as the rest of a program.
_STARTS_MAX = 3


class _Generator:
    def __init__(self, seed: int, without: set[str]) -> None:
        self._random = random.Random(seed)
        drawn = {name for name, share in _FEATURES.items() if self._random.random() < share}
        self._features = drawn - without
        self._model = Model()
        self._steps: list[Step] = []
        allowed = [pool for pool in _POOLS if pool not in without]
        self._pools = [pool for pool in allowed if pool in self._features] or allowed

    def program(self) -> list[Step]:
        self._configure()
        if self._random.random() < 0.7:
            self._start()
        moves = [self._send] * 4 + [self._start]
        optional = {
            "hold": self._hold,
            "revoke": self._revoke_and_replace,
            "shutdown": lambda: self._replace("stop"),
            "worker_kill": lambda: self._replace("kill"),
            "broadcast": lambda: self._add("A", "broadcast", label=self._label()),
            "inspect": lambda: self._add("C", "inspect"),
        }
        moves += [move for name, move in optional.items() if name in self._features]
        for _ in range(self._random.randint(5, 10)):
            self._random.choice(moves)()
        self._ensure_worker()
        self._hold_if_unused()
        if "results" in self._features:
            self._pause_once()
            self._add("A", "collect")
            self._add("B", "collect")
        self._add("C", "account")
        return self._steps

    def _add(self, place: str, verb: str, **arguments: Any) -> None:
        self._steps += self._model.take(Step(place, verb, arguments))

    def _uses(self, feature: str, share: float = 0.5) -> bool:
        return feature in self._features and self._random.random() < share

    def _count(self, verb: str) -> int:
        return sum(step.verb == verb for step in self._steps)

    def _label(self) -> str:
        return f"t{len(self._steps)}"

    def _configure(self) -> None:
        settings: dict[str, Any] = {"prefetch": self._random.choice([1, 2, 4])}
        flags = {"acks_late": "acks_late", "transient_tasks": "transient"}
        flags["keeps_results"] = "keeps_results"
        settings |= {flag: True for feature, flag in flags.items() if feature in self._features}
        if "exchanges" in self._features:
            settings["exchange"] = self._random.choice(["direct", "topic", "topic", "fanout"])
        if "zones" in self._features:
            settings["caller_zone"] = self._random.choice(["EST5", "JST-9"])
            settings["timezone"] = self._random.choice([None, "Europe/Berlin"])
        self._add("A", "configure", **settings)

    def _start(self) -> None:
        if self._count("start") < _STARTS_MAX - 1:
            self._start_anyway()

    def _ensure_worker(self) -> None:
        if not self._model.workers:
            self._start_anyway()

    def _start_anyway(self) -> None:
        pool = self._random.choice(self._pools)
        slots = 1 if pool == "solo" else self._random.randint(1, 2)
        release = 2 if self._count("start") and self._uses("release") else 1
        # Eventlet workers that gossip sometimes stall also on RabbitMQ.
        gossip = {"gossips": True} if "gossip" in self._features and pool != "eventlet" else {}
        name = "w2" if "w1" in self._model.workers else "w1"
        self._add(name, "start", pool=pool, slots=slots, release=release, **gossip)

    def _replace(self, verb: str) -> None:
        if self._model.workers and self._count("start") < _STARTS_MAX:
            self._add(self._random.choice(sorted(self._model.workers)), verb)
            if self._random.random() < 0.7:
                self._start()

    def _send(self, **options: Any) -> None:
        tasks = {"retry": "retry", "reject_requeue": "reject", "failures": "fail"}
        choices: list[dict[str, Any]] = [{}]
        choices += [{"task": task} for feature, task in tasks.items() if feature in self._features]
        timings = {
            "countdowns": ["countdown", "eta", "naive_eta", "past_eta"],
            "zones": ["naive_eta"],
            "task_expires": ["expires_late", "expires_waiting", "expires_before_due"],
        }
        for feature, names in timings.items():
            if feature in self._features:
                choices.append({"timing": self._random.choice(names)})
        if "same_id" in self._features:
            choices.append({"copies": 2} | self._random.choice([{}, {"timing": "countdown"}]))
        if not options and not self._model.held:
            options = self._random.choice(choices)
        if "exchanges" in self._features and self._uses("release"):
            options["key"] = "invoice.new"
        self._add("B" if self._uses("release") else "A", "send", label=self._label(), **options)

    def _revoke_and_replace(self) -> None:
        self._send(timing="revoked_countdown")
        self._replace("stop")

    def _hold_if_unused(self) -> None:
        if "hold" in self._features and not self._count("hold"):
            self._hold()
            self._ensure_worker()

    def _hold(self) -> None:
        self._ensure_worker()
        self._add("P", "hold", label=self._label())
        held = self._model.held
        if not held:
            return
        for _ in range(self._random.randint(2, 10)):
            self._send()
        if self._uses("polled_state", 1):
            self._add("P", "poll", times=15)
        if self._uses("transient_tasks", 1):
            self._pause_once()
        if self._uses("revoke"):
            self._add("C", "revoke_last")
        if self._random.random() < 0.4:
            self._start()
        if self._uses("worker_kill", 0.7):
            self._add(held.name, "kill")
        elif self._uses("shutdown", 0.7):
            self._add(held.name, "stop")
        self._add("P", "open_gates")

    def _pause_once(self) -> None:
        if "long_pause" in self._features and not self._count("pause"):
            self._add("C", "pause", seconds=LONG_PAUSE_SECONDS)


def _generate(seed: int, without: set[str]) -> list[Step]:
    return _Generator(seed, without).program()


CELERY = Language("celery", list(_FEATURES), _generate, plan, Interpreter)
