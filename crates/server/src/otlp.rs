//! Exports the steps of traced messages as spans, over OTLP/HTTP with protobuf.
//!
//! The event loop only puts them into a bounded queue. The admin thread encodes and sends them.
//! A busy collector gets a request a few more times. What does not fit meanwhile, or what the
//! collector does not take in the end, is counted and dropped.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse},
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
    resource::v1::Resource,
    trace::v1::{
        ResourceSpans, ScopeSpans, Span, Status,
        span::{Link, SpanKind},
        status,
    },
};
use prost::Message as _;
use reqwest::{
    Response, StatusCode, Url,
    header::{CONTENT_TYPE, RETRY_AFTER},
};
use swarmmq_admin::history::{Trace, TraceReason, TraceStep, decode_events, path_text};
use swarmmq_engine::node::Confirmed;
use swarmmq_protocol::{
    id::{MessageId, NodeId, ShardId},
    split_mix::mix,
    time::WallTime,
};
use swarmmq_replica::journal::EventBatch;

use tokio::sync::mpsc;

use crate::{StartError, VERSION, clock};

const QUEUED_MAX: usize = 4_096;
/// Spans wait for this long, to share a request.
const BATCH_PAUSE: Duration = Duration::from_millis(500);
const REQUEST_SPANS: usize = 2_048;
/// A response has only a count and a sentence.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// Pause before the first retry of a request. Each further one is twice as long.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const RETRIES_MAX: u32 = 5;
/// Longest pause that a collector can ask for with `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// Messages whose span `committed` is known to be sent.
const COMMITTED_MAX: usize = 1_024;

/// Parses `tracing.endpoint`. A URL without a path gets the usual one.
pub(crate) fn endpoint(text: &str) -> Result<Url, StartError> {
    let url = Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let mut url = url.ok_or_else(|| {
        StartError::config(
            "tracing.endpoint is no HTTP address",
            "write it as http://localhost:4318",
        )
    })?;
    if url.path() == "/" {
        url.set_path("/v1/traces");
    }
    Ok(url)
}

#[derive(Debug)]
pub(crate) enum Steps {
    /// Of this node as a gateway.
    Confirmed(Box<Confirmed>),
    /// Of this node as a leader.
    Recorded(EventBatch),
}

/// Spans that were sent, and that were dropped.
type Counts = Arc<[AtomicU64; 2]>;

/// The event loop's end of the queue.
#[derive(Clone, Debug)]
pub(crate) struct SpanQueue(mpsc::Sender<Steps>, Counts);

impl SpanQueue {
    pub(crate) fn push(&self, steps: Steps) {
        let count = if let Steps::Recorded(batch) = &steps { batch.count.into() } else { 1 };
        if self.0.try_send(steps).is_err() {
            self.1[1].fetch_add(count, Relaxed);
        }
    }

    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.1[0].load(Relaxed), self.1[1].load(Relaxed))
    }
}

pub(crate) struct Exporter {
    client: reqwest::Client,
    endpoint: Url,
    node: NodeId,
    queue: mpsc::Receiver<Steps>,
    counts: Counts,
    committed: VecDeque<MessageId>,
}

impl Exporter {
    pub(crate) fn new(endpoint: Url, node: NodeId) -> Result<(SpanQueue, Self), StartError> {
        swarmmq_tls::install_default_provider();
        let client = reqwest::Client::builder().timeout(REQUEST_TIME_MAX).no_proxy();
        // The container image has no authorities, and plain HTTP needs none.
        let client =
            if endpoint.scheme() == "http" { client.tls_certs_only([]) } else { client }.build();
        let client = client.map_err(|error| {
            StartError::config(
                format!("tracing.endpoint: {error:?}"),
                "install the system's certificate authorities",
            )
        })?;
        let ((sender, queue), counts) = (mpsc::channel(QUEUED_MAX), Counts::default());
        Ok((
            SpanQueue(sender, Arc::clone(&counts)),
            Self { client, endpoint, node, queue, counts, committed: VecDeque::new() },
        ))
    }

    pub(crate) async fn run(mut self) {
        let mut has_failed = false;
        while let Some(first) = self.queue.recv().await {
            if self.queue.is_empty() {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            let (mut spans, mut next) = (Vec::new(), Some(first));
            while let Some(steps) = next {
                self.add_spans(steps, &mut spans);
                next = (spans.len() < REQUEST_SPANS).then(|| self.queue.try_recv().ok()).flatten();
            }
            let all = spans.len() as u64;
            let (failed, error) = match self.send(spans).await {
                Ok(rejected) => {
                    (rejected.min(all), format!("the collector rejected {rejected} spans"))
                }
                Err(error) => (all, root_cause(&error.without_url())),
            };
            self.counts[0].fetch_add(all - failed, Relaxed);
            self.counts[1].fetch_add(failed, Relaxed);
            if !std::mem::replace(&mut has_failed, failed > 0) && failed > 0 {
                tracing::warn!(event = "span_export_failed", error, "cannot export spans");
            }
        }
    }

    /// Returns how many spans the collector rejected.
    async fn send(&self, spans: Vec<Span>) -> reqwest::Result<u64> {
        let body = Bytes::from(self.request(spans).encode_to_vec());
        let mut response = self.post(body.clone()).await?;
        for retry in 0..RETRIES_MAX {
            let Some(pause) = retry_pause(&response, retry) else { break };
            // Jitter of up to a quarter keeps the nodes from retrying together.
            let [random] = clock::random();
            tokio::time::sleep(pause + pause * u32::from(random) / 1024).await;
            response = self.post(body.clone()).await?;
        }
        let mut response = response.error_for_status()?;
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        Ok(rejected_spans(&body).unwrap_or(0))
    }

    async fn post(&self, body: Bytes) -> reqwest::Result<Response> {
        let request = self.client.post(self.endpoint.clone());
        request.header(CONTENT_TYPE, "application/x-protobuf").body(body).send().await
    }

    fn request(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        let attributes = vec![
            attribute("service.name", "swarmmq"),
            attribute("service.version", VERSION),
            attribute("service.instance.id", self.node.0),
        ];
        let scope = InstrumentationScope { name: "swarmmq".to_owned(), ..Default::default() };
        let of_node = ResourceSpans {
            resource: Some(Resource { attributes, ..Default::default() }),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..Default::default() }],
            ..Default::default()
        };
        ExportTraceServiceRequest { resource_spans: vec![of_node] }
    }

    fn add_spans(&mut self, steps: Steps, out: &mut Vec<Span>) {
        match steps {
            Steps::Confirmed(confirmed) => gateway_spans(&confirmed, out),
            Steps::Recorded(batch) => {
                for event in decode_events(batch.events).expect("this node has encoded them") {
                    event
                        .body
                        .trace()
                        .into_iter()
                        .for_each(|trace| self.leader_spans(event.time.wall(), trace, out));
                }
            }
        }
    }

    fn leader_spans(&mut self, now: WallTime, trace: &Trace, out: &mut Vec<Span>) {
        let Some(id) = trace.id else { return };
        let (committed, address) =
            (span_id(id, "committed"), trace.address.trim_end_matches(".dlq"));
        // The gateway has a span only for messages that are traced from the start.
        let is_from_start = matches!(trace.reason, TraceReason::Requested | TraceReason::Sampled);
        if (trace.step == TraceStep::Durable || !is_from_start) && !self.committed.contains(&id) {
            self.committed.truncate(COMMITTED_MAX);
            self.committed.push_front(id);
            let took = Duration::from_millis(trace.durable_within_ms.unwrap_or(0).into());
            let step = Step {
                id,
                shard: trace.shard,
                address,
                name: "committed",
                own: committed,
                parent: is_from_start.then(|| id.span_id()),
            };
            let mut span = step.span(trace.accepted_ms.plus(took), took);
            span.attributes.push(attribute("swarmmq.offset", trace.offset.0));
            out.push(span);
        }
        if let Some(delivery) = trace.delivery.filter(|_| trace.step != TraceStep::Delivered) {
            let own = span_id(
                id,
                &format!(
                    "{} {} {} {}",
                    trace.address,
                    trace.group,
                    delivery.attempt,
                    trace.step.name()
                ),
            );
            let (name, held_ms) = if trace.step == TraceStep::DeadLettered {
                ("dead-lettered", 0)
            } else {
                ("delivered", delivery.held_ms)
            };
            let step = Step {
                id,
                shard: trace.shard,
                address: &trace.address,
                name,
                own,
                parent: Some(committed),
            };
            let mut span = step.span(now, Duration::from_millis(held_ms));
            span.attributes.extend([
                attribute("messaging.consumer.group.name", &trace.group),
                attribute("messaging.client.id", format!("{:032x}", delivery.consumer.0)),
                attribute("swarmmq.attempt", delivery.attempt),
                attribute("swarmmq.outcome", trace.step.name()),
            ]);
            if !matches!(trace.step, TraceStep::Acknowledged | TraceStep::Released) {
                mark_failed(&mut span, trace.step.name());
            }
            out.push(span);
        }
    }
}

/// The pause before retry number `retry`, from 0. `None`: OTLP allows no retry after this response.
fn retry_pause(response: &Response, retry: u32) -> Option<Duration> {
    const RETRYABLE: [StatusCode; 4] = [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::BAD_GATEWAY,
        StatusCode::SERVICE_UNAVAILABLE,
        StatusCode::GATEWAY_TIMEOUT,
    ];
    if !RETRYABLE.contains(&response.status()) {
        return None;
    }
    let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let seconds = header.and_then(|text| text.parse().ok()).unwrap_or(0);
    let requested = Duration::from_secs(seconds).min(RETRY_AFTER_MAX);
    Some(requested.max(RETRY_PAUSE * (1 << retry)))
}

/// `None`: the collector has taken all spans, or does not say.
fn rejected_spans(response: &[u8]) -> Option<u64> {
    let response = ExportTraceServiceResponse::decode(response).ok()?;
    response.partial_success?.rejected_spans.try_into().ok()
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn gateway_spans(confirmed: &Confirmed, out: &mut Vec<Span>) {
    let Confirmed { id, shard, ref address, at, took, ref path, context, failure } = *confirmed;
    let step = Step { id, shard, address, name: "accepted", own: id.span_id(), parent: None };
    let mut accepted = step.span(at, took);
    if let Some(context) = context.filter(|context| context[..16] != [0; 16]) {
        accepted.links.push(Link {
            trace_id: context[..16].to_vec(),
            span_id: context[16..24].to_vec(),
            ..Default::default()
        });
    }
    if let Some(code) = failure {
        mark_failed(&mut accepted, code.text());
    }
    out.push(accepted);
    if !path.is_empty() {
        let step = Step {
            id,
            shard,
            address,
            name: "forwarded",
            own: span_id(id, "forwarded"),
            parent: Some(id.span_id()),
        };
        let mut forwarded = step.span(at, took);
        forwarded.attributes.push(attribute("swarmmq.path", path_text(path)));
        out.push(forwarded);
    }
}

/// The same on every node, so that spans name their parents without a word between nodes.
fn span_id(id: MessageId, name: &str) -> u64 {
    name.bytes().fold(id.span_id(), |hash, byte| mix(hash ^ u64::from(byte))) | 1
}

/// One step of a message.
struct Step<'a> {
    id: MessageId,
    shard: ShardId,
    address: &'a str,
    name: &'a str,
    own: u64,
    parent: Option<u64>,
}

impl Step<'_> {
    fn span(&self, end: WallTime, took: Duration) -> Span {
        let end_ns = end.0.saturating_mul(1_000_000);
        let kind = if self.parent.is_none() { SpanKind::Server } else { SpanKind::Internal };
        Span {
            trace_id: self.id.trace_id().to_be_bytes().to_vec(),
            span_id: self.own.to_be_bytes().to_vec(),
            parent_span_id: self.parent.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default(),
            name: format!("{} {}", self.name, self.address),
            kind: kind.into(),
            start_time_unix_nano: end_ns.saturating_sub(took.as_nanos() as u64),
            end_time_unix_nano: end_ns,
            attributes: vec![
                attribute("messaging.system", "swarmmq"),
                attribute("messaging.destination.name", self.address),
                attribute("messaging.destination.partition.id", self.shard.0),
                attribute("messaging.message.id", self.id),
            ],
            ..Default::default()
        }
    }
}

/// All values are texts, also numbers.
fn attribute(name: &str, value: impl ToString) -> KeyValue {
    let value = AnyValue { value: Some(Value::StringValue(value.to_string())) };
    KeyValue { key: name.to_owned(), value: Some(value), ..Default::default() }
}

fn mark_failed(span: &mut Span, why: &str) {
    span.attributes.push(attribute("error.type", why));
    span.status = Some(Status { code: status::StatusCode::Error.into(), ..Default::default() });
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use axum::{Router, http, routing::post};

    use super::*;

    fn pause(status: u16, retry_after: &str, retry: u32) -> Option<Duration> {
        let response = http::Response::builder().status(status).header(RETRY_AFTER, retry_after);
        retry_pause(&response.body("").unwrap().into(), retry)
    }

    #[test]
    fn only_a_busy_collector_is_asked_again_and_its_pause_has_a_limit() {
        let retried = Vec::from_iter((200..600).filter(|status| pause(*status, "", 0).is_some()));
        assert_eq!(retried, [429, 502, 503, 504]);
        assert_eq!(pause(503, "", 3), Some(Duration::from_secs(4)));
        assert_eq!(pause(429, "7", 0), Some(Duration::from_secs(7)));
        assert_eq!(pause(429, "86400", 0), Some(RETRY_AFTER_MAX));
    }

    #[test]
    fn a_partial_success_says_how_many_spans_were_rejected() {
        assert_eq!(rejected_spans(b"\x0a\x06\x08\x03\x12\x02no"), Some(3));
        assert_eq!(rejected_spans(b""), None);
        assert_eq!(rejected_spans(b"{}"), None);
    }

    /// Sends one request to a collector that responds with `statuses`, one after the other. Returns
    /// whether it succeeded, and how many requests arrived.
    async fn export(statuses: &'static [u16]) -> (bool, usize) {
        let bodies = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&bodies);
        let respond = move |body: Bytes| async move {
            let mut received = received.lock().unwrap();
            received.push(body);
            StatusCode::from_u16(statuses[received.len() - 1]).unwrap()
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = endpoint(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let collector = Router::new().route("/v1/traces", post(respond));
        tokio::spawn(axum::serve(listener, collector).into_future());
        let (_, exporter) = Exporter::new(url, NodeId(1)).unwrap();
        let is_sent = exporter.send(vec![Span::default()]).await.is_ok();
        let bodies = bodies.lock().unwrap();
        assert!(bodies.iter().all(|body| *body == bodies[0]));
        (is_sent, bodies.len())
    }

    #[tokio::test]
    async fn a_request_is_repeated_until_the_collector_takes_it_or_refuses_it_for_good() {
        assert_eq!(export(&[429, 503, 200]).await, (true, 3));
        assert_eq!(export(&[502, 400, 200]).await, (false, 2));
    }
}
