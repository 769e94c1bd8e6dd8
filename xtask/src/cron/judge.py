"""Compares the ticks of schedules with those of Debian's cron.

Usage: judge.py [--seed N] [--lines N]

Needs root, cc, unshare, and apt-get with its lists. It unpacks the package cron into a temporary
directory and installs nothing. Cron runs in namespaces of its own, where it sees only the lines of
this script.
"""

import argparse
import dataclasses
import datetime
import os
import pathlib
import random
import re
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
TEST = "timetable::by_hand::the_ticks_are_those_that_debians_cron_has_recorded"
MONTHS = "jan feb mar apr may jun jul aug sep oct nov dec".split()
WEEKDAYS = "sun mon tue wed thu fri sat".split()
ISOLATED = """mount --bind "$0" /etc; mount -t tmpfs none /run; mount -t tmpfs none /var/spool
    mkdir -p /var/spool/cron/crontabs; LD_PRELOAD="$1" exec "$2" -f"""
DAY_LINES = [
    *["0 9 */2 * 1", "0 0 1-7 * */7", "0 0 1,15 * 5", "0 0 1,* * 1", "0 0 *,1 * 1", "0 0 1-31 * 1"],
    *[
        "0 0 13 * 0-6",
        "0 0 29 2 *",
        "0 0 30 2 1",
        "0 0 * * 5-7",
        "0 0 * * 1-7/2",
        "0 0 * * sun-sat",
    ],
    *["0 0 * * fri-sun", "0 0 * * mon-sun", "0 0 1 * sat-sun", "0 0 * * 1,fri-sun", "0 0 * * 6-0"],
    *[
        "0 0 * * 1#2",
        "0 0 * * 5L",
        "0 0 15W * *",
        "0 0 L * *",
        "0 0 ? * 1",
        "0 0 1 * ?",
        "0 0 1 * +1",
    ],
    *["0 0 * * monday", "0 0 1 january *", "0 0 1 nov-feb *", "0 0 5/10 * *", "0 0 */40 * *"],
    *[
        "0 0 0 * *",
        "0 0 1,,2 * *",
        "00 09 01 01 *",
        "0 0 * * sun-sun",
        "0 0 * * 0-sun",
        "0 0 * * */8",
    ],
    *["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@DAILY"],
]
TIME_LINES = [
    *["30 2 * * *", "0,30 2 * * *", "30 0-23/2 * * *", "30 */2 * * *", "30 1,*/2 * * *", "@hourly"],
    *[
        "0-59/20 2 * * *",
        "*/20 2 * * *",
        "0 0-23 * * *",
        "0 2,3 * * *",
        "0 0 * * *",
        "*/90 * * * *",
    ],
    *["0 22-2 * * *", "5/15 3 * * *", "0 24 * * *", "60 0 * * *", "30 23 * * *"],
]


@dataclasses.dataclass
class Span:
    """Cron runs from half a minute after `start` (UTC)."""

    zone: str
    start: str
    days: int

    def seconds(self) -> range:
        first = int(datetime.datetime.fromisoformat(f"{self.start}T00:00:30Z").timestamp())
        return range(first, first + self.days * 86_400)


# With a leap day.
YEAR = Span("UTC", "2027-12-20", 380)
# Changes by an hour at 02:00, by an hour at midnight, and by half an hour.
CHANGES = [
    *[Span("Europe/Berlin", start, 2) for start in ["2027-03-27", "2027-10-30"]],
    *[Span("America/Santiago", start, 2) for start in ["2027-04-03", "2027-09-04"]],
    *[Span("Australia/Lord_Howe", start, 2) for start in ["2027-04-03", "2027-10-02"]],
]


def field(draw: random.Random, values: range, names: list[str], step_min: int = 1) -> str:
    def word(value: int) -> str:
        if value - values.start < len(names) and draw.random() < 0.3:
            return draw.choice([str.lower, str.upper, str.title])(names[value - values.start])
        return str(value)

    def item() -> str:
        first, last = sorted(draw.choices(values, k=2))
        step = draw.randint(step_min, len(values))
        stepped = [f"*/{step}", f"{word(first)}-{word(last)}/{step}"]
        dense = ["*", f"{word(first)}-{word(last)}"] if step_min == 1 else []
        return draw.choice([word(first), word(last), *stepped, *dense])

    return ",".join(item() for _ in range(draw.choice([1, 1, 1, 2, 3])))


def day_line(draw: random.Random) -> str:
    days = field(draw, range(1, 32), [])
    months = field(draw, range(1, 13), MONTHS)
    weekdays = field(draw, range(8), WEEKDAYS)
    return f"{draw.randrange(60)} {draw.randrange(24)} {days} {months} {weekdays}"


def time_line(draw: random.Random) -> str:
    minutes = field(draw, range(60), [], step_min=15)
    hours = field(draw, draw.choice([range(4), range(24)]), [])
    return f"{minutes} {hours} * * {draw.choice(['*', '*', '0', '6'])}"


def log_of(work: pathlib.Path, zone: str, seconds: range, crontabs: list[str]) -> str:
    """Runs cron with these files, which are named by their numbers."""
    etc = pathlib.Path(tempfile.mkdtemp(dir=work))
    files = {
        "passwd": "root:x:0:0::/:/bin/false\n",
        "group": "root:x:0:\n",
        "nsswitch.conf": "passwd: files\ngroup: files\n",
        "pam.d/cron": "".join(
            f"{kind} required pam_permit.so\n" for kind in ["auth", "account", "session"]
        ),
        **{f"cron.d/{number}": text for number, text in enumerate(crontabs)},
    }
    for name, text in files.items():
        (etc / name).parent.mkdir(exist_ok=True)
        (etc / name).write_text(text)
        (etc / name).chmod(0o644)
    variables = {"TZ": zone, "CLOCK_FROM": str(seconds.start), "CLOCK_UNTIL": str(seconds.stop)}
    isolation = [
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "sh",
        "-ec",
        ISOLATED,
    ]
    command = [*isolation, str(etc), str(work / "clock.so"), str(work / "usr/sbin/cron")]
    return subprocess.check_output(command, env=variables | {"PATH": os.environ["PATH"]}, text=True)


def verdicts(work: pathlib.Path, span: Span, lines: list[str]) -> list[str]:
    """One row for each line: zone, start, end, the line, and its ticks or `refused`."""
    seconds = span.seconds()
    entries = [f"{line} root {number}\n" for number, line in enumerate(lines)]
    # A mistake makes cron ignore its whole file. But it looks at each file every minute.
    log = log_of(work, span.zone, seconds[:1], entries)
    refused = {int(number) for number in re.findall(r"while reading /etc/cron.d/(\d+)", log)}
    accepted = "".join(entry for number, entry in enumerate(entries) if number not in refused)
    log = log_of(work, span.zone, seconds, [accepted])
    ticks: list[set[int]] = [set() for _ in lines]
    for second, number in re.findall(r"^(\d+) \(root\) CMD \((\d+)\)", log, re.M):
        ticks[int(number)].add(int(second) // 60 * 60)
    assert any(ticks), f"cron has run nothing:\n{log[:2000]}"
    rows = []
    for number, line in enumerate(lines):
        verdict = "refused" if number in refused else " ".join(map(str, sorted(ticks[number])))
        rows.append(f"{span.zone}|{seconds.start}|{seconds.stop}|{line}|{verdict}\n")
    return rows


def record(work: pathlib.Path, seed: int, count: int) -> pathlib.Path:
    subprocess.run(
        ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", "cron"],
        cwd=work,
        check=True,
    )
    subprocess.run(["dpkg-deb", "--extract", next(work.glob("cron_*.deb")), work], check=True)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", work / "clock.so", HERE / "clock.c"], check=True
    )
    draw = random.Random(seed)
    rows = verdicts(work, YEAR, DAY_LINES + [day_line(draw) for _ in range(count)])
    for span in CHANGES:
        rows += verdicts(work, span, TIME_LINES + [time_line(draw) for _ in range(count // 5)])
    path = work / "verdicts"
    path.write_text("".join(rows))
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--lines", type=int, default=200, help="seeded lines for the day fields")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        path = record(pathlib.Path(directory), arguments.seed, arguments.lines)
        test = [
            "cargo",
            "test",
            "--workspace",
            "--lib",
            "--",
            "--ignored",
            "--exact",
            TEST,
            "--nocapture",
        ]
        variables = os.environ | {"SWARMMQ_CRON_VERDICTS": str(path)}
        run = subprocess.run(
            test, cwd=HERE, env=variables, stdout=subprocess.PIPE, text=True, check=False
        )
    if run.returncode != 0 or " 1 passed" not in run.stdout:
        sys.exit(f"{run.stdout}\nfailed with --seed {arguments.seed}")
    print("1 passed, 0 failed")


if __name__ == "__main__":
    main()
