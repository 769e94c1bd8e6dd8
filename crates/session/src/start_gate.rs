//! Holds a job back until the rate of its group lets it start.
//!
//! The leader grants each start. A grant is good only for a moment: the jobs of a worker that was
//! stalled would otherwise start side by side.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

/// Time after which a job whose start is refused gives its message back.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A grant is good for so many pauses between two requests: a tenth of the period of the rate, and
/// 0.1 to 1 s.
const GRANT_PAUSES: u32 = 10;

/// What a job that waits for its start does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    Start,
    /// Ask the leader.
    Request,
    /// Wait until then, or with `None` for the response.
    Wait(Option<Instant>),
    GiveUp,
}

/// Factor on the time for which a grant is good. It follows a worker that is always slow or far
/// away, which would otherwise never start a job.
#[derive(Debug)]
pub(crate) struct Slowness(u32);

impl Slowness {
    pub(crate) fn new() -> Self {
        Self(1)
    }

    /// Whether a grant that was requested `age` ago is still good.
    fn accepts(&mut self, age: Duration, pause: Duration) -> bool {
        let limit = pause.saturating_mul(GRANT_PAUSES).saturating_mul(self.0);
        if age > limit {
            self.0 = self.0.saturating_mul(2);
        } else if age < limit / 4 {
            self.0 = self.0.div_ceil(2);
        }
        age <= limit
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Pausing { until: Instant },
    Requested { at: Instant, is_granted: Option<bool> },
}

/// The wait of one job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartGate {
    /// Between two requests. Zero: the group has no rate.
    pause: Duration,
    first_request: Option<Instant>,
    state: State,
}

impl StartGate {
    /// `pause`: [`Delivery::start_within`](crate::consumer::Delivery::start_within).
    pub(crate) fn new(pause: Duration) -> Self {
        Self { pause, first_request: None, state: State::Pausing { until: Instant(0) } }
    }

    pub(crate) fn on_response(&mut self, granted: bool) {
        if let State::Requested { is_granted, .. } = &mut self.state {
            *is_granted = Some(granted);
        }
    }

    pub(crate) fn poll(&mut self, now: Instant, slowness: &mut Slowness) -> Passage {
        match self.state {
            _ if self.pause.is_zero() => Passage::Start,
            State::Pausing { until } if now < until => Passage::Wait(Some(until)),
            State::Pausing { .. } => {
                self.first_request.get_or_insert(now);
                self.state = State::Requested { at: now, is_granted: None };
                Passage::Request
            }
            State::Requested { is_granted: None, .. } => Passage::Wait(None),
            State::Requested { at, is_granted: Some(is_granted) } => {
                if is_granted && slowness.accepts(now.since(at), self.pause) {
                    return Passage::Start;
                }
                if self.first_request.is_some_and(|first| now.since(first) >= WAIT_MAX) {
                    return Passage::GiveUp;
                }
                let until = now + self.pause;
                self.state = State::Pausing { until };
                Passage::Wait(Some(until))
            }
        }
    }
}
