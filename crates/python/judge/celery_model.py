"""Plans a Celery program: what to wait for after each step, and which steps to drop.

Between steps, every task that can run has run. Only a held worker has tasks in hand, and it is
held by a gate, not by time. So a kill or a shutdown always meets the same state.

`A` is a caller of the first release and `B` one of the second. `P` sends the tasks that hold a
worker, and polls their state. `C` sends remote commands.
"""

from dataclasses import dataclass, replace
from typing import Any

from steps import Step, UnfitError, require

_RUNS = {"plain": 1, "fail": 1, "retry": 3, "reject": 13}


@dataclass
class Worker:
    name: str
    pool: str
    slots: int

    @property
    def stops_reliably(self) -> bool:
        """With eventlet, a warm shutdown sometimes hangs also on RabbitMQ."""
        return self.pool != "eventlet"


@dataclass
class Task:
    label: str
    runs: int
    # The caller that can get its result.
    caller: str | None


class Model:
    """Has one method for each verb. A method checks first, and then changes the model."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {}
        self.workers: dict[str, Worker] = {}
        self.held: Worker | None = None
        self.pending: list[Task] = []
        self._holding: list[Task] = []
        self._finished: list[Task] = []
        self._is_first_step = True
        self._has_second_release = False
        # RabbitMQ gives a worker a task that will never run, where it takes up a prefetch slot.
        self._has_doomed_countdown = False
        self._has_revoked_backlog = False
        self._has_revoked_countdown = False
        self._before: list[Step] = []
        self._after: list[Step] = []
        self._hints: dict[str, Any] = {}

    def take(self, step: Step) -> list[Step]:
        """Returns the step with its waits, or nothing if it is unfit."""
        self._before = []
        self._after = []
        self._hints = {}
        try:
            getattr(self, step.verb)(step.place, **step.arguments)
        except UnfitError:
            return []
        self._is_first_step = False
        self._run_what_can()
        if step.verb == "send":
            self._count_backlog()
        is_promised = step.verb == "account" and self._has_revoked_countdown
        promised = {"revoked_runs": 0} if is_promised else {}
        return [*self._before, replace(step, hints=self._hints, promised=promised), *self._after]

    def configure(self, place: str, **settings: Any) -> None:
        require(self._is_first_step)
        self.settings = settings

    def start(self, place: str, pool: str, slots: int, release: int, gossips: bool = False) -> None:
        require(place not in self.workers)
        require(not self.held or self.held.pool != "solo" and not self._has_revoked_backlog)
        self.workers[place] = Worker(place, pool, slots)
        self._has_second_release |= release == 2

    def stop(self, place: str) -> None:
        require(place in self.workers and self.workers[place].stops_reliably)
        self._remove(place)
        if self.held and self.held.name == place:
            self._hints["gates"] = [task.label for task in self._holding]
            self._end_hold()

    def kill(self, place: str) -> None:
        is_held = self.held is not None and self.held.name == place
        acks_late = self.settings.get("acks_late")
        # A solo worker may or may not have sent its early acknowledgement.
        require(not is_held or acks_late or self.workers[place].pool != "solo")
        self._remove(place)
        if is_held:
            self._hints["gates"] = [task.label for task in self._holding]
            if not acks_late:
                self._holding = []
            self._end_hold()

    def send(self, place: str, label: str, task: str = "plain", **options: Any) -> None:
        is_new_key = options.get("key") == "invoice.new"
        require(not is_new_key or place == "B" or self._has_second_release)
        timing = options.get("timing")
        if self.held:
            require(task == "plain" and not timing and len(self.workers) == 1)
            require("copies" not in options)
        require(timing != "expires_waiting" or not self.workers)
        self._has_second_release |= place == "B"
        self._has_doomed_countdown |= timing in ("expires_before_due", "revoked_countdown")
        self._has_revoked_countdown |= timing == "revoked_countdown"
        if timing not in ("expires_waiting", "expires_before_due", "revoked_countdown"):
            self.pending.append(Task(label, _RUNS[task] * options.get("copies", 1), place))

    def broadcast(self, place: str, label: str) -> None:
        require(self.workers and not self.held)
        self.pending.append(Task(label, len(self.workers), None))

    def hold(self, place: str, label: str) -> None:
        """Fills every slot of the only worker with a task that waits at a gate."""
        require(len(self.workers) == 1 and not self.held and not self._has_doomed_countdown)
        self._before.append(self._quiet())
        [self.held] = self.workers.values()
        self._holding = [Task(f"{label}.{slot}", 1, None) for slot in range(self.held.slots)]
        labels = [task.label for task in self._holding]
        self._hints["labels"] = labels
        self._after.append(_wait("await_starts", labels=labels))
        if self.held.pool != "solo":
            self._after.append(_wait("await_pongs", workers=[self.held.name]))

    def open_gates(self, place: str) -> None:
        require(self.held)
        self._hints["gates"] = [task.label for task in self._holding]
        self._end_hold()

    def poll(self, place: str, times: int) -> None:
        require(self.held)
        self._hints["label"] = self._holding[0].label

    def revoke_last(self, place: str) -> None:
        """Revokes a task that waits in the queue, behind all that the held worker has fetched."""
        require(self.held and self.held.pool != "solo" and len(self.workers) == 1)
        require(len(self.pending) > self._prefetched_max())
        self._hints["label"] = self.pending.pop().label
        self._has_revoked_backlog = True

    def inspect(self, place: str) -> None:
        require(self.workers and not self.held)
        self._hints["workers"] = sorted(self.workers)

    def collect(self, place: str) -> None:
        own = [task for task in self._finished if task.caller == place]
        require(own)
        self._hints["labels"] = [task.label for task in own]
        self._finished = [task for task in self._finished if task not in own]

    def pause(self, place: str, seconds: float) -> None:
        """Nothing that is left may expire."""

    def account(self, place: str) -> None:
        """Lets every countdown pass, stops the workers, and reports how often each task ran."""
        require(self.workers and not self.held)
        stopped = [worker.name for worker in self.workers.values() if worker.stops_reliably]
        self._hints["stopped"] = stopped
        self.workers = {}

    def _remove(self, name: str) -> None:
        require(name in self.workers)
        require(not self.held or not self._has_revoked_backlog and self.held.name == name)
        if not self.held:
            self._before.append(self._quiet())
        elif others := sorted(self.workers.keys() - {name}):
            self._before.append(_wait("await_pongs", workers=others))
        del self.workers[name]

    def _end_hold(self) -> None:
        self.pending += self._holding
        self._holding = []
        self._has_revoked_backlog = False
        self.held = None

    def _quiet(self) -> Step:
        return _wait("await_quiet", workers=sorted(self.workers))

    def _prefetched_max(self) -> int:
        assert self.held
        running = self.held.slots if self.settings.get("acks_late") else 0
        return int(self.held.slots * self.settings.get("prefetch", 4) - running)

    def _run_what_can(self) -> None:
        first = self._prefetched_max() if self.held else 0
        runnable = self.pending[first:]
        if len(self.workers) > bool(self.held):
            if runnable:
                self._after.append(_wait("await_ends", runs={t.label: t.runs for t in runnable}))
            self._finished += runnable
            del self.pending[first:]

    def _count_backlog(self) -> None:
        if self.held and self.held.pool != "solo" and not self._has_revoked_backlog:
            waiting = self.pending[self._prefetched_max() :]
            self._after.append(_wait("await_backlog", messages=len(waiting)))


def _wait(verb: str, **arguments: Any) -> Step:
    return Step("C", verb, arguments, is_wait=True)


def plan(steps: list[Step]) -> list[Step]:
    model = Model()
    return [planned for step in steps if not step.is_wait for planned in model.take(step)]
