//! An ordered map for the messages that are in work. Their offsets are mostly consecutive, and they
//! come and go in order. A `BTreeMap` then moves values and rebalances at nearly every step.
//!
//! Here 64 offsets share a page: a bitmap, and the values of its set bits. Source: "Ideal hash
//! trees", Bagwell 2001.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    fmt,
    ops::{Index, RangeInclusive},
};

const PAGE_OFFSETS: u64 = u64::BITS as u64;

use bytes::BytesMut;
use swarmmq_codec::{DecodeError, Field, Reader, put_number};

/// An offset, perhaps after something that sorts first.
pub trait Key: Copy + Ord {
    /// The offset.
    fn offset(self) -> u64;
    /// The same key with another offset.
    fn at(self, offset: u64) -> Self;
}

impl Key for u64 {
    fn offset(self) -> u64 {
        self
    }

    fn at(self, offset: u64) -> Self {
        offset
    }
}

impl<T: Copy + Ord> Key for (T, u64) {
    fn offset(self) -> u64 {
        self.1
    }

    fn at(self, offset: u64) -> Self {
        (self.0, offset)
    }
}

/// The first key of its page, and its bit there.
fn locate<K: Key>(key: K) -> (K, u64) {
    let slot = key.offset() % PAGE_OFFSETS;
    (key.at(key.offset() - slot), 1 << slot)
}

/// At least one value.
#[derive(Clone, PartialEq, Eq)]
struct Page<V> {
    bits: u64,
    values: VecDeque<V>,
}

impl<V> Page<V> {
    /// The place that the value of `bit` has, or would have.
    fn search(&self, bit: u64) -> Result<usize, usize> {
        let at = (self.bits & (bit - 1)).count_ones() as usize;
        if self.bits & bit == 0 { Err(at) } else { Ok(at) }
    }

    fn iter<K: Key>(&self, first: K) -> impl Iterator<Item = (K, &V)> + Clone {
        self.values.iter().scan(self.bits, move |bits, value| {
            let slot = bits.trailing_zeros();
            *bits &= *bits - 1;
            Some((first.at(first.offset() + u64::from(slot)), value))
        })
    }
}

/// Its methods mean what those of a `BTreeMap` do. One key costs O(log pages).
#[derive(Clone, PartialEq, Eq)]
pub struct OffsetMap<K, V> {
    pages: BTreeMap<K, Page<V>>,
    len: usize,
}

impl<K, V> Default for OffsetMap<K, V> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), len: 0 }
    }
}

impl<K: Key, V> OffsetMap<K, V> {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no key.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        let (first, bit) = locate(*key);
        let page = self.pages.get(&first)?;
        page.values.get(page.search(bit).ok()?)
    }

    /// Whether `key` has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (first, bit) = locate(*key);
        let page = self.pages.get_mut(&first)?;
        page.values.get_mut(page.search(bit).ok()?)
    }

    /// Returns the value that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (first, bit) = locate(key);
        let empty = || Page { bits: 0, values: VecDeque::with_capacity(1) };
        let page = self.pages.entry(first).or_insert_with(empty);
        match page.search(bit) {
            Ok(at) => return Some(std::mem::replace(&mut page.values[at], value)),
            Err(at) if at == page.values.len() => page.values.push_back(value),
            Err(at) => page.values.insert(at, value),
        }
        page.bits |= bit;
        self.len += 1;
        None
    }

    /// Returns the value that `key` had.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (first, bit) = locate(*key);
        let Entry::Occupied(mut entry) = self.pages.entry(first) else { return None };
        let page = entry.get_mut();
        let value = match page.search(bit).ok()? {
            0 => page.values.pop_front(),
            at => page.values.remove(at),
        };
        page.bits &= !bit;
        self.len -= 1;
        if page.bits == 0 {
            entry.remove();
        } else if page.values.len() <= page.values.capacity() / 4 {
            // A consumer can keep one message of each page, and memory is planned by messages.
            page.values.shrink_to_fit();
        }
        value
    }

    /// All keys and values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> + Clone {
        self.pages.iter().flat_map(|(first, page)| page.iter(*first))
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = K> {
        self.iter().map(|(key, _)| key)
    }

    /// The lowest key.
    pub fn first_key(&self) -> Option<K> {
        let (first, page) = self.pages.first_key_value()?;
        page.iter(*first).next().map(|(key, _)| key)
    }

    /// All values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.pages.values().flat_map(|page| &page.values)
    }

    /// All values, in the order of their keys.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.pages.values_mut().flat_map(|page| &mut page.values)
    }

    /// The entries with these keys, in order.
    pub fn range(&self, keys: RangeInclusive<K>) -> impl Iterator<Item = (K, &V)> {
        let (from, to) = keys.into_inner();
        let all = self.pages.range(locate(from).0..).flat_map(|(first, page)| page.iter(*first));
        all.skip_while(move |(key, _)| *key < from).take_while(move |(key, _)| *key <= to)
    }
}

impl<K: Key + Field, V: Field> Field for OffsetMap<K, V> {
    fn put(&self, out: &mut BytesMut) {
        put_number(out, self.len as u64);
        for (key, value) in self.iter() {
            key.put(out);
            value.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut map = Self::default();
        BTreeMap::read(reader)?.into_iter().for_each(|(key, value)| _ = map.insert(key, value));
        Ok(map)
    }
}

impl<K: Key, V> Index<&K> for OffsetMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has a value")
    }
}

impl<K: Key + fmt::Debug, V: fmt::Debug> fmt::Debug for OffsetMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::split_mix::mix;

    use super::*;

    #[test]
    fn it_behaves_as_an_ordered_map_and_gives_memory_back() {
        let (mut map, mut model) = (OffsetMap::default(), BTreeMap::new());
        let key_of = |draw: u64| (draw % 2, (draw / 2 % 200).wrapping_sub(70));
        for step in 0..10_000 {
            let (key, other) = (key_of(mix(step)), key_of(mix(!step)));
            let is_filling = step / 2500 % 2 == 0;
            if is_filling || step % 64 == 0 {
                assert_eq!(map.insert(key, step), model.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            assert_eq!((map.len(), map.get(&other)), (model.len(), model.get(&other)));
            let keys = key.min(other)..=key.max(other);
            assert!(map.range(keys.clone()).eq(model.range(keys).map(|(key, it)| (*key, it))));
            assert!(map.pages.values().all(|it| it.values.capacity() < 4 * it.values.len()));
        }
        assert!(map.keys().eq(model.keys().copied()) && map.values().eq(model.values()));
    }
}
