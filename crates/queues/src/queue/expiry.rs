//! When the messages of a queue are due, and when they expire.

use std::collections::BTreeSet;

use swarmmq_admin::message::{GroupProgress, MessageState};
use swarmmq_protocol::{
    id::{GroupName, Offset},
    time::WallTime,
};

use super::Queue;
use crate::{
    clock::Horizon,
    message::{Message, has_dead_letters},
    settings::Settings,
};

/// Messages that one event makes due, or lets expire.
pub const BATCH_MAX: usize = 4096;

impl Queue {
    /// Whether a message can become due or expire.
    pub fn has_timers(&self) -> bool {
        let ages = !self.settings.max_age.is_zero() && !self.messages.is_empty();
        ages || !self.delayed.is_empty() || self.messages.by_expiry().next().is_some()
    }

    /// When the first delayed message is due.
    pub fn next_due(&self) -> Option<WallTime> {
        self.delayed.by_due_time().next().map(|(at, _)| at)
    }

    /// When the first message expires, or has expired.
    pub fn next_expiry(&self) -> Option<WallTime> {
        let oldest = self.messages.values().next().and_then(|it| it.aged_at(self.settings.max_age));
        self.messages.by_expiry().next().map(|(at, _)| at).into_iter().chain(oldest).min()
    }

    /// Up to [`BATCH_MAX`] messages that an entry can let expire. A young message before an old
    /// one only delays the deletion of that one.
    pub fn expired(&self, horizon: Horizon) -> Vec<Offset> {
        let time = horizon.deletion_time;
        let is_old = |it: &Message| it.aged_at(self.settings.max_age).is_some_and(|at| at <= time);
        let old = self.messages.iter().take_while(|(_, it)| is_old(it)).map(|(at, _)| at);
        let over = self.messages.by_expiry().take_while(|(at, _)| *at <= time);
        let all =
            over.map(|(_, offset)| offset).chain(old).chain(self.withheld_since_start(horizon));
        let free: BTreeSet<u64> = all.filter(|at| !self.is_leased(*at)).take(BATCH_MAX).collect();
        free.into_iter().map(Offset).collect()
    }

    /// Number of messages that have expired at `time`, have reached a minimum age, or are wanted by
    /// a group that `ends` by then. The second kind counts whether settled or not, because it can
    /// be settled at any moment. Only those count that were stored by `stored_until`.
    ///
    /// Cost: O(messages), unless nothing here ends by age.
    pub fn count_aged(
        &self,
        (time, stored_until): (WallTime, WallTime),
        ends: impl Fn(&GroupName) -> bool,
    ) -> u64 {
        let ending = Vec::from_iter(self.groups.iter().filter(|(name, _)| ends(name)));
        let Settings { min_age, max_age, .. } = self.settings;
        if !self.has_timers() && min_age.is_zero() && ending.is_empty() {
            return 0;
        }
        let due = self.messages.iter().filter(|(offset, it)| {
            it.has_expired(max_age, time)
                || !min_age.is_zero() && time.since(it.published_at) >= min_age
                || ending.iter().any(|(_, group)| group.wants(*offset))
        });
        let delayed = self.delayed.values().filter(|it| it.has_expired(max_age, time));
        let due = due.filter(|(_, it)| it.published_at <= stored_until).count();
        (due + delayed.filter(|it| it.published_at <= stored_until).count()) as u64
    }

    /// While a downtime is in doubt: messages from after it that have expired, and that can hold up
    /// others. Cost: O([`BATCH_MAX`]) for each group.
    fn withheld_since_start(&self, horizon: Horizon) -> impl Iterator<Item = u64> {
        self.groups.values().filter(move |_| horizon.up_since.is_some()).flat_map(move |group| {
            let newest = group.schedule.withheld.iter().rev().take(BATCH_MAX);
            newest
                .map(|offset| (*offset, self.messages.at(*offset)))
                .take_while(move |(_, it)| horizon.is_certain(it.aging_since()))
                .filter(move |(_, it)| it.has_certainly_expired(self.settings.max_age, horizon))
                .map(|(offset, _)| offset)
        })
    }

    /// Whether its expired messages become dead letters.
    pub fn dead_letters_expired(&self) -> bool {
        self.settings.dead_letters_expired && has_dead_letters(&self.address)
    }

    /// Lets the groups have the messages that checkouts have found expired: the time has stepped
    /// back, or the maximum age has changed. The caller computes the indexes anew.
    pub(crate) fn release_withheld(&mut self) {
        let retries = self.groups.values_mut().flat_map(|group| group.retries.values_mut());
        retries.for_each(|retry| retry.is_withheld = false);
    }

    pub(crate) fn progress(&self, name: &GroupName, offset: u64, time: WallTime) -> GroupProgress {
        let (group, message) = (&self.groups[name], self.messages.get(offset));
        let has_expired = |it: &Message| it.has_expired(self.settings.max_age, time);
        let pause = group.retries.get(&offset).and_then(|retry| retry.pause);
        let retry_at = pause.map(|pause| pause.until).filter(|until| *until > time);
        let state = match () {
            () if message.is_none() => MessageState::Delayed,
            () if !group.wants(offset) => MessageState::Settled,
            () if group.leases.contains(&offset) => MessageState::Leased,
            () if message.as_deref().is_some_and(has_expired) => MessageState::Expired,
            () if retry_at.is_some() => MessageState::Retrying,
            () => MessageState::Ready,
        };
        let attempts = group.failures(offset);
        GroupProgress { group: name.clone(), state, attempts, retry_at, dead_letter: None }
    }
}
