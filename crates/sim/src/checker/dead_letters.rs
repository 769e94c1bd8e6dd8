//! Checks dead letters: each message that a consumer dead-lettered is there with the name of its
//! group, and no other message is.

use swarmmq_session::consumer::SettleResult;

use super::Case;
use crate::history::Settlement;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut wrong = Vec::new();
    for delivered in &case.history.delivered {
        let group = &case.history.groups[delivered.group];
        if group.dead {
            if !delivered.dead_reason.starts_with("group ") {
                wrong.push(format!(
                    "dead letter {} names no group: {:?}",
                    delivered.id, delivered.dead_reason
                ));
            }
            continue;
        }
        if !delivered.dead_reason.is_empty() {
            wrong.push(format!("{} is a dead letter in group {}", delivered.id, group.name));
        }
        let redriven = case.redriven.contains(&(delivered.group, delivered.id));
        let gave_up = !redriven
            && matches!(delivered.settlement, Some((_, Settlement::DeadLetter)))
            && matches!(delivered.result, Some((_, SettleResult::Done)));
        if !gave_up {
            continue;
        }
        let prefix = format!("group {}:", group.name);
        let dead_letters = case
            .dead_letter_reader(group.address)
            .and_then(|of| case.delivered.get(&(of, delivered.id)));
        let there = dead_letters.is_some_and(|dead_letters| {
            dead_letters.iter().any(|one| one.dead_reason.starts_with(&prefix))
        });
        if !there {
            wrong.push(format!(
                "{} was dead-lettered by group {} but is no dead letter",
                delivered.id, group.name
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::super::tests::{delivered, good, violated};
    use crate::history::Settlement;

    #[test]
    fn a_message_that_was_given_up_becomes_a_dead_letter() {
        let mut history = good(2);
        history.delivered[0].settlement = Some((11, Settlement::DeadLetter));
        assert_eq!(violated(&history), ["dead_letters"]);
        let mut letter = delivered(1);
        letter.group = 1;
        letter.offset.0 = 50;
        letter.dead_reason = "group alpha: because".into();
        history.delivered.push(letter);
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn no_group_receives_a_dead_letter_as_a_normal_message() {
        let mut history = good(2);
        history.delivered[0].dead_reason = "group alpha: because".into();
        assert_eq!(violated(&history), ["dead_letters"]);
    }
}
