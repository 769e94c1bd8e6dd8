//! Tests of several nodes over a simulated network without random faults: membership, elections,
//! crashes and shard moves.

use swarmmq_admin::{
    roles::ROLE_INGRESS,
    status::{NodeState, ProblemKind},
};
use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::{frame::Availability, generation::Generation, handshake};
use swarmmq_replica::{
    journal::{Journal, MemoryFiles},
    wire::{handshake::PeerHello, packet::Class},
};

use super::*;
use crate::messages::peer::Health;

struct Host {
    config: Config,
    node: Option<Node>,
    journal: Journal<MemoryFiles>,
    disk: BTreeMap<u32, Vec<u8>>,
    generations: Option<Bytes>,
    damaged_segments: BTreeSet<u32>,
    inboxes: BTreeMap<ConnectionId, (FrameReader, VecDeque<(u64, Frame)>)>,
    /// Duration of each event loop turn, the earliest time of the next one, and the inputs that
    /// wait for it.
    iteration_time: Duration,
    next_iteration: Instant,
    waiting: Vec<Input>,
    /// Milliseconds by which its wall clock is ahead.
    off_ms: i64,
}

impl Host {
    /// What its clocks show.
    fn clocks(&self, now: Now) -> Now {
        Now { wall: WallTime(now.wall.0.saturating_add_signed(self.off_ms)), ..now }
    }
}

/// Nodes, the links between them, and one clock.
struct Cluster {
    hosts: BTreeMap<NodeId, Host>,
    now: Now,
    packets: VecDeque<(NodeId, NodeId, Packet)>,
    /// Datagrams in flight. Where a link is cut, none pass.
    datagrams: VecDeque<(NodeId, NodeId, Bytes)>,
    links: BTreeSet<(NodeId, NodeId)>,
    /// Direction in which packets are delayed, and the packets that wait there.
    slow: Option<(NodeId, NodeId)>,
    late: VecDeque<(NodeId, NodeId, Packet)>,
    next: u64,
    segment_bytes: u32,
    /// What the nodes have done, without what carries it.
    counts: counts::Counts,
}

fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

impl Cluster {
    fn new(count: u16) -> Self {
        Self::with_segments(count, SEGMENT)
    }

    fn with_segments(count: u16, segment_bytes: u32) -> Self {
        let now = Now { monotonic: Instant(1_000_000_000), wall: WallTime(1_000_000) };
        let mut cluster = Self {
            hosts: BTreeMap::new(),
            now,
            packets: VecDeque::new(),
            datagrams: VecDeque::new(),
            links: BTreeSet::new(),
            slow: None,
            late: VecDeque::new(),
            next: 1,
            segment_bytes,
            counts: Default::default(),
        };
        for node in 1..=count {
            cluster.add(node, 7);
        }
        cluster
    }

    fn add(&mut self, number: u16, roles: u8) {
        let node = NodeId(number);
        let config = Config {
            node,
            incarnation: 90 + u64::from(number),
            founder: number == 1,
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            roles,
            secret: PrivateKey::new([number as u8; 32]),
            seed: 7 + u64::from(number),
            addresses: Addresses { client: format!("client{number}"), ..Addresses::default() },
            cache_bytes_max: 1 << 20,
            segment_bytes: self.segment_bytes,
            ..config()
        };
        let (disk, inboxes) = (BTreeMap::new(), BTreeMap::new());
        let (iteration_time, next_iteration, waiting) = (Duration::ZERO, Instant(0), Vec::new());
        self.hosts.insert(
            node,
            Host {
                config,
                node: None,
                journal: Journal::new(MemoryFiles::default()),
                disk,
                generations: None,
                damaged_segments: BTreeSet::new(),
                inboxes,
                iteration_time,
                next_iteration,
                waiting,
                off_ms: 0,
            },
        );
        self.start(node);
    }

    /// Starts the process of a node, without links.
    fn start_alone(&mut self, node: NodeId) {
        let host = self.hosts.get_mut(&node).unwrap();
        host.config.boot += 1;
        host.journal = Journal::new(std::mem::take(host.journal.files()));
        let now = host.clocks(self.now);
        let restored = host.node.insert(restore_as(host.config.clone(), &host.disk, now).unwrap());
        restored.restore_damaged_segments(host.damaged_segments.clone());
        if let Some(stored) = host.generations.clone() {
            self.node(node).restore_generations(stored).unwrap();
        }
    }

    fn start(&mut self, node: NodeId) {
        self.start_alone(node);
        let others: Vec<NodeId> = self
            .hosts
            .iter()
            .filter(|(id, host)| **id != node && host.node.is_some())
            .map(|(id, _)| *id)
            .collect();
        others.into_iter().for_each(|other| self.link(node, other));
    }

    fn link(&mut self, a: NodeId, b: NodeId) {
        self.links.insert(pair(a, b));
        for (of, to) in [(a, b), (b, a)] {
            let hello = self.node(of).hello();
            let now = self.hosts[&to].clocks(self.now);
            self.node(to).admits(now, &hello).unwrap();
            self.input(to, Input::PeerUp { hello: Box::new(hello) });
        }
    }

    /// Ends the node's process. Unsynced data would be lost, but these tests sync everything.
    fn kill(&mut self, node: NodeId) {
        let host = self.hosts.get_mut(&node).unwrap();
        host.node = None;
        host.inboxes.clear();
        host.waiting.clear();
        self.packets.retain(|(from, to, _)| *from != node && *to != node);
        let gone: Vec<NodeId> = self.hosts.keys().copied().filter(|other| *other != node).collect();
        for other in gone {
            if self.links.remove(&pair(node, other)) && self.hosts[&other].node.is_some() {
                self.input(other, Input::PeerDown { node, gone: true });
            }
        }
    }

    /// Cuts the link between two nodes. Both notice.
    fn cut(&mut self, a: NodeId, b: NodeId) {
        self.links.remove(&pair(a, b));
        self.packets.retain(|(from, to, _)| pair(*from, *to) != pair(a, b));
        self.input(a, Input::PeerDown { node: b, gone: false });
        self.input(b, Input::PeerDown { node: a, gone: false });
    }

    fn node(&mut self, node: NodeId) -> &mut Node {
        self.hosts.get_mut(&node).unwrap().node.as_mut().expect("it runs")
    }

    fn input(&mut self, node: NodeId, input: Input) {
        let now = self.hosts[&node].clocks(self.now);
        let node = self.hosts.get_mut(&node).unwrap().node.as_mut().expect("it runs");
        self.counts.add(|| node.handle(now, input));
    }

    /// Passes an input to a node. It waits if the node is busy, and is lost if the node is down.
    fn arrive(&mut self, node: NodeId, input: Input) {
        let host = self.hosts.get_mut(&node).unwrap();
        let now = host.clocks(self.now);
        match &mut host.node {
            Some(_) if host.next_iteration > self.now.monotonic => host.waiting.push(input),
            Some(runs) => self.counts.add(|| runs.handle(now, input)),
            None => {}
        }
    }

    /// Runs everything that can happen without time passing.
    fn run(&mut self) {
        for _ in 0..10_000 {
            let mut quiet = true;
            for (id, host) in &mut self.hosts {
                let now = host.clocks(self.now);
                let Some(node) = &mut host.node else { continue };
                if host.next_iteration > self.now.monotonic {
                    continue;
                }
                host.next_iteration = self.now.monotonic + host.iteration_time;
                for input in std::mem::take(&mut host.waiting) {
                    self.counts.add(|| node.handle(now, input));
                }
                let mut effects = Effects::default();
                self.counts.add(|| node.flush(now, &mut effects));
                host.generations = effects.generations.or(host.generations.take());
                effects.damaged_segments.into_iter().for_each(|it| host.damaged_segments = it);
                for (to, packet) in effects.packets {
                    assert!(
                        self.links.contains(&pair(*id, to)),
                        "a packet from {id:?} to {to:?} without a link"
                    );
                    self.packets.push_back((*id, to, packet));
                }
                let datagrams = effects.datagrams.into_iter();
                self.datagrams.extend(datagrams.map(|(to, bytes)| (*id, to, bytes)));
                if let Some(append) = effects.append {
                    quiet = false;
                    for write in &append.writes {
                        let file = host
                            .disk
                            .entry(write.segment)
                            .or_insert_with(|| vec![0; self.segment_bytes as usize]);
                        file[write.offset as usize..write.offset as usize + write.length()]
                            .copy_from_slice(&write.to_bytes());
                    }
                    self.counts.add(|| node.handle(now, Input::Synced { batch: append.batch }));
                }
                let mut responses = Vec::new();
                effects
                    .journal
                    .into_iter()
                    .for_each(|command| host.journal.handle(command, &mut responses));
                quiet &= responses.is_empty();
                responses
                    .into_iter()
                    .for_each(|response| node.handle(now, Input::Journal(response)));
                for read in effects.reads {
                    quiet = false;
                    let result = host.disk.get(&read.position.segment).map(|file| {
                        let bytes = &file[read.position.offset as usize..];
                        Bytes::copy_from_slice(&bytes[..(read.length as usize).min(bytes.len())])
                    });
                    let result = result.ok_or_else(|| "the file is missing".to_owned());
                    node.handle(now, Input::Read { ticket: read.ticket, result });
                }
                for segment in effects.release {
                    host.disk.remove(&segment);
                }
                for (connection, bytes) in effects.sends {
                    let Some((reader, inbox)) = host.inboxes.get_mut(&connection) else { continue };
                    reader.set_authenticated();
                    reader.buffer().extend_from_slice(&bytes);
                    while let Some((header, body)) = reader.next_frame().unwrap() {
                        inbox
                            .push_back((header.request, Frame::decode(header.kind, body).unwrap()));
                    }
                }
            }
            while let Some((from, to, packet)) = self.packets.pop_front() {
                quiet = false;
                if self.slow == Some((from, to)) {
                    self.late.push_back((from, to, packet));
                } else {
                    self.arrive(to, Input::Packet { from, packet });
                }
            }
            while let Some((from, to, bytes)) = self.datagrams.pop_front() {
                if self.links.contains(&pair(from, to)) {
                    self.arrive(to, Input::Datagram { bytes });
                }
            }
            if quiet {
                return;
            }
        }
        panic!("the nodes never come to rest");
    }

    fn pass(&mut self, duration: Duration) {
        let until = self.now.monotonic + duration;
        while self.now.monotonic < until {
            self.now.monotonic = self.now.monotonic + Duration::from_millis(10);
            self.now.wall = self.now.wall.plus(Duration::from_millis(10));
            self.run();
        }
    }

    /// Lets time pass until `test` holds.
    fn until(&mut self, what: &str, most: Duration, mut test: impl FnMut(&mut Self) -> bool) {
        let until = self.now.monotonic + most;
        self.run();
        while !test(self) {
            assert!(self.now.monotonic < until, "not within {most:?}: {what}");
            self.pass(Duration::from_millis(10));
        }
    }

    fn is_healthy(&self) -> bool {
        let nodes: Vec<&Node> = self.hosts.values().filter_map(|host| host.node.as_ref()).collect();
        let stores = nodes.iter().filter(|node| node.context.config.roles & 4 != 0).count();
        let copies = if stores < 3 { 1 } else { 3 };
        nodes.iter().all(|node| node.report().ready)
            && (0..=SHARDS as usize).all(|index| {
                nodes.iter().any(|node| {
                    let shard = &node.context.shards[index];
                    let in_sync = shard.in_sync();
                    let synced = shard
                        .membership()
                        .voters
                        .iter()
                        .filter(|voter| in_sync.contains(voter))
                        .count();
                    let whole = shard.membership().voters.len() == copies || shard.is_clusters();
                    shard.is_serving() && synced >= copies && whole
                })
            })
    }

    fn leader(&self, shard: ShardId) -> NodeId {
        let serves = |node: &Node| {
            node.context.shards.iter().any(|one| one.id() == shard && one.is_serving())
        };
        let leads = |host: &&Host| host.node.as_ref().is_some_and(serves);
        self.hosts.values().find(leads).expect("the shard has a leader").config.node
    }

    fn connect(&mut self, node: NodeId) -> (NodeId, ConnectionId) {
        self.connect_as(node, handshake::Purpose::All, &[]).0
    }

    /// Connects a client that carries `generations`. Also returns what the welcome announced.
    fn connect_as(
        &mut self,
        node: NodeId,
        purpose: handshake::Purpose,
        generations: &[Generation],
    ) -> ((NodeId, ConnectionId), Availability) {
        self.connect_with(node, (root_credential(), purpose), generations)
    }

    fn connect_with(
        &mut self,
        node: NodeId,
        (credential, purpose): (handshake::Credential, handshake::Purpose),
        generations: &[Generation],
    ) -> ((NodeId, ConnectionId), Availability) {
        let connection = ConnectionId(self.next);
        self.next += 1;
        self.hosts
            .get_mut(&node)
            .unwrap()
            .inboxes
            .insert(connection, (FrameReader::new(), VecDeque::new()));
        self.input(node, Input::Connected { connection, nonce: [3; 32], source: HERE });
        let mut out = BytesMut::new();
        let mut handshake = ClientHandshake::begin(
            credential,
            purpose,
            Default::default(),
            [4; 32],
            None,
            &mut out,
        );
        handshake.carry(generations);
        loop {
            self.bytes(node, connection, &mut out);
            for (request, frame) in self.take((node, connection)) {
                let mut bytes = BytesMut::new();
                frame.encode(request, &mut bytes);
                let mut reader = FrameReader::new();
                reader.buffer().extend_from_slice(&bytes);
                let (header, body) = reader.next_frame().unwrap().unwrap();
                if let Some(ready) = handshake.frame(header, body, &mut out).unwrap() {
                    return ((node, connection), ready.welcome.availability);
                }
            }
        }
    }

    fn bytes(&mut self, node: NodeId, connection: ConnectionId, bytes: &mut BytesMut) {
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(&bytes.split());
        while let Some((header, body)) = reader.next_frame().unwrap() {
            self.input(node, Input::Frame { connection, header, body });
        }
        self.run();
    }

    fn take(&mut self, client: (NodeId, ConnectionId)) -> Vec<(u64, Frame)> {
        self.hosts
            .get_mut(&client.0)
            .unwrap()
            .inboxes
            .get_mut(&client.1)
            .unwrap()
            .1
            .drain(..)
            .collect()
    }

    fn send(&mut self, client: (NodeId, ConnectionId), frame: &Frame) -> u64 {
        let request = self.next;
        self.next += 1;
        let mut bytes = BytesMut::new();
        frame.encode(request, &mut bytes);
        self.bytes(client.0, client.1, &mut bytes);
        request
    }

    fn response(&mut self, client: (NodeId, ConnectionId), request: u64) -> Option<Frame> {
        let inbox =
            &mut self.hosts.get_mut(&client.0).unwrap().inboxes.get_mut(&client.1).unwrap().1;
        let at = inbox.iter().position(|(of, _)| *of == request)?;
        inbox.remove(at).map(|(_, frame)| frame)
    }

    /// Sends a request and lets time pass until the response arrives.
    fn request(&mut self, client: (NodeId, ConnectionId), frame: &Frame) -> Frame {
        let request = self.send(client, frame);
        self.wait_for(client, request).unwrap_or_else(|| panic!("no answer to {frame:?}"))
    }

    fn wait_for(&mut self, client: (NodeId, ConnectionId), request: u64) -> Option<Frame> {
        for _ in 0..1_500 {
            if let Some(response) = self.response(client, request) {
                return Some(response);
            }
            self.pass(Duration::from_millis(10));
        }
        None
    }

    fn deliveries(&mut self, client: (NodeId, ConnectionId)) -> Vec<DeliverItem> {
        let frames = self.take(client).into_iter();
        frames
            .flat_map(|(_, frame)| {
                if let Frame::Deliver(deliver) = frame { singles(&deliver) } else { Vec::new() }
            })
            .collect()
    }

    fn make(&mut self, client: (NodeId, ConnectionId), address: &str) {
        let response = self.request(client, &resolve(address, Order::Total));
        assert!(matches!(response, Frame::Resolved(_)), "{response:?}");
    }

    /// Creates an address of order `key` or `none` in all shards.
    fn make_spread(&mut self, client: (NodeId, ConnectionId), address: &str, order: Order) {
        let response = self.request(client, &create_spread(address, order));
        assert_eq!(response, Frame::Response(Response::ok()));
    }

    fn join(
        &mut self,
        client: (NodeId, ConnectionId),
        address: &str,
        group: &str,
        consumer: u128,
        credit: u32,
    ) {
        let response = self.request(client, &subscribe(address, group, consumer, credit, vec![]));
        assert!(matches!(response, Frame::Subscribed(_)), "{response:?}");
    }

    fn publish(
        &mut self,
        client: (NodeId, ConnectionId),
        sender: &mut Sender,
        address: &str,
    ) -> bool {
        self.publish_with(client, sender, address, None)
    }

    fn publish_with(
        &mut self,
        client: (NodeId, ConnectionId),
        sender: &mut Sender,
        address: &str,
        key: Option<&str>,
    ) -> bool {
        self.publish_frames(client, sender.next_frames(address, key, 10))
    }

    fn publish_frames(
        &mut self,
        client: (NodeId, ConnectionId),
        (open, frame): (Option<Frame>, Frame),
    ) -> bool {
        if let Some(open) = open {
            assert_eq!(self.request(client, &open), Frame::Response(Response::ok()));
        }
        let Frame::Published(Published { runs }) = self.request(client, &frame) else { panic!() };
        assert_eq!(runs[0].outcome, Outcome::Ok, "{runs:?}");
        runs[0].duplicate
    }
}

fn restore_as(
    config: Config,
    disk: &BTreeMap<u32, Vec<u8>>,
    now: Now,
) -> Result<Node, ReplayError> {
    let mut recovery =
        Recovery::new(config.log(), disk.keys().copied().collect()).starting_after_gaps();
    let mut restore = Node::replay(config);
    restore.segments(&recovery);
    for sequence in recovery.order().to_vec() {
        recovery.segment(sequence, &disk[&sequence], &mut |record| restore.record(&record));
    }
    restore.finish(&recovery.finish(), now, &mut |position, length| {
        let (from, file) = (position.offset as usize, disk.get(&position.segment).ok_or("gone")?);
        Ok(Bytes::copy_from_slice(&file[from..from + length as usize]))
    })
}

fn resolve(address: &str, order: Order) -> Frame {
    Frame::Resolve(Resolve {
        address: Address::parse(address).unwrap(),
        create: true,
        order: Some(order),
        publishes: false,
        outdated: 0,
        deadline: DEADLINE,
    })
}

const HEALTHY_WITHIN: Duration = Duration::from_secs(3);

fn healthy(count: u16) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    cluster
}

/// A healthy cluster in which only faults move leaders.
fn without_planner(count: u16) -> Cluster {
    let mut cluster = healthy(count);
    let client = cluster.connect(NodeId(1));
    let off = AdminRequest::SettingSet { name: "placement.planner".into(), value: "false".into() };
    assert_eq!(administrate(&mut cluster, client, off), None);
    cluster
}

#[test]
fn five_empty_nodes_form_a_cluster_with_three_replicas_of_each_shard() {
    let mut cluster = healthy(5);
    cluster.pass(Duration::from_millis(200));
    for shard in 0..SHARDS {
        let holders: Vec<NodeId> = cluster
            .hosts
            .values()
            .filter(|host| host.node.as_ref().unwrap().context.shards[shard as usize].is_replica())
            .map(|host| host.config.node)
            .collect();
        assert_eq!(holders.len(), 3, "shard {shard} on {holders:?}");
        let leader = cluster.leader(ShardId(shard));
        let voters =
            cluster.node(leader).context.shards[shard as usize].membership().voters.clone();
        assert_eq!(voters.into_iter().map(node_of).collect::<Vec<_>>(), holders);
    }
}

#[test]
fn any_node_accepts_producers_and_consumers_of_any_shard() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    for node in 1..=5 {
        let client = cluster.connect(NodeId(node));
        cluster.make(client, "a");
        assert!(!cluster.publish(client, &mut sender, "a"));
    }
    let mut got = Vec::new();
    for node in 1..=5 {
        let client = cluster.connect(NodeId(node));
        let group = format!("g{node}");
        cluster.join(client, "a", &group, 1, 10);
        cluster.pass(Duration::from_millis(20));
        let items = cluster.deliveries(client);
        let all: Vec<&DeliverItem> = items.iter().collect();
        if !all.is_empty() {
            let Frame::Settled(settled) =
                cluster.request(client, &settle(1, &all, SettleAction::Ack))
            else {
                panic!()
            };
            assert!(settled.runs.iter().all(|run| run.outcome == Outcome::Ok), "{settled:?}");
        }
        got.push(items.len());
    }
    assert_eq!(
        got,
        [5, 0, 0, 0, 0],
        "the first group gets what there is, later ones begin at the end"
    );
}

#[test]
fn a_killed_leader_causes_neither_lost_nor_duplicate_messages() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let gateway = NodeId(if leader == NodeId(1) { 2 } else { 1 });
    let client = cluster.connect(gateway);
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 100);
    for _ in 0..5 {
        cluster.publish(client, &mut sender, "a");
    }
    let held = cluster.deliveries(client);
    assert_eq!(held.len(), 5);
    cluster.kill(leader);
    let began = cluster.now.monotonic;
    cluster.publish(client, &mut sender, "a");
    let gap = cluster.now.monotonic.since(began);
    assert!(gap < Duration::from_millis(300), "{gap:?} without a leader, though its end was seen");
    // The consumer keeps its messages: it can settle them, and they are not redelivered.
    cluster.pass(Duration::from_millis(100));
    let all: Vec<&DeliverItem> = held.iter().collect();
    let Frame::Settled(settled) = cluster.request(client, &settle(1, &all, SettleAction::Ack))
    else {
        panic!()
    };
    assert!(settled.runs.iter().all(|run| run.outcome == Outcome::Ok), "{settled:?}");
    cluster.pass(Duration::from_secs(5));
    let more = cluster.deliveries(client);
    assert_eq!(
        more.iter().map(|item| (item.offset.0, item.attempt.0)).collect::<Vec<_>>(),
        [(held.len() as u64, 1)]
    );
    // The old leader returns and catches up.
    cluster.start(leader);
    cluster.until("healthy again", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    let digests: BTreeSet<[u8; 32]> = cluster
        .hosts
        .values()
        .map(|host| &host.node.as_ref().unwrap().context.shards[shard.0 as usize])
        .filter(|shard| shard.is_replica())
        .map(|shard| shard.state().digest())
        .collect();
    assert_eq!(digests.len(), 1);
}

#[test]
fn a_previous_gateway_does_not_release_messages_delivered_via_another() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let leader = cluster.leader(sender.shard("a", None, false));
    let edges: Vec<NodeId> = (1..=5).map(NodeId).filter(|node| *node != leader).collect();
    let before = cluster.connect(edges[0]);
    cluster.make(before, "a");
    cluster.join(before, "a", "g", 1, 0);
    // The consumer moves without the first gateway noticing. Then its connection to the second one
    // breaks, too.
    let after = cluster.connect(edges[1]);
    cluster.join(after, "a", "g", 1, 10);
    cluster.publish(after, &mut sender, "a");
    let held = cluster.deliveries(after);
    assert_eq!(held.len(), 1);
    cluster.input(after.0, Input::Disconnected { connection: after.1 });
    cluster.cut(edges[0], leader);
    cluster.pass(Duration::from_millis(50));
    cluster.link(edges[0], leader);
    cluster.pass(Duration::from_millis(200));
    let other = cluster.connect(leader);
    cluster.join(other, "a", "g", 2, 10);
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.deliveries(other), []);
    let item = &held[0];
    let claim = vec![Held { shard: item.shard, offset: item.offset, attempt: item.attempt }];
    let back = cluster.connect(edges[2]);
    let Frame::Subscribed(found) = cluster.request(back, &subscribe("a", "g", 1, 10, claim)) else {
        panic!()
    };
    assert_eq!(found.lost, []);
}

#[test]
fn an_isolated_leader_commits_nothing_and_the_majority_continues() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let others: Vec<NodeId> = (1..=5).map(NodeId).filter(|node| *node != leader).collect();
    let inside = cluster.connect(leader);
    let outside = cluster.connect(others[0]);
    cluster.make(outside, "a");
    cluster.publish(outside, &mut sender, "a");
    for other in others {
        cluster.cut(leader, other);
    }
    let next = sender.upcoming(shard, "a");
    let frame = publish(shard, [sender.seal(shard, "a", None, next, 10)]);
    let lost = cluster.send(inside, &frame);
    cluster.publish(outside, &mut sender, "a");
    cluster.pass(Duration::from_secs(15));
    let Some(Frame::Published(published)) = cluster.response(inside, lost) else {
        panic!("it has to end")
    };
    assert_eq!(published.runs[0].outcome, Outcome::Unknown, "{published:?}");
}

#[test]
fn all_messages_survive_when_all_nodes_are_killed_at_once() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    for _ in 0..20 {
        cluster.publish(client, &mut sender, "a");
    }
    for node in (1..=5).map(NodeId) {
        cluster.kill(node);
    }
    for node in (1..=5).map(NodeId) {
        cluster.start(node);
    }
    cluster.until("healthy again", Duration::from_secs(5), |cluster| cluster.is_healthy());
    let client = cluster.connect(NodeId(3));
    cluster.join(client, "a", "g", 1, 100);
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.deliveries(client).len(), 20);
}

/// Regression test: two of three nodes restarted and knew only the address of the third, which
/// stayed down. Without a leader they never learned each other's address.
#[test]
fn a_restarted_node_connects_to_the_members_listed_in_its_log() {
    let mut cluster = healthy(3);
    for node in (1..=3).map(NodeId) {
        cluster.kill(node);
    }
    for node in [NodeId(2), NodeId(3)] {
        let host = &cluster.hosts[&node];
        let mut alone = restore_as(host.config.clone(), &host.disk, cluster.now).unwrap();
        let mut effects = Effects::default();
        alone.flush(cluster.now, &mut effects);
        let wanted = effects.peers.expect("it says so at once").into_iter().map(|peer| peer.node);
        let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|other| *other != node).collect();
        assert_eq!(wanted.collect::<Vec<_>>(), others);
    }
}

#[test]
fn new_nodes_receive_replicas_with_all_their_messages() {
    let mut cluster = healthy(3);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    let addresses = ["a", "b", "c", "d", "e", "f"];
    for address in addresses {
        cluster.make(client, address);
        for _ in 0..5 {
            cluster.publish(client, &mut sender, address);
        }
    }
    cluster.add(4, 7);
    cluster.add(5, 7);
    let moved = |cluster: &mut Cluster| {
        let of = |node: u16| cluster.hosts[&NodeId(node)].node.as_ref().unwrap();
        let holds = |node: u16| {
            (0..SHARDS as usize).any(|index| of(node).context.shards[index].is_replica())
        };
        cluster.is_healthy() && (holds(4) || holds(5))
    };
    cluster.until("shards have moved", Duration::from_secs(5), moved);
    cluster.pass(Duration::from_secs(2));
    let holders = |cluster: &Cluster, index: usize| {
        cluster
            .hosts
            .values()
            .filter(|host| host.node.as_ref().unwrap().context.shards[index].is_replica())
            .count()
    };
    assert!((0..SHARDS as usize).all(|index| holders(&cluster, index) == 3), "who left has let go");
    let holes: u64 = cluster
        .hosts
        .values()
        .flat_map(|host| &host.node.as_ref().unwrap().context.shards)
        .map(|shard| shard.data().hole_count())
        .sum();
    assert_eq!(holes, 0);
    // The new replicas must also survive a restart.
    for node in (1..=5).map(NodeId) {
        cluster.kill(node);
    }
    for node in (1..=5).map(NodeId) {
        cluster.start(node);
    }
    cluster.until("healthy again", Duration::from_secs(5), |cluster| cluster.is_healthy());
    let client = cluster.connect(NodeId(5));
    for (number, address) in addresses.iter().enumerate() {
        cluster.join(client, address, "g", number as u128 + 1, 100);
    }
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.deliveries(client).len(), 30);
}

#[test]
fn ingress_nodes_hold_no_data_replica_and_serve_every_shard() {
    let mut cluster = Cluster::new(1);
    cluster.add(2, 7);
    cluster.add(3, 7);
    cluster.add(4, ROLE_INGRESS);
    cluster.add(5, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(4));
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");
    let other = cluster.connect(NodeId(5));
    cluster.join(other, "a", "g", 1, 10);
    cluster.pass(Duration::from_millis(20));
    assert_eq!(cluster.deliveries(other).len(), 1);
    for node in [4, 5].map(NodeId) {
        let holds = |shard: &Shard| !shard.is_clusters() && shard.is_replica();
        assert!(!cluster.node(node).shards().iter().any(holds));
    }
}

#[test]
fn publishes_stop_at_the_memory_of_the_smallest_replica_and_go_on_after_settlements() {
    let mut cluster = healthy(3);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    let shard = sender.shard("a", None, false);
    let follower = [1, 2].map(NodeId).into_iter().find(|node| *node != cluster.leader(shard));
    let budget_bytes = 2 * swarmmq_queues::usage::MESSAGE_MEMORY_BYTES;
    cluster.input(follower.unwrap(), Input::Memory { budget_bytes });
    // Each takes all that one of three leaders may take between two reports.
    for _ in 0..2 {
        cluster.pass(Duration::from_millis(2500));
        cluster.publish(client, &mut sender, "a");
    }
    let frame = publish(shard, [sender.seal(shard, "a", None, sender.upcoming(shard, "a"), 10)]);
    let Frame::Published(published) = cluster.request(client, &frame) else { panic!() };
    assert_eq!(published.runs[0].code, Code::MemoryFull.number());
    let held = cluster.deliveries(client);
    cluster.request(client, &settle(1, &held.iter().collect::<Vec<_>>(), SettleAction::Ack));
    cluster.pass(Duration::from_millis(2500));
    cluster.publish(client, &mut sender, "a");
}

#[test]
fn a_group_leases_only_what_every_replica_has_memory_for() {
    let (mut cluster, sender) = (healthy(3), Sender::new(1));
    let (client, shard) = (cluster.connect(NodeId(1)), sender.shard("a", None, false));
    cluster.make(client, "a");
    cluster.request(client, &sender.open(shard, "a"));
    for first in (1..12_000).step_by(250) {
        let sealed = (first..first + 250).map(|it| sender.seal(shard, "a", None, it, 0));
        cluster.request(client, &publish(shard, sealed));
    }
    let delivered_with = |cluster: &mut Cluster, budget_bytes| {
        cluster.input(NodeId(3), Input::Memory { budget_bytes });
        cluster.pass(Duration::from_secs(8));
        cluster.deliveries(client).len()
    };
    delivered_with(&mut cluster, 100_000);
    cluster.request(client, &subscribe("a", "g", 1, 12_000, vec![]));
    let first = delivered_with(&mut cluster, 100_000);
    assert!((1_000..=8_192).contains(&first), "{first}");
    assert_eq!(delivered_with(&mut cluster, 1 << 30), 12_000 - first);
}

#[test]
fn a_node_without_the_shard_knows_what_space_its_leases_leave_on_another() {
    let (mut cluster, sender) = (healthy(3), Sender::new(1));
    cluster.add(4, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    (1..=3).for_each(|node| cluster.input(NodeId(node), Input::Memory { budget_bytes: 1 << 30 }));
    let (client, shard) = (cluster.connect(NodeId(1)), sender.shard("a", None, false));
    cluster.make(client, "a");
    cluster.request(client, &sender.open(shard, "a"));
    let sealed = (1..=250).map(|it| sender.seal(shard, "a", None, it, 0));
    cluster.request(client, &publish(shard, sealed));
    let space_of_node_3 = |cluster: &mut Cluster| {
        cluster.pass(Duration::from_secs(3));
        [3, 4].map(|at| cluster.node(NodeId(at)).context.space_of(NodeId(3)).memory_bytes)
    };
    let [before, _] = space_of_node_3(&mut cluster);
    cluster.request(client, &subscribe("a", "g", 1, 250, vec![]));
    let [counted, reported] = space_of_node_3(&mut cluster);
    assert!(before - counted >= 250 * swarmmq_queues::usage::GROUP_ENTRY_MEMORY_BYTES);
    assert_eq!(reported, counted);
}

#[test]
fn publishes_need_free_disk_space_on_a_majority_and_settlements_do_not() {
    let mut cluster = healthy(3);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    cluster.publish(client, &mut sender, "a");
    let held = cluster.deliveries(client);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let followers: Vec<NodeId> =
        [1, 2, 3].map(NodeId).into_iter().filter(|node| *node != leader).collect();
    cluster.input(followers[0], Input::DiskSpace { free_bytes: 10 });
    cluster.publish(client, &mut sender, "a");
    cluster.input(followers[1], Input::DiskSpace { free_bytes: 10 });
    cluster.run();
    let next = sender.upcoming(shard, "a");
    let frame = publish(shard, [sender.seal(shard, "a", None, next, 10)]);
    let Frame::Published(published) = cluster.request(client, &frame) else { panic!() };
    assert_eq!(
        (published.runs[0].outcome, published.runs[0].code),
        (Outcome::Failed, Code::DiskFull.number())
    );
    let all: Vec<&DeliverItem> = held.iter().collect();
    let Frame::Settled(settled) = cluster.request(client, &settle(1, &all, SettleAction::Ack))
    else {
        panic!()
    };
    assert_eq!(settled.runs[0].outcome, Outcome::Ok);
    cluster.input(followers[0], Input::DiskSpace { free_bytes: 1 << 30 });
    cluster.run();
    cluster.publish(client, &mut sender, "a");
}

#[test]
fn a_leader_whose_log_stops_is_replaced_at_once() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let gateway = NodeId(if leader == NodeId(1) { 2 } else { 1 });
    let client = cluster.connect(gateway);
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");
    let began = cluster.now.monotonic;
    cluster.input(leader, Input::DiskFailed { what: "a test".into() });
    cluster.publish(client, &mut sender, "a");
    let gap = cluster.now.monotonic.since(began);
    assert!(gap < Duration::from_millis(300), "{gap:?}");
    assert_ne!(cluster.leader(shard), leader);
}

/// Promise P8. Found bug: a node that had not heard of the removal said that it had succeeded.
#[test]
fn a_creation_after_a_removal_creates_also_at_a_node_that_is_behind() {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let (order, settings) = (Order::Key, Default::default());
    let create = AdminRequest::AddressCreate { address: address.clone(), order, settings };
    let create_group = AdminRequest::Group(swarmmq_admin::group::GroupRequest::Create {
        address: address.clone(),
        group: group.clone(),
        start: None,
        lifetime: Default::default(),
    });
    let remove = AdminRequest::AddressRemove { address: address.clone(), dry_run: false };
    let remove_group = AdminRequest::GroupRemove {
        address: address.clone(),
        group: group.clone(),
        dry_run: false,
    };
    let mut cluster = healthy(3);
    let leader = cluster.leader(ShardId::CLUSTER);
    for (create, remove, has_group) in [(create, remove, false), (create_group, remove_group, true)]
    {
        let [create, remove] = [create, remove].map(|it| Frame::Admin(Admin(it)));
        let first = cluster.connect(leader);
        assert_eq!(cluster.request(first, &create), Frame::Response(Response::ok()));
        cluster.pass(Duration::from_millis(200));
        let shard = cluster.node(leader).context.shards.catalog().only_shard(&address).unwrap();
        let leaders = [leader, cluster.leader(shard)];
        let behind = (1..=3).map(NodeId).find(|it| !leaders.contains(it)).unwrap();
        let second = cluster.connect(behind);

        cluster.slow = Some((leader, behind));
        assert!(matches!(cluster.request(first, &remove), Frame::AdminReply(_)));
        let request = cluster.send(second, &create);
        cluster.pass(Duration::from_millis(20));
        cluster.slow = None;
        cluster.packets.extend(std::mem::take(&mut cluster.late));
        assert_eq!(cluster.wait_for(second, request), Some(Frame::Response(Response::ok())));
        let catalog = cluster.node(leader).context.shards.catalog();
        assert!(catalog.addresses.contains_key(&address));
        assert_eq!(catalog.group(&address, &group).is_some(), has_group);
    }
}

fn administrate(
    cluster: &mut Cluster,
    client: (NodeId, ConnectionId),
    request: AdminRequest,
) -> Option<Code> {
    let Frame::Response(response) = cluster.request(client, &Frame::Admin(Admin(request))) else {
        panic!()
    };
    Code::from_number(response.code)
}

#[test]
fn starting_and_cancelling_a_drain_repeatedly_loses_no_message() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    let mut sent = 0;
    for round in 0..40u64 {
        let node = NodeId(2 + (round % 4) as u16);
        let drain = |draining| AdminRequest::NodeDrain { node, draining };
        assert_eq!(administrate(&mut cluster, client, drain(true)), None);
        cluster.publish(client, &mut sender, "a");
        cluster.pass(Duration::from_millis(10 * (round % 7)));
        assert_eq!(administrate(&mut cluster, client, drain(false)), None);
        cluster.publish(client, &mut sender, "a");
        cluster.pass(Duration::from_millis(10 * (round % 5)));
        sent += 2;
    }
    cluster.until("healthy again", Duration::from_secs(20), |cluster| cluster.is_healthy());
    for host in cluster.hosts.values() {
        assert_eq!(host.node.as_ref().unwrap().storage.stopped(), None);
    }
    cluster.join(client, "a", "g", 1, 1000);
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.deliveries(client).len(), sent);
}

/// Regression test: a consumer had moved from one node to another. The first node's join arrived
/// late and listed no messages.
///
/// The leader therefore took back the messages that the consumer had received via the second node.
#[test]
fn a_late_join_from_an_older_subscription_does_not_release_messages() {
    let mut cluster = healthy(5);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    cluster.publish(client, &mut sender, "a");
    assert_eq!(cluster.deliveries(client).len(), 1);
    let join = |order, subscriber| ShardRequest::Join {
        subscriber,
        consumer: ConsumerId(1),
        order,
        address: Address::parse("a").unwrap(),
        group: GroupName::parse("g").unwrap(),
        credit_messages: 0,
        credit_bytes: 0,
        is_new: false,
        is_leader_confirmed: false,
        reports_begun: false,
        held: Vec::new(),
    };
    let attempt = |cluster: &mut Cluster| {
        cluster.pass(Duration::from_millis(20));
        let queue = &cluster.node(leader).context.shards[shard.0 as usize].data().queues
            [&Address::parse("a").unwrap()];
        queue.groups[&GroupName::parse("g").unwrap()].attempt(0)
    };
    let now = cluster.now;
    let requester = Requester::Remote(NodeId(if leader == NodeId(2) { 3 } else { 2 }), 1);
    cluster.node(leader).serve(now, shard.0 as usize, requester, join(1, 900));
    assert_eq!(attempt(&mut cluster), Attempt(1), "it is older");
    cluster.node(leader).serve(now, shard.0 as usize, requester, join(u64::MAX, 901));
    assert_eq!(attempt(&mut cluster), Attempt(2), "a younger one says that nothing is held");
}

#[path = "address_move_tests.rs"]
mod address_move;
#[path = "backup_tests.rs"]
mod backup;
#[path = "claim_tests.rs"]
mod claim;
#[path = "clock_tests.rs"]
mod clock;
#[path = "count_tests.rs"]
mod counts;
#[path = "exchange_tests.rs"]
mod exchange;
#[path = "feed_tests.rs"]
mod feed;
#[path = "handover_tests.rs"]
mod handover;
#[path = "leader_watchers_tests.rs"]
mod leader_watchers;
#[path = "memory_tests.rs"]
mod memory;
#[path = "migration_tests.rs"]
mod migration;
#[path = "moving_tests.rs"]
mod moving;
#[path = "operations_tests.rs"]
mod operations;
#[path = "own_settings_tests.rs"]
mod own_settings;
#[path = "placement_tests.rs"]
mod planned;
#[path = "problems_tests.rs"]
mod problems;
#[path = "rebuild_tests.rs"]
mod rebuild;
#[path = "recover_tests.rs"]
mod recover;
#[path = "relay_tests.rs"]
mod relay;
#[path = "repair_tests.rs"]
mod repair;
#[path = "sleep_tests.rs"]
mod sleep;
#[path = "slow_tests.rs"]
mod slow;
#[path = "survey_tests.rs"]
mod survey;
#[path = "survival_tests.rs"]
mod survival;
#[path = "trial_tests.rs"]
mod trial;

#[path = "history_tests.rs"]
mod history;
