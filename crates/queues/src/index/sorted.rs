//! An ordered set of offsets under sort keys, in about six bytes each.
//!
//! It is a B-tree whose leaves are pages of bit-packed entries. A change touches one page, so no
//! operation waits for a merge. Whole ranges of offsets are hidden at once, and swept in steps.
//!
//! Source: frame of reference, in "Compressing relations and indexes", Goldstein, Ramakrishnan and
//! Shaft, 1998.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

/// A sort key and an offset.
pub(crate) type Entry = (u64, u64);

/// Most entries in a page.
const PAGE_ENTRIES: usize = 256;
/// A page with fewer joins the one before it, if both leave that many places free.
const SPARSE_ENTRIES: usize = PAGE_ENTRIES / 8;
/// Entries by which the memory of a page grows.
const SPARE_ENTRIES: usize = 8;
/// Pages in one step of a sweep, which takes about 2 ms. Tests need several steps for small sets.
const SWEPT_PAGES: usize = if cfg!(test) { 2 } else { 256 };
/// Entries from which on a [`Loader`] uses buckets.
const BUCKETED_MIN: usize = if cfg!(test) { 8 } else { 4096 };
/// Highest bits of a hash, which choose its bucket.
const BUCKET_BITS: u32 = 10;
/// Bits for the offset of an entry in a bucket. The others have the rest of its hash.
const BUCKETED_OFFSET_BITS: u32 = 36;

/// At least one entry. Each is a number of `width` bytes: the distance of its key from that of
/// `base`, and in the low `offset_bits` the distance of its offset.
#[derive(Clone, Debug)]
struct Page {
    base: Entry,
    /// No offset is higher.
    offset_max: u64,
    offset_bits: u8,
    width: u8,
    len: u16,
    bytes: Vec<u8>,
}

fn bits_of(number: u64) -> u32 {
    u64::BITS - number.leading_zeros()
}

impl Page {
    /// Packs entries that are in order.
    fn of(entries: &[Entry]) -> Self {
        let offsets = entries.iter().map(|(_, offset)| *offset);
        let (low, offset_max) =
            offsets.fold((u64::MAX, 0), |(low, high), it| (it.min(low), it.max(high)));
        let base = (entries[0].0, low);
        let key_bits = bits_of(entries[entries.len() - 1].0 - base.0);
        let needed = bits_of(offset_max - low).max(8);
        let width = (key_bits + needed).div_ceil(8);
        // Offsets only rise, so they get the bits that are left over.
        let offset_bits = (8 * width - key_bits).min(u64::BITS) as u8;
        let bytes = Vec::with_capacity(entries.len() * width as usize);
        let len = entries.len() as u16;
        let mut page = Self { base, offset_max, offset_bits, width: width as u8, len, bytes };
        for entry in entries {
            let number = page.number_of(*entry).expect("the page is wide enough");
            page.bytes.extend_from_slice(&number.to_le_bytes()[..width as usize]);
        }
        page
    }

    /// `None`: it does not fit this page.
    #[inline]
    fn number_of(&self, (key, offset): Entry) -> Option<u128> {
        let (key, offset) = (key.checked_sub(self.base.0)?, offset.checked_sub(self.base.1)?);
        let offset_bits = u32::from(self.offset_bits);
        (bits_of(offset) <= offset_bits && bits_of(key) + offset_bits <= 8 * u32::from(self.width))
            .then(|| u128::from(key) << offset_bits | u128::from(offset))
    }

    #[inline]
    fn len(&self) -> usize {
        self.len.into()
    }

    #[inline]
    fn number(&self, at: usize) -> u128 {
        let width = usize::from(self.width);
        let rest = &self.bytes[at * width..];
        match rest.first_chunk() {
            Some(bytes) => u128::from_le_bytes(*bytes) & u128::MAX >> (128 - 8 * width),
            None => rest[..width].iter().rev().fold(0, |all, byte| all << 8 | u128::from(*byte)),
        }
    }

    #[inline]
    fn get(&self, at: usize) -> Entry {
        let number = self.number(at);
        let offset = number & ((1 << self.offset_bits) - 1);
        (self.base.0 + (number >> self.offset_bits) as u64, self.base.1 + offset as u64)
    }

    /// Number of its entries below `entry`.
    ///
    /// A page of a backlog is in no cache, so each step has three loads that do not wait for each
    /// other. Source: "k-ary search on modern processors", Schlegel, Gemulla and Lehner, 2009.
    fn rank(&self, (key, offset): Entry) -> usize {
        let Some(key) = key.checked_sub(self.base.0) else { return 0 };
        let offset = u128::from(offset.saturating_sub(self.base.1)).min(1 << self.offset_bits);
        let bound = (u128::from(key) << self.offset_bits).saturating_add(offset);
        let below = |at: usize| usize::from(self.number(at) < bound);
        let (mut low, mut count) = (0, self.len());
        while count >= 4 {
            let part = count / 4;
            low += part * (1..4).map(|it| below(low + it * part - 1)).sum::<usize>();
            count -= 3 * part;
        }
        low + (low..low + count).map(below).sum::<usize>()
    }

    fn iter_from(&self, at: usize) -> impl Iterator<Item = Entry> {
        (at..self.len()).map(|at| self.get(at))
    }

    /// Returns whether `entry` fits.
    fn insert(&mut self, at: usize, entry: Entry) -> bool {
        let Some(number) = self.number_of(entry).filter(|_| self.len() < PAGE_ENTRIES) else {
            return false;
        };
        let (width, end) = (usize::from(self.width), self.bytes.len());
        if end + width > self.bytes.capacity() {
            self.bytes.reserve_exact(SPARE_ENTRIES * width);
        }
        self.bytes.resize(end + width, 0);
        self.bytes.copy_within(at * width..end, (at + 1) * width);
        self.bytes[at * width..][..width].copy_from_slice(&number.to_le_bytes()[..width]);
        (self.offset_max, self.len) = (self.offset_max.max(entry.1), self.len + 1);
        true
    }

    fn remove(&mut self, at: usize) {
        let width = usize::from(self.width);
        self.bytes.drain(at * width..(at + 1) * width);
        self.len -= 1;
        if self.bytes.capacity() - self.bytes.len() > SPARSE_ENTRIES * width {
            self.bytes.shrink_to(self.bytes.len() + SPARE_ENTRIES * width);
        }
    }
}

/// A set of entries. An operation on one of them costs O(log entries), and at most one page.
#[derive(Clone, Debug, Default)]
pub(crate) struct SortedSet {
    /// Each under a bound: above the entries of earlier pages, and not above its own.
    pages: BTreeMap<Entry, Page>,
    /// Offsets whose entries are removed but may still be in pages. In order and apart.
    hidden: Vec<Range<u64>>,
    /// Where the sweep continues, and how often it has to reach the end until none is left.
    swept_to: Entry,
    passes_left: u8,
}

impl SortedSet {
    /// The entries from `first` on whose keys are not above `key_max`, in order.
    #[inline]
    pub(crate) fn iter_from(&self, first: Entry, key_max: u64) -> impl Iterator<Item = Entry> {
        let page = self.pages.range(..=first).next_back().map(|(_, page)| page);
        let own = page.map(|page| page.iter_from(page.rank(first)));
        // Most searches end in their first page.
        let later = std::iter::once(()).flat_map(move |()| {
            let pages = self.pages.range((Bound::Excluded(first), Bound::Unbounded));
            let pages = pages.take_while(move |(bound, _)| bound.0 <= key_max);
            pages.filter(|(_, page)| !self.hides(page.base.1, page.offset_max))
        });
        let all = own.into_iter().flatten().chain(later.flat_map(|(_, page)| page.iter_from(0)));
        all.take_while(move |(key, _)| *key <= key_max).filter(|(_, at)| !self.hides(*at, *at))
    }

    /// Whether one hidden range has the offsets from `first` to `last`.
    #[inline]
    fn hides(&self, first: u64, last: u64) -> bool {
        let next = self.hidden.get(self.hidden.partition_point(|it| it.end <= first));
        next.is_some_and(|it| it.start <= first && last < it.end)
    }

    /// Adds an entry that it does not have.
    pub(crate) fn insert(&mut self, entry: Entry) {
        let Some((_, page)) = self.pages.range_mut(..=entry).next_back() else {
            self.pages.insert((0, 0), Page::of(&[entry]));
            return;
        };
        let at = page.rank(entry);
        assert!(page.iter_from(at).next() != Some(entry), "an entry is inserted once");
        if page.insert(at, entry) {
            return;
        }
        let mut all = Vec::from_iter(page.iter_from(0));
        all.insert(at, entry);
        let (own, rest) = all.split_at(match at {
            _ if all.len() <= PAGE_ENTRIES => all.len(),
            // Times and the offsets of one key mostly come in order.
            PAGE_ENTRIES => PAGE_ENTRIES,
            _ => PAGE_ENTRIES / 2,
        });
        *page = Page::of(own);
        self.pages.extend(rest.first().map(|bound| (*bound, Page::of(rest))));
    }

    /// Removes an entry that it has.
    pub(crate) fn remove(&mut self, entry: Entry) {
        let mut pages = self.pages.range_mut(..=entry).rev();
        let (&bound, page) = pages.next().expect("the entry is in a page");
        let at = page.rank(entry);
        assert!(page.iter_from(at).next() == Some(entry), "the entry was inserted");
        page.remove(at);
        let count = page.len();
        if count >= SPARSE_ENTRIES {
            return;
        }
        match pages.next().filter(|(_, it)| it.len() + count <= PAGE_ENTRIES - SPARSE_ENTRIES) {
            _ if count == 0 => {}
            Some((_, before)) => {
                *before = Page::of(&Vec::from_iter(before.iter_from(0).chain(page.iter_from(0))));
            }
            None => return,
        }
        self.pages.remove(&bound);
    }

    /// Removes the entries at these offsets, which are never used again. Their memory stays until
    /// they are [swept](Self::sweep). Cost: O(ranges).
    pub(crate) fn remove_offsets(&mut self, ranges: Vec<Range<u64>>) {
        self.hidden.extend(ranges);
        self.hidden.sort_by_key(|range| range.start);
        self.hidden.dedup_by(|later, earlier| {
            let touches = later.start <= earlier.end;
            earlier.end = if touches { earlier.end.max(later.end) } else { earlier.end };
            touches
        });
        // Beginning anew would never reach the last pages while ranges keep coming.
        self.passes_left = if self.swept_to == (0, 0) { 1 } else { 2 };
    }

    /// Whether [`Self::sweep`] has anything to do.
    pub(crate) fn has_hidden(&self) -> bool {
        !self.hidden.is_empty()
    }

    /// Frees what is hidden in the next [`SWEPT_PAGES`] pages.
    pub(crate) fn sweep(&mut self) {
        let mut bounds = self.pages.range(self.swept_to..).map(|(bound, _)| *bound);
        let (some, next) = (Vec::from_iter(bounds.by_ref().take(SWEPT_PAGES)), bounds.next());
        let mut left = Vec::new();
        for bound in some {
            let page = self.pages.remove(&bound).expect("listed above");
            if !self.hides(page.base.1, page.offset_max) {
                left.extend(page.iter_from(0).filter(|(_, at)| !self.hides(*at, *at)));
            }
        }
        let pages = left.chunks(PAGE_ENTRIES - SPARSE_ENTRIES).map(|it| (it[0], Page::of(it)));
        self.pages.extend(pages);
        self.swept_to = next.unwrap_or_default();
        self.passes_left -= u8::from(next.is_none());
        if self.passes_left == 0 {
            self.hidden = Vec::new();
        }
    }
}

/// Makes a set of entries that all differ, and come in any order.
///
/// Millions of hashes sort faster, and in half the memory, if their highest bits first
/// divide them into buckets that fit the processor's cache.
#[derive(Debug)]
pub(crate) struct Loader {
    /// The keys below 2 to this power are hashes.
    hash_bits: u32,
    /// Each entry as the rest of its hash, and its distance from the offset of the first.
    buckets: Vec<Vec<u64>>,
    others: Vec<Entry>,
}

impl Loader {
    pub(crate) fn new(hash_bits: u32) -> Self {
        assert!(hash_bits <= BUCKET_BITS + u64::BITS - BUCKETED_OFFSET_BITS, "an entry fits");
        Self { hash_bits, buckets: Vec::new(), others: Vec::new() }
    }

    fn rest_bits(&self) -> u32 {
        self.hash_bits.saturating_sub(BUCKET_BITS)
    }

    #[inline]
    pub(crate) fn add(&mut self, entry @ (key, offset): Entry) {
        let distance = self.others.first().map_or(0, |(_, first)| offset.wrapping_sub(*first));
        let fits = key >> self.hash_bits == 0 && distance >> BUCKETED_OFFSET_BITS == 0;
        if !fits || self.others.len() < BUCKETED_MIN {
            return self.others.push(entry);
        }
        self.buckets.resize_with(1 << BUCKET_BITS, Vec::new);
        let (bucket, rest) = (key >> self.rest_bits(), key % (1 << self.rest_bits()));
        self.buckets[bucket as usize].push(rest << BUCKETED_OFFSET_BITS | distance);
    }

    pub(crate) fn finish(self) -> SortedSet {
        let (rest_bits, Self { hash_bits, buckets, mut others }) = (self.rest_bits(), self);
        let first = others.first().map_or(0, |(_, first)| *first);
        others.sort_unstable_by_key(|(key, offset)| u128::from(*key) << 64 | u128::from(*offset));
        let is_among_buckets = |(key, _): &Entry| !buckets.is_empty() && key >> hash_bits == 0;
        let (among, after) = others.split_at(others.partition_point(is_among_buckets));
        let hashed = buckets.into_iter().zip(0..).flat_map(|(mut all, bucket): (_, u64)| {
            all.sort_unstable();
            all.into_iter().map(move |it| {
                let offset = first.wrapping_add(it % (1 << BUCKETED_OFFSET_BITS));
                (bucket << rest_bits | it >> BUCKETED_OFFSET_BITS, offset)
            })
        });
        let (mut all, mut some) = (hashed.chain(after.iter().copied()), Vec::new());
        let pages = std::iter::from_fn(|| {
            some.clear();
            some.extend(all.by_ref().take(PAGE_ENTRIES - SPARSE_ENTRIES));
            some.first().map(|bound| (*bound, Page::of(&some)))
        });
        let mut set = SortedSet { pages: pages.collect(), ..SortedSet::default() };
        among.iter().for_each(|entry| set.insert(*entry));
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use swarmmq_protocol::split_mix::mix;

    use super::*;

    #[test]
    fn it_agrees_with_a_plain_set() {
        for (key_shift, offset_shift) in [(0, 0), (62, 50), (30, 44), (55, 0)] {
            let (mut set, mut plain) = (SortedSet::default(), BTreeSet::new());
            let (part, mut gone) = ((u64::MAX >> offset_shift) / 8, Vec::<Range<u64>>::new());
            for step in 0..16_000 {
                let any = (mix(3 * step) >> key_shift, mix(3 * step + 1) >> offset_shift);
                let is_removal = mix(3 * step + 2) % 8 < if step % 8000 < 4000 { 1 } else { 7 };
                let is_free = !gone.iter().any(|it| it.contains(&any.1));
                if !is_removal && is_free && plain.insert(any) {
                    set.insert(any);
                } else if let Some(found) = plain.range(any..).next().copied() {
                    plain.remove(&found);
                    set.remove(found);
                }
                if let 3000 | 3100 = step {
                    let shift = if step == 3000 { 0 } else { part / 2 };
                    gone.extend([shift..part + shift, 2 * part + shift..3 * part + shift]);
                    plain.retain(|(_, at)| !gone.iter().any(|it| it.contains(at)));
                    set.remove_offsets(gone[gone.len() - 2..].to_vec());
                } else if step == 11_000 {
                    assert!(!set.has_hidden());
                    let mut loader = Loader::new(33);
                    let mut all = Vec::from_iter(plain.iter().copied());
                    all.sort_by_key(|(key, offset)| mix(key ^ offset));
                    all.into_iter().for_each(|entry| loader.add(entry));
                    set = loader.finish();
                } else if step % 40 == 0 && set.has_hidden() {
                    set.sweep();
                }
                let count = if step % 200 == 0 { usize::MAX } else { 2 };
                let key_max = any.0.saturating_add(mix(step) >> key_shift);
                let expected = plain.range(any..=(key_max, u64::MAX)).take(count).copied();
                assert!(set.iter_from(any, key_max).take(count).eq(expected));
            }
            assert!(set.iter_from((0, 0), u64::MAX).eq(plain));
        }
    }

    #[test]
    fn an_entry_with_a_random_key_takes_less_than_seven_bytes() {
        let mut set = SortedSet::default();
        (0..50_000).for_each(|offset| set.insert((mix(offset) >> 26, offset)));
        let bytes = set.pages.values().map(|it| it.bytes.capacity() + size_of::<(Entry, Page)>());
        assert!(bytes.sum::<usize>() < 7 * 50_000);
    }
}
