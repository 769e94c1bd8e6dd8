"""Times every feature through every interface, and prints the worst gaps first.

Builds and peers take turns. The gaps are those of the last build: to its targets, otherwise to
twice the best peer, and to a cost of 1.5 times as much for an operation at ten times the size.
The exit code is 1 if a measurement failed or was cut off. Run bench/peers.sh first.
"""

import argparse
import re
import signal
import sys
from dataclasses import replace
from pathlib import Path

import contenders
import gaps
import report
import turns
from contenders import HERE, NODE_DRIVER, Build
from rows import ROWS, Row
from servers import PEERS


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "bench/breadth", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    option = parser.add_argument
    option("programs", nargs="*", type=Path, metavar="PROGRAM", help="a binary of swarmmq")
    option(
        "--python",
        action="append",
        type=Path,
        help="an interpreter with the wheel and Celery; once, or for each PROGRAM (default: this)",
    )
    option(
        "--example",
        action="append",
        type=Path,
        help="measure_paths; once, or for each PROGRAM (default: in examples/ beside it)",
    )
    option(
        "--node",
        action="append",
        type=Path,
        help="has the npm package; once, or for each PROGRAM (default: target/node-package)",
    )
    option("--only", default="", metavar="PATTERN", help="a regular expression for names of rows")
    option("--list", action="store_true", help="print the names of the rows")
    option("--turns", type=int, default=5)
    option("--no-growth", action="store_true", help="leave out ten times the size")
    option("--no-peers", action="store_true")
    option("--scale", type=float, default=1, help="multiplies the sizes; targets are for 1")
    option("--limit", type=float, default=180, metavar="SECONDS", help="for one measurement")
    option("--json", type=Path, metavar="FILE", help="also write all samples there")
    return parser


def _rows(arguments: argparse.Namespace) -> list[Row]:
    """The rows that match, and those that their targets refer to."""
    try:
        matching = [row for row in ROWS if re.search(arguments.only, row.name)]
    except re.error as error:
        raise ValueError(f"--only: {error}") from error
    if not matching:
        raise ValueError(f"no row matches {arguments.only}; see --list")
    references = {target.against for row in matching for target in row.targets}
    return [
        replace(
            row,
            load=row.load.scaled(arguments.scale),
            peers=() if arguments.no_peers else row.peers,
            grows=row.grows if row in matching and not arguments.no_growth else None,
        )
        for row in ROWS
        if row in matching or row.name in references
    ]


def _for_each(given: list[Path] | None, defaults: list[Path], option: str) -> list[Path]:
    paths = given or defaults
    if len(paths) not in (1, len(defaults)):
        raise ValueError(f"give {option} once, or once for each PROGRAM")
    # A virtual environment is found by the path of its link, so that is not resolved.
    return [path.absolute() for path in paths] * (len(defaults) // len(paths))


def _builds(arguments: argparse.Namespace, rows: list[Row]) -> list[Build]:
    binaries = [program.absolute() for program in arguments.programs]
    if not binaries:
        raise ValueError("name at least one PROGRAM")
    pythons = _for_each(arguments.python, [Path(sys.executable)] * len(binaries), "--python")
    beside = [binary.parent / "examples/measure_paths" for binary in binaries]
    examples = _for_each(arguments.example, beside, "--example")
    installed = HERE.parents[1] / "target/node-package"
    projects = _for_each(arguments.node, [installed] * len(binaries), "--node")
    needed = binaries + pythons
    if any(row.interface == "rust" for row in rows):
        needed += examples
    if any(row.interface == "node" for row in rows):
        needed += [project / NODE_DRIVER for project in projects]
    for file in needed:
        if not file.is_file():
            raise ValueError(f"{file} does not exist")
    return [
        Build(f"{number}:{binary.parent.name}/{binary.name}", binary, python, example, project)
        for number, (binary, python, example, project) in enumerate(
            zip(binaries, pythons, examples, projects, strict=True), 1
        )
    ]


def main() -> int:
    parser = _parser()
    arguments = parser.parse_intermixed_args()
    if min(arguments.turns, arguments.scale, arguments.limit) <= 0:
        parser.error("--turns, --scale and --limit must be above 0")
    if arguments.json and not arguments.json.parent.is_dir():
        parser.error(f"{arguments.json.parent} is no directory")
    try:
        rows = _rows(arguments)
        if arguments.list:
            print("\n".join(row.name for row in rows))
            return 0
        builds = _builds(arguments, rows)
    except ValueError as error:
        parser.error(str(error))
    if any(row.peers or row.interface == "sqs" for row in rows) and not (PEERS / "python").is_dir():
        parser.error("the peers are not installed; run bench/peers.sh")

    # The exception stops the servers on its way out.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = turns.plan(rows, builds, contenders.peers(builds[-1].python))
    turns.run(results, arguments.turns, arguments.limit)

    found = gaps.worst_first(results)
    print(f"Gaps of {builds[-1].name}; turns: {arguments.turns}, scale: {arguments.scale:g}")
    report.print_gaps(found)
    report.print_figures(results)
    if arguments.json:
        report.write_json(arguments.json, results, found)
    return int(any(series.problem for result in results for series in result.all_series()))


if __name__ == "__main__":
    sys.exit(main())
