//! Changes zones, pins and the settings of placement during a run, and checks the replicas that it
//! ends with against the zones.

use std::collections::BTreeSet;

use swarmmq_admin::{request::AdminRequest, settings::Setting};
use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::id::{ShardId, Zone};

use super::{Swarm, host::node_id};

impl Swarm {
    /// Carries out [`Fault::Rearrange`](crate::plan::Fault::Rearrange).
    pub(super) fn rearrange(&mut self) -> bool {
        let host = self.chaos.below(self.hosts.len() as u64) as usize;
        let shard = ShardId(self.chaos.below(self.plan.shards.into()) as u32);
        let zone = Zone::parse(["a", "b", "c", "d"][self.chaos.below(4) as usize]);
        let set = |setting: Setting| AdminRequest::SettingSet {
            name: setting.name().to_owned(),
            value: setting.value(),
        };
        let request = match self.chaos.below(10) {
            0..4 => AdminRequest::Pin { shard, node: Some(node_id(host)) },
            4 => AdminRequest::Pin { shard, node: None },
            5 => set(Setting::LeaderZones(zone.into_iter().collect())),
            6 => set(Setting::LeaderZones(Vec::new())),
            7 => set(Setting::Planner(self.chaos.chance(700))),
            8 => set(Setting::Replicas(if self.chaos.chance(500) { 5 } else { 3 })),
            _ => {
                self.die(host);
                self.hosts[host].config.zone = zone;
                self.start(host);
                return true;
            }
        };
        self.instruct(request);
        true
    }

    /// A shard that the loss of one zone would stop, although it has three replicas and the nodes
    /// are in three zones or more.
    pub(super) fn critical_zone(&self) -> Option<String> {
        let leaders = self.leaders().ok()?;
        let members = &leaders.last()?.1.state().catalog.members;
        let zone_of = |node: u16| self.hosts[usize::from(node) - 1].config.zone.as_ref();
        let stores = members.nodes.iter().filter(|(_, it)| it.is_store() && !it.draining);
        let zones: BTreeSet<&Zone> = stores.filter_map(|(node, _)| zone_of(node.0)).collect();
        if zones.len() < 3 || members.replicas != 3 || self.lost.is_some() {
            return None;
        }
        leaders.iter().find_map(|(_, leader)| {
            let voters = &leader.state().membership.voters;
            let count = |zone| voters.iter().filter(|it| zone_of(node_of(**it).0) == zone).count();
            let zone = zones.iter().find(|zone| count(Some(**zone)) * 2 > voters.len())?;
            Some(format!("zone {zone} has a majority of shard {}", leader.id().0))
        })
    }
}
