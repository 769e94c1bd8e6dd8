//! The state machines of a node: log, shards, cluster membership and routing.
//!
//! Each module takes the time and an input and returns effects. Nothing here owns a socket, a file,
//! a clock or a thread. Production, simulator and fuzzer therefore run the same code.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

mod budget;
mod clients;
mod clocks;
mod context;
mod figures;
mod forwarding;
mod generations;
mod history;
pub mod journal;
mod latency;
mod leader;
pub mod log;
pub mod login_throttle;
mod messages;
mod metric;
pub mod node;
mod operations;
mod overrides;
mod peers;
mod placement;
pub mod raft;
pub mod replica;
mod reports;
mod rights;
mod storage;
#[cfg(test)]
mod test_length;
pub mod time;
mod trials;
mod views;
pub mod wire;
mod wording;
