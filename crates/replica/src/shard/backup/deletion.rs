//! Finds what the latest deletion has taken from a queue, while the entries of a backup are
//! replayed.
//!
//! A deletion is any event that the history counts as one, if it has deleted a message. For one
//! group, a message that it has skipped counts too, and events of other groups do not. Entries do
//! not name their command, so the parts of one command are recognized by cause and time.

use std::time::Duration;

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::WallTime,
};
use swarmmq_queues::{fact, state::State};

use super::Image;
use crate::shard::state::ReplicaState;

/// Largest difference between the stamps of consecutive parts of one command.
pub const DELETION_SPREAD: Duration = Duration::from_secs(60);

/// The search for the latest deletion in one shard.
#[derive(Debug)]
pub struct DeletionSearch<'a> {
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

impl DeletionSearch<'_> {
    /// Follows a deletion in the entry with this index and term, which has led to `after`.
    pub(super) fn follow(
        &mut self,
        deletion: fact::Deletion,
        ((index, time), term): ((u64, WallTime), u64),
        after: &State,
    ) {
        let is_of_other =
            deletion.group.as_ref().zip(self.group).is_some_and(|(it, own)| it != own);
        if !deletion.is_command() || deletion.queue.address != *self.address || is_of_other {
            return;
        }
        let fact::Deletion { cause, mut queue, skipped, .. } = deletion;
        // The messages that a first group skips were never its own.
        if self.group.is_some_and(|own| queue.groups.contains_key(own)) {
            queue.messages.merge(&skipped);
            queue.index_payloads();
        }
        let Some(last) = queue.messages.last_offset().max(queue.delayed.last_offset()) else {
            return self.idle.push((cause, time));
        };
        queue.bytes = queue.all().map(|(_, message)| u64::from(message.length)).sum();
        self.idle.clear();
        // A purge of dead letters selects all of them before its first event.
        let continues = |found: &&mut Deleted| {
            [found.cause, cause] == [DeletionCause::DeadLetterPurge; 2]
                && (found.until..=found.until.plus(DELETION_SPREAD)).contains(&time)
                && last < found.end_offset
        };
        if let Some(found) = self.found.as_mut().filter(continues) {
            let all = found.image.state.data.queues.get_mut(self.address).expect("stored below");
            all.messages.merge(&queue.messages);
            all.index_payloads();
            all.bytes += queue.bytes;
            (found.until, found.index) = (time, index);
        } else {
            let queues = [queue].into_iter().collect();
            let mut image = Image { state: ReplicaState::default(), term };
            image.state.data.queues = queues;
            let end_offset = after.next_offset;
            self.found = Some(Deleted { cause, from: time, until: time, index, image, end_offset });
        }
    }
}
