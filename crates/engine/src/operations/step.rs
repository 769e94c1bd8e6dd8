//! The next step of an operation, and the steps that several goals take.

use std::collections::BTreeMap;

use swarmmq_admin::address;
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_protocol::{
    error::Code,
    id::{Address, NodeId},
    mac,
    order::Order,
    position::Mark,
    shard_set::ShardSet,
};
use swarmmq_queues::{event::Event, settings::Start};
use swarmmq_replica::shard::{entry::Command, set::ShardIndex};

use crate::{
    context::{Context, loads::BUSY_COST},
    messages::request::ShardRequest,
    positions,
};

/// Difference in the load of shards that matters for a new address.
const NOTICEABLE_COST: u64 = BUSY_COST / 4;

/// Progress of an operation that runs through its steps once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Begun,
    /// The catalog has the change. These shards need it, too.
    InCatalog(Vec<ShardIndex>),
    /// The shards have responded since the operation began.
    Confirmed,
    /// The last requests were sent.
    Sent,
}

/// Next step of an operation.
pub(super) enum Step {
    /// Propose these events and wait for the responses.
    Propose(Vec<(ShardIndex, Command)>),
    /// Send these requests and wait for the responses.
    Send(Vec<(ShardIndex, ShardRequest)>),
    /// Catch up with the cluster shard first.
    Mark,
    /// Look again when the cluster shard has applied more.
    Wait,
    Done,
    Fail(Code, &'static str),
}

impl Step {
    pub(super) fn no_such_address() -> Self {
        Self::Fail(Code::NoSuchAddress, "no such address")
    }

    pub(super) fn no_such_group() -> Self {
        Self::Fail(Code::NoSuchGroup, "no such group")
    }

    /// Proposes the event in all of these shards. Done if there are none.
    pub(super) fn propose_in(shards: Vec<ShardIndex>, event: &Event) -> Self {
        match shards.is_empty() {
            true => Self::Done,
            false => Self::Propose(
                shards.into_iter().map(|shard| (shard, event.clone().into())).collect(),
            ),
        }
    }
}

pub(super) fn commit_in_catalog(cx: &Context, event: CatalogEvent) -> Step {
    Step::Propose(vec![(cx.shards.cluster(), Command::Catalog(event))])
}

/// Creates an address with this order and number of shards in the catalog. A dead-letter queue gets
/// the shards of its address.
pub(super) fn make_address(
    cx: &Context,
    address: &Address,
    (order, count): (Order, u32),
    settings: address::Settings,
) -> Step {
    let base = cx.shards.catalog().addresses.get(&address.base());
    let shards = base.map_or_else(|| quiet_shards(cx, address, count), |base| base.shards);
    let address = address.clone();
    commit_in_catalog(cx, CatalogEvent::AddressCreated { address, order, shards, settings })
}

/// The shards for a new address, of as many leaders as possible: the one that its name hashes to
/// and those after it, unless they are busier than others. Cost: O(`count` × shards).
fn quiet_shards(cx: &Context, address: &Address, count: u32) -> ShardSet {
    let mut free: Vec<ShardIndex> = cx.shards.data().collect();
    let first = mac::ring(address, None, free.len() as u32);
    free.rotate_left(first.0 as usize);
    let leader = |shard| cx.leaders.of(shard).map(|(_, node)| node);
    let mut led: BTreeMap<Option<NodeId>, u32> = BTreeMap::new();
    let choose = |_| {
        let load = |shard: ShardIndex| cx.loads.of(cx.shards[shard].id()).cost() / NOTICEABLE_COST;
        let rank = |at: &usize| (led.get(&leader(free[*at])).copied(), load(free[*at]));
        let at = (0..free.len()).min_by_key(rank).expect("the cluster has that many shards");
        let shard = free.remove(at);
        *led.entry(leader(shard)).or_default() += 1;
        cx.shards[shard].id()
    };
    (0..count).map(choose).collect()
}

/// Asks the leader of `address` whether a group can begin at `mark`.
pub(super) fn check_position(cx: &Context, address: &Address, mark: Mark) -> Step {
    if let Err((code, why)) = positions::check_for_group(cx.shards.catalog(), address, &mark) {
        return Step::Fail(code, why);
    }
    let start = Some(Start::Position(mark));
    let request_for = |shard| (shard, ShardRequest::Inspect { address: address.clone(), start });
    Step::Send(cx.shards.holding(address).into_iter().map(request_for).collect())
}
