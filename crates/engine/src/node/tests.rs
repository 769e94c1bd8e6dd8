//! Tests of a single node without threads or sockets: frames in, frames out, a disk in memory, and
//! crashes.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{
    address::Settings,
    frame::{Admin, AdminReply, Frame},
    history::TransferReason,
    overrides::Subject,
    request::AdminRequest,
    response::AdminResponse,
    roster::Roster,
};
use swarmmq_protocol::{
    envelope::{Batch, RowHeader, samples},
    error::{Code, Outcome},
    frame::{
        Credit, Deliver, DeliverItem, FrameReader, Held, OpenLane, Publish, Published, Resolve,
        Response, Settle, SettleAction, SettleItem, Skip, StartAt, Subscribe, Subscribed,
    },
    handshake::{ClientHandshake, Credential},
    id::{
        Address, Attempt, ClusterId, ConsumerId, DedupHash, GroupName, LaneId, LaneName, NodeId,
        Offset, ProducerEpoch, ProducerId, Sequence, ShardId, Term,
    },
    key_pair::PrivateKey,
    mac::{self, MacKey},
    order::Order,
    principal::{ROOT, Source},
    shard_set::ShardSet,
    time::{Instant, WallTime},
};
use swarmmq_replica::{
    log::{Append, Recovery, Verdict},
    shard::{Response as ShardResponse, Work, set::ShardIndex},
    wire::packet::Packet,
};

use super::*;
use crate::{
    clients::is_for_node,
    messages::{
        action::OperationRequest,
        peer::PeerMessage,
        purpose::{Purpose, Requester},
        request::ShardRequest,
    },
    placement, reports,
};

const HERE: Source = Source([7; 16]);
const SHARDS: u32 = 4;
const SEGMENT: u32 = 64 << 10;
const DEADLINE: Duration = Duration::from_secs(30);

/// Calls into the components, for situations that no input produces reliably.
trait Internals {
    fn lose_leader(&mut self, now: Now, shard: usize);
    fn find_leader(&mut self, now: Now, shard: usize, term: Term, leader: NodeId);
    fn receive(&mut self, now: Now, from: NodeId, message: PeerMessage);
    fn respond(&mut self, now: Now, number: u64, from: NodeId, response: ShardResponse);
    fn serve(&mut self, now: Now, shard: usize, requester: Requester, request: ShardRequest);
    /// Subscribes with request 900, as if all shards had the group.
    fn open_subscription(&mut self, now: Now, connection: ConnectionId, frame: &Subscribe);
    fn survey_routes(&mut self, now: Now, connection: ConnectionId, request: u64);
    fn can_transfer(&self) -> bool;
}

impl Internals for Node {
    fn lose_leader(&mut self, now: Now, shard: usize) {
        self.context.now = now;
        self.forwarding.leader_lost(&mut self.context, shard.into());
        self.run();
    }

    fn find_leader(&mut self, now: Now, shard: usize, term: Term, leader: NodeId) {
        self.context.now = now;
        self.forwarding.leader_found(&mut self.context, shard.into(), term, leader);
        self.run();
    }

    fn receive(&mut self, now: Now, from: NodeId, message: PeerMessage) {
        self.context.now = now;
        self.peer_message(from, message);
        self.run();
    }

    fn respond(&mut self, now: Now, number: u64, from: NodeId, response: ShardResponse) {
        self.context.now = now;
        self.forwarding.responded(&mut self.context, number, from, response);
        self.run();
    }

    fn serve(&mut self, now: Now, shard: usize, requester: Requester, request: ShardRequest) {
        self.context.now = now;
        self.leader.serve(&mut self.context, shard.into(), requester, request);
        self.run();
    }

    fn open_subscription(&mut self, now: Now, connection: ConnectionId, frame: &Subscribe) {
        self.context.now = now;
        let client = self.clients.begin_operation(connection, 900);
        let prepared: Vec<ShardIndex> = self.context.shards.data().collect();
        self.clients.open_subscription(&mut self.context, &client, frame, &prepared);
        self.run();
    }

    fn survey_routes(&mut self, now: Now, connection: ConnectionId, request: u64) {
        self.context.now = now;
        let client = self.clients.begin_operation(connection, request);
        self.operations.begin(
            &mut self.context,
            client,
            OperationRequest::Admin(AdminRequest::Routes),
        );
        self.run();
    }

    fn can_transfer(&self) -> bool {
        placement::has_transfer_targets(&self.context, &self.node_states())
    }
}

/// The key of `who` with this number.
fn credential(who: &str, generation: u64) -> Credential {
    let key = PrivateKey::new(mac::sha256(&[who.as_bytes(), &generation.to_be_bytes()]));
    Credential { principal: who.to_owned(), key, admission: MacKey::new([2; 32]), node: None }
}

fn root_credential() -> Credential {
    credential(ROOT, 1)
}

fn config() -> Config {
    Config {
        cluster: ClusterId(5),
        node: NodeId(1),
        incarnation: 9,
        shard_count: SHARDS,
        first_roster: Roster::sample(1, root_credential().key.public(), BTreeMap::new()).into(),
        backup_key: MacKey::new([1; 32]).into(),
        admission_key: MacKey::new([2; 32]).into(),
        identities: Vec::new(),
        secret: PrivateKey::new([1; 32]),
        cluster_secret: MacKey::new([3; 32]).into(),
        segment_bytes: SEGMENT,
        cache_bytes_max: 16 << 10,
        boot: 1,
        founder: true,
        replicas: 3,
        open_join: true,
        initial_nodes: Vec::new(),
        zone: None,
        weight: swarmmq_admin::placement::WEIGHT,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        roles: 7,
        addresses: Addresses::default(),
        reserve_bytes: 1000,
        seed: 7,
        version: "test".into(),
        bugs: bug::Bugs::NONE,
    }
}

/// A node, its disk, and the unread frames of its clients.
struct World {
    node: Node,
    disk: BTreeMap<u32, Vec<u8>>,
    in_flight: Option<Append>,
    /// Syncs complete at once unless a test holds them.
    hold_syncs: bool,
    now: Now,
    inboxes: BTreeMap<ConnectionId, (FrameReader, VecDeque<(u64, Frame)>)>,
    closed: Vec<ConnectionId>,
    audit: Vec<AuditRecord>,
    /// Bytes for all clients, of each flush that had any.
    flushed_bytes: Vec<usize>,
    next_connection: u64,
    next_request: u64,
}

impl World {
    fn new() -> Self {
        Self::on(
            BTreeMap::new(),
            Now { monotonic: Instant(1_000_000_000), wall: WallTime(1_000_000) },
        )
    }

    fn on(disk: BTreeMap<u32, Vec<u8>>, now: Now) -> Self {
        let node = restore(&disk, now).unwrap();
        let mut world = Self {
            node,
            disk,
            in_flight: None,
            hold_syncs: false,
            flushed_bytes: Vec::new(),
            now,
            inboxes: BTreeMap::new(),
            closed: Vec::new(),
            audit: Vec::new(),
            next_connection: 1,
            next_request: 1,
        };
        world.run();
        assert!(world.node.report().ready, "{}", world.node.report().reason);
        world
    }

    /// Lets time pass without waking the node.
    fn sleep(&mut self, duration: Duration) {
        self.now =
            Now { monotonic: self.now.monotonic + duration, wall: self.now.wall.plus(duration) };
    }

    /// Crashes the process. Synced data stays, and written data without a sync is lost.
    fn crash(self) -> Self {
        let now = Now { monotonic: Instant(1_000_000_000), wall: self.now.wall };
        // Clients count on over all their connections.
        Self { next_request: self.next_request, ..Self::on(self.disk, now) }
    }

    fn write(&mut self, append: &Append) {
        for write in &append.writes {
            let file = self.disk.entry(write.segment).or_insert_with(|| vec![0; SEGMENT as usize]);
            file[write.offset as usize..write.offset as usize + write.length()]
                .copy_from_slice(&write.to_bytes());
        }
    }

    fn sync(&mut self) {
        if let Some(append) = self.in_flight.take() {
            self.write(&append);
            self.node.handle(self.now, Input::Synced { batch: append.batch });
        }
    }

    /// Executes effects until there are none.
    fn run(&mut self) {
        for _ in 0..1000 {
            let mut effects = Effects::default();
            self.node.flush(self.now, &mut effects);
            let idle =
                effects.append.is_none() && effects.reads.is_empty() && self.in_flight.is_none();
            if let Some(append) = effects.append {
                self.in_flight = Some(append);
            }
            for read in effects.reads {
                let (from, length) = (read.position.offset as usize, read.length as usize);
                let bytes = &self.disk[&read.position.segment][from..];
                let bytes = Bytes::copy_from_slice(&bytes[..length.min(bytes.len())]);
                self.node.handle(self.now, Input::Read { ticket: read.ticket, result: Ok(bytes) });
            }
            self.audit.extend(effects.audit);
            for segment in effects.release {
                self.disk.remove(&segment);
            }
            let bytes: usize = effects.sends.iter().map(|(_, bytes)| bytes.len()).sum();
            self.flushed_bytes.extend((bytes > 0).then_some(bytes));
            for (connection, bytes) in effects.sends {
                let (reader, inbox) = self.inboxes.get_mut(&connection).unwrap();
                reader.set_authenticated();
                reader.buffer().extend_from_slice(&bytes);
                while let Some((header, body)) = reader.next_frame().unwrap() {
                    inbox.push_back((header.request, Frame::decode(header.kind, body).unwrap()));
                }
            }
            self.closed.extend(effects.closes);
            if self.hold_syncs || idle {
                return;
            }
            self.sync();
        }
        panic!("the node never comes to rest");
    }

    fn pass(&mut self, duration: Duration) {
        let until = self.now.monotonic + duration;
        while let Some(at) = self.node.next_wake().filter(|at| *at <= until) {
            let step = at.max(self.now.monotonic).since(self.now.monotonic);
            self.now.monotonic = self.now.monotonic + step.max(Duration::from_millis(1));
            self.now.wall = self.now.wall.plus(step.max(Duration::from_millis(1)));
            self.node.handle(self.now, Input::Woken);
            self.run();
        }
        if self.now.monotonic < until {
            self.now.wall = self.now.wall.plus(until.since(self.now.monotonic));
            self.now.monotonic = until;
        }
        self.run();
    }

    fn deliver_bytes(&mut self, connection: ConnectionId, bytes: &mut BytesMut) {
        self.hand_over(connection, bytes);
        self.run();
    }

    /// Gives the node frames without a flush.
    fn hand_over(&mut self, connection: ConnectionId, bytes: &mut BytesMut) {
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(&bytes.split());
        while let Some((header, body)) = reader.next_frame().unwrap() {
            self.node.handle(self.now, Input::Frame { connection, header, body });
        }
    }

    fn connect(&mut self) -> ConnectionId {
        self.connect_from(None)
    }

    /// Connects a client that names its end of the connection.
    fn connect_from(
        &mut self,
        endpoint: Option<swarmmq_protocol::handshake::Endpoint>,
    ) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
        self.node.handle(self.now, Input::Connected { connection, nonce: [3; 32], source: HERE });
        let mut out = BytesMut::new();
        let (purpose, binding) = Default::default();
        let mut handshake = ClientHandshake::begin(
            root_credential(),
            purpose,
            binding,
            [4; 32],
            endpoint,
            &mut out,
        );
        while !self.node.is_authenticated(connection) {
            self.deliver_bytes(connection, &mut out);
            for (request, frame) in self.take(connection) {
                let mut bytes = BytesMut::new();
                frame.encode(request, &mut bytes);
                let mut reader = FrameReader::new();
                reader.buffer().extend_from_slice(&bytes);
                let (header, body) = reader.next_frame().unwrap().unwrap();
                handshake.frame(header, body, &mut out).unwrap();
            }
        }
        connection
    }

    fn take(&mut self, connection: ConnectionId) -> Vec<(u64, Frame)> {
        self.inboxes.get_mut(&connection).unwrap().1.drain(..).collect()
    }

    fn send(&mut self, connection: ConnectionId, frame: &Frame) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        let mut bytes = BytesMut::new();
        frame.encode(request, &mut bytes);
        self.deliver_bytes(connection, &mut bytes);
        request
    }

    /// Sends a request and returns its response. All other frames stay in the inbox.
    fn request(&mut self, connection: ConnectionId, frame: &Frame) -> Frame {
        let request = self.send(connection, frame);
        self.response(connection, request).unwrap_or_else(|| panic!("no answer to {frame:?}"))
    }

    fn response(&mut self, connection: ConnectionId, request: u64) -> Option<Frame> {
        let inbox = &mut self.inboxes.get_mut(&connection).unwrap().1;
        let at = inbox.iter().position(|(of, _)| *of == request)?;
        inbox.remove(at).map(|(_, frame)| frame)
    }

    fn deliveries(&mut self, connection: ConnectionId) -> Vec<DeliverItem> {
        self.take(connection)
            .into_iter()
            .flat_map(|(_, frame)| match frame {
                Frame::Deliver(deliver) => singles(&deliver),
                Frame::LeaseLost(_) => Vec::new(),
                other => panic!("{other:?} among deliveries"),
            })
            .collect()
    }
}

fn singles(deliver: &Deliver) -> Vec<DeliverItem> {
    deliver.items.iter().flat_map(DeliverItem::singles).collect()
}

fn restore(disk: &BTreeMap<u32, Vec<u8>>, now: Now) -> Result<Node, ReplayError> {
    let config = config();
    let mut recovery =
        Recovery::new(config.log(), disk.keys().copied().collect()).starting_after_gaps();
    let mut restore = Node::replay(config);
    restore.segments(&recovery);
    for sequence in recovery.order().to_vec() {
        recovery.segment(sequence, &disk[&sequence], &mut |record| restore.record(&record));
    }
    let verdict = recovery.finish();
    assert!(!matches!(verdict, Verdict::Corrupt { .. }), "{verdict:?}");
    restore.finish(&verdict, now, &mut |position, length| {
        let from = position.offset as usize;
        Ok(Bytes::copy_from_slice(&disk[&position.segment][from..from + length as usize]))
    })
}

/// A producer that counts its own sequences.
struct Sender {
    producer: ProducerId,
    /// The latest sequence of each lane.
    last: BTreeMap<LaneName, u64>,
}

impl Sender {
    fn new(number: u128) -> Self {
        Self { producer: ProducerId(number), last: BTreeMap::new() }
    }

    /// Its lane for the part of `address` that began in `shard`.
    fn lane(&self, shard: ShardId, address: &str) -> LaneName {
        let number = swarmmq_queues::payload::crc32c(address.as_bytes()) << 8 | shard.0;
        let id = LaneId(number % LaneId::FIRST_FORWARDING.0);
        LaneName { id, ..samples::lane(self.producer.0, address) }
    }

    /// Takes the next `count` sequences of a lane.
    fn next(&mut self, shard: ShardId, address: &str, count: u64) -> Range<u64> {
        let last = self.last.entry(self.lane(shard, address)).or_default();
        *last += count;
        *last + 1 - count..*last + 1
    }

    /// The sequence that its next message will have.
    fn upcoming(&self, shard: ShardId, address: &str) -> u64 {
        self.last[&self.lane(shard, address)] + 1
    }

    fn opening(&self, shard: ShardId, address: &str) -> OpenLane {
        let (lane, created_at) = (self.lane(shard, address), WallTime(1_000_000));
        let salt = samples::head(lane.clone()).salt;
        OpenLane { shard, lane, salt, first: Sequence(1), version: u64::MAX, created_at }
    }

    fn open(&self, shard: ShardId, address: &str) -> Frame {
        Frame::OpenLane(self.opening(shard, address))
    }

    fn seal(
        &self,
        shard: ShardId,
        address: &str,
        key: Option<&str>,
        sequence: u64,
        body: usize,
    ) -> Batch {
        self.seal_as(shard, address, key, None, sequence, body)
    }

    fn seal_as(
        &self,
        shard: ShardId,
        address: &str,
        key: Option<&str>,
        dedup: Option<DedupHash>,
        sequence: u64,
        body: usize,
    ) -> Batch {
        let lane = self.lane(shard, address);
        let hash = |key: &str| mac::key_hash(&MacKey::new([8; 32]), &lane.address, key.as_bytes());
        let plain = RowHeader::plain(Sequence(sequence), WallTime(1_000_000 + sequence));
        let header = RowHeader { key_hash: key.map(hash), dedup, ..plain };
        samples::batch(samples::head(lane), [header], body)
    }

    /// The frames that publish its next message: first that which opens its lane, if that is new.
    fn next_frames(
        &mut self,
        address: &str,
        key: Option<&str>,
        body: usize,
    ) -> (Option<Frame>, Frame) {
        let shard = self.shard(address, key, key.is_some());
        let next = self.next(shard, address, 1).start;
        let open = (next == 1).then(|| self.open(shard, address));
        (open, publish(shard, [self.seal(shard, address, key, next, body)]))
    }

    /// Publishes a message for each of `keys`, and expects them to be stored.
    fn publish(
        &mut self,
        world: &mut World,
        connection: ConnectionId,
        address: &str,
        keys: &[Option<&str>],
        body: usize,
    ) {
        for key in keys {
            let (open, frame) = self.next_frames(address, *key, body);
            if let Some(open) = open {
                assert_eq!(world.request(connection, &open), Frame::Response(Response::ok()));
            }
            let Frame::Published(Published { runs }) = world.request(connection, &frame) else {
                panic!()
            };
            assert_eq!((runs[0].outcome, runs[0].duplicate), (Outcome::Ok, false), "{runs:?}");
        }
    }

    fn shard(&self, address: &str, key: Option<&str>, by_key: bool) -> ShardId {
        let address = Address::parse(address).unwrap();
        let hash = key
            .filter(|_| by_key)
            .map(|key| mac::key_hash(&MacKey::new([8; 32]), &address, key.as_bytes()));
        mac::ring(&address, hash.as_ref(), SHARDS)
    }
}

/// The frame that publishes consecutive messages of one lane as one batch.
fn publish(shard: ShardId, parts: impl IntoIterator<Item = Batch>) -> Frame {
    let parts = Vec::from_iter(parts);
    let rows = Bytes::from_iter(parts.iter().flat_map(|part| part.bytes().to_vec()));
    let batch = Batch::new(parts[0].head().clone(), rows).unwrap();
    Frame::Publish(Publish::signed(shard, DEADLINE, batch, &MacKey::new([2; 32])))
}

/// Creates an address. Unless its order is `total`, it has all shards.
fn create_spread(address: &str, order: Order) -> Frame {
    let shards = (order != Order::Total).then_some(SHARDS);
    let (address, settings) = (Address::parse(address).unwrap(), Settings::default());
    let settings = Settings { shards, ..settings };
    Frame::Admin(Admin(AdminRequest::AddressCreate { address, order, settings }))
}

fn make(world: &mut World, connection: ConnectionId, address: &str, order: Order) {
    if order != Order::Total {
        let response = world.request(connection, &create_spread(address, order));
        assert_eq!(response, Frame::Response(Response::ok()));
    }
    let resolve = Resolve {
        address: Address::parse(address).unwrap(),
        create: true,
        order: Some(order),
        publishes: false,
        outdated: 0,
        deadline: DEADLINE,
    };
    assert!(matches!(world.request(connection, &Frame::Resolve(resolve)), Frame::Resolved(_)));
}

fn subscribe(address: &str, group: &str, consumer: u128, credit: u32, held: Vec<Held>) -> Frame {
    Frame::Subscribe(Subscribe {
        subscription: consumer as u32,
        consumer: ConsumerId(consumer),
        address: Address::parse(address).unwrap(),
        group: GroupName::parse(group).unwrap(),
        start: None,
        resumes: false,
        credit_messages: credit,
        credit_bytes: 1 << 20,
        deadline: DEADLINE,
        reports_begun: false,
        held,
    })
}

fn settle(consumer: u128, items: &[&DeliverItem], action: SettleAction) -> Frame {
    let items = items
        .iter()
        .map(|item| SettleItem {
            shard: item.shard,
            offset: item.offset,
            count: item.batch.count() as u16,
            term: item.term,
            attempt: item.attempt,
            action,
            reason: "said the consumer".into(),
        })
        .collect();
    Frame::Settle(Settle { subscription: consumer as u32, deadline: DEADLINE, items })
}

fn outcomes(frame: Frame) -> Vec<(Outcome, u16)> {
    let Frame::Settled(settled) = frame else { panic!("{frame:?}") };
    settled.runs.iter().flat_map(|run| vec![(run.outcome, run.code); run.count.into()]).collect()
}

fn depth(world: &World) -> usize {
    world
        .node
        .context
        .shards
        .iter()
        .flat_map(|shard| shard.data().queues.values())
        .map(|queue| queue.messages.len())
        .sum()
}

fn settled_ok(count: usize) -> Vec<(Outcome, u16)> {
    vec![(Outcome::Ok, 0); count]
}

#[test]
fn a_publish_is_answered_only_after_it_is_synced() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    world.hold_syncs = true;
    let shard = sender.shard("a", None, false);
    let request = world.send(connection, &publish(shard, [sender.seal(shard, "a", None, 2, 10)]));
    assert_eq!(world.response(connection, request), None);
    world.hold_syncs = false;
    world.run();
    assert!(matches!(world.response(connection, request), Some(Frame::Published(_))));
}

#[test]
fn copies_gaps_forgeries_and_wrong_shards_get_distinct_outcomes() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None, None], 10);
    let shard = sender.shard("a", None, false);
    let run = |world: &mut World, messages: Batch, shard: ShardId| {
        let Frame::Published(published) = world.request(connection, &publish(shard, [messages]))
        else {
            panic!()
        };
        published.runs[0]
    };
    let copy = run(&mut world, sender.seal(shard, "a", None, 1, 10), shard);
    assert_eq!(
        (copy.outcome, copy.duplicate, copy.first_offset),
        (Outcome::Ok, true, Some(Offset(0)))
    );
    let gap = run(&mut world, sender.seal(shard, "a", None, 9, 10), shard);
    assert_eq!((gap.outcome, gap.code), (Outcome::Failed, Code::Gap.number()));
    let batch = sender.seal(shard, "a", None, 3, 10);
    let forged = Frame::Publish(Publish::signed(shard, DEADLINE, batch, &MacKey::new([3; 32])));
    let Frame::Published(refused) = world.request(connection, &forged) else { panic!() };
    assert_eq!(refused.runs[0].code, Code::Forged.number());
    let other = ShardId((shard.0 + 1) % SHARDS);
    assert_eq!(
        run(&mut world, sender.seal(other, "a", None, 3, 10), other).code,
        Code::Moved.number()
    );
    assert_eq!(
        run(&mut world, sender.seal(shard, "zz", None, 3, 10), shard).code,
        Code::NoSuchAddress.number()
    );
    let unknown_sender = Sender::new(2);
    assert_eq!(
        run(&mut world, unknown_sender.seal(shard, "a", None, 1, 10), shard).code,
        Code::NotOpen.number()
    );
    assert_eq!(depth(&world), 2);

    let skip = Skip { shard, lane: sender.lane(shard, "a"), first: Sequence(3), last: Sequence(3) };
    assert_eq!(world.request(connection, &Frame::Skip(skip)), Frame::Response(Response::ok()));
    assert!(
        run(&mut world, sender.seal(shard, "a", None, 3, 10), shard).duplicate,
        "a skipped sequence counts as seen"
    );
}

#[test]
fn an_acknowledged_message_is_gone_and_an_ack_without_a_lease_fails() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None; 5], 10);
    world.send(connection, &subscribe("a", "g", 1, 3, vec![]));
    let frames = world.take(connection);
    assert!(matches!(frames[0].1, Frame::Subscribed(_)));
    let items: Vec<DeliverItem> = frames[1..]
        .iter()
        .flat_map(|(_, frame)| match frame {
            Frame::Deliver(deliver) => singles(deliver),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        items.iter().map(|item| item.offset.0).collect::<Vec<_>>(),
        [0, 1, 2],
        "credit is for three"
    );
    let response =
        world.request(connection, &settle(1, &[&items[0], &items[1]], SettleAction::Ack));
    assert_eq!(outcomes(response), settled_ok(2));
    assert_eq!(depth(&world), 3);
    let again = world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack));
    assert_eq!(outcomes(again), [(Outcome::Failed, Code::LeaseLost.number())]);

    // The lease of the third message expires. Its ack then fails, and it is delivered again as a
    // redelivery.
    world.pass(Duration::from_secs(31));
    let late = world.request(connection, &settle(1, &[&items[2]], SettleAction::Ack));
    assert_eq!(outcomes(late), [(Outcome::Failed, Code::LeaseLost.number())]);
    world.send(connection, &Frame::Credit(Credit { subscription: 1, messages: 10, bytes: 1000 }));
    world.pass(Duration::from_secs(2));
    let items = world.deliveries(connection);
    let mut seen: Vec<(u64, u32)> =
        items.iter().map(|item| (item.offset.0, item.attempt.0)).collect();
    seen.sort_unstable();
    assert_eq!(seen, [(2, 2), (3, 1), (4, 1)]);
}

#[test]
fn a_message_refused_ten_times_becomes_a_dead_letter_with_its_reason() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None], 10);
    world.request(connection, &subscribe("a", "g", 1, 100, vec![]));
    for attempt in 1..=10 {
        let items = world.deliveries(connection);
        assert_eq!(items.len(), 1, "attempt {attempt}");
        assert_eq!(items[0].attempt, Attempt(attempt));
        let nack = SettleAction::Nack { delay: Some(Duration::from_millis(10)) };
        assert_eq!(
            outcomes(world.request(connection, &settle(1, &[&items[0]], nack))),
            settled_ok(1)
        );
        world.pass(Duration::from_millis(20));
    }
    assert_eq!(world.deliveries(connection), []);
    world.request(connection, &subscribe("a.dlq", "g", 2, 100, vec![]));
    let dead = world.deliveries(connection);
    assert_eq!(dead.len(), 1);
    let reason = &dead[0].reason;
    assert!(
        reason.contains("group g: 10 failed attempts, the last: said the consumer"),
        "{reason}"
    );
    // Dead letters do not dead-letter again.
    let dead_letter_message =
        world.request(connection, &settle(2, &[&dead[0]], SettleAction::DeadLetter));
    assert_eq!(outcomes(dead_letter_message), settled_ok(1));
    assert_eq!(depth(&world), 1);
}

#[test]
fn leases_outlast_a_restart_and_other_messages_do_not_wait() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None; 6], 10);
    world.request(connection, &subscribe("a", "g", 1, 4, vec![]));
    let items = world.deliveries(connection);
    assert_eq!(items.len(), 4);
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack))),
        settled_ok(1)
    );

    let mut world = world.crash();
    let connection = world.connect();
    let held = [&items[0], &items[1], &items[2]].map(|item| Held {
        shard: item.shard,
        offset: item.offset,
        attempt: item.attempt,
    });
    let Frame::Subscribed(Subscribed { shards, lost }) =
        world.request(connection, &subscribe("a", "g", 1, 10, held.to_vec()))
    else {
        panic!()
    };
    assert_eq!(lost, [], "it has acknowledged the first one itself");
    assert!(shards[0].1 > items[0].term, "a new term");
    let rest = world.deliveries(connection);
    let seen: Vec<(u64, u32)> = rest.iter().map(|item| (item.offset.0, item.attempt.0)).collect();
    assert_eq!(seen, [(3, 2), (4, 1), (5, 1)], "only the first has had a lease");
    let reclaimed = [0, 1].map(|at| DeliverItem { term: shards[0].1, ..items[at].clone() });
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &reclaimed.each_ref(), SettleAction::Ack))),
        settled_ok(2)
    );
}

#[test]
fn a_pause_outlasts_a_restart() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None], 10);
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let items = world.deliveries(connection);
    let nack = SettleAction::Nack { delay: Some(Duration::from_secs(20)) };
    assert_eq!(outcomes(world.request(connection, &settle(1, &[&items[0]], nack))), settled_ok(1));
    let mut world = world.crash();
    let connection = world.connect();
    world.request(connection, &subscribe("a", "g", 2, 1, vec![]));
    world.pass(Duration::from_secs(15));
    assert_eq!(world.deliveries(connection), []);
    world.pass(Duration::from_secs(6));
    let again = world.deliveries(connection).remove(0);
    assert_eq!((again.attempt, again.failures), (Attempt(2), 1));
}

#[test]
fn attempts_and_deduplication_survive_a_restart() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None; 2], 10);
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let items = world.deliveries(connection);
    let nack = SettleAction::Nack { delay: Some(Duration::ZERO) };
    assert_eq!(outcomes(world.request(connection, &settle(1, &[&items[0]], nack))), settled_ok(1));
    let mut world = world.crash();
    let connection = world.connect();
    let shard = sender.shard("a", None, false);
    let Frame::Published(copy) =
        world.request(connection, &publish(shard, [sender.seal(shard, "a", None, 2, 10)]))
    else {
        panic!()
    };
    assert!(copy.runs[0].duplicate);
    world.request(connection, &subscribe("a", "g", 2, 1, vec![]));
    assert_eq!(world.deliveries(connection)[0].attempt, Attempt(2));
}

#[test]
fn a_deferred_message_returns_after_its_delay_and_uses_no_attempt() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None], 10);
    world.request(connection, &subscribe("a", "g", 1, 100, vec![]));
    let mut items = world.deliveries(connection);
    let defer = SettleAction::Defer { delay: Duration::from_secs(1) };
    for _ in 0..12 {
        assert_eq!(
            outcomes(world.request(connection, &settle(1, &[&items[0]], defer))),
            settled_ok(1)
        );
        assert_eq!(world.deliveries(connection), [], "not before its delay has passed");
        world.pass(Duration::from_millis(1100));
        items = world.deliveries(connection);
        assert_eq!(items.len(), 1, "no dead letter");
    }
}

#[test]
fn a_key_has_one_message_in_flight_and_blocks_no_other_key() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "k", Order::Key);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "k", &[Some("x"), Some("x"), Some("y"), Some("x")], 10);
    world.request(connection, &subscribe("k", "g", 1, 100, vec![]));
    let first = world.deliveries(connection);
    assert_eq!(first.len(), 2, "one x and one y");
    let x = sender.shard("k", Some("x"), true);
    let of_x = |items: &[DeliverItem]| -> Vec<u64> {
        let mine = items.iter().filter(|item| item.shard == x);
        mine.map(|item| item.batch.id().sequence.0).collect()
    };
    let held: Vec<&DeliverItem> =
        first.iter().filter(|item| of_x(std::slice::from_ref(item)) == [1]).collect();
    assert_eq!(held.len(), 1);
    let nack = SettleAction::Nack { delay: Some(Duration::from_secs(1)) };
    world.request(connection, &settle(1, &held, nack));
    assert_eq!(world.deliveries(connection), [], "the key waits for its retry");
    world.pass(Duration::from_millis(1100));
    let retry = world.deliveries(connection);
    assert_eq!((of_x(&retry), retry[0].attempt), (vec![1], Attempt(2)));
    world.request(connection, &settle(1, &[&retry[0]], SettleAction::Ack));
    let next = world.deliveries(connection);
    assert_eq!(next.len(), 1, "then the next of the key");
    assert!(next[0].offset > retry[0].offset);
}

#[test]
fn a_message_is_deleted_when_every_group_has_settled_it() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    world.request(connection, &subscribe("a", "one", 1, 100, vec![]));
    world.request(connection, &subscribe("a", "two", 2, 100, vec![]));
    sender.publish(&mut world, connection, "a", &[None; 3], 10);
    let frames = world.take(connection);
    let of = |subscription: u32| -> Vec<DeliverItem> {
        frames
            .iter()
            .flat_map(|(_, frame)| match frame {
                Frame::Deliver(deliver) if deliver.subscription == subscription => singles(deliver),
                _ => Vec::new(),
            })
            .collect()
    };
    let (one, two) = (of(1), of(2));
    assert_eq!((one.len(), two.len()), (3, 3));
    world.request(connection, &settle(1, &one.iter().collect::<Vec<_>>(), SettleAction::Ack));
    assert_eq!(depth(&world), 3);
    world.request(connection, &settle(2, &[&two[1]], SettleAction::Ack));
    assert_eq!(depth(&world), 2);
    let mut world = world.crash();
    let connection = world.connect();
    world.request(connection, &subscribe("a", "one", 1, 100, vec![]));
    world.pass(Duration::from_millis(2100));
    assert_eq!(world.deliveries(connection), [], "the first group's settlements survived");
}

#[test]
fn a_minimum_age_keeps_messages_for_replay() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let set = AdminRequest::AddressSet {
        address: Address::parse("a").unwrap(),
        settings: Settings { min_age: Some(Duration::from_secs(60)), ..Settings::default() },
    };
    assert_eq!(
        world.request(connection, &Frame::Admin(Admin(set))),
        Frame::Response(Response::ok())
    );
    let mut sender = Sender::new(1);
    world.request(connection, &subscribe("a", "g", 1, 100, vec![]));
    sender.publish(&mut world, connection, "a", &[None; 3], 10);
    let items = world.deliveries(connection);
    world.request(connection, &settle(1, &items.iter().collect::<Vec<_>>(), SettleAction::Ack));
    assert_eq!(depth(&world), 3, "settled, and too young to go");
    let seek = AdminRequest::GroupSeek {
        address: Address::parse("a").unwrap(),
        group: GroupName::parse("g").unwrap(),
        start: StartAt::Oldest,
        dry_run: false,
    };
    let request = world.send(connection, &Frame::Admin(Admin(seek)));
    let response = world.response(connection, request).unwrap();
    assert!(
        matches!(&response, Frame::AdminReply(reply) if reply.0 == AdminResponse::Count { messages: 3, skipped: None }),
        "{response:?}"
    );
    let again = world.deliveries(connection);
    assert_eq!(again.iter().map(|item| item.attempt.0).collect::<Vec<_>>(), [2, 2, 2]);
    world.request(connection, &settle(1, &again.iter().collect::<Vec<_>>(), SettleAction::Ack));
    world.pass(Duration::from_secs(70));
    assert_eq!(depth(&world), 0);
}

#[test]
fn a_failed_sync_stops_the_log_and_waiting_publishes_end_as_unknown() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    world.hold_syncs = true;
    let shard = sender.shard("a", None, false);
    let request = world.send(connection, &publish(shard, [sender.seal(shard, "a", None, 2, 10)]));
    world.node.handle(world.now, Input::DiskFailed { what: "EIO".into() });
    world.in_flight = None;
    world.run();
    let Some(Frame::Published(unknown)) = world.response(connection, request) else { panic!() };
    assert_eq!(unknown.runs[0].outcome, Outcome::Unknown);
    let frame = publish(shard, [sender.seal(shard, "a", None, 2, 10)]);
    let Frame::Published(refused) = world.request(connection, &frame) else { panic!() };
    assert_eq!(
        (refused.runs[0].outcome, refused.runs[0].code),
        (Outcome::Failed, Code::LogStopped.number())
    );
    let report = world.node.report();
    assert!(!report.ready && report.reason.contains("EIO"), "{}", report.reason);
}

#[test]
fn a_backlog_is_read_from_disk_and_the_log_shrinks_when_it_is_settled() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    // Far more than the cache holds, over many segments.
    sender.publish(&mut world, connection, "a", &[None; 400], 2000);
    assert!(world.disk.len() > 10, "{} segments", world.disk.len());
    world.request(connection, &subscribe("a", "g", 1, 50, vec![]));
    let mut seen = Vec::new();
    let mut keep = None;
    while seen.len() < 400 {
        let items = world.deliveries(connection);
        assert!(!items.is_empty(), "stuck after {}", seen.len());
        seen.extend(items.iter().map(|item| item.offset.0));
        // One early message stays unsettled and must not pin the log.
        let acked: Vec<&DeliverItem> = items.iter().filter(|item| item.offset.0 != 3).collect();
        if let Some(item) = items.iter().find(|item| item.offset.0 == 3) {
            keep = Some(item.clone());
        }
        world.send(connection, &settle(1, &acked, SettleAction::Ack));
        let credit = Credit { subscription: 1, messages: acked.len() as u32, bytes: 1 << 20 };
        world.send(connection, &Frame::Credit(credit));
        let inbox = &mut world.inboxes.get_mut(&connection).unwrap().1;
        inbox.retain(|(_, frame)| matches!(frame, Frame::Deliver(_)));
    }
    assert_eq!(seen, (0..400).collect::<Vec<_>>());
    for _ in 0..50 {
        world.pass(Duration::from_millis(50));
        sender.publish(&mut world, connection, "a", &[None], 2000);
    }
    assert!(world.disk.len() <= 8, "{} segments hold 51 messages", world.disk.len());
    let state = digests(&world.node);
    let mut world = world.crash();
    assert_eq!(digests(&world.node), state, "replay = live");
    let connection = world.connect();
    let keep = keep.unwrap();
    let held = Held { shard: keep.shard, offset: keep.offset, attempt: keep.attempt };
    let Frame::Subscribed(subscribed) =
        world.request(connection, &subscribe("a", "g", 1, 1, vec![held]))
    else {
        panic!()
    };
    assert_eq!(subscribed.lost, [], "the moved message is still leased to its consumer");
}

fn digests(node: &Node) -> Vec<[u8; 32]> {
    let mut digests = Vec::new();
    for shard in &node.context.shards {
        // A restart adds the entries that open its term and tell the time. All else must be equal.
        let mut state = shard.state().clone();
        state.data.set_clock(WallTime(0), 0, Default::default());
        (state.applied, state.format, state.data.time) = (0, 1, WallTime(0));
        digests.push(state.digest());
    }
    digests
}

#[test]
fn draining_refuses_new_work_and_ends_when_running_work_is_done() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    world.node.handle(world.now, Input::Drain);
    world.run();
    let mut effects = Effects::default();
    world.node.flush(world.now, &mut effects);
    assert!(effects.drained);
    assert!(world.take(connection).iter().any(|(_, frame)| matches!(frame, Frame::GoAway(_))));
    let shard = sender.shard("a", None, false);
    let frame = publish(shard, [sender.seal(shard, "a", None, 2, 10)]);
    let Frame::Published(refused) = world.request(connection, &frame) else { panic!() };
    assert_eq!(refused.runs[0].code, Code::Draining.number());
    let mut world = world.crash();
    let connection = world.connect();
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    assert_eq!(world.deliveries(connection).len(), 1);
}

#[path = "hostile_tests.rs"]
mod hostile;

#[path = "access_tests.rs"]
mod access_rules;
#[path = "bound_tests.rs"]
mod bound;
#[path = "cluster_tests.rs"]
mod cluster;
#[path = "dead_letter_tests.rs"]
mod dead_letters;
#[path = "dedup_key_tests.rs"]
mod dedup_key;
#[path = "delivery_tests.rs"]
mod delivery;
#[path = "found_tests.rs"]
mod found;
#[path = "group_tests.rs"]
mod groups;
#[path = "pull_tests.rs"]
mod pulls;
#[path = "recorded_log_tests.rs"]
mod recorded_log;
#[path = "session_tests.rs"]
mod recorded_session;
#[path = "release_tests.rs"]
mod releases;
#[path = "removal_tests.rs"]
mod removal;
