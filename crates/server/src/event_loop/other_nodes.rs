//! Everything between this node and the others: links, gossip, and the files that remember where
//! they are.

use std::{path::Path, sync::Arc};

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_engine::node::{Effects, Input, Neighbour, Node, Now};
use swarmmq_protocol::{error::Code, id::NodeId, mac::MacKey, principal::Source};
use swarmmq_replica::wire::handshake::PeerHello;

use super::{GOSSIP, node_files::NodeFiles};
use crate::{
    StartError, clock,
    endpoint::Endpoint,
    gossip::Gossip,
    keyring::NodeKeyring,
    known_peers,
    peers::{Owner, PeerEvent, Peers},
    reachability::Reachability,
    shutdown::Watch,
};

/// The ways to the other nodes. They stay open until the node has drained, so that leadership can
/// move to other replicas.
pub(super) struct OtherNodes {
    pub(super) peers: Peers,
    pub(super) gossip: Gossip,
    reachability: Reachability,
    /// See [`Self::take_fatal`].
    fatal: Option<StartError>,
}

impl OtherNodes {
    /// Opens the peer and gossip ports.
    pub(super) fn start(
        now: Now,
        files: &NodeFiles<'_>,
        is_founder: bool,
        watch: &Watch,
        node: &mut Node,
    ) -> Result<Self, StartError> {
        let config = files.config();
        // Without a configured secret it uses a random one, so that no other node can connect.
        let secret = files.keyring().keys().peer_secret.clone();
        let secret = secret.unwrap_or_else(|| MacKey::new(clock::random()).into());
        let (security, listen) = (files.certificates().security(), Some(config.ports.peer));
        let mut peers =
            Peers::start(watch.handles()?, listen, &config.seeds, secret, security, &*node, now)?;
        if is_founder {
            // The founder is a member from the start and does not wait to join.
            peers.set_members(now, &[], node);
        }
        let (registry, waker) = (watch.poll.registry(), Arc::clone(&watch.waker));
        let gossip = Gossip::bind(config.ports.gossip, registry, GOSSIP, waker)?;
        peers.set_token(config.token.clone());
        peers.set_own_ip(config.ports.interface_behind_name());
        peers.recall_ips(now, known_peers::load_ips(&config.data));
        Ok(Self { peers, gossip, reachability: Reachability::new(config.node), fatal: None })
    }

    /// Why the node cannot go on with the others, if it cannot.
    pub(super) fn take_fatal(&mut self) -> Option<StartError> {
        self.fatal.take().or_else(|| self.peers.take_fatal())
    }

    /// Takes the effects for other nodes, and carries them out.
    pub(super) fn carry_out(
        &mut self,
        now: Now,
        effects: &mut Effects,
        files: &NodeFiles<'_>,
        node: &mut Node,
    ) {
        for (to, packet) in effects.packets.drain(..) {
            self.peers.send(now, to, packet, node);
        }
        self.peers.flush(now, node);
        for (to, bytes) in &effects.datagrams {
            self.gossip.send(*to, self.peers.ip_of(*to), bytes);
        }
        self.save_peer_ips(&files.config().data);
        if let Some(members) = &effects.peers {
            self.set_members(now, members, files, node);
        }
        for unwanted in effects.unwanted.drain(..) {
            self.peers.close_refused(now, unwanted, node);
        }
    }

    fn save_peer_ips(&mut self, data: &Path) {
        if let Some(ips) = self.peers.take_changed_ips()
            && let Err(error) = known_peers::save_ips(data, ips)
        {
            tracing::warn!(event = "known_peers_failed", %error, "cannot write peer-ips.txt");
        }
    }

    /// Applies the current list of members, which may or may not include this node.
    fn set_members(
        &mut self,
        now: Now,
        members: &[Neighbour],
        files: &NodeFiles<'_>,
        node: &mut Node,
    ) {
        let config = files.config();
        let others = members.iter().filter(|member| member.node != config.node);
        let others: Vec<Endpoint> = others.filter_map(|member| member.peer.parse().ok()).collect();
        if files.keyring().keys().peer_secret.is_none() && !others.is_empty() {
            self.fatal = Some(NodeKeyring::no_peer_secret(&config.keyring));
        }
        if let Err(error) = known_peers::save(&config.data, &others) {
            tracing::warn!(event = "known_peers_failed", %error, "cannot write peers.toml");
        }
        self.gossip.set_members(members);
        let members: Vec<(NodeId, String)> =
            members.iter().map(|member| (member.node, member.peer.clone())).collect();
        self.peers.set_members(now, &members, node);
    }

    /// Checks the addresses that linked nodes advertise, and returns the problems with them.
    pub(super) fn check_reachability(&mut self, now: Now) -> impl Iterator<Item = Problem> {
        self.reachability.poll(now.monotonic, self.peers.linked());
        self.reachability.problems()
    }

    /// The problem of a node that its own cluster refuses.
    pub(super) fn cluster_mismatch(&self, node: NodeId) -> Option<Problem> {
        self.peers.cluster_mismatch().map(|why| Problem {
            kind: ProblemKind::WrongCluster,
            node: Some(node),
            what: "seems to have the disk of another cluster".to_owned(),
            meaning: format!("the nodes that it counts among its own refuse it ({why})"),
            action: "stop it and give it back its own data directory; `swarmmq recover` would make it worse"
                .to_owned(),
        })
    }
}

impl Owner for Node {
    fn hello(&self) -> PeerHello {
        Self::hello(self)
    }

    fn admits(&self, now: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
        Self::admits(self, now, hello)
    }

    fn peer_proven(&mut self, now: Now, hello: &PeerHello) {
        self.handle(now, Input::PeerProven { hello: Box::new(hello.clone()) });
    }

    fn is_fenced(&self) -> bool {
        Self::is_fenced(self)
    }

    fn peer_rejected(
        &mut self,
        now: Now,
        source: Option<Source>,
        node: Option<NodeId>,
        code: Code,
    ) {
        self.handle(now, Input::PeerRefused { source, node, code });
    }

    fn on_peer_event(&mut self, now: Now, event: PeerEvent) {
        let input = match event {
            PeerEvent::Up(hello) => Input::PeerUp { hello },
            // It learned the cluster from this node's hello, and connects again.
            PeerEvent::Searching { .. } => return,
            PeerEvent::Down { node, gone } => Input::PeerDown { node, gone },
            PeerEvent::InDoubt(node) => Input::PeerInDoubt { node },
            PeerEvent::Located { node, ip } => Input::PeerLocated { node, ip },
            PeerEvent::Throughput { node, bytes } => Input::PeerPaced { node, bytes },
            PeerEvent::Packet { from, packet } => Input::Packet { from, packet },
        };
        self.handle(now, input);
    }
}
