//! Drops from the shards led here what the catalog no longer has, and gives their groups the pauses
//! and limits that it has.
//!
//! Catalog revisions distinguish an address or group from an earlier one of the same name. So a
//! node with an outdated catalog never removes anything that exists.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::Term, time::Instant};

use super::Leader;
use crate::{
    catalog::Definition, context::Context, queues::event::Event, replica::set::ShardIndex,
};

/// Pause between checks of shards that have not applied everything yet.
const SWEEP_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);

/// Cleanup progress of one shard, for one term of its leader and one removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sweep {
    /// Waits until this index is applied. Then everything proposed before the removal was known has
    /// been applied.
    After(u64),
    Done,
}

/// Cleanup of the shards led here.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// Progress by shard, with the term and the removal that it is for.
    sweeps: BTreeMap<ShardIndex, ((Term, u64), Sweep)>,
    next_sweep: Option<Instant>,
}

impl Removals {
    /// When [`Leader::sweep_removed`] is due.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.next_sweep
    }
}

impl Leader {
    /// Drops from the shards led here what the catalog no longer has.
    pub(crate) fn sweep_removed(&mut self, cx: &mut Context) {
        let catalog = &cx.shards.cluster_shard().state().catalog;
        // Both only rise, so their sum changes with each.
        let changed_at = catalog.removed_at + catalog.controlled_at;
        if changed_at == 0 {
            return;
        }
        let mut is_waiting = false;
        for index in cx.shards.data() {
            let shard = &cx.shards[index];
            if !shard.is_serving() {
                continue;
            }
            let key = (shard.term(), changed_at);
            let after = match self.removals.sweeps.get(&index) {
                Some((of, Sweep::Done)) if *of == key => continue,
                Some((of, Sweep::After(after))) if *of == key => Some(*after),
                _ => shard.pushed_to(),
            };
            let Some(after) = after else {
                is_waiting = true;
                continue;
            };
            let is_due = shard.state().applied >= after;
            is_waiting |= !is_due;
            let sweep = if is_due { Sweep::Done } else { Sweep::After(after) };
            self.removals.sweeps.insert(index, (key, sweep));
            if is_due {
                self.sweep(cx, index);
            }
        }
        self.removals.next_sweep = is_waiting.then(|| cx.now.monotonic + SWEEP_PAUSE);
    }

    fn sweep(&mut self, cx: &mut Context, index: ShardIndex) {
        let catalog = &cx.shards.cluster_shard().state().catalog;
        let mut events = Vec::new();
        for queue in cx.shards[index].state().queues.values() {
            let address = &queue.address;
            let revision = catalog.address_gone(&address.base());
            if queue.revision <= revision {
                events.push(Event::QueueRemoved { address: address.clone(), revision });
                continue;
            }
            for (name, group) in &queue.groups {
                let revision = catalog.group_gone(address, name);
                if group.revision <= revision {
                    let (address, group) = (address.clone(), name.clone());
                    events.push(Event::GroupRemoved { address, group, revision });
                } else {
                    let is_new = |it: &Definition| it.controls.version > group.controls.version;
                    let known = catalog.group(address, name).copied().filter(is_new);
                    events.extend(known.map(|known| Event::controls_of(address, name, known)));
                }
            }
        }
        self.propose_all(cx, index, &events);
    }
}
