//! The bytes that travel between nodes: their handshake, packets and consensus messages.

pub mod consensus;
pub mod handshake;
pub mod packet;
