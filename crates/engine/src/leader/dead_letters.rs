//! Requests that list, redrive or purge dead letters. The gateway forwards them to the leader of
//! the shard, which handles them here.

use std::collections::BTreeSet;

use bytes::BytesMut;
use swarmmq_admin::dead_letter::DeadLetterRequest;
use swarmmq_codec::Field;
use swarmmq_protocol::{error::Code, id::GroupName};
use swarmmq_queues::{event::Event, message::Message, outcome::Outcome, state::State};
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::Leader;
use crate::{context::Context, messages::purpose::Requester};

pub(super) fn is_letter_of(groups: &BTreeSet<GroupName>, message: &Message) -> bool {
    message.dead.as_ref().is_some_and(|dead| groups.contains(&dead.group))
}

/// A redrive without the dead letters of other `groups`.
pub(super) fn only_of(
    groups: &BTreeSet<GroupName>,
    state: &State,
    mut request: DeadLetterRequest,
) -> DeadLetterRequest {
    if let DeadLetterRequest::Redrive { address, offsets, .. } = &mut request {
        let queue = address.dead_letter().and_then(|dead| state.queues.get(&dead));
        let letter = |offset| queue?.messages.get(offset);
        offsets.retain(|offset| letter(offset.0).is_some_and(|it| is_letter_of(groups, &it)));
    }
    request
}

impl Leader {
    /// Handles a request as the leader of the shard at `index`.
    pub(super) fn serve_dead_letters(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        request: DeadLetterRequest,
    ) {
        let shard = &cx.shards[index];
        if !shard.is_serving() {
            return self.reply(cx, requester, Response::Refused(Code::NotLeader));
        }
        let (event, count) = match request {
            DeadLetterRequest::List { address, filter, from_offset, .. } => {
                let mut page = BytesMut::new();
                shard.dead_letters(&address, &filter, from_offset).put(&mut page);
                return self.reply(cx, requester, Response::Found(page.freeze()));
            }
            DeadLetterRequest::Redrive { address, to_group, offsets, .. } => {
                let queue = shard.data().queues.get(&address);
                if queue.is_some_and(|queue| queue.bytes >= queue.settings.backlog_bytes_max) {
                    return self.reply(cx, requester, Response::Refused(Code::BacklogFull));
                }
                let offsets = shard.free_dead_letters(&address, &offsets);
                let count = offsets.len();
                if !cx.has_memory(index, queue.map_or(0, |it| it.redrive_bytes(count as u64))) {
                    return self.reply(cx, requester, Response::Refused(Code::MemoryFull));
                }
                (Event::Redriven { address, to_group, offsets }, count)
            }
            DeadLetterRequest::Purge { address, offsets, .. } => {
                let offsets = shard.free_dead_letters(&address, &offsets);
                let count = offsets.len();
                (Event::DeadLettersPurged { address, offsets }, count)
            }
        };
        if count == 0 {
            return self.reply(cx, requester, Response::Committed(Outcome::Count(0)));
        }
        self.propose(cx, index, requester, event.into());
    }
}
