//! Publishing: the checks before a shard gets the messages, and the response to the client.
//!
//! The admission MAC is verified before anything else is done with a batch (safety rule 5). No
//! other node gets it.

use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    frame::{Publish, Published, PublishedRun},
    limits::{FRAME_BYTES_MAX, PUBLISH_WINDOW_BYTES, PUBLISH_WINDOW_MESSAGES},
};
use swarmmq_queues::outcome::{Outcome, Placed};
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::Clients;
use crate::{
    budget::Reservation,
    context::Context,
    messages::{io::ConnectionId, purpose::Purpose, request::ShardRequest},
    rights::Denied,
};

impl Clients {
    /// Handles a client's publish frame. This node checks what it can, and the shard's leader
    /// decides the rest.
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        frame: Publish,
    ) {
        self.totals.publish_frames += 1;
        let (count, bytes) = (frame.batch.count() as u16, frame.batch.bytes().len() as u64);
        match self.admit(cx, connection, &frame) {
            Ok((index, _reserved)) => {
                self.charge(cx, connection, count.into(), bytes);
                let state = self.connections.get_mut(&connection).expect("it sent this frame");
                state.publishing.messages += u32::from(count);
                state.publishing.bytes += bytes;
                let received = super::confirmations::receipt(cx, &frame);
                let purpose =
                    Purpose::Publish { connection, request, count, bytes, received, _reserved };
                let is_admin = self.administers(cx, connection, &frame.batch);
                cx.actions.request(index, ShardRequest::Publish(is_admin, frame.batch), purpose);
            }
            Err(code) => {
                if matches!(code, Code::NotAllowed | Code::Quota) {
                    let address = frame.batch.lane().address.to_string();
                    let why = "no rule of this principal allows it, or the producer is another's";
                    let denied = Denied { verb: "publish", address, code, why };
                    self.audit_denied(cx, connection, &denied);
                }
                self.refuse_publish(connection, request, count, code);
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

    /// Checks what does not depend on a shard: limits, the admission MAC, and rules.
    fn admit(
        &self,
        cx: &Context,
        connection: ConnectionId,
        frame: &Publish,
    ) -> Result<(ShardIndex, Reservation), Code> {
        if let Some(code) = cx.refuses_writes() {
            return Err(code);
        }
        let (lane, count, bytes) =
            (frame.batch.lane(), frame.batch.count(), frame.batch.bytes().len());
        if count > 1 && bytes > FRAME_BYTES_MAX {
            return Err(Code::TooLarge);
        }
        let publishing = &self.connections[&connection].publishing;
        if publishing.messages + count > PUBLISH_WINDOW_MESSAGES
            || publishing.bytes + bytes as u64 > PUBLISH_WINDOW_BYTES
        {
            return Err(Code::Busy);
        }
        let reserved = self.reserve_publish(cx, connection, bytes as u64).ok_or(Code::Busy)?;
        let index = cx.shards.find_data(frame.shard)?;
        if !cx.config.admission_key.all().any(|key| frame.is_signed_with(key)) {
            return Err(Code::Forged);
        }
        let is_allowed = self.may_publish(cx, connection, lane.address.as_str())
            && self.may_be(connection, lane.producer);
        if !is_allowed {
            return Err(Code::NotAllowed);
        }
        self.check_key(cx, connection, frame.batch.head()).map(|()| (index, reserved))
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
                    let stored = |duplicate, first_offset, original| {
                        let (outcome, code) = (MessageOutcome::Ok, 0);
                        PublishedRun { count, outcome, code, duplicate, first_offset, original }
                    };
                    match run.placed {
                        Placed::New(offset) => {
                            self.totals.accepted += u64::from(run.count);
                            stored(false, Some(offset), None)
                        }
                        Placed::Seen(offset) => {
                            self.totals.deduplicated += u64::from(run.count);
                            stored(true, offset, None)
                        }
                        Placed::Duplicate(id, offset) => {
                            self.totals.deduplicated += u64::from(run.count);
                            stored(true, offset, Some(id))
                        }
                        Placed::Late => PublishedRun {
                            duplicate: true,
                            ..self.refuse_run(count, Code::TooLate)
                        },
                        // Another copy may have been stored although this one was refused.
                        Placed::Refused(code) | Placed::Behind(code, ..) if unsure => {
                            unknown(count, code)
                        }
                        Placed::Refused(code) => self.refuse_run(count, code),
                        Placed::Behind(code, id, first_offset) => PublishedRun {
                            duplicate: true,
                            first_offset,
                            original: Some(id),
                            ..self.refuse_run(count, code)
                        },
                    }
                })
                .collect(),
            Response::Refused(code) => vec![self.refuse_run(count, *code)],
            other => {
                let code = if let Response::Unknown(code) = other { *code } else { Code::State };
                vec![unknown(count, code)]
            }
        }
    }

    fn refuse_run(&mut self, count: u16, code: Code) -> PublishedRun {
        *self.totals.refused.entry(code.text()).or_default() += u64::from(count);
        refused(count, code)
    }

    pub(crate) fn published(
        &mut self,
        connection: ConnectionId,
        request: u64,
        (count, bytes): (u16, u64),
        runs: Vec<PublishedRun>,
    ) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.publishing.messages -= u32::from(count);
        state.publishing.bytes -= bytes;
        self.send(connection, request, &Published { runs });
    }
}

fn refused(count: u16, code: Code) -> PublishedRun {
    PublishedRun {
        original: None,
        count,
        outcome: MessageOutcome::Failed,
        code: code.number(),
        duplicate: false,
        first_offset: None,
    }
}

fn unknown(count: u16, code: Code) -> PublishedRun {
    PublishedRun {
        original: None,
        count,
        outcome: MessageOutcome::Unknown,
        code: code.number(),
        duplicate: false,
        first_offset: None,
    }
}
