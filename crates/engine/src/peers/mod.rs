//! How other nodes are reached: links, sessions, paths, and the messages in both directions.
//!
//! `paths` follows the choice of routes, `session` numbers and orders the packets, `outgoing` packs
//! them. `heartbeats` and `spare_copies` make fewer of them.

pub(crate) mod catch_up_window;
mod heartbeats;
pub(crate) mod join;
pub(crate) mod outgoing;
pub(crate) mod paths;
pub(crate) mod payload_transfer;
mod spare_copies;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::histogram::Histogram;
use swarmmq_catalog::{members::Member, replicas::node_of};
use swarmmq_codec::Field;
use swarmmq_overlay::{Overlay, tick};
use swarmmq_protocol::id::{NodeId, ShardId};
use swarmmq_replica::{
    shard::{
        Response, Shard, Work, credit::WINDOW_BYTES, set::ShardIndex,
        snapshot_receiver::SnapshotRequest,
    },
    time::Now,
    wire::{
        consensus::{Message, MessageKind},
        handshake::PeerHello,
        packet::{Arrived, Class, Packet},
    },
};

use self::{
    catch_up_window::{CatchUpWindows, is_heavy},
    outgoing::has_entries,
    paths::{ProbeReplies, Relaying},
    payload_transfer::{Fetch, Paced},
};
use crate::{
    context::{Context, sessions::SessionMatch, timers::Timer},
    messages::{
        action::Action,
        io::{Config, Neighbour},
        peer::{Health, LeaderReport, PeerMessage, Unreadable},
    },
};

/// Pause between two announcements of a leader.
pub(crate) const ANNOUNCE_PAUSE: Duration = Duration::from_millis(500);

/// Messages for other nodes until the next flush packs them.
#[derive(Debug, Default)]
struct Outbox {
    messages: Vec<(NodeId, Class, PeerMessage)>,
    /// Consensus messages to be packed. The emptied lists stay and keep their capacity, because
    /// nearly every wake-up fills some.
    consensus: BTreeMap<(NodeId, Class), Vec<(ShardId, Message)>>,
    spare_copies: BTreeMap<NodeId, spare_copies::SpareCopies>,
    /// Log entries that wait because the catch-up window of their node is full.
    waiting: BTreeMap<NodeId, Vec<(ShardId, Message)>>,
    catch_up: CatchUpWindows,
    /// Packets to forward for other nodes.
    relayed: Vec<(NodeId, Packet)>,
}

impl Outbox {
    /// Drops everything under way to `node`.
    fn lost(&mut self, node: NodeId) {
        self.messages.retain(|(to, _, _)| *to != node);
        self.consensus.retain(|(to, _), _| *to != node);
        self.spare_copies.remove(&node);
        self.waiting.remove(&node);
        self.catch_up.lost(node);
    }
}

/// Connections to other nodes, and packets between them.
#[derive(Debug)]
pub(crate) struct Peers {
    overlay: Overlay,
    outbox: Outbox,
    fetches: BTreeMap<u64, Fetch>,
    paced: Paced,
    /// Bytes of deliveries received from each leader and not yet confirmed to it.
    arrived: BTreeMap<NodeId, u64>,
    /// Nodes that the server was last asked to keep links with.
    requested_links: Vec<Neighbour>,
    /// The same list, until the next flush passes it on.
    links_changed: Option<Vec<Neighbour>>,
    /// Nodes that have a link but were rejected as members.
    unwanted: BTreeSet<NodeId>,
    followers: heartbeats::Followers,
    relaying: Relaying,
    probe_replies: ProbeReplies,
    /// Disk state that this node announced last.
    announced_health: Health,
    /// Shards whose leader reports are sent at the next flush.
    news: BTreeSet<ShardIndex>,
    /// Malformed packets.
    malformed: u64,
    /// Bytes of packets from each neighbour.
    received: BTreeMap<NodeId, u64>,
    /// Those of them that came from another zone.
    cross_zone_bytes: u64,
    /// Half the round trips of probes, by neighbour.
    hops: BTreeMap<NodeId, Histogram>,
}

impl Peers {
    pub(crate) fn new(config: &Config, now: Now) -> Self {
        Self {
            overlay: paths::overlay(config, now),
            outbox: Outbox::default(),
            fetches: BTreeMap::new(),
            paced: Paced::default(),
            arrived: BTreeMap::new(),
            requested_links: Vec::new(),
            links_changed: None,
            unwanted: BTreeSet::new(),
            followers: BTreeMap::new(),
            relaying: Relaying::default(),
            probe_replies: ProbeReplies::default(),
            announced_health: Health::default(),
            news: BTreeSet::new(),
            malformed: 0,
            received: BTreeMap::new(),
            cross_zone_bytes: 0,
            hops: BTreeMap::new(),
        }
    }

    /// Membership and routes as this node sees them.
    pub(crate) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    pub(crate) fn overlay_mut(&mut self) -> &mut Overlay {
        &mut self.overlay
    }

    /// Bytes of packets from a neighbour since the start.
    pub(crate) fn received_bytes(&self, node: NodeId) -> u64 {
        self.received.get(&node).copied().unwrap_or(0)
    }

    /// Bytes of packets from neighbours in other zones since the start.
    pub(crate) fn cross_zone_bytes(&self) -> u64 {
        self.cross_zone_bytes
    }

    /// Counts a malformed packet or message.
    pub(crate) fn malformed(&mut self) {
        self.malformed += 1;
    }

    /// Queues a message for `to`. Without a path to it, the message is dropped.
    pub(crate) fn send(&mut self, cx: &Context, to: NodeId, class: Class, message: PeerMessage) {
        if cx.reach.reaches(to) {
            self.outbox.messages.push((to, class, message));
        }
    }

    /// Sends a message to all nodes that can be reached.
    fn broadcast(&mut self, cx: &Context, message: &PeerMessage) {
        for node in cx.reach.nodes() {
            self.send(cx, node, Class::Heartbeat, message.clone());
        }
    }

    /// A link is up in both directions.
    pub(crate) fn link_up(&mut self, cx: &mut Context, hello: PeerHello) {
        let node = hello.node;
        if cx.reach.links.contains_key(&node) {
            self.link_down(cx, node, false);
        }
        cx.reach.links.insert(node, hello.clone());
        self.register_members(cx);
        self.overlay.link_opened(cx.now.monotonic, node);
        self.reroute(cx);
        self.follow_process(cx, hello);
        self.ensure_member(cx, node);
    }

    /// A link is down. `gone`: the process at the other end has ended.
    pub(crate) fn link_down(&mut self, cx: &mut Context, node: NodeId, gone: bool) {
        if cx.reach.links.remove(&node).is_none() {
            return;
        }
        self.overlay.link_closed(cx.now.monotonic, node, gone);
        self.report_broken_link(cx, node);
        if gone {
            self.end_session(cx, node, true);
        }
        self.reroute(cx);
        self.old_path_broke(cx, (cx.config.node, node));
    }

    /// Ends the session with `node`, because its path is gone or has changed. Everything under way
    /// is lost.
    fn end_session(&mut self, cx: &mut Context, node: NodeId, gone: bool) {
        if !cx.reach.sessions.close(node) {
            return;
        }
        cx.reach.health.remove(&node);
        self.overlay.set_slow_by_own_report(node, false);
        self.outbox.lost(node);
        self.fetches.retain(|_, fetch| fetch.to != node);
        self.arrived.remove(&node);
        self.followers.remove(&node);
        cx.actions.push(Action::SessionEnded { node, gone });
    }

    /// Sends what the other end of a new session needs at once.
    fn introduce(&mut self, cx: &mut Context, node: NodeId) {
        let led = cx.shards.iter().filter(|shard| shard.is_serving());
        let reports: Vec<LeaderReport> = led.map(leader_report).collect();
        let messages = [
            PeerMessage::LeaderReports { reports, is_all: true },
            PeerMessage::Health(self.announced_health),
            PeerMessage::Arrived(0),
            PeerMessage::ClockWanted { sent_at: cx.now.monotonic },
        ];
        for message in messages {
            self.send(cx, node, Class::Heartbeat, message);
        }
        cx.actions.push(Action::SessionBegun(node));
    }

    /// Takes a packet from a neighbour. Returns the message if the packet is for this node, with
    /// the node that has sent it.
    pub(crate) fn packet(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        packet: Packet,
    ) -> Option<(NodeId, PeerMessage)> {
        self.overlay.packet_received(cx.now.monotonic, from);
        *self.received.entry(from).or_default() += packet.body.len() as u64;
        let is_other = |own| {
            cx.reach.links.get(&from).is_some_and(|it| it.zone.iter().any(|zone| zone != own))
        };
        if cx.config.zone.as_ref().is_some_and(is_other) {
            self.cross_zone_bytes += packet.body.len() as u64;
        }
        match packet.arrive(cx.config.node, from) {
            Ok(Arrived::Here(packet)) if packet.is_between_neighbours() => {
                self.neighbour_message(cx, from, packet.body);
            }
            Ok(Arrived::Here(packet)) => return self.read(cx, packet),
            Ok(Arrived::Onward { next, packet }) => self.relay(cx, next, packet),
            Err(_) => self.malformed += 1,
        }
        None
    }

    fn read(&mut self, cx: &mut Context, packet: Packet) -> Option<(NodeId, PeerMessage)> {
        let origin = packet.origin();
        if !self.is_current_session(cx, origin, &packet) {
            return None;
        }
        let bytes = packet.body.len();
        let message = match PeerMessage::from_bytes(packet.body.clone()) {
            Ok(message) => message,
            Err(error) => {
                self.malformed += 1;
                match PeerMessage::unreadable(packet.body, &error)? {
                    Unreadable::Request { ticket, code } => {
                        let refusal =
                            PeerMessage::Response { ticket, response: Response::Refused(code) };
                        cx.actions.send(origin, Class::Settlement, refusal);
                        return None;
                    }
                    Unreadable::Response { ticket, code } => {
                        PeerMessage::Response { ticket, response: Response::Unknown(code) }
                    }
                }
            }
        };
        if is_heavy(&message)
            || matches!(&message, PeerMessage::Consensus(all) if has_entries(&all.0))
        {
            self.heavy_arrived(cx, origin, bytes);
        }
        Some((origin, message))
    }

    /// Whether a packet belongs to the current session with its origin. If the origin has started a
    /// new session, this node adopts it.
    fn is_current_session(&mut self, cx: &mut Context, origin: NodeId, packet: &Packet) -> bool {
        match cx.reach.sessions.classify(cx.now.monotonic, origin, packet.session) {
            SessionMatch::Current => true,
            SessionMatch::Renewed => {
                let path =
                    cx.reach.sessions.path(origin).map(<[NodeId]>::to_vec).unwrap_or_default();
                self.end_session(cx, origin, false);
                cx.reach.sessions.follow(origin, path);
                self.introduce(cx, origin);
                true
            }
            SessionMatch::Stale { remind } => {
                if remind {
                    let health = PeerMessage::Health(self.announced_health);
                    self.send(cx, origin, Class::Heartbeat, health);
                }
                false
            }
            SessionMatch::Unknown => false,
        }
    }

    /// Confirms received deliveries to the leader, a quarter of its window at a time.
    pub(crate) fn deliveries_arrived(&mut self, cx: &Context, from: NodeId, bytes: u64) {
        let arrived = self.arrived.entry(from).or_default();
        *arrived += bytes;
        if *arrived >= WINDOW_BYTES / 4 {
            let bytes = std::mem::take(arrived);
            self.send(cx, from, Class::Settlement, PeerMessage::Arrived(bytes));
        }
    }

    /// Confirms received log entries, snapshots and payloads to their sender.
    fn heavy_arrived(&mut self, cx: &Context, from: NodeId, bytes: usize) {
        if let Some(bytes) = self.outbox.catch_up.came(from, bytes) {
            self.send(cx, from, Class::Heartbeat, PeerMessage::Confirmed(bytes));
        }
    }

    /// `from` has received `bytes` more of the log entries, snapshots and payloads for it.
    pub(crate) fn confirmed(&mut self, from: NodeId, bytes: u64) {
        self.outbox.catch_up.confirmed(from, bytes);
    }

    /// Stores the disk state of another node.
    pub(crate) fn health_reported(&mut self, cx: &mut Context, from: NodeId, health: Health) {
        cx.reach.health.insert(from, health);
    }

    /// Takes the messages of a shard for its other replicas.
    pub(crate) fn collect(&mut self, cx: &mut Context, index: ShardIndex, work: &mut Work) {
        let shard = cx.shards[index].id();
        for message in work.messages.drain(..) {
            let to = node_of(message.to);
            if !cx.reach.reaches(to) || cx.generations.is_fenced() {
                continue;
            }
            let class = match message.kind {
                MessageKind::Append | MessageKind::Snapshot | MessageKind::AppendResponse => {
                    Class::Consensus
                }
                _ => Class::Heartbeat,
            };
            self.outbox.consensus.entry((to, class)).or_default().push((shard, message));
        }
        for (to, wanted) in work.wanted.drain(..) {
            let message = match wanted {
                SnapshotRequest::State => PeerMessage::SnapshotWanted { shard },
                SnapshotRequest::Parts { index, term, received } => {
                    PeerMessage::PartsReceived { shard, index, term, received }
                }
                SnapshotRequest::Payloads(items) => PeerMessage::PayloadsWanted { shard, items },
            };
            self.send(cx, to, Class::Bulk, message);
        }
    }

    /// The next flush announces this shard, if this node leads it.
    pub(crate) fn announce_soon(&mut self, shard: ShardIndex) {
        self.news.insert(shard);
    }

    /// Announces a shard again if more replicas are in sync than its last report says. The first
    /// report of a leader needs only a majority, so it usually lacks one.
    pub(crate) fn announce_if_caught_up(&mut self, cx: &Context, shard: ShardIndex) {
        let lacking = cx.leaders.report(shard).filter(|it| it.in_sync.len() < it.voters.len());
        if lacking.is_some_and(|it| it.in_sync.len() < cx.shards[shard].in_sync().len()) {
            self.announce_soon(shard);
        }
    }

    /// Announces the state of this node's disk and the shards that it leads, where these have
    /// changed.
    pub(crate) fn announce_news(&mut self, cx: &mut Context) {
        if cx.disk != self.announced_health {
            self.announced_health = cx.disk;
            self.broadcast(cx, &PeerMessage::Health(cx.disk));
        }
        let reports = report_led(cx, std::mem::take(&mut self.news));
        if !reports.is_empty() {
            self.broadcast(cx, &PeerMessage::LeaderReports { reports, is_all: false });
        }
    }

    /// Announces all shards that this node leads, every [`ANNOUNCE_PAUSE`].
    ///
    /// * `wants_clocks`: the clocks of the other nodes are to be compared again.
    pub(crate) fn announce_all(&mut self, cx: &mut Context, wants_clocks: bool) {
        cx.timers.set(Timer::Leaderships, tick::within(cx.me(), cx.now.monotonic, ANNOUNCE_PAUSE));
        self.outbox.catch_up.tick(cx.now.monotonic);
        for node in cx.reach.links.keys().copied().collect::<Vec<_>>() {
            self.ensure_member(cx, node);
        }
        if wants_clocks {
            self.broadcast(cx, &PeerMessage::ClockWanted { sent_at: cx.now.monotonic });
        }
        let reports = report_led(cx, cx.shards.indices());
        self.broadcast(cx, &PeerMessage::LeaderReports { reports, is_all: true });
    }

    /// Requests links with all members. Outdated membership is better than none: after a full
    /// restart, no leader exists until the members named in the log have connected.
    pub(crate) fn want_links(&mut self, cx: &Context) {
        let members = &cx.shards.catalog().members.nodes;
        let wanted = |(node, member): (&NodeId, &Member)| {
            let (peer, gossip) = (member.peer.clone(), member.gossip.clone());
            (*node != cx.config.node).then_some(Neighbour { node: *node, peer, gossip })
        };
        let links: Vec<Neighbour> = members.iter().filter_map(wanted).collect();
        if self.requested_links != links {
            self.requested_links.clone_from(&links);
            self.links_changed = Some(links);
        }
    }
}

/// Reports on those of these shards that this node leads.
fn report_led(cx: &mut Context, shards: impl IntoIterator<Item = ShardIndex>) -> Vec<LeaderReport> {
    let mut reports = Vec::new();
    for index in shards.into_iter().filter(|index| cx.shards[*index].is_serving()) {
        let report = leader_report(&cx.shards[index]);
        cx.leaders.store_report(index, report.clone());
        reports.push(report);
    }
    reports
}

/// What a leader tells all nodes about its shard.
fn leader_report(shard: &Shard) -> LeaderReport {
    let membership = shard.membership();
    LeaderReport {
        shard: shard.id(),
        term: shard.term(),
        applied: shard.state().applied,
        voters: membership.voters.clone(),
        learners: membership.learners.clone(),
        is_settled: shard.is_group_settled(),
        in_sync: shard.in_sync(),
    }
}

#[cfg(test)]
impl Peers {
    pub(crate) fn relayed_total(&self) -> u64 {
        self.relaying.forwarded
    }

    pub(crate) fn malformed_total(&self) -> u64 {
        self.malformed
    }
}
