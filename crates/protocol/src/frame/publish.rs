//! Frames of producers: lanes, sealed messages and skipped sequences. Also `Response`, the
//! general response to any request.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use subtle::ConstantTimeEq;

use super::{FrameKind, begin, finish, put_millis, read_address, read_millis, read_outcome};
use crate::{
    codec::{DecodeError, Field, Reader, put_name, put_text},
    envelope::{self, Batch, Head},
    error::Outcome,
    extension,
    id::{
        Address, LaneId, LaneName, MessageId, Offset, ProducerEpoch, ProducerId, Salt, Sequence,
        ShardId,
    },
    limits::{MAC_BYTES, PLAINTEXT_BYTES_DEFAULT, SEQUENCE_MAX},
    mac::MacKey,
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

/// Asks for the order and the shards of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolve {
    /// Address to look up.
    pub address: Address,
    /// Whether to create the address if it does not exist.
    pub create: bool,
    /// The client wants to publish there, and is refused unless it may.
    pub publishes: bool,
    /// Required order. `None`: the existing order, or `total` for a new address.
    pub order: Option<Order>,
    /// [`Resolved::version`] under which a shard has answered `moved`; 0: none. A node that knows
    /// no later version catches up before it responds.
    pub outdated: u64,
    /// Time that the client waits for the response.
    pub deadline: Duration,
}

impl Resolve {
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_name(out, self.address.as_str());
        out.put_u8(u8::from(self.create) | u8::from(self.publishes) << 1);
        out.put_u8(self.order.map_or(u8::MAX, Order::to_u8));
        out.put_u64(self.outdated);
        put_millis(out, self.deadline);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let address = read_address(reader)?;
        let (create, publishes) = match reader.u8()? {
            flags @ 0..4 => (flags & 1 != 0, flags & 2 != 0),
            _ => return Err(DecodeError::Invalid("create")),
        };
        let order = match reader.u8()? {
            u8::MAX => None,
            number => Some(Order::from_u8(number).ok_or(DecodeError::Invalid("order"))?),
        };
        let (outdated, deadline) = (reader.u64()?, read_millis(reader)?);
        Ok(Self { address, create, publishes, order, outdated, deadline })
    }
}

/// Response to [`Resolve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// Order of the address. It is fixed when the address is created.
    pub order: Order,
    /// Rises whenever order or shards differ for this name.
    pub version: u64,
    /// Shards of the address; at least one.
    pub shards: ShardSet,
    /// Limit for body and headers of one message, in bytes. It is in an extension: see
    /// [`Resolved::read_extensions`].
    pub message_bytes_max: u32,
}

/// Kind of the extension with [`Resolved::message_bytes_max`], unless that is the default.
const SIZE_EXTENSION: u8 = 1;

impl Resolved {
    /// Adds what the extensions of its frame say.
    pub fn read_extensions(&mut self, extensions: &[u8]) {
        let [size] = extension::read(extensions, [SIZE_EXTENSION]).unwrap_or_default();
        let size = size.and_then(|bytes| bytes.try_into().ok());
        self.message_bytes_max = size.map_or(self.message_bytes_max, u32::from_be_bytes);
    }

    pub(super) fn put_size(&self, out: &mut BytesMut) {
        if self.message_bytes_max as usize != PLAINTEXT_BYTES_DEFAULT {
            extension::put(out, SIZE_EXTENSION, &self.message_bytes_max.to_be_bytes());
        }
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.order.to_u8());
        out.put_u64(self.version);
        self.shards.put(out);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            order: Order::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("order"))?,
            version: reader.u64()?,
            shards: Some(ShardSet::read(reader)?)
                .filter(|shards| !shards.is_empty())
                .ok_or(DecodeError::Invalid("shards"))?,
            message_bytes_max: PLAINTEXT_BYTES_DEFAULT as u32,
        })
    }
}

/// Opens a lane in the shard that has its address. The shard then takes the messages of that lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenLane {
    /// Shard to open the lane in.
    pub shard: ShardId,
    /// The lane. It ends those of its producer and address in that shard with a lower number.
    pub lane: LaneName,
    /// Salt of the producer session.
    pub salt: Salt,
    /// Sequence of its next message. Above 1 if the shard has forgotten the lane.
    pub first: Sequence,
    /// [`Resolved::version`] by which the client has chosen the shard.
    pub version: u64,
    /// Time when the client first sent this request.
    pub created_at: WallTime,
}

impl OpenLane {
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_lane(out, self.shard, &self.lane);
        out.put_slice(&self.salt.0);
        out.put_u64(self.first.0);
        out.put_u64(self.version);
        out.put_u64(self.created_at.0);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ((shard, lane), salt) = (read_lane(reader)?, Salt(reader.array()?));
        let (first, version) = (read_sequence(reader)?, reader.u64()?);
        Ok(Self { shard, lane, salt, first, version, created_at: WallTime(reader.u64()?) })
    }
}

fn put_lane(out: &mut BytesMut, shard: ShardId, lane: &LaneName) {
    out.put_u32(shard.0);
    out.put_u128(lane.producer.0);
    out.put_u64(lane.epoch.0);
    out.put_u32(lane.id.0);
    put_name(out, lane.address.as_str());
}

fn read_lane(reader: &mut Reader) -> Result<(ShardId, LaneName), DecodeError> {
    let (shard, producer) = (ShardId(reader.u32()?), ProducerId(reader.u128()?));
    let (epoch, id) = (ProducerEpoch(reader.u64()?), LaneId(reader.u32()?));
    Ok((shard, LaneName { producer, epoch, id, address: read_address(reader)? }))
}

fn read_sequence(reader: &mut Reader) -> Result<Sequence, DecodeError> {
    let sequence = Some(reader.u64()?).filter(|it| (1..=SEQUENCE_MAX).contains(it));
    sequence.map(Sequence).ok_or(DecodeError::Invalid("sequences"))
}

fn read_id(reader: &mut Reader) -> Result<MessageId, DecodeError> {
    let (producer, epoch) = (ProducerId(reader.u128()?), ProducerEpoch(reader.u64()?));
    Ok(MessageId { producer, epoch, lane: LaneId(reader.u32()?), sequence: read_sequence(reader)? })
}

/// General response with the outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// Whether the request took effect.
    pub outcome: Outcome,
    /// Number of the error code; 0 for success.
    pub code: u16,
    /// Reason as text for people.
    pub message: String,
}

impl Response {
    /// Response for a request that succeeded.
    pub fn ok() -> Self {
        Self { outcome: Outcome::Ok, code: 0, message: String::new() }
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.outcome.to_u8());
        out.put_u16(self.code);
        put_text(out, &self.message);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            outcome: read_outcome(reader)?,
            code: reader.u16()?,
            message: reader.text("message")?,
        })
    }
}

/// A batch of sealed messages for the shard in which their lane is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish {
    /// Shard that stores the messages.
    pub shard: ShardId,
    /// Time that the client waits for the response.
    pub deadline: Duration,
    /// The [admission MAC](envelope::admission_mac) of the batch.
    pub mac: [u8; MAC_BYTES],
    /// The messages.
    pub batch: Batch,
}

impl Publish {
    /// The frame for `batch`, with its MAC under `admission`.
    pub fn signed(shard: ShardId, deadline: Duration, batch: Batch, admission: &MacKey) -> Self {
        let mac = envelope::admission_mac(admission, batch.head(), batch.bytes());
        Self { shard, deadline, mac, batch }
    }

    /// Appends the same frame for rows that this process has sealed, without a copy in between.
    pub fn encode_signed(
        (shard, deadline): (ShardId, Duration),
        (head, rows): (&Head, &[u8]),
        admission: &MacKey,
        request: u64,
        out: &mut BytesMut,
    ) {
        let start = begin(out, FrameKind::Publish, request);
        out.put_u32(shard.0);
        put_millis(out, deadline);
        out.put_slice(&envelope::admission_mac(admission, head, rows));
        Batch::put_parts(head, rows, out);
        finish(out, start);
    }

    /// Whether its MAC was made with `admission`. Compares in constant time.
    #[must_use]
    pub fn is_signed_with(&self, admission: &MacKey) -> bool {
        let expected = envelope::admission_mac(admission, self.batch.head(), self.batch.bytes());
        expected.ct_eq(&self.mac).into()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        put_millis(out, self.deadline);
        out.put_slice(&self.mac);
        self.batch.put(out);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (shard, deadline) = (ShardId(reader.u32()?), read_millis(reader)?);
        Ok(Self { shard, deadline, mac: reader.array()?, batch: Batch::read(reader)? })
    }
}

/// Outcome of `count` consecutive messages of a publish frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedRun {
    /// Number of messages.
    pub count: u16,
    /// Outcome that they share.
    pub outcome: Outcome,
    /// Number of the error code; 0 for success.
    pub code: u16,
    /// Whether the log already contained the messages. If they failed without an `original`: their
    /// sequences are used up, and need no skip.
    pub duplicate: bool,
    /// Offset of the first message; the others follow without gaps. `None` for old duplicates.
    pub first_offset: Option<Offset>,
    /// For duplicates by their deduplication keys: the id of the message that has the first key.
    /// The others follow without gaps. If they failed, they wait behind a refused message.
    pub original: Option<MessageId>,
}

/// Response to [`Publish`]: outcomes in the order of the messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Outcomes that together cover every message.
    pub runs: Vec<PublishedRun>,
}

impl Published {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.runs.len() as u16);
        for run in &self.runs {
            out.put_u16(run.count);
            out.put_u8(run.outcome.to_u8());
            out.put_u16(run.code);
            out.put_u8(if run.original.is_some() { 2 } else { run.duplicate.into() });
            out.put_u64(run.first_offset.map_or(u64::MAX, |offset| offset.0));
            if let Some(MessageId { producer, epoch, lane, sequence }) = run.original {
                out.put_u128(producer.0);
                out.put_u64(epoch.0);
                out.put_u32(lane.0);
                out.put_u64(sequence.0);
            }
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u16()?);
        let runs = reader.list(count, 14, "runs", |reader| {
            let (count, outcome, code) = (reader.u16()?, read_outcome(reader)?, reader.u16()?);
            let kind = Some(reader.u8()?).filter(|it| *it <= 2);
            let kind = kind.ok_or(DecodeError::Invalid("duplicate"))?;
            let first_offset = Some(reader.u64()?).filter(|offset| *offset != u64::MAX).map(Offset);
            let original = (kind == 2).then(|| read_id(reader)).transpose()?;
            Ok(PublishedRun { count, outcome, code, duplicate: kind > 0, first_offset, original })
        })?;
        Ok(Self { runs })
    }
}

/// Closes sequences that will never be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skip {
    /// Shard in which the lane is open.
    pub shard: ShardId,
    /// Lane that the sequences belong to.
    pub lane: LaneName,
    /// First sequence to close.
    pub first: Sequence,
    /// Last sequence to close, inclusive.
    pub last: Sequence,
}

impl Skip {
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_lane(out, self.shard, &self.lane);
        out.put_u64(self.first.0);
        out.put_u64(self.last.0);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (shard, lane) = read_lane(reader)?;
        let (first, last) = (read_sequence(reader)?, read_sequence(reader)?);
        if first > last {
            return Err(DecodeError::Invalid("sequences"));
        }
        Ok(Self { shard, lane, first, last })
    }
}

/// Closes a lane for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseLane {
    /// Shard in which the lane is open.
    pub shard: ShardId,
    /// The lane.
    pub lane: LaneName,
}

impl CloseLane {
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_lane(out, self.shard, &self.lane);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        read_lane(reader).map(|(shard, lane)| Self { shard, lane })
    }
}
