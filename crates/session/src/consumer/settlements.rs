//! Sends settlements and extensions, repeats them, and reports each outcome once.

use std::ops::Range;

use bytes::BytesMut;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{self, Settle, SettleAction, SettleItem, Settled, SettledRun, SettledRuns},
    limits::BATCH_MESSAGES_MAX,
    range_map::{Key, count_of, keys_of},
    time::Instant,
};

use super::{
    Consumer, DEADLINE, DeliveryId, Handout, Message, PendingItem, PendingRequest,
    RESUBSCRIBE_PAUSE, SettleResolution, SettleResult, Stage, demand::SHORT_JOB_TIME_MAX,
};

impl Consumer {
    /// Settles messages that the application holds. Their outcomes are reported with the tickets
    /// from `ticket` on.
    ///
    /// Not for [`SettleAction::Extend`]: the consumer extends the leases of held messages by
    /// itself.
    pub fn settle(&mut self, handout: Handout, action: SettleAction, reason: String, ticket: u64) {
        let (mut ids, ticket) = (handout.ids(), Some(ticket.wrapping_sub(handout.id.offset.0)));
        let is_its =
            |it: &Message| it.stage == Stage::WithApplication && it.handed_as == handout.attempt;
        while let Some((its, _)) = { self.held.within(ids.clone()).find(|(_, it)| is_its(it)) } {
            self.resolve(ids.start..its.start, ticket, SettleResult::LeaseLost);
            let (credited, mut message) = self.held.take_first(its.clone()).expect("found above");
            message.stage = Stage::settling(ticket, action, reason.clone());
            self.untaken -=
                u32::from(std::mem::take(&mut message.is_untaken)) * count_of(&its) as u32;
            self.hold_settling(credited, message);
            match self.to_settle.back_mut() {
                Some(last) if last.end == its.start => last.end = its.end,
                _ => self.to_settle.push_back(its.clone()),
            }
            (ids.start, self.has_settled) = (its.end, true);
            match action.gives_back() {
                true => self.return_followers(its),
                false => self.free_followers(its),
            }
        }
        self.resolve(ids, ticket, SettleResult::LeaseLost);
    }

    /// Appends the outcomes of settlements that became known since the last call.
    pub fn take_resolutions(&mut self, into: &mut Vec<SettleResolution>) {
        into.append(&mut self.resolutions);
    }

    pub(super) fn send_settlements(&mut self, now: Instant, out: &mut BytesMut) {
        while !self.to_settle.is_empty() || !self.to_extend.is_empty() {
            let (mut items, mut which) = (Vec::new(), Vec::new());
            let mut add = |ids: Range<DeliveryId>, message: &Message, action, reason: &str| {
                let (DeliveryId { shard, offset }, count) = (ids.start, count_of(&ids) as u16);
                let (term, attempt, reason) = (message.term, message.attempt, reason.to_owned());
                items.push(SettleItem { shard, offset, count, term, attempt, action, reason });
                let extension = match action {
                    SettleAction::Extend { duration } => Some((now, duration)),
                    _ => None,
                };
                which.push(PendingItem { ids, attempt, extension, overtaken: None });
            };
            let mut free = BATCH_MESSAGES_MAX as u64;
            while free > 0
                && let Some(all) = self.to_settle.pop_front()
            {
                let some = all.start.span(count_of(&all).min(free));
                free -= count_of(&some);
                if some.end < all.end {
                    self.to_settle.push_front(some.end..all.end);
                }
                self.held.update(some, |ids, message| {
                    let Stage::Settling { action, ref reason, is_in_flight: false, .. } =
                        message.stage
                    else {
                        return;
                    };
                    // Under a rate, a quick job says nothing about the next start.
                    let has_run = message.is_followed && action != SettleAction::Release;
                    let is_short = now.since(message.arrived_at) <= SHORT_JOB_TIME_MAX;
                    if has_run && is_short && message.start_within.is_zero() {
                        self.short_jobs += count_of(&ids) as u32;
                    }
                    match action {
                        SettleAction::Ack => add(ids, message, action, reason),
                        _ => keys_of(ids).for_each(|id| add(id.span(1), message, action, reason)),
                    }
                    message.stage.send_copy();
                });
            }
            for (id, duration) in std::iter::from_fn(|| self.to_extend.pop()).take(free as usize) {
                let message =
                    self.held.get(&id).filter(|it| !matches!(it.stage, Stage::Settling { .. }));
                let action = SettleAction::Extend { duration };
                message.into_iter().for_each(|message| add(id.span(1), message, action, ""));
            }
            if !items.is_empty() {
                let request = self.request(PendingRequest::Settle(which));
                let settle =
                    Settle { subscription: self.config.subscription, deadline: DEADLINE, items };
                frame::encode(&settle, request, out);
            }
        }
    }

    /// The lease of a held message has ended before the response to its settlement. That response
    /// still decides what the caller is told.
    pub(super) fn overtake_settlement(&mut self, id: DeliveryId) {
        let Some(&Message {
            attempt,
            stage: Stage::Settling { ticket, is_in_flight: true, may_be_settled, .. },
            ..
        }) = self.held.get(&id)
        else {
            return;
        };
        let is_its = |item: &PendingItem| {
            item.ids.contains(&id) && item.attempt == attempt && item.extension.is_none()
        };
        let found = self.pending_requests.values_mut().find_map(|pending| match pending {
            PendingRequest::Settle(which) => Some((which.iter().position(is_its)?, which)),
            _ => None,
        });
        let own = id.span(1);
        let Some((at, which)) = found else {
            return self.resolve(own, ticket, SettleResult::Unknown);
        };
        let item = which[at].clone();
        let parts = [
            PendingItem { ids: item.ids.start..own.start, ..item },
            PendingItem { ids: own.clone(), overtaken: Some((ticket, may_be_settled)), ..item },
            PendingItem { ids: own.end..item.ids.end, ..item },
        ];
        which.splice(at..=at, parts.into_iter().filter(|part| !part.ids.is_empty()));
    }

    /// `ticket`: see [`Stage::Settling`].
    pub(super) fn resolve(
        &mut self,
        ids: Range<DeliveryId>,
        ticket: Option<u64>,
        result: SettleResult,
    ) {
        if let Some(ahead) = ticket.filter(|_| !ids.is_empty()) {
            let (ticket, count) = (ahead.wrapping_add(ids.start.offset.0), count_of(&ids));
            self.resolutions.push(SettleResolution { ticket, count, result });
        }
    }

    /// Handles the response to settlements.
    pub fn on_settled(&mut self, now: Instant, request: u64, frame: &Settled) {
        match self.pending_requests.remove(&request) {
            Some(PendingRequest::Settle(which)) => self.apply_outcomes(now, which, &frame.runs),
            Some(PendingRequest::Start(handout)) => {
                let is_granted = frame.runs.first().is_some_and(|it| it.outcome == Outcome::Ok);
                self.starts.push((handout, is_granted));
            }
            _ => {}
        }
    }

    pub(super) fn apply_outcomes(
        &mut self,
        now: Instant,
        which: Vec<PendingItem>,
        runs: &[SettledRun],
    ) {
        let mut runs = SettledRuns::new(runs);
        for mut pending in which {
            while let Some((ids, run)) = runs.take(&mut pending.ids) {
                self.apply_outcome(now, PendingItem { ids, ..pending }, run);
            }
        }
    }

    fn apply_outcome(&mut self, now: Instant, pending: PendingItem, run: SettledRun) {
        let PendingItem { mut ids, attempt, extension, overtaken } = pending;
        let outcome = run.outcome;
        if let Some((ticket, may_be_settled)) = overtaken {
            let result = match outcome {
                Outcome::Ok => SettleResult::Done,
                Outcome::Failed if !may_be_settled => SettleResult::LeaseLost,
                _ => SettleResult::Unknown,
            };
            return self.resolve(ids, ticket, result);
        }
        let is_lost = outcome == Outcome::Failed && run.code == Code::LeaseLost.number();
        while let Some((its, message)) =
            { self.held.within(ids.clone()).find(|it| it.1.attempt == attempt) }
        {
            ids.start = its.end;
            match (extension, &message.stage) {
                (Some(_), _) if is_lost => self.lose_leases(its),
                (Some((sent_at, duration)), _) if outcome == Outcome::Ok => {
                    // The leader counts from a moment between the request and this response.
                    let window_end = self.window_end(sent_at);
                    self.held.update(its, |_, message| {
                        message.expires_at = message.expires_at.max(sent_at + duration);
                        message.window_end = window_end;
                    });
                }
                (None, &Stage::Settling { ticket, may_be_settled, .. })
                    if outcome == Outcome::Ok || is_lost =>
                {
                    let result = match (is_lost, may_be_settled) {
                        (false, _) => SettleResult::Done,
                        (true, true) => SettleResult::Unknown,
                        (true, false) => SettleResult::LeaseLost,
                    };
                    if is_lost {
                        self.return_followers(its.clone());
                    }
                    self.forget(its.clone());
                    self.resolve(its, ticket, result);
                }
                // A transient refusal, or an unknown outcome: send the same settlement again after
                // a pause.
                (None, Stage::Settling { .. }) => {
                    self.held.update(its.clone(), |_, message| {
                        if let Stage::Settling { is_in_flight, may_be_settled, .. } =
                            &mut message.stage
                        {
                            *is_in_flight = false;
                            *may_be_settled |= outcome == Outcome::Unknown;
                        }
                    });
                    self.to_settle.push_back(its);
                    self.retry_at = now + RESUBSCRIBE_PAUSE;
                }
                _ => {}
            }
        }
    }
}
