//! What a sender says about a message as a job: its record, its attempts, and its batch.
//!
//! These are [options](crate::delivery) in the clear header of a sealed message. Nodes follow them
//! from data format 4 on. docs/decisions/0052-jobs.md has the reasons.

use std::{fmt, time::Duration};

use crate::{
    codec::{record, wrappers},
    id::{Sequence, ShardId},
    limits::{BACKOFF_LIMIT, JOB_ATTEMPTS_MAX, RECORD_KEPT_MAX, SHARDS_MAX},
};

/// The sequence under which the template of a schedule is sealed. Each tick is the same row, with
/// its time in milliseconds in place of that sequence.
pub const TEMPLATE_SEQUENCE: Sequence = Sequence(1);

/// Id of a batch of jobs: the shard that counts them, and 120 random bits. Knowing it is the right
/// to read its counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub [u8; 16]);

wrappers!(BatchId);

const _: () = assert!(SHARDS_MAX <= 1 << u8::BITS);

impl BatchId {
    /// An id for a batch in `shard`.
    pub fn new(shard: ShardId, mut random: [u8; 16]) -> Self {
        random[0] = shard.0 as u8;
        Self(random)
    }

    /// The shard that counts its jobs.
    pub fn shard(self) -> ShardId {
        ShardId(self.0[0].into())
    }

    /// Parses an id as it is displayed. `None`: any other text.
    pub fn parse(text: &str) -> Option<Self> {
        let is_hex = text.len() == 32 && text.bytes().all(|it| it.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_hex)?;
        Some(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

crate::shown_as!(BatchId => |this| this.to_string());

record! {
    /// The place of a job in a batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Membership {
        /// The batch.
        pub batch: BatchId,
        /// 0 for a job of the batch's creator, and otherwise one more than that of the job which
        /// has added it.
        pub generation: u32,
    }
}

record! {
    /// The options of a job. A number that is 0 leaves the matter to the address.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct JobOptions {
        /// Seconds for which its record stays after its end.
        pub keep_s: u32,
        /// Failed attempts after which it becomes a dead letter.
        pub attempts_max: u32,
        /// Milliseconds of the pause after its first failure.
        pub backoff_first_ms: u32,
        /// Milliseconds of its longest pause.
        pub backoff_max_ms: u32,
        /// Its name keeps other messages out only while it waits for its first delivery.
        pub is_unique: bool,
        /// It is the template of a schedule, or a tick: see [`TEMPLATE_SEQUENCE`].
        pub is_tick: bool,
        /// Its batch.
        pub batch: Option<Membership>,
    }
}

impl JobOptions {
    /// The default, for constants.
    pub const NONE: Self = Self {
        keep_s: 0,
        attempts_max: 0,
        backoff_first_ms: 0,
        backoff_max_ms: 0,
        is_unique: false,
        is_tick: false,
        batch: None,
    };

    /// Whether they say nothing.
    #[inline]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Time for which its record stays. Zero: it has none.
    pub fn keep(&self) -> Duration {
        Duration::from_secs(self.keep_s.into())
    }

    /// Only those options that a copy of the message may have too.
    #[must_use]
    pub fn for_copy(self) -> Self {
        Self { is_tick: false, batch: None, ..self }
    }

    /// Whether all numbers are within their limits.
    pub(crate) fn is_in_range(&self) -> bool {
        let longest_ms = self.backoff_first_ms.max(self.backoff_max_ms);
        self.keep() <= RECORD_KEPT_MAX
            && self.attempts_max <= JOB_ATTEMPTS_MAX
            && u128::from(longest_ms) <= BACKOFF_LIMIT.as_millis()
    }
}

/// `time` in whole seconds, rounded up, as [`JobOptions::keep_s`] has it.
pub fn keep_seconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(u32::MAX)
}
