//! Checks that every delivered message was sent: it can be decrypted, has the content that its
//! producer sent, and arrives at the address it was sent to.

use super::Case;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut invalid = Vec::new();
    for delivered in &case.history.delivered {
        let id = delivered.id;
        let address = case.history.groups[delivered.group].address;
        match case.history.sent.get(&id) {
            None => invalid.push(format!("{id} was delivered but never sent")),
            Some(_) if delivered.hash.is_none() => {
                invalid.push(format!("{id} cannot be decrypted"))
            }
            Some(sent) if delivered.hash != Some(sent.hash) => {
                invalid.push(format!("{id} differs from what was sent"));
            }
            Some(sent) if sent.address != address => {
                invalid.push(format!(
                    "{id} was sent to address {} and delivered at {address}",
                    sent.address
                ));
            }
            Some(_) => {}
        }
    }
    invalid
}

#[cfg(test)]
mod tests {
    use super::super::tests::{good, id, violated};

    #[test]
    fn unsent_altered_undecryptable_and_misplaced_messages_are_violations() {
        let corrupt: [fn(&mut crate::history::History); 4] = [
            |history| {
                history.sent.remove(&id(2));
            },
            |history| history.delivered[1].hash = Some(99),
            |history| history.delivered[1].hash = None,
            |history| history.groups[0].address = 1,
        ];
        for corrupt in corrupt {
            let mut history = good(0);
            corrupt(&mut history);
            assert!(violated(&history).contains(&"integrity"));
        }
    }
}
