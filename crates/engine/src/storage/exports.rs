//! Serves backups: keeps the listings of shards, and reads the parts of the log that they name.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::export::{ExportPart, ExportStep, LogRanges};
use swarmmq_codec::Field;
use swarmmq_protocol::{error::Code, id::Term, time::Instant};
use swarmmq_queues::payload::Position;
use swarmmq_replica::{
    shard::{Response, set::ShardIndex},
    wire::packet::Class,
};

use super::{Reading, Storage};
use crate::{context::Context, messages::purpose::Requester};

/// An export ends when it was not used for this long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// Exports of one shard. A further one replaces the one that was unused for the longest time.
const PER_SHARD_MAX: usize = 4;
/// Reads of all exports that wait for the disk.
const READS_MAX: usize = 16;
/// Bytes of a listing in one response.
const PART_BYTES: usize = 1 << 20;

/// A shard as it was when a backup asked for it.
#[derive(Debug)]
pub(super) struct Export {
    shard: ShardIndex,
    listing: Vec<Bytes>,
    /// The log stays from this segment on: it holds what is listed, and all later entries.
    pub(super) oldest_segment: u32,
    used_at: Instant,
}

/// A read that a backup waits for.
#[derive(Clone, Debug)]
pub(crate) struct ExportRead {
    requester: Requester,
    shard: ShardIndex,
    export: u64,
    ranges: LogRanges,
}

impl ExportRead {
    /// Responds with the requested ranges of what the disk has returned. The backup checks them
    /// itself, but only the shard can repair them for the next one.
    pub(crate) fn respond(self, cx: &mut Context, result: Result<Bytes, String>) {
        let (offset, _) = self.ranges.span().expect("it was read");
        let (place, shard) =
            (Position { segment: self.ranges.segment, offset }, cx.shards.get_mut(self.shard));
        match &result {
            Ok(bytes) => shard.store.check_read(place, bytes),
            Err(_) => shard.store.suspect(place.segment),
        }
        let part = result.ok().and_then(|read| self.cut_from(&read)).ok_or(Code::Corrupt);
        respond(cx, self.requester, part);
    }

    fn cut_from(&self, read: &[u8]) -> Option<ExportPart> {
        let (first, _) = self.ranges.span()?;
        let mut bytes = BytesMut::with_capacity(read.len());
        for (offset, length) in &self.ranges.ranges {
            bytes
                .extend_from_slice(read.get((offset - first) as usize..)?.get(..*length as usize)?);
        }
        Some(ExportPart { export: self.export, has_more: false, bytes: bytes.freeze() })
    }
}

fn respond(cx: &mut Context, requester: Requester, part: Result<ExportPart, Code>) {
    let response = part.map_or_else(Response::Refused, |part| Response::Found(part.to_bytes()));
    // Settlements and deliveries go first.
    cx.respond(requester, Class::Publish, response);
}

/// Up to `length_max` bytes of `pieces` after the first `from`, and whether more follow. `None`:
/// they are shorter than `from`.
fn cut(pieces: &[Bytes], mut from: usize, length_max: usize) -> Option<(Bytes, bool)> {
    let left = pieces.iter().map(Bytes::len).sum::<usize>().checked_sub(from)?;
    let mut part = BytesMut::with_capacity(left.min(length_max));
    for piece in pieces {
        let rest = piece.get(from..).unwrap_or_default();
        part.extend_from_slice(&rest[..rest.len().min(length_max - part.len())]);
        from = from.saturating_sub(piece.len());
    }
    Some((part.freeze(), left > length_max))
}

impl Storage {
    /// Handles one step of a backup of a shard led here.
    pub(crate) fn export(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        step: ExportStep,
    ) {
        let now = cx.now.monotonic;
        let part = match step {
            _ if !cx.shards[shard].is_serving() => Err(Code::NotLeader),
            ExportStep::Begin { after } => {
                let export = self.begin_export(cx, shard, after);
                self.listing_part(now, export, 0)
            }
            ExportStep::Next { export, after } => match self.exports.remove(&export) {
                Some(ended) if ended.shard == shard => {
                    let export = self.begin_export(cx, shard, after);
                    self.listing_part(now, export, 0)
                }
                _ => Err(Code::State),
            },
            ExportStep::Listing { export, from } => self.listing_part(now, export, from),
            ExportStep::Read { export, ranges } => {
                let Err(code) =
                    self.read_export(now, ExportRead { requester, shard, export, ranges })
                else {
                    return;
                };
                Err(code)
            }
        };
        respond(cx, requester, part);
    }

    fn begin_export(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        after: Option<(u64, Term)>,
    ) -> u64 {
        let of_shard = || self.exports.iter().filter(|(_, export)| export.shard == shard);
        if of_shard().count() >= PER_SHARD_MAX
            && let Some((&idle, _)) = of_shard().min_by_key(|(_, export)| export.used_at)
        {
            self.exports.remove(&idle);
        }
        let (listing, oldest) = cx.shards[shard].listing(cx.config.log_id(), after);
        let oldest_segment = oldest.unwrap_or(self.writer.active_segment());
        let number = cx.numbers.next();
        self.exports
            .insert(number, Export { shard, listing, oldest_segment, used_at: cx.now.monotonic });
        self.mark_changed();
        number
    }

    fn use_export(&mut self, now: Instant, number: u64) -> Result<&Export, Code> {
        let export = self.exports.get_mut(&number).ok_or(Code::State)?;
        export.used_at = now;
        Ok(export)
    }

    fn listing_part(&mut self, now: Instant, export: u64, from: u64) -> Result<ExportPart, Code> {
        let listing = &self.use_export(now, export)?.listing;
        let part = usize::try_from(from).ok().and_then(|from| cut(listing, from, PART_BYTES));
        let (bytes, has_more) = part.ok_or(Code::Malformed)?;
        Ok(ExportPart { export, has_more, bytes })
    }

    fn read_export(&mut self, now: Instant, read: ExportRead) -> Result<(), Code> {
        let (offset, length) = read.ranges.span().ok_or(Code::Malformed)?;
        let place = Position { segment: read.ranges.segment, offset };
        let oldest_segment = self.use_export(now, read.export)?.oldest_segment;
        let exists = self.space.segments.contains_key(&place.segment);
        if !exists && self.scrubber.known_damage().any(|it| it == place.segment) {
            return Err(Code::Corrupt);
        }
        if !exists || place.segment < oldest_segment || self.writer.readable(place, length) < length
        {
            return Err(Code::State);
        }
        let waiting =
            self.readings.values().filter(|reading| matches!(reading, Reading::Export(_)));
        if waiting.count() >= READS_MAX {
            return Err(Code::Busy);
        }
        self.read(Reading::Export(read), place, length);
        Ok(())
    }

    /// Ends the exports that are not used any more.
    pub(super) fn expire_exports(&mut self, now: Instant) {
        self.exports.retain(|_, export| now.since(export.used_at) < IDLE_TIME_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_listing_can_begin_and_end_anywhere() {
        let (whole, pieces) = ("abcdefgh", ["abc", "", "d", "efgh"].map(Bytes::from));
        for (from, length) in (0..=8).flat_map(|from| (1..10).map(move |length| (from, length))) {
            let expected = (whole[from..8.min(from + length)].into(), from + length < 8);
            assert_eq!(cut(&pieces, from, length), Some(expected));
        }
        assert_eq!(cut(&pieces, 9, 1), None);
    }
}
