//! Merges the subscriptions of one application to several addresses.
//!
//! Each subscription has to request messages by itself, since any address may have the next one. So
//! more can arrive than the application has room for. The addresses take turns, and what has to
//! wait for long goes back to the group, where another consumer may be idle.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::time::Instant;

use super::{Consumer, Delivery, Handout, Message, Stage};

/// Time after which messages go back that the application has no room for.
const SURPLUS_TIME_MAX: Duration = Duration::from_secs(1);
/// Longest wait for an address that has given messages back. Without it, the address whose messages
/// arrive first would get every turn.
const OWED_TIME_MAX: Duration = Duration::from_millis(200);

/// A handout, with the number of its subscription.
pub type MergedHandout = (u32, Handout);

/// The subscriptions of one consumer. With a single one it adds nothing to that.
#[derive(Debug, Default)]
pub struct MergedConsumer {
    all: BTreeMap<u32, Consumer>,
    job_slots: Option<u32>,
    is_waiting: bool,
    /// The subscription from which on the next message is searched.
    cursor: u32,
    /// Subscriptions that have given messages back, and so have the next turns.
    owed: VecDeque<u32>,
    owed_until: Option<Instant>,
}

impl MergedConsumer {
    /// Adds a subscription.
    pub fn insert(&mut self, now: Instant, mut consumer: Consumer) {
        self.job_slots.inspect(|slots| consumer.set_job_slots(*slots));
        if self.is_waiting {
            consumer.wait(now);
        }
        self.all.insert(consumer.subscription(), consumer);
    }

    /// Removes the subscriptions for which `is_over` holds.
    pub fn remove(&mut self, mut is_over: impl FnMut(&Consumer) -> bool) {
        self.all.retain(|_, consumer| !is_over(consumer));
    }

    /// The subscription with this number.
    pub fn get(&self, subscription: u32) -> Option<&Consumer> {
        self.all.get(&subscription)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, subscription: u32) -> Option<&mut Consumer> {
        self.all.get_mut(&subscription)
    }

    /// All subscriptions.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.all.values()
    }

    /// All subscriptions, to be changed.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.all.values_mut()
    }

    /// As [`Consumer::set_job_slots`], for all addresses together.
    pub fn set_job_slots(&mut self, slots: u32) {
        self.job_slots = Some(slots);
        self.iter_mut().for_each(|consumer| consumer.set_job_slots(slots));
    }

    /// As [`Consumer::wait`].
    pub fn wait(&mut self, now: Instant) {
        self.is_waiting = true;
        self.iter_mut().for_each(|consumer| consumer.wait(now));
    }

    /// As [`Consumer::begin`].
    pub fn begin(&mut self, now: Instant, (subscription, handout): MergedHandout) {
        if let Some(consumer) = self.get_mut(subscription) {
            consumer.begin(now, handout);
        }
        if self.all.len() > 1 && std::mem::take(&mut self.is_waiting) {
            self.iter_mut().for_each(|consumer| consumer.prefetch.stop_waiting());
        }
    }

    /// Shares the free job slots, and gives back what has waited for too long. Call it before the
    /// subscriptions write their output. Cost: O(addresses), with job slots O(held messages).
    pub fn balance(&mut self, now: Instant) {
        if let Some(slots) = self.job_slots {
            let free = slots.saturating_sub(self.iter().map(Consumer::jobs).sum());
            self.iter_mut().for_each(|it| it.job_slots = Some(slots.min(it.jobs() + free)));
        }
        if self.next_wake().is_none_or(|at| at > now) {
            return;
        }
        for (number, consumer) in &mut self.all {
            if consumer.surplus_until().is_some_and(|until| until <= now) {
                consumer.release_ready();
                self.owed.extend(Some(*number).filter(|it| !self.owed.contains(it)));
            }
        }
    }

    /// Takes the next message for the application, and the number of its subscription.
    ///
    /// * `untaken`: messages that were returned before, and that the application has not begun.
    pub fn next_delivery(&mut self, now: Instant, untaken: u32) -> Option<(u32, Delivery)> {
        if self.all.len() == 1 {
            let (number, only) = self.all.iter_mut().next()?;
            return Some((*number, only.next_delivery()?));
        }
        let capacity = match self.job_slots {
            Some(slots) => slots.saturating_sub(self.iter().map(Consumer::jobs).sum()),
            None => self.iter().map(Consumer::window).max()?,
        };
        if capacity <= untaken {
            self.owed_until = None;
            return None;
        }
        let number = self.choose(now)?;
        let next = &self.all[&number];
        if next.isolates_suspects {
            let is_suspect = next.held.get(&next.ready[0].id).is_some_and(|it| it.is_suspect);
            let held = self.iter().flat_map(|consumer| consumer.held.values());
            if held.filter(|it| it.stage != Stage::Buffered).any(|it| is_suspect || it.is_suspect) {
                self.cursor = number;
                return None;
            }
        }
        self.cursor = number + 1;
        Some((number, self.get_mut(number)?.next_delivery()?))
    }

    /// The subscription that has the turn and a message.
    fn choose(&mut self, now: Instant) -> Option<u32> {
        let is_ready = |number: &u32| self.all.get(number).is_some_and(|it| !it.ready.is_empty());
        if let Some(owed) = self.owed.front().copied() {
            if *self.owed_until.get_or_insert(now + OWED_TIME_MAX) > now && !is_ready(&owed) {
                return None;
            }
            self.owed_until = None;
            if !is_ready(&owed) {
                self.owed.retain(is_ready);
            }
        }
        let from_cursor = self.all.range(self.cursor..).chain(self.all.range(..self.cursor));
        self.owed.pop_front().or_else(|| from_cursor.map(|(number, _)| *number).find(is_ready))
    }

    /// When [`MergedConsumer::balance`] or [`MergedConsumer::next_delivery`] has something to do.
    pub fn next_wake(&self) -> Option<Instant> {
        let surplus =
            self.iter().filter(|_| self.all.len() > 1).filter_map(Consumer::surplus_until);
        surplus.chain(self.owed_until.filter(|_| self.all.len() > 1)).min()
    }
}

impl Consumer {
    /// Number of messages that the application has begun and not settled.
    pub(super) fn jobs(&self) -> u32 {
        let is_running = |it: &&Message| it.stage == Stage::WithApplication && !it.is_untaken;
        self.held.values().filter(is_running).count() as u32
    }

    /// When the waiting messages go back. `None`: the application wants them.
    fn surplus_until(&self) -> Option<Instant> {
        let oldest = self.held.get(&self.ready.front()?.id)?;
        (!oldest.is_suspect && self.window() == 0).then(|| oldest.arrived_at + SURPLUS_TIME_MAX)
    }

    fn release_ready(&mut self) {
        for Delivery { id, .. } in self.ready.drain(..) {
            let Some(message) = self.held.get_mut(&id) else { continue };
            self.untaken -= u32::from(std::mem::take(&mut message.is_untaken));
            message.stage = Stage::release();
            self.to_settle.push_back(id);
        }
    }
}
