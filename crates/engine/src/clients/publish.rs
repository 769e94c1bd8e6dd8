//! Publishing: the checks before a shard gets the messages, and the response to the client.
//!
//! The admission MAC is verified before anything else is done with a message (safety rule 5). All
//! messages of a frame come from one producer and have consecutive sequences, so that a shard can
//! check the frame as a whole.

use swarmmq_protocol::{
    envelope,
    error::{Code, Outcome as MessageOutcome},
    frame::{Publish, Published, PublishedRun},
    limits::{FRAME_BYTES_MAX, PUBLISH_WINDOW_BYTES, PUBLISH_WINDOW_MESSAGES},
};
use swarmmq_queues::outcome::{Outcome, Placed};

use super::{Clients, access::Denied};
use crate::{
    context::Context,
    messages::{
        io::ConnectionId,
        purpose::{Purpose, Receipt},
        request::ShardRequest,
    },
    replica::{Response, set::ShardIndex},
};

impl Clients {
    /// Handles a client's publish frame. This node checks what it can, and the shard's leader
    /// decides the rest.
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        frame: &Publish,
    ) {
        self.totals.publish_frames += 1;
        let bytes = frame.messages.len() as u64;
        match self.admit(cx, connection, frame) {
            Ok((index, received)) => {
                self.charge(cx, connection, frame.count.into(), bytes);
                self.count_in_flight(connection, bytes, 0);
                let state = &mut self
                    .connections
                    .get_mut(&connection)
                    .expect("it sent this frame")
                    .publishing;
                state.messages += u32::from(frame.count);
                state.bytes += bytes;
                let purpose =
                    Purpose::Publish { connection, request, count: frame.count, bytes, received };
                let shard_request =
                    ShardRequest::Publish { count: frame.count, messages: frame.messages.clone() };
                cx.actions.request(index, shard_request, purpose);
            }
            Err(code) => {
                if matches!(code, Code::NotAllowed | Code::Quota) {
                    let address = first_address(&frame.messages);
                    let why = "no rule of this principal allows it, or the producer is another's";
                    self.audit_denied(
                        cx,
                        connection,
                        &Denied { verb: "publish", address, code, why },
                    );
                }
                self.refuse_publish(connection, request, frame.count, code);
            }
        }
    }

    /// Refuses all `count` messages of a frame that no shard has seen.
    pub(crate) fn refuse_publish(
        &mut self,
        connection: ConnectionId,
        request: u64,
        count: u16,
        code: Code,
    ) {
        *self.totals.refused.entry(code.text()).or_default() += u64::from(count);
        self.send(connection, request, &Published { runs: vec![refused(count, code)] });
    }

    /// Checks what does not depend on a shard: limits, rules, and the admission MAC of every
    /// message.
    fn admit(
        &self,
        cx: &Context,
        connection: ConnectionId,
        frame: &Publish,
    ) -> Result<(ShardIndex, Receipt), Code> {
        if let Some(code) = cx.refuses_writes() {
            return Err(code);
        }
        if frame.count > 1 && frame.messages.len() > FRAME_BYTES_MAX {
            return Err(Code::TooLarge);
        }
        let publishing = &self.connections[&connection].publishing;
        if publishing.messages + u32::from(frame.count) > PUBLISH_WINDOW_MESSAGES
            || publishing.bytes + frame.messages.len() as u64 > PUBLISH_WINDOW_BYTES
        {
            return Err(Code::Busy);
        }
        if !self.has_capacity_in_flight(cx, connection, frame.messages.len() as u64) {
            return Err(Code::Busy);
        }
        let index = cx.shards.find_data(frame.shard)?;
        let mut rest: &[u8] = &frame.messages;
        let (mut allowed, mut speaker) = ("", None);
        let mut receipt = Receipt::new(cx.now.monotonic);
        while !rest.is_empty() {
            let (sealed, after) = envelope::split_sealed(rest).map_err(|_| Code::Malformed)?;
            if !cx.config.admission_key.all().any(|key| sealed.verify(key)) {
                return Err(Code::Forged);
            }
            let (address, producer) = (sealed.header().address(), sealed.header().producer());
            if address != allowed && !self.may_publish(cx, connection, address)
                || speaker != Some(producer) && !self.may_be(connection, producer)
            {
                return Err(Code::NotAllowed);
            }
            self.confirmations.note(cx, &mut receipt, &sealed.header(), address);
            (allowed, speaker, rest) = (address, Some(producer), after);
        }
        Ok((index, receipt))
    }

    /// The outcomes of the `count` messages of a frame, which are also added to the totals.
    pub(crate) fn outcomes(
        &mut self,
        count: u16,
        unsure: bool,
        response: &Response,
    ) -> Vec<PublishedRun> {
        match response {
            Response::Committed(Outcome::Placed(runs)) => runs
                .iter()
                .map(|run| {
                    let count = run.count as u16;
                    match run.placed {
                        Placed::New(offset) => {
                            self.totals.accepted += u64::from(run.count);
                            PublishedRun {
                                count,
                                outcome: MessageOutcome::Ok,
                                code: 0,
                                duplicate: false,
                                first_offset: Some(offset),
                            }
                        }
                        Placed::Seen(offset) => {
                            self.totals.deduplicated += u64::from(run.count);
                            PublishedRun {
                                count,
                                outcome: MessageOutcome::Ok,
                                code: 0,
                                duplicate: true,
                                first_offset: offset,
                            }
                        }
                        // Another copy may have been stored although this one was refused.
                        Placed::Refused(code) if unsure => unknown(count, code),
                        Placed::Refused(code) => {
                            *self.totals.refused.entry(code.text()).or_default() +=
                                u64::from(run.count);
                            refused(count, code)
                        }
                    }
                })
                .collect(),
            Response::Refused(code) => {
                *self.totals.refused.entry(code.text()).or_default() += u64::from(count);
                vec![refused(count, *code)]
            }
            other => {
                let code = if let Response::Unknown(code) = other { *code } else { Code::State };
                vec![unknown(count, code)]
            }
        }
    }

    pub(crate) fn published(
        &mut self,
        connection: ConnectionId,
        request: u64,
        (count, bytes): (u16, u64),
        runs: Vec<PublishedRun>,
    ) {
        self.count_in_flight(connection, 0, bytes);
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.publishing.messages -= u32::from(count);
        state.publishing.bytes -= bytes;
        self.send(connection, request, &Published { runs });
    }
}

/// Address for the audit log. If a frame has messages for several addresses, the first one is
/// enough.
fn first_address(messages: &[u8]) -> String {
    envelope::split_sealed(messages)
        .map_or_else(|_| String::new(), |(sealed, _)| sealed.header().address().to_owned())
}

fn refused(count: u16, code: Code) -> PublishedRun {
    PublishedRun {
        count,
        outcome: MessageOutcome::Failed,
        code: code.number(),
        duplicate: false,
        first_offset: None,
    }
}

fn unknown(count: u16, code: Code) -> PublishedRun {
    PublishedRun {
        count,
        outcome: MessageOutcome::Unknown,
        code: code.number(),
        duplicate: false,
        first_offset: None,
    }
}
