//! The sealed bytes that each principal stores in the whole cluster, for its quota (promise P10).
//!
//! Each leader counts its own shards, and reports them once a second. It may add only its part of
//! what is left of a quota before the other leaders confirm that they know. So all together stay
//! within the quota, also while they cannot reach each other.
//!
//! Source: "The escrow transactional method", O'Neil, 1986.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::Instant,
};
use swarmmq_queues::{owner::Owner, usage::Usages};

use super::{Context, capacity::REPORT_PAUSE};
use crate::{
    messages::peer::{PeerMessage, StoredCounts, StoredReport, StoredStep},
    replica::{Shard, set::ShardIndex},
    wire::packet::Class,
};

/// Shortest time between two rounds, so that no principal keeps the nodes counting.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// What the publishes in flight will take, in each shard led here.
pub(crate) type Promised = BTreeMap<ShardIndex, Usages>;

/// What this node knows of all shards, and what the others know of those led here.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// As the latest leader of each shard has counted them. They stay while a shard has no leader.
    latest: StoredCounts,
    received: BTreeMap<NodeId, StoredCounts>,
    /// What all nodes were sent. `None`: some were sent other counts.
    sent: Option<StoredCounts>,
    /// For the shards led here: the least that another leader can believe.
    confirmed: StoredCounts,
    round: Option<Round>,
    next_round_at: Instant,
}

/// A request to all leaders to confirm the counts of this node, and to send their own.
#[derive(Debug)]
struct Round {
    began: Instant,
    /// The least that was sent since.
    counts: StoredCounts,
    confirmed_by: BTreeSet<NodeId>,
}

fn count_of(counts: &StoredCounts, shard: ShardId, owner: Owner) -> Option<u64> {
    counts.get(&shard).map(|all| all.get(&owner).copied().unwrap_or(0))
}

/// Lowers `counts` to what is `sent`, and drops the shards that are no longer led here.
fn lower(counts: &mut StoredCounts, sent: &StoredCounts) {
    counts.retain(|shard, _| sent.contains_key(shard));
    for (shard, all) in counts {
        all.retain(|owner, bytes| {
            *bytes = count_of(sent, *shard, *owner).unwrap_or(0).min(*bytes);
            *bytes > 0
        });
    }
}

impl Stored {
    pub(crate) fn node_lost(&mut self, node: NodeId) {
        self.received.remove(&node);
    }
}

impl Context {
    /// Sealed bytes of a principal's messages in the whole cluster. Each shard counts once, also
    /// between two leaders. Cost: O(shards).
    pub(crate) fn stored_bytes(&self, owner: Owner) -> u64 {
        let of_shard = |shard: &Shard| {
            let reported = count_of(&self.stored.latest, shard.id(), owner);
            let own = || shard.data().usage(Some(owner)).stored_bytes;
            reported.filter(|_| !shard.is_serving()).unwrap_or_else(own)
        };
        self.shards.iter().map(of_shard).fold(0, u64::saturating_add)
    }

    /// Those of its bytes in the shards led here, stored or in flight, of which another leader may
    /// not know. Cost: O(shards).
    pub(crate) fn unconfirmed_bytes(&self, owner: Owner, promised: &Promised) -> u64 {
        let Stored { confirmed, latest, .. } = &self.stored;
        let of_shard = |index: ShardIndex| {
            let count_in = |counts| count_of(counts, self.shards[index].id(), owner);
            let known = count_in(confirmed).or_else(|| count_in(latest)).unwrap_or(0);
            own_bytes(self, promised, index, owner).saturating_sub(known)
        };
        led(self).map(of_shard).sum()
    }
}

fn led(cx: &Context) -> impl Iterator<Item = ShardIndex> {
    cx.shards.data().filter(|index| cx.shards[*index].is_serving())
}

fn own_bytes(cx: &Context, promised: &Promised, index: ShardIndex, owner: Owner) -> u64 {
    let in_flight = promised.get(&index).map_or(0, |it| it.of(Some(owner)).stored_bytes);
    cx.shards[index].data().usage(Some(owner)).stored_bytes + in_flight
}

/// Counts the shards led here for a report. Cost: O(shards × principals).
fn count(cx: &mut Context, promised: &Promised) -> StoredCounts {
    let of_shard = |index: ShardIndex| {
        let owners = cx.shards.catalog().access.names().keys();
        let all = owners.map(|owner| (*owner, own_bytes(cx, promised, index, *owner)));
        (cx.shards[index].id(), all.filter(|(_, bytes)| *bytes > 0).collect())
    };
    let counts: StoredCounts = led(cx).map(of_shard).collect();
    let Stored { latest, sent, confirmed, round, .. } = &mut cx.stored;
    for (shard, all) in &counts {
        let before = latest.insert(*shard, all.clone());
        confirmed.entry(*shard).or_insert(before.unwrap_or_default());
    }
    lower(confirmed, &counts);
    round.iter_mut().for_each(|round| lower(&mut round.counts, &counts));
    sent.take_if(|sent| *sent != counts);
    counts
}

fn send(cx: &mut Context, to: NodeId, counts: StoredCounts, step: StoredStep) {
    cx.actions.send(to, Class::Heartbeat, PeerMessage::Stored(StoredReport { counts, step }));
}

fn send_to_all(cx: &mut Context, counts: StoredCounts, step: StoredStep) {
    cx.reach.nodes().into_iter().for_each(|node| send(cx, node, counts.clone(), step));
    cx.stored.sent = Some(counts);
}

/// Counts anew, and sends the counts to the others if they have changed.
pub(crate) fn announce(cx: &mut Context, promised: &Promised) {
    // A late report of a former leader may have replaced this one, which is not sent again.
    for index in cx.shards.data() {
        let (shard, Stored { latest, received, .. }) = (cx.shards[index].id(), &mut cx.stored);
        let report = cx.leaders.of(index).and_then(|(_, node)| received.get(&node)?.get(&shard));
        latest.extend(report.map(|counts| (shard, counts.clone())));
    }
    let counts = count(cx, promised);
    if cx.stored.sent.is_none() {
        send_to_all(cx, counts, StoredStep::Report);
    }
}

/// Sends the counts of this node at the start of a peer session.
pub(crate) fn session_begun(cx: &mut Context, node: NodeId, promised: &Promised) {
    let counts = count(cx, promised);
    if !counts.is_empty() {
        send(cx, node, counts, StoredStep::Report);
    }
}

/// Asks the other leaders to confirm the counts of this node, unless it has just done that.
pub(crate) fn begin_round(cx: &mut Context, promised: &Promised) {
    let now = cx.now.monotonic;
    let is_open = cx.stored.round.as_ref().is_some_and(|it| now < it.began + REPORT_PAUSE);
    if is_open || now < cx.stored.next_round_at {
        return;
    }
    let counts = count(cx, promised);
    send_to_all(cx, counts.clone(), StoredStep::Request(now));
    cx.stored.round = Some(Round { began: now, counts, confirmed_by: [cx.me()].into() });
    cx.stored.next_round_at = now + ROUND_PAUSE;
    conclude(cx);
}

/// Takes the counts of another node.
pub(crate) fn reported(cx: &mut Context, from: NodeId, report: StoredReport, promised: &Promised) {
    cx.stored.latest.extend(report.counts.clone());
    cx.stored.received.insert(from, report.counts);
    match report.step {
        StoredStep::Report => {}
        StoredStep::Request(began) => {
            let counts = count(cx, promised);
            send(cx, from, counts, StoredStep::Confirmation(began));
        }
        StoredStep::Confirmation(began) => {
            if let Some(round) = cx.stored.round.as_mut().filter(|it| it.began == began) {
                round.confirmed_by.insert(from);
                conclude(cx);
            }
        }
    }
}

/// Ends the round once all leaders have confirmed. A shard without a known leader can have one
/// behind a partition.
fn conclude(cx: &mut Context) {
    let is_complete = |round: &mut Round| {
        let mut leaders = cx.shards.data().map(|index| cx.leaders.of(index));
        leaders.all(|leader| leader.is_some_and(|(_, node)| round.confirmed_by.contains(&node)))
    };
    if let Some(round) = cx.stored.round.take_if(is_complete) {
        cx.stored.confirmed.extend(round.counts);
    }
}
