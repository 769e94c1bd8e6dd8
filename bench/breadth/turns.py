"""Measures rows by turns, because a shared machine drifts by more than most differences."""

import itertools
import statistics
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace

from contenders import Build, Contender
from load import Load
from rows import Figure, Row
from servers import Servers
from trial import CutOff, Sample, measure

from processes import Failed


@dataclass
class Series:
    """The turns of one contender with one load."""

    contender: Contender
    load: Load
    label: str
    samples: list[Sample] = field(default_factory=list)
    problem: str | None = None
    """Why a turn has no sample. The series then has no further turns, and no figures."""

    def values(self, figure: Figure) -> list[float]:
        assert self.problem is None
        match figure:
            case "rate":
                return [sample.rate for sample in self.samples]
            case "latency":
                return [1e3 / sample.rate for sample in self.samples]
            case "server CPU":
                return [sample.server_us for sample in self.samples]
            case "CPU":
                return [sample.server_us + sample.client_us for sample in self.samples]

    def median(self, figure: Figure) -> float:
        return statistics.median(self.values(figure))

    def ratio(self, other: "Series", figure: Figure) -> float:
        """The median of the ratios within each turn."""
        pairs = zip(self.values(figure), other.values(figure), strict=True)
        return statistics.median(own / others for own, others in pairs)


@dataclass(frozen=True)
class Result:
    row: Row
    usual: dict[str, Series]
    """For each build, in the order of the command line."""
    grown: dict[str, Series]
    peers: dict[str, Series]

    def all_series(self) -> Iterator[Series]:
        return itertools.chain(self.usual.values(), self.peers.values(), self.grown.values())


def plan(rows: list[Row], builds: list[Build], peers: dict[str, Contender]) -> list[Result]:
    """Rows of a feature that have the same load share the series of a peer."""
    shared: dict[tuple[str, str, Load], Series] = {}

    def of_builds(row: Row, load: Load, suffix: str) -> dict[str, Series]:
        return {
            build.name: Series(build.contender(row.interface), load, f"{row.name}{suffix}")
            for build in builds
        }

    def of_peer(row: Row, name: str) -> Series:
        series = Series(peers[name], row.load, row.name)
        return shared.setdefault((row.feature, name, row.load), series)

    return [
        Result(
            row,
            usual=of_builds(row, row.load, ""),
            grown=of_builds(row, row.grown_load(), " x10") if row.grows else {},
            peers={name: of_peer(row, name) for name in row.peers if name in peers},
        )
        for row in rows
    ]


class _Running:
    """Servers, each started at its first use."""

    def __init__(self) -> None:
        self._stacks: dict[str, ExitStack] = {}
        self._servers: dict[str, Servers] = {}

    def servers(self, contender: Contender) -> Servers:
        if contender.name not in self._servers:
            stack = self._stacks[contender.name] = ExitStack()
            self._servers[contender.name] = contender.start(stack)
        return self._servers[contender.name]

    def stop(self, contender: Contender) -> None:
        self._servers.pop(contender.name, None)
        self._stacks.pop(contender.name, ExitStack()).close()

    def close(self) -> None:
        with ExitStack() as all_stacks:
            for stack in self._stacks.values():
                all_stacks.push(stack)


def run(results: list[Result], turns: int, seconds_max: float) -> None:
    """Fills the series, one feature after the other. Each feature has new servers."""
    addresses = (f"jobs-{number}" for number in itertools.count())
    for feature in dict.fromkeys(result.row.feature for result in results):
        of_feature = (result for result in results if result.row.feature == feature)
        distinct = {id(series): series for result in of_feature for series in result.all_series()}
        with closing(_Running()) as running:
            for turn in range(turns):
                for series in list(distinct.values())[:: -1 if turn % 2 else 1]:
                    if series.problem is None:
                        _take_turn(running, series, next(addresses), seconds_max)


def _take_turn(running: _Running, series: Series, address: str, seconds_max: float) -> None:
    contender, load = series.contender, replace(series.load, address=address)
    if load.needs_own_cluster:
        running.stop(contender)
    try:
        series.samples.append(measure(contender, running.servers(contender), load, seconds_max))
    except CutOff as error:
        series.problem = f"cut off: {error}"
    except Failed as error:
        series.problem = f"failed: {error}"
    outcome = series.problem or f"{series.samples[-1].rate:,.1f}/s"
    print(f"{series.label}, {contender.name}: {outcome}", file=sys.stderr)
    if series.problem or load.needs_own_cluster:
        running.stop(contender)
