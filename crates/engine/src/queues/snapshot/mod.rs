//! Encoding of a shard's state, for snapshots on disk, snapshot transfers and digests.
//!
//! The bytes contain no payloads, and have one of four [forms](Form). They begin with the data
//! format, and can end with extensions.

pub mod portable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use swarmmq_protocol::{
    extension,
    id::{
        GroupName, NodeId, Offset, ProducerEpoch, ProducerId, ProducerName, PullId, Salt, Sequence,
    },
    order::Order,
    principal::PrincipalName,
    time::WallTime,
};

use super::{
    clock::Doubt,
    consumer_group::{Attempts, Group, Lease, Pause, Retry, Tenure},
    dedup::{Producer, Producers, Run},
    dedup_keys::DedupKeys,
    event::{put_holder, read_holder},
    index::{Chunk, MessageIndex, Packed},
    line::Rotation,
    message::Message,
    queue::Queue,
    set::Queues,
    state::{NOWHERE, State, live_segments, renumbered},
    usage::Usages,
};
use crate::{
    bug::Bugs,
    catalog::{
        Catalog, Definition, Entry,
        access::Access,
        controls::VersionedControls,
        event::{
            Settings, Start, put_founders, put_group, put_shards, read_address, read_founders,
            read_group, read_shards,
        },
        expiry::{Expiry, put_expiring, read_expiring},
        members::Members,
        owner::Owner,
        summary::Summary,
    },
    codec::{Malformed, Reader, put_text},
    log::{Position, crc32c},
    raft::membership::Membership,
};

/// Kind of the extension with zones and assignments, from data format 2 on.
const PLACEMENT_EXTENSION: u8 = extension::REQUIRED;
/// Kind of the extension with the moves of addresses, from data format 2 on.
const MOVES_EXTENSION: u8 = extension::REQUIRED + 1;
/// Kind of the extension with the latest trial and previous settings, from data format 2 on.
const TRIALS_EXTENSION: u8 = extension::REQUIRED + 2;
/// Kind of the extension with the pauses and limits in the catalog, from data format 2 on.
const CONTROLS_EXTENSION: u8 = extension::REQUIRED + 3;
/// Kind of the extension with the controls and turns of the groups here, from data format 2 on.
const ROTATIONS_EXTENSION: u8 = extension::REQUIRED + 4;
/// Kind of the extension with the metadata of addresses, from data format 2 on.
const METADATA_EXTENSION: u8 = extension::REQUIRED + 5;

/// Stands for the offset of a message, and says that a packed chunk follows. From data format 2 on.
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
type ReadChunk<'a> = dyn FnMut(&mut Reader<'_>) -> Result<Packed, Malformed> + 'a;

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
    pub fn read(bytes: &[u8], bugs: Bugs) -> Result<Self, Malformed> {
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
        Self::read_with(bytes, Form::Logged, &mut |r| read_chunk(r, &mut stored), bugs).map_err(
            |Malformed| match (Self::read_head(&mut Reader::new(bytes)), lost) {
                (Ok(head), Some(place)) => Unusable::ChunkLost(place, head.membership),
                _ => Unusable::Malformed,
            },
        )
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

    fn read_head(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            format: r.u8()?,
            time: WallTime(r.u64()?),
            applied: r.u64()?,
            next_offset: r.u64()?,
            removed_revision: r.u64()?,
            down_since: WallTime(r.u64()?),
            doubt: Doubt::read(r)?,
            membership: read_membership(r)?,
            ..Self::default()
        })
    }

    fn read_with(
        bytes: &[u8],
        form: Form,
        chunks: &mut ReadChunk<'_>,
        bugs: Bugs,
    ) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let head = Self::read_head(&mut r)?;
        let producers = read_producers(&mut r)?;
        let mut catalog = read_catalog(&mut r)?;
        let count = r.u32()?;
        let mut queues: Queues =
            (0..count).map(|_| read_queue(&mut r, form, chunks)).collect::<Result<_, _>>()?;
        let dedup_keys = DedupKeys::read(&mut r)?;
        let [placement, moves, trials, controls, rotation, metadata] = r.extensions([
            PLACEMENT_EXTENSION,
            MOVES_EXTENSION,
            TRIALS_EXTENSION,
            CONTROLS_EXTENSION,
            ROTATIONS_EXTENSION,
            METADATA_EXTENSION,
        ])?;
        metadata.map_or(Ok(()), |metadata| catalog.read_metadata(metadata))?;
        controls.map_or(Ok(()), |controls| catalog.read_controls(controls))?;
        read_rotations(&mut queues, rotation.unwrap_or_default())?;
        queues.active_mut().for_each(Queue::reindex);
        trials.map_or(Ok(()), |trials| catalog.read_trials(trials))?;
        if let Some(placement) = placement {
            catalog.members.read_placement(placement)?;
        }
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
        moves.map_or(Ok(()), |moves| state.read_moves(moves))?;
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
        let mut out = Vec::with_capacity(256 + bytes + bytes / 16);
        out.push(self.format);
        for number in [self.time.0, self.applied, self.next_offset, self.removed_revision] {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(&self.down_since.0.to_be_bytes());
        self.doubt.put(&mut out);
        put_membership(&mut out, &self.membership);
        put_producers(&mut out, &self.producers);
        put_catalog(&mut out, &self.catalog);
        out.extend_from_slice(&(self.queues.len() as u32).to_be_bytes());
        self.queues.values().for_each(|queue| put_queue(&mut out, queue, form));
        self.dedup_keys.put(&mut out);
        if let Some(placement) = self.catalog.members.placement_to_bytes() {
            extension::put(&mut out, PLACEMENT_EXTENSION, &placement);
        }
        if let Some(moves) = self.moves_to_bytes() {
            extension::put(&mut out, MOVES_EXTENSION, &moves);
        }
        if let Some(trials) = self.catalog.trials_to_bytes() {
            extension::put(&mut out, TRIALS_EXTENSION, &trials);
        }
        if let Some(controls) = self.catalog.controls_to_bytes() {
            extension::put(&mut out, CONTROLS_EXTENSION, &controls);
        }
        if let Some(rotation) = Some(rotations_to_bytes(&self.queues)).filter(|it| !it.is_empty()) {
            extension::put(&mut out, ROTATIONS_EXTENSION, &rotation);
        }
        if let Some(metadata) = self.catalog.metadata_to_bytes() {
            extension::put(&mut out, METADATA_EXTENSION, &metadata);
        }
        out
    }
}

fn rotations_to_bytes(queues: &Queues) -> Vec<u8> {
    let mut out = Vec::new();
    for queue in queues.values() {
        for (name, group) in &queue.groups {
            if group.controls.version > 0 || group.rotation != Rotation::default() {
                put_group(&mut out, &queue.address, name);
                group.controls.put(&mut out);
                group.rotation.put(&mut out);
            }
        }
    }
    out
}

fn read_rotations(queues: &mut Queues, bytes: &[u8]) -> Result<(), Malformed> {
    let r = &mut Reader::new(bytes);
    while !r.is_empty() {
        let (address, name) = read_group(r)?;
        let group = queues.get_mut(&address).and_then(|queue| queue.groups.get_mut(&name));
        let group = group.ok_or(Malformed)?;
        (group.controls, group.rotation) = (VersionedControls::read(r)?, Rotation::read(r)?);
    }
    Ok(())
}

pub(crate) fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    for replicas in [&membership.voters, &membership.learners] {
        out.push(replicas.len() as u8);
        replicas.iter().for_each(|replica| out.extend_from_slice(&replica.to_be_bytes()));
    }
}

pub(crate) fn read_membership(r: &mut Reader<'_>) -> Result<Membership, Malformed> {
    let mut replicas = || {
        let count = r.u8()?;
        (0..count).map(|_| r.u64()).collect::<Result<Vec<u64>, Malformed>>()
    };
    Ok(Membership { voters: replicas()?, learners: replicas()? })
}

fn put_producers(out: &mut Vec<u8>, producers: &Producers) {
    out.extend_from_slice(&(producers.known.len() as u32).to_be_bytes());
    for (id, known) in &producers.known {
        out.extend_from_slice(&id.0.to_be_bytes());
        out.extend_from_slice(&known.epoch.0.to_be_bytes());
        out.extend_from_slice(&known.salt.0);
        out.extend_from_slice(&known.last.0.to_be_bytes());
        out.extend_from_slice(&known.seen_at.0.to_be_bytes());
        out.push(u8::from(known.closed));
        out.push(known.recent.len() as u8);
        for run in &known.recent {
            for number in [run.first.0, run.offset.0, run.count] {
                out.extend_from_slice(&number.to_be_bytes());
            }
        }
        out.extend_from_slice(&(known.skipped.len() as u16).to_be_bytes());
        for (first, last) in &known.skipped {
            out.extend_from_slice(&first.0.to_be_bytes());
            out.extend_from_slice(&last.0.to_be_bytes());
        }
    }
}

fn read_producers(r: &mut Reader<'_>) -> Result<Producers, Malformed> {
    let count = r.u32()?;
    let mut known = BTreeMap::new();
    for _ in 0..count {
        let id = ProducerId(r.u128()?);
        let epoch = ProducerEpoch(r.u64()?);
        let salt = Salt(r.array()?);
        let last = Sequence(r.u64()?);
        let seen_at = WallTime(r.u64()?);
        let closed = r.u8()? != 0;
        let runs = r.u8()?;
        let recent: VecDeque<Run> = (0..runs)
            .map(|_| {
                Ok(Run { first: Sequence(r.u64()?), offset: Offset(r.u64()?), count: r.u64()? })
            })
            .collect::<Result<_, Malformed>>()?;
        let ranges = r.u16()?;
        let skipped = (0..ranges)
            .map(|_| Ok((Sequence(r.u64()?), Sequence(r.u64()?))))
            .collect::<Result<_, Malformed>>()?;
        known.insert(id, Producer { epoch, salt, last, seen_at, closed, recent, skipped });
    }
    Ok(Producers::of(known))
}

fn put_catalog(out: &mut Vec<u8>, catalog: &Catalog) {
    for number in [catalog.revision, catalog.removed_at] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    out.extend_from_slice(&(catalog.addresses.len() as u32).to_be_bytes());
    for (address, entry) in &catalog.addresses {
        put_text(out, address.as_str());
        out.extend_from_slice(&entry.revision.to_be_bytes());
        out.push(entry.order.to_u8());
        put_shards(out, &entry.shards);
        entry.settings.put(out);
        out.push(entry.groups.len() as u8);
        for (name, group) in &entry.groups {
            put_text(out, name.as_str());
            out.extend_from_slice(&group.revision.to_be_bytes());
            group.start.put(out);
        }
    }
    out.extend_from_slice(&(catalog.expiring.len() as u32).to_be_bytes());
    for (of, expiry) in &catalog.expiring {
        put_expiring(out, of);
        expiry.put(out);
    }
    out.extend_from_slice(&(catalog.producers.len() as u32).to_be_bytes());
    for ((owner, name), epoch) in &catalog.producers {
        put_text(out, owner.as_ref().map_or("", PrincipalName::as_str));
        put_text(out, name.as_str());
        out.extend_from_slice(&epoch.0.to_be_bytes());
    }
    put_founders(out, catalog.shard_count, &catalog.founders);
    catalog.members.put(out);
    out.extend_from_slice(&(catalog.settings_set.len() as u16).to_be_bytes());
    for (name, value) in &catalog.settings_set {
        put_text(out, name);
        put_text(out, value);
    }
    for time in [catalog.clock_accepted, catalog.backup_at] {
        out.extend_from_slice(&time.0.to_be_bytes());
    }
    put_text(out, &catalog.restored_from);
    catalog.access.put(out);
    catalog.members.put_lost(out);
}

fn read_catalog(r: &mut Reader<'_>) -> Result<Catalog, Malformed> {
    let (revision, removed_at) = (r.u64()?, r.u64()?);
    let count = r.u32()?;
    let mut addresses = BTreeMap::new();
    for _ in 0..count {
        let (address, revision) = (read_address(r)?, r.u64()?);
        let (order, shards) = (Order::from_u8(r.u8()?).ok_or(Malformed)?, read_shards(r)?);
        let settings = Settings::read(r)?;
        let count = r.u8()?;
        let mut groups = BTreeMap::new();
        for _ in 0..count {
            let group = read_group_name(r)?;
            groups.insert(group, Definition::new(r.u64()?, Start::read(r)?));
        }
        addresses.insert(address, Entry { revision, order, shards, settings, groups });
    }
    let count = r.u32()?;
    let expiring = (0..count)
        .map(|_| Ok((read_expiring(r)?, Expiry::read(r)?)))
        .collect::<Result<BTreeMap<_, _>, Malformed>>()?;
    let count = r.u32()?;
    let mut producers = BTreeMap::new();
    for _ in 0..count {
        let owner = Some(r.text()?).filter(|text| !text.is_empty()).map(PrincipalName::parse);
        let owner = owner.transpose().map_err(|_| Malformed)?;
        let name = ProducerName::parse(r.text()?).map_err(|_| Malformed)?;
        producers.insert((owner, name), ProducerEpoch(r.u64()?));
    }
    let (shard_count, founders) = read_founders(r)?;
    let members = Members::read(r)?;
    let mut catalog = Catalog {
        revision,
        removed_at,
        addresses,
        expiring,
        producers,
        shard_count,
        founders,
        members,
        ..Catalog::default()
    };
    for _ in 0..r.u16()? {
        catalog.set_text(r.text()?, r.text()?);
    }
    (catalog.clock_accepted, catalog.backup_at) = (WallTime(r.u64()?), WallTime(r.u64()?));
    catalog.restored_from = r.text()?.to_owned();
    catalog.access = Access::read(r)?;
    catalog.members.read_lost(r)?;
    Ok(catalog)
}

fn read_group_name(r: &mut Reader<'_>) -> Result<GroupName, Malformed> {
    GroupName::parse(r.text()?).map_err(|_| Malformed)
}

fn put_queue(out: &mut Vec<u8>, queue: &Queue, form: Form) {
    put_text(out, queue.address.as_str());
    out.extend_from_slice(&queue.revision.to_be_bytes());
    out.push(queue.order.to_u8());
    put_shards(out, &queue.shards);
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
    out.push(queue.groups.len() as u8);
    for (name, group) in &queue.groups {
        put_text(out, name.as_str());
        put_progress(out, group);
    }
}

fn put_message(out: &mut Vec<u8>, offset: u64, message: &Message, form: Form) {
    out.extend_from_slice(&offset.to_be_bytes());
    if form.has_places() {
        out.extend_from_slice(&message.place.segment.to_be_bytes());
        out.extend_from_slice(&message.place.offset.to_be_bytes());
    }
    out.extend_from_slice(&message.length.to_be_bytes());
    out.extend_from_slice(&message.crc.to_be_bytes());
    out.extend_from_slice(&message.published_at.0.to_be_bytes());
    out.extend_from_slice(&message.owner.0);
    message.put_details(out, offset, true);
}

fn put_chunk(out: &mut Vec<u8>, packed: &Packed, form: Form) {
    let (bytes, has_places, deleted) = packed.encoded();
    let stored = packed.stored.filter(|_| form == Form::Logged);
    let copies = stored.map_or(0, |_| packed.places().count() as u8);
    out.extend_from_slice(&CHUNK_FOLLOWS.to_be_bytes());
    if form == Form::Portable {
        return;
    }
    out.extend([u8::from(has_places), copies]);
    out.extend_from_slice(&(deleted.len() as u16).to_be_bytes());
    deleted.iter().for_each(|offset| out.extend_from_slice(&offset.to_be_bytes()));
    out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    match stored {
        Some((at, crc)) => {
            let mirror = packed.mirror.into_iter().flat_map(|at| [at.segment, at.offset]);
            let numbers = [at.segment, at.offset, crc].into_iter().chain(mirror);
            out.extend(numbers.flat_map(u32::to_be_bytes));
        }
        None => out.extend_from_slice(bytes),
    }
}

fn read_chunk(r: &mut Reader<'_>, stored: &mut ReadStored<'_>) -> Result<Packed, Malformed> {
    let (has_places, copies) = (r.u8()? != 0, r.u8()?);
    let deleted = (0..r.u16()?).map(|_| r.u64()).collect::<Result<Vec<u64>, Malformed>>()?;
    let length = r.u32()?;
    if copies == 0 {
        return Packed::read(
            Bytes::copy_from_slice(r.take(length as usize)?),
            has_places,
            &deleted,
        );
    }
    let (place, crc) = (Position { segment: r.u32()?, offset: r.u32()? }, r.u32()?);
    let mirror = match copies {
        1 => None,
        2 => Some(Position { segment: r.u32()?, offset: r.u32()? }),
        _ => return Err(Malformed),
    };
    let mut places = [place].into_iter().chain(mirror);
    let (place, bytes) =
        places.find_map(|at| Some((at, stored(at, length, crc)?))).ok_or(Malformed)?;
    let mut packed = Packed::read(bytes, has_places, &deleted)?;
    (packed.stored, packed.mirror) = (Some((place, crc)), places.next());
    Ok(packed)
}

fn put_progress(out: &mut Vec<u8>, group: &Group) {
    let Attempts { leased_to, highest, replayed_to, replayed_highest } = group.attempts;
    for number in [group.revision, group.floor, group.dead_lettered, leased_to, replayed_to] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    for number in [highest, replayed_highest, group.settled.len() as u32] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    group.settled.iter().for_each(|offset| out.extend_from_slice(&offset.to_be_bytes()));
    out.extend_from_slice(&(group.leases.len() as u32).to_be_bytes());
    for (offset, lease) in group.leases.iter() {
        out.extend_from_slice(&offset.to_be_bytes());
        put_lease(out, lease);
    }
    out.extend_from_slice(&(group.retries.len() as u32).to_be_bytes());
    for (offset, retry) in &group.retries {
        let (until, set_at) = retry.pause.map_or((0, 0), |pause| (pause.until.0, pause.set_at.0));
        for number in [*offset, retry.position, until, set_at] {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(&retry.attempt.to_be_bytes());
        out.extend_from_slice(&retry.failures.to_be_bytes());
        let times = [retry.first_leased_at, retry.renewed_at];
        let flags = [retry.is_suspect, retry.is_withheld, times[0].is_some(), times[1].is_some()];
        out.push(flags.iter().rev().fold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        out.extend(times.iter().flatten().flat_map(|time| time.0.to_be_bytes()));
    }
}

fn put_lease(out: &mut Vec<u8>, lease: &Lease) {
    out.extend_from_slice(&lease.since.0.to_be_bytes());
    match lease.tenure {
        Tenure::Pushed { holder, is_begun, duration } => {
            out.push(is_begun.into());
            put_holder(out, holder);
            out.extend_from_slice(&(duration.as_millis() as u32).to_be_bytes());
        }
        Tenure::Pulled { pull, gateway, until, is_repeated } => {
            out.push(2 + u8::from(is_repeated));
            out.extend_from_slice(&pull.0.to_be_bytes());
            out.extend_from_slice(&gateway.0.to_be_bytes());
            out.extend_from_slice(&until.0.to_be_bytes());
        }
    }
}

fn read_lease(r: &mut Reader<'_>) -> Result<Lease, Malformed> {
    let since = WallTime(r.u64()?);
    let tenure = match r.u8()? {
        kind @ (0 | 1) => Tenure::Pushed {
            holder: read_holder(r)?,
            is_begun: kind == 1,
            duration: std::time::Duration::from_millis(r.u32()?.into()),
        },
        kind @ (2 | 3) => Tenure::Pulled {
            is_repeated: kind == 3,
            pull: PullId(r.u128()?),
            gateway: NodeId(r.u16()?),
            until: WallTime(r.u64()?),
        },
        _ => return Err(Malformed),
    };
    Ok(Lease { since, tenure })
}

/// Reads a group without its indexes. Refuses one that names a message which `queue` lacks.
fn read_progress(r: &mut Reader<'_>, queue: &Queue) -> Result<Group, Malformed> {
    let (revision, floor, dead_lettered) = (r.u64()?, r.u64()?, r.u64()?);
    let (leased_to, replayed_to) = (r.u64()?, r.u64()?);
    let attempts =
        Attempts { leased_to, replayed_to, highest: r.u32()?, replayed_highest: r.u32()? };
    let settled = (0..r.u32()?).map(|_| r.u64()).collect::<Result<BTreeSet<u64>, Malformed>>()?;
    let mut group = Group { revision, floor, settled, attempts, dead_lettered, ..Group::default() };
    for _ in 0..r.u32()? {
        group.leases.insert(r.u64()?, read_lease(r)?);
    }
    for _ in 0..r.u32()? {
        let (offset, position) = (r.u64()?, r.u64()?);
        let (until, set_at) = (WallTime(r.u64()?), WallTime(r.u64()?));
        let pause = (until != WallTime(0)).then_some(Pause { until, set_at });
        let (attempt, failures, flags) = (r.u32()?, r.u32()?, r.u8()?);
        let (is_suspect, is_withheld) = (flags & 1 != 0, flags & 2 != 0);
        let first_leased_at = (flags & 4 != 0).then(|| r.u64().map(WallTime)).transpose()?;
        let renewed_at = (flags & 8 != 0).then(|| r.u64().map(WallTime)).transpose()?;
        let retry = Retry {
            attempt,
            failures,
            pause,
            is_suspect,
            is_withheld,
            first_leased_at,
            renewed_at,
            position,
        };
        group.retries.insert(offset, retry);
    }
    let is_known = |offset: &u64| queue.messages.contains(*offset);
    let is_whole = group.leases.keys().all(|it| is_known(&it))
        && group.retries.keys().chain(&group.settled).all(is_known);
    if is_whole { Ok(group) } else { Err(Malformed) }
}

fn read_queue(
    r: &mut Reader<'_>,
    form: Form,
    chunks: &mut ReadChunk<'_>,
) -> Result<Queue, Malformed> {
    let (address, revision) = (read_address(r)?, r.u64()?);
    let (order, shards) = (Order::from_u8(r.u8()?).ok_or(Malformed)?, read_shards(r)?);
    let settings = Settings::read(r)?;
    let mut queue = Queue::new(address, (order, shards), settings, revision);
    for _ in 0..r.u32()? {
        let offset = r.u64()?;
        if offset == CHUNK_FOLLOWS {
            let packed = chunks(r)?;
            let (_, first) = packed.iter_from(0).next().ok_or(Malformed)?;
            queue.bytes += packed.payload_bytes();
            index_for(&mut queue, *packed.offsets().start(), &first)?.push_packed(packed);
        } else {
            let message = read_message(r, offset, form)?;
            queue.bytes += u64::from(message.length);
            index_for(&mut queue, offset, &message)?.push(offset, message, None);
        }
    }
    let count = r.u8()?;
    for _ in 0..count {
        let name = read_group_name(r)?;
        let group = read_progress(r, &queue)?;
        queue.groups.insert(name, Box::new(group));
    }
    Ok(queue)
}

/// The index that takes `message`, if `offset` is beyond its end.
fn index_for<'a>(
    queue: &'a mut Queue,
    offset: u64,
    message: &Message,
) -> Result<&'a mut MessageIndex, Malformed> {
    let index = if message.due_at().is_some() { &mut queue.delayed } else { &mut queue.messages };
    if index.ends_before(offset) { Ok(index) } else { Err(Malformed) }
}

fn read_message(r: &mut Reader<'_>, offset: u64, form: Form) -> Result<Message, Malformed> {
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

    #[test]
    fn a_state_survives_encoding_and_another_version_is_not_read() {
        let mut state = State::default();
        // Twice, so that after each removal the removed things are created again.
        for event in every_event().iter().chain(&every_event()) {
            let is_removal =
                matches!(event, Event::QueueRemoved { .. } | Event::GroupRemoved { .. })
                    || matches!(event, Event::Catalog(CatalogEvent::AddressRemoved { .. }));
            if !is_removal {
                state.apply(WallTime(5), NOWHERE, event);
            }
        }
        let (key, owner) = (DedupHash([7; 16]), Owner([8; 6]));
        let taken = Taken { at: WallTime(5), key, offset: Offset(3), owner };
        state.dedup_keys.take(&state.queues.values().next().unwrap().address, DEDUP_WINDOW, taken);
        assert!(!state.queues.is_empty() && !state.catalog.addresses.is_empty());
        let bytes = state.to_bytes();
        assert_eq!(State::read(&bytes, Bugs::NONE).unwrap().to_bytes(), bytes);
        let extended = |kind| State::read(&[&bytes[..], &[kind, 0, 0, 0, 0]].concat(), Bugs::NONE);
        assert_eq!((extended(127), extended(200)), (Ok(state), Err(Malformed)));
    }
}
