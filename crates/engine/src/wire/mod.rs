//! The bytes that travel between nodes: their handshake, packets, datagrams and consensus messages.

pub mod consensus;
pub mod datagram;
pub mod handshake;
pub mod packet;
