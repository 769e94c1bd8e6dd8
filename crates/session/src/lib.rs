//! The state machines of a SwarmMQ client: producing, consuming, running jobs, and choosing
//! connections. They take decoded frames and the time, and write frames to send.
//!
//! No sockets or clocks, so the simulator runs the same code as the library.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

mod congestion_window;
mod connection_selection;
pub mod consumer;
pub mod direct_pool;
pub mod gateway_selection;
pub mod keepalive;
mod lane;
pub mod latency_reports;
pub mod producer;
pub mod producer_connections;
pub mod quorum_search;
pub mod reconnect;
mod routes;
mod shard_selection;
mod start_gate;
pub mod worker;
