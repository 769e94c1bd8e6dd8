//! The present IP addresses of nodes that advertise a name, so that a stale DNS cache separates no
//! nodes.
//!
//! A node tells each new neighbour its own address and those of its other neighbours, and passes
//! the new one's address on. An address from a third node is only a hint for the next dial: the
//! handshake checks which node answers there. The packet is one between neighbours:
//!
//! ```text
//! | kind u8 = 3 | count u16 | count x (node u16, IPv6 or IPv4-mapped address u128) |
//! ```

use std::{collections::BTreeMap, net::IpAddr};

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_engine::node::Now;
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    frame::{put_node_ips, read_node_ips},
    id::NodeId,
};
use swarmmq_replica::wire::packet::{Class, Packet};

use super::{Origin, Owner, PeerEvent, Peers, dial_schedule::Target};

/// First byte of the packet. The engine's probes have 1 and 2.
const KIND: u8 = 3;

/// What this node knows at first hand.
#[derive(Debug, Default)]
pub(super) struct PresentIps {
    /// Where this node listens, if it tells others. May be "all interfaces".
    own: Option<IpAddr>,
    /// The address of each member on its latest link, also in earlier processes of this node.
    latest: BTreeMap<NodeId, IpAddr>,
    /// `latest` has changed since it was taken.
    has_changed: bool,
}

/// Whether `packet` lists addresses, and is not for the engine.
pub(super) fn lists_ips(packet: &Packet) -> bool {
    packet.is_between_neighbours() && packet.body.first() == Some(&KIND)
}

fn decode(body: Bytes) -> Result<Vec<(NodeId, IpAddr)>, DecodeError> {
    let mut reader = Reader::new(body);
    reader.u8()?;
    let ips = read_node_ips(&mut reader)?;
    reader.end()?;
    Ok(ips)
}

impl Peers {
    /// Sets the address that new neighbours are told. `None`: this node is reached only as it
    /// advertises.
    pub(crate) fn set_own_ip(&mut self, listening: Option<IpAddr>) {
        self.ips.own = listening;
    }

    /// Takes the addresses that an earlier process of this node knew. Each is dialled once.
    pub(crate) fn recall_ips(&mut self, now: Now, ips: BTreeMap<NodeId, IpAddr>) {
        ips.iter().for_each(|(node, ip)| self.schedule.hint(now.monotonic, *node, *ip));
        self.ips.latest = ips;
    }

    /// The addresses for [`Peers::recall_ips`], if they have changed since the last call.
    pub(crate) fn take_changed_ips(&mut self) -> Option<&BTreeMap<NodeId, IpAddr>> {
        std::mem::take(&mut self.ips.has_changed).then_some(&self.ips.latest)
    }

    /// The address of `node`, if it has a link and has told it.
    pub(crate) fn ip_of(&self, node: NodeId) -> Option<IpAddr> {
        self.links.get(self.up.get(&node)?)?.ip
    }

    /// Forgets a node that is no longer a member.
    pub(super) fn forget_ip(&mut self, node: NodeId) {
        self.ips.has_changed |= self.ips.latest.remove(&node).is_some();
    }

    /// Tells a new neighbour where this node and its other neighbours are.
    pub(super) fn introduce(&mut self, now: Now, to: NodeId, owner: &mut dyn Owner) {
        let Some(entry) = self.up.get(&to).and_then(|token| self.links.get(token)) else { return };
        let local = entry.link.stream.lock().socket().local_addr().ok().map(|local| local.ip());
        let own = self.ips.own.and_then(|own| if own.is_unspecified() { local } else { Some(own) });
        let own = own.map(|ip| (owner.hello().node, ip));
        let others = self.up.keys().filter_map(|node| Some((*node, self.ip_of(*node)?)));
        let ips: Vec<_> = own.into_iter().chain(others).collect();
        if !ips.is_empty() {
            self.send_ips(now, to, &ips, owner);
        }
    }

    fn send_ips(&mut self, now: Now, to: NodeId, ips: &[(NodeId, IpAddr)], owner: &mut dyn Owner) {
        let mut body = BytesMut::new();
        body.put_u8(KIND);
        put_node_ips(&mut body, ips);
        let packet = Packet::direct(Class::Heartbeat, owner.hello().node, to, body.freeze());
        self.send(now, to, packet, owner);
    }

    /// Handles a packet of a neighbour for which [`lists_ips`] holds.
    pub(super) fn on_ips(&mut self, now: Now, from: NodeId, body: Bytes, owner: &mut dyn Owner) {
        let Some(token) = self.up.get(&from).copied() else { return };
        match decode(body) {
            Ok(ips) => {
                for (node, ip) in ips {
                    if node == from {
                        self.on_neighbour_ip(now, (from, token), ip, owner);
                    } else if !self.up.contains_key(&node) {
                        self.on_hint(now, node, ip);
                    }
                }
            }
            Err(error) => self.close_link(now, token, &error.to_string(), owner),
        }
    }

    fn on_neighbour_ip(
        &mut self,
        now: Now,
        (node, token): (NodeId, usize),
        ip: IpAddr,
        owner: &mut dyn Owner,
    ) {
        let Some(entry) = self.links.get_mut(&token) else { return };
        let Ok(remote) = entry.link.stream.lock().socket().peer_addr() else { return };
        let remote = remote.ip().to_canonical();
        // Behind address translation a node's own address leads elsewhere. On loopback the kernel
        // chooses one source for all addresses.
        let is_confirmed = remote == ip || (remote.is_loopback() && ip.is_loopback());
        if !is_confirmed || entry.ip.is_some() {
            return;
        }
        entry.ip = Some(ip);
        self.ips.has_changed |= self.ips.latest.insert(node, ip) != Some(ip);
        for other in self.up.keys().copied().filter(|other| *other != node).collect::<Vec<_>>() {
            self.send_ips(now, other, &[(node, ip)], owner);
        }
        owner.on_peer_event(now, PeerEvent::Located { node, ip });
    }

    /// Dials `node` at `ip` next. An attempt that has not connected gives way: it may wait for an
    /// address that no machine has any more.
    fn on_hint(&mut self, now: Now, node: NodeId, ip: IpAddr) {
        let target = Target::Node(node);
        let attempt = self.links.iter().find_map(|(token, entry)| match entry.origin {
            Origin::Dialled { target: dialled, connected, .. } if dialled == target => {
                Some((*token, connected))
            }
            _ => None,
        });
        if attempt.is_none_or(|(_, is_connected)| !is_connected) {
            if let Some((token, _)) = attempt {
                self.close(token);
            }
            self.names.forget(target);
            self.schedule.cancelled(target);
        }
        self.schedule.hint(now.monotonic, node, ip);
    }
}
