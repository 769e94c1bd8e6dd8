//! Requests that copy a shard from its leader, for backups.
//!
//! The leader freezes a listing of the shard and keeps the parts of its log that the listing names.
//! The client reads the listing, then these parts. An export ends by itself when it is not used,
//! and with the leadership. Reasons: docs/decisions/0025-backups.md.

use bytes::{BufMut, Bytes, BytesMut};

use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    id::{ShardId, Term},
    limits::{EXPORT_BYTES_MAX, EXPORT_RANGES_MAX},
};

/// One step of copying a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportRequest {
    /// A data shard, or the cluster shard.
    pub shard: ShardId,
    /// What to do or read.
    pub step: ExportStep,
}

/// What an [`ExportRequest`] asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportStep {
    /// Starts an export with everything that was acknowledged before. Returns the first part of
    /// its listing.
    Begin {
        /// Index and term of the last entry that the client has. If the leader still has all later
        /// entries, it lists these. Otherwise the listing is the whole state.
        after: Option<(u64, Term)>,
    },
    /// Returns a further part of the listing.
    Listing {
        /// From [`ExportPart::export`].
        export: u64,
        /// Bytes of the listing that the client has.
        from: u64,
    },
    /// Returns the bytes of some ranges of the leader's log, one after the other.
    Read {
        /// From [`ExportPart::export`].
        export: u64,
        /// Ranges that the listing names.
        ranges: LogRanges,
    },
}

/// Ranges of one log segment that one disk read covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRanges {
    /// Number of the segment.
    pub segment: u32,
    /// First byte and length of each range: at least one, ascending, without overlap, all within
    /// [`EXPORT_BYTES_MAX`].
    pub ranges: Vec<(u32, u32)>,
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

impl ExportRequest {
    /// Number of the administration verb, and of its response.
    pub(crate) const VERB: u8 = 55;

    /// Appends the encoded request, without the verb.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        match &self.step {
            ExportStep::Begin { after: None } => out.put_u8(0),
            ExportStep::Begin { after: Some((index, term)) } => {
                out.put_u8(1);
                out.put_u64(*index);
                out.put_u64(term.0);
            }
            ExportStep::Listing { export, from } => {
                out.put_u8(2);
                out.put_u64(*export);
                out.put_u64(*from);
            }
            ExportStep::Read { export, ranges: LogRanges { segment, ranges } } => {
                out.put_u8(3);
                out.put_u64(*export);
                out.put_u32(*segment);
                out.put_u16(ranges.len() as u16);
                ranges
                    .iter()
                    .flat_map(|range| [range.0, range.1])
                    .for_each(|number| out.put_u32(number));
            }
        }
    }

    /// Decodes the output of [`ExportRequest::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let shard = ShardId(reader.u32()?);
        let step = match reader.u8()? {
            0 => ExportStep::Begin { after: None },
            1 => ExportStep::Begin { after: Some((reader.u64()?, Term(reader.u64()?))) },
            2 => ExportStep::Listing { export: reader.u64()?, from: reader.u64()? },
            3 => {
                let (export, segment, count) =
                    (reader.u64()?, reader.u32()?, usize::from(reader.u16()?));
                if count > EXPORT_RANGES_MAX {
                    return Err(DecodeError::TooLarge("ranges"));
                }
                let ranges =
                    reader.list(count, 8, "ranges", |reader| Ok((reader.u32()?, reader.u32()?)))?;
                ExportStep::Read { export, ranges: LogRanges { segment, ranges } }
            }
            _ => return Err(DecodeError::Invalid("export step")),
        };
        Ok(Self { shard, step })
    }
}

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

impl ExportPart {
    /// Appends the encoded response.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.export);
        out.put_u8(self.has_more.into());
        out.put_u32(self.bytes.len() as u32);
        out.put_slice(&self.bytes);
    }

    /// Decodes the output of [`ExportPart::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (export, has_more, length) = (reader.u64()?, reader.flag("has more")?, reader.u32()?);
        Ok(Self { export, has_more, bytes: reader.take(length as usize)? })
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
