//! Tests of a node with hostile clients, authenticated or not. The node must refuse or answer every
//! frame, keep no state of these clients, and serve all others.

use swarmmq_protocol::{
    codec::{DecodeError, Field},
    frame::{self, FRAME_HEADER_BYTES, FrameKind, Peek, Ping, Pong, Refused, Unsubscribe},
    id::Offset,
    limits::{FRAME_BYTES_MAX, SEQUENCE_MAX},
};
use swarmmq_replica::test_length::selected;

use super::*;

/// One recorded frame of every kind, from docs/reference/protocol.md.
fn recorded() -> Vec<(FrameKind, Vec<u8>)> {
    let line = |line: &str| {
        let (_, hex) = line.split_once(' ').unwrap();
        let bytes = base16ct::mixed::decode_vec(hex).expect("hex digits");
        (FrameKind::from_u8(bytes[4]).unwrap(), bytes)
    };
    let text = include_str!("../../../protocol/testdata/frames_v1.txt");
    let frames: Vec<_> =
        text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).map(line).collect();
    assert_eq!(frames.len(), FrameKind::ALL.len());
    frames
}

/// `bytes` truncated at every byte of the body, each with a matching length field.
fn cuts(bytes: &[u8]) -> Vec<Vec<u8>> {
    let cut = |cut| {
        let mut short = bytes[..cut].to_vec();
        short[..4].copy_from_slice(&((cut - FRAME_HEADER_BYTES) as u32).to_be_bytes());
        short
    };
    (FRAME_HEADER_BYTES..bytes.len()).map(cut).collect()
}

/// `bytes` with boundary values written over every possible field of one, two, four or eight bytes.
fn forgeries(bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut forgeries = Vec::new();
    for width in [1, 2, 4, 8] {
        for at in 0..=bytes.len() - width {
            let mut real = [0; 8];
            real[8 - width..].copy_from_slice(&bytes[at..at + width]);
            let real = u64::from_be_bytes(real);
            let max = u64::MAX >> (64 - 8 * width);
            for value in [0, 1, real.wrapping_sub(1), real.wrapping_add(1), max - 1, max] {
                let mut forged = bytes.to_vec();
                forged[at..at + width].copy_from_slice(&value.to_be_bytes()[8 - width..]);
                forgeries.push(forged);
            }
        }
    }
    forgeries
}

/// A node with an honest client and a hostile one.
struct Siege {
    world: World,
    honest: ConnectionId,
    sender: Sender,
    liar: ConnectionId,
}

/// Reaction of the node to the bytes that were sent.
#[derive(Debug, PartialEq, Eq)]
enum Taken {
    /// The connection stays open. Contains the frames that came back.
    Open(Vec<Frame>),
    /// The client got an error and the connection closed.
    Closed(Code),
}

impl Siege {
    fn new() -> Self {
        let mut world = World::new();
        let honest = world.connect();
        make(&mut world, honest, "witness", Order::Total);
        world.request(honest, &subscribe("witness", "w", 99, 1000, vec![]));
        let liar = world.connect();
        let mut siege = Self { world, honest, sender: Sender::new(99), liar };
        siege.furnish();
        siege
    }

    /// Creates the addresses and groups named in the recorded frames, so that these are processed
    /// as far as possible.
    fn furnish(&mut self) {
        let (world, liar) = (&mut self.world, self.liar);
        make(world, liar, "shop.orders", Order::Key);
        let (lane, created_at) = (samples::lane(7, "shop.orders"), world.now.wall);
        let open =
            OpenLane { lane, created_at, ..Sender::new(7).opening(ShardId(3), "shop.orders") };
        assert_eq!(world.request(liar, &Frame::OpenLane(open)), Frame::Response(Response::ok()));
        self.subscribe();
    }

    fn subscribe(&mut self) {
        let joined =
            self.world.request(self.liar, &subscribe("shop.orders", "billing", 1, 100, vec![]));
        assert!(matches!(joined, Frame::Subscribed(_)), "{joined:?}");
    }

    /// Sends bytes as if they came from a socket.
    fn send(&mut self, bytes: &[u8]) -> Taken {
        let (world, connection) = (&mut self.world, self.liar);
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(bytes);
        loop {
            match reader.next_frame() {
                Ok(Some((header, body))) => {
                    world.node.handle(world.now, Input::Frame { connection, header, body });
                }
                Ok(None) => break,
                Err(error) => {
                    world.node.handle(
                        world.now,
                        Input::Malformed { connection, request: reader.next_request(), error },
                    );
                    break;
                }
            }
        }
        world.run();
        let mut frames: Vec<Frame> =
            world.take(connection).into_iter().map(|(_, frame)| frame).collect();
        let is_closed = world.closed.contains(&connection);
        assert_eq!(is_closed, !world.node.clients.connection_ids().contains(&connection));
        if !is_closed {
            return Taken::Open(frames);
        }
        let Some(Frame::Refused(Refused { code, .. })) = frames.pop() else {
            panic!("closed without a word")
        };
        Taken::Closed(Code::from_number(code).unwrap())
    }

    /// Sends bytes, and reconnects if they closed the connection.
    fn send_and_return(&mut self, bytes: &[u8]) -> Taken {
        let taken = self.send(bytes);
        if matches!(taken, Taken::Closed(_)) {
            self.liar = self.world.connect();
            self.subscribe();
        }
        taken
    }

    /// Checks that a message of the honest client is accepted and delivered.
    fn is_served(&mut self) {
        self.sender.publish(&mut self.world, self.honest, "witness", &[None], 10);
        let items = self.world.deliveries(self.honest);
        assert_eq!(items.len(), 1);
        let outcomes =
            outcomes(self.world.request(self.honest, &settle(99, &[&items[0]], SettleAction::Ack)));
        assert_eq!(outcomes, settled_ok(1));
        let credit = Credit { subscription: 99, messages: 1, bytes: 1000 };
        self.world.send(self.honest, &Frame::Credit(credit));
    }

    /// Disconnects the hostile client and checks that no state of it remains.
    fn is_rid_of_the_liar(&mut self) {
        let gone = Input::Disconnected { connection: self.liar };
        self.world.node.handle(self.world.now, gone);
        self.world.pass(Duration::from_secs(1));
        let node = &self.world.node;
        assert_eq!(node.clients.connection_ids(), [self.honest]);
        assert_eq!(node.clients.subscription_count(), 1);
        assert!(node.leader.has_no_requests(), "{:?}", node.leader);
        assert!(node.operations.is_idle(), "{:?}", node.operations);
        assert!(node.clients.has_no_requests(), "{:?}", node.clients);
        assert!(node.storage.reads_nothing());
        assert!(node.report().ready, "{}", node.report().reason);
    }
}

/// Expected reaction to a frame, as far as the frame alone determines it.
fn expected(bytes: &[u8]) -> Option<Taken> {
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader.buffer().extend_from_slice(bytes);
    match reader.next_frame() {
        Err(error) => Some(Taken::Closed(error.code())),
        Ok(None) => Some(Taken::Open(Vec::new())),
        // Frames that nodes never accept are not decoded.
        Ok(Some((header, _))) if !is_for_node(header.kind) => Some(Taken::Closed(Code::State)),
        Ok(Some((header, body))) => match Frame::decode(header.kind, body) {
            // What a later release may send fails alone.
            Err(DecodeError::Unsupported(..)) => {
                let (outcome, code) = (Outcome::Failed, Code::Version.number());
                let refusal = Response { outcome, code, message: String::new() };
                Some(Taken::Open(vec![Frame::Response(refusal)]))
            }
            Err(_) => Some(Taken::Closed(Code::Malformed)),
            Ok(
                Frame::Pong(_)
                | Frame::Credit(_)
                | Frame::Withdraw(_)
                | Frame::RunLimit(_)
                | Frame::Begun(_)
                | Frame::CancelPull(_)
                | Frame::Latencies(_)
                | Frame::WatchKeys(_),
            ) => Some(Taken::Open(Vec::new())),
            Ok(
                Frame::Resolve(_)
                | Frame::OpenLane(_)
                | Frame::Publish(_)
                | Frame::Skip(_)
                | Frame::CloseLane(_)
                | Frame::Subscribe(_)
                | Frame::Unsubscribe(_)
                | Frame::Settle(_)
                | Frame::Peek(_)
                | Frame::Pull(_)
                | Frame::SettleReceipt(_)
                | Frame::Admin(_)
                | Frame::Ping(_)
                | Frame::WatchLeaders(_),
            ) => None,
            Ok(_) => Some(Taken::Closed(Code::State)),
        },
    }
}

/// Sends a node all variants that `attack` makes of each recorded frame. Returns how many left the
/// connection open, and how many closed it.
fn besiege(attack: impl Fn(&[u8]) -> Vec<Vec<u8>>) -> (usize, usize) {
    let (mut open, mut closed) = (0, 0);
    for (kind, bytes) in recorded() {
        let mut siege = Siege::new();
        for (number, forged) in attack(&bytes).into_iter().enumerate() {
            if kind == FrameKind::Subscribe {
                // Otherwise the node would only see that the subscription number is in use.
                siege.world.request(
                    siege.liar,
                    &Frame::Unsubscribe(Unsubscribe { subscription: 1, gives_back: false }),
                );
            }
            let mut taken = siege.send_and_return(&forged);
            match &mut taken {
                Taken::Open(frames) => {
                    if let [Frame::Response(response)] = &mut frames[..] {
                        response.message.clear();
                    }
                    // Credit could cause deliveries, but there are no messages here. Each request
                    // has at most one response.
                    assert!(frames.len() <= 1, "{kind:?} {forged:02x?}: {frames:?}");
                    open += 1;
                }
                Taken::Closed(_) => closed += 1,
            }
            let length = u32::from_be_bytes(forged[..4].try_into().unwrap()) as usize;
            // If the length field is too small, the rest is parsed as further frames.
            if let Some(expected) = expected(&forged)
                && length + FRAME_HEADER_BYTES >= forged.len()
            {
                assert_eq!(taken, expected, "{kind:?} {forged:02x?}");
            }
            if number % 100 == 0 {
                siege.is_served();
            }
        }
        siege.is_rid_of_the_liar();
        siege.is_served();
    }
    (open, closed)
}

#[test]
fn frames_truncated_at_any_byte_do_not_disturb_other_clients() {
    let (open, closed) = besiege(cuts);
    assert!(open == 0 && closed > 500, "no frame ends early: {open} {closed}");
}

#[test]
#[ignore = "long"]
fn frames_with_boundary_values_in_any_field_do_not_disturb_other_clients() {
    let (open, closed) = besiege(|bytes| selected(forgeries(bytes), 7).collect());
    assert!(open > 100 && closed > 100, "{open} {closed}");
}

#[test]
#[ignore = "long"]
fn no_forged_frame_authenticates_a_client() {
    let mut world = World::new();
    let honest = world.connect();
    let hello = recorded().remove(0).1;
    let mut refused = 0;
    // Sends each frame first as the first frame of a connection, then as the second.
    for before in [&[][..], &hello] {
        for (_, bytes) in recorded() {
            for forged in [cuts(&bytes), forgeries(&bytes)].concat() {
                let connection = ConnectionId(world.next_connection);
                world.next_connection += 1;
                world.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
                let source = Source(u128::from(connection.0).to_be_bytes());
                world
                    .node
                    .handle(world.now, Input::Connected { connection, nonce: [3; 32], source });
                let mut reader = FrameReader::new();
                reader.buffer().extend_from_slice(before);
                reader.buffer().extend_from_slice(&forged);
                loop {
                    match reader.next_frame() {
                        Ok(None) => break,
                        Ok(Some((header, body))) => {
                            world.node.handle(world.now, Input::Frame { connection, header, body });
                        }
                        Err(error) => {
                            world.node.handle(
                                world.now,
                                Input::Malformed {
                                    connection,
                                    request: reader.next_request(),
                                    error,
                                },
                            );
                            break;
                        }
                    }
                }
                world.run();
                assert!(!world.node.is_authenticated(connection));
                let frames = world.take(connection);
                if world.closed.contains(&connection) {
                    assert!(matches!(frames.last(), Some((_, Frame::Refused(_)))), "{frames:?}");
                    refused += 1;
                } else {
                    world.node.handle(world.now, Input::Disconnected { connection });
                }
                world.closed.clear();
                world.inboxes.remove(&connection);
            }
        }
    }
    assert!(refused > 10_000, "{refused}");
    assert_eq!(world.node.clients.connection_ids(), [honest]);
    assert_eq!(world.request(honest, &Frame::Ping(Ping)), Frame::Pong(Pong));
}

#[test]
fn a_principal_without_rules_cannot_change_anything() {
    let mut siege = Siege::new();
    let root = siege.honest;
    let generation = access_rules::add(&mut siege.world, root, "liar", &[], &[]);
    siege.is_served();
    let remembered = |world: &World| {
        let shards = world.node.context.shards.iter().map(|shard| {
            let state = shard.data();
            let queues: Vec<usize> =
                state.queues.values().map(|queue| queue.messages.len()).collect();
            (shard.catalog().clone(), queues, state.producers.clone())
        });
        shards.collect::<Vec<_>>()
    };
    let before = remembered(&siege.world);
    siege.liar = access_rules::enter_as(&mut siege.world, "liar", generation);
    let mut refused = 0;
    for (kind, bytes) in recorded() {
        for forged in
            [vec![bytes.clone()], cuts(&bytes), selected(forgeries(&bytes), 7).collect()].concat()
        {
            match siege.send(&forged) {
                Taken::Closed(_) => {
                    siege.liar = access_rules::enter_as(&mut siege.world, "liar", generation);
                }
                Taken::Open(frames) => {
                    let is_refusal =
                        |frame: &Frame| access_rules::code(frame) == Some(Code::NotAllowed);
                    refused += frames.iter().filter(|frame| is_refusal(frame)).count();
                    let deliveries =
                        frames.iter().filter(|frame| matches!(frame, Frame::Deliver(_)));
                    assert_eq!(deliveries.count(), 0, "{kind:?} {forged:02x?}");
                }
            }
        }
    }
    assert!(refused > 100, "{refused}");
    assert_eq!(remembered(&siege.world), before);
    siege.is_served();
}

#[test]
fn a_frame_over_the_size_limit_is_refused_after_its_header() {
    let mut siege = Siege::new();
    for length in [FrameKind::Publish.bytes_max() as u32 + 1, u32::MAX - 1, u32::MAX] {
        let mut head = [0; FRAME_HEADER_BYTES];
        head[..4].copy_from_slice(&length.to_be_bytes());
        head[4] = FrameKind::Publish as u8;
        assert_eq!(siege.send_and_return(&head), Taken::Closed(Code::TooLarge));
        head[..4].copy_from_slice(&(FRAME_BYTES_MAX as u32).to_be_bytes());
        assert_eq!(siege.send(&head), Taken::Open(vec![]), "the rest may still come");
    }
    siege.is_served();
}

#[test]
#[ignore = "long"]
fn settlements_with_boundary_values_in_any_field_lose_no_message() {
    let actions = [
        SettleAction::Ack,
        SettleAction::Nack { delay: Some(Duration::from_secs(1)) },
        SettleAction::Extend { duration: Duration::from_secs(1) },
        SettleAction::DeadLetter,
        SettleAction::Release,
    ];
    let mut outcomes_seen = BTreeMap::new();
    for action in actions {
        let settle_two = |siege: &mut Siege| {
            let keys = [Some("x"), Some("y")];
            Sender::new(5).publish(&mut siege.world, siege.honest, "shop.orders", &keys, 10);
            let items = siege.world.deliveries(siege.liar);
            assert_eq!(items.len(), 2);
            let mut bytes = BytesMut::new();
            settle(1, &items.iter().collect::<Vec<_>>(), action).encode(7, &mut bytes);
            bytes
        };
        let bytes = settle_two(&mut Siege::new());
        for forged in selected(forgeries(&bytes[FRAME_HEADER_BYTES..]), 11) {
            let mut siege = Siege::new();
            settle_two(&mut siege);
            let taken = siege.send(&[&bytes[..FRAME_HEADER_BYTES], &forged].concat());
            let acknowledged = match (taken, frame::decode::<Settle>(forged.into())) {
                (Taken::Closed(code), Err(_)) => {
                    assert_eq!(code, Code::Malformed);
                    0
                }
                (Taken::Open(frames), Ok(requested)) => {
                    // A released message may be redelivered together with the response.
                    let response =
                        frames.into_iter().find(|frame| matches!(frame, Frame::Settled(_)));
                    let outcomes =
                        outcomes(response.unwrap_or_else(|| panic!("no answer to {requested:?}")));
                    let named = Vec::from_iter(requested.items.iter().flat_map(|item| {
                        (0..item.count).map(move |at| (item, item.offset.0.wrapping_add(at.into())))
                    }));
                    assert_eq!(outcomes.len(), named.len());
                    for outcome in &outcomes {
                        *outcomes_seen.entry(outcome.1).or_insert(0) += 1;
                    }
                    // Both items may name the same message.
                    let acks = named.into_iter().zip(outcomes).filter(|((item, _), outcome)| {
                        item.action == SettleAction::Ack && outcome.0 == Outcome::Ok
                    });
                    BTreeSet::from_iter(acks.map(|((item, offset), _)| (item.shard, offset))).len()
                }
                other => panic!("{other:?}"),
            };
            assert_eq!(
                depth(&siege.world),
                2 - acknowledged,
                "what is not acknowledged is still there"
            );
            siege.is_served();
        }
    }
    assert!(
        outcomes_seen[&0] > 100 && outcomes_seen[&Code::LeaseLost.number()] > 100,
        "{outcomes_seen:?}"
    );
}

#[test]
fn signed_messages_with_boundary_values_in_any_field_do_not_harm_the_node() {
    let insider = Sender::new(6);
    let shard = insider.shard("shop.orders", Some("k"), true);
    // Changes everything that the MAC covers, and signs it again.
    let seal = |sequence| insider.seal(shard, "shop.orders", Some("k"), sequence, 10).to_bytes();
    let numbers: Vec<usize> = selected((0..forgeries(&seal(1)).len()).collect(), 5).collect();
    let mut codes = BTreeMap::new();
    for few in numbers.chunks(100) {
        let mut siege = Siege::new();
        let opened = siege.world.request(siege.liar, &insider.open(shard, "shop.orders"));
        assert_eq!(opened, Frame::Response(Response::ok()));
        let mut next = 1;
        for number in few {
            let forged = forgeries(&seal(next)).swap_remove(*number);
            let Ok(batch) = Batch::from_bytes(forged.into()) else { continue };
            let mut bytes = BytesMut::new();
            publish(shard, [batch]).encode(7, &mut bytes);
            let Taken::Open(frames) = siege.send(&bytes) else { panic!("closed") };
            let runs = frames.into_iter().find_map(|frame| match frame {
                Frame::Published(published) => Some(published.runs),
                _ => None,
            });
            let [run] = runs.unwrap()[..] else { panic!("one message has one outcome") };
            assert_eq!(run.count, 1);
            *codes.entry(run.code).or_insert(0) += 1;
            if run.outcome == Outcome::Ok && !run.duplicate {
                next += 1;
            }
        }
        siege.is_served();
        siege.is_rid_of_the_liar();
        // The accepted messages must be readable after a restart.
        assert!(siege.world.crash().node.report().ready);
    }
    assert!(codes[&0] > 20, "{codes:?}");
    for code in [Code::Fenced, Code::NotOpen, Code::Gap, Code::NoSuchAddress] {
        assert!(codes.contains_key(&code.number()), "{code}: {codes:?}");
    }
}

#[test]
fn a_batch_with_a_wrong_length_sequence_or_mac_is_refused_as_a_whole() {
    let (mut siege, insider) = (Siege::new(), Sender::new(6));
    let shard = insider.shard("shop.orders", Some("k"), true);
    siege.world.request(siege.liar, &insider.open(shard, "shop.orders"));
    let two = [1, 2].map(|sequence| insider.seal(shard, "shop.orders", Some("k"), sequence, 10));
    let row_bytes = two[1].bytes().len();
    let mut bytes = BytesMut::new();
    publish(shard, two).encode(7, &mut bytes);
    // The last byte of the second row's length, of its sequence, and of its time.
    for (at, code) in [(3, Code::Malformed), (9, Code::Malformed), (15, Code::Forged)] {
        let mut changed = bytes.to_vec();
        changed[bytes.len() - row_bytes + at] ^= 1;
        match siege.send_and_return(&changed) {
            Taken::Closed(why) => assert_eq!(why, code),
            Taken::Open(frames) => {
                let [Frame::Published(Published { runs })] = &frames[..] else {
                    panic!("{frames:?}")
                };
                assert_eq!((runs.len(), runs[0].count, runs[0].code), (1, 2, code.number()));
            }
        }
        assert_eq!(depth(&siege.world), 0);
    }
    siege.send(&bytes);
    assert_eq!(depth(&siege.world), 2);
}

#[test]
fn requests_with_extreme_values_get_a_response_and_harm_no_other_client() {
    let mut siege = Siege::new();
    let address = || Address::parse("shop.orders").unwrap();
    let shard = ShardId(3);
    let skip = |first, last| {
        let (first, last) = (Sequence(first), Sequence(last));
        Frame::Skip(Skip { shard, lane: samples::lane(7, "shop.orders"), first, last })
    };
    let set = |min_age, attempts_max, lease, backlog_bytes_max| {
        let (min_age, lease) = (Duration::from_millis(min_age), Duration::from_millis(lease));
        let settings = Settings {
            min_age: Some(min_age),
            attempts_max: Some(attempts_max),
            lease: Some(lease),
            backlog_bytes_max: Some(backlog_bytes_max),
            dedup_window: None,
            ..Default::default()
        };
        Frame::Admin(Admin(AdminRequest::AddressSet { address: address(), settings }))
    };
    let peek = |shard, from, messages_max, bytes_max| {
        let start = Some(StartAt::Time(WallTime(u64::MAX)));
        let from_offset = Offset(from);
        Frame::Peek(Peek {
            is_delayed: false,
            address: address(),
            shard,
            start,
            from_offset,
            messages_max,
            bytes_max,
        })
    };
    let seek = |time| {
        let (group, start) = (GroupName::parse("billing").unwrap(), StartAt::Time(WallTime(time)));
        Frame::Admin(Admin(AdminRequest::GroupSeek {
            address: address(),
            group,
            start,
            dry_run: false,
        }))
    };
    let held =
        Held { shard: ShardId(u32::MAX), offset: Offset(u64::MAX), attempt: Attempt(u32::MAX) };
    let Frame::Subscribe(greedy) =
        subscribe("shop.orders", "billing", 2, u32::MAX, vec![held; 200_000])
    else {
        panic!()
    };
    let wishes = [
        skip(1, SEQUENCE_MAX),
        skip(SEQUENCE_MAX, SEQUENCE_MAX),
        set(u64::MAX, u32::MAX, u32::MAX.into(), u64::MAX),
        set(0, 0, 0, 0),
        peek(shard, u64::MAX, u16::MAX, u32::MAX),
        peek(ShardId::CLUSTER, 0, 0, 0),
        peek(ShardId(4), 0, 1, 1),
        seek(0),
        seek(u64::MAX),
        Frame::Subscribe(Subscribe { credit_bytes: u64::MAX, ..greedy }),
        Frame::Settle(Settle { subscription: u32::MAX, deadline: Duration::MAX, items: vec![] }),
    ];
    for placement in wishes {
        let response = siege.world.request(siege.liar, &placement);
        assert!(!matches!(response, Frame::Refused(_)), "{placement:?}: {response:?}");
        for _ in 0..3 {
            let credit = Credit { subscription: 2, messages: u32::MAX, bytes: u64::MAX };
            siege.world.send(siege.liar, &Frame::Credit(credit));
        }
        siege.world.pass(Duration::from_secs(3));
        siege.is_served();
    }
    siege.is_rid_of_the_liar();
    let mut siege = Siege { world: siege.world.crash(), ..siege };
    siege.honest = siege.world.connect();
    let world = &mut siege.world;
    assert!(
        matches!(world.request(siege.honest, &skip(1, 1)), Frame::Response(_)),
        "and after a restart"
    );
}
