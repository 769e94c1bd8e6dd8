"""Trace contexts travel as they do with the Rust client, which the command line uses."""

import json
import threading
from collections.abc import Iterator

import pytest
from conftest import Start, take
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import swarmmq
from swarmmq import Client
from swarmmq.testing import Cluster

EXPORTER, PROVIDER = InMemorySpanExporter(), TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(EXPORTER))
trace.set_tracer_provider(PROVIDER)
FOREIGN = f"00-{'07' * 16}-{'09' * 8}-01"


@pytest.fixture
def client(swarmmq_cluster: Cluster) -> Iterator[Client]:
    EXPORTER.clear()
    with swarmmq.connect(tracing=True) as client:
        yield client


def span(name: str) -> ReadableSpan:
    [found] = [it for it in EXPORTER.get_finished_spans() if it.name == name]
    return found


def parent_id(name: str) -> int:
    parent = span(name).parent
    assert parent is not None
    return parent.span_id


def test_a_handler_continues_the_trace_of_the_sender(client: Client) -> None:
    tracer, stop = trace.get_tracer("test"), threading.Event()
    with tracer.start_as_current_span("checkout"):
        receipt = client.producer().send("a", "x")

    def handle(_: swarmmq.Message) -> None:
        stop.set()
        with tracer.start_as_current_span("bill"):
            pass
        raise KeyError("quotes the body")

    client.subscribe("a").run(handle, stop=stop)
    for parent, child in [("checkout", "send a"), ("send a", "process a"), ("process a", "bill")]:
        assert parent_id(child) == span(parent).context.span_id
    attributes = span("process a").attributes or {}
    assert (attributes["messaging.message.id"], attributes["error.type"]) == (
        receipt.id,
        "KeyError",
    )
    assert "quotes" not in span("process a").to_json()


def test_contexts_pass_between_python_and_rust(client: Client, swarmmq_cluster: Cluster) -> None:
    swarmmq_cluster.command("send", "in", "x", "--header", f"traceparent={FOREIGN}")
    with take(client.subscribe("in")).span():
        receipt = client.producer(reveal_trace_context=["out"]).send("out", "x")
    assert parent_id("process in") == int("09" * 8, 16)
    sent = span("send out")
    assert f"00-{'07' * 16}-{sent.context.span_id:016x}-01" in json.dumps(
        json.loads(swarmmq_cluster.command("recv", "out", "-n", "1", "--json").splitlines()[0])
    )
    # Nodes trace it because the Rust client could read the flag "sampled" from the header.
    traced = swarmmq_cluster.command("trace", receipt.id)
    assert f"{sent.links[0].context.trace_id:032x}" in traced


def test_tracing_keeps_a_given_context_and_makes_no_message_too_large(client: Client) -> None:
    producer, full = client.producer(), {str(number): b"" for number in range(32)}
    producer.send("a", "x", headers={"traceparent": FOREIGN})
    producer.send("a", "x", headers=full)
    assert [it.headers for it in client.peek("a")] == [{"traceparent": FOREIGN.encode()}, full]


def test_only_tracing_needs_opentelemetry(start: Start) -> None:
    process = start("""
        import sys
        sys.modules["opentelemetry"] = None
        import swarmmq
        print(swarmmq.connect().addresses())
        swarmmq.connect(tracing=True)
    """)
    output, errors = process.communicate()
    assert output == "[]\n" and errors.endswith("install swarmmq[opentelemetry]\n")
