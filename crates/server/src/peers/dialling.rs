//! One attempt to reach a node or seed: it resolves the name, then dials its addresses in turn.

use std::{collections::BTreeMap, net::SocketAddr};

use bytes::BytesMut;
use mio::net::TcpStream;
use swarmmq_engine::node::Now;
use swarmmq_replica::wire::handshake::{PeerHandshake, PeerHello};

use super::{
    Origin, Owner, Peers,
    dial_schedule::Target,
    disconnect::{DialError, random_number},
};
use crate::{clock, endpoint::Endpoint, resolver::Resolver};

/// The names behind the present attempts.
#[derive(Debug)]
pub(super) struct Names {
    pub(super) resolver: Resolver,
    /// Attempts that wait for the address of a name.
    unresolved: BTreeMap<Target, Endpoint>,
    /// Addresses of the same name that the present attempt has not tried, the next one last.
    untried: BTreeMap<Target, Vec<SocketAddr>>,
}

impl Names {
    pub(super) fn new(resolver: Resolver) -> Self {
        Self { resolver, unresolved: BTreeMap::new(), untried: BTreeMap::new() }
    }

    /// The address to try next in the present attempt.
    pub(super) fn next_address(&mut self, target: Target) -> Option<SocketAddr> {
        self.untried.get_mut(&target).and_then(Vec::pop)
    }

    /// Ends the attempt to reach `target`.
    pub(super) fn forget(&mut self, target: Target) {
        self.unresolved.remove(&target);
        self.untried.remove(&target);
    }

    /// Attempts that wait for the address of `node` or of `endpoint`.
    pub(super) fn unresolved(&self, hello: &PeerHello, endpoint: Option<&Endpoint>) -> Vec<Target> {
        let same = |(target, wanted): &(&Target, &Endpoint)| {
            **target == Target::Node(hello.node) || Some(*wanted) == endpoint
        };
        self.unresolved.iter().filter(same).map(|(target, _)| *target).collect()
    }
}

impl Peers {
    /// Starts an attempt to reach `target`, which the schedule counts as in progress.
    pub(super) fn begin_dial(
        &mut self,
        now: Now,
        target: Target,
        endpoint: &Endpoint,
        owner: &mut dyn Owner,
    ) {
        self.names.forget(target);
        if let Some(address) = endpoint.address() {
            return self.dial(now, target, address, owner);
        }
        self.names.resolver.start(now.monotonic, endpoint);
        self.names.unresolved.insert(target, endpoint.clone());
    }

    /// Dials the targets whose names were resolved since the last call.
    pub(super) fn poll_names(&mut self, now: Now, owner: &mut dyn Owner) {
        for (endpoint, resolved) in self.names.resolver.poll(now.monotonic) {
            let waiting = self.names.unresolved.iter().filter(|(_, wanted)| **wanted == endpoint);
            for target in waiting.map(|(target, _)| *target).collect::<Vec<_>>() {
                self.names.forget(target);
                let mut addresses = resolved.clone().unwrap_or_default();
                addresses.reverse();
                let first = addresses.pop();
                self.names.untried.insert(target, addresses);
                match (first, &resolved) {
                    (Some(address), _) => self.dial(now, target, address, owner),
                    (None, Err(why)) => self.unresolvable(now, target, why, owner),
                    (None, Ok(_)) => {
                        self.unresolvable(now, target, "the name has no address", owner)
                    }
                }
            }
        }
    }

    fn unresolvable(&mut self, now: Now, target: Target, why: &str, owner: &mut dyn Owner) {
        if self.schedule.failed(now.monotonic, target, why.to_owned(), random_number()) {
            tracing::warn!(event = "peer_unreachable", why, "cannot connect to a peer");
        }
        if let Target::Node(node) = target {
            self.finish_process_check(now, node, false, owner);
        }
    }

    pub(super) fn dial(
        &mut self,
        now: Now,
        target: Target,
        address: SocketAddr,
        owner: &mut dyn Owner,
    ) {
        let expected = if let Target::Node(node) = target { Some(node) } else { None };
        let mut first = BytesMut::new();
        let nonce = clock::random();
        let handshake = PeerHandshake::dial(
            self.secret.clone(),
            owner.hello(),
            expected,
            nonce,
            self.token.clone(),
            &mut first,
        );
        let origin = Origin::Dialled { target, address, connected: false };
        let begun = TcpStream::connect(address)
            .and_then(|stream| self.security.dial(stream, address))
            .and_then(|stream| self.admit(now, stream, (handshake, first), origin));
        if let Err(error) = begun {
            self.dial_failed(now, target, address, &DialError::Io(error), owner);
        }
    }
}
