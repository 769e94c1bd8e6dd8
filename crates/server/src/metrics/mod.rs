//! `/metrics`: the values of the engine and of the process, as Prometheus text or OpenMetrics.

mod definitions;
#[cfg(test)]
mod generated;

use std::{collections::BTreeMap, fs};

use swarmmq_admin::histogram::{BOUNDS_US, Histogram};
use swarmmq_engine::node::{Distribution, Metric};
use swarmmq_protocol::time::WallTime;

use self::definitions::{Definition, Kind, definitions};
use crate::{VERSION, clock, tls::Numbers};

/// Measurements from outside the engine.
#[derive(Debug)]
pub(crate) struct Timings {
    started: WallTime,
    pub(crate) syncs: Histogram,
    pub(crate) connections_shed: u64,
    /// Number of gossip datagrams that could not be sent.
    pub(crate) datagrams_lost: u64,
    pub(crate) certificates: Numbers,
    /// Number of active keys of each kind, and how often a changed keyring file was accepted and
    /// rejected.
    pub(crate) keyring: ([(&'static str, usize); 3], (u64, u64)),
    /// Failed TLS sessions, by port and reason.
    pub(crate) tls_failures: BTreeMap<(&'static str, &'static str), u64>,
    /// Spans that were exported, and dropped.
    pub(crate) spans: (u64, u64),
}

impl Default for Timings {
    /// No measurements, for a node that starts serving.
    fn default() -> Self {
        Self {
            started: clock::wall(),
            syncs: Histogram::default(),
            connections_shed: 0,
            datagrams_lost: 0,
            certificates: Numbers::default(),
            keyring: ([("backup_key", 1), ("admission_key", 1), ("peer_secret", 0)], (0, 0)),
            tls_failures: BTreeMap::new(),
            spans: (0, 0),
        }
    }
}

impl Timings {
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let results = |name, (ok, failed): (u64, u64)| {
            Metric::by(name, "result", [("ok", ok as f64), ("failed", failed as f64)])
        };
        let Numbers { not_after, reloads, failures } = self.certificates;
        let tls_failure = |((port, reason), count): (&(&str, &str), &u64)| {
            (vec![("port", (*port).to_owned()), ("reason", (*reason).to_owned())], *count as f64)
        };
        vec![
            Metric::of("swarmmq_connections_shed_total", self.connections_shed),
            Metric::of("swarmmq_gossip_unsent_total", self.datagrams_lost),
            Metric::known("swarmmq_start_time_seconds", Some(self.started.0 as f64 / 1e3)),
            Metric::known(
                "swarmmq_tls_certificate_expires_at_seconds",
                not_after.map(|at| at as f64),
            ),
            results("swarmmq_tls_reloads_total", (reloads, failures)),
            Metric {
                samples: self.tls_failures.iter().map(tls_failure).collect(),
                ..Metric::new("swarmmq_tls_failures_total")
            },
            Metric::by(
                "swarmmq_keyring_keys",
                "key",
                self.keyring.0.map(|(key, count)| (key, count as f64)),
            ),
            results("swarmmq_keyring_reloads_total", self.keyring.1),
            results("swarmmq_spans_exported_total", self.spans),
            Metric::histogram("swarmmq_log_fsync_seconds", self.syncs.clone().into()),
            Metric::by("swarmmq_build_info", "version", [(VERSION, 1.0)]),
        ]
    }
}

/// Read when they are asked for, because listing 10,000 descriptors takes milliseconds.
pub(crate) fn of_process() -> Vec<Metric> {
    let kibibytes = |status: String| {
        status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<f64>().ok()
    };
    let files_max = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    vec![
        Metric::known("process_cpu_seconds_total", Some(clock::processor_time().as_secs_f64())),
        Metric::known(
            "process_resident_memory_bytes",
            fs::read_to_string("/proc/self/status")
                .ok()
                .and_then(kibibytes)
                .map(|kib| kib * 1024.0),
        ),
        Metric::known(
            "process_open_fds",
            fs::read_dir("/proc/self/fd").ok().map(|all| all.count() as f64),
        ),
        Metric::known("process_max_fds", files_max.map(|files| files as f64)),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Version 0.0.4.
    Prometheus,
    /// Version 1.0.0, with units and exemplars.
    OpenMetrics,
}

impl Format {
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Formats metrics. Those without a value still have their HELP and TYPE lines.
pub(crate) fn exposition<'a>(
    metrics: impl Iterator<Item = &'a Metric>,
    now: WallTime,
    format: Format,
) -> String {
    let mut text = String::new();
    for metric in metrics {
        let definition = definitions()
            .find(|known| known.name == metric.name)
            .expect("the table has every metric");
        text += &head(definition, format);
        for (labels, value) in &metric.samples {
            let value = if definition.kind == Kind::Age {
                ((now.0 as f64 - value) / 1e3).max(0.0)
            } else {
                *value
            };
            text += &format!("{}{} {value}\n", metric.name, braces(labels));
        }
        for (labels, distribution) in &metric.histograms {
            put_histogram(&mut text, (metric.name, labels), distribution, format);
        }
    }
    text + if format == Format::OpenMetrics { "# EOF\n" } else { "" }
}

fn head(definition: &Definition, format: Format) -> String {
    let is_open = format == Format::OpenMetrics;
    let name =
        definition.name.strip_suffix("_total").filter(|_| is_open).unwrap_or(definition.name);
    let unit = definition
        .unit()
        .filter(|_| is_open)
        .map(|unit| format!("# UNIT {name} {unit}\n"))
        .unwrap_or_default();
    format!(
        "# HELP {name} {}.\n# TYPE {name} {}\n{unit}",
        definition.meaning,
        definition.kind.name()
    )
}

fn braces(labels: &[(&str, String)]) -> String {
    let pair = |(name, value): &(&str, String)| {
        format!(
            "{name}=\"{}\"",
            value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
        )
    };
    if labels.is_empty() {
        String::new()
    } else {
        format!("{{{}}}", labels.iter().map(pair).collect::<Vec<_>>().join(","))
    }
}

fn put_histogram(
    text: &mut String,
    (name, labels): (&str, &[(&str, String)]),
    values: &Distribution,
    format: Format,
) {
    /// Characters of an exemplar's labels that are left for the message id, of 128.
    const ID_CHARS_MAX: usize = 78;
    let mut count = 0;
    for bucket in 0..=BOUNDS_US.len() {
        count += values.histogram.of(bucket);
        let bound = match BOUNDS_US.get(bucket).map(|us| *us as f64 / 1e6) {
            Some(seconds) if format == Format::OpenMetrics => format!("{seconds:?}"),
            Some(seconds) => seconds.to_string(),
            None => "+Inf".to_owned(),
        };
        *text += &format!("{name}_bucket{} {count}", braces(&[labels, &[("le", bound)]].concat()));
        if let Some(exemplar) =
            values.exemplars.get(&bucket).filter(|_| format == Format::OpenMetrics)
        {
            let mut ids = vec![
                ("trace_id", format!("{:032x}", exemplar.id.trace_id())),
                ("message_id", exemplar.id.to_string()),
            ];
            ids.retain(|(_, id)| id.len() <= ID_CHARS_MAX);
            *text += &format!(
                " # {} {} {}",
                braces(&ids),
                exemplar.time.as_micros() as f64 / 1e6,
                exemplar.at.0 as f64 / 1e3
            );
        }
        text.push('\n');
    }
    let labels = braces(labels);
    *text += &format!(
        "{name}_sum{labels} {}\n{name}_count{labels} {count}\n",
        values.histogram.sum().as_secs_f64()
    );
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn shown(metric: &Metric, format: Format) -> String {
        exposition([metric].into_iter(), WallTime(10_000), format)
    }

    #[test]
    fn labels_are_escaped_and_openmetrics_names_a_counter_without_its_suffix() {
        let metric = Metric::by("process_cpu_seconds_total", "a", [("b\"\\\n", 2.5)]);
        let sample = "process_cpu_seconds_total{a=\"b\\\"\\\\\\n\"} 2.5\n";
        assert!(shown(&metric, Format::Prometheus).ends_with(&format!("_total counter\n{sample}")));
        let end = format!("_seconds counter\n# UNIT process_cpu_seconds seconds\n{sample}# EOF\n");
        assert!(shown(&metric, Format::OpenMetrics).ends_with(&end));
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
            "bucket{le=\"1\"} 3",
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
    fn no_two_metrics_share_a_name_in_either_format() {
        let names: std::collections::BTreeSet<_> =
            definitions().map(|it| it.name.trim_end_matches("_total")).collect();
        assert_eq!(names.len(), definitions().count());
    }
}
