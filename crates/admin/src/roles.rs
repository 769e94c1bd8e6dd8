//! The roles of a node, as bits. Its configuration, its handshake, its gossip and the catalog all
//! name them by these.

/// It accepts connections of clients.
pub const ROLE_INGRESS: u8 = 1;
/// It relays packets of other nodes.
pub const ROLE_ROUTER: u8 = 2;
/// It holds replicas.
pub const ROLE_STORE: u8 = 4;
