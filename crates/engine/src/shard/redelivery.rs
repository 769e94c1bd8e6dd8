//! When a message that came back is delivered again, and when it becomes a dead letter instead.
//!
//! This is part of [`State::apply`], so all replicas decide alike. Nodes cannot read headers: a
//! consumer that wants another delay names it in its nack (`client/src/consumer.rs`).

use std::time::Duration;

use swarmmq_protocol::{
    id::{Address, GroupName},
    limits::{BACKOFF_FIRST, BACKOFF_MAX},
};

use super::{
    event::{Cause, Order, Returned},
    queue::Retry,
    state::State,
};
use crate::bug::Bug;

impl State {
    /// Counts the attempt that has ended, and sets the time of the next one.
    pub(super) fn give_back(&mut self, address: &Address, name: &GroupName, item: &Returned) {
        let time = self.time;
        let Some(queue) = self.queues.get_mut(address) else { return };
        // With order `total` a delay would let newer messages overtake. With order `key` it delays
        // only messages of the same key.
        let keeps_order = queue.order == Order::Total;
        let one_by_one = self.bugs.has(Bug::ReturnOneByOne);
        let offset = item.offset.0;
        let exists = queue.messages.contains_key(&offset);
        let Some(group) = queue.groups.get_mut(name) else { return };
        if !exists || !group.wants(offset) || group.attempt(offset) != item.attempt {
            return;
        }
        let retry = group.retries.entry(offset).or_insert(Retry { attempt: 1, ..Retry::default() });
        retry.attempt = retry.attempt.saturating_add(1);
        let is_failure = !matches!(item.cause, Cause::Released | Cause::Deferred { .. });
        if is_failure {
            retry.failures = retry.failures.saturating_add(1);
        }
        let failures = retry.failures;
        retry.not_before = match item.cause {
            Cause::Released | Cause::Expired if one_by_one => {
                time.plus(back_off(failures + 1, offset))
            }
            Cause::Released => time,
            Cause::Expired if keeps_order => time,
            Cause::Refused { delay: Some(delay) } | Cause::Deferred { delay } => time.plus(delay),
            Cause::Refused { delay: None } | Cause::Expired => {
                time.plus(back_off(failures, offset))
            }
        };
        if is_failure && queue.is_last_failure(failures) {
            let last = match item.cause {
                Cause::Expired => "the lease ran out".to_owned(),
                _ if item.reason.is_empty() => "refused by the consumer".to_owned(),
                _ => item.reason.clone(),
            };
            let reason = format!("{failures} failed attempts, the last: {last}");
            self.dead_letter_message(address, name, offset, (&reason, item.attempt.0));
        }
    }
}

/// Pause before the next delivery after `failures` failures. It doubles from 1 s to 60 s and varies
/// by 20 % with the offset.
fn back_off(failures: u32, offset: u64) -> Duration {
    let doubled =
        BACKOFF_FIRST.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(BACKOFF_MAX);
    let spread = offset.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(u64::from(failures)) % 401;
    doubled.mul_f64(0.8 + spread as f64 / 1000.0)
}
