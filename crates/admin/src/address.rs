//! Settings of an address, and what operators see of addresses and groups.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name},
    id::{Address, GroupName, ShardId},
    limits::GROUPS_PER_ADDRESS_MAX,
    order::Order,
    time::WallTime,
};

use crate::{
    group::{Controls, Lifetime},
    history::value::Value,
    values,
};

/// Settings of an address. In a change, absent ones stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Time that messages stay at least, even if they are settled.
    pub min_age: Option<Duration>,
    /// Failed attempts after which a message is dead-lettered.
    pub attempts_max: Option<u32>,
    /// Lease duration of a delivery.
    pub lease: Option<Duration>,
    /// Largest backlog of one shard, in sealed bytes. Publishing beyond it is refused.
    pub backlog_bytes_max: Option<u64>,
    /// Time for which a deduplication key is remembered.
    pub dedup_window: Option<Duration>,
    /// Delay of messages that name none.
    pub delay: Option<Duration>,
    /// Time after which a message expires, from when it became ready. Zero: never.
    pub max_age: Option<Duration>,
    /// Whether expired messages become dead letters. Otherwise they are deleted.
    pub dead_letters_expired: Option<bool>,
    /// Pause after the first failed attempt. It doubles with every further one.
    pub backoff_first: Option<Duration>,
    /// Longest pause after a failed attempt.
    pub backoff_max: Option<Duration>,
    /// Time without messages and consumers after which the address is removed. Zero: never.
    pub expire_after: Option<Duration>,
    /// Limit for body and headers of one message, in bytes.
    pub message_bytes_max: Option<u64>,
}

/// Bytes that clients store with an address. They mean nothing to nodes, and are not encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Changes with the content, and never returns. 0: the address has had none.
    pub version: u64,
    /// At most [`METADATA_BYTES_MAX`].
    pub content: Bytes,
}

values! { Metadata { version, content } }

/// Limit of [`Metadata::content`].
pub const METADATA_BYTES_MAX: usize = 32 << 10;

/// [`Settings::attempts_max`] of an address whose messages never run out of attempts.
pub const UNLIMITED_ATTEMPTS: u32 = u32::MAX;

impl Settings {
    /// The settings that data format 2 has added, as numbers with their kinds.
    pub fn added(&self) -> Vec<(u8, u64)> {
        let millis =
            |time: Option<Duration>| time.map(|it| it.as_millis().try_into().unwrap_or(u64::MAX));
        let values = [
            millis(self.delay),
            millis(self.max_age),
            self.dead_letters_expired.map(u64::from),
            millis(self.backoff_first),
            millis(self.backoff_max),
            millis(self.expire_after),
            self.message_bytes_max,
        ];
        (1..).zip(values).filter_map(|(kind, value)| Some((kind, value?))).collect()
    }

    /// Reverses [`Settings::added`] for one setting. Returns whether it knows the kind.
    pub fn add(&mut self, (kind, value): (u8, u64)) -> bool {
        let time = Some(Duration::from_millis(value));
        match kind {
            1 => self.delay = time,
            2 => self.max_age = time,
            3 => self.dead_letters_expired = Some(value != 0),
            4 => self.backoff_first = time,
            5 => self.backoff_max = time,
            6 => self.expire_after = time,
            7 => self.message_bytes_max = Some(value),
            _ => return false,
        }
        true
    }

    /// Reads what [`Settings::put`] has written, and then the [added](Settings::added) settings.
    pub(crate) fn read_all(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut settings = Self::read(reader)?;
        let added: Vec<(u8, u64)> = Value::decode(reader)?;
        if let Some((kind, _)) = added.iter().find(|one| !settings.add(**one)) {
            return Err(DecodeError::Unsupported("setting of an address", *kind));
        }
        // Each request has one encoding.
        let is_canonical = !added.is_empty() && settings.added() == added;
        if is_canonical { Ok(settings) } else { Err(DecodeError::Invalid("settings")) }
    }

    /// Appends the settings of release 0.1.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        let present = [
            self.min_age.is_some(),
            self.attempts_max.is_some(),
            self.lease.is_some(),
            self.backlog_bytes_max.is_some(),
            self.dedup_window.is_some(),
        ];
        out.put_u8(
            present.iter().enumerate().fold(0, |mask, (bit, set)| mask | u8::from(*set) << bit),
        );
        if let Some(min_age) = self.min_age {
            out.put_u64(min_age.as_millis() as u64);
        }
        if let Some(attempts) = self.attempts_max {
            out.put_u32(attempts);
        }
        if let Some(lease) = self.lease {
            out.put_u32(lease.as_millis() as u32);
        }
        if let Some(bytes) = self.backlog_bytes_max {
            out.put_u64(bytes);
        }
        if let Some(window) = self.dedup_window {
            out.put_u64(window.as_millis() as u64);
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mask = reader.u8()?;
        if mask & !0x1f != 0 {
            return Err(DecodeError::Invalid("settings"));
        }
        Ok(Self {
            min_age: (mask & 1 != 0)
                .then(|| reader.u64().map(Duration::from_millis))
                .transpose()?,
            attempts_max: (mask & 2 != 0).then(|| reader.u32()).transpose()?,
            lease: (mask & 4 != 0)
                .then(|| reader.u32().map(|millis| Duration::from_millis(millis.into())))
                .transpose()?,
            backlog_bytes_max: (mask & 8 != 0).then(|| reader.u64()).transpose()?,
            dedup_window: (mask & 16 != 0)
                .then(|| reader.u64().map(Duration::from_millis))
                .transpose()?,
            ..Self::default()
        })
    }
}

/// One shard of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// Number of the shard.
    pub id: ShardId,
    /// Node that leads the shard; 0 if it has no leader.
    pub leader: u16,
    /// Messages of the address in this shard.
    pub messages: u64,
    /// Sealed bytes of these messages.
    pub bytes: u64,
}

/// One group of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    /// Name of the group.
    pub name: GroupName,
    /// Messages that the group has not settled.
    pub lag_messages: u64,
    /// Age of the oldest of them, in milliseconds.
    pub lag_ms: u64,
    /// Messages that are leased to its consumers.
    pub leased: u64,
    /// Messages that the group has given up.
    pub dead_lettered: u64,
    /// Consumers of the group on all nodes.
    pub consumers: u64,
    /// When the group expires by itself.
    pub lifetime: Lifetime,
    /// Its pause and its limits.
    pub controls: Controls,
    /// When the first of its unsettled messages was stored that a leader lacks because of disk
    /// damage. It waits until it is repaired or skipped, and so do those that must follow it.
    pub first_missing: Option<WallTime>,
}

/// Shards, groups and settings of one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressInfo {
    /// Name of the address.
    pub address: Address,
    /// Order of the address.
    pub order: Order,
    /// All settings with their current values.
    pub settings: Settings,
    /// Shards that store the address.
    pub shards: Vec<ShardInfo>,
    /// Groups that consume from the address.
    pub groups: Vec<GroupInfo>,
    /// Messages that are not due yet. They count for the shards, but for no group.
    pub delayed: u64,
}

/// What data format 2 has added to the responses about addresses and groups. It travels in an
/// extension, so that clients of release 0.1 can read them.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Additions {
    pub(crate) settings: Vec<(u8, u64)>,
    pub(crate) delayed: u64,
    /// For each group, in their order.
    pub(crate) controls: Vec<Controls>,
    /// Indices of groups, with their [`GroupInfo::first_missing`] in ms.
    pub(crate) missing: Vec<(u64, u64)>,
}

values! { Additions { settings, delayed, controls, missing } }

pub(crate) fn read_order(reader: &mut Reader) -> Result<Order, DecodeError> {
    Order::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("order"))
}

pub(crate) fn put_addresses(out: &mut BytesMut, addresses: &[(Address, Order)]) {
    out.put_u32(addresses.len() as u32);
    for (address, order) in addresses {
        put_name(out, address.as_str());
        out.put_u8(order.to_u8());
    }
}

pub(crate) fn put_address(out: &mut BytesMut, info: &AddressInfo) {
    put_name(out, info.address.as_str());
    out.put_u8(info.order.to_u8());
    info.settings.put(out);
    out.put_u16(info.shards.len() as u16);
    for shard in &info.shards {
        out.put_u32(shard.id.0);
        out.put_u16(shard.leader);
        out.put_u64(shard.messages);
        out.put_u64(shard.bytes);
    }
    put_groups(out, &info.groups);
}

pub(crate) fn read_address(reader: &mut Reader) -> Result<AddressInfo, DecodeError> {
    let address = reader.address()?;
    let order = read_order(reader)?;
    let settings = Settings::read(reader)?;
    let count = usize::from(reader.u16()?);
    let shards = reader.list(count, 22, "shards", |reader| {
        Ok(ShardInfo {
            id: ShardId(reader.u32()?),
            leader: reader.u16()?,
            messages: reader.u64()?,
            bytes: reader.u64()?,
        })
    })?;
    Ok(AddressInfo { address, order, settings, shards, groups: read_groups(reader)?, delayed: 0 })
}

pub(crate) fn put_groups(out: &mut BytesMut, groups: &[GroupInfo]) {
    out.put_u16(groups.len() as u16);
    for group in groups {
        put_name(out, group.name.as_str());
        out.put_u64(group.lag_messages);
        out.put_u64(group.lag_ms);
        out.put_u64(group.leased);
        out.put_u64(group.dead_lettered);
        out.put_u64(group.consumers);
        group.lifetime.put(out);
    }
}

pub(crate) fn read_groups(reader: &mut Reader) -> Result<Vec<GroupInfo>, DecodeError> {
    let count = usize::from(reader.u16()?);
    if count > GROUPS_PER_ADDRESS_MAX {
        return Err(DecodeError::TooLarge("groups"));
    }
    reader.list(count, 50, "groups", |reader| {
        Ok(GroupInfo {
            name: reader.group()?,
            lag_messages: reader.u64()?,
            lag_ms: reader.u64()?,
            leased: reader.u64()?,
            dead_lettered: reader.u64()?,
            consumers: reader.u64()?,
            lifetime: Lifetime::read(reader)?,
            controls: Controls::default(),
            first_missing: None,
        })
    })
}
