//! What follows a failed delivery: the back-off before the next attempt, or after the last one a
//! dead letter.

use std::time::Duration;

use swarmmq_protocol::job::JobOptions;

use super::Queue;
use crate::{
    bug::{Bug, Bugs},
    group::Group,
    lease::{Cause, Returned},
    message::has_dead_letters,
};

impl Queue {
    /// Whether `item` ends a lease of `group` and makes its message a dead letter.
    ///
    /// A consumer that is lost with several jobs does not show which of them is to blame. They all
    /// run once more, and workers run such suspects one at a time. So does a message that was only
    /// presumed to be begun.
    pub(crate) fn is_last_failure(&self, group: &Group, item: &Returned, bugs: Bugs) -> bool {
        let offset = item.offset.0;
        let is_blamed = match item.cause {
            Cause::Lost { is_in_doubt: true } => group.is_suspect(offset),
            cause => cause.is_failure(),
        };
        let attempts_max = match self.job_options(offset).attempts_max {
            own if own > 0 && !bugs.has(Bug::IgnoreOwnAttempts) => own,
            _ => self.settings.attempts_max,
        };
        is_blamed
            && group.failures(offset).saturating_add(1) >= attempts_max
            && has_dead_letters(&self.address)
    }

    fn job_options(&self, offset: u64) -> JobOptions {
        let message = self.messages.has_jobs().then(|| self.messages.get(offset)).flatten();
        message.map(|it| it.tracking().options).unwrap_or_default()
    }

    /// Pause before the next delivery after `failures` failures. It doubles from the first pause of
    /// the message or its address to the longest, and varies by 20 % with the offset.
    pub(crate) fn back_off(&self, failures: u32, offset: u64) -> Duration {
        let own = self.job_options(offset);
        let given = |ms: u32| (ms > 0).then(|| Duration::from_millis(ms.into()));
        let first = given(own.backoff_first_ms);
        let of_address = self.settings.backoff_max.max(first.unwrap_or_default());
        let longest = given(own.backoff_max_ms).unwrap_or(of_address);
        let factor = 1 << failures.saturating_sub(1).min(30);
        let doubled =
            first.unwrap_or(self.settings.backoff_first).saturating_mul(factor).min(longest);
        let spread =
            offset.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(u64::from(failures)) % 401;
        doubled.mul_f64(0.8 + spread as f64 / 1000.0)
    }
}
