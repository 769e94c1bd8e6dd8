//! Which groups a principal may use, and whose dead letters it may read.
//!
//! The dead letters of all groups of an address share one queue. Lists and peeks leave out those of
//! closed groups. A group of that queue gets all letters, so it needs the right to all.

use std::collections::BTreeSet;

use swarmmq_admin::{
    access::{Rule, Verb},
    dead_letter::DeadLetterPage,
    message::{ListedMessage, MessagePage, StoredMessage},
};
use swarmmq_catalog::{Catalog, closed_groups::Barrier};
use swarmmq_protocol::id::{Address, GroupName};

use super::{Denied, Rights};

const LETTERS_OF_OTHERS: &str = "a group of this queue gets the dead letters of all groups, and some of those are closed to this principal\nnext: read its own with `swarmmq dlq ls`, and put them back with `swarmmq dlq redrive`";

impl Rights<'_> {
    /// Checks that it may do all of `verbs` in a group, which need not exist yet.
    pub(crate) fn check_group(
        self,
        catalog: &Catalog,
        verbs: &[Verb],
        address: &Address,
        group: &GroupName,
    ) -> Result<(), Denied> {
        let text = address.as_str();
        if let Some(verb) = verbs.iter().find(|verb| !self.allows(**verb, Some(text))) {
            return Err(Denied::rule(*verb, Some(text)));
        }
        if address.reply_parts().is_some_and(|reply| reply.requester == self.name) {
            return Ok(());
        }
        self.check_open(catalog, address, group)?;
        match verbs.iter().find(|verb| !self.rules.allow_in_group(**verb, text, group)) {
            Some(verb) => Err(Denied::in_group(verb.text(), address, group)),
            None => Ok(()),
        }
    }

    /// Checks that a group is not closed to it, whatever its verbs are.
    pub(crate) fn check_open(
        self,
        catalog: &Catalog,
        address: &Address,
        group: &GroupName,
    ) -> Result<(), Denied> {
        if address.is_dead_letter() && !self.reads_all_letters(catalog, &address.base()) {
            let denied = Denied::rule(Verb::Consume, Some(address.as_str()));
            return Err(Denied { why: LETTERS_OF_OTHERS, ..denied });
        }
        let why = match catalog.barrier(self.name, self.rules, address, group) {
            None => return Ok(()),
            Some(Barrier::Confined) => {
                "its rules for this address name other groups, and it has only those\nnext: name its own group, as with --group"
            }
            Some(Barrier::Named) => {
                "the group is closed, because a rule of another principal names it"
            }
            Some(Barrier::Created) => {
                "the group is closed, because another principal has created it"
            }
        };
        Err(Denied { why, ..Denied::in_group("use", address, group) })
    }

    /// Checks that it may see what `group` has done with messages, and its dead letters.
    pub(crate) fn check_reading(
        self,
        catalog: &Catalog,
        address: &Address,
        group: &GroupName,
    ) -> Result<(), Denied> {
        if self.oversees_letters(address) {
            Ok(())
        } else {
            self.check_open(catalog, address, group)
        }
    }

    /// The groups of `address` that are closed to others, and in which it may settle.
    pub(crate) fn own_groups(self, catalog: &Catalog, address: &Address) -> BTreeSet<GroupName> {
        let existing = catalog.addresses.get(address).into_iter().flat_map(|it| it.groups.keys());
        let is_own =
            |group: &&GroupName| catalog.is_own_group(self.name, self.rules, address, group);
        existing.filter(is_own).cloned().collect()
    }

    /// Checks that it administrates `address`, or that `group` is its own. `None`: any group.
    pub(crate) fn check_own(
        self,
        catalog: &Catalog,
        address: &Address,
        group: Option<&GroupName>,
    ) -> Result<(), Denied> {
        let is_allowed = self.allows(Verb::Admin, Some(address.as_str()))
            || !address.is_dead_letter() && {
                let own = self.own_groups(catalog, address);
                group.map_or(!own.is_empty(), |group| own.contains(group))
            };
        if is_allowed { Ok(()) } else { Err(Denied::rule(Verb::Admin, Some(address.as_str()))) }
    }

    /// Whether it administrates `address`, or has a rule for the dead-letter queue itself.
    fn oversees_letters(self, address: &Address) -> bool {
        let names_queue = |rule: &Rule| {
            rule.verb == Verb::Consume
                && rule.pattern.as_str().strip_suffix(".dlq") == Some(address.as_str())
        };
        self.allows(Verb::Admin, Some(address.as_str())) || self.rules.0.iter().any(names_queue)
    }

    fn reads_all_letters(self, catalog: &Catalog, address: &Address) -> bool {
        self.oversees_letters(address) || !catalog.has_barrier(self.name, self.rules, address)
    }

    /// The groups of `address` whose dead letters it may read. `None`: all, also removed ones.
    pub(crate) fn readable_letters(
        self,
        catalog: &Catalog,
        address: &Address,
    ) -> Option<BTreeSet<GroupName>> {
        if self.reads_all_letters(catalog, address) {
            return None;
        }
        let existing = catalog.addresses.get(address).into_iter().flat_map(|it| it.groups.keys());
        let open = existing.filter(|group| self.check_open(catalog, address, group).is_ok());
        Some(open.chain(self.rules.groups_at(address.as_str())).cloned().collect())
    }

    /// Removes the dead letters that it may not read.
    pub(crate) fn hide_letters(self, catalog: &Catalog, of: &Address, page: &mut DeadLetterPage) {
        if let Some(readable) = self.readable_letters(catalog, &of.base()) {
            page.letters.retain(|letter| readable.contains(&letter.group));
        }
    }

    /// The same for a list of messages.
    pub(crate) fn hide_listed(self, catalog: &Catalog, of: &Address, page: &mut MessagePage) {
        let Some(readable) = self.readable_letters(catalog, &of.base()) else { return };
        let is_readable = |message: &ListedMessage| match &message.progress {
            Some(progress) if progress.dead_letter.is_some() => readable.contains(&progress.group),
            _ => !of.is_dead_letter(),
        };
        page.messages.retain(is_readable);
    }

    /// Removes position and reason of the dead letters of `message` that it may not read.
    pub(crate) fn hide_reasons(self, catalog: &Catalog, message: &mut StoredMessage) {
        let Some(readable) = self.readable_letters(catalog, &message.address.base()) else {
            return;
        };
        for progress in message.groups.iter_mut().filter(|it| !readable.contains(&it.group)) {
            progress.dead_letter = None;
        }
    }
}

impl Denied {
    /// The refusal of a request that lacks the rule `verb` for a group.
    fn in_group(verb: &'static str, address: &Address, group: &GroupName) -> Self {
        let plain = Self::rule(Verb::Consume, Some(address.as_str()));
        let prefix = if plain.address == ">" { "*" } else { &plain.address };
        Self { verb, address: format!("{prefix}@{group}"), ..plain }
    }
}
