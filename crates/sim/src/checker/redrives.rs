//! Checks that a redriven message reaches its group again, and is no longer a dead letter.

use swarmmq_protocol::id::MessageId;
use swarmmq_session::consumer::SettleResult;

use super::Case;
use crate::history::Redrive;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut wrong = Vec::new();
    for redrive in &case.history.redrives {
        let Some(id) = message(case, redrive) else { continue };
        let Some(reader) = case.dead_letter_reader(case.history.groups[redrive.group].address)
        else {
            continue;
        };
        let letters = case.delivered.get(&(reader, id)).map_or(&[][..], Vec::as_slice);
        let is_it = |delivered: &&&crate::history::Delivered| delivered.offset == redrive.letter;
        let is_settled = letters
            .iter()
            .filter(is_it)
            .any(|letter| matches!(letter.result, Some((_, SettleResult::Done))));
        let deliveries = case.delivered.get(&(redrive.group, id)).map_or(&[][..], Vec::as_slice);
        let came_back = deliveries.iter().any(|delivered| delivered.attempt.0 > redrive.attempts);
        // It may have failed again before its consumer received it.
        let died_again = letters.iter().any(|letter| letter.offset > redrive.letter);
        if is_settled && came_back {
            wrong.push(format!("{id} was settled as a dead letter and also redriven"));
        }
        if !letters.iter().any(|letter| is_it(&letter)) && !came_back && !died_again {
            wrong.push(format!("{id} was redriven to group {} but is lost", redrive.group));
        }
    }
    wrong
}

/// The redriven message, if any client was told its offset.
pub(super) fn message(case: &Case<'_>, redrive: &Redrive) -> Option<MessageId> {
    case.places.get(&(redrive.shard, redrive.origin)).copied()
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{Attempt, Offset, ShardId};
    use swarmmq_session::consumer::SettleResult;

    use super::super::tests::{acked, delivered, good, violated};
    use crate::history::{History, Redrive, Settlement};

    /// Message 1 was given up by its group, and an operator redrives it.
    fn redriven() -> History {
        let mut history = good(2);
        history.delivered[0].settlement = Some((11, Settlement::DeadLetter));
        let (letter, origin) = (Offset(50), Offset(1));
        history.redrives.push(Redrive { shard: ShardId(0), letter, origin, group: 0, attempts: 1 });
        history
    }

    #[test]
    fn a_redriven_message_is_delivered_again() {
        let mut history = redriven();
        assert_eq!(violated(&history), ["redrives"]);
        let mut again = acked(1);
        (again.attempt, again.offset, again.step) = (Attempt(2), Offset(60), 90);
        again.settlement = Some((91, Settlement::Ack));
        again.result = Some((92, SettleResult::Done));
        history.delivered.push(again);
        assert_eq!(violated(&history), [""; 0]);
        history.delivered.last_mut().unwrap().attempt = Attempt(1);
        assert!(violated(&history).contains(&"duplicates"), "it is not flagged");
    }

    #[test]
    fn a_settled_dead_letter_is_not_redriven() {
        let mut history = redriven();
        let mut letter = acked(1);
        (letter.group, letter.offset, letter.step) = (1, Offset(50), 80);
        letter.dead_reason = "group alpha: because".into();
        history.delivered.push(letter);
        assert_eq!(violated(&history), [""; 0], "the reader was faster");
        let mut again = delivered(1);
        (again.attempt, again.step) = (Attempt(2), 90);
        history.delivered.push(again);
        assert_eq!(violated(&history), ["redrives"]);
    }
}
