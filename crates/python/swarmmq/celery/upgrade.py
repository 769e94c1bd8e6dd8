"""Moves the tasks that release 0.2 has sent through exchanges into their queues.

Run it when the new workers have declared their queues, and no old worker or caller is left. It
can be interrupted and repeated, and moves each task once. It removes the addresses that it has
emptied. Exit code 1: something stays, and the output says what to do.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator

from .._waiting import block
from ..blocking import Consumer, Producer, Received
from ..errors import Error
from . import _messages, _old_layout
from ._cluster import Cluster, cluster_at, has_code

_BATCH_MESSAGES = 256
_CONNECT_SECONDS = 10
# For which a task that was moved and not acknowledged is recognized.
_REPEAT_SECONDS = 7 * 24 * 3600


class _Upgrade:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._client = cluster.client
        self._producer: Producer = cluster.client.producer()

    def empty(self, address: str) -> Iterator[str]:
        """Moves the tasks of one address, and removes it. Yields why something stays."""
        groups = self._client.address_info(address).groups
        if any(state.consumers for state in groups.values()):
            yield "a worker or monitor of the earlier release still runs; stop it"
            return
        queues = _old_layout.queues_of(self._cluster, address)
        # No group can read a delayed task. It gets its time again from its `eta`.
        block(self._client._native.run_delayed(address))
        if unbound := self._unbound(address, queues):
            for group in unbound:
                advice = _old_layout.advice(address, group)
                yield f"it is not known which messages are for {queues[group]}; {advice}"
            return
        for group, queue in queues.items():
            with self._client.subscribe(address, group=group, prefetch=_BATCH_MESSAGES) as consumer:
                moved = self._move(address, group, consumer, queue)
            print(f"{address}: moved {moved} messages to {queue}")
        reasons = list(self._remainders(address, queues))
        yield from reasons
        if not reasons:
            self._client.remove_address(address)

    def _unbound(self, address: str, queues: dict[str, str]) -> list[str]:
        """The groups whose queues have not declared their routing keys, if messages need those."""
        if _is_direct(address):
            return []
        for stored in self._client.peek(address):
            if raw := _messages.decode(stored.body):
                exchange = raw["properties"]["delivery_info"]["exchange"]
                bound = block(self._cluster.host.bound_to(exchange))
                return [group for group, queue in queues.items() if queue not in bound]
        return []

    def _move(self, address: str, group: str, consumer: Consumer, queue: str) -> int:
        moved = 0
        while lag := self._client.address_info(address).groups[group].lag_messages:
            batch: list[Received] = []
            while len(batch) < min(lag, _BATCH_MESSAGES) and (received := consumer.receive(5)):
                batch.append(received)
            if not batch:
                break
            moved += self._move_batch(address, batch, queue)
        return moved

    def _move_batch(self, address: str, batch: list[Received], queue: str) -> int:
        sent = []
        settled = []
        for received in batch:
            raw = _messages.decode(received.body)
            if not raw:
                received.dead_letter("it is no message of Kombu")
                continue
            origin = raw["properties"]["delivery_info"]
            outgoing = _messages.outgoing(raw, origin["exchange"], origin["routing_key"])
            routed = [queue] if _is_direct(address) else block(self._cluster.host.route(outgoing))
            if not routed:
                received.dead_letter("no queue is bound for its routing key")
                continue
            if queue in routed:
                options = outgoing.options.copy()
                options["dedup_key"] = f"moved {received.id}"
                options["dedup_for"] = _REPEAT_SECONDS
                sent.append(self._producer.enqueue(queue, received.body, **options))
            settled.append(received)
        for pending in sent:
            pending.result()
        for pending_ack in [received.ack_later() for received in settled]:
            pending_ack.result()
        return len(sent)

    def _remainders(self, address: str, queues: dict[str, str]) -> Iterator[str]:
        info = self._client.address_info(address)
        if info.delayed:
            yield "a caller of the earlier release still sends; stop it"
        for group, state in info.groups.items():
            if state.lag_messages and group in queues:
                yield f"{state.lag_messages} messages for {queues[group]} have not been moved yet"
            elif state.lag_messages:
                yield (
                    f"{state.lag_messages} messages wait for the group {group}, which has no "
                    "queue. That of a stopped worker ends within a minute, with its broadcasts; "
                    f"to give up another one, run `swarmmq group rm -- {address} {group}`"
                )
        if letters := self._client.address_info(f"{address}.dlq").messages:
            yield (
                f"it has {letters} dead letters, and `swarmmq dlq ls {address}` shows why. To run "
                "them, bind a queue for their routing keys and use `dlq redrive`; to give them "
                "up, use `dlq purge`"
            )


def _is_direct(address: str) -> bool:
    return ".-direct." in address


def main() -> int:
    parser = argparse.ArgumentParser("python -m swarmmq.celery.upgrade", description=__doc__)
    parser.add_argument("url", nargs="?", default="swarmmq://", help="the broker of Celery")
    parser.add_argument("--prefix", default="celery", help="as in `broker_transport_options`")
    arguments = parser.parse_args()
    is_complete = True
    try:
        cluster = cluster_at(arguments.url, arguments.prefix, _CONNECT_SECONDS)
        upgrade = _Upgrade(cluster)
        for address in _old_layout.addresses(cluster):
            try:
                for reason in upgrade.empty(address):
                    print(f"error: {address} stays: {reason}", file=sys.stderr)
                    is_complete = False
            except Error as error:
                # Those of transient queues expire by themselves.
                if not has_code(error, "no_such_address") or address in cluster.client.addresses():
                    raise
    except Error as error:
        print(f"error: {error}", file=sys.stderr)
        is_complete = False
    print("nothing is left to move" if is_complete else "run this command again afterwards")
    return 0 if is_complete else 1


if __name__ == "__main__":
    sys.exit(main())
