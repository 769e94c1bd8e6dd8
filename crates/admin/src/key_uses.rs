//! Where messages of each key epoch are stored. A full roster keeps only the grants for those.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_codec::record;
use swarmmq_protocol::id::KeyId;

use crate::{access::Pattern, roster::Roster};

/// Prefixes in all. That many fit a frame, whatever their length.
const PREFIXES_MAX: usize = 8192;

record! {
    /// For each key epoch, prefixes that cover all of its stored messages.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct KeyUses {
        /// An epoch without a message is missing.
        pub prefixes: BTreeMap<KeyId, BTreeSet<Pattern>>,
    }
}

impl KeyUses {
    /// Wherever `roster` has grants. Nodes accept no message elsewhere.
    pub fn granted_by(roster: &Roster) -> Self {
        let mut uses = Self::default();
        for (id, grants) in &roster.grants {
            grants.iter().for_each(|grant| uses.add(*id, grant.prefix.clone()));
        }
        uses
    }

    /// Notes that a message of epoch `id` may be stored below `prefix`.
    pub fn add(&mut self, id: KeyId, prefix: Pattern) {
        self.prefixes.entry(id).or_default().insert(prefix);
    }

    /// Adds the uses of other shards.
    pub fn merge(&mut self, other: Self) {
        for (id, prefixes) in other.prefixes {
            self.prefixes.entry(id).or_default().extend(prefixes);
        }
    }

    /// Forgets all uses that overlap one of these `prefixes`.
    pub fn remove(&mut self, prefixes: &[Pattern]) {
        for used in self.prefixes.values_mut() {
            used.retain(|used| prefixes.iter().all(|prefix| prefix.intersection(used).is_none()));
        }
    }

    /// Makes it fit a frame: the epochs with most prefixes count as used everywhere.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let mut count: usize = self.prefixes.values().map(BTreeSet::len).sum();
        let mut by_size = Vec::from_iter(self.prefixes.values_mut());
        by_size.sort_by_key(|prefixes| prefixes.len());
        while count > PREFIXES_MAX
            && let Some(largest) = by_size.pop()
        {
            count -= largest.len().saturating_sub(1);
            *largest = [Pattern::All].into();
        }
        self
    }

    /// The parts of the `allowed` prefixes at which epoch `id` is used. None is below another.
    pub fn within(&self, id: KeyId, allowed: &[Pattern]) -> Vec<Pattern> {
        let mut parts = BTreeMap::new();
        for used in self.prefixes.get(&id).into_iter().flatten() {
            let shared = allowed.iter().filter_map(|prefix| prefix.intersection(used));
            parts.extend(shared.map(|part| (part.as_str(), part)));
        }
        let is_widest = |part: &str| wider_prefixes(part).all(|wide| !parts.contains_key(wide));
        let widest = parts.iter().filter(|(text, _)| is_widest(text));
        widest.map(|(_, part)| Pattern::clone(part)).collect()
    }

    /// Whether `roster` lacks a grant that one of these messages needs, and that it could have.
    pub fn exceed(&self, roster: &Roster) -> bool {
        roster.epochs().any(|(id, epoch)| {
            let used = self.within(id, &epoch.prefixes);
            used.iter().any(|prefix| !roster.has_grants(id, prefix.as_str()))
        })
    }
}

/// The other prefixes that cover `prefix`: for `a.b.c` they are `*`, `a` and `a.b`.
pub fn wider_prefixes(prefix: &str) -> impl Iterator<Item = &str> {
    let above = prefix.match_indices('.').map(|(at, _)| &prefix[..at]);
    (prefix != "*").then_some("*").into_iter().chain(above)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(texts: &str) -> Vec<Pattern> {
        texts.split(' ').map(|text| Pattern::parse(text).unwrap()).collect()
    }

    #[test]
    fn uses_count_only_where_the_sender_could_publish() {
        let mut uses = KeyUses::default();
        patterns("a.x a.x.dlq b c").into_iter().for_each(|prefix| uses.add(KeyId(1), prefix));

        assert_eq!(uses.within(KeyId(1), &patterns("a b.y")), patterns("a.x b.y"));
        assert_eq!(uses.within(KeyId(2), &patterns("*")), []);
    }

    #[test]
    fn an_epoch_with_too_many_addresses_counts_as_used_everywhere() {
        let mut uses = KeyUses::default();
        uses.add(KeyId(1), Pattern::parse("a").unwrap());
        for number in 0..PREFIXES_MAX {
            uses.add(KeyId(2), Pattern::parse(&format!("a{number}")).unwrap());
        }

        let bounded = uses.bounded();

        assert_eq!(bounded.within(KeyId(1), &patterns("*")), patterns("a"));
        assert_eq!(bounded.within(KeyId(2), &patterns("*")), patterns("*"));
    }
}
