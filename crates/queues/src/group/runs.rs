//! Runs: messages that one checkout leases together, because they are neighbours or have one key.
//! This rule is part of the data format.
//!
//! A key with leases belongs to their holder. Only that one can get its next messages, the
//! *followers*. Once a message has come back, its key gets no lease until all its leases have
//! ended. So the leased messages of a key are always its oldest, or are about to return.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use swarmmq_codec::record;
use swarmmq_protocol::{
    delivery::Priority,
    id::{ConsumerId, KeyHash},
};

use super::{
    Group, Messages,
    bounds::Limits,
    key_rule::KeyRule,
    line::{Place, Standing, first_in},
    scheduling::Checkout,
    search::Search,
};
use crate::{lease::Lease, lease_map::Held, message::Message};

/// Most neighbours in one turn, where keys take turns.
const TURN_MESSAGES_MAX: u64 = 256;

record! {
    /// Which followers a checkout may lease.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Runs {
        /// Most leases of one key. The limit of the group holds too.
        pub per_key: u32,
        /// Most messages that are no followers. The keys beyond them stay free for other consumers.
        pub leading_max: u32,
        /// Whether it also continues the keys that its consumer has from earlier checkouts.
        pub extends: bool,
    }
}

impl Runs {
    /// One message of each key.
    pub const NONE: Self = Self { per_key: 1, leading_max: u32::MAX, extends: false };
    /// Any number, of the keys that it finds free.
    pub const OF_FREE_KEYS: Self = Self { per_key: u32::MAX, ..Self::NONE };
}

/// What a checkout knows of the keys that it can continue.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// The next listed message of each.
    pub(super) line: BTreeSet<Place>,
    /// Results of [`Group::has_no_gap`].
    checked: BTreeMap<KeyHash, bool>,
}

impl Group {
    /// Offset of the listed message of `key` that precedes `offset`.
    pub fn previous_of_key(&self, key: KeyHash, offset: u64) -> Option<u64> {
        self.schedule.keyed.range((key, 0)..(key, offset)).next_back().map(|(_, it)| *it)
    }

    /// Whether the next message of `key` has to wait until leases of that key have ended.
    pub(super) fn is_taken(&self, key: KeyHash) -> bool {
        self.keys.has_runs() && self.schedule.working.contains_key(&key)
    }

    /// The consumers for which a checkout that [extends](Runs::extends) has work, some of them
    /// several times. Cost: O(log messages) for each key with leases; with retries, for each lease.
    ///
    /// * `per_key`: [`Runs::per_key`] of a consumer.
    pub fn holders_of_followers<'a>(
        &'a self,
        messages: Messages<'a>,
        limits: Limits,
        per_key: impl Fn(ConsumerId) -> u32 + 'a,
    ) -> impl Iterator<Item = ConsumerId> {
        let is_open = self.leases_left(limits) > 0 && self.entries_left(limits) > 0;
        let keys = self.schedule.working.keys().take_while(move |_| is_open);
        keys.filter_map(move |&key| {
            let consumer = self.leases.get(&self.of_key(key).next()?)?.consumer()?;
            if !self.has_capacity(key, per_key(consumer)) || !self.has_no_gap(key) {
                return None;
            }
            let has_next = match self.first_unleased(key) {
                Some(offset) => self.can_follow(offset),
                None => {
                    self.may_block(limits)
                        && self.first_untouched(messages, (key, Priority::Normal), 0).is_some()
                }
            };
            has_next.then_some(consumer)
        })
    }

    fn leases_of(&self, key: KeyHash) -> u32 {
        self.schedule.working.get(&key).copied().unwrap_or(0)
    }

    /// Whether `key` can have one more lease.
    fn has_capacity(&self, key: KeyHash, per_key: u32) -> bool {
        self.leases_of(key) < per_key.min(self.key_limit().unwrap_or(u32::MAX))
    }

    /// Whether the leased messages of `key` are its oldest.
    fn has_no_gap(&self, key: KeyHash) -> bool {
        let mut oldest = self.of_key(key).take(self.leases_of(key) as usize);
        self.retries.is_empty() || oldest.all(|offset| self.leases.contains(&offset))
    }

    /// The listed message behind the leased ones of a key without a gap.
    fn first_unleased(&self, key: KeyHash) -> Option<u64> {
        if self.retries.is_empty() {
            return self.blocked.get(&(key, Priority::Normal)).copied();
        }
        self.of_key(key).nth(self.leases_of(key) as usize)
    }

    /// Whether only its key keeps the listed message at `offset` from a lease.
    fn can_follow(&self, offset: u64) -> bool {
        let waits = |retry: &super::Retry| retry.is_withheld || retry.pause.is_some();
        !self.leases.contains(&offset) && !self.retries.get(&offset).is_some_and(waits)
    }

    /// Whether `checkout` may lease the message of `key` that follows the one at `previous`.
    pub(super) fn may_continue(
        &self,
        checkout: &mut Checkout<'_>,
        key: KeyHash,
        previous: u64,
    ) -> bool {
        let Runs { per_key, extends, .. } = checkout.rule.runs;
        let is_own = |lease: &Lease| match extends {
            true => lease.consumer() == checkout.lease.consumer(),
            false => *lease == checkout.lease,
        };
        self.keys.has_runs()
            && self.has_capacity(key, per_key)
            && self.leases.get(&previous).is_some_and(is_own)
            && (self.retries.is_empty()
                || *checkout.followers.checked.entry(key).or_insert_with(|| self.has_no_gap(key)))
    }

    /// Notes the listed messages that follow those which the consumer of `checkout` holds.
    pub(super) fn note_earlier_keys(&self, checkout: &mut Checkout<'_>) {
        if !checkout.rule.runs.extends || self.retries.is_empty() && self.blocked.is_empty() {
            return;
        }
        for key in self.schedule.working.keys() {
            if let Some(next) = self.first_unleased(*key) {
                self.note_follower(checkout, *key, next);
            }
        }
    }

    fn note_follower(&self, checkout: &mut Checkout<'_>, key: KeyHash, offset: u64) {
        let Some(previous) = self.previous_of_key(key, offset) else { return };
        if self.can_follow(offset) && self.may_continue(checkout, key, previous) {
            let message = checkout.messages.0.at(offset);
            checkout.followers.line.insert(self.place_of(offset, &message));
        }
    }

    /// Whether the message that was served from `place` may bring neighbours with keys along. No
    /// other priority and no retry may wait for its turn.
    pub(super) fn takes_keyed_neighbours(&self, checkout: &Checkout<'_>, place: Place) -> bool {
        let is_new = |line| {
            let first = first_in(line, Priority::Normal, Standing::Returned);
            first.is_none_or(|it| it.standing == Standing::New)
        };
        let all = checkout.messages.0;
        let has_runs = match self.keys {
            KeyRule::RunsInTurns => checkout.rule.runs.per_key > 1,
            other => other.has_runs(),
        };
        has_runs
            && place.standing == Standing::New
            && !all.has_any(Priority::High)
            && !all.has_any(Priority::Low)
            && is_new(&self.schedule.line)
            && is_new(&checkout.followers.line)
    }

    /// Leases the untouched messages that directly follow the leased one at `first`, as far as each
    /// can be leased next. Returns their offsets.
    ///
    /// * `keys`: gets their keys. `None`: a message with a key ends the run.
    pub(super) fn lease_neighbours(
        &mut self,
        checkout: &mut Checkout<'_>,
        first: u64,
        mut keys: Option<&mut BTreeSet<KeyHash>>,
    ) -> Range<u64> {
        let Checkout { messages, lease, rule, messages_left, .. } = *checkout;
        let mut count_max = messages_left.min(self.entries_left(rule.limits) as u64);
        if self.keys == KeyRule::RunsInTurns {
            count_max = count_max.min(TURN_MESSAGES_MAX);
        }
        let mut run = first + 1..first + 1;
        if count_max == 0 {
            return run;
        }
        let end = self.next_named(run.start).min(run.start + count_max);
        let cursor = &mut checkout.searches[Priority::Normal as usize];
        let at_cursor = cursor.head.as_ref().map(|(offset, _)| *offset);
        let is_at_cursor = at_cursor == Some(run.start);
        // Then a key that is not blocked can have an earlier message that no search has seen.
        let is_ahead = at_cursor.is_some_and(|offset| offset < run.start);
        if !is_at_cursor && keys.is_none() {
            return run;
        }
        let mut search = match is_at_cursor {
            true => std::mem::replace(cursor, Search::ended(messages.0)),
            false => Search::from(messages.0, Priority::Normal, run.start),
        };
        while let Some((offset, message)) = &search.head
            && *offset == run.end
            && run.end < end
            && message.length <= checkout.bytes_left
            && !message.has_expired(rule.max_age, lease.since)
        {
            let is_admitted = match (self.keys.flow_of(message), keys.as_deref_mut()) {
                (None, _) => checkout.admits_leading(),
                (Some(_), None) => false,
                (Some(_), Some(keys)) => self.admit(checkout, (*offset, message), is_ahead, keys),
            };
            if !is_admitted {
                break;
            }
            checkout.bytes_left -= message.length;
            run.end += 1;
            search.advance();
        }
        if is_at_cursor {
            self.follow(&search, checkout.end);
            checkout.searches[Priority::Normal as usize] = search;
        }
        if !run.is_empty() {
            self.begin_leases(checkout, run.clone());
        }
        run
    }

    /// Counts an untouched neighbour among the leases of its key, if it is the next of that key.
    ///
    /// * `keys`: those of the neighbours before it.
    fn admit(
        &mut self,
        checkout: &mut Checkout<'_>,
        (offset, message): (u64, &Message),
        is_ahead_of_cursor: bool,
        keys: &mut BTreeSet<KeyHash>,
    ) -> bool {
        let flow @ (key, _) = self.keys.flow_of(message).expect("the caller has seen its key");
        if !keys.contains(&key) {
            let listed = self.blocked.get(&flow).copied();
            let is_first_untouched = match listed {
                Some(listed) => listed == offset,
                None if is_ahead_of_cursor => {
                    let first = self.first_untouched(checkout.messages, flow, 0);
                    first.is_some_and(|(first, _)| first == offset)
                }
                None => true,
            };
            let is_next = is_first_untouched
                && match self.previous_of_key(key, offset) {
                    Some(previous) => self.may_continue(checkout, key, previous),
                    None => !self.is_taken(key) && checkout.admits_leading(),
                };
            if !is_next {
                return false;
            }
            if listed.is_some() {
                let place = self.place_of(offset, message);
                self.schedule.line.remove(&place);
                checkout.followers.line.remove(&place);
            }
            keys.insert(key);
        } else if !self.has_capacity(key, checkout.rule.runs.per_key) {
            return false;
        }
        self.schedule.keyed.insert((key, offset));
        self.count_work(message, 1);
        true
    }

    /// Lists the next messages of the `keys` of a run that ends at `end`, and notes those that
    /// `checkout` can continue with.
    pub(super) fn end_run(
        &mut self,
        checkout: &mut Checkout<'_>,
        keys: &BTreeSet<KeyHash>,
        end: u64,
    ) {
        let Checkout { messages, rule, .. } = *checkout;
        // The cursor does not get past the keys that are left to other consumers.
        let needs_list = self.keys.takes_turns() || checkout.leaves_keys();
        let mut rank = None;
        for &key in keys {
            let flow = (key, Priority::Normal);
            match self.blocked.get(&flow) {
                Some(listed) if self.leases.contains(listed) => self.block(messages, flow, end),
                None if needs_list && self.may_block(rule.limits) => self.block(messages, flow, 0),
                Some(_) | None => {}
            }
            let Some(next) = self.next_of_key(key, end - 1) else { continue };
            if self.keys.takes_turns() {
                // With one rank they keep the order of their offsets, and stay neighbours.
                let rank = *rank.get_or_insert_with(|| self.next_rank(messages.0));
                self.rotation.of_flows.insert(flow, rank);
            }
            self.note_follower(checkout, key, next);
        }
    }
}
