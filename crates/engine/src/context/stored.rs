//! The sealed bytes that each principal stores in the whole cluster, for its quota (promise P10).
//!
//! Each leader counts its own shards, and reports them once a second. It may add only its part of
//! what is left of a quota before the other leaders confirm that they know. So all together stay
//! within the quota, also while they cannot reach each other.
//!
//! Source: "The escrow transactional method", O'Neil, 1986.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::{NodeId, ShardId, Term},
    time::Instant,
};
use swarmmq_queues::{owner::Owner, usage::Usages};
use swarmmq_replica::{
    shard::{Shard, set::ShardIndex},
    wire::packet::Class,
};

use super::{Context, capacity::REPORT_PAUSE};
use crate::messages::peer::{PeerMessage, StoredCount, StoredCounts, StoredReport, StoredStep};

/// Shortest time between two rounds, so that no principal keeps the nodes counting.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// What the publishes in flight will take, in each shard led here.
pub(crate) type Promised = BTreeMap<ShardIndex, Usages>;

/// What this node knows of all shards, and what the others know of those led here.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// As the latest leader of each shard has counted them. They stay while a shard has no leader.
    latest: StoredCounts,
    /// What all nodes were sent. `None`: some were sent other counts.
    sent: Option<StoredCounts>,
    /// For the shards led here: the least that another leader can believe.
    confirmed: StoredCounts,
    /// The unconfirmed bytes after the latest publish, and its time. They still use this node's
    /// part when another leads the shard.
    taken: BTreeMap<(Owner, ShardId), (u64, Instant)>,
    round: Option<Round>,
    next_round_at: Instant,
}

/// A request to all leaders to confirm the counts of this node, and to send their own.
#[derive(Debug)]
struct Round {
    began: Instant,
    /// The least that was sent since.
    counts: StoredCounts,
    /// For each shard, the highest term whose leader has confirmed.
    confirmed_by: BTreeMap<ShardId, Term>,
}

fn count_of(counts: &StoredCounts, shard: ShardId, owner: Owner) -> Option<u64> {
    counts.get(&shard).map(|it| it.bytes.get(&owner).copied().unwrap_or(0))
}

/// Lowers `counts` to what is `sent`, and drops the shards that are no longer led here.
fn lower(counts: &mut StoredCounts, sent: &StoredCounts) {
    counts.retain(|shard, _| sent.contains_key(shard));
    for (shard, count) in counts {
        count.bytes.retain(|owner, bytes| {
            *bytes = count_of(sent, *shard, *owner).unwrap_or(0).min(*bytes);
            *bytes > 0
        });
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

    /// Those of its bytes, stored or in flight, of which another leader may not know: in the shards
    /// led here, and what this node has added to others. Cost: O(shards).
    pub(crate) fn unconfirmed_bytes(&self, owner: Owner, promised: &Promised) -> u64 {
        let of_shard = |index: ShardIndex| match &self.shards[index] {
            shard if shard.is_serving() => unconfirmed_in(self, promised, index, owner),
            shard => self.stored.taken.get(&(owner, shard.id())).map_or(0, |(bytes, _)| *bytes),
        };
        self.shards.data().map(of_shard).sum()
    }

    /// Notes that this leader admits `bytes` beyond what is `promised`.
    pub(crate) fn take_of_quota(
        &mut self,
        (owner, index): (Owner, ShardIndex),
        promised: &Promised,
        bytes: u64,
    ) {
        let taken = (unconfirmed_in(self, promised, index, owner) + bytes, self.now.monotonic);
        self.stored.taken.insert((owner, self.shards[index].id()), taken);
    }
}

fn unconfirmed_in(cx: &Context, promised: &Promised, index: ShardIndex, owner: Owner) -> u64 {
    let count_in = |counts| count_of(counts, cx.shards[index].id(), owner);
    let known = count_in(&cx.stored.confirmed).or_else(|| count_in(&cx.stored.latest));
    own_bytes(cx, promised, index, owner).saturating_sub(known.unwrap_or(0))
}

fn led(cx: &Context) -> impl Iterator<Item = ShardIndex> {
    // A replica that has just learnt of a later term serves until its next flush.
    cx.shards.data().filter(|it| cx.shards[*it].is_serving() && cx.shards[*it].is_leader())
}

/// Keeps the newer counts. A node that was frozen believes for a moment that it still leads.
fn merge(latest: &mut StoredCounts, counts: &StoredCounts) {
    for (shard, count) in counts {
        if latest.get(shard).is_none_or(|it| it.version < count.version) {
            latest.insert(*shard, count.clone());
        }
    }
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
        let (shard, term) = (cx.shards[index].id(), cx.shards[index].term());
        let bytes = all.filter(|(_, bytes)| *bytes > 0).collect();
        let before = cx.stored.latest.get(&shard);
        let number = before.map_or(0, |it| it.version.1 + u64::from(it.bytes != bytes));
        (shard, StoredCount { version: (term, number), bytes })
    };
    let counts: StoredCounts = led(cx).map(of_shard).collect();
    let Stored { latest, sent, confirmed, round, .. } = &mut cx.stored;
    for (shard, count) in &counts {
        let nothing = || StoredCount { version: count.version, bytes: BTreeMap::new() };
        confirmed
            .entry(*shard)
            .or_insert_with(|| latest.get(shard).cloned().unwrap_or_else(nothing));
    }
    merge(latest, &counts);
    lower(confirmed, &counts);
    round.iter_mut().for_each(|round| lower(&mut round.counts, &counts));
    sent.take_if(|sent| *sent != counts);
    counts
}

fn send(cx: &mut Context, to: NodeId, counts: StoredCounts, step: StoredStep) {
    cx.actions.send(to, Class::Heartbeat, PeerMessage::Stored(StoredReport { counts, step }));
}

fn send_to_all(cx: &mut Context, counts: &StoredCounts, step: StoredStep) {
    cx.reach.nodes().into_iter().for_each(|node| send(cx, node, counts.clone(), step));
}

/// Counts anew, and sends the counts to the others if they have changed.
pub(crate) fn announce(cx: &mut Context, promised: &Promised) {
    let counts = count(cx, promised);
    if cx.stored.sent.is_none() {
        send_to_all(cx, &counts, StoredStep::Report);
        cx.stored.sent = Some(counts);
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
    // With what it has learnt from the others: a third leader must not take that for free space.
    send_to_all(cx, &cx.stored.latest.clone(), StoredStep::Request(now));
    cx.stored.sent = Some(counts.clone());
    let confirmed_by = counts.iter().map(|(shard, it)| (*shard, it.version.0)).collect();
    cx.stored.round = Some(Round { began: now, counts, confirmed_by });
    cx.stored.next_round_at = now + ROUND_PAUSE;
    conclude(cx);
}

/// Takes the counts of another node.
pub(crate) fn reported(cx: &mut Context, from: NodeId, report: StoredReport, promised: &Promised) {
    merge(&mut cx.stored.latest, &report.counts);
    match report.step {
        StoredStep::Report => {}
        StoredStep::Request(began) => {
            let counts = count(cx, promised);
            send(cx, from, counts, StoredStep::Confirmation(began));
        }
        StoredStep::Confirmation(began) => {
            if let Some(round) = cx.stored.round.as_mut().filter(|it| it.began == began) {
                round
                    .confirmed_by
                    .extend(report.counts.into_iter().map(|(id, it)| (id, it.version.0)));
                conclude(cx);
            }
        }
    }
}

/// Ends the round once all leaders have confirmed. A shard without a known leader can have one
/// behind a partition.
fn conclude(cx: &mut Context) {
    let is_complete = |round: &mut Round| {
        cx.shards.data().all(|index| {
            let confirmed = round.confirmed_by.get(&cx.shards[index].id());
            cx.leaders.of(index).zip(confirmed).is_some_and(|((term, _), it)| term <= *it)
        })
    };
    if let Some(round) = cx.stored.round.take_if(is_complete) {
        cx.stored.confirmed.extend(round.counts);
        cx.stored.taken.retain(|_, (_, at)| *at >= round.began);
    }
}
