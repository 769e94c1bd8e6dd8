//! Follow-ups that wait for their address, and schedules that cannot tick.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::problem::{Problem, ProblemKind};
use swarmmq_protocol::error::Code;

use super::node_view::NodeView;
use crate::{context::Context, rights};

/// Addresses or senders that one node names for each kind.
const NAMED_MAX: usize = 16;

/// Those of the shards led here. Cost: O(streams and schedules).
pub(super) fn problems(this: &NodeView<'_>) -> impl Iterator<Item = Problem> {
    waiting_follow_ups(this).into_iter().chain(revoked_schedules(this.context))
}

fn waiting_follow_ups(this: &NodeView<'_>) -> Vec<Problem> {
    let mut waiting = BTreeMap::new();
    for (address, code, count) in this.leader.waiting_follow_ups(this.context) {
        waiting.entry(address).or_insert((code, 0)).1 += count;
    }
    let problems = waiting.into_iter().take(NAMED_MAX).map(|(address, (code, count))| {
        let (why, action) = match code {
            Code::BacklogFull => (
                "its backlog is full".to_owned(),
                format!("let its consumers catch up, or raise `swarmmq address set {address} --backlog-bytes SIZE`"),
            ),
            Code::NoSuchAddress => (
                "it was removed".to_owned(),
                format!("`swarmmq address create {address}` lets them arrive; remove it again if they are not wanted"),
            ),
            code => (format!("its shard responds with {code}"), "repair the other problems first".to_owned()),
        };
        Problem {
            kind: ProblemKind::Unforwarded,
            node: None,
            what: format!("follow-ups wait for {address}"),
            meaning: format!("{why}. At least {count} wait, and none is dropped; with too many, the jobs that send them wait too"),
            action,
        }
    });
    problems.collect()
}

fn revoked_schedules(cx: &Context) -> Vec<Problem> {
    let led = cx.shards.iter().filter(|shard| shard.is_serving() && !cx.shards.is_learning());
    let all = led.flat_map(|shard| shard.data().jobs.tables.schedules.after(None));
    let revoked = all.filter(|((address, _), it)| {
        it.name.is_some()
            && !it.is_paused
            && rights::is_revoked(cx.shards.catalog(), it.sender.as_ref(), address)
    });
    let senders = BTreeSet::from_iter(revoked.filter_map(|(_, it)| it.sender.as_ref()));
    let problems = senders.into_iter().take(NAMED_MAX).map(|sender| Problem {
        kind: ProblemKind::ScheduleStopped,
        node: None,
        what: format!("schedules of {sender} are paused"),
        meaning: "that principal is removed or disabled, or may no longer publish to their addresses".to_owned(),
        action: "`swarmmq schedule ls` shows them: remove them, add them again as another principal, or give the rule back".to_owned(),
    });
    problems.collect()
}
