//! Decides how many messages a consumer requests before its application needs them.
//!
//! A message that waits here is not available to other consumers. A message requested too late
//! costs a round trip. The window starts at zero: the application gets a message when it asks for
//! one. The window doubles whenever a quick application has to wait, like TCP's congestion window
//! in slow start. It shrinks when messages wait too long.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

/// An application is quick if it takes half of the window within this time and still has to wait.
const ROUND: Duration = Duration::from_millis(100);
/// A message that waited here for longer was requested too early.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// Prefetch window of one consumer.
#[derive(Debug)]
pub(super) struct Prefetch {
    is_fixed: bool,
    max: u32,
    window: u32,
    /// The application has asked for a message at least once. Before that the consumer requests
    /// none, because the application may never ask.
    has_begun: bool,
    is_waiting: bool,
    round_began: Instant,
    round_taken: u32,
}

impl Prefetch {
    /// * `fixed`: constant size of the window. `None`: adapts to the pace of the application.
    /// * `max`: credit of the consumer.
    pub(super) fn new(fixed: Option<u32>, max: u32) -> Self {
        Self {
            is_fixed: fixed.is_some(),
            max,
            window: fixed.unwrap_or(0),
            has_begun: false,
            is_waiting: false,
            round_began: Instant(0),
            round_taken: 0,
        }
    }

    /// Messages that may wait here or be on their way.
    pub(super) fn window(&self) -> u32 {
        if self.has_begun { self.window.max(self.is_waiting.into()) } else { 0 }
    }

    /// Notes that the application asks for a message and none is there.
    pub(super) fn on_wait(&mut self, now: Instant) {
        (self.has_begun, self.is_waiting) = (true, true);
        let is_quick = now.since(self.round_began) <= ROUND && self.round_taken > 0;
        if !self.is_fixed && is_quick && self.round_taken.saturating_mul(2) >= self.window {
            self.window = self.window.saturating_mul(2).clamp(1, self.max);
            self.round_taken = 0;
        }
    }

    /// Notes that the application took a message that had waited here for `waited`.
    pub(super) fn on_taken(&mut self, now: Instant, waited: Duration, count: u32) {
        (self.has_begun, self.is_waiting) = (true, false);
        if now.since(self.round_began) > ROUND {
            (self.round_began, self.round_taken) = (now, 0);
        }
        self.round_taken = self.round_taken.saturating_add(count);
        if !self.is_fixed && waited > WAIT_MAX {
            (0..count).for_each(|_| self.window -= self.window.div_ceil(8));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(1000 + millis)
    }

    #[test]
    fn an_application_with_long_jobs_gets_one_message_at_a_time() {
        let mut prefetch = Prefetch::new(None, 256);
        assert_eq!(prefetch.window(), 0, "its application has not asked");
        for hour in 0..5 {
            prefetch.on_wait(at(hour * 3_600_000));
            assert_eq!(prefetch.window(), 1);
            prefetch.on_taken(at(hour * 3_600_000 + 1), Duration::ZERO, 1);
            assert_eq!(prefetch.window(), 0, "other consumers can begin the next message");
        }
    }

    #[test]
    fn the_window_grows_to_its_maximum_within_a_few_round_trips() {
        let mut prefetch = Prefetch::new(None, 256);
        let mut round_trips = 0;
        while prefetch.window() < 256 {
            prefetch.on_wait(at(2 * round_trips));
            (0..prefetch.window())
                .for_each(|_| prefetch.on_taken(at(2 * round_trips + 1), Duration::ZERO, 1));
            round_trips += 1;
            assert!(round_trips < 12);
        }
        // The application becomes slow, so prefetched messages wait.
        (0..40).for_each(|n| prefetch.on_taken(at(1000 * n), Duration::from_secs(9), 1));
        assert_eq!(prefetch.window(), 0);
    }

    #[test]
    fn a_fixed_window_does_not_change() {
        let mut prefetch = Prefetch::new(Some(20), 256);
        prefetch.on_wait(at(0));
        prefetch.on_taken(at(1), Duration::from_secs(9), 1);
        assert_eq!(prefetch.window(), 20);
    }
}
