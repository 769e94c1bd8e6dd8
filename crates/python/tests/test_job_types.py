"""What the decorator accepts, and how arguments and results cross JSON. No cluster is needed."""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, NotRequired, TypedDict
from uuid import UUID

import pytest

from swarmmq import AsyncJob, DeadLetter, FailedError, InvalidError, Job, JobFunction, Jobs
from swarmmq.testing import LocalJob

Number = NewType("Number", int)


class Colour(enum.Enum):
    RED = "red"


class Address(TypedDict):
    city: str
    floor: NotRequired[int]


@dataclass
class Tree:
    colour: Colour
    children: "list[Tree]" = field(default_factory=list)


def echo(kind: object) -> JobFunction[[Any], Any]:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {"value": kind, "return": kind}
    decorated: Any = Jobs().job("echo")(function)
    assert isinstance(decorated, JobFunction)
    return decorated


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (int | None, None),
        (float, 0.5),
        (Any, {"a": [1, None, "ü"]}),
        (dict, {"a": 1}),
        (tuple[int, str], (1, "a")),
        (tuple[date, ...], (date(2027, 1, 2),)),
        (dict[str, frozenset[int]], {"a": frozenset({1, 2})}),
        (datetime, datetime(2027, 1, 2, 3, tzinfo=UTC)),
        (Decimal, Decimal("0.10")),
        (UUID, UUID(int=7)),
        (Literal["a", 1], 1),
        (Annotated[Number, "note"], 7),
        (Address, {"city": "Ulm"}),
        (Tree | None, Tree(Colour.RED, [Tree(Colour.RED)])),
    ],
)
def test_a_value_arrives_as_it_was_sent(kind: object, value: object) -> None:
    result = LocalJob(echo(kind).bind(value)).run()
    assert (result, type(result)) == (value, type(value))


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (int, "7", "value is str, not int"),
        (int, True, "value is bool, not int"),
        (float, float("nan"), "finite"),
        (list[str], "abc", "is str, not a list"),
        (Any, {1: 2}, "key that is not str"),
        (Any, Colour.RED, "not plain JSON"),
        (date, datetime(2027, 1, 2, 3), "not date"),
        (str | date, date(2027, 1, 2), "would arrive as str"),
        (Address, {}, "lacks city"),
        (Tree, Tree(Colour.RED, [7]), r"value\.children\[\] is int, not Tree"),  # type: ignore[list-item]
    ],
)
def test_a_wrong_argument_is_refused_at_the_call(kind: object, value: object, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        echo(kind).bind(value)


def test_a_call_has_the_names_of_the_parameters_and_leaves_out_defaults() -> None:
    @Jobs().job("add", unique=True)
    def add(job: Job, first: int, /, second: int = 2, *, third: int = 3) -> int:
        return first + second + third

    assert add.bind(1, third=5).body == b'{"first":1,"third":5}'
    assert LocalJob(add.bind(1, third=5)).run() == 8
    assert add.bind(1, 2) == add.bind(1, second=2)
    assert add.bind(1).options["dedup_key"] != add.bind(2).options["dedup_key"]
    with pytest.raises(TypeError, match=r"add\(\): .*fourth"):
        add.bind(1, fourth=4)  # type: ignore[call-arg]


def test_a_function_that_cannot_be_a_job_is_refused_by_the_decorator() -> None:
    def binary(data: bytes) -> None: ...
    def many(*numbers: int) -> None: ...
    def blocking(job: AsyncJob) -> None: ...
    def fine() -> None: ...

    jobs = Jobs()
    refused: list[tuple[Callable[..., object], str]] = [
        (binary, "`data`: JSON cannot carry bytes"),
        (many, "named parameters"),
        (blocking, "so it takes Job"),
    ]
    for function, text in refused:
        with pytest.raises(TypeError, match=text):
            jobs.job("a")(function)
    with pytest.raises(TypeError, match="needs an address"):
        jobs.job(fine)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="atempts"):
        jobs.job("a", atempts=3)(fine)  # type: ignore[call-arg]
    with pytest.raises(InvalidError, match="no spaces"):
        jobs.job("no spaces")(fine)
    call = jobs.job("a")(fine).bind()
    with pytest.raises(InvalidError, match="address of fine already"):
        jobs.job("a")(fine)
    with pytest.raises(InvalidError, match="Mars"):
        jobs.schedule("0 2 * * *", call, zone="Mars")
    jobs.schedule("0 2 * * *", call)
    with pytest.raises(InvalidError, match="another name"):
        jobs.schedule("0 3 * * *", call)


def test_a_step_has_the_same_type_in_every_attempt() -> None:
    grown = []

    async def grow(colour: Colour) -> Tree:
        grown.append(colour)
        return Tree(colour)

    @Jobs().job("garden")
    async def garden(job: AsyncJob) -> Tree:
        await job.progress({"attempt": job.attempt})
        return await job.step("grow", grow, Colour.RED)

    job = LocalJob(garden.bind())
    assert job.run() == job.run() == Tree(Colour.RED)
    assert (grown, job.progress) == ([Colour.RED], [{"attempt": 2}])


def test_a_result_that_cannot_be_stored_is_not_retried() -> None:
    @Jobs().job("wrong")
    def wrong(job: Job, in_step: bool) -> int:
        if in_step:
            job.step("open", lambda: object())
        return "secret"  # type: ignore[return-value]

    with pytest.raises(DeadLetter, match="^invalid result of wrong: the value is str, not int$"):
        LocalJob(wrong.bind(False)).run()
    with pytest.raises(DeadLetter, match="invalid result of a step"):
        LocalJob(wrong.bind(True)).run()


def test_a_mistake_that_would_lose_work_fails_the_job() -> None:
    jobs = Jobs()

    @jobs.job("next")
    def following() -> None: ...

    @jobs.job("twice")
    def twice(job: Job) -> list[str]:
        return [job.step("same", str, number) for number in range(2)]

    @jobs.job("inside")
    def inside(job: Job) -> None:
        job.step("send", lambda: job.then(following))

    @jobs.job("forgetful")
    async def forgetful(job: AsyncJob) -> None:
        job.then(following)

    with pytest.raises(FailedError, match="a step with this name"):
        LocalJob(twice.bind()).run()
    with pytest.raises(InvalidError, match="a step cannot hand in follow-ups"):
        LocalJob(inside.bind()).run()
    with pytest.raises(DeadLetter, match="has not awaited a follow-up"):
        LocalJob(forgetful.bind()).run()


def test_a_unique_call_that_spells_out_a_default_has_the_same_name() -> None:
    @Jobs().job("index", unique=True)
    def index(video: str, full: bool = False) -> None: ...

    calls = [index.bind("a"), index.bind("a", False), index.bind("a", True)]
    short, spelled_out, other = (call.options["dedup_key"] for call in calls)
    assert short == spelled_out != other
