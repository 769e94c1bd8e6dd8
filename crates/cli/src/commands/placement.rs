//! `placement`: shows who leads what and why, the next moves, and pins shards.

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use swarmmq_admin::{
    group::{grouped, size},
    json::Json,
    placement::{
        AddressProposal, Goal, Load, Misfit, Move, NodePlacement, PlacementReport, ShardPlacement,
    },
};
use swarmmq_client::{AdminRequest, SwarmMq};
use swarmmq_protocol::id::{NodeId, ShardId};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, counted, print, print_line, table},
    placement::report,
};

/// Subcommands of `placement`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum PlacementCommand {
    /// List nodes and shards with zones, leaders and load
    ///
    /// Load: what a leader takes from producers and gives to consumers, together. PREFERRED: the
    /// node that should lead, and why.
    Ls,
    /// Show the moves that come next, and why; changes nothing
    Plan,
    /// Let a node lead a shard whenever it can, whatever the planner would choose
    Pin {
        /// Number of the shard
        shard: u32,
        /// A node with a replica of it
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        node: u16,
    },
    /// Leave a pinned shard to the planner again
    Unpin {
        /// Number of the shard
        shard: u32,
    },
}

/// Runs `placement`.
pub(crate) async fn run(
    command: &PlacementCommand,
    target: &Target,
    as_json: bool,
) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    match *command {
        PlacementCommand::Ls if as_json => print_line(report(&client).await?.json()),
        PlacementCommand::Ls => list(&report(&client).await?),
        PlacementCommand::Plan => plan(&report(&client).await?, as_json),
        PlacementCommand::Pin { shard, node } => pin(&client, shard, Some(node), as_json).await?,
        PlacementCommand::Unpin { shard } => pin(&client, shard, None, as_json).await?,
    }
    Ok(0)
}

async fn pin(client: &SwarmMq, shard: u32, node: Option<u16>, as_json: bool) -> Outcomes<()> {
    client.admin(AdminRequest::Pin { shard: ShardId(shard), node: node.map(NodeId) }).await?;
    match node {
        _ if as_json => print(&json!({ "shard": shard, "pinned_to": node })),
        Some(node) => print_line(format!(
            "shard {shard} is pinned to node {node}; `swarmmq placement ls` shows when it leads"
        )),
        None => print_line(format!("shard {shard} is left to the planner")),
    }
    Ok(())
}

#[derive(Serialize)]
struct PlanJson<'a> {
    seen_by: &'a NodeId,
    moves: &'a [Move],
    address_moves: &'a [AddressProposal],
    misfits: &'a [Misfit],
    held_back: &'a str,
}

fn plan(report: &PlacementReport, as_json: bool) {
    let PlacementReport { seen_by, moves, address_moves, misfits, held_back, .. } = report;
    if as_json {
        return print_line(PlanJson { seen_by, moves, address_moves, misfits, held_back }.json());
    }
    let what = if moves.is_empty() { "no moves" } else { "next moves" };
    print_line(format!("{what}, as node {} sees it", seen_by.0));
    moves.iter().for_each(|step| print_line(format!("{}: {step}", step.goal.name())));
    for AddressProposal { address, from, to } in address_moves {
        print_line(format!(
            "proposed: {address} shares shard {} with another busy address; to part them: swarmmq address move {address} --to {}",
            from.0, to.0
        ));
    }
    let is_copying = |shard: &&ShardPlacement| {
        shard.replicas.len() != shard.intended.len()
            || shard.intended.iter().any(|node| !shard.replicas.contains(node))
    };
    if let count @ 1.. = report.shards.iter().filter(is_copying).count() as u64 {
        let shards = counted(count, "shard");
        print_line(format!("replicas of {shards} are still to move: see `swarmmq placement ls`"));
    }
    misfits.iter().for_each(|misfit| print_line(format!("does not fit: {misfit}")));
    if !held_back.is_empty() {
        print_line(held_back);
    }
}

fn list(report: &PlacementReport) {
    let node = |node: &NodePlacement| {
        let zone = node.zone.clone().unwrap_or_else(|| "-".to_owned());
        let may_lead = if node.may_lead { "yes" } else { "no" }.to_owned();
        let counts = [node.replicas, node.leads].map(|count| count.to_string());
        let first = [node.id.0.to_string(), zone, node.weight.to_string(), may_lead];
        [&first[..], &counts, &rates(node.load)].concat()
    };
    print_line(format!("as node {} sees it", report.seen_by.0));
    let head = ["NODE", "ZONE", "WEIGHT", "MAY LEAD", "REPLICAS", "LEADS", "MSG/S", "BYTES/S"];
    table(&head, &report.nodes.iter().map(node).collect::<Vec<_>>());
    print_line("");
    let head = ["SHARD", "LEADER", "PREFERRED", "REPLICAS", "MSG/S", "BYTES/S"];
    table(&head, &report.shards.iter().map(shard_row).collect::<Vec<_>>());
    if !report.held_back.is_empty() {
        print_line(&report.held_back);
    }
}

fn shard_row(shard: &ShardPlacement) -> Vec<String> {
    let name = |node: Option<&NodeId>| node.map_or_else(|| "-".to_owned(), |it| it.0.to_string());
    let names = |nodes: &[NodeId]| {
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable();
        nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
    };
    let (now, intended) = (names(&shard.replicas), names(&shard.intended));
    let replicas = if now == intended { now } else { format!("{now} -> {intended}") };
    let why = match (shard.goal, shard.pinned_to) {
        (None, Some(node)) => format!("hash; pinned to {}", node.0),
        (goal, _) => goal.map_or("hash", Goal::name).to_owned(),
    };
    let preferred = format!("{} ({why})", name(shard.intended.first()));
    let first = [shard.id.0.to_string(), name(shard.leader.as_ref()), preferred, replicas];
    [&first[..], &rates(shard.load)].concat()
}

fn rates(load: Load) -> [String; 2] {
    [grouped(load.messages_per_second), size(load.bytes_per_second)]
}
