//! The state machines of a node: clients, leaders, storage, placement and routing. They connect
//! the shards of `replica` with each other and with the world.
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
mod forwarding;
mod generations;
mod history;
mod leader;
pub mod login_throttle;
mod messages;
mod metric;
pub mod node;
mod operations;
mod overrides;
mod peers;
mod placement;
mod positions;
mod reports;
mod rights;
mod storage;
mod trials;
mod views;
mod wording;
