//! All components of a node, borrowed for reading.

use swarmmq_overlay::Overlay;
use swarmmq_replica::shard::Shard;

use super::Reports;
use crate::{
    clients::Clients, clocks::Clocks, context::Context, forwarding::Forwarding, history::History,
    leader::Leader, overrides::Overrides, peers::Peers, placement::Placement, storage::Storage,
};

/// What reports are computed from. It changes nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeView<'a> {
    pub(crate) context: &'a Context,
    pub(crate) clocks: &'a Clocks,
    pub(crate) clients: &'a Clients,
    pub(crate) forwarding: &'a Forwarding,
    pub(crate) leader: &'a Leader,
    pub(crate) peers: &'a Peers,
    pub(crate) placement: &'a Placement,
    pub(crate) storage: &'a Storage,
    pub(crate) reports: &'a Reports,
    pub(crate) history: &'a History,
    pub(crate) overrides: &'a Overrides,
}

impl<'a> NodeView<'a> {
    pub(super) fn shards(&self) -> &'a [Shard] {
        self.context.shards.as_slice()
    }

    pub(super) fn overlay(&self) -> &'a Overlay {
        self.peers.overlay()
    }

    /// Whether `status` calls this node slow: it stays slow, or its clock is wrong.
    pub(crate) fn is_slow(&self) -> bool {
        let me = self.context.me();
        self.overlay().fitness().stays_slow(me) || self.clocks.error_ms(me).is_some()
    }
}
