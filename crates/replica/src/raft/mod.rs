//! The consensus group of a shard: terms, votes, replication, snapshot transfer and membership
//! changes.
//!
//! An entry is an index, a term and bytes here. What the bytes mean is decided in
//! [`shard`](crate::shard).

pub mod consensus;
pub mod group;
pub mod identifiers;
pub mod membership;
mod memory;
mod silence;
pub mod snapshot_transfer;
mod translate;
