//! Checks that repeated deliveries are marked and not premature. The attempt number of a message in
//! a group rises with each delivery. A message that was held when a term ended is not delivered
//! again before its holder could reclaim it (safety rule 10).

use swarmmq_protocol::limits::RECLAIM_WINDOW;

use super::Case;
use crate::{clock::MILLISECOND, history::Settlement};

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut duplicated = Vec::new();
    let window = RECLAIM_WINDOW.as_nanos() as u64;
    for ((group, id), deliveries) in &case.delivered {
        let dead = case.history.groups[*group].dead;
        let timely: Vec<_> = deliveries.iter().filter(|delivered| !delivered.late).collect();
        for pair in timely.windows(2) {
            let (first, second) = (pair[0], pair[1]);
            // Two groups may give up the same message: it then becomes two dead letters with two
            // offsets.
            if dead && first.offset != second.offset {
                continue;
            }
            let redriven = case.redriven.contains(&(*group, *id));
            if first.offset != second.offset && !redriven {
                duplicated.push(format!(
                    "{id} was delivered at offsets {} and {} to group {group}",
                    first.offset.0, second.offset.0
                ));
            }
            if second.attempt <= first.attempt {
                duplicated.push(format!(
                    "{id} was delivered to group {group} as attempt {} in term {} at {} ms after attempt {} in term {} at {} ms",
                    second.attempt.0,
                    second.term.0,
                    second.at / MILLISECOND,
                    first.attempt.0,
                    first.term.0,
                    first.at / MILLISECOND
                ));
            }
            let led_term = case.history.leader_terms.get(&(second.shard, second.term));
            let began = led_term.map_or(0, |led_term| led_term.at);
            // A consumer that reclaimed the message, even after a late delivery, may have returned
            // it since.
            let given_back = deliveries.iter().any(|earlier| {
                earlier.step >= first.step
                    && matches!(earlier.settlement, Some((step, Settlement::Nack)) if step < second.step)
            });
            // If there were attempts in between that no consumer received, the first holder had
            // lost the message long before.
            let next = second.attempt.0 == first.attempt.0 + 1;
            let lease_expired = first.lease_expired.is_some_and(|step| step <= second.step);
            let returned = case.history.had_returned(first, second.term);
            // A message that became a dead letter in between had no holder any more.
            let over = given_back || lease_expired || returned || redriven;
            if next && first.term < second.term && second.at < began + window && !over {
                duplicated.push(format!(
                    "{id} was delivered to group {group} again {} ms after term {} began: its holder since {} ms in term {} could not reclaim it",
                    second.at.saturating_sub(began) / MILLISECOND,
                    second.term.0,
                    first.at / MILLISECOND,
                    first.term.0
                ));
            }
        }
    }
    duplicated
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{Attempt, Offset, ShardId, Term};

    use super::super::tests::{acked, delivered, good, violated};
    use crate::{
        clock::SECOND,
        history::{LeaderTerm, Settlement},
    };

    #[test]
    fn a_second_delivery_without_a_higher_attempt_is_a_duplicate() {
        let mut history = good(2);
        history.delivered[0] = delivered(1);
        let mut again = acked(1);
        again.step = 50;
        history.delivered.push(again);
        assert!(violated(&history).contains(&"duplicates"));
        let last = history.delivered.last_mut().unwrap();
        last.attempt = Attempt(2);
        last.settlement = None;
        last.result = None;
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn one_message_at_two_offsets_is_a_duplicate() {
        let mut history = good(2);
        let mut again = delivered(1);
        again.offset = Offset(8);
        again.attempt = Attempt(2);
        history.delivered.push(again);
        assert!(violated(&history).contains(&"duplicates"));
    }

    #[test]
    fn a_new_leader_waits_until_consumers_can_reclaim() {
        let mut history = good(2);
        history.delivered[0] = delivered(1);
        let led_term = LeaderTerm { at: 10 * SECOND, host: 0, boot: 2 };
        history.leader_terms.insert((ShardId(0), Term(2)), led_term);
        let mut again = delivered(1);
        again.attempt = Attempt(2);
        again.term = Term(2);
        again.step = 60;
        again.at = 11 * SECOND;
        history.delivered.push(again);
        assert_eq!(violated(&history), ["duplicates"]);
        history.delivered[0].settlement = Some((11, Settlement::Nack));
        assert_eq!(violated(&history), [""; 0]);
        history.delivered[0].settlement = Some((11, Settlement::Ack));
        assert_eq!(violated(&history), ["duplicates"]);
        // Its lease had expired before the term began, and that was logged.
        history.returned.insert((ShardId(0), Term(2), 0, Offset(1)), Attempt(2));
        assert_eq!(violated(&history), [""; 0]);
        history.returned.clear();
        // The lease had expired, and its holder knew.
        history.delivered[0].lease_expired = Some(60);
        assert_eq!(violated(&history), [""; 0]);
        history.delivered[0].lease_expired = Some(61);
        assert_eq!(violated(&history), ["duplicates"]);
        history.delivered.last_mut().unwrap().at = 12 * SECOND;
        assert_eq!(violated(&history), [""; 0]);
    }
}
