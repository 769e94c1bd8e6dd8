//! Simulated disk of one node: synced bytes, written bytes, and what a crash leaves of them.
//!
//! Segment files keep their old bytes when they are recycled. After a crash any subset of the
//! sectors of the batch in flight may be on the disk. Not here: the timing of writes, which
//! `swarm/host` decides.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use swarmmq_engine::node::{Config, Node, Now, ReplayError, bug::Bug};
use swarmmq_queues::payload::Position;
use swarmmq_replica::log::{Append, Config as LogConfig, Recovery, SegmentWrite, Verdict};

use crate::rng::Rng;

/// Size that a disk writes completely or not at all, in bytes.
const SECTOR_BYTES: usize = 512;

/// What a crash does to the batch in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Landing {
    /// The whole batch reaches the disk, or nothing of it.
    Whole,
    /// Any subset of its sectors reaches the disk.
    Torn,
}

/// Position of a flipped bit, so that it can be flipped back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flip {
    pub(crate) segment: u32,
    offset: usize,
    mask: u8,
}

/// Bytes of a segment that one batch wrote.
#[derive(Clone, Copy, Debug)]
struct Extent {
    segment: u32,
    offset: usize,
    length: usize,
}

/// Disk of one node.
#[derive(Clone, Debug)]
pub struct Disk {
    segment_bytes: usize,
    files: BTreeMap<u32, Vec<u8>>,
    /// See [`Recovery::starting_at`].
    start: u32,
    /// See [`swarmmq_engine::node::Effects::damaged_segments`].
    pub(crate) damaged_segments: BTreeSet<u32>,
    /// Released files with their old bytes.
    spare: Vec<Vec<u8>>,
    in_flight: Option<Append>,
    /// Segments whose files were created for the batch in flight.
    made: Vec<u32>,
    /// Written by the latest synced batch: no record in the log proves yet that it was synced.
    latest: Vec<Extent>,
    /// Written by earlier batches: damage there must be detected.
    proven: Vec<Extent>,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new(segment_bytes: u32) -> Self {
        Self {
            segment_bytes: segment_bytes as usize,
            files: BTreeMap::new(),
            start: 0,
            damaged_segments: BTreeSet::new(),
            spare: Vec::new(),
            in_flight: None,
            made: Vec::new(),
            latest: Vec::new(),
            proven: Vec::new(),
        }
    }

    /// Number of segment files in use.
    pub fn segments(&self) -> usize {
        self.files.len()
    }

    /// Whether a batch is being written.
    pub fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Hands a batch to the operating system.
    pub fn write(&mut self, mut append: Append) {
        append.writes.iter_mut().for_each(|write| write.parts = vec![write.to_bytes()]);
        assert!(self.in_flight.is_none(), "at most one batch is in flight");
        self.made.clear();
        for write in append.writes.iter().filter(|write| write.fresh) {
            // A crash may have left the file before its first record was synced: it is used as it
            // is.
            if !self.files.contains_key(&write.segment) {
                let file = self.spare.pop().unwrap_or_else(|| vec![0; self.segment_bytes]);
                self.files.insert(write.segment, file);
                self.made.push(write.segment);
            }
        }
        self.in_flight = Some(append);
    }

    /// Makes the batch in flight durable. Returns its number.
    pub fn sync(&mut self) -> Option<u64> {
        let append = self.in_flight.take()?;
        self.proven.append(&mut self.latest);
        for write in &append.writes {
            self.land(write, 0, write.length());
            let (offset, length) = (write.offset as usize, write.length());
            self.latest.push(Extent { segment: write.segment, offset, length });
        }
        Some(append.batch)
    }

    /// Lets the sync fail: part of the batch reaches the disk, the rest never does.
    pub fn fail(&mut self, rng: &mut Rng) {
        if let Some(append) = self.in_flight.take() {
            self.land_some(&append, rng, 500);
        }
    }

    /// Handles the death of the process or the machine.
    pub fn crash(&mut self, landing: Landing, rng: &mut Rng) {
        let Some(append) = self.in_flight.take() else { return };
        let share = match landing {
            Landing::Whole => [0, 1000][rng.below(2) as usize],
            Landing::Torn => [50, 500, 900][rng.below(3) as usize],
        };
        for segment in std::mem::take(&mut self.made) {
            // The creation of the file itself may be lost.
            if share < 1000 && rng.chance(300) {
                let file = self.files.remove(&segment).expect("inserted when it was written");
                self.spare.push(file);
            }
        }
        self.land_some(&append, rng, share);
    }

    fn land_some(&mut self, append: &Append, rng: &mut Rng, share_per_mille: u64) {
        for write in append
            .writes
            .iter()
            .filter(|write| self.files.contains_key(&write.segment))
            .collect::<Vec<_>>()
        {
            let (start, end) = (write.offset as usize, write.offset as usize + write.length());
            let mut at = start;
            while at < end {
                let next = ((at / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                if rng.chance(share_per_mille) {
                    self.land(write, at - start, next - start);
                }
                at = next;
            }
        }
    }

    fn land(&mut self, write: &SegmentWrite, from: usize, to: usize) {
        let file = self.files.get_mut(&write.segment).expect("a file is made before it is written");
        let offset = write.offset as usize;
        file[offset + from..offset + to].copy_from_slice(&write.to_bytes()[from..to]);
    }

    /// Reads as the operating system does: written bytes are visible before they are synced.
    pub fn read(&self, position: Position, length: u32) -> Result<Bytes, String> {
        let Some(file) = self.files.get(&position.segment) else {
            return Err(format!("there is no segment {}", position.segment));
        };
        let from = (position.offset as usize).min(file.len());
        let to = (from + length as usize).min(file.len());
        let mut bytes = file[from..to].to_vec();
        for write in self.in_flight.iter().flat_map(|append| &append.writes) {
            let start = write.offset as usize;
            let (low, high) = (start.max(from), (start + write.length()).min(to));
            if write.segment == position.segment && low < high {
                bytes[low - from..high - from]
                    .copy_from_slice(&write.to_bytes()[low - start..high - start]);
            }
        }
        Ok(bytes.into())
    }

    /// Frees the file of a segment for another one.
    pub fn release(&mut self, segment: u32) {
        if self.files.range(..segment).next().is_some() {
            self.start = self.start.max(segment + 1);
        }
        if let Some(file) = self.files.remove(&segment) {
            self.spare.push(file);
        }
        self.proven.retain(|extent| extent.segment != segment);
        self.latest.retain(|extent| extent.segment != segment);
    }

    /// See [`swarmmq_engine::node::Effects::log_start`].
    pub fn advance_start(&mut self, start: u32) {
        self.start = self.start.max(start);
    }

    /// Whether a start skips this segment.
    pub fn skips(&self, segment: u32) -> bool {
        segment < self.start
    }

    /// Flips one bit at rest, somewhere below the synced watermark.
    pub fn flip(&mut self, rng: &mut Rng) -> Option<Flip> {
        let total: usize = self.proven.iter().map(|extent| extent.length).sum();
        if total == 0 {
            return None;
        }
        let mut point = rng.below(total as u64) as usize;
        let extent = self.proven.iter().find(|extent| {
            let here = point < extent.length;
            if !here {
                point -= extent.length;
            }
            here
        })?;
        let flip = Flip {
            segment: extent.segment,
            offset: extent.offset + point,
            mask: 1 << rng.below(8),
        };
        self.toggle(flip);
        Some(flip)
    }

    /// Destroys more around a flipped bit: the whole file, or all of it from there on.
    pub fn widen(&mut self, flip: Flip, rng: &mut Rng) {
        if rng.chance(500) {
            self.files.remove(&flip.segment);
        } else if let Some(file) = self.files.get_mut(&flip.segment) {
            file[flip.offset..].fill(0);
        }
        self.proven.retain(|extent| extent.segment != flip.segment);
    }

    /// Flips a bit, or flips it back.
    pub fn toggle(&mut self, flip: Flip) {
        if let Some(file) = self.files.get_mut(&flip.segment) {
            file[flip.offset] ^= flip.mask;
        }
    }

    /// Starts a node from what is durable.
    pub fn restore(&self, config: &Config, now: Now) -> Result<(Node, Verdict), ReplayError> {
        let log = LogConfig { segment_bytes: config.segment_bytes, log_id: config.log_id() };
        let start = if config.bugs.has(Bug::ForgetLogStart) { 0 } else { self.start };
        let mut recovery =
            Recovery::new(log, self.files.keys().copied().collect()).starting_at(start);
        let mut restore = Node::replay(config.clone());
        restore.segments(&recovery);
        for sequence in recovery.order().to_vec() {
            recovery
                .segment(sequence, &self.files[&sequence], &mut |record| restore.record(&record));
        }
        let verdict = recovery.finish();
        let mut node =
            restore.finish(&verdict, now, &mut |position, length| self.read(position, length))?;
        node.restore_damaged_segments(self.damaged_segments.clone());
        Ok((node, verdict))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Stream;

    fn append(batch: u64, offset: u32, bytes: &[u8], fresh: bool) -> Append {
        let write =
            SegmentWrite { segment: 1, offset, parts: vec![Bytes::copy_from_slice(bytes)], fresh };
        Append { batch, writes: vec![write] }
    }

    #[test]
    fn a_torn_write_leaves_whole_sectors() {
        let mut rng = Rng::new(3, Stream::Disk);
        let mut disk = Disk::new(8192);
        disk.write(append(1, 0, &[1; 512], true));
        disk.sync();
        let mut torn = 0;
        for _ in 0..50 {
            let mut crashed = disk.clone();
            crashed.write(append(2, 512, &[2; 4096], false));
            assert_eq!(
                crashed.read(Position { segment: 1, offset: 512 }, 4096).unwrap()[..],
                [2; 4096]
            );
            crashed.crash(Landing::Torn, &mut rng);
            let bytes = crashed.read(Position { segment: 1, offset: 0 }, 4608).unwrap();
            assert!(bytes[..512] == [1; 512], "what was synced stays");
            assert!(bytes.chunks(512).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
            torn += u32::from(bytes[512..].contains(&2) && bytes[512..].contains(&0));
        }
        assert!(torn > 10, "{torn}");
    }

    #[test]
    fn a_recycled_file_keeps_its_old_bytes() {
        let mut disk = Disk::new(1024);
        disk.write(append(1, 0, &[7; 1024], true));
        disk.sync();
        disk.release(1);
        disk.write(append(2, 0, &[1; 4], true));
        assert_eq!(
            disk.read(Position { segment: 1, offset: 0 }, 6).unwrap()[..],
            [1, 1, 1, 1, 7, 7]
        );
    }
}
