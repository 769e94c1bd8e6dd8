//! Where this replica has the payloads of its messages, and which it lacks. All of it is local.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use swarmmq_protocol::id::{Address, KeyId};

use super::State;
use crate::{
    index::{Chunk, Indexed, MessageIndex, Packed},
    message::{Message, MessageName},
    payload::{Live, NOWHERE, Position},
};

impl State {
    /// All indexes whose messages have payloads: those of the queues, and those of the jobs. An
    /// address can have several, and no two have the same offset.
    pub fn with_payloads(&self) -> impl Iterator<Item = (&Address, &MessageIndex)> {
        let queues = self
            .queues
            .active()
            .flat_map(|it| [&it.messages, &it.delayed].map(|of| (&it.address, of)));
        queues.chain(self.jobs.with_payloads())
    }

    /// Those of `address`, each in a fixed place.
    pub fn with_payloads_of(&self, address: &Address) -> [Option<&MessageIndex>; 4] {
        let queue = self.queues.get(address);
        let (messages, delayed) = queue.map(|it| (&it.messages, &it.delayed)).unzip();
        [messages, delayed, self.jobs.held.get(address), self.jobs.attached.get(address)]
    }

    /// The message with a payload that `address` has at `offset`, in its queue or beside it.
    pub fn stored(&self, address: &Address, offset: u64) -> Option<Cow<'_, Message>> {
        self.with_payloads_of(address).into_iter().flatten().find_map(|index| index.get(offset))
    }

    /// What all messages need of each segment. Cost: O(chunks + open messages).
    pub(crate) fn count_live(&self) -> BTreeMap<u32, Live> {
        let mut all: BTreeMap<u32, Live> = BTreeMap::new();
        for (_, index) in self.with_payloads() {
            index.each_live(|segment, live| *all.entry(segment).or_default() += live);
        }
        all
    }

    /// Gives every message another position.
    pub fn relocate_all(&mut self, place_of: impl Fn(&Message) -> Position) {
        let change = |message: &mut Message| message.place = place_of(message);
        for queue in self.queues.values_mut() {
            queue.change_all(change);
            self.usages.follow_packing(queue);
        }
        self.jobs.held.change_all(change);
        self.jobs.attached.change_all(change);
        self.live = self.count_live();
    }

    /// Removes from `unused` the key epochs that stored messages may have. Cost: O(batches).
    pub fn remove_used_keys(&self, unused: &mut BTreeSet<KeyId>) {
        for id in self.used_keys().flat_map(|(_, used)| used) {
            unused.remove(&id);
        }
    }

    /// The key epochs that stored messages may have, with their addresses. An address can come
    /// several times. Cost: O(batches).
    pub fn used_keys(&self) -> impl Iterator<Item = (&Address, BTreeSet<KeyId>)> {
        self.with_payloads().map(|(address, index)| {
            let mut used = BTreeSet::new();
            for chunk in index.chunks() {
                match chunk {
                    Chunk::Open(all) => used.extend(all.iter().map(|(_, it)| it.head.key_id)),
                    Chunk::Packed(packed) => used.extend(packed.key_ids()),
                }
            }
            (address, used)
        })
    }

    /// Number of messages without payload on this replica.
    pub fn hole_count(&self) -> u64 {
        self.live.get(&NOWHERE.segment).map_or(0, |live| live.messages)
    }

    /// The message at `offset`, if this replica lacks its payload.
    pub fn hole(&self, address: &Address, offset: u64) -> Option<Cow<'_, Message>> {
        let message = self.stored(address, offset)?;
        (message.place == NOWHERE).then_some(message)
    }

    /// Messages whose payloads this replica lacks. Cost: O(1) if there are none.
    pub fn holes(&self) -> Vec<(Address, u64)> {
        self.lying_in(&[(NOWHERE, Position { offset: 1, ..NOWHERE })])
    }

    /// Messages with a byte of their payload in one of these ranges. Cost: O(chunks + open messages
    /// + these), if a range touches a segment with messages.
    pub fn overlapping<'a>(
        &'a self,
        ranges: &'a [(Position, Position)],
    ) -> impl Iterator<Item = (&'a Address, Indexed<'a>)> {
        let overlaps = move |start, end| ranges.iter().any(|(from, to)| start < *to && end > *from);
        let is_touched =
            |&segment| overlaps(Position { segment, offset: 0 }, Position { segment, offset: !0 });
        let has_any = self.live.keys().any(is_touched);
        self.with_payloads().take_while(move |_| has_any).flat_map(move |(address, index)| {
            let may_overlap = move |chunk: &Packed| ranges.iter().any(|it| chunk.may_overlap(*it));
            let there =
                index.scan(0, may_overlap).filter(move |(_, it)| overlaps(it.place, it.end()));
            there.map(move |message| (address, message))
        })
    }

    /// The same as a list of addresses and offsets.
    pub fn lying_in(&self, ranges: &[(Position, Position)]) -> Vec<(Address, u64)> {
        self.overlapping(ranges).map(|(address, (offset, _))| (address.clone(), offset)).collect()
    }

    /// Forgets the copies of chunks in these ranges.
    pub fn lose_chunks(&mut self, ranges: &[(Position, Position)]) {
        let is_lost = |place| ranges.iter().any(|(from, to)| (*from..*to).contains(&place));
        self.packed_mut().for_each(|chunk| chunk.forget_places(is_lost));
    }

    /// The same, and marks the payloads there as missing.
    pub fn lose(&mut self, ranges: &[(Position, Position)]) {
        self.lose_chunks(ranges);
        for (address, offset) in self.lying_in(ranges) {
            self.set_place(&address, offset, NOWHERE);
        }
    }

    /// All messages here with the payload that another replica calls `name`.
    ///
    /// The other replica can be behind or ahead: it may not have applied that the message became a
    /// dead letter or was redriven.
    pub fn copies<'a>(&'a self, name: &'a MessageName) -> impl Iterator<Item = Cow<'a, Message>> {
        let names = self.names_of_copies(name);
        names.filter_map(|(address, offset)| self.stored(&address, offset))
    }

    /// The addresses and offsets at which those can be.
    pub fn names_of_copies(
        &self,
        MessageName { address, offset, accepted_as }: &MessageName,
    ) -> impl Iterator<Item = (Address, u64)> {
        let queues = [Some(address.base()), address.base().dead_letter()].into_iter().flatten();
        let others = queues.filter_map(|it| self.queues.get(&it)).flat_map(|queue| {
            queue.offsets_of(*accepted_as).map(|offset| (queue.address.clone(), offset))
        });
        // A callback gets another offset when its batch ends.
        let held = self.jobs.held.get(address).into_iter().flat_map(|index| {
            let first = index.get(accepted_as.0).map(|_| accepted_as.0);
            first.into_iter().chain(index.stored_anew(*accepted_as))
        });
        std::iter::once(*offset).chain(held).map(|at| (address.clone(), at)).chain(others)
    }

    /// Points a message at another copy of its payload in the log, so that the old segment can be
    /// reused. Local.
    pub fn set_place(&mut self, address: &Address, offset: u64, place: Position) {
        let in_queue = self.queues.get_mut(address).and_then(|queue| {
            let old = queue.messages.set_place(offset, place);
            let old = old.or_else(|| queue.delayed.set_place(offset, place));
            self.usages.follow_packing(queue);
            old
        });
        let old = in_queue.or_else(|| self.jobs.held.set_place(address, offset, place));
        let Some(old) = old.or_else(|| self.jobs.attached.set_place(address, offset, place)) else {
            return;
        };
        *self.live.entry(place.segment).or_default() += Live::of(&old);
        self.release(old.place.segment, Live::of(&old));
    }

    /// Applies a record of a copied payload. Its message can exist already or belong to an entry
    /// that is applied later. The old position may no longer exist.
    pub fn relocate(&mut self, address: Address, offset: u64, place: Position) {
        if self.stored(&address, offset).is_some() {
            self.set_place(&address, offset, place);
        } else if offset >= self.next_offset {
            self.relocated.insert((address, offset), place);
        }
    }

    /// Segments with payloads of existing messages, in order.
    pub fn live_segments(&self) -> &BTreeMap<u32, Live> {
        &self.live
    }
}
