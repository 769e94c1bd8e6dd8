//! Adds to a shard the messages that were published after its time.
//!
//! A worker publishes an invoice, and then settles the order. No two shards have exactly the same
//! clock, so a cut at one time can have the settlement without the invoice. Therefore every shard
//! of a backup continues until all others have passed that time. Of those further entries, a
//! restore takes the messages, and no settlement.

use bytes::Bytes;
use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    id::{Address, Offset},
    range_map::RangeMap,
};
use swarmmq_queues::{event::Event, fact::Fact, message::Message, state::State};

use super::{CopyError, Image, Stop, gap::add_groups};
use crate::shard::{entry::Command, state::Applied};

/// The messages of the entries after an image.
#[derive(Debug)]
pub struct Arrivals {
    /// The image after these entries.
    later: Image,
    found: Found,
}

#[derive(Debug, Default)]
struct Found {
    /// In the order of their offsets. Also those that are gone again.
    messages: Vec<(Address, Message)>,
    /// What they have replaced: last and first offset of each.
    replaced: Vec<(Address, u64, Offset)>,
    /// Offsets of follow-ups and ticks. They are left out: the restored shards send them again.
    owed: RangeMap<u64, ()>,
    next_offset: u64,
}

impl Found {
    fn follow(&mut self, state: &State, applied: Applied<'_>) {
        let offsets =
            std::mem::replace(&mut self.next_offset, state.next_offset)..state.next_offset;
        if matches!(applied.command, Command::Queues(Event::Job(_))) && !offsets.is_empty() {
            self.owed.insert(offsets.clone(), ());
        }
        let Command::Queues(Event::Published { batch, .. }) = applied.command else { return };
        let Some(queue) = state.queues.get(&batch.lane().address) else { return };
        let stored = offsets.filter_map(|offset| Some((offset, queue.stored(offset)?)));
        let new = stored.filter(|(offset, message)| message.accepted_as.0 == *offset);
        self.messages.extend(new.map(|(_, message)| (queue.address.clone(), message.into_owned())));
        for fact in applied.facts.iter() {
            if let Fact::Deleted(deletion) = fact
                && deletion.cause == DeletionCause::Replacement
            {
                let all = deletion.queue.all();
                self.replaced
                    .extend(all.map(|(at, it)| (queue.address.clone(), at, it.accepted_as)));
            }
        }
    }
}

impl Arrivals {
    /// None so far. Cost: a copy of `image`.
    pub fn after(image: &Image) -> Self {
        let found = Found { next_offset: image.state.data.next_offset, ..Found::default() };
        Self { later: image.clone(), found }
    }

    /// Follows those entries of file `number` that it has not seen.
    pub fn replay(&mut self, number: u32, file: &Bytes) -> Result<(), CopyError> {
        let follow = |_, state: &State, applied: Applied<'_>| self.found.follow(state, applied);
        self.later.replay_with(number, file, Stop::NEVER, follow).map(drop)
    }

    /// Adds them to the image that they follow, with their deduplication keys and the key epochs
    /// that they are sealed under. Returns their number.
    pub fn add_to(self, image: &mut Image) -> u64 {
        let (state, later) = (&mut image.state.data, &self.later.state.data);
        image.state.catalog.access.adopt_roster(&self.later.state.catalog.access);
        image.state.catalog.open_orphaned_groups();
        if self.found.messages.is_empty() {
            return 0;
        }
        let (first_new, mut count) = (state.next_offset, 0);
        (state.next_offset, state.time) = (later.next_offset, later.time);
        for run in self.found.messages.chunk_by(|a, b| a.0 == b.0) {
            let address = &run[0].0;
            if let Some(queue) = later.queues.get(address) {
                // It may have been removed and created again.
                state.remove_queue(address, queue.revision.saturating_sub(1), &mut Vec::new());
                add_groups(state, queue);
            }
            if state.queues.contains_key(address) {
                count += run.len() as u64;
                run.iter()
                    .for_each(|(_, it)| state.add(address.clone(), it.accepted_as.0, it.clone()));
            }
        }
        for (address, offset, accepted_as) in self.found.replaced {
            state.forget_replaced(&address, offset, accepted_as);
        }
        let keys = later.dedup_keys.iter().filter(|(_, taken)| taken.offset.0 >= first_new);
        let keys = keys.filter(|(_, taken)| !self.found.owed.contains(&taken.offset.0));
        keys.for_each(|(address, taken)| state.adopt_name(address, taken));
        for (address, message) in &self.found.messages {
            if state.stored(address, message.accepted_as.0).is_some() {
                state.adopt_job(address, message);
            }
        }
        count
    }
}
