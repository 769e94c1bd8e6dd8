"""The rows of the benchmark and their targets.

A name is `FEATURE/INTERFACE/VARIANT`. The rows of a feature take turns with each other and with
their peers, so a target refers only to a row of the same feature.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal

from load import KEY_FOR_EACH, Load, Work

Interface = Literal["rust", "asyncio", "blocking", "node", "cli", "celery", "sqs"]
Figure = Literal["rate", "latency", "server CPU", "CPU"]

LIBRARIES: tuple[Interface, ...] = ("rust", "asyncio", "blocking", "node")
CONCURRENT: tuple[Interface, ...] = ("rust", "asyncio")
BULLMQ = ("bullmq-always", "bullmq-everysec")
NATS = ("nats-always", "nats-default")
RABBITMQ = ("rabbitmq-3-nodes", "rabbitmq-1-node")
FIRST_BUILD = "the first build"
DAY_MS = 86_400_000
KIB = 1024


@dataclass(frozen=True)
class Target:
    """A rate is to be at least `bound`, and any other figure at most."""

    figure: Figure
    bound: float
    against: str | None
    """A peer, a row or `FIRST_BUILD`, of whose figure `bound` is a multiple. `None`: absolute."""


@dataclass(frozen=True)
class Row:
    feature: str
    interface: Interface
    variant: str
    load: Load
    peers: tuple[str, ...] = ()
    targets: tuple[Target, ...] = ()
    grows: Literal["count", "addresses", "groups"] | None = "count"
    """The size that is also measured at ten times its value."""

    @property
    def name(self) -> str:
        return f"{self.feature}/{self.interface}/{self.variant}"

    def grown_load(self) -> Load:
        assert self.grows
        return replace(self.load, **{self.grows: 10 * getattr(self.load, self.grows)})


def _nats(interface: Interface) -> tuple[str, ...]:
    """The client of NATS is in Python with asyncio, so it is no measure for the others."""
    return NATS if interface == "asyncio" else ()


def _workers() -> Iterator[Row]:
    bounds = {
        ("asyncio", 1): 2,
        ("asyncio", 16): 2,
        ("asyncio", 256): 2.5,
        ("blocking", 16): 1.5,
        ("rust", 16): 10,
        ("node", 1): 2,
        ("node", 16): 3,
        ("node", 256): 4,
    }
    for slots, count in {1: 1_500, 16: 10_000, 256: 15_000}.items():
        for interface in LIBRARIES:
            bound = bounds.get((interface, slots))
            targets = (Target("rate", bound, "bullmq-everysec"),) if bound else ()
            load = Load("worker", count, slots)
            yield Row("worker", interface, f"slots-{slots}", load, BULLMQ, targets)
    yield Row("worker", "asyncio", "typed", Load("typed", 5_000, 16), BULLMQ)
    yield Row("worker", "blocking", "typed", Load("typed", 5_000, 16), BULLMQ)
    yield Row("worker", "node", "typed", Load("typed", 5_000, 16), BULLMQ)
    yield Row("worker", "cli", "exec", Load("worker", 300, 8))


def _sends() -> Iterator[Row]:
    singly = (Target("rate", 1.5, "bullmq-always"),)
    for interface in LIBRARIES:
        peers = BULLMQ + _nats(interface)
        yield Row("send", interface, "singly", Load("send", 2_000), peers, singly)
        bulk = (Target("rate", 5, "bullmq-everysec"),) if interface == "node" else ()
        yield Row("send", interface, "bulk", Load("enqueue", 30_000), peers, bulk)
    yield Row("send", "cli", "singly", Load("send", 20))
    yield Row("send", "cli", "bulk", Load("enqueue", 30_000))


def _receives() -> Iterator[Row]:
    for interface in LIBRARIES:
        yield Row("receive", interface, "loop", Load("receive", 30_000), _nats(interface))
    yield Row("receive", "cli", "file", Load("receive", 30_000))
    yield Row("receive", "cli", "pipe", Load("pipe", 5_000))


def _keys() -> Iterator[Row]:
    plain = Load("receive", 20_000, order="total")
    keyed = replace(plain, order="key", per_key=10_000)
    variants = {
        "256-keys": (replace(keyed, keys=256, shards=16), 0.5),
        "one-key": (replace(keyed, keys=1), 0.5),
        "256-keys-in-total-order": (replace(plain, keys=256), 0.5),
        "key-for-each": (replace(keyed, keys=KEY_FOR_EACH), 0.8),
    }
    for interface in CONCURRENT:
        no_key = Row("keys", interface, "no-key", plain)
        yield no_key
        for variant, (load, bound) in variants.items():
            targets = (Target("rate", bound, no_key.name),)
            yield Row("keys", interface, variant, load, targets=targets)
        worker = Load("worker", 5_000, 16, order="key", keys=256, shards=16)
        yield Row("keys", interface, "worker", worker)
        yield Row("keys", interface, "worker-with-runs", replace(worker, per_key=keyed.per_key))
        yield Row(
            "keys", interface, "worker-in-total-order", replace(worker, order="total", shards=1)
        )


def _message_options() -> Iterator[Row]:
    bulk = Load("enqueue", 20_000)
    for interface in LIBRARIES:
        yield Row("delays", interface, "day", replace(bulk, delay_ms=DAY_MS), BULLMQ)
        named = replace(bulk, names="new")
        yield Row("names", interface, "new", named, BULLMQ + _nats(interface))
        yield Row("names", interface, "replace", replace(bulk, names="replace"))
    for interface in CONCURRENT:
        yield Row("delays", interface, "due", Load("stream", 20_000, delay_ms=50))
    yield Row("delays", "cli", "day", replace(bulk, delay_ms=DAY_MS))


def _jobs() -> Iterator[Row]:
    features: dict[str, Work] = {
        "retries": "retry",
        "follow-ups": "follow-up",
        "batches": "batch",
        "results": "result",
    }
    for feature, work in features.items():
        for interface in LIBRARIES:
            yield Row(feature, interface, "slots-16", Load(work, 5_000, 16), BULLMQ)
        if work != "retry":
            yield Row(feature, "cli", "exec", Load(work, 300, 8))
    for interface in LIBRARIES:
        yield Row("requests", interface, "singly", Load("request", 500))
        yield Row("requests", interface, "slots-16", Load("request", 3_000, 16))


def _fan_out() -> Iterator[Row]:
    load = Load("receive", 10_000, groups=10)
    for interface in LIBRARIES:
        yield Row("fan-out", interface, "groups-10", load, _nats(interface), grows="groups")


def _wildcards() -> Iterator[Row]:
    for interface in CONCURRENT:
        one = Row("wildcards", interface, "worker-1", Load("worker", 20_000, 16, addresses=1))
        yield replace(one, grows=None)
        for addresses in (900, 10_000):
            # Ten times 10,000 is the limit of a cluster.
            many = replace(one, grows="addresses" if addresses == 900 else None)
            yield replace(
                many,
                variant=f"worker-{addresses}",
                load=replace(one.load, addresses=addresses),
                targets=(Target("rate", 0.7, one.name),),
            )
            yield replace(
                many,
                variant=f"idle-{addresses}",
                load=Load("idle", 10, addresses=addresses),
                targets=(Target("latency", 50, None),),
            )


def _consumers() -> Iterator[Row]:
    for interface in CONCURRENT:
        one = Row("consumers", interface, "one", Load("stream", 30_000))
        yield one
        targets = (Target("server CPU", 1.5, one.name), Target("CPU", 1.5, one.name))
        yield replace(one, variant="500", load=replace(one.load, consumers=500), targets=targets)


def _large_messages() -> Iterator[Row]:
    # The largest body leaves space for what the limit of 16 MiB counts beside it.
    sizes = {"64KiB": (64, 500), "1MiB": (KIB, 40), "15MiB": (15 * KIB, 3)}
    works: dict[str, Work] = {"send": "enqueue", "receive": "receive"}
    interfaces: tuple[Interface, ...] = (*LIBRARIES, "cli")
    for size, (kibibytes, count) in sizes.items():
        for verb, work in works.items():
            load = Load(work, count, body_bytes=kibibytes * KIB)
            for interface in interfaces:
                # NATS advises against messages above 8 MB.
                peers = _nats(interface) if kibibytes <= KIB else ()
                yield Row("large", interface, f"{verb}-{size}", load, peers)


def _celery() -> Iterator[Row]:
    targets = (Target("rate", 1.3, "rabbitmq-3-nodes"),)
    yield Row("celery", "celery", "send", Load("send", 2_000), RABBITMQ, targets)
    yield Row("celery", "celery", "worker", Load("worker", 10_000, 2), RABBITMQ, targets)


def _sqs() -> Iterator[Row]:
    halved = (Target("server CPU", 0.5, FIRST_BUILD),)
    yield Row("sqs", "sqs", "send-singly", Load("send", 1_000, 8))
    yield Row("sqs", "sqs", "send-batches", Load("enqueue", 5_000, 8))
    yield Row("sqs", "sqs", "receive-singly", Load("worker", 1_000, 8), targets=halved)
    yield Row("sqs", "sqs", "receive-batches", Load("receive", 5_000, 8), targets=halved)
    yield Row("sns", "sqs", "queues-3", Load("publish", 1_000, 8, groups=3))


def _administration() -> Iterator[Row]:
    yield Row("apply", "cli", "create", Load("apply", 100))
    yield Row("apply", "cli", "unchanged", Load("reapply", 800))
    yield Row("apply", "cli", "export", Load("export", 800))
    yield Row("backup", "cli", "create", Load("backup", 20_000, body_bytes=KIB))
    yield Row("backup", "cli", "restore", Load("restore", 20_000, body_bytes=KIB))


ROWS = [
    *_workers(),
    *_sends(),
    *_receives(),
    *_keys(),
    *_message_options(),
    *_jobs(),
    *_fan_out(),
    *_wildcards(),
    *_consumers(),
    *_large_messages(),
    *_celery(),
    *_sqs(),
    *_administration(),
]
