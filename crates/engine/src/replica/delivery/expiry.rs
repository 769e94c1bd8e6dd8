//! Leases that run out. Those of a disconnected or silent consumer end together, so that their
//! messages are delivered again oldest first. Only messages that the application had begun count a
//! failed attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use swarmmq_codec::counts::Step;
use swarmmq_protocol::{id::ConsumerId, range_map::Key, time::Instant};
use swarmmq_queues::{
    bug::{Bug, Bugs},
    lease::{Cause, Returned},
    queue::Queue,
};

use super::group::{Ending, GroupDelivery, LeaseWatch};

/// Leases of a group that are ended in one step. No consumer has credit for more messages, so all
/// its leases end in one step. After so many, the other groups wait for the next.
pub(super) const ENDED_MAX: usize = swarmmq_protocol::limits::CREDIT_MESSAGES_MAX as usize;

/// A consumer, and the offsets of its leases.
type Holding<'a> = (ConsumerId, &'a [Range<u64>]);

impl GroupDelivery {
    /// Ends the leases that have expired. Cost: O(runs of leases + leases that end), if any does.
    pub(super) fn expire(&mut self, now: Instant, queue: &Queue, bugs: Bugs) -> Vec<Returned> {
        if self.deadlines.first_key().is_none_or(|(at, _)| at > now) {
            return Vec::new();
        }
        let mut held: BTreeMap<ConsumerId, Vec<Range<u64>>> = BTreeMap::new();
        for (offsets, watch) in self.watches.ranges() {
            held.entry(watch.consumer).or_default().push(offsets);
        }
        let mut ended: BTreeMap<ConsumerId, Vec<(u64, LeaseWatch)>> = BTreeMap::new();
        // The answer for one lease of a consumer holds for all its others.
        let (mut decided, mut count) = (BTreeSet::new(), 0);
        while let Some((at, offset)) = self.deadlines.first_key()
            && at <= now
            && count < ENDED_MAX
        {
            let LeaseWatch { consumer, is_joint, .. } = self.watches[&offset];
            let may_wait = !is_joint && !bugs.has(Bug::ReturnOneByOne) && decided.insert(consumer);
            let holding = (consumer, &held[&consumer][..]);
            if !(may_wait && self.waits_for_others(now, holding, queue.settings.lease)) {
                self.end(offset.span(1), Ending::Time);
                ended.entry(consumer).or_default().push((offset, self.watches[&offset]));
                count += 1;
            }
        }
        let mut returned = Vec::new();
        for (consumer, leases) in ended {
            let presumed = self.presumed_begun((consumer, &held[&consumer]));
            let counts = |offset: u64, watch: &LeaseWatch| {
                watch.is_begun || presumed == Some(offset) || bugs.has(Bug::CountUnbegunAsFailed)
            };
            let is_connected = self.subscriber_of(consumer).is_some();
            let loss = leases.iter().find_map(|(_, watch)| watch.loss);
            let is_in_doubt = loss.is_some_and(|loss| loss.is_shared || presumed.is_some())
                || leases.iter().filter(|(offset, watch)| counts(*offset, watch)).count() > 1;
            for (offset, watch) in leases {
                let cause = match (counts(offset, &watch), is_connected) {
                    (true, true) => Cause::Expired,
                    (true, false) => Cause::Lost { is_in_doubt },
                    (false, true) => Cause::Lapsed,
                    (false, false) => Cause::Released,
                };
                if !watch.is_begun {
                    self.paces.expired(consumer);
                }
                returned.push(Returned { cause, ..Returned::unprocessed(offset, watch.attempt) });
            }
        }
        returned.sort_unstable_by_key(|item| item.offset);
        returned
    }

    /// Delays the first expired lease of a silent consumer until its other leases expire, which is
    /// at most one lease length. Returns whether there is something to wait for.
    fn waits_for_others(&mut self, now: Instant, holding: Holding<'_>, lease: Duration) -> bool {
        // A running consumer extends a lease when half of it is left.
        if !self.paces.is_silent(now, holding.0, lease / 4) {
            return false;
        }
        let is_near =
            |watch: &LeaseWatch| watch.ending.is_none() && watch.expires_at <= now + lease;
        let its = self.runs_of(holding).filter(|(_, watch)| is_near(watch));
        let latest = its.clone().map(|(_, watch)| watch.expires_at).max();
        let Some(latest) = latest.filter(|latest| *latest > now) else { return false };
        for offsets in Vec::from_iter(its.map(|(offsets, _)| offsets)) {
            self.change(offsets, |it| (it.expires_at, it.is_joint) = (latest, true));
        }
        true
    }

    /// The message that counts as begun if `consumer` has reported none. Otherwise a message that
    /// crashes its consumer at once would be redelivered forever.
    ///
    /// The gateway names it when the connection closes. Without that it is the oldest one, but
    /// only for a client that never reports.
    fn presumed_begun(&self, holding @ (consumer, _): Holding<'_>) -> Option<u64> {
        // The leases of a run are alike, so its first stands for all.
        let its = self.runs_of(holding).map(|(offsets, watch)| (offsets.start, watch));
        let its = its.filter(|(_, watch)| matches!(watch.ending, None | Some(Ending::Time)));
        if its.clone().any(|(_, watch)| watch.is_begun) {
            return None;
        }
        if self.lost.contains(&consumer) {
            let is_presumed = |watch: &LeaseWatch| watch.loss.is_some_and(|loss| loss.is_presumed);
            return its.clone().find(|(_, watch)| is_presumed(watch)).map(|(offset, _)| offset);
        }
        let reports = self.consumers.get(&consumer).is_some_and(|known| known.reports_begun);
        let sent = its.filter(|(_, watch)| watch.gateway.is_some());
        let oldest = sent.min_by_key(|(offset, watch)| (watch.since.0, *offset));
        oldest.map(|(offset, _)| offset).filter(|_| !reports)
    }

    fn runs_of(
        &self,
        (_, offsets): Holding<'_>,
    ) -> impl Iterator<Item = (Range<u64>, &LeaseWatch)> + Clone {
        offsets.iter().flat_map(|offsets| {
            Step::Lookup.count();
            self.watches.within(offsets.clone())
        })
    }
}
