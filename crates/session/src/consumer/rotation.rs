//! Decides which subscription of a merged consumer hands out the next message.
//!
//! Those with messages take turns. One that has given messages back is owed one of the next turns.
//! Without a wait for it, the address with the nearest leader would get every turn.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::time::Instant;

use super::surplus::RELEASE_TIME_MAX;

/// What the wait for an address that has given messages back allows beyond the way to its leader.
const JITTER_MAX: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
struct Owed {
    /// Lower ones come first.
    rank: u64,
    released_at: Instant,
    /// How long the release took. Like the next delivery, it went to the leader and into its log.
    round_trip: Option<Duration>,
    /// What the wait allows beyond that. Shorter with a rate, which often has no message.
    jitter: Duration,
}

impl Owed {
    /// When it has no message, if none has come since the application asked at this time.
    fn until(self, requested_at: Instant) -> Instant {
        match self.round_trip {
            Some(round_trip) => requested_at + round_trip.min(RELEASE_TIME_MAX) * 2 + self.jitter,
            None => self.released_at + RELEASE_TIME_MAX,
        }
    }
}

/// The turns of all subscriptions. Each step costs O(log addresses).
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// Those with a message for the application.
    ready: BTreeSet<u32>,
    /// The subscription from which on the next message is searched.
    cursor: u32,
    owed: BTreeMap<u32, Owed>,
    owed_in_order: BTreeMap<u64, u32>,
    next_rank: u64,
    /// Since when the application waits for the first of them.
    requested_at: Option<Instant>,
}

impl Rotation {
    /// Follows a change of a subscription. Returns its place among those that are owed a turn.
    pub(super) fn update(
        &mut self,
        now: Instant,
        number: u32,
        is_ready: bool,
        is_releasing: impl FnOnce() -> bool,
    ) -> Option<u64> {
        _ = if is_ready { self.ready.insert(number) } else { self.ready.remove(&number) };
        let owed = self.owed.get_mut(&number)?;
        if owed.round_trip.is_none() && !is_releasing() {
            owed.round_trip = Some(now.since(owed.released_at));
        }
        Some(owed.rank)
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.ready.remove(&number);
        self.settle_debt(number);
    }

    /// Notes that a subscription gives back what has `waited` for its turn.
    pub(super) fn owe(&mut self, now: Instant, number: u32, waited: Duration) {
        self.next_rank += 1;
        let rank = self.owed.get(&number).map_or(self.next_rank, |earlier| earlier.rank);
        let jitter = waited.min(JITTER_MAX);
        self.owed.insert(number, Owed { rank, released_at: now, round_trip: None, jitter });
        self.owed_in_order.insert(rank, number);
    }

    fn settle_debt(&mut self, number: u32) {
        if let Some(owed) = self.owed.remove(&number) {
            self.owed_in_order.remove(&owed.rank);
        }
    }

    /// The subscription that has the turn and a message. It keeps the turn until it is served.
    pub(super) fn choose(&mut self, now: Instant) -> Option<u32> {
        while let Some(&number) = self.owed_in_order.values().next() {
            let is_ready = self.ready.contains(&number);
            if !is_ready && now < self.owed[&number].until(*self.requested_at.get_or_insert(now)) {
                return None;
            }
            self.settle_debt(number);
            if is_ready {
                self.cursor = number;
                break;
            }
        }
        self.requested_at = None;
        self.cursor = *self.ready.range(self.cursor..).next().or(self.ready.first())?;
        Some(self.cursor)
    }

    /// Number of the subscriptions that have a message for the application.
    pub(super) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Ends the turn of the subscription that was chosen.
    pub(super) fn served(&mut self) {
        self.cursor += 1;
    }

    /// Notes that the application has no room for a message.
    pub(super) fn stop_waiting(&mut self) {
        self.requested_at = None;
    }

    /// Until when the application waits for a subscription that is owed a turn.
    pub(super) fn waits_until(&self) -> Option<Instant> {
        let first = self.owed_in_order.values().next()?;
        Some(self.owed[first].until(self.requested_at?))
    }
}
