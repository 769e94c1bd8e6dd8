"""Writes the blocking API, which is the one for asyncio without `async` and `await`.

Run it after a change of a file in `SOURCES`; it needs ruff. A test fails if the two differ.
"""

import pathlib
import re
import subprocess
import sys

PACKAGE = pathlib.Path(__file__).parent / "swarmmq"
SOURCES = ["aio.py", "_aio_jobs.py", "_aio_typed.py"]
REPLACEMENTS = [
    (r"@opens\n| opens,", ""),
    (r"(await |from \._waiting import .*)wait\b", r"\1block"),
    (r"\b(async|await) ", ""),
    (r"__a(enter|exit|iter|next)__", r"__\1__"),
    (r"StopAsyncIteration", "StopIteration"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"for (\w+) in (\w+):\n +yield \1\n", r"yield from \2\n"),
    (r"from asyncio import", "from threading import"),
    (r"from \.(_?)aio", r"from .\1blocking"),
    (r"Awaitable\[(\w+)\]", r"\1"),
    (r"run_tasks", "run_threads"),
    (r"task_stop_signal", "thread_stop_signal"),
]


def target(source: str) -> pathlib.Path:
    return PACKAGE / source.replace("aio", "blocking")


def blocking(source: str) -> str:
    text = (PACKAGE / source).read_text()
    for pattern, replacement in REPLACEMENTS:
        text = re.sub(pattern, replacement, text)
    title = f'"""The blocking API. Do not edit: `generate.py` derives it from `{source}`."""'
    text = re.sub(r'\A""".*"""', title, text)
    for command in (["check", "--fix-only"], ["format"]):
        words = [sys.executable, "-m", "ruff", *command, "--quiet", "--no-cache"]
        words += ["--stdin-filename", str(target(source))]
        text = subprocess.check_output(words, input=text, text=True)
    return text


if __name__ == "__main__":
    for source in SOURCES:
        target(source).write_text(blocking(source))
