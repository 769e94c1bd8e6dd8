//! The problems of clocks: nodes whose clocks differ, and jumps or downtimes that are not accepted.

use swarmmq_admin::status::{Problem, ProblemKind};

use super::node_view::NodeView;
use crate::clocks;

/// Problems with wrong clocks, the same on every node.
pub(crate) fn clock_problems(this: &NodeView<'_>) -> Vec<Problem> {
    let action = "correct the clock of that machine and enable a time service there (`timedatectl set-ntp true`); no restart is needed";
    let members = this.context.shards.catalog().members.nodes.keys();
    let wrong = members.filter_map(|node| Some((node, this.clocks.error_ms(*node)?)));
    let mut problems: Vec<Problem> = wrong
        .map(|(node, error_ms)| {
            let side = if error_ms > 0 { "ahead of" } else { "behind" };
            let apart = clocks::in_words(error_ms.unsigned_abs());
            Problem {
                kind: ProblemKind::WrongClock,
                node: None,
                what: format!("the clock of node {} is {apart} {side} the others", node.0),
                meaning: "the cluster uses the time of the other clocks; leadership moves to other replicas"
                    .to_owned(),
                action: action.to_owned(),
            }
        })
        .collect();
    if let Some((behind, ahead, apart_ms)) = this.clocks.dispute() {
        let apart = clocks::in_words(apart_ms);
        problems.push(Problem {
            kind: ProblemKind::WrongClock,
            node: None,
            what: format!("the clock of node {} is {apart} ahead of that of node {}", ahead.0, behind.0),
            meaning:
                "there is no majority that shows which clock is wrong; the cluster uses the earlier time, unless that clock was never set, or has jumped back while a node is lost"
                    .to_owned(),
            action: action.to_owned(),
        });
    }
    problems.extend(time_in_doubt(this));
    problems
}

/// A jump of the wall clocks, or a downtime, that does not count yet.
fn time_in_doubt(this: &NodeView<'_>) -> Option<Problem> {
    let time = this.clocks.time();
    let pending = time.jump().or(time.downtime())?;
    let grace = this.context.settings.clock_grace;
    let left = clocks::in_words(grace.saturating_sub(pending.age).as_millis() as u64);
    let apart = clocks::in_words(pending.ahead_ms.unsigned_abs());
    let has_majority = this.context.wall_clocks.is_some();
    let (kind, what, meaning) = if time.jump().is_some() {
        let what = match (has_majority, pending.ahead_ms > 0) {
            (true, true) => format!("the clocks have jumped ahead by {apart}"),
            (true, false) => format!("the clocks have jumped back by {apart}"),
            (false, true) => {
                format!("the clock that counts is {apart} ahead of the cluster's time")
            }
            (false, false) => format!("the clock that counts is {apart} behind the cluster's time"),
        };
        // Accepting the jump lets that count too.
        let downtime = time.downtime().map(|it| clocks::in_words(it.ahead_ms.unsigned_abs()));
        let what = what
            + &downtime
                .map_or_default(|it| format!(", after {it} without a write before a recent start"));
        let when = match time.awaits_correction() {
            true => "only if an operator accepts it".to_owned(),
            false => format!("if it lasts another {left}"),
        };
        (
            ProblemKind::ClockJump,
            what,
            format!(
                "the cluster keeps its own time, so the jump deletes nothing and makes nothing due; it counts {when}"
            ),
        )
    } else {
        (
            ProblemKind::Downtime,
            format!("by the clocks, {apart} passed without a write before a recent start"),
            format!(
                "what became due is delivered; in case the clocks are wrong, deletions by age wait another {left}; until then an expired message from before the start can hold up others, such as those of its key"
            ),
        )
    };
    let wait = if time.awaits_correction() { "" } else { "wait or " };
    let if_right = match has_majority {
        true => format!("{wait}run `swarmmq clock accept`"),
        false => {
            "make sure that all nodes run: the clocks differ, and no majority agrees".to_owned()
        }
    };
    let action = format!(
        "check `date` on the nodes: if it is wrong, correct it; if it is right, {if_right}"
    );
    Some(Problem { kind, node: None, what, meaning, action })
}
