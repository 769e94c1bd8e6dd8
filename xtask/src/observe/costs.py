"""`cargo x observe --costs`: what dashboards, spans and metrics cost three nodes.

Short periods with and without alternate on one cluster, because a shared machine drifts by more than
the cost. A result is the median difference with its 95 % interval.
"""

import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Cluster, Collector

PAIRS = 25
# Of 25 sorted values, these enclose the true median in 95 % of all runs.
LOW, HIGH = 7, 17
WARM_UP_S, PERIOD_S = 0.7, 2
ADDRESSES = 10_000


def percent_of_a_processor(cluster):
    def read():
        threads = [it for process in cluster.processes.values() for it in Path(f"/proc/{process.pid}/task").iterdir()]
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads), time.monotonic_ns()

    time.sleep(WARM_UP_S)
    used, began = read()
    time.sleep(PERIOD_S)
    used_after, ended = read()
    return 100 * (used_after - used) / (ended - began)


@contextlib.contextmanager
def dashboards(cluster):
    command = ["curl", "-fsN", "--noproxy", "*", "-o", "/dev/null", cluster.url(1) + "api/stream"]
    viewers = [subprocess.Popen(command) for _ in range(10)]
    yield
    for viewer in viewers:
        assert viewer.poll() is None
        viewer.kill()
        viewer.wait()


@contextlib.contextmanager
def spans(cluster):
    cluster.run("settings set history.trace_sample=100")
    Collector.spans.clear()
    yield
    assert len(Collector.spans) > 100
    cluster.run("settings set history.trace_sample=0")


def compare(what, cluster, feature):
    without, added = [], []
    for _ in range(PAIRS):
        without.append(percent_of_a_processor(cluster))
        with feature(cluster):
            added.append(percent_of_a_processor(cluster) - without[-1])
    added.sort()
    figures = f"{statistics.median(added):+.2f} ({added[LOW]:+.2f} to {added[HIGH]:+.2f})"
    print(f"{what}: {figures} on {statistics.median(without):.1f} % of a processor", flush=True)


def scrape(cluster):
    began = time.monotonic()
    text = cluster.get(1, "metrics")
    return 1000 * (time.monotonic() - began), len(text)


with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
    cluster = Cluster(sys.argv[1], directory, nodes=3)
    cluster.run("settings set history.trace_sample=0")
    compare("ten dashboards, idle", cluster, dashboards)
    load = cluster.spawn("bench e2e --rate 10000 --duration 1h")
    compare("ten dashboards, 10,000 msg/s", cluster, dashboards)
    compare("1 % traced, 10,000 msg/s", cluster, spans)
    assert load.poll() is None
    load.terminate()
    with ThreadPoolExecutor(8) as pool:
        for words in ["group create many.{} g", "send many.{} x"]:
            list(pool.map(cluster.run, map(words.format, range(ADDRESSES))))
    compare(f"ten dashboards, {ADDRESSES} addresses with a backlog", cluster, dashboards)
    print("/metrics with them: {:.1f} ms, {} bytes".format(*statistics.median_low(scrape(cluster) for _ in range(PAIRS))))
