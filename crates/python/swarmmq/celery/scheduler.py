"""A scheduler for `celery beat` of which any number can run: `beat_scheduler = "swarmmq"`.

The cluster keeps the last run of each entry, in place of a file. A task is named after the run
before it, so all processes give it the same name, and its queue stores it once.
"""

from __future__ import annotations

import json
import time
import uuid
from datetime import datetime
from typing import Any, NamedTuple

from celery import beat
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from .._waiting import log
from ..errors import ConfigurationError, Error
from . import Transport
from ._cluster import cluster_at
from ._once import sending_once
from ._store import Store

__all__ = ["Scheduler"]

_RETRY_SECONDS = 5


class _LastRun(NamedTuple):
    # It differs if the runs are counted anew, so that their names do too.
    series: str
    number: int
    # ISO 8601.
    at: str

    def encode(self) -> bytes:
        return json.dumps(self).encode()


class Scheduler(beat.Scheduler):
    """Reads `beat_schedule`, and finds an entry due exactly when Celery's own scheduler does."""

    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        with app.connection_for_write() as connection:
            if not isinstance(connection.transport, Transport):
                raise ImproperlyConfigured("the scheduler `swarmmq` needs a broker `swarmmq://`")
            prefix = connection.transport_options.get("prefix", "celery")
            self._cluster = connection.hostname, prefix, connection.connect_timeout
        # By entry. The cluster can have a later one.
        self._last_runs: dict[str, _LastRun] = {}
        self._retries_at: dict[str, float] = {}
        super().__init__(app, *arguments, **options)

    def setup_schedule(self) -> None:
        # In the other order, the first would remove the entries of the second.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self, *_: Any, **__: Any) -> float:
        """Sends what is due, and returns the seconds until the next call."""
        ends = [time.monotonic() + self.max_interval]
        for entry in list(self.schedule.values()):
            if time.monotonic() >= self._retries_at.get(entry.name, 0):
                seconds = self._try_entry(entry)
                ends.append(time.monotonic() + seconds)
            else:
                ends.append(self._retries_at[entry.name])
        return float(max(min(ends) - time.monotonic(), 0))

    def _try_entry(self, entry: Any) -> float:
        """An entry that fails stays due, and does not stop the others."""
        try:
            return self._send_if_due(entry)
        except ConfigurationError:
            raise
        except (Error, OperationalError) as error:
            log.error("beat: %s is tried again in %d s: %s", entry.name, _RETRY_SECONDS, error)
        except Exception:
            log.exception("beat: %s is tried again in %d s", entry.name, _RETRY_SECONDS)
        self._retries_at[entry.name] = time.monotonic() + _RETRY_SECONDS
        return _RETRY_SECONDS

    def _send_if_due(self, entry: Any) -> float:
        """Returns the seconds until the entry is due."""
        is_due, seconds = entry.is_due()
        if is_due or entry.name not in self._last_runs:
            self._load(entry)
            is_due, seconds = entry.is_due()
        if not is_due:
            return float(self.max_interval if seconds is None else seconds)
        last = self._last_runs[entry.name]
        run = _LastRun(last.series, last.number + 1, entry.default_now().isoformat())
        self._send(entry, f"tick {run.series} {run.number}")
        # If this process dies here, the next one sends the task under the same name.
        self._store().set(entry.name, run.encode(), None)
        self._note(entry, run)
        return 0

    def _send(self, entry: Any, name: str) -> None:
        producer = self.producer
        beat.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            with sending_once(name):
                self.apply_async(entry, producer=producer, advance=False)
        except beat.SchedulingError as error:
            if isinstance(error.__context__, OperationalError):
                raise error.__context__ from None
            # As in Celery: wrong arguments, for instance, stay wrong.
            log.exception("beat: this run of %s is left out", entry.name)

    def _load(self, entry: Any) -> None:
        """The first process that has an entry sets the time from which it counts."""
        store = self._store()
        while (stored := store.get(entry.name)) is None:
            first = _LastRun(uuid.uuid4().hex, entry.total_run_count, entry.last_run_at.isoformat())
            store.add(entry.name, first.encode(), None)
        run = _LastRun(*json.loads(stored))
        known = self._last_runs.get(entry.name)
        # A process that was frozen can store an old run.
        if not known or known.series != run.series or known.number < run.number:
            self._note(entry, run)

    def _note(self, entry: Any, run: _LastRun) -> None:
        self._last_runs[entry.name] = run
        entry.total_run_count = run.number
        at = datetime.fromisoformat(run.at)
        entry.last_run_at = at.astimezone(entry.default_now().tzinfo) if at.tzinfo else at

    def _store(self) -> Store:
        return Store(cluster_at(*self._cluster), "beat")
