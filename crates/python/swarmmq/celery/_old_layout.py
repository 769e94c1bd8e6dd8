"""Finds the addresses in which release 0.2 kept the messages of an exchange.

Each is `PREFIX.-direct.NAME` or `PREFIX.-fanout.NAME`, with one group for each bound queue. The
group has the name that the last segment of the queue's address has. Only the workers of a queue
knew its routing keys.
"""

from __future__ import annotations

import sys
import time
from typing import Any

from kombu.exceptions import OperationalError

from .._waiting import block, log
from ..errors import Error
from ._cluster import Cluster, has_code

_CHECK_SECONDS = 1


def addresses(cluster: Cluster) -> list[str]:
    starts = (f"{cluster.prefix}.-direct.", f"{cluster.prefix}.-fanout.")
    listed = cluster.client.addresses()
    return [name for name in listed if name.startswith(starts) and not name.endswith(".dlq")]


def queues_of(cluster: Cluster, address: str) -> dict[str, str]:
    """By group of `address`: the address of its queue. The private queue of a worker has none."""
    groups = cluster.client.address_info(address).groups
    existing = set(cluster.client.addresses())
    queues = {group: f"{cluster.prefix}.{group}" for group in groups}
    return {group: queue for group, queue in queues.items() if queue in existing}


def advice(address: str, group: str) -> str:
    """What to do about a queue that has not declared its bindings again."""
    return (
        "start a new worker of that queue, or if it is no longer bound, run "
        f"`swarmmq group rm -- {address} {group}`"
    )


def warn_once(cluster: Cluster) -> None:
    """Lets a worker say that the upgrade is not complete."""
    if cluster.has_checked_layout or "celery.apps.worker" not in sys.modules:
        return
    cluster.has_checked_layout = True
    if found := addresses(cluster):
        log.warning(
            "this worker gets no task that an earlier release has sent to %s; when no process of "
            "that release is left, run `python -m swarmmq.celery.upgrade --prefix %s URL`",
            ", ".join(found),
            cluster.prefix,
        )


def await_bindings(cluster: Cluster, channel: Any, exchange: str, routing_key: str) -> None:
    """Returns when each queue that release 0.2 has bound to `exchange` has declared its bindings.

    Before that, a message would miss the queue without an error.
    """
    if cluster.unchecked_old_addresses is None:
        cluster.unchecked_old_addresses = set(addresses(cluster))
    if not cluster.unchecked_old_addresses:
        return
    end = time.monotonic() + cluster.call_seconds
    for kind, name in [("fanout", exchange), ("direct", f"{exchange} {routing_key}")]:
        segment = cluster.host.address_of(name).rpartition(".")[2]
        address = f"{cluster.prefix}.-{kind}.{segment}"
        if address not in cluster.unchecked_old_addresses:
            continue
        _declare_configured(cluster, channel, _unbound(cluster, address, exchange))
        has_warned = False
        while unbound := _unbound(cluster, address, exchange):
            group, queue = unbound.popitem()
            why = f"only an earlier release has bound {queue} to exchange {exchange!r}"
            if time.monotonic() >= end:
                raise OperationalError(f"nothing is stored: {why}; {advice(address, group)}")
            if not has_warned:
                log.warning("a message waits: %s; %s", why, advice(address, group))
                has_warned = True
            time.sleep(_CHECK_SECONDS)
        cluster.unchecked_old_addresses.discard(address)


def _unbound(cluster: Cluster, address: str, exchange: str) -> dict[str, str]:
    try:
        queues = queues_of(cluster, address)
    except Error as error:
        if not has_code(error, "no_such_address"):
            raise
        return {}
    bound = block(cluster.host.bound_to(exchange))
    return {group: queue for group, queue in queues.items() if queue not in bound}


def _declare_configured(cluster: Cluster, channel: Any, queues: dict[str, str]) -> None:
    """Declares those of `queues` that the Celery application of this process knows."""
    app = getattr(sys.modules.get("celery"), "current_app", None)
    if app is None or not queues:
        return
    for name, queue in list(app.amqp.queues.items()):
        if cluster.host.address_of(name) in queues.values():
            queue(channel).declare()
