//! Requests that copy a shard from its leader, for backups.
//!
//! The leader freezes a listing of the shard and keeps the parts of its log that the listing names.
//! The client reads the listing, then these parts. An export ends by itself when it is not used,
//! and with the leadership. Reasons: docs/decisions/0025-backups.md.

use bytes::Bytes;
use swarmmq_codec::{record, variants};

use swarmmq_protocol::{
    id::{ShardId, Term},
    limits::{EXPORT_BYTES_MAX, EXPORT_RANGES_MAX},
    time::WallTime,
};

/// As the time of [`BackupFollowed`](crate::request::AdminRequest::BackupFollowed): a backup is
/// expected, and has saved nothing. The next complete backup ends that.
pub const NOTHING_SAVED: WallTime = WallTime(0);

record! {
    /// One step of copying a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExportRequest {
        /// A data shard, or the cluster shard.
        pub shard: ShardId,
        /// What to do or read.
        pub step: ExportStep,
    }
}

variants! {
    /// What an [`ExportRequest`] asks for.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ExportStep {
        /// Starts an export with everything that was acknowledged before. Returns the first part of
        /// its listing.
        Begin {
            /// Index and term of the last entry that the client has. If the leader still has all
            /// later entries, it lists these. Otherwise the listing is the whole state.
            after: Option<(u64, Term)>,
        } = 1,
        /// Returns a further part of the listing.
        Listing {
            /// From [`ExportPart::export`].
            export: u64,
            /// Bytes of the listing that the client has.
            from: u64,
        } = 2,
        /// Returns the bytes of some ranges of the leader's log, one after the other.
        Read {
            /// From [`ExportPart::export`].
            export: u64,
            /// Ranges that the listing names.
            ranges: LogRanges,
        } = 3,
        /// Ends an export and starts the next one, like `Begin`. The audit log has only the first.
        Next {
            /// From [`ExportPart::export`].
            export: u64,
            /// As for `Begin`.
            after: Option<(u64, Term)>,
        } = 4,
    }
}

record! {
    /// Ranges of one log segment that one disk read covers.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct LogRanges {
        /// Number of the segment.
        pub segment: u32,
        /// First byte and length of each range: at least one, ascending, without overlap, all
        /// within [`EXPORT_BYTES_MAX`].
        pub ranges: Vec<(u32, u32)> [max EXPORT_RANGES_MAX],
    }
}

impl LogRanges {
    /// First byte and length of the read. `None`: the ranges break their rules.
    pub fn span(&self) -> Option<(u32, u32)> {
        let (first, _) = *self.ranges.first()?;
        let end = self.ranges.iter().try_fold(first, |end, (offset, length)| {
            offset.checked_add(*length).filter(|_| *offset >= end)
        })?;
        Some((first, end - first)).filter(|(_, length)| *length as usize <= EXPORT_BYTES_MAX)
    }
}

record! {
    /// Response to every [`ExportStep`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ExportPart {
        /// Number of the export at its leader.
        pub export: u64,
        /// Whether the listing continues after these bytes.
        pub has_more: bool,
        /// Part of the listing, or of the log.
        pub bytes: Bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_never_ask_for_more_than_one_response_holds() {
        let span = |ranges: &[(u32, u32)]| LogRanges { segment: 1, ranges: ranges.to_vec() }.span();
        assert_eq!(span(&[(10, 5), (15, 1), (30, 2)]), Some((10, 22)));
        assert_eq!(span(&[]), None);
        assert_eq!(span(&[(10, 5), (14, 1)]), None);
        assert_eq!(span(&[(u32::MAX, 1)]), None);
        assert_eq!(span(&[(0, 1), (EXPORT_BYTES_MAX as u32, 1)]), None);
    }
}
