//! When the groups with a rate last had a lease, by the monotonic clock of this replica.
//!
//! Every replica notes that as it applies entries, which is never before it has happened. So a new
//! leader continues a rate where the previous one has left it, and no wall clock takes part. The
//! end of a lease counts, because the log does not say when its job has started.

use std::collections::BTreeMap;

use swarmmq_protocol::time::Instant;
use swarmmq_queues::{event::Event, fact::Fact, moves::MoveStep, state::State};

use super::GroupKey;

/// The latest ends of leases under a rate. At most one for each group.
#[derive(Debug, Default)]
pub(in crate::shard) struct LeaseEnds {
    /// Any group may have had one until then. `None`: until now.
    pub(super) unknown_until: Option<Instant>,
    pub(super) latest: BTreeMap<GroupKey, Instant>,
}

impl LeaseEnds {
    /// From `now` on, [`LeaseEnds::follow`] sees all that changes the state.
    pub(in crate::shard) fn watch(&mut self, now: Instant) {
        self.unknown_until.get_or_insert(now);
    }

    /// Follows what `event` has done to `state`.
    pub(in crate::shard) fn follow(
        &mut self,
        now: Instant,
        state: &State,
        event: &Event,
        facts: &[Fact],
    ) {
        if let Event::Moved { step: MoveStep::Open, .. } = event {
            // The previous shard of the address may just have used up its rates.
            *self = Self { unknown_until: Some(now), latest: BTreeMap::new() };
        }
        for fact in facts {
            let (Fact::Ended { address, group, .. } | Fact::Revoked { address, group }) = fact
            else {
                continue;
            };
            let key = || (address.clone(), group.clone());
            match state.queues.get(address).and_then(|queue| queue.groups.get(group)) {
                Some(known) if known.attempts.leased_from.is_none() => {}
                Some(known) if known.controls.controls.rate_limit.is_limited() => {
                    self.latest.insert(key(), now);
                }
                Some(_) => {}
                None => _ = self.latest.remove(&key()),
            }
        }
    }
}
