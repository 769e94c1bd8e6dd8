"""Finds the addresses in which release 0.2 kept the messages of an exchange.

Each is `PREFIX.-direct.NAME` or `PREFIX.-fanout.NAME`, with one group for each bound queue. The
group has the name that the last segment of the queue's address has.
"""

from __future__ import annotations

import sys

from .._waiting import log
from ._cluster import Cluster


def addresses(cluster: Cluster) -> list[str]:
    starts = (f"{cluster.prefix}.-direct.", f"{cluster.prefix}.-fanout.")
    listed = cluster.client.addresses()
    return [name for name in listed if name.startswith(starts) and not name.endswith(".dlq")]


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
