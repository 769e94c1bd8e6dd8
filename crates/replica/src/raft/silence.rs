//! Notices that the leader of a busy shard has stalled, long before the election timeout.
//!
//! This costs no message: a leader sends a heartbeat at every tick anyway. The limit follows the
//! longest gaps that have ended by themselves. One silent follower decides nothing, because a
//! pre-vote needs a majority of voters that have each given up on the leader (safety rule 21).

use std::time::Duration;

use swarmmq_admin::settings::ClusterSettings;
use swarmmq_protocol::time::Instant;

/// Each tick reduces the longest gap by one part of this many: to a half in about a minute.
const GAP_DECAY: u32 = 1_024;
/// A shard counts as busy for this time after a request.
const BUSY_TIME: Duration = Duration::from_secs(1);
/// If this node runs that much later than planned, it has stalled itself, and may not have read
/// what has arrived.
const OWN_DELAY_MAX: Duration = Duration::from_millis(30);

/// When a leader is replaced.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// Shortest silence that counts. By default a tick, and most of another for delays.
    silence_min: Duration,
    /// The election timeout. Longer gaps are faults, and say nothing about the usual delays.
    pub(super) timeout: Duration,
}

impl Timing {
    pub(super) fn of(settings: &ClusterSettings) -> Self {
        Self { silence_min: settings.election_silence, timeout: settings.election_timeout }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::of(&ClusterSettings::default())
    }
}

/// What a follower has heard from its leader.
#[derive(Debug, Default)]
pub(super) struct Silence {
    pub(super) timing: Timing,
    /// The leader, and when it was last heard.
    heard: Option<(u64, Instant)>,
    /// The same for the leader that was given up last, until it is heard again.
    given_up: Option<(u64, Instant)>,
    /// For the history. Nothing resets it.
    pub(super) leader_heard_at: Option<Instant>,
    longest_gap: Duration,
    busy_until: Instant,
}

impl Silence {
    /// Notes a message of the replica `from`.
    pub(super) fn heard(&mut self, now: Instant, from: u64, is_leader: bool) {
        let given_up = self.given_up.take_if(|(replica, _)| *replica == from);
        if let Some((_, before)) = given_up.or(self.heard.filter(|(replica, _)| *replica == from)) {
            let gap = Some(now.since(before)).filter(|gap| *gap <= self.timing.timeout);
            self.longest_gap = self.longest_gap.max(gap.unwrap_or_default());
        }
        if is_leader {
            (self.heard, self.leader_heard_at) = (Some((from, now)), Some(now));
        }
    }

    /// Notes that the shard has a request.
    pub(super) fn requested(&mut self, now: Instant) {
        self.busy_until = now + BUSY_TIME.max(self.timing.silence_min * 2);
    }

    /// Lets old gaps fade. Call it at each tick.
    pub(super) fn tick(&mut self) {
        self.longest_gap -= self.longest_gap / GAP_DECAY;
    }

    /// Starts the silence anew if this node runs late for what it had `planned`.
    pub(super) fn woken(&mut self, now: Instant, planned: Instant) {
        if let Some((_, at)) = self.heard.as_mut().filter(|_| now > planned + OWN_DELAY_MAX) {
            *at = now;
        }
    }

    /// From when on `leader` is unusually silent.
    pub(super) fn ends_at(&self, leader: u64) -> Option<Instant> {
        let (_, at) = self.heard.filter(|(replica, _)| *replica == leader)?;
        Some(at + (self.longest_gap * 3 / 2).max(self.timing.silence_min))
    }

    /// The same, if the shard is busy then. An idle one can wait for the election timeout.
    pub(super) fn matters_at(&self, leader: u64) -> Option<Instant> {
        self.ends_at(leader).filter(|at| *at <= self.busy_until)
    }

    /// Notes that the leader is not followed any more.
    pub(super) fn give_up(&mut self) {
        self.given_up = self.heard.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: u64 = 7;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn only_the_silence_of_a_busy_shard_matters_and_not_after_an_own_stall() {
        let mut silence = Silence::default();
        silence.requested(at(0));
        (0..=5).for_each(|tick| silence.heard(at(tick * 100), LEADER, true));
        assert_eq!((silence.matters_at(LEADER), silence.matters_at(8)), (Some(at(680)), None));
        silence.woken(at(620), at(600));
        assert_eq!(silence.matters_at(LEADER), Some(at(680)));
        silence.woken(at(900), at(680));
        assert_eq!((silence.ends_at(LEADER), silence.matters_at(LEADER)), (Some(at(1080)), None));
    }

    #[test]
    fn a_leader_that_was_only_late_raises_the_limit_for_a_while_and_a_stalled_one_does_not() {
        for (gap, limit) in [(300, 450), (2_000, 180)] {
            let mut silence = Silence::default();
            silence.heard(at(0), LEADER, true);
            silence.give_up();
            silence.heard(at(gap), LEADER, false);
            silence.heard(at(5_000), 8, true);
            assert_eq!(silence.ends_at(8), Some(at(5_000 + limit)));
            (0..1_200).for_each(|_| silence.tick());
            assert_eq!(silence.ends_at(8), Some(at(5_180)));
        }
    }
}
