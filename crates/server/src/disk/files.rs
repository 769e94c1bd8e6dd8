//! The segment files of one log: `{sequence:08x}.seg`, and preallocated ones named `spare-{n}`.
//! The empty file `start-{sequence:08x}` says below which segment a restart reads no records, and
//! gaps are no damage. Empty files `damaged-{sequence:08x}` name the segments with known damage.
//!
//! A file changes its role by a rename. Each rename is durable before the file is written under its
//! new name. Otherwise a power cut could bring back a released segment with the bytes of a later
//! one, which looks like corruption.

use std::{
    collections::{BTreeSet, VecDeque},
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom},
    num::NonZeroU64,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use rustix::{
    fs::{FallocateFlags, StatVfs, fallocate, fstatvfs},
    io::Errno,
};
use swarmmq_queues::payload::Position;
use swarmmq_replica::log::{Append, SEGMENT_HEADER_BYTES, SegmentWrite};

use super::direct::{self, Direct};
use crate::{StartError, descriptors::is_shortage};

/// Largest number of open segment files, whatever the size of the backlog.
const OPEN_MAX: usize = 16;
/// Largest number of files kept for later segments. Further ones are deleted.
const SPARES_MAX: usize = 4;
/// Spares that are used only when the disk is full, so that settlements can continue (safety rule
/// 19).
const SPARES_RESERVED: usize = 1;
/// Free space, in segments, above which a second spare is prepared.
const FREE_SEGMENTS_MIN: u64 = 8;
/// Number of bytes per write while preparing a file.
const PREPARE_STEP: usize = 1 << 20;
/// Pause between these writes, so that the log's own syncs go first.
const PREPARE_PAUSE: Duration = Duration::from_millis(5);

/// File name of a segment.
pub(crate) fn segment_name(sequence: u32) -> String {
    format!("{sequence:08x}.seg")
}

/// Names the files in which these damaged ranges begin, for people.
pub(crate) fn describe_damage(ranges: &[(Position, Position)]) -> String {
    const NAMED_MAX: usize = 16;
    let mut segments = Vec::from_iter(ranges.iter().map(|(from, _)| from.segment));
    segments.dedup();
    let more = if segments.len() > NAMED_MAX { " and further files" } else { "" };
    let names = Vec::from_iter(segments.into_iter().take(NAMED_MAX).map(segment_name));
    format!("records fail their checksums in {}{more}", names.join(", "))
}

/// Why a batch is not durable.
#[derive(Debug)]
pub(crate) enum AppendError {
    /// A temporary shortage, for example of disk space or open files. The same batch can be
    /// appended later.
    Shortage(io::Error),
    /// The content of the disk is unknown. Nothing may be appended any more.
    Failed(io::Error),
}

/// The segments of one log, as files in one directory.
#[derive(Debug)]
pub(crate) struct SegmentFiles {
    directory: PathBuf,
    handle: File,
    segment_bytes: u32,
    sequences: BTreeSet<u32>,
    /// 0: a restart reads all segments.
    start: u32,
    /// Segments that have a file `damaged-*`.
    damaged: BTreeSet<u32>,
    /// Open files, the most recently used one last. They serve reads and syncs, and writes without
    /// `O_DIRECT`. Unsynced bytes exist only within [`SegmentFiles::append`].
    open: VecDeque<(u32, File)>,
    /// `None` if the file system does not support direct writes.
    direct: Option<Direct>,
    /// The segment written last, opened for direct writes.
    past_cache: Option<(u32, File)>,
    spares: Vec<PathBuf>,
    next_spare: u64,
    /// Whether the log has started a new segment since the start. It grows, so the next file is
    /// needed soon.
    grows: bool,
    /// Creating files fails as on a full disk.
    #[cfg(test)]
    pub(super) full: bool,
}

impl SegmentFiles {
    /// Opens the existing segments. It first syncs what a killed process wrote or renamed without a
    /// sync: recovery must not build on bytes that the next power cut removes.
    pub(crate) fn open(directory: &Path, segment_bytes: u32) -> Result<Self, StartError> {
        Self::open_io(directory, segment_bytes).map_err(|error| {
            StartError::local(
                format!("cannot open the log in {}: {error}", directory.display()),
                "check the data directory, its permissions and its disk; nothing was changed",
            )
            .caused_by(&error)
        })
    }

    fn open_io(directory: &Path, segment_bytes: u32) -> io::Result<Self> {
        let mut files = Self {
            directory: directory.to_owned(),
            handle: File::open(directory)?,
            segment_bytes,
            sequences: BTreeSet::new(),
            start: 0,
            damaged: BTreeSet::new(),
            open: VecDeque::new(),
            // If segments do not end at a block boundary, the last direct write would make the file
            // too long.
            direct: segment_bytes.is_multiple_of(direct::BLOCK as u32).then(Direct::new),
            past_cache: None,
            spares: Vec::new(),
            next_spare: 0,
            grows: false,
            #[cfg(test)]
            full: false,
        };
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let number = |hex: &str| u32::from_str_radix(hex, 16).ok();
            if let Some(sequence) = name.strip_suffix(".seg").and_then(number) {
                let file = OpenOptions::new().read(true).write(true).open(&path)?;
                file.sync_data()?;
                files.keep_open(sequence, file);
                files.close_surplus();
            } else if let Some(number) =
                name.strip_prefix("spare-").and_then(|number| number.parse::<u64>().ok())
            {
                files.next_spare = files.next_spare.max(number + 1);
                files.spares.push(path);
            } else if let Some(start) = name.strip_prefix("start-").and_then(number) {
                files.start = files.start.max(start);
            } else if let Some(sequence) = name.strip_prefix("damaged-").and_then(number) {
                files.damaged.insert(sequence);
            } else if name.starts_with("preparing-") {
                fs::remove_file(&path)?;
            }
        }
        files.handle.sync_all()?;
        Ok(files)
    }

    /// Sequence numbers of the segments.
    pub(crate) fn sequences(&self) -> Vec<u32> {
        self.sequences.iter().copied().collect()
    }

    /// See [`swarmmq_replica::log::Recovery::starting_at`].
    pub(crate) fn start(&self) -> u32 {
        self.start
    }

    /// See [`swarmmq_engine::node::Effects::damaged_segments`].
    pub(crate) fn damaged(&self) -> BTreeSet<u32> {
        self.damaged.clone()
    }

    /// Size of the disk in bytes, without what the file system keeps from this process.
    pub(crate) fn total_bytes(&self) -> u64 {
        let bytes = |it: StatVfs| size_blocks(it.f_blocks, it.f_bfree, it.f_bavail) * it.f_frsize;
        fstatvfs(&self.handle).map_or(0, bytes)
    }

    /// Whether the directory or the newest segment was deleted: what is written then is gone with
    /// the process.
    pub(crate) fn is_deleted(&self) -> bool {
        let newest =
            self.sequences.last().map(|sequence| self.directory.join(segment_name(*sequence)));
        newest.is_some_and(|path| matches!(path.try_exists(), Ok(false)))
    }

    /// What the log may still use.
    pub(crate) fn free_bytes(&self) -> u64 {
        usable_bytes(self.unused_bytes(), self.spares.len(), self.segment_bytes)
    }

    /// Free space of the disk in bytes.
    fn unused_bytes(&self) -> u64 {
        fstatvfs(&self.handle).map_or(0, |stat| stat.f_bavail * stat.f_frsize)
    }

    /// Replaces the content of `into` by a whole segment, or below the start by its header.
    ///
    /// It reads from the disk and not from the page cache. After a failed sync the two differ, and
    /// only the disk survives a power cut.
    pub(crate) fn read_for_recovery(
        &mut self,
        sequence: u32,
        into: &mut Vec<u8>,
    ) -> Result<(), StartError> {
        into.clear();
        let path = self.directory.join(segment_name(sequence));
        let read = File::open(&path).and_then(|mut file| {
            if sequence < self.start {
                return file.take(SEGMENT_HEADER_BYTES.into()).read_to_end(into);
            }
            advise(&file, 0, None, Advice::DontNeed);
            file.read_to_end(into)
        });
        read.map(|_| ()).map_err(|error| {
            StartError::local(
                format!("cannot read {}: {error}", path.display()),
                "check the disk; nothing was changed",
            )
        })
    }

    /// The file of a segment, opened if necessary.
    fn file(&mut self, sequence: u32) -> io::Result<&File> {
        match self.open.iter().rposition(|(open, _)| *open == sequence) {
            Some(at) if at + 1 == self.open.len() => {}
            Some(at) => {
                let file = self.open.remove(at).expect("found above");
                self.open.push_back(file);
            }
            None if self.sequences.contains(&sequence) => {
                let path = self.directory.join(segment_name(sequence));
                let file = OpenOptions::new().read(true).write(true).open(path)?;
                self.open.push_back((sequence, file));
            }
            None => return Err(io::Error::new(io::ErrorKind::NotFound, "the segment was deleted")),
        }
        Ok(&self.open.back().expect("inserted above").1)
    }

    fn keep_open(&mut self, sequence: u32, file: File) {
        self.sequences.insert(sequence);
        self.open.retain(|(open, _)| *open != sequence);
        self.open.push_back((sequence, file));
    }

    /// Closes the least recently used files above the limit.
    fn close_surplus(&mut self) {
        let surplus = self.open.len().saturating_sub(OPEN_MAX);
        self.open.drain(..surplus);
    }

    /// Reads exactly `length` bytes at a position.
    pub(crate) fn read_at(&mut self, position: Position, length: u32) -> io::Result<Bytes> {
        let file = self.file(position.segment)?;
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, u64::from(position.offset))?;
        self.close_surplus();
        Ok(Bytes::from(bytes))
    }

    /// Reads up to `length` bytes from the disk itself, and leaves none in the page cache.
    pub(super) fn read_uncached(&self, position: Position, length: u32) -> io::Result<Bytes> {
        let mut file = File::open(self.directory.join(segment_name(position.segment)))?;
        let (offset, pages) = (u64::from(position.offset), NonZeroU64::new(length.into()));
        let mut bytes = Vec::with_capacity(length as usize);
        // What the kernel read ahead would be dropped by the next call, and read again.
        advise(&file, 0, None, Advice::Random);
        advise(&file, offset, pages, Advice::DontNeed);
        file.seek(SeekFrom::Start(offset))?;
        (&file).take(length.into()).read_to_end(&mut bytes)?;
        advise(&file, offset, pages, Advice::DontNeed);
        Ok(bytes.into())
    }

    /// Writes a batch, then syncs every file that it touched, then the directory if it contains new
    /// files.
    pub(crate) fn append(&mut self, append: &Append) -> Result<(), AppendError> {
        self.write_all(append).map_err(|error| {
            // Nothing was synced, and a retry writes the same bytes to the same places.
            if is_shortage(&error) || is_full(&error) {
                AppendError::Shortage(error)
            } else {
                AppendError::Failed(error)
            }
        })?;
        self.sync(append).map_err(AppendError::Failed)?;
        self.close_surplus();
        Ok(())
    }

    fn write_all(&mut self, append: &Append) -> io::Result<()> {
        for write in &append.writes {
            if write.fresh {
                self.provide(write.segment)?;
            }
            self.write(write)?;
        }
        Ok(())
    }

    fn sync(&mut self, append: &Append) -> io::Result<()> {
        for write in &append.writes {
            self.file(write.segment)?.sync_data()?;
        }
        if append.writes.iter().any(|write| write.fresh) {
            self.handle.sync_all()?;
        }
        // A sync may report success although the file system shut down during it (XFS on Linux
        // 6.18: one in forty). The data it waited for was dropped. Reads already fail at that
        // point, so read a byte of each file.
        append
            .writes
            .iter()
            .try_for_each(|write| self.file(write.segment)?.read_exact_at(&mut [0], 0))
    }

    fn write(&mut self, write: &SegmentWrite) -> io::Result<()> {
        let SegmentWrite { segment, offset, parts, .. } = write;
        self.open_past_cache(*segment)?;
        self.file(*segment)?;
        let file = &self.open.back().expect("opened above").1;
        if let (Some(direct), Some((_, past_cache))) = (&mut self.direct, &self.past_cache) {
            match direct.write(past_cache, file, *segment, *offset, parts) {
                Err(error) if direct::is_unknown(&error) => {
                    tracing::warn!(
                        event = "direct_writes_failed",
                        %error,
                        "direct writes failed: the log uses the page cache"
                    );
                    self.direct = None;
                }
                done => return done,
            }
        }
        file.write_all_at(&write.to_bytes(), u64::from(*offset))
    }

    /// Opens `segment` for direct writes, if the file system supports them.
    fn open_past_cache(&mut self, segment: u32) -> io::Result<()> {
        if self.direct.is_none()
            || self.past_cache.as_ref().is_some_and(|(open, _)| *open == segment)
        {
            return Ok(());
        }
        self.past_cache =
            Direct::open(&self.directory.join(segment_name(segment)))?.map(|file| (segment, file));
        if self.past_cache.is_none() {
            tracing::info!(
                event = "direct_writes_unsupported",
                "the file system does not support direct writes: the log uses the page cache"
            );
            self.direct = None;
        }
        Ok(())
    }

    /// Provides a file for a new segment: a prepared one or a new one. On a full disk it uses the
    /// reserved one.
    fn provide(&mut self, sequence: u32) -> io::Result<()> {
        let path = self.directory.join(segment_name(sequence));
        // `init` creates the first segment. A crash before the first synced record may leave a
        // later one.
        let file = if path.exists() || self.spares.len() <= SPARES_RESERVED {
            match self.create(&path) {
                Err(error) if is_full(&error) && !self.spares.is_empty() => {
                    tracing::warn!(
                        event = "disk_full",
                        "the disk is full: the log continues in its reserved segment"
                    );
                    self.take_spare(&path)?
                }
                created => created?,
            }
        } else {
            self.take_spare(&path)?
        };
        self.grows |= sequence > 1;
        self.keep_open(sequence, file);
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<File> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() < u64::from(self.segment_bytes) {
            #[cfg(test)]
            if self.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            if !allocate(&file, self.segment_bytes)? {
                extend_with_zeros(&file, self.segment_bytes)?;
            }
            file.sync_all()?;
        }
        Ok(file)
    }

    /// Renames a spare to `path`. This replaces an incomplete file there.
    fn take_spare(&mut self, path: &Path) -> io::Result<File> {
        let spare = self.spares.pop().ok_or_else(|| io::Error::from(io::ErrorKind::StorageFull))?;
        fs::rename(&spare, path)?;
        self.handle.sync_all()?;
        self.create(path)
    }

    /// Turns the file of an unneeded segment into a spare, or deletes it. An error means that the
    /// directory cannot be changed.
    pub(super) fn release(&mut self, sequence: u32) -> io::Result<()> {
        self.sequences.remove(&sequence);
        self.open.retain(|(open, _)| *open != sequence);
        let path = self.directory.join(segment_name(sequence));
        if sequence >= self.start && self.sequences.first().is_some_and(|it| *it < sequence) {
            self.move_start(sequence + 1, &path)?;
            if !path.exists() {
                return Ok(());
            }
        }
        let spare = self.directory.join(format!("spare-{}", self.next_spare));
        self.next_spare += 1;
        let kept = self.spares.len() < SPARES_MAX;
        let done = if kept { fs::rename(&path, &spare) } else { fs::remove_file(&path) };
        if let Err(error) = done {
            // The file stays and uses space until the next start releases it again.
            tracing::warn!(
                event = "spare_segment_failed",
                sequence, %error,
                "cannot keep a released segment for reuse"
            );
            return Ok(());
        }
        self.handle.sync_all()?;
        if kept {
            self.spares.push(spare);
        }
        Ok(())
    }

    /// Lets a restart skip the segments below `start`. In a shortage it reads them once more.
    pub(super) fn advance_start(&mut self, start: u32) -> io::Result<()> {
        if start <= self.start {
            return Ok(());
        }
        let old = self.start_path(self.start);
        match File::create(&old) {
            Err(error) if is_shortage(&error) || is_full(&error) => Ok(()),
            created => created.and_then(|_| self.move_start(start, &old)),
        }
    }

    /// Replaces the list of damaged segments. In a shortage the next call adds the new ones.
    pub(super) fn set_damaged(&mut self, segments: &BTreeSet<u32>) -> io::Result<()> {
        for file in segments.difference(&self.damaged).copied().map(segment_name) {
            tracing::error!(event = "log_damaged", file, "this disk is damaged");
        }
        for sequence in &self.damaged ^ segments {
            let path = self.directory.join(format!("damaged-{sequence:08x}"));
            let changed = match segments.contains(&sequence) {
                true => File::create(path).map(|_| self.damaged.insert(sequence)),
                false if path.exists() => {
                    fs::remove_file(path).map(|()| self.damaged.remove(&sequence))
                }
                false => Ok(self.damaged.remove(&sequence)),
            };
            match changed {
                Err(error) if !is_shortage(&error) && !is_full(&error) => return Err(error),
                _ => {}
            }
        }
        self.handle.sync_all()
    }

    fn start_path(&self, start: u32) -> PathBuf {
        self.directory.join(format!("start-{start:08x}"))
    }

    /// Makes a new start durable. Its first file is `unneeded`, because a full disk may have no
    /// space for another one.
    fn move_start(&mut self, start: u32, unneeded: &Path) -> io::Result<()> {
        let [old, new] = [self.start, start].map(|it| self.start_path(it));
        fs::rename(if old.exists() { &old } else { unneeded }, &new)?;
        self.handle.sync_all()?;
        self.start = start;
        match File::create(new) {
            // It is emptied when it moves again.
            Err(error) if is_shortage(&error) => Ok(()),
            emptied => emptied.map(drop),
        }
    }

    /// The file to prepare now, if any.
    ///
    /// The reserved spare is prepared at once. Further ones are prepared only while the disk is
    /// idle and the log grows. Under load, writing zeros costs more than it saves (4 % of
    /// throughput, measured).
    pub(super) fn wanted(&mut self, idle: bool) -> Option<Preparation> {
        #[cfg(test)]
        if self.full {
            return None;
        }
        let segments_needed = match self.spares.len().checked_sub(SPARES_RESERVED) {
            None => SPARES_RESERVED as u64 + 1,
            Some(0) if idle && self.grows => FREE_SEGMENTS_MIN,
            Some(_) => return None,
        };
        if self.unused_bytes() < segments_needed * u64::from(self.segment_bytes) {
            return None;
        }
        let number = self.next_spare;
        self.next_spare += 1;
        Some(Preparation {
            directory: self.directory.clone(),
            number,
            segment_bytes: self.segment_bytes,
            is_reserve: self.spares.len() < SPARES_RESERVED,
        })
    }

    /// Adds a prepared file to the spares.
    pub(super) fn prepared(&mut self, path: PathBuf) {
        self.spares.push(path);
    }
}

/// Free space plus spares, without the reserved one. When publishing stops because this is used up,
/// settlements can still fill one more segment.
fn usable_bytes(unused_bytes: u64, spares: usize, segment_bytes: u32) -> u64 {
    let segment_bytes = u64::from(segment_bytes);
    (unused_bytes + spares as u64 * segment_bytes)
        .saturating_sub(SPARES_RESERVED as u64 * segment_bytes)
}

enum Advice {
    DontNeed,
    Random,
}

#[cfg(not(target_os = "linux"))]
fn advise(_: &File, _: u64, _: Option<NonZeroU64>, _: Advice) {}

/// Only a hint: the log works without it.
#[cfg(target_os = "linux")]
fn advise(file: &File, offset: u64, length: Option<NonZeroU64>, advice: Advice) {
    let advice = match advice {
        Advice::DontNeed => rustix::fs::Advice::DontNeed,
        Advice::Random => rustix::fs::Advice::Random,
    };
    if let Err(error) = rustix::fs::fadvise(file, offset, length, advice) {
        tracing::debug!(event = "page_cache_kept", %error, "cannot drop cached pages");
    }
}

/// Reserves the first `length` bytes of a file. `false`: the file system has no `fallocate`.
fn allocate(file: &File, length: u32) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), 0, length.into()) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Keeps the bytes that the file has. A sparse file would be faster, but it reserves no space, and
/// a full disk would then stop settlements in the middle of a segment.
fn extend_with_zeros(file: &File, length: u32) -> io::Result<()> {
    let zeros = vec![0; PREPARE_STEP];
    for at in (file.metadata()?.len()..length.into()).step_by(PREPARE_STEP) {
        let step = PREPARE_STEP.min((u64::from(length) - at) as usize);
        file.write_all_at(&zeros[..step], at)?;
    }
    Ok(())
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A spare file to create outside of the disk thread.
#[derive(Debug)]
pub(super) struct Preparation {
    directory: PathBuf,
    number: u64,
    segment_bytes: u32,
    /// It only keeps space for the day when the disk is full.
    is_reserve: bool,
}

impl Preparation {
    /// Writes a file of zeros, so that later appends need not change its block map. `None`: `stop`
    /// was set.
    pub(super) fn make(&self, stop: &AtomicBool) -> io::Result<Option<PathBuf>> {
        let path = self.directory.join(format!("preparing-{}", self.number));
        let ready = self.directory.join(format!("spare-{}", self.number));
        let whole = self.fill(&path, stop).and_then(|whole| {
            if whole {
                fs::rename(&path, &ready)?;
            }
            Ok(whole)
        });
        if !matches!(whole, Ok(true))
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::debug!(
                event = "spare_segment_failed",
                %error,
                "cannot delete an unfinished spare segment"
            );
        }
        Ok(whole?.then_some(ready))
    }

    fn fill(&self, path: &Path, stop: &AtomicBool) -> io::Result<bool> {
        let file = File::create(path)?;
        // Zeros would be written when a cluster is founded, and stall some disks seconds later.
        if self.is_reserve && !stop.load(Ordering::Relaxed) && allocate(&file, self.segment_bytes)?
        {
            file.sync_all()?;
            return Ok(true);
        }
        let zeros = vec![0; PREPARE_STEP];
        let mut at = 0;
        while at < u64::from(self.segment_bytes) {
            if stop.load(Ordering::Relaxed) {
                return Ok(false);
            }
            let step = zeros.len().min((u64::from(self.segment_bytes) - at) as usize);
            file.write_all_at(&zeros[..step], at)?;
            file.sync_data()?;
            at += step as u64;
            std::thread::sleep(PREPARE_PAUSE);
        }
        file.sync_all()?;
        // Later writes to this file bypass the page cache.
        advise(&file, 0, None, Advice::DontNeed);
        Ok(true)
    }
}

/// Blocks that are used or available, which is what the percentage of `df` refers to. A file system
/// can keep most of its free blocks for others, and would then always look nearly full.
fn size_blocks(all: u64, free: u64, available: u64) -> u64 {
    all.saturating_sub(free) + available
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u32 = 64 << 10;

    fn write(segment: u32, offset: u32, bytes: &'static [u8], fresh: bool) -> Append {
        let bytes = Bytes::from_static(bytes);
        Append {
            batch: 1,
            writes: vec![SegmentWrite { segment, offset, parts: vec![bytes], fresh }],
        }
    }

    fn open(directory: &tempfile::TempDir) -> SegmentFiles {
        SegmentFiles::open(directory.path(), SEGMENT).unwrap()
    }

    fn prepare(files: &mut SegmentFiles) -> PathBuf {
        files.wanted(true).unwrap().make(&AtomicBool::new(false)).unwrap().unwrap()
    }

    #[test]
    fn blocks_that_the_file_system_keeps_back_are_no_part_of_the_disk() {
        assert_eq!([size_blocks(252, 222, 20), size_blocks(100, 40, 40)], [50, 100]);
    }

    #[test]
    fn zeros_extend_a_file_and_keep_its_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "kept").unwrap();
        let mut expected = b"kept".to_vec();
        expected.resize(2 * PREPARE_STEP + 7, 0);
        extend_with_zeros(file.as_file(), expected.len() as u32).unwrap();
        assert!(fs::read(file.path()).unwrap() == expected);
    }

    #[test]
    fn appended_bytes_are_read_back_after_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"hello", true)).unwrap();
        files.append(&write(1, 5, b" there", false)).unwrap();
        let mut files = open(&dir);
        assert_eq!(files.sequences(), [1]);
        let read = files.read_at(Position { segment: 1, offset: 0 }, 11).unwrap();
        assert_eq!(read, "hello there");
        let mut whole = vec![7; 3];
        files.read_for_recovery(1, &mut whole).unwrap();
        assert_eq!(whole.len(), SEGMENT as usize);
        assert!(whole.starts_with(b"hello there"));
    }

    #[test]
    fn cached_and_direct_appends_continue_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"past ", true)).unwrap();
        files.direct = None;
        files.append(&write(1, 5, b"through ", false)).unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 13, b"past", false)).unwrap();
        assert_eq!(
            files.read_at(Position { segment: 1, offset: 0 }, 18).unwrap(),
            "past through past\0"
        );
        // Too short by half a block for a whole last block.
        let odd = SegmentFiles::open(dir.path(), SEGMENT - 2048).unwrap();
        assert!(odd.direct.is_none());
    }

    #[test]
    fn a_read_is_whole_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"hello", true)).unwrap();
        assert!(files.read_at(Position { segment: 1, offset: SEGMENT - 4 }, 5).is_err());
        assert!(files.read_at(Position { segment: 2, offset: 0 }, 1).is_err());
    }

    /// Like a file system that shuts down during a sync: the sync reports success, and reads fail.
    #[test]
    fn a_successful_sync_does_not_count_if_reads_fail() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"hello", true)).unwrap();
        let blind = OpenOptions::new().write(true).open(dir.path().join(segment_name(1))).unwrap();
        let sighted = std::mem::replace(&mut files.open[0].1, blind);
        assert!(files.append(&write(1, 5, b" there", false)).is_err());
        files.open[0].1 = sighted;
        let written = files.read_at(Position { segment: 1, offset: 0 }, 11).unwrap();
        assert_eq!(written, "hello there", "it was refused for the read alone");
    }

    #[test]
    fn a_batch_may_continue_in_the_next_segment() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        let writes = [write(1, SEGMENT - 3, b"end", true), write(2, 0, b"begin", true)];
        let writes = writes.into_iter().flat_map(|append| append.writes).collect();
        files.append(&Append { batch: 1, writes }).unwrap();
        let mut files = open(&dir);
        assert_eq!(files.read_at(Position { segment: 1, offset: SEGMENT - 3 }, 3).unwrap(), "end");
        assert_eq!(files.read_at(Position { segment: 2, offset: 0 }, 5).unwrap(), "begin");
    }

    #[test]
    fn a_release_that_leaves_a_gap_moves_the_start_of_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        (1..=7).for_each(|segment| files.append(&write(segment, 0, b"old", true)).unwrap());
        for (segment, start) in [(1, 0), (3, 4), (6, 7), (4, 7), (2, 7)] {
            files.release(segment).unwrap();
            assert_eq!(open(&dir).start(), start);
        }
        assert_eq!(open(&dir).sequences(), [5, 7]);
        assert_eq!(fs::metadata(files.directory.join("start-00000007")).unwrap().len(), 0);
    }

    #[test]
    fn a_restart_reads_only_headers_below_a_start_that_never_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        (1..=4).for_each(|segment| files.append(&write(segment, 0, b"old", true)).unwrap());
        [2, 3, 1].into_iter().for_each(|start| files.advance_start(start).unwrap());
        let (mut files, mut bytes) = (open(&dir), Vec::new());
        let lengths = [2, 3].map(|segment| {
            files.read_for_recovery(segment, &mut bytes).unwrap();
            bytes.len() as u32
        });
        assert_eq!(lengths, [SEGMENT_HEADER_BYTES, SEGMENT]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 5);
        assert_eq!(files.read_uncached(Position { segment: 1, offset: 1 }, 2).unwrap(), "ld");
    }

    #[test]
    fn a_restart_knows_the_latest_list_of_damaged_segments() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        for list in [&[2, 26][..], &[3, 26], &[]] {
            let list = BTreeSet::from_iter(list.iter().copied());
            files.set_damaged(&list).unwrap();
            assert_eq!(open(&dir).damaged(), list);
        }
    }

    #[test]
    fn a_released_file_is_reused_for_a_later_segment() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        for segment in 1..=3 {
            files.append(&write(segment, 0, b"old", true)).unwrap();
        }
        files.release(1).unwrap();
        files.release(2).unwrap();
        assert_eq!(files.spares.len(), 2);
        files.append(&write(4, 8, b"next", true)).unwrap();
        assert_eq!(files.spares.len(), SPARES_RESERVED, "one is held back");
        assert_eq!(
            files.read_at(Position { segment: 4, offset: 0 }, 3).unwrap(),
            "old",
            "stale bytes stay"
        );
        assert_eq!(open(&dir).sequences(), [3, 4]);
    }

    #[test]
    fn no_more_than_four_spares_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        for segment in 1..=7 {
            files.append(&write(segment, 0, b"x", true)).unwrap();
        }
        for segment in 1..=6 {
            files.release(segment).unwrap();
        }
        let files = open(&dir);
        assert_eq!((files.sequences(), files.spares.len()), (vec![7], SPARES_MAX));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + SPARES_MAX);
    }

    #[test]
    fn a_full_disk_uses_the_reserved_spare_and_then_waits_for_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"x", true)).unwrap();
        let spare = prepare(&mut files);
        files.prepared(spare);
        files.full = true;
        files.append(&write(2, 0, b"y", true)).unwrap();
        assert_eq!(files.read_at(Position { segment: 2, offset: 0 }, 2).unwrap(), "y\0"[..]);
        let refused = files.append(&write(3, 0, b"z", true));
        assert!(matches!(refused, Err(AppendError::Shortage(_))), "{refused:?}");
        files.full = false;
        files.append(&write(3, 0, b"z", true)).unwrap();
        assert_eq!(files.read_at(Position { segment: 3, offset: 0 }, 2).unwrap(), "z\0"[..]);
    }

    #[test]
    fn a_log_of_many_segments_keeps_few_files_open() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        let segments = 3 * OPEN_MAX as u32;
        for segment in 1..=segments {
            files.append(&write(segment, 0, b"x", true)).unwrap();
            assert!(files.open.len() <= OPEN_MAX);
        }
        for mut files in [files, open(&dir)] {
            assert_eq!(files.sequences().len(), segments as usize);
            for segment in 1..=segments {
                assert_eq!(files.read_at(Position { segment, offset: 0 }, 1).unwrap(), "x");
                assert!(files.open.len() <= OPEN_MAX);
            }
        }
    }

    #[test]
    fn usable_space_excludes_one_segment_for_settlements() {
        let segment = u64::from(SEGMENT);
        for spares in 0..4 {
            for unused in (0..4 * segment).step_by(1 << 10) {
                let usable = usable_bytes(unused, spares, SEGMENT);
                let obtainable = unused / segment + spares as u64;
                assert!(
                    usable < segment || obtainable >= 2,
                    "{usable} with {spares} spares and {unused} free"
                );
            }
        }
    }

    #[test]
    fn a_prepared_file_is_complete_and_an_interrupted_one_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        let stopped = files.wanted(true).unwrap().make(&AtomicBool::new(true)).unwrap();
        assert_eq!(stopped, None);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let path = prepare(&mut files);
        assert_eq!(fs::read(path).unwrap(), vec![0; SEGMENT as usize]);
        fs::write(dir.path().join("preparing-9"), "left by a crash").unwrap();
        assert_eq!(open(&dir).spares.len(), 1);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_reserved_spare_is_prepared_at_once_and_a_second_one_when_idle_and_growing() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = open(&dir);
        files.append(&write(1, 0, b"x", true)).unwrap();
        let spare = files.wanted(false).unwrap().make(&AtomicBool::new(false)).unwrap().unwrap();
        files.prepared(spare);
        assert!(files.wanted(true).is_none());
        files.append(&write(2, 0, b"x", true)).unwrap();
        assert!(files.wanted(false).is_none());
        assert!(files.wanted(true).is_some());
    }
}
