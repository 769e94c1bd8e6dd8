"""Runs seeded Kombu and Celery programs on RabbitMQ and on SwarmMQ, and compares the results.

Start it with a Python that has the package `swarmmq[celery]`. Exit code 0 means that every
difference is an accepted one.
"""

import argparse
import functools
import os
import signal
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import brokers
from accepted import ACCEPTED, check_guide
from celery_programs import CELERY
from kombu_programs import KOMBU
from verdicts import INTERRUPTED, Difference, Judge, ModelError, Verdict

_LANGUAGES = [KOMBU, CELERY]
# Of this many programs, one is a Celery program.
_CELERY_EVERY = 20
_PROGRESS_EVERY = 50


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="judge", description=__doc__)
    add = parser.add_argument
    add("--rabbitmq", required=True, help="a conda environment with RabbitMQ, or an amqp:// URL")
    ours = parser.add_mutually_exclusive_group(required=True)
    ours.add_argument("--binary", type=Path, help="the binary `swarmmq`")
    ours.add_argument("--itself", action="store_true", help="compare RabbitMQ with RabbitMQ")
    add("--programs", type=int, default=100, help="how many (default: 100)")
    add("--seed", type=int, default=1, help="that of the first program (default: 1)")
    add("--only", choices=["kombu", "celery"], help=f"default: each {_CELERY_EVERY}th is Celery")
    features = sorted({feature for language in _LANGUAGES for feature in language.features})
    add("--without", nargs="+", default=[], choices=features, metavar="FEATURE", help="%(choices)s")
    add("--cache", type=Path, help="a directory that keeps RabbitMQ's transcripts")
    add("--jobs", type=int, default=8, help="programs at once (default: 8)")
    add("--patience", type=float, default=30, help="seconds for each condition (default: 30)")
    add("--shrink", type=int, default=4, help="kinds of difference to shrink (default: 4)")
    add("--show", action="store_true", help="print each program first")
    return parser.parse_args()


def _judges(options: argparse.Namespace, stack: ExitStack) -> dict[str, Judge]:
    starting = threading.Lock()

    @functools.cache
    def start_original() -> str:
        if options.rabbitmq.startswith("amqp://"):
            return str(options.rabbitmq)
        return stack.enter_context(brokers.rabbitmq(Path(options.rabbitmq).resolve()))

    def original_url() -> str:
        with starting:
            return start_original()

    if options.cache:
        options.cache.mkdir(parents=True, exist_ok=True)
    if options.itself:
        url = original_url()
    else:
        url = stack.enter_context(brokers.swarmmq(options.binary.resolve()))
    accepted = None if options.itself else ACCEPTED
    return {
        language.name: Judge(language, original_url, url, options.patience, accepted, options.cache)
        for language in _LANGUAGES
    }


def _compare(
    options: argparse.Namespace, judges: dict[str, Judge], pool: ThreadPoolExecutor
) -> int:
    """Prints what differs, and returns the number of programs that failed."""

    def judge_of(seed: int) -> Judge:
        return judges[options.only or ("kombu" if seed % _CELERY_EVERY else "celery")]

    def title(seed: int) -> str:
        return f"--only {judge_of(seed).language.name} --seed {seed}"

    def try_seed(seed: int) -> Verdict | None:
        judge = judge_of(seed)
        steps = judge.language.generate(seed, set(options.without))
        if options.show:
            print("\n  ".join([title(seed), *map(str, steps)]))
        try:
            verdict = judge.verdict(steps)
        except ModelError as error:
            print(f"{title(seed)}: THE JUDGE IS WRONG about RabbitMQ\n{error}")
            return None
        if verdict.difference:
            print(f"{title(seed)} differs in {verdict.difference.kind}")
        return verdict

    seeds = range(options.seed, options.seed + options.programs)
    accepted: Counter[str] = Counter()
    kinds: dict[str, dict[int, Difference]] = {}
    agreeing = 0
    for seed, verdict in zip(seeds, pool.map(try_seed, seeds), strict=True):
        if verdict and verdict.difference:
            kinds.setdefault(verdict.difference.kind, {})[seed] = verdict.difference
        elif verdict:
            agreeing += 1
            accepted.update(verdict.accepted)
        if seed % _PROGRESS_EVERY == 0:
            print(f"up to seed {seed}, {agreeing} programs agree")

    def report(rank: int, found: dict[int, Difference]) -> str:
        seed = min(found, key=lambda seed: len(found[seed].steps))
        difference = judge_of(seed).shrunk(found[seed]) if rank < options.shrink else found[seed]
        loss = ", FEWER MESSAGES" if difference.loses else ""
        return f"\n{difference.kind}{loss}; seeds {list(found)}\n{title(seed)}\n{difference}"

    by_frequency = sorted(kinds.values(), key=len, reverse=True)
    for text in pool.map(report, range(len(kinds)), by_frequency):
        print(text)
    for name, count in accepted.most_common():
        print(f"accepted difference `{name}`: {count} programs")
    print(f"\n{agreeing} of {len(seeds)} programs agree")
    return len(seeds) - agreeing


def main() -> int:
    options = _options()
    check_guide()
    # For the processes of programs.
    paths = [str(Path(__file__).resolve().parent), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    # The brokers then stop too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        judges = _judges(options, stack)
        pool = ThreadPoolExecutor(options.jobs)
        try:
            return 1 if _compare(options, judges, pool) else 0
        finally:
            INTERRUPTED.set()
            pool.shutdown(cancel_futures=True)


if __name__ == "__main__":
    sys.exit(main())
