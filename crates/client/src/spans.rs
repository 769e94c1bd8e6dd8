//! Spans for sending, receiving, processing and settling, as OpenTelemetry's conventions for
//! messaging name them (version 1.44). They have no key, header or body.
//!
//! Without a `tracing` subscriber a span costs one comparison. With the feature `opentelemetry`,
//! the W3C trace context travels in the encrypted headers `traceparent` and `tracestate`.

use bytes::Bytes;
use swarmmq_protocol::{
    id::{MessageId, ShardId},
    limits::{PLAINTEXT_BYTES_DEFAULT, USER_HEADERS_BYTES_MAX, USER_HEADERS_MAX},
};
use tracing::{
    Span,
    field::{Empty, display},
};

use crate::Error;

const TRACEPARENT: &str = "traceparent";
/// More than a key and the lengths of all headers take.
const SPARE_BYTES: usize = 1_024;

type Headers = Vec<(String, Bytes)>;

macro_rules! span {
    ($type:literal, $kind:literal, $name:expr, $address:expr, $group:expr $(, $parent:expr)?) => {
        tracing::info_span!(
            $(parent: $parent,)?
            $type,
            otel.name = format!("{} {}", $name, $address),
            otel.kind = $kind,
            otel.status_code = Empty,
            messaging.system = "swarmmq",
            messaging.operation.name = $name,
            "messaging.operation.type" = $type,
            messaging.destination.name = $address,
            messaging.consumer.group.name = $group,
            messaging.destination.partition.id = Empty,
            messaging.message.id = Empty,
            "error.type" = Empty,
        )
    };
}

impl crate::Message {
    /// Adds the headers of a trace context, unless the program has set one. Tracing never makes a
    /// message too large.
    #[doc(hidden)]
    pub fn add_trace_context(&mut self, context: Vec<(String, String)>) {
        let own = self.headers.iter().map(|(name, value)| name.len() + value.len());
        let added = context.iter().map(|(name, value)| name.len() + value.len());
        let bytes = own.chain(added).sum::<usize>() + SPARE_BYTES;
        // A request gets one more header later.
        let fits = self.headers.len() + context.len() < USER_HEADERS_MAX
            && bytes <= USER_HEADERS_BYTES_MAX
            && bytes + self.body.len() <= PLAINTEXT_BYTES_DEFAULT;
        if fits && header(&self.headers, TRACEPARENT).is_none() {
            self.headers.extend(context.into_iter().map(|(name, value)| (name, value.into())));
        }
    }
}

/// Begins the span of a publish, and puts its context into the headers.
pub(crate) fn send(message: &mut crate::Message) -> Span {
    let span = span!("send", "producer", "send", message.address.as_str(), Empty);
    #[cfg(feature = "opentelemetry")]
    context::inject(&span, message);
    span
}

/// Records that the program takes a message, and begins the span of its processing.
pub(crate) fn process(received: &crate::Seen, group: &str) -> Span {
    let address = received.address.as_str();
    let receive = span!("receive", "client", "receive", address, group);
    let process = span!("process", "consumer", "process", address, group);
    for span in [&receive, &process] {
        #[cfg(feature = "opentelemetry")]
        context::link_sender(span, &received.headers);
        identify(span, received.id, received.shard);
    }
    process
}

pub(crate) fn settle(
    process: &Span,
    address: &str,
    (id, shard): (MessageId, ShardId),
    name: &str,
) -> Span {
    let span = span!("settle", "client", name, address, Empty, process);
    identify(&span, id, shard);
    span
}

/// Names the message of a span, and links the spans that nodes have for it.
pub(crate) fn identify(span: &Span, id: MessageId, shard: ShardId) {
    if !span.is_disabled() {
        span.record("messaging.message.id", display(id))
            .record("messaging.destination.partition.id", display(shard.0));
        #[cfg(feature = "opentelemetry")]
        context::link_nodes(span, id);
    }
}

pub(crate) fn fail(span: &Span, error: &Error) {
    span.record("error.type", error.code()).record("otel.status_code", "error");
}

fn header<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    std::str::from_utf8(crate::message::header(headers, name)?).ok()
}

/// Trace id, span id and flags of the header `traceparent` (W3C Trace Context, 3.2).
fn parent(headers: &Headers) -> Option<(u128, u64, u8)> {
    let mut parts = header(headers, TRACEPARENT)?.split('-');
    let mut next =
        |digits| u128::from_str_radix(parts.next().filter(|part| part.len() == digits)?, 16).ok();
    let (version, trace, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    (version != 0xff && trace != 0 && span != 0).then_some((trace, span as u64, flags as u8))
}

/// The trace context that nodes can read.
pub(crate) fn clear_context(
    headers: &Headers,
    is_revealed: bool,
    is_traced: bool,
) -> Option<[u8; 25]> {
    let (trace, span, flags) =
        is_revealed.then(|| parent(headers)).flatten().or(is_traced.then_some((0, 0, 0)))?;
    [&trace.to_be_bytes()[..], &span.to_be_bytes(), &[flags | u8::from(is_traced)]]
        .concat()
        .try_into()
        .ok()
}

#[cfg(feature = "opentelemetry")]
mod context {
    use opentelemetry::{
        Context,
        trace::{SpanContext, TraceContextExt as _, TraceFlags, TraceState},
    };
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    use super::{Headers, MessageId, Span, TRACEPARENT, header, parent};

    const TRACESTATE: &str = "tracestate";

    pub(super) fn inject(span: &Span, message: &mut crate::Message) {
        if span.is_disabled() {
            return;
        }
        let own = span.context().span().span_context().clone();
        if own.is_valid() {
            let value =
                format!("00-{}-{}-{:02x}", own.trace_id(), own.span_id(), own.trace_flags());
            let state = own.trace_state().header();
            let mut context = vec![(TRACEPARENT.to_owned(), value)];
            context.extend((!state.is_empty()).then(|| (TRACESTATE.to_owned(), state)));
            message.add_trace_context(context);
        }
    }

    /// Links the sender's span. It is also the parent, unless the program is within a span.
    pub(super) fn link_sender(span: &Span, headers: &Headers) {
        let Some((trace, id, flags)) = parent(headers).filter(|_| !span.is_disabled()) else {
            return;
        };
        let state =
            header(headers, TRACESTATE).and_then(|state| state.parse().ok()).unwrap_or_default();
        let sender = SpanContext::new(trace.into(), id.into(), TraceFlags::new(flags), true, state);
        // An error means that the program has no OpenTelemetry layer.
        if !Span::current().is_none()
            || span.set_parent(Context::new().with_remote_span_context(sender.clone())).is_ok()
        {
            span.add_link(sender);
        }
    }

    pub(super) fn link_nodes(span: &Span, id: MessageId) {
        span.add_link(SpanContext::new(
            id.trace_id().into(),
            id.span_id().into(),
            TraceFlags::default(),
            true,
            TraceState::NONE,
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_see_the_ids_of_a_context_only_where_it_is_revealed() {
        let headers = vec![(
            TRACEPARENT.to_owned(),
            format!("00-{}-{}-00", "07".repeat(16), "07".repeat(8)).into(),
        )];
        let context =
            |ids: u8, flags: u8| Some(std::array::from_fn(|at| if at < 24 { ids } else { flags }));
        assert_eq!(clear_context(&headers, false, false), None);
        assert_eq!(clear_context(&headers, false, true), context(0, 1));
        assert_eq!(clear_context(&headers, true, false), context(7, 0));
        assert_eq!(
            clear_context(&vec![(TRACEPARENT.to_owned(), "00-1-2-01".into())], true, false),
            None
        );
    }
}
