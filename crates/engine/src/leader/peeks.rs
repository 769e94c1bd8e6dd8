//! Reads messages without leasing them.

use std::collections::BTreeSet;

use bytes::BytesMut;
use swarmmq_protocol::{
    error::Code,
    frame::{Body, Peek, Peeked, PeekedItem},
    id::{GroupName, NodeId, Offset},
    limits::PEEK_BYTES_MAX,
};
use swarmmq_queues::{
    index::Indexed,
    message::Message,
    queue::Queue,
    settings::{Start, start_of},
    state::State,
};
use swarmmq_replica::shard::{Response, Work, set::ShardIndex};

use super::{Leader, dead_letters::is_letter_of};
use crate::{context::Context, messages::purpose::Requester, positions};

/// Most messages in one response, and most that a peek passes over for it.
const MESSAGES_MAX: u16 = 1024;

/// A peek that waits for bytes from disk.
#[derive(Debug)]
pub(super) struct PendingPeek {
    shard: ShardIndex,
    requester: Requester,
    frame: Peek,
    groups: Option<BTreeSet<GroupName>>,
}

/// The messages that `frame` asks for, by offset.
fn peeked_messages<'a>(
    queue: &'a Queue,
    frame: &Peek,
    next_offset: u64,
) -> impl Iterator<Item = Indexed<'a>> + use<'a> {
    let (index, start) = match frame.start.map_or(Start::Oldest, start_of) {
        _ if frame.is_delayed => (&queue.delayed, 0),
        start => (&queue.messages, queue.start_offset(start, next_offset)),
    };
    let all = index.iter_from(frame.from_offset.0.max(start));
    all.filter(|(offset, message)| !(message.is_redriven && queue.is_double(*offset)))
}

/// The first `count` messages that `frame` asks for, and the offset after all of its address.
fn scan(state: &State, frame: &Peek, count: usize) -> (Vec<(u64, Message)>, u64) {
    let queue = state.queues.get(&frame.address);
    let all = queue.into_iter().flat_map(|queue| peeked_messages(queue, frame, state.next_offset));
    let found = Vec::from_iter(all.take(count).map(|(offset, it)| (offset, it.into_owned())));
    (found, queue.map_or(0, Queue::end))
}

impl Leader {
    /// Reads messages without leasing them. Waits for the disk if their bytes are not in memory.
    ///
    /// * `groups`: only the dead letters of these groups are returned. `None`: all messages.
    pub(super) fn peek(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        frame: Peek,
        groups: Option<BTreeSet<GroupName>>,
    ) {
        if !cx.shards[index].is_serving() {
            self.reply(cx, requester, Response::Refused(Code::NotLeader));
            return;
        }
        if positions::is_gone(cx.shards[index].data(), &frame.address, frame.start.map(start_of)) {
            return self.reply(cx, requester, Response::Refused(Code::PositionGone));
        }
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut work = Work::default();
        let mut failed = None;
        let count_max = usize::from(frame.messages_max.clamp(1, MESSAGES_MAX));
        let scanned_max = if groups.is_some() { usize::from(MESSAGES_MAX) } else { count_max };
        let mut next = frame.from_offset.0;
        let (found, end_offset) = scan(cx.shards[index].data(), &frame, scanned_max + 1);
        let mut end = found.len() <= scanned_max;
        for (offset, message) in found {
            let Message { place, length, crc, .. } = message;
            let full = items.len() == count_max
                || (bytes > 0 && bytes + length > frame.bytes_max.min(PEEK_BYTES_MAX));
            if full {
                end = false;
                break;
            }
            if groups.as_ref().is_some_and(|groups| !is_letter_of(groups, &message)) {
                next = offset + 1;
                continue;
            }
            let row = cx.shards.quiet_mut(index).store.peek(place, length, crc, &mut work);
            match row.map(|row| message.sealed(row?).ok_or(Code::Corrupt)) {
                Some(Ok(sealed)) => {
                    bytes += length;
                    next = offset + 1;
                    items.push(PeekedItem {
                        offset: Offset(offset),
                        reason: message.dead_reason(),
                        sealed,
                    });
                }
                Some(Err(code)) => {
                    failed = Some(code);
                    break;
                }
                None if items.is_empty() => {
                    let number = cx.numbers.next();
                    let pending = PendingPeek { shard: index, requester, frame, groups };
                    self.peeks.insert(number, pending);
                    self.carry_out(cx, index, work);
                    return;
                }
                None => {
                    end = false;
                    break;
                }
            }
        }
        self.carry_out(cx, index, work);
        let response = match failed {
            Some(code) => Response::Refused(code),
            None => {
                // Those who follow the address continue from its end.
                let next_offset = Offset(if end { next.max(end_offset) } else { next });
                let mut body = BytesMut::new();
                Peeked { next_offset, end, items }.put(&mut body);
                Response::Found(body.freeze())
            }
        };
        self.reply(cx, requester, response);
    }

    /// Retries the peeks that wait for a shard's disk reads. Refuses them if the disk is not
    /// readable.
    pub(crate) fn retry_peeks(&mut self, cx: &mut Context, shard: ShardIndex, readable: bool) {
        self.retry_job_reads(cx, shard);
        let waiting: Vec<u64> = self
            .peeks
            .iter()
            .filter(|(_, peek)| peek.shard == shard)
            .map(|(number, _)| *number)
            .collect();
        for number in waiting {
            let pending = self.peeks.remove(&number).expect("listed above");
            if readable {
                self.peek(cx, shard, pending.requester, pending.frame, pending.groups);
            } else {
                self.reply(cx, pending.requester, Response::Refused(Code::LogStopped));
            }
        }
    }

    /// Drops the waiting peeks of a node that is gone.
    pub(super) fn cancel_peeks_of(&mut self, node: NodeId) {
        self.peeks
            .retain(|_, peek| !matches!(peek.requester, Requester::Remote(of, _) if of == node));
    }
}
