"""Kombu's own tests for brokers, with this transport. `test_celery.py` runs them in its sources."""

import kombu
import pytest
from t.integration import common as suite

import swarmmq.celery  # noqa: F401


@pytest.fixture
def connection(swarmmq_cluster):
    return kombu.Connection(swarmmq_cluster.url)


@pytest.fixture
def invalid_connection(swarmmq_cluster):
    keyring = swarmmq_cluster.environment["SWARMMQ_KEYRING"]
    return kombu.Connection(f"swarmmq://localhost:1?keyring={keyring}", connect_timeout=0.2)


class TestBasics(suite.BasicFunctionality): ...


class TestExchanges(suite.BaseExchangeTypes): ...


class TestTimeToLive(suite.BaseTimeToLive): ...


class TestPriority(suite.BasePriority): ...


class TestMessage(suite.BaseMessage): ...


class TestEventLoop(suite.BaseEventLoop): ...
