//! Decides how many messages a consumer requests, and keeps account of its credit.

use std::ops::Range;

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::{self, Credit},
    range_map::{Key, count_of},
    time::Instant,
};

use super::{Consumer, DeliveryId, Message, Stage, SubscriptionState};

/// What a consumer holds, in messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// The application has taken them, and has not settled them.
    pub(super) jobs: u32,
    /// It has not taken them.
    pub(super) untaken: u32,
    /// They are handed out or being settled, so a crash can count against them.
    pub(super) in_work: u32,
    pub(super) suspects: u32,
    pub(super) suspects_in_work: u32,
}

impl Tally {
    /// A sum, in which the part `new` takes the place of `old`.
    pub(super) fn replace(&mut self, old: Self, new: Self) {
        self.jobs = self.jobs - old.jobs + new.jobs;
        self.untaken = self.untaken - old.untaken + new.untaken;
        self.in_work = self.in_work - old.in_work + new.in_work;
        self.suspects = self.suspects - old.suspects + new.suspects;
        self.suspects_in_work = self.suspects_in_work - old.suspects_in_work + new.suspects_in_work;
    }
}

impl Consumer {
    /// Declares that the application runs up to `slots` jobs at a time, any of which may crash it.
    ///
    /// From now on the consumer requests one message for each free slot, instead of prefetching,
    /// and isolates suspects. With 0 it requests no more. A message that the application takes is
    /// only *fetched* then. It is *begun* with [`Consumer::follow`], and reported at once.
    pub fn set_job_slots(&mut self, slots: u32) {
        self.demand.job_slots = Some(slots);
        self.isolate_suspects();
    }

    /// Lets an application with job slots hold a run of short jobs beyond its free slots.
    ///
    /// What waits for too long goes back, also if it is handed out. So the application must start
    /// only what still has its [lease](Consumer::lease).
    pub fn allow_runs(&mut self) {
        self.demand.allow_runs();
    }

    /// Cost: O(runs of held messages).
    pub(super) fn tally(&self) -> Tally {
        let mut tally = Tally { untaken: self.untaken, ..Tally::default() };
        for (ids, Message { stage, is_untaken, is_suspect, .. }) in self.held.ranges() {
            let count_if = |is_so: bool| if is_so { count_of(&ids) as u32 } else { 0 };
            tally.jobs += count_if(*stage == Stage::WithApplication && !is_untaken);
            tally.in_work += count_if(*stage != Stage::Buffered);
            tally.suspects += count_if(*is_suspect);
            tally.suspects_in_work += count_if(*is_suspect && *stage != Stage::Buffered);
        }
        tally
    }

    /// Messages that the application has use for now, and those that may wait beyond them.
    pub(super) fn wanted(&self) -> (u32, u32) {
        if self.is_merged || self.returning.is_some() {
            return (0, 0);
        }
        if self.demand.job_slots.is_none() {
            return (self.demand.needed(0), 0);
        }
        match self.tally() {
            // A suspect runs alone, so other consumers can start further messages sooner.
            Tally { suspects: 1.., .. } => (0, 0),
            Tally { jobs, .. } if self.can_withdraw() => {
                (self.demand.needed(jobs), self.demand.run())
            }
            Tally { jobs, .. } => (self.demand.needed(jobs), 0),
        }
    }

    /// Notes that the application waits for a message and none is there. The consumer requests no
    /// messages before the first such call.
    pub fn wait(&mut self, now: Instant) {
        self.demand.prefetch.on_wait(now);
    }

    /// Returns credit in large steps: when a quarter of the prefetch window is free, or half of
    /// the run. A free job slot does not wait for others.
    pub(super) fn replenish(&mut self, out: &mut BytesMut) {
        let ((needed, run), expected) = (self.wanted(), self.granted + self.untaken);
        let window = needed.saturating_add(run);
        let messages = window.saturating_sub(expected).min(self.unsent_credit_messages);
        let is_large = |parts: u32, whole: u32| {
            messages.saturating_mul(parts) >= whole.min(self.config.credit_messages)
        };
        let is_worthwhile = match self.demand.job_slots {
            Some(_) => expected < needed || expected == 0 || is_large(2, run),
            None => is_large(4, window),
        };
        if messages > 0 && is_worthwhile || self.unsent_credit_bytes * 4 >= self.config.credit_bytes
        {
            self.grant(messages, out);
        }
    }

    /// Whether it could give credit for a message now.
    pub(super) fn can_grant(&self) -> bool {
        self.state == SubscriptionState::Active
            && !self.closing
            && self.returning.is_none()
            && self.unsent_credit_messages > 0
    }

    /// Gives credit for up to `messages`, and for all bytes that are free. Returns for how many.
    pub(super) fn grant(&mut self, messages: u32, out: &mut BytesMut) -> u32 {
        if self.closing {
            return 0;
        }
        let messages = messages.min(self.unsent_credit_messages);
        self.unsent_credit_messages -= messages;
        self.granted += messages;
        self.may_receive |= messages > 0;
        let bytes = std::mem::take(&mut self.unsent_credit_bytes);
        frame::encode(&Credit { subscription: self.config.subscription, messages, bytes }, 0, out);
        messages
    }

    pub(super) fn free_credit(&mut self, count: u64, bytes: u64) {
        self.unsent_credit_messages += count as u32;
        self.unsent_credit_bytes += bytes;
    }

    /// Holds messages that are being settled. Returns their credit before the settlement is
    /// committed, so that the commit time does not limit the rate.
    ///
    /// Almost the full credit can be returned ahead in this way. A consumer with credit for one
    /// message gets the next one only after the previous settlement is committed.
    pub(super) fn hold_settling(&mut self, ids: Range<DeliveryId>, message: Message) {
        let messages = self.config.credit_messages.saturating_sub(self.credited_early_messages + 1);
        let bytes = self.config.credit_bytes.saturating_sub(self.credited_early_bytes);
        let fitting = count_of(&ids).min(messages.into()).min(bytes / message.bytes.max(1));
        let early = ids.start.span(if message.is_credited_early { 0 } else { fitting });
        let (count, bytes) = (count_of(&early), count_of(&early) * message.bytes);
        self.credited_early_messages += count as u32;
        self.credited_early_bytes += bytes;
        self.free_credit(count, bytes);
        if early.end < ids.end {
            self.held.insert(early.end..ids.end, message.clone());
        }
        self.held.insert(early, Message { is_credited_early: true, ..message });
    }

    /// Removes the first run among `ids`, which is no longer held, and frees its credit.
    pub(super) fn forget(
        &mut self,
        ids: Range<DeliveryId>,
    ) -> Option<(Range<DeliveryId>, Message)> {
        let (ids, message) = self.held.take_first(ids)?;
        self.keyed.forget(ids.clone());
        let count = count_of(&ids);
        self.untaken -= u32::from(message.is_untaken) * count as u32;
        if message.is_credited_early {
            self.credited_early_messages -= count as u32;
            self.credited_early_bytes -= count * message.bytes;
        } else {
            self.free_credit(count, count * message.bytes);
        }
        Some((ids, message))
    }
}
