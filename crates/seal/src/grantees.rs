//! Who gets which key of an epoch, and how many bytes of the roster that takes.

use std::collections::BTreeMap;

use swarmmq_admin::{access::Pattern, key_uses::wider_prefixes};

use crate::derive::{Secret, SessionKey};

/// Bytes of a grant without its prefix, at most.
const GRANT_BYTES: usize = 2 + 2 + 48;

/// Those who share the key of their grants: one sender, or all readers of a prefix.
pub(crate) struct Grantee {
    pub(crate) number: u16,
    pub(crate) key: Secret,
    pub(crate) cipher: SessionKey,
}

/// The grantees of one roster. Their keys are new in each.
#[derive(Default)]
pub(crate) struct Grantees {
    senders: BTreeMap<String, Grantee>,
    readers: BTreeMap<String, (Pattern, Grantee)>,
}

/// A grant that is not encrypted yet.
pub(crate) struct Planned<'a> {
    pub(crate) grantee: &'a Grantee,
    pub(crate) prefix: Pattern,
}

/// Bytes that `grants` take in a roster, at most.
pub(crate) fn bytes_of(grants: &[Planned<'_>]) -> usize {
    grants.iter().map(|grant| GRANT_BYTES + grant.prefix.as_str().len()).sum()
}

impl Grantees {
    fn next(&self, random: &mut dyn FnMut(&mut [u8])) -> Grantee {
        let count = self.senders.len() + self.readers.len();
        let number = u16::try_from(count).expect("members and rules are limited");
        let key = Secret::filled(|out| random(out));
        Grantee { number, cipher: SessionKey::of(&key), key }
    }

    /// Adds the grantee that is only this principal.
    pub(crate) fn sender(&mut self, name: &str, random: &mut dyn FnMut(&mut [u8])) -> &Grantee {
        let grantee = self.next(random);
        self.senders.entry(name.to_owned()).or_insert(grantee)
    }

    /// The grantee of all readers of `prefix`, which is added if it is new.
    pub(crate) fn readers(
        &mut self,
        prefix: &Pattern,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> &Grantee {
        if !self.readers.contains_key(prefix.as_str()) {
            let grantee = self.next(random);
            self.readers.insert(prefix.as_str().to_owned(), (prefix.clone(), grantee));
        }
        &self.readers[prefix.as_str()].1
    }

    /// The grants of an epoch at `prefixes`, none of which is below another.
    ///
    /// * `sender`: gets its own keys, and comes first. `None`: it is no member any more.
    pub(crate) fn plan(&self, sender: Option<&str>, prefixes: &[Pattern]) -> Vec<Planned<'_>> {
        let mut grants = Vec::new();
        if let Some(grantee) = sender.and_then(|name| self.senders.get(name)) {
            grants
                .extend(prefixes.iter().map(|prefix| Planned { grantee, prefix: prefix.clone() }));
        }
        for prefix in prefixes {
            let covering = wider_prefixes(prefix.as_str()).chain([prefix.as_str()]);
            for (_, grantee) in covering.filter_map(|wide| self.readers.get(wide)) {
                grants.push(Planned { grantee, prefix: prefix.clone() });
            }
            for (narrow, grantee) in self.readers_below(prefix) {
                grants.push(Planned { grantee, prefix: narrow.clone() });
            }
        }
        grants
    }

    fn readers_below(&self, prefix: &Pattern) -> impl Iterator<Item = &(Pattern, Grantee)> {
        let start = match prefix {
            Pattern::All => String::new(),
            Pattern::Under(address) => format!("{address}."),
        };
        let following = self.readers.range(start.clone()..);
        let below = following.take_while(move |(text, _)| text.starts_with(&start));
        below.map(|(_, readers)| readers).filter(|(narrow, _)| *narrow != Pattern::All)
    }
}
