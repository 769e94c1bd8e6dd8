//! The state of an address: one leader's view of it, and the combined views of all its shards.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use swarmmq_admin::{
    access::AccessRequest,
    address::{AddressInfo, GroupInfo, ShardInfo},
    format,
    group::GroupLimit,
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_catalog::Catalog;
use swarmmq_codec::{Field, record};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId, ShardId},
    limits::ADDRESS_PAGE_MAX,
    split_mix,
    time::WallTime,
};
use swarmmq_queues::{queue::Queue, settings::Start};
use swarmmq_replica::shard::Shard;

use super::backlog;
use crate::{context::Context, rights};

pub(crate) const OWN_SETTINGS_NEED_FORMAT: &str =
    "own settings need data format 4\nnext: `swarmmq upgrade finalize`";

record! {
    /// One shard's view of an address.
    struct View {
        shard: ShardId,
        leader: NodeId,
        messages: u64,
        bytes: u64,
        /// Number of messages that a new group would get if it started where the request says.
        ahead: u64,
        groups: Vec<(GroupName, Figures)>,
        delayed: u64,
        /// See [`GroupInfo::first_missing`].
        first_missing: Vec<(GroupName, WallTime)>,
        /// What each group would get and skip if it started there, in their order.
        seeks: Vec<(u64, u64)>,
    }
}

/// Encoded view of `address` in a shard that node `leader` leads.
pub(crate) fn encoded(
    shard: &Shard,
    leader: NodeId,
    address: &Address,
    start: Option<Start>,
) -> Bytes {
    let mut view = View {
        shard: shard.id(),
        leader,
        messages: 0,
        bytes: 0,
        ahead: 0,
        groups: Vec::new(),
        delayed: 0,
        first_missing: Vec::new(),
        seeks: Vec::new(),
    };
    if let Some(queue) = shard.data().queues.get(address) {
        view.messages = queue.count();
        view.bytes = queue.bytes;
        view.delayed = queue.delayed.len() as u64;
        if let Some(start) = start {
            let floor = queue.start_offset(start, shard.data().next_offset);
            view.ahead = queue.lag_from(None, floor);
            let seek = |group| (queue.lag_from(Some(group), floor), queue.lag_below(group, floor));
            view.seeks = queue.groups.values().map(AsRef::as_ref).map(seek).collect();
        }
        let has_holes = shard.data().hole_count() > 0;
        for (name, group) in &queue.groups {
            let missing = has_holes.then(|| queue.first_missing(group)).flatten();
            view.first_missing.extend(missing.map(|time| (name.clone(), time)));
            let mut figures = Figures::default();
            figures.add(shard, queue, name);
            figures.limit_reached = shard.data().limit_reached(queue, group);
            view.groups.push((name.clone(), figures));
        }
    }
    view.to_bytes()
}

/// Answers a request that changes nothing, from the catalog and the `views` of the shards.
pub(crate) fn inspect(
    cx: &Context,
    request: &AdminRequest,
    views: Vec<Bytes>,
    is_visible: impl Fn(&Address) -> bool,
) -> Result<AdminResponse, (Code, &'static str)> {
    match request {
        AdminRequest::AddressMatch { wildcard, after } => {
            list(cx.shards.catalog(), wildcard, after.as_ref(), is_visible)
        }
        AdminRequest::OwnSettingsList { wildcard, after } => {
            list_own_settings(cx.shards.catalog(), wildcard, after.as_ref(), is_visible)
        }
        AdminRequest::ClosedGroups { after } => {
            let page = cx.shards.catalog().closed_groups.after(after.as_ref()).take(ADDRESS_PAGE_MAX);
            let page = page.map(|(at, group, name)| ((at.clone(), group.clone()), name.clone()));
            Ok(AdminResponse::ClosedGroups(page.collect()))
        }
        AdminRequest::GroupsOfPrincipal { name, after } => {
            Ok(rights::groups_of(cx.shards.catalog(), name, after.as_ref()))
        }
        _ => combine(cx, request, views).map_err(|code| match code {
            Code::QuorumLost => (code, "a shard of the address does not respond, so its messages cannot be counted; nothing was changed"),
            _ => (code, "no such address or group"),
        }),
    }
}

/// Answers `AddressMatch` with the addresses that the client may see.
fn list(
    catalog: &Catalog,
    wildcard: &Address,
    after: Option<&Address>,
    is_visible: impl Fn(&Address) -> bool,
) -> Result<AdminResponse, (Code, &'static str)> {
    let page = below(&catalog.addresses, wildcard, after)?
        .filter(|(it, _)| (it.is_wildcard() || !it.is_reserved()) && is_visible(it))
        .take(ADDRESS_PAGE_MAX);
    Ok(AdminResponse::Addresses(page.map(|(it, entry)| (it.clone(), entry.order)).collect()))
}

/// Answers `OwnSettingsList` with the addresses that the client may see.
fn list_own_settings(
    catalog: &Catalog,
    wildcard: &Address,
    after: Option<&Address>,
    is_visible: impl Fn(&Address) -> bool,
) -> Result<AdminResponse, (Code, &'static str)> {
    if catalog.members.format < format::FOURTH {
        return Err((Code::Version, OWN_SETTINGS_NEED_FORMAT));
    }
    let visible = below(&catalog.own_settings, wildcard, after)?
        .filter(|(address, _)| is_visible(address))
        .map(|(address, names)| (address.clone(), *names));
    Ok(AdminResponse::OwnSettings(visible.take(ADDRESS_PAGE_MAX).collect()))
}

/// A number that changes when `group` begins or ends at an address below `wildcard`. Cost:
/// O(addresses below it).
pub(crate) fn fingerprint(
    catalog: &Catalog,
    wildcard: &Address,
    group: &GroupName,
) -> Result<u64, Code> {
    let entries = below(&catalog.addresses, wildcard, None).map_err(|(code, _)| code)?;
    let groups = entries.filter_map(|(_, entry)| entry.groups.get(group));
    Ok(groups.map(|it| split_mix::mix(it.revision)).fold(0, u64::wrapping_add))
}

/// The rows of `table` below a wildcard that follow the address `after`.
fn below<'a, T>(
    table: &'a BTreeMap<Address, T>,
    wildcard: &'a Address,
    after: Option<&'a Address>,
) -> Result<impl Iterator<Item = (&'a Address, &'a T)>, (Code, &'static str)> {
    let prefix = wildcard.wildcard_prefix().ok_or((Code::Malformed, "that is no wildcard"))?;
    let start = after.map_or(prefix, Address::as_str).max(prefix);
    let later = table.range::<str, _>((Bound::Excluded(start), Bound::Unbounded));
    Ok(later.take_while(move |(address, _)| address.as_str().starts_with(prefix)))
}

/// Combines the views of all shards of an address into one response.
fn combine(cx: &Context, request: &AdminRequest, views: Vec<Bytes>) -> Result<AdminResponse, Code> {
    let catalog = cx.shards.catalog();
    if let AdminRequest::MetadataGet { address } = request {
        catalog.addresses.get(address).ok_or(Code::NoSuchAddress)?;
        return Ok(AdminResponse::Metadata(
            catalog.metadata.get(address).cloned().unwrap_or_default(),
        ));
    }
    if matches!(request, AdminRequest::SettingList) {
        return Ok(AdminResponse::Settings(catalog.settings().as_text()));
    }
    if let AdminRequest::Access(request) = request {
        return Ok(match request {
            AccessRequest::Overlaps => AdminResponse::Overlaps(catalog.access.overlaps.clone()),
            AccessRequest::GetRoster => AdminResponse::Roster(super::keys::roster_state(cx).into()),
            _ => rights::principals(catalog, |owner| cx.stored_bytes(owner)),
        });
    }
    if matches!(request, AdminRequest::Group(_)) {
        return backlog::fullest(views);
    }
    let mut all = Vec::new();
    for view in views {
        all.push(View::from_bytes(view).map_err(|_| Code::Malformed)?);
    }
    all.sort_by_key(|view| view.shard);
    let messages = all.iter().map(|view| view.messages).sum();
    let silent = |address| {
        let holding = cx.shards.holding(address).into_iter().map(|index| cx.shards[index].id());
        Vec::from_iter(holding.filter(|id| all.iter().all(|view| view.shard != *id)))
    };
    match request {
        AdminRequest::AddressInfoSoFar(address) if !silent(address).is_empty() => {
            let silent = silent(address);
            Ok(AdminResponse::PartialAddress { so_far: address_info(cx, address, all)?, silent })
        }
        AdminRequest::AddressInfo { address }
        | AdminRequest::GroupList { address }
        | AdminRequest::AddressRemove { address, .. }
        | AdminRequest::AddressPurge { address, .. }
        | AdminRequest::GroupRemove { address, .. }
        | AdminRequest::GroupSeek { address, .. }
            if !silent(address).is_empty() =>
        {
            Err(Code::QuorumLost)
        }
        AdminRequest::AddressInfo { address } | AdminRequest::AddressInfoSoFar(address) => {
            address_info(cx, address, all).map(AdminResponse::Address)
        }
        AdminRequest::GroupList { address } => {
            address_info(cx, address, all).map(|info| AdminResponse::Groups(info.groups))
        }
        AdminRequest::AddressRemove { .. } | AdminRequest::AddressPurge { .. } => {
            Ok(AdminResponse::Count { messages, skipped: None })
        }
        AdminRequest::GroupRemove { address, group, .. } => {
            let info = address_info(cx, address, all)?;
            let found =
                info.groups.iter().find(|info| info.name == *group).ok_or(Code::NoSuchGroup)?;
            Ok(AdminResponse::Count { messages: found.lag_messages, skipped: None })
        }
        AdminRequest::GroupSeek { address, group, .. } => {
            // Without any group, this counts what the first one would get. The catalog lists a
            // dead-letter queue only from its first group on.
            let known = catalog
                .addresses
                .get(address)
                .is_none_or(|entry| entry.groups.is_empty() || entry.groups.contains_key(group));
            if known { Ok(count_seek(&all, group)) } else { Err(Code::NoSuchGroup) }
        }
        _ => Err(Code::State),
    }
}

/// What `group` would get in all shards, and what it would skip if all of them have counted that.
fn count_seek(views: &[View], group: &GroupName) -> AdminResponse {
    let in_shard = |view: &View| match view.groups.iter().position(|(name, _)| name == group) {
        Some(at) => view.seeks.get(at).copied(),
        None => Some((view.ahead, 0)),
    };
    let counts = || views.iter().map(in_shard);
    AdminResponse::Count {
        messages: counts().flatten().map(|(ahead, _)| ahead).sum(),
        skipped: counts().map(|counts| counts.map(|(_, skipped)| skipped)).sum(),
    }
}

fn address_info(cx: &Context, address: &Address, views: Vec<View>) -> Result<AddressInfo, Code> {
    let catalog = cx.shards.catalog();
    let addresses = &catalog.addresses;
    let entry = addresses
        .get(address)
        .or_else(|| addresses.get(&address.base()))
        .ok_or(Code::NoSuchAddress)?;
    // No shard has an inherited group before the address is first used.
    let inherited = addresses.get(address).into_iter().flat_map(|entry| entry.inherited());
    let mut groups: BTreeMap<GroupName, Figures> =
        inherited.map(|name| (name, Figures::default())).collect();
    let (mut shards, delayed) = (Vec::new(), views.iter().map(|view| view.delayed).sum());
    let missing = Vec::from_iter(views.iter().flat_map(|it| it.first_missing.clone()));
    let responded: Vec<ShardId> = views.iter().map(|view| view.shard).collect();
    for view in views {
        let View { shard: id, leader, messages, bytes, .. } = view;
        shards.push(ShardInfo { id, leader: leader.0, messages, bytes });
        let is_known = |name: &GroupName| catalog.group(address, name).is_some();
        for (name, figures) in view.groups.into_iter().filter(|(name, _)| is_known(name)) {
            let sum = groups.entry(name).or_default();
            sum.lag += figures.lag;
            sum.oldest = earlier(sum.oldest, figures.oldest);
            sum.leased += figures.leased;
            sum.dead_lettered += figures.dead_lettered;
            sum.consumers = sum.consumers.max(figures.consumers);
            sum.limit_reached = sum.limit_reached.max(figures.limit_reached);
        }
    }
    // Shards that cannot answer now are listed as well.
    let silent = cx.shards.holding(address).into_iter().map(|index| cx.shards[index].id());
    let silent = silent.filter(|id| !responded.contains(id));
    shards.extend(silent.map(|id| ShardInfo { id, leader: 0, messages: 0, bytes: 0 }));
    if responded.is_empty() {
        let defined = addresses.get(address).into_iter().flat_map(|entry| entry.groups.keys());
        groups.extend(defined.map(|name| (name.clone(), Figures::default())));
    }
    let groups = groups
        .into_iter()
        .map(|(name, figures)| GroupInfo {
            lifetime: catalog.lifetime(address, &name),
            controls: catalog
                .group(address, &name)
                .map(|it| it.controls.controls.shown())
                .unwrap_or_default(),
            consumers: figures.consumers,
            limit_reached: figures.limit_reached,
            first_missing: missing.iter().filter(|it| it.0 == name).map(|it| it.1).min(),
            name,
            lag_messages: figures.lag,
            lag_ms: figures.oldest.map_or(0, |oldest| cx.now.wall.since(oldest).as_millis() as u64),
            leased: figures.leased,
            dead_lettered: figures.dead_lettered,
        })
        .collect();
    let defaults = catalog.defaults(address).to_wire();
    let mut settings = match addresses.contains_key(address) {
        _ if address.is_wildcard() => catalog.presets.get(address).cloned().unwrap_or_default(),
        true => entry.settings.to_wire(),
        false => defaults.clone(),
    };
    settings.shards = Some(entry.shards.len());
    Ok(AddressInfo {
        address: address.clone(),
        order: entry.order,
        settings,
        shards,
        groups,
        delayed,
        defaults,
        default_groups: catalog.inheritance(address).map(|(name, _)| name).collect(),
    })
}

record! {
    /// Lag and consumers of a group.
    #[derive(Debug, Default)]
    pub(crate) struct Figures {
        pub(crate) lag: u64,
        pub(crate) oldest: Option<WallTime>,
        pub(crate) leased: u64,
        pub(crate) dead_lettered: u64,
        /// The highest number in one shard. Every consumer takes part in all shards of its address,
        /// so a sum would count it several times.
        pub(crate) consumers: u64,
        pub(crate) limit_reached: Option<GroupLimit>,
    }
}

impl Figures {
    /// Adds the figures of one shard. Panics if the group does not exist there. Cost:
    /// [`Queue::lag`].
    pub(crate) fn add(&mut self, shard: &Shard, queue: &Queue, name: &GroupName) {
        self.add_within(shard, queue, name, &mut { usize::MAX });
    }

    pub(crate) fn add_within(
        &mut self,
        shard: &Shard,
        queue: &Queue,
        name: &GroupName,
        budget: &mut usize,
    ) {
        let group = &queue.groups[name];
        self.lag += queue.bounded_lag(group, budget).0;
        self.oldest =
            earlier(self.oldest, queue.oldest_wanted(group).map(|oldest| oldest.published_at));
        self.leased += shard.leased(&queue.address, name);
        self.dead_lettered += group.dead_lettered;
        self.consumers = self.consumers.max(shard.consumers(&queue.address, name));
    }
}

pub(crate) fn earlier(a: Option<WallTime>, b: Option<WallTime>) -> Option<WallTime> {
    [a, b].into_iter().flatten().min()
}

#[cfg(test)]
mod tests {
    use swarmmq_catalog::event::CatalogEvent;
    use swarmmq_protocol::{limits::ADDRESSES_MAX, order::Order};

    use super::*;

    /// Found bug: the number of groups had one byte, so the views of larger addresses were refused.
    #[test]
    fn an_address_can_have_more_than_255_groups() {
        let group = |number| (GroupName::parse(&format!("g{number}")).unwrap(), Figures::default());
        let groups = (0..300).map(group).collect();
        let view = View {
            shard: ShardId(1),
            leader: NodeId(2),
            messages: 3,
            bytes: 4,
            ahead: 5,
            groups,
            delayed: 0,
            first_missing: Vec::new(),
            seeks: Vec::new(),
        };
        assert_eq!(View::from_bytes(view.to_bytes()).unwrap().groups.len(), 300);
    }

    /// As many addresses as it takes.
    fn full() -> Catalog {
        let mut catalog = Catalog::default();
        for number in 0..=ADDRESSES_MAX {
            let address =
                Address::parse(&format!("{}.{number}", ["a", "a-", "b"][number % 3])).unwrap();
            let (order, (shards, settings)) = (Order::Total, Default::default());
            catalog.apply(
                swarmmq_catalog::Stamp::default(),
                &CatalogEvent::AddressCreated { address, order, shards, settings },
                &mut Vec::new(),
            );
        }
        catalog
    }

    #[test]
    fn the_pages_have_each_visible_address_once() {
        let (catalog, wildcard) = (full(), Address::parse_any("a.>").unwrap());
        let (is_visible, mut all) = (|it: &Address| !it.as_str().ends_with('7'), Vec::new());
        for pages in 0.. {
            if all.len() != pages * ADDRESS_PAGE_MAX {
                break;
            }
            let Ok(AdminResponse::Addresses(page)) =
                list(&catalog, &wildcard, all.last(), is_visible)
            else {
                panic!("no page")
            };
            all.extend(page.into_iter().map(|(address, _)| address));
        }
        assert!(
            catalog.addresses.keys().filter(|it| wildcard.matches(it) && is_visible(it)).eq(&all)
        );
    }
}
