//! Checkers for the history of a run, after all faults are repaired and all messages are settled.
//! Each file checks one guarantee.
//!
//! Other checkers work during a run. `nonces`, `leaders`, `replicas` and `replay` are in
//! `swarm/node_checks.rs`. `swarm/monitor.rs` calls those for routes and failure detection, which
//! examine a `ClusterView` instead of a history.

pub(crate) mod changes;
pub(crate) mod cluster_view;
mod dead_letters;
mod dedup_keys;
mod duplicates;
pub(crate) mod false_deaths;
mod integrity;
pub(crate) mod link_state;
mod loss;
pub(crate) mod model;
mod offsets;
mod order;
mod outcomes;
pub(crate) mod paths;
mod redeliveries;
mod redrives;
mod settlements;

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_protocol::id::{MessageId, Offset, ShardId};

use crate::{
    history::{Delivered, History, PublishOutcome, Violation},
    plan::Plan,
};

/// Most violations of one checker that are reported.
const SHOWN_MAX: usize = 5;

/// A history, with indexes that several checkers need.
pub(crate) struct Case<'a> {
    plan: &'a Plan,
    history: &'a History,
    /// Deliveries of each message to each group, in order of time.
    delivered: BTreeMap<(usize, MessageId), Vec<&'a Delivered>>,
    /// Messages with the same deduplication key, of which only one may be stored.
    same: BTreeMap<SameKey, Vec<MessageId>>,
    /// Message at each offset, as far as a client was told.
    places: BTreeMap<(ShardId, Offset), MessageId>,
    /// The lowest offset at which each message was seen.
    accepted_as: BTreeMap<MessageId, Offset>,
    /// Messages that their group may have received again after it gave them up.
    redriven: BTreeSet<(usize, MessageId)>,
}

/// Address, shard and deduplication key.
type SameKey = (usize, ShardId, u64);

impl<'a> Case<'a> {
    fn new(plan: &'a Plan, history: &'a History) -> Self {
        let mut delivered: BTreeMap<(usize, MessageId), Vec<&Delivered>> = BTreeMap::new();
        for one in &history.delivered {
            delivered.entry((one.group, one.id)).or_default().push(one);
        }
        let mut same: BTreeMap<SameKey, Vec<MessageId>> = BTreeMap::new();
        for (id, key) in history.sent.keys().filter_map(|id| Some((id, same_key(history, id)?))) {
            same.entry(key).or_default().push(*id);
        }
        let reported = history.sent.iter().filter_map(|(id, sent)| match sent.outcome {
            PublishOutcome::Stored(Some(offset)) => Some(((sent.shard, offset), *id)),
            _ => None,
        });
        let seen = history
            .delivered
            .iter()
            .map(|delivered| ((delivered.shard, delivered.offset), delivered.id));
        let all = reported.chain(seen);
        let mut accepted_as = BTreeMap::new();
        for ((_, offset), id) in all.clone() {
            let lowest = accepted_as.entry(id).or_insert(offset);
            *lowest = offset.min(*lowest);
        }
        let (places, redriven) = (all.collect(), BTreeSet::new());
        let mut case = Self { plan, history, delivered, same, places, accepted_as, redriven };
        let redriven = history.redrives.iter();
        case.redriven =
            redriven.filter_map(|one| Some((one.group, redrives::message(&case, one)?))).collect();
        case
    }

    /// The place of a delivery in the order of its group: the offset at which the shard accepted
    /// the message. `None`: a redrive may have put it at the tail. The reference model checks that.
    fn position(&self, delivered: &Delivered) -> Option<Offset> {
        let is_redriven =
            delivered.attempt.0 > 1 && self.redriven.contains(&(delivered.group, delivered.id));
        (!is_redriven).then(|| self.accepted_as[&delivered.id])
    }

    fn key_of(&self, delivered: &Delivered) -> Option<u64> {
        self.history.sent.get(&delivered.id)?.key
    }

    /// Messages that count as the same as `id` because of their deduplication key, itself included.
    fn same_as(&self, id: &MessageId) -> &[MessageId] {
        same_key(self.history, id).and_then(|key| self.same.get(&key)).map_or(&[], Vec::as_slice)
    }

    /// The group that reads the dead letters of `address`, if there is one.
    fn dead_letter_reader(&self, address: usize) -> Option<usize> {
        self.history.groups.iter().position(|group| group.dead && group.address == address)
    }

    /// Whether `group` received the message or gave it up. In the second case the reader of dead
    /// letters received it, with the group's name.
    fn reached(&self, group: usize, id: MessageId) -> bool {
        if self.delivered.contains_key(&(group, id)) {
            return true;
        }
        let of = &self.history.groups[group];
        let Some(dead_letter_reader) = self.dead_letter_reader(of.address) else { return false };
        let prefix = format!("group {}:", of.name);
        self.delivered.get(&(dead_letter_reader, id)).is_some_and(|dead_letters| {
            dead_letters.iter().any(|dead_letter| dead_letter.dead_reason.starts_with(&prefix))
        })
    }
}

fn same_key(history: &History, id: &MessageId) -> Option<SameKey> {
    let sent = history.sent.get(id)?;
    Some((sent.address, sent.shard, sent.dedup_key?))
}

/// A checker: its name, and the function that finds violations.
type Checker = (&'static str, fn(&Case<'_>) -> Vec<String>);

const CHECKERS: &[Checker] = &[
    ("loss", loss::check),
    ("integrity", integrity::check),
    ("duplicates", duplicates::check),
    ("dedup_keys", dedup_keys::check),
    ("order", order::check),
    ("redeliveries", redeliveries::check),
    ("outcomes", outcomes::check),
    ("offsets", offsets::check),
    ("settlements", settlements::check),
    ("dead_letters", dead_letters::check),
    ("redrives", redrives::check),
];

/// All violations in `history`, including those recorded during the run.
pub fn check_all(plan: &Plan, history: &History) -> Vec<Violation> {
    let mut violations = history.violations.clone();
    if plan.mix.is_some() {
        violations.extend(history.observed.check(plan).into_iter().take(SHOWN_MAX));
        return violations;
    }
    if plan.checks_survival || plan.jobs.is_some() {
        return violations;
    }
    let case = Case::new(plan, history);
    for (checker, find) in CHECKERS {
        let found = find(&case);
        let more = found.len().saturating_sub(SHOWN_MAX);
        violations
            .extend(found.into_iter().take(SHOWN_MAX).map(|what| Violation { checker, what }));
        if more > 0 {
            violations.push(Violation { checker, what: format!("and {more} more") });
        }
    }
    violations
}

#[cfg(test)]
pub(crate) mod tests {
    use swarmmq_engine::node::bug::Bugs;
    use swarmmq_protocol::id::{
        Attempt, LaneId, Offset, ProducerEpoch, ProducerId, Sequence, ShardId, Term,
    };

    use swarmmq_session::consumer::SettleResult;

    use super::*;
    use crate::history::{Group, PublishOutcome, Sent, Settlement};

    /// Message `n`, from 1, of one producer in shard 0.
    pub(crate) fn id(n: u64) -> MessageId {
        MessageId {
            producer: ProducerId(7),
            epoch: ProducerEpoch(1),
            lane: LaneId(0),
            sequence: Sequence(n),
        }
    }

    /// The first delivery of message `n` at step `10 * n`, not settled.
    pub(crate) fn delivered(n: u64) -> Delivered {
        Delivered {
            step: 10 * n,
            at: 0,
            group: 0,
            consumer: 1,
            term: Term(1),
            id: id(n),
            shard: ShardId(0),
            offset: Offset(n),
            attempt: Attempt(1),
            late: false,
            hash: Some(n),
            dead_reason: String::new(),
            settlement: None,
            result: None,
            result_at: 0,
            lease_expired: None,
            died: None,
            failures: 0,
        }
    }

    /// The same, acknowledged one step later and confirmed two steps later.
    pub(crate) fn acked(n: u64) -> Delivered {
        let delivered = delivered(n);
        let step = delivered.step;
        Delivered {
            settlement: Some((step + 1, Settlement::Ack)),
            result: Some((step + 2, SettleResult::Done)),
            ..delivered
        }
    }

    /// A correct history: three stored messages with key 1 in address `address`, each acknowledged
    /// once.
    pub(crate) fn good(address: usize) -> History {
        let mut history = History::default();
        for n in 1..=3 {
            let outcome = PublishOutcome::Stored(Some(Offset(n)));
            history.sent.insert(
                id(n),
                Sent {
                    address,
                    shard: ShardId(0),
                    key: Some(1),
                    dedup_key: None,
                    hash: n,
                    at: 0,
                    outcome,
                },
            );
            history.delivered.push(acked(n));
        }
        history.groups.push(Group { address, dead: false, name: "alpha".into() });
        history.groups.push(Group { address, dead: true, name: "dlq-reader".into() });
        history.required_groups = vec![0];
        history
    }

    /// Names of the checkers that report violations.
    pub(crate) fn violated(history: &History) -> Vec<&'static str> {
        let plan = Plan::new(1, Bugs::NONE);
        let mut names: Vec<&str> =
            check_all(&plan, history).into_iter().map(|violation| violation.checker).collect();
        names.dedup();
        names
    }

    #[test]
    fn a_correct_history_has_no_violations() {
        for address in 0..3 {
            assert_eq!(violated(&good(address)), [""; 0]);
        }
    }
}
