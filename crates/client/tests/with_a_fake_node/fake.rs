//! A fake node: a socket that speaks the client protocol and sends exactly what a test asks for.

use std::{future::Future, sync::LazyLock, time::Duration};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{frame::Frame, roster::Roster};
use swarmmq_client::{ClientKeyring, Options, SwarmMq, Trust};
use swarmmq_protocol::{
    codec::Field,
    envelope::Batch,
    error::{Code, Outcome},
    frame::{
        self, Body, Deliver, DeliverItem, FrameReader, Publish, Published, PublishedRun, Resolved,
        Response, Settle, Settled, SettledRun, Subscribe, Subscribed,
    },
    handshake::{Candidates, ServerHandshake, TaskId},
    id::{
        Address, Attempt, ClusterId, LaneId, NodeId, Offset, ProducerEpoch, ProducerId, Salt,
        Sequence, ShardId, Term,
    },
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use swarmmq_seal::{ClusterKeys, Draft, Keys, Rotation, Sealer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// Upper time limit for every step of these tests, even on a slow machine.
pub(crate) const LONG: Duration = Duration::from_secs(20);
/// Number of shards of the fake cluster.
pub(crate) const SHARDS: u32 = 4;
const CLUSTER: ClusterId = ClusterId(5);

/// Waits for `what` and fails the test if it takes too long.
pub(crate) async fn soon<T>(what: impl Future<Output = T>) -> T {
    timeout(LONG, what).await.expect("this must happen long before")
}

/// A keyring with deterministic secrets.
pub(crate) fn keyring(seed: u8) -> ClientKeyring {
    ClusterKeys::sample(seed).root.with_trust(Trust::InsecurePlaintext).unwrap()
}

/// The first two rosters of the cluster of `keyring(1)`. The second has a new key epoch.
static ROSTERS: LazyLock<[Roster; 2]> = LazyLock::new(|| {
    let ClusterKeys { master, nodes, .. } = ClusterKeys::sample(1);
    let (first, random) = (nodes.roster(), &mut |out: &mut [u8]| out.fill(0xe1));
    let second =
        master.next_roster(&[first], first.contents.members.clone(), &Rotation::All, random);
    [first.clone(), second.unwrap()]
});

/// The frame with root's keys in the roster of this version.
pub(crate) fn keys(version: usize) -> frame::Keys {
    frame::Keys(
        ROSTERS[version - 1].extract(&keyring(1).private_key().public()).unwrap().to_bytes(),
    )
}

/// A fake node that accepts clients.
pub(crate) struct FakeNode {
    listener: TcpListener,
    node: NodeId,
}

impl FakeNode {
    pub(crate) async fn start() -> Self {
        Self::start_as(NodeId(1)).await
    }

    pub(crate) async fn start_as(node: NodeId) -> Self {
        Self { listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), node }
    }

    pub(crate) fn address(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    pub(crate) fn options(&self) -> Options {
        let mut options = Options::new(vec![self.address()], keyring(1));
        options.close_timeout = Duration::from_millis(200);
        options
    }

    /// Connects a client. Returns it with the node's end of the connection.
    pub(crate) async fn connect(&self, options: Options) -> (SwarmMq, Peer) {
        let (client, peer) =
            soon(async { tokio::join!(SwarmMq::connect(options), self.accept()) }).await;
        (client.unwrap(), peer)
    }

    /// Accepts the next client that completes the handshake, and skips those that gave up.
    pub(crate) async fn accept(&self) -> Peer {
        self.accept_as(CLUSTER).await
    }

    /// Like [`FakeNode::accept`], as a node of another cluster.
    pub(crate) async fn accept_as(&self, cluster: ClusterId) -> Peer {
        soon(async {
            loop {
                let mut peer = Peer::new(self.accept_silently().await);
                if peer.handshake(cluster, self.node, None).await.is_some() {
                    return peer;
                }
            }
        })
        .await
    }

    /// Refuses the next client after it has authenticated.
    pub(crate) async fn refuse(&self, code: Code, why: &'static str) {
        let mut peer = Peer::new(self.accept_silently().await);
        assert_eq!(peer.handshake(CLUSTER, self.node, Some((code, why))).await, None);
    }

    /// Accepts a connection and sends nothing on it.
    pub(crate) async fn accept_silently(&self) -> TcpStream {
        soon(self.listener.accept()).await.unwrap().0
    }
}

/// The node's end of one connection. Dropping it breaks the connection.
pub(crate) struct Peer {
    stream: TcpStream,
    reader: FrameReader,
    /// The client has subscribed to changes of the leaders.
    watched: bool,
    responds_to_pings: bool,
    /// Whether a client without keys gets the first ones.
    pub(crate) gives_keys: bool,
    /// The roster that the client has confirmed.
    pub(crate) confirmed: u64,
    pub(crate) task: TaskId,
}

impl Peer {
    fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self {
            stream,
            reader: FrameReader::new(),
            watched: false,
            responds_to_pings: true,
            gives_keys: true,
            confirmed: 0,
            task: TaskId::default(),
        }
    }

    async fn handshake(
        &mut self,
        cluster: ClusterId,
        node: NodeId,
        not_now: Option<(Code, &'static str)>,
    ) -> Option<()> {
        let credential = keyring(1).credential();
        let find = |_: &str| Candidates { not_now, ..Candidates::only(&credential) };
        let mut handshake = ServerHandshake::new(cluster, node, [7; 32]);
        loop {
            let (header, body) = self.read_frame().await?;
            let mut out = BytesMut::new();
            let result = handshake.frame(crate::keys::now(), header, body, &find, &mut out);
            self.stream.write_all(&out).await.ok()?;
            if result.ok()?.is_some() {
                self.reader.set_authenticated();
                self.task = handshake.task();
                return Some(());
            }
        }
    }

    async fn read_frame(&mut self) -> Option<(frame::FrameHeader, Bytes)> {
        loop {
            if let Some(whole) = self.reader.next_frame().unwrap() {
                return Some(whole);
            }
            if self.stream.read_buf(self.reader.buffer()).await.ok()? == 0 {
                return None;
            }
        }
    }

    /// The client's next frame with its request number. `None`: the client closed the connection.
    ///
    /// Skips frames that need no response from the test: watches, pings, credit, latencies, and
    /// notices of begun messages.
    pub(crate) async fn next(&mut self) -> Option<(u64, Frame)> {
        loop {
            let (header, body) = soon(self.read_frame()).await?;
            match Frame::decode(header.kind, body).unwrap() {
                Frame::WatchLeaders(_) => self.watched = true,
                Frame::Ping(_) if self.responds_to_pings => {
                    self.send(header.request, &frame::Pong).await
                }
                Frame::WatchKeys(watch) if watch.version == 0 && self.gives_keys => {
                    self.send(0, &keys(1)).await
                }
                Frame::WatchKeys(watch) => self.confirmed = watch.version,
                Frame::Credit(_)
                | Frame::Withdraw(_)
                | Frame::RunLimit(_)
                | Frame::Begun(_)
                | Frame::Latencies(_) => {}
                frame => return Some((header.request, frame)),
            }
        }
    }

    /// Stops answering pings automatically, so that the test sees them.
    pub(crate) fn leave_pings(&mut self) {
        self.responds_to_pings = false;
    }

    /// Whether the client has subscribed to changes of the leaders.
    pub(crate) fn watched(&self) -> bool {
        self.watched
    }

    pub(crate) async fn send<B: Body>(&mut self, request: u64, body: &B) {
        let mut out = BytesMut::new();
        frame::encode(body, request, &mut out);
        soon(self.stream.write_all(&out)).await.unwrap();
    }

    /// Returns when the client has processed everything sent so far. Frames that it sends meanwhile
    /// are lost to the test.
    pub(crate) async fn settle_down(&mut self) {
        self.send(99, &frame::Ping).await;
        while !matches!(self.next().await.unwrap(), (99, Frame::Pong(_))) {}
    }

    pub(crate) async fn ok(&mut self, request: u64) {
        self.send(request, &Response::ok()).await;
    }

    pub(crate) async fn refuse(&mut self, request: u64, code: Code) {
        let response =
            Response { outcome: Outcome::Failed, code: code.number(), message: "no".into() };
        self.send(request, &response).await;
    }

    /// Expects a request for the order of an address.
    pub(crate) async fn expect_order_request(&mut self) -> u64 {
        match self.next().await.unwrap() {
            (request, Frame::Resolve(_)) => request,
            other => panic!("{other:?}"),
        }
    }

    /// Expects a request for the order of an address, and answers it.
    pub(crate) async fn send_order(&mut self, order: Order) {
        let (request, Frame::Resolve(resolve)) = self.next().await.unwrap() else {
            panic!("another request came first")
        };
        let shards = match order {
            Order::Total => [swarmmq_protocol::mac::ring(&resolve.address.base(), None, SHARDS)]
                .into_iter()
                .collect(),
            Order::Key | Order::None => ShardSet::first(SHARDS),
        };
        self.send(request, &Resolved { order, version: 1, shards, message_bytes_max: 1 << 20 })
            .await;
    }

    /// Expects a request to open a session, and accepts it.
    pub(crate) async fn open_session(&mut self) {
        match self.next().await.unwrap() {
            (request, Frame::OpenLane(_)) => self.ok(request).await,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn publish(&mut self) -> (u64, Publish) {
        match self.next().await.unwrap() {
            (request, Frame::Publish(publish)) => (request, publish),
            other => panic!("{other:?}"),
        }
    }

    /// Expects the first message of a producer to a new address, with all requests that precede it.
    pub(crate) async fn first_publish(&mut self) -> (u64, Publish) {
        self.send_order(Order::Total).await;
        self.open_session().await;
        self.publish().await
    }

    pub(crate) async fn stored(&mut self, request: u64, count: u16) {
        let first_offset = Some(Offset(0));
        let run = PublishedRun {
            original: None,
            count,
            outcome: Outcome::Ok,
            code: 0,
            duplicate: false,
            first_offset,
        };
        self.send(request, &Published { runs: vec![run] }).await;
    }

    pub(crate) async fn expect_subscribe(&mut self) -> (u64, Subscribe) {
        match self.next().await.unwrap() {
            (request, Frame::Subscribe(subscribe)) => (request, subscribe),
            other => panic!("{other:?}"),
        }
    }

    /// Accepts a subscription. `lost`: messages that the consumer reclaimed but no longer holds.
    pub(crate) async fn subscribe(&mut self, lost: &[u64]) -> Subscribe {
        let (request, subscribe) = self.expect_subscribe().await;
        let lost = lost.iter().map(|offset| (ShardId(0), Offset(*offset))).collect();
        self.send(request, &Subscribed { shards: vec![(ShardId(0), Term(1))], lost }).await;
        subscribe
    }

    /// Neighbours come as one batch.
    pub(crate) async fn deliver(&mut self, subscription: u32, messages: Vec<(u64, Batch)>) {
        self.deliver_within(subscription, messages, Duration::ZERO).await;
    }

    /// The same in a group with a rate, unless `start_within` is zero.
    pub(crate) async fn deliver_within(
        &mut self,
        subscription: u32,
        messages: Vec<(u64, Batch)>,
        start_within: Duration,
    ) {
        let joined = |run: &[(u64, Batch)]| {
            let rows = run.iter().flat_map(|(_, single)| single.bytes().to_vec());
            Batch::new(run[0].1.head().clone(), rows.collect()).unwrap()
        };
        let items = messages
            .chunk_by(|a, b| (a.0 + 1, a.1.id().plus(1), a.1.head()) == (b.0, b.1.id(), b.1.head()))
            .map(|run| DeliverItem {
                shard: ShardId(0),
                offset: Offset(run[0].0),
                term: Term(1),
                attempt: Attempt(1),
                failures: 0,
                is_suspect: false,
                orders_keys: false,
                lease: Duration::from_secs(30),
                start_within,
                reason: String::new(),
                batch: joined(run),
            })
            .collect();
        self.send(0, &Deliver { subscription, items }).await;
    }

    pub(crate) async fn expect_settle(&mut self) -> (u64, Settle) {
        match self.next().await.unwrap() {
            (request, Frame::Settle(settle)) => (request, settle),
            other => panic!("{other:?}"),
        }
    }

    /// Answers settlements one by one.
    pub(crate) async fn settled(&mut self, request: u64, outcomes: &[(Outcome, Option<Code>)]) {
        let run = |(outcome, code): &(Outcome, Option<Code>)| SettledRun {
            count: 1,
            outcome: *outcome,
            code: code.map_or(0, Code::number),
        };
        self.send(request, &Settled { runs: outcomes.iter().map(run).collect() }).await;
    }
}

/// A message as its producer encrypted it. `number` is its sequence and its body.
pub(crate) fn sealed(roster: usize, number: u64) -> Batch {
    static KEYS: LazyLock<[Keys; 2]> =
        LazyLock::new(|| ROSTERS.each_ref().map(|it| Keys::of_roster(&keyring(1), it).unwrap()));
    let address = Address::parse("shop.orders").unwrap();
    let mut sealer = Sealer::new(&KEYS[roster - 1], ProducerId(3), ProducerEpoch(1), Salt([9; 32]));
    sealer
        .seal_single(&Draft {
            address: &address,
            lane: LaneId(0),
            sequence: Sequence(number + 1),
            key: None,
            headers: &[],
            origin: None,
            body: &number.to_be_bytes(),
            published_at: WallTime(1),
            trace: None,
            compress: false,
            dedup_key: None,
            options: Default::default(),
        })
        .unwrap()
}

/// Messages that the client can decrypt, with these numbers as offsets.
pub(crate) fn messages(numbers: impl IntoIterator<Item = u64>) -> Vec<(u64, Batch)> {
    numbers.into_iter().map(|number| (number, sealed(1, number))).collect()
}

/// A message whose last bit was changed on its way.
pub(crate) fn damaged(number: u64) -> (u64, Batch) {
    let mut bytes = sealed(1, number).to_bytes().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    (number, Batch::from_bytes(bytes.into()).unwrap())
}
