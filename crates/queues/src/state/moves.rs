//! The part of one shard in the move of an address (docs/decisions/0034-moving-an-address.md).
//!
//! ```text
//! old shard   Held --+--> Closed        once it is empty, and the new shard has its keys
//!                    +--> Reopened
//! new shard   Copying --> Copied --+--> Open      as the catalog says
//!                                  +--> Closed
//! ```
//! Invariant: a closed queue has no message and no dead letter, so an address is never in two
//! shards. The leaders propose these steps (`leader/moves.rs`). Each step can be repeated, and one
//! of an earlier move changes nothing.

use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset, ShardId},
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    dedup_keys::UsedKey,
    moves::{AddressMove, Keys, LANES_BEGIN, MoveEnd, MoveStep, Obstacle, Stage},
    outcome::Outcome,
};

/// Deduplication keys in one event: 240 KiB.
const KEYS_PER_STEP: usize = 8192;

/// A lane adds as much to an event as so many deduplication keys.
const KEYS_PER_LANE: usize = 5;

impl State {
    pub(crate) fn step_move(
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
            (MoveStep::Hold, None) if is_new && queue.takes_messages() => {
                self.enter(address, (of, Stage::Held), of.from);
            }
            (MoveStep::Decide(end), Some(Stage::Held)) => match (*end, self.obstacle(address)) {
                (MoveEnd::Moved, None) => {
                    self.producers.remove_address(address);
                    self.enter(address, (of, Stage::Closed), of.to);
                }
                (MoveEnd::Refused(obstacle), _) | (MoveEnd::Moved, Some(obstacle)) => {
                    self.enter(address, (of, Stage::Reopened(obstacle)), of.from);
                }
            },
            (MoveStep::Copy(keys), None) if is_new && keys.from_offset == 0 => {
                // The old shard has those keys of an earlier stay that still count.
                self.forget_arrivals(address);
                return self.copy_keys(address, of, keys);
            }
            (MoveStep::Copy(keys), Some(Stage::Copying(next))) if keys.from_offset == next => {
                return self.copy_keys(address, of, keys);
            }
            (MoveStep::Copy(_), Some(Stage::Copying(next))) => return Outcome::Count(next),
            (MoveStep::Copy(_), Some(Stage::Copied)) => {}
            (MoveStep::Open, Some(Stage::Copied)) => self.enter(address, (of, Stage::Open), of.to),
            (MoveStep::Discard, Some(Stage::Copying(_) | Stage::Copied)) => {
                self.forget_arrivals(address);
                self.enter(address, (of, Stage::Closed), of.from);
            }
            _ => return Outcome::Refused(Code::Moved),
        }
        Outcome::Done
    }

    /// What keeps `address` in this shard, the most lasting reason first. `None`: it is empty.
    pub fn obstacle(&self, address: &Address) -> Option<Obstacle> {
        let queue = self.queues.get(address)?;
        let letters = address.dead_letter().and_then(|dead| self.queues.get(&dead));
        match () {
            () if self.bugs.has(Bug::LeaveMessagesBehind) => None,
            () if letters.is_some_and(|letters| letters.count() > 0) => Some(Obstacle::DeadLetters),
            () if self.has_job_state(address) => Some(Obstacle::Jobs),
            () if queue.count() == 0 => {
                self.dedup_keys.is_unchecked(address).then_some(Obstacle::Backlog)
            }
            () if queue.delayed.first().is_some() => Some(Obstacle::Delayed),
            () if queue.groups.is_empty() => Some(Obstacle::NoGroup),
            () if !queue.settings.min_age.is_zero() => Some(Obstacle::MinAge),
            () => Some(Obstacle::Backlog),
        }
    }

    /// Gives an existing queue its next stage, at which the address is in `shard`.
    pub fn enter(&mut self, address: &Address, stage: (AddressMove, Stage), shard: ShardId) {
        let queue = self.queues.get_mut(address).expect("the caller found it");
        (queue.moved, queue.shards) = (Some(stage), [shard].into_iter().collect());
    }

    fn copy_keys(&mut self, address: &Address, of: AddressMove, keys: &Keys) -> Outcome {
        // A step of the clocks reaches the shards one by one. A key must not age by it.
        let ahead = self.time.since(keys.time);
        // Nor if the downtime in doubt is taken back: all that is stamped after its begin here,
        // which is earlier than in a busier shard, then goes back by it.
        let downtime = self.doubt.downtime;
        let since = self.downtimes.first().map_or(WallTime(0), |first| first.since);
        // In a shard that has been quiet for longer than the downtime, more lies before its end.
        let until = since.plus(downtime).max(self.deletion_time());
        let is_in_downtime = |at: WallTime| since < at && at < until;
        for taken in &keys.keys {
            let at = taken.at.plus(ahead);
            let at = if is_in_downtime(at) { at.plus(downtime) } else { at };
            // Each gets an offset without a message, because the keys of a table are sorted by it.
            let (at, offset) = (at.min(self.time), Offset(self.next_offset));
            self.next_offset += 1;
            if !self.bugs.has(Bug::LeaveKeysBehind) {
                self.adopt_name(address, UsedKey { at, offset, ..*taken });
            }
        }
        for (producer, lane) in &keys.lanes {
            self.producers.adopt(self.time, (*producer, address.clone()), lane.clone());
        }
        self.queues.get_mut(address).expect("found above").copied_below = self.next_offset;
        self.enter(address, (of, keys.next_offset.map_or(Stage::Copied, Stage::Copying)), of.from);
        keys.next_offset.map_or(Outcome::Done, Outcome::Count)
    }

    /// The next keys and lanes of `address` for its new shard. Cost: O(log keys), and what it
    /// returns.
    pub fn keys_from(&self, address: &Address, from_offset: u64) -> Keys {
        let mut all = self.dedup_keys.since(address, from_offset);
        let keys = all.by_ref().take(KEYS_PER_STEP).map(|(_, taken)| taken);
        let (keys, mut lanes) = (Vec::from_iter(keys), Vec::new());
        let (mut next_offset, mut weight) = (all.next().map(|(at, _)| at), keys.len());
        for (serial, producer, lane) in
            self.producers.of_address(address, from_offset.saturating_sub(LANES_BEGIN))
        {
            if weight >= KEYS_PER_STEP {
                next_offset.get_or_insert(LANES_BEGIN + serial);
                break;
            }
            weight += KEYS_PER_LANE;
            lanes.push((producer, lane));
        }
        let count = self.dedup_keys.count(address);
        Keys { from_offset, next_offset, count, time: self.time, keys, lanes }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_codec::Field;
    use swarmmq_protocol::{
        id::DedupHash, limits::DEDUP_WINDOW, order::Order, shard_set::ShardSet,
    };

    use super::*;
    use crate::{
        clock::Doubt, event::Event, message::Message, payload::NOWHERE, settings::Settings,
    };

    const MOVE: AddressMove = AddressMove { version: 7, from: ShardId(0), to: ShardId(1) };
    const NOW: WallTime = WallTime(5);
    const OUTDATED: Outcome = Outcome::Refused(Code::Moved);

    fn address() -> Address {
        Address::parse("a").unwrap()
    }

    fn shard() -> State {
        let (mut state, order, revision) = (State::default(), Order::Total, 1);
        let (shards, settings) = (ShardSet::first(1), Settings::default());
        let queue = Event::QueueCreated { address: address(), order, shards, settings, revision };
        state.apply(NOW, NOWHERE, &queue, &mut Vec::new());
        state
    }

    /// Applies a step after a round trip through its encoding, and the state through a snapshot.
    fn step(state: &mut State, of: AddressMove, step: MoveStep) -> Outcome {
        let event = Event::Moved { address: address(), of, step };
        assert_eq!(Event::from_bytes(event.to_bytes()).as_ref(), Ok(&event));
        let outcome = state.apply(NOW, NOWHERE, &event, &mut Vec::new());
        assert_eq!(state.reloaded().queues, state.queues);
        outcome
    }

    fn key(number: u64) -> DedupHash {
        DedupHash(u128::from(number).to_be_bytes())
    }

    fn shard_with_keys(count: u64) -> State {
        let mut state = shard();
        for number in 0..count {
            let taken = UsedKey::sample(NOW, key(number), 3 * number);
            state.dedup_keys.take(&address(), DEDUP_WINDOW, taken, state.chunk_size);
        }
        state
    }

    #[test]
    fn the_new_queue_opens_only_with_all_keys_whatever_is_repeated() {
        let (address, count) = (address(), KEYS_PER_STEP as u64 + 10);
        let (old, mut new) = (shard_with_keys(count), shard());
        let first = old.keys_from(&address, 0);
        let next = first.next_offset.unwrap();
        let last = old.keys_from(&address, next);
        assert_eq!(step(&mut new, MOVE, MoveStep::Copy(last.clone())), OUTDATED);
        for keys in [&first, &first] {
            assert_eq!(step(&mut new, MOVE, MoveStep::Copy(keys.clone())), Outcome::Count(next));
            assert_eq!(step(&mut new, MOVE, MoveStep::Open), OUTDATED);
        }
        for keys in [last, first] {
            assert_eq!(step(&mut new, MOVE, MoveStep::Copy(keys)), Outcome::Done);
            assert!(!new.queues[&address].takes_messages());
        }
        step(&mut new, MOVE, MoveStep::Open);
        assert!(new.queues[&address].takes_messages());
        assert_eq!(new.dedup_keys.count(&address), count);

        let back = AddressMove { version: 8, from: MOVE.to, to: MOVE.from };
        step(&mut new, back, MoveStep::Hold);
        step(&mut new, back, MoveStep::Decide(MoveEnd::Refused(Obstacle::NoResponse)));
        let offset = new.dedup_keys.find(&address, &key(count - 1)).unwrap().offset;
        assert_eq!(new.queues[&address].own(offset), None, "its message is not in this shard");
    }

    #[test]
    fn a_key_that_is_copied_while_the_clocks_are_ahead_outlasts_their_return() {
        let (address, mut new) = (address(), shard());
        let downtime = 100 * DEDUP_WINDOW;
        let (right, wrong) = (WallTime(9_000), WallTime(9_000).plus(downtime));
        new.set_clock(wrong, 0, Doubt { downtime, ..Doubt::default() });
        let keys = vec![UsedKey::sample(WallTime(8_000), DedupHash([1; 16]), 0)];
        let keys =
            Keys { from_offset: 0, next_offset: None, count: 1, time: wrong, keys, lanes: vec![] };
        step(&mut new, MOVE, MoveStep::Copy(keys));
        new.set_clock(right, -(downtime.as_millis() as i64), Doubt::default());
        assert_eq!(new.dedup_keys.since(&address, 0).next().unwrap().1.at, WallTime(8_000));
    }

    #[test]
    fn the_first_decision_holds_and_late_steps_change_nothing() {
        let refused = MoveEnd::Refused(Obstacle::NoResponse);
        for (first, late) in [(MoveEnd::Moved, refused), (refused, MoveEnd::Moved)] {
            let mut old = shard();
            step(&mut old, MOVE, MoveStep::Hold);
            assert!(!old.queues[&address()].takes_messages());
            step(&mut old, MOVE, MoveStep::Decide(first));
            assert_eq!(step(&mut old, MOVE, MoveStep::Decide(late)), OUTDATED);
            assert_eq!(step(&mut old, MOVE, MoveStep::Hold), OUTDATED);
            assert_eq!(old.queues[&address()].takes_messages(), first == refused);
        }
    }

    #[test]
    fn a_queue_with_a_message_is_reopened_whatever_its_leader_decides() {
        let mut old = shard();
        old.next_offset = 1;
        old.add(address(), 0, Message::sample(0));
        step(&mut old, MOVE, MoveStep::Hold);
        step(&mut old, MOVE, MoveStep::Decide(MoveEnd::Moved));
        let stage = old.queues[&address()].stage_in(MOVE);
        assert_eq!(stage, Some(Stage::Reopened(Obstacle::NoGroup)));
    }

    #[test]
    fn the_keys_of_a_refused_move_are_forgotten_and_do_not_return() {
        let (keys, mut new) = (shard_with_keys(3).keys_from(&address(), 0), shard());
        step(&mut new, MOVE, MoveStep::Copy(keys.clone()));
        step(&mut new, MOVE, MoveStep::Discard);
        assert_eq!(step(&mut new, MOVE, MoveStep::Copy(keys)), OUTDATED);
        assert_eq!(step(&mut new, MOVE, MoveStep::Open), OUTDATED);
        assert!(new.dedup_keys.is_empty());
    }
}
