//! When a leader logs that delayed messages are due, and that messages have expired.
//!
//! Each queue with such messages has one timer, and one event at a time. So a queue with a million
//! due messages holds up no other (promise P4).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{
    id::Address,
    time::{Instant, WallTime},
};
use swarmmq_queues::{
    event::Event,
    queue::Queue,
    state::{DeadLetterGrants, State},
};

use super::Needs;
use crate::{shard::log_clock::LogClock, time::Now};

/// Messages become due at multiples of this many milliseconds, so that all shards share the write.
const DUE_GRID_MS: u64 = 20;
/// The same for deletions. Checkouts withhold expired messages meanwhile.
const EXPIRY_GRID_MS: u64 = 1000;
/// Longest time of a timer, so that it follows the cluster's clock.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Pause while the time is not known.
const UNKNOWN_TIME_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct QueueTimers {
    wakes: BTreeSet<(Instant, Address)>,
    of_queues: BTreeMap<Address, Instant>,
    /// Queues with an event that is not committed yet.
    proposed: BTreeSet<Address>,
}

impl QueueTimers {
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.wakes.first().map(|(at, _)| *at)
    }

    /// Moves the timer of `address` if it is too late for what the queue holds now.
    pub(super) fn watch(&mut self, now: Now, state: &State, address: &Address) {
        self.set(now, state, address, WallTime(0));
    }

    /// The event of a timer is committed.
    pub(super) fn applied(&mut self, now: Now, state: &State, address: &Address) {
        self.proposed.remove(address);
        self.watch(now, state, address);
    }

    /// * `expiry_from`: no deletion is tried before this time.
    fn set(&mut self, now: Now, state: &State, address: &Address, expiry_from: WallTime) {
        let Some(queue) = state.queues.get(address).filter(|queue| queue.has_timers()) else {
            return;
        };
        let on_grid = |at: WallTime, grid: u64| at.0.div_ceil(grid).saturating_mul(grid);
        let time = now.wall.max(state.time);
        // While an age is in doubt, only the next time on the grid looks for certain ones.
        let first_look =
            |at: WallTime| at.plus(state.doubt.downtime).min(at.max(WallTime(time.0 + 1)));
        let expiry = queue.next_expiry().map(|at| first_look(at).max(expiry_from));
        let due = queue.next_due().map(|at| on_grid(at, DUE_GRID_MS));
        let first = due.into_iter().chain(expiry.map(|at| on_grid(at, EXPIRY_GRID_MS))).min();
        let Some(first) = first.filter(|_| !self.proposed.contains(address)) else { return };
        let wait = match LogClock::is_known(now) {
            true => WallTime(first).since(time).min(WAIT_MAX),
            false => UNKNOWN_TIME_PAUSE,
        };
        let at = now.monotonic + wait;
        if self.of_queues.get(address).is_none_or(|set| at < *set) {
            if let Some(set) = self.of_queues.insert(address.clone(), at) {
                self.wakes.remove(&(set, address.clone()));
            }
            self.wakes.insert((at, address.clone()));
        }
    }

    /// Adds the events that are due to `needs`.
    pub(super) fn wake(
        &mut self,
        now: Now,
        state: &State,
        letters: &mut DeadLetterGrants,
        needs: &mut Needs,
    ) {
        let time = now.wall.max(state.time);
        while self.next_wake().is_some_and(|at| at <= now.monotonic) {
            let (_, address) = self.wakes.pop_first().expect("looked at above");
            self.of_queues.remove(&address);
            let queue = state.queues.get(&address).filter(|_| LogClock::is_known(now));
            let before = needs.events.len();
            if queue.and_then(Queue::next_due).is_some_and(|at| at <= time) {
                needs.propose(Event::Due { address: address.clone() });
            }
            let expired = queue.map(|queue| letters.expired(queue, state.horizon_at(time)));
            if let Some(offsets) = expired.filter(|offsets| !offsets.is_empty()) {
                needs.propose(Event::Expired { address: address.clone(), offsets });
            }
            if needs.events.len() > before {
                self.proposed.insert(address);
            } else {
                // What has expired is leased, in doubt, or cannot become a dead letter yet.
                self.set(now, state, &address, WallTime(time.0 + 1));
            }
        }
    }
}
