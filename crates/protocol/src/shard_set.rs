//! The shards of an address (docs/decisions/0007-ring.md).

use std::fmt;

use bytes::{BufMut, BytesMut};

use crate::{
    codec::{DecodeError, Reader},
    id::ShardId,
    limits::SHARDS_MAX,
};

const WORDS: usize = (SHARDS_MAX / u64::BITS) as usize;

/// A set of data shards, in the order of their numbers. It allocates nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardSet([u64; WORDS]);

impl ShardSet {
    /// The shards from 0 to `count` - 1. Panics above [`SHARDS_MAX`].
    pub fn first(count: u32) -> Self {
        (0..count).map(ShardId).collect()
    }

    /// Whether `shard` is one of them.
    pub fn contains(&self, shard: ShardId) -> bool {
        self.0.get(shard.0 as usize / 64).is_some_and(|word| word >> (shard.0 % 64) & 1 == 1)
    }

    /// Adds a shard. Panics at a number from [`SHARDS_MAX`] on.
    pub fn insert(&mut self, shard: ShardId) {
        self.0[shard.0 as usize / 64] |= 1 << (shard.0 % 64);
    }

    /// Number of shards.
    pub fn len(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The shards, by ascending number.
    pub fn iter(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..).zip(self.0).flat_map(|(at, mut word): (u32, u64)| {
            std::iter::from_fn(move || {
                let bit = (word != 0).then(|| word.trailing_zeros())?;
                word &= word - 1;
                Some(ShardId(at * 64 + bit))
            })
        })
    }

    /// One bit for each shard, lowest first, without zero bytes at the end.
    pub fn to_bitmap(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = self.0.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        bytes
    }

    /// Reverses [`ShardSet::to_bitmap`]. `None`: there are too many bytes.
    pub fn from_bitmap(bytes: &[u8]) -> Option<Self> {
        let mut set = Self::default();
        for (at, byte) in bytes.iter().enumerate() {
            *set.0.get_mut(at / 8)? |= u64::from(*byte) << (at % 8 * 8);
        }
        Some(set)
    }

    /// Appends the count and the numbers, as frames have them.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.len() as u16);
        self.iter().for_each(|shard| out.put_u32(shard.0));
    }

    /// Reverses [`ShardSet::put`]. The numbers must ascend.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (count, mut least) = (reader.u16()?, 0);
        let next = |_| {
            let number = Some(reader.u32()?).filter(|number| (least..SHARDS_MAX).contains(number));
            least = number.ok_or(DecodeError::Invalid("shards"))? + 1;
            Ok(ShardId(least - 1))
        };
        (0..count).map(next).collect()
    }
}

impl FromIterator<ShardId> for ShardSet {
    /// Panics at a number from [`SHARDS_MAX`] on.
    fn from_iter<I: IntoIterator<Item = ShardId>>(shards: I) -> Self {
        let mut set = Self::default();
        shards.into_iter().for_each(|shard| set.insert(shard));
        set
    }
}

impl fmt::Debug for ShardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|shard| shard.0)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_survives_both_encodings() {
        let numbers = [0, 9, 63, 64, 255].map(ShardId);
        let set: ShardSet = numbers.into_iter().rev().collect();
        assert!(set.iter().eq(numbers) && set.len() == 5);
        assert!(set.contains(ShardId(64)) && !set.contains(ShardId::CLUSTER));
        assert_eq!(ShardSet::from_bitmap(&set.to_bitmap()), Some(set));
        assert_eq!(ShardSet::first(9).to_bitmap(), [255, 1]);
        let mut bytes = BytesMut::new();
        set.put(&mut bytes);
        assert_eq!(ShardSet::read(&mut Reader::new(bytes.freeze())), Ok(set));
    }

    #[test]
    fn numbers_that_repeat_or_are_too_high_are_refused() {
        for bytes in [&[0, 2, 0, 0, 0, 7, 0, 0, 0, 7][..], &[0, 1, 0, 0, 1, 0]] {
            let read = ShardSet::read(&mut Reader::new(bytes.to_vec().into()));
            assert_eq!(read, Err(DecodeError::Invalid("shards")));
        }
        assert_eq!(ShardSet::from_bitmap(&[1; 33]), None);
    }
}
