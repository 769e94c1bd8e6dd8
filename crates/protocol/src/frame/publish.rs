//! Frames of producers: sessions, sealed messages and skipped sequences. Also `Response`, the
//! general response to any request.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::{put_millis, read_address, read_millis, read_outcome};
use crate::{
    codec::{DecodeError, Reader, put_name, put_text},
    error::Outcome,
    extension,
    id::{Address, Offset, ProducerEpoch, ProducerId, Salt, Sequence, ShardId},
    limits::{BATCH_MESSAGES_MAX, PLAINTEXT_BYTES_DEFAULT},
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
        out.put_u8(self.create.into());
        out.put_u8(self.order.map_or(u8::MAX, Order::to_u8));
        out.put_u64(self.outdated);
        put_millis(out, self.deadline);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let address = read_address(reader)?;
        let create = reader.flag("create")?;
        let order = match reader.u8()? {
            u8::MAX => None,
            number => Some(Order::from_u8(number).ok_or(DecodeError::Invalid("order"))?),
        };
        Ok(Self { address, create, order, outdated: reader.u64()?, deadline: read_millis(reader)? })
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

/// Opens a producer session in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenSession {
    /// Shard to open the session in.
    pub shard: ShardId,
    /// Producer that the session belongs to.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
    /// Salt of the session.
    pub salt: Salt,
    /// Time when the client created the session.
    pub created_at: WallTime,
    /// Time that the client waits for the response.
    pub deadline: Duration,
}

impl OpenSession {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u128(self.producer.0);
        out.put_u64(self.epoch.0);
        out.put_slice(&self.salt.0);
        out.put_u64(self.created_at.0);
        put_millis(out, self.deadline);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            shard: ShardId(reader.u32()?),
            producer: ProducerId(reader.u128()?),
            epoch: ProducerEpoch(reader.u64()?),
            salt: Salt(reader.array()?),
            created_at: WallTime(reader.u64()?),
            deadline: read_millis(reader)?,
        })
    }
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

/// Sealed messages of one producer for one shard, with consecutive sequences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish {
    /// Shard that stores the messages.
    pub shard: ShardId,
    /// Time that the client waits for the response.
    pub deadline: Duration,
    /// Number of messages.
    pub count: u16,
    /// The sealed messages, one directly after the other.
    pub messages: Bytes,
}

impl Publish {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        put_millis(out, self.deadline);
        out.put_u16(self.count);
        out.put_slice(&self.messages);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let shard = ShardId(reader.u32()?);
        let deadline = read_millis(reader)?;
        let count = reader.u16()?;
        if count == 0 {
            return Err(DecodeError::Invalid("count"));
        }
        if usize::from(count) > BATCH_MESSAGES_MAX {
            return Err(DecodeError::TooLarge("count"));
        }
        Ok(Self { shard, deadline, count, messages: reader.rest() })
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
    /// Whether the log already contained the messages.
    pub duplicate: bool,
    /// Offset of the first message; the others follow without gaps. `None` for old duplicates.
    pub first_offset: Option<Offset>,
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
            out.put_u8(run.duplicate.into());
            out.put_u64(run.first_offset.map_or(u64::MAX, |offset| offset.0));
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u16()?);
        let runs = reader.list(count, 14, "runs", |reader| {
            Ok(PublishedRun {
                count: reader.u16()?,
                outcome: read_outcome(reader)?,
                code: reader.u16()?,
                duplicate: reader.flag("duplicate")?,
                first_offset: Some(reader.u64()?).filter(|offset| *offset != u64::MAX).map(Offset),
            })
        })?;
        Ok(Self { runs })
    }
}

/// Closes sequences that will never be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skip {
    /// Shard of the sequences.
    pub shard: ShardId,
    /// Producer that the sequences belong to.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
    /// First sequence to close.
    pub first: Sequence,
    /// Last sequence to close, inclusive.
    pub last: Sequence,
    /// Time that the client waits for the response.
    pub deadline: Duration,
}

impl Skip {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u128(self.producer.0);
        out.put_u64(self.epoch.0);
        out.put_u64(self.first.0);
        out.put_u64(self.last.0);
        put_millis(out, self.deadline);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let skip = Self {
            shard: ShardId(reader.u32()?),
            producer: ProducerId(reader.u128()?),
            epoch: ProducerEpoch(reader.u64()?),
            first: Sequence(reader.u64()?),
            last: Sequence(reader.u64()?),
            deadline: read_millis(reader)?,
        };
        if skip.first.0 == 0 || skip.first > skip.last {
            return Err(DecodeError::Invalid("sequences"));
        }
        Ok(skip)
    }
}

/// Closes a producer session in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseSession {
    /// Shard to close the session in.
    pub shard: ShardId,
    /// Producer that the session belongs to.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
}

impl CloseSession {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u128(self.producer.0);
        out.put_u64(self.epoch.0);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            shard: ShardId(reader.u32()?),
            producer: ProducerId(reader.u128()?),
            epoch: ProducerEpoch(reader.u64()?),
        })
    }
}
