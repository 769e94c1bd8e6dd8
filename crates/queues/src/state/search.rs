//! Finds messages by their id, their deduplication key or their state, to describe them or to
//! cancel them.

use std::borrow::Cow;

use swarmmq_admin::{
    history::DeletionCause,
    message::{
        GroupProgress, LISTED_MAX, ListedMessage, MessagePage, MessageQuery, MessageRef,
        MessageState, StoredMessage,
    },
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, DedupHash, MessageId, Offset, ShardId},
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    dedup_keys::UsedKey,
    fact::{Deletion, Fact},
    group::Group,
    message::{DeadLetter, Message},
    outcome::Outcome,
    queue::Queue,
};

/// A message with its queue and its offset.
pub(crate) type Found<'a> = (&'a Queue, u64, Cow<'a, Message>);

/// Messages that one page examines, so that a rare state does not block other work.
const SCANNED_MAX: usize = 4_096;

/// Describes the dead letter at `offset`.
pub(super) fn progress_of(dead: &DeadLetter, offset: u64) -> GroupProgress {
    GroupProgress {
        group: dead.group.clone(),
        state: MessageState::DeadLetter,
        attempts: dead.failures,
        retry_at: None,
        dead_letter: Some((Offset(offset), dead.reason.clone())),
    }
}

impl State {
    /// Where the shard has the message to `address` that it accepted at this offset, and its dead
    /// letters.
    pub(super) fn places_of(
        &self,
        address: &Address,
        accepted_as: Offset,
    ) -> impl Iterator<Item = Found<'_>> + use<'_> {
        let both = [Some(address.base()), address.base().dead_letter()].into_iter().flatten();
        both.filter_map(|it| self.queues.get(&it)).flat_map(move |queue| {
            queue.offsets_of(accepted_as).filter_map(move |at| Some((queue, at, queue.stored(at)?)))
        })
    }

    /// The places of a named message. Empty if another message is there.
    pub fn places(&self, named: &MessageRef) -> Vec<Found<'_>> {
        let is_it = |(queue, _, message): &Found<'_>| {
            queue.address.base() == named.address && message.id() == named.id
        };
        self.places_of(&named.address, named.accepted_as).filter(is_it).collect()
    }

    /// Describes the message with this id at `time`. Unless its lane still tells where it is, only
    /// addresses that begin with one of `prefixes` are searched.
    ///
    /// Cost then: O(their queues, chunks and open messages), and nothing for other addresses.
    pub fn search(
        &self,
        shard: ShardId,
        (id, prefixes): (MessageId, &[String]),
        time: WallTime,
    ) -> Option<StoredMessage> {
        let scan = || {
            prefixes.iter().flat_map(|it| self.queues.active_with(it)).find_map(|queue| {
                let (_, message) =
                    queue.messages.with_id(id).or_else(|| queue.delayed.with_id(id))?;
                Some((&queue.address, message.accepted_as))
            })
        };
        let (address, accepted_as) = self.producers.offset_of(id).or_else(scan)?;
        self.describe(MessageRef { id, address: address.base(), shard, accepted_as }, time)
    }

    /// Describes the message to `address` that has `key` at `time`. Cost: O(log messages).
    pub fn search_name(
        &self,
        shard: ShardId,
        (address, key): (Address, &DedupHash),
        time: WallTime,
    ) -> Option<StoredMessage> {
        let UsedKey { id, offset: accepted_as, .. } = self.dedup_keys.find(&address, key)?;
        self.describe(MessageRef { id, address, shard, accepted_as }, time)
    }

    fn describe(&self, named: MessageRef, time: WallTime) -> Option<StoredMessage> {
        let MessageRef { id, shard, accepted_as, .. } = named;
        let (mut found, mut places) = (None::<StoredMessage>, self.places(&named));
        places.sort_by_key(|(queue, at, it)| (it.dead.is_some(), queue.settled_by_all(*at)));
        for (queue, offset, message) in places {
            let found = found.get_or_insert_with(|| StoredMessage {
                id,
                address: queue.address.base(),
                shard,
                accepted_as,
                offset: message.dead.is_none().then_some(Offset(offset)),
                bytes: message.length,
                stored_at: message.timing.as_ref().map_or(message.published_at, |it| it.set_at),
                priority: message.priority,
                due_at: message.due_at(),
                expires_at: message.expires_at(queue.settings.max_age),
                groups: Vec::new(),
            });
            let Some(dead) = &message.dead else {
                let progress = |name| {
                    let wanted = queue.wanted_offset(&queue.groups[name], accepted_as);
                    queue.progress(name, wanted.unwrap_or(offset), time)
                };
                found.groups = queue.groups.keys().map(progress).collect();
                continue;
            };
            found.groups.retain(|it| (&it.group, it.state) != (&dead.group, MessageState::Settled));
            found.groups.push(progress_of(dead, offset));
        }
        found
    }

    /// One page of the messages that `query` selects at `time`. Cost: a bounded number of lookups.
    pub fn list(&self, query: &MessageQuery, time: WallTime) -> MessagePage {
        let MessageQuery { address, state, group: name, from_offset: Offset(from), .. } = query;
        let is_dead = *state == MessageState::DeadLetter;
        let address = if is_dead { address.dead_letter() } else { Some(address.clone()) };
        let mut page = MessagePage::default();
        let Some(queue) = address.and_then(|it| self.queues.get(&it)) else { return page };
        let group = name.as_ref().and_then(|it| queue.groups.get(it));
        let at = |offset| (offset, queue.messages.at(offset));
        let candidates: Box<dyn Iterator<Item = _>> = match (state, group) {
            (MessageState::Delayed, _) => Box::new(queue.delayed.iter_from(*from)),
            (MessageState::DeadLetter, _) => Box::new(queue.messages.iter_from(*from)),
            (MessageState::Ready, None) if name.is_none() => {
                Box::new(queue.messages.iter_from(*from))
            }
            (MessageState::Ready, Some(it)) => {
                Box::new(queue.messages.iter_from(it.floor.max(*from)))
            }
            (MessageState::Leased, Some(it)) => {
                Box::new(it.leases.within(*from..u64::MAX).flat_map(|(run, _)| run).map(at))
            }
            (MessageState::Retrying, Some(it)) => {
                Box::new(it.retries.range(from..).map(|(offset, _)| at(*offset)))
            }
            _ => return page,
        };
        for (scanned, (offset, message)) in candidates.enumerate() {
            if scanned == SCANNED_MAX || page.messages.len() == LISTED_MAX {
                page.next_offset = Some(Offset(offset));
                break;
            }
            let (progress, since) = match (&message.dead, name) {
                (Some(dead), _) if is_dead => (Some(progress_of(dead, offset)), dead.at),
                (_, Some(name)) if !is_dead && message.due_at().is_none() => {
                    (Some(queue.progress(name, offset, time)), message.published_at)
                }
                _ => (None, message.published_at),
            };
            let is_selected = |it: &GroupProgress| {
                it.state == *state && name.as_ref().is_none_or(|name| it.group == *name)
            };
            if progress.as_ref().is_none_or(is_selected) {
                let Message { accepted_as, length: bytes, .. } = *message;
                // Peeks return a redriven message at its original, while that is stored.
                let original = queue.offsets_of(accepted_as).next().filter(|_| message.is_redriven);
                let (id, due_at) = (message.id(), message.due_at());
                let (offset, content_at) = (Offset(offset), Offset(original.unwrap_or(offset)));
                page.messages.push(ListedMessage {
                    id,
                    offset,
                    content_at,
                    accepted_as,
                    bytes,
                    since,
                    due_at,
                    progress,
                });
            }
        }
        page
    }

    /// Deletes a message and its dead letters, and frees its deduplication key. Counts the groups
    /// that have had it.
    pub(crate) fn cancel(&mut self, named: &MessageRef, facts: &mut Vec<Fact>) -> Outcome {
        let places = self.places(named);
        let is_kept = |(queue, at, it): &Found<'_>| {
            it.due_at().is_none() && it.dead.is_none() && queue.settled_by_all(*at)
        };
        let is_held = places.iter().any(|(it, at, _)| it.is_leased(*at));
        if places.is_empty() {
            return Outcome::Refused(Code::MessageGone);
        } else if places.iter().all(is_kept) || is_held && !self.bugs.has(Bug::CancelHeldMessages) {
            return Outcome::Refused(Code::TooLate);
        }
        let groups = self.queues.get(&named.address).map(|queue| queue.groups.values());
        let has_had = |group: &&Group| match places.iter().find(|(.., it)| it.dead.is_none()) {
            Some((.., message)) if message.due_at().is_some() => false,
            // The original is gone.
            Some((.., message)) if message.is_redriven => true,
            Some((_, at, _)) => !group.wants(*at) || group.attempt(*at).0 > 1,
            None => true,
        };
        let count = groups.into_iter().flatten().map(AsRef::as_ref).filter(has_had).count() as u64;
        // It counts in one queue: its dead letters are no further messages.
        let mut deletion = Deletion::of(places[0].0, DeletionCause::Cancellation, None);
        let places: Vec<_> = places.iter().map(|(it, at, _)| (it.address.clone(), *at)).collect();
        let name = self.dedup_keys.held_by(&named.address, named.accepted_as);
        if let Some(name) = name.filter(|_| !self.bugs.has(Bug::KeepCancelledNames)) {
            self.dedup_keys.free(&named.address, &name.key);
        }
        for (address, offset) in places {
            match address == deletion.queue.address {
                true => self.delete(&mut deletion, [offset]),
                false => _ = self.drop_message(&address, offset),
            }
            self.raise_floors(&address);
            facts.push(Fact::Ready(address));
        }
        facts.push(deletion.into());
        Outcome::Count(count)
    }
}
