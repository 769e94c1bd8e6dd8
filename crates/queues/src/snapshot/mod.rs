//! The bytes of the queues of a shard, for snapshots on disk, transfers and digests.
//!
//! They contain no payloads, and have one of four [forms](Form).

pub mod portable;

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::format::FOURTH;
use swarmmq_codec::{DecodeError, Field, Reader, put_number};
use swarmmq_protocol::{envelope::Head, id::Offset, limits::SEQUENCE_MAX, time::WallTime};

use self::portable::Chunks;
use crate::{
    bug::Bugs,
    dedup_keys::Table,
    index::{Chunk, Listing, Lists, MessageIndex, Packed},
    jobs::{Indexes, Jobs},
    message::Message,
    owner::Owner,
    payload::{NOWHERE, Position, crc32c},
    queue::{Queue, set::Queues},
    state::State,
    usage::Usages,
};

/// Stands for the offset of a message, and says that a packed chunk follows.
const CHUNK_FOLLOWS: u64 = u64::MAX;

/// Follows the queues if the state of jobs does, from data format 4 on. No extension has this kind.
const JOBS_FOLLOW: u8 = 0;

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

/// Appends the bytes of a packed chunk.
type PutChunk<'a> = dyn FnMut(&mut BytesMut, &Bytes) + 'a;

/// Where the chunk for a [`CHUNK_FOLLOWS`] comes from.
enum ChunkSource<'a, 'b> {
    /// It follows, or is named.
    Log(&'a mut ReadStored<'b>),
    /// It has arrived before.
    Transfer(&'a mut Chunks),
}

impl State {
    /// Decodes a state in [`Form::Whole`].
    pub fn read(r: &mut Reader, format: u8, bugs: Bugs) -> Result<Self, DecodeError> {
        Self::read_with(r, format, Form::Whole, &mut ChunkSource::Log(&mut |_, _, _| None), bugs)
    }

    /// Decodes a state in [`Form::Logged`], and reads the chunks that it names.
    ///
    /// `Err(Some(_))`: the chunk at this position is damaged or missing. `Err(None)`: malformed.
    pub fn read_logged(
        r: &mut Reader,
        format: u8,
        read: &mut ReadLog<'_>,
        bugs: Bugs,
    ) -> Result<Self, Option<Position>> {
        let mut lost = None;
        let mut stored = |place, length, crc| {
            let chunk = read(place, length).ok().filter(|bytes| crc32c(bytes) == crc);
            lost = chunk.is_none().then(|| lost.unwrap_or(place));
            chunk
        };
        Self::read_with(r, format, Form::Logged, &mut ChunkSource::Log(&mut stored), bugs)
            .map_err(|_| lost)
    }

    /// The state as a restart would find it.
    #[cfg(test)]
    pub(crate) fn reloaded(&self) -> Self {
        let mut out = BytesMut::new();
        self.put(&mut out, Form::Whole);
        let format = if self.has_jobs { FOURTH } else { swarmmq_admin::format::FIRST };
        Self::read(&mut Reader::new(out.freeze()), format, self.bugs).unwrap()
    }

    /// All packed chunks, to note where the log has them.
    pub fn packed_mut(&mut self) -> impl Iterator<Item = &mut Packed> {
        let stubs =
            self.dedup_keys.tables.values_mut().flat_map(|it| [&mut it.held, &mut it.released]);
        let messages = self.queues.active_mut().flat_map(|it| [&mut it.messages, &mut it.delayed]);
        let of_jobs = self.jobs.indexes_mut().into_iter().flat_map(Indexes::values_mut);
        stubs.chain(messages).chain(of_jobs).flat_map(MessageIndex::packed_mut)
    }

    /// All packed chunks.
    pub fn packed(&self) -> impl Iterator<Item = &Packed> {
        self.indexes().flat_map(MessageIndex::chunks).filter_map(Chunk::packed)
    }

    /// All indexes that can have a chunk, in the order of their encoding.
    fn indexes(&self) -> impl Iterator<Item = &MessageIndex> {
        let stubs = self.dedup_keys.tables.values().flat_map(Table::indexes);
        let messages = self.queues.active().flat_map(|queue| [&queue.messages, &queue.delayed]);
        let of_jobs = self.jobs.indexes().into_iter().flat_map(Indexes::iter);
        stubs.chain(messages).chain(of_jobs.map(|(_, index)| index))
    }

    fn read_with(
        r: &mut Reader,
        format: u8,
        form: Form,
        chunks: &mut ChunkSource<'_, '_>,
        bugs: Bugs,
    ) -> Result<Self, DecodeError> {
        let (time, doubt, downtimes, jumped_after) = Field::read(r)?;
        let (next_offset, removed_revision, producers) = Field::read(r)?;
        let mut read_table = |r: &mut Reader| {
            let (address, window, start, end) = Field::read(r)?;
            let held = read_index(r, form, chunks, Listing::DistinctKeys)?;
            let released = read_index(r, form, chunks, Listing::DistinctKeys)?;
            Ok((address, Table { window, held, released, unchecked: start..end }))
        };
        let dedup_keys = (0..r.length()?).map(|_| read_table(r)).collect::<Result<_, _>>()?;
        let mut queues: Queues = (0..r.length()?)
            .map(|_| read_queue(r, format, form, chunks))
            .collect::<Result<_, _>>()?;
        let mut group_usages = Usages::default();
        queues.active_mut().for_each(|queue| queue.count_groups(&mut group_usages));
        let state = Self {
            jobs: read_jobs(r, form, chunks)?,
            has_jobs: format >= FOURTH,
            time,
            doubt,
            downtimes,
            jumped_after,
            next_offset,
            removed_revision,
            producers,
            dedup_keys,
            usages: Usages::count(&queues),
            group_usages,
            queues,
            ..Self::new(bugs)
        };
        Ok(Self { live: state.count_live(), ..state })
    }

    /// Appends the state. Cost: O(state), but O(1) for a packed chunk that is only named.
    pub fn put(&self, out: &mut BytesMut, form: Form) {
        self.put_with(out, form, &mut |out, chunk| out.extend_from_slice(chunk));
    }

    /// The bytes of `out`, and then the state in [`Form::Whole`]. The pieces share the packed
    /// chunks. Cost: O(chunks), and all that is not packed.
    pub fn pieces_after(&self, mut out: BytesMut) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        self.put_with(&mut out, Form::Whole, &mut |out, chunk| {
            pieces.extend([out.split().freeze(), chunk.clone()]);
        });
        pieces.push(out.freeze());
        pieces
    }

    fn put_with(&self, out: &mut BytesMut, form: Form, chunks: &mut PutChunk<'_>) {
        let bytes = |chunk: &Chunk| match chunk {
            Chunk::Open(messages) => messages.len() * 64,
            Chunk::Packed(packed) if form == Form::Canonical => packed.encoded().0.len(),
            Chunk::Packed(_) => 32,
        };
        let bytes: usize = self.indexes().flat_map(MessageIndex::chunks).map(bytes).sum();
        out.reserve(256 + bytes + bytes / 16);
        (self.time, self.doubt).put(out);
        self.downtimes.put(out);
        self.jumped_after.put(out);
        (self.next_offset, self.removed_revision).put(out);
        self.producers.put(out);
        put_number(out, self.dedup_keys.tables.len() as u64);
        for (address, table) in &self.dedup_keys.tables {
            address.put(out);
            (table.window, table.unchecked.start, table.unchecked.end).put(out);
            table.indexes().into_iter().for_each(|stubs| put_index(out, stubs, form, chunks));
        }
        put_number(out, self.queues.len() as u64);
        self.queues.values().for_each(|queue| put_queue(out, queue, form, chunks));
        if !self.jobs.is_empty() {
            put_jobs(out, &self.jobs, form, chunks);
        }
    }
}

fn put_jobs(out: &mut BytesMut, jobs: &Jobs, form: Form, chunks: &mut PutChunk<'_>) {
    out.put_u8(JOBS_FOLLOW);
    jobs.tables.put(out);
    for indexes in jobs.indexes() {
        put_number(out, indexes.iter().len() as u64);
        for (address, index) in indexes.iter() {
            address.put(out);
            put_index(out, index, form, chunks);
        }
    }
}

fn read_jobs(
    r: &mut Reader,
    form: Form,
    chunks: &mut ChunkSource<'_, '_>,
) -> Result<Jobs, DecodeError> {
    let mut jobs = Jobs::default();
    if r.peek().first() != Some(&JOBS_FOLLOW) {
        return Ok(jobs);
    }
    r.u8()?;
    jobs.tables = Field::read(r)?;
    for indexes in jobs.indexes_mut() {
        let mut read_one =
            |r: &mut Reader| Ok((Field::read(r)?, read_index(r, form, chunks, Listing::Keys)?));
        *indexes = (0..r.length()?).map(|_| read_one(r)).collect::<Result<_, DecodeError>>()?;
    }
    Ok(jobs)
}

fn put_queue(out: &mut BytesMut, queue: &Queue, form: Form, chunks: &mut PutChunk<'_>) {
    queue.address.put(out);
    (queue.revision, queue.order, queue.shards, queue.moved).put(out);
    (queue.copied_below, queue.once_leased.start, queue.once_leased.end).put(out);
    queue.settings.put(out);
    put_index(out, &queue.messages, form, chunks);
    put_index(out, &queue.delayed, form, chunks);
    queue.groups.put(out);
}

fn put_index(out: &mut BytesMut, index: &MessageIndex, form: Form, chunks: &mut PutChunk<'_>) {
    let whole = |chunk| Chunk::packed(chunk).filter(|_| form != Form::Canonical);
    let in_chunks: usize = index.chunks().filter_map(whole).map(|it| it.len() - 1).sum();
    put_number(out, (index.len() - in_chunks) as u64);
    let mut head = None;
    for chunk in index.chunks() {
        match whole(chunk) {
            Some(packed) => put_chunk(out, packed, form, chunks),
            None => {
                chunk.iter_from(0).for_each(|it| put_message(out, it.0, &it.1, form, &mut head))
            }
        }
    }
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

fn put_chunk(out: &mut BytesMut, packed: &Packed, form: Form, chunks: &mut PutChunk<'_>) {
    out.put_u64(CHUNK_FOLLOWS);
    if form == Form::Portable {
        return;
    }
    let (bytes, has_places, deleted) = packed.encoded();
    let stored = packed.stored.filter(|_| form == Form::Logged);
    (has_places, deleted.to_vec(), stored).put(out);
    put_number(out, bytes.len() as u64);
    match stored {
        Some(_) => packed.mirror.put(out),
        None => chunks(out, bytes),
    }
}

fn read_chunk(
    r: &mut Reader,
    stored: &mut ReadStored<'_>,
    lists: &mut Lists,
) -> Result<Packed, DecodeError> {
    let (has_places, deleted, named): (bool, Vec<u64>, Option<(Position, u32)>) = Field::read(r)?;
    let mut read = |bytes| Packed::read((bytes, has_places, &deleted), |at, it| lists.add(at, it));
    let Some((place, crc)) = named else {
        // A copy, because the chunk would keep the whole snapshot in memory.
        return read(Bytes::copy_from_slice(&Bytes::read(r)?));
    };
    let (length, mirror): (u32, Option<Position>) = Field::read(r)?;
    let mut places = [place].into_iter().chain(mirror);
    let found = places.find_map(|at| Some((at, stored(at, length, crc)?)));
    let (place, bytes) = found.ok_or(DecodeError::Invalid("position of a chunk"))?;
    let mut packed = read(bytes)?;
    (packed.stored, packed.mirror) = (Some((place, crc)), places.next());
    Ok(packed)
}

/// Refuses a queue with a group that names a message which it lacks.
fn read_queue(
    r: &mut Reader,
    format: u8,
    form: Form,
    chunks: &mut ChunkSource<'_, '_>,
) -> Result<Queue, DecodeError> {
    let (address, (revision, order, shards, moved), (copied_below, start, end), settings) =
        Field::read(r)?;
    let mut queue =
        Queue::new(address, (order, shards), settings, revision).in_format_4(format >= FOURTH);
    (queue.moved, queue.copied_below, queue.once_leased) = (moved, copied_below, start..end);
    for index in [&mut queue.messages, &mut queue.delayed] {
        *index = read_index(r, form, chunks, index.listing())?;
        queue.bytes += index.bytes_below(u64::MAX);
    }
    queue.groups = Field::read(r)?;
    if queue.messages.by_due_time().next().is_some() {
        return Err(DecodeError::Invalid("delayed message"));
    }
    if !queue.groups.values().all(|group| group.fits(queue.indexed())) {
        return Err(DecodeError::Invalid("offset in a group"));
    }
    queue.index_payloads();
    queue.reindex();
    Ok(queue)
}

fn read_index(
    r: &mut Reader,
    form: Form,
    chunks: &mut ChunkSource<'_, '_>,
    listing: Listing,
) -> Result<MessageIndex, DecodeError> {
    let (mut index, mut head, mut arrived) = (MessageIndex::default(), None, None);
    let mut lists = Lists::new(listing);
    for _ in 0..r.length()? {
        let offset = r.u64()?;
        let packed = match &mut *chunks {
            _ if offset != CHUNK_FOLLOWS => None,
            ChunkSource::Log(stored) => Some(Arc::new(read_chunk(r, *stored, &mut lists)?)),
            ChunkSource::Transfer(all) => Some(all.next(&mut arrived, index.packed_count())?),
        };
        if !index.ends_before(packed.as_ref().map_or(offset, |it| *it.offsets().start())) {
            return Err(DecodeError::Invalid("order of messages"));
        }
        match packed {
            Some(packed) => index.push_packed(packed),
            None => {
                let message = read_message(r, offset, form, &mut head)?;
                lists.add(offset, &message);
                index.push(offset, message, None);
            }
        }
    }
    match arrived.map(|arrived| index.take_lists(arrived, listing)) {
        None => index.set_lists(lists),
        Some(true) => {}
        Some(false) => return Err(DecodeError::Invalid("number of chunks")),
    }
    Ok(index)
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
