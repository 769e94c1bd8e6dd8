//! Why the leader of a shard has changed, for the history.

use swarmmq_admin::history::{Body, LeaderReason, TransferReason};
use swarmmq_protocol::id::{NodeId, ShardId, Term};

/// What a replica knows about the end of the previous leadership.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The latest leader, and why its term ends unless something else is learned.
    previous: Option<(Term, NodeId, LeaderReason)>,
    /// The latest transfer that was recorded. Further attempts are not.
    transfer: Option<(Term, NodeId, TransferReason)>,
}

impl Succession {
    pub(super) fn follows(&mut self, term: Term, leader: NodeId) {
        if self.previous.is_none_or(|(known, ..)| known != term) {
            self.previous = Some((term, leader, LeaderReason::Timeout));
        }
    }

    /// `node` gives up, or has ended. The first reason counts.
    pub(super) fn ends(&mut self, node: NodeId, reason: LeaderReason) {
        if let Some((_, leader, known @ LeaderReason::Timeout)) = &mut self.previous
            && *leader == node
        {
            *known = reason;
        }
    }

    pub(super) fn leads(&mut self, shard: ShardId, term: Term, me: NodeId) -> Body {
        let previous = self.previous.replace((term, me, LeaderReason::Again));
        let peer = previous.map(|(_, node, _)| node).filter(|node| *node != me);
        Body::Leader {
            shard,
            term,
            peer,
            reason: previous.map_or(LeaderReason::Start, |(.., reason)| reason),
        }
    }

    pub(super) fn transfers(
        &mut self,
        shard: ShardId,
        transfer: (Term, NodeId, TransferReason),
    ) -> Option<Body> {
        let (_, peer, reason) = transfer;
        (self.transfer.replace(transfer) != Some(transfer)).then_some(Body::Transfer {
            shard,
            peer,
            reason,
        })
    }
}
