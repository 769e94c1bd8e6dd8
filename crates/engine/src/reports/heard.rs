//! Which nodes and leaders this node hears.

use swarmmq_admin::status::NodeState;
use swarmmq_protocol::id::{NodeId, Term};
use swarmmq_replica::shard::set::ShardIndex;

use super::node_view::NodeView;

pub(super) fn liveness(this: &NodeView<'_>, node: NodeId) -> NodeState {
    match this.context.reach.hello(node) {
        _ if node == this.context.me() => NodeState::Alive,
        None => NodeState::Dead,
        Some(_) => this.peers.state_of(node),
    }
}

/// Without a second observer, a silent node stays suspect and its session stays open.
pub(super) fn is_heard(this: &NodeView<'_>, node: NodeId) -> bool {
    liveness(this, node) == NodeState::Alive
}

/// The leader of a shard, unless it is silent. Its gossip alone is not enough: a leader that hears
/// no majority steps down, and may have no way to say so.
pub(super) fn heard_leader(this: &NodeView<'_>, index: ShardIndex) -> Option<(Term, NodeId)> {
    let (cx, lacking) = (this.context, &this.reports.availability.without_majority);
    let has_majority = |node| node == cx.me() || !lacking.contains(&cx.shards[index].id());
    let leads = |node| is_heard(this, node) && has_majority(node) && !cx.generations.is_fenced();
    cx.leaders.of(index).filter(|(_, node)| leads(*node))
}
