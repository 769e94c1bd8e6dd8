//! Describes a deletion for the history: its counts, and runs of the offsets of its messages.

use swarmmq_admin::history::{self, DeletionCause};
use swarmmq_protocol::id::{GroupName, Offset, ShardId};
use swarmmq_queues::{fact::Deletion, index::Packed};

/// Runs of offsets in one event of the history.
const RUNS_MAX: usize = 256;

/// `None`: it has taken nothing. Cost: O(chunks + messages that were stored anew).
pub(super) fn describe(deletion: &Deletion, shard: ShardId) -> Option<history::Deletion> {
    let Deletion { cause, queue, group, skipped } = deletion;
    // From there on, some group had neither had nor skipped a message, so none was missing.
    let reached = queue.groups.values().map(|it| it.floor.max(it.attempts.leased_to)).min();
    let complete_from = if deletion.is_command() { reached.unwrap_or(0) } else { u64::MAX };
    let mut runs = Runs { complete_from, ..Runs::default() };
    let listed = match (cause, group) {
        // Purged dead letters get steps of their own in their traces.
        (DeletionCause::DeadLetterPurge, _) => Vec::new(),
        (_, Some(_)) => Vec::from_iter(skipped.chunks()),
        (_, None) => Vec::from_iter(queue.chunks()),
    };
    for chunk in listed {
        match chunk.packed().map(|it| (it, it.stored_anew())) {
            Some((all, 0)) => runs.add_chunk(all),
            Some((all, count)) if runs.is_full && count == all.len() => {}
            _ => chunk.iter_from(0).for_each(|(offset, it)| runs.add(offset, it.accepted_as)),
        }
    }
    (queue.count() > 0 || !skipped.is_empty()).then(|| history::Deletion {
        shard,
        address: queue.address.to_string(),
        group: group.as_ref().map(GroupName::to_string).unwrap_or_default(),
        cause: *cause,
        deleted: queue.count(),
        skipped: skipped.len() as u64,
        offsets: runs.finish(),
    })
}

/// Runs of the offsets at which messages were accepted. Of those that do not fit, one last run has
/// the part from `complete_from` on, whose gaps belong to other addresses. The rest is left out.
#[derive(Default)]
struct Runs {
    complete_from: u64,
    exact: Vec<(Offset, Offset)>,
    is_full: bool,
    last: Option<(Offset, Offset)>,
}

impl Runs {
    fn add(&mut self, offset: u64, accepted_as: Offset) {
        let is_complete = offset == accepted_as.0 && offset >= self.complete_from;
        self.add_run((accepted_as, accepted_as), is_complete);
    }

    fn add_chunk(&mut self, chunk: &Packed) {
        let ((first, last), count) = (chunk.offsets().into_inner(), chunk.len() as u64);
        let is_complete = first >= self.complete_from;
        let is_run = last - first + 1 == count || self.is_full && chunk.encoded().2.is_empty();
        if is_run && (is_complete || last < self.complete_from) {
            self.add_run((Offset(first), Offset(last)), is_complete);
        } else {
            chunk.iter_from(0).for_each(|(offset, _)| self.add(offset, Offset(offset)));
        }
    }

    fn add_run(&mut self, run: (Offset, Offset), is_complete: bool) {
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

    use swarmmq_protocol::{
        id::{Address, KeyHash},
        order::Order,
        split_mix::mix,
        time::WallTime,
    };
    use swarmmq_queues::{
        bug::Bugs,
        event::Event,
        fact::Fact,
        index::ChunkSize,
        message::Message,
        payload::NOWHERE,
        queue::Queue,
        settings::{Settings, Start},
    };

    use super::*;
    use crate::shard::state::{Decoder, ReplicaState};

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
            3 | 4 => Event::GroupCreated {
                address,
                group,
                start,
                revision: 1,
                owner: Default::default(),
            },
            5 | 6 => Event::GroupRepositioned { address, group, start },
            7 => Event::Ticked,
            _ => Event::Settled { address, group, ranges: vec![(Offset(any), 3)] },
        }
    }

    /// A deletion names exactly the messages by which the two queues differ.
    fn assert_true(deletion: &Deletion, before: &Queue, after: &Queue) {
        let gone = before.messages.iter().filter(|(offset, _)| !after.messages.contains(*offset));
        assert!(gone.eq(deletion.queue.messages.iter()), "{:?}", deletion.cause);
        let Some(name) = &deletion.group else { return assert!(deletion.skipped.is_empty()) };
        let wants = |queue: &Queue, at| queue.groups.get(name).is_some_and(|it| it.wants(at));
        let is_first = deletion.cause == DeletionCause::FirstGroup;
        let is_skipped = |at| (is_first || wants(before, at)) && !wants(after, at);
        let skipped = before.messages.iter().filter(|(offset, _)| is_skipped(*offset));
        assert!(skipped.eq(deletion.skipped.iter()), "{:?}", deletion.cause);
    }

    /// What random events do to a growing backlog, and the highest number of its packed chunks.
    fn story(seed: u64, chunk_size: ChunkSize) -> (Vec<impl PartialEq + use<>>, usize) {
        let (address, mut packed) = (Address::parse("a").unwrap(), 0);
        let layout = (Order::None, Default::default());
        let queues =
            [Queue::new(address.clone(), layout, Settings::default(), 1)].into_iter().collect();
        let mut replica = ReplicaState::default();
        (replica.data.chunk_size, replica.data.queues) = (chunk_size, queues);
        let step = |step| {
            let state = &mut replica.data;
            for _ in 0..120 {
                let (at, draw) = (state.next_offset, mix(seed ^ state.next_offset));
                let key = draw.is_multiple_of(150).then_some(KeyHash([1; 16]));
                let message = Message { key, published_at: WallTime(at), ..Message::sample(at) };
                state.add(address.clone(), at, message);
                state.next_offset += 1 + draw % (1 + seed % 3);
            }
            packed = packed.max(state.packed().count());
            let event = random_event(mix(seed << 16 | step), address.clone(), state.next_offset);
            let (before, mut facts) = (state.queues[&address].clone(), Vec::new());
            let outcome = state.apply(WallTime(state.next_offset), NOWHERE, &event, &mut facts);
            let deletion = facts
                .iter()
                .find_map(|it| if let Fact::Deleted(it) = it { Some(it) } else { None });
            deletion.iter().for_each(|it| assert_true(it, &before, &state.queues[&address]));
            state.check();
            let (mut decoder, part_bytes) = (Decoder::default(), 1_usize << (step % 12));
            replica.to_portable().concat().chunks(part_bytes).for_each(|part| decoder.add(part));
            assert_eq!(decoder.finish(Bugs::NONE).unwrap().digest(), replica.digest());
            replica = ReplicaState::read(&replica.to_bytes(), Bugs::NONE).unwrap();
            replica.data.chunk_size = chunk_size;
            (outcome, deletion.and_then(|it| describe(it, ShardId(0))), replica.digest())
        };
        ((0..30).map(step).collect(), packed)
    }

    #[test]
    #[ignore = "long"]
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
