//! Checks the end of a job before it is proposed. Limits count here, where the worker can be told.
//! What a shard has taken into an outbox, its target never refuses for good.

use swarmmq_admin::job::{Completion, JobLease, Sealed};
use swarmmq_protocol::{
    error::Code,
    limits::{OUTBOX_BYTES_MAX, OUTBOX_MESSAGES_MAX},
    mac,
    principal::PrincipalName,
};
use swarmmq_queues::{
    event::Event,
    job_event::{JobEvent, Routed},
    owner::Owner,
    payload::Live,
    relay::Route,
    usage::Usage,
};
use swarmmq_replica::shard::{Response, Work, set::ShardIndex};

use crate::{
    context::Context,
    leader::{Leader, Waiting, publish::check_job_options},
    messages::purpose::Requester,
};

impl Leader {
    pub(super) fn complete(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        by: Option<&PrincipalName>,
        completion: Completion,
    ) {
        let mut live = Live::default();
        for Sealed { batch, .. } in completion.messages() {
            live += Live { messages: 1, bytes: batch.bytes().len() as u64 };
        }
        let event = match self.completed(cx, index, by, completion) {
            Ok(event) => Event::from(event),
            Err(code) => return self.reply(cx, requester, Response::Refused(code)),
        };
        let (ticket, mut work) = (self.ticket(cx, Waiting::Receipt(requester)), Work::default());
        if let Some(owner) = by.map(Owner::named).filter(|_| live.messages > 0) {
            self.admitted.begin(cx, (index, ticket), (owner, Usage::of_published(live)));
        }
        cx.shards.get_mut(index).requests().propose(event.into(), Some(ticket), &mut work);
        self.carry_out(cx, index, work);
    }

    fn completed(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        by: Option<&PrincipalName>,
        Completion { lease, result, follow_ups, batches }: Completion,
    ) -> Result<JobEvent, Code> {
        // Only the log may say that the lease has ended, since this leader can be deposed. But no
        // limit may hide that, or a worker would wait for room that it does not need.
        let job = cx.shards[index].data().leased_job(&lease).ok();
        let result =
            result.filter(|_| job.as_ref().is_none_or(|it| it.tracking().options.keep_s > 0));
        if job.is_some() && result.is_some() {
            self.check_attachment(cx, index, &lease)?;
        }
        if job.is_some() && !follow_ups.is_empty() {
            self.check_space(cx, index, by.map(Owner::named), true)?;
        }
        let follow_ups = follow_ups.into_iter().map(|it| self.routed(cx, index, it));
        let follow_ups = follow_ups.collect::<Result<Vec<_>, _>>()?;
        let outboxes = &cx.shards[index].data().jobs.tables.outboxes;
        for Routed { route, sealed } in follow_ups.iter().filter(|_| job.is_some()) {
            let outbox = outboxes.get(&(sealed.batch.lane().address.clone(), route.part));
            if outbox.is_some_and(|it| {
                it.messages >= OUTBOX_MESSAGES_MAX || it.bytes >= OUTBOX_BYTES_MAX
            }) {
                return Err(Code::BacklogFull);
            }
        }
        let batches = batches.into_iter().map(|it| self.opening(cx, index, by, it));
        Ok(JobEvent::Completed {
            lease,
            result,
            follow_ups,
            batches: batches.collect::<Result<_, _>>()?,
        })
    }

    /// Whether the sender of a job has room for an attachment. It counts for that sender, who has
    /// chosen how long it stays. Its quota stops only its own publishes.
    pub(super) fn check_attachment(
        &self,
        cx: &Context,
        index: ShardIndex,
        lease: &JobLease,
    ) -> Result<(), Code> {
        let checked = self.check_space(cx, index, Some(Owner::of(lease.id.producer)), false);
        checked.map_err(|code| if code == Code::DiskFull { code } else { Code::BacklogFull })
    }

    /// Checks a message against its address as the catalog has it, and chooses its shard.
    pub(super) fn routed(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        sealed: Sealed,
    ) -> Result<Routed, Code> {
        let (address, row) = (&sealed.batch.lane().address, sealed.batch.first());
        let Some(entry) = cx.shards.catalog().addresses.get(address) else {
            return Err(self.refuse_unknown(cx, address));
        };
        check_job_options(cx, index, row)?;
        if !entry.settings.takes(row.ciphertext_bytes()) {
            return Err(Code::TooLarge);
        }
        row.options()
            .delay(cx.now.wall, entry.order, entry.settings.delay)
            .map_err(|_| Code::BadDelivery)?;
        let pinned = mac::pinned_shard(
            address,
            row.key_hash().as_ref(),
            row.dedup().as_ref(),
            &entry.shards,
        );
        let part = match pinned {
            Some(pinned) => entry.shards.iter().position(|shard| shard == pinned),
            None => Some((sealed.batch.id().span_id() >> 1) as usize % entry.shards.len() as usize),
        };
        let part = part.expect("a pinned shard is one of the address");
        let shard = entry.shards.iter().nth(part).expect("the part is below their number");
        Ok(Routed { route: Route { part: part as u32, shard }, sealed })
    }
}
