//! Hands the values of metrics to the library that writes Prometheus text and OpenMetrics.

use std::time::Duration;

use fastmetrics::{
    encoder::{EncodeExemplar, EncodeMetric, ExemplarEncoder, MetricEncoder},
    error::Result,
    format::text::{self, EscapingScheme, TextProfile},
    raw::{MetricLabelSet, MetricType, TypedMetric, bucket::Bucket},
    registry::Registry,
};
use swarmmq_admin::histogram::BOUNDS_US;
use swarmmq_engine::node::{Distribution, Metric};
use swarmmq_protocol::time::WallTime;
use swarmmq_replica::latency::Exemplar;

use super::definitions::{Definition, Kind, definitions};

/// Characters of an exemplar's labels that are left for the message id, of 128.
const ID_CHARS_MAX: usize = 78;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Version 0.0.4.
    Prometheus,
    /// Version 1.0.0, with units and exemplars.
    OpenMetrics,
}

impl Format {
    pub(crate) fn content_type(self) -> &'static str {
        self.profile().content_type()
    }

    fn profile(self) -> TextProfile {
        match self {
            Self::Prometheus => TextProfile::PrometheusV0_0_4,
            Self::OpenMetrics => {
                TextProfile::OpenMetricsV1_0_0 { escaping_scheme: EscapingScheme::Underscores }
            }
        }
    }
}

/// Formats metrics. Those without a value still have their HELP and TYPE lines.
pub(crate) fn exposition<'a>(
    metrics: impl Iterator<Item = &'a Metric>,
    now: WallTime,
    format: Format,
) -> String {
    let mut registry = Registry::default();
    for metric in metrics {
        let definition = definitions()
            .find(|known| known.name == metric.name)
            .expect("the table has every metric");
        register(&mut registry, definition, metric, now, format)
            .expect("the table has valid names and texts, each once");
    }
    let mut text = String::new();
    text::encode(&mut text, &registry, format.profile()).expect("a string takes everything");
    text
}

fn register(
    registry: &mut Registry,
    definition: &Definition,
    metric: &Metric,
    now: WallTime,
    format: Format,
) -> Result<()> {
    let unit = definition.unit().filter(|_| format == Format::OpenMetrics);
    // For OpenMetrics the library appends unit and `_total` itself.
    let name = match format {
        Format::Prometheus => definition.name,
        Format::OpenMetrics => definition.name.trim_end_matches("_total"),
    };
    let name = unit.and_then(|unit| name.strip_suffix(unit)?.strip_suffix('_')).unwrap_or(name);
    let help = format!("{}.", definition.meaning);
    let samples = metric.samples.iter().cloned();
    match definition.kind {
        Kind::Counter => {
            let series = samples.map(|(labels, value)| (labels, Count(value)));
            registry.register_metric(name, help, unit, Family(series.collect()))
        }
        Kind::Gauge => {
            let series = samples.map(|(labels, value)| (labels, Level(value)));
            registry.register_metric(name, help, unit, Family(series.collect()))
        }
        Kind::Age => {
            let age = |start_ms: f64| Level(((now.0 as f64 - start_ms) / 1e3).max(0.0));
            let series = samples.map(|(labels, start_ms)| (labels, age(start_ms)));
            registry.register_metric(name, help, unit, Family(series.collect()))
        }
        Kind::Histogram => {
            let series = metric.histograms.iter().cloned();
            let series = series.map(|(labels, times)| (labels, Times(times)));
            registry.register_metric(name, help, unit, Family(series.collect()))
        }
    }?;
    Ok(())
}

/// The series of one metric, with their labels.
struct Family<M>(Vec<(Vec<(&'static str, String)>, M)>);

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

/// The value of a counter. Like a [`Level`], it has no decimals if it is whole.
struct Count(f64);

impl TypedMetric for Count {
    const TYPE: MetricType = MetricType::Counter;
}

impl EncodeMetric for Count {
    fn encode(&self, encoder: &mut dyn MetricEncoder) -> Result<()> {
        match self.0 as u64 {
            whole if whole as f64 == self.0 => encoder.encode_counter(&whole, None, None),
            _ => encoder.encode_counter(&self.0, None, None),
        }
    }
}

/// The value of a gauge.
struct Level(f64);

impl TypedMetric for Level {
    const TYPE: MetricType = MetricType::Gauge;
}

impl EncodeMetric for Level {
    fn encode(&self, encoder: &mut dyn MetricEncoder) -> Result<()> {
        match self.0 as i64 {
            whole if whole as f64 == self.0 => encoder.encode_gauge(&whole),
            _ => encoder.encode_gauge(&self.0),
        }
    }
}

/// The values of a histogram.
struct Times(Distribution);

impl TypedMetric for Times {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Times {
    fn encode(&self, encoder: &mut dyn MetricEncoder) -> Result<()> {
        let Distribution { histogram, exemplars } = &self.0;
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = bounds.enumerate().map(|(at, bound)| Bucket::new(bound, histogram.of(at)));
        let buckets = Vec::from_iter(buckets);
        let traced = Vec::from_iter((0..buckets.len()).map(|at| exemplars.get(&at).map(Traced)));
        let traced = traced.iter().map(|it| it.as_ref().map(|it| it as &dyn EncodeExemplar));
        let count = buckets.iter().map(Bucket::count).sum();
        let sum = histogram.sum().as_secs_f64();
        encoder.encode_histogram(&buckets, Some(&Vec::from_iter(traced)), count, sum, None)
    }
}

struct Traced<'a>(&'a Exemplar);

impl EncodeExemplar for Traced<'_> {
    fn encode(&self, encoder: &mut dyn ExemplarEncoder) -> Result<()> {
        let Exemplar { at, time, id } = self.0;
        let mut labels =
            vec![("trace_id", format!("{:032x}", id.trace_id())), ("message_id", id.to_string())];
        labels.retain(|(_, id)| id.len() <= ID_CHARS_MAX);
        encoder.encode(&labels, time.as_secs_f64(), Some(Duration::from_millis(at.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Timings, of_process},
        *,
    };

    fn shown(metric: &Metric, format: Format) -> String {
        exposition([metric].into_iter(), WallTime(10_000), format)
    }

    #[test]
    fn labels_are_escaped_and_openmetrics_names_a_counter_without_its_suffix() {
        let metric = Metric::by("process_cpu_seconds_total", "a", [("b\"\\\n", 2.5)]);
        let sample = "process_cpu_seconds_total{a=\"b\\\"\\\\\\n\"} 2.5\n";
        let plain = shown(&metric, Format::Prometheus);
        assert!(plain.starts_with("# TYPE process_cpu_seconds_total counter\n"), "{plain}");
        assert!(plain.ends_with(sample), "{plain}");
        let open = shown(&metric, Format::OpenMetrics);
        assert!(open.starts_with("# TYPE process_cpu_seconds counter\n"), "{open}");
        assert!(open.ends_with(&format!("# UNIT process_cpu_seconds seconds\n{sample}# EOF\n")));
    }

    #[test]
    fn an_age_counts_from_its_timestamp_and_is_never_negative() {
        for (stamp, age) in [(8_500.0, " 1.5\n"), (11_000.0, " 0\n"), (f64::INFINITY, " 0\n")] {
            assert!(
                shown(&Metric::known("swarmmq_group_lag_seconds", Some(stamp)), Format::Prometheus)
                    .ends_with(age)
            );
        }
    }

    #[test]
    fn buckets_are_cumulative() {
        let mut timings = Timings::default();
        for us in [50, 150, 150, 9_000_000] {
            timings.syncs.add(Duration::from_micros(us), 1);
        }
        let text = exposition(
            timings.metrics().iter().chain(&of_process()),
            WallTime(0),
            Format::Prometheus,
        );
        for line in [
            "bucket{le=\"0.0001\"} 1",
            "bucket{le=\"0.0002\"} 3",
            "bucket{le=\"1.0\"} 3",
            "bucket{le=\"+Inf\"} 4",
            "count 4",
        ] {
            assert!(
                text.contains(&format!("swarmmq_log_fsync_seconds_{line}\n")),
                "{line} is not in {text}"
            );
        }
    }

    #[test]
    fn all_metrics_have_names_of_their_own_in_both_formats() {
        let all = Vec::from_iter(definitions().map(|definition| Metric::new(definition.name)));
        for format in [Format::Prometheus, Format::OpenMetrics] {
            let text = exposition(all.iter(), WallTime(0), format);
            let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
            let names: std::collections::BTreeSet<_> =
                types.filter_map(|line| line.split(' ').next()).collect();
            assert_eq!(names.len(), all.len());
        }
    }
}
