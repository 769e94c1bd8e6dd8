//! The five situations: what the machines and the network are like, and which load they get.

use std::time::Duration;

use clap::ValueEnum;
use serde::Serialize;

/// Nodes of every cluster.
pub(super) const NODES: u16 = 5;
/// Zone of each node in [`Situation::Regions`].
const REGIONS: [&str; NODES as usize] = ["a", "a", "b", "b", "c"];
/// Zone of the clients there.
const CLIENT_REGION: &str = "a";
/// The node that is slow in [`Situation::SlowNode`]. It is not the one that leads most shards.
const SLOW_NODE: u16 = 4;

/// What a cluster has to cope with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Situation {
    /// No fault
    Healthy,
    /// One node has 5 % of a CPU
    SlowNode,
    /// Three busy addresses have one leader; each node has 20 % of a CPU
    HotSpot,
    /// Three busy addresses have one leader; each node can send 3 MB/s
    NarrowUplink,
    /// Round trips of 30 and 80 ms between three regions; the clients are in the first
    Regions,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Node(u16),
}

/// The load of a situation. Each address has one producer and one consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// With order `total`, one node leads all addresses at the start. Otherwise each leads one.
    pub(super) has_one_leader: bool,
    pub(super) addresses: usize,
    /// Of each address.
    pub(super) messages_per_s: u32,
    pub(super) size_bytes: usize,
}

impl Situation {
    /// As on the command line.
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no value is skipped").get_name().to_owned()
    }

    /// What it is, for people.
    pub(super) fn meaning(self) -> String {
        let value = self.to_possible_value().expect("no value is skipped");
        value.get_help().expect("every value has a comment").to_string()
    }

    pub(super) fn load(self) -> Load {
        let (has_one_leader, addresses, messages_per_s, size_bytes) = match self {
            Self::Healthy | Self::SlowNode | Self::Regions => (false, NODES.into(), 100, 1 << 10),
            Self::HotSpot => (true, 3, 500, 1 << 10),
            Self::NarrowUplink => (true, 3, 100, 4 << 10),
        };
        Load { has_one_leader, addresses, messages_per_s, size_bytes }
    }

    /// Zone of each node, or none at all.
    pub(super) fn zones(self) -> &'static [&'static str] {
        if self == Self::Regions { &REGIONS } else { &[] }
    }

    /// Zone of the clients, in which leaders are wanted.
    pub(super) fn client_zone(self) -> Option<&'static str> {
        (self == Self::Regions).then_some(CLIENT_REGION)
    }

    /// The share of one CPU that a node may use. `None`: no limit.
    pub(super) fn cpu_share(self, node: u16) -> Option<f64> {
        match self {
            Self::SlowNode if node == SLOW_NODE => Some(0.05),
            Self::HotSpot => Some(0.2),
            _ => None,
        }
    }

    /// What each node can send, to nodes and clients together. `None`: no limit.
    pub(super) fn uplink_bytes_per_s(self) -> Option<f64> {
        (self == Self::NarrowUplink).then_some(3e6)
    }

    /// Time that bytes take in one direction.
    pub(super) fn delay(self, from: End, to: End) -> Duration {
        let region = |end| match end {
            End::Client => CLIENT_REGION,
            End::Node(id) => REGIONS[usize::from(id) - 1],
        };
        Duration::from_millis(match (region(from), region(to)) {
            _ if self != Self::Regions => 0,
            (from, to) if from == to => 1,
            ("c", _) | (_, "c") => 40,
            _ => 15,
        })
    }
}
