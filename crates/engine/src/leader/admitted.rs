//! What a leader has admitted and other leaders may not know yet (promises P4 and P10).
//!
//! The leaders of several shards fill the memory and the disk of one node, and each decides
//! alone. Each therefore assumes that every other one has admitted as much as itself since the
//! node's last report. So each takes an equal part of what is free, and together they stay within
//! it. Not here: quotas, which count in the whole cluster (`context/stored.rs`).
//!
//! Source: "The escrow transactional method", O'Neil, 1986.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::time::Instant;
use swarmmq_queues::{
    owner::Owner,
    usage::{Usage, Usages},
};

use crate::{
    context::{Context, capacity::REPORT_PAUSE, stored::Promised},
    replica::{Ticket, set::ShardIndex},
};

/// Time between two reports of a node's memory. Growth is recent for one or two of these.
const PERIOD: Duration = REPORT_PAUSE;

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

/// What publishes have added in one period, less what was deleted meanwhile.
#[derive(Debug, Default)]
struct Period {
    /// What an owner had in a shard before the first of them.
    before: BTreeMap<(ShardIndex, Owner), Usage>,
    growth: BTreeMap<ShardIndex, Usages>,
}

/// The publishes of the shards that a node leads.
#[derive(Debug, Default)]
pub(super) struct Admitted {
    in_flight: BTreeMap<Ticket, InFlight>,
    /// What those will take together.
    pub(super) promised: Promised,
    /// This period and the one before.
    periods: [Period; 2],
    period_end: Instant,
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
        let period = &mut self.periods[0];
        let before = *period.before.entry((index, owner)).or_insert(before);
        let growth = period.growth.entry(index).or_default();
        let (counted, now) = (growth.of(Some(owner)), published(cx, index, owner));
        // Only what was admitted, or dead letters could make a leader refuse other principals.
        let grown = |of: Resource| of(now).saturating_sub(of(before)).min(of(counted) + of(needs));
        growth.add(owner, Usage { memory_bytes: grown(MEMORY), stored_bytes: grown(DISK) });
        growth.remove(owner, counted);
    }

    /// Forgets the growth that every node has reported by `now`.
    pub(super) fn advance(&mut self, now: Instant) {
        if now >= self.period_end {
            let ended = std::mem::take(&mut self.periods[0]);
            let is_recent = now < self.period_end + PERIOD;
            self.periods[1] = if is_recent { ended } else { Period::default() };
            self.period_end = now + PERIOD;
        }
    }

    /// What the publishes in flight of a principal will take. `None`: of all. Cost: O(shards).
    pub(super) fn promised(&self, owner: Option<Owner>) -> Usage {
        let mut sum = Usage::default();
        self.promised.values().for_each(|usages| sum += usages.of(owner));
        sum
    }

    /// All who may have unreported bytes.
    pub(super) fn owners(&self) -> BTreeSet<Owner> {
        let recent = self.periods.iter().flat_map(|period| period.before.keys());
        recent.map(|(_, owner)| *owner).chain(self.in_flight.values().map(|it| it.owner)).collect()
    }

    /// Bytes of the publishes in flight and recent growth, in the shards that `counts` selects.
    /// Cost: O(shards).
    pub(super) fn unreported_bytes(
        &self,
        resource: Resource,
        owner: Option<Owner>,
        counts: impl Fn(ShardIndex) -> bool,
    ) -> u64 {
        let all = self.periods.iter().flat_map(|period| &period.growth).chain(&self.promised);
        all.filter(|(index, _)| counts(**index)).map(|(_, it)| resource(it.of(owner))).sum()
    }
}
