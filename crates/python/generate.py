"""Writes `swarmmq/blocking.py`, which is `swarmmq/aio.py` without `async` and `await`.

Run it after a change of that file; it needs ruff. A test fails if the two differ.
"""

import pathlib
import re
import subprocess
import sys

HERE = pathlib.Path(__file__).parent
TARGET = HERE / "swarmmq/blocking.py"
REPLACEMENTS = [
    (r'\A""".*"""', '"""The blocking API. Do not edit: `generate.py` derives it from `aio.py`."""'),
    (r"@opens\n| opens,", ""),
    (r"\b(async|await) ", ""),
    (r"\bwait(?=\(|\n)", "block"),
    (r"__a(enter|exit|iter|next)__", r"__\1__"),
    (r"StopAsyncIteration", "StopIteration"),
    (r"AsyncIterator", "Iterator"),
    (r"for (\w+) in (\w+):\n +yield \1\n", r"yield from \2\n"),
    (r"from asyncio import", "from threading import"),
    (r"Awaitable\[object\]", "object"),
    (r"run_tasks", "run_threads"),
    (r"task_stop_signal", "thread_stop_signal"),
]


def blocking() -> str:
    text = (HERE / "swarmmq/aio.py").read_text()
    for pattern, replacement in REPLACEMENTS:
        text = re.sub(pattern, replacement, text)
    for command in (["check", "--fix-only"], ["format"]):
        words = [sys.executable, "-m", "ruff", *command, "--quiet", "--no-cache"]
        words += ["--stdin-filename", str(TARGET)]
        text = subprocess.check_output(words, input=text, text=True)
    return text


if __name__ == "__main__":
    TARGET.write_text(blocking())
