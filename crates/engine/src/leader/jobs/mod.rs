//! What a leader does for jobs: it serves their requests, relays follow-ups and counts, stores
//! ticks, and lets batches fail and records expire. docs/decisions/0052-jobs.md has the design.
//!
//! All that it remembers can be lost. The next leader finds the work in the state of its shard.

mod batches;
mod completions;
mod queries;
mod relays;
mod schedules;
mod waiters;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::job::{JobVerb, Sealed};
use swarmmq_protocol::{
    error::Code,
    job::BatchId,
    limits::RECORD_KEPT_MAX,
    principal::PrincipalName,
    time::{Instant, WallTime},
};
use swarmmq_queues::{
    event::Event,
    job_event::{JobEvent, JobFact},
    jobs::schedules::ScheduleKey,
    message::Message,
    relay::Stream,
};
use swarmmq_replica::shard::{Response, Work, set::ShardIndex};

use self::{
    relays::Relay,
    waiters::{Query, Waiters, Wake},
};
use super::Leader;
use crate::{
    context::{Context, timers::Timer},
    messages::purpose::Requester,
};

/// Time between two searches for what has grown old.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Time between two entries that let records expire, while more are due.
const AGING_PAUSE: Duration = Duration::from_millis(20);
/// Time after which a payload that is read from disk is looked for again.
const DISK_PAUSE: Duration = Duration::from_millis(2);

/// What this node does for the jobs of the shards that it leads.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    relays: BTreeMap<(ShardIndex, Stream), Relay>,
    waiters: Waiters,
    /// When the creator of each open batch was last heard here.
    heard: BTreeMap<BatchId, Instant>,
    /// Schedules whose tick of this time is proposed or refused, and when to try it again.
    resting: BTreeMap<ScheduleKey, (WallTime, Instant)>,
    next_check: Instant,
    next_aging: Instant,
    /// The revision of the catalog at which queries were last woken, and when they may be again.
    announced: (u64, Instant),
}

impl Leader {
    /// Handles a request from the principal `by`, or from root. Its gateway has checked its rules.
    pub(super) fn serve_job(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        by: Option<PrincipalName>,
        verb: JobVerb,
    ) {
        if !cx.shards[index].is_serving() {
            return self.reply(cx, requester, Response::Refused(Code::NotLeader));
        }
        let event = match verb {
            JobVerb::Complete(completion) => {
                return self.complete(cx, index, requester, by.as_ref(), completion);
            }
            JobVerb::Note { lease, note, sealed } => self
                .check_attachment(cx, index, &lease)
                .map(|()| JobEvent::Noted { lease, note, sealed }),
            JobVerb::Cancel(message) => Ok(JobEvent::Interrupted(message)),
            JobVerb::Keep { keep_s, .. } if u64::from(keep_s) > RECORD_KEPT_MAX.as_secs() => {
                Err(Code::BadDelivery)
            }
            JobVerb::Keep { address, .. } if address.is_reserved() => Err(Code::NotAllowed),
            JobVerb::Keep { address, keep_s } => self
                .check_address(cx, index, &address, std::iter::empty())
                .map(|()| JobEvent::Kept(address, keep_s)),
            JobVerb::OpenBatch(batch) => {
                self.opening(cx, index, by.as_ref(), batch).map(JobEvent::BatchOpened)
            }
            JobVerb::CloseBatch { id, count } => batches::check_creator(cx, index, by.as_ref(), id)
                .map(|()| JobEvent::BatchClosed(id, count)),
            JobVerb::WriteSchedule { key, template, write } => {
                self.schedule_written(cx, index, by, (key, template), write)
            }
            JobVerb::PauseSchedule { address, key, is_paused } => {
                schedules::paused(cx, index, by, (address, key), is_paused)
            }
            JobVerb::RemoveSchedule(address, key) => {
                let by = schedules::editor(cx, by, &address);
                Ok(JobEvent::ScheduleRemoved((address, key), by))
            }
            verb => return self.serve_query(cx, Query::new(cx, (index, requester), by, verb)),
        };
        match event {
            Ok(event) => self.propose(cx, index, requester, Event::from(event).into()),
            Err(code) => self.reply(cx, requester, Response::Refused(code)),
        }
    }

    /// Acts on what the entries of a shard have done.
    pub(super) fn follow_jobs(&mut self, cx: &mut Context, index: ShardIndex, facts: Vec<JobFact>) {
        for fact in BTreeSet::from_iter(facts) {
            match fact {
                JobFact::Record(accepted_as) => self.wake(cx, index, Wake::Record(accepted_as)),
                JobFact::Name(name) => self.wake(cx, index, Wake::Name(name)),
                JobFact::Ready(address) => self.announce_ready(cx, index, &address),
                JobFact::Batch(id) => self.wake(cx, index, Wake::Batch(id)),
                JobFact::Stream(stream) => self.continue_relay(cx, index, &stream),
                JobFact::Schedule => cx.timers.set_by(Timer::Jobs, cx.now.monotonic),
            }
        }
        if cx.shards[index].data().jobs.needs_leader() {
            cx.timers.set_by(Timer::Jobs, cx.now.monotonic + CHECK_PAUSE);
        }
    }

    /// Does all that has become due. Cost: O(streams and due schedules), and once a second
    /// O(open batches and addresses with records).
    pub(crate) fn continue_jobs(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        let needs_leader = |index: &ShardIndex| {
            cx.shards[*index].is_serving() && cx.shards[*index].data().jobs.needs_leader()
        };
        let led = Vec::from_iter(cx.shards.data().filter(needs_leader));
        self.announce_addresses(cx);
        self.end_waits(cx);
        for index in led.iter().copied() {
            for stream in Vec::from_iter(cx.shards[index].data().jobs.streams()) {
                self.continue_relay(cx, index, &stream);
            }
        }
        self.continue_ticks(cx, &led);
        if now >= self.jobs.next_aging {
            self.age_records(cx, &led);
        }
        if now >= self.jobs.next_check || led.is_empty() {
            self.jobs.next_check = now + CHECK_PAUSE;
            self.jobs.resting.retain(|_, (_, until)| now < *until);
            self.jobs.relays.retain(|(index, _), relay| relay.is_needed(cx, *index));
            self.fail_abandoned(cx, &led);
        }
        if !led.is_empty() {
            cx.timers.set_by(Timer::Jobs, self.jobs.next_check.min(self.jobs.next_aging));
        }
    }

    fn age_records(&mut self, cx: &mut Context, led: &[ShardIndex]) {
        let mut pause = CHECK_PAUSE;
        for index in led.iter().copied() {
            let state = cx.shards[index].data();
            if state.jobs.next_expiry().is_some_and(|at| at <= state.deletion_time_at(cx.now.wall))
            {
                self.propose_all(cx, index, &[JobEvent::Aged.into()]);
                pause = AGING_PAUSE;
            }
        }
        self.jobs.next_aging = cx.now.monotonic + pause;
    }
}

/// The sealed bytes of `message`. `None`: they are not in memory, and `work` requests them.
fn read(
    cx: &mut Context,
    index: ShardIndex,
    message: &Message,
    work: &mut Work,
) -> Result<Option<Sealed>, Code> {
    let row =
        cx.shards.quiet_mut(index).store.peek(message.place, message.length, message.crc, work);
    row.map(|row| message.sealed(row?).map(Sealed::from).ok_or(Code::Corrupt)).transpose()
}
