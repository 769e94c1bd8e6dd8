//! The facts of the catalog: which values an event has changed, from what to what.

use std::collections::BTreeMap;

use swarmmq_admin::{
    group::{Lifetime, size},
    history::Body,
    placement::Move,
    settings::Setting,
    trial::{Trial, TrialPlan},
};
use swarmmq_protocol::{
    id::{Address, GroupName, NodeId},
    principal::{PrincipalName, ROOT},
    time::{WallTime, format_duration},
};
use swarmmq_queues::settings::Settings;

use crate::{
    Catalog,
    access::{AccessEvent, Principal},
    event::CatalogEvent,
    expiry::Expiring,
    members::NodeEvent,
    trials::TrialEvent,
};

/// Something in the catalog whose changes are recorded.
#[derive(Clone, Copy)]
enum Item<'a> {
    Member(NodeId),
    Assignment(&'a Move),
    Setting(&'a str),
    Trial,
    Address(&'a Address),
    AddressSetting(&'a Address, usize),
    /// The shard of an address of order `total`.
    AddressShard(&'a Address),
    Group(&'a Address, &'a GroupName),
    /// The rule by which a group or an address expires.
    Expiry(&'a Expiring),
}

/// The values that an event may change, before it is applied.
pub(crate) struct OldValues<'a>(Vec<(Item<'a>, String)>, Option<BTreeMap<String, String>>);

impl<'a> OldValues<'a> {
    pub fn of(catalog: &Catalog, event: &'a CatalogEvent) -> Self {
        Self(
            items(event)
                .into_iter()
                .map(|item| (item, value(catalog, item).unwrap_or_default()))
                .collect(),
            changes_principals(event).then(|| principals(catalog)),
        )
    }

    /// One event for each value that differs now.
    pub fn changes(self, catalog: &Catalog, entry: (u64, WallTime)) -> impl Iterator<Item = Body> {
        let access = self.1.map(|old| access_changes(old, principals(catalog), entry));
        let others = self.0.into_iter().filter_map(move |(item, old)| {
            let new = Some(value(catalog, item).unwrap_or_default()).filter(|new| *new != old)?;
            Some(match item {
                Item::Member(peer) => Body::Member { peer, old, new, entry },
                Item::Assignment(step) => Body::Move { step: step.clone(), entry },
                Item::Setting(name) => {
                    Body::Setting { name: name.to_owned(), address: String::new(), old, new, entry }
                }
                Item::Trial => {
                    let Trial { number, plan, old, end, .. } = catalog.trial.clone()?;
                    Body::Trial { number, plan, old, end, entry }
                }
                Item::Address(address) => Body::Address {
                    address: address.to_string(),
                    group: String::new(),
                    old,
                    new,
                    entry,
                },
                Item::AddressSetting(address, _) | Item::AddressShard(address) => Body::Setting {
                    name: match item {
                        Item::AddressSetting(_, which) => ADDRESS_SETTINGS[which].0.to_owned(),
                        _ => "shard".to_owned(),
                    },
                    address: address.to_string(),
                    old,
                    new,
                    entry,
                },
                Item::Expiry((address, group)) => Body::Expired {
                    address: address.to_string(),
                    group: group.as_ref().map_or_else(String::new, GroupName::to_string),
                    rule: old,
                    entry,
                },
                Item::Group(address, group) => Body::Address {
                    address: address.to_string(),
                    group: group.to_string(),
                    old,
                    new,
                    entry,
                },
            })
        });
        others.chain(access.into_iter().flatten())
    }
}

fn changes_principals(event: &CatalogEvent) -> bool {
    use AccessEvent::{Bounded, Enabled, RosterSet};
    match event {
        // Every cluster begins with the first one.
        CatalogEvent::Access(RosterSet { roster, .. }) => roster.version() > 1,
        CatalogEvent::Access(Bounded { .. } | Enabled { .. }) => true,
        _ => false,
    }
}

/// Each principal in words, and the version of the roster under `*`.
fn principals(catalog: &Catalog) -> BTreeMap<String, String> {
    let Some(roster) = &catalog.access.roster else { return BTreeMap::new() };
    let key = |name: &str| format!("key {}", roster.contents.members[name].key.fingerprint());
    let words = |(name, principal): (&PrincipalName, &Principal)| {
        let quotas = principal.quotas.iter().map(|(it, value)| format!("{}={value}", it.text()));
        let rules = principal.rules.0.iter().map(ToString::to_string);
        let disabled = (!principal.enabled).then(|| "disabled".to_owned());
        let parts = rules.chain(quotas).chain([key(name.as_str())]).chain(disabled);
        (name.to_string(), Vec::from_iter(parts).join(", "))
    };
    let root = roster.contents.members.contains_key(ROOT).then(|| (ROOT.to_owned(), key(ROOT)));
    let version = ("*".to_owned(), format!("roster {}", roster.version()));
    catalog.access.principals.iter().map(words).chain(root).chain([version]).collect()
}

/// One event for each principal that differs. If none does, one for the rotation of keys.
fn access_changes(
    mut old: BTreeMap<String, String>,
    new: BTreeMap<String, String>,
    entry: (u64, WallTime),
) -> Vec<Body> {
    let pair = |(name, new)| (old.remove(&name).unwrap_or_default(), new, name);
    let mut all = Vec::from_iter(new.into_iter().map(pair).filter(|(old, new, _)| old != new));
    all.extend(old.into_iter().map(|(name, old)| (old, String::new(), name)));
    if all.len() > 1 {
        all.retain(|(.., name)| name != "*");
    }
    let event = |(old, new, principal)| Body::Access { principal, old, new, entry };
    all.into_iter().map(event).collect()
}

type AddressSetting = (&'static str, fn(&Settings) -> String);
const ADDRESS_SETTINGS: [AddressSetting; 12] = [
    ("lease", |settings| format_duration(settings.lease)),
    ("attempts", |settings| settings.attempts_max.to_string()),
    ("min-age", |settings| format_duration(settings.min_age)),
    ("backlog-bytes", |settings| size(settings.backlog_bytes_max)),
    ("dedup-window", |settings| format_duration(settings.dedup_window)),
    ("delay", |settings| format_duration(settings.delay)),
    ("max-age", |settings| format_duration(settings.max_age)),
    ("expired", |it| if it.dead_letters_expired { "dead-letter" } else { "drop" }.to_owned()),
    ("backoff", |settings| format_duration(settings.backoff_first)),
    ("backoff-max", |settings| format_duration(settings.backoff_max)),
    ("expire-after", |settings| format_duration(settings.expire_after)),
    ("message-bytes", |settings| size(settings.message_bytes_max)),
];
/// The first of them are always named with a new address, the others unless they are the default.
const ALWAYS_NAMED: usize = 5;

fn items(event: &CatalogEvent) -> Vec<Item<'_>> {
    match event {
        CatalogEvent::Access(AccessEvent::RequestedBy { event, .. }) => items(event),
        CatalogEvent::Access(AccessEvent::JoinedWith { node, .. })
        | CatalogEvent::Node(
            NodeEvent::Joined { node, .. }
            | NodeEvent::Drained { node, .. }
            | NodeEvent::DrainRequested { node, .. }
            | NodeEvent::Removed { node }
            | NodeEvent::Lost { node, .. },
        ) => vec![Item::Member(*node)],
        CatalogEvent::ShardsAdded { count, founders } if !founders.is_empty() => {
            vec![Item::Setting(Setting::Shards(*count).name())]
        }
        CatalogEvent::Node(NodeEvent::ReplicaCountSet { replicas }) => {
            vec![Item::Setting(Setting::Replicas(*replicas).name())]
        }
        CatalogEvent::Moved(step) => vec![Item::Assignment(step)],
        CatalogEvent::Set { name, .. } => vec![Item::Setting(name)],
        CatalogEvent::Trial(
            TrialEvent::Started { plan: TrialPlan { name, .. }, .. }
            | TrialEvent::Ended { name, .. },
        ) => vec![Item::Trial, Item::Setting(name)],
        CatalogEvent::AddressCreated { address, .. } | CatalogEvent::AddressRemoved { address } => {
            vec![Item::Address(address)]
        }
        CatalogEvent::AddressChanged { address, .. }
        | CatalogEvent::WildcardSet { address, .. } => {
            (0..ADDRESS_SETTINGS.len()).map(|which| Item::AddressSetting(address, which)).collect()
        }
        CatalogEvent::AddressMoveEnded { address, .. } => vec![Item::AddressShard(address)],
        CatalogEvent::GroupDefined { address, group, .. }
        | CatalogEvent::GroupControlled { address, group, .. }
        | CatalogEvent::GroupDropped { address, group } => vec![Item::Group(address, group)],
        CatalogEvent::Expired(of) => match of {
            (address, Some(group)) => vec![Item::Expiry(of), Item::Group(address, group)],
            (address, None) => vec![Item::Expiry(of), Item::Address(address)],
        },
        CatalogEvent::Access(_)
        | CatalogEvent::ShardsAdded { .. }
        | CatalogEvent::Node(NodeEvent::StopReserved { .. } | NodeEvent::StopReleased { .. })
        | CatalogEvent::Used { .. }
        | CatalogEvent::Trial(TrialEvent::Advanced { .. })
        | CatalogEvent::ClockAccepted(_)
        | CatalogEvent::BackupCompleted
        | CatalogEvent::BackupFollowed(_)
        | CatalogEvent::AddressRestored
        | CatalogEvent::MetadataSet { .. }
        | CatalogEvent::AddressMadeEphemeral { .. }
        | CatalogEvent::GroupWaitLimited { .. }
        | CatalogEvent::GroupGiven { .. }
        | CatalogEvent::OwnSettingsChanged(_)
        | CatalogEvent::AddressMoveBegun { .. }
        | CatalogEvent::ProducerEpochIssued { .. } => Vec::new(),
    }
}

/// The item in words. `None`: it does not exist.
fn value(catalog: &Catalog, item: Item<'_>) -> Option<String> {
    let flag = |is_set: bool, name: &str| is_set.then(|| name.to_owned());
    let parts: Vec<String> = match item {
        Item::Member(node) => {
            let member = catalog.members.nodes.get(&node)?;
            let flags = [
                member.zone.as_ref().map(|zone| format!("zone {zone}")),
                flag(member.draining, "draining"),
                flag(catalog.members.lost.contains(&node), "lost"),
            ];
            [member.peer.clone(), format!("disk {:016x}", member.incarnation)]
                .into_iter()
                .chain(flags.into_iter().flatten())
                .collect()
        }
        Item::Assignment(step) => {
            let assignment = catalog.members.assignments.of(step.shard)?;
            vec![assignment.leader.0.to_string(), assignment.goal.name().to_owned()]
        }
        Item::Setting(name) => vec![catalog.settings().value(name)?],
        Item::Trial => {
            let trial = catalog.trial.as_ref()?;
            vec![trial.number.to_string(), trial.end.is_some().to_string()]
        }
        Item::Address(address) => {
            let entry = catalog.addresses.get(address)?;
            let named = ADDRESS_SETTINGS.iter().enumerate().filter(|(at, (_, value))| {
                *at < ALWAYS_NAMED || value(&entry.settings) != value(&Settings::default())
            });
            let settings =
                named.map(|(_, (name, value))| format!("{name} {}", value(&entry.settings)));
            [format!("order {}", entry.order.text())].into_iter().chain(settings).collect()
        }
        Item::AddressSetting(address, which) if address.is_wildcard() => {
            let preset = catalog.presets.get(address).cloned().unwrap_or_default();
            vec![ADDRESS_SETTINGS[which].1(&catalog.defaults(address).changed(&preset))]
        }
        Item::AddressSetting(address, which) => {
            vec![ADDRESS_SETTINGS[which].1(&catalog.addresses.get(address)?.settings)]
        }
        Item::AddressShard(address) => {
            catalog.addresses.get(address)?.shards.iter().map(|it| it.0.to_string()).collect()
        }
        Item::Expiry(of) => vec![match catalog.expiring.get(of)?.lifetime {
            Lifetime::Permanent => return None,
            Lifetime::Idle(time) if of.1.is_none() => {
                format!("it had no message and no consumer for {}", format_duration(time))
            }
            Lifetime::Temporary => "it was temporary, and had no consumer".to_owned(),
            Lifetime::Idle(time) => format!("it had no consumer for {}", format_duration(time)),
        }],
        Item::Group(address, group) => {
            let controls = catalog.group(address, group)?.controls.controls;
            let expires = catalog.lifetime(address, group) != Lifetime::Permanent;
            let expiry = if expires { "an expiry" } else { "no expiry" }.to_owned();
            [expiry].into_iter().chain(controls.in_words(WallTime(0))).collect()
        }
    };
    Some(parts.join(", "))
}
