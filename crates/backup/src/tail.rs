//! Tails: the backup after the latest complete one, as a following command writes it by seconds.
//!
//! ```text
//! tails/BACKUP-SEQUENCE    | length u32 | manifest | piece ... |
//! piece                    | shard u32 | file u32 | offset u32 | length u32 | bytes |
//! ```
//! One write makes a moment complete in all shards. The manifest is an ordinary one, but the last
//! file of each shard is still open: its bytes are the pieces in all tails of that backup. The
//! manifest has their hash, so they need no authentication of their own.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use swarmmq_protocol::id::ShardId;

use crate::{Error, Manifest, Repository};

/// Tails that are read at once.
const READS_MAX: usize = 8;
/// How often tails are read if they vanish meanwhile, because their backup is completed.
const READINGS_MAX: usize = 3;

/// Bytes that continue the open file of a shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Piece<'a> {
    pub(crate) shard: ShardId,
    pub(crate) file: u32,
    pub(crate) offset: usize,
    pub(crate) bytes: &'a [u8],
}

/// A backup that only tails have.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) number: u64,
    pub(crate) manifest: Bytes,
    /// The open files that are intact, by their paths.
    pub(crate) files: BTreeMap<String, Bytes>,
    /// Paths of the others. `None`: the manifest is damaged.
    lost: Option<Vec<String>>,
    /// Path of the latest tail, which has the manifest.
    latest: String,
    /// Path of the first tail that is missing or cut.
    unreadable: Option<String>,
}

impl Tail {
    pub(crate) fn lacks(&self, path: &str) -> bool {
        self.lost.iter().flatten().any(|lost| lost == path)
    }

    pub(crate) fn damage(&self) -> Error {
        let some = format!("a tail of backup {}", self.number);
        let file = self.unreadable.as_ref().map_or(some.clone(), |path| format!("{path}, {some},"));
        Error::Damaged { file, what: "is missing or changed".into() }
    }

    /// Names the file that has the manifest, in an error from reading that.
    pub(crate) fn blame(&self, error: Error) -> Error {
        let Error::Damaged { what, .. } = error else { return error };
        Error::Damaged { file: self.latest.clone(), what }
    }
}

pub(crate) fn encode<'a>(manifest: &[u8], pieces: impl Iterator<Item = Piece<'a>>) -> Vec<u8> {
    let mut tail = [&(manifest.len() as u32).to_be_bytes(), manifest].concat();
    for Piece { shard, file, offset, bytes } in pieces {
        tail.extend(
            [shard.0, file, offset as u32, bytes.len() as u32].map(u32::to_be_bytes).concat(),
        );
        tail.extend_from_slice(bytes);
    }
    tail
}

/// The manifest and the pieces. `None`: it is damaged.
fn decode(mut tail: &[u8]) -> Option<(&[u8], Vec<Piece<'_>>)> {
    fn number(bytes: &mut &[u8]) -> Option<u32> {
        Some(u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
    }
    fn counted<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = number(bytes)?;
        bytes.split_off(..length as usize)
    }
    let (manifest, mut pieces) = (counted(&mut tail)?, Vec::new());
    while !tail.is_empty() {
        let (shard, file) = (ShardId(number(&mut tail)?), number(&mut tail)?);
        let offset = number(&mut tail)? as usize;
        pieces.push(Piece { shard, file, offset, bytes: counted(&mut tail)? });
    }
    Some((manifest, pieces))
}

fn path((backup, sequence): (u64, u32)) -> String {
    format!("tails/{backup:08}-{sequence:08}")
}

fn backup_of(path: &str) -> Option<u64> {
    path.strip_prefix("tails/")?.split_once('-')?.0.parse().ok()
}

impl Repository {
    /// From now on the latest backup is the one in tails, if there is one.
    ///
    /// * `reads_files`: without it, only its manifest can be read.
    pub async fn with_tail(mut self, reads_files: bool) -> Result<Self, Error> {
        // Listed before the manifests, because a follower may complete a backup meanwhile.
        let newest = self.tails_where(|_| true).await?.iter().filter_map(|it| backup_of(it)).max();
        let complete = self.complete_numbers().await?.last().copied().unwrap_or(0);
        self.lost = newest.and_then(|number| number.checked_sub(1)).filter(|it| *it > complete);
        self.tail = self.read_tail(reads_files).await?;
        Ok(self)
    }

    /// The number of the next backup, and the paths of its tails in their order.
    async fn current_tails(&self) -> Result<(u64, Vec<String>), Error> {
        let tails = self.list("tails").await?.into_keys();
        let next = self.complete_numbers().await?.last().map_or(1, |last| last.saturating_add(1));
        Ok((next, tails.filter(|path| backup_of(path) == Some(next)).collect()))
    }

    async fn read_tail(&self, reads_files: bool) -> Result<Option<Tail>, Error> {
        for _ in 0..READINGS_MAX {
            let (number, paths) = self.current_tails().await?;
            let Some((last, earlier)) = paths.split_last() else { break };
            let earlier = if reads_files { earlier } else { &[] };
            if let Some(tail) = self.join(number, earlier, last).await? {
                return Ok(Some(tail));
            }
        }
        Ok(None)
    }

    /// Puts the open files together. `None`: a tail is gone.
    async fn join(
        &self,
        number: u64,
        earlier: &[String],
        last: &str,
    ) -> Result<Option<Tail>, Error> {
        let latest = last.to_owned();
        let Some(last) = self.get(last).await? else { return Ok(None) };
        let (manifest, last_pieces) = decode(&last).unwrap_or_default();
        let open = last_pieces.iter().map(|piece| ((piece.shard, piece.file), Vec::new()));
        let mut open: BTreeMap<_, Vec<u8>> = open.collect();
        let mut append = |pieces: Vec<Piece<'_>>| {
            for Piece { shard, file, offset, bytes } in pieces {
                if let Some(whole) = open.get_mut(&(shard, file)).filter(|it| it.len() == offset) {
                    whole.extend_from_slice(bytes);
                }
            }
        };
        let mut tails = stream::iter(earlier).map(|path| self.get(path)).buffered(READS_MAX);
        let mut is_readable = Vec::new();
        while let Some(tail) = tails.try_next().await? {
            let Some(tail) = tail else { return Ok(None) };
            self.check_memory(tail.len() as u64)?;
            let pieces = decode(&tail).map(|(_, pieces)| pieces);
            is_readable.push(pieces.is_some());
            append(pieces.unwrap_or_default());
        }
        append(last_pieces);
        let listed = Manifest::read(number, manifest, None).ok();
        let (mut files, mut lost) = (BTreeMap::new(), Vec::new());
        for ((id, file), bytes) in open {
            match listed.iter().flat_map(|it| &it.shards).find(|it| it.id() == id) {
                Some(shard) if shard.has_file(file, &bytes) => {
                    files.insert(shard.path(file), bytes.into());
                }
                shard => lost.push(shard.map(|it| it.path(file)).unwrap_or_default()),
            }
        }
        let lost = listed.map(|_| lost);
        let found = earlier.iter().zip(is_readable).chain([(&latest, true)]);
        let expected = (0..).map(|sequence| path((number, sequence)));
        let unreadable = expected.zip(found).find(|(it, (path, is_read))| !is_read || it != *path);
        let unreadable = unreadable.map(|(path, _)| path);
        let manifest = last.slice_ref(manifest);
        Ok(Some(Tail { number, manifest, files, lost, latest, unreadable }))
    }

    /// Makes a complete backup of the tails, so that the next one continues them. A command that
    /// still writes them notices that at its next write.
    ///
    /// * `drops_damaged`: damaged tails are removed. Otherwise they are an error.
    pub(crate) async fn complete_tail(&self, drops_damaged: bool) -> Result<(), Error> {
        let Some(tail) = self.read_tail(true).await? else { return Ok(()) };
        match tail.lost.as_deref() {
            Some([]) => {}
            _ if drops_damaged => return self.remove_tails(tail.number).await,
            _ => return Err(tail.damage()),
        }
        let Tail { number, manifest, files, .. } = tail;
        let stored = stream::iter(files).map(|(path, bytes)| self.put_at(path, bytes));
        stored.buffer_unordered(READS_MAX).try_collect::<()>().await?;
        match self.put_manifest(number, manifest.into()).await {
            Err(Error::Concurrent(_)) => Ok(()),
            completed => completed,
        }
    }

    /// Refuses with [`Error::Followed`] if there are tails.
    pub(crate) async fn refuse_tail(&self) -> Result<(), Error> {
        if self.current_tails().await?.1.is_empty() { Ok(()) } else { Err(Error::Followed) }
    }

    /// Stores the next tail of a backup, and checks that a restore would use it.
    pub(crate) async fn put_tail(&self, name: (u64, u32), bytes: Vec<u8>) -> Result<(), Error> {
        let (path, bytes, number) = (path(name), Bytes::from(bytes), name.0);
        // The library repeats a write whose response was lost.
        if !self.put_new(&path, bytes.clone()).await? && self.get(&path).await? != Some(bytes) {
            return Err(Error::Followed);
        }
        let [previous, own] = [number - 1, number].map(Manifest::path);
        match tokio::try_join!(self.exists(&previous), self.exists(&own))? {
            (_, true) => Err(Error::Concurrent(number)),
            (false, _) => Err(Error::NoSuchBackup(number - 1)),
            (true, false) => Ok(()),
        }
    }

    /// Removes the tails of this backup and of earlier ones.
    pub(crate) async fn remove_tails(&self, backup: u64) -> Result<(), Error> {
        self.remove(self.tails_where(|it| it <= backup).await?).await
    }

    /// Paths of the tails of the backups with these numbers, in their order.
    pub(crate) async fn tails_where(
        &self,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<Vec<String>, Error> {
        let tails = self.list("tails").await?.into_keys();
        Ok(tails.filter(|path| backup_of(path).is_some_and(&is_wanted)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_is_read_back_and_a_cut_one_is_not_misread() {
        let pieces = || {
            [(3, &b"abc"[..]), (u32::MAX, b"")].map(|(shard, bytes)| Piece {
                shard: ShardId(shard),
                file: 7,
                offset: 9,
                bytes,
            })
        };
        let tail = encode(b"{}", pieces().into_iter());
        assert_eq!(decode(&tail), Some((&b"{}"[..], pieces().into())));
        for length in 0..tail.len() {
            assert!(decode(&tail[..length]).is_none_or(|it| pieces()[..1].starts_with(&it.1)));
        }
    }
}
