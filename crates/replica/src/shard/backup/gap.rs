//! Approximates a shard at a time that no entries of the backups lead to.
//!
//! Wherever the two states around that time leave a doubt, a message comes again rather than not at
//! all.

use std::collections::BTreeMap;

use swarmmq_protocol::{
    id::{Address, Offset},
    time::WallTime,
};
use swarmmq_queues::{dedup_keys::UsedKey, message::Message, queue::Queue, state::State};

use super::Image;
use crate::shard::{force_quorum::TERMS_AHEAD, state::ReplicaState};

impl Image {
    /// The state `earlier`, plus the messages of `later` that were published by `time`. No
    /// settlement after `earlier` counts.
    ///
    /// A message that neither state has is missing. Also returns an upper limit for their number.
    pub fn between(earlier: Option<Self>, later: &Self, time: WallTime) -> (Self, u64) {
        let mut image = earlier.unwrap_or_else(|| {
            let catalog = later.state.catalog.clone();
            let state = ReplicaState { catalog, ..ReplicaState::default() };
            Self { state, term: later.term }
        });
        let (first_new, since) = (image.state.data.next_offset, image.state.data.time);
        let is_new =
            |offset: Offset, at: WallTime| (offset.0 >= first_new || at > since) && at <= time;
        let added: BTreeMap<u64, (Address, Message)> = later
            .messages()
            .filter(|(_, _, message)| is_new(message.accepted_as, message.published_at))
            .map(|(address, offset, message)| as_of(time, address, offset, &message))
            .collect();
        // After `recover`, or after a disk was rolled back, a shard has used offsets a second time.
        let lowest = added.values().map(|(_, message)| message.accepted_as.0).min();
        let shift = first_new.saturating_sub(lowest.unwrap_or(later.state.data.next_offset));
        let has_diverged = shift > 0 || later.term.saturating_sub(image.term) >= TERMS_AHEAD;
        let missing_max = later.missing_max(if has_diverged { 0 } else { first_new }, time);

        let state = &mut image.state.data;
        for (address, _) in added.values() {
            // It may have been removed and created again before this message was published.
            let revision = later.state.data.queues.get(address).map_or(0, |queue| queue.revision);
            state.remove_queue(address, revision.saturating_sub(1), &mut Vec::new());
        }
        later.state.data.queues.values().for_each(|queue| add_groups(state, queue));
        let mut jobs = Vec::new();
        for (offset, (address, mut message)) in added {
            message.accepted_as.0 += shift;
            if state.queues.contains_key(&address) {
                jobs.extend(message.job.is_some().then(|| (address.clone(), message.clone())));
                state.add(address, offset + shift, message);
            }
        }
        let keys = later.state.data.dedup_keys.iter();
        for (address, taken) in keys.filter(|(_, taken)| is_new(taken.offset, taken.at)) {
            state.adopt_name(address, UsedKey { offset: Offset(taken.offset.0 + shift), ..taken });
        }
        state.next_offset = first_new.max(later.state.data.next_offset + shift);
        state.time = time;
        jobs.iter().for_each(|(address, message)| state.adopt_job(address, message));
        (image, missing_max)
    }

    /// Revision of the queue of `address`, if it certainly existed at the time of this image.
    ///
    /// * `is_exact`: whether entries led to this image. Otherwise only a message proves it.
    pub fn proven_revision(&self, address: &Address, is_exact: bool) -> Option<u64> {
        let queue = self.state.data.queues.get(address)?;
        (is_exact || queue.count() > 0).then_some(queue.revision)
    }

    /// Number of offsets from `first` on that may have been used by `time`, and have no message.
    fn missing_max(&self, first: u64, time: WallTime) -> u64 {
        let newer = self.messages().filter(|(_, _, message)| message.published_at > time);
        let end = newer
            .map(|(_, _, message)| message.accepted_as.0)
            .fold(self.state.data.next_offset, u64::min);
        let present =
            self.messages().filter(|(_, offset, _)| (first..end).contains(offset)).count();
        end.saturating_sub(first).saturating_sub(present as u64)
    }
}

/// Offset and queue of a message at `time`. Unless it was a dead letter then, they are its first.
fn as_of(
    time: WallTime,
    address: &Address,
    offset: u64,
    message: &Message,
) -> (u64, (Address, Message)) {
    match &message.dead {
        Some(dead) if dead.at <= time => (offset, (address.clone(), message.clone())),
        _ => {
            let first = Message { dead: None, is_redriven: false, ..message.clone() };
            (message.accepted_as.0, (address.base(), first))
        }
    }
}

/// Creates the queue and the groups of `later` that `state` lacks. They have settled nothing.
pub(super) fn add_groups(state: &mut State, later: &Queue) {
    let Queue { address, revision, .. } = later;
    let empty = || later.outline(false);
    let queue = state.queues.get_or_create(address, empty);
    let is_same = queue.revision == *revision;
    for (name, group) in later.groups.iter().filter(|_| is_same) {
        queue.add_group(name, (group.revision, group.owner), 0);
    }
}
