//! Keeps the leases of held messages: extends them, says for how long they are certain, reports
//! which are begun, and asks for starts under a rate.

use std::time::Duration;

use bytes::BytesMut;
use swarmmq_protocol::{
    extension::Features,
    frame::{self, Begun, Held, Settle, SettleAction, SettleItem},
    limits::{BATCH_MESSAGES_MAX, RECLAIM_WINDOW},
    range_map::{count_of, keys_of},
    time::Instant,
};

use super::{
    Consumer, DEADLINE, DeliveryId, EXTEND_CHECK_SHARE, Handout, LeaseTimes, Message,
    PendingRequest, Stage,
};

/// Pause between two extensions of the leases that the application follows. So a job outlasts an
/// outage that is almost as long as its lease.
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);
/// Time in which a quick application can settle a message before the consumer reports it as begun.
/// A message settled by then needs no report.
const BEGUN_LINGER: Duration = Duration::from_millis(5);
/// Time without a heartbeat that is allowed with the shortest leases.
const SILENCE_MIN: Duration = Duration::from_secs(1);

impl Consumer {
    /// The lease of a handout. `None`: it has ended.
    pub fn lease(&self, handout: Handout) -> Option<LeaseTimes> {
        let message = self.held.get(&handout.id)?;
        let is_ours = message.handed_as == handout.attempt && !message.stage.is_release();
        is_ours.then(|| {
            let mut times = LeaseTimes::ending_at(message.expires_at, self.lease);
            if let Some(window_end) = message.window_end {
                let window = LeaseTimes::ending_at(window_end, RECLAIM_WINDOW);
                times.certain_until = times.certain_until.min(window.certain_until);
                times.deadline = times.deadline.min(window.deadline);
            }
            times
        })
    }

    /// See [`Message::window_end`], for a lease that the present gateway has had at `time`.
    pub(super) fn window_end(&self, time: Instant) -> Option<Instant> {
        (!self.features.has(Features::PROOF_OF_DEATH)).then(|| time + RECLAIM_WINDOW)
    }

    /// Notes that the application works on a handout. If leases are extended, its lease keeps
    /// nearly its whole length ahead, until the application settles it.
    ///
    /// Cost: one request to the leader twice a second, for all such leases together.
    pub fn follow(&mut self, handout: Handout) {
        self.held.update(handout.ids(), |ids, message| {
            if message.handed_as != handout.attempt {
                return;
            }
            message.is_followed = true;
            if !std::mem::replace(&mut message.is_begun, true) {
                let begun = Handout { id: ids.start, count: count_of(&ids) as u32, ..handout };
                self.begun.push_back((Instant(0), begun));
            }
            let due = message.arrived_at + CONFIRM_PAUSE;
            self.next_confirmation = Some(self.next_confirmation.map_or(due, |at| at.min(due)));
        });
    }

    /// Notes that the application has run at `time`. From the first call on, no lease is extended
    /// while the latest call is older than a lease.
    pub fn heartbeat(&mut self, time: Instant) {
        self.heartbeat = Some(time);
    }

    fn is_application_silent(&self, now: Instant) -> bool {
        self.heartbeat.is_some_and(|time| now.since(time) > self.lease.max(SILENCE_MIN))
    }

    /// Notes that the machine was suspended for `time`, which its clock has not counted. The
    /// cluster has.
    pub fn machine_slept(&mut self, time: Duration) {
        self.held.update_all(|_, message| {
            message.expires_at = message.expires_at - time;
            message.window_end = message.window_end.map(|end| end - time);
        });
        for pending in self.pending_requests.values_mut() {
            let PendingRequest::Settle(items) = pending else { continue };
            for (sent_at, _) in items.iter_mut().filter_map(|item| item.extension.as_mut()) {
                *sent_at = *sent_at - time;
            }
        }
        self.next_extension_check = Instant(0);
    }

    /// Asks the leader once whether the rate of the group lets the job of a single message start
    /// now. [`Consumer::take_starts`] has the result.
    pub fn request_start(&mut self, handout: Handout) {
        self.to_start.push(handout);
    }

    /// The requests for starts that have ended since the last call, and whether they are granted.
    pub fn take_starts(&mut self) -> Vec<(Handout, bool)> {
        std::mem::take(&mut self.starts)
    }

    pub(super) fn check_extensions(&mut self, now: Instant) {
        if now < self.next_extension_check || !self.config.extend || self.held.is_empty() {
            return;
        }
        self.next_extension_check = now + self.lease / EXTEND_CHECK_SHARE;
        if self.is_application_silent(now) {
            return;
        }
        let soon = now + self.lease / 2;
        for (ids, message) in self.held.ranges() {
            if message.expires_at <= soon
                && matches!(message.stage, Stage::Buffered | Stage::WithApplication)
            {
                self.to_extend.extend(keys_of(ids).map(|id| (id, self.lease)));
            }
        }
    }

    pub(super) fn check_confirmations(&mut self, now: Instant) {
        if self.next_confirmation.take_if(|at| *at <= now).is_none() {
            return;
        }
        if self.is_application_silent(now) {
            self.next_confirmation = Some(now + CONFIRM_PAUSE);
            return;
        }
        let duration = if self.config.extend { self.lease } else { Duration::ZERO };
        for (ids, message) in self.held.ranges() {
            if message.is_followed && message.stage == Stage::WithApplication {
                self.to_extend.extend(keys_of(ids).map(|id| (id, duration)));
                self.next_confirmation = Some(now + CONFIRM_PAUSE);
            }
        }
    }

    /// Each has a frame of its own, because a response waits for all items of its frame.
    pub(super) fn send_starts(&mut self, out: &mut BytesMut) {
        for handout in std::mem::take(&mut self.to_start) {
            let message = self.lease(handout).and(self.held.get(&handout.id));
            let Some(&Message { term, attempt, .. }) = message else {
                self.starts.push((handout, false));
                continue;
            };
            let (DeliveryId { shard, offset }, action) = (handout.id, SettleAction::Start);
            let reason = String::new();
            let items = vec![SettleItem { shard, offset, count: 1, term, attempt, action, reason }];
            let settle =
                Settle { subscription: self.config.subscription, deadline: DEADLINE, items };
            frame::encode(&settle, self.request(PendingRequest::Start(handout)), out);
        }
    }

    /// Reports the messages that the application works on. After a reconnect it reports all of
    /// them, because there may be a new leader.
    pub(super) fn report_begun(&mut self, now: Instant, out: &mut BytesMut) {
        let linger = self.begun_linger();
        if self.begun.front().is_none_or(|(at, _)| *at + linger > now) {
            return;
        }
        let mut items = Vec::new();
        for (_, handout) in self.begun.drain(..) {
            for (ids, Message { stage, handed_as, attempt, .. }) in self.held.within(handout.ids())
            {
                if *stage == Stage::WithApplication && *handed_as == handout.attempt {
                    let attempt = *attempt;
                    let held = |DeliveryId { shard, offset }| Held { shard, offset, attempt };
                    items.extend(keys_of(ids).map(held));
                }
            }
        }
        for items in items.chunks(BATCH_MESSAGES_MAX) {
            let begun = Begun { subscription: self.config.subscription, items: items.to_vec() };
            frame::encode(&begun, 0, out);
        }
    }

    /// Zero before the first settlement: the process may crash on its first message, and that must
    /// count as a failed attempt. Also zero with job slots, where a crash must name its jobs.
    pub(super) fn begun_linger(&self) -> Duration {
        if self.has_settled && self.demand.job_slots.is_none() {
            BEGUN_LINGER
        } else {
            Duration::ZERO
        }
    }
}
