//! State machines for both ends of a connection. They take decoded frames and the time, and write
//! frames to send. No sockets or clocks.

mod congestion_window;
mod connection_selection;
pub mod consumer;
pub mod direct_pool;
pub mod gateway_selection;
pub mod guard;
pub mod handshake;
pub mod keepalive;
mod lane;
pub mod peer;
mod prefetch;
pub mod producer;
pub mod producer_connections;
pub mod quorum_search;
pub mod reconnect;
mod shard_selection;
