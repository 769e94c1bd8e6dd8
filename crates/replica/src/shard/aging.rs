//! When a leader logs that time has passed, so that old messages, producers and deduplication keys
//! are forgotten.

use std::time::Duration;

use swarmmq_protocol::time::Instant;
use swarmmq_queues::queue::Queue;

use crate::{shard::state::ReplicaState, time::Now};

/// Interval between checks for messages that have reached their minimum age.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the deduplication keys of many deleted messages are released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(50);
/// Shortest time between two entries that only forget producers and deduplication keys.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between entries that also delete old messages behind one that is not settled.
const FORGETTING_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(super) struct Aging {
    next_check: Instant,
    forget_at: Instant,
    expire_at: Instant,
    /// The applied index at the latest check, if no queue kept messages for their age then.
    quiet_at: Option<u64>,
}

impl Aging {
    /// Begins a term. A wake that lay in the past would count as a late event loop.
    pub(super) fn begin(&mut self, now: Instant) {
        self.next_check = now;
    }

    /// Whether something in `state` may have become old enough to forget.
    pub(super) fn is_due(&mut self, now: Now, state: &ReplicaState) -> bool {
        if now.monotonic < self.next_check {
            return false;
        }
        if state.data.dedup_keys.first_unchecked().is_some() {
            (self.next_check, self.quiet_at) = (now.monotonic + RELEASE_INTERVAL, None);
            return true;
        }
        self.next_check = now.monotonic + CHECK_INTERVAL;
        let has_old_message = state.data.queues.active().any(|queue| {
            !queue.settings.min_age.is_zero()
                && queue.messages.first().is_some_and(|(offset, message)| {
                    queue.settled_by_all(offset)
                        && state.data.deletion_time_at(now.wall).since(message.published_at)
                            >= queue.settings.min_age
                })
        });
        let remembers = !state.data.producers.known.is_empty() || !state.data.dedup_keys.is_empty();
        let expiries = [state.data.producers.next_expiry(), state.data.dedup_keys.next_expiry()];
        let has_expired =
            expiries.into_iter().flatten().any(|at| at <= state.data.deletion_time_at(now.wall));
        let is_due = has_old_message
            || now.monotonic >= self.expire_at && has_expired
            || now.monotonic >= self.forget_at && remembers;
        let ages = |queue: &Queue| !queue.settings.min_age.is_zero() && !queue.messages.is_empty();
        self.quiet_at = (!state.data.queues.active().any(ages)).then_some(state.applied);
        if is_due {
            self.expire_at = now.monotonic + EXPIRY_INTERVAL;
        }
        if is_due || !remembers {
            self.forget_at = now.monotonic + FORGETTING_INTERVAL;
        }
        is_due
    }

    /// When messages have to be checked next. Cost: O(1), because every flush asks.
    pub(super) fn next_wake(&self, state: &ReplicaState) -> Option<Instant> {
        (self.quiet_at != Some(state.applied)).then_some(self.next_check)
    }
}
