//! The five situations: what the machines and the network are like, and which load they get.

use std::{collections::BTreeMap, time::Duration};

use crate::lab::{
    delay::{Shape, Uplink},
    net::{CLIENTS, MACHINES},
};

/// Zone of each machine in [`Situation::Regions`]. The last one is that of the clients.
const REGIONS: [&str; CLIENTS as usize] = ["a", "a", "b", "b", "c", "a"];
/// The node that is slow in [`Situation::SlowNode`]. It is not the one that leads most shards.
const SLOW_NODE: u16 = 4;

/// What a cluster has to cope with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Situation {
    Healthy,
    SlowNode,
    HotSpot,
    NarrowUplink,
    Regions,
}

/// The load of a situation. Each address has one producer and one consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic {
    /// With order `total`, one node leads all addresses at the start. Otherwise each leads one.
    pub(super) has_one_leader: bool,
    pub(super) addresses: usize,
    /// Of each address.
    pub(super) messages_per_s: u32,
    pub(super) size_bytes: usize,
}

impl Situation {
    pub(super) const ALL: [Self; 5] =
        [Self::Healthy, Self::SlowNode, Self::HotSpot, Self::NarrowUplink, Self::Regions];

    /// As on the command line.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::SlowNode => "slow-node",
            Self::HotSpot => "hot-spot",
            Self::NarrowUplink => "narrow-uplink",
            Self::Regions => "regions",
        }
    }

    /// What it is, for people.
    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Healthy => "No fault",
            Self::SlowNode => "One node has 5 % of a CPU",
            Self::HotSpot => "Three busy addresses have one leader; each node has 20 % of a CPU",
            Self::NarrowUplink => "Three busy addresses have one leader; each node can send 3 MB/s",
            Self::Regions => {
                "Round trips of 30 and 80 ms between three regions; the clients are in the first"
            }
        }
    }

    pub(super) fn traffic(self) -> Traffic {
        let (has_one_leader, addresses, messages_per_s, size_bytes) = match self {
            Self::Healthy | Self::SlowNode | Self::Regions => {
                (false, MACHINES.into(), 100, 1 << 10)
            }
            Self::HotSpot => (true, 3, 500, 1 << 10),
            Self::NarrowUplink => (true, 3, 100, 4 << 10),
        };
        Traffic { has_one_leader, addresses, messages_per_s, size_bytes }
    }

    /// Zone of a machine. Leaders are wanted in that of the clients.
    pub(super) fn zone(self, machine: u16) -> Option<&'static str> {
        (self == Self::Regions).then(|| region(machine))
    }

    /// The percentage of one CPU that a node may use. `None`: no limit.
    pub(super) fn cpu_percent(self, node: u16) -> Option<u32> {
        match self {
            Self::SlowNode if node == SLOW_NODE => Some(5),
            Self::HotSpot => Some(20),
            _ => None,
        }
    }

    /// The links between all machines. `None`: they have no limit.
    pub(super) fn shape(self) -> Option<Shape> {
        let machines = Vec::from_iter(1..=CLIENTS);
        let (mut delays, mut uplinks) = (BTreeMap::new(), BTreeMap::new());
        match self {
            Self::Healthy | Self::SlowNode | Self::HotSpot => return None,
            Self::NarrowUplink => {
                let uplink = Uplink::new(3e6, 64 << 10, Duration::from_millis(50));
                uplinks.extend((1..=MACHINES).map(|node| (node, uplink)));
            }
            Self::Regions => {
                for from in 1..=CLIENTS {
                    delays.extend((1..=CLIENTS).map(|to| ((from, to), delay(from, to))));
                }
            }
        }
        Some(Shape { machines, delays, uplinks })
    }
}

fn region(machine: u16) -> &'static str {
    REGIONS[usize::from(machine) - 1]
}

/// Time that a packet takes between the regions of two machines.
fn delay(from: u16, to: u16) -> Duration {
    Duration::from_millis(match (region(from), region(to)) {
        (from, to) if from == to => 1,
        ("c", _) | (_, "c") => 40,
        _ => 15,
    })
}
