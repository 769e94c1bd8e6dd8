//! When a message is delivered: its delay, its time to live and its priority, and what its
//! deduplication key means.
//!
//! These are options in the clear header of a [sealed message](crate::envelope), so nodes can read
//! them and cannot change them.

use std::time::Duration;

use bytes::BufMut;

use crate::{
    job::{BatchId, JobOptions, Membership},
    limits::{DEDUP_WINDOW_MAX, DELAY_MAX},
    order::Order,
    time::WallTime,
};

const DELAY_KIND: u8 = 1;
const AT_KIND: u8 = 2;
const TTL_KIND: u8 = 3;
const PRIORITY_KIND: u8 = 4;
const REPLACES_KIND: u8 = 5;
const DEDUP_FOR_KIND: u8 = 6;
const KEEP_KIND: u8 = 7;
const ATTEMPTS_KIND: u8 = 8;
const BACKOFF_FIRST_KIND: u8 = 9;
const BACKOFF_MAX_KIND: u8 = 10;
const UNIQUE_KIND: u8 = 11;
const TICK_KIND: u8 = 12;
const BATCH_KIND: u8 = 13;

/// Which of the ready messages of a group are preferred. Sorted by urgency, the most urgent first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Nine of thirteen deliveries, while all priorities wait.
    High,
    /// Three of thirteen.
    #[default]
    Normal,
    /// One of thirteen.
    Low,
}

impl Priority {
    /// All priorities, the most urgent first.
    pub const ALL: [Self; 3] = [Self::High, Self::Normal, Self::Low];

    /// Number on the wire and on disk.
    pub const fn to_u8(self) -> u8 {
        match self {
            Self::Normal => 0,
            Self::High => 1,
            Self::Low => 2,
        }
    }

    /// Priority for a number on the wire or on disk. `None`: unknown number.
    #[inline]
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|priority| priority.to_u8() == number)
    }

    /// Name on the command line and in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::High => "high",
            Self::Normal => "normal",
            Self::Low => "low",
        }
    }

    /// Priority with this name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|priority| priority.text() == text)
    }
}

/// When a message joins the order of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// This long after the shard has stored it. The clock of the producer does not matter.
    After(Duration),
    /// At this time of the cluster's clock. A time in the past: at once.
    At(WallTime),
}

/// What a producer says about the delivery of one message. The default says nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryOptions {
    /// `None`: after the default delay of the address.
    pub due: Option<Due>,
    /// Time from being stored, after which no delivery of the message begins.
    pub ttl: Option<Duration>,
    /// Only for the orders `key` and `none`.
    pub priority: Priority,
    /// It takes the place of the message with its deduplication key, if no group has leased that.
    pub replaces: bool,
    /// Its deduplication key is taken for exactly this time, whatever becomes of the message.
    /// `None`: while the message is stored, and then for the window of the address.
    pub dedup_for: Option<Duration>,
    /// Its record, its attempts and its batch.
    pub job: JobOptions,
}

/// Why the options of a message are refused. Nothing was stored. Blame: caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    /// The delay exceeds [`DELAY_MAX`].
    #[error("a message can be delayed by at most 366 days")]
    DelayTooLong,
    /// The message could never be delivered.
    #[error("the message would expire before it is due")]
    ExpiresFirst,
    /// The time exceeds [`DEDUP_WINDOW_MAX`].
    #[error("a deduplication key can be taken for at most 30 days")]
    DedupTooLong,
    /// A priority would break the order.
    #[error("a priority needs an address of order key or none, and this one has order total")]
    PriorityInTotalOrder,
    /// One of the [`JobOptions`] exceeds its limit.
    #[error(
        "a job has at most 1000 attempts, pauses for at most 7 days, and keeps its record for at \
         most 366 days"
    )]
    JobOutOfRange,
    /// The two say different things about its name.
    #[error("the name of a unique job cannot be taken for a fixed time")]
    UniqueForFixedTime,
}

impl DeliveryOptions {
    /// Checks what a client can know. Only the cluster's clock says how far away a time is.
    pub fn check(&self, order: Order) -> Result<(), DeliveryError> {
        self.delay(WallTime(u64::MAX), order, Duration::ZERO).map(drop)
    }

    /// Whether the header needs no options for these.
    #[inline]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The delay of a message that is stored at `now`, in an address with this order and this
    /// default delay.
    #[inline]
    pub fn delay(
        &self,
        now: WallTime,
        order: Order,
        default: Duration,
    ) -> Result<Duration, DeliveryError> {
        let delay = match self.due {
            None => default,
            Some(Due::After(delay)) => delay,
            Some(Due::At(time)) => time.since(now),
        };
        if delay > DELAY_MAX {
            Err(DeliveryError::DelayTooLong)
        } else if self.ttl.is_some_and(|ttl| ttl.as_millis() <= delay.as_millis()) {
            Err(DeliveryError::ExpiresFirst)
        } else if self.dedup_for > Some(DEDUP_WINDOW_MAX) {
            Err(DeliveryError::DedupTooLong)
        } else if self.priority != Priority::Normal && order == Order::Total {
            Err(DeliveryError::PriorityInTotalOrder)
        } else if !self.job.is_in_range() {
            Err(DeliveryError::JobOutOfRange)
        } else if self.job.is_unique && self.dedup_for.is_some() {
            Err(DeliveryError::UniqueForFixedTime)
        } else {
            Ok(delay)
        }
    }

    /// Kind and value of each option, by ascending kind.
    fn fields(&self) -> impl Iterator<Item = (u8, u64)> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let due = self.due.map(|due| match due {
            Due::After(delay) => (DELAY_KIND, millis(delay.saturating_add(ALMOST_A_MILLI))),
            Due::At(time) => (AT_KIND, time.0),
        });
        let priority = Some(self.priority).filter(|it| *it != Priority::Normal);
        let priority = priority.map(|it| (PRIORITY_KIND, it.to_u8().into()));
        let ttl = self.ttl.map(|ttl| (TTL_KIND, millis(ttl)));
        let dedup_for = self.dedup_for.map(|time| (DEDUP_FOR_KIND, millis(time)));
        let job = [
            (KEEP_KIND, self.job.keep_s),
            (ATTEMPTS_KIND, self.job.attempts_max),
            (BACKOFF_FIRST_KIND, self.job.backoff_first_ms),
            (BACKOFF_MAX_KIND, self.job.backoff_max_ms),
            (UNIQUE_KIND, self.job.is_unique.into()),
            (TICK_KIND, self.job.is_tick.into()),
        ];
        let job = job.into_iter().filter(|(_, value)| *value > 0);
        [due, ttl, priority, self.replaces.then_some((REPLACES_KIND, 1)), dedup_for]
            .into_iter()
            .flatten()
            .chain(job.map(|(kind, value)| (kind, value.into())))
    }

    /// Bytes of the options field of a header, with its length. 0: it has none.
    pub(crate) fn encoded_bytes(&self) -> usize {
        if self.is_default() {
            return 0;
        }
        1 + self.fields().count() * FIELD_BYTES + self.job.batch.map_or(0, |_| 2 + BATCH_BYTES)
    }

    pub(crate) fn put(&self, out: &mut impl BufMut) {
        if self.is_default() {
            return;
        }
        out.put_u8(self.encoded_bytes() as u8 - 1);
        for (kind, value) in self.fields() {
            out.put_slice(&[kind, 8]);
            out.put_u64(value);
        }
        if let Some(Membership { batch, generation }) = self.job.batch {
            out.put_slice(&[BATCH_KIND, BATCH_BYTES as u8]);
            out.put_slice(&batch.0);
            out.put_u32(generation);
        }
    }

    /// Reads options whose lengths were checked. What this version does not understand is ignored.
    pub(crate) fn read(mut bytes: &[u8]) -> Self {
        let mut options = Self::default();
        while let [kind, length, rest @ ..] = bytes {
            let (value, rest) = rest.split_at(usize::from(*length));
            bytes = rest;
            if *kind == BATCH_KIND {
                options.job.batch = read_membership(value);
            }
            let Ok(value) = value.try_into().map(u64::from_be_bytes) else { continue };
            let small = u32::try_from(value).unwrap_or(u32::MAX);
            match *kind {
                DELAY_KIND => options.due = Some(Due::After(Duration::from_millis(value))),
                AT_KIND => options.due = Some(Due::At(WallTime(value))),
                TTL_KIND => options.ttl = Some(Duration::from_millis(value)),
                PRIORITY_KIND => {
                    let known = u8::try_from(value).ok().and_then(Priority::from_u8);
                    options.priority = known.unwrap_or_default();
                }
                REPLACES_KIND => options.replaces = value == 1,
                DEDUP_FOR_KIND => options.dedup_for = Some(Duration::from_millis(value)),
                KEEP_KIND => options.job.keep_s = small,
                ATTEMPTS_KIND => options.job.attempts_max = small,
                BACKOFF_FIRST_KIND => options.job.backoff_first_ms = small,
                BACKOFF_MAX_KIND => options.job.backoff_max_ms = small,
                UNIQUE_KIND => options.job.is_unique = value == 1,
                TICK_KIND => options.job.is_tick = value == 1,
                _ => {}
            }
        }
        options
    }
}

fn read_membership(value: &[u8]) -> Option<Membership> {
    let (batch, generation) = value.split_first_chunk()?;
    let generation = u32::from_be_bytes(generation.try_into().ok()?);
    Some(Membership { batch: BatchId(*batch), generation })
}

/// The id of a batch, and a generation.
const BATCH_BYTES: usize = 20;

/// Kind, length and a value of eight bytes.
const FIELD_BYTES: usize = 10;
/// Rounds a delay up: nothing may arrive early.
const ALMOST_A_MILLI: Duration = Duration::from_nanos(999_999);

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn options_survive_encoding() {
        for due in [None, Some(Due::After(Duration::ZERO)), Some(Due::At(WallTime(7)))] {
            let options = DeliveryOptions {
                due,
                ttl: Some(SECOND),
                priority: Priority::Low,
                replaces: true,
                dedup_for: Some(2 * SECOND),
                job: JobOptions {
                    keep_s: 7,
                    attempts_max: 8,
                    backoff_first_ms: 9,
                    backoff_max_ms: 10,
                    is_unique: true,
                    is_tick: true,
                    batch: Some(Membership { batch: BatchId([11; 16]), generation: 12 }),
                },
            };
            let mut bytes = Vec::new();
            options.put(&mut bytes);
            assert_eq!(bytes.len(), options.encoded_bytes());
            assert_eq!(DeliveryOptions::read(&bytes[1..]), options);
        }
    }

    #[test]
    fn what_could_never_be_delivered_is_refused() {
        let check = |due, ttl, priority, order| {
            DeliveryOptions { due, ttl, priority, ..Default::default() }.delay(
                WallTime(5_000),
                order,
                2 * SECOND,
            )
        };
        let plain = |due, ttl| check(due, ttl, Priority::Normal, Order::Total);
        assert_eq!(plain(None, None), Ok(2 * SECOND));
        assert_eq!(plain(Some(Due::At(WallTime(1))), None), Ok(Duration::ZERO));
        assert_eq!(plain(None, Some(2 * SECOND)), Err(DeliveryError::ExpiresFirst));
        let too_late = Some(Due::After(DELAY_MAX + SECOND));
        assert_eq!(plain(too_late, None), Err(DeliveryError::DelayTooLong));
        assert!(check(None, None, Priority::High, Order::Total).is_err());
        assert!(check(None, None, Priority::High, Order::Key).is_ok());
    }
}
