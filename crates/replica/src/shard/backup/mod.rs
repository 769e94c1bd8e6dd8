//! A shard outside a node: how it is copied from its leader, replayed up to a time, and turned into
//! the log of a new cluster.
//!
//! A copy is the same [`State`] as on a replica, and the same `apply` changes it. Only its
//! positions differ: their segments are the numbered files of a backup. Storing these files is up
//! to the caller.

mod arrivals;
mod deletion;
mod download;
mod gap;
mod image;
mod moves;
mod new_log;

use bytes::Bytes;
use swarmmq_codec::{DecodeError, Field, variants};
use swarmmq_protocol::{
    id::{Address, Term},
    time::WallTime,
};
use swarmmq_queues::payload::NOWHERE;

use super::Shard;
use crate::log::Extent;

pub use self::{
    arrivals::Arrivals,
    deletion::{DELETION_SPREAD, Deleted, DeletionSearch},
    download::{Download, File},
    image::{Image, Payload, Stop, TimeStep},
    new_log::{NewLog, prepare_cluster},
};

/// Why bytes cannot be part of a copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// A listing, state or entry is damaged or out of place.
    #[error("the state or a log entry cannot be decoded")]
    Malformed,
    /// A state or entry has this data format, of a later release.
    #[error("it has data format {0}, which only a later release of this program reads")]
    Format(u8),
    /// The leader lacks a message of this address, or has wrong bytes for it. Blame: its disk.
    #[error("a message of {0} is damaged")]
    Payload(Address),
}

impl From<DecodeError> for CopyError {
    fn from(_: DecodeError) -> Self {
        Self::Malformed
    }
}

/// Names a backup and the restored moment, for the history.
pub fn restored(backup: u64, time: WallTime) -> String {
    format!("backup {backup} as of {}", swarmmq_protocol::time::rfc3339(time))
}

variants! {
    /// What a leader offers to copy. Positions are those of its log.
    #[derive(Debug)]
    enum Listing {
        /// The last stamped entry of the copy, and all after it. The checksums of their records
        /// cover `log_id`.
        Entries { log_id: u128, bodies: Vec<Extent> } = 1,
        /// The term of the last entry. The whole state follows in `length` bytes.
        State { term: u64, length: u64 } = 2,
    }
}

impl Shard {
    /// Lists what a copy lacks that ends with the entry `after`. Also returns the oldest segment
    /// that the listing names. It is in pieces, so that a backlog is not copied.
    ///
    /// Cost: O(entries). If they are gone: O(chunks), and all that is not packed.
    pub fn listing(&self, log_id: u128, after: Option<(u64, Term)>) -> (Vec<Bytes>, Option<u32>) {
        if let Some(bodies) =
            after.and_then(|(index, term)| self.store.records.applied_since(index, term.0))
        {
            let oldest = bodies.first().map(|body| body.place.segment);
            return (vec![Field::to_bytes(&Listing::Entries { log_id, bodies })], oldest);
        }
        let oldest =
            self.store.state.data.live.keys().copied().find(|segment| *segment != NOWHERE.segment);
        let (term, mut pieces) = (self.store.records.applied_term(), self.store.state.to_pieces());
        let length = pieces.iter().map(|piece| piece.len() as u64).sum();
        pieces.insert(0, Field::to_bytes(&Listing::State { term, length }));
        (pieces, oldest)
    }
}
