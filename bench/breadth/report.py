"""Prints gaps and figures, and writes them as JSON."""

import json
import statistics
from dataclasses import asdict
from pathlib import Path

from gaps import Gap
from turns import Result, Series


def print_gaps(gaps: list[Gap]) -> None:
    for gap in gaps:
        if gap.factor is None:
            verdict = "unknown"
        else:
            verdict = "met" if gap.factor <= 1 else f"{gap.factor:.2f}x"
        print(f"{verdict:>8}  {gap.row:<38} {gap.text}")


def print_figures(results: list[Result]) -> None:
    print(f"\n{'':<38} {'a second':>10} {'spread':>7} {'servers, us':>12} {'client, us':>12}")
    for result in results:
        print(f"{result.row.name}, {result.row.load.operations:,} operations")
        for of_builds, suffix in ((result.usual, ""), (result.grown, f", {result.row.grows} x10")):
            first = next(iter(of_builds.values()), None)
            for name, series in of_builds.items():
                print(f"  {name + suffix:<36} {_figures(series)}{_change(series, first)}")
        for name, series in result.peers.items():
            print(f"  {name:<36} {_figures(series)}")


def _figures(series: Series) -> str:
    if series.problem:
        return series.problem.splitlines()[0]
    rates, rate = series.values("rate"), series.median("rate")
    spread = (max(rates) - min(rates)) / rate
    client_us = statistics.median(sample.client_us for sample in series.samples)
    return (
        f"{rate:>10,.1f} {spread:>7.0%} {series.median('server CPU'):>12,.1f} {client_us:>12,.1f}"
    )


def _change(series: Series, first: Series | None) -> str:
    if first is None or series is first or series.problem or first.problem:
        return ""
    return f"  rate {series.ratio(first, 'rate'):.2f}x, CPU {series.ratio(first, 'CPU'):.2f}x"


def write_json(file: Path, results: list[Result], gaps: list[Gap]) -> None:
    def described(by_name: dict[str, Series]) -> dict[str, object]:
        return {
            name: {
                "load": asdict(series.load),
                "samples": [asdict(sample) for sample in series.samples],
                "problem": series.problem,
            }
            for name, series in by_name.items()
        }

    rows = {
        result.row.name: {
            "usual": described(result.usual),
            "grown": described(result.grown),
            "peers": described(result.peers),
        }
        for result in results
    }
    document = {"gaps": [asdict(gap) for gap in gaps], "rows": rows}
    file.write_text(json.dumps(document, indent=1) + "\n")
