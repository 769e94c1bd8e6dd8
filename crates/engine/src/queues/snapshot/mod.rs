//! Encoding of a shard's state, for snapshots on disk, snapshot transfers and digests.
//!
//! The bytes contain no payloads, and have one of four [forms](Form). They begin with the data
//! format, and can end with extensions.

pub mod portable;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Field, Reader, put_number};
use swarmmq_protocol::{extension, id::Offset, time::WallTime};

use super::{
    index::{Chunk, MessageIndex, Packed},
    message::Message,
    queue::Queue,
    set::Queues,
    state::{NOWHERE, State, live_segments, renumbered},
    usage::Usages,
};
use crate::{
    bug::Bugs,
    catalog::{owner::Owner, summary::Summary},
    log::{Position, crc32c},
    raft::membership::Membership,
};

/// Stands for the offset of a message, and says that a packed chunk follows.
const CHUNK_FOLLOWS: u64 = u64::MAX;

/// How messages are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// One by one, without positions: equal on all replicas.
    Canonical,
    /// For another replica. Packed chunks come [before](portable) the state, which only marks them.
    Portable,
    /// With the positions of their payloads in this node's log.
    Whole,
    /// The same, but a chunk that the log has is only named.
    Logged,
}

impl Form {
    fn has_places(self) -> bool {
        matches!(self, Self::Whole | Self::Logged)
    }
}

/// Reads bytes from the log: position and length.
pub type ReadLog<'a> = dyn FnMut(Position, u32) -> Result<Bytes, String> + 'a;

/// Why a snapshot in the log cannot be used.
#[derive(Debug)]
pub(crate) enum Unusable {
    Malformed,
    /// The chunk at this position is damaged or missing. The state had this membership.
    ChunkLost(Position, Membership),
}

/// Reads the chunk with this position, length and CRC32C.
type ReadStored<'a> = dyn FnMut(Position, u32, u32) -> Option<Bytes> + 'a;
/// Gives the chunk for a [`CHUNK_FOLLOWS`].
type ReadChunk<'a> = dyn FnMut(&mut Reader) -> Result<Packed, DecodeError> + 'a;

impl State {
    /// Encodes the state with payload positions, for [`State::read`].
    pub fn to_bytes(&self) -> Vec<u8> {
        self.put(Form::Whole)
    }

    /// Encodes the state for [`State::read_logged`] on this node.
    pub(crate) fn to_logged(&self) -> Vec<u8> {
        self.put(Form::Logged)
    }

    /// Hash of the state. Equal on all replicas that applied the same entries, and after a replay.
    /// Cost: O(state).
    pub fn digest(&self) -> [u8; 32] {
        swarmmq_protocol::mac::sha256(&[&self.put(Form::Canonical)])
    }

    /// Decodes a state from [`State::to_bytes`].
    pub fn read(bytes: &[u8], bugs: Bugs) -> Result<Self, DecodeError> {
        let bytes = Bytes::copy_from_slice(bytes);
        Self::read_with(bytes, Form::Whole, &mut |r| read_chunk(r, &mut |_, _, _| None), bugs)
    }

    /// Decodes a snapshot, and reads the chunks that it names.
    pub(crate) fn read_logged(
        bytes: &[u8],
        read: &mut ReadLog<'_>,
        bugs: Bugs,
    ) -> Result<Self, Unusable> {
        let mut lost = None;
        let mut stored = |place, length, crc| {
            let chunk = read(place, length).ok().filter(|bytes| crc32c(bytes) == crc);
            lost = chunk.is_none().then(|| lost.unwrap_or(place));
            chunk
        };
        let bytes = Bytes::copy_from_slice(bytes);
        Self::read_with(bytes.clone(), Form::Logged, &mut |r| read_chunk(r, &mut stored), bugs)
            .map_err(|_| match (Self::read_head(&mut Reader::new(bytes)), lost) {
                (Ok(head), Some(place)) => Unusable::ChunkLost(place, head.membership),
                _ => Unusable::Malformed,
            })
    }

    /// The packed chunks of all queues, to note where the log has them.
    pub(crate) fn packed_mut(&mut self) -> impl Iterator<Item = &mut Packed> {
        let queues = self.queues.active_mut();
        queues.flat_map(|queue| queue.messages.packed_mut().chain(queue.delayed.packed_mut()))
    }

    /// The packed chunks of all queues.
    pub(crate) fn packed(&self) -> impl Iterator<Item = &Packed> {
        self.queues.active().flat_map(Queue::chunks).filter_map(Chunk::packed)
    }

    fn read_head(r: &mut Reader) -> Result<Self, DecodeError> {
        let format = r.u8()?;
        let (time, down_since, doubt) = Field::read(r)?;
        let (applied, next_offset, removed_revision, membership) = Field::read(r)?;
        Ok(Self {
            format,
            time,
            down_since,
            doubt,
            applied,
            next_offset,
            removed_revision,
            membership,
            ..Self::default()
        })
    }

    fn read_with(
        bytes: Bytes,
        form: Form,
        chunks: &mut ReadChunk<'_>,
        bugs: Bugs,
    ) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let head = Self::read_head(&mut r)?;
        let (producers, catalog, dedup_keys) = Field::read(&mut r)?;
        let mut queues: Queues =
            (0..r.length()?).map(|_| read_queue(&mut r, form, chunks)).collect::<Result<_, _>>()?;
        extension::skip(r.peek())?;
        queues.active_mut().for_each(Queue::reindex);
        let live = live_segments(&queues);
        let renumbered = renumbered(&queues);
        let mut state = Self {
            producers,
            dedup_keys,
            usages: Usages::count(&queues),
            queues,
            catalog,
            live,
            renumbered,
            bugs,
            ..head
        };
        state.summary = Summary::of(&state.catalog);
        Ok(state)
    }

    fn put(&self, form: Form) -> Vec<u8> {
        let bytes = |chunk: &Chunk| match chunk {
            Chunk::Open(messages) => messages.len() * 56,
            Chunk::Packed(packed) if matches!(form, Form::Whole | Form::Canonical) => {
                32 + packed.encoded().0.len()
            }
            Chunk::Packed(_) => 32,
        };
        let bytes: usize = self.queues.active().flat_map(Queue::chunks).map(bytes).sum();
        let mut out = BytesMut::with_capacity(256 + bytes + bytes / 16);
        out.put_u8(self.format);
        (self.time, self.down_since, self.doubt).put(&mut out);
        (self.applied, self.next_offset, self.removed_revision).put(&mut out);
        self.membership.put(&mut out);
        self.producers.put(&mut out);
        self.catalog.put(&mut out);
        self.dedup_keys.put(&mut out);
        put_number(&mut out, self.queues.len() as u64);
        self.queues.values().for_each(|queue| put_queue(&mut out, queue, form));
        out.into()
    }
}

fn put_queue(out: &mut BytesMut, queue: &Queue, form: Form) {
    queue.address.put(out);
    (queue.revision, queue.order, queue.shards, queue.moved).put(out);
    queue.copied_below.put(out);
    queue.settings.put(out);
    let (count_at, mut count) = (out.len(), 0_u32);
    out.extend_from_slice(&[0; 4]);
    for chunk in queue.chunks() {
        if let Some(packed) = chunk.packed().filter(|_| form != Form::Canonical) {
            put_chunk(out, packed, form);
            count += 1;
            continue;
        }
        for (offset, message) in chunk.iter_from(0) {
            put_message(out, offset, &message, form);
            count += 1;
        }
    }
    out[count_at..][..4].copy_from_slice(&count.to_be_bytes());
    queue.groups.put(out);
}

fn put_message(out: &mut BytesMut, offset: u64, message: &Message, form: Form) {
    out.put_u64(offset);
    if form.has_places() {
        out.put_u32(message.place.segment);
        out.put_u32(message.place.offset);
    }
    out.put_u32(message.length);
    out.put_u32(message.crc);
    out.put_u64(message.published_at.0);
    message.owner.put(out);
    message.put_details(out, offset, true);
}

fn put_chunk(out: &mut BytesMut, packed: &Packed, form: Form) {
    out.put_u64(CHUNK_FOLLOWS);
    if form == Form::Portable {
        return;
    }
    let (bytes, has_places, deleted) = packed.encoded();
    let stored = packed.stored.filter(|_| form == Form::Logged);
    (has_places, deleted.to_vec(), stored).put(out);
    match stored {
        Some(_) => (bytes.len() as u32, packed.mirror).put(out),
        None => bytes.put(out),
    }
}

fn read_chunk(r: &mut Reader, stored: &mut ReadStored<'_>) -> Result<Packed, DecodeError> {
    let (has_places, deleted, named): (bool, Vec<u64>, Option<(Position, u32)>) = Field::read(r)?;
    let Some((place, crc)) = named else {
        // A copy, because the chunk would keep the whole snapshot in memory.
        return Packed::read(Bytes::copy_from_slice(&Bytes::read(r)?), has_places, &deleted);
    };
    let (length, mirror): (u32, Option<Position>) = Field::read(r)?;
    let mut places = [place].into_iter().chain(mirror);
    let found = places.find_map(|at| Some((at, stored(at, length, crc)?)));
    let (place, bytes) = found.ok_or(DecodeError::Invalid("position of a chunk"))?;
    let mut packed = Packed::read(bytes, has_places, &deleted)?;
    (packed.stored, packed.mirror) = (Some((place, crc)), places.next());
    Ok(packed)
}

/// Reads a queue without its indexes. Refuses a group that names a message which the queue lacks.
fn read_queue(
    r: &mut Reader,
    form: Form,
    chunks: &mut ReadChunk<'_>,
) -> Result<Queue, DecodeError> {
    let (address, (revision, order, shards, moved), copied_below, settings) = Field::read(r)?;
    let mut queue = Queue::new(address, (order, shards), settings, revision);
    (queue.moved, queue.copied_below) = (moved, copied_below);
    for _ in 0..r.u32()? {
        let offset = r.u64()?;
        if offset == CHUNK_FOLLOWS {
            let packed = chunks(r)?;
            let (_, first) = packed.iter_from(0).next().ok_or(DecodeError::Invalid("chunk"))?;
            queue.bytes += packed.payload_bytes();
            index_for(&mut queue, *packed.offsets().start(), &first)?.push_packed(packed);
        } else {
            let message = read_message(r, offset, form)?;
            queue.bytes += u64::from(message.length);
            index_for(&mut queue, offset, &message)?.push(offset, message, None);
        }
    }
    queue.groups = Field::read(r)?;
    let is_whole = queue.groups.values().all(|group| {
        let others = group.retries.keys().chain(&group.settled).copied();
        group.leases.keys().chain(others).all(|offset| queue.messages.contains(offset))
    });
    if is_whole { Ok(queue) } else { Err(DecodeError::Invalid("offset in a group")) }
}

/// The index that takes `message`, if `offset` is beyond its end.
fn index_for<'a>(
    queue: &'a mut Queue,
    offset: u64,
    message: &Message,
) -> Result<&'a mut MessageIndex, DecodeError> {
    let index = if message.due_at().is_some() { &mut queue.delayed } else { &mut queue.messages };
    if index.ends_before(offset) {
        Ok(index)
    } else {
        Err(DecodeError::Invalid("order of messages"))
    }
}

fn read_message(r: &mut Reader, offset: u64, form: Form) -> Result<Message, DecodeError> {
    let has_place = form.has_places();
    let mut message = Message {
        place: if has_place { Position { segment: r.u32()?, offset: r.u32()? } } else { NOWHERE },
        length: r.u32()?,
        crc: r.u32()?,
        published_at: WallTime(r.u64()?),
        owner: Owner(r.array()?),
        ..Message::blank(Offset(offset))
    };
    message.read_details(r)?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{id::DedupHash, limits::DEDUP_WINDOW};

    use super::*;
    use crate::{
        catalog::event::CatalogEvent,
        queues::{
            dedup_keys::Taken,
            event::{Event, tests::every_event},
        },
    };

    /// Each line has an event, and the beginning of the digest after it.
    #[test]
    fn events_and_the_states_after_them_are_the_recorded_ones() {
        let mut state = State::default();
        let lines = every_event().into_iter().map(|event| {
            state.apply(WallTime(5), NOWHERE, &event, &mut Vec::new());
            format!("{:x} {:x}\n", event.to_bytes(), state.digest().to_bytes().slice(..8))
        });
        swarmmq_codec::assert_recorded!("testdata/events.txt", String::from_iter(lines));
    }

    #[test]
    fn a_state_survives_encoding_and_another_version_is_not_read() {
        let mut state = State::default();
        // Twice, so that after each removal the removed things are created again.
        for event in every_event().iter().chain(&every_event()) {
            let is_removal =
                matches!(event, Event::QueueRemoved { .. } | Event::GroupRemoved { .. })
                    || matches!(event, Event::Catalog(CatalogEvent::AddressRemoved { .. }));
            if !is_removal {
                state.apply(WallTime(5), NOWHERE, event, &mut Vec::new());
            }
        }
        let (key, owner) = (DedupHash([7; 16]), Owner([8; 6]));
        let taken = Taken { at: WallTime(5), key, offset: Offset(3), owner };
        state.dedup_keys.take(&state.queues.values().next().unwrap().address, DEDUP_WINDOW, taken);
        assert!(!state.queues.is_empty() && !state.catalog.addresses.is_empty());
        let bytes = state.to_bytes();
        assert_eq!(State::read(&bytes, Bugs::NONE).unwrap().to_bytes(), bytes);
        let extended = |kind| State::read(&[&bytes[..], &[kind, 0, 0, 0, 0]].concat(), Bugs::NONE);
        assert_eq!(extended(127), Ok(state));
        assert_eq!(extended(200), Err(DecodeError::Unsupported("extension", 200)));
    }
}
