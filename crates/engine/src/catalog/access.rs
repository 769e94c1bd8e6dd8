//! Access control as the cluster shard remembers it: principals, rules, quotas, ownership and join
//! tokens.
//!
//! No secret is stored here. A principal's token is derived from the access token and the
//! generation stored here. Of a join token only the hash is stored. `apply` enforces quotas on
//! things that can be counted for the whole cluster, so that two nodes cannot both grant the last
//! one.

use std::collections::BTreeMap;

use swarmmq_admin::access::{Pattern, Quota, Quotas, Rule, Rules, Verb};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId, ProducerName},
    limits::{JOIN_TOKENS_MAX, PRINCIPALS_MAX, RULES_MAX},
    principal::PrincipalName,
    time::WallTime,
};

use super::{
    event::{CatalogEvent, put_group, read_address, read_group},
    members::{Member, NodeEvent},
    owner::Owner,
    put_catalog, read_catalog,
};
use crate::{
    codec::{Malformed, Reader, put_text},
    outcome::Outcome,
    share::Share,
};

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

/// Something that belongs to the principal that created it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owned {
    /// An address.
    Address(Address),
    /// A group of an address.
    Group(Address, GroupName),
    /// The name of a named producer, among the names of this principal.
    Producer(PrincipalName, ProducerName),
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

/// Conditions of one join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The only node that may use it; `None`: any node.
    pub node: Option<NodeId>,
    /// The token is refused from this time on.
    pub expires_at: WallTime,
}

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
    },
    /// The rules of a principal changed.
    Changed {
        /// Name of the principal.
        name: PrincipalName,
        /// Rules to add.
        granted: Rules,
        /// Rules to remove.
        revoked: Rules,
    },
    /// Quotas of a principal changed.
    Bounded {
        /// Name of the principal.
        name: PrincipalName,
        /// The changed quotas with their new values.
        quotas: Vec<(Quota, u64)>,
    },
    /// A principal got a new token.
    Rotated {
        /// Name of the principal.
        name: PrincipalName,
        /// Until when the previous token is accepted.
        previous_until: WallTime,
    },
    /// A principal was enabled or disabled.
    Enabled {
        /// Name of the principal.
        name: PrincipalName,
        /// Whether it may connect.
        enabled: bool,
    },
    /// A principal was removed. The things it created have no owner any more.
    Removed {
        /// Name of the principal.
        name: PrincipalName,
    },
    /// A principal requested a catalog change that counts against its quotas.
    RequestedBy {
        /// Name of the principal.
        name: PrincipalName,
        /// Creates an address or a group, or starts the next epoch of a named producer.
        event: Box<CatalogEvent>,
    },
    /// A join token was issued.
    JoinTokenIssued {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// Conditions of the token.
        ticket: Ticket,
    },
    /// A node joined with a token, which is used up by that.
    JoinedWith {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// Number of the node.
        node: NodeId,
        /// What the node reported about itself.
        member: Member,
    },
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
    made: BTreeMap<PrincipalName, [u32; 3]>,
    /// Principals by the owner of their producers; follows from `principals`.
    names: BTreeMap<Owner, PrincipalName>,
}

impl Access {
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
    pub(super) fn may_own(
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
    pub(super) fn disown(&mut self, owned: &Owned) {
        if let Some(owner) = self.owners.remove(owned) {
            let made = self.made.get_mut(&owner).expect("every owner has a count");
            made[owned.place()] -= 1;
        }
    }

    /// Removes the owners of a deleted address and its groups. Cost: O(log owned + groups).
    pub(super) fn disown_address(&mut self, address: &Address) {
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

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.generations.to_be_bytes());
        out.push(self.open_join.into());
        out.extend_from_slice(&(self.principals.len() as u16).to_be_bytes());
        for (name, principal) in &self.principals {
            put_text(out, name.as_str());
            out.extend_from_slice(&principal.generation.to_be_bytes());
            out.push(u8::from(principal.enabled) | u8::from(principal.previous.is_some()) << 1);
            if let Some((generation, until)) = principal.previous {
                out.extend_from_slice(&generation.to_be_bytes());
                out.extend_from_slice(&until.0.to_be_bytes());
            }
            put_rules(out, &principal.rules);
            put_quotas(out, &principal.quotas.iter().collect::<Vec<_>>());
        }
        out.extend_from_slice(&(self.owners.len() as u32).to_be_bytes());
        for (owned, owner) in &self.owners {
            out.push(owned.quota().to_u8());
            match owned {
                Owned::Address(address) => put_text(out, address.as_str()),
                Owned::Group(address, group) => put_group(out, address, group),
                Owned::Producer(principal, name) => {
                    put_text(out, principal.as_str());
                    put_text(out, name.as_str());
                }
            }
            put_text(out, owner.as_str());
        }
        out.extend_from_slice(&(self.tickets.len() as u16).to_be_bytes());
        for (hash, ticket) in &self.tickets {
            put_ticket(out, hash, *ticket);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut access =
            Self { generations: reader.u64()?, open_join: reader.u8()? != 0, ..Self::default() };
        for _ in 0..reader.u16()? {
            let name = read_principal(reader)?;
            let generation = reader.u64()?;
            let flags = reader.u8()?;
            let previous =
                if flags & 2 != 0 { Some((reader.u64()?, WallTime(reader.u64()?))) } else { None };
            let rules = read_rules(reader)?;
            let mut quotas = Quotas::default();
            read_quotas(reader)?.into_iter().for_each(|(quota, value)| quotas.set(quota, value));
            let enabled = flags & 1 != 0;
            access.names.insert(Owner::named(&name), name.clone());
            access
                .principals
                .insert(name, Principal { generation, previous, enabled, rules, quotas });
        }
        for _ in 0..reader.u32()? {
            let owned = match Quota::from_u8(reader.u8()?) {
                Some(Quota::Addresses) => Owned::Address(read_address(reader)?),
                Some(Quota::Groups) => {
                    let (address, group) = read_group(reader)?;
                    Owned::Group(address, group)
                }
                Some(Quota::Producers) => Owned::Producer(
                    read_principal(reader)?,
                    ProducerName::parse(reader.text()?).map_err(|_| Malformed)?,
                ),
                _ => return Err(Malformed),
            };
            let owner = read_principal(reader)?;
            access.own(&owner, owned);
        }
        for _ in 0..reader.u16()? {
            let (hash, ticket) = read_ticket(reader)?;
            access.tickets.insert(hash, ticket);
        }
        Ok(access)
    }
}

fn unknown() -> Outcome {
    Outcome::Refused(Code::NoSuchPrincipal)
}

/// Kinds of catalog events that [`read_access`] decodes.
pub(super) const KINDS: std::ops::RangeInclusive<u8> = 72..=79;

pub(super) fn put_access(out: &mut Vec<u8>, event: &AccessEvent) {
    match event {
        AccessEvent::Added { name, rules, quotas } => {
            out.push(72);
            put_text(out, name.as_str());
            put_rules(out, rules);
            put_quotas(out, &quotas.iter().collect::<Vec<_>>());
        }
        AccessEvent::Changed { name, granted, revoked } => {
            out.push(73);
            put_text(out, name.as_str());
            put_rules(out, granted);
            put_rules(out, revoked);
        }
        AccessEvent::Bounded { name, quotas } => {
            out.push(74);
            put_text(out, name.as_str());
            put_quotas(out, quotas);
        }
        AccessEvent::Rotated { name, previous_until } => {
            out.push(75);
            put_text(out, name.as_str());
            out.extend_from_slice(&previous_until.0.to_be_bytes());
        }
        AccessEvent::Enabled { name, enabled } => {
            out.push(76);
            put_text(out, name.as_str());
            out.push(u8::from(*enabled));
        }
        AccessEvent::Removed { name } => {
            out.push(77);
            put_text(out, name.as_str());
        }
        AccessEvent::RequestedBy { name, event } => {
            out.push(78);
            put_text(out, name.as_str());
            put_catalog(out, event);
        }
        AccessEvent::JoinTokenIssued { hash, ticket } => {
            out.extend_from_slice(&[79, 1]);
            put_ticket(out, hash, *ticket);
        }
        AccessEvent::JoinedWith { hash, node, member } => {
            out.extend_from_slice(&[79, 2]);
            out.extend_from_slice(hash);
            NodeEvent::Joined { node: *node, member: member.clone() }.put(out);
        }
    }
}

pub(super) fn read_access(kind: u8, reader: &mut Reader<'_>) -> Result<AccessEvent, Malformed> {
    if kind == 79 {
        return read_ticket_event(reader);
    }
    let name = read_principal(reader)?;
    Ok(match kind {
        72 => {
            let rules = read_rules(reader)?;
            let mut quotas = Quotas::default();
            read_quotas(reader)?.into_iter().for_each(|(quota, value)| quotas.set(quota, value));
            AccessEvent::Added { name, rules, quotas }
        }
        73 => AccessEvent::Changed {
            name,
            granted: read_rules(reader)?,
            revoked: read_rules(reader)?,
        },
        74 => AccessEvent::Bounded { name, quotas: read_quotas(reader)? },
        75 => AccessEvent::Rotated { name, previous_until: WallTime(reader.u64()?) },
        76 => AccessEvent::Enabled { name, enabled: reader.u8()? != 0 },
        77 => AccessEvent::Removed { name },
        78 => {
            // A principal cannot create anything on behalf of another, so the event inside must be
            // a plain one.
            let kind = reader.u8()?;
            if KINDS.contains(&kind) {
                return Err(Malformed);
            }
            AccessEvent::RequestedBy { name, event: Box::new(read_catalog(kind, reader)?) }
        }
        _ => return Err(Malformed),
    })
}

fn read_ticket_event(reader: &mut Reader<'_>) -> Result<AccessEvent, Malformed> {
    match reader.u8()? {
        1 => {
            let (hash, ticket) = read_ticket(reader)?;
            Ok(AccessEvent::JoinTokenIssued { hash, ticket })
        }
        2 => {
            let hash = reader.array()?;
            let NodeEvent::Joined { node, member } = NodeEvent::read(reader)? else {
                return Err(Malformed);
            };
            Ok(AccessEvent::JoinedWith { hash, node, member })
        }
        _ => Err(Malformed),
    }
}

fn read_principal(reader: &mut Reader<'_>) -> Result<PrincipalName, Malformed> {
    PrincipalName::parse(reader.text()?).map_err(|_| Malformed)
}

fn put_rules(out: &mut Vec<u8>, rules: &Rules) {
    out.push(rules.0.len() as u8);
    for rule in &rules.0 {
        out.push(rule.verb.to_u8());
        put_text(out, rule.pattern.as_str());
    }
}

fn read_rules(reader: &mut Reader<'_>) -> Result<Rules, Malformed> {
    let mut rules = Rules::default();
    for _ in 0..reader.u8()? {
        let verb = Verb::from_u8(reader.u8()?).ok_or(Malformed)?;
        let pattern = Pattern::parse(reader.text()?).map_err(|_| Malformed)?;
        rules.0.insert(Rule { verb, pattern });
    }
    Ok(rules)
}

fn put_quotas(out: &mut Vec<u8>, quotas: &[(Quota, u64)]) {
    out.push(quotas.len() as u8);
    for (quota, value) in quotas {
        out.push(quota.to_u8());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

fn read_quotas(reader: &mut Reader<'_>) -> Result<Vec<(Quota, u64)>, Malformed> {
    let count = reader.u8()?;
    (0..count)
        .map(|_| Ok((Quota::from_u8(reader.u8()?).ok_or(Malformed)?, reader.u64()?)))
        .collect()
}

fn put_ticket(out: &mut Vec<u8>, hash: &[u8; 32], ticket: Ticket) {
    out.extend_from_slice(hash);
    out.extend_from_slice(&ticket.node.map_or(0, |node| node.0).to_be_bytes());
    out.extend_from_slice(&ticket.expires_at.0.to_be_bytes());
}

fn read_ticket(reader: &mut Reader<'_>) -> Result<([u8; 32], Ticket), Malformed> {
    let hash = reader.array()?;
    let node = Some(NodeId(reader.u16()?)).filter(|node| node.0 > 0);
    Ok((hash, Ticket { node, expires_at: WallTime(reader.u64()?) }))
}

#[cfg(test)]
#[path = "access_tests.rs"]
pub(crate) mod tests;
