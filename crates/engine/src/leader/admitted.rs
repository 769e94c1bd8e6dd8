//! What a leader has admitted and other leaders may not know yet (promises P4 and P10).
//!
//! The leaders of several shards fill the memory and the disk of one node, and each decides
//! alone. Each therefore assumes that every other one has admitted as much as itself since the
//! node's last report. So each takes an equal part of what is free, and together they stay within
//! it. Not here: quotas, which count in the whole cluster (`context/stored.rs`).
//!
//! Source: "The escrow transactional method", O'Neil, 1986.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use swarmmq_protocol::{limits::RETRY_PAUSE_MAX, time::Instant};
use swarmmq_queues::{
    owner::Owner,
    usage::{Usage, Usages},
};
use swarmmq_replica::shard::{Ticket, set::ShardIndex};

use crate::context::{Context, capacity::REPORT_PAUSE, stored::Promised};

/// Growth is recent for the rest of its slice of time, and then for the time between two reports
/// of a node's memory, which has so many slices.
const SLICES: u64 = 5;
const SLICE: Duration = REPORT_PAUSE.checked_div(SLICES as u32).expect("it is not zero");
// A producer that is refused for recent growth is still served within 2 s (promise P6).
const _: () =
    assert!(SLICE.as_millis() + REPORT_PAUSE.as_millis() + RETRY_PAUSE_MAX.as_millis() < 2000);

/// Selects the bytes of one kind.
pub(super) type Resource = fn(Usage) -> u64;
pub(super) const MEMORY: Resource = |usage| usage.memory_bytes;
pub(super) const DISK: Resource = |usage| usage.stored_bytes;

/// A publish that is proposed and not applied yet.
#[derive(Debug)]
struct InFlight {
    index: ShardIndex,
    owner: Owner,
    /// What it takes at most.
    needs: Usage,
    /// What its owner had in the shard before it.
    before: Usage,
}

/// The publishes of one owner that a shard has applied within one [`SLICE`].
#[derive(Clone, Copy, Debug)]
struct Slice {
    number: u64,
    /// What the owner had in the shard before the first of them.
    before: Usage,
    /// What they take at most.
    needs: Usage,
}

/// The recent publishes of one owner to one shard.
#[derive(Debug, Default)]
struct Growth {
    /// The oldest first.
    slices: VecDeque<Slice>,
    /// What the owner had in the shard after the last of them.
    after: Usage,
}

impl Growth {
    /// What they have added, less what was deleted meanwhile. At most what was admitted, or dead
    /// letters could make a leader refuse other principals.
    fn usage(&self) -> Usage {
        let grown = |of: Resource| {
            let least = self.slices.iter().map(|it| of(it.before)).min().unwrap_or(0);
            of(self.after)
                .saturating_sub(least)
                .min(self.slices.iter().map(|it| of(it.needs)).sum())
        };
        Usage { memory_bytes: grown(MEMORY), stored_bytes: grown(DISK) }
    }

    /// Changes it, and its part in the `sums` of its shard.
    fn change(&mut self, (sums, owner): (&mut Usages, Owner), change: impl FnOnce(&mut Self)) {
        let counted = self.usage();
        change(self);
        sums.add(owner, self.usage());
        sums.remove(owner, counted);
    }
}

/// The publishes of the shards that a node leads.
#[derive(Debug, Default)]
pub(super) struct Admitted {
    in_flight: BTreeMap<Ticket, InFlight>,
    /// What those will take together.
    pub(super) promised: Promised,
    recent: BTreeMap<(ShardIndex, Owner), Growth>,
    /// The sums of that.
    growth: BTreeMap<ShardIndex, Usages>,
    /// Number of the present slice.
    slice: u64,
}

/// What messages and keys take. The entries of groups have grants of their own.
fn published(cx: &Context, index: ShardIndex, owner: Owner) -> Usage {
    let state = cx.shards[index].data();
    let mut usage = state.usage(Some(owner));
    usage.memory_bytes -= state.group_bytes(Some(owner));
    usage
}

impl Admitted {
    /// Counts a publish as in flight.
    pub(super) fn begin(
        &mut self,
        cx: &Context,
        (index, ticket): (ShardIndex, Ticket),
        (owner, needs): (Owner, Usage),
    ) {
        let before = published(cx, index, owner);
        self.in_flight.insert(ticket, InFlight { index, owner, needs, before });
        self.promised.entry(index).or_default().add(owner, needs);
    }

    /// The request with `ticket` has its response. If it is a publish, it now counts as growth.
    pub(super) fn end(&mut self, cx: &Context, ticket: Ticket) {
        let Some(publish) = self.in_flight.remove(&ticket) else { return };
        let InFlight { index, owner, needs, before } = publish;
        self.promised.entry(index).or_default().remove(owner, needs);
        self.advance(cx.now.monotonic);
        let (number, sums) = (self.slice, self.growth.entry(index).or_default());
        self.recent.entry((index, owner)).or_default().change((sums, owner), |growth| {
            growth.after = published(cx, index, owner);
            match growth.slices.back_mut() {
                Some(last) if last.number == number => last.needs += needs,
                _ => growth.slices.push_back(Slice { number, before, needs }),
            }
        });
    }

    /// Forgets the growth that every node has reported by `now`.
    pub(super) fn advance(&mut self, now: Instant) {
        let slice = now.0 / SLICE.as_nanos() as u64;
        if std::mem::replace(&mut self.slice, slice) == slice {
            return;
        }
        self.recent.retain(|(index, owner), growth| {
            let sums = (self.growth.entry(*index).or_default(), *owner);
            growth.change(sums, |it| it.slices.retain(|it| it.number + SLICES >= slice));
            !growth.slices.is_empty()
        });
    }

    /// What the publishes in flight of a principal will take. `None`: of all. Cost: O(shards).
    pub(super) fn promised(&self, owner: Option<Owner>) -> Usage {
        let mut sum = Usage::default();
        self.promised.values().for_each(|usages| sum += usages.of(owner));
        sum
    }

    /// All who may have unreported bytes.
    pub(super) fn owners(&self) -> BTreeSet<Owner> {
        let recent = self.recent.keys().map(|(_, owner)| *owner);
        recent.chain(self.in_flight.values().map(|it| it.owner)).collect()
    }

    /// Bytes of the publishes in flight and recent growth, in the shards that `counts` selects.
    /// Cost: O(shards).
    pub(super) fn unreported_bytes(
        &self,
        resource: Resource,
        owner: Option<Owner>,
        counts: impl Fn(ShardIndex) -> bool,
    ) -> u64 {
        let all = self.growth.iter().chain(&self.promised);
        all.filter(|(index, _)| counts(**index)).map(|(_, it)| resource(it.of(owner))).sum()
    }
}
