//! Gives `placement` what the other components know about each node.

use swarmmq_admin::{history::TransferReason, overrides::Subject};
use swarmmq_overlay::membership::failure_detector::Verdict;
use swarmmq_protocol::id::NodeId;

use super::Node;
use crate::{
    context::loads,
    placement::{self, NodeStates},
};

impl Node {
    /// Moves the shards led here towards their intended replicas and leaders.
    pub(super) fn rebalance(&mut self) {
        self.peers.register_members(&mut self.context);
        self.peers.want_links(&self.context);
        let (shards, is_narrow) =
            (&mut self.context.shards, self.peers.overlay().links().is_backed_up());
        shards.indices().for_each(|shard| shards.quiet_mut(shard).group.set_narrow(is_narrow));
        loads::announce(&mut self.context, self.peers.overlay());
        self.placement.planning.measure(&self.context, self.peers.overlay());
        let (nodes, me) = (self.node_states(), self.context.me());
        let reasons = [
            (nodes[&me].is_avoided, TransferReason::Avoided),
            (self.peers.overlay().fitness().is_slow(me), TransferReason::Slow),
            (self.clocks.bars_from_leading(me), TransferReason::WrongClock),
        ];
        let unfit = reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason));
        self.placement.rebalance(&mut self.context, &nodes, unfit);
    }

    /// State of all members and of all nodes that can be reached, this one included.
    pub(super) fn node_states(&self) -> NodeStates {
        let (cx, overlay) = (&self.context, self.peers.overlay());
        let state = |node: NodeId| placement::NodeState {
            // The links of a frozen process stay open.
            is_up: node == cx.me()
                || cx.reach.reaches(node) && overlay.liveness(node) != Verdict::Dead,
            is_dead: overlay.verdict(node) == Verdict::Dead,
            may_lead: overlay.fitness().may_lead(cx.now.monotonic, node)
                && !self.clocks.bars_from_leading(node)
                && !cx.restricted.contains(&Subject::Node(node)),
            is_avoided: cx.restricted.contains(&Subject::Node(node)),
            fit_since: overlay.fitness().fit_since(node),
            has_full_disk: cx.has_full_disk(node),
            has_full_uplink: self.reports.has_full_uplink(cx, node),
            is_stopping: match node == cx.me() {
                true => cx.is_draining,
                false => overlay.report(node).is_some_and(|report| report.load.is_draining),
            },
        };
        let nodes = self.members().into_iter().chain(cx.reach.nodes()).chain([cx.me()]);
        nodes.map(|node| (node, state(node))).collect()
    }
}
