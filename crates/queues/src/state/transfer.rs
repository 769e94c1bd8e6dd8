//! Lists all messages of an address for a dump, and gives loaded ones their state.
//!
//! A message that becomes due, is given up or is redriven gets a higher offset. So a reader that
//! follows the offsets through all three indexes misses none.

use swarmmq_admin::{
    message::ListedMessage,
    transfer::{
        Activation, Activations, GivenUp, InventoryItem, InventoryPage, InventoryQuery,
        MESSAGES_MAX,
    },
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};

use super::{State, search::progress_of};
use crate::{
    fact::Fact,
    message::{Message, has_dead_letters},
    outcome::Outcome,
    queue::Queue,
};

/// Sealed bytes after which a page ends, so that a client can hold its content.
const PAGE_BYTES: u64 = 1 << 20;
/// Pairs of a message and a group that one page examines.
const PAIRS_MAX: usize = 1 << 15;

impl State {
    /// One page of the messages that `query` selects. Cost: a bounded number of lookups.
    pub fn inventory(&self, query: &InventoryQuery) -> InventoryPage {
        let mut page = InventoryPage {
            groups: Vec::new(),
            items: Vec::new(),
            next_offset: None,
            end_offset: Offset(self.next_offset),
        };
        let Some(queue) = self.queues.get(&query.address) else { return page };
        page.groups = queue.groups.keys().cloned().collect();
        let dead_address = query.address.dead_letter().filter(|dead| *dead != query.address);
        let letters = dead_address.and_then(|dead| self.queues.get(&dead));
        let indexes = [&queue.delayed, &queue.messages].into_iter();
        let indexes = indexes.chain(letters.map(|letters| &letters.messages));
        let mut cursors =
            Vec::from_iter(indexes.map(|index| index.iter_from(query.from_offset.0).peekable()));
        let lowest_first = std::iter::from_fn(|| {
            let heads = cursors.iter_mut().filter_map(|cursor| Some((cursor.peek()?.0, cursor)));
            heads.min_by_key(|(offset, _)| *offset)?.1.next()
        });
        let scanned_max = (PAIRS_MAX / queue.groups.len().max(1)).clamp(1, MESSAGES_MAX);
        let mut bytes = 0;
        for (scanned, (offset, message)) in lowest_first.enumerate() {
            if scanned == scanned_max || bytes >= PAGE_BYTES {
                page.next_offset = Some(Offset(offset));
                break;
            }
            let is_later = query.accepted_before.is_some_and(|end| message.accepted_as >= end);
            let is_settled_letter =
                message.dead.is_some() && letters.is_some_and(|it| it.settled_by_all(offset));
            if !is_later && !is_settled_letter {
                bytes += u64::from(message.length);
                page.items.push(item_of(queue, offset, &message));
            }
        }
        page
    }

    /// Activates those of the messages that are still delayed. Returns their number.
    pub(crate) fn activate(&mut self, all: &Activations, facts: &mut Vec<Fact>) -> Outcome {
        let address = &all.address;
        if !self.queues.contains_key(address) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        if !has_dead_letters(address) && all.messages.iter().any(|it| it.given_up.is_some()) {
            return Outcome::Refused(Code::NotAllowed);
        }
        let mut count = 0;
        for activation in &all.messages {
            let delayed = self.queues[address].delayed.get(activation.accepted_as.0);
            if delayed.is_some_and(|message| message.id() == activation.id) {
                self.activate_one(address, activation, facts);
                count += 1;
            }
        }
        self.raise_floors(address);
        facts.push(Fact::Ready(address.clone()));
        Outcome::Count(count)
    }

    fn activate_one(&mut self, address: &Address, activation: &Activation, facts: &mut Vec<Fact>) {
        let offset = self.next_offset;
        let expires_at = activation.expires_at.map(|at| at.max(self.time));
        self.end_delay_with(address, activation.accepted_as.0, expires_at);
        if let Some(GivenUp { group, reason, attempts }) = &activation.given_up {
            self.add_dead_letter((address, group), offset, (reason, *attempts, *attempts), facts);
            self.drop_message(address, offset);
            return;
        }
        for group in &activation.settled_by {
            self.settle((address, group), offset..offset + 1, |_, _, _| {});
        }
    }
}

/// Describes a message of `queue`, or one of its dead letters.
fn item_of(queue: &Queue, offset: u64, message: &Message) -> InventoryItem {
    let accepted_as = message.accepted_as;
    // Peeks return a redriven message at its original, while that is stored.
    let original = message.is_redriven.then(|| queue.offsets_of(accepted_as).next()).flatten();
    let has_become_due = !message.is_redriven && accepted_as.0 != offset;
    let moved_from = match &message.dead {
        Some(dead) => Some(dead.origin),
        None => has_become_due.then_some(accepted_as),
    };
    let is_delayed = message.due_at().is_some();
    let settled = (0..)
        .zip(queue.groups.values())
        .filter(|(_, group)| message.dead.is_some() || !is_delayed && !group.wants(offset));
    InventoryItem {
        listed: ListedMessage {
            id: message.id(),
            offset: Offset(offset),
            content_at: Offset(original.unwrap_or(offset)),
            accepted_as,
            bytes: message.length,
            since: message.dead.as_ref().map_or(message.published_at, |dead| dead.at),
            due_at: message.copy_due_at(),
            progress: message.dead.as_ref().map(|dead| progress_of(dead, offset)),
        },
        expires_at: message.timing.as_ref().and_then(|timing| timing.expires_at),
        moved_from,
        settled_by: settled.map(|(index, _)| index).collect(),
    }
}
