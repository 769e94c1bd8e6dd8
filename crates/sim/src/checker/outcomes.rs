//! Checks that producers were told the truth. A failed message reaches no group; a message with
//! unknown outcome reaches all groups or none.

use super::Case;
use crate::history::PublishOutcome;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut untrue = Vec::new();
    for (id, sent) in &case.history.sent {
        let of_it = |group: &usize| case.history.groups[*group].address == sent.address;
        let somewhere = (0..case.history.groups.len())
            .filter(of_it)
            .find(|group| case.delivered.contains_key(&(*group, *id)));
        let Some(somewhere) = somewhere else { continue };
        if sent.outcome == PublishOutcome::Failed {
            untrue.push(format!(
                "{id} was delivered to group {somewhere}; its sender was told that it failed"
            ));
        }
        for group in case.history.required_groups.iter().filter(|group| of_it(group)) {
            if !case.reached(*group, *id) {
                untrue.push(format!(
                    "{id} was delivered to group {somewhere} but not to group {group}"
                ));
            }
        }
    }
    untrue
}

#[cfg(test)]
mod tests {
    use super::super::tests::{good, id, violated};
    use crate::history::{Group, PublishOutcome};

    #[test]
    fn a_failed_message_is_delivered_to_no_group() {
        let mut history = good(0);
        history.sent.get_mut(&id(2)).unwrap().outcome = PublishOutcome::Failed;
        assert_eq!(violated(&history), ["outcomes"]);
        history.delivered.remove(1);
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn a_message_with_unknown_outcome_is_delivered_to_all_groups_or_none() {
        let mut history = good(0);
        history.groups.push(Group { address: 0, dead: false, name: "beta".into() });
        history.sent.values_mut().for_each(|sent| sent.outcome = PublishOutcome::Unknown);
        assert_eq!(violated(&history), [""; 0]);
        history.required_groups.push(2);
        assert_eq!(violated(&history), ["outcomes"]);
        history.delivered.clear();
        assert_eq!(violated(&history), [""; 0]);
    }
}
