//! How a group finds the messages that it has never had, without a list of them.
//!
//! It has a cursor for each priority. A message at a cursor is ready unless its key is busy. Then
//! the key is *blocked*: the group lists its first such message, and the cursor passes all others.
//! When that one is leased, the index of the queue tells the next.
//!
//! Invariant: an untouched message below its cursor belongs to a blocked key, and the listed one is
//! the first untouched message of that key.

use std::collections::BTreeMap;

use bytes::BytesMut;
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::{delivery::Priority, id::KeyHash, order::Order};

use super::{Group, Messages, bounds::Limits, line::Flow};
use crate::{
    index::{Indexed, MessageIndex, OfPriority},
    message::Message,
};

/// Messages that one checkout passes at most: about a millisecond.
pub(super) const CHECKOUT_STEPS: usize = 32_768;
/// The same for a leader that looks ahead.
const LOOK_STEPS: usize = 1024;
/// Blocking a key takes as long as passing so many messages.
pub(super) const BLOCK_STEPS: usize = 32;
/// After so many messages of one key in a row, whole chunks of it are passed.
const STREAK_MAX: usize = 512;
/// What the rest of such a streak counts as. It must not depend on the chunks, which are local.
const STREAK_STEPS: usize = 4096;

/// For each priority, the offset at which the search continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursors(pub(super) [u64; 3]);

impl Field for Cursors {
    fn put(&self, out: &mut BytesMut) {
        self.0.iter().for_each(|offset| offset.put(out));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self([u64::read(reader)?, u64::read(reader)?, u64::read(reader)?]))
    }
}

/// A walk through the messages of one priority.
pub(super) struct Search<'a> {
    priority: Priority,
    /// The message at which it stands. `None`: at the end.
    pub(super) head: Option<Indexed<'a>>,
    rest: OfPriority<'a>,
    /// The blocked key of the latest messages, and their number.
    streak: (Option<KeyHash>, usize),
}

impl<'a> Search<'a> {
    /// Stands at the first message of `priority` from `offset` on.
    #[inline]
    pub(super) fn from(all: &'a MessageIndex, priority: Priority, offset: u64) -> Self {
        let mut rest = all.of_priority(priority, offset);
        Self { priority, head: rest.next(None), rest, streak: (None, 0) }
    }

    /// Stands behind all messages.
    #[inline]
    pub(super) fn ended(all: &'a MessageIndex) -> Self {
        Self { priority: Priority::Normal, head: None, rest: all.nothing(), streak: (None, 0) }
    }

    /// Goes to the next message, and returns the one at which it stood.
    #[inline]
    pub(super) fn advance(&mut self) -> Option<Indexed<'a>> {
        self.streak = (None, 0);
        std::mem::replace(&mut self.head, self.rest.next(None))
    }

    /// Passes a message, which has this blocked key or none. Returns the steps that it counts as.
    fn pass(&mut self, key: Option<KeyHash>) -> usize {
        let before = if key.is_some() && self.streak.0 == key { self.streak.1 } else { 0 };
        self.streak = (key, before + 1);
        self.head = self.rest.next(key.filter(|_| before >= STREAK_MAX));
        match before {
            ..STREAK_MAX => 1,
            STREAK_MAX => STREAK_STEPS,
            _ => 0,
        }
    }

    /// Whether passing a further message of `key` counts nothing.
    fn is_free(&self, key: Option<KeyHash>) -> bool {
        self.streak.1 > STREAK_MAX && self.streak.0 == key
    }
}

/// Why a search stands where it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The message at this offset can be leased.
    Ready(u64),
    /// The message must wait, so its flow has to be blocked at this offset.
    Waits(Flow, u64),
    /// There is no further message.
    End,
    /// It has used up its steps.
    Cut,
}

impl Group {
    /// Whether it wants the stored message at `offset`, and remembers no lease of it.
    #[inline]
    pub(super) fn is_untouched(&self, offset: u64) -> bool {
        let is_leased = offset < self.attempts.leased_to && self.leases.contains(&offset);
        self.wants(offset) && !is_leased && !self.retries.contains_key(&offset)
    }

    fn cursor(&self, priority: Priority) -> u64 {
        self.cursors.0[priority as usize].max(self.floor)
    }

    /// Whether a message may have arrived that no search has seen.
    pub(super) fn has_unseen(&self, (all, _): Messages<'_>) -> bool {
        let is_behind = |it| all.has_any(it) && all.last_offset() >= Some(self.cursor(it));
        Priority::ALL.into_iter().any(is_behind)
    }

    #[inline]
    pub(super) fn search<'a>(&self, (all, _): Messages<'a>, priority: Priority) -> Search<'a> {
        Search::from(all, priority, self.cursor(priority))
    }

    /// Moves a cursor to where `search` stands. `end`: the offset behind the last message.
    #[inline]
    pub(super) fn follow(&mut self, search: &Search<'_>, end: u64) {
        let cursor = &mut self.cursors.0[search.priority as usize];
        *cursor = search.head.as_ref().map_or(end, |(offset, _)| *offset).max(*cursor);
    }

    /// Lets `search` pass all messages that are touched or have a blocked key, within `steps`.
    #[inline]
    pub(super) fn find(
        &self,
        messages: Messages<'_>,
        search: &mut Search<'_>,
        steps: &mut usize,
    ) -> Finding {
        while let Some((offset, message)) = &search.head {
            let flow = self.keys.flow_of(message);
            let is_blocked =
                |flow: &Flow| search.streak.0 == Some(flow.0) || self.blocked.contains_key(flow);
            let key = flow.filter(is_blocked).map(|(key, _)| key);
            if key.is_none() && self.is_untouched(*offset) {
                search.streak = (None, 0);
                return self.examine(messages, *offset, message);
            }
            if *steps == 0 && !search.is_free(key) {
                return Finding::Cut;
            }
            *steps = steps.saturating_sub(search.pass(key));
        }
        search.streak = (None, 0);
        Finding::End
    }

    /// Whether an untouched message, whose key is not blocked, is ready.
    #[inline]
    fn examine(&self, messages: Messages<'_>, offset: u64, message: &Message) -> Finding {
        let Some(flow @ (key, _)) = self.keys.flow_of(message) else {
            return Finding::Ready(offset);
        };
        // With order `key`, the cursor of another priority can be before an earlier message.
        let others = priorities_of(messages.1, flow).filter(|it| *it != message.priority);
        let firsts = others.filter_map(|it| self.untouched(messages, (key, it), 0).next());
        let first = firsts.map(|(offset, _)| offset).fold(offset, u64::min);
        let is_free = match self.keys.is_ordered() {
            true => first == offset && self.of_key(key).next().is_none(),
            false => self.free_slots(key) > 0,
        };
        if is_free { Finding::Ready(offset) } else { Finding::Waits(flow, first) }
    }

    /// The untouched messages with a key and a priority from the offset `from` on.
    pub(super) fn untouched<'a>(
        &'a self,
        (all, order): Messages<'a>,
        (key, priority): (KeyHash, Priority),
        from: u64,
    ) -> impl Iterator<Item = Indexed<'a>> {
        let flow = (key, if order == Order::Key { Priority::Normal } else { priority });
        let start = self.blocked.get(&flow).copied().unwrap_or(self.cursor(priority));
        all.of_key((key, priority), start.max(from), |offset| self.is_untouched(offset))
    }

    /// The first untouched message of `flow` from the offset `from` on.
    pub(super) fn first_untouched<'a>(
        &'a self,
        messages: Messages<'a>,
        flow: Flow,
        from: u64,
    ) -> Option<Indexed<'a>> {
        let priorities = priorities_of(messages.1, flow).filter(|it| messages.0.has_any(*it));
        let firsts =
            priorities.filter_map(|it| self.untouched(messages, (flow.0, it), from).next());
        firsts.min_by_key(|(offset, _)| *offset)
    }

    /// Lists the first untouched message of `flow` from the offset `from` on. Without one, the flow
    /// is not blocked any more.
    pub(super) fn block(&mut self, messages: Messages<'_>, flow: Flow, from: u64) {
        let first = self.first_untouched(messages, flow, from);
        match first.map(|(offset, message)| (offset, message.into_owned())) {
            Some((offset, message)) => {
                self.blocked.insert(flow, offset);
                self.enqueue(messages, offset, &message);
            }
            None => _ = self.blocked.remove(&flow),
        }
    }

    /// If the message at `offset` is the listed one of a blocked key, lists the next one too.
    /// Returns whether it is.
    pub(super) fn pass_on(&mut self, messages: Messages<'_>, offset: u64, of: &Message) -> bool {
        let flow = self.keys.flow_of(of).filter(|it| self.blocked.get(it) == Some(&offset));
        flow.inspect(|flow| self.block(messages, *flow, offset + 1)).is_some()
    }

    /// Lengths in bytes of the ready messages that the cursor of `priority` will find, as far as a
    /// short look tells. If there can be more, a 0 follows: a checkout then continues the search.
    pub(super) fn look_ahead<'a>(
        &'a self,
        messages: Messages<'a>,
        priority: Priority,
        limits: Limits,
    ) -> impl Iterator<Item = u32> {
        let (mut search, mut steps) = (Some(self.search(messages, priority)), LOOK_STEPS);
        let (mut taken, may_block) = (BTreeMap::new(), self.may_block(limits));
        std::iter::from_fn(move || {
            loop {
                let own = search.as_mut()?;
                let finding = self.find(messages, own, &mut steps);
                let cost = match finding {
                    Finding::Ready(_) => {
                        let (_, message) = own.advance().expect("it was found");
                        if self.takes_slot(&message, &mut taken) {
                            return Some(message.length);
                        }
                        1
                    }
                    Finding::Waits(..) if may_block => own.advance().map_or(0, |_| BLOCK_STEPS),
                    Finding::Waits(..) | Finding::End => return None,
                    Finding::Cut => usize::MAX,
                };
                let Some(left) = steps.checked_sub(cost) else {
                    return search.take().map(|_| 0);
                };
                steps = left;
            }
        })
    }

    /// Whether the key of a ready message has a slot beside those that are `taken`, and takes it.
    #[inline]
    fn takes_slot(&self, of: &Message, taken: &mut BTreeMap<KeyHash, usize>) -> bool {
        let Some((key, _)) = self.keys.flow_of(of) else { return true };
        let slots = if self.keys.is_ordered() { 1 } else { self.free_slots(key) };
        slots == usize::MAX || *taken.entry(key).and_modify(|it| *it += 1).or_insert(1) <= slots
    }

    /// Whether only a checkout can tell if a message is ready, by a long search.
    pub fn is_searching(&self, messages: Messages<'_>, limits: Limits) -> bool {
        let is_cut = |it| self.look_ahead(messages, it, limits).next() == Some(0);
        self.entries_left(limits) > 0 && Priority::ALL.into_iter().any(is_cut)
    }

    /// Whether a cursor stands at a message that it can pass only by blocking one more key.
    pub(super) fn is_stuck(&self, messages: Messages<'_>) -> bool {
        Priority::ALL.into_iter().any(|priority| {
            let finding =
                self.find(messages, &mut self.search(messages, priority), &mut { LOOK_STEPS });
            matches!(finding, Finding::Waits(..))
        })
    }

    /// Asserts the invariant of this file. Cost: O(messages).
    pub(super) fn check_cursors(&self, (all, _): Messages<'_>) {
        let mut firsts = BTreeMap::new();
        for (offset, message) in all.iter_from(self.floor).filter(|it| self.is_untouched(it.0)) {
            match self.keys.flow_of(&message).filter(|flow| self.blocked.contains_key(flow)) {
                Some(flow) => _ = firsts.entry(flow).or_insert(offset),
                None => assert!(offset >= self.cursor(message.priority), "{offset} was passed"),
            }
        }
        assert_eq!(firsts, self.blocked, "the first untouched message of each blocked key");
    }
}

/// The priorities that the messages of `flow` can have.
fn priorities_of(order: Order, (_, own): Flow) -> impl Iterator<Item = Priority> {
    Priority::ALL.into_iter().filter(move |it| order == Order::Key || *it == own)
}
