//! Puts the record of a job together, from its message while that is stored, and from its stubs.

use swarmmq_admin::{
    job::{FailedAttempt, JobState, Note, RecordInfo, Sought},
    message::MessageState,
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, KeyHash, LaneName, MessageId, Offset},
    split_mix::mix,
    time::WallTime,
};

use super::{State, records::record_key};
use crate::{job_details::JobDetails, message::Message, queue::Queue};

/// The group whose record is meant if an address has several, and the query names none.
const DEFAULT_GROUP: &str = "default";

/// A record, with the messages whose payloads belong to it.
#[derive(Debug)]
pub struct FoundRecord {
    /// What nodes can read.
    pub info: RecordInfo,
    /// Offset at which the shard accepted the job. `None`: it does not know any more.
    pub accepted_as: Option<Offset>,
    /// Differs for another job, state or progress. Never 0.
    pub version: u64,
    /// The latest progress.
    pub progress: Option<Message>,
    /// The result.
    pub result: Option<Message>,
    /// The steps, in their order.
    pub steps: Vec<Message>,
    /// The job's own message, or a dead letter of it.
    pub message: Option<Message>,
}

impl State {
    /// The record of a job of `address` at `time`. `None`: the shard knows no such job.
    ///
    /// * [`Code::NoSuchGroup`]: `group` is `None`, and the address has several without a default;
    ///   or there is neither that group nor a record of it.
    /// * Cost: O(log messages), but O(chunks + open messages) for an old id without its offset.
    pub fn find_record(
        &self,
        (address, sought): (&Address, Sought),
        group: Option<&GroupName>,
        time: WallTime,
    ) -> Result<Option<FoundRecord>, Code> {
        let Some(queue) = self.queues.get(address) else { return Ok(None) };
        let Some((id, accepted_as)) = self.locate(queue, sought) else { return Ok(None) };
        let info = RecordInfo {
            id,
            group: group_of(queue, group)?,
            state: JobState::Gone,
            failures: 0,
            attempts: Vec::new(),
            redrives: 0,
            steps: 0,
            batch: None,
            due_at: None,
            ended_at: None,
            kept_until: None,
        };
        let mut found = FoundRecord {
            info,
            accepted_as,
            version: 0,
            progress: None,
            result: None,
            steps: Vec::new(),
            message: None,
        };
        let mut progress_at = 0;
        if let Some(accepted_as) = accepted_as {
            self.describe_stored(queue, accepted_as, time, &mut found);
            if found.info.state == JobState::Gone {
                self.describe_ended(address, accepted_as, time, &mut found.info);
            }
            progress_at = self.add_attachments(address, accepted_as, &mut found);
        }
        let is_unknown = group.is_some_and(|it| !queue.groups.contains_key(it));
        if found.info.state == JobState::Gone && is_unknown {
            return Err(Code::NoSuchGroup);
        }
        let RecordInfo { state, failures, redrives, .. } = found.info;
        let parts = [id.span_id(), state as u64, failures.into(), redrives.into(), progress_at];
        found.version = parts.into_iter().fold(0, |all, part| mix(all ^ part)) | 1;
        Ok(Some(found))
    }

    /// The address of a job that is stored, has a record or had one, if it begins with one of
    /// `prefixes`. Cost: up to O(their queues, chunks and open messages).
    pub fn address_of(&self, id: MessageId, prefixes: &[String]) -> Option<Address> {
        let is_visible =
            |address: &&Address| prefixes.iter().any(|it| address.as_str().starts_with(it));
        let ended = || {
            let addresses = self.jobs.ended.iter().map(|(address, _)| address).filter(is_visible);
            { addresses }.find(|address| {
                let mut records = self.jobs.ended.with_key(address, record_key(id), 0);
                records.any(|(_, it)| it.id() == id) || self.has_existed(address, id)
            })
        };
        let stored = || {
            let mut queues = prefixes.iter().flat_map(|it| self.queues.active_with(it));
            let has_it =
                |it: &&Queue| it.messages.with_id(id).or_else(|| it.delayed.with_id(id)).is_some();
            queues.find(has_it).map(|queue| &queue.address)
        };
        self.producers
            .address_of(id)
            .filter(is_visible)
            .or_else(ended)
            .or_else(stored)
            .map(Address::base)
    }

    /// The id of a job, and the offset at which the shard accepted it if that is still known.
    fn locate(&self, queue: &Queue, sought: Sought) -> Option<(MessageId, Option<Offset>)> {
        let address = &queue.address;
        let (id, hint) = match sought {
            Sought::Id(id, hint) => (id, hint),
            Sought::Name(name) => {
                let holder = self.dedup_keys.find(address, &name).map(|it| (it.id, it.offset));
                let ended = || {
                    self.named(address, KeyHash(name.0)).map(|(_, it)| (it.id(), it.accepted_as))
                };
                return holder.or_else(ended).map(|(id, offset)| (id, Some(offset)));
            }
        };
        let is_it = |message: &Message| (message.id() == id).then_some(message.accepted_as);
        let at_hint = || {
            let direct = queue.stored(hint?.0).and_then(|it| is_it(&it));
            direct.or_else(|| self.places_of(address, hint?).find_map(|(.., it)| is_it(&it)))
        };
        let ended = || {
            let mut stubs = self.jobs.ended.with_key(address, record_key(id), 0);
            stubs.find_map(|(_, it)| {
                is_it(&it).filter(|_| matches!(it.job.as_deref(), Some(JobDetails::Ended(_))))
            })
        };
        let in_lane =
            || self.producers.offset_of(id).filter(|(of, _)| *of == address).map(|it| it.1);
        let by_search = || {
            let letters = address.dead_letter().and_then(|it| self.queues.get(&it));
            let indexes =
                [&queue.messages, &queue.delayed].into_iter().chain(letters.map(|it| &it.messages));
            { indexes }.find_map(|it| it.with_id(id)).map(|(_, it)| it.accepted_as)
        };
        let accepted_as = at_hint().or_else(ended).or_else(in_lane).or_else(by_search);
        (accepted_as.is_some() || self.has_existed(address, id)).then_some((id, accepted_as))
    }

    /// Whether the lane of `id` has come as far as that.
    fn has_existed(&self, address: &Address, id: MessageId) -> bool {
        let lane = LaneName {
            producer: id.producer,
            epoch: id.epoch,
            id: id.lane,
            address: address.clone(),
        };
        let expired = self.expired_in_lane(address, id).map(|(_, stub)| stub.sequence);
        id.sequence.0 > 0 && self.producers.last(&lane).max(expired) >= Some(id.sequence)
    }

    /// Describes a job that can still run in its group. Any other stays [`JobState::Gone`].
    fn describe_stored(
        &self,
        queue: &Queue,
        accepted_as: Offset,
        time: WallTime,
        found: &mut FoundRecord,
    ) {
        let (info, address) = (&mut found.info, &queue.address);
        let places = self.places_of(address, accepted_as).filter(|(.., it)| it.id() == info.id);
        for (_, offset, message) in Vec::from_iter(places) {
            let group = info.group.as_ref().filter(|it| queue.groups.contains_key(*it));
            let tracking = message.tracking();
            found.message = Some(message.clone().into_owned());
            match (&message.dead, group) {
                (Some(dead), _) if info.group.as_ref().is_none_or(|it| *it == dead.group) => {
                    info.state = JobState::Dead;
                    info.failures = dead.failures;
                    info.ended_at = Some(dead.at);
                    info.attempts =
                        vec![FailedAttempt { at: dead.at, reason: dead.reason.clone() }];
                }
                (Some(_), _) => continue,
                (None, _) if message.due_at().is_some() => {
                    info.state = JobState::Delayed;
                    info.due_at = message.due_at().filter(|_| tracking.follows.is_none());
                }
                (None, None) if queue.groups.is_empty() => info.state = JobState::Waiting,
                (None, None) => continue,
                (None, Some(name)) => {
                    let progress = queue.progress(name, offset, time);
                    info.state = match progress.state {
                        MessageState::Settled => continue,
                        MessageState::Leased => JobState::Running,
                        MessageState::Retrying => JobState::Retrying,
                        _ => JobState::Waiting,
                    };
                    info.failures = progress.attempts;
                    info.due_at = progress.retry_at;
                }
            }
            info.redrives = tracking.redrives;
            info.batch = tracking.options.batch.map(|it| it.batch);
            let listed =
                info.group.as_ref().and_then(|it| self.begun(address, accepted_as).remove(it));
            if let Some((_, attempts)) = listed.filter(|(_, it)| !it.is_empty()) {
                info.attempts = attempts;
            }
            return;
        }
    }

    fn describe_ended(
        &self,
        address: &Address,
        accepted_as: Offset,
        time: WallTime,
        info: &mut RecordInfo,
    ) {
        let own = self.ending(address, accepted_as, info.group.as_ref());
        let Some(((_, stub), ending)) = own.or_else(|| self.ending(address, accepted_as, None))
        else {
            return;
        };
        let kept_until = stub.timing.as_ref().and_then(|it| it.expires_at);
        if stub.id() != info.id || kept_until <= Some(self.deletion_time_at(time)) {
            return;
        }
        info.state = ending.state;
        info.failures = ending.failures;
        info.attempts = ending.attempts;
        info.redrives = ending.redrives;
        info.batch = ending.batch;
        info.ended_at = Some(stub.published_at);
        info.kept_until = kept_until;
    }

    /// Returns the offset of the progress, or 0.
    fn add_attachments(
        &self,
        address: &Address,
        accepted_as: Offset,
        found: &mut FoundRecord,
    ) -> u64 {
        let Some(group) = found.info.group.clone().filter(|_| found.info.state != JobState::Gone)
        else {
            return 0;
        };
        let all = |note| {
            let all = self.attachments(address, (accepted_as, &group), note);
            all.map(|(offset, message)| (offset, message.into_owned()))
        };
        let (progress_at, progress) = all(Note::Progress).next().unzip();
        found.progress = progress;
        found.steps = all(Note::Step).map(|(_, it)| it).collect();
        found.info.steps = found.steps.len() as u32;
        if found.info.state == JobState::Succeeded {
            found.result = all(Note::Result).next().map(|(_, it)| it);
        }
        progress_at.unwrap_or_default()
    }
}

/// The group that a query means. `None`: the address has none.
fn group_of(queue: &Queue, named: Option<&GroupName>) -> Result<Option<GroupName>, Code> {
    if named.is_some() || queue.groups.len() <= 1 {
        return Ok(named.or(queue.groups.keys().next()).cloned());
    }
    let default = queue.groups.keys().find(|name| name.as_str() == DEFAULT_GROUP);
    default.cloned().map(Some).ok_or(Code::NoSuchGroup)
}
