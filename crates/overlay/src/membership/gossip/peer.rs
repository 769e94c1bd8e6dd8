//! State of the gossip with one other node: documents it has, datagrams sent to it, losses and
//! round trip.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{id::NodeId, key_pair::PublicKey, mac::DualKey, time::Instant};

use crate::datagram::{Gossiped, ReplayWindow};

/// Time before a document is sent again: it must first have a chance to arrive and to appear in a
/// digest.
const REPEAT_AFTER: Duration = Duration::from_millis(60);
/// Time after which it is sent again although the other end has sent no digest since. That node may
/// be unable to reach this one.
const REPEAT_UNSHOWN_AFTER: Duration = Duration::from_secs(5);
/// Seconds over which losses are counted.
const LOSS_SECONDS: usize = 20;
/// Loss that counts as none, in 1,000; higher loss must stand out from it.
const LOSS_FLOOR_PERMILLE: u64 = 10;
/// How far losses must exceed the expected number, in half standard deviations. Of 200 datagrams
/// with 1 % loss that is 11 lost. By chance this happens once in 120,000 periods of twenty seconds.
const RISE_DEVIATIONS_TWICE: u64 = 10;
/// How far losses must be below the expected number, in half standard deviations. The threshold is
/// lower because a mistake costs less: real losses soon stand out again.
const FALL_DEVIATIONS_TWICE: u64 = 4;
/// Longest gap that counts as loss; with 30 % loss one in 15,000 is longer. A longer gap is an
/// outage, which is not loss.
const GAP_MAX: u64 = 8;
/// Most datagrams of one gap that count as lost. With 30 % loss one gap in forty is longer; after a
/// short outage nearly all are.
const GAP_LOST_MAX: u64 = 3;
/// Least number of datagrams that losses are divided by: one lost of three says little.
const EXPECTED_MIN: u32 = 100;
/// Number of datagrams whose sending time is remembered.
const SENT: usize = 16;

/// The two kinds of documents that a node signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DocumentKind {
    /// What a node reports about itself.
    Report,
    /// Nodes that it does not hear.
    Accusations,
}

/// One version of one document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DocumentId {
    /// Node that signed it.
    pub node: NodeId,
    /// Boot in which it did.
    pub boot: u64,
    /// Kind of the document.
    pub kind: DocumentKind,
    /// Version within the boot.
    pub version: u64,
}

/// Versions that a node has of the documents of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Versions {
    /// Boot that the versions belong to.
    pub boot: u64,
    /// Version of the report; 0: none.
    pub report: u64,
    /// Version of the accusations; 0: none.
    pub accusations: u64,
}

impl Versions {
    /// Version of one kind of document.
    pub fn of(self, kind: DocumentKind) -> u64 {
        match kind {
            DocumentKind::Report => self.report,
            DocumentKind::Accusations => self.accusations,
        }
    }
}

/// Which documents of one node the peer has, and which were sent to it.
#[derive(Clone, Copy, Debug, Default)]
struct Exchange {
    known: Option<Versions>,
    /// When its digest last showed the versions.
    shown_at: Instant,
    /// It requested the documents.
    is_requested: bool,
    report: Option<SentDocument>,
    accusations: Option<SentDocument>,
}

impl Exchange {
    fn sent(&mut self, kind: DocumentKind) -> &mut Option<SentDocument> {
        match kind {
            DocumentKind::Report => &mut self.report,
            DocumentKind::Accusations => &mut self.accusations,
        }
    }
}

/// The latest document of a kind that was sent, and when.
#[derive(Clone, Copy, Debug)]
struct SentDocument {
    boot: u64,
    version: u64,
    at: Instant,
}

/// One other node as a gossip partner.
pub(super) struct GossipPeer {
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// Public keys of the node.
    pub key: PublicKey,
    /// Key that only the two nodes have; it proves their datagrams.
    pub pair: DualKey,
    /// Counters of datagrams that arrived from its current process.
    pub window: ReplayWindow,
    /// When it last got a reply outside the regular rounds.
    pub replied_at: Option<Instant>,
    /// Loss of datagrams sent to it, in 1,000, as it reports it.
    pub their_loss_permille: u16,
    /// Smoothed round trip.
    pub round_trip: Option<Duration>,
    /// Number of datagrams that this process has sent to it.
    pub counter: u64,
    /// Counters of the latest datagrams sent to it, and when that was.
    sent: [(u64, Instant); SENT],
    arrived_at: Option<Instant>,
    arrivals: [Arrivals; LOSS_SECONDS],
    loss_permille: u16,
    exchanges: BTreeMap<NodeId, Exchange>,
}

/// Datagrams expected and arrived in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Arrivals {
    second: u64,
    expected: u32,
    arrived: u32,
}

fn second(now: Instant) -> u64 {
    now.0 / 1_000_000_000
}

impl GossipPeer {
    pub fn new(incarnation: u64, key: PublicKey, pair: DualKey) -> Self {
        Self {
            incarnation,
            key,
            pair,
            window: ReplayWindow::default(),
            replied_at: None,
            their_loss_permille: 0,
            round_trip: None,
            counter: 0,
            sent: [(0, Instant(0)); SENT],
            arrived_at: None,
            arrivals: [Arrivals::default(); LOSS_SECONDS],
            loss_permille: 0,
            exchanges: BTreeMap::new(),
        }
    }

    /// Resets what depends on its process, which has restarted: it has no documents and counts from
    /// 1.
    pub fn restarted(&mut self) {
        self.window = ReplayWindow::default();
        self.arrived_at = None;
        self.exchanges.clear();
    }

    /// Forgets the documents of `node`.
    pub fn forget(&mut self, node: NodeId) {
        self.exchanges.remove(&node);
    }

    /// Whether the datagram with this counter arrives for the first time. Counts missing ones
    /// before it as lost, unless this node was stalled and dropped them itself.
    pub fn accept(&mut self, now: Instant, counter: u64, was_stalled: bool) -> bool {
        let highest = self.window.highest();
        if !self.window.takes(counter) {
            return false;
        }
        let ahead = counter.saturating_sub(highest);
        let is_outage = highest == 0 || was_stalled || ahead > GAP_MAX;
        let expected = if is_outage { 1 } else { ahead.min(1 + GAP_LOST_MAX) };
        let second = second(now);
        let arrivals = &mut self.arrivals[(second % LOSS_SECONDS as u64) as usize];
        if arrivals.second != second {
            *arrivals = Arrivals { second, ..Arrivals::default() };
        }
        arrivals.expected += expected as u32;
        arrivals.arrived += 1;
        if ahead > 0 {
            self.arrived_at = Some(now);
        }
        true
    }

    /// Loss of datagrams from it, in 1,000; noise does not change the value.
    pub fn loss_permille(&self) -> u16 {
        self.loss_permille
    }

    /// Updates the loss if the last twenty seconds differ by more than chance. Random losses follow
    /// a Poisson distribution, whose variance is its mean.
    pub fn update_loss(&mut self, now: Instant) {
        let oldest = second(now).saturating_sub(LOSS_SECONDS as u64 - 1);
        let (mut expected, mut arrived) = (0, 0);
        for second in self.arrivals.iter().filter(|arrivals| arrivals.second >= oldest) {
            (expected, arrived) = (expected + second.expected, arrived + second.arrived);
        }
        if expected == 0 {
            self.loss_permille = if self.window.highest() == 0 { 0 } else { 1000 };
            return;
        }
        // The other member decides how many datagrams arrive: no number of them may overflow here.
        let lost = u64::from(expected.saturating_sub(arrived));
        let expected = u64::from(expected.max(EXPECTED_MIN));
        let before = u64::from(self.loss_permille);
        let assumed = expected * before.max(LOSS_FLOOR_PERMILLE) / 1000;
        let difference_squared = (2 * lost.abs_diff(assumed)).pow(2);
        let has_changed = if lost > assumed {
            difference_squared > RISE_DEVIATIONS_TWICE.pow(2) * (assumed + 1)
        } else {
            difference_squared > FALL_DEVIATIONS_TWICE.pow(2) * assumed || lost == 0
        };
        if has_changed {
            self.loss_permille = (lost * 1000 / expected) as u16;
        }
    }

    /// Highest counter that arrived, and how long ago in microseconds.
    pub fn echo(&self, now: Instant) -> (u64, u32) {
        let held = self.arrived_at.map_or(0, |at| now.since(at).as_micros());
        (self.window.highest(), u32::try_from(held).unwrap_or(u32::MAX))
    }

    /// Handles its echo and its loss report.
    pub fn handle_echo(&mut self, now: Instant, body: &Gossiped) {
        self.their_loss_permille = body.loss_permille;
        let (counter, at) = self.sent[(body.echo % SENT as u64) as usize];
        if counter == body.echo && counter > 0 {
            let sample = now.since(at).saturating_sub(Duration::from_micros(body.held_us.into()));
            self.round_trip =
                Some(self.round_trip.map_or(sample, |before| (before * 7 + sample) / 8));
        }
    }

    /// Counter for the next datagram to it.
    pub fn next_counter(&mut self, now: Instant) -> u64 {
        self.counter += 1;
        self.sent[(self.counter % SENT as u64) as usize] = (self.counter, now);
        self.counter
    }

    /// Records which documents of `node` it has, from its digest.
    pub fn record_versions(&mut self, now: Instant, node: NodeId, versions: Versions) {
        let exchange = self.exchanges.entry(node).or_default();
        (exchange.known, exchange.shown_at) = (Some(versions), now);
    }

    /// Records that it has a document, because it sent that document.
    pub fn record_received(&mut self, document: DocumentId) {
        let DocumentId { node, boot, kind, version } = document;
        let known = self.exchanges.entry(node).or_default().known.get_or_insert_default();
        if known.boot < boot {
            *known = Versions { boot, ..Versions::default() };
        }
        if known.boot == boot {
            let known = match kind {
                DocumentKind::Report => &mut known.report,
                DocumentKind::Accusations => &mut known.accusations,
            };
            *known = version.max(*known);
        }
    }

    /// Records that it requests the documents of `node`.
    pub fn record_request(&mut self, node: NodeId) {
        if let Some(exchange) = self.exchanges.get_mut(&node) {
            exchange.is_requested = true;
        }
    }

    /// Records that a document was sent to it.
    pub fn record_sent(&mut self, now: Instant, document: DocumentId) {
        let DocumentId { node, boot, kind, version } = document;
        let exchange = self.exchanges.entry(node).or_default();
        exchange.is_requested = false;
        *exchange.sent(kind) = Some(SentDocument { boot, version, at: now });
    }

    /// Versions of `node`'s documents that it is known to have.
    pub fn versions(&self, node: NodeId) -> Option<Versions> {
        self.exchanges.get(&node)?.known
    }

    /// Versions that it is known to have, for all nodes.
    pub fn known_versions(&self) -> impl Iterator<Item = (NodeId, Versions)> {
        self.exchanges.iter().filter_map(|(node, exchange)| Some((*node, exchange.known?)))
    }

    /// Whether to send it a document: its digest shows that it lacks it, or says nothing about it
    /// and the document is new.
    ///
    /// * `is_own`: this node's own documents are repeated until the peer's digest shows them,
    ///   whether or not it is heard.
    pub fn needs(&self, now: Instant, document: DocumentId, is_own: bool, is_new: bool) -> bool {
        let DocumentId { node, boot, kind, version } = document;
        let Some(mut exchange) = self.exchanges.get(&node).copied() else { return is_new };
        let is_same = |sent: &SentDocument| (sent.boot, sent.version) == (boot, version);
        if let Some(SentDocument { at, .. }) = exchange.sent(kind).filter(is_same) {
            let is_shown_since =
                is_own || exchange.shown_at > at || now.since(at) >= REPEAT_UNSHOWN_AFTER;
            if now.since(at) < REPEAT_AFTER || !is_shown_since {
                return false;
            }
        }
        match exchange.known {
            Some(known) => known.boot < boot || (known.boot == boot && known.of(kind) < version),
            None => is_new || exchange.is_requested,
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::mac::MacKey;

    use super::*;

    /// A member that skipped most counters and sent as fast as it could made others panic with an
    /// integer overflow.
    #[test]
    fn a_flood_with_gaps_counts_as_loss_and_does_not_panic() {
        let (key, pair) = (PublicKey::from_bytes(&[7; 64]), MacKey::new([7; 32]).into());
        let mut peer = GossipPeer::new(1, key, pair);
        let now = Instant(1_000_000_000);
        for number in 0..200_000 {
            assert!(peer.accept(now, 1 + 4 * number, false));
        }
        peer.update_loss(now);
        assert_eq!(peer.loss_permille(), 749);
        peer.update_loss(now);
        assert_eq!(peer.loss_permille(), 749);
    }
}
