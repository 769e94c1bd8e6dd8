//! Under which sort keys an index lists its messages, and the searches that this allows.
//!
//! The lists follow from the messages. They are never stored, so none can be damaged or missing.

use std::{ops::RangeInclusive, sync::OnceLock};

use swarmmq_protocol::{
    delivery::Priority,
    id::{KeyHash, MessageId, Offset},
    time::WallTime,
};

use super::{
    MessageIndex,
    sorted::{Entry, Loader},
};
use crate::message::Message;

/// Bits of a sort key below its [`List`].
const VALUE_BITS: u32 = 60;
const VALUE_MAX: u64 = (1 << VALUE_BITS) - 1;
/// Bits of a sort key for the hash of a key. Two for its priority are above them.
const KEY_BITS: u32 = 36;
/// The same for [`Listing::DistinctKeys`].
const DISTINCT_KEY_BITS: u32 = 28;

static MULTIPLIER: OnceLock<u128> = OnceLock::new();

/// Makes it unpredictable which keys share their place in an index. Clients choose the hashes of
/// their keys, and could otherwise make each search walk all of them.
///
/// A process that serves clients calls it before it has any queue. No result depends on `random`.
pub fn scatter_keys(random: u128) {
    MULTIPLIER.get_or_init(|| random | 1);
}

/// A hash of `value` in its highest bits.
///
/// Source: multiply-shift, in "A reliable randomized algorithm for the closest-pair problem",
/// Dietzfelbinger and others, 1997.
#[inline]
pub(super) fn scatter(value: u128) -> u128 {
    value.wrapping_mul(*MULTIPLIER.get_or_init(|| 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

/// What an index lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Listing {
    /// Nothing: it is only read in order.
    #[default]
    Nothing,
    /// Times, and messages that were stored anew.
    Times,
    /// Those, and keys.
    Keys,
    /// The same, where no two messages have one key. Fewer bits tell them apart well enough.
    DistinctKeys,
}

/// The highest bits of a sort key.
#[derive(Clone, Copy, Debug)]
enum List {
    Key,
    Due,
    Expiry,
    StoredAnew,
    Redriven,
}

impl List {
    #[inline]
    fn sort_key(self, value: u64) -> u64 {
        (self as u64) << VALUE_BITS | value.min(VALUE_MAX)
    }
}

/// The lists of an index, while its messages are read.
#[derive(Debug)]
pub(crate) struct Lists {
    pub(super) listing: Listing,
    pub(super) loader: Loader,
}

impl Lists {
    pub(crate) fn new(listing: Listing) -> Self {
        let hash_bits = if listing == Listing::Keys { KEY_BITS + 2 } else { DISTINCT_KEY_BITS };
        Self { listing, loader: Loader::new(hash_bits) }
    }

    #[inline]
    pub(crate) fn add(&mut self, offset: u64, message: &Message) {
        self.listing.each_entry(offset, message, |entry| self.loader.add(entry));
    }
}

impl Listing {
    /// `None`: keys are not listed.
    #[inline]
    fn sort_key(self, key: KeyHash, priority: Priority) -> Option<u64> {
        let hash = scatter(u128::from_le_bytes(key.0));
        match self {
            Self::Nothing | Self::Times => None,
            Self::Keys => Some((hash >> (128 - KEY_BITS)) as u64 | (priority as u64) << KEY_BITS),
            Self::DistinctKeys => Some((hash >> (128 - DISTINCT_KEY_BITS)) as u64),
        }
        .map(|value| List::Key.sort_key(value))
    }

    /// Shows `each` the entries of the message at `offset`.
    #[inline]
    pub(super) fn each_entry(self, offset: u64, message: &Message, mut each: impl FnMut(Entry)) {
        if self == Self::Nothing || message.is_plain(offset) {
            return;
        }
        let Message { key, priority, accepted_as, is_redriven, .. } = *message;
        let timing = message.timing.as_deref().copied().unwrap_or_default();
        let due = timing.due_at.map(|at| List::Due.sort_key(at.0));
        let keys = [
            key.filter(|_| due.is_none()).and_then(|key| self.sort_key(key, priority)),
            due.or(timing.expires_at.map(|at| List::Expiry.sort_key(at.0))),
            (accepted_as.0 != offset).then(|| List::StoredAnew.sort_key(accepted_as.0)),
            is_redriven.then(|| List::Redriven.sort_key(accepted_as.0)),
        ];
        keys.iter().flatten().for_each(|key| each((*key, offset)));
    }
}

impl MessageIndex {
    /// These values of one list, with their offsets.
    #[inline]
    fn listed(&self, list: List, values: RangeInclusive<u64>) -> impl Iterator<Item = Entry> {
        let (first, last) = values.into_inner();
        let own = self.sorted.iter_from((list.sort_key(first), 0), list.sort_key(last));
        own.map(|(key, offset)| (key & VALUE_MAX, offset))
    }

    /// The messages with `key` and `priority` from `from` on, whose offsets `is_chosen`.
    #[inline]
    pub(crate) fn of_key(
        &self,
        (key, priority): (KeyHash, Priority),
        from: u64,
        is_chosen: impl Fn(u64) -> bool,
    ) -> impl Iterator<Item = super::Indexed<'_>> {
        let sort_key = self.listing.sort_key(key, priority).filter(|_| self.has_any(priority));
        let listed = sort_key.into_iter().flat_map(move |it| self.sorted.iter_from((it, from), it));
        let chosen = listed.filter(move |(_, at)| is_chosen(*at)).map(|(_, at)| (at, self.at(at)));
        chosen.filter(move |(_, message)| message.key == Some(key))
    }

    /// Whether it lists the key of any message.
    pub fn has_keys(&self) -> bool {
        self.listed(List::Key, 0..=VALUE_MAX).next().is_some()
    }

    /// A message with this id. Cost: O(chunks + open messages), and the few chunks near it.
    pub(crate) fn with_id(&self, id: MessageId) -> Option<super::Indexed<'_>> {
        let fingerprint = super::packed::fingerprint(id);
        let mut candidates = self.scan(0, move |chunk| chunk.may_have(fingerprint));
        candidates.find(|(_, it)| it.sequence == id.sequence && it.id() == id)
    }

    /// The delayed messages, by the time at which they are due.
    pub(crate) fn by_due_time(&self) -> impl Iterator<Item = (WallTime, u64)> {
        self.listed(List::Due, 0..=VALUE_MAX).map(|(time, offset)| (WallTime(time), offset))
    }

    /// The other messages with a time to live, by its end.
    pub fn by_expiry(&self) -> impl Iterator<Item = (WallTime, u64)> {
        self.listed(List::Expiry, 0..=VALUE_MAX).map(|(time, offset)| (WallTime(time), offset))
    }

    /// Rising offsets of the messages whose payload the shard has accepted at another offset.
    pub(crate) fn stored_anew(&self, accepted_as: Offset) -> impl Iterator<Item = u64> {
        self.listed(List::StoredAnew, accepted_as.0..=accepted_as.0).map(|(_, offset)| offset)
    }

    /// The redriven messages, by payload and then by offset.
    pub(crate) fn redriven(&self) -> impl Iterator<Item = (Offset, u64)> {
        self.listed(List::Redriven, 0..=VALUE_MAX).map(|(of, offset)| (Offset(of), offset))
    }
}
