//! A single node that is run step by step, with a disk in memory. The `node` target runs its
//! programs here, and the seeds for logs, entries and snapshots come from here.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{frame::Frame, roster::Roster};
use swarmmq_engine::node::{Addresses, Config, ConnectionId, Effects, Input, Node, Now, bug::Bugs};
use swarmmq_protocol::{
    envelope::{Head, RowHeader, samples},
    frame::{FrameReader, OpenLane, Publish},
    handshake::{ClientHandshake, Credential},
    id::{Address, ClusterId, NodeId, ProducerId, Sequence, ShardId},
    key_pair::PrivateKey,
    mac::{self, MacKey},
    principal::{ROOT, Source},
    time::{Instant, WallTime},
};
use swarmmq_replica::log::{Append, Config as LogConfig, Recovery, Verdict};

/// Number of data shards of the node.
pub const SHARDS: u32 = 2;
const SEGMENT_BYTES: u32 = 16 << 10;
/// Most steps until a node has nothing more to do.
const STEPS_MAX: usize = 1000;

static ROOT_KEY: LazyLock<PrivateKey> = LazyLock::new(|| PrivateKey::new([4; 32]));
static FIRST_ROSTER: LazyLock<Arc<Roster>> =
    LazyLock::new(|| Roster::sample(1, ROOT_KEY.public(), BTreeMap::new()).into());

/// Configuration of the node.
pub fn config() -> Config {
    Config {
        cluster: ClusterId(5),
        node: NodeId(1),
        incarnation: 9,
        boot: 1,
        founder: true,
        open_join: true,
        initial_nodes: Vec::new(),
        zone: None,
        weight: swarmmq_admin::placement::WEIGHT,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        replicas: 1,
        roles: 7,
        addresses: Addresses::default(),
        shard_count: SHARDS,
        first_roster: FIRST_ROSTER.clone(),
        backup_key: MacKey::new([1; 32]).into(),
        admission_key: MacKey::new([2; 32]).into(),
        identities: Vec::new(),
        segment_bytes: SEGMENT_BYTES,
        cache_bytes_max: 8 << 10,
        secret: PrivateKey::new([1; 32]),
        cluster_secret: MacKey::new([3; 32]).into(),
        reserve_bytes: 1000,
        seed: 7,
        version: "fuzzed".into(),
        bugs: Bugs::NONE,
    }
}

/// Configuration of the node's log.
pub fn log_config() -> LogConfig {
    LogConfig { segment_bytes: SEGMENT_BYTES, log_id: config().log_id() }
}

const START: Now = Now { monotonic: Instant(1_000_000_000), wall: WallTime(1_000_000) };

/// The node with its disk, clocks and connections.
pub struct World {
    /// The node under test.
    pub node: Node,
    /// Content of its log segments, by number.
    pub disk: BTreeMap<u32, Vec<u8>>,
    /// Present time of its clocks.
    pub now: Now,
    /// Whether syncs are held back; otherwise they finish at once.
    pub hold_syncs: bool,
    in_flight: Option<Append>,
    inboxes: BTreeMap<ConnectionId, Vec<(u64, Frame)>>,
    connections: u64,
    requests: u64,
}

impl World {
    /// Creates a node with an empty disk, which founds a cluster.
    pub fn new() -> Self {
        Self::on(BTreeMap::new(), START)
    }

    fn on(disk: BTreeMap<u32, Vec<u8>>, now: Now) -> Self {
        let config = config();
        let mut recovery =
            Recovery::new(log_config(), disk.keys().copied().collect()).starting_after_gaps();
        let mut restore = Node::replay(config);
        restore.segments(&recovery);
        for sequence in recovery.order().to_vec() {
            recovery.segment(sequence, &disk[&sequence], &mut |record| restore.record(&record));
        }
        let verdict = recovery.finish();
        assert!(
            !matches!(verdict, Verdict::Corrupt { .. }),
            "a synced log must be intact: {verdict:?}"
        );
        let node = restore.finish(&verdict, now, &mut |position, length| {
            let from = position.offset as usize;
            Ok(Bytes::copy_from_slice(&disk[&position.segment][from..from + length as usize]))
        });
        let node = node.expect("a node can read its own log");
        let mut world = Self {
            node,
            disk,
            now,
            hold_syncs: false,
            in_flight: None,
            inboxes: BTreeMap::new(),
            connections: 0,
            requests: 1,
        };
        world.input(Input::DiskSpace { free_bytes: 1 << 40 });
        world
    }

    /// Kills the process and starts it again; what was not synced is lost.
    pub fn crash(self) -> Self {
        let now = Now { monotonic: START.monotonic, wall: self.now.wall };
        Self::on(self.disk, now)
    }

    /// Passes an input to the node and carries out the effects.
    pub fn input(&mut self, input: Input) {
        self.node.handle(self.now, input);
        self.run();
    }

    /// Writes and syncs the batch in flight.
    pub fn sync(&mut self) {
        let Some(append) = self.in_flight.take() else { return };
        for write in &append.writes {
            let file =
                self.disk.entry(write.segment).or_insert_with(|| vec![0; SEGMENT_BYTES as usize]);
            let from = write.offset as usize;
            file[from..from + write.length()].copy_from_slice(&write.to_bytes());
        }
        self.node.handle(self.now, Input::Synced { batch: append.batch });
    }

    /// Carries out effects until there are none.
    pub fn run(&mut self) {
        for _ in 0..STEPS_MAX {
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
            for segment in effects.release {
                self.disk.remove(&segment);
            }
            for (connection, bytes) in effects.sends {
                let mut reader = FrameReader::new();
                reader.set_authenticated();
                reader.buffer().extend_from_slice(&bytes);
                while let Some((header, body)) =
                    reader.next_frame().expect("a node's frames are whole")
                {
                    let frame = Frame::decode(header.kind, body).expect("a node's frames read");
                    if let Some(inbox) = self.inboxes.get_mut(&connection) {
                        inbox.push((header.request, frame));
                    }
                }
            }
            for connection in effects.closes {
                self.inboxes.remove(&connection);
            }
            if self.hold_syncs || idle {
                return;
            }
            self.sync();
        }
        panic!("the node never becomes idle");
    }

    /// Lets time pass. Wakes the node when it is due, at most a hundred times.
    pub fn advance(&mut self, duration: Duration) {
        let until = self.now.monotonic + duration;
        for _ in 0..100 {
            let Some(at) = self.node.next_wake().filter(|at| *at <= until) else { break };
            let step =
                at.max(self.now.monotonic).since(self.now.monotonic).max(Duration::from_millis(1));
            self.now = Now { monotonic: self.now.monotonic + step, wall: self.now.wall.plus(step) };
            self.input(Input::Woken);
        }
        if self.now.monotonic < until {
            let step = until.since(self.now.monotonic);
            self.now = Now { monotonic: until, wall: self.now.wall.plus(step) };
        }
        self.input(Input::Woken);
    }

    /// Connects a client that sends nothing.
    pub fn unauthenticated_client(&mut self) -> ConnectionId {
        self.connections += 1;
        let connection = ConnectionId(self.connections);
        self.inboxes.insert(connection, Vec::new());
        self.input(Input::Connected { connection, source: Source([7; 16]), nonce: [3; 32] });
        connection
    }

    /// Connects a client and authenticates it.
    pub fn client(&mut self) -> ConnectionId {
        let connection = self.unauthenticated_client();
        let mut out = BytesMut::new();
        let credential = Credential {
            principal: ROOT.into(),
            key: ROOT_KEY.clone(),
            admission: MacKey::new([2; 32]),
            node: None,
        };
        let mut handshake = ClientHandshake::start(credential, [4; 32], &mut out);
        for _ in 0..2 {
            self.bytes(connection, &out.split());
            for (request, frame) in self.take(connection) {
                let mut bytes = BytesMut::new();
                frame.encode(request, &mut bytes);
                let mut reader = FrameReader::new();
                reader.buffer().extend_from_slice(&bytes);
                let (header, body) = reader.next_frame().expect("just written").expect("whole");
                handshake.frame(header, body, &mut out).expect("the key is right");
            }
        }
        assert!(self.node.is_authenticated(connection), "an honest client is accepted");
        connection
    }

    /// Whether the node keeps the connection open.
    pub fn is_open(&self, connection: ConnectionId) -> bool {
        self.inboxes.contains_key(&connection)
    }

    /// Takes the frames that arrived for a client.
    pub fn take(&mut self, connection: ConnectionId) -> Vec<(u64, Frame)> {
        self.inboxes.get_mut(&connection).map(std::mem::take).unwrap_or_default()
    }

    /// Delivers bytes of a client, split into frames as the product's shell does.
    pub fn bytes(&mut self, connection: ConnectionId, bytes: &[u8]) {
        if !self.is_open(connection) {
            return;
        }
        let mut reader = FrameReader::new();
        if self.node.is_authenticated(connection) {
            reader.set_authenticated();
        }
        reader.buffer().extend_from_slice(bytes);
        loop {
            match reader.next_frame() {
                Ok(Some((header, body))) if self.is_open(connection) => {
                    self.input(Input::Frame { connection, header, body });
                }
                Ok(_) => return,
                Err(error) => {
                    self.input(Input::Malformed {
                        connection,
                        request: reader.next_request(),
                        error,
                    });
                    return;
                }
            }
        }
    }

    /// Sends a frame of a client. Returns the request number.
    pub fn send(&mut self, connection: ConnectionId, frame: &Frame) -> u64 {
        self.requests += 1;
        let mut bytes = BytesMut::new();
        frame.encode(self.requests, &mut bytes);
        self.bytes(connection, &bytes);
        self.requests
    }

    /// Closes the connection of a client.
    pub fn disconnect(&mut self, connection: ConnectionId) {
        if self.inboxes.remove(&connection).is_some() {
            self.input(Input::Disconnected { connection });
        }
    }
}

/// A producer for address `a` that counts its own sequences.
pub struct Sender {
    producer: ProducerId,
    sequence: u64,
}

const DEADLINE: Duration = Duration::from_secs(30);

impl Sender {
    /// Creates a producer with this number as its id.
    pub fn new(number: u128) -> Self {
        Self { producer: ProducerId(number), sequence: 0 }
    }

    fn shard() -> ShardId {
        mac::ring(&Address::parse("a").expect("an address"), None, SHARDS)
    }

    fn head(&self) -> Arc<Head> {
        samples::head(samples::lane(self.producer.0, "a"))
    }

    /// The frame that opens its lane.
    pub fn open(&self) -> Frame {
        let Head { ref lane, salt, .. } = *self.head();
        let (first, version, created_at) = (Sequence(1), u64::MAX, WallTime(1_000_000));
        let (shard, lane) = (Self::shard(), lane.clone());
        Frame::OpenLane(OpenLane { shard, lane, salt, first, version, created_at })
    }

    /// The frame with its next messages, one to three, whose bodies have `bytes` bytes.
    pub fn publish(&mut self, bytes: usize) -> Frame {
        let first = self.sequence + 1;
        self.sequence += 1 + bytes as u64 % 3;
        let header = |sequence| RowHeader::plain(Sequence(sequence), WallTime(1_000_000));
        let batch = samples::batch(self.head(), (first..=self.sequence).map(header), bytes);
        Frame::Publish(Publish::signed(Self::shard(), DEADLINE, batch, &MacKey::new([2; 32])))
    }
}
