//! Nearly full backlogs, and why their messages are kept.
//!
//! Leaders report them to all nodes, so that `status` gives the same response on every node.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use swarmmq_protocol::{
    admin::{AdminResponse, Problem, Severity},
    codec::Reader,
    error::Code,
    group::{Backlog, Keeper, size},
    id::{Address, NodeId},
    packet::Class,
    time::Instant,
};

use crate::{
    node::{context::Context, shards::Shards},
    peers::message::PeerMessage,
    reports::Reports,
    shard::{Shard, queue::Queue},
};

/// Pause between two reports of a node.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
/// Age after which the report of another node is ignored.
const REPORT_AGE_MAX: Duration = Duration::from_secs(7);
/// Limit for the backlogs in one report. The fullest ones are reported.
const REPORTED_MAX: usize = 100;

/// Reports of other nodes, and when the next own report is due.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    received: BTreeMap<NodeId, (Instant, Vec<Backlog>)>,
    next_report: Instant,
    /// The latest report named a backlog, so the next one is sent even if it is empty.
    has_reported: bool,
}

/// Backlog of one queue. `None`: it has no messages. Cost: O(groups).
fn backlog_of(shard: &Shard, queue: &Queue) -> Option<Backlog> {
    let (first, oldest) = queue.messages.first_key_value()?;
    let waiting = queue.groups.iter().filter(|(_, group)| group.wants(*first));
    // Of several groups that hold back the oldest message, the one with the fewest consumers is
    // named.
    let waiting = waiting.map(|(name, group)| (shard.consumers(&queue.address, name), name, group));
    let slowest = waiting.min_by_key(|(consumers, ..)| *consumers);
    let (keeper, messages) = match slowest {
        // This group has not consumed the oldest message, so it is the reason that messages are
        // kept.
        Some((consumers, name, group)) => {
            let is_only = queue.groups.len() == 1;
            (Keeper::Group { name: name.clone(), consumers, is_only }, queue.lag(group))
        }
        None if queue.groups.is_empty() => (Keeper::NoGroup, queue.messages.len() as u64),
        None => (Keeper::MinimumAge, queue.messages.len() as u64),
    };
    Some(Backlog {
        address: queue.address.clone(),
        bytes: queue.bytes,
        bytes_max: queue.settings.backlog_bytes_max,
        keeper,
        messages,
        oldest: oldest.published_at,
    })
}

/// Encoded backlog of `address` in a shard. Empty if there is none.
pub(crate) fn encoded(shard: &Shard, address: &Address) -> Bytes {
    let backlog = shard.state().queues.get(address).and_then(|queue| backlog_of(shard, queue));
    let mut out = BytesMut::new();
    if let Some(backlog) = backlog {
        backlog.put(&mut out);
    }
    out.freeze()
}

/// Fullest of the backlogs that the leaders of an address returned.
pub(crate) fn fullest(responses: Vec<Bytes>) -> Result<AdminResponse, Code> {
    let mut all = Vec::new();
    for bytes in responses.into_iter().filter(|bytes| !bytes.is_empty()) {
        all.push(Backlog::read(&mut Reader::new(bytes)).map_err(|_| Code::Malformed)?);
    }
    Ok(AdminResponse::Backlog(all.into_iter().max_by_key(|backlog| backlog.bytes)))
}

impl Shards {
    /// Address with the most bytes on this node's disk, with the command that explains them. Cost:
    /// O(queues).
    pub(crate) fn largest_on_disk(&self) -> Option<String> {
        let mut sizes: BTreeMap<&Address, u64> = BTreeMap::new();
        for queue in self.iter().flat_map(|shard| shard.state().queues.values()) {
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
    fn own_backlogs(&self) -> Vec<Backlog> {
        let mut found = Vec::new();
        for shard in self.iter().filter(|shard| shard.is_serving()) {
            for queue in shard.state().queues.values() {
                // Most queues are far from their limit and cost only this check. Dead letters are
                // never refused.
                if queue.bytes < queue.settings.backlog_bytes_max / 2
                    || queue.address.is_dead_letter()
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
        if cx.now.monotonic < self.backlogs.next_report {
            return;
        }
        self.backlogs.next_report = cx.now.monotonic + REPORT_PAUSE;
        let own = cx.shards.own_backlogs();
        if !own.is_empty() || self.backlogs.has_reported {
            for node in cx.reach.nodes() {
                cx.actions.send(node, Class::Settlement, PeerMessage::Backlogs(own.clone()));
            }
        }
        self.backlogs.has_reported = !own.is_empty();
    }

    /// When [`Node::report_backlogs`] is due.
    pub(crate) fn backlog_wake(&self, cx: &Context) -> Option<Instant> {
        (!cx.reach.nodes().is_empty()).then_some(self.backlogs.next_report)
    }

    /// Nearly full backlogs of the whole cluster, as one problem for each address.
    pub(crate) fn backlog_problems(&self, cx: &Context) -> Vec<Problem> {
        let received = self.backlogs.received.values();
        let received = received.filter(|(at, _)| cx.now.monotonic.since(*at) < REPORT_AGE_MAX);
        let received = received.flat_map(|(_, backlogs)| backlogs.iter().cloned());
        let mut fullest: BTreeMap<Address, Backlog> = BTreeMap::new();
        for backlog in cx.shards.own_backlogs().into_iter().chain(received) {
            let known = fullest.get(&backlog.address).map_or(0, |known| known.bytes);
            if backlog.bytes > known {
                fullest.insert(backlog.address.clone(), backlog);
            }
        }
        let problem = |backlog: Backlog| Problem {
            severity: if backlog.bytes >= backlog.bytes_max {
                Severity::Critical
            } else {
                Severity::Warning
            },
            node: None,
            what: backlog.what(),
            meaning: backlog.meaning(cx.now.wall),
            action: backlog.action(),
        };
        fullest.into_values().map(problem).collect()
    }
}
