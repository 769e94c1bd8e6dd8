//! Brings the copy of a shard up to date: decides what to read from the leader, checks it, and
//! collects it in files.
//!
//! An export can end at any point. What has arrived is not read again in the next one, even from
//! another leader.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use swarmmq_admin::export::LogRanges;
use swarmmq_codec::{Field, Reader};
use swarmmq_protocol::{
    id::{Address, Offset},
    limits::EXPORT_RANGES_MAX,
    time::WallTime,
};
use swarmmq_queues::{
    bug::Bugs,
    message::Message,
    payload::{NOWHERE, Position, crc32c},
};

use super::{CopyError, Image, Listing, TimeStep};
use crate::{
    log::{Extent, record},
    shard::{RECORD_ENTRY, RECORD_MEMBERSHIP, state::ReplicaState},
};

/// Log that one read covers, in bytes, unless one entry is longer. The leader's next write waits
/// for the read.
const READ_BYTES: u64 = 1 << 20;

/// Identifies sealed bytes on all replicas: first offset, length and checksum.
type PayloadId = (Offset, u32, u32);

fn id_of(message: &Message) -> PayloadId {
    (message.accepted_as, message.length, message.crc)
}

/// A file that positions of the copy refer to.
#[derive(Debug)]
pub struct File {
    /// Unique within the shard, from 1.
    pub number: u32,
    /// True: for [`Image::replay`]. False: sealed messages, one after the other.
    pub has_entries: bool,
    /// Content.
    pub bytes: Vec<u8>,
    /// The steps of the time among its entries, in order.
    pub steps: Vec<TimeStep>,
}

/// What the current export still has to send, in this order.
#[derive(Debug)]
enum Missing {
    Nothing,
    Entries { log_id: u128, records: VecDeque<Extent> },
    Payloads { of: Box<Image>, payloads: VecDeque<(PayloadId, Address)> },
}

/// The copy of one shard while it is brought up to date.
#[derive(Debug)]
pub struct Download {
    image: Option<Image>,
    missing: Missing,
    /// Payloads that the backup has, while a whole state is copied.
    stored: BTreeMap<PayloadId, Position>,
    /// Number and content of the file that is being filled.
    file: (u32, Vec<u8>),
    /// See [`File::has_entries`].
    has_entries: bool,
    /// See [`File::steps`].
    steps: Vec<TimeStep>,
    changed_at: WallTime,
}

impl Download {
    /// * `image`: where the previous backup ended.
    /// * `next_file`: first unused file number, at least 1.
    pub fn new(image: Option<Image>, next_file: u32) -> Self {
        let (missing, stored, file) = (Missing::Nothing, BTreeMap::new(), (next_file, Vec::new()));
        let changed_at = image.as_ref().map_or_default(|image| image.data().time);
        Self { image, missing, stored, file, has_entries: false, steps: Vec::new(), changed_at }
    }

    /// The entries after this stamp have only told the time, so a restore does not need them.
    pub fn changed_at(&self) -> WallTime {
        self.changed_at
    }

    /// The latest state whose payloads have all arrived.
    pub fn image(&self) -> Option<&Image> {
        self.image.as_ref()
    }

    /// Starts with the listing of an export. [`Download::take_file`] must follow.
    ///
    /// Returns the number of messages for which [`Download::reads`] will take memory.
    pub fn begin(&mut self, listing: Bytes) -> Result<u64, CopyError> {
        let r = &mut Reader::new(listing);
        match (Listing::read(r)?, r.peek()) {
            (Listing::Entries { log_id, bodies }, []) if self.image.is_some() => {
                let records = bodies.into_iter().map(record::around).collect::<Option<_>>();
                let records = records.ok_or(CopyError::Malformed)?;
                self.missing = Missing::Entries { log_id, records };
                Ok(0)
            }
            (Listing::State { term, length }, state) if state.len() as u64 == length => {
                super::image::check_format(state)?;
                let of = Box::new(Image { term, state: ReplicaState::read(state, Bugs::NONE)? });
                // Those that it has take only one of the three lists.
                let count = of.count() + self.image.as_ref().map_or(0, Image::count) / 3;
                self.missing = Missing::Payloads { of, payloads: VecDeque::new() };
                Ok(count)
            }
            _ => Err(CopyError::Malformed),
        }
    }

    /// The reads of the export, whose responses must go to [`Download::receive`] in this order.
    pub fn reads(&mut self) -> Result<Vec<LogRanges>, CopyError> {
        let (of, payloads) = match &mut self.missing {
            Missing::Nothing => return Ok(Vec::new()),
            Missing::Entries { records, .. } => return Ok(reads(records.iter().copied())),
            Missing::Payloads { of, payloads } => (of, payloads),
        };
        let stored = self.image.iter().flat_map(Image::stored);
        self.stored.extend(stored.map(|(_, _, message)| (id_of(&message), message.place)));
        // A dead letter can share its position with the original.
        let missing: BTreeMap<Position, (PayloadId, Address)> = of
            .stored()
            .filter(|(_, _, message)| !self.stored.contains_key(&id_of(message)))
            .map(|(address, _, message)| (message.place, (id_of(&message), address.clone())))
            .collect();
        if let Some((_, address)) = missing.get(&NOWHERE) {
            return Err(CopyError::Payload(address.clone()));
        }
        let reads =
            reads(missing.iter().map(|(place, (id, _))| Extent { place: *place, length: id.1 }));
        *payloads = missing.into_values().collect();
        Ok(reads)
    }

    /// Takes the response to the next read.
    pub fn receive(&mut self, mut bytes: Bytes) -> Result<(), CopyError> {
        assert!(!self.needs_new_file(), "a file holds entries or payloads, not both");
        self.has_entries = matches!(self.missing, Missing::Entries { .. });
        while !bytes.is_empty() {
            let length = match &mut self.missing {
                Missing::Nothing => return Err(CopyError::Malformed),
                Missing::Entries { log_id, records } => {
                    let (log_id, extent) =
                        (*log_id, records.pop_front().ok_or(CopyError::Malformed)?);
                    self.receive_entry(log_id, extent, &bytes)?
                }
                Missing::Payloads { payloads, .. } => {
                    let (id, address) = payloads.pop_front().ok_or(CopyError::Malformed)?;
                    self.receive_payload(id, &bytes).ok_or(CopyError::Payload(address))?
                }
            };
            bytes = bytes.slice(length..);
        }
        Ok(())
    }

    fn receive_entry(
        &mut self,
        log_id: u128,
        extent: Extent,
        bytes: &Bytes,
    ) -> Result<usize, CopyError> {
        let whole = bytes.get(..extent.length as usize).ok_or(CopyError::Malformed)?;
        let record = record::verify(log_id, extent.place, whole).ok_or(CopyError::Malformed)?;
        let data = match record.kind {
            RECORD_ENTRY => bytes.slice_ref(record.body),
            RECORD_MEMBERSHIP => Bytes::new(),
            _ => return Err(CopyError::Malformed),
        };
        let image = self.image.as_mut().expect("`begin` accepts entries only for an image");
        let appended =
            image.append((record.index, record.epoch), &data, (self.file.0, &mut self.file.1))?;
        self.steps.extend(appended.step);
        if appended.is_change {
            self.changed_at = image.data().time;
        }
        Ok(whole.len())
    }

    fn receive_payload(&mut self, id @ (_, length, crc): PayloadId, bytes: &[u8]) -> Option<usize> {
        let sealed = bytes.get(..length as usize).filter(|sealed| crc32c(sealed) == crc)?;
        self.stored.insert(id, Position { segment: self.file.0, offset: self.file.1.len() as u32 });
        self.file.1.extend_from_slice(sealed);
        Some(sealed.len())
    }

    /// Whether the export brings something else than the current file holds.
    fn needs_new_file(&self) -> bool {
        let is_other = match self.missing {
            Missing::Nothing => false,
            Missing::Entries { .. } => !self.has_entries,
            Missing::Payloads { .. } => self.has_entries,
        };
        is_other && !self.file.1.is_empty()
    }

    /// Number, content and steps of the current file, which further entries can continue.
    pub fn open_file(&self) -> (u32, &[u8], &[TimeStep]) {
        (self.file.0, &self.file.1, &self.steps)
    }

    /// Completes the current file if it has more than this many bytes, or cannot be continued.
    pub fn take_file(&mut self, above_bytes: usize) -> Option<File> {
        (self.file.1.len() > above_bytes || self.needs_new_file()).then(|| File {
            bytes: std::mem::take(&mut self.file.1),
            has_entries: self.has_entries,
            steps: std::mem::take(&mut self.steps),
            number: self.take_number(),
        })
    }

    /// An unused file number. The current file must have been taken.
    pub fn take_number(&mut self) -> u32 {
        assert!(self.file.1.is_empty(), "positions refer to the current number");
        self.file.0 += 1;
        self.file.0 - 1
    }

    /// Ends an export whose reads have all arrived. Returns whether the entries since the previous
    /// image lead to the new one. If not, the backup needs a new state file.
    pub fn finish(&mut self) -> Result<bool, CopyError> {
        let continues = match std::mem::replace(&mut self.missing, Missing::Nothing) {
            Missing::Entries { records, .. } if records.is_empty() => true,
            Missing::Payloads { mut of, .. }
                if of
                    .stored()
                    .all(|(_, _, message)| self.stored.contains_key(&id_of(&message))) =>
            {
                of.relocate(|message| self.stored[&id_of(message)]);
                self.changed_at = of.data().time;
                self.image = Some(*of);
                false
            }
            _ => return Err(CopyError::Malformed),
        };
        self.stored.clear();
        Ok(continues)
    }
}

/// Combines extents that are close to each other into reads.
fn reads(extents: impl Iterator<Item = Extent>) -> Vec<LogRanges> {
    let mut reads: Vec<LogRanges> = Vec::new();
    for Extent { place: Position { segment, offset }, length } in extents {
        let has_space = |read: &&mut LogRanges| {
            read.segment == segment
                && read.ranges.len() < EXPORT_RANGES_MAX
                && u64::from(offset) + u64::from(length) <= u64::from(read.ranges[0].0) + READ_BYTES
        };
        match reads.last_mut().filter(has_space) {
            Some(read) => read.ranges.push((offset, length)),
            None => reads.push(LogRanges { segment, ranges: vec![(offset, length)] }),
        }
    }
    reads
}
