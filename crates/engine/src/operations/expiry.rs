//! Deletes groups and addresses that were not used for their permitted idle time.
//!
//! Every node reports to the leader of the cluster shard which of them are in use there: by
//! consumers, or addresses also by what the shards led there store. The leader logs when one comes
//! into use or goes out of it, and when it expires. What it cannot see counts as use, so an address
//! never expires with messages, unless it is ephemeral: then only its consumers count.
//!
//! Only the log decides. The leader merely waits long enough to have received the reports of all
//! nodes.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use swarmmq_admin::group::Lifetime;
use swarmmq_catalog::{
    event::CatalogEvent,
    expiry::{Activity, Expiring},
};
use swarmmq_protocol::{
    id::{Address, GroupName, Term},
    time::Instant,
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{shard::entry::Command, wire::packet::Class};

use super::Operations;
use crate::{
    context::{Context, timers::Timer},
    messages::{peer::PeerMessage, request::ShardRequest},
};

/// Pause between two reports of a node.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
/// Time without a report after which a group has no consumers. Longer than three reports, and than
/// a change of leaders.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// Names in one message of a report, so that it fits a packet.
const REPORTED_MAX: usize = 4096;
/// Pause between two checks by the leader.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Groups and addresses in one step of a check: below a millisecond.
const CHECKED_MAX: usize = if cfg!(test) { 2 } else { 256 };
/// Pause between two such steps.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// The reports that this node has received as the leader.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    /// Term in which this node leads the cluster shard, and since when. `None`: it does not lead.
    leading_since: Option<(Term, Instant)>,
    /// When each was last reported to be in use.
    reported_at: BTreeMap<Expiring, Instant>,
    /// The last one that a check has reached. `None`: none is under way.
    checked_to: Option<Expiring>,
}

impl Operations {
    /// Reports what is in use at this node to the leader of the cluster shard.
    pub(crate) fn report_consumers(&mut self, cx: &mut Context, mut used: Vec<Expiring>) {
        cx.timers.set(Timer::UseReport, cx.now.monotonic + REPORT_PAUSE);
        let catalog = cx.shards.catalog();
        let expiring = catalog.expiring.keys().filter(|of| !catalog.ephemeral.contains(&of.0));
        let expiring = expiring.filter(|_| !cx.config.bugs.has(Bug::ExpireFilledAddress));
        used.extend(expiring.filter(|of| of.1.is_none() && is_stored(cx, &of.0)).cloned());
        let Some((_, leader)) = cx.leaders.of(cx.shards.cluster()) else { return };
        if leader == cx.me() {
            return self.consumers_reported(cx, used.into_iter());
        }
        let (mut groups, mut addresses) = (Vec::new(), Vec::new());
        for (address, group) in used {
            match group {
                Some(group) => groups.push((address, group)),
                None => addresses.push(address),
            }
        }
        let groups = groups.chunks(REPORTED_MAX).map(|it| PeerMessage::Consuming(it.to_vec()));
        let addresses =
            addresses.chunks(REPORTED_MAX).map(|it| PeerMessage::AddressesUsed(it.to_vec()));
        groups.chain(addresses).for_each(|it| cx.actions.send(leader, Class::Settlement, it));
    }

    /// Checks groups as the leader of the cluster shard.
    pub(crate) fn expire_groups(&mut self, cx: &mut Context) {
        let events = self.check_expiries(cx);
        let pause = if self.expiries.checked_to.is_some() { STEP_PAUSE } else { CHECK_PAUSE };
        cx.timers.set(Timer::UseExpiry, cx.now.monotonic + pause);
        for event in events {
            // Only this leader has received the reports. Another one must not log the event later.
            let (me, cluster) = (cx.me(), cx.shards.cluster());
            cx.actions.notify(me, cluster, ShardRequest::Propose(event));
        }
    }

    /// Takes a report of another node, or of this one.
    pub(crate) fn consumers_reported(
        &mut self,
        cx: &Context,
        used: impl Iterator<Item = Expiring>,
    ) {
        let expiring = &cx.shards.catalog().expiring;
        let known = used.filter(|of| expiring.contains_key(of));
        self.expiries.reported_at.extend(known.map(|of| (of, cx.now.monotonic)));
    }

    /// Events for the next groups that gained or lost their consumers, or that have expired.
    fn check_expiries(&mut self, cx: &Context) -> Vec<Command> {
        let shard = &cx.shards[cx.shards.cluster()];
        let Expiries { leading_since, reported_at, checked_to } = &mut self.expiries;
        let from = checked_to.take().map_or(Bound::Unbounded, Bound::Excluded);
        if !shard.is_serving() {
            *leading_since = None;
            return Vec::new();
        }
        if leading_since.is_none_or(|(term, _)| term != shard.term()) {
            *leading_since = Some((shard.term(), cx.now.monotonic));
            reported_at.clear();
        }
        let is_new =
            leading_since.is_some_and(|(_, since)| cx.now.monotonic.since(since) < SILENCE_MAX);
        let expiring = &shard.state().catalog.expiring;
        let mut keys = expiring.range((from.as_ref(), Bound::Unbounded)).map(|(key, _)| key);
        *checked_to = keys.nth(CHECKED_MAX - 1).filter(|_| keys.next().is_some()).cloned();
        let step = (from.as_ref(), checked_to.as_ref().map_or(Bound::Unbounded, Bound::Included));
        let gone = reported_at.range(step).filter(|(key, _)| !expiring.contains_key(key));
        for key in Vec::from_iter(gone.map(|(key, _)| key.clone())) {
            reported_at.remove(&key);
        }
        let mut events = Vec::new();
        for (key, expiry) in expiring.range(step) {
            if key.1.is_none() && !is_reported(cx, &key.0)
                || expiry.lifetime != Lifetime::Temporary && is_paused(cx, key)
            {
                reported_at.insert(key.clone(), cx.now.monotonic);
            }
            let last = reported_at.get(key).copied();
            let is_silent = last.is_some_and(|last| cx.now.monotonic.since(last) >= SILENCE_MAX);
            let of = key.clone();
            match (expiry.usage, last) {
                // A new leader gives the consumers as much time for a report as after an earlier
                // report.
                (Activity::Used, None) => drop(reported_at.insert(key.clone(), cx.now.monotonic)),
                (Activity::Used, Some(_)) if is_silent => {
                    reported_at.remove(key);
                    events.push(CatalogEvent::Used { of, is_used: false });
                }
                (Activity::Used, Some(_)) => {}
                (_, Some(_)) if is_silent => drop(reported_at.remove(key)),
                (_, Some(_)) => events.push(CatalogEvent::Used { of, is_used: true }),
                (_, None)
                    if !is_new && expiry.is_over(shard.data().deletion_time_at(cx.now.wall)) =>
                {
                    events.push(CatalogEvent::Expired(of));
                }
                (_, None) => {}
            }
        }
        events.into_iter().map(Command::Catalog).collect()
    }
}

/// Whether a shard led here has messages, dead letters or deduplication keys of `address`.
fn is_stored(cx: &Context, address: &Address) -> bool {
    let led = cx.shards.holding(address).into_iter().filter(|it| cx.shards[*it].is_serving());
    led.map(|shard| cx.shards[shard].data()).any(|state| {
        let queues = [Some(address.clone()), address.dead_letter()].into_iter().flatten();
        queues.filter_map(|name| state.queues.get(&name)).any(|queue| queue.count() > 0)
            || state.dedup_keys.count(address) > 0
    })
}

/// Whether the group is paused, or any group of the address. Its consumers may be stopped for that
/// time, and an expiry would end the pause.
fn is_paused(cx: &Context, (address, only): &Expiring) -> bool {
    let entry = cx.shards.catalog().addresses.get(address);
    let names = only.as_ref().map_or(Bound::Unbounded, Bound::Included);
    let mut groups =
        entry.into_iter().flat_map(|it| it.groups.range::<GroupName, _>((names, names)));
    groups.any(|(_, group)| group.controls.controls.is_paused(cx.now.wall))
}

/// Whether all shards of `address` have leaders whose reports can arrive here.
fn is_reported(cx: &Context, address: &Address) -> bool {
    let is_heard = |(_, node)| node == cx.me() || cx.reach.reaches(node);
    cx.shards.holding(address).into_iter().all(|shard| cx.leaders.of(shard).is_some_and(is_heard))
}
