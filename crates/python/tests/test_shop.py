"""`examples/shop/` runs as its README says."""

import pathlib
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

from conftest import StartWorker, until

from swarmmq import Client
from swarmmq.testing import Cluster

SHOP = pathlib.Path(__file__).parents[3] / "examples/shop"


def test_an_order_of_the_shop_ends_in_one_summary(
    swarmmq_cluster: Cluster, client: Client, start_worker: StartWorker, tmp_path: pathlib.Path
) -> None:
    def order(*words: str) -> list[str]:
        command = [sys.executable, "order.py", *words]
        return subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()[-2:]

    for program in SHOP.glob("*.py"):
        shutil.copy(program, tmp_path)
    worker, out = start_worker("shop:jobs"), tmp_path / "out"
    assert order() == [f"[{'#' * 20}] 100/100", "order 1: 100 thumbnails"]

    # As after a crash of the relay between its send and its delete.
    with closing(sqlite3.connect(tmp_path / "shop.sqlite")) as database, database:
        database.execute("insert into outbox values (1)")
    assert order("3")[-1] == "order 2: 3 thumbnails"
    assert sorted(it.read_text() for it in out.glob("payments/*")) == ["1500", "45"]

    [nightly] = client.schedules()
    assert (nightly.expression, nightly.zone) == ("0 2 * * *", "Europe/Berlin")
    swarmmq_cluster.command("schedule", "run", "nightly")
    until(lambda: [it.read_text() for it in out.glob("report-*")] == ["invoices: 2"])
    worker.terminate()
    assert worker.wait() == 0
