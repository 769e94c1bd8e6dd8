//! Delays acknowledgements of deliveries so that they share a disk write with other events.
//!
//! An acknowledgement costs as much as a message: a log entry, a packet to each follower and back,
//! and a sync on each replica. While messages keep arriving, it can share theirs. That of a
//! worker with a run can share the write of its next checkout.
//!
//! An acknowledgement waits only where nothing depends on it, and at most `batch.ack_linger`.
//! If messages arrive less often, it does not wait. The trade-off is that of Nagle's algorithm (RFC
//! 896).

use std::{collections::BTreeSet, time::Duration};

use swarmmq_protocol::time::Instant;
use swarmmq_replica::shard::{requests::AckBatching, set::ShardIndex};

/// Acknowledgements that are written at once after one that waited in vain.
const SKIP_AFTER_MISS: u32 = 16;

/// Shards led here whose acknowledgements wait for the next message.
#[derive(Debug, Default)]
pub(crate) struct AckBatcher {
    /// `batch.ack_linger`.
    pub(super) linger_max: Duration,
    /// When messages were last accepted, and the pause before them.
    latest: Option<Instant>,
    pause: Option<Duration>,
    /// Number of further acknowledgements that must not wait.
    skips: u32,
    waiting: BTreeSet<ShardIndex>,
}

impl AckBatcher {
    /// Records that the leader has accepted messages.
    pub(crate) fn message_accepted(&mut self, now: Instant) {
        if self.latest != Some(now) {
            self.pause = self.latest.map(|latest| now.since(latest));
            self.latest = Some(now);
        }
    }

    /// What an acknowledgement may wait for.
    pub(crate) fn batching(&mut self, now: Instant, works_on_run: bool) -> Option<AckBatching> {
        if works_on_run && !self.linger_max.is_zero() {
            return Some(AckBatching::WithCheckout);
        }
        self.may_wait(now).then_some(AckBatching::WithMessage)
    }

    /// Whether more messages are likely to arrive in time.
    fn may_wait(&mut self, now: Instant) -> bool {
        if self.skips > 0 {
            self.skips -= 1;
            return false;
        }
        self.expected_by().is_some_and(|expected| expected > now)
    }

    /// When the next messages are expected at the latest.
    fn expected_by(&self) -> Option<Instant> {
        let pause = self.pause.filter(|pause| *pause <= self.linger_max)?;
        Some(self.latest? + self.linger_max.min(pause * 2))
    }

    /// Adds a shard whose acknowledgements may wait. Returns until when.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        shard: ShardIndex,
        batching: AckBatching,
    ) -> Instant {
        self.waiting.insert(shard);
        match batching {
            AckBatching::WithMessage => {
                self.expected_by().expect("they wait only for expected messages")
            }
            AckBatching::WithCheckout => now + self.linger_max,
        }
    }

    /// Returns all shards with waiting acknowledgements. Called when something else is being
    /// written.
    pub(crate) fn take(&mut self) -> BTreeSet<ShardIndex> {
        std::mem::take(&mut self.waiting)
    }

    /// Like [`AckBatcher::take`], when no message has arrived in time.
    pub(crate) fn take_overdue(&mut self) -> BTreeSet<ShardIndex> {
        self.skips = SKIP_AFTER_MISS;
        self.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batcher() -> AckBatcher {
        AckBatcher { linger_max: Duration::from_millis(4), ..AckBatcher::default() }
    }

    fn at(micros: u64) -> Instant {
        Instant(1_000_000_000) + Duration::from_micros(micros)
    }

    #[test]
    fn acks_wait_while_messages_keep_arriving_for_at_most_twice_their_pause() {
        let mut ack_batcher = batcher();
        assert!(!ack_batcher.may_wait(at(0)), "nothing has come yet");
        ack_batcher.message_accepted(at(0));
        assert!(!ack_batcher.may_wait(at(10)), "one message says nothing of the next");
        ack_batcher.message_accepted(at(1_000));
        ack_batcher.message_accepted(at(1_000));
        assert!(ack_batcher.may_wait(at(1_500)));
        assert_eq!(ack_batcher.add(at(1_500), 3.into(), AckBatching::WithMessage), at(3_000));
        assert_eq!(ack_batcher.take().into_iter().collect::<Vec<_>>(), [3.into()]);
        assert!(ack_batcher.take().is_empty());
    }

    #[test]
    fn acks_of_a_run_wait_for_its_next_checkout_unless_the_setting_is_zero() {
        let mut ack_batcher = batcher();
        assert_eq!(ack_batcher.batching(at(0), false), None);
        assert_eq!(ack_batcher.batching(at(0), true), Some(AckBatching::WithCheckout));
        assert_eq!(ack_batcher.add(at(0), 1.into(), AckBatching::WithCheckout), at(4_000));
        assert_eq!(AckBatcher::default().batching(at(0), true), None);
    }

    #[test]
    fn acks_do_not_wait_for_rare_messages() {
        let mut ack_batcher = batcher();
        ack_batcher.message_accepted(at(0));
        ack_batcher.message_accepted(at(4_100));
        assert!(!ack_batcher.may_wait(at(4_200)));
        ack_batcher.message_accepted(at(5_000));
        assert!(ack_batcher.may_wait(at(5_100)));
        assert!(!ack_batcher.may_wait(at(7_000)), "they have stopped");
    }

    #[test]
    fn after_a_wait_in_vain_the_next_acks_go_at_once() {
        let mut ack_batcher = batcher();
        ack_batcher.message_accepted(at(0));
        ack_batcher.message_accepted(at(1_000));
        ack_batcher.add(at(1_500), 2.into(), AckBatching::WithMessage);
        assert_eq!(ack_batcher.take_overdue().into_iter().collect::<Vec<_>>(), [2.into()]);
        for n in 0..u64::from(SKIP_AFTER_MISS) {
            ack_batcher.message_accepted(at(4_000 + n));
            assert!(!ack_batcher.may_wait(at(4_000 + n)));
        }
        ack_batcher.message_accepted(at(5_000));
        assert!(ack_batcher.may_wait(at(5_100)));
    }
}
