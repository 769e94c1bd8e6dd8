//! Finds what the latest deletion has taken from a queue, while the entries of a backup are
//! replayed.
//!
//! A deletion is any event that the history counts as one, if it has deleted a message. For one
//! group, a message that it has skipped counts too, and events of other groups do not. Entries do
//! not name their command, so the parts of one command are recognized by cause and time.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::WallTime,
};

use super::Image;
use crate::{
    queues::{
        consumer_group::Group, event::Event, index::MessageIndex, queue::Queue, state::State,
    },
    replica::deletions::{cause_of, queue_of},
};

/// Largest difference between the stamps of consecutive parts of one command.
pub const DELETION_SPREAD: Duration = Duration::from_secs(60);

/// The search for the latest deletion in one shard.
#[derive(Debug)]
pub struct Deletion<'a> {
    /// The address, or a dead-letter queue.
    pub address: &'a Address,
    /// The group whose losses are searched. `None`: those of the address.
    pub group: Option<&'a GroupName>,
    /// The latest deletion so far.
    pub found: Option<Deleted>,
    /// Events that could have deleted messages, but found none here, after `found`.
    pub idle: Vec<(DeletionCause, WallTime)>,
}

/// What one command has deleted in one shard.
#[derive(Debug)]
pub struct Deleted {
    /// The kind of command.
    pub cause: DeletionCause,
    /// Stamp of its first event. Only a purge of dead letters has several.
    pub from: WallTime,
    /// Stamp of its last event.
    pub until: WallTime,
    /// Index of the entry of its last event.
    pub index: u64,
    /// Nothing but the queue as it was before, with only the deleted messages.
    pub image: Image,
    /// Offset of the next message when it began.
    end_offset: u64,
}

impl Deletion<'_> {
    /// A copy of the queue, if `event` may delete messages of it. Cost: then O(messages).
    pub(super) fn endangered(
        &self,
        state: &State,
        event: &Event,
    ) -> Option<(DeletionCause, Queue)> {
        let (address, group, cause) = cause_of(event)?;
        if group.zip(self.group).is_some_and(|(named, own)| named != own) {
            return None;
        }
        let queue = queue_of(state, address, cause).filter(|it| it.address == *self.address)?;
        let Event::DeadLettersPurged { offsets, .. } = event else {
            return Some((cause, queue.clone()));
        };
        // A large purge has many events, so each copies only the letters that it names.
        let Queue { address, order, shards, settings, revision, groups, .. } = queue;
        let mut named = Queue::new(address.clone(), (*order, *shards), settings.clone(), *revision);
        let letter = |at: u64| Some((at, queue.messages.get(at)?.into_owned()));
        let offsets = BTreeSet::from_iter(offsets.iter().map(|at| at.0));
        named.messages = offsets.into_iter().filter_map(letter).collect();
        (named.groups, named.moved) = (groups.clone(), queue.moved);
        Some((cause, named))
    }

    /// Keeps those of the [endangered](Self::endangered) messages that `after` lacks, or no
    /// longer has for the group.
    pub(super) fn compare(
        &mut self,
        (cause, mut queue): (DeletionCause, Queue),
        after: &Image,
        time: WallTime,
    ) {
        if let Some(left) = after.state.queues.get(self.address) {
            let (had, has) =
                self.group.map(|it| (queue.groups.get(it), left.groups.get(it))).unzip();
            queue.delayed = only(&queue.delayed, |offset| !left.delayed.contains(offset));
            queue.messages = only(&queue.messages, |offset| {
                let wants = |group: Option<&Box<Group>>| group.is_some_and(|it| it.wants(offset));
                !left.messages.contains(offset) || wants(had.flatten()) && !wants(has.flatten())
            });
        }
        let Some(last) = queue.messages.last_offset().max(queue.delayed.last_offset()) else {
            return self.idle.push((cause, time));
        };
        queue.bytes = queue.all().map(|(_, message)| u64::from(message.length)).sum();
        self.idle.clear();
        let index = after.state.applied + 1;
        // A purge of dead letters selects all of them before its first event.
        let continues = |found: &&mut Deleted| {
            [found.cause, cause] == [DeletionCause::DeadLetterPurge; 2]
                && (found.until..=found.until.plus(DELETION_SPREAD)).contains(&time)
                && last < found.end_offset
        };
        if let Some(found) = self.found.as_mut().filter(continues) {
            let all = found.image.state.queues.get_mut(self.address).expect("stored below");
            all.messages.merge(&queue.messages);
            all.bytes += queue.bytes;
            (found.until, found.index) = (time, index);
        } else {
            let queues = [queue].into_iter().collect();
            let image = Image { state: State { queues, ..State::default() }, term: after.term };
            let end_offset = after.state.next_offset;
            self.found = Some(Deleted { cause, from: time, until: time, index, image, end_offset });
        }
    }
}

fn only(messages: &MessageIndex, is_kept: impl Fn(u64) -> bool) -> MessageIndex {
    let kept = messages.iter().filter(|(offset, _)| is_kept(*offset));
    kept.map(|(offset, message)| (offset, message.into_owned())).collect()
}
