//! The order of events: vector clocks decide it, hybrid times show it to people.
//!
//! Sources: F. Mattern, "Virtual time and global states of distributed systems", 1989; S. Kulkarni
//! and others, "Logical physical clocks", 2014.

use std::{collections::BTreeMap, fmt, sync::Arc};

use super::Event;
use swarmmq_codec::{encoded_as, wrappers};
use swarmmq_protocol::{id::NodeId, limits::NODES_MAX, shown_as, time::WallTime};

use crate::json::view;

/// One process of one node. Each numbers its events anew, so a crash that loses events cannot make
/// two events share an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The node.
    pub node: NodeId,
    /// Hash of the incarnation of its disk.
    pub disk: u32,
    /// Counts the starts on this disk.
    pub boot: u64,
    /// Tells processes apart that got the same `boot` from a disk that was rolled back.
    pub nonce: u16,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}-{}-{:04x}", self.node.0, self.disk, self.boot, self.nonce)
    }
}

encoded_as!(
    Origin,
    ((NodeId, u32), (u64, u16)),
    |this| ((this.node, this.disk), (this.boot, this.nonce)),
    |((node, disk), (boot, nonce))| Some(Self { node, disk, boot, nonce })
);
shown_as!(Origin => |this| format_args!("{this}"));

view! {
    /// Identifies an event. Ids of one disk are ordered as their events happened.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct EventId {
        /// Process that recorded the event.
        pub process: Origin,
        /// Counts the events of that process, from 1.
        pub sequence: u64,
    }
}

impl EventId {
    /// Node and disk. Their events happen one after the other.
    pub fn writer(self) -> (NodeId, u32) {
        (self.process.node, self.process.disk)
    }
}

/// The latest known event of each disk. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VectorClock(Arc<[EventId]>);

encoded_as!(VectorClock, Vec<EventId>, |this| this.0.to_vec(), |ids| {
    let is_sorted = ids.is_sorted_by(|a, b| a.writer() < b.writer());
    (is_sorted && ids.len() <= Self::ENTRIES_MAX).then(|| Self(ids.into()))
});
shown_as!(VectorClock => |this| this.entries());

impl VectorClock {
    /// Disks in one clock. Further ones are left out, so their events count as concurrent.
    pub const ENTRIES_MAX: usize = 4 * NODES_MAX;

    /// The latest known event of each disk.
    pub fn entries(&self) -> &[EventId] {
        &self.0
    }

    /// Whether `id`, or a later event of its disk, is known.
    pub fn includes(&self, id: EventId) -> bool {
        let found = self.0.binary_search_by_key(&id.writer(), |known| known.writer());
        found.is_ok_and(|at| self.0[at] >= id)
    }

    /// This clock, with `ids` known too.
    #[must_use]
    pub fn with(&self, ids: impl IntoIterator<Item = EventId>) -> Self {
        let mut all = self.0.to_vec();
        for id in ids {
            match all.binary_search_by_key(&id.writer(), |known| known.writer()) {
                Ok(at) => all[at] = all[at].max(id),
                Err(at) if all.len() < Self::ENTRIES_MAX => all.insert(at, id),
                Err(_) => {}
            }
        }
        Self(all.into())
    }
}

/// Milliseconds since 1970 by the time that the nodes agree on, times 1,000, plus a counter. The
/// counter puts an event after all that its node has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HybridTime(pub u64);

wrappers!(HybridTime);
shown_as!(HybridTime => |this| this.0);

impl HybridTime {
    /// The first hybrid time of a millisecond.
    pub fn at(time: WallTime) -> Self {
        Self(time.0.saturating_mul(1_000))
    }

    /// The time without its counter.
    pub fn wall(self) -> WallTime {
        WallTime(self.0 / 1_000)
    }
}

/// Sorts events so that each follows all that happened before it, whatever the clocks showed.
/// Concurrent events are ordered by time. Copies are dropped, also those of a change that two
/// leaders recorded.
///
/// Cost: O(events × disks), more while times contradict the order.
pub fn in_causal_order(mut events: Vec<Event>) -> Vec<Event> {
    // A gap has the id of the event after it.
    events.sort_by_key(|event| std::cmp::Reverse((event.id, event.body.kind())));
    events.dedup();
    let mut sorted = Vec::with_capacity(events.len());
    let mut stacks: BTreeMap<(NodeId, u32), Vec<Event>> = BTreeMap::new();
    events.into_iter().for_each(|event| stacks.entry(event.id.writer()).or_default().push(event));
    let mut recorders = BTreeMap::new();
    loop {
        let next = || stacks.values().filter_map(|stack| stack.last());
        let Some(mut first) = next().min_by_key(|event| event.time) else { return sorted };
        // Bounded, because clocks that are not honest can form a circle.
        for _ in 0..stacks.len() {
            match next().find(|other| other.happened_before(first)) {
                Some(earlier) => first = earlier,
                None => break,
            }
        }
        let writer = first.id.writer();
        let is_original = |event: &Event| {
            event.body.entry().is_none_or(|entry| {
                let recorder = recorders.entry((event.body.shard(), entry));
                *recorder.or_insert(event.id.process) == event.id.process
            })
        };
        sorted.extend(stacks.get_mut(&writer).and_then(Vec::pop).filter(is_original));
    }
}
