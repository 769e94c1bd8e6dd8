//! Collects who consumes one address, and why it has dead letters, for its page of the dashboard.

use std::{cmp::Reverse, collections::BTreeMap};

use swarmmq_admin::overview::{AddressDetails, ConsumerOverview, ReasonOverview};
use swarmmq_protocol::{id::Address, time::WallTime};

use super::node_view::NodeView;
use crate::context::Context;

/// Consumers of one node, and reasons.
const ROWS_MAX: usize = 50;
/// Dead letters that are read in each shard: about 0.1 ms.
const LETTERS_MAX: usize = 2_048;

/// The part of this node. Cost: O(subscriptions for each group).
pub(crate) fn part(this: &NodeView<'_>, address: &Address) -> AddressDetails {
    let cx = this.context;
    let led = || cx.shards.iter().filter(|shard| shard.is_serving()).map(|shard| shard.data());
    let entry = cx.shards.catalog().addresses.get(address);
    let mut consumers = Vec::new();
    for group in entry.into_iter().flat_map(|entry| entry.groups.keys()) {
        consumers.extend(this.clients.consumers_of(cx, address, group).into_iter().map(|it| {
            ConsumerOverview {
                group: group.to_string(),
                principal: it.principal,
                source: it.source.to_string(),
                node: it.node,
                since_ms: it.since,
                held: it.held,
                delivered_millihertz: it.rate_thousandths,
            }
        }));
    }
    consumers.sort_by_key(|consumer| Reverse(consumer.held));
    consumers.truncate(ROWS_MAX);
    let dead = address.dead_letter();
    let queues = led().filter_map(|state| state.queues.get(dead.as_ref()?));
    let letters =
        queues.flat_map(|queue| queue.messages.iter_back().map(|it| it.1).take(LETTERS_MAX));
    let letters = Vec::from_iter(letters.filter_map(|message| message.into_owned().dead));
    let reasons =
        add_up(letters.iter().map(|it| ((it.group.as_str(), &*it.reason), (1, it.at, it.at))));
    let delayed =
        led().filter_map(|state| state.queues.get(address)).map(|it| it.delayed.len() as u64);
    AddressDetails { delayed: delayed.sum(), controls: Vec::new(), consumers, reasons }
}

/// Combines the parts of all nodes.
pub(crate) fn combine(
    cx: &Context,
    address: &Address,
    parts: &[&AddressDetails],
) -> AddressDetails {
    let entry = cx.shards.catalog().addresses.get(address);
    let groups = entry.into_iter().flat_map(|entry| &entry.groups);
    let controls = groups.map(|(name, it)| {
        (name.to_string(), it.controls.controls.in_words(cx.now.wall).join(", "))
    });
    let reasons = parts.iter().flat_map(|part| &part.reasons);
    AddressDetails {
        delayed: parts.iter().fold(0, |sum, part| sum.saturating_add(part.delayed)),
        controls: controls.filter(|(_, words)| !words.is_empty()).collect(),
        consumers: parts.iter().flat_map(|part| part.consumers.iter().cloned()).collect(),
        reasons: add_up(
            reasons
                .map(|it| ((&*it.group, &*it.reason), (it.messages, it.oldest_ms, it.newest_ms))),
        ),
    }
}

/// Group and reason; then number, first and last time of such dead letters.
type Letters<'a> = ((&'a str, &'a str), (u64, WallTime, WallTime));

fn add_up<'a>(all: impl Iterator<Item = Letters<'a>>) -> Vec<ReasonOverview> {
    let mut sums = BTreeMap::new();
    for (key, (count, first, last)) in all {
        let (sum, oldest, newest) = sums.entry(key).or_insert((0_u64, first, last));
        (*sum, *oldest, *newest) =
            (sum.saturating_add(count), first.min(*oldest), last.max(*newest));
    }
    let mut sums: Vec<Letters<'_>> = sums.into_iter().collect();
    sums.sort_by_key(|(_, (count, ..))| Reverse(*count));
    let row = |((group, reason), (messages, oldest_ms, newest_ms)): Letters<'_>| ReasonOverview {
        group: group.to_owned(),
        reason: reason.to_owned(),
        messages,
        oldest_ms,
        newest_ms,
    };
    sums.into_iter().take(ROWS_MAX).map(row).collect()
}
