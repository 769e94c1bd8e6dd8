//! Follows the choice of routes. If a better path replaces a working one, the session migrates. Any
//! other change of path starts a new session.
//!
//! Also answers probes of neighbours and forwards packets. Not in this module: the choice of paths
//! and the state of nodes (`overlay`), and the sessions themselves (`session`).

use std::{collections::BTreeMap, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::{roles::ROLE_ROUTER, status::NodeState};
use swarmmq_overlay::{
    Overlay, Sending,
    membership::{
        self,
        failure_detector::Verdict,
        gossip::{KnownPeer, Me},
        signed_reports::Load,
    },
    routing::Change,
    tick,
};
use swarmmq_protocol::{codec::Reader, id::NodeId, time::Instant};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{
    time::Now,
    wire::{
        handshake::PeerHello,
        packet::{Class, Packet},
    },
};

use super::Peers;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        io::{Config, Effects},
        peer::PeerMessage,
    },
    metric::Metric,
};

/// Time for which a relay remembers whose packets it forwarded over a link.
const RELAYING: Duration = Duration::from_secs(30);
/// Kind of a packet between neighbours: a probe.
const PROBE: u8 = 1;
/// Kind of a packet between neighbours: the response to a probe.
const ECHO: u8 = 2;
/// Largest number of responses that wait at once. Neighbours send a few probes in one tick.
const ECHOES_MAX: usize = 1024;

/// The overlay of a node that has just started.
pub(crate) fn overlay(config: &Config, now: Now) -> Overlay {
    let config = membership::Config {
        me: Me { node: config.node, incarnation: config.incarnation, boot: config.boot },
        roles: config.roles,
        release: config.version.clone(),
        secret: config.secret.clone(),
        cluster: config.cluster,
        cluster_secret: config.cluster_secret.clone(),
        seed: config.seed,
    };
    Overlay::new(config, now.monotonic)
}

/// Origins and destinations of recently forwarded packets, by next hop.
#[derive(Debug, Default)]
pub(crate) struct Relaying {
    /// For each next hop: origin and destination, with the time of the latest packet.
    recent: BTreeMap<NodeId, BTreeMap<(NodeId, NodeId), Instant>>,
    /// Packets forwarded since the start.
    pub(crate) forwarded: u64,
}

/// Responses to neighbours' probes. They wait for the node's next tick, which sends packets anyway.
/// This saves one wake-up at either end.
#[derive(Debug, Default)]
pub(crate) struct ProbeReplies {
    /// Neighbour, timestamp of its probe, and time of arrival.
    waiting: Vec<(NodeId, Instant, Instant)>,
}

fn to_neighbour(kind: u8, stamp: Instant) -> Bytes {
    let mut body = BytesMut::with_capacity(9);
    body.put_u8(kind);
    body.put_u64(stamp.0);
    body.freeze()
}

impl Peers {
    /// Notifies the origins of recently forwarded packets that the link with `next` broke. These
    /// packets may be lost, and only the origins can send them again.
    pub(crate) fn report_broken_link(&mut self, cx: &mut Context, next: NodeId) {
        let recent = self.relaying.recent.remove(&next).unwrap_or_default();
        for ((origin, destination), at) in recent {
            if cx.now.monotonic.since(at) < RELAYING {
                self.send(cx, origin, Class::Heartbeat, PeerMessage::Broken { destination, next });
            }
        }
    }

    /// Updates the nodes to gossip with: members, and neighbours that are about to become members.
    pub(crate) fn register_members(&mut self, cx: &mut Context) {
        let members = &cx.shards.catalog().members.nodes;
        let known = members.iter().filter_map(|(node, member)| {
            let incarnation = member.incarnation;
            Some((*node, KnownPeer { incarnation, key: member.key? }))
        });
        let mut known: BTreeMap<NodeId, KnownPeer> = known.collect();
        // The key that a neighbour has just proven is newer than the one in the catalog.
        for (node, hello) in
            cx.reach.links.iter().filter(|(_, hello)| hello.key != PeerHello::NO_KEY)
        {
            known.insert(*node, KnownPeer { incarnation: hello.incarnation, key: hello.key });
        }
        known.remove(&cx.config.node);
        self.overlay.set_known_peers(cx.now.monotonic, known);
    }

    pub(crate) fn datagram(&mut self, cx: &mut Context, bytes: &[u8]) {
        // Senders that fail authentication get no response. The gossip module counts the errors.
        let _counted = self.overlay.handle_datagram(cx.now.monotonic, bytes).is_err();
    }

    /// Runs the overlay, and adopts the paths that it has chosen.
    pub(crate) fn poll_overlay(&mut self, cx: &mut Context, load: Load, out: &mut Effects) {
        self.overlay.set_load(load);
        let mut sending = Sending::default();
        self.overlay.poll(cx.now.monotonic, &mut sending);
        out.datagrams.append(&mut sending.datagrams);
        for node in sending.probes {
            self.notify_neighbour(cx, node, PROBE, cx.now.monotonic);
        }
        self.reroute(cx);
    }

    pub(crate) fn reply_to_probes(&mut self, cx: &mut Context) {
        for (node, stamp, came) in std::mem::take(&mut self.probe_replies.waiting) {
            // Shifts the timestamp by the waiting time, so that the round trip does not include it.
            self.notify_neighbour(cx, node, ECHO, stamp + cx.now.monotonic.since(came));
        }
    }

    fn notify_neighbour(&mut self, cx: &Context, node: NodeId, kind: u8, stamp: Instant) {
        let body = to_neighbour(kind, stamp);
        self.outbox
            .relayed
            .push((node, Packet::direct(Class::Heartbeat, cx.config.node, node, body)));
    }

    pub(crate) fn reroute(&mut self, cx: &mut Context) {
        for Change { node, path, earlier } in self.overlay.reroute(cx.now.monotonic) {
            let hello = self.hello_of(cx, node);
            if let (Some(path), Some(cost), Some(hello)) = (&path, earlier, &hello)
                && cx.reach.sessions.is_with(hello)
                && self.migrate(cx, node, path, cost)
            {
                continue;
            }
            self.end_session(cx, node, false);
            if let (Some(path), Some(hello)) = (path, hello) {
                self.begin_anew(cx, hello, path);
            }
        }
        for node in cx.reach.sessions.overdue_migrations(cx.now.monotonic) {
            self.start_over(cx, node);
        }
    }

    /// A relay has no link to the next hop of a path that it was asked to use.
    pub(crate) fn path_broken(
        &mut self,
        cx: &mut Context,
        link: (NodeId, NodeId),
        destination: NodeId,
    ) {
        if self.overlay.path_broken(cx.now.monotonic, link, destination) {
            self.reroute(cx);
        }
        self.old_path_broke(cx, link);
    }

    /// The other end has received everything of `class` that was sent before a migration.
    pub(crate) fn class_migrated(
        &mut self,
        cx: &mut Context,
        node: NodeId,
        migration: u32,
        class: Class,
    ) {
        cx.reach.sessions.class_migrated(node, migration, class);
    }

    /// Migrates to a better path without loss. Returns false if a new session is needed instead.
    fn migrate(&mut self, cx: &mut Context, node: NodeId, path: &[NodeId], cost: Duration) -> bool {
        if cx.config.bugs.has(Bug::MigrateUndrained) {
            cx.reach.sessions.follow(node, path.to_vec());
            return true;
        }
        cx.reach.sessions.migrate(cx.now.monotonic, node, path, cost)
    }

    /// Starts new sessions in place of migrations whose old path uses `link`, because packets there
    /// may be lost.
    pub(crate) fn old_path_broke(&mut self, cx: &mut Context, link: (NodeId, NodeId)) {
        for node in cx.reach.sessions.migrating_over(link) {
            self.start_over(cx, node);
        }
    }

    /// Starts a new session along the current path.
    fn start_over(&mut self, cx: &mut Context, node: NodeId) {
        let path = cx.reach.sessions.path(node).map(<[NodeId]>::to_vec);
        if let (Some(path), Some(hello)) = (path, cx.reach.sessions.hello(node).cloned()) {
            self.end_session(cx, node, false);
            self.begin_anew(cx, hello, path);
        }
    }

    /// Starts a new session along the same path if the current one is with an earlier process of
    /// the node that sent `hello`.
    pub(crate) fn follow_process(&mut self, cx: &mut Context, hello: PeerHello) {
        let path = cx.reach.sessions.path(hello.node).map(<[NodeId]>::to_vec);
        if let Some(path) = path.filter(|_| !cx.reach.sessions.is_with(&hello)) {
            self.end_session(cx, hello.node, false);
            self.begin_anew(cx, hello, path);
        }
    }

    fn begin_anew(&mut self, cx: &mut Context, hello: PeerHello, path: Vec<NodeId>) {
        let node = hello.node;
        cx.reach.sessions.open(hello, path);
        self.introduce(cx, node);
    }

    /// The hello of a node without a session, from a link with it or from its gossip report.
    fn hello_of(&self, cx: &Context, node: NodeId) -> Option<PeerHello> {
        let linked = cx.reach.links.get(&node);
        let Some(report) = self.overlay.report(node) else { return linked.cloned() };
        if let Some(linked) = linked
            && (linked.incarnation != report.incarnation || linked.boot >= report.boot)
        {
            return Some(linked.clone());
        }
        let member = cx.shards.catalog().members.nodes.get(&node)?;
        Some(PeerHello {
            cluster: Some(cx.config.cluster),
            shard_count: cx.config.shard_count,
            node,
            incarnation: report.incarnation,
            boot: report.boot,
            roles: report.roles,
            client: member.client.clone(),
            peer: member.peer.clone(),
            admin: member.admin.clone(),
            gossip: member.gossip.clone(),
            version: report.release.clone(),
            key: member.key.unwrap_or(PeerHello::NO_KEY),
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            format: swarmmq_admin::format::FIRST,
            planned: 0,
            generations: Vec::new(),
            zone: member.zone.clone(),
            join: None,
        })
    }

    /// Handles a packet from a neighbour that concerns only the link.
    pub(crate) fn neighbour_message(&mut self, cx: &mut Context, from: NodeId, body: Bytes) {
        let mut reader = Reader::new(body);
        let (kind, stamp) = match (reader.u8(), reader.u64(), reader.end()) {
            (Ok(kind), Ok(stamp), Ok(())) => (kind, Instant(stamp)),
            _ => return self.malformed += 1,
        };
        match kind {
            PROBE if self.probe_replies.waiting.len() < ECHOES_MAX => {
                let next = tick::after(cx.config.node, cx.now.monotonic);
                cx.timers.set_by(Timer::ProbeReplies, next);
                self.probe_replies.waiting.push((from, stamp, cx.now.monotonic));
            }
            PROBE => {}
            ECHO if stamp <= cx.now.monotonic => {
                self.hops.entry(from).or_default().add(cx.now.monotonic.since(stamp) / 2, 1);
                self.overlay.on_probe_response(
                    cx.now.monotonic,
                    from,
                    cx.now.monotonic.since(stamp),
                );
            }
            _ => self.malformed += 1,
        }
    }

    /// Forwards a packet, or notifies its origin that there is no link to the next hop (safety rule
    /// 22). Nothing is stored.
    pub(crate) fn relay(&mut self, cx: &mut Context, next: NodeId, packet: Packet) {
        let is_router = cx.config.roles & ROLE_ROUTER != 0;
        let (origin, destination) = (packet.origin(), packet.destination());
        if !is_router || !cx.reach.links.contains_key(&next) {
            return self.send(
                cx,
                origin,
                Class::Heartbeat,
                PeerMessage::Broken { destination, next },
            );
        }
        self.relaying.forwarded += 1;
        let recent = self.relaying.recent.entry(next).or_default();
        recent.insert((origin, destination), cx.now.monotonic);
        self.outbox.relayed.push((next, packet));
    }

    /// State of another node, as this one sees it.
    pub(crate) fn state_of(&self, node: NodeId) -> NodeState {
        match self.overlay.liveness(node) {
            Verdict::Alive => NodeState::Alive,
            Verdict::Suspect => NodeState::Suspect,
            Verdict::Dead => NodeState::Dead,
        }
    }

    pub(crate) fn metrics(&self, cx: &Context) -> Vec<Metric> {
        let counters = self.overlay.gossip().counters();
        let refused: u64 = counters.refused.iter().sum();
        let (links, sessions) = (self.overlay.links(), &cx.reach.sessions);
        let open = links.iter().filter(|(_, link)| link.is_open());
        let hops =
            |path: &Option<Vec<NodeId>>| path.as_ref().map_or(0, |path| path.len() - 1) as f64;
        let hop_times = self.hops.iter().map(|(node, times)| (node.0, times.clone().into()));
        vec![
            Metric::of("swarmmq_gossip_sent_total", counters.sent),
            Metric::of("swarmmq_gossip_received_total", counters.received),
            Metric::of("swarmmq_gossip_refused_total", refused),
            Metric::of("swarmmq_packets_relayed_total", self.relaying.forwarded),
            Metric::by(
                "swarmmq_link_rtt_seconds",
                "node",
                open.map(|(node, link)| (node.0, f64::from(link.rtt_us()) / 1e6)),
            ),
            Metric::by(
                "swarmmq_link_throughput_bytes_per_second",
                "node",
                links.narrow().map(|(node, bytes)| (node.0, bytes as f64)),
            ),
            Metric::by(
                "swarmmq_link_received_bytes_total",
                "node",
                self.received.iter().map(|(node, bytes)| (node.0, *bytes as f64)),
            ),
            Metric::by(
                "swarmmq_route_hops",
                "node",
                self.overlay.choices().map(|(node, choice)| (node.0, hops(&choice.path))),
            ),
            Metric::by(
                "swarmmq_route_changes_total",
                "node",
                self.overlay.choices().map(|(node, choice)| (node.0, choice.changes as f64)),
            ),
            Metric::by(
                "swarmmq_route_migrations_total",
                "end",
                [("drained", sessions.migrated as f64), ("aborted", sessions.aborted as f64)],
            ),
            Metric::by(
                "swarmmq_node_slow",
                "node",
                self.overlay.fitness().all().map(|(node, is_slow)| (node.0, f64::from(is_slow))),
            ),
            Metric::histograms("swarmmq_hop_seconds", "node", hop_times),
        ]
    }
}
