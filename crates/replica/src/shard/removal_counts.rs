//! The counts of the latest removals of queues and groups, for requests that arrive second.
//!
//! A leader removes what the catalog has lost without being asked (`leader/removal`). It can be
//! faster than the operator's request, which would then report that nothing was deleted (promise
//! P1). This is local: every replica collects it from the entries that it applies.

use std::collections::VecDeque;

use swarmmq_protocol::id::{Address, GroupName};
use swarmmq_queues::{event::Event, outcome::Outcome};

/// Removals that are remembered. The request follows within a round trip.
const REMEMBERED_MAX: usize = 256;

#[derive(Debug)]
struct Removal {
    address: Address,
    group: Option<GroupName>,
    revision: u64,
    count: u64,
}

/// The latest removals that deleted messages, oldest first.
#[derive(Debug, Default)]
pub(super) struct RemovalCounts(VecDeque<Removal>);

impl RemovalCounts {
    /// The response to `event`: its `outcome`, or the count of the entry that did its work before.
    pub(super) fn respond(&mut self, event: &Event, outcome: Outcome) -> Outcome {
        let (address, group, revision) = match event {
            Event::QueueRemoved { address, revision } => (address, None, *revision),
            Event::GroupRemoved { address, group, revision } => (address, Some(group), *revision),
            _ => return outcome,
        };
        match outcome {
            Outcome::Count(count @ 1..) => {
                if self.0.len() == REMEMBERED_MAX {
                    self.0.pop_front();
                }
                let (address, group) = (address.clone(), group.cloned());
                self.0.push_back(Removal { address, group, revision, count });
                outcome
            }
            Outcome::Refused(_) => {
                // A later revision removes a later namesake.
                let is_same = |done: &&Removal| {
                    (&done.address, done.group.as_ref()) == (address, group)
                        && revision <= done.revision
                };
                self.0.iter().find(is_same).map_or(outcome, |done| Outcome::Count(done.count))
            }
            _ => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::error::Code;

    use super::*;

    #[test]
    fn a_removal_that_comes_second_gets_the_count_of_the_first_and_a_later_one_does_not() {
        let removal =
            |revision| Event::QueueRemoved { address: Address::parse("a").unwrap(), revision };
        let (mut counts, missing) =
            (RemovalCounts::default(), Outcome::Refused(Code::NoSuchAddress));
        assert_eq!(counts.respond(&removal(6), Outcome::Count(4)), Outcome::Count(4));
        assert_eq!(counts.respond(&removal(5), missing.clone()), Outcome::Count(4));
        assert_eq!(counts.respond(&removal(8), missing.clone()), missing);
    }
}
