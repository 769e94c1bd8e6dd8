//! The moves of addresses: which were requested, and how they ended
//! (docs/decisions/0034-moving-an-address.md). An address keeps its shard until its move has ended.

use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
};
use swarmmq_queues::{
    moves::{AddressMove, MoveEnd},
    outcome::Outcome,
};

use crate::{Catalog, Entry};

record! {
    /// The latest move of an address.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LatestMove {
        /// The move.
        pub of: AddressMove,
        /// `None`: it is under way.
        pub end: Option<MoveEnd>,
    }
}

impl Catalog {
    /// Rises whenever `address` gets other shards to publish to. 0: it does not exist.
    pub fn version(&self, address: &Address) -> u64 {
        match self.moves.get(address) {
            Some(LatestMove { of, end: Some(_) }) => of.version,
            Some(LatestMove { of, end: None }) => of.version.saturating_sub(1),
            None => self.addresses.get(address).map_or(0, |entry| entry.revision),
        }
    }

    /// The move of `address` that is under way.
    pub fn pending_move(&self, address: &Address) -> Option<AddressMove> {
        self.moves.get(address).filter(|latest| latest.end.is_none()).map(|latest| latest.of)
    }

    /// The shard of `address`, if it has exactly one. Only such an address can move.
    pub fn only_shard(&self, address: &Address) -> Option<ShardId> {
        let shards = self.addresses.get(address)?.shards;
        shards.iter().next().filter(|_| shards.len() == 1)
    }

    /// Copies of the entries of an address and of its dead letters, as far as they exist.
    pub fn queues_of(&self, base: &Address) -> Vec<(Address, Entry)> {
        let both = [Some(base.clone()), base.dead_letter()].into_iter().flatten();
        both.filter_map(|it| Some((it.clone(), self.addresses.get(&it)?.clone()))).collect()
    }

    /// Begins a move to the shard `to`, unless another has begun since the version `after`.
    pub(crate) fn begin_move(&mut self, address: &Address, after: u64, to: ShardId) -> Outcome {
        if !self.addresses.contains_key(address) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        let Some(from) = self.only_shard(address).filter(|_| to.0 < self.shard_count) else {
            return Outcome::Refused(Code::NotMovable);
        };
        if from != to && self.version(address) == after && self.pending_move(address).is_none() {
            self.revision += 1;
            let of = AddressMove { version: self.revision, from, to };
            self.moves.insert(address.clone(), LatestMove { of, end: None });
        }
        Outcome::Done
    }

    /// Records what the old shard has decided about the move with this version.
    pub fn end_move(&mut self, address: &Address, version: u64, end: MoveEnd) -> Outcome {
        if let Some(of) = self.pending_move(address).filter(|of| of.version == version) {
            self.moves.insert(address.clone(), LatestMove { of, end: Some(end) });
            if end == MoveEnd::Moved {
                let entry = self.addresses.get_mut(address).expect("a removal deletes the move");
                entry.shards = [of.to].into_iter().collect();
            }
        }
        Outcome::Done
    }
}
