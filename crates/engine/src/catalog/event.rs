//! Events that change the catalog, and the definitions of addresses and groups in them.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    address, format,
    group::{ControlChange, Lifetime},
    placement::Move,
    settings::Setting,
};
use swarmmq_protocol::{
    envelope::HeaderView,
    frame::StartAt,
    id::{Address, GroupName, ProducerName, ShardId},
    limits::{
        ATTEMPTS_MAX, BACKOFF_FIRST, BACKOFF_MAX, DEDUP_WINDOW, LEASE, PLAINTEXT_BYTES_DEFAULT,
        SHARDS_MAX, ciphertext_bytes_max,
    },
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use super::{access::AccessEvent, expiry::Expiring, members::NodeEvent, trials::TrialEvent};
use crate::codec::{Malformed, Reader, put_text};

/// Settings of an address that operators can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Minimum age: messages stay at least this long, settled or not.
    pub min_age: Duration,
    /// Failed attempts after which a message is dead-lettered.
    pub attempts_max: u32,
    /// Length of a lease.
    pub lease: Duration,
    /// Largest backlog of one shard, in sealed bytes. Beyond it publishing is refused.
    pub backlog_bytes_max: u64,
    /// Time for which a deduplication key is remembered.
    pub dedup_window: Duration,
    /// Delay of messages that name none.
    pub delay: Duration,
    /// Time after which a message expires, from when it became ready. Zero: never.
    pub max_age: Duration,
    /// Whether expired messages become dead letters. Otherwise they are deleted.
    pub dead_letters_expired: bool,
    /// Pause after the first failed attempt. It doubles with every further one.
    pub backoff_first: Duration,
    /// Longest pause after a failed attempt.
    pub backoff_max: Duration,
    /// Time without messages and consumers after which the address is removed. Zero: never.
    pub expire_after: Duration,
    /// Limit for body and headers of one message, in bytes.
    pub message_bytes_max: u64,
}

/// Set in the encoded deduplication window if the settings of data format 2 follow it.
const HAS_ADDED: u64 = 1 << 63;

impl Default for Settings {
    fn default() -> Self {
        Self {
            min_age: Duration::ZERO,
            attempts_max: ATTEMPTS_MAX,
            lease: LEASE,
            backlog_bytes_max: 16 << 30,
            dedup_window: DEDUP_WINDOW,
            delay: Duration::ZERO,
            max_age: Duration::ZERO,
            dead_letters_expired: false,
            backoff_first: BACKOFF_FIRST,
            backoff_max: BACKOFF_MAX,
            expire_after: Duration::ZERO,
            message_bytes_max: PLAINTEXT_BYTES_DEFAULT as u64,
        }
    }
}

impl Settings {
    /// Settings of the dead-letter queue. It has no minimum and no maximum age: messages stay until
    /// they are settled.
    pub(crate) fn for_dead_letters(&self) -> Self {
        let Self { min_age, delay, max_age, dead_letters_expired, expire_after, .. } =
            Self::default();
        Self { min_age, delay, max_age, dead_letters_expired, expire_after, ..self.clone() }
    }

    /// Whether a message is within the limit of size, as far as its ciphertext shows that.
    pub(crate) fn takes(&self, header: &HeaderView<'_>) -> bool {
        header.ciphertext_bytes() <= ciphertext_bytes_max(self.message_bytes_max as usize)
    }

    /// All settings, as operators see them.
    pub(crate) fn to_wire(&self) -> address::Settings {
        address::Settings {
            min_age: Some(self.min_age),
            attempts_max: Some(self.attempts_max),
            lease: Some(self.lease),
            backlog_bytes_max: Some(self.backlog_bytes_max),
            dedup_window: Some(self.dedup_window),
            delay: Some(self.delay),
            max_age: Some(self.max_age),
            dead_letters_expired: Some(self.dead_letters_expired),
            backoff_first: Some(self.backoff_first),
            backoff_max: Some(self.backoff_max),
            expire_after: Some(self.expire_after),
            message_bytes_max: Some(self.message_bytes_max),
        }
    }

    /// What a new address needs to get these settings. It needs no later data format than they do.
    pub fn to_recreate(&self) -> address::Settings {
        let mut settings = address::Settings {
            min_age: Some(self.min_age),
            attempts_max: Some(self.attempts_max),
            lease: Some(self.lease),
            backlog_bytes_max: Some(self.backlog_bytes_max),
            dedup_window: Some(self.dedup_window),
            ..Default::default()
        };
        self.added().into_iter().for_each(|one| _ = settings.add(one));
        settings
    }

    /// These settings with `changes`.
    pub(crate) fn changed(&self, changes: &address::Settings) -> Self {
        Self {
            min_age: changes.min_age.unwrap_or(self.min_age),
            attempts_max: changes.attempts_max.unwrap_or(self.attempts_max),
            lease: changes.lease.unwrap_or(self.lease),
            backlog_bytes_max: changes.backlog_bytes_max.unwrap_or(self.backlog_bytes_max),
            dedup_window: changes.dedup_window.unwrap_or(self.dedup_window),
            delay: changes.delay.unwrap_or(self.delay),
            max_age: changes.max_age.unwrap_or(self.max_age),
            dead_letters_expired: changes.dead_letters_expired.unwrap_or(self.dead_letters_expired),
            backoff_first: changes.backoff_first.unwrap_or(self.backoff_first),
            backoff_max: changes.backoff_max.unwrap_or(self.backoff_max),
            expire_after: changes.expire_after.unwrap_or(self.expire_after),
            message_bytes_max: changes.message_bytes_max.unwrap_or(self.message_bytes_max),
        }
    }

    /// The settings of data format 2 that differ from their defaults.
    fn added(&self) -> Vec<(u8, u64)> {
        // A snapshot asks for each address, and most have none.
        let Self { min_age, attempts_max, lease, backlog_bytes_max, dedup_window, .. } = *self;
        if *self
            == (Self {
                min_age,
                attempts_max,
                lease,
                backlog_bytes_max,
                dedup_window,
                ..Self::default()
            })
        {
            return Vec::new();
        }
        let defaults = Self::default().to_wire().added();
        self.to_wire().added().into_iter().filter(|one| !defaults.contains(one)).collect()
    }

    /// The first data format that can store them.
    pub(crate) fn format(&self) -> u8 {
        if self.added().is_empty() { 1 } else { format::V2 }
    }

    /// Encodes the settings.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        self.put(&mut out);
        out
    }

    /// Decodes settings.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        let settings = Self::read(&mut reader)?;
        reader.end()?;
        Ok(settings)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.min_age.as_millis() as u64).to_be_bytes());
        out.extend_from_slice(&self.attempts_max.to_be_bytes());
        out.extend_from_slice(&(self.lease.as_millis() as u32).to_be_bytes());
        out.extend_from_slice(&self.backlog_bytes_max.to_be_bytes());
        let added = self.added();
        let flag = if added.is_empty() { 0 } else { HAS_ADDED };
        out.extend_from_slice(&(self.dedup_window.as_millis() as u64 | flag).to_be_bytes());
        out.extend((flag != 0).then_some(added.len() as u8));
        for (kind, value) in added {
            out.push(kind);
            out.extend_from_slice(&value.to_be_bytes());
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut stored = address::Settings {
            min_age: Some(Duration::from_millis(reader.u64()?)),
            attempts_max: Some(reader.u32()?),
            lease: Some(Duration::from_millis(u64::from(reader.u32()?))),
            backlog_bytes_max: Some(reader.u64()?),
            ..address::Settings::default()
        };
        let window = reader.u64()?;
        stored.dedup_window = Some(Duration::from_millis(window & !HAS_ADDED));
        let count = if window & HAS_ADDED == 0 { 0 } else { reader.u8()? };
        for _ in 0..count {
            if !stored.add((reader.u8()?, reader.u64()?)) {
                return Err(Malformed);
            }
        }
        Ok(Self::default().changed(&stored))
    }
}

/// Where a new group starts reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest stored message.
    Oldest,
    /// After the newest message.
    End,
    /// At the first message published at this time or later.
    Time(WallTime),
}

impl Start {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        let (kind, time) = match self {
            Self::Oldest => (0, 0),
            Self::End => (1, 0),
            Self::Time(time) => (2, time.0),
        };
        out.push(kind);
        out.extend_from_slice(&u64::to_be_bytes(time));
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let kind = reader.u8()?;
        let time = reader.u64()?;
        match kind {
            0 => Ok(Self::Oldest),
            1 => Ok(Self::End),
            2 => Ok(Self::Time(WallTime(time))),
            _ => Err(Malformed),
        }
    }
}

pub(crate) fn start_of(start: StartAt) -> Start {
    match start {
        StartAt::Oldest => Start::Oldest,
        StartAt::End => Start::End,
        StartAt::Time(time) => Start::Time(time),
    }
}

pub(crate) fn put_group(out: &mut Vec<u8>, address: &Address, group: &GroupName) {
    put_text(out, address.as_str());
    put_text(out, group.as_str());
}

pub(crate) fn read_address(reader: &mut Reader<'_>) -> Result<Address, Malformed> {
    Address::parse_any(reader.text()?).map_err(|_| Malformed)
}

pub(crate) fn read_group(reader: &mut Reader<'_>) -> Result<(Address, GroupName), Malformed> {
    Ok((read_address(reader)?, GroupName::parse(reader.text()?).map_err(|_| Malformed)?))
}

pub(crate) fn put_shards(out: &mut Vec<u8>, shards: &ShardSet) {
    let bitmap = shards.to_bitmap();
    out.push(bitmap.len() as u8);
    out.extend(bitmap);
}

pub(crate) fn read_shards(reader: &mut Reader<'_>) -> Result<ShardSet, Malformed> {
    let length = reader.u8()?;
    ShardSet::from_bitmap(reader.take(length.into())?).ok_or(Malformed)
}

/// Appends the number of shards, and the founders of those that were added.
pub(crate) fn put_founders(out: &mut Vec<u8>, count: u32, founders: &BTreeMap<ShardId, Vec<u64>>) {
    out.extend_from_slice(&count.to_be_bytes());
    out.extend_from_slice(&(founders.len() as u16).to_be_bytes());
    for (shard, voters) in founders {
        out.extend_from_slice(&shard.0.to_be_bytes());
        out.push(voters.len() as u8);
        voters.iter().for_each(|voter| out.extend_from_slice(&voter.to_be_bytes()));
    }
}

pub(crate) fn read_founders(
    reader: &mut Reader<'_>,
) -> Result<(u32, BTreeMap<ShardId, Vec<u64>>), Malformed> {
    let count = Some(reader.u32()?).filter(|count| *count <= SHARDS_MAX).ok_or(Malformed)?;
    let mut founders = BTreeMap::new();
    for _ in 0..reader.u16()? {
        let (shard, voters) = (ShardId(reader.u32()?), reader.u8()?);
        founders.insert(shard, (0..voters).map(|_| reader.u64()).collect::<Result<_, _>>()?);
    }
    Ok((count, founders))
}

/// An event of the cluster shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogEvent {
    /// An operator has confirmed the wall clocks.
    ClockAccepted {
        /// What they showed.
        wall: WallTime,
    },
    /// A backup is complete.
    BackupCompleted,
    /// Messages were restored into an address. It changes nothing here.
    AddressRestored,
    /// A change of the cluster's nodes.
    Node(NodeEvent),
    /// The planner or an operator has chosen the leader of a shard.
    Moved(Move),
    /// A named producer starts its next epoch.
    ProducerEpochIssued {
        /// Name of the producer.
        name: ProducerName,
    },
    /// The cluster has more data shards, or states how many it was created with.
    ShardsAdded {
        /// Number of data shards afterwards.
        count: u32,
        /// The replicas that each new shard begins with. The proposer chooses them, so the rule of
        /// placement is no part of the data format.
        founders: BTreeMap<ShardId, Vec<u64>>,
    },
    /// An address was created.
    AddressCreated {
        /// The new address.
        address: Address,
        /// Order of its messages. It never changes.
        order: Order,
        /// Shards that hold its messages, as the proposer chose them.
        shards: ShardSet,
        /// Initial settings.
        settings: Settings,
    },
    /// The settings of an address changed.
    AddressChanged {
        /// The changed address.
        address: Address,
        /// All settings, changed or not.
        settings: Settings,
    },
    /// An address of order `total` gets another shard. The two shards carry that out.
    AddressMoved {
        /// The address.
        address: Address,
        /// Its version before. With another one the event is refused.
        after: u64,
        /// The new shard.
        to: ShardId,
    },
    /// The shard that an address has left holds nothing of it any more.
    AddressMoveEnded {
        /// The address.
        address: Address,
        /// Version of the move.
        version: u64,
    },
    /// An address was removed.
    AddressRemoved {
        /// The removed address.
        address: Address,
    },
    /// A group was defined. The shards of the address create it next.
    GroupDefined {
        /// Address that the group consumes.
        address: Address,
        /// Name of the group.
        group: GroupName,
        /// Where it starts. `None`: at the oldest message for the first group, at the end for later
        /// ones.
        start: Option<Start>,
        /// When the group ends by itself.
        lifetime: Lifetime,
    },
    /// The metadata of an address is replaced, if it still has this version.
    MetadataSet {
        /// The address.
        address: Address,
        /// The new content, and the version that it replaces.
        metadata: address::Metadata,
    },
    /// A group was paused, resumed or limited. The shards of the address follow next.
    GroupControlled {
        /// Address that the group consumes.
        address: Address,
        /// Name of the group.
        group: GroupName,
        /// What changes.
        change: ControlChange,
    },
    /// A group was removed.
    GroupDropped {
        /// Address that the group consumed.
        address: Address,
        /// Name of the group.
        group: GroupName,
    },
    /// A group or an address that ends by itself came into use, or went out of use.
    Used {
        /// The group or the address.
        of: Expiring,
        /// Whether it is in use now.
        is_used: bool,
    },
    /// A group or an address was not used for its whole idle time. It ends if that still holds when
    /// this entry is applied.
    Expired(Expiring),
    /// A cluster setting changed. It is text, so that every release can apply it.
    Set {
        /// Name of the setting.
        name: String,
        /// Its new value.
        value: String,
    },
    /// A trial or an experiment began, took a step or ended.
    Trial(TrialEvent),
    /// Principals, their rules or join tokens changed.
    Access(AccessEvent),
}

impl CatalogEvent {
    /// The event that changes `setting`.
    pub fn set(setting: &Setting) -> Self {
        Self::Set { name: setting.name().to_owned(), value: setting.value() }
    }

    /// The first data format that has this event.
    pub(crate) fn format(&self) -> u8 {
        match self {
            Self::Set { name, value } => match Setting::parse(name, value) {
                // A build reads only its own format and the one before, so none can be left out.
                Ok(Setting::Format(next)) => next - 1,
                _ => 1,
            },
            Self::Moved(_)
            | Self::Trial(_)
            | Self::GroupControlled { .. }
            | Self::MetadataSet { .. }
            | Self::AddressMoved { .. }
            | Self::AddressMoveEnded { .. } => format::V2,
            Self::Node(NodeEvent::Joined { member, .. })
            | Self::Access(AccessEvent::JoinedWith { member, .. })
                if member.zone.is_some() =>
            {
                format::V2
            }
            Self::GroupDefined { group, .. } if group.has_dots() => format::V2,
            Self::AddressCreated { address, .. } if address.is_reserved() => format::V2,
            Self::Access(AccessEvent::RequestedBy { event, .. }) => event.format(),
            Self::AddressCreated { settings, .. } | Self::AddressChanged { settings, .. } => {
                settings.format()
            }
            Self::ClockAccepted { .. }
            | Self::BackupCompleted
            | Self::AddressRestored
            | Self::Node(_)
            | Self::ProducerEpochIssued { .. }
            | Self::ShardsAdded { .. }
            | Self::AddressRemoved { .. }
            | Self::GroupDefined { .. }
            | Self::GroupDropped { .. }
            | Self::Used { .. }
            | Self::Expired(_)
            | Self::Access(_) => 1,
        }
    }
}
