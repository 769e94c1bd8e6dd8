//! Responses to the requests of operators, with their byte layout.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name},
    extension,
    id::{Address, ProducerEpoch, ProducerId},
    limits::ADDRESSES_MAX_V1,
    mac::BackupKey,
    order::Order,
    time::WallTime,
};

use crate::{
    access::{PrincipalInfo, put_principals, read_principals},
    address::{
        Additions, AddressInfo, GroupInfo, Metadata, put_address, put_addresses, put_groups,
        read_address, read_groups, read_order,
    },
    dead_letter::DeadLetterPage,
    export::{ExportPart, ExportRequest},
    group::{Backlog, Controls, GroupConsumers},
    history::{Page, value::Value},
    message::MessageSearch,
    overrides::OverrideList,
    overview::Overview,
    placement::PlacementReport,
    recovery::{NodeIdentity, ShardRecovery},
    route::{NodeRoutes, RouteExplanation},
    status::{StatusReport, put_status, read_status},
    trial::SettingsReport,
};

/// Response to an [`AdminRequest`]. Errors come as a general `Response` instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminResponse {
    /// Response to `AddressList`.
    Addresses(Vec<(Address, Order)>),
    /// Response to `AddressInfo`.
    Address(AddressInfo),
    /// Response to `GroupList`.
    Groups(Vec<GroupInfo>),
    /// Response to `AddressRemove`, `AddressPurge`, `GroupSeek` and `GroupRemove`, and to `Redrive`
    /// and `Purge` of dead letters.
    Count {
        /// Number of messages removed. After a seek or a dry run: number of messages affected.
        messages: u64,
        /// Only for the dry run of a seek, from data format 2 on: unsettled messages that the
        /// group would skip.
        skipped: Option<u64>,
    },
    /// Response to `Status`.
    Status(StatusReport),
    /// Response to `ProducerTakeOver`.
    Producer {
        /// Id of the producer. It is the same in every epoch.
        producer: ProducerId,
        /// New epoch of the producer.
        epoch: ProducerEpoch,
    },
    /// Response to `Routes`, with one entry per node.
    Routes(Vec<NodeRoutes>),
    /// Response to `RouteExplain`. `None`: the origin node did not respond.
    RouteExplanation(Option<Box<RouteExplanation>>),
    /// Response to `BackupKey`.
    BackupKey(BackupKey),
    /// Response to `SettingList`: names and values as text.
    Settings(Vec<(String, String)>),
    /// Response to `Add` and `Rotate` of a principal: generation of its current token.
    Generation(u64),
    /// Response to `List` of principals.
    Principals(Vec<PrincipalInfo>),
    /// Response to `RecoveryPlan`: every shard that has lost its majority for good, the cluster
    /// shard first.
    RecoveryPlan(Vec<ShardRecovery>),
    /// Response to `List` of dead letters.
    DeadLetters(DeadLetterPage),
    /// Response to `Consumers` of a group.
    Consumers(GroupConsumers),
    /// Response to `Backlog`. `None`: the backlog is empty.
    Backlog(Option<Backlog>),
    /// Response to `Export`.
    Export(ExportPart),
    /// Response to [`AdminRequest::History`].
    History(Page),
    /// Response to [`AdminRequest::Override`].
    Overrides(OverrideList),
    /// Response to [`AdminRequest::Overview`].
    Overview(Box<Overview>),
    /// Response to [`AdminRequest::Identify`].
    Identity(NodeIdentity),
    /// Response to [`AdminRequest::Placement`].
    Placement(Box<PlacementReport>),
    /// Response to [`AdminRequest::SettingsReport`].
    SettingsReport(Box<SettingsReport>),
    /// Response to [`AdminRequest::MessageFind`].
    Message(Box<MessageSearch>),
    /// Response to [`AdminRequest::MetadataGet`].
    Metadata(Metadata),
}

/// Kind of the extension with the [`Additions`] to an address or its groups, or with the messages
/// that a seek would skip.
const ADDITIONS_EXTENSION: u8 = 1;

impl AdminResponse {
    /// Adds what the extensions of its frame say.
    ///
    /// # Errors
    ///
    /// An extension that this version knows is malformed.
    pub fn read_extensions(&mut self, extensions: &[u8]) -> Result<(), DecodeError> {
        let [Some(bytes)] = extension::read(extensions, [ADDITIONS_EXTENSION])? else {
            return Ok(());
        };
        // Later releases may append more.
        let mut reader = Reader::new(Bytes::copy_from_slice(bytes));
        if let Self::Count { skipped, .. } = self {
            return reader.u64().map(|count| *skipped = Some(count));
        }
        let added = Additions::decode(&mut reader)?;
        let groups = match self {
            Self::Groups(groups) => groups,
            Self::Address(info) => {
                added.settings.into_iter().for_each(|one| _ = info.settings.add(one));
                info.delayed = added.delayed;
                &mut info.groups
            }
            _ => return Ok(()),
        };
        groups.iter_mut().zip(added.controls).for_each(|(group, it)| group.controls = it);
        for (index, time_ms) in added.missing {
            let group = usize::try_from(index).ok().and_then(|index| groups.get_mut(index));
            group.ok_or(DecodeError::Invalid("group"))?.first_missing = Some(WallTime(time_ms));
        }
        Ok(())
    }

    pub(crate) fn put_extensions(&self, out: &mut BytesMut) {
        let (groups, settings, delayed) = match self {
            Self::Groups(groups) => (groups, Vec::new(), 0),
            Self::Address(info) => (&info.groups, info.settings.added(), info.delayed),
            Self::Count { skipped: Some(count), .. } => {
                return extension::put(out, ADDITIONS_EXTENSION, &count.to_be_bytes());
            }
            _ => return,
        };
        let mut controls: Vec<Controls> = groups.iter().map(|group| group.controls).collect();
        while controls.pop_if(|last| *last == Controls::default()).is_some() {}
        let missing = (0..).zip(groups).filter_map(|(at, it)| Some((at, it.first_missing?.0)));
        let added = Additions { settings, delayed, controls, missing: missing.collect() };
        if added != Additions::default() {
            extension::put(out, ADDITIONS_EXTENSION, &added.to_bytes());
        }
    }

    /// First byte on the wire.
    fn number(&self) -> u8 {
        match self {
            Self::Addresses(_) => 2,
            Self::Address(_) => 3,
            Self::Groups(_) => 7,
            Self::Count { .. } => 5,
            Self::Producer { .. } => 11,
            Self::Status(_) => 10,
            Self::Routes(_) => 14,
            Self::RouteExplanation(_) => 15,
            Self::Settings(_) => 17,
            Self::BackupKey(_) => 65,
            Self::Generation(_) => 18,
            Self::Principals(_) => 24,
            Self::RecoveryPlan(_) => 53,
            Self::DeadLetters(_) => 46,
            Self::Export(_) => ExportRequest::VERB,
            Self::Consumers(_) => 43,
            Self::Backlog(_) => 44,
            Self::History(_) => 56,
            Self::Overrides(_) => 57,
            Self::Overview(_) => 58,
            Self::Identity(_) => 59,
            Self::Placement(_) => 66,
            Self::SettingsReport(_) => 69,
            Self::Message(_) => 76,
            Self::Metadata(_) => 80,
        }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.number());
        match self {
            Self::Addresses(addresses) => put_addresses(out, addresses),
            Self::Address(info) => put_address(out, info),
            Self::Groups(groups) => put_groups(out, groups),
            Self::Count { messages, .. } => out.put_u64(*messages),
            Self::Producer { producer, epoch } => {
                out.put_u128(producer.0);
                out.put_u64(epoch.0);
            }
            Self::Status(report) => put_status(out, report),
            Self::Routes(all) => {
                out.put_u16(all.len() as u16);
                all.iter().for_each(|of_node| of_node.put(out));
            }
            Self::RouteExplanation(explanation) => {
                out.put_u8(explanation.is_some().into());
                explanation.iter().for_each(|explanation| explanation.put(out));
            }
            Self::BackupKey(key) => out.put_slice(&key.0[..]),
            Self::Settings(settings) => {
                out.put_u16(settings.len() as u16);
                settings
                    .iter()
                    .flat_map(|(name, value)| [name, value])
                    .for_each(|text| put_name(out, text));
            }
            Self::Generation(generation) => out.put_u64(*generation),
            Self::Principals(principals) => put_principals(out, principals),
            Self::RecoveryPlan(plan) => {
                out.put_u16(plan.len() as u16);
                plan.iter().for_each(|of_shard| of_shard.put(out));
            }
            Self::DeadLetters(page) => page.put(out),
            Self::Export(part) => part.put(out),
            Self::History(page) => page.encode(out),
            Self::Overrides(list) => list.encode(out),
            Self::Overview(overview) => overview.encode(out),
            Self::Placement(report) => report.encode(out),
            Self::SettingsReport(report) => report.encode(out),
            Self::Message(search) => search.encode(out),
            Self::Metadata(metadata) => metadata.encode(out),
            Self::Identity(identity) => identity.put(out),
            Self::Consumers(consumers) => consumers.put(out),
            Self::Backlog(backlog) => {
                out.put_u8(backlog.is_some().into());
                backlog.iter().for_each(|backlog| backlog.put(out));
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            2 => {
                let count = reader.u32()? as usize;
                if count > ADDRESSES_MAX_V1 * 2 {
                    return Err(DecodeError::TooLarge("addresses"));
                }
                Self::Addresses(reader.list(count, 3, "addresses", |reader| {
                    Ok((reader.address()?, read_order(reader)?))
                })?)
            }
            3 => Self::Address(read_address(reader)?),
            5 => Self::Count { messages: reader.u64()?, skipped: None },
            7 => Self::Groups(read_groups(reader)?),
            10 => Self::Status(read_status(reader)?),
            11 => Self::Producer {
                producer: ProducerId(reader.u128()?),
                epoch: ProducerEpoch(reader.u64()?),
            },
            14 => {
                let count = usize::from(reader.u16()?);
                Self::Routes(reader.list(
                    count,
                    NodeRoutes::BYTES_MIN,
                    "nodes",
                    NodeRoutes::read,
                )?)
            }
            15 => {
                let has_answered = reader.flag("has answered")?;
                let explanation =
                    has_answered.then(|| RouteExplanation::read(reader)).transpose()?;
                Self::RouteExplanation(explanation.map(Box::new))
            }
            17 => {
                let count = usize::from(reader.u16()?);
                let one = |reader: &mut Reader| Ok((reader.name("name")?, reader.name("value")?));
                Self::Settings(reader.list(count, 2, "settings", one)?)
            }
            65 => Self::BackupKey(BackupKey(reader.array()?.into())),
            18 => Self::Generation(reader.u64()?),
            24 => Self::Principals(read_principals(reader)?),
            53 => {
                let count = usize::from(reader.u16()?);
                Self::RecoveryPlan(reader.list(count, 48, "plan", ShardRecovery::read)?)
            }
            46 => Self::DeadLetters(DeadLetterPage::read(reader)?),
            ExportRequest::VERB => Self::Export(ExportPart::read(reader)?),
            56 => Self::History(Value::decode(reader)?),
            57 => Self::Overrides(Value::decode(reader)?),
            58 => Self::Overview(Box::new(Value::decode(reader)?)),
            59 => Self::Identity(NodeIdentity::read(reader)?),
            66 => Self::Placement(Box::new(Value::decode(reader)?)),
            69 => Self::SettingsReport(Box::new(Value::decode(reader)?)),
            80 => Self::Metadata(Value::decode(reader)?),
            76 => Self::Message(Box::new(Value::decode(reader)?)),
            43 => Self::Consumers(GroupConsumers::read(reader)?),
            44 => {
                let waits = reader.flag("waits")?;
                Self::Backlog(waits.then(|| Backlog::read(reader)).transpose()?)
            }
            _ => return Err(DecodeError::Invalid("admin answer")),
        })
    }
}
