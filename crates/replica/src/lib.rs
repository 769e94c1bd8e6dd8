//! The replicas of a node: its shards, their consensus, their log, and the bytes between nodes.
//!
//! A [`Shard`](shard::Shard) takes requests, messages of other replicas and the time, and returns
//! work. It knows no client, link or other component of its node: `engine` connects those. Nothing
//! here owns a socket, a file, a clock or a thread.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

pub mod figures;
pub mod journal;
pub mod latency;
pub mod log;
pub mod raft;
pub mod shard;
#[cfg(any(test, feature = "test-hooks"))]
pub mod test_length;
pub mod time;
pub mod wire;
