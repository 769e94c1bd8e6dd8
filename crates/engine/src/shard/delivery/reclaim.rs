//! Compares the messages that a joining consumer holds with the leases of its group.

use std::collections::BTreeSet;

use swarmmq_protocol::{history::TraceReason, id::Attempt, time::Instant};

use super::{
    Joining,
    run::{Ending, Lease, Rank, Run},
};
use crate::shard::{event::Returned, queue::Group};

/// A consumer that joins a group and reports what it holds.
pub(super) struct Claim<'a> {
    pub(super) joining: &'a Joining<'a>,
    pub(super) rank: Rank,
    /// Whether it can reclaim messages of an earlier term.
    pub(super) counts: bool,
    pub(super) now: Instant,
    /// End of a lease that starts now.
    pub(super) expires_at: Instant,
}

impl Run {
    /// Handles a message that the consumer holds. Returns whether it keeps the message.
    pub(super) fn claim(
        &mut self,
        claim: &Claim<'_>,
        durable: &Group,
        offset: u64,
        attempt: Attempt,
    ) -> bool {
        let Joining { subscriber, route, consumer, reports_begun, .. } = *claim.joining;
        if let Some(lease) = self.leases.get_mut(&offset) {
            if lease.consumer != consumer || lease.attempt != attempt {
                return false;
            }
            if claim.rank != Rank::Older {
                (lease.subscriber, lease.route) = (subscriber, route);
                if lease.ending.is_none() {
                    self.deadlines.remove(&(lease.expires_at, offset));
                    lease.expires_at = lease.expires_at.max(claim.expires_at);
                    lease.is_joint = false;
                    self.deadlines.insert((lease.expires_at, offset));
                }
            }
            return true;
        }
        // A claim over an abandoned route does not count: possibly no consumer has the message. It
        // stays doubtful.
        let is_open = self.doubtful.contains(&offset) || self.leaving.contains(&offset);
        if !claim.counts || !is_open || durable.attempt(offset) != attempt {
            return false;
        }
        // The return is already proposed. The lease ends when it is committed.
        let ending = self.leaving.contains(&offset).then_some(Ending::Time);
        if ending.is_none() {
            self.deadlines.insert((claim.expires_at, offset));
        }
        let lease = Lease {
            subscriber,
            route,
            consumer,
            attempt,
            since: claim.now,
            expires_at: claim.expires_at,
            is_claimed: true,
            id: None,
            traced: Some(TraceReason::Failover),
            begun: false,
            reports_begun,
            is_joint: false,
            ending,
        };
        self.leases.insert(offset, lease);
        self.doubtful.remove(&offset);
        true
    }

    /// Ends the leases of messages that the consumer does not report: they never arrived. Returns
    /// the messages to give back to the group.
    pub(super) fn take_unreported(&mut self, claim: &Claim<'_>) -> Vec<Returned> {
        let Joining { route, consumer, held, .. } = *claim.joining;
        // A consumer that holds an earlier attempt has not received this one.
        let known: BTreeSet<(u64, Attempt)> =
            held.iter().map(|(offset, attempt)| (offset.0, *attempt)).collect();
        let is_unreported = |(offset, lease): &(&u64, &Lease)| {
            let mine = claim.rank == Rank::Youngest || lease.route == route;
            let is_known = known.contains(&(**offset, lease.attempt));
            lease.consumer == consumer && mine && lease.ending.is_none() && !is_known
        };
        let unreported: Vec<(u64, Lease)> = self
            .leases
            .iter()
            .filter(is_unreported)
            .map(|(offset, lease)| (*offset, *lease))
            .collect();
        let mut items = Vec::new();
        for (offset, lease) in unreported {
            self.leases.remove(&offset);
            self.deadlines.remove(&(lease.expires_at, offset));
            // An earlier subscription claimed this message and a later one does not report it.
            // Until the reclaim window ends, its previous holder may still be processing it.
            if lease.is_claimed && claim.now < self.reclaim_until {
                self.lease_holders.doubt();
                self.doubtful.insert(offset);
                continue;
            }
            self.leaving.insert(offset);
            items.push(Returned::unprocessed(offset, lease.attempt));
        }
        items
    }
}
