//! Which addresses have moved to another shard (docs/decisions/0034-moving-an-address.md).

use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
    limits::SHARDS_MAX,
    order::Order,
    shard_set::ShardSet,
};

use super::{Catalog, event::read_address};
use crate::{
    codec::{Malformed, Reader, put_text},
    outcome::Outcome,
};

/// One move of an address of order `total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressMove {
    /// [`Catalog::revision`] at which it was decided.
    pub version: u64,
    /// The shard that is closed by it.
    pub from: ShardId,
    /// The shard that takes new messages.
    pub to: ShardId,
}

impl AddressMove {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_be_bytes());
        [self.from, self.to].iter().for_each(|shard| out.extend_from_slice(&shard.0.to_be_bytes()));
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self { version: r.u64()?, from: read_shard(r)?, to: read_shard(r)? })
    }
}

/// Reads the number of a data shard.
pub(super) fn read_shard(r: &mut Reader<'_>) -> Result<ShardId, Malformed> {
    Some(r.u32()?).filter(|number| *number < SHARDS_MAX).map(ShardId).ok_or(Malformed)
}

/// The latest move of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatestMove {
    /// The move.
    pub of: AddressMove,
    /// The closed shard has neither messages nor dead letters of the address any more.
    pub has_ended: bool,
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

    pub(crate) fn put_moves(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.moves.len() as u32).to_be_bytes());
        for (address, latest) in &self.moves {
            put_text(out, address.as_str());
            latest.of.put(out);
            out.push(latest.has_ended.into());
        }
    }

    pub(crate) fn read_moves(&mut self, r: &mut Reader<'_>) -> Result<(), Malformed> {
        for _ in 0..r.u32()? {
            let address = read_address(r)?;
            let latest = LatestMove { of: AddressMove::read(r)?, has_ended: r.u8()? != 0 };
            self.addresses.get(&address).ok_or(Malformed)?;
            self.moves.insert(address, latest);
        }
        Ok(())
    }
}
