//! Keeps the records of jobs: failed attempts and attachments while a job can run, and its end
//! for a time afterwards.
//!
//! Invariants:
//! * Steps exist only beside a `Begun` stub of their group, which goes when the group neither wants
//!   the job nor has a dead letter of it.
//! * A progress exists beside that stub or beside an `Ended` one, a result beside the latter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use swarmmq_admin::job::{FailedAttempt, JobState, Note};
use swarmmq_protocol::{
    envelope::Head,
    id::{Address, GroupName, KeyHash, KeyId, KeyRenewal, MessageId, Offset, Salt, Sequence},
    limits::{DEDUP_WINDOW, EXPIRED_RECORD_KNOWN, RECORD_ATTEMPTS_MAX},
    split_mix::mix,
};

use super::{Kept, State};
use crate::{
    bug::Bug,
    fact::Fact,
    index::{Indexed, MessageIndex},
    job_details::{Ending, JobDetails},
    job_event::JobFact,
    jobs::attachment_key,
    message::{Message, Timing},
};

/// Stubs that one event lets expire. It bounds the time of that event.
const FORGOTTEN_AT_ONCE: usize = if cfg!(test) { 4 } else { 1024 };

/// The key of the records of a job. With sequence 0: of the stub for its lane. Keys can collide,
/// so searches compare the ids too.
pub(super) fn record_key(id: MessageId) -> KeyHash {
    let lane = mix(id.epoch.0 ^ mix(id.lane.0.into()));
    KeyHash((id.producer.0 ^ (u128::from(lane) << 64 | u128::from(id.sequence.0))).to_le_bytes())
}

/// The id that stands for the whole lane of `id`.
pub(super) fn lane_of(id: MessageId) -> MessageId {
    MessageId { sequence: Sequence(0), ..id }
}

impl State {
    /// The attachments of one kind that a group has stored with a job, in their order.
    pub(super) fn attachments<'a>(
        &'a self,
        address: &Address,
        (accepted_as, group): (Offset, &'a GroupName),
        note: Note,
    ) -> impl Iterator<Item = Indexed<'a>> + use<'a> {
        self.jobs.attached.with_key(address, attachment_key(accepted_as), 0).filter(move |(_, it)| {
            matches!(it.job.as_deref(), Some(JobDetails::Attachment(of, kind)) if of == group && *kind == note)
        })
    }

    /// Deletes those.
    pub(super) fn detach(&mut self, address: &Address, of: (Offset, &GroupName), note: Note) {
        for offset in Vec::from_iter(self.attachments(address, of, note).map(|(at, _)| at)) {
            self.unpark(Kept::Attached, address, offset);
        }
    }

    /// The groups that have begun a job, each with the place of its stub and its failed attempts.
    pub(super) fn begun(
        &self,
        address: &Address,
        accepted_as: Offset,
    ) -> BTreeMap<GroupName, (u64, Vec<FailedAttempt>)> {
        let stubs = self.jobs.begun.of_job(address, accepted_as);
        let read = |(at, stub): Indexed<'_>| match stub.job.as_deref()? {
            JobDetails::Begun(group, attempts) => Some((group.clone(), (at, attempts.clone()))),
            _ => None,
        };
        stubs.filter_map(read).collect()
    }

    /// The record of a job's end in exactly this group, with its stub.
    pub(super) fn ending(
        &self,
        address: &Address,
        accepted_as: Offset,
        group: Option<&GroupName>,
    ) -> Option<(Indexed<'_>, Ending)> {
        self.jobs.ended.of_job(address, accepted_as).find_map(|stub| {
            let Some(JobDetails::Ended(ending)) = stub.1.job.as_deref() else { return None };
            let ending = (ending.group.as_ref() == group).then(|| ending.clone())?;
            Some((stub, ending))
        })
    }

    /// Lists a failed attempt of a job that has a record.
    pub(in crate::state) fn note_failure(
        &mut self,
        of: (&Address, &GroupName),
        offset: u64,
        reason: &str,
        facts: &mut Vec<Fact>,
    ) {
        let queue = self
            .queues
            .get(of.0)
            .filter(|it| it.messages.has_jobs() && !it.address.is_dead_letter());
        let queue = queue.filter(|it| it.groups.get(of.1).is_some_and(|group| group.wants(offset)));
        let job = queue
            .and_then(|it| it.messages.get(offset))
            .filter(|it| it.tracking().options.keep_s > 0);
        let Some(job) = job.map(|it| it.into_owned()) else { return };
        let attempt = FailedAttempt { at: self.time, reason: reason.to_owned() };
        self.change_attempts(of, &job, |attempts| {
            if attempts.len() == RECORD_ATTEMPTS_MAX {
                attempts.remove(0);
            }
            attempts.push(attempt);
        });
        facts.push(Fact::Job(JobFact::Record(job.accepted_as)));
    }

    /// Makes sure that a group has its stub for `job`, and changes the attempts in it.
    pub(super) fn change_attempts(
        &mut self,
        (address, group): (&Address, &GroupName),
        job: &Message,
        change: impl FnOnce(&mut Vec<FailedAttempt>),
    ) {
        let (place, before) = self.begun(address, job.accepted_as).remove(group).unzip();
        let mut attempts = before.clone().unwrap_or_default();
        change(&mut attempts);
        if before.as_ref() == Some(&attempts) {
            return;
        }
        if let Some(place) = place {
            self.jobs.begun.remove(address, place);
        }
        let details = JobDetails::Begun(group.clone(), attempts);
        let stub = self.stub(job, details, self.jobs.begun.get(address));
        let offset = self.take_offset();
        self.jobs.begun.push(address, (offset, stub), self.chunk_size);
    }

    /// A stub for `job`. It shares the head of the last one in `index` if it can.
    fn stub(&self, job: &Message, details: JobDetails, index: Option<&MessageIndex>) -> Message {
        let last = index.and_then(MessageIndex::last_open).map(|it| &it.head);
        let head = last.filter(|it| it.lane == job.head.lane).cloned().unwrap_or_else(|| {
            let lane = job.head.lane.clone();
            Arc::new(Head { lane, key_id: KeyId(1), renewal: KeyRenewal(0), salt: Salt([0; 32]) })
        });
        Message {
            published_at: self.time,
            owner: job.owner,
            job: Some(Arc::new(details)),
            ..Message::blank(job.accepted_as, head, job.sequence)
        }
    }

    /// Stores a stub that expires after `time`.
    fn keep_stub(
        &mut self,
        address: &Address,
        (job, key): (&Message, KeyHash),
        details: JobDetails,
        time: Duration,
    ) {
        let timing = Timing {
            set_at: self.time,
            expires_at: Some(self.time.plus(time)),
            ..Timing::default()
        };
        let stub = self.stub(job, details, self.jobs.ended.get(address));
        let stub = Message { key: Some(key), timing: Some(Box::new(timing)), ..stub };
        let offset = self.take_offset();
        self.jobs.ended.push(address, (offset, stub), self.chunk_size);
    }

    /// Records the end of `job`, if it is to have a record. It replaces an earlier one.
    pub(super) fn write_record(
        &mut self,
        address: &Address,
        job: &Message,
        (group, state, failures): (Option<&GroupName>, JobState, u32),
    ) {
        let tracking = job.tracking();
        let keep = tracking.options.keep();
        if keep.is_zero() {
            return;
        }
        if let Some(earlier) = self.ending(address, job.accepted_as, group).map(|((at, _), _)| at) {
            self.jobs.ended.remove(address, earlier);
        }
        if let Some(group) = group.filter(|_| state != JobState::Succeeded) {
            self.detach(address, (job.accepted_as, group), Note::Result);
        }
        let begun = group.and_then(|it| self.begun(address, job.accepted_as).remove(it));
        let is_wrong = state == JobState::Dead && self.bugs.has(Bug::RecordDeadAsSucceeded);
        let ending = Ending {
            group: group.cloned(),
            state: if is_wrong { JobState::Succeeded } else { state },
            failures,
            attempts: begun.map(|(_, attempts)| attempts).unwrap_or_default(),
            redrives: tracking.redrives,
            batch: tracking.options.batch.map(|it| it.batch),
        };
        self.keep_stub(address, (job, record_key(job.id())), JobDetails::Ended(ending), keep);
        if let Some(key) = tracking.name.map(|name| KeyHash(name.0)) {
            let earlier = self.named(address, key).map(|(at, stub)| (at, stub.accepted_as));
            if earlier.is_some_and(|(_, of)| of > job.accepted_as) {
                return;
            }
            if let Some((at, _)) = earlier {
                self.jobs.ended.remove(address, at);
            }
            // It outlasts the record, so that the name still tells that the job has existed.
            self.keep_stub(address, (job, key), JobDetails::Name, keep + DEDUP_WINDOW);
        }
    }

    /// The stub for the latest ended job with this name.
    pub(super) fn named(&self, address: &Address, name: KeyHash) -> Option<Indexed<'_>> {
        let mut stubs = self.jobs.ended.with_key(address, name, 0);
        stubs.find(|(_, stub)| stub.job.as_deref() == Some(&JobDetails::Name))
    }

    /// The stub that says up to where the records in the lane of `id` have expired.
    pub(super) fn expired_in_lane(&self, address: &Address, id: MessageId) -> Option<Indexed<'_>> {
        self.jobs.ended.with_key(address, record_key(lane_of(id)), 0).find(|(_, stub)| {
            stub.job.as_deref() == Some(&JobDetails::Lane) && lane_of(stub.id()) == lane_of(id)
        })
    }

    /// Records that `job` was deleted: for the groups that had begun it, and for all others.
    pub(super) fn write_last_records(&mut self, address: &Address, job: &Message, state: JobState) {
        for (group, (_, attempts)) in self.begun(address, job.accepted_as) {
            if !self.can_run(address, job.accepted_as, &group) {
                self.write_record(address, job, (Some(&group), state, attempts.len() as u32));
            }
        }
        self.write_record(address, job, (None, state, 0));
    }

    /// Whether `group` wants a job, or has a dead letter of it.
    fn can_run(&self, address: &Address, accepted_as: Offset, name: &GroupName) -> bool {
        self.places_of(address, accepted_as).any(|(queue, offset, message)| match &message.dead {
            Some(dead) => dead.group == *name,
            None => queue.groups.get(name).is_some_and(|group| group.wants(offset)),
        })
    }

    /// Deletes what the groups in which a job cannot run again have stored with it, unless their
    /// records show it.
    pub(super) fn drop_unneeded(&mut self, address: &Address, accepted_as: Offset) {
        for (group, (place, _)) in self.begun(address, accepted_as) {
            if self.can_run(address, accepted_as, &group) {
                continue;
            }
            self.jobs.begun.remove(address, place);
            self.detach(address, (accepted_as, &group), Note::Step);
            if self.ending(address, accepted_as, Some(&group)).is_none() {
                self.detach(address, (accepted_as, &group), Note::Progress);
            }
        }
    }

    /// A planted bug: a failed attempt takes the steps of its job along.
    pub(in crate::state) fn plant_at_return(
        &mut self,
        (address, group): (&Address, &GroupName),
        accepted_as: Offset,
    ) {
        if self.bugs.has(Bug::ForgetStepsAtRetry) {
            self.detach(address, (accepted_as, group), Note::Step);
        }
    }

    /// Deletes the first stubs that have expired, with the attachments that only they have kept.
    pub(super) fn forget_records(&mut self) {
        let time = self.deletion_time();
        let expired = self.jobs.ended.iter().flat_map(|(address, stubs)| {
            let expired = stubs.by_expiry().take_while(move |(at, _)| *at <= time);
            expired.map(move |(_, offset)| (address.clone(), offset))
        });
        let mut latest = BTreeMap::<(Address, MessageId), Message>::new();
        for (address, offset) in Vec::from_iter(expired.take(FORGOTTEN_AT_ONCE)) {
            let stub = self.jobs.ended.remove(&address, offset).expect("it was listed");
            let Some(JobDetails::Ended(ending)) = stub.job.as_deref() else { continue };
            if let Some(group) = &ending.group {
                self.detach(&address, (stub.accepted_as, group), Note::Result);
                if !self.begun(&address, stub.accepted_as).contains_key(group) {
                    self.detach(&address, (stub.accepted_as, group), Note::Progress);
                }
            }
            let known = latest.entry((address, lane_of(stub.id()))).or_insert_with(|| stub.clone());
            known.sequence = known.sequence.max(stub.sequence);
        }
        for ((address, lane), mut job) in latest {
            if let Some((at, sequence)) =
                self.expired_in_lane(&address, lane).map(|(at, it)| (at, it.sequence))
            {
                job.sequence = job.sequence.max(sequence);
                self.jobs.ended.remove(&address, at);
            }
            self.keep_stub(
                &address,
                (&job, record_key(lane)),
                JobDetails::Lane,
                EXPIRED_RECORD_KNOWN,
            );
        }
    }
}
