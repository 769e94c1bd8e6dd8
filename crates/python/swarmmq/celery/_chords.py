"""Finds the task that ends the header of a chord, with a few reads and writes for each task.

The members of a chord are the tasks of its header in their order, and then those that were added.
Each one stores its outcome under a name of its own, so a second delivery changes nothing. It then
moves a cursor over the members that have an outcome. So the last one reaches the end.

| name | value |
| --- | --- |
| `chord GROUP` | the run, which differs if the chord is sent again, and the size of the header |
| `RUN shape` | the nested groups of the header |
| `RUN members PAGE` | task ids of the header |
| `RUN added NUMBER` | a task id from `add_to_chord` |
| `RUN outcome TASK` | what the backend has encoded |
| `RUN cursor` | position and id of a member. All before it have an outcome |
| `RUN closer` | the task that sends the body |
| `RUN closed` | present once it has done that |
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias

from ._store import Store

# A task id, or a group.
Node: TypeAlias = "str | list[Node]"

_PAGE_MEMBERS = 256


class ExpiredError(Exception):
    """The cluster lacks a value that the chord has stored."""


def members_of(node: Node) -> Iterator[str]:
    if isinstance(node, str):
        yield node
    else:
        for child in node:
            yield from members_of(child)


def _shape_of(node: Node) -> Any:
    return 0 if isinstance(node, str) else [_shape_of(child) for child in node]


def _filled(shape: Any, members: Iterator[str]) -> Any:
    if isinstance(shape, list):
        return [_filled(child, members) for child in shape]
    return next(members)


def _encoded(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _decoded(value: bytes | None) -> Any:
    if value is None:
        raise ExpiredError
    return json.loads(value)


@dataclass(frozen=True)
class Chord:
    store: Store
    # For which each of its values stays.
    seconds: float | None
    run: str
    header_size: int

    @staticmethod
    def begin(store: Store, seconds: float | None, key: str, header: list[Node]) -> None:
        """Call it before any task of the header is sent."""
        members = list(members_of(header))
        if len(set(members)) < len(members):
            raise ValueError("the header of a chord has a task id twice; give each task its own")
        run = uuid.uuid4().hex
        # The first to be stored is the first to expire.
        store.set(f"chord {key}", _encoded([run, len(members)]), seconds)
        values = {f"{run} shape": _encoded(_shape_of(header))}
        for page, first in enumerate(range(0, len(members), _PAGE_MEMBERS)):
            values[f"{run} members {page}"] = _encoded(members[first : first + _PAGE_MEMBERS])
        for name, value in values.items():
            store.set(name, value, seconds)

    @staticmethod
    def find(store: Store, seconds: float | None, key: str) -> Chord:
        return Chord(store, seconds, *_decoded(store.get(f"chord {key}")))

    def add_member(self, task_id: str) -> None:
        """Only a member without an outcome may call it."""
        number = self._added_count()
        while not self.store.add(f"{self.run} added {number}", task_id.encode(), self.seconds):
            number += 1

    def _added_count(self) -> int:
        """Their numbers have no gaps, so it takes O(log n) reads."""
        count, step, is_growing = 0, 1, True
        while step:
            if self.store.get(f"{self.run} added {count + step - 1}") is None:
                is_growing = False
            else:
                count += step
            step = step * 2 if is_growing else step // 2
        return count

    def report(self, task_id: str, outcome: bytes) -> bool:
        """Stores the outcome of a member. True: it must send the body, and then call `close`.

        That is true for one task id only, but again if its worker has died before `close`.
        """
        self.store.add(f"{self.run} outcome {task_id}", outcome, self.seconds)
        if not self._is_complete():
            return False
        closer = f"{self.run} closer"
        if self.store.add(closer, task_id.encode(), self.seconds):
            return True
        is_own = self.store.get(closer) == task_id.encode()
        return is_own and self.store.get(f"{self.run} closed") is None

    def close(self) -> None:
        self.store.set(f"{self.run} closed", b"", self.seconds)

    def _is_complete(self) -> bool:
        """A slow process can set the cursor back, which only costs reads."""
        start = 0
        if cursor := self.store.get(f"{self.run} cursor"):
            start, task_id = json.loads(cursor)
            if self.store.get(f"{self.run} outcome {task_id}") is None:
                return False
        position = start + 1 if cursor else 0
        # It doubles, so the reads behind the first missing outcome cost no more than those before.
        step = 1
        while members := self._members_from(position):
            while members:
                task_ids, members = members[:step], members[step:]
                outcomes = self._outcomes(task_ids)
                if None in outcomes:
                    missing = outcomes.index(None)
                    cursor = _encoded([position + missing, task_ids[missing]])
                    self.store.set(f"{self.run} cursor", cursor, self.seconds)
                    return False
                position += len(task_ids)
                step = min(step * 2, _PAGE_MEMBERS)
        return True

    def _members_from(self, position: int) -> list[str]:
        """The next members. There are none at the end."""
        if position >= self.header_size:
            added = self.store.get(f"{self.run} added {position - self.header_size}")
            return [] if added is None else [added.decode()]
        page, first = divmod(position, _PAGE_MEMBERS)
        members: list[str] = _decoded(self.store.get(f"{self.run} members {page}"))
        return members[first:]

    def _outcomes(self, task_ids: list[str]) -> list[bytes | None]:
        return self.store.get_all([f"{self.run} outcome {task_id}" for task_id in task_ids])

    def collect(self) -> tuple[list[Node], list[str], dict[str, bytes]]:
        """Of a complete chord: its header, the added members, and the outcome of each member."""
        members: list[str] = []
        while more := self._members_from(len(members)):
            members += more
        header = _filled(_decoded(self.store.get(f"{self.run} shape")), iter(members))
        outcomes = {}
        for task_id, outcome in zip(members, self._outcomes(members), strict=True):
            if outcome is None:
                raise ExpiredError
            outcomes[task_id] = outcome
        return header, members[self.header_size :], outcomes
