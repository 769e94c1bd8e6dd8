//! What a worker does under its lease: it stores attachments, and ends its job with all that this
//! leads to. Each is one event that checks the lease first, so a lost lease leaves no trace.

use std::sync::Arc;

use swarmmq_admin::{
    job::{JobLease, Note, Sealed},
    message::MessageRef,
};
use swarmmq_protocol::{
    error::Code,
    id::{GroupName, Offset},
    job::Membership,
    limits::STEPS_MAX,
};

use super::{Kept, State};
use crate::{
    bug::Bug,
    fact::{End, Fact},
    job_details::JobDetails,
    job_event::{JobFact, Opening, Routed},
    jobs::attachment_key,
    lease::Cause,
    message::{Excerpt, Message},
    outcome::Outcome,
    payload::Position,
};

impl State {
    /// The message that `lease` is for, while that lasts.
    ///
    /// * [`Code::MessageGone`]: the group does not want the message any more.
    /// * [`Code::LeaseLost`]: it does, and the lease has ended.
    pub fn leased_job(&self, lease: &JobLease) -> Result<Message, Code> {
        let queue = self.queues.get(&lease.address).ok_or(Code::MessageGone)?;
        let group = queue.groups.get(&lease.group).filter(|it| it.wants(lease.offset.0));
        let message = queue.messages.get(lease.offset.0).filter(|it| it.id() == lease.id);
        let (group, message) = group.zip(message).ok_or(Code::MessageGone)?;
        if group.is_leased(lease.offset, lease.attempt) || self.bugs.has(Bug::CompleteWithoutLease)
        {
            Ok(message.into_owned())
        } else {
            Err(Code::LeaseLost)
        }
    }

    pub(super) fn complete(
        &mut self,
        body: Position,
        lease: &JobLease,
        (result, follow_ups, batches): (Option<&Sealed>, &[Routed], &[Opening]),
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        let job = self.leased_job(lease)?;
        for opening in batches {
            self.open_batch(body, opening, facts);
        }
        let mut first_jobs = std::collections::BTreeMap::new();
        for Routed { route, sealed } in follow_ups {
            self.post(*route, self.message_of(body, sealed), facts);
            let Some(Membership { batch, generation }) = sealed.batch.first().options().job.batch
            else {
                continue;
            };
            match generation.checked_sub(1) {
                None => *first_jobs.entry(batch).or_default() += 1,
                Some(_) if self.bugs.has(Bug::OverlookAddedJobs) => {}
                Some(generation) => {
                    self.jobs.counted.entry(Membership { batch, generation }).or_default().added +=
                        1;
                }
            }
        }
        for Opening { id, .. } in batches {
            let count = first_jobs.get(id).copied().unwrap_or_default();
            let verdict = self.jobs.tables.batches.close(*id, Some(count), self.time);
            self.carry_out(*id, verdict, facts);
        }
        let has_record = job.tracking().options.keep_s > 0 && !lease.address.is_dead_letter();
        if let Some(result) = result.filter(|it| has_record && it.batch.id() == lease.id) {
            self.attach(body, (job.accepted_as, &lease.group), Note::Result, result);
        }
        self.settle_ranges((&lease.address, &lease.group), &[(lease.offset, 1)], facts);
        Ok(())
    }

    pub(super) fn note(
        &mut self,
        body: Position,
        lease: &JobLease,
        (note, sealed): (Note, &Sealed),
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        let job = self.leased_job(lease)?;
        if note == Note::Result || lease.address.is_dead_letter() || sealed.batch.id() != lease.id {
            return Err(Code::NotAllowed);
        }
        let of = (job.accepted_as, &lease.group);
        if note == Note::Step {
            let steps = Vec::from_iter(
                self.attachments(&lease.address, of, note).map(|it| it.1.head.clone()),
            );
            // Each attachment has a salt of its own, so this is a copy of the request.
            if steps.contains(sealed.batch.head()) {
                return Ok(());
            }
            if steps.len() >= STEPS_MAX {
                return Err(Code::Limit);
            }
        }
        self.change_attempts((&lease.address, &lease.group), &job, |_| {});
        self.attach(body, of, note, sealed);
        facts.push(Fact::Job(JobFact::Record(job.accepted_as)));
        Ok(())
    }

    /// Stores an attachment. Unless it is a step, it replaces the one of its kind.
    fn attach(&mut self, body: Position, of: (Offset, &GroupName), note: Note, sealed: &Sealed) {
        if note != Note::Step {
            self.detach(&sealed.batch.lane().address, of, note);
        }
        let message = Message {
            key: Some(attachment_key(of.0)),
            job: Some(Arc::new(JobDetails::Attachment(of.1.clone(), note))),
            ..self.message_of(body, sealed)
        };
        self.park(Kept::Attached, message);
    }

    /// Cancels a message whatever its state. Its leases end without a failure, which tells their
    /// holders.
    pub(super) fn interrupt(&mut self, named: &MessageRef, facts: &mut Vec<Fact>) -> Outcome {
        let end = End::Returned { cause: Cause::Released, is_last: false };
        let mut held = Vec::new();
        for (queue, offset, message) in self.places(named) {
            for (name, _) in queue.groups.iter().filter(|(_, it)| it.leases.contains(&offset)) {
                held.push((queue.address.clone(), name.clone(), Excerpt::of(offset, &message)));
            }
        }
        let mut addresses = Vec::new();
        for (address, name, message) in held {
            let queue = self.queues.get_mut(&address).expect("it was found");
            let group = queue.groups.get_mut(&name).expect("it was found");
            group.put_back((&queue.messages, queue.order), message.offset, |_| {});
            addresses.push(address.clone());
            facts.push(Fact::Ended { address, group: name, items: vec![(message, end)] });
        }
        let outcome = self.cancel(named, facts);
        addresses.iter().for_each(|address| self.count_groups(address));
        outcome
    }
}
