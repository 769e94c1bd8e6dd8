//! Direct writes (`O_DIRECT`): the disk takes bytes from our own buffer, without the page cache.
//!
//! Only replicas that lag behind read the log again, so caching all of it is wasted work. It was
//! the largest single cost of a node under load, and doubled the cost of a small synced append.
//!
//! Direct writes consist of whole blocks. So the last block of the log is written again with every
//! batch until it is full. Its synced part is rewritten with the same bytes, so these survive a
//! write that is torn by a power cut.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, path::Path};

/// Alignment of offsets, lengths and memory: at least the logical block size of any common disk.
pub(super) const BLOCK: usize = 4096;
/// Number of bytes per write. A buffer of this size stays in the processor's cache.
const STEP: usize = 512 << 10;

/// The end of the log after the latest write.
#[derive(Debug, Default)]
struct End {
    segment: u32,
    /// Offset of its last block.
    block: u64,
    /// Number of bytes used in that block.
    length: usize,
}

/// Writes whole blocks from its own buffer.
#[derive(Debug)]
pub(super) struct Direct {
    /// Space for the last block of the log, one step, and the block in which the step ends.
    memory: Vec<u8>,
    /// Offset of the first aligned byte in `memory`.
    aligned: usize,
    end: End,
}

impl Direct {
    pub(super) fn new() -> Self {
        let memory = vec![0; STEP + 2 * BLOCK];
        let aligned = memory.as_ptr().addr().wrapping_neg() % BLOCK;
        Self { memory, aligned, end: End::default() }
    }

    /// On macOS, `sync_data` and `sync_all` of the standard library use `F_FULLFSYNC`.
    #[cfg(not(target_os = "linux"))]
    pub(super) fn open(_: &Path) -> io::Result<Option<File>> {
        Ok(None)
    }

    /// Opens a file for direct writes. `None`: the file system does not support them.
    #[cfg(target_os = "linux")]
    pub(super) fn open(path: &Path) -> io::Result<Option<File>> {
        use std::os::unix::fs::OpenOptionsExt;

        let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
        match File::options().write(true).custom_flags(flags).open(path) {
            Ok(file) => Ok(Some(file)),
            Err(error) if is_unknown(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes `parts` at `offset` of the segment, and zeros up to the end of the last block.
    /// Existing bytes before them in the first block are kept: known from the latest write, or read
    /// via `cached`.
    ///
    /// If [`is_unknown`] holds for an error, this disk does not support direct writes. Other errors
    /// may leave a partial write.
    pub(super) fn write(
        &mut self,
        file: &File,
        cached: &File,
        segment: u32,
        offset: u32,
        parts: &[impl AsRef<[u8]>],
    ) -> io::Result<()> {
        let before = offset as usize % BLOCK;
        let mut at = u64::from(offset) - before as u64;
        let known = (self.end.segment, self.end.block, self.end.length) == (segment, at, before);
        if before > 0 && !known {
            let head = self.span(0..before);
            cached.read_exact_at(&mut self.memory[head], at)?;
        }
        let mut held = before;
        let mut parts = parts.iter().map(AsRef::as_ref).filter(|part| !part.is_empty());
        let mut rest = parts.next();
        while rest.is_some() {
            let mut filled = held;
            while let Some(part) = rest.filter(|_| filled < STEP) {
                let (now, later) = part.split_at(part.len().min(STEP - filled));
                let body = self.span(filled..filled + now.len());
                self.memory[body].copy_from_slice(now);
                filled += now.len();
                rest = if later.is_empty() { parts.next() } else { Some(later) };
            }
            let whole = filled.next_multiple_of(BLOCK);
            let (padding, all) = (self.span(filled..whole), self.span(0..whole));
            self.memory[padding].fill(0);
            self.end = End::default();
            file.write_all_at(&self.memory[all], at)?;
            // If the last block is not full, the next write starts with it.
            let full = filled - filled % BLOCK;
            let tail = self.span(full..filled);
            self.memory.copy_within(tail, self.aligned);
            held = filled - full;
            at += full as u64;
            self.end = End { segment, block: at, length: held };
        }
        Ok(())
    }

    fn span(&self, range: Range<usize>) -> Range<usize> {
        self.aligned + range.start..self.aligned + range.end
    }
}

/// Whether an error means that direct writes are not supported here. Nothing was written then.
pub(super) fn is_unknown(error: &io::Error) -> bool {
    matches!(
        rustix::io::Errno::from_io_error(error),
        Some(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Under `.ci/run` a skip fails the test.
    fn skip() {
        let line = "SKIPPED: the file system of the temporary directory knows no direct writes";
        assert!(std::env::var_os("SWARMMQ_NO_SKIPS").is_none(), "{line}");
        eprintln!("{line}");
    }

    #[test]
    fn appends_of_any_size_are_stored_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let length = 4 << 20;
        std::fs::write(&path, vec![7; length]).unwrap();
        let cached = File::open(&path).unwrap();
        let Some(file) = Direct::open(&path).unwrap() else { return skip() };
        let mut direct = Direct::new();
        let mut expected = Vec::new();
        let sizes =
            [1, 4095, 4096, 100, 3996, 10_000, STEP, 1, STEP - 1, STEP + 1, 3 * STEP / 2, 5];
        for (round, size) in sizes.into_iter().enumerate() {
            let bytes: Vec<u8> = (0..size).map(|n| (n * 31 + round) as u8).collect();
            let parts = Vec::from_iter(bytes.chunks(1 + size / (1 + round)).chain([&[][..]]));
            direct.write(&file, &cached, 1, expected.len() as u32, &parts).unwrap();
            expected.extend(bytes);
            if round % 3 == 2 {
                // A restarted process has to read the existing end of the log.
                direct = Direct::new();
            }
            let mut found = vec![0; expected.len()];
            cached.read_exact_at(&mut found, 0).unwrap();
            assert!(found == expected, "after {size} bytes");
        }
        let whole = std::fs::read(&path).unwrap();
        let end = expected.len().next_multiple_of(BLOCK);
        assert_eq!(whole.len(), length);
        assert!(
            whole[expected.len()..end].iter().all(|byte| *byte == 0),
            "zeros to the end of the block"
        );
        assert!(whole[end..].iter().all(|byte| *byte == 7), "and nothing beyond");
    }

    #[test]
    fn two_segments_do_not_mix_up_their_last_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["one", "two"].map(|name| {
            let path = dir.path().join(name);
            std::fs::write(&path, vec![0; 2 * BLOCK]).unwrap();
            (Direct::open(&path).unwrap(), File::open(&path).unwrap())
        });
        let mut direct = Direct::new();
        for (text, at) in [("ab", 0), ("cd", 2), ("ef", 4)] {
            for (segment, (file, cached)) in (1..).zip(&files) {
                let Some(file) = file else { return skip() };
                let text = if segment == 1 { text.to_owned() } else { text.to_uppercase() };
                direct.write(file, cached, segment, at, &[text]).unwrap();
            }
        }
        let begins = files.map(|(_, cached)| {
            let mut found = [0; 7];
            cached.read_exact_at(&mut found, 0).unwrap();
            found
        });
        assert_eq!(begins, [*b"abcdef\0", *b"ABCDEF\0"]);
    }
}
