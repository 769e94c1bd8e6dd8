//! Passes the [streams](swarmmq_queues::relay) of a shard on to their targets.
//!
//! A stream has one request under way, with all that has gathered meanwhile. If the response names
//! an item of the stream, the next request follows at once, and the shard logs the progress later.
//! Any other mark is continued from only after an entry of this leader is committed: a deposed one
//! would take the marks of its successor for foreign, and send its old items again.

use std::time::Duration;

use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId, Term},
    time::{Instant, WallTime},
};
use swarmmq_queues::{
    event::Event,
    job_event::JobEvent,
    jobs::mark_of,
    outcome::Outcome,
    relay::{Handoff, Mark, Standing, Stream},
};
use swarmmq_replica::shard::{Response, Work, set::ShardIndex};

use super::{DISK_PAUSE, read};
use crate::{
    context::{Context, timers::Timer},
    leader::Leader,
    messages::{
        purpose::{Purpose, RelayTask},
        request::ShardRequest,
    },
};

/// Items in one request.
const ITEMS_MAX: usize = 1024;
/// Sealed bytes after which a request takes no further item.
const BYTES_MAX: u32 = 1 << 20;
/// Items that may be under way or at the target before the source logs that. It bounds the time of
/// that event.
const UNCONFIRMED_MAX: usize = 2 * ITEMS_MAX;
/// Time for which the source waits with that, so that few entries carry it.
const CONFIRM_PAUSE: Duration = Duration::from_millis(50);
/// Pause after a target has refused because its time is behind that of the source.
const SKEW_PAUSE: Duration = Duration::from_millis(3);
/// Longest difference between the times of two shards that is waited out.
const SKEW_MAX: Duration = Duration::from_secs(2);
/// Pause after any other refusal.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time for which the mark of an empty stream is remembered.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Time for which follow-ups wait before `status` names them.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

/// What the source is to log.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    mark: Option<Mark>,
    moved: Option<(ShardId, ShardId)>,
    /// Nothing is sent until it is committed.
    is_awaited: bool,
    at: Instant,
}

/// The progress of one stream, in one term and towards one shard.
#[derive(Debug)]
pub(super) struct Relay {
    term: Term,
    target: ShardId,
    /// The mark that the target had last.
    after: Option<Mark>,
    /// The first offset that it may lack.
    next: u64,
    is_sending: bool,
    /// The target has said that the address has moved. The next request only learns its last mark.
    is_probing: bool,
    resting_until: Instant,
    /// Items that were sent since the latest confirmation was proposed.
    unconfirmed: usize,
    planned: Option<Confirmation>,
    proposed: Option<Confirmation>,
    /// The latest refusal, and since when the stream has made no progress.
    obstacle: Option<(Code, Instant)>,
    used_at: Instant,
}

impl Relay {
    fn new(term: Term, target: ShardId, now: Instant) -> Self {
        Self {
            term,
            target,
            after: None,
            next: 0,
            is_sending: false,
            is_probing: false,
            resting_until: now,
            unconfirmed: 0,
            planned: None,
            proposed: None,
            obstacle: None,
            used_at: now,
        }
    }

    fn is_current(&self, cx: &Context, index: ShardIndex) -> bool {
        cx.shards[index].is_serving() && cx.shards[index].term() == self.term
    }

    pub(super) fn is_needed(&self, cx: &Context, index: ShardIndex) -> bool {
        self.is_current(cx, index) && cx.now.monotonic.since(self.used_at) < IDLE_MAX
    }

    fn may_send(&self) -> bool {
        let is_blocked = [self.planned, self.proposed].iter().flatten().any(|it| it.is_awaited);
        !self.is_sending && !is_blocked && self.unconfirmed < UNCONFIRMED_MAX
    }

    fn rest(&mut self, now: Instant, code: Code) {
        self.resting_until = now + if code == Code::Busy { SKEW_PAUSE } else { RETRY_PAUSE };
        self.obstacle = Some((code, self.obstacle.map_or(now, |(_, since)| since)));
    }

    /// Follows the response of the target.
    ///
    /// * `is_own`: its mark names an item that the stream still has.
    /// * `elsewhere`: the other shard that the catalog has for the stream.
    fn follow(
        &mut self,
        cx: &Context,
        standing: Standing,
        is_own: bool,
        elsewhere: Option<ShardId>,
    ) {
        let (now, mark) = (cx.now.monotonic, standing.mark);
        let not_before = now + standing.time.since(cx.now.wall).min(SKEW_MAX);
        let has_left = std::mem::take(&mut self.is_probing) && !standing.is_open;
        let moved = elsewhere.filter(|_| has_left).map(|to| (self.target, to));
        if moved.is_some() || !is_own && mark != self.after {
            self.planned = Some(Confirmation { mark, moved, is_awaited: true, at: not_before });
        } else if let Some(reached) = mark.filter(|_| mark != self.after) {
            self.after = mark;
            self.next = reached.offset + 1;
            self.obstacle = None;
            let usual = if self.unconfirmed >= ITEMS_MAX { now } else { now + CONFIRM_PAUSE };
            let at = self.planned.map_or(usual, |it| it.at.min(usual)).max(not_before);
            self.planned = Some(Confirmation { mark, moved: None, is_awaited: false, at });
        } else {
            self.rest(now, Code::Moving);
        }
    }

    /// Follows the outcome of the confirmation that was proposed.
    fn confirmed(&mut self, now: Instant, is_committed: bool) {
        let Some(confirmation) = self.proposed.take() else { return };
        if !is_committed {
            self.planned =
                self.planned.or(Some(Confirmation { at: now + RETRY_PAUSE, ..confirmation }));
        } else if confirmation.is_awaited {
            self.after = confirmation.mark;
            self.next = 0;
        }
    }
}

impl Leader {
    /// Takes the next steps of a stream, and sets the timer for those that have to wait.
    pub(super) fn continue_relay(&mut self, cx: &mut Context, index: ShardIndex, stream: &Stream) {
        let (now, shard) = (cx.now.monotonic, &cx.shards[index]);
        let Some(target) = shard.data().jobs.target_of(stream).filter(|_| shard.is_serving())
        else {
            return;
        };
        let task = |is_confirmation, term| {
            Purpose::Relay(Box::new(RelayTask {
                source: index,
                term,
                stream: stream.clone(),
                is_confirmation,
            }))
        };
        let new = || Relay::new(shard.term(), target, now);
        let relay = self.jobs.relays.entry((index, stream.clone())).or_insert_with(new);
        let is_busy = relay.is_sending || relay.proposed.is_some();
        if relay.term != shard.term() || relay.target != target && !is_busy {
            *relay = new();
        } else if relay.target != target {
            return;
        }
        relay.used_at = now;
        match relay.planned.filter(|_| relay.proposed.is_none()) {
            Some(Confirmation { mark, moved, at, .. }) if at <= now => {
                relay.proposed = relay.planned.take();
                relay.unconfirmed = 0;
                let event = Event::from(JobEvent::Relayed { stream: stream.clone(), mark, moved });
                cx.actions.request(
                    index,
                    ShardRequest::Propose(event.into()),
                    task(true, relay.term),
                );
            }
            Some(later) => cx.timers.set_by(Timer::Jobs, later.at),
            None => {}
        }
        if !relay.may_send() {
            return;
        }
        if now < relay.resting_until {
            return cx.timers.set_by(Timer::Jobs, relay.resting_until);
        }
        let mut work = Work::default();
        let next = next_event(cx, index, (stream, relay), &mut work);
        match cx.shards.find_data(target).and_then(|to| Ok((to, next?))) {
            Ok((_, None)) => {}
            Ok((to, Some((event, count)))) => {
                relay.is_sending = true;
                relay.unconfirmed += count;
                let request = ShardRequest::Propose(Event::from(event).into());
                cx.actions.request(to, request, task(false, relay.term));
            }
            Err(code) => {
                relay.rest(now, code);
                cx.timers.set_by(Timer::Jobs, relay.resting_until);
            }
        }
        self.carry_out(cx, index, work);
    }

    /// Handles the response to a request of [`Leader::continue_relay`].
    pub(crate) fn relay_responded(
        &mut self,
        cx: &mut Context,
        task: &RelayTask,
        response: &Response,
    ) {
        let (now, RelayTask { source, stream, .. }) = (cx.now.monotonic, task);
        let relay = self.jobs.relays.get_mut(&(*source, stream.clone()));
        let Some(relay) = relay.filter(|it| it.term == task.term && it.is_current(cx, *source))
        else {
            return;
        };
        if task.is_confirmation {
            relay.confirmed(now, *response == Response::Committed(Outcome::Done));
            return self.continue_relay(cx, *source, stream);
        }
        relay.is_sending = false;
        match response {
            Response::Committed(Outcome::Relayed(standing)) => {
                let jobs = &cx.shards[*source].data().jobs;
                let is_own = standing.mark.is_some_and(|mark| jobs.has_item(stream, mark));
                let elsewhere = shard_in_catalog(cx, stream).filter(|shard| *shard != relay.target);
                relay.follow(cx, *standing, is_own, elsewhere);
            }
            Response::Refused(Code::Moved) | Response::Unknown(Code::Moved) => {
                relay.is_probing = true
            }
            Response::Refused(code) | Response::Unknown(code) => relay.rest(now, *code),
            _ => relay.rest(now, Code::State),
        }
        if relay.planned.is_none() {
            relay.unconfirmed = 0;
        }
        self.continue_relay(cx, *source, stream);
    }

    /// Checks the items of another shard's stream before they are proposed here.
    pub(in crate::leader) fn admit_relayed(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        event: &JobEvent,
    ) -> Result<(), Code> {
        let (JobEvent::Arrived { handoff, .. } | JobEvent::Reported(handoff, _)) = event else {
            return Ok(());
        };
        let behind = handoff.made_at.since(cx.now.wall);
        if !behind.is_zero() && behind < SKEW_MAX {
            return Err(Code::Busy);
        }
        if let JobEvent::Arrived { address, items, .. } = event
            && !items.is_empty()
        {
            self.check_owed(cx, index, address)?;
            let bytes = items.iter().map(|(_, sealed)| sealed.batch.bytes().len()).sum();
            cx.loads.count(cx.shards[index].id(), items.len(), bytes);
            cx.loads.count_published(address.as_str(), items.len() as u64, bytes as u64);
        }
        Ok(())
    }

    /// The addresses that have not taken their follow-ups for a while, each with its latest refusal
    /// and the number of those that wait in one shard.
    pub(crate) fn waiting_follow_ups<'a>(
        &'a self,
        cx: &'a Context,
    ) -> impl Iterator<Item = (&'a Address, Code, u64)> {
        self.jobs.relays.iter().filter_map(|((index, stream), relay)| {
            let Stream::Outbox(address, part) = stream else { return None };
            let (code, since) = relay.obstacle.filter(|_| relay.is_current(cx, *index))?;
            let outbox =
                cx.shards[*index].data().jobs.tables.outboxes.get(&(address.clone(), *part))?;
            (cx.now.monotonic.since(since) >= REPORTED_AFTER).then_some((
                address,
                code,
                outbox.messages,
            ))
        })
    }
}

fn shard_in_catalog(cx: &Context, stream: &Stream) -> Option<ShardId> {
    let Stream::Outbox(address, part) = stream else { return None };
    let shards = cx.shards.catalog().addresses.get(address)?.shards;
    shards.iter().nth(*part as usize % shards.len() as usize)
}

/// The event with the next items of a stream, and their number. `None`: there are none, or the
/// first is read from disk.
fn next_event(
    cx: &mut Context,
    index: ShardIndex,
    (stream, relay): (&Stream, &Relay),
    work: &mut Work,
) -> Result<Option<(JobEvent, usize)>, Code> {
    let jobs = &cx.shards[index].data().jobs;
    let mut handoff =
        Handoff { from: cx.shards[index].id(), after: relay.after, made_at: WallTime(0) };
    let (address, part) = match stream {
        Stream::Outbox(address, part) => (address, *part),
        Stream::Counts(shard) => {
            let reports = Vec::from_iter(jobs.reports(*shard, relay.next).take(ITEMS_MAX).copied());
            let Some(last) = reports.last() else { return Ok(None) };
            handoff.made_at = last.made_at;
            let count = reports.len();
            return Ok(Some((JobEvent::Reported(handoff, reports), count)));
        }
    };
    let mut bytes = 0;
    let messages = jobs.follow_ups((address, part), relay.next).take(if relay.is_probing {
        0
    } else {
        ITEMS_MAX
    });
    let messages = messages.take_while(|(_, message)| {
        let fits = bytes < BYTES_MAX;
        bytes = bytes.saturating_add(message.length);
        fits
    });
    let mut items = Vec::new();
    for (offset, message) in Vec::from_iter(messages.map(|(offset, it)| (offset, it.into_owned())))
    {
        match read(cx, index, &message, work) {
            Ok(Some(sealed)) => items.push((mark_of(offset, &message), sealed)),
            Err(code) if items.is_empty() => return Err(code),
            _ => {
                cx.timers.set_by(Timer::Jobs, cx.now.monotonic + DISK_PAUSE);
                break;
            }
        }
        handoff.made_at = message.published_at;
    }
    let count = items.len();
    let event = JobEvent::Arrived { address: address.clone(), part, handoff, items };
    Ok((count > 0 || relay.is_probing).then_some((event, count)))
}
