"""A transport for Kombu, and so for Celery: `broker_url = "swarmmq://HOST,HOST?keyring=PATH"`.

A queue is an address with the group `default`. The cluster keeps all exchanges and bindings, and
a publisher stores a message in each queue that it is routed to.
"""

from __future__ import annotations

import collections
import functools
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from amqp.exceptions import AMQPNotImplementedError, ChannelError, RecoverableConnectionError
from kombu.transport import virtual

from .. import __version__, _kombu  # noqa: F401
from .._native import Mailbox
from .._waiting import ThreadMailbox, block, log, log_warnings
from ..errors import Error
from ._channel import Channel
from ._cluster import Unawaited, as_kombu, cluster_at

__all__ = ["Transport"]

# For one poll of the event loop, so that a flood of events cannot stop its timers.
_DELIVERIES_MAX = 256
_WARNING_SECONDS = 1


class Transport(virtual.Transport):
    """Its options are `prefix`, by default `celery`, and `confirm_publish`, by default true."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "swarmmq"
    connection_errors = (RecoverableConnectionError,)
    channel_errors = (ChannelError, AMQPNotImplementedError)
    # Otherwise Kombu repeats a refused call for as long as its policy allows.
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = ()
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout", "headers"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.pid = os.getpid()
        self.settlements = Unawaited("a task may run again")
        self._waiting: ThreadMailbox | None = None
        self._on_tick: Callable[[], None] | None = None

    def driver_version(self) -> str:
        return __version__

    def qos_semantics_matches_spec(self, connection: Any) -> bool:
        """Celery then sets a global prefetch count, which it can change later."""
        return False

    def as_uri(self, uri: str, *_: Any, **__: Any) -> str:
        """It names the file of a keyring, but has no secret."""
        return uri

    @as_kombu()
    def establish_connection(self) -> Any:
        prefix = self.client.transport_options.get("prefix", "celery")
        self.cluster = cluster_at(self.client.hostname, prefix, self.client.connect_timeout)
        self.queues = self.cluster.host.connect()
        return super().establish_connection()

    def verify_connection(self, connection: Any) -> bool:
        return self.pid == os.getpid() and self.cluster.is_open

    @property
    def waiting(self) -> ThreadMailbox:
        self._waiting = self._waiting or ThreadMailbox()
        return self._waiting

    @property
    def mailbox(self) -> Mailbox:
        return self.waiting.mailbox

    def _deliver_ready(self) -> int:
        """Takes one message of each consumer after the other, while any has one."""
        self.mailbox.take()
        all_of = ((channel, tag) for channel in self.channels for tag in channel.consumers)
        active = collections.deque(all_of)
        count = 0
        while active and count < _DELIVERIES_MAX:
            channel, tag = active.popleft()
            if channel.deliver_next(tag):
                active.append((channel, tag))
                count += 1
        return count

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        end = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_ready():
            log_warnings()
            left = _WARNING_SECONDS if end is None else end - time.monotonic()
            if left <= 0:
                raise TimeoutError("timed out")
            self.waiting.wait(min(left, _WARNING_SECONDS))

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        def deliver() -> None:
            log_warnings()
            if self._deliver_ready() == _DELIVERIES_MAX:
                loop.call_soon(deliver)

        # On each tick too, because a new subscription fetches only once it is polled.
        self._on_tick = deliver
        self._loop = loop
        loop.on_tick.add(deliver)
        loop.add_reader(self.mailbox.fileno(), deliver)

    def close_connection(self, connection: Any) -> None:
        is_own = self.pid == os.getpid()
        if self._on_tick and is_own:
            self._loop.on_tick.discard(self._on_tick)
            self._loop.remove(self.mailbox.fileno())
            self._on_tick = None
        super().close_connection(connection)
        if is_own:
            self._end_exclusive_queues()

    def _end_exclusive_queues(self) -> None:
        closing = self.queues.close()
        # In an outage a worker must go on. The cluster ends the queues later.
        if self.cluster.client.connection_state != "connected":
            return
        try:
            block(closing)
        except Error as error:
            log.warning("exclusive queues end later than their connection: %s", error)


def _report_begun_tasks(request_class: Any) -> None:
    """A worker fetches several tasks for each slot. No signal tells it when its pool takes one."""
    on_accepted = request_class.on_accepted

    @functools.wraps(on_accepted)
    def reporting(request: Any, *arguments: Any, **options: Any) -> Any:
        channel = request.message.channel
        # Any other task is acknowledged now.
        if isinstance(channel, Channel) and request.task.acks_late:
            channel.begin_task(request.message.delivery_tag)
        return on_accepted(request, *arguments, **options)

    request_class.on_accepted = reporting


with suppress(ImportError):
    from celery.worker.consumer.mingle import Mingle
    from celery.worker.request import Request

    # A new worker then learns from the others which tasks are revoked.
    Mingle.compatible_transports.add(Transport.driver_type)
    _report_begun_tasks(Request)
