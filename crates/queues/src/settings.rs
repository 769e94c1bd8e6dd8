//! What the catalog decides for a queue and its groups. Each shard keeps a copy, so that a new
//! leader follows it before it has heard of the catalog (promise P2).

use std::time::Duration;

use swarmmq_admin::{address, group::Controls};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    frame::StartAt,
    limits::{
        ATTEMPTS_MAX, BACKOFF_FIRST, BACKOFF_MAX, DEDUP_WINDOW, LEASE, PLAINTEXT_BYTES_DEFAULT,
        ciphertext_bytes_max,
    },
    position::Mark,
    time::WallTime,
};

record! {
    /// Settings of an address that operators can change.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Settings {
        /// Minimum age: messages stay at least this long, settled or not.
        pub min_age: Duration,
        /// Failed attempts after which a message is dead-lettered.
        pub attempts_max: u32,
        /// Length of a lease.
        pub lease: Duration,
        /// Largest backlog of one shard, in sealed bytes. Beyond it publishing is refused.
        pub backlog_bytes_max: u64,
        /// Time for which a deduplication key is remembered.
        pub dedup_window: Duration,
        /// Delay of messages that name none.
        pub delay: Duration,
        /// Time after which a message expires, from when it became ready. Zero: never.
        pub max_age: Duration,
        /// Whether expired messages become dead letters. Otherwise they are deleted.
        pub dead_letters_expired: bool,
        /// Pause after the first failed attempt. It doubles with every further one.
        pub backoff_first: Duration,
        /// Longest pause after a failed attempt.
        pub backoff_max: Duration,
        /// Time without messages and consumers after which the address is removed. Zero: never.
        pub expire_after: Duration,
        /// Limit for body and headers of one message, in bytes.
        pub message_bytes_max: u64,
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            min_age: Duration::ZERO,
            attempts_max: ATTEMPTS_MAX,
            lease: LEASE,
            backlog_bytes_max: 16 << 30,
            dedup_window: DEDUP_WINDOW,
            delay: Duration::ZERO,
            max_age: Duration::ZERO,
            dead_letters_expired: false,
            backoff_first: BACKOFF_FIRST,
            backoff_max: BACKOFF_MAX,
            expire_after: Duration::ZERO,
            message_bytes_max: PLAINTEXT_BYTES_DEFAULT as u64,
        }
    }
}

impl Settings {
    /// Settings of the dead-letter queue. It has no minimum and no maximum age: messages stay until
    /// they are settled.
    pub fn for_dead_letters(&self) -> Self {
        let Self { min_age, delay, max_age, dead_letters_expired, expire_after, .. } =
            Self::default();
        Self { min_age, delay, max_age, dead_letters_expired, expire_after, ..self.clone() }
    }

    /// Whether a message is within the limit of size, as far as its ciphertext shows that.
    #[inline]
    pub fn takes(&self, ciphertext_bytes: usize) -> bool {
        ciphertext_bytes <= ciphertext_bytes_max(self.message_bytes_max as usize)
    }

    /// All settings, as operators see them.
    pub fn to_wire(&self) -> address::Settings {
        address::Settings {
            min_age: Some(self.min_age),
            attempts_max: Some(self.attempts_max),
            lease: Some(self.lease),
            backlog_bytes_max: Some(self.backlog_bytes_max),
            dedup_window: Some(self.dedup_window),
            delay: Some(self.delay),
            max_age: Some(self.max_age),
            dead_letters_expired: Some(self.dead_letters_expired),
            backoff_first: Some(self.backoff_first),
            backoff_max: Some(self.backoff_max),
            expire_after: Some(self.expire_after),
            message_bytes_max: Some(self.message_bytes_max),
            shards: None,
        }
    }

    /// These settings with `changes`.
    pub fn changed(&self, changes: &address::Settings) -> Self {
        Self {
            min_age: changes.min_age.unwrap_or(self.min_age),
            attempts_max: changes.attempts_max.unwrap_or(self.attempts_max),
            lease: changes.lease.unwrap_or(self.lease),
            backlog_bytes_max: changes.backlog_bytes_max.unwrap_or(self.backlog_bytes_max),
            dedup_window: changes.dedup_window.unwrap_or(self.dedup_window),
            delay: changes.delay.unwrap_or(self.delay),
            max_age: changes.max_age.unwrap_or(self.max_age),
            dead_letters_expired: changes.dead_letters_expired.unwrap_or(self.dead_letters_expired),
            backoff_first: changes.backoff_first.unwrap_or(self.backoff_first),
            backoff_max: changes.backoff_max.unwrap_or(self.backoff_max),
            expire_after: changes.expire_after.unwrap_or(self.expire_after),
            message_bytes_max: changes.message_bytes_max.unwrap_or(self.message_bytes_max),
        }
    }
}

variants! {
    /// Where a new group starts reading.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Start {
        /// At the oldest stored message.
        Oldest = 0,
        /// After the newest message.
        End = 1,
        /// At the first message published at this time or later.
        Time(WallTime) = 2,
        /// At or after a position. From data format 4 on.
        Position(Mark) = 3,
    }
}

/// The start that a client has named.
pub fn start_of(start: StartAt) -> Start {
    match start {
        StartAt::Oldest => Start::Oldest,
        StartAt::End => Start::End,
        StartAt::Time(time) => Start::Time(time),
        StartAt::Position(mark) => Start::Position(mark),
    }
}

record! {
    /// The controls of a group as of one change.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct VersionedControls {
        /// [`Catalog::controlled_at`] after that change. 0: there was none.
        pub version: u64,
        /// Stamp of that change.
        pub set_at: WallTime,
        /// The pause and the limits.
        pub controls: Controls,
    }
}

impl VersionedControls {
    /// Changes the end of a pause that has one, and the stamp.
    pub fn move_pause(&mut self, change: impl FnOnce(&mut WallTime, &mut WallTime)) {
        if ![WallTime(0), Controls::UNTIL_RESUMED].contains(&self.controls.paused_until) {
            change(&mut self.set_at, &mut self.controls.paused_until);
        }
    }
}
