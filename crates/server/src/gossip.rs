//! The UDP socket for gossip. It sends and receives datagrams; the engine checks and interprets
//! them. This module never responds by itself.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mio::{Interest, Registry, Token, Waker, net::UdpSocket};
use swarmmq_engine::node::Neighbour;
use swarmmq_protocol::{id::NodeId, limits::DATAGRAM_BYTES_MAX, time::Instant};

use crate::{
    StartError,
    clock::{PREDECESSOR_TIME_MAX, retry_for},
    endpoint::Endpoint,
    http::{is_in_use, port_error},
    resolver::Resolver,
};

/// Largest number of datagrams read before the engine decides. Further ones wait in the kernel,
/// which drops what exceeds its buffer.
const BURST: usize = 512;
/// Interval between lookups of the members' names. Datagrams get no response from which a wrong
/// address could be recognized.
const LOOKUP_PAUSE: Duration = Duration::from_secs(1);

/// The gossip socket and the addresses of the members.
#[derive(Debug)]
pub(crate) struct Gossip {
    socket: UdpSocket,
    /// Whether the socket sends to IPv6 addresses, and to IPv4 addresses only in their IPv6 form.
    is_v6: bool,
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Members that announce a name instead of an address.
    names: BTreeMap<NodeId, Endpoint>,
    resolver: Resolver,
    next_lookup: Instant,
    /// More datagrams may be waiting, without another event.
    unread: bool,
    /// Datagrams that the kernel did not accept, or without a known destination. They are not
    /// repeated, because newer ones follow.
    lost: u64,
}

impl Gossip {
    /// Opens the port `listen.gossip`.
    pub(crate) fn bind(
        address: SocketAddr,
        registry: &Registry,
        token: Token,
        waker: Arc<Waker>,
    ) -> Result<Self, StartError> {
        let failed = |error: io::Error| port_error("gossip", address, &error);
        let mut socket = retry_for(PREDECESSOR_TIME_MAX, is_in_use, || UdpSocket::bind(address))
            .map_err(failed)?;
        registry.register(&mut socket, token, Interest::READABLE).map_err(failed)?;
        Ok(Self {
            socket,
            is_v6: address.is_ipv6(),
            addresses: BTreeMap::new(),
            names: BTreeMap::new(),
            resolver: Resolver::new(waker),
            next_lookup: Instant(0),
            unread: false,
            lost: 0,
        })
    }

    /// Replaces the gossip addresses of the members. Members without a valid one get no datagrams.
    pub(crate) fn set_members(&mut self, members: &[Neighbour]) {
        let before = std::mem::take(&mut self.addresses);
        self.names.clear();
        for member in members {
            let Ok(endpoint) = member.gossip.parse::<Endpoint>() else { continue };
            let address = match endpoint.address() {
                Some(address) => self.in_family(address),
                None => before.get(&member.node).copied(),
            };
            self.addresses.extend(address.map(|address| (member.node, address)));
            if endpoint.address().is_none() {
                self.names.insert(member.node, endpoint);
            }
        }
        self.next_lookup = Instant(0);
    }

    /// Looks up the names of members again, and applies what was found.
    pub(crate) fn poll(&mut self, now: Instant) {
        if !self.names.is_empty() && self.next_lookup <= now {
            self.next_lookup = now + LOOKUP_PAUSE;
            self.names.values().for_each(|endpoint| self.resolver.start(now, endpoint));
        }
        for (endpoint, resolved) in self.resolver.poll(now) {
            let addresses = resolved.unwrap_or_default();
            let Some(address) = addresses.into_iter().find_map(|address| self.in_family(address))
            else {
                continue;
            };
            let nodes = self.names.iter().filter(|(_, name)| **name == endpoint);
            self.addresses.extend(nodes.map(|(node, _)| (*node, address)));
        }
    }

    /// When [`Gossip::poll`] has something to do.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        let lookup = (!self.names.is_empty()).then_some(self.next_lookup);
        lookup.into_iter().chain(self.resolver.next_at()).min()
    }

    /// The address in the form that the socket can send to, if there is one.
    fn in_family(&self, address: SocketAddr) -> Option<SocketAddr> {
        match (self.is_v6, address.ip()) {
            (true, IpAddr::V4(ip)) => {
                Some(SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()))
            }
            (false, IpAddr::V6(_)) => None,
            _ => Some(address),
        }
    }

    /// Handles a readable socket.
    pub(crate) fn wake(&mut self) {
        self.unread = true;
    }

    /// Whether [`Gossip::receive`] should be called without waiting for an event.
    pub(crate) fn has_more(&self) -> bool {
        self.unread
    }

    /// Passes received datagrams to `handle`. A datagram above the size limit is cut, and then
    /// fails authentication.
    pub(crate) fn receive(&mut self, mut handle: impl FnMut(Bytes)) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        for _ in 0..BURST {
            if !self.unread {
                return;
            }
            match self.socket.recv_from(&mut buffer) {
                Ok((count, _)) => handle(Bytes::copy_from_slice(&buffer[..count])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.unread = false,
                // An earlier datagram did not reach its destination. The next read returns received
                // ones.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::Interrupted | io::ErrorKind::ConnectionRefused
                    ) => {}
                Err(error) => {
                    tracing::warn!(
                        event = "gossip_receive_failed",
                        %error,
                        "cannot receive gossip datagrams"
                    );
                    self.unread = false;
                }
            }
        }
    }

    /// Sends a datagram. It is dropped if the kernel does not accept it.
    ///
    /// * `ip`: the node's address on its link. It takes precedence over what its name resolves to.
    pub(crate) fn send(&mut self, node: NodeId, ip: Option<IpAddr>, bytes: &[u8]) {
        let present = ip.zip(self.names.get(&node));
        let present = present.and_then(|(ip, name)| self.in_family(SocketAddr::new(ip, name.port)));
        let address = present.or_else(|| self.addresses.get(&node).copied());
        let sent = address.map(|address| self.socket.send_to(bytes, address));
        self.lost += u64::from(!matches!(sent, Some(Ok(_))));
    }

    /// Number of datagrams that could not be sent since the start.
    pub(crate) fn lost(&self) -> u64 {
        self.lost
    }
}

#[cfg(test)]
mod tests {
    use mio::{Events, Poll};

    use super::*;

    fn bound(poll: &Poll, waker: &Arc<Waker>, token: usize) -> (Gossip, SocketAddr) {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let gossip = Gossip::bind(any, poll.registry(), Token(token), Arc::clone(waker)).unwrap();
        let address = gossip.socket.local_addr().unwrap();
        (gossip, address)
    }

    #[test]
    fn datagrams_reach_members_unchanged_and_no_other_address() {
        let mut poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let ((mut one, _), (mut two, address)) = (bound(&poll, &waker, 1), bound(&poll, &waker, 2));
        one.send(NodeId(2), None, b"early");
        assert_eq!(one.lost(), 1, "the address of node 2 is unknown");
        let member = |gossip: String| Neighbour { node: NodeId(2), peer: String::new(), gossip };
        one.set_members(&[member(address.to_string())]);
        let long = [7; DATAGRAM_BYTES_MAX + 100];
        one.send(NodeId(2), None, b"hello");
        one.send(NodeId(2), None, &long);
        let (mut events, mut heard) = (Events::with_capacity(8), Vec::new());
        let until = std::time::Instant::now() + Duration::from_secs(10);
        while heard.len() < 2 && std::time::Instant::now() < until {
            poll.poll(&mut events, Some(Duration::from_millis(100))).unwrap();
            two.wake();
            two.receive(|bytes| heard.push(bytes));
        }
        let lengths: Vec<usize> = heard.iter().map(Bytes::len).collect();
        assert_eq!((&heard[0][..], lengths), (&b"hello"[..], vec![5, DATAGRAM_BYTES_MAX + 1]));
        assert!(!two.has_more());
        one.set_members(&[member("not an address".into())]);
        one.send(NodeId(2), None, b"late");
        assert_eq!(one.lost(), 2);
    }

    #[test]
    fn a_member_with_a_name_gets_datagrams_at_its_address() {
        let mut poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let ((mut one, _), (mut two, address)) = (bound(&poll, &waker, 1), bound(&poll, &waker, 2));
        let gossip = format!("localhost:{}", address.port());
        one.set_members(&[Neighbour { node: NodeId(2), peer: String::new(), gossip }]);
        let (mut events, mut heard, until) =
            (Events::with_capacity(8), 0, std::time::Instant::now() + Duration::from_secs(10));
        while heard == 0 && std::time::Instant::now() < until {
            one.poll(Instant(0));
            one.send(NodeId(2), None, b"hello");
            poll.poll(&mut events, Some(Duration::from_millis(10))).unwrap();
            two.wake();
            two.receive(|_| heard += 1);
        }
        assert!(heard > 0);
    }
}
