//! Pauses and limits of groups. The catalog decides them, and each shard of the address keeps a
//! copy, so that a new leader follows them before it has heard of the catalog (promise P2).

use swarmmq_admin::group::{ControlChange, Controls};
use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    time::WallTime,
};

use super::Catalog;
use crate::outcome::Outcome;

record! {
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
}

impl VersionedControls {
    /// Changes the end of a pause that has one, and the stamp.
    pub(crate) fn move_pause(&mut self, change: impl FnOnce(&mut WallTime, &mut WallTime)) {
        if ![WallTime(0), Controls::UNTIL_RESUMED].contains(&self.controls.paused_until) {
            change(&mut self.set_at, &mut self.controls.paused_until);
        }
    }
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
}
