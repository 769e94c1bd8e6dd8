//! Deduplication keys that applications gave their messages, with the offset of the message that
//! has each key.
//!
//! A shard remembers a key for [`FORGET_AFTER`] from its message on, as long as a silent producer.
//! It does not matter what happens to the message. No key is forgotten earlier: at the limit new
//! ones are refused. This is durable state: only `apply` changes it.

use std::collections::{BTreeMap, VecDeque};

use swarmmq_protocol::{
    id::{DedupHash, Offset},
    limits::{DEDUP_KEYS_PER_SHARD_MAX, FORGET_AFTER},
    time::WallTime,
};

use crate::codec::{Malformed, Reader};

/// One key and the message that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Taken {
    at: WallTime,
    key: DedupHash,
    offset: Offset,
}

/// All deduplication keys that a shard remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupKeys {
    /// Keys in order of time, which is also the order of offsets.
    taken: VecDeque<Taken>,
    /// Offset of the latest message with each key.
    offsets: BTreeMap<DedupHash, Offset>,
}

impl DedupKeys {
    /// Offset of the message with `key`, unless it is below `first`. Lower offsets belong to an
    /// address that was removed.
    pub(super) fn find(&self, key: &DedupHash, first: Offset) -> Option<Offset> {
        self.offsets.get(key).copied().filter(|offset| *offset >= first)
    }

    /// Whether the limit is reached.
    pub(super) fn is_full(&self) -> bool {
        self.taken.len() >= DEDUP_KEYS_PER_SHARD_MAX
    }

    /// Remembers that the message at `offset` has `key`. The caller has checked the limit.
    pub(super) fn take(&mut self, at: WallTime, key: DedupHash, offset: Offset) {
        self.taken.push_back(Taken { at, key, offset });
        self.offsets.insert(key, offset);
    }

    /// Forgets expired keys. Cost: O(forgotten keys).
    pub(super) fn forget(&mut self, time: WallTime) {
        while let Some(oldest) =
            self.taken.front().filter(|oldest| time.since(oldest.at) > FORGET_AFTER)
        {
            // After its address was removed, a later message may have taken the key again.
            if self.offsets.get(&oldest.key) == Some(&oldest.offset) {
                self.offsets.remove(&oldest.key);
            }
            self.taken.pop_front();
        }
    }

    /// All keys with the time and offset of their messages, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (WallTime, DedupHash, Offset)> {
        self.taken.iter().map(|taken| (taken.at, taken.key, taken.offset))
    }

    /// Number of remembered keys.
    pub fn len(&self) -> usize {
        self.taken.len()
    }

    /// Whether no key is remembered.
    pub fn is_empty(&self) -> bool {
        self.taken.is_empty()
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.taken.len() as u32).to_be_bytes());
        for Taken { at, key, offset } in &self.taken {
            out.extend_from_slice(&at.0.to_be_bytes());
            out.extend_from_slice(&key.0);
            out.extend_from_slice(&offset.0.to_be_bytes());
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut keys = Self::default();
        for _ in 0..r.u32()? {
            let (at, key) = (WallTime(r.u64()?), DedupHash(r.array()?));
            keys.take(at, key, Offset(r.u64()?));
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const T: WallTime = WallTime(1_000_000_000);
    const FIRST: Offset = Offset(0);

    fn key(n: u64) -> DedupHash {
        DedupHash((u128::from(n) << 64).to_be_bytes())
    }

    #[test]
    fn a_key_is_forgotten_when_its_time_is_over() {
        let mut keys = DedupKeys::default();
        keys.take(T, key(1), Offset(3));
        keys.take(T.plus(Duration::from_secs(1)), key(2), Offset(4));
        keys.forget(T.plus(FORGET_AFTER));
        assert_eq!(keys.find(&key(1), FIRST), Some(Offset(3)));
        keys.forget(T.plus(FORGET_AFTER + Duration::from_millis(1)));
        assert_eq!((keys.find(&key(1), FIRST), keys.find(&key(2), FIRST)), (None, Some(Offset(4))));
    }

    #[test]
    fn a_key_taken_again_is_remembered_from_its_latest_message_on() {
        let mut keys = DedupKeys::default();
        keys.take(T, key(1), Offset(3));
        assert_eq!(keys.find(&key(1), Offset(5)), None, "it was of an address that was removed");
        keys.take(T.plus(Duration::from_secs(9)), key(1), Offset(6));
        keys.forget(T.plus(FORGET_AFTER + Duration::from_secs(1)));
        assert_eq!((keys.find(&key(1), Offset(5)), keys.len()), (Some(Offset(6)), 1));
    }

    #[test]
    fn a_full_table_forgets_no_key_early() {
        let mut keys = DedupKeys::default();
        (0..DEDUP_KEYS_PER_SHARD_MAX as u64).for_each(|n| keys.take(T, key(n), Offset(n)));
        assert!(keys.is_full());
        keys.forget(T.plus(FORGET_AFTER));
        assert!(keys.is_full() && keys.find(&key(0), FIRST).is_some());
        keys.forget(T.plus(FORGET_AFTER + Duration::from_millis(1)));
        assert!(keys.is_empty());
    }

    #[test]
    fn keys_survive_encoding_and_decoding() {
        let mut keys = DedupKeys::default();
        keys.take(T, key(1), Offset(3));
        keys.take(T, key(1), Offset(7));
        let mut bytes = Vec::new();
        keys.put(&mut bytes);
        let mut reader = Reader::new(&bytes);
        assert_eq!(DedupKeys::read(&mut reader).unwrap(), keys);
        reader.end().unwrap();
    }
}
