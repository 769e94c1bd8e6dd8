//! A hostile client that speaks the protocol byte by byte. Tests can give it any secret of a
//! client's keyring.

use std::{
    fs,
    io::{self, Read, Write},
    net::TcpStream,
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    envelope::Batch,
    error::{Code, Outcome},
    frame::{FrameReader, OpenLane, Publish, Published, Resolve, WatchKeys},
    handshake::{ClientHandshake, HandshakeError},
    id::{Address, LaneId, LaneName, ProducerEpoch, ProducerId, Salt, Sequence, ShardId},
    mac::MacKey,
    order::Order,
    time::WallTime,
};

use swarmmq_seal::{ClientKeyring, Draft, Keys, Sealer};

use crate::cluster::Dev;

/// Time limit for a response.
const PATIENCE: Duration = Duration::from_secs(20);
const DEADLINE: Duration = Duration::from_secs(10);

/// One TCP connection to a node.
pub struct Attacker {
    pub stream: TcpStream,
    reader: FrameReader,
    next: u64,
    keys: Option<Keys>,
}

impl Attacker {
    /// Connects without authenticating.
    pub fn unauthenticated(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream, reader: FrameReader::new(), next: 1, keys: None }
    }

    /// Connects and authenticates like a client.
    pub fn client(address: &str, keyring: &ClientKeyring) -> Self {
        Self::try_client(address, keyring).expect("the node accepts it")
    }

    /// Like [`Attacker::client`]. `Err`: why the node refuses it.
    pub fn try_client(address: &str, keyring: &ClientKeyring) -> Result<Self, HandshakeError> {
        let mut attacker = Self::unauthenticated(address);
        let mut out = BytesMut::new();
        let mut handshake = ClientHandshake::start(keyring.credential(), [7; 32], &mut out);
        loop {
            attacker.stream.write_all(&out.split()).unwrap();
            let (header, body) = attacker.next_raw().expect("the node answers");
            if handshake.frame(header, body, &mut out)?.is_some() {
                attacker.reader.set_authenticated();
                return Ok(attacker);
            }
        }
    }

    fn next_raw(&mut self) -> Option<(swarmmq_protocol::frame::FrameHeader, bytes::Bytes)> {
        let mut buffer = [0; 64 << 10];
        loop {
            if let Some(frame) = self.reader.next_frame().expect("a node's frames are whole") {
                return Some(frame);
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(taken) => self.reader.buffer().extend_from_slice(&buffer[..taken]),
                // The node closed the connection while our bytes were on their way.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("no answer: {error}"),
            }
        }
    }

    /// The node's next frame. `None`: the node closed the connection.
    pub fn next(&mut self) -> Option<(u64, Frame)> {
        let (header, body) = self.next_raw()?;
        Some((header.request, Frame::decode(header.kind, body).expect("a node's frames read")))
    }

    /// The keys that the node has for the principal of this connection.
    pub fn keys(&mut self, keyring: &ClientKeyring) -> Keys {
        if self.keys.is_none() {
            let mut out = BytesMut::new();
            Frame::WatchKeys(WatchKeys::signed(keyring.private_key(), (0, [0; 8])))
                .encode(0, &mut out);
            self.bytes(&out);
            let Some((_, Frame::Keys(frame))) = self.next() else { panic!("no keys") };
            self.keys = Keys::none(keyring).next(frame.0).ok();
        }
        self.keys.clone().expect("they are valid")
    }

    /// Sends raw bytes. False: the node has already closed the connection.
    pub fn bytes(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).is_ok()
    }

    /// Sends a frame and waits for the response. `None`: the node closed the connection.
    pub fn request(&mut self, frame: &Frame) -> Option<Frame> {
        self.request_ending_in(frame, &[])
    }

    /// The same with `end` in the place of the frame's last bytes.
    fn request_ending_in(&mut self, frame: &Frame, end: &[u8]) -> Option<Frame> {
        let request = self.next;
        self.next += 1;
        let mut bytes = BytesMut::new();
        frame.encode(request, &mut bytes);
        bytes.truncate(bytes.len() - end.len());
        bytes.extend_from_slice(end);
        if !self.bytes(&bytes) {
            return None;
        }
        loop {
            let (of, response) = self.next()?;
            if of == request {
                return Some(response);
            }
        }
    }
}

/// A producer whose messages can be altered before they are sent.
pub struct Forger {
    pub address: Address,
    pub shard: ShardId,
    pub producer: ProducerId,
    lane: LaneId,
    admission: MacKey,
    sealer: Sealer,
    /// That of its latest message.
    pub sequence: u64,
}

impl Forger {
    /// Creates the address and opens a session, as the protocol requires.
    pub fn new(
        attacker: &mut Attacker,
        keyring: &ClientKeyring,
        address: &str,
        producer: u128,
    ) -> Self {
        let address = Address::parse(address).unwrap();
        let resolve = Resolve {
            address: address.clone(),
            create: true,
            order: Some(Order::Total),
            publishes: false,
            outdated: 0,
            deadline: DEADLINE,
        };
        let Some(Frame::Resolved(resolved)) = attacker.request(&Frame::Resolve(resolve)) else {
            panic!("the address is not there")
        };
        let shard = resolved.shards.iter().next().expect("an address has a shard");
        let producer = ProducerId(producer);
        let (epoch, salt) = (ProducerEpoch(1), Salt([producer.0 as u8; 32]));
        let id = LaneId(address.as_str().bytes().map(u32::from).sum());
        let lane = LaneName { producer, epoch, id, address: address.clone() };
        let (first, version) = (Sequence(1), resolved.version);
        let open = OpenLane { shard, lane, salt, first, version, created_at: now() };
        let response = attacker.request(&Frame::OpenLane(open));
        assert!(
            matches!(&response, Some(Frame::Response(response)) if response.code == 0),
            "{response:?}"
        );
        Self {
            address,
            shard,
            producer,
            lane: id,
            admission: keyring.admission_key(),
            sealer: Sealer::new(&attacker.keys(keyring), producer, epoch, salt),
            sequence: 0,
        }
    }

    /// Encrypts the next message.
    pub fn seal(&mut self, body: &[u8]) -> Batch {
        self.sequence += 1;
        let draft = Draft {
            address: &self.address,
            lane: self.lane,
            sequence: Sequence(self.sequence),
            key: None,
            headers: &[],
            origin: None,
            body,
            published_at: now(),
            trace: None,
            compress: false,
            dedup_key: None,
            options: Default::default(),
        };
        self.sealer.seal_single(&draft).unwrap()
    }

    /// Sends one encrypted message. Returns its outcome, the error code, and whether it is a
    /// duplicate. `None`: the node closed the connection.
    pub fn publish(
        &self,
        attacker: &mut Attacker,
        sealed: &Batch,
    ) -> Option<(Outcome, Option<Code>, bool)> {
        self.publish_changed(attacker, sealed, &[])
    }

    /// The same with `end` in the place of the last bytes of its MAC and its batch.
    pub fn publish_changed(
        &self,
        attacker: &mut Attacker,
        sealed: &Batch,
        end: &[u8],
    ) -> Option<(Outcome, Option<Code>, bool)> {
        let publish = Publish::signed(self.shard, DEADLINE, sealed.clone(), &self.admission);
        match attacker.request_ending_in(&Frame::Publish(publish), end)? {
            Frame::Refused(_) => None,
            Frame::Published(Published { runs }) => {
                Some((runs[0].outcome, Code::from_number(runs[0].code), runs[0].duplicate))
            }
            Frame::Response(response) => {
                Some((response.outcome, Code::from_number(response.code), false))
            }
            other => panic!("{other:?}"),
        }
    }
}

/// The time of this machine.
pub fn now() -> WallTime {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    WallTime(since.as_millis() as u64)
}

/// The client keyring of a local cluster.
pub fn keyring(dev: &Dev) -> ClientKeyring {
    ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap()
}

/// The admission key from the keyring file, which nodes have too.
pub fn admission_key(dev: &Dev) -> MacKey {
    let text = fs::read_to_string(dev.directory().join("client.keyring")).unwrap();
    let line = text.lines().find(|line| line.starts_with("admission_key")).unwrap();
    let digits = line.split('"').nth(1).unwrap();
    MacKey::new(base16ct::mixed::decode_vec(digits).unwrap().try_into().unwrap())
}

/// Publishes messages whose last byte was changed after they were sealed. `dev` has no TLS.
pub fn send_changed(dev: &Dev, address: &str, count: usize) {
    let keyring = keyring(dev);
    let mut client = Attacker::client(&dev.node("client"), &keyring);
    let mut forger = Forger::new(&mut client, &keyring, address, 1);
    for _ in 0..count {
        let sealed = forger.seal(b"changed");
        let stored =
            forger.publish_changed(&mut client, &sealed, &[!sealed.bytes().last().unwrap()]);
        assert_eq!(stored, Some((Outcome::Ok, None, false)));
    }
}
