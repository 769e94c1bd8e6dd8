//! Lists the dead letters of a replica.

use swarmmq_admin::dead_letter::{DeadLetterFilter, DeadLetterInfo, DeadLetterPage};
use swarmmq_protocol::{
    id::{Address, Offset},
    limits::DEAD_LETTERS_MAX,
};
use swarmmq_queues::{payload::NOWHERE, queue::Queue};

use super::Shard;

impl Shard {
    /// One page of the dead letters of `address` that match `filter`, starting at `from_offset`.
    pub fn dead_letters(
        &self,
        address: &Address,
        filter: &DeadLetterFilter,
        from_offset: Offset,
    ) -> DeadLetterPage {
        let mut page = DeadLetterPage {
            letters: Vec::new(),
            next_offset: None,
            end_offset: Offset(self.store.state.data.next_offset),
        };
        let Some(queue) =
            address.dead_letter().and_then(|dead| self.store.state.data.queues.get(&dead))
        else {
            return page;
        };
        let origin = self.store.state.data.queues.get(address);
        for (scanned, (offset, message)) in queue.messages.iter_from(from_offset.0).enumerate() {
            if scanned == SCANNED_MAX || page.letters.len() == DEAD_LETTERS_MAX {
                page.next_offset = Some(Offset(offset));
                break;
            }
            let Some(dead) = message.dead.as_deref() else { continue };
            if filter.selects(&dead.group, &dead.reason, dead.at) {
                page.letters.push(DeadLetterInfo {
                    offset: Offset(offset),
                    origin: dead.origin,
                    group: dead.group.clone(),
                    reason: dead.reason.clone(),
                    attempts: dead.attempts,
                    failures: dead.failures,
                    dead_at: dead.at,
                    published_at: message.published_at,
                    bytes: message.length,
                    is_held: queue.is_leased(offset),
                    is_orphaned: origin
                        .is_none_or(|origin| !origin.groups.contains_key(&dead.group)),
                });
            }
        }
        page
    }

    /// Those of `offsets` that can leave the dead-letter queue of `address` now. A consumer may be
    /// processing the others, or their payloads are being repaired.
    pub fn free_dead_letters(&self, address: &Address, offsets: &[Offset]) -> Vec<Offset> {
        let queue = address.dead_letter().and_then(|dead| self.store.state.data.queues.get(&dead));
        let Some(queue) = queue else { return Vec::new() };
        let is_free = |offset: &&Offset| is_free(queue, offset.0);
        offsets.iter().filter(is_free).copied().collect()
    }
}

/// Dead letters checked for one page. The limit keeps a filter with few matches from blocking other
/// work.
const SCANNED_MAX: usize = 1 << 16;

fn is_free(queue: &Queue, offset: u64) -> bool {
    let message = queue.messages.get(offset);
    message.is_some_and(|message| message.place != NOWHERE) && !queue.is_leased(offset)
}
