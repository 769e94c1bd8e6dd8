//! Turns the requests of operators into goals.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use swarmmq_admin::{
    access::{AccessRequest, QuotaChanges, Quotas, Verb},
    address, address_limits,
    dead_letter::DeadLetterRequest,
    format,
    group::{ControlChange, DeathReport, GroupRequest},
    own_settings::OwnSettingsChange,
    placement::{self, Move},
    request::AdminRequest,
    roster::{ROSTER_BYTES_MAX, Roster},
    settings::Setting,
    trial::TrialPlan,
};
use swarmmq_catalog::{
    access::{AccessEvent, Ticket},
    event::CatalogEvent,
    members::NodeEvent,
    replicas::node_of,
    trials::TrialEvent,
};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId, ShardId, Zone},
    limits::{DELAY_MAX, LEASE_MIN, LEASE_TOTAL_LIMIT},
    mac,
    order::Order,
};
use swarmmq_queues::{
    event::Event,
    lease::Holder,
    settings::{Settings, start_of},
};
use swarmmq_replica::shard::delivery::Departure;

use super::{
    clocks,
    goal::{Goal, OTHER_SHARDS, Sought},
    group::GroupGoal,
    trials,
};
use crate::{
    context::Context,
    messages::action::Identity,
    rights::{self, Rights},
    wording::name_nodes,
};

/// Longest overlap in which the previous token stays valid, and longest validity of a join token.
const TOKEN_TIME_MAX: Duration = Duration::from_hours(366 * 24);
const TRANSFERS_NEED_FORMAT: &str =
    "dumps and their loads need data format 4\nnext: `swarmmq upgrade finalize`";

/// What the operator wants to achieve. `Err`: the request is invalid, with the reason.
#[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
pub(super) fn goal_of(
    cx: &Context,
    identity: &Identity,
    request: AdminRequest,
) -> Result<Goal, (Code, String)> {
    let node = |event| Goal::Catalog(CatalogEvent::Node(event));
    let clocks = |it| clocks::goal(cx, it).map_err(|why| (Code::State, why.to_owned()));
    check_reserved(&request)?;
    Ok(match request {
        AdminRequest::Access(request) => access_goal(cx, request)?,
        AdminRequest::AddressCreate { address, order, settings } => {
            create_goal(cx, address, order, &settings)?
        }
        AdminRequest::MetadataSet { address, metadata } => metadata_goal(address, metadata)?,
        AdminRequest::Watch(request) => Goal::Watch(request),
        AdminRequest::AddressMakeEphemeral(address) => ephemeral_goal(address)?,
        AdminRequest::AddressSet { address, settings } => change_goal(cx, address, &settings)?,
        AdminRequest::OwnSettingsChange(change) => own_settings_goal(change)?,
        AdminRequest::WildcardSet { address, settings } => wildcard_goal(cx, address, &settings)?,
        AdminRequest::AddressRemove { address, dry_run: false } => Goal::Remove { address },
        AdminRequest::AddressPurge { address, dry_run: false } => Goal::Purge { address },
        AdminRequest::AddressPurgeLost { address, dry_run } => Goal::PurgeLost { address, dry_run },
        AdminRequest::GroupRemove { address, group, dry_run: false } => {
            Goal::RemoveGroup { address, group }
        }
        AdminRequest::GroupSeek { address, group, start, dry_run: false } => {
            Goal::Seek { address, group, start: start_of(start) }
        }
        AdminRequest::Group(GroupRequest::Create { address, group, start, lifetime }) => {
            Goal::CreateGroup(GroupGoal::of_operator(address, group, start.map(start_of), lifetime))
        }
        AdminRequest::Group(GroupRequest::Control { address, group, change }) => {
            control_goal((address, group), change)?
        }
        AdminRequest::GroupGive { address, group, to } => {
            Goal::Catalog(CatalogEvent::GroupGiven { address, group, to })
        }
        AdminRequest::GroupLimitWait { address, group, wait_max } => {
            Goal::Catalog(CatalogEvent::GroupWaitLimited { address, group, wait_max })
        }
        AdminRequest::ConsumerDied(report) => death_goal(identity, report)?,
        AdminRequest::MessageFind(id) => {
            Goal::Search(Sought::Id(id, rights::searchable(cx.shards.catalog(), identity)))
        }
        AdminRequest::MessageFindNamed { address, key } => Goal::Search(Sought::Name(address, key)),
        AdminRequest::MessageList(query) => Goal::List(query),
        AdminRequest::MessageCancel(it) => Goal::Single(it.shard, Event::Cancelled(it)),
        AdminRequest::MessageRun(it) => Goal::Single(it.shard, Event::Expedited(it)),
        AdminRequest::MessageInventory(_) | AdminRequest::MessageActivate(_)
            if cx.shards.catalog().members.format < swarmmq_admin::format::FOURTH =>
        {
            return Err((Code::Version, TRANSFERS_NEED_FORMAT.to_owned()));
        }
        AdminRequest::MessageInventory(query) => Goal::Inventory(query),
        AdminRequest::MessageActivate(it) => Goal::Single(it.shard, Event::Activated(it)),
        AdminRequest::ProducerTakeOver { name } => {
            Goal::Catalog(CatalogEvent::ProducerEpochIssued { name })
        }
        AdminRequest::NodeDrain { node: of, draining } => {
            node(NodeEvent::Drained { node: of, draining })
        }
        AdminRequest::NodeOkToStop { node: of, .. } => node(NodeEvent::StopReleased { node: of }),
        AdminRequest::Job(_) => unreachable!("its gateway passes it to its shard"),
        AdminRequest::NodeDrainIfSafe(_) => unreachable!("it begins with a survey"),
        AdminRequest::NodeRemove { node: of } => {
            check_removal(cx, of).map(|()| node(NodeEvent::Removed { node: of }))?
        }
        AdminRequest::NodeRemoveCheck { node } => {
            check_removal(cx, node).map(|()| Goal::Inspect(AdminRequest::SettingList))?
        }
        AdminRequest::SettingSet { name, value } => Goal::Catalog(set(cx, &name, &value)?),
        AdminRequest::SettingCheck { name, value } => {
            set(cx, &name, &value).map(|_| Goal::Inspect(AdminRequest::SettingList))?
        }
        AdminRequest::TrialStart(plan) => Goal::Catalog(CatalogEvent::Trial(start(cx, *plan)?)),
        AdminRequest::TrialEnd { number, keeps } => {
            Goal::Catalog(CatalogEvent::Trial(trials::end(cx, number, keeps)?))
        }
        AdminRequest::Pin { shard, node } => {
            Goal::Catalog(CatalogEvent::Moved(pin(cx, shard, node)?))
        }
        AdminRequest::AddressMove { address, to } => move_goal(cx, address, to)?,
        AdminRequest::ClockAccept(confirmed) => clocks(Some(confirmed))?,
        AdminRequest::ClockCheck => clocks(None)?,
        AdminRequest::BackupCompleted => Goal::Catalog(CatalogEvent::BackupCompleted),
        AdminRequest::BackupFollowed(until) => Goal::Catalog(CatalogEvent::BackupFollowed(until)),
        AdminRequest::Restored { .. } => Goal::Catalog(CatalogEvent::AddressRestored),
        AdminRequest::DeadLetters(request) => dead_letters_goal(cx, identity, request),
        AdminRequest::Export(request) => Goal::Export(request),
        request => Goal::Inspect(request),
    })
}

/// A principal that does not administrate the address redrives only the letters of its own groups.
fn dead_letters_goal(cx: &Context, identity: &Identity, request: DeadLetterRequest) -> Goal {
    let (catalog, address) = (cx.shards.catalog(), request.about().0);
    let restricted = Rights::of_client(catalog, identity).filter(|rights| {
        matches!(request, DeadLetterRequest::Redrive { .. })
            && !rights.allows(Verb::Admin, Some(address.as_str()))
    });
    match restricted {
        Some(rights) => Goal::RedriveOwn { groups: rights.own_groups(catalog, address), request },
        None => Goal::DeadLetters(request),
    }
}

fn create_goal(
    cx: &Context,
    address: Address,
    order: Order,
    settings: &address::Settings,
) -> Result<Goal, (Code, String)> {
    if address.is_dead_letter() {
        let why = "no such address, and therefore no dead letters";
        return Err((Code::NotAllowed, why.to_owned()));
    }
    let shards = settings.shards;
    if shards == Some(0) {
        return Err(out_of_range("an address has at least one shard".to_owned()));
    }
    if shards > Some(1) && order == Order::Total {
        let why = "an address of order total has one shard\nnext: give --order key or --order none";
        return Err((Code::OrderConflict, why.to_owned()));
    }
    let settings = checked(cx, &address, settings)?;
    Ok(Goal::Create { address, order, shards, settings })
}

/// The `given` settings of a new address or of a wildcard, if they fit its defaults.
fn checked(
    cx: &Context,
    address: &Address,
    given: &address::Settings,
) -> Result<address::Settings, (Code, String)> {
    let all = changed(cx, (address, &cx.shards.catalog().defaults(address)), given)?;
    let (attempts_max, lease) =
        (given.attempts_max.and(Some(all.attempts_max)), given.lease.and(Some(all.lease)));
    Ok(address::Settings { attempts_max, lease, shards: None, ..given.clone() })
}

fn wildcard_goal(
    cx: &Context,
    address: Address,
    settings: &address::Settings,
) -> Result<Goal, (Code, String)> {
    if !address.is_wildcard() || settings.shards.is_some() {
        return Err((
            Code::Malformed,
            "this needs a wildcard, and takes no number of shards".to_owned(),
        ));
    }
    let settings = checked(cx, &address, settings)?;
    let (presets, prefix) =
        (&cx.shards.catalog().presets, address.wildcard_prefix().unwrap_or_default());
    let from_prefix = presets.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    let below = from_prefix.take_while(|(other, _)| other.as_str().starts_with(prefix));
    for (longer, own) in below.filter(|(other, _)| **other != address) {
        let preset = |it: &Address| if *it == address { Some(&settings) } else { presets.get(it) };
        let all = swarmmq_catalog::Catalog::defaults_with(longer, preset).changed(own);
        changed(cx, (longer, &all), &Default::default())
            .map_err(|(code, why)| (code, format!("with the settings of {longer}: {why}")))?;
    }
    Ok(Goal::Catalog(CatalogEvent::WildcardSet { address, settings }))
}

fn metadata_goal(address: Address, metadata: address::Metadata) -> Result<Goal, (Code, String)> {
    if metadata.content.len() > address::METADATA_BYTES_MAX || address.is_dead_letter() {
        let max = address::METADATA_BYTES_MAX - swarmmq_admin::roster::METADATA_SIGNATURE_BYTES;
        return Err(out_of_range(format!(
            "metadata has at most {max} bytes, and dead letters have none"
        )));
    }
    Ok(Goal::Catalog(CatalogEvent::MetadataSet { address, metadata }))
}

fn death_goal(identity: &Identity, report: DeathReport) -> Result<Goal, (Code, String)> {
    let DeathReport { address, group, consumer, secret, is_shared } = report;
    if mac::consumer_of(identity.as_str(), secret) != consumer {
        let why =
            "only the principal of a consumer can report its death, with that consumer's secret";
        return Err((Code::NotAllowed, why.to_owned()));
    }
    Ok(Goal::Depart(Departure {
        address,
        group,
        // Later than each of its subscriptions, also one that is still on its way.
        holder: Holder { consumer, order: u64::MAX },
        gives_back: false,
        begun: Vec::new(),
        presumed: None,
        is_shared,
    }))
}

fn ephemeral_goal(address: Address) -> Result<Goal, (Code, String)> {
    if address.is_dead_letter() {
        return Err((Code::NotAllowed, "dead letters end with their address".to_owned()));
    }
    Ok(Goal::Catalog(CatalogEvent::AddressMadeEphemeral { address }))
}

fn own_settings_goal(change: OwnSettingsChange) -> Result<Goal, (Code, String)> {
    if change.address.is_dead_letter() {
        return Err((Code::NotAllowed, "dead letters inherit from no wildcard".to_owned()));
    }
    Ok(Goal::Catalog(CatalogEvent::OwnSettingsChanged(change)))
}

fn change_goal(
    cx: &Context,
    address: Address,
    settings: &address::Settings,
) -> Result<Goal, (Code, String)> {
    let addresses = &cx.shards.catalog().addresses;
    let own = addresses.get(&address).map(|entry| entry.settings.clone());
    let inherited = || Some(addresses.get(&address.base())?.settings.for_dead_letters());
    let old = own.or_else(inherited);
    let old = old.ok_or_else(|| (Code::NoSuchAddress, "no such address".to_owned()))?;
    let shards = addresses.get(&address.base()).map(|entry| entry.shards.len());
    if settings.shards.is_some() && settings.shards != shards {
        return Err((Code::Exists, OTHER_SHARDS.to_owned()));
    }
    Ok(Goal::Change { settings: changed(cx, (&address, &old), settings)?, address })
}

/// Refuses changes that would have no effect on a wildcard, or keep a reply address alive.
fn check_reserved(request: &AdminRequest) -> Result<(), (Code, String)> {
    match request {
        AdminRequest::Group(GroupRequest::Control { address, change, .. })
            if address.is_wildcard()
                && *change == ControlChange { lifetime: change.lifetime, ..Default::default() } =>
        {
            Ok(())
        }
        AdminRequest::AddressCreate { address, .. }
        | AdminRequest::MetadataSet { address, .. }
        | AdminRequest::AddressMakeEphemeral(address)
        | AdminRequest::AddressSet { address, .. }
        | AdminRequest::OwnSettingsChange(OwnSettingsChange { address, .. })
        | AdminRequest::AddressPurge { address, .. }
        | AdminRequest::AddressMove { address, .. }
        | AdminRequest::GroupSeek { address, .. }
        | AdminRequest::GroupLimitWait { address, .. }
        | AdminRequest::Group(GroupRequest::Control { address, .. })
            if address.is_reserved() =>
        {
            let why = format!(
                "{address} is a wildcard or a reply address, which this cannot change\nnext: name each address; `swarmmq address ls` lists them"
            );
            Err((Code::NotAllowed, why))
        }
        _ => Ok(()),
    }
}

/// A removed node stops at once, so the cluster shard needs a majority without it.
fn check_removal(cx: &Context, node: NodeId) -> Result<(), (Code, String)> {
    let voters: Vec<NodeId> = cx.voters(cx.shards.cluster()).iter().copied().map(node_of).collect();
    let is_away = |it: &NodeId| *it != cx.me() && !cx.reach.reaches(*it) || cx.has_stopped_log(*it);
    let away: Vec<NodeId> = voters.iter().copied().filter(is_away).collect();
    let left = voters.iter().filter(|it| **it != node && !away.contains(it)).count();
    if away.is_empty() || away.contains(&node) || left * 2 > voters.len() {
        return Ok(());
    }
    let why = format!(
        "without node {}, the cluster shard would have no majority, as node {} sees it; nothing was changed\nnext: start {}, or remove the dead nodes first",
        node.0,
        cx.me().0,
        name_nodes(&away)
    );
    Err((Code::NodeSilent, why))
}

/// The event that changes a setting.
fn set(cx: &Context, name: &str, value: &str) -> Result<CatalogEvent, (Code, String)> {
    let setting = Setting::parse(name, value).map_err(|it| (Code::Malformed, it.to_string()))?;
    trials::check_fit(cx, &setting)?;
    check_setting(cx, &setting)?;
    Ok(match setting {
        Setting::Shards(count) => shards_added(cx, count)?,
        Setting::Replicas(replicas) => CatalogEvent::Node(NodeEvent::ReplicaCountSet { replicas }),
        setting => CatalogEvent::set(&setting),
    })
}

/// The event that starts a trial. For a repeated request it changes nothing.
fn start(cx: &Context, plan: TrialPlan) -> Result<TrialEvent, (Code, String)> {
    let latest = cx.shards.catalog().trial.as_ref();
    let repeated = latest.filter(|trial| trial.plan == plan).and_then(|trial| trial.setting());
    let setting = repeated.map_or_else(|| trials::check_start(cx, &plan), Ok)?;
    check_setting(cx, &setting)?;
    Ok(TrialEvent::started(plan, trials::order_of_nodes(cx), setting.revert()))
}

/// The event that raises the number of shards to `count`.
fn shards_added(cx: &Context, count: u32) -> Result<CatalogEvent, (Code, String)> {
    let present = cx.shards.data().len() as u32;
    if count < present {
        return Err(out_of_range(format!(
            "the cluster has {present} shards, and none can be removed"
        )));
    }
    let members = &cx.shards.catalog().members;
    let founders: BTreeMap<ShardId, Vec<u64>> = (present..count)
        .map(|shard| (ShardId(shard), members.placement(ShardId(shard)).voters))
        .collect();
    // New addresses would wait for a shard that has never had a leader.
    let is_away =
        |node: &NodeId| *node != cx.me() && !cx.reach.reaches(*node) || cx.has_stopped_log(*node);
    if let Some(node) = founders.values().flatten().map(|voter| node_of(*voter)).find(is_away) {
        let why = format!(
            "node {} would hold a new shard, but does not serve\nnext: start it, or remove it; \
             `swarmmq status` says more",
            node.0
        );
        return Err((Code::NodeSilent, why));
    }
    if founders.values().any(Vec::is_empty) {
        return Err((Code::NotLeader, "the cluster has no members yet".to_owned()));
    }
    Ok(CatalogEvent::ShardsAdded { count, founders })
}

/// The move that pins `shard` to `node`, or lifts its pin.
fn pin(cx: &Context, shard: ShardId, node: Option<NodeId>) -> Result<Move, (Code, String)> {
    let members = &cx.shards.catalog().members;
    let mut holders: Vec<NodeId> =
        members.placement(shard).voters.into_iter().map(node_of).collect();
    let Some(from) = holders.first().copied().filter(|_| cx.shards.find_data(shard).is_ok()) else {
        return Err(unknown_shard(cx));
    };
    let (to, goal) = node.map_or((from, placement::Goal::Unpin), |to| (to, placement::Goal::Pin));
    if !holders.contains(&to) {
        holders.sort_unstable();
        let (node, shard, holders) = (to.0, shard.0, name_nodes(&holders));
        let why = format!(
            "node {node} holds no replica of shard {shard}, or gives it up\nnext: choose among {holders}"
        );
        return Err((Code::NoSuchNode, why));
    }
    Ok(Move { shard, from, to, goal, copies: false, why: goal.meaning().to_owned() })
}

fn unknown_shard(cx: &Context) -> (Code, String) {
    let last = cx.shards.data().len() - 1;
    (
        Code::UnknownShard,
        format!("the cluster has the shards 0 to {last}\nnext: choose one of these"),
    )
}

fn move_goal(cx: &Context, address: Address, to: ShardId) -> Result<Goal, (Code, String)> {
    if address.is_dead_letter() {
        let why = "dead letters stay in the shard of their message\nnext: move the address itself";
        return Err((Code::NoSuchAddress, why.to_owned()));
    }
    cx.shards.find_data(to).map(|_| Goal::Move { address, to }).map_err(|_| unknown_shard(cx))
}

fn check_setting(cx: &Context, setting: &Setting) -> Result<(), (Code, String)> {
    let catalog = cx.shards.catalog();
    match setting {
        Setting::Format(format) => check_format(cx, *format).map_err(|why| (Code::Version, why)),
        Setting::Replicas(wanted) => {
            let members = catalog.members.nodes.values();
            let stores = members.filter(|member| member.is_store() && !member.draining).count();
            if *wanted <= catalog.members.replicas || stores >= usize::from(*wanted) {
                return Ok(());
            }
            let why = format!(
                "{wanted} replicas need {wanted} nodes with the role store that are not draining, and the cluster has {stores}\nnext: add nodes first"
            );
            Err((Code::Limit, why))
        }
        Setting::LeaderZones(wanted) => {
            let zones = catalog.members.zones();
            let Some(empty) = wanted.iter().find(|zone| !zones.contains(zone)) else {
                return Ok(());
            };
            let next = match zones.into_iter().map(Zone::as_str).collect::<Vec<_>>().join(", ") {
                known if known.is_empty() => {
                    "set `zone` in the section [node] of each node.toml".into()
                }
                known => format!("choose among {known}"),
            };
            Err((
                Code::NoSuchNode,
                format!("zone {empty} has no node that could lead\nnext: {next}"),
            ))
        }
        Setting::Avoid(avoided) => {
            let added = avoided.subjects().filter(|subject| !catalog.restricted.contains(subject));
            let unknown = added
                .flat_map(|subject| subject.nodes())
                .find(|node| !catalog.members.nodes.contains_key(node));
            unknown.map_or(Ok(()), |node| {
                Err((Code::NoSuchNode, format!("node {} is not a member", node.0)))
            })
        }
        _ => Ok(()),
    }
}

/// Whether the cluster can write `format`. Only its leader decides; this is for the reason.
fn check_format(cx: &Context, format: u8) -> Result<(), String> {
    let members = &cx.shards.catalog().members;
    if format < members.format {
        return Err(format!(
            "the data format is {} and cannot fall: data may be written in it",
            members.format
        ));
    }
    match members.behind(format) {
        Some(node) => {
            Err(format!("node {} does not read data format {format}: upgrade it first", node.0))
        }
        None => Ok(()),
    }
}

fn out_of_range(why: String) -> (Code, String) {
    (
        Code::Limit,
        format!("{why}\nnext: choose another value; docs/reference/limits.md has the ranges"),
    )
}

/// Decodes a roster that the master key of this cluster has signed.
fn signed_roster(cx: &Context, bytes: bytes::Bytes) -> Result<Box<Roster>, (Code, String)> {
    let bytes = Some(bytes).filter(|bytes| bytes.len() <= ROSTER_BYTES_MAX);
    let roster = bytes.and_then(|bytes| Box::<Roster>::from_bytes(bytes).ok());
    let why = "the master key of this cluster has not signed the roster";
    roster
        .filter(|roster| roster.continues_masters_of(cx.roster()) && roster.is_authentic())
        .ok_or_else(|| (Code::Forged, why.to_owned()))
}

/// What a request about principals or join tokens leads to.
fn access_goal(cx: &Context, request: AccessRequest) -> Result<Goal, (Code, String)> {
    let event = match request {
        AccessRequest::SetRoster { roster, overlap, quotas } => {
            let roster = signed_roster(cx, roster)?;
            if roster.names_groups() && cx.shards.catalog().members.format < format::FOURTH {
                let why =
                    "a rule for a group needs data format 4\nnext: `swarmmq upgrade finalize`";
                return Err((Code::Version, why.to_owned()));
            }
            if roster.is_upgraded() && cx.shards.catalog().members.format < format::FOURTH {
                let why = "key scheme 2 needs data format 4\nnext: `swarmmq upgrade finalize`";
                return Err((Code::Version, why.to_owned()));
            }
            let initial = |(name, changes): (_, QuotaChanges)| {
                let mut quotas = Quotas::default();
                changes.0.into_iter().for_each(|(quota, value)| quotas.set(quota, value));
                (name, quotas)
            };
            let quotas = quotas.into_iter().map(initial).collect();
            AccessEvent::RosterSet { roster, overlap: overlap.min(TOKEN_TIME_MAX), quotas }
        }
        AccessRequest::ScheduleRoster(roster) => {
            AccessEvent::RosterScheduled(signed_roster(cx, roster)?)
        }
        AccessRequest::Bound { name, quotas } => AccessEvent::Bounded { name, quotas: quotas.0 },
        AccessRequest::Enable { name, enabled } => AccessEvent::Enabled { name, enabled },
        AccessRequest::JoinToken { expires, .. } if expires.is_zero() => {
            return Err((Code::Malformed, "a join token must be valid for longer than 0 s".into()));
        }
        AccessRequest::JoinToken { hash, node, expires } => {
            let expires_at = cx.now.wall.plus(expires.min(TOKEN_TIME_MAX));
            AccessEvent::JoinTokenIssued { hash, ticket: Ticket { node, expires_at } }
        }
        AccessRequest::RevokeJoinTokens => AccessEvent::JoinTokensRevoked,
        AccessRequest::GetRoster
        | AccessRequest::Confirmations { .. }
        | AccessRequest::KeyUses
        | AccessRequest::Overlaps
        | AccessRequest::List => {
            return Ok(Goal::Inspect(AdminRequest::Access(request)));
        }
    };
    Ok(Goal::Catalog(CatalogEvent::Access(event)))
}

/// Whether operators use the response to decide what to destroy. Then a shard that does not answer
/// must not count as empty.
pub(super) fn counts_messages(request: &AdminRequest) -> bool {
    matches!(
        request,
        AdminRequest::AddressRemove { .. }
            | AdminRequest::AddressPurge { .. }
            | AdminRequest::GroupRemove { .. }
            | AdminRequest::GroupSeek { .. }
    )
}

/// The settings after `changes`, if they fit each other and the data format.
fn changed(
    cx: &Context,
    (address, base): (&Address, &Settings),
    changes: &address::Settings,
) -> Result<Settings, (Code, String)> {
    let mut new = base.changed(changes);
    address_limits::check(address, changes, &new.to_wire(), cx.settings.lease_max)
        .map_err(out_of_range)?;
    new.attempts_max = new.attempts_max.max(1);
    new.lease = new.lease.clamp(LEASE_MIN, LEASE_TOTAL_LIMIT);
    Ok(new)
}

fn control_goal(
    (address, group): (Address, GroupName),
    change: ControlChange,
) -> Result<Goal, (Code, String)> {
    if change.pause_ms.is_some_and(|ms| ms != u64::MAX && u128::from(ms) > DELAY_MAX.as_millis()) {
        return Err(out_of_range("a pause with an end lasts at most 366d".to_owned()));
    }
    change.rate_limit.unwrap_or_default().check().map_err(|why| out_of_range(why.to_owned()))?;
    Ok(match address.is_wildcard() {
        true => Goal::Catalog(CatalogEvent::GroupControlled { address, group, change }),
        false => Goal::Control { address, group, change },
    })
}
