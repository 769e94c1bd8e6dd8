//! What a roster with key scheme 2 withholds from new readers: the keys of messages that are gone.

use std::collections::BTreeSet;

use swarmmq_admin::{
    access::{Pattern, Verb},
    key_uses::KeyUses,
    roster::{Members, Roster},
};

/// The prefixes that a principal may consume among the `new` members, and not among the `old`.
pub fn new_reader_prefixes(old: &Members, new: &Members) -> Vec<Pattern> {
    let mut gained = BTreeSet::new();
    for (name, member) in new {
        let could_read = |prefix: &Pattern| {
            old.get(name).is_some_and(|old| old.rules.allows(Verb::Consume, Some(prefix.as_str())))
        };
        gained
            .extend(member.rules.prefixes(Verb::Consume).into_iter().filter(|it| !could_read(it)));
    }
    gained.into_iter().collect()
}

/// Wherever one of the `earlier` rosters has grants.
pub(crate) fn granted(earlier: &[&Roster]) -> KeyUses {
    let mut uses = KeyUses::default();
    earlier.iter().for_each(|roster| uses.merge(KeyUses::granted_by(roster)));
    uses
}

/// Where epochs that have ended may have grants in the next roster: where they have some now, and
/// where their messages are `stored`. For a new reader only the latter counts, if it is known.
pub(crate) fn grantable(
    earlier: &[&Roster],
    members: &Members,
    stored: Option<&KeyUses>,
) -> KeyUses {
    let mut uses = granted(earlier);
    if let Some(stored) = stored {
        uses.remove(&new_reader_prefixes(&earlier[0].contents.members, members));
        uses.merge(stored.clone());
    }
    uses
}
