"""The API for asyncio. `generate.py` derives the blocking one from this file."""

from __future__ import annotations

from asyncio import Event
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Generic, NoReturn, Self, TypeVar, Unpack, overload

from . import _native, _worker
from ._aio_jobs import Attempt, Batch, JobHandle, send_span
from ._native import Message, Receipt
from ._new_message import NewMessage
from ._waiting import close_at_exit, log, opens, wait
from .errors import ClosedError, ConfigurationError, InvalidError, UndecryptableError
from .job_records import AddressJobs, BatchInfo, ScheduleInfo
from .options import (
    AddressOptions,
    ConnectionState,
    ConnectOptions,
    Data,
    Duration,
    MessageStatus,
    Order,
    ProducerOptions,
    ReceiptStatus,
    ScheduleOptions,
    SendOptions,
    Start,
    SubscribeOptions,
)
from .records import AddressInfo, ClusterStatus, GroupInfo, Leased, Problem, Redriven, Reply

if TYPE_CHECKING:
    from ._tracing import Tracing

__all__ = [
    "Attempt",
    "Batch",
    "Client",
    "Consumer",
    "JobHandle",
    "Pending",
    "Producer",
    "Puller",
    "Received",
    "connect",
    "stop_signal",
]

T = TypeVar("T")


@opens
async def connect(
    url: str | None = None, *, tracing: bool = False, **options: Unpack[ConnectOptions]
) -> Client:
    """Connects to `swarmmq://HOST[:PORT],HOST[:PORT]?keyring=PATH`.

    Without a URL it reads `SWARMMQ_SERVERS` and `SWARMMQ_KEYRING`. With `tracing` the client
    creates spans of OpenTelemetry, and carries their context in messages.

    Raises `ConfigurationError`, `UnreachableError`, or `FailedError` if the cluster refuses.
    """
    spans = _load_tracing() if tracing else None
    return Client(await wait(_native.connect(url, options)), spans)


def stop_signal() -> Event:
    """An event that SIGTERM and Ctrl-C set, for `Consumer.run`. Call it in the main thread.

    Only a second signal ends the process.
    """
    return _worker.task_stop_signal()


class Client:
    """A client of one cluster, from `connect`. It reconnects by itself.

    It can be shared by all threads and tasks of a process, as can its producers and consumers.
    """

    def __init__(self, native: _native.Client, tracing: Tracing | None) -> None:
        self._native = native
        self._jobs = _native.JobClient(native)
        self._tracing = tracing
        close_at_exit(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Finishes what producers were given and releases what consumers hold.

        Takes at most `close_timeout`. A message without a response by then has an unknown outcome.
        """
        await wait(self._native.close())

    @property
    def connection_state(self) -> ConnectionState:
        """For a readiness probe. `degraded`: the connected node lacks a majority."""
        return self._native.connection_state()

    async def keyring_problem(self) -> str | None:
        """Why the changed keyring file cannot be used. The client keeps its keys meanwhile."""
        return await wait(self._native.keyring_problem())

    def producer(self, **options: Unpack[ProducerOptions]) -> Producer:
        """Creates a producer. Keep it: one is enough for a process."""
        return Producer(self, self._native.producer(options))

    async def named_producer(self, name: str, **options: Unpack[ProducerOptions]) -> Producer:
        """Takes over the producer `name`. Its earlier holder then gets the code `fenced`."""
        return Producer(self, await wait(self._native.named_producer(name, options)))

    async def subscribe(
        self, addresses: str | Iterable[str], **options: Unpack[SubscribeOptions]
    ) -> Consumer:
        """Joins a group of one address, of several, or of a wildcard such as `shop.>`.

        Creates address and group if they do not exist.
        """
        names = [addresses] if isinstance(addresses, str) else list(addresses)
        native = await wait(self._native.subscribe(names, options))
        return Consumer(self, native, options.get("group", "default"))

    async def request(
        self, address: str, body: Data, *, timeout: Duration = 30, **options: Unpack[SendOptions]
    ) -> Reply:
        """Sends a request and waits for its reply. The request expires after `timeout`.

        `UnknownOutcomeError`: no reply came, but a responder may have done its work. `FailedError`
        with code `no_such_address`: no responder has ever subscribed.
        """
        with send_span(self._tracing, address) as context:
            return Reply(
                *await wait(self._native.request(address, body, timeout, options, context))
            )

    async def peek(
        self, address: str, messages_max: int = 100, *, start: Start | None = None
    ) -> list[Message]:
        """Reads messages without leasing them, oldest first in each shard. Changes nothing."""
        return await wait(self._native.peek(address, start, _count(messages_max)))

    async def follow(self, address: str, *, start: Start | None = None) -> AsyncIterator[Message]:
        """Yields stored messages and then new ones, without leasing them. Never ends by itself.

        Raises `FailedError` with code `position_gone` if a message is deleted before it is read.
        """
        follower = await wait(self._native.follow(address, start))
        while True:
            messages, errors = await wait(follower.next_page())
            for error in errors:
                log.warning("message skipped: %s", error)
            for message in messages:
                yield message

    async def puller(self, address: str, group: str = "default") -> Puller:
        """Returns a puller of this group. Creates address and group if they do not exist."""
        await wait(self._native.create_puller(address, group))
        return Puller(self, address, group)

    async def ack(self, receipt: str, *, late: bool = False) -> ReceiptStatus:
        """Acknowledges a pulled message. Only the result `done` means that this call did it.

        With `late` it also works after the lease, unless another consumer has the message. After
        `UnknownOutcomeError`, any use of a receipt can be repeated safely.
        """
        return await wait(self._native.ack(receipt, late))

    async def set_lease(self, receipt: str, lease: Duration) -> ReceiptStatus:
        """Extends or shortens the lease of a pulled message, so that it ends `lease` from now."""
        return await wait(self._native.set_lease(receipt, lease))

    async def release(self, receipt: str, delay: Duration = 0) -> ReceiptStatus:
        """Returns a pulled message, which is ready again after `delay`. No failure counts."""
        return await wait(self._native.release(receipt, delay))

    async def retry(
        self, receipt: str, reason: str = "", *, delay: Duration | None = None
    ) -> ReceiptStatus:
        """Like `Received.retry`, for a pulled message."""
        return await wait(self._native.retry(receipt, delay, reason))

    async def dead_letter(self, receipt: str, reason: str) -> ReceiptStatus:
        """Like `Received.dead_letter`, for a pulled message."""
        return await wait(self._native.dead_letter(receipt, reason))

    async def create_address(
        self, address: str, order: Order = "total", **options: Unpack[AddressOptions]
    ) -> None:
        """Creates an address. If it exists with this order, nothing changes.

        With another order it fails with code `order_conflict`.
        """
        await wait(self._native.create_address(address, order, options))

    async def update_address(
        self, address: str, *, discard: bool = False, **options: Unpack[AddressOptions]
    ) -> None:
        """Changes these settings of an address. The others stay.

        If that could delete stored messages, it fails with code `would_discard`, unless `discard`.
        """
        await wait(self._native.update_address(address, discard, options))

    async def create_group(self, address: str, group: str, *, start: Start | None = None) -> None:
        """Creates a group, so that it keeps messages before its first consumer starts.

        Without `start` it succeeds too if the group exists.
        """
        await wait(self._native.create_group(address, group, start))

    async def addresses(self) -> list[str]:
        """The names of all addresses."""
        return await wait(self._native.addresses())

    async def address_info(self, address: str) -> AddressInfo:
        """Settings, size and groups of an address."""
        fields = await wait(self._native.address_info(address))
        groups = {name: GroupInfo(**group) for name, group in fields.pop("groups").items()}
        return AddressInfo(groups=groups, **fields)

    async def status(self) -> ClusterStatus:
        """The state of the cluster and its problems. Takes at most 3 s."""
        fields = await wait(self._native.status())
        return ClusterStatus(fields["state"], [Problem(*texts) for texts in fields["problems"]])

    async def cancel_message(self, message: str, *, dedup_key: Data | None = None) -> MessageStatus:
        """Deletes a message and frees its name. `message` is its id, or its address.

        It is too late if a consumer holds it, or all groups have settled it. The messages of other
        principals need the rule `admin`.
        """
        return await wait(self._native.cancel_message(message, dedup_key))

    async def run_message(self, message: str, *, dedup_key: Data | None = None) -> MessageStatus:
        """Like `cancel_message`, but ends its delay or its pause. It needs the rule `admin`."""
        return await wait(self._native.run_message(message, dedup_key))

    async def purge_address(self, address: str, *, dry_run: bool = False) -> int | None:
        """Deletes the messages of an address. `dry_run` only counts them.

        Returns their number, or `None` if it is done but the cluster could not count all. It is
        never repeated, because a repetition could delete newer messages.
        """
        return await wait(self._native.purge_address(address, dry_run))

    async def remove_address(self, address: str, *, dry_run: bool = False) -> int | None:
        """Like `purge_address`, and also removes the address, its groups and its dead letters."""
        return await wait(self._native.remove_address(address, dry_run))

    async def remove_group(self, address: str, group: str, *, dry_run: bool = False) -> int | None:
        """Removes a group. Counts its unsettled messages, like `purge_address`."""
        return await wait(self._native.remove_group(address, group, dry_run))

    async def seek_group(
        self, address: str, group: str, start: Start, *, dry_run: bool = False
    ) -> int | None:
        """Moves a group to `start`. Counts the messages that it gets from there on.

        Those that it skips are deleted if no other group needs them.
        """
        return await wait(self._native.seek_group(address, group, start, dry_run))

    async def redrive(
        self, address: str, *, group: str | None = None, reason: str | None = None
    ) -> Redriven:
        """Gives dead letters back to their groups: all, or those of `group` or with `reason`.

        After an error or an interruption some may have moved. Call it again for the others.
        """
        return Redriven(*await wait(self._native.redrive(address, group, reason)))

    def job(
        self,
        id: str | Receipt | None = None,
        *,
        address: str | None = None,
        dedup_key: Data | None = None,
        group: str | None = None,
    ) -> JobHandle:
        """Names the job with this id or receipt, or the latest with `address` and `dedup_key`.

        It sends nothing. With an id, `address` saves a search in all shards. Without `group` the
        record is that of the only group, or of `default`.
        """
        job = id if dedup_key is None else address
        if job is None or (id is not None and dedup_key is not None):
            why = "give either the id of a job, or an address and a dedup_key"
            raise InvalidError(why, "invalid_argument")
        return JobHandle(self._jobs.job(job, address, dedup_key, group))

    async def cancel_job(self, job: str, *, dedup_key: Data | None = None) -> MessageStatus:
        """Like `cancel_message`, but it also stops a job that runs."""
        return await wait(self._jobs.job(job, None, dedup_key, None).cancel())

    async def keep_records(self, address: str, time: Duration) -> None:
        """Gives new messages of `address` this `keep`, unless they have their own. 0 ends that.

        It needs the rule `admin`.
        """
        await wait(self._jobs.keep_records(address, time))

    async def kept_records(self) -> dict[str, timedelta]:
        """The addresses that keep records, with their times."""
        return await wait(self._jobs.kept_records())

    async def address_jobs(self, address: str) -> AddressJobs:
        """Counts what is stored for the jobs of an address. It takes a request for each shard."""
        return AddressJobs(**await wait(self._jobs.address_jobs(address)))

    async def batch_info(self, id: str) -> BatchInfo:
        """The counts of a batch. Raises `NoSuchJobError` if the cluster does not know it."""
        return BatchInfo(**await wait(self._jobs.batch_info(id)))

    async def wait_for_batch(self, id: str, timeout: Duration | None = None) -> BatchInfo:
        """Waits until a batch has succeeded or failed. Raises `TimeoutError` after `timeout`."""
        return BatchInfo(**await wait(self._jobs.wait_for_batch(id, timeout)))

    async def watch_batch(self, id: str, every: Duration = 0.25) -> AsyncIterator[BatchInfo]:
        """Yields the counts of a batch at this interval, and a last time at its end."""
        while True:
            info = await self.batch_info(id)
            yield info
            if info.has_ended:
                return
            with suppress(TimeoutError):
                await self.wait_for_batch(id, every)

    async def set_schedule(
        self, name: str, expression: str, message: NewMessage, **options: Unpack[ScheduleOptions]
    ) -> ScheduleInfo:
        """Creates a schedule that ticks while no client runs, or changes the one with this name.

        `expression` has five fields as in cron, or six with the seconds first.
        """
        fields = await wait(self._jobs.set_schedule(name, expression, message, options))
        return ScheduleInfo(**fields)

    async def schedules(self, address: str | None = None) -> list[ScheduleInfo]:
        """The schedules that this principal has set or may observe, by address and name."""
        return [ScheduleInfo(**fields) for fields in await wait(self._jobs.schedules(address))]

    async def schedule_message(self, address: str, name: str) -> NewMessage:
        """What a schedule sends. Raises `NoSuchJobError` if there is none, as the next four do."""
        body, options = await wait(self._jobs.schedule_message(address, name))
        return NewMessage(address, body, **options)

    async def run_schedule(self, address: str, name: str) -> Receipt:
        """Sends the message of a schedule now, also if it is paused. Its ticks stay as they are."""
        return await wait(self._jobs.run_schedule(address, name))

    async def pause_schedule(self, address: str, name: str) -> None:
        """Leaves out all ticks until `resume_schedule`."""
        await wait(self._jobs.pause_schedule(address, name))

    async def resume_schedule(self, address: str, name: str) -> None:
        """Lets a paused schedule continue with its next tick from now on."""
        await wait(self._jobs.resume_schedule(address, name))

    async def remove_schedule(self, address: str, name: str) -> None:
        """Removes a schedule. Its stored ticks stay."""
        await wait(self._jobs.remove_schedule(address, name))


class Producer:
    """Sends messages, from `Client.producer`. Those to one shard keep their order.

    It repeats a message until its outcome is known, and the cluster stores it once.
    """

    def __init__(self, client: Client, native: _native.Producer) -> None:
        self._client = client
        self._native = native

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def send(self, address: str, body: Data, **options: Unpack[SendOptions]) -> Receipt:
        """Sends a message, and returns when a majority of replicas has synced it.

        `FailedError`: it is not stored, and never will be. `UnknownOutcomeError`: it may be stored.
        So it may be after an interruption of this call.
        """
        tracing = self._client._tracing
        if tracing is None:
            return await wait(await wait(self._native.enqueue(address, body, options, None)))
        with tracing.send(address) as context:
            receipt = await wait(await wait(self._native.enqueue(address, body, options, context)))
            tracing.identify(receipt)
            return receipt

    async def enqueue(
        self, address: str, body: Data, **options: Unpack[SendOptions]
    ) -> Pending[Receipt]:
        """Hands a message over, and returns before its outcome is known.

        Waits only while `in_flight` messages have no outcome. If it raises an error or is
        cancelled, nothing was sent.
        """
        tracing = self._client._tracing
        if tracing is None:
            return Pending(await wait(self._native.enqueue(address, body, options, None)))
        with tracing.send(address) as context:
            return Pending(await wait(self._native.enqueue(address, body, options, context)))

    async def reply(self, request: Message, body: Data, **options: Unpack[SendOptions]) -> bool:
        """Replies to a message with `is_request`. False: the requester has gone.

        Fails like `send`.
        """
        with send_span(self._client._tracing, "_reply") as context:
            return await wait(self._native.reply(request, body, options, context)) is not None

    async def every(
        self, expression: str, zone: str, address: str, body: Data, **options: Unpack[SendOptions]
    ) -> NoReturn:
        """Sends a message at every tick of a cron expression, until this call is interrupted.

        Any number of processes can run the same schedule: each tick is stored once. `dedup_key` is
        its name. It outlasts outages, and logs them. Other errors end it.
        """
        schedule = self._native.every(expression, zone, address, body, options)
        while True:
            if warning := await wait(schedule.next()):
                log.warning("schedule of %s: %s", address, warning)

    def batch(
        self, *, on_success: NewMessage | None = None, on_failure: NewMessage | None = None
    ) -> Batch:
        """A context manager for any number of jobs, and then at most one of the two callbacks.

        In a handler use `Attempt.send_batch`, because a retry would open a second batch.
        """
        return Batch(self._native, self._client._tracing, on_success, on_failure)

    async def flush(self) -> None:
        """Waits until all messages have an outcome, good or bad. Their `Pending` says which."""
        await wait(self._native.flush())

    async def close(self) -> None:
        """Waits like `flush`, and ends the producer's session."""
        await wait(self._native.close())


class Pending(Generic[T]):
    """The outcome of a message or of an acknowledgement. Dropping it loses only that outcome."""

    __slots__ = ("_call",)

    def __init__(self, call: _native.Call[T]) -> None:
        self._call = call

    async def result(self) -> T:
        """Waits for the outcome. Can be called again, also after an interruption."""
        return await wait(self._call, keep=True)


class Received(Attempt):
    """A message with its lease, which the client extends. Settle it once.

    A settlement returns when it is committed. `LeaseLostError`: nothing was settled.
    `UnknownOutcomeError`: the client keeps repeating it while the consumer is open.

    If it is collected without a settlement, that counts as a failed attempt.
    """

    __slots__ = ("_consumer",)
    _consumer: Consumer

    async def ack(self) -> None:
        """Acknowledges the message for this group, and stores its follow-ups and its result."""
        await wait(self._ack())

    def ack_later(self) -> Pending[None]:
        """Acknowledges the message without waiting."""
        return Pending(self._ack())

    async def retry(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Counts a failed attempt. The message comes again after `delay`, or after its back-off.

        After the last attempt it becomes a dead letter. `reason` is not encrypted.
        """
        await wait(self._retry(delay, reason))

    async def dead_letter(self, reason: str) -> None:
        """Moves the message to `ADDRESS.dlq`. `reason` is not encrypted, and cut at 256 bytes."""
        await wait(self._dead_letter(reason))

    async def release(self) -> None:
        """Returns the message, which comes again at once. No failure counts."""
        await wait(self._release())

    def span(self) -> AbstractContextManager[None]:
        """The span `process`, which continues the sender's trace. Needs a client with `tracing`."""
        return self._consumer._span(self)


class Consumer:
    """One consumer of a group, from `Client.subscribe`. Call `run`, or iterate over it.

    Iteration ends when the consumer or its client is closed. It logs and skips messages that
    cannot be decrypted.
    """

    def __init__(self, client: Client, native: _native.Consumer, group: str) -> None:
        self._client = client
        self._native = native
        self._group = group

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Received:
        while True:
            try:
                return await self.receive()
            except UndecryptableError as error:
                log.warning("message skipped: %s", error)
            except ClosedError:
                raise StopAsyncIteration from None

    @overload
    async def receive(self, timeout: None = None) -> Received: ...
    @overload
    async def receive(self, timeout: Duration) -> Received | None: ...
    async def receive(self, timeout: Duration | None = None) -> Received | None:
        """Waits for the next message. `None`: `timeout` has passed. Cancelling it loses nothing.

        Before it returns `None` for a timeout above 0, every shard of its addresses must respond.
        Otherwise it fails with code `deadline` or `quorum_lost`: messages may be waiting.

        After those and `UndecryptableError` the consumer continues. Any other `FailedError`
        means that it has ended, for instance because its group was removed.
        """
        message = await wait(self._native.receive(timeout))
        if message is None:
            return None
        received = Received._with(message, self._client._tracing)
        received._consumer = self
        return received

    async def run(
        self,
        handler: Callable[[Attempt], Awaitable[object]],
        *,
        concurrency: int = 1,
        stop: Event | None = None,
        grace: Duration = 10,
        job_timeout: Duration | None = None,
    ) -> None:
        """Calls `handler` for each message, up to `concurrency` at a time, until `stop` is set.

        If the handler returns, its message is acknowledged. An exception counts as a failed
        attempt: see also `Retry` and `DeadLetter`. A handler is cancelled when its lease is lost,
        after `job_timeout`, or `grace` after the stop. Only the timeout counts as a failure.

        Closes the consumer. Outages do not end the worker. It raises `FailedError` if its group is
        removed, if it may not settle, or if the client is closed.
        """
        wrap = partial(Attempt._with, tracing=self._client._tracing)
        settings = _worker.Settings(self._native, wrap, self._span, concurrency, grace, job_timeout)
        await _worker.run_tasks(settings, handler, stop)

    async def close(self) -> None:
        """Leaves the group and releases all unsettled messages. No failure counts."""
        await wait(self._native.close())

    def _span(self, message: Message) -> AbstractContextManager[None]:
        tracing = self._client._tracing
        return tracing.process(message, self._group) if tracing else nullcontext()


class Puller:
    """Leases messages for a fixed time, from `Client.puller`. It needs no closing."""

    def __init__(self, client: Client, address: str, group: str) -> None:
        self._client = client
        self._address = address
        self._group = group

    async def receive(
        self, messages_max: int = 1, *, timeout: Duration = 20, lease: Duration = 30
    ) -> list[Leased]:
        """Leases up to `messages_max` (at most 1,024) messages. Waits `timeout` for the first.

        Nothing extends the leases. One that runs out is a failed attempt, also after an
        interruption of this call. Messages that cannot be decrypted are logged and left out.
        """
        count, native = _count(messages_max), self._client._native
        leased, errors = await wait(native.pull(self._address, self._group, count, timeout, lease))
        for error in errors:
            log.warning("message skipped: %s", error)
        return [Leased(message, receipt) for message, receipt in leased]


def _count(messages_max: int) -> int:
    if not 1 <= messages_max < 2**32:
        raise InvalidError("messages_max is at least 1, and below 2**32", "invalid_argument")
    return messages_max


def _load_tracing() -> Tracing:
    try:
        from ._tracing import Tracing
    except ImportError as error:
        why = "tracing needs OpenTelemetry; install swarmmq[opentelemetry]"
        raise ConfigurationError(why, "configuration") from error
    return Tracing()
