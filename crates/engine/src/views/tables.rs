//! The tables of the catalog that have a fixed size: the warning at three quarters, and the words
//! for a refusal.

use swarmmq_admin::{
    access::Quota,
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::{Catalog, access::AccessEvent, event::CatalogEvent};
use swarmmq_protocol::{
    limits::{
        ADDRESSES_MAX, GROUPS_PER_ADDRESS_MAX, JOIN_TOKENS_MAX, NODES_MAX, PRINCIPALS_MAX,
        PRODUCER_NAMES_MAX, WILDCARD_GROUPS_MAX,
    },
    time::WallTime,
};
use swarmmq_queues::share::Share;
use swarmmq_replica::shard::entry::Command;

/// A table with a fixed size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Table {
    items: &'static str,
    max: usize,
    /// What frees a place.
    action: &'static str,
}

const fn table(items: &'static str, max: usize, action: &'static str) -> Table {
    Table { items, max, action }
}

pub(crate) const ADDRESSES: Table =
    table("addresses", ADDRESSES_MAX, "remove unused ones: `swarmmq address rm ADDRESS`");
pub(crate) const GROUPS: Table =
    table("groups", GROUPS_PER_ADDRESS_MAX, "remove unused ones: `swarmmq group rm ADDRESS GROUP`");
pub(crate) const INHERITED: Table = table(
    "groups that an address inherits, of which a principal gets half of what others leave,",
    WILDCARD_GROUPS_MAX,
    "`swarmmq export` lists them; remove unused ones: `swarmmq group rm 'PREFIX.>' GROUP`",
);
const NAMES: Table = table(
    "names of producers",
    PRODUCER_NAMES_MAX,
    "let programs use the names that they have: names are never forgotten",
);
const PRINCIPALS: Table =
    table("principals", PRINCIPALS_MAX, "remove unused ones: `swarmmq access remove NAME`");
const TOKENS: Table = table("unused join tokens", JOIN_TOKENS_MAX, "wait until some expire");
const NODES: Table = table("nodes", NODES_MAX, "remove unused ones: `swarmmq node remove NODE`");

/// The quota that limits what `command` creates.
pub(crate) fn quota_of(command: &Command) -> Option<Quota> {
    let Command::Catalog(event) = command else { return None };
    match event {
        CatalogEvent::AddressCreated { .. } | CatalogEvent::WildcardSet { .. } => {
            Some(Quota::Addresses)
        }
        CatalogEvent::GroupDefined { .. } => Some(Quota::Groups),
        CatalogEvent::ProducerEpochIssued { .. } => Some(Quota::Producers),
        _ => None,
    }
}

/// Why a principal cannot create one more, and what to do.
pub(crate) fn beyond_quota(quota: Quota) -> String {
    let name = quota.text();
    format!(
        "this principal has as many {name} as its quota or its share allows (quota)\nnext: use those that it has, or ask an administrator for `swarmmq access quota NAME {name}=NUMBER`"
    )
}

impl Table {
    /// The table that `event` adds to.
    pub(crate) fn of(event: &CatalogEvent) -> Option<Self> {
        match event {
            CatalogEvent::ProducerEpochIssued { .. } => Some(NAMES),
            CatalogEvent::Access(AccessEvent::JoinTokenIssued { .. }) => Some(TOKENS),
            _ => None,
        }
    }

    /// Why nothing more is added, and what to do.
    pub(crate) fn refusal(self) -> String {
        format!("the limit of {} {} is reached\nnext: {}", self.max, self.items, self.action)
    }

    /// * `own`: the part of `used` that belongs to `who`, if it has a share.
    fn problem(self, who: &str, used: usize, own: Option<u32>) -> Option<Problem> {
        let Self { items, max, action } = self;
        let share = Share { max: max as u64, used: used as u64, own: own.map(u64::from) };
        let rule = own
            .map_or("", |_| ", and a principal without a quota gets half of what the others leave");
        let how = if share.has_capacity() { "is near" } else { "has reached" };
        share.is_nearly_used().then(|| Problem {
            kind: ProblemKind::TableFilling,
            node: None,
            what: format!("{who} {how} its limit of {items}"),
            meaning: format!(
                "it has {} of {max}{rule}: beyond that, new ones are refused",
                share.own.unwrap_or(share.used)
            ),
            action: action.to_owned(),
        })
    }
}

/// Tables that are three quarters full, in all or for a principal. Cost: O(principals).
pub(crate) fn problems(catalog: &Catalog, now: WallTime) -> Vec<Problem> {
    let access = &catalog.access;
    let (addresses, names) = (catalog.addresses.len(), catalog.producers.len());
    let tokens = access.tickets.values().filter(|ticket| now < ticket.expires_at).count();
    let all = [
        (self::ADDRESSES, addresses),
        (NAMES, names),
        (PRINCIPALS, access.principals.len()),
        (TOKENS, tokens),
        (NODES, catalog.members.nodes.len()),
    ];
    let mut problems: Vec<Problem> =
        all.iter().filter_map(|(table, used)| table.problem("the cluster", *used, None)).collect();
    if let Some((groups, address)) = catalog.summary.sums.crowded.last() {
        problems.extend(GROUPS.problem(&format!("address {address}"), *groups, None));
    }
    for (name, principal) in &access.principals {
        let [own_addresses, _, own_names] = access.made(name);
        for (table, quota, used, own) in [
            (self::ADDRESSES, Quota::Addresses, addresses, own_addresses),
            (NAMES, Quota::Producers, names, own_names),
        ] {
            // An operator who sets a quota expects it to be used.
            if principal.quotas.of(quota) == 0 {
                problems.extend(table.problem(&format!("principal {name}"), used, Some(own)));
            }
        }
    }
    problems
}
