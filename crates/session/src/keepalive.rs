//! Keepalive of a client's connection: detects nodes that no longer respond. A stalled process
//! keeps its connections open but answers nothing.
//!
//! The client sends a `Ping` on a quiet connection. The first one follows soon after other traffic,
//! later ones are increasingly rare. Only a `Ping` without a response counts against the
//! connection. Time in which the client itself was not scheduled does not count, because it could
//! not receive anything.
//!
//! A client that is near its node and has work under way waits less: the cluster replaces a stalled
//! leader within a quarter of a second, and the client should have left it by then.

use std::time::Duration;

use swarmmq_protocol::{frame::FrameKind, time::Instant};

/// Quiet time before the first `Ping` after other traffic. It doubles with every `Pong` that
/// nothing else follows.
const PING_AFTER_FIRST: Duration = Duration::from_millis(200);
/// Least that is left of [`PING_AFTER_FIRST`] for a client with work under way.
const PING_AFTER_BUSY_MIN: Duration = Duration::from_millis(60);
/// Bytes that arrive at most this far apart are a stream, whose end is worth a quick `Ping`.
const STREAM_GAP_MAX: Duration = Duration::from_millis(20);
/// Longest pause between two pings while another response is awaited.
const PING_AFTER_MAX_AWAITING: Duration = Duration::from_secs(1);
/// Time after which a sent frame no longer counts as awaiting a response. Some frames get none.
const AWAITING_MAX: Duration = Duration::from_secs(30);
/// Most time between two calls of [`Keepalive::poll`] that counts. A longer gap means that the
/// client was not scheduled.
const POLL_GAP_MAX: Duration = Duration::from_millis(100);
/// Initial value of [`FailoverTimeout`].
const FAILOVER_FIRST: Duration = Duration::from_millis(400);
/// Largest value of [`FailoverTimeout`]. After this time without a failover it returns to its
/// initial value.
const FAILOVER_MAX: Duration = Duration::from_secs(10);

/// How long a connection may leave a `Ping` unanswered.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Time for a response after which the connection counts as dead. Also the longest pause before
    /// a `Ping`.
    pub dead: Duration,
    /// Time for a response after which the client looks for another connection. `None`: there is no
    /// other node to use.
    pub failover: Option<Duration>,
}

/// What to do about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a `Ping` now.
    SendPing,
    /// Look for another connection and use it once it is open. This one may still respond.
    FailOver,
    /// Close the connection.
    Close,
}

#[derive(Clone, Copy, Debug)]
struct PendingPing {
    /// Time without a response in which the client was running.
    waited: Duration,
    polled_at: Instant,
    /// It was sent early, because work was under way.
    is_urgent: bool,
}

/// State of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    quiet_since: Instant,
    ping_after: Duration,
    /// When the first frame was sent that may still get a response. A `Pong` does not count as one.
    awaiting_since: Option<Instant>,
    ping: Option<PendingPing>,
    /// Replaces [`PING_AFTER_FIRST`] while work is under way. The time until a failover shrinks in
    /// the same proportion.
    ping_after_busy: Duration,
    /// The latest two arrivals came closely together.
    is_streaming: bool,
    arrived_at: Instant,
}

impl Keepalive {
    /// State of a connection that was authenticated just now.
    pub fn new(now: Instant) -> Self {
        Self {
            quiet_since: now,
            ping_after: PING_AFTER_FIRST,
            awaiting_since: None,
            ping: None,
            ping_after_busy: PING_AFTER_FIRST,
            is_streaming: false,
            arrived_at: Instant(0),
        }
    }

    /// Lets the limits follow the distance. `time`: of the handshake, two or three round trips.
    #[must_use]
    pub fn after_handshake(self, time: Duration) -> Self {
        Self { ping_after_busy: time.clamp(PING_AFTER_BUSY_MIN, PING_AFTER_FIRST), ..self }
    }

    /// Notes that a frame other than `Ping` or `Pong` is being sent.
    pub fn on_send(&mut self, now: Instant) {
        if self.is_awaiting(now) {
            return;
        }
        self.awaiting_since = Some(now);
        self.quiet_since = now;
        self.ping_after = PING_AFTER_FIRST;
    }

    /// Notes that any bytes arrived.
    pub fn on_bytes(&mut self, now: Instant) {
        self.is_streaming =
            now.since(std::mem::replace(&mut self.arrived_at, now)) <= STREAM_GAP_MAX;
        self.quiet_since = now;
        self.ping = None;
    }

    /// Notes which kind of frame the bytes contained.
    pub fn on_frame(&mut self, kind: FrameKind) {
        if kind == FrameKind::Pong {
            self.ping_after = self.ping_after.saturating_mul(2);
        } else {
            self.awaiting_since = None;
            self.ping_after = PING_AFTER_FIRST;
        }
    }

    /// Decides what to do, if anything. The caller calls this after every opportunity to read, and
    /// at [`Keepalive::next_poll`].
    pub fn poll(&mut self, now: Instant, timeouts: Timeouts) -> Option<Action> {
        let ping_at = self.quiet_since + self.pause_before_ping(now, timeouts);
        let failover = self.failover_time(timeouts);
        let Some(ping) = &mut self.ping else {
            if now < ping_at {
                return None;
            }
            let is_urgent = self.is_urgent(now);
            self.ping = Some(PendingPing { waited: Duration::ZERO, polled_at: now, is_urgent });
            return Some(Action::SendPing);
        };
        ping.waited += now.since(ping.polled_at).min(POLL_GAP_MAX);
        ping.polled_at = now;
        match ping.waited {
            waited if waited >= timeouts.dead => Some(Action::Close),
            waited if failover.is_some_and(|time| waited >= time) => Some(Action::FailOver),
            _ => None,
        }
    }

    /// Whether a `Ping` is unanswered.
    pub fn is_ping_pending(&self) -> bool {
        self.ping.is_some()
    }

    /// Next time at which [`Keepalive::poll`] may return something new.
    pub fn next_poll(&self, now: Instant, timeouts: Timeouts) -> Instant {
        let Some(ping) = &self.ping else {
            return self.quiet_since + self.pause_before_ping(now, timeouts);
        };
        let ends = [Some(timeouts.dead), self.failover_time(timeouts)].into_iter().flatten();
        let left = ends.filter(|end| *end > ping.waited).map(|end| end - ping.waited).min();
        ping.polled_at + left.map_or(POLL_GAP_MAX, |left| left.min(POLL_GAP_MAX))
    }

    fn is_awaiting(&self, now: Instant) -> bool {
        self.awaiting_since.is_some_and(|since| now.since(since) < AWAITING_MAX)
    }

    fn pause_before_ping(&self, now: Instant, timeouts: Timeouts) -> Duration {
        if timeouts.failover.is_none() {
            return timeouts.dead;
        }
        let longest = if self.is_awaiting(now) { PING_AFTER_MAX_AWAITING } else { timeouts.dead };
        let pause = if self.is_urgent(now) { self.ping_after_busy } else { self.ping_after };
        pause.min(longest).min(timeouts.dead)
    }

    /// Whether work is under way, and the node has not answered a `Ping` since.
    fn is_urgent(&self, now: Instant) -> bool {
        self.ping_after == PING_AFTER_FIRST && (self.is_streaming || self.is_awaiting(now))
    }

    fn failover_time(&self, timeouts: Timeouts) -> Option<Duration> {
        let is_urgent = self.ping.is_some_and(|ping| ping.is_urgent);
        let part = if is_urgent { self.ping_after_busy } else { PING_AFTER_FIRST };
        let millis = |time: Duration| time.as_millis() as u32;
        Some(timeouts.failover? * millis(part) / millis(PING_AFTER_FIRST))
    }
}

/// Time that a client waits for a response before it looks for another connection.
///
/// It doubles after each time that it ran out, because the network or the client's own machine may
/// just be slow.
#[derive(Clone, Copy, Debug)]
pub struct FailoverTimeout {
    time: Duration,
    expired_at: Option<Instant>,
}

impl Default for FailoverTimeout {
    fn default() -> Self {
        Self { time: FAILOVER_FIRST, expired_at: None }
    }
}

impl FailoverTimeout {
    /// Time for a response at the moment.
    pub fn current(&self, now: Instant) -> Duration {
        let is_calm = self.expired_at.is_none_or(|last| now.since(last) >= FAILOVER_MAX);
        if is_calm { FAILOVER_FIRST } else { self.time }
    }

    /// Notes that the time ran out: a connection was given up, or would have been if it had not
    /// responded after all.
    pub fn on_expired(&mut self, now: Instant) {
        self.time = self.current(now).saturating_mul(2).min(FAILOVER_MAX);
        self.expired_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: Timeouts =
        Timeouts { dead: Duration::from_secs(5), failover: Some(Duration::from_millis(400)) };

    fn at(millis: u64) -> Instant {
        Instant::from_millis(1_000_000 + millis)
    }

    /// Actions and their times while nothing arrives until `until`, with calls exactly when they
    /// are due.
    fn without_input(
        keepalive: &mut Keepalive,
        from: u64,
        until: u64,
        timeouts: Timeouts,
    ) -> Vec<(u64, Action)> {
        let (mut now, mut actions) = (at(from), Vec::new());
        while now <= at(until) {
            if let Some(action) = keepalive.poll(now, timeouts)
                && actions.last().is_none_or(|(_, last)| *last != action)
            {
                actions.push((now.since(at(0)).as_millis() as u64, action));
            }
            now = now.max(keepalive.next_poll(now, timeouts)).max(now + Duration::from_millis(1));
        }
        actions
    }

    /// Answers every `Ping` at once until `until`. Returns when they were sent.
    fn with_pongs(keepalive: &mut Keepalive, until: u64) -> Vec<u64> {
        let mut pings = Vec::new();
        for millis in 0..until {
            match keepalive.poll(at(millis), TIMEOUTS) {
                None => {}
                Some(Action::SendPing) => {
                    pings.push(millis);
                    keepalive.on_bytes(at(millis));
                    keepalive.on_frame(FrameKind::Pong);
                }
                other => panic!("{other:?}"),
            }
        }
        pings
    }

    #[test]
    fn failover_starts_after_600_ms_without_a_response_and_the_connection_closes_later() {
        let mut keepalive = Keepalive::new(at(0));
        keepalive.on_bytes(at(90));
        keepalive.on_send(at(100));
        let actions = without_input(&mut keepalive, 100, 6000, TIMEOUTS);
        assert_eq!(
            actions,
            [(300, Action::SendPing), (700, Action::FailOver), (5300, Action::Close)]
        );
    }

    #[test]
    fn a_near_client_leaves_sooner_but_only_with_work_under_way() {
        let times = |handshake_ms, arrivals: &[u64], sends: bool| {
            let handshake = Duration::from_millis(handshake_ms);
            let mut keepalive = Keepalive::new(at(0)).after_handshake(handshake);
            arrivals.iter().for_each(|millis| keepalive.on_bytes(at(*millis)));
            if sends {
                keepalive.on_send(at(100));
            }
            let actions = without_input(&mut keepalive, 100, 1_000, TIMEOUTS);
            actions.into_iter().map(|(millis, _)| millis - 100).collect::<Vec<_>>()
        };
        assert_eq!([times(5, &[], true), times(5, &[95, 100], false)], [[60, 180]; 2]);
        assert_eq!(times(100, &[], true), [100, 300]);
        assert_eq!([times(900, &[], true), times(5, &[0, 100], false)], [[200, 600]; 2]);
    }

    #[test]
    fn sending_more_frames_does_not_delay_the_detection() {
        let mut keepalive = Keepalive::new(at(0));
        let mut actions = (0..700).map(|millis| {
            keepalive.on_send(at(millis));
            keepalive.poll(at(millis), TIMEOUTS)
        });
        assert_eq!(actions.position(|action| action == Some(Action::FailOver)), Some(600));
    }

    #[test]
    fn pings_become_rarer_while_a_node_answers_only_pings() {
        let mut keepalive = Keepalive::new(at(0));
        let pings = with_pongs(&mut keepalive, 30_000);
        assert_eq!(pings, [200, 600, 1400, 3000, 6200, 11_200, 16_200, 21_200, 26_200]);
        keepalive.on_send(at(30_000));
        assert_eq!(
            without_input(&mut keepalive, 30_000, 30_600, TIMEOUTS),
            [(30_200, Action::SendPing), (30_600, Action::FailOver)]
        );
    }

    #[test]
    fn pings_are_at_most_a_second_apart_while_a_response_is_awaited() {
        let mut keepalive = Keepalive::new(at(0));
        keepalive.on_send(at(0));
        let pings = with_pongs(&mut keepalive, 36_000);
        assert_eq!(pings[..5], [200, 600, 1400, 2400, 3400]);
        let longest = pings.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert_eq!(longest, Some(5000), "a response is not awaited for ever: {pings:?}");
    }

    #[test]
    fn time_in_which_the_client_was_not_scheduled_does_not_count() {
        let mut keepalive = Keepalive::new(at(0));
        keepalive.on_send(at(0));
        assert_eq!(keepalive.poll(at(250), TIMEOUTS), Some(Action::SendPing));
        assert_eq!(keepalive.poll(at(60_000), TIMEOUTS), None, "a minute that counts as 100 ms");
        assert_eq!(keepalive.poll(at(120_000), TIMEOUTS), None);
        keepalive.on_bytes(at(120_000));
        assert_eq!(keepalive.poll(at(120_000), TIMEOUTS), None);
        assert!(!keepalive.is_ping_pending());
    }

    #[test]
    fn any_bytes_that_arrive_count_as_a_response() {
        let mut keepalive = Keepalive::new(at(0));
        keepalive.on_send(at(0));
        assert_eq!(
            without_input(&mut keepalive, 0, 650, TIMEOUTS),
            [(200, Action::SendPing), (600, Action::FailOver)]
        );
        keepalive.on_bytes(at(660));
        keepalive.on_frame(FrameKind::Published);
        assert_eq!(without_input(&mut keepalive, 660, 850, TIMEOUTS), []);
    }

    #[test]
    fn without_another_node_only_the_long_timeout_applies() {
        let only_node = Timeouts { failover: None, ..TIMEOUTS };
        let mut keepalive = Keepalive::new(at(0));
        keepalive.on_send(at(0));
        let actions = without_input(&mut keepalive, 0, 11_000, only_node);
        assert_eq!(actions, [(5000, Action::SendPing), (10_000, Action::Close)]);
    }

    #[test]
    fn the_failover_timeout_doubles_each_time_and_resets_after_ten_calm_seconds() {
        let mut timeout = FailoverTimeout::default();
        let mut times = Vec::new();
        for second in 0..7 {
            times.push(timeout.current(at(second * 1000)).as_millis());
            timeout.on_expired(at(second * 1000));
        }
        assert_eq!(times, [400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        assert_eq!(timeout.current(at(15_900)).as_millis(), 10_000);
        assert_eq!(timeout.current(at(16_000)).as_millis(), 400);
    }
}
