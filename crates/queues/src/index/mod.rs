//! The messages of a queue by offset, in chunks. A few are open: the tail, and where messages
//! change. All others are [packed](packed), and a snapshot only names their places in the log.
//!
//! One [packed set](sorted) [lists](listing) them by key, by time and by payload.
//!
//! Where chunks begin and which are packed is local. No result of `apply` depends on it. Reasons:
//! docs/decisions/0039-packed-index.md.

mod listing;
mod packed;
mod sorted;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque, vec_deque},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use swarmmq_codec::counts::Step;
use swarmmq_protocol::{delivery::Priority, id::KeyHash};

pub(crate) use self::listing::Lists;
pub use self::{
    listing::{Listing, scatter_keys},
    packed::Packed,
};
use self::{
    packed::{Counts, Unpacking},
    sorted::SortedSet,
};
use crate::{
    message::Message,
    owner::Owner,
    payload::{Live, Position},
    usage::{Usage, Usages},
};

/// Messages in the largest chunk.
const CHUNK_MESSAGES: usize = 1024;
/// Chunks that stay open. They hold what is in work while consumers keep up.
const OPEN_MAX: usize = 6;
/// Of those, the first ones of the queue: consumers hold their messages, or get them next.
const HEAD_CHUNKS: usize = 3;
/// Chunks that one change packs. It bounds the time of that change.
const PACKED_AT_ONCE: usize = 16;
/// Most messages of whole chunks whose entries are removed one by one. More are swept later.
const UNLISTED_AT_ONCE: usize = if cfg!(test) { 16 } else { 8 * CHUNK_MESSAGES };

/// A message with its offset.
pub type Indexed<'a> = (u64, Cow<'a, Message>);

/// Messages in a full chunk.
#[derive(Clone, Copy, Debug)]
pub struct ChunkSize(usize);

impl ChunkSize {
    /// The size for a log with such segments. Small logs, as in simulations, have small chunks.
    pub fn for_segments(segment_bytes: u32) -> Self {
        Self((segment_bytes as usize >> 16).clamp(2, CHUNK_MESSAGES))
    }
}

impl Default for ChunkSize {
    fn default() -> Self {
        Self(CHUNK_MESSAGES)
    }
}

/// At least one message.
#[derive(Clone, Debug)]
pub enum Chunk {
    /// Its messages with their offsets, which can change.
    Open(VecDeque<(u64, Message)>),
    /// Their records, which take little memory. Copies of an index share them.
    Packed(Arc<Packed>),
}

impl Chunk {
    /// `None`: it is open.
    pub fn packed(&self) -> Option<&Packed> {
        self.shared().map(AsRef::as_ref)
    }

    /// The same, for a copy of its index.
    pub(crate) fn shared(&self) -> Option<&Arc<Packed>> {
        if let Self::Packed(packed) = self { Some(packed) } else { None }
    }

    /// Its messages from `offset` on.
    pub fn iter_from(&self, offset: u64) -> impl Iterator<Item = Indexed<'_>> {
        self.named_iter_from(offset)
    }

    fn named_iter_from(&self, offset: u64) -> Iter<'_> {
        match self {
            Self::Open(all) => Iter::Open(all.range(search(all, offset).unwrap_or_else(|it| it)..)),
            Self::Packed(packed) => Iter::Packed(Box::new(packed.iter_from(offset))),
        }
    }
}

enum Iter<'a> {
    Open(vec_deque::Iter<'a, (u64, Message)>),
    Packed(Box<Unpacking<'a>>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Indexed<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Open(all) => all.next().map(|(at, message)| (*at, Cow::Borrowed(message))),
            Self::Packed(all) => all.next().map(|(at, message)| (at, Cow::Owned(message))),
        }
    }
}

/// The messages of one priority, in order.
pub(crate) struct OfPriority<'a> {
    priority: Priority,
    from: u64,
    current: Option<Iter<'a>>,
    later: vec_deque::Iter<'a, (u64, Chunk)>,
}

impl<'a> OfPriority<'a> {
    /// The next message. Those with the key `unwanted` may be left out.
    #[inline]
    pub(crate) fn next(&mut self, unwanted: Option<KeyHash>) -> Option<Indexed<'a>> {
        let priority = self.priority;
        loop {
            if let Some(current) = &mut self.current
                && let Some(found) = current.find(|(_, it)| it.priority == priority)
            {
                return Some(found);
            }
            let may_match = |it: &Packed| {
                it.counts.by_priority[priority as usize] > 0
                    && (unwanted.is_none() || it.sole_key != unwanted)
            };
            let (_, chunk) = self.later.find(|(_, chunk)| chunk.packed().is_none_or(may_match))?;
            self.current = Some(chunk.named_iter_from(self.from));
        }
    }
}

/// A binary search that first tries the place which `offset` has without gaps.
#[inline]
fn search(messages: &VecDeque<(u64, Message)>, offset: u64) -> Result<usize, usize> {
    let guess = offset.checked_sub(messages[0].0).ok_or(0_usize)? as usize;
    match messages.get(guess) {
        Some((found, _)) if *found == offset => Ok(guess),
        _ => messages.binary_search_by_key(&offset, |(offset, _)| *offset),
    }
}

/// Messages by offset. A lookup costs O(log chunks), and up to 64 records of a packed chunk.
#[derive(Clone, Debug, Default)]
pub struct MessageIndex {
    /// Each with its start: an offset above those of earlier chunks, and not above its own.
    chunks: VecDeque<(u64, Chunk)>,
    /// Starts of the open chunks, in the order in which they were opened.
    open: VecDeque<u64>,
    len: usize,
    counts: Counts,
    listing: Listing,
    sorted: SortedSet,
    /// See [`MessageIndex::take_savings`].
    savings: Vec<(Owner, i64)>,
}

impl PartialEq for MessageIndex {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for MessageIndex {}

impl FromIterator<(u64, Message)> for MessageIndex {
    /// The offsets must rise.
    fn from_iter<I: IntoIterator<Item = (u64, Message)>>(messages: I) -> Self {
        let mut index = Self::default();
        messages.into_iter().for_each(|(offset, message)| index.push(offset, message, None));
        index
    }
}

impl MessageIndex {
    /// Most messages that are not packed.
    pub(crate) const OPEN_MESSAGES_MAX: usize = OPEN_MAX * CHUNK_MESSAGES;

    /// An index without messages.
    pub(crate) fn new(listing: Listing) -> Self {
        Self { listing, ..Self::default() }
    }

    /// Makes its lists anew. Cost: that of sorting the messages that are not plain.
    pub(crate) fn list(&mut self, listing: Listing) {
        self.sorted = SortedSet::default();
        let mut lists = Lists::new(listing);
        self.each_listed(|offset, message| lists.add(offset, message));
        self.set_lists(lists);
    }

    /// Takes lists that have seen all its messages.
    pub(crate) fn set_lists(&mut self, lists: Lists) {
        (self.listing, self.sorted) = (lists.listing, lists.loader.finish());
    }

    /// Shows `each` the messages that a list can have, and some others.
    fn each_listed(&self, mut each: impl FnMut(u64, &Message)) {
        for chunk in self.chunks() {
            match chunk {
                Chunk::Open(all) => all.iter().for_each(|(offset, it)| each(*offset, it)),
                Chunk::Packed(packed) => packed.each_listed(&mut each),
            }
        }
    }

    /// Takes the lists of an index with the same packed chunks and no others, and adds its open
    /// messages. Returns whether `packed` is such an index, as far as that shows at once.
    pub(crate) fn take_lists(&mut self, packed: Self, listing: Listing) -> bool {
        (self.listing, self.sorted) = (listing, packed.sorted);
        let is_same = packed.listing == listing && packed.chunks.len() == self.packed_count();
        let open = self.chunks.iter().filter(|(_, chunk)| is_same && chunk.packed().is_none());
        for (offset, message) in open.flat_map(|(_, chunk)| chunk.iter_from(0)) {
            listing.each_entry(offset, &message, |entry| self.sorted.insert(entry));
        }
        is_same
    }

    /// What it lists.
    pub(crate) fn listing(&self) -> Listing {
        self.listing
    }

    /// Removes all messages, and returns them with their lists.
    pub(crate) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.listing))
    }

    /// Asserts that lists and counts follow from the messages. Cost: O(messages).
    pub(crate) fn check(&self) {
        let (mut entries, mut counts) = (Vec::new(), Counts::default());
        self.each_listed(|offset, it| self.listing.each_entry(offset, it, |it| entries.push(it)));
        entries.sort_unstable();
        assert!(self.sorted.iter_from((0, 0), u64::MAX).eq(entries), "the lists of an index");
        self.iter().for_each(|(offset, message)| counts.count(offset, &message, 1));
        assert_eq!(counts, self.counts, "the counts of an index");
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no message.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether it has a message of `priority`.
    #[inline]
    pub(crate) fn has_any(&self, priority: Priority) -> bool {
        self.counts.by_priority[priority as usize] > 0
    }

    /// Whether a redrive has stored one of its messages.
    pub(crate) fn has_redriven(&self) -> bool {
        self.counts.redriven > 0
    }

    /// Whether one of its messages has [`Message::job`].
    #[inline]
    pub(crate) fn has_jobs(&self) -> bool {
        self.counts.jobs > 0
    }

    /// Shows `each` what its payloads take of segments. Cost: O(chunks + open messages).
    pub(crate) fn each_live(&self, mut each: impl FnMut(u32, Live)) {
        for chunk in self.chunks() {
            match chunk {
                Chunk::Open(all) => {
                    all.iter().for_each(|(_, it)| each(it.place.segment, Live::of(it)))
                }
                Chunk::Packed(packed) => {
                    packed.live().iter().for_each(|(at, live)| each(*at, *live))
                }
            }
        }
    }

    /// The messages whose payloads are in `segment`. Cost: O(chunks + these messages).
    pub fn in_segment(&self, segment: u32) -> impl Iterator<Item = Indexed<'_>> {
        let some = self.scan(0, move |chunk| chunk.live().iter().any(|(it, _)| *it == segment));
        some.filter(move |(_, message)| message.place.segment == segment)
    }

    /// Number of packed chunks.
    pub fn packed_count(&self) -> usize {
        self.chunks.len() - self.open.len()
    }

    /// The only chunk that can have `offset`. 0 if there is none.
    #[inline]
    fn chunk_of(&self, offset: u64) -> usize {
        Step::Lookup.count();
        if self.chunks.get(1).is_none_or(|(second, _)| offset < *second) {
            return 0;
        }
        self.chunks.partition_point(|(start, _)| *start <= offset) - 1
    }

    /// The message at `offset`.
    #[inline]
    pub fn get(&self, offset: u64) -> Option<Cow<'_, Message>> {
        match &self.chunks.get(self.chunk_of(offset))?.1 {
            Chunk::Open(all) => Some(Cow::Borrowed(&all[search(all, offset).ok()?].1)),
            Chunk::Packed(packed) => packed.get(offset).map(Cow::Owned),
        }
    }

    /// The message at `offset`. Panics if there is none.
    #[inline]
    #[track_caller]
    pub fn at(&self, offset: u64) -> Cow<'_, Message> {
        self.get(offset).expect("the message exists")
    }

    /// Whether there is a message at `offset`.
    pub fn contains(&self, offset: u64) -> bool {
        self.get(offset).is_some()
    }

    /// The message with the lowest offset.
    pub fn first(&self) -> Option<Indexed<'_>> {
        self.chunks.front()?.1.iter_from(0).next()
    }

    /// The highest offset. Cost: O(1), or one chunk if the last is packed.
    #[inline]
    pub fn last_offset(&self) -> Option<u64> {
        match &self.chunks.back()?.1 {
            Chunk::Open(all) => all.back().map(|(offset, _)| *offset),
            chunk => chunk.iter_from(0).last().map(|(offset, _)| offset),
        }
    }

    /// The last message, unless it is packed.
    pub(crate) fn last_open(&self) -> Option<&Message> {
        let Chunk::Open(tail) = &self.chunks.back()?.1 else { return None };
        tail.back().map(|(_, message)| message)
    }

    /// Whether a message or a chunk that begins at `offset` can be appended.
    #[inline]
    pub(crate) fn ends_before(&self, offset: u64) -> bool {
        match self.chunks.back() {
            Some((_, Chunk::Packed(packed))) => *packed.offsets().end() < offset,
            _ => self.last_offset() < Some(offset),
        }
    }

    /// All chunks, in order.
    pub fn chunks(&self) -> impl DoubleEndedIterator<Item = &Chunk> {
        self.chunks.iter().map(|(_, chunk)| chunk)
    }

    /// The chunk with this number.
    pub(crate) fn chunk(&self, number: usize) -> Option<&Chunk> {
        self.chunks.get(number).map(|(_, chunk)| chunk)
    }

    /// The packed chunks, to note where the log has them.
    pub(crate) fn packed_mut(&mut self) -> impl Iterator<Item = &mut Packed> {
        self.chunks.iter_mut().filter_map(|(_, chunk)| match chunk {
            Chunk::Open(_) => None,
            Chunk::Packed(packed) => Some(Arc::make_mut(packed)),
        })
    }

    /// All messages, in order.
    pub fn iter(&self) -> impl Iterator<Item = Indexed<'_>> {
        self.iter_from(0)
    }

    /// All messages, in order, without their offsets.
    pub fn values(&self) -> impl Iterator<Item = Cow<'_, Message>> {
        self.iter().map(|(_, message)| message)
    }

    /// The messages from `offset` on.
    pub fn iter_from(&self, offset: u64) -> impl Iterator<Item = Indexed<'_>> {
        self.scan(offset, |_| true)
    }

    /// The messages at these offsets.
    pub fn within(&self, offsets: Range<u64>) -> impl Iterator<Item = Indexed<'_>> {
        self.iter_from(offsets.start).take_while(move |(offset, _)| *offset < offsets.end)
    }

    /// All messages, the last one first.
    pub fn iter_back(&self) -> impl Iterator<Item = Indexed<'_>> {
        self.chunks().rev().flat_map(|it| Vec::from_iter(it.iter_from(0)).into_iter().rev())
    }

    /// The messages from `offset` on, without the packed chunks for which `may_match` is false. The
    /// caller still tests each message.
    pub(crate) fn scan(
        &self,
        offset: u64,
        may_match: impl Fn(&Packed) -> bool,
    ) -> impl Iterator<Item = Indexed<'_>> {
        let chunks = self.chunks.range(self.chunk_of(offset)..).map(|(_, chunk)| chunk);
        let chunks = chunks.filter(move |chunk| chunk.packed().is_none_or(&may_match));
        chunks.flat_map(move |chunk| chunk.iter_from(offset))
    }

    /// The messages of `priority` from the offset `from` on.
    #[inline]
    pub(crate) fn of_priority(&self, priority: Priority, from: u64) -> OfPriority<'_> {
        let first = if self.has_any(priority) { self.chunk_of(from) } else { self.chunks.len() };
        OfPriority { priority, from, current: None, later: self.chunks.range(first..) }
    }

    /// A walk that has reached its end.
    #[inline]
    pub(crate) fn nothing(&self) -> OfPriority<'_> {
        let later = self.chunks.range(..0);
        OfPriority { priority: Priority::Normal, from: u64::MAX, current: None, later }
    }

    /// Numbers whose sum is that of the messages at these offsets: one for each whole packed chunk,
    /// and one for each other message.
    pub(crate) fn counts_within(
        &self,
        offsets: RangeInclusive<u64>,
    ) -> impl Iterator<Item = usize> {
        let (first, last) = offsets.into_inner();
        let chunks = self.chunks.range(self.chunk_of(first)..);
        chunks.take_while(move |(start, _)| *start <= last).flat_map(move |(start, chunk)| {
            let whole = chunk.packed().filter(|it| first <= *start && *it.offsets().end() <= last);
            let single = whole.is_none().then(|| chunk.iter_from(first)).into_iter().flatten();
            single.take_while(move |it| it.0 <= last).map(|_| 1).chain(whole.map(Packed::len))
        })
    }

    /// Sealed bytes of the messages below `end`. Cost: O(chunks + messages that are not packed).
    pub fn bytes_below(&self, end: u64) -> u64 {
        let bytes_of = |chunk: &Chunk| match chunk.packed() {
            Some(packed) if *packed.offsets().end() < end => packed.payload_bytes(),
            _ => chunk
                .iter_from(0)
                .take_while(|it| it.0 < end)
                .map(|it| u64::from(it.1.length))
                .sum(),
        };
        self.chunks.iter().take_while(|(start, _)| *start < end).map(|it| bytes_of(&it.1)).sum()
    }

    /// Stores a message after all others. Without a `size` it packs nothing.
    #[inline]
    pub(crate) fn push(&mut self, offset: u64, message: Message, size: Option<ChunkSize>) {
        assert!(self.ends_before(offset), "offsets rise");
        self.len += 1;
        self.counts.count(offset, &message, 1);
        self.listing.each_entry(offset, &message, |entry| self.sorted.insert(entry));
        match self.chunks.back_mut() {
            Some((_, Chunk::Open(tail))) if tail.len() < size.unwrap_or_default().0 => {
                tail.push_back((offset, message));
            }
            _ => {
                self.chunks.push_back((offset, Chunk::Open([(offset, message)].into())));
                self.open.push_back(offset);
                if size.is_some() {
                    self.pack_surplus();
                }
            }
        }
    }

    /// Appends a message to a list that no queue has, and packs what is full.
    pub(crate) fn keep(&mut self, offset: u64, message: Message) {
        self.push(offset, message, Some(ChunkSize::default()));
    }

    /// Adds messages at other offsets. Cost: O(messages), unless all of them follow its own.
    pub fn merge(&mut self, other: &Self) {
        let follows = other.first().is_none_or(|(first, _)| self.ends_before(first));
        let own = if follows { Self::default() } else { self.take() };
        let all = BTreeMap::from_iter(own.iter().chain(other.iter()));
        all.into_iter().for_each(|(offset, it)| self.push(offset, it.into_owned(), None));
    }

    /// Appends a chunk of a snapshot.
    pub(crate) fn push_packed(&mut self, packed: Arc<Packed>) {
        let start = *packed.offsets().start();
        assert!(self.ends_before(start), "offsets rise");
        self.len += packed.len();
        self.counts.count_all(packed.counts, 1);
        if self.listing != Listing::Nothing {
            packed.each_listed(|offset, message| {
                self.listing.each_entry(offset, message, |entry| self.sorted.insert(entry));
            });
        }
        self.chunks.push_back((start, Chunk::Packed(packed)));
    }

    pub(crate) fn remove(&mut self, offset: u64) -> Option<Message> {
        let at = self.chunk_of(offset);
        let message = match &mut self.chunks.get_mut(at)?.1 {
            // Consumers delete all of the first chunk, but perhaps only a few of another one.
            Chunk::Packed(packed) if at > 0 && !packed.is_worn() => {
                self.savings.extend(lost_savings(packed));
                let message = Arc::make_mut(packed).delete(offset);
                self.savings.extend(packed.savings());
                message?
            }
            Chunk::Packed(packed) if packed.get(offset).is_none() => return None,
            _ => self.remove_unpacked(at, offset)?,
        };
        self.len -= 1;
        self.counts.count(offset, &message, -1);
        self.listing.each_entry(offset, &message, |entry| self.sorted.remove(entry));
        Some(message)
    }

    fn remove_unpacked(&mut self, at: usize, offset: u64) -> Option<Message> {
        let messages = self.unpack(at);
        let (_, message) = messages.remove(search(messages, offset).ok()?)?;
        self.shrink(at);
        Some(message)
    }

    /// Removes the messages at these offsets, which all exist, and shows each to `removed`.
    pub(crate) fn remove_all(
        &mut self,
        offsets: Range<u64>,
        mut removed: impl FnMut(u64, &Message),
    ) {
        let mut next = offsets.start;
        while next < offsets.end {
            // A single message is not worth unpacking its chunk.
            if next + 1 == offsets.end {
                return removed(next, &self.remove(next).expect("the message exists"));
            }
            let at = self.chunk_of(next);
            let messages = self.unpack(at);
            let from = search(messages, next).expect("the message exists");
            let count = (messages.len() - from).min((offsets.end - next) as usize);
            self.drain(at, from..from + count, |offset, message| {
                assert_eq!(offset, next, "the messages exist");
                removed(offset, message);
                next += 1;
            });
        }
    }

    /// Removes the messages below the offset `end`, and shows each to `removed`.
    pub(crate) fn remove_below(&mut self, end: u64, mut removed: impl FnMut(u64, &Message)) {
        while self.first().is_some_and(|(first, _)| first < end) {
            let count = search(self.unpack(0), end).unwrap_or_else(|at| at);
            self.drain(0, 0..count, &mut removed);
        }
    }

    /// Removes the messages at these `places` of an open chunk.
    #[inline]
    fn drain(&mut self, at: usize, places: Range<usize>, mut removed: impl FnMut(u64, &Message)) {
        let Chunk::Open(messages) = &mut self.chunks[at].1 else { unreachable!("it is open") };
        self.len -= places.len();
        for (offset, message) in messages.drain(places) {
            self.counts.count(offset, &message, -1);
            self.listing.each_entry(offset, &message, |entry| self.sorted.remove(entry));
            removed(offset, &message);
        }
        self.shrink(at);
    }

    /// Gives back what an open chunk has lost.
    fn shrink(&mut self, at: usize) {
        let messages = self.unpack(at);
        if messages.is_empty() {
            let (start, _) = self.chunks.remove(at).expect("it had a message");
            self.open.retain(|open| *open != start);
            (at..self.chunks.len().min(HEAD_CHUNKS)).for_each(|next| _ = self.unpack(next));
        } else if messages.len() < messages.capacity() / 4 {
            messages.shrink_to(2 * messages.len());
        }
    }

    /// Removes whole packed chunks. Cost: O(chunks). It may leave work for [`Self::sweep`].
    pub(crate) fn remove_chunks(&mut self, is_gone: impl Fn(&Packed) -> bool) -> Vec<Arc<Packed>> {
        let (mut gone, mut ranges, mut follows) = (Vec::new(), Vec::<Range<u64>>::new(), false);
        self.chunks.retain_mut(|(_, chunk)| {
            let packed = if let Chunk::Packed(packed) = chunk { Some(packed) } else { None };
            let Some(packed) = packed.filter(|it| is_gone(it)) else {
                follows = false;
                return true;
            };
            let (first, last) = packed.offsets().into_inner();
            match ranges.last_mut().filter(|_| follows) {
                Some(range) => range.end = last + 1,
                None => ranges.push(first..last + 1),
            }
            follows = true;
            self.savings.extend(lost_savings(packed));
            self.len -= packed.len();
            self.counts.count_all(packed.counts, -1);
            gone.push(Arc::clone(packed));
            false
        });
        let listed = gone.iter().filter(|chunk| chunk.has_entries());
        if listed.clone().map(|it| it.len()).sum::<usize>() > UNLISTED_AT_ONCE {
            self.sorted.remove_offsets(ranges);
        } else {
            for (offset, message) in listed.flat_map(|chunk| chunk.iter_from(0)) {
                self.listing.each_entry(offset, &message, |entry| self.sorted.remove(entry));
            }
        }
        gone
    }

    /// Whether its lists still take memory for chunks that it has lost.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.sorted.has_hidden()
    }

    /// Frees a part of that memory, in a step of bounded size. Returns whether more is left.
    pub(crate) fn sweep(&mut self) -> bool {
        if self.needs_sweep() {
            self.sorted.sweep();
        }
        self.needs_sweep()
    }

    /// Gives the payload of a message another position. Returns the message as it was.
    pub(crate) fn set_place(&mut self, offset: u64, place: Position) -> Option<Message> {
        let old = self.get(offset)?.into_owned();
        if old.place != place {
            let messages = self.unpack(self.chunk_of(offset));
            let at = search(messages, offset).expect("found above");
            messages[at].1.place = place;
        }
        Some(old)
    }

    /// Changes times or positions of all messages. Cost: O(messages).
    pub(crate) fn change_all(&mut self, change: impl Fn(&mut Message)) {
        for (_, chunk) in &mut self.chunks {
            match chunk {
                Chunk::Open(all) => all.iter_mut().for_each(|(_, message)| change(message)),
                Chunk::Packed(packed) => {
                    let mut all = Vec::from_iter(packed.iter_from(0));
                    all.iter_mut().for_each(|(_, message)| change(message));
                    if packed.iter_from(0).zip(&all).any(|(old, new)| old != *new) {
                        self.savings.extend(lost_savings(packed));
                        *packed = Arc::new(Packed::of(all.iter()));
                        self.savings.extend(packed.savings());
                    }
                }
            }
        }
        self.list(self.listing);
    }

    /// By how many bytes the [savings](Packed::savings) have changed since the last call.
    #[inline]
    pub(crate) fn take_savings(&mut self) -> Option<Vec<(Owner, i64)>> {
        (!self.savings.is_empty()).then(|| std::mem::take(&mut self.savings))
    }

    #[inline]
    fn unpack(&mut self, at: usize) -> &mut VecDeque<(u64, Message)> {
        if let (start, Chunk::Packed(packed)) = &self.chunks[at] {
            let mut messages = VecDeque::with_capacity(packed.len());
            messages.extend(packed.iter_from(0));
            self.savings.extend(lost_savings(packed));
            self.open.push_back(*start);
            self.chunks[at].1 = Chunk::Open(messages);
            self.pack_surplus();
        }
        let Chunk::Open(messages) = &mut self.chunks[at].1 else { unreachable!("opened last") };
        messages
    }

    /// Packs the chunks that have been open longest, but not the head and the tail.
    fn pack_surplus(&mut self) {
        for _ in 0..self.open.len().saturating_sub(OPEN_MAX).min(PACKED_AT_ONCE) {
            let middle = self.chunks[HEAD_CHUNKS].0..self.chunks[self.chunks.len() - 1].0;
            let inner = self.open.iter().position(|start| middle.contains(start));
            let start =
                inner.and_then(|at| self.open.remove(at)).expect("more are open than those");
            let at = self.chunk_of(start);
            let Chunk::Open(messages) = &self.chunks[at].1 else { unreachable!("listed as open") };
            let packed = Packed::of(messages.iter());
            self.savings.extend(packed.savings());
            self.chunks[at].1 = Chunk::Packed(Arc::new(packed));
        }
    }
}

impl Usages {
    pub(crate) fn add_chunk(&mut self, chunk: &Chunk) {
        match chunk {
            Chunk::Open(all) => all.iter().for_each(|(_, it)| self.add(it.owner, Usage::of(it))),
            Chunk::Packed(packed) => {
                packed.usages().for_each(|(owner, usage)| self.add(owner, usage));
                self.save(packed.savings());
            }
        }
    }

    /// Takes back what [`Usages::add_chunk`] has counted.
    pub(crate) fn remove_chunk(&mut self, chunk: &Chunk) {
        match chunk {
            Chunk::Open(all) => all.iter().for_each(|(_, it)| self.remove(it.owner, Usage::of(it))),
            Chunk::Packed(packed) => {
                self.save(lost_savings(packed));
                packed.usages().for_each(|(owner, usage)| self.remove(owner, usage));
            }
        }
    }

    /// Counts what `index` has packed and unpacked. Messages are added before, and removed after.
    #[inline]
    pub(crate) fn follow(&mut self, index: &mut MessageIndex) {
        if let Some(savings) = index.take_savings() {
            self.save(savings);
        }
    }
}

fn lost_savings(packed: &Packed) -> impl Iterator<Item = (Owner, i64)> {
    packed.savings().map(|(owner, bytes)| (owner, -bytes))
}
