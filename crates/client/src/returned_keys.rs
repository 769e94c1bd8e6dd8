//! Keeps a program from taking a message that follows one which it has just given back.
//!
//! The session gives such followers back, but some lie in the consumer's outbox by then. Program
//! and driver both count the settlements that give a message back. A message carries the driver's
//! count from when it was handed out, so the program can tell whether the driver knew of a return.

use std::collections::BTreeMap;

use swarmmq_protocol::id::KeyHash;
use swarmmq_session::consumer::{DeliveryId, MergedHandout};

/// The key of a message, in a group that keeps keys in order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrderedKey {
    pub(crate) hash: KeyHash,
    /// Returns that the driver had handled when it handed the message out.
    pub(crate) returns_seen: u64,
}

/// What one consumer's program has given back.
#[derive(Debug, Default)]
pub(crate) struct ReturnedKeys {
    count: u64,
    /// By subscription and key: the first message that went back, and the number of the last
    /// return.
    unseen: BTreeMap<(u32, KeyHash), (DeliveryId, u64)>,
}

impl ReturnedKeys {
    /// Counts the next return that is sent to the driver.
    pub(crate) fn add(&mut self, (subscription, handout): MergedHandout, key: Option<OrderedKey>) {
        self.count += 1;
        if let Some(key) = key {
            let known = self.unseen.entry((subscription, key.hash)).or_insert((handout.id, 0));
            *known = (known.0.min(handout.id), self.count);
        }
    }

    /// Whether the next message of the outbox follows one that has gone back.
    pub(crate) fn precede(
        &mut self,
        (subscription, handout): MergedHandout,
        key: OrderedKey,
    ) -> bool {
        self.unseen.retain(|_, (_, number)| *number > key.returns_seen);
        self.unseen.get(&(subscription, key.hash)).is_some_and(|(first, _)| *first < handout.id)
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{Attempt, Offset, ShardId};
    use swarmmq_session::consumer::Handout;

    use super::*;

    fn message(offset: u64) -> MergedHandout {
        let id = DeliveryId { shard: ShardId(1), offset: Offset(offset) };
        (1, Handout { id, count: 1, attempt: Attempt(1) })
    }

    fn key(byte: u8, returns_seen: u64) -> OrderedKey {
        OrderedKey { hash: KeyHash([byte; 16]), returns_seen }
    }

    #[test]
    fn only_followers_from_before_the_driver_knew_of_a_return_are_held_back() {
        let mut returned = ReturnedKeys::default();
        returned.add(message(3), None);
        returned.add(message(4), Some(key(7, 0)));
        assert!(!returned.precede(message(5), key(8, 0)), "another key");
        assert!(returned.precede(message(6), key(7, 0)));
        assert!(returned.precede(message(7), key(7, 1)), "it knew only of the first return");
        assert!(!returned.precede(message(6), key(7, 2)), "a later lease");
    }
}
