//! Pauses and limits of groups. The catalog decides them, and each shard of the address keeps a
//! copy, so that a new leader follows them before it has heard of the catalog (promise P2).

use swarmmq_admin::group::{ControlChange, Controls, Lifetime};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    order::Order,
    time::WallTime,
};
use swarmmq_queues::{outcome::Outcome, settings::VersionedControls};

use crate::{
    Catalog, Entry,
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

    /// Lets the groups of order `total` go on ignoring keys. Called once, before the first entry of
    /// data format 4. Cost: O(groups).
    pub fn convert_key_rules(&mut self) {
        let of_total = |(address, entry): &(&Address, &mut Entry)| {
            entry.order == Order::Total && !address.is_wildcard()
        };
        let entries = self.addresses.iter_mut().filter(of_total);
        for group in entries.flat_map(|(_, entry)| entry.groups.values_mut()) {
            // With a new version, a shard that gets the group by a move follows too.
            self.controlled_at += 1;
            group.controls.version = self.controlled_at;
            group.controls.controls.key_limit = Controls::KEYS_IGNORED;
        }
    }

    /// The controls of all groups.
    pub(crate) fn controls_mut(&mut self) -> impl Iterator<Item = &mut VersionedControls> {
        let groups = self.addresses.values_mut().flat_map(|entry| entry.groups.values_mut());
        groups.map(|group| &mut group.controls)
    }
}
