//! Simulated links between nodes: one for each pair, with packets in order within a class, and all
//! kinds of failures.
//!
//! When a link is reset, each end notices at its own time. In a black hole neither end notices.
//! What is sent into it waits, as with TCP retransmission, until the hole ends or an end gives up.
//! Soon the other direction stops too, because no data is acknowledged; datagrams still pass there.
//! Not here: the time of each failure (`faults`).

use bytes::Bytes;
use swarmmq_engine::node::{Input, Neighbour};
use swarmmq_protocol::id::NodeId;
use swarmmq_replica::wire::packet::{Class, Packet};

use super::{
    Event, Swarm,
    host::{Arrival, node_id},
    network::Slowness,
};
use crate::{
    checker::paths,
    clock::{MILLISECOND, SECOND},
};

/// Number of packet classes.
const CLASSES: usize = Class::ALL.len();
/// Shortest and longest time between attempts to connect.
const ATTEMPT_PAUSE: (u64, u64) = (20 * MILLISECOND, 400 * MILLISECOND);
/// Time after which an attempt to connect that gets no answer fails.
const ATTEMPT_TIME: u64 = swarmmq_protocol::limits::UNAUTHENTICATED_TIME_MAX.as_nanos() as u64;
/// How long an end waits for data that was sent into a black hole: shortest and longest time.
const PATIENCE: (u64, u64) = (8 * SECOND, 25 * SECOND);
/// How long TCP keeps sending new data without acknowledgements; after that it only retransmits.
const UNCONFIRMED: u64 = 300 * MILLISECOND;
/// Nanoseconds to transmit one byte: 100 MB/s.
const BYTE_TIME: u64 = 10;

/// Two hosts, the lower one first.
pub(super) type Pair = (usize, usize);

/// The pair of `a` and `b`.
pub(super) fn pair(a: usize, b: usize) -> Pair {
    (a.min(b), a.max(b))
}

/// The link between two hosts, with both directions.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// Number of the latest connection; data of earlier ones does not arrive.
    session: u64,
    /// Whether the lower and the higher host consider it open.
    up: [bool; 2],
    /// When each end notices the new connection.
    up_at: [u64; 2],
    /// The connection is broken; the ends may not have noticed yet.
    broken: bool,
    /// Attempts to connect fail at once until then.
    pub(super) cut_until: u64,
    /// For an end that saw the other process end: when it begins to doubt that none runs.
    doubts_at: [Option<u64>; 2],
    /// An attempt to connect is scheduled.
    trying: bool,
    /// Directions to the higher host, and to the lower one.
    directions: [Direction; 2],
}

/// One direction of a link.
#[derive(Debug, Default)]
pub(super) struct Direction {
    /// When the latest packet of each class arrives.
    last_at: [u64; CLASSES],
    /// End of a black hole: packets arrive only after it.
    hole_until: u64,
    /// Start of the black hole.
    hole_since: u64,
    slow: Slowness,
    /// Packets that would arrive from then on are lost with their connection.
    lost_from: u64,
}

impl Direction {
    /// End of the black hole, if it has lasted for `time` already.
    fn waits_until(&self, at: u64, time: u64) -> Option<u64> {
        (self.hole_until > at && at >= self.hole_since + time).then_some(self.hole_until)
    }
}

fn end(pair: Pair, host: usize) -> usize {
    usize::from(host == pair.1)
}

impl Link {
    /// Values that change with each fault or new connection of the link.
    pub(super) fn marks(&self) -> (u64, [bool; 2], u64, [u64; 2], [u64; 2]) {
        let Self { session, up, cut_until, directions: [there, back], .. } = self;
        let holes = [there.hole_until, back.hole_until];
        (*session, *up, *cut_until, holes, [there.slow.until, back.slow.until])
    }

    /// Until when traffic between the two hosts is disturbed: by a fault, or by packets that arrive
    /// more than `usual` later.
    pub(super) fn disturbed_until(&self, usual: u64) -> u64 {
        let direction = |direction: &Direction| {
            let last_at = direction.last_at.iter().max().copied().unwrap_or(0);
            direction
                .hole_until
                .max(direction.slow.until + direction.slow.by)
                .max(last_at.saturating_sub(usual))
        };
        self.directions.iter().map(direction).max().unwrap_or(0).max(self.cut_until)
    }

    fn is_hole(&self, at: u64) -> bool {
        self.directions.iter().any(|direction| direction.hole_until > at)
    }
}

impl Swarm {
    /// Whether one of the two nodes wants a link with the other.
    fn is_wanted(&self, (a, b): Pair) -> bool {
        let wants = |host: usize, other: usize| self.hosts[host].wanted.contains(&other);
        self.hosts[a].is_up() && self.hosts[b].is_up() && (wants(a, b) || wants(b, a))
    }

    /// Handles a node's new list of wanted links.
    pub(super) fn want(&mut self, host: usize, peers: &[Neighbour]) {
        let wanted =
            peers.iter().map(|peer| usize::from(peer.node.0) - 1).filter(|other| *other != host);
        self.hosts[host].wanted = wanted.collect();
        self.connect_all(host);
        let unwanted: Vec<usize> = (0..self.hosts.len())
            .filter(|other| {
                *other != host
                    && self.is_linked(host, *other)
                    && !self.is_wanted(pair(host, *other))
            })
            .collect();
        unwanted.into_iter().for_each(|other| self.break_link(pair(host, other)));
    }

    fn is_linked(&self, host: usize, other: usize) -> bool {
        let pair = pair(host, other);
        self.links.get(&pair).is_some_and(|link| link.up[end(pair, host)])
    }

    /// Connects `host` with all wanted peers that it has no link with.
    pub(super) fn connect_all(&mut self, host: usize) {
        for other in 0..self.hosts.len() {
            if other != host {
                self.retry_connect(pair(host, other));
            }
        }
    }

    fn retry_connect(&mut self, pair: Pair) {
        if !self.is_wanted(pair) {
            return;
        }
        let pause = self.scheduling.between(ATTEMPT_PAUSE.0, ATTEMPT_PAUSE.1);
        let link = self.links.entry(pair).or_default();
        let there = link.session > 0 && !link.broken;
        if !there && !link.trying {
            link.trying = true;
            self.after(pause, Event::ConnectNodes { pair });
        }
    }

    /// Handles an attempt to connect that fails although both processes run.
    fn attempt_failed(&mut self, pair: Pair) {
        for (host, other) in [pair, (pair.1, pair.0)] {
            let link = self.links.get_mut(&pair).expect("the attempt made it");
            let doubts_at = &mut link.doubts_at[end(pair, host)];
            *doubts_at = doubts_at.map(|at| at.min(self.at + ATTEMPT_TIME));
            if doubts_at.take_if(|at| *at <= self.at).is_some() {
                self.arrive(host, Arrival::Input(Input::PeerInDoubt { node: node_id(other) }));
            }
        }
        self.retry_connect(pair);
    }

    /// Lets two hosts try to connect.
    pub(super) fn connect_nodes(&mut self, (a, b): Pair) {
        let pair = (a, b);
        self.links.entry(pair).or_default().trying = false;
        if !self.is_wanted(pair) {
            return;
        }
        let link = &self.links[&pair];
        let stopped = self.hosts[a].paused_until.max(self.hosts[b].paused_until) > self.at;
        if link.cut_until > self.at || link.is_hole(self.at) || stopped {
            return self.attempt_failed(pair);
        }
        let (Some(node_a), Some(node_b)) = (&self.hosts[a].node, &self.hosts[b].node) else {
            return;
        };
        let (hello_a, hello_b) = (node_a.hello(), node_b.hello());
        let (now_a, now_b) = (self.hosts[a].clock.now(self.at), self.hosts[b].clock.now(self.at));
        if node_a.admits(now_a, &hello_b).is_err() || node_b.admits(now_b, &hello_a).is_err() {
            self.note("rejected", a as u64, b as u64, 0);
            // That is how an expelled node learns of a forced recovery.
            for (host, hello) in [(a, hello_b), (b, hello_a)] {
                if !hello.generations.is_empty() {
                    self.arrive(host, Arrival::Input(Input::PeerProven { hello: Box::new(hello) }));
                }
            }
            return self.attempt_failed(pair);
        }
        let delays = [self.latency(), self.latency()];
        self.next_session += 1;
        let session = self.next_session;
        let at = self.at;
        let link = self.links.get_mut(&pair).expect("made above");
        link.session = session;
        link.broken = false;
        link.up_at = delays.map(|delay| at + delay);
        for (direction, to) in [(0, 1), (1, 0)] {
            let direction = &mut link.directions[direction];
            direction.last_at = [link.up_at[to]; CLASSES];
            direction.lost_from = u64::MAX;
        }
        self.note("nodes connect", a as u64, b as u64, session);
        for (host, other, hello) in [(a, b, hello_b), (b, a, hello_a)] {
            let at = self.links[&pair].up_at[end(pair, host)];
            let boot = self.hosts[host].boot;
            self.push(at, Event::LinkUp { host, boot, other, session, hello: Box::new(hello) });
        }
    }

    /// Lets one end notice a new connection. If it considered an earlier one open, that one ends
    /// now.
    pub(super) fn link_up(
        &mut self,
        (host, boot): (usize, u64),
        other: usize,
        session: u64,
        hello: swarmmq_replica::wire::handshake::PeerHello,
    ) {
        let pair = pair(host, other);
        let link = self.links.get_mut(&pair).expect("it was made when they met");
        if self.hosts[host].boot != boot
            || !self.hosts[host].is_up()
            || link.session != session
            || link.broken
        {
            return;
        }
        if std::mem::replace(&mut link.up[end(pair, host)], true) {
            let node = node_id(other);
            self.arrive(host, Arrival::Input(Input::PeerDown { node, gone: false }));
        }
        self.note("link up", host as u64, other as u64, session);
        let others = (0..self.hosts.len()).filter(|it| *it != host && self.is_linked(host, *it));
        if (others.count() + 1) * 2 > self.hosts.len() && !self.are_clocks_ahead() {
            self.is_after_downtime = false;
        }
        self.arrive(host, Arrival::Input(Input::PeerUp { hello: Box::new(hello) }));
    }

    /// Sends a packet to its next hop. `since` is when its origin sent it.
    pub(super) fn send_packet(&mut self, host: usize, to: NodeId, packet: Packet, since: u64) {
        let other = usize::from(to.0).wrapping_sub(1);
        self.trace.bytes(self.at, "packet", (host as u64) << 8 | u64::from(to.0), &packet.body);
        self.count_sent(host, packet.body.len(), false);
        if let Some(what) = paths::packet(self.hosts.len(), node_id(host), to, &packet) {
            self.history.violation("paths", what);
        }
        let latency = self.latency();
        let back = self.scheduling.below(SECOND);
        let pair = pair(host, other);
        let me = end(pair, host);
        let Some(link) = self.links.get_mut(&pair) else { return };
        if !link.up[me] || link.broken {
            return;
        }
        let session = link.session;
        let confirmed_from = link.directions[1 - me].waits_until(self.at, UNCONFIRMED);
        let direction = &mut link.directions[me];
        let mut at =
            self.at + latency + direction.slow.at(self.at) + packet.body.len() as u64 * BYTE_TIME;
        if let Some(opens) = direction.waits_until(self.at, 0).max(confirmed_from) {
            at = at.max(opens + back);
        }
        let last = &mut direction.last_at[usize::from(packet.class.to_u8())];
        *last = at.max(*last);
        let at = *last;
        self.push(at, Event::Packet { host: other, from: host, session, since, packet });
    }

    /// Delivers a packet, unless its connection is broken.
    pub(super) fn packet_arrives(
        &mut self,
        host: usize,
        from: usize,
        session: u64,
        since: u64,
        packet: Packet,
    ) {
        let pair = pair(host, from);
        let Some(link) = self.links.get_mut(&pair) else { return };
        if link.session != session || !link.up[end(pair, host)] {
            return;
        }
        if self.at >= link.directions[end(pair, from)].lost_from {
            return;
        }
        let from = node_id(from);
        self.arrive(host, Arrival::Packet { since, input: Input::Packet { from, packet } });
    }

    /// Sends a datagram, which may be lost or duplicated. Cut links and black holes lose it.
    pub(super) fn send_datagram(&mut self, host: usize, to: NodeId, bytes: Bytes) {
        let other = usize::from(to.0).wrapping_sub(1);
        self.count_sent(host, bytes.len(), true);
        if other >= self.hosts.len() || self.scheduling.chance(self.plan.datagram_loss_permille) {
            return;
        }
        let copies = if self.scheduling.chance(5) { 2 } else { 1 };
        for _ in 0..copies {
            let mut at = self.at + self.latency();
            let pair = pair(host, other);
            if let Some(link) = self.links.get(&pair) {
                let direction = &link.directions[end(pair, host)];
                if link.cut_until > self.at || direction.hole_until > self.at {
                    return;
                }
                at += direction.slow.at(self.at);
            }
            self.push(at, Event::Datagram { host: other, bytes: bytes.clone() });
        }
    }

    /// Breaks the connection between two hosts. Packets on their way may be lost, and each end
    /// notices at its own time.
    pub(super) fn break_link(&mut self, pair: Pair) {
        let delays = [0, 1].map(|_| {
            if self.chaos.chance(800) { self.chaos.below(2) } else { self.chaos.below(3000) }
        });
        self.break_after(pair, delays.map(|delay| delay * MILLISECOND));
    }

    fn break_after(&mut self, pair: Pair, delays: [u64; 2]) {
        let partly = if self.chaos.chance(500) { self.chaos.below(MILLISECOND) } else { 0 };
        let Some(link) = self.links.get_mut(&pair) else { return };
        if link.session == 0 || link.broken {
            return;
        }
        link.broken = true;
        let session = link.session;
        for direction in &mut link.directions {
            direction.lost_from = self.at + partly;
        }
        for (host, other, delay) in [(pair.0, pair.1, delays[0]), (pair.1, pair.0, delays[1])] {
            let boot = self.hosts[host].boot;
            self.after(delay, Event::LinkDown { host, boot, other, session });
        }
    }

    /// Lets one end notice that a connection ended, and check whether the other process ended too.
    pub(super) fn link_down(&mut self, (host, boot): (usize, u64), other: usize, session: u64) {
        let pair = pair(host, other);
        let link = self.links.get_mut(&pair).expect("it was made when they met");
        let current =
            link.session == session && self.hosts[host].boot == boot && self.hosts[host].is_up();
        if current && std::mem::take(&mut link.up[end(pair, host)]) {
            let reachable = link.cut_until <= self.at && !link.is_hole(self.at);
            let gone = reachable && !self.hosts[other].is_up();
            link.doubts_at[end(pair, host)] = gone.then_some(u64::MAX);
            self.note("link down", host as u64, other as u64, u64::from(gone));
            let node = node_id(other);
            self.arrive(host, Arrival::Input(Input::PeerDown { node, gone }));
        }
        self.retry_connect(pair);
    }

    /// Resets the connections of a process that has ended.
    pub(super) fn reset_links(&mut self, host: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let pair = pair(host, other);
            let delay = self.chaos.between(MILLISECOND / 10, 5 * MILLISECOND);
            self.break_after(pair, [delay; 2]);
            if let Some(link) = self.links.get_mut(&pair) {
                link.up[end(pair, host)] = false;
            }
        }
    }

    /// Resets the connection of two hosts and prevents new ones for a while.
    pub(super) fn cut_link(&mut self, pair: Pair, time: u64) {
        let until = self.at + time;
        let link = self.links.entry(pair).or_default();
        link.cut_until = link.cut_until.max(until);
        self.note("link cut", pair.0 as u64, pair.1 as u64, time);
        self.break_link(pair);
    }

    /// Starts a black hole from `from` to `to`; neither end is told. An end that waits too long
    /// gives up.
    pub(super) fn open_hole(&mut self, from: usize, to: usize, time: u64) {
        let pair = pair(from, to);
        let (at, until) = (self.at, self.at + time);
        let link = self.links.entry(pair).or_default();
        let direction = &mut link.directions[end(pair, from)];
        if direction.hole_until <= at {
            direction.hole_since = at;
        }
        direction.hole_until = direction.hole_until.max(until);
        let session = link.session;
        self.note("black hole", from as u64, to as u64, time);
        let patience = self.chaos.between(PATIENCE.0, PATIENCE.1);
        self.after(patience, Event::GiveUp { pair, session });
    }

    /// Ends a connection that has carried nothing for long.
    pub(super) fn give_up(&mut self, pair: Pair, session: u64) {
        let link = &self.links[&pair];
        if link.session == session && link.is_hole(self.at) {
            let delays = [0, 1].map(|_| self.chaos.below(4 * SECOND));
            self.break_after(pair, delays);
        }
    }

    /// Slows one direction down for a while.
    pub(super) fn slow_direction(&mut self, from: usize, to: usize, slowness: Slowness) {
        let pair = pair(from, to);
        self.links.entry(pair).or_default().directions[end(pair, from)].slow = slowness;
    }

    /// Repairs all links. Data that was sent into a black hole is lost with its connection.
    pub(super) fn repair_links(&mut self) {
        let pairs: Vec<Pair> = self.links.keys().copied().collect();
        for pair in pairs {
            let hole = self.links[&pair].is_hole(self.at);
            let link = self.links.get_mut(&pair).expect("listed above");
            link.cut_until = 0;
            for direction in &mut link.directions {
                direction.hole_until = 0;
                direction.slow = Slowness::default();
            }
            if hole {
                self.break_link(pair);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use swarmmq_engine::node::bug::Bugs;

    use super::*;
    use crate::plan::Plan;

    /// Two running hosts with a link; there are no other events.
    fn linked() -> Swarm {
        let mut swarm = Swarm::new(Plan::new(11, Bugs::NONE).with_hosts(2), false);
        swarm.queue.clear();
        swarm.start(0);
        swarm.start(1);
        until(&mut swarm, |swarm| swarm.is_linked(0, 1) && swarm.is_linked(1, 0));
        swarm.hosts[1].inbox.clear();
        swarm
    }

    /// Runs only events about links, until `done`.
    fn until(swarm: &mut Swarm, done: impl Fn(&Swarm) -> bool) {
        while !done(swarm) {
            let (at, event) = swarm.queue.pop().expect("something is still to happen");
            swarm.at = at;
            if !matches!(event, Event::Tick { .. } | Event::Synced { .. } | Event::Start { .. }) {
                swarm.handle_event(event);
            }
        }
    }

    fn packet(class: Class, number: u8) -> Packet {
        Packet::direct(class, node_id(0), node_id(1), Bytes::copy_from_slice(&[number]))
    }

    /// Class and number of the packets that arrived at host 1, in order.
    fn arrived(swarm: &Swarm) -> Vec<(Class, u8)> {
        let packets = swarm.hosts[1].inbox.iter().filter_map(|arrival| match arrival {
            Arrival::Packet { input: Input::Packet { packet, .. }, .. } => {
                Some((packet.class, packet.body[0]))
            }
            _ => None,
        });
        packets.collect()
    }

    fn downs(swarm: &Swarm, host: usize) -> Vec<bool> {
        let inputs = swarm.hosts[host].inbox.iter().filter_map(|arrival| match arrival {
            Arrival::Input(Input::PeerDown { gone, .. }) => Some(*gone),
            _ => None,
        });
        inputs.collect()
    }

    #[test]
    fn packets_keep_their_order_within_a_class_but_not_between_classes() {
        let mut swarm = linked();
        for number in 0..100 {
            let class = Class::ALL[usize::from(number % 2) * 3];
            let at = swarm.at;
            swarm.send_packet(0, node_id(1), packet(class, number), at);
        }
        until(&mut swarm, |swarm| arrived(swarm).len() == 100);
        let all = arrived(&swarm);
        for class in [Class::Heartbeat, Class::Delivery] {
            let of: Vec<u8> =
                all.iter().filter(|(of, _)| *of == class).map(|(_, number)| *number).collect();
            assert!(of.is_sorted() && of.len() == 50, "{of:?}");
        }
        assert!(!all.iter().map(|(_, number)| *number).is_sorted());
    }

    #[test]
    fn a_black_hole_delays_packets_without_closing_the_connection() {
        let mut swarm = linked();
        swarm.open_hole(0, 1, 3 * SECOND);
        let closes = swarm.at + 3 * SECOND;
        for number in 0..10 {
            let at = swarm.at;
            swarm.send_packet(0, node_id(1), packet(Class::Consensus, number), at);
        }
        until(&mut swarm, |swarm| arrived(swarm).len() == 10);
        assert!(swarm.at >= closes);
        assert!(arrived(&swarm).is_sorted());
        assert_eq!(downs(&swarm, 1), [false; 0]);
    }

    #[test]
    fn the_other_direction_of_a_black_hole_stops_without_acknowledgements() {
        let mut swarm = linked();
        swarm.open_hole(1, 0, 3 * SECOND);
        let (began, closes) = (swarm.at, swarm.at + 3 * SECOND);
        swarm.send_packet(0, node_id(1), packet(Class::Consensus, 0), began);
        until(&mut swarm, |swarm| arrived(swarm).len() == 1);
        assert!(swarm.at < began + SECOND, "it is on its way");
        swarm.at = began + UNCONFIRMED;
        swarm.send_packet(0, node_id(1), packet(Class::Consensus, 1), began);
        until(&mut swarm, |swarm| arrived(swarm).len() == 2);
        assert!(swarm.at >= closes);
    }

    #[test]
    fn each_end_notices_a_broken_link_once_and_whether_the_other_process_ended() {
        let mut swarm = linked();
        swarm.cut_link((0, 1), SECOND);
        until(&mut swarm, |swarm| !swarm.is_linked(0, 1) && !swarm.is_linked(1, 0));
        assert_eq!((downs(&swarm, 0), downs(&swarm, 1)), (vec![false], vec![false]));
        until(&mut swarm, |swarm| swarm.is_linked(0, 1) && swarm.is_linked(1, 0));
        swarm.die(0);
        until(&mut swarm, |swarm| !swarm.is_linked(1, 0));
        assert_eq!(downs(&swarm, 1), [false, true]);
    }
}
