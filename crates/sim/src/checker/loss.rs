//! Checks that no stored message is lost: every group that existed in time receives it, or gives it
//! up as a dead letter. Of messages with the same deduplication key each group receives one.

use super::Case;
use crate::history::PublishOutcome;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut lost = Vec::new();
    for (id, sent) in &case.history.sent {
        if !matches!(sent.outcome, PublishOutcome::Stored(_)) {
            continue;
        }
        for group in &case.history.required_groups {
            let reached = || {
                case.reached(*group, *id)
                    || case.same_as(id).iter().any(|other| case.reached(*group, *other))
            };
            if case.history.groups[*group].address == sent.address && !reached() {
                lost.push(format!("{id} was stored, and never given to group {group}"));
            }
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::super::tests::{delivered, good, violated};

    #[test]
    fn a_stored_message_that_no_group_received_is_lost() {
        let mut history = good(0);
        history.delivered.remove(1);
        assert_eq!(violated(&history), ["loss"]);
    }

    #[test]
    fn a_dead_letter_counts_as_received_only_for_its_own_group() {
        let mut history = good(0);
        let mut letter = delivered(2);
        letter.group = 1;
        letter.offset.0 = 9;
        letter.dead_reason = "group alpha: 3 failed attempts".into();
        history.delivered[1] = letter;
        assert_eq!(violated(&history), [""; 0]);
        history.delivered[1].dead_reason = "group beta: 3 failed attempts".into();
        assert_eq!(violated(&history), ["loss", "outcomes"]);
    }
}
