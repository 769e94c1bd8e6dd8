//! Checks what happens to the messages that a consumer held when its process died. They return
//! oldest first. Of those that its application had not begun, at most one counts a failed attempt:
//! the one that may have killed the process before it could report it (safety rule 8).

use std::collections::BTreeMap;

use swarmmq_protocol::{
    id::{Attempt, Offset, ShardId},
    limits::RECLAIM_WINDOW,
    order::Order,
};

use super::Case;
use crate::{
    clock::MILLISECOND,
    history::{Delivered, Lost},
};

type Deliveries<'a> = BTreeMap<(usize, ShardId, Offset, Attempt), &'a Delivered>;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let delivered = case.history.delivered.iter();
    let delivered: Deliveries<'_> = delivered
        .map(|delivered| {
            ((delivered.group, delivered.shard, delivered.offset, delivered.attempt), delivered)
        })
        .collect();
    let mut wrong = Vec::new();
    for lost in case.history.lost.iter().filter(|lost| !case.history.groups[lost.group].dead) {
        check_attempts(lost, &delivered, &mut wrong);
        if case.plan.addresses[case.history.groups[lost.group].address].order == Order::Total {
            check_order(case, lost, &delivered, &mut wrong);
        }
    }
    wrong
}

fn check_attempts(lost: &Lost, delivered: &Deliveries<'_>, out: &mut Vec<String>) {
    let counted = lost.messages.iter().filter(|(offset, attempt, failures)| {
        let key = |attempt| (lost.group, lost.shard, *offset, attempt);
        let next = delivered.get(&key(Attempt(attempt.0 + 1)));
        !delivered.contains_key(&key(*attempt))
            && next.is_some_and(|next| next.failures > *failures)
    });
    let counted: Vec<u64> = counted.map(|(offset, ..)| offset.0).collect();
    if counted.len() > 1 {
        out.push(format!(
            "messages {counted:?} of group {} in shard {} count a failed attempt; a consumer that died at {} ms had begun none of them",
            lost.group,
            lost.shard.0,
            lost.at / MILLISECOND
        ));
    }
}

/// Checks messages that returned together and went to one consumer in the same term. One that
/// waits for its key lets those of other keys pass.
fn check_order(case: &Case<'_>, lost: &Lost, delivered: &Deliveries<'_>, out: &mut Vec<String>) {
    // A message that returned earlier did so through its own expired lease.
    let together = lost.at + RECLAIM_WINDOW.as_nanos() as u64 - 100 * MILLISECOND;
    let mut returned = Vec::new();
    for (offset, attempt, _) in &lost.messages {
        let key = |attempt| (lost.group, lost.shard, *offset, attempt);
        let was_settled =
            delivered.get(&key(*attempt)).is_some_and(|delivered| delivered.settlement.is_some());
        let next = delivered.get(&key(Attempt(attempt.0 + 1)));
        let next =
            next.filter(|next| !was_settled && next.term == lost.term && next.at >= together);
        returned.extend(next.and_then(|next| Some((case.position(next)?, *next))));
    }
    returned.sort_by_key(|(position, _)| *position);
    let mut last: BTreeMap<(u64, Option<u64>), &Delivered> = BTreeMap::new();
    for (_, next) in returned {
        if let Some(before) = last.insert((next.consumer, case.key_of(next)), next)
            && before.step > next.step
        {
            out.push(format!(
                "consumer {} got offset {} of a dead consumer after offset {}",
                next.consumer, before.offset.0, next.offset.0
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{Attempt, Offset, ShardId, Term};

    use super::super::tests::{good, violated};
    use crate::{
        clock::SECOND,
        history::{History, Lost},
    };

    /// A consumer died before it had begun any of three messages; another one received them.
    fn died() -> History {
        let mut history = good(0);
        for delivered in &mut history.delivered {
            (delivered.attempt, delivered.at) = (Attempt(2), 5 * SECOND);
        }
        let messages = (1..=3).map(|n| (Offset(n), Attempt(1), 0)).collect();
        history.lost.push(Lost {
            group: 0,
            shard: ShardId(0),
            term: Term(1),
            at: SECOND,
            messages,
        });
        history
    }

    #[test]
    fn messages_of_a_dead_consumer_return_in_order() {
        assert_eq!(violated(&died()), [""; 0]);
        let mut history = died();
        (history.delivered[0].step, history.delivered[1].step) = (20, 10);
        assert_eq!(violated(&history), ["redeliveries"]);
        history.delivered[1].term = Term(2);
        assert_eq!(violated(&history), [""; 0], "another leader");
    }

    #[test]
    fn only_one_message_that_was_not_begun_may_count_a_failed_attempt() {
        let mut history = died();
        history.delivered[0].failures = 1;
        assert_eq!(violated(&history), [""; 0]);
        history.delivered[1].failures = 1;
        assert_eq!(violated(&history), ["redeliveries"]);
    }
}
