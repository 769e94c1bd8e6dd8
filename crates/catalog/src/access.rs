//! Access control as the cluster shard remembers it: principals, rules, quotas, ownership and join
//! tokens.
//!
//! No secret is stored here: the roster has public and encrypted keys, and of a join token only the
//! hash is stored. `apply` enforces quotas on things that can be counted for the whole cluster, so
//! that two nodes cannot both grant the last one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    access::{Pattern, Quota, Quotas, Rules},
    roster::{Roster, SCHEDULED_MAX},
};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, KeyId, NodeId, ProducerName},
    limits::JOIN_TOKENS_MAX,
    principal::PrincipalName,
    time::WallTime,
};
use swarmmq_queues::{outcome::Outcome, owner::Owner, share::Share};

use crate::{event::CatalogEvent, members::Member};

record! {
    /// What the cluster knows about one principal.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Principal {
        /// Whether the principal may connect.
        pub enabled: bool,
        /// Its limits.
        pub quotas: Quotas,
        /// What it may do; follows from the roster.
        pub rules: Rules = Rules::default(),
    }
}

variants! {
    /// Something that belongs to the principal that created it.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Owned {
        /// An address.
        Address(Address) = 1,
        /// A group of an address.
        Group(Address, GroupName) = 2,
        /// The name of a named producer, among the names of this principal.
        Producer(PrincipalName, ProducerName) = 3,
    }
}

impl Owned {
    fn quota(&self) -> Quota {
        match self {
            Self::Address(_) => Quota::Addresses,
            Self::Group(..) => Quota::Groups,
            Self::Producer(..) => Quota::Producers,
        }
    }

    fn place(&self) -> usize {
        usize::from(self.quota().to_u8() - Quota::Addresses.to_u8())
    }
}

record! {
    /// Conditions of one join token.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Ticket {
        /// The only node that may use it; `None`: any node.
        pub node: Option<NodeId>,
        /// The token is refused from this time on.
        pub expires_at: WallTime,
    }
}

variants! {
    /// A change of principals or join tokens.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum AccessEvent {
        /// The roster is replaced, if this one follows it. What a removed principal has created has
        /// no owner any more.
        RosterSet {
            /// The new roster.
            roster: Box<Roster>,
            /// Time for which the keys that it replaces are still accepted.
            overlap: Duration,
            /// The quotas of the principals that it adds.
            quotas: BTreeMap<PrincipalName, Quotas>,
        } = 1,
        /// No node stores or accepts a message of these key epochs any more.
        KeysDropped(BTreeSet<KeyId>) = 2,
        /// Quotas of a principal changed.
        Bounded {
            /// Name of the principal.
            name: PrincipalName,
            /// The changed quotas with their new values.
            quotas: Vec<(Quota, u64)>,
        } = 3,
        /// A principal was enabled or disabled.
        Enabled {
            /// Name of the principal.
            name: PrincipalName,
            /// Whether it may connect.
            enabled: bool,
        } = 5,
        /// A principal requested a catalog change that counts against its quotas.
        RequestedBy {
            /// Name of the principal.
            name: PrincipalName,
            /// Creates an address or a group, or starts the next epoch of a named producer.
            event: Box<CatalogEvent>,
        } = 7,
        /// A join token was issued.
        JoinTokenIssued {
            /// SHA-256 of the token's secret.
            hash: [u8; 32],
            /// Conditions of the token.
            ticket: Ticket,
        } = 8,
        /// All join tokens were revoked.
        JoinTokensRevoked = 10,
        /// A node joined with a token, which is used up by that.
        JoinedWith {
            /// SHA-256 of the token's secret.
            hash: [u8; 32],
            /// Number of the node.
            node: NodeId,
            /// What the node reported about itself.
            member: Member,
        } = 9,
        /// A roster waits for the end of an overlap, if it follows the last one that does, or the
        /// one in force.
        RosterScheduled(Box<Roster>) = 150,
    }
    // A principal cannot create anything on behalf of another.
    check |event| match event {
        Self::RequestedBy { event, .. } => !matches!(**event, CatalogEvent::Access(_)),
        _ => true,
    };
}

impl AccessEvent {
    /// Whether applying the event twice has the same effect as applying it once.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::RequestedBy { event, .. } => {
                !matches!(**event, CatalogEvent::ProducerEpochIssued { .. })
            }
            _ => true,
        }
    }
}

record! {
    /// All principals, what belongs to them, and the join tokens.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Access {
        /// `None` only until the first node has joined. Its signature is right.
        pub roster: Option<Roster>,
        /// Its members by name. Root is not listed.
        pub principals: BTreeMap<PrincipalName, Principal>,
        /// Until when the previous key of a member is accepted.
        pub overlaps: BTreeMap<String, WallTime>,
        /// The rosters that end those overlaps, in order. Any other roster discards them. An
        /// extension of the snapshot stores them.
        pub scheduled: Vec<Roster> = Vec::new(),
        /// When each key epoch has ended that was not dropped yet.
        pub ended_keys: BTreeMap<KeyId, WallTime>,
        /// The cluster was restored, and still has an epoch of the old one. It admits only the
        /// master key.
        pub is_restored: bool,
        /// Owners of addresses, groups and producer names. What is not listed has no owner.
        pub owners: BTreeMap<Owned, PrincipalName>,
        /// Unused join tokens by their hash.
        pub tickets: BTreeMap<[u8; 32], Ticket>,
        /// Whether nodes that know the peer secret can join without a token.
        pub open_join: bool,
        /// Number of addresses, groups and producer names per principal, counted from `owners`.
        made: BTreeMap<PrincipalName, [u32; 3]> = BTreeMap::new(),
        /// Principals by the owner of their producers; follows from `principals`.
        names: BTreeMap<Owner, PrincipalName> = BTreeMap::new(),
        /// Where rules name each group; follows from `principals`.
        named_groups: BTreeMap<GroupName, BTreeSet<Pattern>> = BTreeMap::new(),
    }
    check |access| access.roster.as_ref().is_none_or(Roster::is_authentic);
    restore Self::reindex;
}

impl Access {
    /// Takes the principals and key epochs of a `later` state.
    pub fn adopt_roster(&mut self, later: &Self) {
        *self = Self { owners: std::mem::take(&mut self.owners), ..later.clone() };
        self.reindex();
    }

    fn reindex(&mut self) {
        let mut old = std::mem::take(&mut self.principals);
        let members = self.roster.iter().flat_map(|roster| &roster.contents.members);
        for (name, member) in
            members.filter_map(|it| Some((PrincipalName::parse(it.0).ok()?, it.1)))
        {
            let known = old.remove(&name).map(|it| (it.enabled, it.quotas));
            let (enabled, quotas) = known.unwrap_or((true, Quotas::default()));
            self.principals
                .insert(name, Principal { enabled, quotas, rules: member.rules.clone() });
        }
        self.names = self.principals.keys().map(|it| (Owner::named(it), it.clone())).collect();
        self.named_groups.clear();
        for rule in self.principals.values().flat_map(|principal| &principal.rules.0) {
            if let Some(group) = &rule.group {
                self.named_groups.entry(group.clone()).or_default().insert(rule.pattern.clone());
            }
        }
        self.made.clear();
        for (owned, owner) in std::mem::take(&mut self.owners) {
            if self.principals.contains_key(&owner) {
                self.own(&owner, owned);
            }
        }
    }

    /// Replaces the roster. One of another cluster begins anew: nodes use only that of their
    /// own keyring, and propose no other.
    fn set_roster(&mut self, time: WallTime, new: &Roster, overlap: Duration) -> Result<(), Code> {
        if !new.is_authentic() {
            return Err(Code::Forged);
        }
        let old = self
            .roster
            .as_ref()
            .filter(|old| new.masters().any(|master| old.descends_from(&master)));
        // A replaced master key may have proposed it just before its replacement.
        if old.is_some_and(|old| !new.continues_masters_of(old)) {
            return Err(Code::Forged);
        }
        let old = old.map(|old| &old.contents);
        if old.is_some_and(|old| !new.contents.edition.follows(&old.edition)) {
            return Err(Code::Exists);
        }
        let (mut overlaps, mut ended_keys) = (BTreeMap::new(), BTreeMap::new());
        for (name, member) in new.contents.members.iter().filter(|it| it.1.previous_key.is_some()) {
            let before = old.and_then(|old| old.members.get(name));
            let known = before.filter(|it| it.key == member.key).and(self.overlaps.get(name));
            overlaps.insert(name.clone(), known.copied().unwrap_or(time.plus(overlap)));
        }
        for (id, _) in new.epochs().filter(|(_, epoch)| !epoch.is_current) {
            ended_keys.insert(id, self.ended_keys.get(&id).copied().unwrap_or(time));
        }
        let is_old = |id| old.is_some_and(|old| old.epochs.contains_key(&id));
        self.is_restored &= new.epochs().any(|(id, epoch)| epoch.is_current && is_old(id));
        (self.roster, self.overlaps, self.ended_keys) = (Some(new.clone()), overlaps, ended_keys);
        if self.scheduled.first().is_some_and(|first| first.contents == new.contents) {
            self.scheduled.remove(0);
        } else {
            self.scheduled.clear();
        }
        self.reindex();
        Ok(())
    }

    fn schedule(&mut self, new: &Roster) -> Result<(), Code> {
        let mut chain = self.roster.iter().chain(&self.scheduled);
        // A repetition after a lost response.
        if chain.clone().any(|known| known.contents == new.contents) {
            return Ok(());
        }
        let last = chain.next_back().filter(|last| last.master == new.master && new.is_authentic());
        let last = &last.ok_or(Code::Forged)?.contents.edition;
        if new.version() != last.version + 1 || !new.contents.edition.follows(last) {
            return Err(Code::Exists);
        }
        if self.scheduled.len() >= SCHEDULED_MAX {
            return Err(Code::Limit);
        }
        self.scheduled.push(new.clone());
        Ok(())
    }

    /// The first scheduled roster, and when the last overlap ends whose key it lacks. A restored
    /// cluster waits for its operator instead.
    pub fn next_scheduled(&self) -> Option<(&Roster, WallTime)> {
        let next = self.scheduled.first().filter(|_| !self.is_restored)?;
        let members = &next.contents.members;
        let is_ended = |name| members.get(name).is_none_or(|member| member.previous_key.is_none());
        let ends = self.overlaps.iter().filter(|(name, _)| is_ended(*name));
        Some((next, ends.map(|(_, until)| *until).max().unwrap_or(WallTime(0))))
    }

    /// Number of addresses, groups and producer names that belong to a principal.
    pub fn made(&self, name: &PrincipalName) -> [u32; 3] {
        self.made.get(name).copied().unwrap_or_default()
    }

    /// All principals by the owner of their producers. Other producers count as those of root.
    pub fn names(&self) -> &BTreeMap<Owner, PrincipalName> {
        &self.names
    }

    /// The groups that rules name, each with the patterns of those rules.
    pub(crate) fn named_groups(&self) -> &BTreeMap<GroupName, BTreeSet<Pattern>> {
        &self.named_groups
    }

    /// A quota of the principal behind `owner`. 0: it has none.
    pub fn quota(&self, owner: Owner, quota: Quota) -> u64 {
        let principal = self.names.get(&owner).and_then(|name| self.principals.get(name));
        principal.map_or(0, |principal| principal.quotas.of(quota))
    }

    /// Checks whether a token lets `node` join at `time`.
    pub fn check(&self, time: WallTime, hash: &[u8; 32], node: NodeId) -> Result<(), Code> {
        let ticket = self.tickets.get(hash).ok_or(Code::JoinUnknown)?;
        if time >= ticket.expires_at {
            return Err(Code::JoinExpired);
        }
        if ticket.node.is_some_and(|only| only != node) {
            return Err(Code::JoinOtherNode);
        }
        Ok(())
    }

    /// Applies events that concern only principals and tokens. The catalog handles the others.
    pub(crate) fn apply(&mut self, time: WallTime, event: &AccessEvent) -> Outcome {
        match event {
            AccessEvent::RosterSet { roster, overlap, quotas } => {
                // A repetition after a lost response.
                if self.roster.as_ref().is_some_and(|it| it.contents == roster.contents) {
                    return Outcome::Done;
                }
                if let Err(code) = self.set_roster(time, roster, *overlap) {
                    return Outcome::Refused(code);
                }
                for (name, principal) in &mut self.principals {
                    principal.quotas = quotas.get(name).copied().unwrap_or(principal.quotas);
                }
                Outcome::Done
            }
            AccessEvent::RosterScheduled(roster) => {
                self.schedule(roster).map_or_else(Outcome::Refused, |()| Outcome::Done)
            }
            AccessEvent::KeysDropped(ids) => {
                for id in ids.iter().filter(|id| self.ended_keys.remove(id).is_some()) {
                    for roster in self.roster.iter_mut().chain(&mut self.scheduled) {
                        roster.grants.remove(id);
                    }
                }
                Outcome::Done
            }
            AccessEvent::Bounded { name, quotas } => {
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                quotas.iter().for_each(|(quota, value)| principal.quotas.set(*quota, *value));
                Outcome::Done
            }
            AccessEvent::Enabled { name, enabled } => {
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                principal.enabled = *enabled;
                Outcome::Done
            }
            AccessEvent::JoinTokenIssued { hash, ticket } => {
                // Expired tokens are kept while there is space, so that a node with one learns that
                // it has expired.
                if self.tickets.len() >= JOIN_TOKENS_MAX {
                    self.tickets.retain(|_, old| time < old.expires_at);
                }
                if self.tickets.len() >= JOIN_TOKENS_MAX {
                    return Outcome::Refused(Code::Limit);
                }
                self.tickets.insert(*hash, *ticket);
                Outcome::Done
            }
            AccessEvent::JoinTokensRevoked => {
                self.tickets.clear();
                Outcome::Done
            }
            AccessEvent::RequestedBy { .. } | AccessEvent::JoinedWith { .. } => {
                unreachable!("the catalog takes these apart")
            }
        }
    }

    /// Checks whether the quota of `name` allows one more thing like `owned`. Without a quota it
    /// gets its share of the cluster's `table`: the number of such things, and their limit.
    pub(crate) fn may_own(
        &self,
        name: &PrincipalName,
        owned: &Owned,
        table: Option<(usize, usize)>,
    ) -> Result<(), Code> {
        let principal = self.principals.get(name).ok_or(Code::NotAllowed)?;
        let quota = principal.quotas.of(owned.quota());
        let has = u64::from(self.made(name)[owned.place()]);
        let share = |(used, max)| Share { max: max as u64, used: used as u64, own: Some(has) };
        let has_capacity =
            if quota > 0 { has < quota } else { table.map(share).is_none_or(Share::has_capacity) };
        if has_capacity { Ok(()) } else { Err(Code::Quota) }
    }

    /// Makes `name` the owner of `owned`.
    pub(crate) fn own(&mut self, name: &PrincipalName, owned: Owned) {
        self.made.entry(name.clone()).or_default()[owned.place()] += 1;
        self.owners.insert(owned, name.clone());
    }

    /// Removes the owner of something that was deleted.
    pub(crate) fn disown(&mut self, owned: &Owned) {
        if let Some(owner) = self.owners.remove(owned) {
            let made = self.made.get_mut(&owner).expect("every owner has a count");
            made[owned.place()] -= 1;
        }
    }

    /// Removes the owners of a deleted address and its groups. Cost: O(log owned + groups).
    pub(crate) fn disown_address(&mut self, address: &Address) {
        self.disown(&Owned::Address(address.clone()));
        let of_address = |owned: &Owned| matches!(owned, Owned::Group(of, _) if of == address);
        let first = Owned::Group(address.clone(), GroupName::parse("-").expect("a name"));
        let groups: Vec<Owned> = self
            .owners
            .range(first..)
            .map(|(owned, _)| owned.clone())
            .take_while(of_address)
            .collect();
        groups.iter().for_each(|owned| self.disown(owned));
    }
}

fn unknown() -> Outcome {
    Outcome::Refused(Code::NoSuchPrincipal)
}

#[cfg(test)]
#[path = "access_tests.rs"]
pub mod tests;
