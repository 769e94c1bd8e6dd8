//! Why the leader of a shard has changed, for the history.

use std::time::Duration;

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

    /// * `silence`: time since the previous leader was heard.
    pub(super) fn leads(
        &mut self,
        shard: ShardId,
        term: Term,
        me: NodeId,
        silence: Option<Duration>,
    ) -> Body {
        let previous = self.previous.replace((term, me, LeaderReason::Again));
        let peer = previous.map(|(_, node, _)| node).filter(|node| *node != me);
        let reason = previous.map_or(LeaderReason::Start, |(.., reason)| reason);
        let silence = silence.filter(|_| reason == LeaderReason::Timeout);
        Body::Leader {
            shard,
            term,
            peer,
            reason,
            silent_ms: silence.map(|it| it.as_millis() as u64),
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
