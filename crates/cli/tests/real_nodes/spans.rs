//! The spans of the client library, as OpenTelemetry's SDK gets them.

use std::sync::mpsc;

use opentelemetry::{
    KeyValue,
    trace::{SpanKind, TracerProvider as _},
};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use swarmmq_client::{ClientKeyring, Message, Options, SwarmMq};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::cluster::Dev;

#[derive(Debug)]
struct Collector(mpsc::Sender<SpanData>);

impl SpanExporter for Collector {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        spans.into_iter().for_each(|span| self.0.send(span).unwrap());
        Ok(())
    }
}

#[tokio::test]
async fn a_receiver_continues_the_trace_of_the_sender_and_links_that_of_the_nodes() {
    let (dev, (sender, spans)) = (Dev::up(), mpsc::channel());
    let provider = SdkTracerProvider::builder().with_simple_exporter(Collector(sender)).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    // With a single subscriber, `tracing` remembers what the first thread at a call site wants.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    let client = SwarmMq::connect(Options::new(vec![dev.node("client")], keyring)).await.unwrap();
    let producer = client.producer(Default::default());
    let id = producer.send(Message::new("a", "secret").key("secret")).await.unwrap().id;
    let mut consumer = client.subscribe("a", Default::default()).await.unwrap();
    consumer.next().await.unwrap().unwrap().ack().await.unwrap();

    let all: Vec<SpanData> = spans.try_iter().collect();
    assert_eq!(
        all.iter().map(|span| &*span.name).collect::<Vec<_>>(),
        ["send a", "receive a", "ack a", "process a"]
    );
    let (send, ack, process) = (&all[0].span_context, &all[2], &all[3]);
    assert_eq!((&all[0].span_kind, &process.span_kind), (&SpanKind::Producer, &SpanKind::Consumer));
    assert_eq!(
        (process.parent_span_id, ack.parent_span_id),
        (send.span_id(), process.span_context.span_id())
    );
    let links: Vec<_> = process.links.iter().map(|link| link.span_context.trace_id()).collect();
    assert_eq!(links, [send.trace_id(), id.trace_id().into()]);
    assert!(all.iter().all(|span| {
        span.attributes.contains(&KeyValue::new("messaging.message.id", id.to_string()))
    }));
    assert!(!format!("{all:?}").contains("secret"));
    producer
        .send(Message::new("a", vec![0; 1 << 20]))
        .await
        .expect("a context never makes a message too large");
}
