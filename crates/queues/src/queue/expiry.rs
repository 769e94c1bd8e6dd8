//! When the messages of a queue are due, when they expire, and which give way in a full one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::message::{GroupProgress, MessageState};
use swarmmq_protocol::{
    id::{GroupName, Offset},
    time::WallTime,
};

use super::Queue;
use crate::{
    clock::deadline,
    group::{Group, Retry},
    message::{Message, has_dead_letters},
};

/// Messages that one event makes due, or lets expire.
pub const BATCH_MAX: usize = 4096;

/// Messages that one eviction examines.
pub(crate) const EVICTION_SCAN_MAX: usize = 16_384;

/// An eviction frees this part of the limit beyond what is needed, so that few entries carry one.
pub(crate) const EVICTION_DIVISOR: u64 = 64;

pub(crate) type TimeIndex = BTreeSet<(WallTime, u64)>;

impl Group {
    /// When `message`, which is at `offset`, expires for this group.
    pub(crate) fn expires_at(
        &self,
        offset: u64,
        message: &Message,
        max_age: Duration,
    ) -> Option<WallTime> {
        let for_all = message.expires_at(max_age)?;
        match self.retries.get(&offset).and_then(|retry| retry.renewed_at) {
            Some(since) => (!max_age.is_zero()).then(|| deadline(since, max_age)),
            None => Some(for_all),
        }
    }

    pub(crate) fn has_expired(
        &self,
        offset: u64,
        message: &Message,
        max_age: Duration,
        time: WallTime,
    ) -> bool {
        self.expires_at(offset, message, max_age).is_some_and(|at| at <= time)
    }
}

impl Queue {
    /// The groups that keep the message at `offset` although it has expired at `time`, because it
    /// was redriven to them.
    pub(crate) fn renewals(&self, offset: u64, time: WallTime) -> BTreeMap<GroupName, Retry> {
        let renewal = |name: &GroupName, group: &Group| {
            let retry = group.retries.get(&offset).filter(|retry| retry.renewed_at.is_some())?;
            let (message, max_age) = (self.messages.at(offset), self.settings.max_age);
            (!group.has_expired(offset, &message, max_age, time)).then(|| (name.clone(), *retry))
        };
        self.groups.iter().filter_map(|(name, group)| renewal(name, group)).collect()
    }

    /// Computes `due_times` and `expiries`.
    pub(crate) fn time_indexes(&self) -> (TimeIndex, TimeIndex) {
        let due = self.delayed.iter().filter_map(|(at, it)| Some((it.due_at()?, at)));
        let expiring = self
            .messages
            .detailed(0)
            .filter_map(|(at, it)| Some((it.expires_at(Duration::ZERO)?, at)));
        (due.collect(), expiring.collect())
    }

    /// Whether a message can become due or expire.
    pub fn has_timers(&self) -> bool {
        let ages = !self.settings.max_age.is_zero() && !self.messages.is_empty();
        ages || !self.due_times.is_empty() || !self.expiries.is_empty()
    }

    /// When the first delayed message is due.
    pub fn next_due(&self) -> Option<WallTime> {
        self.due_times.first().map(|(at, _)| *at)
    }

    /// When the first message expires, or has expired.
    pub fn next_expiry(&self) -> Option<WallTime> {
        let oldest = self.messages.values().next().and_then(|it| it.aged_at(self.settings.max_age));
        self.expiries.first().map(|(at, _)| *at).into_iter().chain(oldest).min()
    }

    /// Up to [`BATCH_MAX`] messages that an entry can let expire at `time`. A young message before
    /// an old one only delays the deletion of that one.
    pub fn expired(&self, time: WallTime) -> Vec<Offset> {
        let is_old = |it: &Message| it.aged_at(self.settings.max_age).is_some_and(|at| at <= time);
        let old = self.messages.iter().take_while(|(_, it)| is_old(it)).map(|(at, _)| at);
        let all = self.expiries.range(..=(time, u64::MAX)).map(|(_, at)| *at).chain(old);
        let free: BTreeSet<u64> = all.filter(|at| !self.is_leased(*at)).take(BATCH_MAX).collect();
        free.into_iter().map(Offset).collect()
    }

    /// Whether its expired messages become dead letters.
    pub fn dead_letters_expired(&self) -> bool {
        self.settings.dead_letters_expired && has_dead_letters(&self.address)
    }

    /// The settled messages that give way to new ones, oldest first. Empty unless it is full.
    pub fn evictable(&self) -> Vec<u64> {
        let max = self.settings.backlog_bytes_max;
        let slowest = self.slowest_group();
        let Some(slowest) = slowest.filter(|_| self.bytes >= max) else { return Vec::new() };
        let passed = self.messages.iter().map(|it| it.0).take_while(|at| *at < slowest.floor);
        let kept = passed.chain(slowest.settled.iter().copied()).take(EVICTION_SCAN_MAX);
        let mut left = self.bytes;
        let is_needed = |offset: &u64| {
            let before = left;
            left -= u64::from(self.messages.at(*offset).length);
            before >= max - max / EVICTION_DIVISOR
        };
        kept.filter(|offset| self.settled_by_all(*offset)).take_while(is_needed).collect()
    }

    /// Lets the groups have the messages that checkouts have found expired: the time has stepped
    /// back, or the maximum age has changed. The caller computes the indexes anew.
    pub(crate) fn release_withheld(&mut self) {
        let retries = self.groups.values_mut().flat_map(|group| group.retries.values_mut());
        retries.for_each(|retry| retry.is_withheld = false);
    }

    /// When `message`, which is at `offset`, expires for the first group that wants it.
    pub(crate) fn first_expiry(&self, offset: u64, message: &Message) -> Option<WallTime> {
        let max_age = self.settings.max_age;
        let mut groups = self.groups.values().filter(|group| group.wants(offset)).peekable();
        match groups.peek() {
            Some(_) => groups.filter_map(|it| it.expires_at(offset, message, max_age)).min(),
            None => message.expires_at(max_age),
        }
    }

    pub(crate) fn progress(&self, name: &GroupName, offset: u64, time: WallTime) -> GroupProgress {
        let (group, message) = (&self.groups[name], self.messages.get(offset));
        let expires_at =
            message.as_ref().and_then(|it| group.expires_at(offset, it, self.settings.max_age));
        let pause = group.retries.get(&offset).and_then(|retry| retry.pause);
        let retry_at = pause.map(|pause| pause.until).filter(|until| *until > time);
        let state = match () {
            () if message.is_none() => MessageState::Delayed,
            () if !group.wants(offset) => MessageState::Settled,
            () if group.leases.contains_key(&offset) => MessageState::Leased,
            () if expires_at.is_some_and(|at| at <= time) => MessageState::Expired,
            () if retry_at.is_some() => MessageState::Retrying,
            () => MessageState::Ready,
        };
        let attempts = group.failures(offset);
        GroupProgress { group: name.clone(), state, attempts, retry_at, dead_letter: None }
    }
}
