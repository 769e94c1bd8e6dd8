"""Runs one program on both brokers, compares the transcripts, and shrinks what differs."""

import hashlib
import json
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import CancelledError
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from accepted import Accepted
from steps import MISSED, Language, Result, Run, Step

# RabbitMQ meets every condition, so this only bounds a fault of the judge.
_ORIGINAL_PATIENCE_SECONDS = 90
_SHRINK_SECONDS = 120

INTERRUPTED = threading.Event()
"""Once it is set, each program stops after its current step."""


class ModelError(Exception):
    """RabbitMQ did not do what the plan waits for: the judge is wrong."""


@dataclass(frozen=True)
class Difference:
    """The steps up to the first whose results differ."""

    steps: list[Step]
    original: Result
    ours: Result

    @property
    def fields(self) -> set[str]:
        return _differing_fields(self.original, self.ours) | self.broken_promises

    @property
    def broken_promises(self) -> set[str]:
        promised = self.steps[-1].promised
        return {name for name, value in promised.items() if self.ours.get(name, value) != value}

    @property
    def kind(self) -> str:
        """Differences of one kind probably have one cause."""
        step = self.steps[-1]
        refused = "refused " if step.is_refused else ""
        return f"{refused}{step.verb}: {', '.join(sorted(self.fields))}"

    @property
    def situations(self) -> set[str]:
        return {situation for step in self.steps for situation in step.situations}

    @property
    def loses(self) -> bool:
        """Whether we show fewer messages, or ran fewer tasks. A refusal loses nothing."""
        if "error" in self.ours:
            return False
        return bool(_messages(self.original) - _messages(self.ours))

    def __str__(self) -> str:
        lines = [f"  {step}" for step in self.steps]
        lines.append(f"    RabbitMQ: {json.dumps(self.original, ensure_ascii=False)}")
        lines.append(f"    SwarmMQ:  {json.dumps(self.ours, ensure_ascii=False)}")
        if self.broken_promises:
            lines.append(f"    promised: {json.dumps(self.steps[-1].promised)}")
        return "\n".join(lines)


@dataclass
class Verdict:
    # The names of the accepted differences that the program has shown.
    accepted: set[str] = field(default_factory=set)
    difference: Difference | None = None


@dataclass(frozen=True)
class Judge:
    language: Language
    # A function, so that RabbitMQ starts only when the cache lacks a transcript.
    original_url: Callable[[], str]
    our_url: str
    patience_seconds: float
    # `None`: RabbitMQ is compared with itself.
    accepted: list[Accepted] | None
    cache: Path | None

    def verdict(self, steps: list[Step]) -> Verdict:
        verdict = Verdict()
        while difference := self._first_difference(steps, verdict):
            met = difference.situations
            excuses = [entry for entry in self.accepted or [] if entry.situation in met]
            if not excuses:
                verdict.difference = difference
                break
            # The latest is the likeliest cause.
            excuse = max(excuses, key=lambda entry: _last_position(difference.steps, entry))
            assert self.language.audited
            audited = self.language.audited(steps[: _last_position(difference.steps, excuse) + 1])
            if loss := self._last_difference(audited):
                verdict.difference = loss
                break
            verdict.accepted.add(excuse.name)
            kept = [step for step in steps if excuse.situation not in step.situations]
            steps = self.language.plan(kept)
        return verdict

    def shrunk(self, difference: Difference) -> Difference:
        """Leaves steps out while a difference of the same kind remains."""
        deadline = time.monotonic() + _SHRINK_SECONDS
        hasty = replace(self, patience_seconds=self.patience_seconds / 2)
        steps = [step for step in difference.steps if not step.is_wait]
        smallest = difference
        for omitted in _omissions(steps):
            if time.monotonic() > deadline:
                break
            kept = [step for step in steps if not any(step is other for other in omitted)]
            if len(kept) == len(steps):
                continue
            found = hasty.verdict(self.language.plan(kept)).difference
            # A new situation would be another cause.
            if found and found.kind == difference.kind and found.situations <= smallest.situations:
                steps = kept
                smallest = found
        return smallest

    def _first_difference(self, steps: list[Step], verdict: Verdict) -> Difference | None:
        original = self._original(steps)
        with closing(self._results(steps, self.our_url, self.patience_seconds)) as results:
            for position, ours in enumerate(results):
                difference = Difference(steps[: position + 1], original[position], ours)
                if self.accepted is None:
                    # RabbitMQ promises nothing about those fields.
                    if difference.fields - steps[position].promised.keys():
                        return difference
                    continue
                excuses = [entry for entry in self.accepted if entry.field in difference.fields]
                unexcused = difference.fields - {entry.field for entry in excuses}
                if unexcused or difference.broken_promises or difference.loses:
                    return difference
                verdict.accepted |= {entry.name for entry in excuses}
        return None

    def _last_difference(self, steps: list[Step]) -> Difference | None:
        *_, ours = self._results(steps, self.our_url, self.patience_seconds)
        difference = Difference(steps, self._original(steps)[-1], ours)
        return difference if difference.fields else None

    def _original(self, steps: list[Step]) -> list[Result]:
        file = self.cache / f"{self._digest(steps)}.json" if self.cache else None
        if file and file.exists():
            return list(json.loads(file.read_text()))
        transcript: list[Result] = []
        with closing(self._results(steps, self.original_url(), _ORIGINAL_PATIENCE_SECONDS)) as run:
            for step, result in zip(steps, run, strict=True):
                transcript.append(result)
                if MISSED in result or ("error" in result) != step.is_refused:
                    shown = "".join(f"  {taken}\n" for taken in steps[: len(transcript)])
                    raise ModelError(f"{shown}    RabbitMQ: {result}")
        if file:
            unfinished = file.with_suffix(f".{uuid.uuid4().hex}")
            unfinished.write_text(json.dumps(transcript))
            unfinished.rename(file)
        return transcript

    def _digest(self, steps: list[Step]) -> str:
        """Of all that decides a transcript: the steps, and the code that takes them."""
        digest = hashlib.sha256(json.dumps([asdict(step) for step in steps]).encode())
        for source in sorted(Path(__file__).parent.glob(f"{self.language.name}_*.py")):
            digest.update(source.read_bytes())
        return digest.hexdigest()

    def _results(
        self, steps: list[Step], url: str, seconds: float
    ) -> Generator[Result, None, None]:
        run = Run(url, f"j{uuid.uuid4().hex[:12]}", seconds)
        with closing(self.language.interpreter(run)) as interpreter:
            for step in steps:
                result = interpreter.do(step)
                if INTERRUPTED.is_set():
                    raise CancelledError
                yield json.loads(json.dumps(result).replace(run.id, ""))


def _last_position(steps: list[Step], entry: Accepted) -> int:
    return max(at for at, step in enumerate(steps) if entry.situation in step.situations)


def _omissions(steps: list[Step]) -> Iterator[list[Step]]:
    """What to try without: all steps with one name or verb, and then each step."""
    earlier = steps[:-1]
    for argument in ("queue", "exchange"):
        names = {step.arguments.get(argument) for step in earlier}
        for name in sorted(names - {None, steps[-1].arguments.get(argument)}, key=str):
            yield [step for step in earlier if step.arguments.get(argument) == name]
    for verb, count in Counter(step.verb for step in earlier).most_common():
        if count > 1:
            yield [step for step in earlier if step.verb == verb]
    for step in reversed(earlier):
        yield [step]


def _differing_fields(original: Any, ours: Any, name: str = "") -> set[str]:
    """The innermost names under which two results differ."""
    if isinstance(original, dict) and isinstance(ours, dict):
        keys = [key for key in original | ours if not key.startswith("_")]
        # Consumers and tasks have numbered names, which say nothing about the kind.
        inner = [
            _differing_fields(original.get(key), ours.get(key), name if key[-1].isdigit() else key)
            for key in keys
        ]
        return set().union(*inner)
    if isinstance(original, list) and isinstance(ours, list) and len(original) == len(ours):
        pairs = zip(original, ours, strict=True)
        return set().union(*(_differing_fields(left, right, name) for left, right in pairs))
    return set() if original == ours else {name}


def _messages(result: Result) -> Counter[str]:
    """The messages and the runs of tasks that a result proves."""
    got = result.get("got", [])
    if isinstance(got, dict):
        got = [message for messages in got.values() for message in messages]
    # Only their number, since another order is no loss.
    proven = Counter(delivered=len(got), waiting=result.get("messages", 0))
    proven.update(task for task, runs in result.get("runs", {}).items() if runs)
    return proven
