//! `/metrics` of the front end.

use std::{collections::BTreeMap, time::Duration};

use fastmetrics::{
    encoder::{EncodeMetric, MetricEncoder},
    error::Result,
    format::text::{self, TextProfile},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
    raw::{MetricLabelSet, MetricType, TypedMetric},
    registry::Registry,
};

/// The values at one moment.
pub(crate) struct Metrics {
    /// Number and total time of the requests, by action and code.
    pub(crate) requests: BTreeMap<[&'static str; 2], (u64, Duration)>,
    /// By code.
    pub(crate) forwardings: BTreeMap<&'static str, u64>,
    pub(crate) connections: usize,
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
}

impl Metrics {
    /// In the text format of Prometheus.
    pub(crate) fn into_text(self) -> Result<String> {
        let requests = self.requests.into_iter().map(|([action, code], (count, time))| {
            (vec![("action", action), ("code", code)], Summary { count, time })
        });
        let forwardings = self.forwardings.into_iter();
        let forwardings =
            forwardings.map(|(code, count)| (vec![("code", code)], ConstCounter::new(count)));
        let gauge = |value: usize| ConstGauge::new(value as i64);
        let mut registry = Registry::builder().with_namespace("swarmmq_sqs").build()?;
        registry
            .register("request_seconds", "Time of requests.", Family(requests.collect()))?
            .register("forwardings_total", "Copies from topics.", Family(forwardings.collect()))?
            .register("connections", "Open connections.", gauge(self.connections))?
            .register("request_bytes", "Requests in memory.", gauge(self.request_bytes))?
            .register("response_bytes", "Responses in memory.", gauge(self.response_bytes))?;
        let mut text = String::new();
        text::encode(&mut text, &registry, TextProfile::PrometheusV0_0_4)?;
        Ok(text)
    }
}

/// The series of one metric, with their labels.
struct Family<M>(Vec<(Vec<(&'static str, &'static str)>, M)>);

impl<M: TypedMetric> TypedMetric for Family<M> {
    const TYPE: MetricType = M::TYPE;
}

impl<M> MetricLabelSet for Family<M> {
    type LabelSet = ();
}

impl<M: EncodeMetric> EncodeMetric for Family<M> {
    fn encode(&self, encoder: &mut dyn MetricEncoder) -> Result<()> {
        self.0.iter().try_for_each(|(labels, series)| encoder.encode(labels, series))
    }
}

/// A summary without quantiles.
struct Summary {
    count: u64,
    time: Duration,
}

impl TypedMetric for Summary {
    const TYPE: MetricType = MetricType::Summary;
}

impl EncodeMetric for Summary {
    fn encode(&self, encoder: &mut dyn MetricEncoder) -> Result<()> {
        encoder.encode_summary(&[], self.time.as_secs_f64(), self.count, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_has_its_line() {
        let metrics = Metrics {
            requests: [(["SendMessage", "ok"], (3, Duration::from_millis(1500)))].into(),
            forwardings: [("discarded", 2)].into(),
            connections: 4,
            request_bytes: 5,
            response_bytes: 6,
        };
        let text = metrics.into_text().unwrap();
        for line in [
            r#"request_seconds_count{action="SendMessage",code="ok"} 3"#,
            r#"request_seconds_sum{action="SendMessage",code="ok"} 1.5"#,
            r#"forwardings_total{code="discarded"} 2"#,
            "connections 4",
            "request_bytes 5",
            "response_bytes 6",
        ] {
            assert!(text.contains(&format!("\nswarmmq_sqs_{line}\n")), "{line} is not in {text}");
        }
    }
}
