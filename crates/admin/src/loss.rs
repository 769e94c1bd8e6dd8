//! What a change of its settings can delete of the messages that an address stores (promise P9).

use std::time::Duration;

use crate::address::{AddressInfo, Settings};

/// One way in which a change can delete stored messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Settled messages are kept only for this lower minimum age.
    MinAge(Duration),
    /// Messages expire at this lower maximum age.
    MaxAge(Duration),
    /// Messages that expire no longer become dead letters.
    NoDeadLetters,
    /// Settled messages give way to new ones, because a shard exceeds this lower limit of bytes.
    BacklogBytes(u64),
}

/// Whether `changes` has a setting that can delete. Otherwise nothing has to be counted.
pub fn can_delete(changes: &Settings) -> bool {
    changes.min_age.is_some()
        || changes.backlog_bytes_max.is_some()
        || changes.max_age.is_some_and(|age| !age.is_zero())
        || changes.dead_letters_expired == Some(false)
}

/// What `changes` can delete, at once or earlier than before: each cause with the most messages
/// that it can take. `info` must have the responses of all shards.
pub fn losses(info: &AddressInfo, changes: &Settings) -> Vec<(Cause, u64)> {
    let (old, stored) = (&info.settings, info.shards.iter().map(|it| it.messages).sum::<u64>());
    // Unread messages stay. How those of several groups overlap is not known here.
    let unread = info.groups.iter().map(|group| group.lag_messages).max();
    let kept = unread.map_or(0, |unread| stored.saturating_sub(unread + info.delayed));
    let min_age = changes.min_age.filter(|age| Some(*age) < old.min_age);
    let is_lower = |age: &Duration| old.max_age.is_none_or(|old| old.is_zero() || *age < old);
    let max_age = changes.max_age.filter(|age| !age.is_zero()).filter(is_lower);
    let drops =
        (old.dead_letters_expired, changes.dead_letters_expired) == (Some(true), Some(false));
    let fullest = info.shards.iter().map(|shard| shard.bytes).max().unwrap_or(0);
    let is_exceeded = |limit: &u64| Some(*limit) < old.backlog_bytes_max && *limit <= fullest;
    let keeps_settled = old.min_age.is_some_and(|age| !age.is_zero());
    let backlog_bytes = changes.backlog_bytes_max.filter(is_exceeded).filter(|_| keeps_settled);
    let all = [
        min_age.map(|age| (Cause::MinAge(age), kept)),
        max_age.map(|age| (Cause::MaxAge(age), stored)),
        drops.then_some((Cause::NoDeadLetters, stored)),
        backlog_bytes.map(|limit| (Cause::BacklogBytes(limit), kept)),
    ];
    all.into_iter().flatten().filter(|(_, count)| *count > 0).collect()
}
