//! Decides how many messages a consumer requests, and keeps account of its credit.

use std::ops::Range;

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::{self, Credit},
    range_map::{Key, count_of},
    time::Instant,
};

use super::{Consumer, DeliveryId, Message};

impl Consumer {
    /// Declares that the application runs up to `slots` jobs at a time, any of which may crash it.
    ///
    /// From now on the consumer requests one message for each free slot, instead of prefetching,
    /// and isolates suspects. With 0 it requests no more. A message that the application takes is
    /// only *fetched* then. It is *begun* with [`Consumer::follow`], and reported at once.
    pub fn set_job_slots(&mut self, slots: u32) {
        self.job_slots = Some(slots);
        self.isolate_suspects();
    }

    /// Messages that may wait here or be on their way.
    pub(super) fn window(&self) -> u32 {
        let Some(slots) = self.job_slots else { return self.prefetch.window() };
        // A suspect runs alone, so other consumers can start further messages sooner.
        if self.runs().any(|held| held.is_suspect) {
            return 0;
        }
        slots.saturating_sub(self.jobs())
    }

    /// Notes that the application waits for a message and none is there. The consumer requests no
    /// messages before the first such call.
    pub fn wait(&mut self, now: Instant) {
        self.prefetch.on_wait(now);
    }

    /// Returns credit in large steps: when at least a quarter of it is free. A free job slot does
    /// not wait for others.
    pub(super) fn replenish(&mut self, out: &mut BytesMut) {
        let capacity = self.window();
        let messages =
            capacity.saturating_sub(self.granted + self.untaken).min(self.unsent_credit_messages);
        let is_large = messages.saturating_mul(4) >= capacity.min(self.config.credit_messages);
        let is_worthwhile = messages > 0 && (is_large || self.job_slots.is_some());
        let due = !self.closing
            && (is_worthwhile || self.unsent_credit_bytes * 4 >= self.config.credit_bytes);
        if due {
            self.unsent_credit_messages -= messages;
            self.granted += messages;
            self.may_receive |= messages > 0;
            let credit = Credit {
                subscription: self.config.subscription,
                messages,
                bytes: std::mem::take(&mut self.unsent_credit_bytes),
            };
            frame::encode(&credit, 0, out);
        }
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
