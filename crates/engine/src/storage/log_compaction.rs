//! Decides which log segments can be deleted, and what must be rewritten so that more of them can.
//!
//! A segment is deleted when no shard needs its records, because each has a newer snapshot, and
//! when no existing message or chunk lies in it. So a backlog stays in place while other messages
//! pass. When more than half of the log is garbage, whatever pins the oldest sparse segment is
//! written again at the end of the log.
//!
//! Snapshots also move the start of the log past a backlog, so that a restart need not read it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use swarmmq_protocol::time::Instant;
use swarmmq_replica::shard::{
    SNAPSHOT_PAYS, Shard,
    set::{ShardIndex, Shards},
};

/// Number of segments up to which cleaning is not worth the writes.
const SEGMENTS_MIN: usize = 3;
/// Number of segments that a restart may replay before snapshots are written only to shorten it.
const REPLAYED_MAX: usize = 4;
/// Encoding this many addresses or queues takes a tenth of the time that filling a segment does.
const ENCODED_PER_SEGMENT: usize = 12_500;
/// Most segments that wait for that reason. A restart reads them all.
const POSTPONED_MAX: usize = 16;
/// Overhead of a copied message in bytes: record header, address, and its share of a batch record.
const COPY_BYTES: u64 = 128;

/// Smallest amount of log that one shard writes between two snapshots, in bytes. A restart holds
/// that of all shards in memory, so it follows the memory for the index.
pub(crate) fn snapshot_interval(memory_bytes: u64, shards: &Shards) -> u64 {
    (memory_bytes / 4 / shards.data().len().max(1) as u64).clamp(1 << 20, 64 << 20)
}

/// Next step to free a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cleaning {
    /// Nothing is worth the writes.
    Nothing,
    /// Write snapshots of these shards, because their old records or chunks pin the segment.
    Snapshot(u32, Vec<ShardIndex>),
    /// Copy the messages of these shards that lie in the segment.
    Copy(u32, Vec<ShardIndex>),
    /// Write snapshots of these shards, because a restart would replay too much for them.
    Checkpoint(Vec<ShardIndex>),
}

/// The segments on disk.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// Each with the time of its last write, or of the start of the node if that is later.
    pub(crate) segments: BTreeMap<u32, Instant>,
    /// The latest start of the log that the disk was told.
    pub(crate) start: u32,
}

impl Space {
    pub(crate) fn oldest_written_within(&self, now: Instant, time: Duration) -> Option<u32> {
        self.segments
            .iter()
            .find(|(_, written)| now.since(**written) < time)
            .map(|(segment, _)| *segment)
    }

    /// Removes the segments below `kept` that no shard needs and returns them, oldest first.
    pub(crate) fn release(&mut self, shards: &Shards, kept: u32) -> Vec<u32> {
        let is_needed = |segment| {
            shards.iter().any(|shard| lies_in(shard, segment))
                || shards.iter().any(|shard| has_records_in(shard, segment))
        };
        let old = self.segments.range(..floor(shards, kept)).map(|(segment, _)| *segment);
        let gone: Vec<u32> = old.filter(|segment| !is_needed(*segment)).collect();
        gone.iter().for_each(|segment| _ = self.segments.remove(segment));
        gone
    }

    /// The segments before `active` in order, also missing ones with payloads.
    pub(super) fn scrubbable(&self, shards: &Shards, active: u32) -> VecDeque<u32> {
        let closed = 1..active;
        let live = shards.iter().flat_map(|shard| shard.data().live_segments().keys());
        let all = BTreeSet::from_iter(live.chain(self.segments.keys()).copied());
        all.into_iter().filter(|segment| closed.contains(segment)).collect()
    }

    /// The new start of the log, if a restart can skip more segments than the disk knows.
    pub(crate) fn advance_start(&mut self, shards: &Shards, kept: u32) -> Option<u32> {
        let floor = floor(shards, kept);
        let skips_more =
            floor > self.start && self.segments.range(self.start..floor).next().is_some();
        skips_more.then(|| {
            self.start = floor;
            floor
        })
    }

    /// Snapshots that would shorten a restart, if they are worth the writes.
    fn checkpoint(&self, shards: &Shards, kept: u32, segment_bytes: u64) -> Cleaning {
        let floor = floor(shards, kept);
        let replayed = self.segments.range(floor..kept).count();
        let snapshots: u64 = shards.iter().map(|it| it.store.snapshot_bytes()).sum();
        let pays = replayed >= REPLAYED_MAX
            && replayed as u64 * segment_bytes >= SNAPSHOT_PAYS * snapshots;
        if !pays {
            return Cleaning::Nothing;
        }
        let oldest = shards.indices().filter(|it| shards[*it].store.floor_segment() <= floor);
        let oldest = Vec::from_iter(oldest);
        match oldest.iter().all(|it| shards[*it].store.anchor() > floor) {
            true => Cleaning::Checkpoint(oldest),
            false => Cleaning::Nothing,
        }
    }

    /// Whether the log is too short to pay for the snapshots of very many addresses.
    pub(crate) fn is_short(&self, shards: &Shards) -> bool {
        let states = shards.iter().map(Shard::state);
        let count: usize = states.map(|it| it.data.queues.len() + it.catalog.addresses.len()).sum();
        self.segments.len() <= (count / ENCODED_PER_SEGMENT).min(POSTPONED_MAX)
    }

    /// Next step to free or skip a segment below `kept`, if that is worth the writes.
    pub(crate) fn cleaning(&self, shards: &Shards, kept: u32, segment_bytes: u64) -> Cleaning {
        // Segments that are kept for backups are no garbage: copying would not free them.
        let segments = self.segments.len() - self.segments.range(kept..).skip(1).count();
        if segments <= SEGMENTS_MIN {
            return Cleaning::Nothing;
        }
        let mut costs: Vec<(u32, u64)> = self.segments.keys().map(|it| (*it, 0)).collect();
        let messages = shards.iter().flat_map(|shard| shard.data().live_segments());
        let messages = messages.map(|(it, live)| (*it, live.bytes + live.messages * COPY_BYTES));
        for (segment, bytes) in
            messages.chain(shards.iter().flat_map(|it| it.store.chunk_segments()))
        {
            if let Ok(at) = costs.binary_search_by_key(&segment, |it| it.0) {
                costs[at].1 += bytes;
            }
        }
        let snapshots: u64 = shards.iter().map(|it| it.store.snapshot_bytes()).sum();
        let live = costs.iter().map(|it| it.1).sum::<u64>() + snapshots;
        let mut old = costs.iter().take_while(|(segment, _)| *segment < kept);
        let chosen = if live * 2 <= segments as u64 * segment_bytes {
            old.find(|(_, bytes)| bytes * 2 <= segment_bytes)
        } else {
            // Beside a large backlog, snapshots alone free the segments of other messages.
            let mut empty = old.filter(|(_, bytes)| *bytes == 0);
            let count = empty.clone().count() as u64;
            let pays =
                count >= SEGMENTS_MIN as u64 && count * segment_bytes >= SNAPSHOT_PAYS * snapshots;
            empty.next().filter(|_| pays)
        };
        match chosen {
            Some((segment, _)) => next_step(shards, *segment),
            None => self.checkpoint(shards, kept, segment_bytes),
        }
    }
}

/// Oldest segment whose records a restart or a backup needs.
fn floor(shards: &Shards, kept: u32) -> u32 {
    shards.iter().map(|it| it.store.floor_segment()).fold(kept, u32::min)
}

/// Next step to empty `segment`.
pub(super) fn next_step(shards: &Shards, segment: u32) -> Cleaning {
    let which = |test: fn(&Shard, u32) -> bool| -> Vec<ShardIndex> {
        shards.indices().filter(|index| test(&shards[*index], segment)).collect()
    };
    // A stopped shard keeps what it pins until an operator decides, and a shard that waits for its
    // leader keeps it until the leader arrives. Anything written for them meanwhile would free
    // nothing, and would be written again and again.
    let pins = |shard: &Shard| has_records_in(shard, segment) || lies_in(shard, segment);
    if shards.iter().any(|shard| shard.store.anchor() <= segment && pins(shard)) {
        return Cleaning::Nothing;
    }
    match which(has_records_in) {
        pinning if pinning.is_empty() => Cleaning::Copy(segment, which(lies_in)),
        pinning => Cleaning::Snapshot(segment, pinning),
    }
}

fn has_records_in(shard: &Shard, segment: u32) -> bool {
    shard.store.floor_segment() <= segment
        || shard.store.chunk_segments().any(|(it, _)| it == segment)
}

fn lies_in(shard: &Shard, segment: u32) -> bool {
    shard.data().live_segments().contains_key(&segment)
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{id::ShardId, time::WallTime};
    use swarmmq_queues::bug::Bugs;
    use swarmmq_replica::{
        shard::replay::{Replica, ShardReplay},
        time::Now,
        wire::consensus::{Message, MessageKind, SnapshotMark},
    };

    use super::*;

    /// Found bug: the replica wrote its snapshot as fast as the disk synced, until the state had
    /// arrived or the disk was full.
    #[test]
    fn a_replica_that_receives_a_snapshot_is_not_rewritten_again_and_again() {
        let bugs = Bugs::NONE;
        let (entry_bytes_max, formats) = (1 << 20, swarmmq_admin::format::Formats::THIS_BUILD);
        let replica = Replica { id: 1, founders: &[], seed: 0, entry_bytes_max, formats, bugs };
        let restored = ShardReplay::default()
            .finish(ShardId(0), &replica, &[], &mut |_, _| unreachable!("no entries"));
        let mut shards = Shards::new(vec![restored.unwrap()]);
        let space =
            Space { segments: (1..=5).map(|segment| (segment, Instant(0))).collect(), start: 0 };
        assert_eq!(
            space.cleaning(&shards, 5, 1 << 20),
            Cleaning::Snapshot(1, vec![shards.cluster()])
        );
        let mark = SnapshotMark {
            index: 9,
            term: 1,
            voters: vec![2],
            learners: vec![1],
            outgoing: vec![],
        };
        let kind = MessageKind::Snapshot;
        let message =
            Message { kind, from: 2, to: 1, term: 1, snapshot: Some(mark), ..Message::default() };
        shards[0].step(Now { monotonic: Instant(1), wall: WallTime(1) }, message);
        assert_eq!(space.cleaning(&shards, 5, 1 << 20), Cleaning::Nothing);
    }
}
