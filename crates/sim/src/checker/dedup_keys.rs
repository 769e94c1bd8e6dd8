//! Checks that each group receives only one of the messages to an address with the same
//! deduplication key.

use super::Case;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut duplicated = Vec::new();
    for ((_, _, key), messages) in &case.same {
        for group in 0..case.history.groups.len() {
            let mut delivered =
                messages.iter().filter(|id| case.delivered.contains_key(&(group, **id)));
            if let (Some(first), Some(second)) = (delivered.next(), delivered.next()) {
                duplicated.push(format!(
                    "{first} and {second} have deduplication key {key}; group {group} got both"
                ));
            }
        }
    }
    duplicated
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::Offset;

    use super::super::tests::{good, id, violated};
    use crate::history::{History, PublishOutcome};

    /// The first two of three messages have the same deduplication key.
    fn twice() -> History {
        let mut history = good(0);
        for n in [1, 2] {
            history.sent.get_mut(&id(n)).unwrap().dedup_key = Some(5);
        }
        history
    }

    #[test]
    fn delivering_two_messages_with_one_deduplication_key_is_a_violation() {
        assert_eq!(violated(&twice()), ["dedup_keys"]);
    }

    #[test]
    fn delivering_one_of_them_is_enough_and_delivering_none_is_a_loss() {
        let mut history = twice();
        history.delivered.remove(1);
        history.sent.get_mut(&id(2)).unwrap().outcome = PublishOutcome::Stored(Some(Offset(1)));
        assert_eq!(violated(&history), [""; 0]);
        history.delivered.remove(0);
        assert_eq!(violated(&history), ["loss"]);
    }
}
