//! What follows a failed delivery: the back-off before the next attempt, or after the last one a
//! dead letter.

use std::time::Duration;

use super::Queue;
use crate::{
    group::Group,
    lease::{Cause, Returned},
    message::has_dead_letters,
    settings::Settings,
};

impl Queue {
    /// Whether `item` ends a lease of `group` and makes its message a dead letter.
    ///
    /// A consumer that is lost with several jobs does not show which of them is to blame. They all
    /// run once more, and workers run such suspects one at a time. So does a message that was only
    /// presumed to be begun.
    pub(crate) fn is_last_failure(&self, group: &Group, item: &Returned) -> bool {
        let offset = item.offset.0;
        let is_blamed = match item.cause {
            Cause::Lost { is_in_doubt: true } => group.is_suspect(offset),
            cause => cause.is_failure(),
        };
        is_blamed
            && group.failures(offset).saturating_add(1) >= self.settings.attempts_max
            && has_dead_letters(&self.address)
    }
}

/// Pause before the next delivery after `failures` failures. It doubles from the first pause of the
/// address to its longest, and varies by 20 % with the offset.
pub(crate) fn back_off(settings: &Settings, failures: u32, offset: u64) -> Duration {
    let factor = 1 << failures.saturating_sub(1).min(30);
    let doubled = settings.backoff_first.saturating_mul(factor).min(settings.backoff_max);
    let spread = offset.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(u64::from(failures)) % 401;
    doubled.mul_f64(0.8 + spread as f64 / 1000.0)
}
