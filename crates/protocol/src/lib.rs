//! Wire protocol of SwarmMQ: ids, limits, client frames, packets between nodes and the clear header
//! of sealed messages. [`session`] has both ends of a connection as state machines.
//!
//! No sockets, clocks, files or random number generators: callers pass bytes, time and randomness
//! in.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

pub mod access;
pub mod admin;
pub mod codec;
pub mod consensus;
pub mod datagram;
pub mod dead_letter;
pub mod envelope;
pub mod error;
pub mod export;
pub mod extension;
pub mod format;
pub mod frame;
pub mod generation;
pub mod group;
pub mod histogram;
pub mod history;
pub mod id;
pub mod join_token;
pub mod limits;
pub mod mac;
pub mod node_key;
pub mod overrides;
pub mod overview;
pub mod packet;
pub mod policy;
pub mod route;
pub mod session;
pub mod shard_set;
pub mod size;
pub mod split_mix;
pub mod time;
