//! The bytes of the queues of a shard, for snapshots on disk, transfers and digests.
//!
//! They contain no payloads, and have one of four [forms](Form).

pub mod portable;

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Field, Reader, put_number};
use swarmmq_protocol::{envelope::Head, id::Offset, limits::SEQUENCE_MAX, time::WallTime};

use crate::{
    bug::Bugs,
    index::{Chunk, MessageIndex, Packed},
    message::Message,
    owner::Owner,
    payload::{NOWHERE, Position, crc32c},
    queue::{Queue, set::Queues},
    state::{State, live_segments},
    usage::Usages,
};

/// Stands for the offset of a message, and says that a packed chunk follows.
const CHUNK_FOLLOWS: u64 = u64::MAX;

/// How messages are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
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

/// Reads the chunk with this position, length and CRC32C.
type ReadStored<'a> = dyn FnMut(Position, u32, u32) -> Option<Bytes> + 'a;
/// Gives the chunk for a [`CHUNK_FOLLOWS`].
type ReadChunk<'a> = dyn FnMut(&mut Reader) -> Result<Packed, DecodeError> + 'a;

impl State {
    /// Decodes a state in [`Form::Whole`].
    pub fn read(r: &mut Reader, bugs: Bugs) -> Result<Self, DecodeError> {
        Self::read_with(r, Form::Whole, &mut |r| read_chunk(r, &mut |_, _, _| None), bugs)
    }

    /// Decodes a state in [`Form::Logged`], and reads the chunks that it names.
    ///
    /// `Err(Some(_))`: the chunk at this position is damaged or missing. `Err(None)`: malformed.
    pub fn read_logged(
        r: &mut Reader,
        read: &mut ReadLog<'_>,
        bugs: Bugs,
    ) -> Result<Self, Option<Position>> {
        let mut lost = None;
        let mut stored = |place, length, crc| {
            let chunk = read(place, length).ok().filter(|bytes| crc32c(bytes) == crc);
            lost = chunk.is_none().then(|| lost.unwrap_or(place));
            chunk
        };
        Self::read_with(r, Form::Logged, &mut |r| read_chunk(r, &mut stored), bugs)
            .map_err(|_| lost)
    }

    /// The state as a restart would find it.
    #[cfg(test)]
    pub(crate) fn reloaded(&self) -> Self {
        let mut out = BytesMut::new();
        self.put(&mut out, Form::Whole);
        Self::read(&mut Reader::new(out.freeze()), self.bugs).unwrap()
    }

    /// The packed chunks of all queues, to note where the log has them.
    pub fn packed_mut(&mut self) -> impl Iterator<Item = &mut Packed> {
        let queues = self.queues.active_mut();
        queues.flat_map(|queue| queue.messages.packed_mut().chain(queue.delayed.packed_mut()))
    }

    /// The packed chunks of all queues.
    pub fn packed(&self) -> impl Iterator<Item = &Packed> {
        self.queues.active().flat_map(Queue::chunks).filter_map(Chunk::packed)
    }

    fn read_with(
        r: &mut Reader,
        form: Form,
        chunks: &mut ReadChunk<'_>,
        bugs: Bugs,
    ) -> Result<Self, DecodeError> {
        let (time, down_since, doubt) = Field::read(r)?;
        let (next_offset, removed_revision, producers, dedup_keys) = Field::read(r)?;
        let mut queues: Queues =
            (0..r.length()?).map(|_| read_queue(r, form, chunks)).collect::<Result<_, _>>()?;
        queues.active_mut().for_each(Queue::reindex);
        Ok(Self {
            time,
            doubt,
            down_since,
            next_offset,
            removed_revision,
            producers,
            dedup_keys,
            usages: Usages::count(&queues),
            live: live_segments(&queues),
            queues,
            ..Self::new(bugs)
        })
    }

    /// Appends the state. Cost: O(state), but O(1) for a packed chunk that is only named.
    pub fn put(&self, out: &mut BytesMut, form: Form) {
        let bytes = |chunk: &Chunk| match chunk {
            Chunk::Open(messages) => messages.len() * 64,
            Chunk::Packed(packed) if matches!(form, Form::Whole | Form::Canonical) => {
                32 + packed.encoded().0.len()
            }
            Chunk::Packed(_) => 32,
        };
        let bytes: usize = self.queues.active().flat_map(Queue::chunks).map(bytes).sum();
        out.reserve(256 + bytes + bytes / 16);
        (self.time, self.down_since, self.doubt).put(out);
        (self.next_offset, self.removed_revision).put(out);
        self.producers.put(out);
        self.dedup_keys.put(out);
        put_number(out, self.queues.len() as u64);
        self.queues.values().for_each(|queue| put_queue(out, queue, form));
    }
}

fn put_queue(out: &mut BytesMut, queue: &Queue, form: Form) {
    queue.address.put(out);
    (queue.revision, queue.order, queue.shards, queue.moved).put(out);
    queue.copied_below.put(out);
    queue.settings.put(out);
    let (count_at, mut count) = (out.len(), 0_u32);
    out.extend_from_slice(&[0; 4]);
    let mut head = None;
    for chunk in queue.chunks() {
        if let Some(packed) = chunk.packed().filter(|_| form != Form::Canonical) {
            put_chunk(out, packed, form);
            count += 1;
            continue;
        }
        for (offset, message) in chunk.iter_from(0) {
            put_message(out, offset, &message, form, &mut head);
            count += 1;
        }
    }
    out[count_at..][..4].copy_from_slice(&count.to_be_bytes());
    queue.groups.put(out);
}

/// * `head`: that of the previous message which was written singly. It is not repeated.
fn put_message(
    out: &mut BytesMut,
    offset: u64,
    message: &Message,
    form: Form,
    head: &mut Option<Arc<Head>>,
) {
    out.put_u64(offset);
    let is_new = head.as_ref() != Some(&message.head);
    (message.sequence, is_new).put(out);
    if is_new {
        head.insert(message.head.clone()).put(out);
    }
    if form.has_places() {
        out.put_u32(message.place.segment);
        out.put_u32(message.place.offset);
    }
    out.put_u32(message.length);
    out.put_u32(message.crc);
    out.put_u64(message.published_at.0);
    message.owner.put(out);
    message.put_details(out, offset);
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
    let mut head = None;
    for _ in 0..r.u32()? {
        let offset = r.u64()?;
        if offset == CHUNK_FOLLOWS {
            let packed = chunks(r)?;
            let (_, first) = packed.iter_from(0).next().ok_or(DecodeError::Invalid("chunk"))?;
            queue.bytes += packed.payload_bytes();
            index_for(&mut queue, *packed.offsets().start(), &first)?.push_packed(packed);
        } else {
            let message = read_message(r, offset, form, &mut head)?;
            queue.bytes += u64::from(message.length);
            index_for(&mut queue, offset, &message)?.push(offset, message, None);
        }
    }
    queue.groups = Field::read(r)?;
    let is_whole = queue.groups.values().all(|group| {
        let mut open = group.leases.keys().chain(group.retries.keys().copied());
        open.all(|offset| queue.messages.contains(offset) && group.wants(offset))
            && group.settled.keys().all(|offset| queue.messages.contains(offset))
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

fn read_message(
    r: &mut Reader,
    offset: u64,
    form: Form,
    head: &mut Option<Arc<Head>>,
) -> Result<Message, DecodeError> {
    r.limit(SEQUENCE_MAX, "sequence")?;
    let (sequence, is_new) = Field::read(r)?;
    if is_new {
        *head = Some(Arc::new(Head::read(r)?));
    }
    let head = head.clone().ok_or(DecodeError::Invalid("head"))?;
    let has_place = form.has_places();
    let mut message = Message {
        place: if has_place { Position { segment: r.u32()?, offset: r.u32()? } } else { NOWHERE },
        length: r.u32()?,
        crc: r.u32()?,
        published_at: WallTime(r.u64()?),
        owner: Owner(r.array()?),
        ..Message::blank(Offset(offset), head, sequence)
    };
    message.read_details(r)?;
    Ok(message)
}
