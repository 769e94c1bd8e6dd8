//! Peeks of the clients at this node. Each takes the bytes of its largest response from the share
//! of its principal before a leader builds it, and waits in line until it can (promises P4, P10).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{Body, Peek, Peeked, Response as Reply, StartAt},
    limits::{PEEK_BYTES_MAX, sealed_bytes_max},
};
use swarmmq_queues::{owner::Owner, share::Share};
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::{Clients, connection::OPEN_REQUESTS_MAX};
use crate::{
    context::{Context, timers::Timer},
    messages::{
        io::ConnectionId,
        purpose::{PeekRequest, Purpose},
        request::ShardRequest,
    },
    positions,
};

/// Bytes of all responses under way, at most. A link between nodes queues twice as many.
const BYTES_MAX: u64 = 32 << 20;
/// Peeks of one principal that wait.
const WAITING_MAX: usize = 4096;

/// The peeks of one principal.
#[derive(Debug, Default)]
struct Line {
    /// What those under way have taken.
    bytes: u64,
    waiting: VecDeque<(PeekRequest, ShardIndex, ShardRequest)>,
}

/// All peeks at this node.
#[derive(Debug, Default)]
pub(super) struct Peeks {
    lines: BTreeMap<Owner, Line>,
    /// Those whose responses are still in the output of their connections.
    finished: Vec<PeekRequest>,
}

impl Peeks {
    /// Sends the waiting peeks that fit. Principals take turns.
    fn start(&mut self, cx: &mut Context) {
        let max = cx.capacity.in_flight_bytes_max().min(BYTES_MAX);
        let mut used: u64 = self.lines.values().map(|line| line.bytes).sum();
        while let Some(line) = (self.lines.values_mut().filter(|line| !line.waiting.is_empty()))
            .min_by_key(|line| line.bytes)
            .filter(|line| Share { max, used, own: Some(line.bytes) }.has_capacity())
        {
            let (of, shard, peek) = line.waiting.pop_front().expect("one waits");
            (line.bytes, used) = (line.bytes + of.bytes, used + of.bytes);
            cx.actions.request(shard, peek, Purpose::Peek(of));
        }
    }

    /// The output of all connections has left the node, so its bytes are free again.
    pub(super) fn flushed(&mut self, cx: &mut Context) {
        for PeekRequest { owner, bytes, .. } in self.finished.drain(..) {
            self.lines.get_mut(&owner).expect("its bytes were taken").bytes -= bytes;
            cx.timers.set(Timer::Peeks, cx.now.monotonic);
        }
    }

    /// Forgets the waiting peeks of a closed connection.
    pub(super) fn abandon(&mut self, connection: ConnectionId) {
        for line in self.lines.values_mut() {
            line.waiting.retain(|(of, ..)| of.connection != connection);
        }
    }
}

impl Clients {
    /// Reads messages without leasing them, from any shard.
    pub(super) fn peek(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        frame: Peek,
    ) {
        let shard = match cx.shards.find_data(frame.shard) {
            Ok(shard) => shard,
            Err(code) => return self.fail(connection, request, code, "no such shard"),
        };
        if let Some(StartAt::Position(mark)) = &frame.start {
            if let Err((code, why)) = positions::check(cx.shards.catalog(), &frame.address, mark) {
                return self.fail(connection, request, code, why);
            }
            if mark.shard != frame.shard {
                return self.fail(connection, request, Code::PositionGone, positions::GONE);
            }
        }
        let groups = self.peekable_groups(cx, connection, &frame.address);
        let owner = self.name_of(connection).map(Owner::named).unwrap_or_default();
        let state = self.connections.get_mut(&connection).expect("it sent this frame");
        let line = self.peeks.lines.entry(owner).or_default();
        if state.peeks >= OPEN_REQUESTS_MAX || line.waiting.len() >= WAITING_MAX {
            let why = "too many pending peeks on this connection, or of this principal";
            return self.fail(connection, request, Code::Busy, why);
        }
        state.peeks += 1;
        let entry = cx.shards.catalog().addresses.get(&frame.address.base());
        let longest =
            entry.map_or(0, |it| sealed_bytes_max(it.settings.message_bytes_max as usize));
        let bytes = (longest as u64).max(PEEK_BYTES_MAX.into());
        let peek = match groups {
            None => ShardRequest::Peek(frame),
            Some(groups) => ShardRequest::PeekLetters { frame, groups },
        };
        line.waiting.push_back((PeekRequest { connection, request, owner, bytes }, shard, peek));
        self.peeks.start(cx);
    }

    /// Continues with the peeks that have waited for the bytes of others.
    pub(crate) fn resume_peeks(&mut self, cx: &mut Context) {
        self.peeks.start(cx);
        self.peeks.lines.retain(|_, line| line.bytes > 0 || !line.waiting.is_empty());
    }

    /// Passes the response to a peek on. The next flush gives its bytes back.
    pub(super) fn peeked(&mut self, of: PeekRequest, response: Response) {
        let PeekRequest { connection, request, .. } = of;
        self.peeks.finished.push(of);
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.peeks -= 1;
        match response {
            Response::Found(body) => match read_peeked(body) {
                Some(peeked) => self.send(connection, request, &peeked),
                None => self.fail(
                    connection,
                    request,
                    Code::Malformed,
                    "the leader's answer makes no sense",
                ),
            },
            Response::Refused(Code::PositionGone) => {
                self.fail(connection, request, Code::PositionGone, positions::GONE)
            }
            Response::Refused(code) => self.fail(connection, request, code, code.text()),
            _ => {
                let code = Code::NotLeader;
                let reply = Reply {
                    outcome: Outcome::Unknown,
                    code: code.number(),
                    message: code.text().to_owned(),
                };
                self.send(connection, request, &reply);
            }
        }
    }
}

fn read_peeked(body: Bytes) -> Option<Peeked> {
    let mut reader = swarmmq_protocol::codec::Reader::new(body);
    let peeked = Peeked::read(&mut reader).ok()?;
    reader.end().ok()?;
    Some(peeked)
}
