"""One subscription of a channel to a queue: of a consumer, or for messages from `get`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from .._native import Call, Mailbox, Message, QueueState
from .._waiting import log
from ..errors import UndecryptableError
from ._cluster import GROUP, Cluster


class Subscription:
    """It stays open while it consumes, or has messages that are not settled."""

    def __init__(
        self,
        cluster: Cluster,
        queue: QueueState,
        no_ack: bool,
        callback: Callable[[Any], object] | None,
    ) -> None:
        self.queue = queue
        self.no_ack = no_ack
        # `None`: it consumes no more, or is for `get`.
        self.callback = callback
        self.on_cancel: Callable[[str], object] | None = None
        self.unsettled = 0
        # Its messages are only fetched, until the channel begins them.
        self.has_slots = False
        self._cluster = cluster
        self._receiving: Call[Message | None] | None = None
        self._consumer = cluster.client.subscribe(
            cluster.host.address_of(queue.name),
            group=GROUP,
            credit_messages=1 << 16,
            credit_bytes=256 << 20,
            prefetch=None if callback else 0,
        )
        if not callback:
            cluster.idle.update([queue.name])

    def limit(self, prefetch_count: int) -> None:
        """As in RabbitMQ, the prefetch count is that of each consumer."""
        if prefetch_count and self.callback and not self.no_ack:
            self._consumer._native.set_job_slots(prefetch_count)
            self.has_slots = True

    def poll(self, mailbox: Mailbox) -> Message | None:
        while self.callback:
            call = self._receiving or self._consumer._native.receive(None)
            self._receiving = None
            try:
                result = call.poll(mailbox)
            except UndecryptableError as error:
                log.warning("message skipped: %s", error)
                continue
            if result is not ...:
                return result
            self._receiving = call
            break
        return None

    def receive(self, seconds: float) -> Message | None:
        return self._consumer.receive(seconds)

    def stop(self) -> None:
        """Fetches nothing more. Tasks that still run keep their leases."""
        if self.callback:
            self._cluster.idle.update([self.queue.name])
        self.callback = None
        if self._receiving:
            self._receiving.cancel()
        self._consumer._native.set_job_slots(0)

    def close(self) -> None:
        """Returns its unsettled messages to their queue."""
        self.stop()
        self._cluster.idle -= Counter([self.queue.name])
        self._consumer.close()
