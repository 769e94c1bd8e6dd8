//! Salvage: the search of the own log for payloads that no other replica has (promise P1).
//!
//! A replica that has lost its state no longer knows where its messages lie. The state that it gets
//! from another replica can lack some of them, while the records are still on its own disk. So it
//! keeps its segments until it has no missing payload, or has searched them once.

use std::collections::BTreeMap;

use bytes::Bytes;
use swarmmq_codec::Reader;
use swarmmq_protocol::{envelope::Row, id::Address};
use swarmmq_queues::{
    event::Event,
    payload::{Position, crc32c},
};

use crate::{
    log::RecordRef,
    shard::{
        RECORD_ENTRY, RECORD_MOVED, RECORD_NAMED,
        entry::{Command, Entry},
        replica_log::read_moved_address,
        store::Store,
    },
};

/// How far the search is for the present state.
#[derive(Debug)]
pub(super) enum SalvageProgress {
    /// The other replicas are asked first.
    Pending,
    /// Addresses and offsets of the missing messages, by their checksums.
    Running(BTreeMap<u32, Vec<(Address, u64)>>),
    Done,
}

impl Store {
    /// Whether it waits for the records of the log, for [`Store::salvage`].
    pub fn is_salvaging(&self) -> bool {
        matches!(self.repair.salvage, SalvageProgress::Running(_))
            && self.state.data.hole_count() > 0
    }

    /// Whether any segment can hold a missing payload.
    pub(crate) fn needs_salvage(&self) -> bool {
        !matches!(self.repair.salvage, SalvageProgress::Done) && self.state.data.hole_count() > 0
    }

    /// Begins the search once each other replica was asked.
    pub(super) fn advance_salvage(&mut self) {
        if self.state.data.hole_count() == 0 && self.repair.gaps.is_none() {
            self.repair.salvage = SalvageProgress::Done;
        } else if matches!(self.repair.salvage, SalvageProgress::Pending)
            && self.repair.missing.has_asked_all(self.others().len())
        {
            let mut wanted: BTreeMap<u32, Vec<_>> = BTreeMap::new();
            for (address, offset) in self.state.data.holes() {
                let crc = self.state.data.hole(&address, offset).expect("it is listed").crc;
                wanted.entry(crc).or_default().push((address, offset));
            }
            self.repair.salvage = SalvageProgress::Running(wanted);
        }
    }

    /// It has seen all records.
    pub fn end_salvage(&mut self) {
        self.repair.salvage = SalvageProgress::Done;
    }

    /// Takes the missing payloads in a verified record of this shard. They stay where they are.
    pub fn salvage(&mut self, record: &RecordRef<'_>) {
        let at = |from: usize| Position {
            offset: record.position.offset + from as u32,
            ..record.position
        };
        match record.kind {
            RECORD_ENTRY => {
                // The first entry of a term is empty.
                let Ok(entry) = Entry::read(&Bytes::copy_from_slice(record.body)) else { return };
                for event in entry.commands.iter().filter_map(Command::event) {
                    if let Event::Published { batch, at: from, .. } = event {
                        self.salvage_sealed(at(*from as usize), batch.bytes());
                    }
                }
            }
            RECORD_MOVED => {
                let mut reader = Reader::new(record.body);
                if read_moved_address(&mut reader).is_ok() {
                    self.salvage_sealed(at(reader.position()), &record.body[reader.position()..]);
                }
            }
            RECORD_NAMED => self.salvage_sealed(at(0), record.body),
            _ => {}
        }
    }

    /// The same for rows that lie one after the other, from `place` on.
    fn salvage_sealed(&mut self, mut place: Position, mut rest: &[u8]) {
        let SalvageProgress::Running(wanted) = &self.repair.salvage else { return };
        while let Ok((row, after)) = Row::split(rest) {
            let bytes = row.bytes();
            let crc = crc32c(bytes);
            for (address, offset) in wanted.get(&crc).into_iter().flatten() {
                // Among millions of messages, checksums alone would collide.
                let is_it = self.state.data.hole(address, *offset).is_some_and(|it| {
                    (it.crc, it.length as usize) == (crc, bytes.len())
                        && it.sequence == row.sequence()
                });
                if is_it {
                    self.state.data.set_place(address, *offset, place);
                }
            }
            (place.offset, rest) = (place.offset + bytes.len() as u32, after);
        }
    }
}
