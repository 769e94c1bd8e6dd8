//! An ordered map for the messages that are in work. Their offsets are mostly consecutive, and the
//! same happens to all of a batch. So one value stands for a range, which is split only where a
//! part is treated differently.
//!
//! Source: the in-flight batches of Kafka's share groups (KIP-932).

use std::{
    collections::BTreeMap,
    fmt,
    ops::{Index, Range},
};

use bytes::BytesMut;

use crate::codec::{DecodeError, Field, Reader, put_number};

/// An offset, perhaps after something that sorts first. A range stays within one such prefix.
pub trait Key: Copy + Ord {
    /// The offset.
    fn offset(self) -> u64;

    /// The same key with another offset.
    fn at(self, offset: u64) -> Self;

    /// The range of `count` keys that begins with this one. It ends before the highest offset.
    #[inline]
    fn span(self, count: u64) -> Range<Self> {
        self..self.at(self.offset().saturating_add(count))
    }
}

impl Key for u64 {
    #[inline]
    fn offset(self) -> u64 {
        self
    }

    #[inline]
    fn at(self, offset: u64) -> Self {
        offset
    }
}

impl<T: Copy + Ord> Key for (T, u64) {
    #[inline]
    fn offset(self) -> u64 {
        self.1
    }

    #[inline]
    fn at(self, offset: u64) -> Self {
        (self.0, offset)
    }
}

/// Number of keys in `keys`.
#[inline]
pub fn count_of<K: Key>(keys: &Range<K>) -> u64 {
    keys.end.offset() - keys.start.offset()
}

/// Each key in `keys`.
pub fn keys_of<K: Key>(keys: Range<K>) -> impl Iterator<Item = K> + Clone {
    (keys.start.offset()..keys.end.offset()).map(move |offset| keys.start.at(offset))
}

/// Adds `next` to a list of ranges, or to the last one if it continues that.
#[inline]
pub fn push_range<K: Key>(ranges: &mut Vec<Range<K>>, next: Range<K>) {
    match ranges.last_mut() {
        Some(last) if last.end == next.start => last.end = next.end,
        _ => ranges.push(next),
    }
}

/// Values by key. Neighbours with equal values are always joined, so equal maps have equal ranges.
/// An operation costs O(log ranges) for each range that it touches, however long that is.
///
/// ```
/// use swarmmq_protocol::range_map::RangeMap;
///
/// let mut leases = RangeMap::default();
/// leases.insert(0..1000, "held");
/// leases.update(10..11, |_, lease| *lease = "begun");
/// leases.remove(0..10);
/// assert_eq!(Vec::from_iter(leases.ranges()), [(10..11, &"begun"), (11..1000, &"held")]);
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct RangeMap<K, V> {
    /// By first key: the offset behind the range, and its value.
    ranges: BTreeMap<K, (u64, V)>,
    len: u64,
}

impl<K, V> Default for RangeMap<K, V> {
    fn default() -> Self {
        Self { ranges: BTreeMap::new(), len: 0 }
    }
}

impl<K: Key, V> RangeMap<K, V> {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Number of ranges.
    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Whether it has no key.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The whole range that has `key`, and its value.
    #[inline]
    pub fn range_of(&self, key: K) -> Option<(Range<K>, &V)> {
        if self.is_empty() {
            return None;
        }
        let (first, (end, value)) = self.ranges.range(..=key).next_back()?;
        (key < first.at(*end)).then(|| (*first..first.at(*end), value))
    }

    /// The value of `key`.
    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        self.range_of(*key).map(|(_, value)| value)
    }

    /// Whether `key` has a value.
    #[inline]
    pub fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The lowest key.
    pub fn first_key(&self) -> Option<K> {
        self.ranges.first_key_value().map(|(first, _)| *first)
    }

    /// All ranges and their values, in order.
    pub fn ranges(&self) -> impl Iterator<Item = (Range<K>, &V)> + Clone {
        self.ranges.iter().map(|(first, (end, value))| (*first..first.at(*end), value))
    }

    /// The parts of its ranges that are within `keys`, in order.
    pub fn within(&self, keys: Range<K>) -> impl Iterator<Item = (Range<K>, &V)> + Clone {
        let Range { start, end } = keys;
        let whole = self.range_of(start).filter(|_| start < end);
        let all = self.ranges.range(whole.map_or(start, |(it, _)| it.start)..end.max(start));
        all.map(move |(first, (last, value))| (start.max(*first)..end.min(first.at(*last)), value))
    }

    /// Each key and its value, in order. Cost: O(keys).
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> + Clone {
        self.ranges().flat_map(|(keys, value)| keys_of(keys).map(move |key| (key, value)))
    }

    /// Each key, in order. Cost: O(keys).
    pub fn keys(&self) -> impl Iterator<Item = K> + Clone {
        self.iter().map(|(key, _)| key)
    }
}

impl<K: Key, V: Clone + PartialEq> RangeMap<K, V> {
    /// Gives all `keys` this value. Returns how many of them had one before.
    pub fn insert(&mut self, keys: Range<K>, value: V) -> u64 {
        let replaced = self.remove(keys.clone());
        self.fill(keys, value);
        replaced
    }

    /// Removes `keys`. Returns how many of them had a value.
    pub fn remove(&mut self, mut keys: Range<K>) -> u64 {
        let before = self.len;
        while let Some((taken, _)) = self.take_last(&keys) {
            keys.end = taken.start;
        }
        before - self.len
    }

    /// Removes and returns the first part of a range that is within `keys`.
    pub fn take_first(&mut self, keys: Range<K>) -> Option<(Range<K>, V)> {
        let (first, _) = self.within(keys).next()?;
        self.take_last(&first)
    }

    /// Changes the values of those `keys` that have one, range by range and in order.
    pub fn update(&mut self, mut keys: Range<K>, mut change: impl FnMut(Range<K>, &mut V)) {
        while let Some((taken, mut value)) = self.take_first(keys.clone()) {
            change(taken.clone(), &mut value);
            keys.start = taken.end;
            self.fill(taken, value);
        }
    }

    /// Changes all values, range by range and in order.
    pub fn update_all(&mut self, mut change: impl FnMut(Range<K>, &mut V)) {
        for (first, (end, mut value)) in std::mem::take(self).ranges {
            change(first..first.at(end), &mut value);
            self.fill(first..first.at(end), value);
        }
    }

    fn take_last(&mut self, keys: &Range<K>) -> Option<(Range<K>, V)> {
        if keys.is_empty() || self.is_empty() {
            return None;
        }
        let (&first, (end, value)) = self.ranges.range_mut(..keys.end).next_back()?;
        let behind = first.at(*end);
        if behind <= keys.start {
            return None;
        }
        let taken = first.max(keys.start)..behind.min(keys.end);
        let value = if first < taken.start {
            *end = taken.start.offset();
            value.clone()
        } else {
            self.ranges.remove(&first)?.1
        };
        if taken.end < behind {
            self.ranges.insert(taken.end, (behind.offset(), value.clone()));
        }
        self.len -= count_of(&taken);
        Some((taken, value))
    }

    /// Inserts keys of which none has a value.
    fn fill(&mut self, keys: Range<K>, value: V) {
        if keys.is_empty() {
            return;
        }
        assert!(keys.start.at(keys.end.offset()) == keys.end, "a range has one prefix");
        self.len += count_of(&keys);
        let mut end = keys.end.offset();
        if self.ranges.get(&keys.end).is_some_and(|(_, next)| *next == value) {
            (end, _) = self.ranges.remove(&keys.end).expect("found above");
        }
        match self.ranges.range_mut(..keys.start).next_back() {
            Some((first, (last, before))) if first.at(*last) == keys.start && *before == value => {
                *last = end;
            }
            _ => _ = self.ranges.insert(keys.start, (end, value)),
        }
    }
}

impl<K: Key> FromIterator<K> for RangeMap<K, ()> {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let mut set = Self::default();
        keys.into_iter().for_each(|key| _ = set.insert(key.span(1), ()));
        set
    }
}

impl<V: Field + Clone + PartialEq> Field for RangeMap<u64, V> {
    fn put(&self, out: &mut BytesMut) {
        put_number(out, self.ranges.len() as u64);
        for (keys, value) in self.ranges() {
            (keys.start, count_of(&keys)).put(out);
            value.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (mut map, mut end, invalid) = (Self::default(), 0, DecodeError::Invalid("range"));
        for (at, (first, count, value)) in
            Vec::<(u64, u64, V)>::read(reader)?.into_iter().enumerate()
        {
            end = first.checked_add(count).filter(|_| first >= end).ok_or(invalid.clone())?;
            map.fill(first..end, value);
            // An empty range, or one that continues the last, would be a second encoding.
            if map.ranges.len() <= at {
                return Err(invalid);
            }
        }
        Ok(map)
    }
}

impl<K: Key, V> Index<&K> for RangeMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has a value")
    }
}

impl<K: Key + fmt::Debug, V: fmt::Debug> fmt::Debug for RangeMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.ranges()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::split_mix::mix;

    #[test]
    fn it_agrees_with_a_map_of_single_keys() {
        let (mut map, mut plain) = (RangeMap::default(), BTreeMap::new());
        for step in 0..20_000 {
            let draw = |which: u64, below: u64| mix(step * 8 + which) % below;
            let (keys, value) = ((draw(0, 2), draw(1, 40)).span(draw(2, 12)), draw(3, 2));
            let inside = Vec::from_iter(plain.range(keys.clone()).map(|(key, it)| (*key, *it)));
            let within = map.within(keys.clone());
            let found =
                within.flat_map(|(part, it): (_, &u64)| keys_of(part).map(|key| (key, *it)));
            assert_eq!(Vec::from_iter(found), inside);
            match draw(4, 4) {
                0 => {
                    assert_eq!(map.insert(keys.clone(), value), inside.len() as u64);
                    plain.extend(keys_of(keys).map(|key| (key, value)));
                }
                1 => {
                    assert_eq!(map.remove(keys.clone()), inside.len() as u64);
                    plain.retain(|key, _| !keys.contains(key));
                }
                2 => {
                    map.update(keys.clone(), |_, it| *it ^= 1);
                    plain.range_mut(keys).for_each(|(_, it)| *it ^= 1);
                }
                _ => {
                    let taken = map.take_first(keys).map(|(part, it)| {
                        keys_of(part.clone())
                            .for_each(|key| assert_eq!(plain.remove(&key), Some(it)));
                        (part.start, it)
                    });
                    assert_eq!(taken, inside.first().copied());
                }
            }
            assert!(map.iter().eq(plain.iter().map(|(key, value)| (*key, value))));
            assert_eq!(map.len(), plain.len());
            let mut pairs = map.ranges().zip(map.ranges().skip(1));
            assert!(pairs.all(|(a, b)| a.0.end != b.0.start || a.1 != b.1), "{map:?}");
        }
    }

    #[test]
    fn a_map_has_one_encoding() {
        let read = |ranges: &[(u64, u64, u8)]| RangeMap::from_bytes(ranges.to_vec().to_bytes());
        let map: RangeMap<u64, u8> = read(&[(0, 2, 7), (2, 1, 8), (9, 1, 8)]).unwrap();
        assert_eq!((map.len(), RangeMap::from_bytes(map.to_bytes())), (4, Ok(map.clone())));
        for second in [(2, 1, 7), (1, 1, 8), (5, 0, 8), (5, u64::MAX, 8)] {
            assert!(read(&[(0, 2, 7), second]).is_err(), "{second:?}");
        }
    }
}
