//! What a principal may do, see and create, by its rules in this node's copy of the catalog.
//!
//! `clients/access` checks the frames of a connection against these rights.

mod groups;
mod traces;

use std::ops::Bound;

use swarmmq_admin::{
    access::{PrincipalInfo, Quota, Rules, Verb},
    message::StoredMessage,
    response::AdminResponse,
};
use swarmmq_catalog::{
    Catalog,
    access::{AccessEvent, Principal},
    event::CatalogEvent,
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, ReplyParts},
    limits::ADDRESS_PAGE_MAX,
    mac,
    principal::PrincipalName,
};
use swarmmq_queues::owner::Owner;
use swarmmq_replica::shard::entry::Command;

use crate::messages::action::Identity;

/// The verbs that leasing needs. A lease that its holder cannot settle would only keep the message
/// from others.
pub(crate) const LEASING: &[Verb] = &[Verb::Consume, Verb::Settle];

/// A refused request, and the reason.
#[derive(Debug)]
pub(crate) struct Denied {
    pub(crate) verb: &'static str,
    pub(crate) address: String,
    pub(crate) code: Code,
    pub(crate) why: &'static str,
}

impl Denied {
    pub(crate) fn rule(verb: Verb, address: Option<&str>) -> Self {
        // Rules for replies follow from those for the requests.
        let (verb, address) = match (verb, address.and_then(ReplyParts::of)) {
            (Verb::Publish, Some(reply)) => (Verb::Settle, Some(reply.service)),
            (Verb::Consume, Some(reply)) => (Verb::Publish, Some(reply.service)),
            _ => (verb, address),
        };
        // A rule for a prefix covers its wildcard.
        let address = address.map_or("*", |it| it.trim_end_matches(".>")).to_owned();
        Self {
            verb: verb.text(),
            address,
            code: Code::NotAllowed,
            why: "no rule of this principal allows it",
        }
    }
}

static NO_RULES: Rules = Rules(std::collections::BTreeSet::new());

/// What a principal may do: by its rules, and what follows from them for reply addresses.
#[derive(Clone, Copy)]
pub(crate) struct Rights<'a> {
    name: &'a str,
    pub(crate) rules: &'a Rules,
}

impl<'a> Rights<'a> {
    /// The rights of a client that has not authenticated.
    pub(crate) const NONE: Self = Self { name: "", rules: &NO_RULES };

    /// The rights of a client. `None`: root, which may do everything.
    pub(crate) fn of_client(catalog: &'a Catalog, identity: &'a Identity) -> Option<Self> {
        identity.name().map(|name| Self::of_principal(catalog, name))
    }

    /// A principal that is disabled or removed has no rules.
    pub(crate) fn of_principal(catalog: &'a Catalog, name: &'a PrincipalName) -> Self {
        let enabled = catalog.access.principals.get(name).filter(|principal| principal.enabled);
        let rules = enabled.map_or(&NO_RULES, |principal| &principal.rules);
        Self { name: name.as_str(), rules }
    }

    /// Who may send requests owns its reply addresses. Who may work on them may reply.
    pub(crate) fn allows(self, verb: Verb, address: Option<&str>) -> bool {
        let for_replies = |ReplyParts { requester, service, .. }| match verb {
            Verb::Publish => {
                [Verb::Consume, Verb::Settle].iter().all(|it| self.rules.allows(*it, Some(service)))
            }
            _ => requester == self.name && self.rules.allows(Verb::Publish, Some(service)),
        };
        self.rules.allows(verb, address)
            || address.and_then(ReplyParts::of).is_some_and(for_replies)
    }

    pub(crate) fn touch(self, address: &str) -> bool {
        Verb::ALL.into_iter().any(|verb| self.allows(verb, Some(address)))
    }

    /// Whether it can have a use for a producer session.
    pub(crate) fn publishes_or_replies(self) -> bool {
        self.rules.have(Verb::Publish) || self.rules.have(Verb::Settle)
    }
}

/// Whether `sender` may not publish to `address`. `None`: root, which may.
pub(crate) fn is_revoked(
    catalog: &Catalog,
    sender: Option<&PrincipalName>,
    address: &Address,
) -> bool {
    sender.is_some_and(|name| {
        !Rights::of_principal(catalog, name).allows(Verb::Publish, Some(address.as_str()))
    })
}

/// Whether a client may administrate the whole cluster.
pub(crate) fn is_admin(catalog: &Catalog, identity: &Identity) -> bool {
    Rights::of_client(catalog, identity).is_none_or(|rules| rules.allows(Verb::Admin, None))
}

/// Tells whether the client's rules cover an address.
pub(crate) fn visible<'a>(
    catalog: &'a Catalog,
    identity: &'a Identity,
) -> impl Fn(&Address) -> bool + 'a {
    let rules = Rights::of_client(catalog, identity);
    move |address| rules.as_ref().is_none_or(|rules| rules.touch(address.as_str()))
}

/// Beginnings of the addresses whose messages a client may be shown. None begins with another.
pub(crate) fn searchable(catalog: &Catalog, identity: &Identity) -> Vec<String> {
    let Some(rights) = Rights::of_client(catalog, identity) else { return vec![String::new()] };
    let patterns = rights.rules.0.iter().map(|rule| rule.pattern.as_str().replace('*', ""));
    let replies = match rights.rules.have(Verb::Settle) {
        true => "_reply.".to_owned(),
        false => format!("_reply.{}.", rights.name),
    };
    let mut all = Vec::from_iter(patterns.chain([replies]));
    all.sort();
    all.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
    all
}

/// Hides a message unless the client has sent it, or may read or observe its address.
pub(crate) fn visible_message(
    catalog: &Catalog,
    identity: &Identity,
    found: Option<Box<StoredMessage>>,
) -> Option<Box<StoredMessage>> {
    let Some((rules, name)) = Rights::of_client(catalog, identity).zip(identity.name()) else {
        return found;
    };
    let allows = |verb: Verb, it: &StoredMessage| {
        let is_own = mac::owned_by(name.as_str(), it.id.producer) == it.id.producer;
        rules.allows(verb, Some(it.address.as_str())) && (is_own || verb != Verb::Publish)
    };
    found.filter(|it| Verb::ALL.into_iter().any(|verb| allows(verb, it)))
}

/// Wraps an event that an operation proposes for `maker`, so that new addresses and groups
/// count against its quotas.
///
/// `Err`: the principal has neither the rule nor a quota for it.
pub(crate) fn on_behalf(
    catalog: &Catalog,
    maker: &PrincipalName,
    event: Command,
) -> Result<Command, Denied> {
    let Command::Catalog(event) = event else { return Ok(event) };
    let may = |address: &str, quota| {
        let Some(principal) = catalog.access.principals.get(maker) else { return false };
        Rights::of_principal(catalog, maker).allows(Verb::Admin, Some(address))
            || principal.quotas.of(quota) > 0
    };
    let has_rule = |verb, address: &Address| {
        Rights::of_principal(catalog, maker).allows(verb, Some(address.as_str()))
    };
    let made = match &event {
        // Its messages count for the requester.
        CatalogEvent::AddressCreated { address, .. }
            if address.reply_parts().is_some_and(|it| it.requester != maker.as_str()) =>
        {
            return Err(Denied {
                why: "only the principal that a reply address names can create it",
                ..Denied::rule(Verb::Admin, Some(address.as_str()))
            });
        }
        // A group decides which messages its address keeps, also for other principals.
        CatalogEvent::GroupDefined { address, .. }
        | CatalogEvent::AddressCreated { address, .. }
            if (address.is_wildcard() || matches!(event, CatalogEvent::GroupDefined { .. }))
                && !has_rule(Verb::Settle, address)
                && !has_rule(Verb::Admin, address) =>
        {
            return Err(Denied {
                why: "the group does not exist; creating it needs the rule `admin` for the address, or `settle` and a quota `groups`\nnext: use an existing group, or `swarmmq recv --peek`",
                ..Denied::rule(Verb::Settle, Some(address.as_str()))
            });
        }
        // A dead-letter queue is created with its address and needs no quota.
        CatalogEvent::AddressCreated { address, .. } if address.is_dead_letter() => {
            return Ok(Command::Catalog(event));
        }
        CatalogEvent::AddressCreated { address, .. } if address.is_wildcard() => {
            Some((address, Quota::Groups))
        }
        CatalogEvent::AddressCreated { address, .. }
        | CatalogEvent::WildcardSet { address, .. } => Some((address, Quota::Addresses)),
        CatalogEvent::GroupDefined { address, .. } => Some((address, Quota::Groups)),
        CatalogEvent::ProducerEpochIssued { .. } => None,
        _ => return Ok(Command::Catalog(event)),
    };
    // The operator who has named a group in a rule wants it to exist.
    let is_named = matches!(&event, CatalogEvent::GroupDefined { address, group, .. }
        if Rights::of_principal(catalog, maker).rules.name_group(address.as_str(), group));
    if let Some((address, quota)) = made
        && !is_named
        && !may(address.as_str(), quota)
    {
        return Err(Denied {
            why: "the address or group does not exist; creating it needs the rule `admin` for it, or a quota (`addresses`, `groups`)",
            ..Denied::rule(Verb::Admin, Some(address.as_str()))
        });
    }
    let event = AccessEvent::RequestedBy { name: maker.clone(), event: Box::new(event) };
    Ok(Command::Catalog(CatalogEvent::Access(event)))
}

/// One page of the groups of a principal. Cost: O(groups) for all pages.
pub(crate) fn groups_of(
    catalog: &Catalog,
    name: &PrincipalName,
    after: Option<&(Address, GroupName)>,
) -> AdminResponse {
    let first = after.map_or(Bound::Unbounded, |(address, _)| Bound::Included(address));
    let addresses = catalog.addresses.range::<Address, _>((first, Bound::Unbounded));
    let groups = addresses.flat_map(|(address, entry)| {
        let own = entry.groups.keys().filter(|group| catalog.is_group_of(name, address, group));
        own.map(|group| (address.clone(), group.clone()))
    });
    let later = groups.filter(|group| Some(group) > after);
    AdminResponse::GroupsOfPrincipal(later.take(ADDRESS_PAGE_MAX).collect())
}

/// All principals, for administrators.
pub(crate) fn principals(catalog: &Catalog, stored_bytes: impl Fn(Owner) -> u64) -> AdminResponse {
    let access = &catalog.access;
    let one = |(name, principal): (&PrincipalName, &Principal)| {
        Some(PrincipalInfo {
            name: name.clone(),
            enabled: principal.enabled,
            key: access.roster.as_ref()?.contents.members.get(name.as_str())?.key,
            needs_certificate: access
                .roster
                .as_ref()?
                .contents
                .members
                .get(name.as_str())?
                .needs_certificate,
            previous_until: access.overlaps.get(name.as_str()).copied(),
            rules: principal.rules.clone(),
            quotas: principal.quotas,
            made: access.made(name),
            stored_bytes: stored_bytes(Owner::named(name)),
        })
    };
    AdminResponse::Principals(access.principals.iter().filter_map(one).collect())
}
