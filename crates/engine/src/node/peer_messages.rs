//! Passes each message of another node to the component that it concerns.

use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::id::NodeId;
use swarmmq_replica::{
    shard::{
        Response,
        delivery::{SubscriberId, Taken},
    },
    wire::packet::{Class, Packet},
};

use super::Node;
use crate::{
    context::stored,
    messages::{
        peer::{Health, PeerMessage, Wanted},
        purpose::Requester,
    },
    reports::{details, overview},
    trials,
};

impl Node {
    pub(super) fn packet(&mut self, from: NodeId, packet: Packet) {
        let message = self.peers.packet(&mut self.context, from, packet);
        // The packet may have begun a new session. What that has ended must be over before.
        self.run();
        if let Some((from, message)) = message.filter(|(_, it)| self.accepts(it)) {
            if !message.is_flow() {
                self.want_upkeep();
            }
            self.peer_message(from, message);
        }
    }

    /// Passes a message of another node to the component that it concerns.
    pub(super) fn peer_message(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Generations(shown) => self.generations_received(from, &shown),
            PeerMessage::Consensus(messages) => {
                for (shard, message) in messages.0 {
                    let Some(index) = cx.shards.find(shard) else { continue };
                    if node_of(message.from) == from {
                        cx.shards.get_mut(index).step(cx.now, message);
                    }
                }
            }
            PeerMessage::Heartbeat(heartbeat) => self.peers.heartbeat(cx, from, heartbeat),
            PeerMessage::Request { ticket, shard, request } => {
                if let Some(index) = cx.shards.find(shard) {
                    self.leader.serve(cx, index, Requester::Remote(from, ticket), request);
                }
            }
            PeerMessage::Response { ticket, response } => self.responded(from, ticket, response),
            PeerMessage::Deliver { subscriber, shard, term, deliveries } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let bytes = deliveries.iter().map(|it| it.bytes_max() as u64).sum();
                self.peers.deliveries_arrived(cx, from, bytes);
                let subscriber = SubscriberId(subscriber);
                self.clients.deliver(cx, subscriber, index, (from, term), deliveries);
            }
            PeerMessage::Arrived(bytes) => self.leader.window_moves(cx, from, bytes),
            PeerMessage::Confirmed(bytes) => self.peers.confirmed(from, bytes),
            PeerMessage::Expired { subscriber, shard, term, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let subscriber = SubscriberId(subscriber);
                self.clients.leases_expired(cx, subscriber, index, (from, term), &items);
            }
            PeerMessage::LeaderReports { reports, is_all } => {
                if is_all {
                    self.forwarding.leaderships_reported(cx, from, &reports);
                }
                reports.into_iter().for_each(|it| self.forwarding.leader_reported(cx, from, it));
            }
            PeerMessage::History(message) => self.history.peer_message(cx, from, message),
            PeerMessage::Overrides(versions) => self.overrides.merge(cx, versions),
            PeerMessage::SnapshotWanted { .. }
            | PeerMessage::PartsReceived { .. }
            | PeerMessage::SnapshotPart { .. }
            | PeerMessage::PayloadsWanted { .. }
            | PeerMessage::Payloads { .. } => self.transfer(from, message),
            PeerMessage::Health(health) => self.health_reported(from, health),
            PeerMessage::RecoveryQuery { .. }
            | PeerMessage::SurveyWanted { .. }
            | PeerMessage::OverviewWanted(_)
            | PeerMessage::ClockWanted { .. } => self.peer_request(from, message),
            PeerMessage::RecoveryReply { .. }
            | PeerMessage::Surveyed { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::Details(..)
            | PeerMessage::Overview(..) => self.peer_response(from, message),
            PeerMessage::Problems(_)
            | PeerMessage::Slow(_)
            | PeerMessage::Backlogs(_)
            | PeerMessage::Loads(_)
            | PeerMessage::Trial(_)
            | PeerMessage::Figures(_)
            | PeerMessage::Usage(_)
            | PeerMessage::Stored(_)
            | PeerMessage::Consuming(_)
            | PeerMessage::AddressesUsed(_) => self.peer_report(from, message),
            PeerMessage::Broken { .. }
            | PeerMessage::Barrier { .. }
            | PeerMessage::BarrierReached { .. } => self.path_message(from, message),
        }
    }

    fn responded(&mut self, from: NodeId, ticket: u64, response: Response) {
        let cx = &mut self.context;
        if let Response::Taken(taken, _) = &response {
            self.peers.deliveries_arrived(cx, from, Taken::window_bytes(taken));
        }
        self.forwarding.responded(cx, ticket, from, response);
    }

    /// Takes what another node reports about itself from time to time.
    fn peer_report(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Problems(problems) => {
                self.reports.problems_received(cx.now, from, problems)
            }
            PeerMessage::Slow(is_slow) => {
                self.peers.overlay_mut().set_slow_by_own_report(from, is_slow)
            }
            PeerMessage::Backlogs(backlogs) => self.reports.backlogs_reported(cx, from, backlogs),
            PeerMessage::Loads(report) => cx.loads.reported(from, &report),
            PeerMessage::Trial(report) => trials::reported(cx, from, *report),
            PeerMessage::Figures(table) => cx.indicators.reported(&table),
            PeerMessage::Usage(report) => cx.capacity.reported(from, report),
            PeerMessage::Stored(it) => stored::reported(cx, from, it, self.leader.promised()),
            PeerMessage::Consuming(groups) => {
                let used = groups.into_iter().map(|(address, group)| (address, Some(group)));
                self.operations.consumers_reported(cx, used);
            }
            PeerMessage::AddressesUsed(used) => {
                self.operations.consumers_reported(cx, used.into_iter().map(|it| (it, None)));
            }
            _ => unreachable!("the caller passes only reports"),
        }
    }

    fn path_message(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Broken { destination, next } => {
                self.peers.path_broken(cx, (from, next), destination);
            }
            PeerMessage::Barrier { migration, class } => {
                let message = PeerMessage::BarrierReached { migration, class };
                self.peers.send(cx, from, Class::Heartbeat, message);
            }
            PeerMessage::BarrierReached { migration, class } => {
                self.peers.class_migrated(cx, from, migration, class);
            }
            _ => {}
        }
    }

    fn health_reported(&mut self, from: NodeId, health: Health) {
        let cx = &mut self.context;
        self.peers.health_reported(cx, from, health);
        if health.has_stopped {
            // The node reports that it cannot lead any more, so there is no need to wait for
            // a timeout.
            for index in cx.shards.indices() {
                cx.shards.get_mut(index).lost_node(cx.now, from, true);
            }
        }
    }

    /// Responds to the request of another node.
    fn peer_request(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        let response = match message {
            PeerMessage::RecoveryQuery { ticket, query } => {
                let response =
                    self.operations.respond_to_query(cx, &mut self.storage.writer, &query);
                Some((Class::Settlement, PeerMessage::RecoveryReply { ticket, response }))
            }
            PeerMessage::SurveyWanted { ticket, wanted } => {
                // It may be gone before this node asks it in turn.
                if let (Wanted::Standing { wants_to_stop }, Some(own)) =
                    (&wanted, &mut self.context.wanted_stop)
                {
                    own.others.insert(from, *wants_to_stop);
                }
                if let Wanted::Clock { sent_at } = wanted {
                    let (wall, time) = self.clocks.response(self.context.now.monotonic);
                    let clock = PeerMessage::Clock { sent_at, wall, time };
                    self.peers.send(&self.context, from, Class::Settlement, clock);
                }
                let response = self.respond_to_survey(&wanted);
                Some((Class::Settlement, PeerMessage::Surveyed { ticket, response }))
            }
            PeerMessage::OverviewWanted(search) => {
                if let Some(address) = overview::only_address(&search) {
                    let part = Box::new(details::part(&self.components(), &address));
                    let message = PeerMessage::Details(search.clone(), part);
                    self.context.actions.send(from, Class::Settlement, message);
                }
                let part = Box::new(overview::part(&self.components(), &search));
                Some((Class::Settlement, PeerMessage::Overview(search, part)))
            }
            PeerMessage::ClockWanted { sent_at } => {
                let (wall, time) = self.clocks.response(cx.now.monotonic);
                Some((Class::Heartbeat, PeerMessage::Clock { sent_at, wall, time }))
            }
            _ => None,
        };
        if let Some((class, response)) = response {
            self.peers.send(&self.context, from, class, response);
        }
    }

    /// Takes another node's response to a request of this node.
    fn peer_response(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        let was_requested = match message {
            PeerMessage::RecoveryReply { ticket, response } => {
                self.operations.on_query_response(cx, ticket, from, response)
            }
            PeerMessage::Surveyed { ticket, response } => {
                // With the clock that may have come just before.
                self.set_time(self.clocks.corrected(self.context.now));
                self.operations.surveyed(&mut self.context, ticket, from, response)
            }
            PeerMessage::Details(search, part) => {
                self.reports.overviews.detailed(cx.now.monotonic, from, &search, *part);
                true
            }
            PeerMessage::Overview(search, part) => {
                self.reports.overviews.reported(cx.now.monotonic, from, &search, *part);
                true
            }
            PeerMessage::Clock { sent_at, wall, time } => {
                let leads = cx.leaders.is(cx.shards.cluster(), from);
                let time = time.map(|time| (time, leads));
                self.clocks.responded(cx.now.monotonic, from, sent_at, (wall, time));
                self.history.outdate_view();
                true
            }
            _ => false,
        };
        if !was_requested {
            self.peers.malformed();
        }
    }

    /// Handles the transfer of snapshots and payloads between replicas.
    fn transfer(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::SnapshotWanted { shard } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let parts = cx.shards.quiet_mut(index).send_snapshot(cx.now, from);
                self.peers.send_snapshot(cx, from, shard, parts);
            }
            PeerMessage::PartsReceived { shard, index: of, term, received } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let parts =
                    cx.shards.quiet_mut(index).send_more_parts(cx.now, from, (of, term), received);
                self.peers.send_snapshot(cx, from, shard, parts);
            }
            PeerMessage::SnapshotPart { shard, part } => {
                let Some(index) = cx.shards.find(shard) else { return };
                cx.shards.get_mut(index).receive_snapshot(cx.now, from, &part);
            }
            PeerMessage::PayloadsWanted { shard, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                self.peers.fetch(cx, from, index, items);
            }
            PeerMessage::Payloads { shard, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let log = &mut self.storage.writer;
                cx.shards.get_mut(index).receive_payloads(cx.now, from, items, log);
            }
            _ => {}
        }
    }
}
