//! Finds the cluster for an empty disk or one with a corrupt log: it asks the seeds in turn until a
//! member answers.
//!
//! Nothing is written before that. If the configuration names the nodes that a cluster starts with,
//! the first of them creates it, but only while each of the others is there with an empty disk. So
//! a node that lost its disk never mistakes that for a first start
//! (docs/decisions/0024-first-start.md).

use std::{collections::BTreeMap, time::Duration};

use mio::Events;
use swarmmq_engine::node::{Now, Report};
use swarmmq_protocol::{
    error::Code,
    id::{ClusterId, NodeId},
    mac::{DualKey, sha256},
    principal::Source,
    time::Instant,
};
use swarmmq_replica::wire::handshake::PeerHello;

use crate::{
    StartError, VERSION,
    clock::Clock,
    config::NodeConfig,
    http::Shared,
    identity::new_incarnation,
    peers::{FIRST_TOKEN, Owner, PeerEvent, Peers},
    shutdown::Watch,
    tls::Certificates,
};

/// Interval between reports of the progress.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Largest number of bytes read per iteration. A handshake needs far fewer.
const BURST_BYTES_MAX: usize = 1 << 20;

/// An initial node counts as present for this long after it last asked for a cluster. It asks about
/// once a second.
const PRESENT_TIME: Duration = Duration::from_secs(5);

/// Result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Search {
    /// A member answered.
    Found(Found),
    /// There is no cluster: all initial nodes are present, and no disk has any data.
    AllEmpty,
}

/// What a joining disk learns from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) cluster: ClusterId,
    pub(crate) shard_count: u32,
    /// Incarnation that this node announced.
    pub(crate) incarnation: u64,
}

/// Tells lists of nodes apart. 0: an empty list.
fn checksum(nodes: &[NodeId]) -> u32 {
    let numbers: Vec<u8> = nodes.iter().flat_map(|node| node.0.to_be_bytes()).collect();
    let [a, b, c, d, ..] = sha256(&[&numbers]);
    if nodes.is_empty() { 0 } else { u32::from_be_bytes([a, b, c, d]).max(1) }
}

/// Represents this node in handshakes while it belongs to no cluster.
struct Joiner {
    hello: PeerHello,
    found: Option<Found>,
    /// The other initial nodes, and when each last asked for a cluster. Empty if this node may not
    /// create one.
    initial: BTreeMap<NodeId, Option<Instant>>,
    /// Nodes that would create a cluster with others. While there is one, no node creates any.
    disagreeing: BTreeMap<NodeId, Instant>,
}

impl Joiner {
    /// The initial nodes that have not asked for a cluster lately.
    ///
    /// What they asked during a disagreement does not count: they may have joined the cluster of
    /// the disagreeing node since.
    fn missing(&mut self, now: Instant) -> Vec<u16> {
        if !self.disagreeing.is_empty() {
            self.initial.values_mut().for_each(|at| *at = None);
        }
        self.disagreeing.retain(|_, at| now.since(*at) <= PRESENT_TIME);
        let is_missing = |at: &Option<Instant>| at.is_none_or(|at| now.since(at) > PRESENT_TIME);
        self.initial.iter().filter(|(_, at)| is_missing(at)).map(|(node, _)| node.0).collect()
    }
}

impl Owner for Joiner {
    fn hello(&self) -> PeerHello {
        self.hello.clone()
    }

    fn admits(&self, _: Now, _: &PeerHello) -> Result<(), (Code, String)> {
        Ok(())
    }

    fn peer_rejected(&mut self, _: Now, _: Option<Source>, _: Option<NodeId>, _: Code) {}

    fn on_peer_event(&mut self, now: Now, event: PeerEvent) {
        if let PeerEvent::Searching { node, planned } = event {
            // A node without a list joins whatever the others create.
            if planned != self.hello.planned && planned != 0 {
                self.disagreeing.insert(node, now.monotonic);
            } else if let Some(searched_at) = self.initial.get_mut(&node) {
                *searched_at = Some(now.monotonic);
            }
        } else if let PeerEvent::Up(member) = event
            && let Some(cluster) = member.cluster
            && member.shard_count > 0
        {
            tracing::info!(
                event = "cluster_found",
                %cluster, seed = member.node.0, shards = member.shard_count,
                "found the cluster"
            );
            let (shard_count, incarnation) = (member.shard_count, self.hello.incarnation);
            self.found = Some(Found { cluster, shard_count, incarnation });
        }
    }
}

/// What this node says about itself while it belongs to no cluster.
fn hello(config: &NodeConfig) -> PeerHello {
    let addresses = config.addresses();
    PeerHello {
        cluster: None,
        shard_count: 0,
        node: config.node,
        incarnation: new_incarnation(),
        boot: 0,
        roles: config.roles,
        client: addresses.client,
        peer: addresses.peer,
        admin: addresses.admin,
        gossip: addresses.gossip,
        version: VERSION.to_owned(),
        key: PeerHello::NO_KEY,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        format: 0,
        planned: checksum(&config.initial_nodes),
        generations: Vec::new(),
        zone: config.zone.clone(),
        join: None,
    }
}

/// Asks the seeds until one answers. `None`: the process was asked to stop.
///
/// * `is_empty`: whether the disk is empty, so that it may begin a new cluster. Otherwise its log
///   is corrupt.
pub(crate) fn find(
    config: &NodeConfig,
    secret: DualKey,
    certificates: &mut Certificates,
    clock: Clock,
    watch: &mut Watch,
    shared: &Shared,
    is_empty: bool,
) -> Result<Option<Search>, StartError> {
    let reason = if is_empty { "empty data directory" } else { "corrupt log" };
    let creates = is_empty && config.is_founder();
    let others = config.initial_nodes.iter().filter(|node| creates && **node != config.node);
    let mut joiner = Joiner {
        hello: hello(config),
        found: None,
        initial: others.map(|node| (*node, None)).collect(),
        disagreeing: BTreeMap::new(),
    };
    // The others ask this node until it has created the cluster.
    let listen = creates.then_some(config.ports.peer);
    let (security, now) = (certificates.security(), clock.now());
    let mut peers =
        Peers::start(watch.handles()?, listen, &config.seeds, secret, security, &joiner, now)?;
    peers.set_token(config.token.clone());
    let seeds = peers.describe_seeds();
    tracing::info!(
        event = "joining",
        node = config.node.0,
        seeds,
        "{reason}: joining through the seeds"
    );
    let mut events = Events::with_capacity(64);
    let mut next_report = Instant(0);
    loop {
        let now = clock.now();
        let mut budget = BURST_BYTES_MAX;
        for event in events.iter().filter(|event| event.token().0 >= FIRST_TOKEN) {
            peers.serve(now, event, &mut budget, &mut joiner);
        }
        if let Some(security) = certificates.poll(now.monotonic, watch.shutdown.take_reload()) {
            peers.set_security(security);
        }
        peers.poll(now, &mut budget, &mut joiner);
        if watch.shutdown.is_requested() {
            tracing::info!(event = "stopped_while_joining", "stopped before a seed answered");
            return Ok(None);
        }
        if let Some(error) = peers.take_fatal() {
            return Err(error);
        }
        if let Some(found) = joiner.found {
            return Ok(Some(Search::Found(found)));
        }
        let missing = joiner.missing(now.monotonic);
        if creates && missing.is_empty() {
            return Ok(Some(Search::AllEmpty));
        }
        if now.monotonic >= next_report {
            next_report = now.monotonic + REPORT_PAUSE;
            let seeds = peers.describe_seeds();
            let reason = if let Some(node) = joiner.disagreeing.keys().next() {
                format!(
                    "node {} has another cluster.initial_nodes than this one: make them the same",
                    node.0
                )
            } else if creates {
                format!(
                    "creating a cluster: waiting for nodes {missing:?} with empty disks ({seeds})"
                )
            } else {
                format!("joining: {reason}, and no seed has responded yet ({seeds})")
            };
            let report = Report { ready: false, reason, problems: Vec::new(), metrics: Vec::new() };
            shared.publish(report);
        }
        let wake = peers.next_at(now).map_or(next_report, |at| at.min(next_report));
        watch.wait(&mut events, wake.since(now.monotonic))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_last_seen_during_a_disagreement_is_missing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text =
            "[node]\nid = 1\ndata = \"d\"\nkeyring = \"k\"\n[listen]\ninsecure_plaintext = true\n";
        std::fs::write(&file, text).unwrap();
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        let mut joiner = Joiner {
            hello: hello(&NodeConfig::load(file.path()).unwrap()),
            found: None,
            initial: [(NodeId(3), Some(at(2)))].into(),
            disagreeing: [(NodeId(2), at(0))].into(),
        };
        assert_eq!(joiner.missing(at(6)), [3]);
        joiner.initial.insert(NodeId(3), Some(at(7)));
        assert!(joiner.missing(at(7)).is_empty());
    }
}
