//! Drops from the shards led here what the catalog no longer has, and gives their groups the pauses
//! and limits that it has.
//!
//! Catalog revisions distinguish an address or group from an earlier one of the same name. So a
//! node with an outdated catalog never removes anything that exists.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_catalog::{Catalog, Definition};
use swarmmq_protocol::{
    id::{Address, Term},
    time::Instant,
};
use swarmmq_queues::{event::Event, queue::Queue};
use swarmmq_replica::shard::set::ShardIndex;

use super::Leader;
use crate::context::{Context, timers::Timer};

/// Pause between checks of shards that have not applied everything yet.
const SWEEP_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);

/// Queues of a shard that one step of a walk checks: below a millisecond.
const WALKED_MAX: usize = if cfg!(test) { 2 } else { 256 };
/// Pause between two such steps.
const WALK_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);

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
    /// The term and the removal of the latest sweep of each shard.
    swept: BTreeMap<ShardIndex, (Term, u64)>,
    /// Shards whose queues are all being checked: the last one so far, and when to go on.
    walks: BTreeMap<ShardIndex, (Address, Instant)>,
}

impl Leader {
    /// Drops from the shards led here what the catalog no longer has.
    pub(crate) fn sweep_removed(&mut self, cx: &mut Context) {
        let catalog = cx.shards.catalog();
        let changed_at = catalog.changed_at();
        for (index, (last, at)) in std::mem::take(&mut self.removals.walks) {
            if cx.now.monotonic < at {
                cx.timers.set_by(Timer::Sweep, at);
                self.removals.walks.insert(index, (last, at));
            } else if cx.shards[index].is_serving() {
                self.walk(cx, index, Some(&last));
            } else {
                // If it serves again in this term, it begins anew.
                self.removals.sweeps.remove(&index);
                self.removals.swept.remove(&index);
            }
        }
        if changed_at == 0 {
            return;
        }
        let (mut is_waiting, mut changes) = (false, BTreeMap::new());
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
                let before = self.removals.swept.insert(index, key).filter(|it| it.0 == key.0);
                // The shards have mostly swept up to the same removal.
                let changed = before.and_then(|(_, since)| {
                    let list = || cx.shards.catalog().summary.changed_since(since);
                    changes.entry(since).or_insert_with(list).as_ref()
                });
                self.sweep(cx, index, changed);
            }
        }
        if is_waiting {
            cx.timers.set_by(Timer::Sweep, cx.now.monotonic + SWEEP_PAUSE);
        }
    }

    /// * `changed`: the addresses since this term last swept the shard. `None`: they are not known.
    fn sweep(&mut self, cx: &mut Context, index: ShardIndex, changed: Option<&BTreeSet<Address>>) {
        let Some(changed) = changed else { return self.walk(cx, index, None) };
        let queues = changed.iter().filter_map(|it| cx.shards[index].data().queues.get(it));
        let events = corrections(cx.shards.catalog(), queues);
        self.propose_all(cx, index, &events);
    }

    /// Checks the next queues after `last`, and plans another step if there may be more.
    fn walk(&mut self, cx: &mut Context, index: ShardIndex, last: Option<&Address>) {
        let mut queues = cx.shards[index].data().queues.after(last).take(WALKED_MAX);
        let events = corrections(cx.shards.catalog(), queues.clone());
        let next = queues
            .nth(WALKED_MAX - 1)
            .map(|last| (last.address.clone(), cx.now.monotonic + WALK_PAUSE));
        drop(queues);
        next.iter().for_each(|(_, at)| cx.timers.set_by(Timer::Sweep, *at));
        self.removals.walks.extend(next.map(|next| (index, next)));
        self.propose_all(cx, index, &events);
    }
}

/// The events that make these queues agree with the catalog.
fn corrections<'a>(catalog: &Catalog, queues: impl Iterator<Item = &'a Queue>) -> Vec<Event> {
    let mut events = Vec::new();
    for queue in queues {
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
                events.extend(known.map(|known| known.to_controls(address, name)));
            }
        }
    }
    events
}
