//! Groups and addresses that end by themselves: whether they are in use, or since when not.
//!
//! All times are stamps of log entries, so every replica decides the same. A group ends when an
//! expiry entry is applied and its time is over by that entry's own stamp.

use std::time::Duration;

use swarmmq_admin::group::Lifetime;
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::WallTime,
};

use super::event::read_address;
use crate::codec::{Malformed, Reader, put_text};

/// A group of an address, or with `None` the address itself.
pub type Expiring = (Address, Option<GroupName>);

/// Time for the consumers of a temporary group to return after a lost connection, a node restart or
/// a change of leaders.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Time for the first consumer of a temporary group to arrive.
const FIRST_TIME: Duration = Duration::from_secs(3600);

/// Whether a group has consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// It has not had any since its creation at this time.
    Unused(WallTime),
    /// It has consumers now.
    Used,
    /// The last consumer left at this time.
    Idle(WallTime),
}

/// Lifetime and usage of a group that ends by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// When the group ends; never [`Lifetime::Permanent`].
    pub lifetime: Lifetime,
    /// Usage as of the latest applied entry.
    pub usage: Usage,
}

impl Expiry {
    /// Whether the group has been without consumers for its whole idle time.
    pub fn is_over(&self, now: WallTime) -> bool {
        let (since, bound) = match (self.usage, self.lifetime) {
            (Usage::Used, _) | (_, Lifetime::Permanent) => return false,
            (Usage::Unused(since), Lifetime::Temporary) => (since, FIRST_TIME),
            (Usage::Idle(since), Lifetime::Temporary) => (since, RETURN_TIME),
            (Usage::Unused(since) | Usage::Idle(since), Lifetime::Idle(idle)) => (since, idle),
        };
        now.since(since) >= bound
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_lifetime(out, self.lifetime);
        let (kind, time) = match self.usage {
            Usage::Unused(since) => (0, since.0),
            Usage::Used => (1, 0),
            Usage::Idle(since) => (2, since.0),
        };
        out.push(kind);
        out.extend_from_slice(&time.to_be_bytes());
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let lifetime = read_lifetime(reader)?;
        let usage = match (reader.u8()?, reader.u64()?) {
            (0, since) => Usage::Unused(WallTime(since)),
            (1, 0) => Usage::Used,
            (2, since) => Usage::Idle(WallTime(since)),
            _ => return Err(Malformed),
        };
        Ok(Self { lifetime, usage })
    }
}

pub(super) fn put_lifetime(out: &mut Vec<u8>, lifetime: Lifetime) {
    let (kind, idle) = match lifetime {
        Lifetime::Permanent => (0, Duration::ZERO),
        Lifetime::Temporary => (1, Duration::ZERO),
        Lifetime::Idle(idle) => (2, idle),
    };
    out.push(kind);
    out.extend_from_slice(&(idle.as_millis() as u64).to_be_bytes());
}

pub(super) fn read_lifetime(reader: &mut Reader<'_>) -> Result<Lifetime, Malformed> {
    Ok(match (reader.u8()?, reader.u64()?) {
        (0, 0) => Lifetime::Permanent,
        (1, 0) => Lifetime::Temporary,
        (2, idle) => Lifetime::Idle(Duration::from_millis(idle)),
        _ => return Err(Malformed),
    })
}

pub(crate) fn put_expiring(out: &mut Vec<u8>, (address, group): &Expiring) {
    put_text(out, address.as_str());
    put_text(out, group.as_ref().map_or("", GroupName::as_str));
}

pub(crate) fn read_expiring(reader: &mut Reader<'_>) -> Result<Expiring, Malformed> {
    let address = read_address(reader)?;
    let group = Some(reader.text()?).filter(|text| !text.is_empty()).map(GroupName::parse);
    Ok((address, group.transpose().map_err(|_| Malformed)?))
}
