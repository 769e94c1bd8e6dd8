//! Counts the messages that an event deletes, or skips for a group, for the history.
//!
//! It compares a queue before and after `apply`, so the counts are what has happened. Not counted:
//! messages that go because all groups have settled them.

use std::collections::BTreeMap;

use swarmmq_admin::history::{Deletion, DeletionCause};
use swarmmq_protocol::{
    id::{Address, GroupName, Offset, ShardId},
    time::WallTime,
};

use crate::queues::{event::Event, index::Packed, queue::Queue, state::State};

/// Runs of offsets in one event of the history.
const RUNS_MAX: usize = 256;

/// The messages that an event may take, before it is applied.
pub(super) struct Endangered {
    address: Address,
    group: Option<GroupName>,
    cause: DeletionCause,
    /// `None`: the group skips them all, and they stay for others.
    stored: Option<u64>,
    /// From this offset on, some group has neither had nor skipped a message, so none is missing.
    complete_from: u64,
    messages: Vec<Part>,
}

enum Part {
    /// The offset of a message, and that at which it was accepted.
    One(u64, Offset),
    /// Ordinary messages.
    Chunk(Box<Packed>),
}

impl Endangered {
    /// What `event` may take in an entry stamped `time`. Cost: O(chunks + other than ordinary
    /// messages) for an event that takes any.
    pub(super) fn by(state: &State, event: &Event, time: WallTime) -> Vec<Self> {
        let Some(mut all) = Self::in_queue(state, event) else { return Vec::new() };
        let mut parts = match event {
            Event::Expired { address, .. } => all.split_renewed(
                &state.queues[address],
                state.deletion_time_at(time.max(state.time)),
            ),
            _ => Vec::new(),
        };
        parts.push(all);
        parts
    }

    /// Takes out the expired messages that stay because of a redrive. Returns them by the groups
    /// that skip them.
    fn split_renewed(&mut self, queue: &Queue, time: WallTime) -> Vec<Self> {
        let mut skipped: BTreeMap<&GroupName, Vec<Part>> = BTreeMap::new();
        self.messages.retain(|part| {
            let Part::One(offset, accepted_as) = *part else { return true };
            let renewals = queue.renewals(offset, time);
            for (name, group) in queue.groups.iter().take_while(|_| !renewals.is_empty()) {
                if group.wants(offset) && !renewals.contains_key(name) {
                    skipped.entry(name).or_default().push(Part::One(offset, accepted_as));
                }
            }
            renewals.is_empty()
        });
        let of_group = |(name, messages): (&GroupName, _)| {
            let (address, group) = (self.address.clone(), Some(name.clone()));
            Self { address, group, stored: None, messages, ..*self }
        };
        skipped.into_iter().map(of_group).collect()
    }

    fn in_queue(state: &State, event: &Event) -> Option<Self> {
        let Some((address, group, cause)) = cause_of(event) else {
            return Self::named_by(state, event);
        };
        let queue = queue_of(state, address, cause)?;
        let (mut messages, mut group_before) = (Vec::new(), group);
        let is_any = match cause {
            // Purged dead letters get steps of their own in their traces.
            DeletionCause::DeadLetterPurge => false,
            DeletionCause::FirstGroup => {
                group_before = None;
                queue.groups.is_empty()
            }
            _ => true,
        };
        // No group skips a delayed message.
        let delayed = queue.delayed.chunks().filter(|_| group.is_none());
        for chunk in queue.messages.chunks().chain(delayed).take_while(|_| is_any) {
            let ordinary = chunk.packed().filter(|it| it.is_ordinary());
            match ordinary.and_then(|it| Some((it, has_all(queue, group_before, it)?))) {
                Some((packed, true)) => messages.push(Part::Chunk(Box::new(packed.clone()))),
                Some((_, false)) => {}
                None => {
                    let is_wanted = |at| group_before.is_none_or(|name| wants(queue, name, at));
                    let wanted = chunk.iter_from(0).filter(|(offset, _)| is_wanted(*offset));
                    messages.extend(wanted.map(|(at, it)| Part::One(at, it.accepted_as)));
                }
            }
        }
        let reached = queue.groups.values().map(|it| it.floor.max(it.attempts.leased_to));
        Some(Self {
            address: address.clone(),
            group: group.cloned(),
            cause,
            stored: Some(queue.count()),
            complete_from: reached.min().unwrap_or(0),
            messages,
        })
    }

    /// The same for events that take single messages. Cost: O(these messages).
    fn named_by(state: &State, event: &Event) -> Option<Self> {
        let (queue, cause, offsets) = match event {
            Event::Expired { address, offsets } => {
                let queue = state.queues.get(address)?;
                let cause = match queue.dead_letters_expired() {
                    true => DeletionCause::DeadLetterExpiry,
                    false => DeletionCause::Expiry,
                };
                (queue, cause, offsets.iter().map(|offset| offset.0).collect())
            }
            Event::Evicted { address } => {
                let queue = state.queues.get(address)?;
                (queue, DeletionCause::Eviction, queue.evictable())
            }
            Event::Cancelled(message) => {
                let (queue, offset, _) = *state.places(message).first()?;
                (queue, DeletionCause::Cancellation, vec![offset])
            }
            _ => return None,
        };
        let messages =
            offsets.into_iter().filter_map(|at| Some(Part::One(at, queue.stored(at)?.accepted_as)));
        Some(Self {
            address: queue.address.clone(),
            group: None,
            cause,
            stored: Some(queue.count()),
            complete_from: u64::MAX,
            messages: messages.collect(),
        })
    }

    /// What the event has taken, now that it is applied to `state`. `None`: nothing.
    pub(super) fn taken(self, state: &State, shard: ShardId) -> Option<Deletion> {
        let queue = queue_of(state, &self.address, self.cause);
        let is_left = |offset: u64| match (queue, &self.group) {
            (None, _) => false,
            _ if self.stored.is_none() => false,
            (Some(queue), Some(name)) => wants(queue, name, offset),
            (Some(queue), None) => queue.stored(offset).is_some(),
        };
        let deleted = self.stored.map_or(0, |stored| stored - queue.map_or(0, Queue::count));
        let mut runs = Runs { complete_from: self.complete_from, ..Runs::default() };
        for part in self.messages.iter().take_while(|_| deleted > 0 || self.group.is_some()) {
            match part {
                Part::One(offset, _) if is_left(*offset) => {}
                Part::One(offset, accepted_as) => runs.add(*offset, *accepted_as),
                Part::Chunk(all) => {
                    match queue.map_or(Some(false), |it| has_all(it, self.group.as_ref(), all)) {
                        Some(true) => {}
                        Some(false) => runs.add_chunk(all),
                        None => {
                            let taken = all.iter_from(0).filter(|(offset, _)| !is_left(*offset));
                            taken.for_each(|(offset, _)| runs.add(offset, Offset(offset)));
                        }
                    }
                }
            }
        }
        let skipped = self.group.as_ref().map_or(0, |_| runs.count);
        (deleted + skipped > 0).then(|| Deletion {
            shard,
            address: queue.map_or(&self.address, |queue| &queue.address).to_string(),
            group: self.group.as_ref().map(GroupName::to_string).unwrap_or_default(),
            cause: self.cause,
            deleted,
            skipped,
            offsets: runs.finish(),
        })
    }
}

/// The address and the group that `event` names, if it can take messages before their time.
pub(super) fn cause_of(event: &Event) -> Option<(&Address, Option<&GroupName>, DeletionCause)> {
    Some(match event {
        Event::QueuePurged { address } => (address, None, DeletionCause::Purge),
        Event::QueueRemoved { address, .. } => (address, None, DeletionCause::AddressRemoval),
        Event::QueueChanged { address, .. } => (address, None, DeletionCause::MinimumAge),
        Event::DeadLettersPurged { address, .. } => (address, None, DeletionCause::DeadLetterPurge),
        Event::GroupRemoved { address, group, .. } => {
            (address, Some(group), DeletionCause::GroupRemoval)
        }
        Event::GroupRepositioned { address, group, .. } => {
            (address, Some(group), DeletionCause::Seek)
        }
        Event::GroupCreated { address, group, .. } => {
            (address, Some(group), DeletionCause::FirstGroup)
        }
        _ => return None,
    })
}

/// The queue that loses the messages.
pub(super) fn queue_of<'a>(
    state: &'a State,
    address: &Address,
    cause: DeletionCause,
) -> Option<&'a Queue> {
    match cause {
        DeletionCause::DeadLetterPurge => state.queues.get(&address.dead_letter()?),
        _ => state.queues.get(address),
    }
}

fn wants(queue: &Queue, name: &GroupName, offset: u64) -> bool {
    queue.groups.get(name).is_some_and(|group| group.wants(offset))
}

/// Whether `queue` has all or none of these messages, or else `group` wants them. `None`: only a
/// look at each one can tell.
fn has_all(queue: &Queue, group: Option<&GroupName>, messages: &Packed) -> Option<bool> {
    let offsets = messages.offsets();
    let Some(name) = group else {
        let count: usize = queue.messages.counts_within(offsets).sum();
        return [0, messages.len()].contains(&count).then_some(count > 0);
    };
    let Some(group) = queue.groups.get(name) else { return Some(false) };
    let is_wanted = group.floor <= *offsets.start();
    ((is_wanted || group.floor > *offsets.end()) && !group.names(offsets)).then_some(is_wanted)
}

/// Runs of the offsets at which messages were accepted. Of those that do not fit, one last run has
/// the part from `complete_from` on, whose gaps belong to other addresses. The rest is left out.
#[derive(Default)]
struct Runs {
    complete_from: u64,
    count: u64,
    exact: Vec<(Offset, Offset)>,
    is_full: bool,
    last: Option<(Offset, Offset)>,
}

impl Runs {
    fn add(&mut self, offset: u64, accepted_as: Offset) {
        let is_complete = offset == accepted_as.0 && offset >= self.complete_from;
        self.add_run((accepted_as, accepted_as), 1, is_complete);
    }

    fn add_chunk(&mut self, ordinary: &Packed) {
        let ((first, last), count) = (ordinary.offsets().into_inner(), ordinary.len() as u64);
        let is_complete = first >= self.complete_from;
        let is_run = last - first + 1 == count || self.is_full && ordinary.encoded().2.is_empty();
        if is_run && (is_complete || last < self.complete_from) {
            self.add_run((Offset(first), Offset(last)), count, is_complete);
        } else {
            ordinary.iter_from(0).for_each(|(offset, _)| self.add(offset, Offset(offset)));
        }
    }

    fn add_run(&mut self, run: (Offset, Offset), count: u64, is_complete: bool) {
        self.count += count;
        let has_capacity = self.exact.len() < RUNS_MAX - 1;
        match self.exact.last_mut() {
            Some((_, end)) if !self.is_full && end.0 + 1 == run.0.0 => *end = run.1,
            _ if has_capacity => self.exact.push(run),
            _ => {
                self.is_full = true;
                if is_complete {
                    self.last.get_or_insert(run).1 = run.1;
                }
            }
        }
    }

    fn finish(self) -> Vec<(Offset, Offset)> {
        self.exact.into_iter().chain(self.last).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarmmq_protocol::{id::KeyHash, order::Order, split_mix::mix, time::WallTime};

    use super::*;
    use crate::{
        catalog::event::{Settings, Start},
        queues::{index::ChunkSize, message::Message, snapshot::portable::Decoder, state::NOWHERE},
    };

    fn random_event(draw: u64, address: Address, next_offset: u64) -> Event {
        let group = GroupName::parse(["g", "h"][draw as usize % 2]).unwrap();
        let any = next_offset - mix(draw) % next_offset.min(900);
        let start = Start::Time(WallTime(any));
        let settings =
            Settings { min_age: Duration::from_millis(any % 2 * 700), ..Settings::default() };
        match (draw >> 8) % 12 {
            0 => Event::QueuePurged { address },
            1 => Event::QueueChanged { address, settings },
            2 => Event::GroupRemoved { address, group, revision: 1 },
            3 | 4 => Event::GroupCreated { address, group, start, revision: 1 },
            5 | 6 => Event::GroupRepositioned { address, group, start },
            7 => Event::Ticked,
            _ => Event::Settled { address, group, ranges: vec![(Offset(any), 3)] },
        }
    }

    /// What random events do to a growing backlog, and the highest number of its packed chunks.
    fn story(seed: u64, chunk_size: ChunkSize) -> (Vec<impl PartialEq + use<>>, usize) {
        let (address, mut packed) = (Address::parse("a").unwrap(), 0);
        let layout = (Order::None, Default::default());
        let queues =
            [Queue::new(address.clone(), layout, Settings::default(), 1)].into_iter().collect();
        let mut state = State { format: 2, chunk_size, queues, ..State::default() };
        let step = |step| {
            for _ in 0..120 {
                let (at, draw) = (state.next_offset, mix(seed ^ state.next_offset));
                let key = draw.is_multiple_of(150).then_some(KeyHash([1; 16]));
                let message =
                    Message { key, published_at: WallTime(at), ..Message::blank(Offset(at)) };
                state.add(address.clone(), at, message);
                state.next_offset += 1 + draw % (1 + seed % 3);
            }
            packed = packed.max(state.packed().count());
            let event = random_event(mix(seed << 16 | step), address.clone(), state.next_offset);
            let endangered = Endangered::by(&state, &event, state.time).pop();
            let outcome = state.apply(WallTime(state.next_offset), NOWHERE, &event);
            state.check();
            let (mut decoder, part_bytes) = (Decoder::default(), 1_usize << (step % 12));
            state.to_portable().concat().chunks(part_bytes).for_each(|part| decoder.add(part));
            assert_eq!(decoder.finish(state.bugs).unwrap().digest(), state.digest());
            state = State { chunk_size, ..State::read(&state.to_bytes(), state.bugs).unwrap() };
            (outcome, endangered.and_then(|it| it.taken(&state, ShardId(0))), state.digest())
        };
        ((0..30).map(step).collect(), packed)
    }

    #[test]
    fn packing_changes_no_result_and_no_count() {
        for seed in 0..12 {
            let (open, none) = story(seed, ChunkSize::default());
            let (packed, some) = story(seed, ChunkSize::for_segments(1 << 20));
            assert!(open == packed && none == 0 && some > 0, "seed {seed}: {some} chunks");
        }
    }

    #[test]
    fn many_runs_end_in_one_that_spans_no_missing_message() {
        let of = |offsets: &[u64], from| {
            let mut runs = Runs { complete_from: from, ..Runs::default() };
            offsets.iter().for_each(|offset| runs.add(*offset, Offset(*offset)));
            runs.finish()
        };
        assert_eq!(of(&[1, 2, 4], 0), [(Offset(1), Offset(2)), (Offset(4), Offset(4))]);
        let many = of(&Vec::from_iter((0..=2000).step_by(2)), 1000);
        assert_eq!(
            many[RUNS_MAX - 2..],
            [(Offset(508), Offset(508)), (Offset(1000), Offset(2000))]
        );
    }
}
