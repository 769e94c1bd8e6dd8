//! Phrases for people that several components use: shards, nodes, removed groups.

use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId, ShardId},
};

pub(crate) fn shard_name(shard: ShardId) -> String {
    if shard == ShardId::CLUSTER {
        "the cluster shard".to_owned()
    } else {
        format!("shard {}", shard.0)
    }
}

/// Formats nodes as `node 3` or `nodes 3, 4`.
pub(crate) fn name_nodes(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

/// Code and text for a consumer that ends because its address or group is gone.
pub(crate) fn why_gone(address: &Address, group: &GroupName, has_address: bool) -> (Code, String) {
    if has_address {
        let why = format!("group {group} of {address} was removed, or expired without a consumer");
        (Code::GroupRemoved, why)
    } else {
        (Code::AddressRemoved, format!("address {address} was removed"))
    }
}
