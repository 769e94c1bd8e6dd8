"""Fixtures that pytest finds by itself once the package is installed."""

from collections.abc import Iterator

import pytest

from . import Client, connect
from ._connection import close_all
from .testing import Cluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "swarmmq(nodes): the size of swarmmq_cluster; default 1")


@pytest.fixture
def swarmmq_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """A new, empty cluster for this test. `connect()` and `Jobs()` without a URL reach it."""
    marker = request.node.get_closest_marker("swarmmq")
    with Cluster(*marker.args, **marker.kwargs) if marker else Cluster() as cluster:
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        yield cluster
        close_all()


@pytest.fixture
def swarmmq_client(swarmmq_cluster: Cluster) -> Iterator[Client]:
    """A blocking client of `swarmmq_cluster`, with all rights."""
    with connect(swarmmq_cluster.url) as client:
        yield client
