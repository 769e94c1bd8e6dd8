//! Gossip: ten times a second each node sends others a digest of what it knows, and the documents
//! that they lack.
//!
//! A datagram carries the digest, which holds heartbeats and document versions of all nodes. It
//! also carries signed reports and accusations that the receiver lacks, and requests for documents.
//! Information therefore reaches every connected node over any path. A lost document is sent again,
//! because the next digest of the receiver shows that it is missing. Urgent documents go to all
//! nodes at once.
//!
//! Trust: a key that only the two ends have proves a datagram. The node it describes signs a
//! report, the accuser signs an accusation, and either document proves the signer's boot.
//! Heartbeats of third nodes are unsigned (`failure_detector.rs` limits their effect). A datagram
//! counts only if it names this node's current process, so a recorded one has no effect. A sender
//! that knows no process or an earlier one gets a reply with the current one, and repeats its
//! datagram.
//!
//! `incoming` handles datagrams, `outgoing` composes them, and this file decides when to send to
//! which node. Not here: sockets, addresses, and the use of reports.

mod incoming;
mod outgoing;
mod peer;

#[cfg(test)]
mod lying_node;
#[cfg(test)]
mod scenario_tests;
#[cfg(test)]
mod simulated_network;
#[cfg(test)]
mod statistics_tests;

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use swarmmq_protocol::{
    codec::cut_at,
    id::{ClusterId, NodeId},
    key_pair::{PrivateKey, PublicKey},
    limits::NODES_MAX,
    mac::{DualKey, MacKey},
    split_mix,
    time::Instant,
};

use self::peer::{GossipPeer, Versions};
use super::{
    failure_detector::{FailureDetector, REFUTING, Verdict},
    signed_reports::{
        Accusations, RELEASE_BYTES_MAX, Report, ReportContent, SignedAccusations, SignedReport,
    },
};
use crate::{
    datagram::{self, DatagramError, ProcessId},
    tick,
};

/// Average time between two rounds.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Time between rounds while something must spread despite losses: after a start, a stall or an
/// accusation.
const FAST_ROUND_INTERVAL: Duration = Duration::from_millis(25);
/// Number of such rounds after a start or a stall.
const FAST_ROUNDS: u8 = 3;
/// How long after a stall missing datagrams are attributed to the stall: the socket may have
/// dropped them.
const CATCHING_UP: Duration = Duration::from_millis(500);
/// A node that is this late for a round was stalled.
const STALL: Duration = Duration::from_millis(200);
/// With up to this many other nodes, every round goes to all of them.
const SEND_TO_ALL_UP_TO: usize = 8;
/// Number of receivers per round in larger clusters, besides one node that is not heard.
const FAN_OUT: usize = 3;
/// Most receivers of an urgent document per round in large clusters, until they have it.
const URGENT_RECEIVERS_MAX: usize = 16;
/// Least time between two new versions of a report that is not urgent, with up to 16 nodes. With
/// more, it grows in proportion: reports are longer then, and every node receives more of them.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A document that arrived within this time is sent to nodes that may lack it, without waiting for
/// a digest that shows it.
const NEW_DOCUMENT_AGE_MAX: Duration = Duration::from_millis(1000);
/// Least time between two replies to one node.
const REPLY_INTERVAL: Duration = Duration::from_millis(20);
/// Least time between two bursts caused by others: heartbeats that rose again, accusations against
/// this node.
const BURST_INTERVAL: Duration = Duration::from_millis(20);

/// Identity of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Me {
    /// Node id.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// Boot number of its process, from 1.
    pub boot: u64,
}

/// A node that this one may talk to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownPeer {
    /// Expected incarnation of its disk; others are refused.
    pub incarnation: u64,
    /// Public keys of the node.
    pub key: PublicKey,
}

/// Counters for metrics, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes of the datagrams sent.
    pub sent_bytes: u64,
    /// Datagrams accepted.
    pub received: u64,
    /// Bytes of the datagrams accepted.
    pub received_bytes: u64,
    /// Datagrams refused, by [`DatagramError::index`].
    pub refused: [u64; DatagramError::REASONS.len()],
    /// Signatures made.
    pub signed: u64,
    /// Signatures checked, valid and invalid ones.
    pub verified: u64,
    /// Reports and accusations that were malformed or not signed by the node they name.
    pub bad_documents: u64,
    /// Times that this node ran much later than due.
    pub stalls: u64,
}

/// Latest documents of one node, and when each arrived.
#[derive(Debug, Default)]
struct Documents {
    report: Option<(SignedReport, Instant)>,
    accusations: Option<(SignedAccusations, Instant)>,
}

impl Documents {
    fn versions(&self, process: ProcessId) -> Versions {
        let report = self.report.as_ref().map(|(report, _)| report.content());
        let accusations = self.accusations.as_ref().map(|(accusations, _)| accusations.content());
        Versions {
            boot: process.boot,
            report: report
                .filter(|report| report.process() == process)
                .map_or(0, |report| report.version),
            accusations: accusations
                .filter(|accusations| accusations.process == process)
                .map_or(0, |accusations| accusations.version),
        }
    }
}

/// Gossip state of one node. It does no I/O: time comes in as an argument, random choices follow
/// from the seed, datagrams go out as values.
pub struct Gossip {
    me: NodeId,
    process: ProcessId,
    secret: PrivateKey,
    cluster: ClusterId,
    cluster_secret: DualKey,
    tag: u32,
    random_state: u64,
    now: Instant,
    heartbeat: u64,
    own_documents: Documents,
    accusations_version: u64,
    /// Content of this node's next report, if it differs from the published one.
    next_report: Option<ReportContent>,
    /// Versions of this node's documents that all nodes must get, round after round.
    urgent_versions: Versions,
    peers: BTreeMap<NodeId, GossipPeer>,
    /// Counters of datagrams sent to nodes that are no longer known. If they restarted from 1, the
    /// receivers would take the datagrams for recordings.
    former_counters: BTreeMap<NodeId, u64>,
    documents: BTreeMap<NodeId, Documents>,
    detector: FailureDetector,
    next_round: Instant,
    catches_up_until: Instant,
    /// Number of rounds that still follow each other quickly.
    fast_rounds: u8,
    /// The next datagrams go to all nodes at once.
    sends_to_all: bool,
    burst_at: Option<Instant>,
    /// Nodes that get a reply at once.
    replies: Vec<NodeId>,
    /// Something happened that can change a verdict.
    needs_check: bool,
    has_changed: bool,
    fan_out: Option<usize>,
    /// Last node in the part of the digest that rotates.
    digest_cursor: NodeId,
    counters: Counters,
    buffer: BytesMut,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { me, process, heartbeat, detector, .. } = self;
        f.debug_struct("Gossip")
            .field("me", me)
            .field("process", process)
            .field("heartbeat", heartbeat)
            .field("detector", detector)
            .finish_non_exhaustive()
    }
}

impl Gossip {
    /// Creates the gossip state of a node that knows no other.
    ///
    /// * `cluster_secret`: secret that all nodes of the cluster share; part of the key of every
    ///   pair.
    /// * `seed` decides which nodes get a datagram in which round, and nothing else.
    pub fn new(
        me: Me,
        secret: PrivateKey,
        cluster: ClusterId,
        cluster_secret: DualKey,
        seed: u64,
        now: Instant,
    ) -> Self {
        assert!(me.boot > 0, "boots count from 1");
        Self {
            me: me.node,
            process: ProcessId { incarnation: me.incarnation, boot: me.boot },
            secret,
            cluster,
            cluster_secret,
            tag: datagram::cluster_tag(cluster),
            random_state: split_mix::finalize(
                seed ^ u64::from(me.node.0).rotate_left(32) ^ me.boot,
            ),
            now,
            heartbeat: 1,
            own_documents: Documents::default(),
            accusations_version: 0,
            next_report: None,
            urgent_versions: Versions::default(),
            peers: BTreeMap::new(),
            former_counters: BTreeMap::new(),
            documents: BTreeMap::new(),
            detector: FailureDetector::new(now),
            next_round: now,
            catches_up_until: now,
            fast_rounds: FAST_ROUNDS,
            sends_to_all: false,
            burst_at: None,
            replies: Vec::new(),
            needs_check: false,
            has_changed: false,
            fan_out: None,
            digest_cursor: NodeId(0),
            counters: Counters::default(),
            buffer: BytesMut::with_capacity(datagram::DATAGRAM_BODY_BYTES_MAX),
        }
    }

    /// Sets the nodes that this one may talk to: members and linked peers. All others are
    /// forgotten, and their datagrams are dropped. A node with another disk or other keys counts as
    /// a new one.
    ///
    /// * Cost: 50 us for each new node. This node itself may be in the list and is skipped.
    pub fn set_known_peers(&mut self, now: Instant, known_peers: &BTreeMap<NodeId, KnownPeer>) {
        self.now = now;
        let is_known = |node: &NodeId, peer: &GossipPeer| {
            let known = known_peers.get(node);
            known
                .is_some_and(|known| known.incarnation == peer.incarnation && known.key == peer.key)
        };
        let unknown = self.peers.iter().filter(|(node, peer)| !is_known(node, peer));
        let unknown: Vec<NodeId> = unknown.map(|(node, _)| *node).collect();
        unknown.into_iter().for_each(|node| self.forget(node));
        for (node, known) in known_peers {
            if *node != self.me && *node != NodeId(0) && !self.peers.contains_key(node) {
                self.add_peer(now, *node, known);
            }
        }
    }

    fn forget(&mut self, node: NodeId) {
        self.former_counters.extend(self.peers.remove(&node).map(|peer| (node, peer.counter)));
        self.documents.remove(&node);
        self.detector.remove(node);
        self.peers.values_mut().for_each(|peer| peer.forget(node));
        self.has_changed = true;
    }

    fn add_peer(&mut self, now: Instant, node: NodeId, known: &KnownPeer) {
        // If no shared secret follows from this key, nothing can be sent to that node, so it stays
        // unknown.
        let Some(pair) = self.pair_key(node, &known.key) else { return };
        let mut peer = GossipPeer::new(known.incarnation, known.key, pair);
        peer.counter = self.former_counters.remove(&node).unwrap_or(0);
        self.peers.insert(node, peer);
        self.documents.insert(node, Documents::default());
        self.detector.add(now, node, known.incarnation);
        self.has_changed = true;
        self.fast_rounds = self.fast_rounds.max(1);
    }

    /// Replaces the cluster secret, from which the key of each pair follows. Cost: 50 us for each
    /// other node.
    pub fn set_secret(&mut self, secret: DualKey) {
        self.cluster_secret = secret;
        let pairs: Vec<(NodeId, Option<DualKey>)> = self
            .peers
            .iter()
            .map(|(node, peer)| (*node, self.pair_key(*node, &peer.key)))
            .collect();
        for (node, pair) in pairs {
            let peer = self.peers.get_mut(&node).expect("listed just now");
            peer.pair = pair.expect("its key agreed before, whatever the secret");
        }
    }

    fn pair_key(&self, node: NodeId, key: &PublicKey) -> Option<DualKey> {
        let of = |secret: &MacKey| self.secret.pair_key(key, self.cluster, secret, self.me, node);
        let also = self.cluster_secret.also.as_ref().and_then(of);
        Some(DualKey { current: of(&self.cluster_secret.current)?, also })
    }

    /// Sets the content of this node's report; unchanged content has no effect. Changes that are
    /// not urgent are collected into at most two versions a second. An urgent change (a lost link,
    /// draining) goes to all nodes at once, and again in every round until their digests show it.
    pub fn set_report(&mut self, now: Instant, mut content: ReportContent, is_urgent: bool) {
        self.now = now;
        content.links.truncate(NODES_MAX);
        content.release.truncate(cut_at(&content.release, RELEASE_BYTES_MAX).len());
        let published = self.own_documents.report.as_ref();
        let has_changed = published.is_none_or(|(report, _)| !report.content().has(&content));
        self.next_report = has_changed.then_some(content);
        if is_urgent && has_changed {
            self.publish(now);
            self.urgent_versions.report = self.own_documents.versions(self.process).report;
            self.sends_to_all = true;
        } else {
            self.publish_if_due(now);
        }
    }

    fn publish_if_due(&mut self, now: Instant) {
        let factor = (self.peers.len() / SEND_TO_ALL_UP_TO).max(1) as u32;
        let published = self.own_documents.report.as_ref();
        if published.is_none_or(|(_, at)| now.since(*at) >= REPORT_INTERVAL * factor) {
            self.publish(now);
        }
    }

    fn publish(&mut self, now: Instant) {
        let Some(content) = self.next_report.take() else { return };
        let version = self.own_documents.versions(self.process).report + 1;
        let report = Report::new(self.me, self.process, version, content);
        self.own_documents.report = Some((SignedReport::new(report, &self.secret), now));
        self.counters.signed += 1;
        self.has_changed = true;
    }

    /// Takes the limits for suspect and dead from the settings.
    pub fn tune(&mut self, settings: &swarmmq_admin::settings::ClusterSettings) {
        self.detector.tune(settings);
    }

    /// Records this node's own evidence that the process of `node` ended: its host refuses
    /// connections. Two such observers make the node dead at once. So does one, together with
    /// another that does not hear it.
    pub fn process_ended(&mut self, now: Instant, node: NodeId) {
        self.now = now;
        self.detector.process_ended(node);
        self.needs_check = true;
    }

    /// Collects the datagrams that are due, each for one node. Call it when [`Gossip::next_wake`]
    /// is reached and after each input.
    pub fn poll(&mut self, now: Instant, out: &mut Vec<(NodeId, Bytes)>) {
        for (to, is_reply) in self.tick(now) {
            out.extend(self.seal_datagram(now, to, is_reply).map(|bytes| (to, bytes)));
        }
    }

    fn seal_datagram(&mut self, now: Instant, to: NodeId, is_reply: bool) -> Option<Bytes> {
        let (header, body) = self.compose(now, to, is_reply)?;
        self.buffer.clear();
        body.encode(&mut self.buffer);
        let bytes = datagram::seal(self.tag, &header, &self.buffer, &self.peers[&to].pair.current);
        self.counters.sent += 1;
        self.counters.sent_bytes += bytes.len() as u64;
        Some(bytes)
    }

    /// Takes note of the time. A node that runs late was stalled, and what it missed says nothing
    /// about others.
    fn detect_stall(&mut self, now: Instant) {
        self.now = now;
        if now.since(self.next_round) >= STALL {
            self.counters.stalls += 1;
            self.catches_up_until = now + CATCHING_UP;
            self.detector.stalled(now);
            self.heartbeat += REFUTING;
            self.fast_rounds = FAST_ROUNDS;
            self.next_round = now;
            self.needs_check = true;
        }
    }

    /// Does what is due at this time. Returns the nodes to send to, and whether each datagram is a
    /// reply.
    fn tick(&mut self, now: Instant) -> Vec<(NodeId, bool)> {
        self.detect_stall(now);
        let is_round = now >= self.next_round;
        if is_round {
            self.begin_round(now);
        }
        if is_round || self.needs_check || now >= self.detector.deadline() {
            self.needs_check = false;
            self.has_changed |= self.detector.update_verdicts(now);
            self.publish_accusations(now);
        }
        let is_fast = self.fast_rounds > 0;
        self.fast_rounds = self.fast_rounds.saturating_sub(is_round.into());
        let is_for_all = is_round && (is_fast || !self.fans_out());
        let due = if std::mem::take(&mut self.sends_to_all) || is_for_all {
            self.peers.keys().copied().collect()
        } else if is_round {
            self.pick_receivers()
        } else {
            Vec::new()
        };
        let replies = std::mem::take(&mut self.replies);
        let due: Vec<(NodeId, bool)> = due
            .into_iter()
            .filter(|node| !replies.contains(node))
            .map(|node| (node, false))
            .collect();
        due.into_iter().chain(replies.into_iter().map(|node| (node, true))).collect()
    }

    fn begin_round(&mut self, now: Instant) {
        self.heartbeat += 1;
        self.peers.values_mut().for_each(|peer| peer.update_loss(now));
        // On a tick of the node, so that a round does not wake it separately. Ticks differ between
        // nodes, so rounds do not synchronise.
        self.next_round = if self.fast_rounds > 0 {
            now + FAST_ROUND_INTERVAL
        } else {
            tick::after(self.me, now + ROUND_INTERVAL / 2)
        };
        self.publish_if_due(now);
    }

    /// Signs this node's accusations if they changed.
    fn publish_accusations(&mut self, now: Instant) {
        let accused = self.detector.accusations();
        let published = self.own_documents.accusations.as_ref();
        if accused == published.map_or(&[][..], |(published, _)| &published.content().accused) {
            return;
        }
        self.accusations_version += 1;
        let accusations = Accusations {
            node: self.me,
            process: self.process,
            version: self.accusations_version,
            accused,
        };
        self.own_documents.accusations =
            Some((SignedAccusations::new(accusations, &self.secret), now));
        self.counters.signed += 1;
        self.urgent_versions.accusations = self.accusations_version;
        self.sends_to_all = true;
    }

    /// Whether a round goes only to some of the other nodes.
    fn fans_out(&self) -> bool {
        self.fan_out.is_some() || self.peers.len() > SEND_TO_ALL_UP_TO
    }

    /// Picks the receivers of a round: some at random, one node that is not heard, and those that
    /// lack an urgent document.
    fn pick_receivers(&mut self) -> Vec<NodeId> {
        let mut receivers = Vec::new();
        let mut rest: Vec<NodeId> = self.peers.keys().copied().collect();
        for _ in 0..self.fan_out.unwrap_or(FAN_OUT).min(rest.len()) {
            let index = self.random_below(rest.len());
            receivers.push(rest.swap_remove(index));
        }
        let unheard: Vec<NodeId> = rest
            .iter()
            .copied()
            .filter(|node| self.detector.verdict(*node) != Verdict::Alive)
            .collect();
        if !unheard.is_empty() {
            receivers.push(unheard[self.random_below(unheard.len())]);
        }
        let is_lacking = |node: &NodeId| {
            let has = self.peers[node].versions(self.me).unwrap_or_default();
            let urgent = self.urgent_versions;
            has.report < urgent.report || has.accusations < urgent.accusations
        };
        let lacking = rest.into_iter().filter(|node| is_lacking(node) && !receivers.contains(node));
        let lacking: Vec<NodeId> = lacking.take(URGENT_RECEIVERS_MAX).collect();
        receivers.extend(lacking);
        receivers
    }

    /// Spreads urgent information: to all nodes at once, twice. In a large cluster the next round
    /// starts at once instead, and its receivers spread it.
    fn burst(&mut self, now: Instant) {
        if self.burst_at.is_some_and(|at| now.since(at) < BURST_INTERVAL) {
            return;
        }
        self.burst_at = Some(now);
        if self.fans_out() {
            self.next_round = self.next_round.min(now);
        } else {
            self.sends_to_all = true;
            self.fast_rounds = self.fast_rounds.max(1);
        }
    }

    fn reply(&mut self, now: Instant, to: NodeId) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if peer.replied_at.is_none_or(|at| now.since(at) >= REPLY_INTERVAL) {
            peer.replied_at = Some(now);
            self.replies.push(to);
        }
    }

    /// When [`Gossip::poll`] is due again. If something is due already, that is the time of the
    /// last input.
    pub fn next_wake(&self) -> Instant {
        if self.sends_to_all || self.needs_check || !self.replies.is_empty() {
            return self.now;
        }
        self.next_round.min(self.detector.deadline())
    }

    /// Latest proven report of `node`, or this node's own.
    pub fn report(&self, node: NodeId) -> Option<&Report> {
        let documents =
            if node == self.me { &self.own_documents } else { self.documents.get(&node)? };
        documents.report.as_ref().map(|(report, _)| report.content())
    }

    /// All reports, this node's own first.
    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        let all = std::iter::once(&self.own_documents).chain(self.documents.values());
        all.filter_map(|documents| documents.report.as_ref().map(|(report, _)| report.content()))
    }

    /// When the heartbeat of `node` last rose here, directly or through other nodes. For this node
    /// itself: now.
    pub fn heard_at(&self, node: NodeId) -> Option<Instant> {
        if node == self.me { Some(self.now) } else { self.detector.heard_at(node) }
    }

    /// Whether `node` seems alive. This node itself always does; an unknown node is suspect.
    pub fn verdict(&self, node: NodeId) -> Verdict {
        if node == self.me { Verdict::Alive } else { self.detector.verdict(node) }
    }

    /// Whether a report, a verdict or the set of known nodes changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Loss of datagrams from `from`, in 1,000, without noise. 1,000 after twenty seconds without
    /// any, 0 if it is not known.
    pub fn loss_permille(&self, from: NodeId) -> u16 {
        self.peers.get(&from).map_or(0, GossipPeer::loss_permille)
    }

    /// Loss of datagrams to `to`, in 1,000, as that node reports it.
    pub fn loss_towards_permille(&self, to: NodeId) -> u16 {
        self.peers.get(&to).map_or(0, |peer| peer.their_loss_permille)
    }

    /// Smoothed round trip of datagrams, without the time until the other end replies. `None`: not
    /// measured yet.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.peers.get(&node)?.round_trip
    }

    /// Whether this node distrusts itself: it was stalled recently, or hears few others.
    pub fn distrusts_itself(&self) -> bool {
        self.detector.factor() > 1
    }

    /// Counters since the start.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Heartbeat counter of this node.
    pub fn heartbeat(&self) -> u64 {
        self.heartbeat
    }

    /// Limits the number of receivers per round, as in a large cluster. Used to measure how
    /// information spreads.
    pub fn limit_fan_out(&mut self, peers: usize) {
        self.fan_out = Some(peers);
    }

    /// A random number below `count`; 0 if `count` is 0.
    fn random_below(&mut self, count: usize) -> usize {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        ((u128::from(split_mix::finalize(self.random_state)) * count as u128) >> 64) as usize
    }
}
