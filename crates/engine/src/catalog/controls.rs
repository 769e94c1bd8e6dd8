//! Pauses and limits of groups. The catalog decides them, and each shard of the address keeps a
//! copy, so that a new leader follows them before it has heard of the catalog (promise P2).

use bytes::Bytes;
use swarmmq_admin::{
    group::{ControlChange, Controls},
    history::value::Value,
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    time::WallTime,
};

use super::{
    Catalog,
    event::{put_group, read_group},
};
use crate::{
    codec::{Malformed, Reader},
    outcome::Outcome,
};

/// The controls of a group as of one change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionedControls {
    /// [`Catalog::controlled_at`] after that change. 0: there was none.
    pub version: u64,
    /// Stamp of that change.
    pub set_at: WallTime,
    /// The pause and the limits.
    pub controls: Controls,
}

impl VersionedControls {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_be_bytes());
        out.extend_from_slice(&self.set_at.0.to_be_bytes());
        put_value(out, &self.controls);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (version, set_at) = (reader.u64()?, WallTime(reader.u64()?));
        Ok(Self { version, set_at, controls: read_value(reader)? })
    }

    /// Changes the end of a pause that has one, and the stamp.
    pub(crate) fn move_pause(&mut self, change: impl FnOnce(&mut WallTime, &mut WallTime)) {
        if ![WallTime(0), Controls::UNTIL_RESUMED].contains(&self.controls.paused_until) {
            change(&mut self.set_at, &mut self.controls.paused_until);
        }
    }
}

/// Appends a value of less than 256 bytes, after its length.
pub(super) fn put_value(out: &mut Vec<u8>, value: &impl Value) {
    let bytes = value.to_bytes();
    out.push(bytes.len() as u8);
    out.extend_from_slice(&bytes);
}

pub(super) fn read_value<T: Value>(reader: &mut Reader<'_>) -> Result<T, Malformed> {
    let length = reader.u8()?;
    T::from_bytes(Bytes::copy_from_slice(reader.take(length.into())?)).map_err(|_| Malformed)
}

impl Catalog {
    pub(super) fn control_group(
        &mut self,
        time: WallTime,
        (address, group): (&Address, &GroupName),
        change: ControlChange,
    ) -> Outcome {
        let known = self.addresses.get_mut(address).and_then(|it| it.groups.get_mut(group));
        let Some(known) = known else { return Outcome::Refused(Code::NoSuchGroup) };
        self.controlled_at += 1;
        let controls = known.controls.controls.changed(change, time);
        known.controls = VersionedControls { version: self.controlled_at, set_at: time, controls };
        Outcome::Done
    }

    /// The controls of all groups.
    pub(crate) fn controls_mut(&mut self) -> impl Iterator<Item = &mut VersionedControls> {
        let groups = self.addresses.values_mut().flat_map(|entry| entry.groups.values_mut());
        groups.map(|group| &mut group.controls)
    }

    /// What snapshots store about controls. `None`: no group has ever had any.
    pub(crate) fn controls_to_bytes(&self) -> Option<Vec<u8>> {
        let mut out = Vec::from(self.controlled_at.to_be_bytes());
        for (address, entry) in &self.addresses {
            for (name, group) in entry.groups.iter().filter(|(_, it)| it.controls.version > 0) {
                put_group(&mut out, address, name);
                group.controls.put(&mut out);
            }
        }
        (self.controlled_at > 0).then_some(out)
    }

    pub(crate) fn read_controls(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let reader = &mut Reader::new(bytes);
        self.controlled_at = reader.u64()?;
        while !reader.is_empty() {
            let (address, name) = read_group(reader)?;
            let group = self.addresses.get_mut(&address).and_then(|it| it.groups.get_mut(&name));
            group.ok_or(Malformed)?.controls = VersionedControls::read(reader)?;
        }
        Ok(())
    }
}
