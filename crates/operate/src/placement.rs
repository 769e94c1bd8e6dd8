//! Asks a cluster where its leaders are, and which shards an address has.

use swarmmq_admin::{
    address::Settings,
    placement::{PlacementReport, ShardPlacement},
    status::StatusReport,
};
use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    order::Order,
};

use crate::{addresses, failure::Outcomes, reasons::unexpected};

/// The placement as one node sees it.
pub async fn report(client: &SwarmMq) -> Outcomes<PlacementReport> {
    report_without(client, None).await
}

/// The same, with the replicas that would not fit if a node were drained.
pub async fn report_without(
    client: &SwarmMq,
    without: Option<NodeId>,
) -> Outcomes<PlacementReport> {
    match client.admin(AdminRequest::Placement { without }).await? {
        Some(AdminResponse::Placement(report)) => Ok(*report),
        _ => Err(unexpected()),
    }
}

/// Whether the planner has nothing more to do, and every shard has its preferred leader.
pub fn is_settled(report: &PlacementReport) -> bool {
    let is_placed = |it: &ShardPlacement| it.leader == it.intended.first().copied();
    report.moves.is_empty() && report.held_back.is_empty() && report.shards.iter().all(is_placed)
}

/// Creates an address with this number of shards, and returns them.
pub async fn create_address(
    client: &SwarmMq,
    name: &str,
    order: Order,
    shards: u32,
) -> Outcomes<Vec<ShardId>> {
    let (address, settings) =
        (addresses::address(name)?, Settings { shards: Some(shards), ..Settings::default() });
    client.admin(AdminRequest::AddressCreate { address: address.clone(), order, settings }).await?;
    match client.admin(AdminRequest::AddressInfo { address }).await? {
        Some(AdminResponse::Address(info)) if !info.shards.is_empty() => {
            Ok(info.shards.iter().map(|shard| shard.id).collect())
        }
        _ => Err(unexpected()),
    }
}

/// Number of replicas of each shard with `stores` nodes. An even number tolerates no more losses
/// than the odd number below it. Without the `wanted` number, the shards show it.
pub fn copies(report: &StatusReport, stores: usize, wanted: Option<usize>) -> usize {
    // A shard has one more while a replica moves, and the next odd number after `cluster.replicas`.
    let present = report.shards.iter().map(|shard| shard.replicas.len());
    let most =
        wanted.unwrap_or(present.fold(swarmmq_server::REPLICAS.into(), usize::max)).min(stores);
    if most.is_multiple_of(2) { most.saturating_sub(1).max(1) } else { most }
}
