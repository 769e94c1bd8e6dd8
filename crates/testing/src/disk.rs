//! The log of the node, in memory. Every write is durable at once.

use std::collections::BTreeMap;

use bytes::Bytes;
use swarmmq_engine::node::{Config, Node, Now};
use swarmmq_queues::payload::Position;
use swarmmq_replica::log::{self, Append, Recovery};

/// Size of a segment. It holds the largest record.
pub(crate) const SEGMENT_BYTES: u32 = 24 << 20;

/// Segments by number. Their unwritten parts use no memory, because they are never touched.
#[derive(Default)]
pub(crate) struct Disk(BTreeMap<u32, Vec<u8>>);

impl Disk {
    pub(crate) fn write(&mut self, append: &Append) {
        for write in &append.writes {
            let file =
                self.0.entry(write.segment).or_insert_with(|| vec![0; SEGMENT_BYTES as usize]);
            file[write.offset as usize..][..write.length()].copy_from_slice(&write.to_bytes());
        }
    }

    /// Reads up to `length` bytes; fewer at the end of the segment.
    pub(crate) fn read(&self, position: Position, length: u32) -> Result<Bytes, String> {
        let file = self.0.get(&position.segment);
        let rest = file.and_then(|file| file.get(position.offset as usize..));
        let rest = rest.ok_or_else(|| format!("the log has no {position:?}"))?;
        Ok(Bytes::copy_from_slice(&rest[..rest.len().min(length as usize)]))
    }

    pub(crate) fn release(&mut self, segment: u32) {
        self.0.remove(&segment);
    }

    /// Starts a node from this log.
    pub(crate) fn restore(&self, config: &Config, now: Now) -> Node {
        let log = log::Config { segment_bytes: config.segment_bytes, log_id: config.log_id() };
        let mut recovery =
            Recovery::new(log, self.0.keys().copied().collect()).starting_after_gaps();
        let mut restore = Node::replay(config.clone());
        restore.segments(&recovery);
        for segment in recovery.order().to_vec() {
            recovery.segment(segment, &self.0[&segment], &mut |record| restore.record(&record));
        }
        restore
            .finish(&recovery.finish(), now, &mut |position, length| self.read(position, length))
            .expect("a log in memory is never damaged")
    }
}
