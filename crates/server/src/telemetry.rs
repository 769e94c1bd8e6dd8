//! Log output and Prometheus metrics of a node.

use std::{collections::BTreeMap, fmt::Write, sync::OnceLock, time::Duration};

use swarmmq_engine::node::{MetricKind, Report};
use swarmmq_protocol::time::WallTime;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{
    Layer as _, Registry, filter::Targets, fmt, layer::SubscriberExt as _, reload,
    util::SubscriberInitExt as _,
};

use crate::{VERSION, clock, tls::Numbers};

/// Upper bounds of the buckets of the sync histogram, in seconds.
const BUCKETS: [f64; 10] = [0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.2, 1.0];

/// Replaces the filter of the log. There is one for the process, like the log itself.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts logging to standard error, as text or with `SWARMMQ_LOG_FORMAT=json` as JSON.
pub(crate) fn init() {
    let (filter, handle) = reload::Layer::new(Targets::new().with_default(LevelFilter::INFO));
    FILTER.get_or_init(|| handle);
    let lines = fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let json = std::env::var("SWARMMQ_LOG_FORMAT").is_ok_and(|format| format == "json");
    let lines = if json { lines.json().boxed() } else { lines.boxed() };
    if let Err(error) = tracing_subscriber::registry().with(filter).with(lines).try_init() {
        // A test or an embedding program has already set up logging, and its settings apply.
        tracing::debug!(%error, "logging is already set up");
    }
}

/// Parses `LEVEL` and `MODULE=LEVEL`, separated by commas. The library alone would take a misspelt
/// level for a module, and log nothing.
pub(crate) fn parse_level(text: &str) -> Option<Targets> {
    let is_valid = |part: &str| part.contains('=') || !part.is_empty() && part.parse::<LevelFilter>().is_ok();
    text.parse().ok().filter(|_| text.split(',').all(is_valid))
}

/// Sets what is logged. `None`: what `SWARMMQ_LOG` says, or `info`.
pub(crate) fn set_level(level: Option<Targets>) {
    let of_environment = || parse_level(&std::env::var("SWARMMQ_LOG").unwrap_or_else(|_| "info".to_owned()));
    let level = level.or_else(of_environment).unwrap_or_else(|| {
        tracing::warn!("SWARMMQ_LOG is not a valid filter; using info");
        Targets::new().with_default(LevelFilter::INFO)
    });
    if let Some(Err(error)) = FILTER.get().map(|filter| filter.reload(level)) {
        tracing::debug!(%error, "the log level belongs to the embedding program");
    }
}

/// Measurements from outside the engine.
#[derive(Debug)]
pub(crate) struct Timings {
    started: WallTime,
    syncs: [u64; BUCKETS.len() + 1],
    sync_seconds: f64,
    pub(crate) connections_shed: u64,
    /// Number of gossip datagrams that could not be sent.
    pub(crate) datagrams_lost: u64,
    pub(crate) certificates: Numbers,
    /// Number of active keys of each kind, and how often a changed keyring file was accepted and
    /// rejected.
    pub(crate) keyring: ([(&'static str, usize); 3], (u64, u64)),
    /// Failed TLS sessions, by port and reason.
    pub(crate) tls_failures: BTreeMap<(&'static str, &'static str), u64>,
}

impl Default for Timings {
    /// No measurements, for a node that starts serving.
    fn default() -> Self {
        Self {
            started: clock::wall(),
            syncs: [0; BUCKETS.len() + 1],
            sync_seconds: 0.0,
            connections_shed: 0,
            datagrams_lost: 0,
            certificates: Numbers::default(),
            keyring: ([("access_token", 1), ("admission_key", 1), ("peer_secret", 0)], (0, 0)),
            tls_failures: BTreeMap::new(),
        }
    }
}

impl Timings {
    /// Records a batch that was written and synced.
    pub(crate) fn synced(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| seconds <= *bound).unwrap_or(BUCKETS.len());
        self.syncs[bucket] += 1;
        self.sync_seconds += seconds;
    }
}

/// Formats metrics as Prometheus text, version 0.0.4. Metrics without a value still have their HELP
/// and TYPE lines.
pub(crate) fn exposition(report: &Report, timings: &Timings, now: WallTime) -> String {
    let mut text = String::new();
    for metric in &report.metrics {
        let kind = match metric.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge | MetricKind::Age => "gauge",
        };
        explain(&mut text, metric.name, metric.help, kind);
        for (labels, value) in &metric.samples {
            let value = match metric.kind {
                MetricKind::Age => ((now.0 as f64 - value) / 1000.0).max(0.0),
                MetricKind::Counter | MetricKind::Gauge => *value,
            };
            number(&mut text, metric.name, labels.iter().map(|(name, value)| (*name, value.as_str())), value);
        }
    }
    let mut one = |name, help, kind, value| {
        explain(&mut text, name, help, kind);
        number(&mut text, name, [], value);
    };
    one(
        "swarmmq_connections_shed_total",
        "Connections closed because there were too many.",
        "counter",
        timings.connections_shed as f64,
    );
    one(
        "swarmmq_gossip_unsent_total",
        "Gossip datagrams that could not be sent.",
        "counter",
        timings.datagrams_lost as f64,
    );
    one(
        "swarmmq_start_time_seconds",
        "When this process started to serve, in seconds since 1970.",
        "gauge",
        timings.started.0 as f64 / 1000.0,
    );
    certificates(&mut text, timings);
    keyring(&mut text, timings);
    explain(&mut text, "swarmmq_log_fsync_seconds", "Time to write and sync one batch.", "histogram");
    let mut total = 0;
    for (bucket, count) in timings.syncs.iter().enumerate() {
        total += count;
        let bound = BUCKETS.get(bucket).map_or_else(|| "+Inf".to_owned(), f64::to_string);
        number(&mut text, "swarmmq_log_fsync_seconds_bucket", [("le", bound.as_str())], total as f64);
    }
    number(&mut text, "swarmmq_log_fsync_seconds_sum", [], timings.sync_seconds);
    number(&mut text, "swarmmq_log_fsync_seconds_count", [], total as f64);
    explain(&mut text, "swarmmq_build_info", "Version of this node.", "gauge");
    number(&mut text, "swarmmq_build_info", [("version", VERSION)], 1.0);
    text
}

fn keyring(text: &mut String, timings: &Timings) {
    let (counts, (reloads, failures)) = timings.keyring;
    explain(text, "swarmmq_keyring_keys", "Accepted keys of this kind: 2 during a rotation.", "gauge");
    for (key, count) in counts {
        number(text, "swarmmq_keyring_keys", [("key", key)], count as f64);
    }
    explain(text, "swarmmq_keyring_reloads_total", "Reloads of a changed keyring, by result.", "counter");
    for (result, count) in [("ok", reloads), ("failed", failures)] {
        number(text, "swarmmq_keyring_reloads_total", [("result", result)], count as f64);
    }
}

fn certificates(text: &mut String, timings: &Timings) {
    let Numbers { not_after, reloads, failures } = timings.certificates;
    explain(
        text,
        "swarmmq_tls_certificate_expires_at_seconds",
        "When this node's certificate expires, in seconds since 1970. Absent without TLS.",
        "gauge",
    );
    if let Some(at) = not_after {
        number(text, "swarmmq_tls_certificate_expires_at_seconds", [], at as f64);
    }
    explain(text, "swarmmq_tls_reloads_total", "Reloads of changed certificate files, by result.", "counter");
    for (result, count) in [("ok", reloads), ("failed", failures)] {
        number(text, "swarmmq_tls_reloads_total", [("result", result)], count as f64);
    }
    explain(text, "swarmmq_tls_failures_total", "Failed TLS handshakes, by port and reason.", "counter");
    for ((port, reason), count) in &timings.tls_failures {
        let labels = [("port", *port), ("reason", *reason)];
        number(text, "swarmmq_tls_failures_total", labels, *count as f64);
    }
}

fn explain(text: &mut String, name: &str, help: &str, kind: &str) {
    push(text, format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
}

fn number<'a>(
    text: &mut String,
    name: &str,
    labels: impl IntoIterator<Item = (&'a str, &'a str)>,
    value: f64,
) {
    text.push_str(name);
    let mut open = '{';
    for (label, content) in labels {
        let content = content.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        push(text, format_args!("{open}{label}=\"{content}\""));
        open = ',';
    }
    push(text, format_args!("{} {value}\n", if open == ',' { "}" } else { "" }));
}

fn push(text: &mut String, line: std::fmt::Arguments<'_>) {
    text.write_fmt(line).expect("writing to a string cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarmmq_engine::node::Metric;

    const NOW: WallTime = WallTime(10_000);

    fn report(metrics: Vec<Metric>) -> Report {
        Report { ready: true, reason: String::new(), problems: Vec::new(), metrics }
    }

    fn metric(kind: MetricKind, samples: &[(&[&'static str], f64)]) -> Metric {
        let labelled = |values: &[&str]| {
            ["a", "b"].into_iter().zip(values.iter().map(|value| (*value).to_owned())).collect()
        };
        let mut metric = Metric::new(kind, "swarmmq_things", "Things.");
        metric.samples = samples.iter().map(|(labels, value)| (labelled(labels), *value)).collect();
        metric
    }

    fn shown(metric: Metric) -> String {
        let text = exposition(&report(vec![metric]), &Timings::default(), NOW);
        text.split_once("# HELP swarmmq_connections_shed_total").unwrap().0.to_owned()
    }

    #[test]
    fn samples_of_one_metric_share_their_help_text_and_labels_are_escaped() {
        let metric = metric(MetricKind::Counter, &[(&[], 1e12), (&["x"], 1.0), (&["b\"\\\n", "y"], 2.5)]);
        assert_eq!(
            shown(metric),
            "# HELP swarmmq_things Things.\n# TYPE swarmmq_things counter\n\
             swarmmq_things 1000000000000\nswarmmq_things{a=\"x\"} 1\n\
             swarmmq_things{a=\"b\\\"\\\\\\n\",b=\"y\"} 2.5\n"
        );
    }

    #[test]
    fn a_metric_without_a_value_still_has_its_help_text() {
        let expected = "# HELP swarmmq_things Things.\n# TYPE swarmmq_things gauge\n";
        assert_eq!(shown(metric(MetricKind::Gauge, &[])), expected);
    }

    #[test]
    fn an_age_counts_from_its_timestamp_and_is_never_negative() {
        let ages = [(&["x"][..], 8500.0), (&["ahead"], 11_000.0), (&["nothing"], f64::INFINITY)];
        let text = shown(metric(MetricKind::Age, &ages));
        for line in [
            "# TYPE swarmmq_things gauge",
            "swarmmq_things{a=\"x\"} 1.5",
            "swarmmq_things{a=\"ahead\"} 0",
            "swarmmq_things{a=\"nothing\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
        }
    }

    #[test]
    fn the_sync_histogram_is_cumulative() {
        let mut timings = Timings::default();
        [50, 150, 150, 9_000_000].into_iter().for_each(|us| timings.synced(Duration::from_micros(us)));
        let text = exposition(&report(Vec::new()), &timings, NOW);
        for line in [
            "bucket{le=\"0.0001\"} 1",
            "bucket{le=\"0.0002\"} 3",
            "bucket{le=\"1\"} 3",
            "bucket{le=\"+Inf\"} 4",
            "count 4",
        ] {
            assert!(text.contains(&format!("swarmmq_log_fsync_seconds_{line}\n")), "{line} is not in {text}");
        }
    }
}
