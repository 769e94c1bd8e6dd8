//! When a leader logs that time has passed, so that old messages, producers and deduplication keys
//! are forgotten.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

use super::state::State;
use crate::time::Now;

/// Interval between checks for messages that have reached their minimum age.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for producers and deduplication keys to forget.
const FORGETTING_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Aging {
    next_check: Instant,
    forget_at: Instant,
}

impl Aging {
    /// Whether something in `state` may have become old enough to forget.
    pub(super) fn is_due(&mut self, now: Now, state: &State) -> bool {
        if now.monotonic < self.next_check {
            return false;
        }
        self.next_check = now.monotonic + CHECK_INTERVAL;
        let has_old_message = state.queues.values().any(|queue| {
            !queue.settings.min_age.is_zero()
                && queue.messages.first_key_value().is_some_and(|(offset, message)| {
                    queue.settled_by_all(*offset)
                        && state.deletion_time_at(now.wall).since(message.published_at)
                            >= queue.settings.min_age
                })
        });
        let remembers = !state.producers.known.is_empty() || !state.dedup_keys.is_empty();
        let is_due = has_old_message || now.monotonic >= self.forget_at && remembers;
        if is_due {
            self.forget_at = now.monotonic + FORGETTING_INTERVAL;
        }
        is_due
    }

    /// When messages have to be checked next.
    pub(super) fn next_wake(&self, state: &State) -> Option<Instant> {
        let ages = state
            .queues
            .values()
            .any(|queue| !queue.settings.min_age.is_zero() && !queue.messages.is_empty());
        ages.then_some(self.next_check)
    }
}
