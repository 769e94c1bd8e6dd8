//! Leases of disconnected or silent consumers. Their messages return together, so that they are
//! delivered again oldest first. Only messages that the application had begun count a failed
//! attempt.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::{ConsumerId, Offset},
    time::Instant,
};

use super::run::{Ending, Lease, Run};
use crate::{
    bug::{Bug, Bugs},
    shard::event::{Cause, Returned},
};

/// Leases ended in one step. No consumer has credit for more messages, so all its leases end in one
/// step.
const ENDED_MAX: usize = swarmmq_protocol::limits::CREDIT_MESSAGES_MAX as usize;

impl Run {
    /// Handles a consumer that disconnected. Unless it returns before `until`, all its messages go
    /// back to the group then.
    pub(super) fn lose(&mut self, consumer: ConsumerId, until: Instant) {
        if self.end_together(consumer, until, |_| true) {
            self.lost.insert(consumer);
        }
    }

    /// Sets the expiry of all leases of `consumer` for which `which` returns true. Returns whether
    /// there are any.
    fn end_together(
        &mut self,
        consumer: ConsumerId,
        until: Instant,
        which: impl Fn(&Lease) -> bool,
    ) -> bool {
        let Self { leases, deadlines, .. } = self;
        let its = leases.iter_mut().filter(|(_, lease)| lease.consumer == consumer);
        let mut any = false;
        for (offset, lease) in its.filter(|(_, lease)| lease.ending.is_none() && which(lease)) {
            deadlines.remove(&(lease.expires_at, *offset));
            (lease.expires_at, lease.is_joint) = (until, true);
            deadlines.insert((until, *offset));
            any = true;
        }
        any
    }

    /// Ends all leases of `consumer` and returns their messages as unprocessed.
    pub(super) fn give_back(&mut self, consumer: ConsumerId) -> Vec<Returned> {
        let open = |lease: &Lease| lease.consumer == consumer && lease.ending.is_none();
        let its: Vec<(u64, Lease)> = self
            .leases
            .iter()
            .filter(|(_, lease)| open(lease))
            .map(|(offset, lease)| (*offset, *lease))
            .collect();
        for (offset, lease) in &its {
            self.leases.remove(offset);
            self.deadlines.remove(&(lease.expires_at, *offset));
            self.leaving.insert(*offset);
        }
        its.into_iter()
            .map(|(offset, lease)| Returned::unprocessed(offset, lease.attempt))
            .collect()
    }

    /// The oldest message held by a disconnected consumer. Newer ones wait until it has returned or
    /// its leases end.
    pub(super) fn awaited(&mut self) -> Option<u64> {
        if self.lost.is_empty() {
            return None;
        }
        let mut its = self.leases.iter().filter(|(_, lease)| {
            self.lost.contains(&lease.consumer)
                && !matches!(lease.ending, Some(Ending::Settlement(_)))
        });
        let oldest = its.next().map(|(offset, _)| *offset);
        if oldest.is_none() {
            self.lost.clear();
        }
        oldest
    }

    /// Ends expired leases.
    ///
    /// * `lease`: length of a lease.
    /// * `is_whole`: the address has one shard, so this leader knows all messages that its
    ///   consumers hold.
    pub(super) fn expire(
        &mut self,
        now: Instant,
        lease: Duration,
        is_whole: bool,
        bugs: Bugs,
    ) -> Vec<Returned> {
        let mut ended = Vec::new();
        while let Some((at, offset)) = self.deadlines.first().copied()
            && at <= now
            && ended.len() < ENDED_MAX
        {
            let one = self.leases[&offset];
            if !one.is_joint
                && self.waits_for_others(now, one.consumer, lease)
                && !bugs.has(Bug::ReturnOneByOne)
            {
                continue;
            }
            self.deadlines.pop_first();
            self.leases.get_mut(&offset).expect("a deadline goes with its lease").ending =
                Some(Ending::Time);
            if !one.begun {
                self.paces.expired(one.consumer);
            }
            ended.push(offset);
        }
        self.presume_begun(&ended, is_whole);
        ended.sort_unstable();
        let returned = |offset: u64| {
            let lease = &self.leases[&offset];
            let counts = lease.begun || bugs.has(Bug::CountUnbegunAsFailed);
            Returned {
                offset: Offset(offset),
                attempt: lease.attempt,
                cause: if counts { Cause::Expired } else { Cause::Released },
                reason: String::new(),
            }
        };
        ended.into_iter().map(returned).collect()
    }

    /// Delays the first expired lease of a silent consumer until its other leases expire, which is
    /// at most one lease length. All its messages then return together. Returns whether there is
    /// something to wait for.
    fn waits_for_others(&mut self, now: Instant, consumer: ConsumerId, lease: Duration) -> bool {
        // A running consumer extends a lease when half of it is left.
        if !self.paces.is_silent(now, consumer, lease / 4) {
            return false;
        }
        let its =
            self.leases.values().filter(|one| one.consumer == consumer && one.ending.is_none());
        let ends = its.map(|one| one.expires_at).filter(|at| *at <= now + lease);
        let Some(latest) = ends.max().filter(|latest| *latest > now) else { return false };
        self.end_together(consumer, latest, |one| one.expires_at <= latest)
    }

    /// Counts the oldest message as begun if its consumer has reported none. Otherwise a message
    /// that crashes its consumer at once would be redelivered forever.
    ///
    /// With several shards this applies only to consumers that do not report begun messages. A
    /// consumer that reports can have begun a message of another shard.
    fn presume_begun(&mut self, ended: &[u64], is_whole: bool) {
        let mut oldest: BTreeMap<ConsumerId, Option<(Instant, u64)>> = BTreeMap::new();
        for offset in ended {
            let lease = &self.leases[offset];
            if is_whole || !lease.reports_begun {
                oldest.insert(lease.consumer, Some((Instant(u64::MAX), u64::MAX)));
            }
        }
        if oldest.is_empty() {
            return;
        }
        for (offset, lease) in &self.leases {
            if matches!(lease.ending, Some(Ending::Settlement(_))) {
                continue;
            }
            if let Some(known) = oldest.get_mut(&lease.consumer) {
                *known =
                    known.filter(|_| !lease.begun).map(|known| known.min((lease.since, *offset)));
            }
        }
        for (_, offset) in oldest.into_values().flatten() {
            if let Some(lease) = self.leases.get_mut(&offset) {
                lease.begun = true;
            }
        }
    }
}
