//! What an operation is to achieve, and its next step.

use swarmmq_admin::{
    address,
    dead_letter::DeadLetterRequest,
    export::{ExportRequest, ExportStep, NOTHING_SAVED},
    format,
    group::{ControlChange, GroupRequest},
    message::MessageQuery,
    request::{AdminRequest, ClockCount},
    transfer::InventoryQuery,
    watch::WatchRequest,
};
use swarmmq_catalog::{address_moves::LatestMove, event::CatalogEvent};
use swarmmq_protocol::{
    error::Code,
    frame::{Resolve, Subscribe},
    id::{Address, DedupHash, GroupName, MessageId, ShardId},
    order::Order,
    time::WallTime,
};
use swarmmq_queues::{
    event::Event,
    moves::{MoveEnd, Obstacle},
    settings::{Settings, Start, start_of},
};
use swarmmq_replica::shard::{delivery::Departure, set::ShardIndex};

use super::{
    NO_CHANGES,
    group::GroupGoal,
    step::{Phase, Step, check_position, commit_in_catalog, make_address},
};
use crate::{
    context::Context, messages::request::ShardRequest, views::addresses::OWN_SETTINGS_NEED_FORMAT,
};

const SEVERAL_SHARDS: &str = "only an address with one shard can move\nnext: see `swarmmq placement ls` for the load of its shards";
pub(super) const OTHER_SHARDS: &str = "the address has another number of shards, which cannot be changed\nnext: see `swarmmq address info`, or create another address";
const TOO_MANY_SHARDS: &str = "an address cannot have more shards than its cluster\nnext: `swarmmq placement ls` lists them, and the setting cluster.shards adds some";
const NO_KEY_LIMIT: &str = "before data format 4, a limit per key needs an address of order none\nnext: run `swarmmq upgrade finalize` when all nodes are upgraded";
const OTHER_MOVE: &str =
    "another request has begun to move the address\nnext: see `swarmmq address info` for its shard";

/// What an operation is to achieve.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    Resolve(Resolve),
    Subscribe {
        frame: Subscribe,
        group: GroupGoal,
    },
    /// Create a group before its first consumer.
    CreateGroup(GroupGoal),
    /// Read the state of an address, a group or the cluster without changing it.
    Inspect(AdminRequest),
    /// Count the messages of all shards that can end by age `until` then.
    CountAged {
        until: WallTime,
        of: ClockCount,
        /// The clocks are accepted next, unless there are more than `of` has.
        accepts: bool,
    },
    Create {
        address: Address,
        order: Order,
        /// `None`: one for a new address, and any number for one that exists.
        shards: Option<u32>,
        settings: address::Settings,
    },
    /// Change settings: first in the catalog, then in the shards.
    Change {
        address: Address,
        settings: Settings,
    },
    /// Give an address another shard, and wait until its present one has decided.
    Move {
        address: Address,
        to: ShardId,
    },
    /// Commit one event in the cluster shard: settings, nodes, principals or producers.
    Catalog(CatalogEvent),
    /// Remove an address: first from the catalog, so that nothing creates it again, then from the
    /// shards. Shards that miss the request remove it on their own.
    Remove {
        address: Address,
    },
    Purge {
        address: Address,
    },
    PurgeLost {
        address: Address,
        dry_run: bool,
    },
    Seek {
        address: Address,
        group: GroupName,
        start: Start,
    },
    /// Same order as [`Goal::Remove`].
    RemoveGroup {
        address: Address,
        group: GroupName,
    },
    /// Pause, resume or limit a group: first in the catalog, then in the shards.
    Control {
        address: Address,
        group: GroupName,
        change: ControlChange,
    },
    /// Tell the leaders of an address that a consumer has died.
    Depart(Departure),
    Search(Sought),
    List(MessageQuery),
    /// List all messages of an address in one shard.
    Inventory(InventoryQuery),
    /// Commit an event about one message, in its shard.
    Single(ShardId, Event),
    DeadLetters(DeadLetterRequest),
    /// Redrive only the dead letters of these groups.
    RedriveOwn {
        request: DeadLetterRequest,
        groups: std::collections::BTreeSet<GroupName>,
    },
    Export(ExportRequest),
    Watch(WatchRequest),
}

impl Goal {
    pub(super) fn subscribe(frame: Subscribe) -> Self {
        let group = GroupGoal::of_consumer(&frame);
        Self::Subscribe { frame, group }
    }

    /// Whether it changes nothing, or only if something is missing.
    pub(super) fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::Resolve(_)
                | Self::Inspect(_)
                | Self::CountAged { accepts: false, .. }
                | Self::Export(_)
                | Self::Watch(_)
                | Self::Search(..)
                | Self::List(_)
                | Self::Inventory(_)
                | Self::PurgeLost { dry_run: true, .. }
                | Self::DeadLetters(DeadLetterRequest::List { .. })
        )
    }

    /// Whether shards complete it without a request, once the catalog has it.
    pub(super) fn is_removal(&self) -> bool {
        matches!(self, Self::Remove { .. } | Self::RemoveGroup { .. })
    }

    /// Whether a shard may lack the address or group. Then the shard has nothing to do, or the
    /// operation creates it first.
    pub(super) fn may_be_missing(&self) -> bool {
        matches!(
            self,
            Self::Subscribe { .. }
                | Self::CreateGroup(_)
                | Self::Change { .. }
                | Self::Control { .. }
                | Self::Remove { .. }
                | Self::Purge { .. }
                | Self::Seek { .. }
                | Self::RemoveGroup { .. }
        )
    }

    /// The address of a change that has to reach all its shards.
    fn changed_address(&self) -> Option<&Address> {
        match self {
            Self::Change { address, .. }
            | Self::Move { address, .. }
            | Self::Remove { address }
            | Self::Purge { address }
            | Self::PurgeLost { address, .. }
            | Self::Seek { address, .. }
            | Self::Depart(Departure { address, .. })
            | Self::RemoveGroup { address, .. } => Some(address),
            _ => None,
        }
    }

    /// Finds out what is missing.
    ///
    /// * `is_fresh`: this node knows everything that the cluster shard had committed when the
    ///   operation began.
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each goal")]
    pub(super) fn step(&mut self, cx: &Context, phase: &mut Phase, is_fresh: bool) -> Step {
        let catalog = cx.shards.catalog();
        match self {
            _ if !is_fresh && self.changed_address().is_some_and(|it| may_move(cx, it)) => {
                Step::Mark
            }
            Self::Move { address, to } => move_address(cx, address, *to, phase),
            Self::Resolve(frame) => resolve(cx, frame, is_fresh),
            // What exists here may have been removed.
            Self::Create { .. } | Self::CreateGroup(_) if !is_fresh => Step::Mark,
            Self::Create { address, order, shards, settings } => {
                create(cx, address, (*order, *shards), settings)
            }
            // The address may exist with another order than the one that would be created here.
            Self::Subscribe { group, .. }
                if !is_fresh && !catalog.addresses.contains_key(group.address()) =>
            {
                Step::Mark
            }
            Self::Subscribe { group, .. } | Self::CreateGroup(group) => group.step(cx),
            Self::Inspect(_) if !is_fresh => Step::Mark,
            Self::Inspect(request) => inspect(cx, request, phase),
            &mut Self::CountAged { until, of, .. } => match std::mem::replace(phase, Phase::Sent) {
                Phase::Sent => Step::Done,
                _ => Step::Send(
                    cx.shards
                        .data()
                        .map(|shard| (shard, ShardRequest::CountAged { until, counted_at: of.at }))
                        .collect(),
                ),
            },
            Self::Catalog(CatalogEvent::BackupCompleted) => complete_backup(cx, phase),
            // Commands send it with every change. A refusal by the gate would be in the audit log.
            Self::Catalog(CatalogEvent::OwnSettingsChanged(_))
                if catalog.members.format < format::FOURTH =>
            {
                Step::Fail(Code::Version, OWN_SETTINGS_NEED_FORMAT)
            }
            Self::Catalog(event) => commit(cx, event, phase, is_fresh),
            Self::DeadLetters(request) => {
                send_once(cx, request.about(), ShardRequest::DeadLetters(request.clone()), phase)
            }
            Self::RedriveOwn { request, groups } => {
                let own =
                    ShardRequest::RedriveOwn { request: request.clone(), groups: groups.clone() };
                send_once(cx, request.about(), own, phase)
            }
            Self::Export(request) => export(cx, request, phase),
            Self::Watch(request) => watch(cx, request, phase),
            Self::Change { address, settings } => change(cx, address, settings, phase),
            Self::Control { .. } if !is_fresh => Step::Mark,
            Self::Control { address, group, change } => {
                control(cx, (address, group), *change, phase)
            }
            Self::Depart(departure) => depart(cx, departure, phase),
            Self::Search(sought) => search(cx, sought, phase, is_fresh),
            Self::List(query) => {
                let request = ShardRequest::List(query.clone());
                send_once(cx, (&query.address, query.shard), request, phase)
            }
            Self::Inventory(query) => {
                let request = ShardRequest::Inventory(query.clone());
                send_once(cx, (&query.address, query.shard), request, phase)
            }
            Self::Single(shard, event) => match cx.shards.find_data(*shard) {
                Err(code) => Step::Fail(code, "no such shard"),
                Ok(_) if std::mem::replace(phase, Phase::Sent) == Phase::Sent => Step::Done,
                Ok(shard) => Step::Propose(vec![(shard, event.clone().into())]),
            },
            Self::Purge { address } => purge(cx, address, phase),
            Self::PurgeLost { address, dry_run } => purge_lost(cx, address, *dry_run, phase),
            Self::Seek { address, group, start } => seek(cx, address, group, *start, phase),
            Self::Remove { address } => remove(cx, address, phase),
            Self::RemoveGroup { address, group } => remove_group(cx, address, group, phase),
        }
    }
}

/// Whether `address` can have moved without this node knowing it.
fn may_move(cx: &Context, address: &Address) -> bool {
    cx.shards.catalog().only_shard(&address.base()).is_some()
}

/// Proposes `event` in all shards of `address`. If it has moved meanwhile, it was empty at a moment
/// of this operation, and the event has nothing to change.
fn in_all_shards(cx: &Context, address: &Address, event: &Event, phase: &mut Phase) -> Step {
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Sent => Step::Done,
        _ => Step::propose_in(cx.shards.holding(address), event),
    }
}

fn move_address(cx: &Context, address: &Address, to: ShardId, phase: &mut Phase) -> Step {
    let catalog = cx.shards.catalog();
    if !catalog.addresses.contains_key(address) {
        return Step::no_such_address();
    }
    let Some(from) = catalog.only_shard(address) else {
        return Step::Fail(Code::NotMovable, SEVERAL_SHARDS);
    };
    let own = catalog.moves.get(address).filter(|latest| latest.of.to == to);
    match (std::mem::replace(phase, Phase::Sent), own) {
        (_, Some(LatestMove { end: None, .. })) => Step::Wait,
        _ if catalog.pending_move(address).is_some() => Step::Fail(Code::Moving, OTHER_MOVE),
        _ if from == to => Step::Done,
        (Phase::Sent, Some(LatestMove { end: Some(MoveEnd::Refused(obstacle)), .. })) => {
            refuse_move(*obstacle)
        }
        (Phase::Sent, _) => Step::Fail(Code::Moving, OTHER_MOVE),
        (Phase::Confirmed, _) => {
            let (address, after) = (address.clone(), catalog.version(address));
            commit_in_catalog(cx, CatalogEvent::AddressMoveBegun { address, after, to })
        }
        // Publishing pauses until both shards have done their part, so both must serve now.
        _ => {
            *phase = Phase::Confirmed;
            let shards = [from, to].into_iter().filter_map(|shard| cx.shards.find(shard));
            let inspect = ShardRequest::Inspect { address: address.clone(), start: None };
            Step::Send(shards.map(|shard| (shard, inspect.clone())).collect())
        }
    }
}

fn refuse_move(obstacle: Obstacle) -> Step {
    let why = match obstacle {
        Obstacle::DeadLetters => {
            "only an empty address moves, and this one has dead letters\nnext: redrive or purge them with `swarmmq dlq`, or move another address of its shard"
        }
        Obstacle::Delayed => {
            "only an empty address moves, and this one has delayed messages\nnext: try again when they were delivered, or move another address of its shard"
        }
        Obstacle::MinAge => {
            "only an empty address moves, and this one keeps messages for its min-age\nnext: move another address of its shard"
        }
        Obstacle::Jobs => {
            "only an empty address moves, and this one has schedules or keeps records of jobs\nnext: move another address of its shard"
        }
        Obstacle::NoGroup => {
            "only an empty address moves, and this one has messages that no group reads\nnext: start a consumer, or move another address of its shard"
        }
        Obstacle::Backlog => {
            "only an empty address moves, and a group did not settle all messages in time\nnext: try again when `swarmmq address info` shows no lag, or move another address of its shard"
        }
        Obstacle::KeysDoNotFit => {
            let why = "the nodes of that shard have no memory for the deduplication keys of the address\nnext: choose another shard, or shorten its --dedup-window";
            return Step::Fail(Code::MemoryFull, why);
        }
        Obstacle::NoResponse => {
            // It elects a leader, so clients repeat the request.
            let why = "the new shard did not respond within 2 s, so the address stays where it is";
            return Step::Fail(Code::NotLeader, why);
        }
    };
    Step::Fail(Code::NotMovable, why)
}

fn order_conflict() -> Step {
    Step::Fail(Code::OrderConflict, "the address has another order, which cannot be changed")
}

fn create(
    cx: &Context,
    address: &Address,
    (order, shards): (Order, Option<u32>),
    settings: &address::Settings,
) -> Step {
    let count = shards.unwrap_or(1);
    match cx.shards.catalog().addresses.get(address) {
        Some(entry) if entry.order != order => order_conflict(),
        Some(entry) if shards.is_some() && entry.shards.len() != count => {
            Step::Fail(Code::Exists, OTHER_SHARDS)
        }
        Some(_) => Step::Done,
        None if count as usize <= cx.shards.data().len() => {
            make_address(cx, address, (order, count), settings.clone())
        }
        None => Step::Fail(Code::Limit, TOO_MANY_SHARDS),
    }
}

fn resolve(cx: &Context, frame: &Resolve, is_fresh: bool) -> Step {
    let catalog = cx.shards.catalog();
    let entry = catalog.addresses.get(&frame.address.base());
    if frame.address.is_dead_letter() && entry.is_none() {
        return Step::Fail(Code::NoSuchAddress, "no such address, and therefore no dead letters");
    }
    match entry {
        Some(_) if catalog.version(&frame.address.base()) <= frame.outdated && !is_fresh => {
            Step::Mark
        }
        Some(entry) if frame.order.is_some_and(|order| order != entry.order) => order_conflict(),
        Some(_) => Step::Done,
        None if !is_fresh => Step::Mark,
        None if !frame.create || frame.address.is_reserved() => Step::no_such_address(),
        None => match cx.refuses_writes() {
            Some(code) => Step::Fail(code, NO_CHANGES),
            None => make_address(
                cx,
                &frame.address,
                (frame.order.unwrap_or(Order::Total), 1),
                address::Settings::default(),
            ),
        },
    }
}

/// Address that a request is about, and where a group would start.
fn inspected(request: &AdminRequest) -> Option<(Address, Option<Start>)> {
    match request {
        AdminRequest::AddressInfo { address }
        | AdminRequest::AddressInfoSoFar(address)
        | AdminRequest::GroupList { address }
        | AdminRequest::AddressRemove { address, .. }
        | AdminRequest::AddressPurge { address, .. }
        | AdminRequest::GroupRemove { address, .. }
        | AdminRequest::Group(GroupRequest::Backlog { address }) => Some((address.clone(), None)),
        AdminRequest::GroupSeek { address, start, .. } => {
            Some((address.clone(), Some(start_of(*start))))
        }
        _ => None,
    }
}

/// Asks the leaders of an address for their views.
fn inspect(cx: &Context, request: &AdminRequest, phase: &mut Phase) -> Step {
    let Some((address, start)) = inspected(request) else { return Step::Done };
    let catalog = cx.shards.catalog();
    if !catalog.addresses.contains_key(&address.base()) {
        return Step::no_such_address();
    }
    if std::mem::replace(phase, Phase::Sent) == Phase::Sent {
        return Step::Done;
    }
    if let Some(Start::Position(mark)) = start {
        return check_position(cx, &address, mark);
    }
    let is_backlog = matches!(request, AdminRequest::Group(GroupRequest::Backlog { .. }));
    let request_for = |shard| match is_backlog {
        true => (shard, ShardRequest::Backlog { address: address.clone() }),
        false => (shard, ShardRequest::Inspect { address: address.clone(), start }),
    };
    let shards = cx.leaders.responding(cx.now.monotonic, &cx.shards.holding(&address));
    let is_silent = |shard: &ShardIndex| !cx.leaders.can_respond(cx.now.monotonic, *shard);
    if matches!(request, AdminRequest::AddressInfoSoFar(_)) && shards.iter().all(is_silent) {
        return Step::Done;
    }
    Step::Send(shards.into_iter().map(request_for).collect())
}

/// Commits one event in the cluster shard.
fn commit(cx: &Context, event: &CatalogEvent, phase: &mut Phase, is_fresh: bool) -> Step {
    if let CatalogEvent::Node(event) = event {
        // Outdated metadata cannot tell whether this is the last node that can hold data.
        if !is_fresh {
            return Step::Mark;
        }
        let members = &cx.shards.catalog().members;
        if *phase == Phase::Begun && !members.may_go(event) {
            return Step::Fail(
                Code::NotAllowed,
                "it is the only node with the role store\nnext: add a node with the role store first",
            );
        }
    }
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Sent => Step::Done,
        _ => commit_in_catalog(cx, event.clone()),
    }
}

/// Sends `request` to one shard of an address.
fn send_once(
    cx: &Context,
    (address, shard): (&Address, ShardId),
    request: ShardRequest,
    phase: &mut Phase,
) -> Step {
    if !cx.shards.catalog().addresses.contains_key(address) {
        return Step::no_such_address();
    }
    let shard = match cx.shards.find_data(shard) {
        Ok(shard) => shard,
        Err(code) => return Step::Fail(code, "no such shard"),
    };
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Sent => Step::Done,
        _ => Step::Send(vec![(shard, request)]),
    }
}

fn export(cx: &Context, request: &ExportRequest, phase: &mut Phase) -> Step {
    let Some(shard) = cx.shards.find(request.shard) else {
        return Step::Fail(Code::UnknownShard, "no such shard");
    };
    match std::mem::replace(phase, Phase::Sent) {
        // A leader that was replaced without knowing it would omit acknowledged messages. A new
        // entry rules that out, and its stamp tells up to when the export is complete.
        Phase::Begun
            if matches!(request.step, ExportStep::Begin { .. } | ExportStep::Next { .. }) =>
        {
            *phase = Phase::Confirmed;
            let catalog = cx.shards.catalog();
            // A first backup that dies cannot report that, so it is expected from its beginning.
            let is_first = matches!(request.step, ExportStep::Begin { .. })
                && request.shard == ShardId::CLUSTER
                && !crate::views::backup::has_backup(catalog)
                && catalog.followed_until.is_none();
            match is_first {
                true => commit_in_catalog(cx, CatalogEvent::BackupFollowed(Some(NOTHING_SAVED))),
                false => Step::Propose(vec![(shard, Event::Ticked.into())]),
            }
        }
        Phase::Sent => Step::Done,
        _ => Step::Send(vec![(shard, ShardRequest::Export(request.clone()))]),
    }
}

fn watch(cx: &Context, request: &WatchRequest, phase: &mut Phase) -> Step {
    // Before, a node that does not know the request could lead the cluster shard.
    if cx.shards.catalog().members.format < format::FOURTH {
        let why = "a watch needs data format 4\nnext: `swarmmq upgrade finalize`";
        return Step::Fail(Code::Version, why);
    }
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Sent => Step::Done,
        _ => Step::Send(vec![(cx.shards.cluster(), ShardRequest::Watch(request.clone()))]),
    }
}

/// Records a complete backup, which ends the problem of one that has saved nothing.
fn complete_backup(cx: &Context, phase: &mut Phase) -> Step {
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Begun => {
            *phase = Phase::Confirmed;
            commit_in_catalog(cx, CatalogEvent::BackupCompleted)
        }
        Phase::Confirmed if cx.shards.catalog().followed_until == Some(NOTHING_SAVED) => {
            commit_in_catalog(cx, CatalogEvent::BackupFollowed(None))
        }
        _ => Step::Done,
    }
}

fn change(cx: &Context, address: &Address, settings: &Settings, phase: &mut Phase) -> Step {
    let addresses = &cx.shards.catalog().addresses;
    // A dead-letter queue enters the catalog with its first group or its own settings.
    if *phase == Phase::Begun
        && !addresses.contains_key(address)
        && let Some(base) = addresses.get(&address.base())
    {
        return make_address(cx, address, (base.order, 1), settings.to_wire());
    }
    let (address, settings) = (address.clone(), settings.clone());
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Begun => {
            *phase = Phase::InCatalog(Vec::new());
            commit_in_catalog(cx, CatalogEvent::AddressChanged { address, settings })
        }
        Phase::InCatalog(_) => Step::propose_in(
            cx.shards.holding(&address),
            &Event::QueueChanged { address, settings },
        ),
        _ => Step::Done,
    }
}

fn control(
    cx: &Context,
    (address, group): (&Address, &GroupName),
    change: ControlChange,
    phase: &mut Phase,
) -> Step {
    let catalog = cx.shards.catalog();
    if !catalog.addresses.contains_key(&address.base()) {
        return Step::no_such_address();
    }
    let Some(known) = catalog.group(address, group) else { return Step::no_such_group() };
    let order = catalog.addresses.get(&address.base()).map(|entry| entry.order);
    let has_runs = catalog.members.format >= swarmmq_admin::format::FOURTH;
    if change.key_limit.is_some_and(|limit| limit > 0) && order != Some(Order::None) && !has_runs {
        return Step::Fail(Code::OrderConflict, NO_KEY_LIMIT);
    }
    let shards = cx.shards.holding(address);
    match std::mem::replace(phase, Phase::Sent) {
        // A shard that got the group later would begin without the controls.
        Phase::Begun => {
            *phase = Phase::Confirmed;
            let request =
                ShardRequest::preparation(cx.shards.catalog(), address, group, cx.now.wall);
            let requests = shards.into_iter().filter_map(|shard| Some((shard, request.clone()?)));
            Step::Send(requests.collect())
        }
        Phase::Confirmed => {
            *phase = Phase::InCatalog(Vec::new());
            let (address, group) = (address.clone(), group.clone());
            commit_in_catalog(cx, CatalogEvent::GroupControlled { address, group, change })
        }
        Phase::InCatalog(_) => Step::propose_in(shards, &known.to_controls(address, group)),
        _ => Step::Done,
    }
}

fn depart(cx: &Context, departure: &Departure, phase: &mut Phase) -> Step {
    let shards = cx.shards.holding(&departure.address);
    if std::mem::replace(phase, Phase::Sent) == Phase::Sent || shards.is_empty() {
        return Step::Done;
    }
    let request_for = |shard| (shard, ShardRequest::Depart(departure.clone()));
    Step::Send(shards.into_iter().map(request_for).collect())
}

/// What a search knows of its message.
#[derive(Clone, Debug)]
pub(super) enum Sought {
    /// Its id, and how its address can begin.
    Id(MessageId, Vec<String>),
    /// Its address and its deduplication key.
    Name(Address, DedupHash),
}

fn search(cx: &Context, sought: &Sought, phase: &mut Phase, is_fresh: bool) -> Step {
    let (request, shards) = match sought.clone() {
        // An id names no shard, because its message can move.
        Sought::Id(id, prefixes) => {
            (ShardRequest::Search(id, prefixes), cx.shards.data().collect())
        }
        Sought::Name(..) if !is_fresh => return Step::Mark,
        Sought::Name(address, _) if !cx.shards.catalog().addresses.contains_key(&address) => {
            return Step::no_such_address();
        }
        Sought::Name(address, key) => {
            let shards = cx.shards.holding(&address);
            (ShardRequest::SearchName(address, key), shards)
        }
    };
    match std::mem::replace(phase, Phase::Sent) {
        // A leader that was replaced without knowing it would miss confirmed messages.
        Phase::Begun if cx.refuses_writes().is_none() => {
            *phase = Phase::Confirmed;
            Step::propose_in(shards, &Event::Ticked)
        }
        Phase::Sent => Step::Done,
        _ => Step::Send(shards.into_iter().map(|shard| (shard, request.clone())).collect()),
    }
}

fn purge(cx: &Context, address: &Address, phase: &mut Phase) -> Step {
    let addresses = &cx.shards.catalog().addresses;
    if *phase == Phase::Begun && !addresses.contains_key(&address.base()) {
        return Step::no_such_address();
    }
    in_all_shards(cx, address, &Event::QueuePurged { address: address.clone() }, phase)
}

fn purge_lost(cx: &Context, address: &Address, dry_run: bool, phase: &mut Phase) -> Step {
    let request = ShardRequest::PurgeLost { address: address.clone(), dry_run };
    match (std::mem::replace(phase, Phase::Sent), cx.shards.holding(address)) {
        (Phase::Sent, _) => Step::Done,
        _ if !cx.shards.catalog().addresses.contains_key(&address.base()) => {
            Step::no_such_address()
        }
        (_, shards) => Step::Send(shards.into_iter().map(|it| (it, request.clone())).collect()),
    }
}

fn seek(
    cx: &Context,
    address: &Address,
    group: &GroupName,
    start: Start,
    phase: &mut Phase,
) -> Step {
    let addresses = &cx.shards.catalog().addresses;
    let exists = addresses.get(address).is_some_and(|entry| entry.groups.contains_key(group));
    if *phase == Phase::Begun && !exists {
        return Step::no_such_group();
    }
    if let (Phase::Begun, Start::Position(mark)) = (&phase, start) {
        *phase = Phase::Confirmed;
        return check_position(cx, address, mark);
    }
    let event = Event::GroupRepositioned { address: address.clone(), group: group.clone(), start };
    in_all_shards(cx, address, &event, phase)
}

fn remove(cx: &Context, address: &Address, phase: &mut Phase) -> Step {
    let catalog = cx.shards.catalog();
    if *phase == Phase::Begun && !catalog.addresses.contains_key(address) {
        // A dead-letter queue without groups has only messages.
        return purge(cx, address, phase);
    }
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Begun => {
            *phase = Phase::InCatalog(cx.shards.holding(address));
            commit_in_catalog(cx, CatalogEvent::AddressRemoved { address: address.clone() })
        }
        // The address stays, and later dead letters go to the same queue.
        Phase::InCatalog(shards) if address.is_dead_letter() => {
            Step::propose_in(shards, &Event::QueuePurged { address: address.clone() })
        }
        Phase::InCatalog(shards) if shards.is_empty() => Step::Done,
        Phase::InCatalog(shards) => {
            // The revision of the removal itself, by which a shard finds its count.
            let revision = catalog.address_gone(address).min(catalog.removed_at);
            let queues = [Some(address.clone()), address.dead_letter()].into_iter().flatten();
            let removed: Vec<Event> =
                queues.map(|address| Event::QueueRemoved { address, revision }).collect();
            let events =
                |shard: ShardIndex| removed.iter().map(move |event| (shard, event.clone().into()));
            Step::Propose(shards.into_iter().flat_map(events).collect())
        }
        _ => Step::Done,
    }
}

fn remove_group(cx: &Context, address: &Address, group: &GroupName, phase: &mut Phase) -> Step {
    let catalog = cx.shards.catalog();
    let names = || (address.clone(), group.clone());
    if *phase == Phase::Begun && catalog.group(address, group).is_none() {
        return Step::no_such_group();
    }
    match std::mem::replace(phase, Phase::Sent) {
        Phase::Begun => {
            *phase = Phase::InCatalog(cx.shards.holding(address));
            let (address, group) = names();
            commit_in_catalog(cx, CatalogEvent::GroupDropped { address, group })
        }
        Phase::InCatalog(shards) => {
            let revision = catalog.group_gone(address, group).min(catalog.removed_at);
            let (address, group) = names();
            Step::propose_in(shards, &Event::GroupRemoved { address, group, revision })
        }
        _ => Step::Done,
    }
}
