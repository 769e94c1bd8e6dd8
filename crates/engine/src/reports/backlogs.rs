//! Nearly full backlogs, and why their messages are kept.
//!
//! Leaders report them to all nodes, so that `status` gives the same response on every node.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    group::{Backlog, size},
    status::{Problem, ProblemKind},
};
use swarmmq_protocol::{
    id::{Address, NodeId},
    time::Instant,
};
use swarmmq_replica::{shard::set::Shards, wire::packet::Class};

use super::Reports;
use crate::{
    context::{Context, timers::Timer},
    messages::peer::PeerMessage,
    views::backlog::backlog_of,
};

/// Pause between two reports of a node.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
/// Age after which the report of another node is ignored.
const REPORT_AGE_MAX: Duration = Duration::from_secs(7);
/// Limit for the backlogs in one report. The fullest ones are reported.
const REPORTED_MAX: usize = 100;

/// Reports of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    received: BTreeMap<NodeId, (Instant, Vec<Backlog>)>,
    /// The latest report named a backlog, so the next one is sent even if it is empty.
    has_reported: bool,
}

/// Address with the most bytes on this node's disk, with the command that explains them. Cost:
/// O(queues).
pub(super) fn largest_on_disk(shards: &Shards) -> Option<String> {
    let mut sizes: BTreeMap<&Address, u64> = BTreeMap::new();
    for queue in shards.iter().flat_map(|shard| shard.data().queues.active()) {
        *sizes.entry(&queue.address).or_default() += queue.bytes;
    }
    let (address, bytes) = sizes.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    if bytes == 0 {
        return None;
    }
    let command = if address.is_dead_letter() { "dlq ls" } else { "group ls" };
    let (base, bytes) = (address.base(), size(bytes));
    Some(format!(
        "find out why {address} keeps the most data there ({bytes}): `swarmmq {command} {base}`"
    ))
}

/// Nearly full backlogs of shards led here, the fullest first. Cost: O(queues).
fn own_backlogs(shards: &Shards) -> Vec<Backlog> {
    let mut found = Vec::new();
    for shard in shards.iter().filter(|shard| shard.is_serving()) {
        for queue in shard.data().queues.active() {
            // Most queues are far from their limit and cost only this check. Dead letters are
            // never refused.
            if queue.bytes < queue.settings.backlog_bytes_max / 2 || queue.address.is_dead_letter()
            {
                continue;
            }
            found.extend(backlog_of(shard, queue).filter(Backlog::is_nearly_full));
        }
    }
    found.sort_by_key(|backlog| std::cmp::Reverse(backlog.bytes));
    found.truncate(REPORTED_MAX);
    found
}

impl Reports {
    /// Stores the report of another node.
    pub(crate) fn backlogs_reported(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        backlogs: Vec<Backlog>,
    ) {
        self.backlogs.received.insert(from, (cx.now.monotonic, backlogs));
    }

    /// Reports the nearly full backlogs of shards led here to all other nodes.
    pub(crate) fn report_backlogs(&mut self, cx: &mut Context) {
        cx.timers.set(Timer::Backlogs, cx.now.monotonic + REPORT_PAUSE);
        let own = own_backlogs(&cx.shards);
        if !own.is_empty() || self.backlogs.has_reported {
            for node in cx.reach.nodes() {
                cx.actions.send(node, Class::Settlement, PeerMessage::Backlogs(own.clone()));
            }
        }
        self.backlogs.has_reported = !own.is_empty();
    }

    /// Nearly full backlogs of the whole cluster, as one problem for each address.
    pub(crate) fn backlog_problems(&self, cx: &Context) -> Vec<Problem> {
        let received = self.backlogs.received.values();
        let received = received.filter(|(at, _)| cx.now.monotonic.since(*at) < REPORT_AGE_MAX);
        let received = received.flat_map(|(_, backlogs)| backlogs.iter().cloned());
        let mut fullest: BTreeMap<Address, Backlog> = BTreeMap::new();
        for backlog in own_backlogs(&cx.shards).into_iter().chain(received) {
            let known = fullest.get(&backlog.address).map_or(0, |known| known.bytes);
            if backlog.bytes > known {
                fullest.insert(backlog.address.clone(), backlog);
            }
        }
        let problem = |backlog: Backlog| Problem {
            kind: if backlog.bytes >= backlog.bytes_max {
                ProblemKind::BacklogFull
            } else {
                ProblemKind::BacklogFilling
            },
            node: None,
            what: backlog.what(),
            meaning: backlog.meaning(cx.now.wall),
            action: backlog.action(),
        };
        fullest.into_values().map(problem).collect()
    }
}
