//! The messages of one address in one shard, and the progress of each group.
//!
//! Invariants:
//! * A message exists while a group wants it, its minimum age has not passed, or the queue has no
//!   group, unless it expires, is cancelled or gives way: see `expiry.rs` and `eviction.rs`.
//! * A group wants every message at or above its floor that is not in its `settled` set.
//!
//! This is durable state: only `apply` changes it.

mod eviction;
pub mod expiry;
pub mod history;
mod memory;
mod redrives;
pub mod retries;
pub mod set;

use std::{borrow::Cow, collections::BTreeMap, ops::Range, sync::Arc};

use swarmmq_admin::group::Controls;
use swarmmq_protocol::{
    envelope::Head,
    id::{Address, GroupName, LaneName, Offset},
    order::Order,
    range_map::count_of,
    shard_set::ShardSet,
    time::WallTime,
};

use self::history::Deleted;
use crate::{
    dedup_keys::UsedKey,
    group::{Group, Messages},
    index::{Chunk, ChunkSize, Indexed, Listing, MessageIndex, Packed},
    lease::Lease,
    message::{Excerpt, Message},
    moves::{AddressMove, Stage},
    outcome::Placed,
    owner::Owner,
    payload::{NOWHERE, Position},
    settings::{Settings, Start},
    tally::Tally,
};

/// The messages and groups of one address in this shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    /// Address that the queue belongs to.
    pub address: Address,
    /// Catalog revision of the address. A dead-letter queue has that of the original address.
    pub revision: u64,
    /// Order that the address promises.
    pub order: Order,
    /// Shards of the address. This one is among them, unless a move says otherwise.
    pub shards: ShardSet,
    /// The latest move of the address that this shard has taken part in.
    pub moved: Option<(AddressMove, Stage)>,
    /// Deduplication keys with a lower offset were copied here by a move, without their messages.
    pub(crate) copied_below: u64,
    /// No removed group has leased a message outside of these offsets.
    pub(crate) once_leased: Range<u64>,
    /// Settings of the address.
    pub settings: Settings,
    /// Messages by offset.
    pub messages: MessageIndex,
    /// Messages that are not due yet, by the offset at which they were accepted. No group sees
    /// them.
    pub delayed: MessageIndex,
    /// Number of messages for which [`Queue::is_double`] holds.
    doubles: u64,
    /// Sealed bytes of all messages, the delayed ones included.
    pub bytes: u64,
    /// Groups by name. Boxed, because a map reserves room for eleven and most queues have one.
    pub groups: BTreeMap<GroupName, Box<Group>>,
    /// Messages that producers have added.
    pub published: Tally,
    /// How far its messages were deleted.
    pub deleted: Deleted,
}

impl Queue {
    /// What the indexes of its groups refer to.
    pub fn indexed(&self) -> Messages<'_> {
        (&self.messages, self.order)
    }

    /// The message at `offset`, delayed or not.
    pub fn stored(&self, offset: u64) -> Option<Cow<'_, Message>> {
        self.messages.get(offset).or_else(|| self.delayed.get(offset))
    }

    /// All messages with their offsets, the delayed ones last.
    pub fn all(&self) -> impl Iterator<Item = Indexed<'_>> {
        self.messages.iter().chain(self.delayed.iter())
    }

    /// The chunks of all messages, those of the delayed ones last.
    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.messages.chunks().chain(self.delayed.chunks())
    }

    /// Changes times or positions of all messages. The caller updates what depends on them.
    pub fn change_all(&mut self, change: impl Fn(&mut Message)) {
        self.messages.change_all(&change);
        self.delayed.change_all(&change);
    }

    /// Number of messages, the delayed ones included. One that is stored twice counts once.
    pub fn count(&self) -> u64 {
        (self.messages.len() + self.delayed.len()) as u64 - self.doubles
    }

    /// Lets order `total` keep keys in order, as it does from data format 4 on. The groups that it
    /// has go on ignoring them. Cost: O(messages with keys).
    pub(crate) fn list_keys(&mut self) {
        if self.messages.listing() == Listing::Keys {
            return;
        }
        self.messages.list(Listing::Keys);
        for group in self.groups.values_mut() {
            group.controls.controls.key_limit = Controls::KEYS_IGNORED;
        }
    }

    /// The same for a new queue, if its shard has that format.
    pub(crate) fn in_format_4(mut self, is_so: bool) -> Self {
        if is_so {
            self.list_keys();
        }
        self
    }

    /// Computes the indexes of its groups anew.
    pub(crate) fn reindex(&mut self) {
        self.groups.values_mut().for_each(|group| group.reindex((&self.messages, self.order)));
    }

    /// Creates group `name` with this revision and owner, unless it exists. It wants the messages
    /// from `floor` on. Cost: O(redriven messages).
    pub fn add_group(&mut self, name: &GroupName, (revision, owner): (u64, Owner), floor: u64) {
        if !self.groups.contains_key(name) {
            let mut group = Box::new(Group::starting_at(floor, self.passed_over(None, floor)));
            (group.revision, group.owner) = (revision, owner);
            group.reindex(self.indexed());
            self.groups.insert(name.clone(), group);
        }
    }

    /// Stores a message after all others. `size`: see [`MessageIndex::push`].
    #[inline]
    pub(crate) fn insert(&mut self, offset: u64, message: Message, size: Option<ChunkSize>) {
        self.bytes += u64::from(message.length);
        let is_new = message.accepted_as.0 == offset;
        debug_assert!(!(is_new && message.is_redriven), "a redrive stores {offset} anew");
        self.published.0 += u64::from(is_new);
        self.doubles += u64::from(message.is_redriven && self.has_payload(message.accepted_as));
        if message.due_at().is_some() {
            return self.delayed.push(offset, message, size);
        }
        self.messages.push(offset, message, size);
        if !is_new {
            for group in self.groups.values_mut().filter(|it| it.retries.contains_key(&offset)) {
                group.readmit((&self.messages, self.order), offset);
            }
        }
    }

    /// Whether a consumer of any group holds the message at `offset`.
    pub fn is_leased(&self, offset: u64) -> bool {
        self.groups.values().any(|group| group.leases.contains(&offset))
    }

    /// Whether a group has ever leased the stored message at `offset`. It can also be true of one
    /// that lies between messages which a group had leased before a seek or its removal.
    pub(crate) fn may_have_leased(&self, offset: u64) -> bool {
        let Some(message) = self.messages.get(offset) else { return false };
        let has_leased = |group: &Group| {
            let is_first = group.wants(offset) && group.attempt(offset).0 == 1;
            group.attempts.leased().contains(&offset)
                && (!is_first || group.leases.contains(&offset))
        };
        message.is_redriven
            || self.once_leased.contains(&offset)
            || self.groups.values().any(|group| has_leased(group))
    }

    /// Keeps in mind what a group had leased that is removed.
    pub(crate) fn note_leases_of(&mut self, removed: &Group) {
        let first = self.messages.first().map_or(u64::MAX, |(first, _)| first);
        let both = [self.once_leased.clone(), removed.attempts.leased()].into_iter();
        let hull = |a: Range<u64>, b: Range<u64>| a.start.min(b.start)..a.end.max(b.end);
        self.once_leased = both.filter(|it| it.end > first).reduce(hull).unwrap_or_default();
    }

    /// Whether the message that was accepted at this offset is delayed, or waits for a group.
    pub(crate) fn is_awaited(&self, accepted_as: Offset) -> bool {
        self.offsets_of(accepted_as).any(|at| self.delayed.contains(at) || !self.settled_by_all(at))
    }

    /// The result for a message whose deduplication key `original` has.
    pub fn duplicate_of(&self, original: UsedKey) -> Placed {
        Placed::Duplicate(original.id, self.own(original.offset))
    }

    /// Creates a queue without messages and groups.
    pub fn new(
        address: Address,
        (order, shards): (Order, ShardSet),
        settings: Settings,
        revision: u64,
    ) -> Self {
        let listing = if order == Order::Total { Listing::Times } else { Listing::Keys };
        let [messages, delayed] = [listing, Listing::Times].map(MessageIndex::new);
        Self {
            address,
            revision,
            order,
            shards,
            moved: None,
            copied_below: 0,
            once_leased: 0..0,
            settings,
            messages,
            delayed,
            doubles: 0,
            bytes: 0,
            groups: BTreeMap::new(),
            published: Tally::default(),
            deleted: Deleted::default(),
        }
    }

    /// A head equal to this one that takes no memory for its address, or none at all.
    pub(crate) fn share(&self, head: &Head) -> Arc<Head> {
        let latest = self.messages.last_open().map(|it| &it.head).filter(|it| ***it == *head);
        latest.cloned().unwrap_or_else(|| {
            let lane = LaneName { address: self.address.clone(), ..head.lane };
            Arc::new(Head { lane, ..*head })
        })
    }

    /// A copy without messages. Its groups, if it is to have them, only tell what they want.
    pub fn outline(&self, with_groups: bool) -> Self {
        let (address, layout) = (self.address.clone(), (self.order, self.shards));
        let groups = self.groups.iter().filter(|_| with_groups);
        Self {
            moved: self.moved,
            groups: groups.map(|(name, it)| (name.clone(), Box::new(it.outline()))).collect(),
            ..Self::new(address, layout, self.settings.clone(), self.revision)
        }
    }

    /// Copies of the messages below `end` that `group` wants. `None`: a group that wants all.
    /// Cost: O(chunks + messages in open chunks, and in those of which it names any).
    pub(crate) fn wanted_below(&self, group: Option<&Group>, end: u64) -> MessageIndex {
        let (floor, mut wanted) = (group.map_or(0, |it| it.floor), MessageIndex::default());
        let is_named = |chunk: &Packed| group.is_some_and(|it| it.names(chunk.offsets()));
        for chunk in self.messages.chunks() {
            let uniform = chunk.shared().filter(|it| !is_named(it));
            match uniform.map(|it| (it, it.offsets().into_inner())) {
                Some((_, (first, last))) if last < floor || first >= end => {}
                Some((all, (first, last))) if first >= floor && last < end => {
                    wanted.push_packed(all.clone());
                }
                _ => {
                    let below = chunk.iter_from(0).take_while(|(offset, _)| *offset < end);
                    let some = below.filter(|(at, _)| group.is_none_or(|it| it.wants(*at)));
                    some.for_each(|(offset, it)| wanted.keep(offset, it.into_owned()));
                }
            }
        }
        wanted
    }

    /// First offset that a group starting at `start` wants.
    pub fn start_offset(&self, start: Start, next_offset: u64) -> u64 {
        match start {
            Start::Oldest => 0,
            Start::End => next_offset,
            Start::Position(mark) => mark.first_offset().min(next_offset),
            Start::Time(time) => self
                .messages
                .scan(0, |chunk| chunk.times().1 >= time)
                .find(|(_, message)| message.published_at >= time)
                .map_or(next_offset, |(offset, _)| offset),
        }
    }

    /// When the first message was stored that `group` wants and whose payload is missing here,
    /// from its floor on. Cost: O(chunks + open messages).
    pub fn first_missing(&self, group: &Group) -> Option<WallTime> {
        let holes = (NOWHERE, Position { offset: 1, ..NOWHERE });
        let mut some = self.messages.scan(group.floor, |chunk| chunk.may_overlap(holes));
        let first = some.find(|(offset, it)| it.place == NOWHERE && group.wants(*offset));
        first.map(|(_, message)| message.published_at)
    }

    /// Number of messages that `group` still wants. Cost: O(chunks) if groups differ in progress.
    pub fn lag(&self, group: &Group) -> u64 {
        self.bounded_lag(group, &mut { usize::MAX }).0
    }

    /// Like [`Queue::lag`], but takes at most half of `budget` steps and a few more, and
    /// subtracts them. Also returns whether the result is only a lower limit.
    pub fn bounded_lag(&self, group: &Group, budget: &mut usize) -> (u64, bool) {
        let first = self.messages.first().map_or(u64::MAX, |(first, _)| first);
        let (most, mut from_floor, mut is_cut) = (*budget / 2 + 16, self.messages.len(), false);
        if first < group.floor {
            let counts = self.messages.counts_within(group.floor..=u64::MAX).take(most);
            let (steps, counted) = counts.fold((0, 0), |(steps, sum), it| (steps + 1, sum + it));
            (*budget, is_cut) = (budget.saturating_sub(steps), steps == most);
            // No more messages than offsets are below the floor.
            from_floor = counted.max(from_floor.saturating_sub((group.floor - first) as usize));
        }
        (from_floor.saturating_sub(group.settled.len()) as u64, is_cut)
    }

    /// Number of messages below `end` that `group` still wants. Cost: O(chunks + settled ones).
    pub fn lag_below(&self, group: &Group, end: u64) -> u64 {
        if end <= group.floor {
            return 0;
        }
        let stored: usize = self.messages.counts_within(group.floor..=end - 1).sum();
        (stored as u64).saturating_sub(group.settled.within(0..end).map(|it| count_of(&it.0)).sum())
    }

    /// The oldest message that `group` still wants.
    pub fn oldest_wanted(&self, group: &Group) -> Option<Cow<'_, Message>> {
        let mut from_floor = self.messages.iter_from(group.floor);
        from_floor.find(|(offset, _)| !group.settled.contains(offset)).map(|(_, message)| message)
    }

    /// Marks the first run among `offsets` that group `name` wants as settled, and shows it to
    /// `settled` with the group and its lease. Returns its offsets. `None`: it wants none of them.
    pub(crate) fn settle_first(
        &mut self,
        name: &GroupName,
        offsets: Range<u64>,
        mut settled: impl FnMut(Excerpt, &Group, Option<&Lease>),
    ) -> Option<Range<u64>> {
        let group = self.groups.get_mut(name)?;
        let mut messages = self.messages.within(offsets.clone());
        let (first, message) = messages.find(|(offset, _)| group.wants(*offset))?;
        let (leased, lease) = group.leases.range_of(first).unzip();
        let run = first..leased.map_or(first + 1, |leased| leased.end.min(offsets.end));
        let mut excerpt = Excerpt::of(first, &message);
        for (offset, message) in messages.take((run.end - first - 1) as usize) {
            let next = Excerpt::of(offset, &message);
            if !excerpt.extend(&next) {
                settled(std::mem::replace(&mut excerpt, next), group, lease);
            }
        }
        settled(excerpt, group, lease);
        group.dequeue_all((&self.messages, self.order), run.clone());
        group.finished.0 += count_of(&run);
        assert_eq!(group.settled.insert(run.clone(), ()), 0, "{run:?} are settled once");
        Some(run)
    }

    /// The first run among `offsets` that every group has settled, given that one has settled all.
    pub(crate) fn first_settled_by_all(&self, offsets: Range<u64>) -> Option<Range<u64>> {
        let mut from = offsets.start;
        'search: loop {
            let mut end = offsets.end;
            for group in self.groups.values() {
                let passed = (from < group.floor).then_some(from..group.floor);
                let run =
                    passed.or_else(|| Some(group.settled.within(from..offsets.end).next()?.0))?;
                if run.start > from {
                    from = run.start;
                    continue 'search;
                }
                end = end.min(run.end);
            }
            return (from < end).then_some(from..end);
        }
    }

    /// Whether every group has settled `offset`. False if there is no group.
    pub fn settled_by_all(&self, offset: u64) -> bool {
        !self.groups.is_empty() && self.groups.values().all(|group| !group.wants(offset))
    }

    /// Removes the message at `offset` from the queue and from all groups.
    pub(crate) fn remove(&mut self, offset: u64) -> Option<Message> {
        let message = self.messages.remove(offset).or_else(|| self.delayed.remove(offset))?;
        self.bytes -= u64::from(message.length);
        self.doubles -= u64::from(self.doubles > 0 && self.has_payload(message.accepted_as));
        if message.due_at().is_some() {
            return Some(message);
        }
        let mut is_wanted = false;
        for group in self.groups.values_mut() {
            if group.wants(offset) {
                is_wanted = true;
                group.dequeue((&self.messages, self.order), offset, &message);
            }
            group.settled.remove(offset..offset + 1);
        }
        self.deleted.include(offset, !is_wanted && self.is_missed(&message));
        Some(message)
    }

    /// Whether a message is stored twice.
    pub(crate) fn has_doubles(&self) -> bool {
        self.doubles > 0
    }

    /// Removes messages that all groups have settled, and shows each to `removed`. None is stored
    /// twice.
    pub(crate) fn remove_settled(
        &mut self,
        offsets: Range<u64>,
        mut removed: impl FnMut(&Message),
    ) {
        self.messages.remove_all(offsets.clone(), |offset, message| {
            self.deleted.include(offset, !message.is_redriven);
            self.bytes -= u64::from(message.length);
            removed(message);
        });
        self.groups.values_mut().for_each(|group| _ = group.settled.remove(offsets.clone()));
    }

    /// The group with the lowest floor.
    pub(crate) fn slowest_group(&self) -> Option<&Group> {
        self.groups.values().min_by_key(|group| group.floor).map(AsRef::as_ref)
    }

    /// Removes packed chunks for which `is_gone` is true, but only those that no group names.
    /// `is_gone` must hold only below the floors of all groups, where none lists keys.
    pub(crate) fn remove_chunks(&mut self, is_gone: impl Fn(&Packed) -> bool) -> Vec<Arc<Packed>> {
        let is_named = |chunk: &Packed| self.groups.values().any(|it| it.names(chunk.offsets()));
        let gone =
            self.messages.remove_chunks(|it| !it.has_redriven() && is_gone(it) && !is_named(it));
        gone.iter().for_each(|chunk| self.deleted.include(*chunk.offsets().end(), true));
        self.bytes -= gone.iter().map(|it| it.payload_bytes()).sum::<u64>();
        if self.doubles > 0 && !gone.is_empty() {
            self.doubles = self.count_doubles();
        }
        gone
    }

    /// Removes all messages, and returns the due ones and the delayed ones. Cost: O(groups).
    pub(crate) fn purge(&mut self) -> (MessageIndex, MessageIndex) {
        self.groups.values_mut().for_each(|group| group.forget_messages());
        if let Some(last) = self.messages.last_offset() {
            self.deleted.include(last, true);
        }
        (self.doubles, self.bytes) = (0, 0);
        (self.messages.take(), self.delayed.take())
    }

    /// Raises the floor of group `name` above all messages that it has settled, which keeps its
    /// `settled` set small.
    pub(crate) fn raise_floor(&mut self, name: &GroupName) {
        let Some(group) = self.groups.get_mut(name) else { return };
        while let Some((run, ())) = { group.settled.ranges().next() }
            && self.messages.within(group.floor..run.start).next().is_none()
        {
            group.floor = run.end;
            group.settled.remove(run);
        }
        debug_assert!(group.leases.first_key().is_none_or(|first| first >= group.floor));
    }

    /// Asserts the invariants. Cost: O(messages).
    pub(crate) fn check(&self, next_offset: u64) {
        let bytes: u64 = self.all().map(|(_, message)| u64::from(message.length)).sum();
        [&self.messages, &self.delayed].into_iter().for_each(MessageIndex::check);
        assert_eq!(bytes, self.bytes, "byte count of {}", self.address);
        assert!(self.messages.last_offset().is_none_or(|last| last < next_offset));
        self.groups.values().for_each(|group| group.check(self.indexed()));
        self.check_redrives();
    }

    /// [`Catalog::version`](swarmmq_catalog::Catalog::version) of its address, as far as it knows.
    pub fn version(&self) -> u64 {
        self.moved.map_or(self.revision, |(of, _)| of.version)
    }

    /// Sorts the queues of an address: those that it has left come before the one that it uses.
    pub fn succession(&self) -> (bool, u64) {
        (self.takes_messages() || matches!(self.moved, Some((_, Stage::Held))), self.version())
    }

    /// Its stage, if `of` is the latest move that it knows.
    pub fn stage_in(&self, of: AddressMove) -> Option<Stage> {
        self.moved.filter(|(known, _)| *known == of).map(|(_, stage)| stage)
    }

    /// Whether no move keeps new messages out.
    pub fn takes_messages(&self) -> bool {
        matches!(self.moved, None | Some((_, Stage::Open | Stage::Reopened(_))))
    }

    /// `offset` of a deduplication key, unless its message was stored in another shard.
    pub(crate) fn own(&self, offset: Offset) -> Option<Offset> {
        (offset.0 >= self.copied_below).then_some(offset)
    }
}
