//! Requests about jobs at their gateway: the checks that need the client's connection, and the
//! response. They go straight to the leader of their shard, as settlements do.

use swarmmq_admin::{
    access::{Quota, Verb},
    format,
    frame::AdminReply,
    job::{JobRequest, JobResponse, JobVerb, ScheduleWrite, Sealed},
    response::AdminResponse,
};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    frame::Response as Reply,
    id::Address,
    job::TEMPLATE_SEQUENCE,
    limits::{ATTACHMENT_BYTES_MAX, USER_HEADERS_BYTES_MAX, ciphertext_bytes_max},
};
use swarmmq_queues::{outcome::Outcome, owner::Owner};
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::{Clients, connection::Request};
use crate::{
    context::Context,
    messages::{io::ConnectionId, purpose::Purpose, request::ShardRequest},
    rights::Denied,
};

const NEEDS_FORMAT: &str = "follow-ups, records, steps, batches and schedules need data format 4\nnext: `swarmmq upgrade finalize`";
/// Key scheme 2 admits no client that cannot check a tick.
const NEEDS_SCHEME: &str = "schedules in the cluster need key scheme 2, because consumers of release 0.2.0 cannot open their ticks\nnext: `swarmmq access upgrade`";

/// A refusal with its reason for people.
type Refusal = (Code, String);

impl Clients {
    /// Handles a request whose rules `access.rs` has checked, but for the messages in it.
    pub(super) fn job(&mut self, cx: &mut Context, open: Request, request: JobRequest) {
        let Request { connection, number, reserved: _reserved } = open;
        match self.admit_job(cx, connection, &request) {
            Err((code, why)) => self.fail(connection, number, code, &why),
            Ok(None) => self.send(connection, number, &Reply::ok()),
            Ok(Some(index)) => {
                let request =
                    ShardRequest::Job(self.name_of(connection).cloned(), Box::new(request.verb));
                cx.actions.request(
                    index,
                    request,
                    Purpose::Job { connection, request: number, _reserved },
                );
            }
        }
    }

    /// The shard that is to get the request. `None`: it is answered here.
    fn admit_job(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        JobRequest { shard, verb }: &JobRequest,
    ) -> Result<Option<ShardIndex>, Refusal> {
        if cx.shards.catalog().members.format < format::FOURTH {
            // A node that has started with an empty disk does not know the format yet.
            if cx.shards.is_learning() {
                return Err((
                    Code::Busy,
                    "this node has not caught up with the cluster".to_owned(),
                ));
            }
            return Err((Code::Version, NEEDS_FORMAT.to_owned()));
        }
        // A node that stops still lets its workers finish.
        if let Some(code) =
            cx.refuses_writes().filter(|code| *code != Code::Draining && verb.changes())
        {
            return Err((code, "this node takes no changes now".to_owned()));
        }
        match verb {
            JobVerb::CheckTarget(address) => {
                return self.check_quota(cx, connection, address).map(|()| None);
            }
            JobVerb::Complete(completion) => {
                completion
                    .result
                    .iter()
                    .try_for_each(|it| check_attachment(&completion.lease.address, it))?;
                self.admit_messages(cx, connection, completion.messages())?;
            }
            JobVerb::Note { lease, sealed, .. } => check_attachment(&lease.address, sealed)?,
            JobVerb::OpenBatch(batch) => self.admit_messages(cx, connection, batch.callbacks())?,
            JobVerb::WriteSchedule { template, write, .. } => {
                self.admit_template(cx, connection, template, write)?;
            }
            _ => {}
        }
        let index =
            cx.shards.find_data(*shard).map_err(|code| (code, "no such shard".to_owned()))?;
        Ok(Some(index))
    }

    fn check_quota(
        &self,
        cx: &Context,
        connection: ConnectionId,
        address: &Address,
    ) -> Result<(), Refusal> {
        let Some(owner) = self.name_of(connection).map(Owner::named) else { return Ok(()) };
        let max = cx.shards.catalog().access.quota(owner, Quota::StoredBytes);
        if max > 0 && cx.stored_bytes(owner) >= max {
            let why = format!("no follow-up can go to {address}: {}", explain(Code::StorageQuota));
            return Err((Code::StorageQuota, why));
        }
        Ok(())
    }

    /// Checks messages as a publish would, and counts them against the rates of their principal.
    fn admit_messages<'a>(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        messages: impl Iterator<Item = &'a Sealed>,
    ) -> Result<(), Refusal> {
        let (mut count, mut bytes, mut checked) = (0, 0, None);
        for Sealed { batch, .. } in messages {
            if checked.replace(batch.head()) != Some(batch.head()) {
                self.check_sender(cx, connection, batch.head())?;
            }
            count += 1;
            bytes += batch.bytes().len() as u64;
        }
        if count > 0 && self.is_throttled(cx, connection) {
            return Err((
                Code::Busy,
                "the principal publishes faster than its quota allows".to_owned(),
            ));
        }
        self.charge(cx, connection, count, bytes);
        Ok(())
    }

    fn check_sender(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        head: &swarmmq_protocol::envelope::Head,
    ) -> Result<(), Refusal> {
        let address = &head.lane.address;
        if address.is_reserved() || address.is_dead_letter() {
            return Err((
                Code::NotAllowed,
                format!("{address} takes no follow-ups, callbacks or ticks"),
            ));
        }
        if !self.may_publish(cx, connection, address.as_str())
            || !self.may_be(connection, head.lane.producer)
        {
            self.audit_denied(cx, connection, &Denied::rule(Verb::Publish, Some(address.as_str())));
            return Err((
                Code::NotAllowed,
                format!("{} needs publish:{address}", self.identity_of(connection)),
            ));
        }
        self.check_key(cx, connection, head).map_err(|code| (code, explain(code).to_owned()))
    }

    fn admit_template(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        template: &Sealed,
        write: &ScheduleWrite,
    ) -> Result<(), Refusal> {
        let (head, row) = (template.batch.head(), template.batch.first());
        check_attachment(&head.lane.address, template)?;
        if row.sequence() != TEMPLATE_SEQUENCE
            || !row.options().job.is_tick
            || row.dedup().is_some()
        {
            return Err((Code::Malformed, "this is not the template of a schedule".to_owned()));
        }
        match write {
            ScheduleWrite::Set(..) if !cx.roster().has_scheme_2() => {
                Err((Code::Version, NEEDS_SCHEME.to_owned()))
            }
            ScheduleWrite::Set(..) | ScheduleWrite::Hold(..) => {
                self.check_sender(cx, connection, head)
            }
            ScheduleWrite::Reseal(_) => match cx.roster().contents.epochs.get(&head.key_id) {
                Some(epoch) if epoch.is_current => Ok(()),
                None if head.key_id.version() > cx.roster().version() => {
                    Err((Code::Busy, "this node lacks the latest roster".to_owned()))
                }
                _ => Err((Code::KeyEnded, explain(Code::KeyEnded).to_owned())),
            },
        }
    }

    /// Passes the response of a leader on.
    pub(super) fn job_responded(
        &mut self,
        connection: ConnectionId,
        request: u64,
        response: Response,
        is_unsure: bool,
    ) {
        let found = match response {
            Response::Found(bytes) => {
                JobResponse::from_bytes(bytes).map_err(|_| (Code::Version, false))
            }
            Response::Committed(Outcome::Count(groups)) => Ok(JobResponse::Reached(groups)),
            // An earlier copy of the request may be why this one is refused.
            Response::Committed(Outcome::Refused(code)) => Err((code, is_unsure)),
            Response::Refused(code) => Err((code, false)),
            Response::Unknown(code) => Err((code, true)),
            _ => return self.send(connection, request, &Reply::ok()),
        };
        match found {
            Ok(found) => {
                self.send(connection, request, &AdminReply(AdminResponse::Job(Box::new(found))))
            }
            Err((code, is_unknown)) => {
                let outcome =
                    if is_unknown { MessageOutcome::Unknown } else { MessageOutcome::Failed };
                let message = explain(code).to_owned();
                self.send(connection, request, &Reply { outcome, code: code.number(), message });
            }
        }
    }
}

fn check_attachment(address: &Address, Sealed { batch, .. }: &Sealed) -> Result<(), Refusal> {
    if batch.lane().address != address.base() {
        return Err((Code::Malformed, "the attachment is sealed for another address".to_owned()));
    }
    if batch.first().ciphertext_bytes()
        > ciphertext_bytes_max(ATTACHMENT_BYTES_MAX + USER_HEADERS_BYTES_MAX)
    {
        let why = "a result, a progress, a step or the message of a schedule has at most 1 MiB";
        return Err((Code::TooLarge, why.to_owned()));
    }
    Ok(())
}

/// What a code means for a request about jobs.
fn explain(code: Code) -> &'static str {
    match code {
        Code::LeaseLost => "the lease of the job has ended",
        Code::MessageGone => "the job is settled, cancelled or deleted",
        Code::NoSuchJob => "the cluster knows no such batch or schedule",
        Code::NoSuchGroup => {
            "the address lacks the named group, or has several and none called default\nnext: name one that `swarmmq group ls ADDRESS` lists, with --group or in the call"
        }
        Code::NotAllowed => {
            "it belongs to another principal, or to a group that is not open to this one"
        }
        Code::BacklogFull => {
            "too many follow-ups wait for their address, or the sender of the job has no space for its result; `swarmmq status` says more"
        }
        Code::StorageQuota => {
            "the principal has reached its quota stored-bytes, or its share of the disks"
        }
        Code::MemoryFull => "a node has no memory for more of this principal",
        Code::Limit => {
            "the job has too many steps, or the shard too many batches or schedules of this principal; docs/reference/limits.md has the numbers"
        }
        Code::TooLarge => "a message is larger than its address takes",
        Code::BadDelivery => {
            "the options of a message do not fit each other or its address, or a timetable is invalid"
        }
        Code::KeyEnded => "it is sealed under a key epoch that has ended",
        code => code.text(),
    }
}
