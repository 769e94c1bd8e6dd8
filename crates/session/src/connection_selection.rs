//! Decides whether frames for a leader use the direct connection or the gateway connection,
//! depending on which responds sooner.
//!
//! The direct connection is the default, because forwarding is work for one more node. While
//! responses are slow, the gateway connection is tried. It becomes the default if three responses
//! in a row save enough time.
//!
//! After that, the direct connection is tried again now and then, with one shard only, because most
//! of those messages would be slow. The choice affects only speed: every node accepts every frame.

use std::time::Duration;

use swarmmq_protocol::{id::ShardId, time::Instant};

/// No other connection is tried while responses are faster than this.
const SLOW: Duration = Duration::from_millis(2);
/// A connection is better if it saves at least this time and a fifth. Paths between nodes use the
/// same rule.
const GAIN_MIN: Duration = Duration::from_millis(1);
/// Consecutive good responses that a connection needs before it becomes the default.
const SAMPLES: u8 = 3;
/// First pause after an unsuccessful trial. It doubles with each one.
const TRIAL_PAUSE_FIRST: Duration = Duration::from_secs(1);
/// First pause before the direct connection is tried again.
const RETURN_PAUSE_FIRST: Duration = Duration::from_secs(10);
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A trial of the connection that is not the default.
#[derive(Clone, Copy, Debug)]
struct Trial {
    /// Number of good responses so far.
    good: u8,
    /// When the first response arrived.
    since: Option<Instant>,
    /// The only shard that takes part. `None`: all shards of the leader.
    shard: Option<ShardId>,
}

/// Choice between the two connections to one leader.
#[derive(Clone, Debug)]
pub(super) struct ConnectionSelector {
    /// The gateway connection is the default.
    prefers_gateway: bool,
    /// The latest response times on the default connection, and how many are known.
    recent: [Duration; 3],
    recent_known: u8,
    trial: Option<Trial>,
    tried_at: Instant,
    /// Response time of the default connection at the last trial.
    tried_response_time: Duration,
    pause: Duration,
}

impl ConnectionSelector {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            prefers_gateway: false,
            recent: [Duration::ZERO; 3],
            recent_known: 0,
            trial: None,
            tried_at: now,
            tried_response_time: Duration::ZERO,
            pause: TRIAL_PAUSE_FIRST,
        }
    }

    /// Whether frames for `shard` use the gateway connection now.
    pub(super) fn uses_gateway(&self, shard: ShardId) -> bool {
        let is_tried = self.trial.is_some_and(|trial| trial.shard.is_none_or(|only| only == shard));
        self.prefers_gateway != is_tried
    }

    /// Records a response time of `shard`. Returns whether the default connection has changed.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        shard: ShardId,
        via_gateway: bool,
        response_time: Duration,
    ) -> bool {
        if via_gateway == self.prefers_gateway {
            self.recent.rotate_left(1);
            self.recent[2] = response_time;
            self.recent_known = (self.recent_known + 1).min(SAMPLES);
            self.start_trial_if_due(now, shard);
            return false;
        }
        // Without a trial, this response belongs to one that has ended. It says nothing about the
        // next trial.
        let Some(trial) = &mut self.trial else { return false };
        let usual = median(self.recent);
        let is_better =
            if via_gateway { saves(response_time, usual) } else { !saves(usual, response_time) };
        if !is_better {
            self.trial = None;
            self.pause = (self.pause * 2).min(TRIAL_PAUSE_MAX);
            return false;
        }
        // A sender without pauses mostly waits behind its own messages. A connection that was empty
        // until now does not show that yet, so early responses do not count.
        let since = *trial.since.get_or_insert(now);
        trial.good += u8::from(now.since(since) >= 2 * usual);
        if trial.good < SAMPLES {
            return false;
        }
        let pause = if via_gateway { RETURN_PAUSE_FIRST } else { TRIAL_PAUSE_FIRST };
        *self = Self { prefers_gateway: via_gateway, tried_at: now, pause, ..Self::new(now) };
        true
    }

    /// Starts a trial if one is due.
    fn start_trial_if_due(&mut self, now: Instant, shard: ShardId) {
        let usual = median(self.recent);
        let pause = now.since(self.tried_at);
        // Responses are much slower than at the last trial, so its result is outdated.
        let is_outdated = !self.prefers_gateway
            && pause >= TRIAL_PAUSE_FIRST
            && usual >= 2 * self.tried_response_time;
        let is_due = pause >= self.pause || is_outdated;
        if self.trial.is_some()
            || self.recent_known < SAMPLES
            || !is_due
            || !self.prefers_gateway && usual < SLOW
        {
            return;
        }
        self.trial =
            Some(Trial { good: 0, since: None, shard: self.prefers_gateway.then_some(shard) });
        (self.tried_at, self.tried_response_time) = (now, usual);
    }
}

/// Whether `one` is enough shorter than `other` to justify a change.
fn saves(one: Duration, other: Duration) -> bool {
    one + GAIN_MIN <= other && one * 5 <= other * 4
}

fn median(mut times: [Duration; 3]) -> Duration {
    times.sort_unstable();
    times[1]
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ShardId = ShardId(1);
    const TWO: ShardId = ShardId(2);

    /// A leader with the given response times in milliseconds, directly and via the gateway.
    struct Simulation {
        selector: ConnectionSelector,
        at_ms: u64,
        direct_ms: u64,
        gateway_ms: u64,
    }

    fn simulation(direct_ms: u64, gateway_ms: u64) -> Simulation {
        Simulation {
            selector: ConnectionSelector::new(Instant::from_millis(0)),
            at_ms: 0,
            direct_ms,
            gateway_ms,
        }
    }

    impl Simulation {
        /// Sends a message every 10 ms, to both shards in turn. Returns how many of each went via
        /// the gateway.
        fn send(&mut self, messages: u64) -> [u64; 2] {
            let mut counts = [0, 0];
            for number in 0..messages {
                self.at_ms += 10;
                let shard = if number % 2 == 0 { ONE } else { TWO };
                let via_gateway = self.selector.uses_gateway(shard);
                counts[number as usize % 2] += u64::from(via_gateway);
                let response_time = Duration::from_millis(if via_gateway {
                    self.gateway_ms
                } else {
                    self.direct_ms
                });
                self.selector.on_response(
                    Instant::from_millis(self.at_ms),
                    shard,
                    via_gateway,
                    response_time,
                );
            }
            counts
        }
    }

    #[test]
    fn no_trial_starts_while_responses_are_fast() {
        assert_eq!(simulation(1, 0).send(100_000), [0, 0]);
    }

    #[test]
    fn a_faster_gateway_connection_is_used_within_a_second_and_only_while_it_is_faster() {
        let mut simulation = simulation(100, 3);
        let [one, two] = simulation.send(200);
        assert!(one + two >= 95, "a second to wait, at most: {one} and {two}");
        simulation.direct_ms = 1;
        simulation.send(1_000);
        assert_eq!(simulation.send(10_000), [0, 0], "direct again, ten seconds later");
    }

    #[test]
    fn trials_become_rarer_while_both_connections_are_equally_slow() {
        let mut simulation = simulation(50, 50);
        simulation.send(30_000);
        let [one, two] = simulation.send(60_000);
        assert!((5..=11).contains(&(one + two)), "one message a minute: {one} and {two}");
    }

    #[test]
    fn a_connection_that_is_fast_only_while_empty_does_not_become_the_default() {
        let mut selector = ConnectionSelector::new(Instant::from_millis(0));
        let (mut was_via_gateway, mut since, mut count) = (false, 0, 0);
        for now in 0..60_000_u64 {
            let via_gateway = selector.uses_gateway(ONE);
            if via_gateway != was_via_gateway {
                (was_via_gateway, since) = (via_gateway, now);
            }
            count += u64::from(via_gateway);
            let response_time = Duration::from_millis((now - since).clamp(2, 25));
            selector.on_response(Instant::from_millis(now), ONE, via_gateway, response_time);
        }
        assert!((1..=300).contains(&count), "{count} of 60,000");
    }

    #[test]
    fn the_direct_connection_is_tried_again_with_one_message_of_one_shard() {
        let mut simulation = simulation(100, 3);
        simulation.send(1_000);
        let [one, two] = simulation.send(60_000);
        let direct = 60_000 - one - two;
        assert!((8..=15).contains(&direct), "{direct}");
    }

    #[test]
    fn a_direct_connection_that_becomes_slow_starts_a_trial_at_once() {
        let mut simulation = simulation(5, 5);
        simulation.send(30_000);
        simulation.direct_ms = 100;
        let [one, two] = simulation.send(200);
        assert!(one + two >= 95, "{one} and {two}");
    }
}
