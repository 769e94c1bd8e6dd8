//! Pauses and limits of groups. The catalog decides them, and each shard of the address keeps a
//! copy, so that a new leader follows them before it has heard of the catalog (promise P2).

use swarmmq_admin::group::{ControlChange, Lifetime};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    time::WallTime,
};
use swarmmq_queues::{outcome::Outcome, settings::VersionedControls};

use crate::{
    Catalog,
    expiry::{Activity, Expiry},
};

impl Catalog {
    pub(crate) fn control_group(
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
        if let Some(lifetime) = change.lifetime {
            let of = (address.clone(), Some(group.clone()));
            self.expiring.remove(&of);
            let expiry = Expiry { lifetime, usage: Activity::Unused(time) };
            self.expiring.extend((lifetime != Lifetime::Permanent).then_some((of, expiry)));
        }
        Outcome::Done
    }

    /// The controls of all groups.
    pub(crate) fn controls_mut(&mut self) -> impl Iterator<Item = &mut VersionedControls> {
        let groups = self.addresses.values_mut().flat_map(|entry| entry.groups.values_mut());
        groups.map(|group| &mut group.controls)
    }
}
