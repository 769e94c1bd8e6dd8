//! Takes delivered messages, hands each to the application once, and withdraws those whose leases
//! are lost.

use std::ops::Range;

use swarmmq_protocol::{
    frame::{Deliver, DeliverItem, LeaseLost},
    id::Attempt,
    range_map::{Key, count_of},
    time::Instant,
};

use super::{
    Consumer, Delivery, DeliveryId, EXTEND_CHECK_SHARE, Handout, Message, SettleResult, Stage,
};

impl Consumer {
    /// Handles delivered messages. Messages that are already held are not handed out again.
    pub fn on_deliver(&mut self, now: Instant, frame: Deliver) {
        for item in frame.items {
            self.granted = self.granted.saturating_sub(item.batch.count());
            self.lease = self.lease.max(item.lease);
            // The current pause may have been computed from a longer lease.
            self.next_extension_check =
                self.next_extension_check.min(now + item.lease / EXTEND_CHECK_SHARE);
            let id = DeliveryId { shard: item.shard, offset: item.offset };
            if self.held.within(id.span(item.batch.count().into())).next().is_none() {
                self.hold(now, item, None);
            } else {
                item.singles().for_each(|item| self.hold_again(now, item));
            }
        }
    }

    /// Takes a single message that may be held already.
    fn hold_again(&mut self, now: Instant, item: DeliverItem) {
        let id = DeliveryId { shard: item.shard, offset: item.offset };
        let Some(known) = self.held.get(&id).cloned() else { return self.hold(now, item, None) };
        self.free_credit(1, item.batch.bytes().len() as u64);
        if self.was_given_back(id, item.attempt) {
            return self.hold(now, item, Some(known));
        }
        // Only its lease is new.
        self.held.update(id.span(1), |ids, message| {
            (message.attempt, message.term) = (item.attempt, item.term);
            message.expires_at = now + item.lease;
            self.to_settle.extend(message.stage.give_up_copy().then_some(ids));
        });
    }

    /// Takes messages for the application. `earlier`: the delivery whose credit a single one keeps.
    fn hold(&mut self, now: Instant, item: DeliverItem, earlier: Option<Message>) {
        let DeliverItem {
            shard, offset, term, attempt, failures, is_suspect, reason, batch, ..
        } = item;
        let (id, count) = (DeliveryId { shard, offset }, u64::from(batch.count()));
        let bytes = batch.bytes().len() as u64;
        self.free_credit(0, bytes % count);
        self.may_hold_suspects |= is_suspect;
        let goes_back = self.closing || self.returning.is_some();
        let message = Message {
            attempt,
            handed_as: attempt,
            term,
            bytes: earlier.as_ref().map_or(bytes / count, |it| it.bytes),
            expires_at: now + item.lease,
            window_end: self.window_end(now),
            is_followed: false,
            stage: if goes_back { Stage::release() } else { Stage::Buffered },
            is_credited_early: earlier.is_some_and(|it| it.is_credited_early),
            is_untaken: !goes_back,
            is_begun: false,
            is_suspect,
            arrived_at: now,
            start_within: item.start_within,
        };
        self.held.insert(id.span(count), message);
        let DeliverItem { start_within, orders_keys, .. } = item;
        let delivery =
            Delivery { id, attempt, failures, start_within, orders_keys, reason, sealed: batch };
        if goes_back {
            self.to_settle.push_back(id.span(count));
        } else {
            self.untaken += count as u32;
        }
        match (goes_back, orders_keys) {
            (true, true) => self.note_returning(&delivery),
            (true, false) => {}
            (false, true) => self.sort_by_key(delivery),
            (false, false) => self.ready.push_back(delivery),
        }
    }

    /// Whether a held message that is delivered as `attempt` was being given back.
    ///
    /// Then the leader has taken it back, or its lease had expired before. The application gets the
    /// message again. Giving it back once more under the new lease could repeat without end while
    /// deliveries overtake responses.
    fn was_given_back(&mut self, id: DeliveryId, attempt: Attempt) -> bool {
        let Some(message) = self.held.get(&id).filter(|message| message.attempt < attempt) else {
            return false;
        };
        let Stage::Settling { action, is_in_flight: true, .. } = message.stage else {
            return false;
        };
        if action.gives_back() {
            self.overtake_settlement(id);
        }
        action.gives_back()
    }

    /// From now on a message that a lost consumer had worked on is handed out alone: when the
    /// application has no other, and no other until it is settled. If the process crashes again,
    /// that message is to blame.
    pub fn isolate_suspects(&mut self) {
        self.isolates_suspects = true;
    }

    /// Whether message `next` must not be in work together with those that the application has. A
    /// crash before their settlements are committed would count against them too.
    fn must_wait(&self, next: DeliveryId) -> bool {
        let is_suspect = self.held.get(&next).is_some_and(|message| message.is_suspect);
        let mut in_work = self.runs().filter(|held| held.stage != Stage::Buffered);
        in_work.any(|other| is_suspect || other.is_suspect)
    }

    /// Takes the next messages for the application: at least one, and at most `count_max`.
    pub fn next_delivery(&mut self, count_max: u32) -> Option<Delivery> {
        let next = self.ready.front()?.id;
        self.may_hold_suspects = self.may_hold_suspects && self.runs().any(|it| it.is_suspect);
        let isolates = self.isolates_suspects && self.may_hold_suspects;
        if isolates && self.must_wait(next) {
            return None;
        }
        let mut delivery = self.ready.pop_front()?;
        if let Some(rest) = delivery.split_off(if isolates { 1 } else { count_max }) {
            self.ready.push_front(rest);
        }
        self.held.update(delivery.handout().ids(), |_, it| it.stage = Stage::WithApplication);
        Some(delivery)
    }

    /// Notes that the application has taken messages. Without job slots it has begun them.
    ///
    /// The consumer reports this to the cluster soon, unless the message is settled before. If this
    /// process ends, only begun messages count a failed attempt.
    pub fn begin(&mut self, now: Instant, handout: Handout) {
        self.held.update(handout.ids(), |ids, message| {
            if message.is_untaken && message.handed_as == handout.attempt {
                let count = count_of(&ids) as u32;
                message.is_untaken = false;
                self.untaken -= count;
                self.demand.prefetch.on_taken(now, now.since(message.arrived_at), count);
                if self.demand.job_slots.is_none()
                    && !std::mem::replace(&mut message.is_begun, true)
                {
                    self.begun.push_back((now, Handout { id: ids.start, count, ..handout }));
                }
            }
        });
    }

    /// Handles a report that leases ended.
    pub fn on_lease_lost(&mut self, frame: &LeaseLost) {
        for item in &frame.items {
            let id = DeliveryId { shard: item.shard, offset: item.offset };
            match self.held.get(&id).filter(|message| message.attempt == item.attempt) {
                Some(message) if message.stage.is_under_way() => {
                    self.overtake_settlement(id);
                    self.return_followers(id.span(1));
                    self.forget(id.span(1));
                }
                Some(_) => self.lose_leases(id.span(1)),
                None => {}
            }
        }
    }

    /// Handles the loss of the leases that it has among `all`.
    pub(super) fn lose_leases(&mut self, all: Range<DeliveryId>) {
        self.return_followers(all.clone());
        while let Some((ids, message)) = self.forget(all.clone()) {
            match message.stage {
                Stage::Buffered => self.withdraw(&ids),
                Stage::WithApplication => {}
                Stage::Settling { ticket, is_in_flight, may_be_settled, .. } => {
                    let is_unknown = is_in_flight || may_be_settled;
                    let result =
                        if is_unknown { SettleResult::Unknown } else { SettleResult::LeaseLost };
                    self.resolve(ids, ticket, result);
                }
            }
        }
    }

    /// Takes these messages out of those that wait for the application.
    pub(super) fn withdraw(&mut self, ids: &Range<DeliveryId>) {
        let overlaps = |it: &Delivery| it.id < ids.end && ids.start < it.handout().ids().end;
        while let Some(at) = self.ready.iter().position(overlaps) {
            let delivery = &mut self.ready[at];
            if let Some(rest) =
                delivery.split_off(count_of(&(delivery.id..ids.end)).min(u32::MAX.into()) as u32)
            {
                self.ready.insert(at + 1, rest);
            }
            match ids.start.offset.0.saturating_sub(self.ready[at].id.offset.0) {
                0 => drop(self.ready.remove(at)),
                kept => drop(self.ready[at].split_off(kept as u32)),
            }
        }
    }
}
