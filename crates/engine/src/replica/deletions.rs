//! Counts the messages that an event deletes, or skips for a group, for the history.
//!
//! It compares a queue before and after `apply`, so the counts are what has happened. Not counted:
//! messages that go because all groups have settled them.

use swarmmq_admin::history::{Deletion, DeletionCause};
use swarmmq_protocol::id::{Address, GroupName, Offset, ShardId};

use crate::queues::{event::Event, queue::Queue, state::State};

/// Runs of offsets in one event of the history.
const RUNS_MAX: usize = 256;

/// The messages that an event may take, before it is applied.
pub(super) struct Endangered<'a> {
    address: Address,
    group: Option<&'a GroupName>,
    cause: DeletionCause,
    stored: u64,
    /// From this offset on, some group has neither had nor skipped a message, so none is missing.
    complete_from: u64,
    /// Their offsets, and those at which they were accepted.
    messages: Vec<(u64, Offset)>,
}

impl<'a> Endangered<'a> {
    /// `None`: `event` takes no messages. Otherwise it costs O(messages), like the event itself.
    pub(super) fn by(state: &State, event: &'a Event) -> Option<Self> {
        let Some((address, group, cause)) = cause_of(event) else {
            return Self::named_by(state, event);
        };
        let queue = queue_of(state, address, cause)?;
        let is_wanted = |offset: u64| match (cause, group) {
            (DeletionCause::FirstGroup, _) => queue.groups.is_empty(),
            (_, Some(name)) => wants(queue, name, offset),
            (_, None) => true,
        };
        // Purged dead letters get steps of their own in their traces.
        let all = queue.all().take_while(|_| cause != DeletionCause::DeadLetterPurge);
        // No group skips a delayed message.
        let all = all.filter(|(_, message)| group.is_none() || message.due_at().is_none());
        let wanted = all.filter(|(offset, _)| is_wanted(**offset));
        let reached = queue.groups.values().map(|it| it.floor.max(it.attempts.leased_to));
        Some(Self {
            address: address.clone(),
            group,
            cause,
            stored: queue.count(),
            complete_from: reached.min().unwrap_or(0),
            messages: wanted.map(|(offset, message)| (*offset, message.accepted_as)).collect(),
        })
    }

    /// The same for events that take single messages. Cost: O(these messages).
    fn named_by(state: &State, event: &'a Event) -> Option<Self> {
        let (queue, cause, offsets) = match event {
            Event::Expired { address, offsets } => {
                let queue = state.queues.get(address)?;
                let cause = match queue.dead_letters_expired() {
                    true => DeletionCause::DeadLetterExpiry,
                    false => DeletionCause::Expiry,
                };
                (queue, cause, offsets.iter().map(|offset| offset.0).collect())
            }
            Event::Evicted { address } => {
                let queue = state.queues.get(address)?;
                (queue, DeletionCause::Eviction, queue.evictable())
            }
            Event::Cancelled(message) => {
                let (queue, offset, _) = *state.places(message).first()?;
                (queue, DeletionCause::Cancellation, vec![offset])
            }
            _ => return None,
        };
        let messages =
            offsets.into_iter().filter_map(|at| Some((at, queue.stored(at)?.accepted_as)));
        Some(Self {
            address: queue.address.clone(),
            group: None,
            cause,
            stored: queue.count(),
            complete_from: u64::MAX,
            messages: messages.collect(),
        })
    }

    /// What the event has taken, now that it is applied to `state`. `None`: nothing.
    pub(super) fn taken(mut self, state: &State, shard: ShardId) -> Option<Deletion> {
        let queue = queue_of(state, &self.address, self.cause);
        let is_left = |offset: u64| match (queue, self.group) {
            (None, _) => false,
            (Some(queue), Some(name)) => wants(queue, name, offset),
            (Some(queue), None) => queue.stored(offset).is_some(),
        };
        self.messages.retain(|(offset, _)| !is_left(*offset));
        let deleted = self.stored - queue.map_or(0, Queue::count);
        let skipped = self.group.map_or(0, |_| self.messages.len() as u64);
        (deleted + skipped > 0).then(|| Deletion {
            shard,
            address: queue.map_or(&self.address, |queue| &queue.address).to_string(),
            group: self.group.map(GroupName::to_string).unwrap_or_default(),
            cause: self.cause,
            deleted,
            skipped,
            offsets: runs(&self.messages, self.complete_from),
        })
    }
}

/// The address and the group that `event` names, if it can take messages before their time.
pub(super) fn cause_of(event: &Event) -> Option<(&Address, Option<&GroupName>, DeletionCause)> {
    Some(match event {
        Event::QueuePurged { address } => (address, None, DeletionCause::Purge),
        Event::QueueRemoved { address, .. } => (address, None, DeletionCause::AddressRemoval),
        Event::QueueChanged { address, .. } => (address, None, DeletionCause::MinimumAge),
        Event::DeadLettersPurged { address, .. } => (address, None, DeletionCause::DeadLetterPurge),
        Event::GroupRemoved { address, group, .. } => {
            (address, Some(group), DeletionCause::GroupRemoval)
        }
        Event::GroupRepositioned { address, group, .. } => {
            (address, Some(group), DeletionCause::Seek)
        }
        Event::GroupCreated { address, group, .. } => {
            (address, Some(group), DeletionCause::FirstGroup)
        }
        _ => return None,
    })
}

/// The queue that loses the messages.
pub(super) fn queue_of<'a>(
    state: &'a State,
    address: &Address,
    cause: DeletionCause,
) -> Option<&'a Queue> {
    match cause {
        DeletionCause::DeadLetterPurge => state.queues.get(&address.dead_letter()?),
        _ => state.queues.get(address),
    }
}

fn wants(queue: &Queue, name: &GroupName, offset: u64) -> bool {
    queue.groups.get(name).is_some_and(|group| group.wants(offset))
}

/// Runs of the accepted offsets of `messages`. Of those that do not fit, one last run has the part
/// from `complete_from` on, whose gaps belong to other addresses. The rest is left out.
fn runs(messages: &[(u64, Offset)], complete_from: u64) -> Vec<(Offset, Offset)> {
    let mut exact = messages.chunk_by(|a, b| a.1.0 + 1 == b.1.0);
    let ends = |run: &[(u64, Offset)]| (run[0].1, run[run.len() - 1].1);
    let mut runs: Vec<_> = exact.by_ref().take(RUNS_MAX - 1).map(ends).collect();
    let is_complete =
        |(offset, first): &&(u64, Offset)| *offset == first.0 && *offset >= complete_from;
    let mut rest = exact.flatten().filter(is_complete).map(|(_, accepted_as)| *accepted_as);
    runs.extend(rest.next().map(|first| (first, rest.next_back().unwrap_or(first))));
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_runs_end_in_one_that_spans_no_missing_message() {
        let of = |offsets: &[u64], from| {
            runs(&offsets.iter().map(|it| (*it, Offset(*it))).collect::<Vec<_>>(), from)
        };
        assert_eq!(of(&[1, 2, 4], 0), [(Offset(1), Offset(2)), (Offset(4), Offset(4))]);
        let many = of(&Vec::from_iter((0..=2000).step_by(2)), 1000);
        assert_eq!(
            many[RUNS_MAX - 2..],
            [(Offset(508), Offset(508)), (Offset(1000), Offset(2000))]
        );
    }
}
