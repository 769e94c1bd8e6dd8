"""Spans for sending and processing, with the names, attributes and headers of the Rust client.

Only a client with `tracing` imports this module, and with it OpenTelemetry.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ._native import Message, Receipt
from .errors import Error

# Not the program's global propagator: the Rust client reads only these headers.
_PROPAGATOR = TraceContextTextMapPropagator()


class Tracing:
    def __init__(self) -> None:
        self._tracer = trace.get_tracer("swarmmq")

    @contextmanager
    def send(self, address: str) -> Iterator[list[tuple[str, str]]]:
        """The span `send`. Yields the headers with its context."""
        with self._span("send", SpanKind.PRODUCER, address, None, []):
            headers: dict[str, str] = {}
            _PROPAGATOR.inject(headers)
            yield list(headers.items())

    @contextmanager
    def process(self, message: Message, group: str) -> Iterator[None]:
        """The span `process`. Its parent is the current span, or else the sender's."""
        headers = {name: value.decode(errors="replace") for name, value in message.headers.items()}
        sent = _PROPAGATOR.extract(headers, Context())
        sender = trace.get_current_span(sent).get_span_context()
        links = [Link(sender)] if sender.is_valid else []
        parent = None if trace.get_current_span().get_span_context().is_valid else sent
        with self._span("process", SpanKind.CONSUMER, message.address, parent, links) as span:
            span.set_attribute("messaging.consumer.group.name", group)
            self.identify(message)
            yield

    def identify(self, message: Message | Receipt) -> None:
        """Names the message of the current span, and links the spans that nodes have for it."""
        span = trace.get_current_span()
        span.set_attribute("messaging.message.id", message.id)
        span.add_link(SpanContext(*message._node_span(), is_remote=True))

    @contextmanager
    def _span(
        self, name: str, kind: SpanKind, address: str, parent: Context | None, links: list[Link]
    ) -> Iterator[Span]:
        attributes = {
            "messaging.system": "swarmmq",
            "messaging.operation.name": name,
            "messaging.operation.type": name,
            "messaging.destination.name": address,
        }
        # The text of an exception may quote a body, so only its type is recorded.
        with self._tracer.start_as_current_span(
            f"{name} {address}",
            parent,
            kind,
            attributes,
            links,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except Exception as error:
                code = error.code if isinstance(error, Error) else type(error).__qualname__
                span.set_attribute("error.type", code)
                span.set_status(StatusCode.ERROR)
                raise
