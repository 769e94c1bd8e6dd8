//! Wire protocol of SwarmMQ: ids, limits, the handshake, client frames and the clear header of
//! sealed messages.
//!
//! No sockets, clocks, files or random number generators: callers pass bytes, time and randomness
//! in.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

pub use swarmmq_codec as codec;

pub mod delivery;
pub mod envelope;
pub mod error;
pub mod extension;
mod fields;
pub mod frame;
pub mod generation;
pub mod handshake;
pub mod id;
pub mod job;
pub mod key_pair;
pub mod limits;
pub mod mac;
pub mod order;
pub mod policy;
pub mod position;
pub mod principal;
pub mod range_map;
mod serialize;
pub mod shard_set;
pub mod size;
pub mod split_mix;
pub mod time;
