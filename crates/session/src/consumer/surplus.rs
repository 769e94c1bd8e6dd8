//! Gives back the messages that the application has no use for, so that an idle consumer gets them.
//!
//! The credit goes back with them, or the leader would send them here again. Until their release is
//! committed, what is still on its way goes back too: it would overtake them.

use std::time::Duration;

use bytes::BytesMut;
use swarmmq_protocol::{
    extension::Features,
    frame::{self, Withdraw},
    range_map::count_of,
    time::Instant,
};

use super::{Consumer, Delivery, Message, Stage};

/// Time after which a run goes back that its worker has not begun.
const RUN_TIME_MAX: Duration = Duration::from_millis(100);
/// Time after which a leader that has not confirmed a release counts as unreachable (promise P6).
pub(super) const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);

/// Messages are on their way back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Returning {
    until: Instant,
    /// The gateway of this connection knows that the credit is void.
    has_withdrawn: bool,
}

impl Consumer {
    pub(super) fn can_withdraw(&self) -> bool {
        self.features.has(Features::WITHDRAWAL)
    }

    /// The messages that can go back. A suspect stays, or it would never get its turn alone.
    pub(super) fn returnable(&self) -> impl Iterator<Item = &Message> {
        self.runs().filter(|it| it.can_go_back(self.demand.takes_runs()))
    }

    /// When its run goes back, or when it stops waiting for the release of one.
    pub(super) fn surplus_deadline(&self) -> Option<Instant> {
        if let Some(returning) = self.returning {
            return Some(returning.until);
        }
        // Followers leave slots empty, so they go back even if the worker holds no more than those.
        let mut followers = self.keyed.waiting.keys().filter_map(|id| self.held.get(id));
        let follower = followers.find(|it| !it.is_suspect);
        let has_run = !self.is_merged && self.demand.takes_runs() && self.untaken > self.wanted().0;
        let run = has_run.then(|| self.returnable()).into_iter().flatten();
        run.chain(follower).map(|it| it.arrived_at + RUN_TIME_MAX).min()
    }

    /// Releases all that can go back.
    pub(super) fn give_back(&mut self, now: Instant) {
        let takes_runs = self.demand.takes_runs();
        let stays = |it: &Delivery| self.held.get(&it.id).is_some_and(|held| held.is_suspect);
        self.ready.retain(stays);
        self.keyed.waiting.retain(|_, it| stays(it));
        let mut released = Vec::new();
        self.held.update_all(|ids, message| {
            if message.can_go_back(takes_runs) {
                self.untaken -= count_of(&ids) as u32;
                message.is_untaken = false;
                message.stage = Stage::release();
                released.push(ids);
            }
        });
        self.to_settle.extend(released.iter().cloned());
        released.into_iter().for_each(|ids| self.return_followers(ids));
        if self.can_withdraw() {
            let until = now + RELEASE_TIME_MAX;
            self.returning.get_or_insert(Returning { until, has_withdrawn: false });
        }
    }

    /// Takes the next step of a return. It has to precede the settlements in `out`.
    pub(super) fn return_surplus(&mut self, now: Instant, out: &mut BytesMut) {
        if self.returning.is_none() && self.surplus_deadline().is_some_and(|at| at <= now) {
            self.give_back(now);
        }
        let Some(Returning { until, has_withdrawn }) = self.returning else { return };
        if !has_withdrawn && self.granted > 0 && self.can_withdraw() {
            frame::encode(&Withdraw { subscription: self.config.subscription }, 0, out);
        }
        if now < until && self.is_releasing() {
            self.returning = Some(Returning { until, has_withdrawn: true });
        } else {
            self.returning = None;
            self.unsent_credit_messages += std::mem::take(&mut self.granted);
        }
    }

    /// Whether the release of any message is not confirmed.
    pub(super) fn is_releasing(&self) -> bool {
        self.runs().any(|message| message.stage.is_release())
    }
}

impl Message {
    fn can_go_back(&self, takes_runs: bool) -> bool {
        let is_waiting = self.is_untaken && !self.is_begun && !self.is_suspect;
        is_waiting && (takes_runs || self.stage == Stage::Buffered)
    }
}
