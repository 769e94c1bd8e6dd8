//! Tells the program's log when the client has not been served for a while (promise P8). Calls
//! with a deadline fail by themselves, but a consumer would wait without a word.

use std::time::Duration;

use swarmmq_protocol::time::Instant;
use swarmmq_session::reconnect::ConnectFailure;

use crate::{ConnectionState, Error, events::StateSender};

const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Time until the first report. A failover takes less.
const LASTING: Duration = Duration::from_secs(5);
/// Time between two reports.
const REPORT_PAUSE: Duration = Duration::from_secs(60);

/// What the client has seen and said.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    next_check: Instant,
    /// Since when it is not served, and when it reports that next.
    present: Option<(Instant, Instant)>,
    /// Why the latest attempt to connect has failed.
    last_failure: String,
}

impl Trouble {
    pub(super) fn failed(&mut self, failure: &ConnectFailure<Error>) {
        self.last_failure = match failure {
            ConnectFailure::Refused { error, .. } => error.to_string(),
            ConnectFailure::Full(cause) | ConnectFailure::Transient(cause) => cause.clone(),
        };
    }

    /// When the driver has to wake. It does so anyway for its pings and attempts.
    pub(super) fn next_check(&self) -> Option<Instant> {
        self.present.map(|_| self.next_check)
    }

    /// Notes why the client is not served now, and returns what to report.
    fn check(&mut self, now: Instant, why: Option<String>) -> Option<String> {
        self.next_check = now + CHECK_PAUSE;
        let Some(why) = why else {
            let (since, next) = self.present.take()?;
            let seconds = now.since(since).as_secs();
            return (next > since + LASTING).then(|| format!("served again after {seconds} s"));
        };
        let (since, next) = self.present.get_or_insert((now, now + LASTING));
        (now >= *next).then(|| {
            *next = now + REPORT_PAUSE;
            format!("for {} s: {why}; the client keeps trying", now.since(*since).as_secs())
        })
    }

    /// What to report now, if anything. `obstacle`: why a consumer cannot subscribe.
    pub(super) fn report(
        &mut self,
        now: Instant,
        state: &StateSender,
        obstacle: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        if now < self.next_check {
            return None;
        }
        let why = match state.own() {
            ConnectionState::Connected { .. } => obstacle(),
            ConnectionState::Degraded { reason, .. } => Some(reason),
            ConnectionState::Disconnected => Some(format!("no connection ({})", self.last_failure)),
            ConnectionState::Rejected { error } => Some(error.to_string()),
            ConnectionState::Closed => None,
        };
        self.check(now, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_trouble_is_reported_then_each_minute_and_at_its_end() {
        let mut trouble = Trouble::default();
        let reported = (0..100).filter(|second| {
            let why = matches!(second, 2..6 | 10..80).then(String::new);
            trouble.check(Instant::from_millis(second * 1_000), why).is_some()
        });
        assert_eq!(Vec::from_iter(reported), [15, 75, 80]);
    }
}
