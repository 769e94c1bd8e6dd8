//! The one table of what users feel, with its recent past. Trials, experiments, the planner and
//! `status` read it.
//!
//! Once a second each node sends what it has counted to all others, so each has the whole table and
//! a new leader lacks nothing. An idle cluster sends nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::settings::ClusterSettings;
use swarmmq_codec::Field;
use swarmmq_protocol::{
    frame::Latencies,
    id::{NodeId, ShardId},
    time::Instant,
};
use swarmmq_replica::{
    figures::{Counts, Table},
    wire::packet::Class,
};

use super::Context;
use crate::messages::peer::PeerMessage;

/// Time between two reports.
pub(crate) const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Length of the past.
const PAST: Duration = Duration::from_secs(60);
/// A shard without a publish in this time is idle.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// Seconds with publishes in which a time to confirm has to last: at least, and at most.
const LASTING_SECONDS: (usize, usize) = (6, 9);

/// One second of the past, with traffic.
#[derive(Debug)]
struct Second {
    ended_at: Instant,
    /// What all nodes used in all of it. `None`: it had a change, or nodes differed.
    settings: Option<Arc<ClusterSettings>>,
    /// Its [`Table`], which is ten times smaller when encoded.
    table: Bytes,
    /// Leader and p90 of the time to confirm, in microseconds, of each shard with publishes.
    shards: BTreeMap<ShardId, (NodeId, u64)>,
}

/// The table and its past.
#[derive(Debug, Default)]
pub(crate) struct Indicators {
    /// What nodes have reported since the last second has ended.
    open: Table,
    /// The latest one first.
    past: VecDeque<Second>,
    /// What all nodes use, and since when.
    settings: (Option<Arc<ClusterSettings>>, Instant),
    client_p99_us: Option<(Instant, u64)>,
    next_report: Instant,
}

impl Indicators {
    pub(crate) fn is_report_due(&self, now: Instant) -> bool {
        now >= self.next_report
    }

    /// Takes the report of another node.
    pub(crate) fn reported(&mut self, table: &Table) {
        self.open.merge(table);
    }

    /// Notes the settings that all nodes use now. `None`: they differ.
    pub(crate) fn follow(&mut self, now: Instant, settings: Option<&ClusterSettings>) {
        if self.settings.0.as_deref() != settings {
            self.settings = (settings.cloned().map(Arc::new), now);
        }
    }

    /// Whether the settings have not changed in the second that ends now. Reports of other nodes
    /// are up to a second old.
    fn is_steady(&self, now: Instant) -> bool {
        now.since(self.settings.1) >= 2 * REPORT_PAUSE
    }

    /// The sum of the last minute's seconds in which all nodes used `settings`, and their number.
    pub(crate) fn past_with(&self, now: Instant, settings: &ClusterSettings) -> (Table, u64) {
        let recent = self.past.iter().take_while(|it| now.since(it.ended_at) < PAST);
        let (mut sum, mut seconds) = (Table::default(), 0);
        for second in recent.filter(|it| it.settings.as_deref() == Some(settings)) {
            sum.merge(&Table::from_bytes(second.table.clone()).expect("this node has encoded it"));
            seconds += 1;
        }
        (sum, seconds)
    }

    /// The p90 of the time to confirm that `shard` had under `leader` in its latest second there,
    /// and in two thirds of the last ones. `None`: it is idle, or too little is known.
    pub(crate) fn lasting_confirm_us(
        &self,
        now: Instant,
        shard: ShardId,
        leader: NodeId,
    ) -> Option<u64> {
        let within = |time| {
            let recent = self.past.iter().take_while(move |it| now.since(it.ended_at) < time);
            recent.filter_map(|second| second.shards.get(&shard))
        };
        within(IDLE_AFTER).next()?;
        let there = within(PAST / 2).filter(|(node, _)| *node == leader).map(|(_, us)| *us);
        let mut all = Vec::from_iter(there.take(LASTING_SECONDS.1));
        let latest_us = *all.first().filter(|_| all.len() >= LASTING_SECONDS.0)?;
        all.sort_unstable();
        Some(latest_us.min(all[all.len() / 3]))
    }

    /// The p99 of the middle client, in the latest second of the last minute that has any.
    pub(crate) fn client_p99_us(&self, now: Instant) -> Option<u64> {
        self.client_p99_us.filter(|(at, _)| now.since(*at) < PAST).map(|(_, us)| us)
    }
}

/// The lower of the middle values.
fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut all: Vec<u64> = values.collect();
    all.sort_unstable();
    all.get(all.len().checked_sub(1)? / 2).copied()
}

/// Counts the addresses led here with a group that a bound holds back. Cost: O(active groups).
pub(crate) fn count_limited(cx: &Context, into: &mut BTreeMap<ShardId, Counts>) {
    for shard in cx.shards.iter().filter(|shard| shard.is_serving()) {
        for queue in shard.data().queues.active() {
            if queue.groups.values().any(|group| shard.data().limit_reached(queue, group).is_some())
            {
                into.entry(shard.id()).or_default().count(&queue.address, |it| it.limited += 1);
            }
        }
    }
}

/// Sends this node's `own` figures to all others, and ends a second. Returns its table.
pub(crate) fn end_second(cx: &mut Context, own: Table) -> Table {
    let now = cx.now.monotonic;
    cx.indicators.next_report = now + REPORT_PAUSE;
    if own != Table::default() {
        for node in cx.reach.nodes() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Figures(own.clone()));
        }
        cx.indicators.reported(&own);
    }
    let table = std::mem::take(&mut cx.indicators.open);
    cx.indicators.past.retain(|second| now.since(second.ended_at) < PAST);
    if table.rows.is_empty() {
        return table;
    }
    let mut confirmed: BTreeMap<ShardId, Latencies> = BTreeMap::new();
    for (row, figures) in &table.rows {
        row.shard().inspect(|shard| confirmed.entry(*shard).or_default().merge(&figures.confirm));
    }
    let led = |(shard, all): (ShardId, Latencies)| {
        let (_, leader) = cx.leaders.of(cx.shards.find(shard)?)?;
        Some((shard, (leader, all.percentile_us(90)?)))
    };
    let shards = confirmed.into_iter().filter_map(led).collect();
    let this = &mut cx.indicators;
    let settings = this.settings.0.clone().filter(|_| this.is_steady(now));
    let encoded = Bytes::copy_from_slice(&table.to_bytes());
    this.past.push_front(Second { ended_at: now, settings, table: encoded, shards });
    let at_clients = median(table.clients().filter_map(|(_, all)| all.percentile_us(99)));
    this.client_p99_us = at_clients.map(|us| (now, us)).or(this.client_p99_us);
    table
}
