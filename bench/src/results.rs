//! Results as stored in a file. Tables, plots and verdicts are computed only from these.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    measure::{LatencyReport, Spread},
    peer::Description,
    plan::Load,
};

/// Results of one invocation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) machine: Machine,
    /// Descriptions by broker.
    pub(crate) peers: BTreeMap<String, Description>,
    /// Brokers that could not be measured, with the reason.
    pub(crate) skipped: BTreeMap<String, String>,
    pub(crate) limits: Vec<Limits>,
    pub(crate) runs: Vec<Run>,
}

/// The machine that the benchmark ran on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) processors: u32,
    pub(crate) model: String,
    pub(crate) memory_gib: f64,
    pub(crate) kernel: String,
    pub(crate) date: String,
    pub(crate) repetitions: u32,
    pub(crate) warm_up_s: f64,
    pub(crate) window_s: f64,
}

/// Limits of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// Sequential writes with `fdatasync` after every 16 MiB.
    pub(crate) disk_mb_per_s: f64,
    /// Round trip of 1 KiB over loopback, with one thread at each end.
    pub(crate) round_trip_us: f64,
    pub(crate) round_trip_p99_us: f64,
    /// One direction over loopback, in writes of 64 KiB.
    pub(crate) loopback_mb_per_s: f64,
}

/// One load on one broker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) peer: String,
    pub(crate) repetition: u32,
    pub(crate) load: Load,
    pub(crate) figures: Figures,
}

/// Resource use and traffic during the measured time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Figures {
    pub(crate) seconds: f64,
    pub(crate) nodes: u32,
    /// Processors used by all nodes, user and system.
    pub(crate) server_cores: f64,
    pub(crate) client_cores: f64,
    /// Processors used by kernel threads and other programs.
    pub(crate) other_cores: f64,
    /// Busy share of all processors.
    pub(crate) busy_share: f64,
    pub(crate) disk_bytes: u64,
    /// Peak memory of each node.
    pub(crate) resident_mib: Vec<f64>,
    pub(crate) peak_mib: Vec<f64>,
    /// `None` without clients.
    pub(crate) traffic: Option<Traffic>,
}

/// Delivery results and latencies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) published: u64,
    pub(crate) confirmed: u64,
    /// Delivered messages without duplicates.
    pub(crate) delivered: u64,
    /// Messages that were confirmed but not delivered.
    pub(crate) lost: u64,
    /// Messages that were published but not delivered.
    pub(crate) undelivered: u64,
    pub(crate) unconfirmed: u64,
    pub(crate) duplicated: u64,
    /// `None`: no order was promised.
    pub(crate) out_of_order: Option<u64>,
    /// Messages that this program sent again because they were not confirmed.
    pub(crate) retried: u64,
    /// Deliveries within the measured time.
    pub(crate) per_s: f64,
    pub(crate) confirmed_per_s: f64,
    /// From the time a message was due to its delivery, before its acknowledgement.
    pub(crate) delivery_ms: LatencyReport,
    pub(crate) confirmation_ms: LatencyReport,
    pub(crate) server_us_per_message: f64,
    pub(crate) client_us_per_message: f64,
    pub(crate) disk_bytes_per_message: f64,
    pub(crate) publish_gap_ms: f64,
    pub(crate) delivery_gap_ms: f64,
}

impl Results {
    /// Runs of one load on one broker.
    pub(crate) fn runs_of(&self, peer: &str, load: Load) -> impl Iterator<Item = &Figures> {
        self.runs
            .iter()
            .filter(move |run| run.peer == peer && run.load == load)
            .map(|run| &run.figures)
    }

    /// Median of a value. `None` if it was not measured.
    pub(crate) fn spread(
        &self,
        peer: &str,
        load: Load,
        figure: impl Fn(&Figures) -> Option<f64>,
    ) -> Option<Spread> {
        Spread::of(self.runs_of(peer, load).filter_map(figure))
    }

    /// Median of a traffic value.
    pub(crate) fn traffic(
        &self,
        peer: &str,
        load: Load,
        figure: impl Fn(&Traffic) -> f64,
    ) -> Option<Spread> {
        self.spread(peer, load, |figures| figures.traffic.as_ref().map(&figure))
    }

    /// Loads that were run, in the order of the tables.
    pub(crate) fn loads(&self) -> Vec<Load> {
        let mut loads: Vec<Load> = self.runs.iter().map(|run| run.load).collect();
        loads.sort_unstable();
        loads.dedup();
        loads
    }

    /// Brokers that were measured, in the order of measurement.
    pub(crate) fn rows(&self) -> Vec<&str> {
        let mut rows: Vec<&str> = Vec::new();
        for run in &self.runs {
            if !rows.contains(&run.peer.as_str()) {
                rows.push(&run.peer);
            }
        }
        rows
    }
}
