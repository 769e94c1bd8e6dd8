//! Measures what a cluster of a given size costs: traffic between nodes, and the balance of
//! leaders.

use super::{Phase, Swarm};
use crate::clock::SECOND;

/// Figures of the fault phase.
#[derive(Clone, Debug, Default)]
pub struct Costs {
    /// Virtual time in nanoseconds from the first start to the beginning of the phase.
    pub setup_ns: u64,
    /// Bytes of packets and datagrams that each host has sent to other nodes.
    sent_bytes: Vec<u64>,
    /// Bytes among all these that were gossip.
    gossip_bytes: u64,
    /// Length of the phase in nanoseconds.
    duration_ns: u64,
    /// Most data shards that one node led at its end. `None`: a shard had no leader.
    pub leads_max: Option<usize>,
}

impl Costs {
    /// Bytes per second that the nodes have sent: their mean, and those of the busiest.
    pub fn bytes_per_second(&self) -> (u64, u64) {
        let rate = |bytes: u64| (bytes as f64 * SECOND as f64 / self.duration_ns as f64) as u64;
        let mean = self.sent_bytes.iter().sum::<u64>() / self.sent_bytes.len().max(1) as u64;
        (rate(mean), rate(self.sent_bytes.iter().copied().max().unwrap_or(0)))
    }

    /// Share of gossip in what the nodes have sent, in percent.
    pub fn gossip_percent(&self) -> u64 {
        self.gossip_bytes * 100 / self.sent_bytes.iter().sum::<u64>().max(1)
    }
}

impl Swarm {
    pub(super) fn count_sent(&mut self, host: usize, bytes: usize, is_gossip: bool) {
        if matches!(self.phase, Phase::Chaos { .. }) {
            self.costs.sent_bytes.resize(self.hosts.len(), 0);
            self.costs.sent_bytes[host] += bytes as u64;
            self.costs.gossip_bytes += if is_gossip { bytes as u64 } else { 0 };
        }
    }

    /// Completes the figures at the end of the fault phase, which began at `since`.
    pub(super) fn close_costs(&mut self, since: u64) {
        let leads_max = self.leaders().ok().and_then(|mut leaders| {
            // The last one is the cluster shard.
            leaders.pop();
            let leads = |host| leaders.iter().filter(|(leader, _)| *leader == host).count();
            (0..self.hosts.len()).map(leads).max()
        });
        self.costs.leads_max = leads_max;
        (self.costs.setup_ns, self.costs.duration_ns) = (since, self.at - since);
    }
}
