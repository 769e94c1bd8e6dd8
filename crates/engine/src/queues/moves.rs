//! The part of one shard in the move of an address: it closes the old queue, or opens the new one
//! with the deduplication keys of the old (docs/decisions/0034-moving-an-address.md).
//!
//! [`Barrier`]s keep the order of each group across both. The leaders propose these steps
//! (`leader/moves.rs`). Each step can be repeated, and one of an earlier move changes nothing.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    id::{Address, DedupHash, GroupName, Offset},
    shard_set::ShardSet,
    time::WallTime,
};

use super::{
    consumer_group::{Barrier, Group},
    dedup_keys::Taken,
    queue::Queue,
    state::State,
};
use crate::{
    bug::Bug,
    catalog::{address_moves::AddressMove, owner::Owner},
    outcome::Outcome,
};

/// Deduplication keys in one event: 240 KiB.
const KEYS_PER_STEP: usize = 8192;

variants! {
    /// What the latest move of its address has made of a queue.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Stage {
        /// In the old shard: it takes no new message.
        Closed = 1,
        /// In the new shard: it takes none yet. Keys below this offset of the old shard are copied.
        Copying(u64) = 2,
        /// In the new shard. Offsets below this one belong to copied keys, or to an earlier stay.
        Open(u64) = 3,
    }
}

record! {
    /// Deduplication keys on their way to the new shard, oldest first.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Keys {
        /// Offset in the old shard at which they begin.
        pub from_offset: u64,
        /// Where the next ones begin. `None`: these are the last.
        pub next_offset: Option<u64>,
        /// Time of the old shard.
        pub time: WallTime,
        /// When each was taken, and by whom.
        pub keys: Vec<(WallTime, DedupHash, Owner)>,
    }
}

variants! {
    /// One step of a move in one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum MoveStep {
        /// In the old shard: the cut.
        Close = 1,
        /// In the new shard: remembers keys. The last ones open the queue.
        Copy(Keys) = 2,
        /// In the new shard: messages were redriven to the group in the old one, at positions below
        /// this. They come before all that is stored here from now on.
        Redriven(GroupName, u64) = 3,
        /// In the old shard: the group may lease what lies below this position. Refused with
        /// [`Code::Busy`] unless the group has nothing to do there afterwards.
        Release(GroupName, u64) = 4,
        /// In the new shard: lifts the barrier with this number.
        Pass(GroupName, u64) = 5,
    }
}

impl Queue {
    /// [`Catalog::version`](crate::catalog::Catalog::version) of its address, as far as it knows.
    pub fn version(&self) -> u64 {
        self.moved.map_or(self.revision, |(of, _)| of.version)
    }

    /// Sorts the queues of an address: those that it has left come before the one that it uses.
    pub fn succession(&self) -> (u64, bool) {
        (self.version(), !self.is_closed())
    }

    /// Its stage, if `of` is the latest move that it knows.
    pub(crate) fn stage_in(&self, of: AddressMove) -> Option<Stage> {
        self.moved.filter(|(known, _)| *known == of).map(|(_, stage)| stage)
    }

    /// Whether its address has left this shard.
    pub fn is_closed(&self) -> bool {
        matches!(self.moved, Some((_, Stage::Closed)))
    }

    /// `offset` of a deduplication key, unless its message was stored in another shard.
    pub(crate) fn own(&self, offset: Offset) -> Option<Offset> {
        let is_copied = matches!(self.moved, Some((_, Stage::Open(first))) if offset.0 < first);
        (!is_copied).then_some(offset)
    }
}

impl Group {
    /// Whether it holds no lease, and no message before its first barrier is ready at `time`.
    pub(crate) fn is_at_barrier(&self, queue: &Queue, time: WallTime) -> bool {
        self.leases.is_empty() && self.ready(queue.indexed(), time).next().is_none()
    }
}

impl State {
    pub(super) fn step_move(
        &mut self,
        address: &Address,
        of: AddressMove,
        step: &MoveStep,
    ) -> Outcome {
        let Some(queue) = self.queues.get(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let is_new = queue.version() < of.version;
        match (step, queue.stage_in(of)) {
            (MoveStep::Close, None) if is_new => self.enter(address, of, Stage::Closed),
            (MoveStep::Copy(keys), None) if is_new && keys.from_offset == 0 => {
                // The old shard has those keys of an earlier stay that still count.
                self.dedup_keys.remove(address);
                self.copy_keys(address, of, keys);
            }
            (MoveStep::Copy(keys), Some(Stage::Copying(next))) if keys.from_offset == next => {
                self.copy_keys(address, of, keys);
            }
            (MoveStep::Close | MoveStep::Copy(_), Some(_)) => {}
            (MoveStep::Release(name, until), Some(Stage::Closed)) => {
                return self.release_to(address, name, *until);
            }
            (MoveStep::Redriven(name, until), Some(Stage::Open(_))) => {
                let barrier = self.barrier(self.next_offset, *until);
                let Some(group) = self.group_mut(address, name) else {
                    return Outcome::Refused(Code::NoSuchGroup);
                };
                group.barriers.push_back(barrier);
            }
            (MoveStep::Pass(name, number), Some(Stage::Open(_))) => {
                if let Some(Group { barriers, .. }) = self.group_mut(address, name)
                    && barriers.front().is_some_and(|first| first.number == *number)
                {
                    barriers.pop_front();
                }
            }
            _ => return Outcome::Refused(Code::Moved),
        }
        Outcome::Done
    }

    fn group_mut(&mut self, address: &Address, name: &GroupName) -> Option<&mut Group> {
        self.queues.get_mut(address)?.groups.get_mut(name).map(AsMut::as_mut)
    }

    fn barrier(&mut self, position: u64, until: u64) -> Barrier {
        self.next_offset += 1;
        Barrier { number: self.next_offset - 1, position, until }
    }

    fn enter(&mut self, address: &Address, of: AddressMove, stage: Stage) {
        let queue = self.queues.get_mut(address).expect("the caller found it");
        queue.moved = Some((of, stage));
        queue.shards = match stage {
            Stage::Open(_) => [of.to].into_iter().collect(),
            Stage::Closed | Stage::Copying(_) => ShardSet::default(),
        };
        queue.groups.values_mut().for_each(|group| group.barriers.clear());
        let names: Vec<GroupName> = queue.groups.keys().cloned().collect();
        names.iter().for_each(|name| self.begin_with_old_shard(address, name));
    }

    /// Makes a group that starts anew read the old shard first, with all that it has now.
    pub(super) fn begin_with_old_shard(&mut self, address: &Address, name: &GroupName) {
        let position = match self.queues[address].moved {
            Some((_, Stage::Closed)) => self.next_offset,
            Some((_, Stage::Open(_))) if !self.bugs.has(Bug::ReadNewShardFirst) => 0,
            _ => return,
        };
        let earlier = &self.queues[address].groups[name].barriers;
        let until = earlier.iter().map(|barrier| barrier.until).max().unwrap_or(0);
        let barrier = self.barrier(position, until);
        self.group_mut(address, name).expect("found above").barriers = [barrier].into();
    }

    fn copy_keys(&mut self, address: &Address, of: AddressMove, keys: &Keys) {
        let window = self.queues[address].settings.dedup_window;
        // A step of the clocks reaches the shards one by one. A key must not age by it.
        let ahead = self.time.since(keys.time);
        // Nor if the downtime in doubt is taken back: all that is stamped after its begin here,
        // which is earlier than in a busier shard, then goes back by it.
        let (downtime, since) = (self.doubt.downtime, self.down_since);
        // In a shard that has been quiet for longer than the downtime, more lies before its end.
        let until = since.plus(downtime).max(self.deletion_time());
        let is_in_downtime = |at: WallTime| since < at && at < until;
        for (at, key, owner) in keys.keys.iter().copied() {
            let at = at.plus(ahead);
            let at = if is_in_downtime(at) { at.plus(downtime) } else { at };
            // Each gets an offset without a message, because the keys of a table are sorted by it.
            let (at, offset) = (at.min(self.time), Offset(self.next_offset));
            self.next_offset += 1;
            if !self.bugs.has(Bug::LeaveKeysBehind) {
                self.dedup_keys.take(address, window, Taken { at, key, offset, owner });
            }
        }
        let stage = keys.next_offset.map_or(Stage::Open(self.next_offset), Stage::Copying);
        self.enter(address, of, stage);
    }

    fn release_to(&mut self, address: &Address, name: &GroupName, until: u64) -> Outcome {
        let until = until.min(self.next_offset);
        let Some(group) = self.group_mut(address, name) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        group.barriers.iter_mut().for_each(|only| only.position = only.position.max(until));
        let queue = &self.queues[address];
        match queue.groups[name].is_at_barrier(queue, self.time) {
            true => Outcome::Done,
            false => Outcome::Refused(Code::Busy),
        }
    }

    /// The next keys of `address` for its new shard. Cost: O(log keys), and what it returns.
    pub(crate) fn keys_from(&self, address: &Address, from_offset: u64) -> Keys {
        let mut all = self.dedup_keys.since(address, Offset(from_offset));
        let keys = all.by_ref().take(KEYS_PER_STEP).map(|it| (it.at, it.key, it.owner)).collect();
        Keys { from_offset, next_offset: all.next().map(|it| it.offset.0), time: self.time, keys }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_codec::Field;
    use swarmmq_protocol::{id::ShardId, limits::DEDUP_WINDOW, order::Order};

    use super::*;
    use crate::{
        bug::Bugs,
        catalog::event::{Settings, Start},
        queues::{clock::Doubt, event::Event, state::NOWHERE},
    };

    const MOVE: AddressMove = AddressMove { version: 7, from: ShardId(0), to: ShardId(1) };
    const NOW: WallTime = WallTime(5);

    fn names() -> (Address, GroupName) {
        (Address::parse("a").unwrap(), GroupName::parse("g").unwrap())
    }

    fn shard_with(shards: ShardSet) -> State {
        let ((address, group), settings) = (names(), Settings::default());
        let (mut state, order, revision) = (State::default(), Order::Total, 1);
        let queue =
            Event::QueueCreated { address: address.clone(), order, shards, settings, revision };
        state.apply(NOW, NOWHERE, &queue, &mut Vec::new());
        state.apply(
            NOW,
            NOWHERE,
            &Event::GroupCreated { address, group, start: Start::End, revision },
            &mut Vec::new(),
        );
        state
    }

    /// Applies a step after a round trip through its encoding, and the state through a snapshot.
    fn step(state: &mut State, of: AddressMove, step: MoveStep) -> Outcome {
        let event = Event::Moved { address: names().0, of, step };
        assert_eq!(Event::from_bytes(event.to_bytes()).as_ref(), Ok(&event));
        let outcome = state.apply(NOW, NOWHERE, &event, &mut Vec::new());
        assert_eq!(State::read(&state.to_bytes(), Bugs::NONE).unwrap().queues, state.queues);
        outcome
    }

    #[test]
    fn the_new_queue_opens_with_the_last_keys_whatever_is_repeated() {
        let (address, count) = (names().0, KEYS_PER_STEP as u64 + 10);
        let (mut old, mut new) = (shard_with(ShardSet::first(1)), shard_with(ShardSet::default()));
        let key = |number: u64| DedupHash(u128::from(number).to_be_bytes());
        for number in 0..count {
            let (offset, owner) = (Offset(3 * number), Owner::default());
            old.dedup_keys.take(
                &address,
                DEDUP_WINDOW,
                Taken { at: NOW, key: key(number), offset, owner },
            );
        }
        step(&mut old, MOVE, MoveStep::Close);
        let first = old.keys_from(&address, 0);
        let last = old.keys_from(&address, first.next_offset.unwrap());
        for keys in [&last, &first, &first] {
            step(&mut new, MOVE, MoveStep::Copy(keys.clone()));
            assert!(new.queues[&address].shards.is_empty());
        }
        for keys in [last, first] {
            step(&mut new, MOVE, MoveStep::Copy(keys));
            assert!(new.queues[&address].shards.contains(MOVE.to));
        }
        assert_eq!(new.dedup_keys.count(None), count);
        let offset = new.dedup_keys.find_at(NOW, &address, &key(count - 1)).unwrap();
        assert_eq!(new.queues[&address].own(offset), None, "its message is not in this shard");
    }

    #[test]
    fn a_key_that_is_copied_while_the_clocks_are_ahead_outlasts_their_return() {
        let (address, mut new) = (names().0, shard_with(ShardSet::default()));
        let downtime = 100 * DEDUP_WINDOW;
        let (right, wrong) = (WallTime(9_000), WallTime(9_000).plus(downtime));
        new.set_clock(wrong, 0, Doubt { downtime, jump_ms: 0 });
        let keys = vec![(WallTime(8_000), DedupHash([1; 16]), Owner::default())];
        let keys = Keys { from_offset: 0, next_offset: None, time: wrong, keys };
        step(&mut new, MOVE, MoveStep::Copy(keys));
        new.set_clock(right, -(downtime.as_millis() as i64), Doubt::default());
        assert_eq!(new.dedup_keys.since(&address, Offset(0)).next().unwrap().at, WallTime(8_000));
    }

    #[test]
    fn late_steps_neither_close_a_queue_nor_lift_the_barrier_of_a_seek() {
        let ((address, group), mut new) = (names(), shard_with(ShardSet::default()));
        step(&mut new, MOVE, MoveStep::Copy(State::default().keys_from(&address, 0)));
        let earlier = AddressMove { version: 6, from: MOVE.to, to: MOVE.from };
        assert_eq!(step(&mut new, earlier, MoveStep::Close), Outcome::Refused(Code::Moved));
        step(&mut new, MOVE, MoveStep::Redriven(group.clone(), 40));
        let first = |state: &State| state.queues[&address].groups[&group].barriers.front().copied();
        let before = first(&new).unwrap();
        let (of, name) = names();
        new.apply(
            NOW,
            NOWHERE,
            &Event::GroupRepositioned { address: of, group: name, start: Start::Oldest },
            &mut Vec::new(),
        );
        step(&mut new, MOVE, MoveStep::Pass(group.clone(), before.number));
        let after = first(&new).unwrap();
        assert_eq!((after.position, after.until), (0, 40));
        step(&mut new, MOVE, MoveStep::Pass(group.clone(), after.number));
        assert_eq!(first(&new), None);
    }
}
