//! Gives up the messages that damage has taken from all replicas, and no others (promise P9).

use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::{error::Code, id::Address};
use swarmmq_queues::{event::Event, outcome::Outcome};
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::Leader;
use crate::{context::Context, messages::purpose::Requester};

/// Messages that one entry gives up.
const LOST_AT_ONCE: usize = 4096;

impl Leader {
    /// Deletes the first lost messages of `address`, or counts all. Refuses while a replica may
    /// still have or find a missing one.
    pub(super) fn purge_lost(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        address: Address,
        dry_run: bool,
    ) {
        let shard = &cx.shards[index];
        let may_find = shard.membership().members().any(|it| cx.is_repairing(node_of(it), index));
        let response = match shard.store.lost(&address) {
            _ if !shard.is_serving() => Response::Refused(Code::NotLeader),
            Some(none) if none.is_empty() => Response::Committed(Outcome::Count(0)),
            _ if may_find => Response::Refused(Code::Corrupt),
            None => Response::Refused(Code::Corrupt),
            Some(all) if dry_run => Response::Committed(Outcome::Count(all.len() as u64)),
            Some(mut offsets) => {
                offsets.truncate(LOST_AT_ONCE);
                return self.propose(cx, index, requester, Event::Lost { address, offsets }.into());
            }
        };
        self.reply(cx, requester, response);
    }
}
