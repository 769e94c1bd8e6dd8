//! Which addresses have moved to another shard (docs/decisions/0034-moving-an-address.md).

use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
    limits::SHARDS_MAX,
    order::Order,
    shard_set::ShardSet,
};

use super::Catalog;
use crate::outcome::Outcome;

record! {
    /// One move of an address of order `total`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AddressMove {
        /// [`Catalog::revision`] at which it was decided.
        pub version: u64,
        /// The shard that is closed by it.
        pub from: ShardId [max SHARDS_MAX - 1],
        /// The shard that takes new messages.
        pub to: ShardId [max SHARDS_MAX - 1],
    }
}

record! {
    /// The latest move of an address.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LatestMove {
        /// The move.
        pub of: AddressMove,
        /// The closed shard has neither messages nor dead letters of the address any more.
        pub has_ended: bool,
    }
}

impl Catalog {
    /// Changes whenever `address` gets other shards to publish to. 0: it does not exist.
    pub fn version(&self, address: &Address) -> u64 {
        let created = || Some(self.addresses.get(address)?.revision);
        self.moves.get(address).map(|latest| latest.of.version).or_else(created).unwrap_or(0)
    }

    /// The shard that `address` has left, while it may still have messages there.
    pub fn closed_shard(&self, address: &Address) -> Option<ShardId> {
        self.moves.get(address).filter(|latest| !latest.has_ended).map(|latest| latest.of.from)
    }

    /// The shards with which a missing queue of `address` is created. After a move there are none:
    /// only the move opens a queue.
    pub(crate) fn shards_of_new_queue(&self, address: &Address) -> ShardSet {
        let unmoved = self.addresses.get(address).filter(|_| !self.moves.contains_key(address));
        unmoved.map(|entry| entry.shards).unwrap_or_default()
    }

    /// Gives `address` the shard `to`, unless it has changed since it had the version `after`.
    pub(super) fn move_address(&mut self, address: &Address, after: u64, to: ShardId) -> Outcome {
        let Some(entry) = self.addresses.get(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let is_movable = entry.order == Order::Total && to.0 < self.shard_count;
        let Some(from) = entry.shards.iter().next().filter(|_| is_movable) else {
            return Outcome::Refused(Code::NotAllowed);
        };
        if from == to {
            return Outcome::Done;
        }
        if self.version(address) != after || self.closed_shard(address).is_some() {
            return Outcome::Refused(Code::Busy);
        }
        self.begin_move(address, AddressMove { version: self.revision + 1, from, to });
        Outcome::Done
    }

    /// Makes `of` the latest move of an existing address.
    pub(crate) fn begin_move(&mut self, address: &Address, of: AddressMove) {
        let entry = self.addresses.get_mut(address).expect("the caller found it");
        entry.shards = [of.to].into_iter().collect();
        self.revision = self.revision.max(of.version);
        self.moves.insert(address.clone(), LatestMove { of, has_ended: false });
    }

    pub(super) fn end_move(&mut self, address: &Address, version: u64) -> Outcome {
        if let Some(latest) = self.moves.get_mut(address).filter(|it| it.of.version == version) {
            latest.has_ended = true;
        }
        Outcome::Done
    }
}
