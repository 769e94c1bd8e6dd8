"""The programs of the pages run and have correct types, and the reference names everything."""

import os
import pathlib
import re
import runpy
import signal
import subprocess
import sys
import tomllib

import pytest
from conftest import Start, line

import swarmmq
from swarmmq import options, testing

PACKAGE = pathlib.Path(__file__).parents[1]
ROOT = PACKAGE.parents[1]
PAGES = ["README.md", "crates/python/README.md", "docs/guides/python.md", "docs/guides/jobs.md"]
PROGRAMS = {
    f"{page}:{number}": program
    for page in PAGES
    for number, program in enumerate(
        re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.S)
    )
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_prints_what_its_page_says(
    name: str, start: Start, tmp_path: pathlib.Path
) -> None:
    program = PROGRAMS[name]
    if "import pytest" in program:
        (tmp_path / "test_page.py").write_text(program)
        subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True)
        return
    process = start(program)
    for expected in re.findall(r"# prints: (.*)", program):
        assert line(process) == expected
    if "stop_signal" in program:
        process.send_signal(signal.SIGTERM)
    assert (process.communicate(), process.returncode) == (("", ""), 0)


def test_a_type_checker_accepts_the_programs_and_finds_mistakes(tmp_path: pathlib.Path) -> None:
    assert {name.split(":")[0] for name in PROGRAMS} == set(PAGES)
    for number, program in enumerate(PROGRAMS.values()):
        (tmp_path / f"program_{number}.py").write_text(program)
    # With `--strict`, a comment that ignores no error is an error.
    (tmp_path / "mistakes.py").write_text("""
import swarmmq
producer = swarmmq.connect().producer()
producer.send("a", "x", dealy=1)  # type: ignore[call-arg]
producer.send("a", "x", priority="urgent")  # type: ignore[arg-type]
producer.enqueue("a", "x").result().body  # type: ignore[attr-defined]

jobs = swarmmq.Jobs()
@jobs.job("a")
def first(job: swarmmq.Job, number: int) -> str:
    job.then(second, 1)  # type: ignore[arg-type]
    return job.step("length", len, "x")  # type: ignore[return-value]
@jobs.job("b")
async def second(job: swarmmq.AsyncJob, text: str) -> int:
    return len((await first.send_async(1)).id)
first.send("1")  # type: ignore[arg-type]
first.options(delay=1).bind(numbr=1)  # type: ignore[call-arg]
first.send(1).result().bit_length()  # type: ignore[attr-defined]
second.send("x").result().upper()  # type: ignore[attr-defined]
""")
    subprocess.run([sys.executable, "-m", "mypy", "--strict", "."], cwd=tmp_path, check=True)


def test_the_reference_names_every_class_method_and_option() -> None:
    page = (ROOT / "docs/reference/python.md").read_text()
    quoted = set(re.findall(r"\w+", " ".join(re.findall(r"`([^`]*)`", page))))
    names = set(swarmmq.__all__) | set(testing.__all__)
    owners: list[type]
    owners = [swarmmq.Client, swarmmq.Producer, swarmmq.Consumer, swarmmq.Received, swarmmq.Leased]
    owners += [swarmmq.JobHandle, swarmmq.Batch, swarmmq.Jobs, swarmmq.JobFunction, swarmmq.Job]
    owners += [swarmmq.SentJob, testing.LocalJob]
    for owner in [*owners, swarmmq.Puller, swarmmq.Pending, swarmmq.Receipt, testing.Cluster]:
        names |= {name for name in dir(owner) if not name.startswith("_")}
    for value in vars(options).values():
        names |= getattr(value, "__optional_keys__", set())
    assert names - quoted == set()


def test_the_blocking_api_is_generated_from_the_present_asyncio_api() -> None:
    script = runpy.run_path(os.fspath(PACKAGE / "generate.py"))
    for source in script["SOURCES"]:
        assert script["blocking"](source) == script["target"](source).read_text(), "run generate.py"


def test_the_package_has_the_version_of_the_product() -> None:
    product = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]
    assert project["version"] == swarmmq.__version__ == product
    assert project["optional-dependencies"]["server"] == [f"swarmmq-server=={product}"]
