//! `/metrics`: the values of the engine and of the process, as Prometheus text or OpenMetrics.

mod definitions;
mod exposition;
#[cfg(test)]
mod generated;

use std::{collections::BTreeMap, fs};

use swarmmq_admin::histogram::Histogram;
use swarmmq_engine::node::Metric;
use swarmmq_protocol::time::WallTime;

pub(crate) use self::exposition::{Format, exposition};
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
    pub(crate) keyring: ([(&'static str, usize); 4], (u64, u64)),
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
            keyring: (
                [("backup_key", 1), ("admission_key", 1), ("peer_secret", 0), ("identity_key", 1)],
                (0, 0),
            ),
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
