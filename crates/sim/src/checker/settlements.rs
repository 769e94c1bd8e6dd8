//! Checks that settled messages stay settled. After a confirmed acknowledgement the group never
//! receives the message again. Only one of its consumers is told that its acknowledgement counted,
//! and it counts only while that consumer has the lease.

use swarmmq_protocol::limits::RECLAIM_WINDOW;
use swarmmq_session::consumer::SettleResult;

use super::Case;
use crate::history::{Delivered, Settlement};

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut undone = Vec::new();
    for ((group, id), deliveries) in &case.delivered {
        let mut settled: Option<&Delivered> = None;
        for delivered in deliveries {
            let Some((confirmed, settled_step)) = confirmed(delivered) else { continue };
            // An operator may have redriven a message that was given up.
            let gave_up = matches!(delivered.settlement, Some((_, Settlement::DeadLetter)));
            if gave_up && case.redriven.contains(&(*group, *id)) {
                continue;
            }
            if let Some(first) = settled
                && first.offset == delivered.offset
            {
                undone.push(format!("{id} was settled twice in group {group}"));
            }
            settled = Some(delivered);
            for other in deliveries.iter().filter(|other| other.offset == delivered.offset) {
                if other.step > confirmed && !other.late && !std::ptr::eq(*other, *delivered) {
                    undone.push(format!("{id} was settled in group {group}, and given again"));
                }
                if held_by_another(case, *group, other, delivered, settled_step) {
                    undone.push(format!(
                        "{id} was settled in group {group} while another consumer had it"
                    ));
                }
            }
        }
    }
    undone
}

/// Steps at which a final settlement was confirmed and requested.
fn confirmed(delivered: &Delivered) -> Option<(u64, u64)> {
    match (delivered.settlement, delivered.result) {
        (
            Some((settled_step, Settlement::Ack | Settlement::DeadLetter)),
            Some((confirmed, SettleResult::Done)),
        ) => Some((confirmed, settled_step)),
        _ => None,
    }
}

/// Whether `other` certainly had the lease when the consumer of `delivered` settled. Before that
/// settlement was confirmed, `other` had received the message within half a lease and within the
/// reclaim window. It had requested no settlement yet, and no new term of the shard had begun.
/// Later the consumer of `delivered` may have got a newer lease for a message that it still held;
/// then no other consumer has one.
fn held_by_another(
    case: &Case<'_>,
    group: usize,
    other: &Delivered,
    delivered: &Delivered,
    settled_step: u64,
) -> bool {
    let address = case.history.groups[group].address;
    let lease =
        case.plan.addresses[address].settings.lease.map_or(0, |lease| lease.as_nanos() as u64);
    !other.late
        && other.consumer != delivered.consumer
        && delivered.step < other.step
        && other.step < settled_step
        && other.settlement.is_none_or(|(step, _)| step > settled_step)
        && delivered.result_at < other.at + (lease / 2).min(RECLAIM_WINDOW.as_nanos() as u64)
        && case
            .history
            .next_term(other.shard, other.term)
            .is_none_or(|next| next.at > delivered.result_at)
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::Attempt;
    use swarmmq_session::consumer::SettleResult;

    use super::super::tests::{acked, delivered, good, violated};
    use crate::{clock::SECOND, history::Settlement};

    #[test]
    fn no_message_returns_after_a_confirmed_acknowledgement() {
        let mut history = good(2);
        let mut again = delivered(1);
        again.step = 60;
        again.attempt = Attempt(2);
        history.delivered.push(again);
        assert_eq!(violated(&history), ["settlements"]);
        history.delivered[0].result = Some((70, SettleResult::LeaseLost));
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn only_one_acknowledgement_counts() {
        let mut history = good(2);
        history.delivered[0].settlement = Some((70, Settlement::Ack));
        history.delivered[0].result = Some((71, SettleResult::Done));
        let mut again = acked(1);
        again.step = 60;
        again.attempt = Attempt(2);
        again.settlement = Some((61, Settlement::Ack));
        history.delivered.push(again);
        assert_eq!(violated(&history), ["settlements"]);
        history.delivered[3].result = Some((62, SettleResult::LeaseLost));
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn a_consumer_without_the_lease_cannot_settle() {
        let mut history = good(2);
        history.delivered[0].settlement = Some((70, Settlement::Ack));
        history.delivered[0].result_at = 11 * SECOND;
        history.delivered[0].result = Some((71, SettleResult::Done));
        let mut again = delivered(1);
        again.step = 60;
        again.at = 10 * SECOND;
        again.consumer = 2;
        again.attempt = Attempt(2);
        history.delivered.push(again);
        assert_eq!(violated(&history), ["settlements"]);
        history.delivered[3].at = SECOND;
        assert_eq!(violated(&history), [""; 0]);
    }
}
