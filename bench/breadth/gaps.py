"""Compares the last build with its targets, its peers, and itself at ten times the size."""

from collections.abc import Iterator
from dataclasses import dataclass

from rows import FIRST_BUILD, Figure, Target
from turns import Result, Series

_TIMES_THE_BEST_PEER = 2
_GROWTH_MAX = 1.5


@dataclass(frozen=True)
class Gap:
    row: str
    factor: float | None
    """By how much the figure misses its bound; up to 1 it is met. `None`: it is unknown."""
    text: str


def worst_first(results: list[Result]) -> list[Gap]:
    by_name = {result.row.name: result for result in results}
    gaps = [gap for result in results for gap in _of_row(result, by_name)]
    return sorted(gaps, key=lambda gap: (gap.factor is not None, -(gap.factor or 0)))


def _last(of_builds: dict[str, Series]) -> Series:
    return list(of_builds.values())[-1]


def _of_row(result: Result, by_name: dict[str, Result]) -> Iterator[Gap]:
    name, own = result.row.name, _last(result.usual)
    if own.problem:
        yield Gap(name, None, own.problem.splitlines()[0])
        return
    for target in result.row.targets:
        yield _to_target(result, target, by_name)
    if result.peers and not result.row.targets:
        # A peer without figures may be the best one.
        best = max(
            result.peers.values(),
            key=lambda peer: float("inf") if peer.problem else peer.median("rate"),
        )
        yield _compare(name, own, best, Target("rate", _TIMES_THE_BEST_PEER, best.contender.name))
    if result.grown:
        grown = _last(result.grown)
        figure: Figure = "latency" if own.load.work == "idle" else "CPU"
        if grown.problem:
            yield Gap(f"{name} x10", None, grown.problem.splitlines()[0])
        else:
            yield _compare(f"{name} x10", grown, own, Target(figure, _GROWTH_MAX, "the usual size"))


def _to_target(result: Result, target: Target, by_name: dict[str, Result]) -> Gap:
    name, own = result.row.name, _last(result.usual)
    if target.against is None:
        assert target.figure == "latency"
        value = own.median(target.figure)
        return Gap(name, value / target.bound, f"latency {value:.1f} ms, at most {target.bound:g}")
    if target.against == FIRST_BUILD:
        first, *later = result.usual.values()
        other = first if later else None
    elif target.against in by_name:
        other = _last(by_name[target.against].usual)
    else:
        other = result.peers.get(target.against)
    return _compare(name, own, other, target)


def _compare(name: str, own: Series, other: Series | None, target: Target) -> Gap:
    if other is None or other.problem:
        return Gap(name, None, f"no {target.figure} of {target.against} to compare with")
    ratio = own.ratio(other, target.figure)
    text = f"{target.figure} {ratio:.2f} times {target.against}"
    if target.figure == "rate":
        return Gap(name, target.bound / ratio, f"{text}, at least {target.bound:g}")
    return Gap(name, ratio / target.bound, f"{text}, at most {target.bound:g}")
