//! Access control as the cluster shard remembers it: principals, rules, quotas, ownership and join
//! tokens.
//!
//! No secret is stored here. A principal's token is derived from the access token and the
//! generation stored here. Of a join token only the hash is stored. `apply` enforces quotas on
//! things that can be counted for the whole cluster, so that two nodes cannot both grant the last
//! one.

use std::collections::BTreeMap;

use swarmmq_admin::access::{Quota, Quotas, Rules};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId, ProducerName},
    limits::{JOIN_TOKENS_MAX, PRINCIPALS_MAX, RULES_MAX},
    principal::PrincipalName,
    time::WallTime,
};
use swarmmq_queues::{outcome::Outcome, owner::Owner, share::Share};

use crate::{event::CatalogEvent, members::Member};

record! {
    /// What the cluster knows about one principal.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Principal {
        /// Generation of its token.
        pub generation: u64,
        /// The previous generation, and until when its token is still accepted.
        pub previous: Option<(u64, WallTime)>,
        /// Whether the principal may connect.
        pub enabled: bool,
        /// What it may do.
        pub rules: Rules,
        /// Its limits.
        pub quotas: Quotas,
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
        /// A principal was added.
        Added {
            /// Name of the principal.
            name: PrincipalName,
            /// What it may do.
            rules: Rules,
            /// Its limits.
            quotas: Quotas,
        } = 1,
        /// The rules of a principal changed.
        Changed {
            /// Name of the principal.
            name: PrincipalName,
            /// Rules to add.
            granted: Rules,
            /// Rules to remove.
            revoked: Rules,
        } = 2,
        /// Quotas of a principal changed.
        Bounded {
            /// Name of the principal.
            name: PrincipalName,
            /// The changed quotas with their new values.
            quotas: Vec<(Quota, u64)>,
        } = 3,
        /// A principal got a new token.
        Rotated {
            /// Name of the principal.
            name: PrincipalName,
            /// Until when the previous token is accepted.
            previous_until: WallTime,
        } = 4,
        /// A principal was enabled or disabled.
        Enabled {
            /// Name of the principal.
            name: PrincipalName,
            /// Whether it may connect.
            enabled: bool,
        } = 5,
        /// A principal was removed. The things it created have no owner any more.
        Removed {
            /// Name of the principal.
            name: PrincipalName,
        } = 6,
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
        /// A node joined with a token, which is used up by that.
        JoinedWith {
            /// SHA-256 of the token's secret.
            hash: [u8; 32],
            /// Number of the node.
            node: NodeId,
            /// What the node reported about itself.
            member: Member,
        } = 9,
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
            Self::Added { .. } | Self::Rotated { .. } | Self::Removed { .. } => false,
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
        /// Principals by name. Root is not listed.
        pub principals: BTreeMap<PrincipalName, Principal>,
        /// Number of generations issued to all principals. None is issued twice, so old tokens stay
        /// invalid when a name is used again.
        pub generations: u64,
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
    }
    restore Self::reindex;
}

impl Access {
    fn reindex(&mut self) {
        self.names = self.principals.keys().map(|it| (Owner::named(it), it.clone())).collect();
        for (owned, owner) in std::mem::take(&mut self.owners) {
            self.own(&owner, owned);
        }
    }

    /// Number of addresses, groups and producer names that belong to a principal.
    pub fn made(&self, name: &PrincipalName) -> [u32; 3] {
        self.made.get(name).copied().unwrap_or_default()
    }

    /// All principals by the owner of their producers. Other producers count as those of root.
    pub fn names(&self) -> &BTreeMap<Owner, PrincipalName> {
        &self.names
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
            AccessEvent::Added { name, rules, quotas } => {
                if self.principals.contains_key(name) {
                    return Outcome::Refused(Code::Exists);
                }
                if self.principals.len() >= PRINCIPALS_MAX || rules.0.len() > RULES_MAX {
                    return Outcome::Refused(Code::Limit);
                }
                let generation = self.next_generation();
                let (rules, quotas) = (rules.clone(), *quotas);
                let made = Principal { generation, previous: None, enabled: true, rules, quotas };
                self.principals.insert(name.clone(), made);
                self.names.insert(Owner::named(name), name.clone());
                Outcome::Count(generation)
            }
            AccessEvent::Changed { name, granted, revoked } => {
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                let mut rules = principal.rules.clone();
                rules.0.retain(|rule| !revoked.0.contains(rule));
                rules.0.extend(granted.0.iter().cloned());
                if rules.0.len() > RULES_MAX {
                    return Outcome::Refused(Code::Limit);
                }
                principal.rules = rules;
                Outcome::Done
            }
            AccessEvent::Bounded { name, quotas } => {
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                quotas.iter().for_each(|(quota, value)| principal.quotas.set(*quota, *value));
                Outcome::Done
            }
            AccessEvent::Rotated { name, previous_until } => {
                let generation = self.generations + 1;
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                principal.previous = Some((principal.generation, *previous_until));
                principal.generation = generation;
                Outcome::Count(self.next_generation())
            }
            AccessEvent::Enabled { name, enabled } => {
                let Some(principal) = self.principals.get_mut(name) else { return unknown() };
                principal.enabled = *enabled;
                Outcome::Done
            }
            AccessEvent::Removed { name } => {
                if self.principals.remove(name).is_none() {
                    return unknown();
                }
                self.owners.retain(|_, owner| owner != name);
                self.made.remove(name);
                self.names.remove(&Owner::named(name));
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
            AccessEvent::RequestedBy { .. } | AccessEvent::JoinedWith { .. } => {
                unreachable!("the catalog takes these apart")
            }
        }
    }

    fn next_generation(&mut self) -> u64 {
        self.generations += 1;
        self.generations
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
