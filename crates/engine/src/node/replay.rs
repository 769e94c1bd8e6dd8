//! Builds a running node from a recovered log. Recovery uses the same `apply` as normal operation,
//! and has no effects.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{id::ShardId, limits::SHARDS_MAX};
use swarmmq_queues::{bug::Bug, payload::Position};
use swarmmq_replica::{
    log::{RecordRef, Recovery, Verdict, Writer},
    shard::{
        ENTRY_BYTES_MAX,
        replay::{ReadLog, Replica, ShardReplay, ShardReplayError},
    },
    time::Now,
};

use super::Node;
use crate::messages::io::Config;

/// Time for the other founders to hear of a new shard, before the first one starts an election. If
/// they have not, the election timeout follows.
const FOUNDING_PAUSE: Duration = Duration::from_millis(50);

/// Why a node cannot start from its log. Nothing has changed on disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// Synced records are damaged. This node cannot tell what they were, or there is no other
    /// replica to get them from. Blame: disk.
    #[error("the log is corrupt below its synced watermark: {what}")]
    Corrupt {
        /// Damaged data and its place.
        what: String,
    },
    /// The records are intact but contradict each other. Blame: another version, or a program
    /// error.
    #[error("the log makes no sense: {0}")]
    Inconsistent(String),
}

/// Collects the records of the log until all of it has been read.
pub struct Replay {
    config: Config,
    shards: BTreeMap<u32, ShardReplay>,
    segments: Vec<u32>,
    /// No shard needs the records of earlier segments.
    start: u32,
    error: Option<String>,
}

impl Replay {
    pub(crate) fn new(config: Config) -> Self {
        Self { config, shards: BTreeMap::new(), segments: Vec::new(), start: 0, error: None }
    }

    /// Adds one verified record. Records must come in log order.
    pub fn record(&mut self, record: &RecordRef<'_>) {
        if self.error.is_some() {
            return;
        }
        if record.shard != ShardId::CLUSTER.0 && record.shard >= SHARDS_MAX {
            self.error = Some(format!("a record of shard {}", record.shard));
            return;
        }
        if let Err(what) = self.shard(record.shard).record(record) {
            self.error = Some(what);
        }
    }

    fn shard(&mut self, shard: u32) -> &mut ShardReplay {
        let bugs = self.config.bugs;
        self.shards.entry(shard).or_insert_with(|| ShardReplay::with(bugs))
    }

    /// Takes the segments that exist, with or without records. Call it before the first record.
    pub fn segments(&mut self, recovery: &Recovery) {
        (self.segments, self.start) = (recovery.order().to_vec(), recovery.start());
    }

    /// The segments that are missing before the first replayed one. They were released, or lost.
    fn gaps(&self) -> Vec<(Position, Position)> {
        let (mut gaps, mut from) = (Vec::new(), Position { segment: 0, offset: u32::MAX });
        let old = self.segments.iter().copied().filter(|segment| *segment < self.start);
        let first = self.segments.first().map_or(0, |oldest| self.start.max(*oldest));
        for segment in old.chain([first]) {
            if segment > from.segment + 1 {
                gaps.push((from, Position { segment, offset: 0 }));
            }
            from = Position { segment, offset: u32::MAX };
        }
        gaps
    }

    /// Returns the node, ready to run. `read` fetches bytes of records that were verified while the
    /// log was read, and chunks, which have checksums of their own.
    pub fn finish(
        mut self,
        verdict: &Verdict,
        now: Now,
        read: &mut ReadLog<'_>,
    ) -> Result<Node, ReplayError> {
        if let Some(what) = self.error {
            return Err(ReplayError::Inconsistent(what));
        }
        let tail = match verdict {
            Verdict::Clean { tail } | Verdict::Torn { tail, .. } => *tail,
            Verdict::Corrupt { tail: Some(tail), .. } => *tail,
            Verdict::Corrupt { ranges, tail: None } => {
                return Err(ReplayError::Corrupt { what: in_words(ranges) });
            }
        };
        let ranges = if let Verdict::Corrupt { ranges, .. } = verdict { &ranges[..] } else { &[] };
        // The new place of a copied message may be damaged as well. Then the state refers to a
        // place before the start of the log.
        let oldest =
            self.segments.iter().min().map(|segment| Position { segment: *segment, offset: 0 });
        let before =
            oldest.filter(|_| !ranges.is_empty()).map(|oldest| (Position::default(), oldest));
        let damage: Vec<(Position, Position)> =
            before.into_iter().chain(ranges.iter().copied()).collect();
        let writer = Writer::new(self.config.log(), tail);
        // The first record of an added shard is a snapshot, so the log tells which there are.
        let last = self.shards.range(..SHARDS_MAX).next_back().map(|(shard, _)| shard + 1);
        let count = self.config.shard_count.max(last.unwrap_or(0));
        let alone = [self.config.replica()];
        let mut shards = Vec::new();
        for id in (0..count).map(ShardId).chain([ShardId::CLUSTER]) {
            let restore = self.shards.remove(&id.0).unwrap_or_default();
            let is_added = (self.config.shard_count..count).contains(&id.0);
            let founders = if self.config.founder && !is_added { &alone[..] } else { &[] };
            let replica = replica_of(&self.config, &writer, id, founders);
            let shard = restore.finish(id, &replica, &damage, read).map_err(|error| match error {
                ShardReplayError::Damaged { .. } if ranges.is_empty() => {
                    ReplayError::Corrupt { what: error.to_string() }
                }
                ShardReplayError::Damaged { .. } => {
                    ReplayError::Corrupt { what: format!("{}; {error}", in_words(ranges)) }
                }
                ShardReplayError::Inconsistent { .. } => {
                    ReplayError::Inconsistent(error.to_string())
                }
            });
            let mut shard = shard?;
            if !self.config.bugs.has(Bug::OverlookMissingSegments) {
                shard.store.check_gaps_after(tail.position, self.gaps());
            }
            shards.push(shard);
        }
        let mut node =
            Node::assemble(self.config, now, writer, shards, (self.segments, self.start));
        node.storage.scrubber.failed.extend(ranges.iter().map(|(from, _)| from.segment));
        Ok(node)
    }
}

impl Node {
    /// Starts the shards that the catalog has and this node lacks.
    ///
    /// The founders of a shard all begin with the same state and membership, so it has its full
    /// number of replicas from the first message on. Each does so once: the snapshot is in the log
    /// before any vote.
    pub(super) fn add_shards(&mut self) {
        let cx = &mut self.context;
        loop {
            let (id, catalog) = (ShardId(cx.shards.data().len() as u32), cx.shards.catalog());
            if id.0 >= catalog.shard_count || cx.disk.has_stopped {
                return;
            }
            let founders = catalog.founders.get(&id).map_or(&[][..], Vec::as_slice);
            let replica = replica_of(&cx.config, &self.storage.writer, id, founders);
            let no_log = &mut |_, _| Err("the shard is new".to_owned());
            let shard = ShardReplay::with(cx.config.bugs).finish(id, &replica, &[], no_log);
            let mut shard = shard.expect("nothing is read");
            if founders.first() == Some(&replica.id) {
                shard.group.campaign_at(cx.now.monotonic + FOUNDING_PAUSE);
            }
            shard.set_doubt(cx.doubt);
            let index = cx.shards.add(shard);
            cx.leaders.add_shard(cx.now.monotonic);
            self.storage.write_snapshot(&mut cx.shards, index);
            cx.shards[index].write_identifiers(&mut self.storage.writer);
        }
    }
}

fn replica_of<'a>(
    config: &Config,
    log: &Writer,
    shard: ShardId,
    founders: &'a [u64],
) -> Replica<'a> {
    Replica {
        id: config.replica(),
        founders,
        seed: config.seed ^ u64::from(shard.0),
        entry_bytes_max: ENTRY_BYTES_MAX.min(log.body_bytes_max()),
        formats: config.formats,
        bugs: config.bugs,
    }
}

fn in_words(ranges: &[(Position, Position)]) -> String {
    let range = |(from, to): &(Position, Position)| {
        format!(
            "from byte {} of segment {} to byte {} of segment {}",
            from.offset, from.segment, to.offset, to.segment
        )
    };
    ranges.iter().map(range).collect::<Vec<_>>().join(", ")
}
