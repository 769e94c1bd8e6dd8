//! Leases that run out. Those of a disconnected or silent consumer end together, so that their
//! messages are delivered again oldest first. Only messages that the application had begun count a
//! failed attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use swarmmq_codec::counts::Step;
use swarmmq_protocol::{id::ConsumerId, range_map::count_of, time::Instant};
use swarmmq_queues::{
    bug::{Bug, Bugs},
    lease::Cause,
    queue::Queue,
};

use super::{
    group::{Ending, GroupDelivery, LeaseWatch},
    returns::ReturnedRun,
};

/// A consumer, and the offsets of its leases.
type Holding<'a> = (ConsumerId, &'a [Range<u64>]);

impl GroupDelivery {
    /// Ends the leases that have expired. Cost: O(runs of leases of their consumers).
    pub(super) fn expire(&mut self, now: Instant, queue: &Queue, bugs: Bugs) -> Vec<ReturnedRun> {
        if self.deadlines.first_key().is_none_or(|(at, _)| at > now) {
            return Vec::new();
        }
        let mut held: BTreeMap<ConsumerId, Vec<Range<u64>>> = BTreeMap::new();
        let mut ended: BTreeMap<ConsumerId, Vec<(Range<u64>, LeaseWatch)>> = BTreeMap::new();
        // The answer for one lease of a consumer holds for all its others.
        let mut decided = BTreeSet::new();
        while let Some((at, offset)) = self.deadlines.first_key()
            && at <= now
        {
            let (offsets, &watch) = self.watches.range_of(offset).expect("it has a deadline");
            let LeaseWatch { consumer, is_joint, .. } = watch;
            let may_wait = !is_joint && !bugs.has(Bug::ReturnOneByOne) && decided.insert(consumer);
            let runs = || self.watches.held_by(consumer).map(|(offsets, _)| offsets).collect();
            let holding = (consumer, &held.entry(consumer).or_insert_with(runs)[..]);
            if !(may_wait && self.waits_for_others(now, holding, queue.settings.lease)) {
                self.end(offsets.clone(), Ending::Time);
                ended.entry(consumer).or_default().push((offsets, watch));
            }
        }
        let mut returned = Vec::new();
        for (consumer, leases) in ended {
            returned.extend(self.with_causes((consumer, &held[&consumer]), leases, bugs));
        }
        returned.sort_unstable_by_key(|run| run.offsets.start);
        returned
    }

    /// Decides which of the expired `leases` of one consumer count as failures.
    fn with_causes(
        &mut self,
        holding @ (consumer, _): Holding<'_>,
        leases: Vec<(Range<u64>, LeaseWatch)>,
        bugs: Bugs,
    ) -> Vec<ReturnedRun> {
        let presumed = self.presumed_begun(holding);
        let loss = leases.iter().find_map(|(_, watch)| watch.loss);
        let mut parts = Vec::new();
        for (Range { start, end }, LeaseWatch { is_begun, attempt, .. }) in leases {
            let counts = is_begun || bugs.has(Bug::CountUnbegunAsFailed);
            let (first, last) = match presumed.filter(|it| (start..end).contains(it)) {
                Some(presumed) => (presumed, presumed + 1),
                None => (end, end),
            };
            let all = [(start..first, counts), (first..last, true), (last..end, counts)];
            parts.extend(all.into_iter().filter(|it| !it.0.is_empty()).map(|it| (it, attempt)));
            if !is_begun {
                self.paces.expired(consumer, (end - start) as u32);
            }
        }
        let counted: u64 = parts.iter().filter(|(it, _)| it.1).map(|(it, _)| count_of(&it.0)).sum();
        let is_in_doubt = loss.is_some_and(|it| it.is_shared || presumed.is_some()) || counted > 1;
        let is_connected = self.subscriber_of(consumer).is_some();
        let run = |((offsets, counts), attempt)| {
            let cause = match (counts, is_connected) {
                (true, true) => Cause::Expired,
                (true, false) => Cause::Lost { is_in_doubt },
                (false, true) => Cause::Lapsed,
                (false, false) => Cause::Released,
            };
            ReturnedRun { offsets, attempt, cause }
        };
        parts.into_iter().map(run).collect()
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
