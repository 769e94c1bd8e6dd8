//! Frames for receiving without a subscription: a pull leases messages for a fixed time, and a
//! receipt names each lease. See decision 0030.

use std::{fmt, str::FromStr, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};

use super::{SettleAction, put_millis, read_address, read_group, read_millis, read_single};
use crate::{
    codec::{DecodeError, Field, Reader, cut_at, put_name, put_text},
    envelope::{self, Batch},
    extension,
    id::{Address, Attempt, ClusterId, GroupName, Offset, PullId, ShardId},
    limits::{PULL_MESSAGES_MAX, REASON_BYTES_MAX},
    mac::sha256,
    time::WallTime,
};

/// The bit of the field `messages_max` that stands for [`Pull::batches_keys`].
const KEY_BATCHES_BIT: u16 = 1 << 15;
/// Kind of the extension with [`PulledItem::first_leased_at`] of all items.
const FIRST_LEASES_EXTENSION: u8 = 1;

/// Leases the next ready messages of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pull {
    /// Names the pull. While leases with this id last, a repetition returns them and no others.
    pub id: PullId,
    /// Address to consume from.
    pub address: Address,
    /// Group to consume in. It must exist.
    pub group: GroupName,
    /// Most messages in the response, from 1 to [`PULL_MESSAGES_MAX`].
    pub messages_max: u16,
    /// How long to wait if no message is ready.
    pub wait: Duration,
    /// Length of the leases. `None`: that of the address.
    pub lease: Option<Duration>,
    /// With order `key`: the first message of a key brings those behind it along.
    pub batches_keys: bool,
}

impl Pull {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u128(self.id.0);
        put_name(out, self.address.as_str());
        put_name(out, self.group.as_str());
        let flag = if self.batches_keys { KEY_BATCHES_BIT } else { 0 };
        out.put_u16(self.messages_max.min(!KEY_BATCHES_BIT) | flag);
        put_millis(out, self.wait);
        // Zero means none, so a shorter lease must not be cut to it.
        let least = Duration::from_millis(1);
        put_millis(out, self.lease.map_or(Duration::ZERO, |lease| lease.max(least)));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (id, address, group) =
            (PullId(reader.u128()?), read_address(reader)?, read_group(reader)?);
        let count = reader.u16()?;
        Ok(Self {
            id,
            address,
            group,
            messages_max: count & !KEY_BATCHES_BIT,
            batches_keys: count & KEY_BATCHES_BIT != 0,
            wait: read_millis(reader)?,
            lease: Some(read_millis(reader)?).filter(|lease| !lease.is_zero()),
        })
    }
}

/// Names one pulled lease within its shard and group. No other lease ever has this name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseName {
    /// Catalog revision of the group. A group that is created again has another.
    pub revision: u64,
    /// Offset of the message.
    pub offset: Offset,
    /// CRC32C of the sealed message. After a forced recovery another one can have its offset.
    pub checksum: u32,
    /// Number of the delivery.
    pub attempt: Attempt,
    /// The pull that took it.
    pub pull: PullId,
}

impl LeaseName {
    /// Bytes of the encoded name.
    pub const BYTES: usize = 40;

    /// Appends the encoded name.
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.revision);
        out.put_u64(self.offset.0);
        out.put_u32(self.checksum);
        out.put_u32(self.attempt.0);
        out.put_u128(self.pull.0);
    }

    /// Decodes the output of [`LeaseName::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            revision: reader.u64()?,
            offset: Offset(reader.u64()?),
            checksum: reader.u32()?,
            attempt: Attempt(reader.u32()?),
            pull: PullId(reader.u128()?),
        })
    }
}

/// One message in the response to a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PulledItem {
    /// Shard of the message.
    pub shard: ShardId,
    /// Its lease.
    pub lease: LeaseName,
    /// Time that the lease had left when its leader responded.
    pub remaining: Duration,
    /// Earlier deliveries that failed.
    pub failures: u32,
    /// When the first of those began, or else this one. `None`: unknown. It travels in an
    /// extension.
    pub first_leased_at: Option<WallTime>,
    /// Reason why the message is a dead letter; empty if it is not one.
    pub reason: String,
    /// The message as its producer sealed it: a batch of one.
    pub sealed: Batch,
}

/// Response to [`Pull`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// The leased messages, those of each shard in their order. Empty: none was ready in time.
    pub items: Vec<PulledItem>,
}

impl Pulled {
    /// Adds what the extensions of its frame say.
    pub fn read_extensions(&mut self, extensions: &[u8]) {
        let [times] = extension::read(extensions, [FIRST_LEASES_EXTENSION]).unwrap_or_default();
        for (item, time) in self.items.iter_mut().zip(times.unwrap_or_default().as_chunks().0) {
            item.first_leased_at = Some(WallTime(u64::from_be_bytes(*time))).filter(|it| it.0 > 0);
        }
    }

    pub(super) fn put_first_leases(&self, out: &mut BytesMut) {
        if self.items.iter().any(|item| item.first_leased_at.is_some()) {
            let times = self.items.iter().map(|item| item.first_leased_at.map_or(0, |it| it.0));
            let value: Vec<u8> = times.flat_map(u64::to_be_bytes).collect();
            extension::put(out, FIRST_LEASES_EXTENSION, &value);
        }
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.items.len() as u16);
        for item in &self.items {
            out.put_u32(item.shard.0);
            item.lease.put(out);
            put_millis(out, item.remaining);
            out.put_u32(item.failures);
            put_name(out, &item.reason);
            item.sealed.put(out);
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.u16()?;
        if count > PULL_MESSAGES_MAX {
            return Err(DecodeError::TooLarge("items"));
        }
        let bytes_min = 13 + LeaseName::BYTES + envelope::BATCH_BYTES_MIN;
        let items = reader.list(count.into(), bytes_min, "items", |reader| {
            Ok(PulledItem {
                shard: ShardId(reader.u32()?),
                lease: LeaseName::read(reader)?,
                remaining: read_millis(reader)?,
                failures: reader.u32()?,
                first_leased_at: None,
                reason: reader.name("reason")?,
                sealed: read_single(reader)?,
            })
        })?;
        Ok(Self { items })
    }
}

/// Everything that is needed to settle a pulled message, from any process and at any node.
///
/// It grants nothing: nodes check the caller's rules at every use. As text it has at most 800
/// ASCII characters, and a checksum against copying errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseReceipt {
    /// Cluster that granted the lease.
    pub cluster: ClusterId,
    /// Address of the message.
    pub address: Address,
    /// Group that the lease belongs to.
    pub group: GroupName,
    /// Shard of the message.
    pub shard: ShardId,
    /// The lease.
    pub lease: LeaseName,
}

const TEXT_PREFIX: &str = "r1";
const TEXT_BYTES_MAX: usize = 800;
const CHECK_BYTES: usize = 4;

impl LeaseReceipt {
    fn put(&self, out: &mut BytesMut) {
        out.put_u128(self.cluster.0);
        put_name(out, self.address.as_str());
        put_name(out, self.group.as_str());
        out.put_u32(self.shard.0);
        self.lease.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: ClusterId(reader.u128()?),
            address: read_address(reader)?,
            group: read_group(reader)?,
            shard: ShardId(reader.u32()?),
            lease: LeaseName::read(reader)?,
        })
    }
}

impl fmt::Display for LeaseReceipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = BytesMut::new();
        self.put(&mut bytes);
        let check = sha256(&[&bytes]);
        f.write_str(TEXT_PREFIX)?;
        bytes.extend_from_slice(&check[..CHECK_BYTES]);
        f.write_str(&base16ct::lower::encode_string(&bytes))
    }
}

/// A text is not a receipt, or not all of one. Blame: the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a receipt, or it was changed or cut off")]
pub struct ReceiptError;

impl FromStr for LeaseReceipt {
    type Err = ReceiptError;

    fn from_str(text: &str) -> Result<Self, ReceiptError> {
        let hex = text.strip_prefix(TEXT_PREFIX).filter(|_| text.len() <= TEXT_BYTES_MAX);
        let bytes =
            base16ct::mixed::decode_vec(hex.ok_or(ReceiptError)?).map_err(|_| ReceiptError)?;
        let (body, check) = bytes.split_last_chunk::<CHECK_BYTES>().ok_or(ReceiptError)?;
        if !sha256(&[body]).starts_with(check) {
            return Err(ReceiptError);
        }
        let mut reader = Reader::new(Bytes::copy_from_slice(body));
        let receipt = Self::read(&mut reader);
        receipt.and_then(|receipt| reader.end().map(|()| receipt)).map_err(|_| ReceiptError)
    }
}

/// Settles a pulled message, or moves the end of its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettleReceipt {
    /// The lease.
    pub receipt: LeaseReceipt,
    /// What to do. [`SettleAction::Extend`] can shorten the lease too.
    pub action: SettleAction,
    /// Only for [`SettleAction::Ack`]: it also counts after the lease has ended, unless the message
    /// has another lease.
    pub is_late: bool,
    /// Consumer's reason, for nacks and dead letters. See also [`SettleReceipt::ANY_PULL`].
    pub reason: String,
}

impl SettleReceipt {
    /// As the reason of a late acknowledgement: it also counts while a later pull has the message.
    /// Nodes of data format 3 ignore it, like every reason of an acknowledgement.
    pub const ANY_PULL: &str = "any-pull";

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.receipt.put(out);
        self.action.put(out);
        out.put_u8(self.is_late.into());
        put_text(out, cut_at(&self.reason, REASON_BYTES_MAX));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (receipt, action) = (LeaseReceipt::read(reader)?, SettleAction::read(reader)?);
        let is_late = reader.flag("late")?;
        if is_late && action != SettleAction::Ack {
            return Err(DecodeError::Invalid("late"));
        }
        let reason = reader.text_within(REASON_BYTES_MAX, "reason")?;
        Ok(Self { receipt, action, is_late, reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_receipt_survives_as_text_and_no_damaged_one_does() {
        let segment = "a".repeat(63);
        let receipt = LeaseReceipt {
            cluster: ClusterId(7),
            address: Address::parse(&[&segment[..]; 4].join(".")).unwrap(),
            group: GroupName::parse(&"g".repeat(64)).unwrap(),
            shard: ShardId(3),
            lease: LeaseName {
                revision: 1,
                offset: Offset(2),
                checksum: 3,
                attempt: Attempt(4),
                pull: PullId(5),
            },
        };
        let text = receipt.to_string();
        assert_eq!(text.parse(), Ok(receipt));
        for at in 0..text.len() {
            let other = if &text[at..=at] == "0" { "1" } else { "0" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();
            for damaged in [&changed, &text[..at], &format!("{}é", &text[..at])] {
                assert_eq!(damaged.parse::<LeaseReceipt>(), Err(ReceiptError));
            }
        }
    }
}
