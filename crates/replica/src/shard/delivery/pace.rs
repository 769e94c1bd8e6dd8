//! Flow control between the consumers of a group: a consumer without progress gets no new messages
//! while others can take them.
//!
//! A consumer makes progress when its application begins or settles a message. As in TCP after an
//! idle time, each consumer starts with a small window, which grows with its progress. A consumer
//! that is alone in its group gets all messages that it has credit for.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{id::ConsumerId, time::Instant};

/// Messages that can wait at a consumer that has not made progress yet.
const FIRST_WINDOW: u32 = 16;
/// Largest window: the largest credit.
const WINDOW_MAX: u32 = swarmmq_protocol::limits::CREDIT_MESSAGES_MAX;
/// Time without progress after which other consumers are served first. It exceeds the time that a
/// message and its settlement take between continents.
const PATIENCE: Duration = Duration::from_millis(500);
/// Idle time after which the window of a consumer starts small again.
const IDLE: Duration = Duration::from_secs(1);

/// Progress of one consumer, as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// Messages sent that the application has not begun.
    waiting: u32,
    /// Number of these whose leases expired since the last progress.
    expired: u32,
    /// Messages that can wait at this consumer while others can take them.
    window: u32,
    progress_at: Instant,
    heard_at: Instant,
}

/// Progress of the connected consumers of one group.
#[derive(Debug, Default)]
pub(super) struct Paces {
    by_consumer: BTreeMap<ConsumerId, Pace>,
}

impl Paces {
    /// `consumer` joined the group or sent something.
    pub(super) fn consumer_active(&mut self, now: Instant, consumer: ConsumerId) {
        let new =
            Pace { waiting: 0, expired: 0, window: FIRST_WINDOW, progress_at: now, heard_at: now };
        self.by_consumer.entry(consumer).or_insert(new).heard_at = now;
    }

    /// Removes a consumer that has left.
    pub(super) fn forget(&mut self, consumer: ConsumerId) {
        self.by_consumer.remove(&consumer);
    }

    /// Whether `consumer` has sent nothing for at least `time`.
    pub(super) fn is_silent(&self, now: Instant, consumer: ConsumerId, time: Duration) -> bool {
        self.by_consumer.get(&consumer).is_none_or(|pace| now.since(pace.heard_at) >= time)
    }

    /// Counts messages sent to `consumer`.
    pub(super) fn sent(&mut self, now: Instant, consumer: ConsumerId, count: u32) {
        let Some(pace) = self.by_consumer.get_mut(&consumer) else { return };
        if pace.waiting == 0 {
            if now.since(pace.progress_at) >= IDLE {
                pace.window = FIRST_WINDOW;
            }
            pace.progress_at = now;
        }
        pace.waiting += count;
    }

    /// Takes back `count` messages that were counted as sent.
    pub(super) fn not_sent(&mut self, consumer: ConsumerId, count: u32) {
        if let Some(pace) = self.by_consumer.get_mut(&consumer) {
            pace.waiting = pace.waiting.saturating_sub(count);
        }
    }

    /// `consumer` has begun or settled `count` messages.
    ///
    /// * `waited`: the application had not begun them before.
    pub(super) fn progressed(
        &mut self,
        now: Instant,
        consumer: ConsumerId,
        count: u32,
        waited: bool,
    ) {
        let Some(pace) = self.by_consumer.get_mut(&consumer) else { return };
        let over = std::mem::take(&mut pace.expired) + if waited { count } else { 0 };
        pace.waiting = pace.waiting.saturating_sub(over);
        pace.window = (pace.window + count).min(WINDOW_MAX);
        (pace.progress_at, pace.heard_at) = (now, now);
    }

    /// Counts expired leases on messages that `consumer` had not begun.
    pub(super) fn expired(&mut self, consumer: ConsumerId, count: u32) {
        if let Some(pace) = self.by_consumer.get_mut(&consumer) {
            pace.expired += count;
        }
    }

    /// Whether `consumer` gets no more messages while others can take them.
    pub(super) fn has_enough(&self, now: Instant, consumer: ConsumerId) -> bool {
        self.by_consumer.get(&consumer).is_some_and(|pace| {
            let is_stuck = pace.waiting > 0 && now.since(pace.progress_at) >= PATIENCE;
            is_stuck || pace.waiting >= pace.window
        })
    }

    /// How many more messages `consumer` gets until it has enough.
    pub(super) fn capacity(&self, consumer: ConsumerId) -> u32 {
        self.by_consumer.get(&consumer).map_or(u32::MAX, |it| it.window.saturating_sub(it.waiting))
    }

    /// Until when messages should wait for a consumer that made progress recently. `None`: all
    /// consumers are stuck or idle.
    pub(super) fn patience_ends(&self, now: Instant) -> Option<Instant> {
        let latest = self.by_consumer.values().map(|pace| pace.progress_at + PATIENCE).max();
        latest.filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: ConsumerId = ConsumerId(1);

    #[test]
    fn the_window_grows_with_progress_and_a_stuck_consumer_gets_nothing() {
        let at = Instant::from_millis;
        let mut paces = Paces::default();
        paces.consumer_active(at(0), ANN);
        (0..FIRST_WINDOW).for_each(|_| paces.sent(at(0), ANN, 1));
        assert!(paces.has_enough(at(1), ANN));
        (0..FIRST_WINDOW).for_each(|_| paces.progressed(at(2), ANN, 1, true));
        (0..2 * FIRST_WINDOW - 1).for_each(|_| paces.sent(at(3), ANN, 1));
        assert!(!paces.has_enough(at(3), ANN), "twice as many");
        assert!(paces.has_enough(at(3) + PATIENCE, ANN), "no progress");
        assert_eq!(paces.patience_ends(at(3) + PATIENCE), None);
    }

    #[test]
    fn expired_leases_are_no_progress_and_stop_counting_after_the_next_progress() {
        let at = Instant::from_millis;
        let mut paces = Paces::default();
        paces.consumer_active(at(0), ANN);
        (0..3).for_each(|_| paces.sent(at(0), ANN, 1));
        paces.expired(ANN, 2);
        assert!(paces.has_enough(at(60_000), ANN));
        paces.progressed(at(60_000), ANN, 1, true);
        assert!(!paces.has_enough(at(120_000), ANN), "nothing waits there");
    }
}
