//! Tests of every frame kind: round trip, truncation at every byte, boundary values of lengths and
//! counts, recorded bytes.

#![expect(clippy::too_many_lines, reason = "a list of examples has one for each kind")]

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use swarmmq_admin::{
    address::{AddressInfo, GroupInfo, Settings, ShardInfo},
    dead_letter::{DeadLetterFilter, DeadLetterInfo, DeadLetterPage, DeadLetterRequest},
    export::{ExportPart, ExportRequest, ExportStep, LogRanges},
    frame::{Admin, AdminReply, Frame},
    group::{Backlog, ConsumerInfo, GroupConsumers, GroupRequest, Keeper, Lifetime},
    request::AdminRequest,
    response::AdminResponse,
    route::{
        LinkFault, LinkFaults, LinkView, LinkWord, NodeRoutes, RelayView, Route, RouteCandidate,
        RouteExplanation, RouteWhy,
    },
    status::{NodeState, NodeStatus, Problem, ProblemKind, ShardStatus, StatusReport},
};
use swarmmq_protocol::{
    codec::DecodeError,
    envelope::{Batch, RowHeader, samples},
    error::{Code, Outcome},
    extension::Features,
    frame::*,
    id::{
        Address, Attempt, ClusterId, ConsumerId, GroupName, KeyHash, NodeId, Offset, ProducerEpoch,
        ProducerId, ProducerName, Salt, Sequence, ShardId, Term,
    },
    key_pair::PrivateKey,
    limits::FRAME_BYTES_MAX,
    mac::MacKey,
    order::Order,
    policy::Policy,
    principal::Source,
    time::WallTime,
};

fn sealed(count: u64) -> Batch {
    let plain = |sequence| RowHeader::plain(Sequence(sequence), WallTime(1_700_000_000_000));
    let header = |sequence| RowHeader { key_hash: Some(KeyHash([6; 16])), ..plain(sequence) };
    samples::batch(samples::head(samples::lane(7, "shop.orders")), (1..=count).map(header), 4)
}

/// One example of every frame with its request number.
fn examples() -> Vec<(u64, Frame)> {
    let address = || Address::parse("shop.orders").unwrap();
    let group = || GroupName::parse("billing").unwrap();
    let (lane, shard) = (|| samples::lane(7, "shop.orders"), ShardId(3));
    let deadline = Duration::from_secs(30);
    let settle = |action, reason: &str| SettleItem {
        shard,
        offset: Offset(9),
        count: if action == SettleAction::Ack { 2 } else { 1 },
        term: Term(2),
        attempt: Attempt(1),
        action,
        reason: reason.to_owned(),
    };
    let frames = vec![
        Frame::ClientHello(ClientHello {
            version_min: 1,
            version_max: 1,
            features: Features(0),
            message_bytes_max: 2 << 20,
            auth: 1,
            principal: "app".into(),
            nonce: [1; 32],
        }),
        Frame::ServerHello(ServerHello {
            version: 1,
            features: Features(0),
            message_bytes_max: 2 << 20,
            cluster: ClusterId(5),
            node: NodeId(1),
            nonce: [2; 32],
        }),
        Frame::ClientProof(ClientProof {
            signature: [3; 64],
            admission: 7,
            generations: Vec::new(),
        }),
        Frame::Welcome(Welcome {
            proof: [4; 32],
            publish_window_messages: 65_536,
            publish_window_bytes: 64 << 20,
            server_time: WallTime(1_700_000_000_000),
            availability: Availability::default(),
            signatures: Vec::new(),
        }),
        Frame::Refused(Refused { code: 1, message: "the key does not match".into() }),
        Frame::Resolve(Resolve {
            address: address(),
            create: true,
            order: Some(Order::Key),
            publishes: false,
            outdated: 0,
            deadline,
        }),
        Frame::Resolved(Resolved {
            order: Order::Key,
            version: 9,
            shards: [ShardId(3), ShardId(17)].into_iter().collect(),
            message_bytes_max: 1 << 20,
        }),
        Frame::OpenLane(OpenLane {
            shard,
            lane: lane(),
            salt: Salt([7; 32]),
            first: Sequence(1),
            version: 4,
            created_at: WallTime(1_700_000_000_000),
        }),
        Frame::Response(Response {
            outcome: Outcome::Failed,
            code: 11,
            message: "stale_session".into(),
        }),
        Frame::Publish(Publish::signed(shard, deadline, sealed(2), &MacKey::new([2; 32]))),
        Frame::Published(Published {
            runs: vec![
                PublishedRun {
                    original: None,
                    count: 1,
                    outcome: Outcome::Ok,
                    code: 0,
                    duplicate: false,
                    first_offset: Some(Offset(7)),
                },
                PublishedRun {
                    original: None,
                    count: 1,
                    outcome: Outcome::Failed,
                    code: 9,
                    duplicate: false,
                    first_offset: None,
                },
                PublishedRun {
                    original: Some(lane().message(Sequence(3))),
                    count: 1,
                    outcome: Outcome::Ok,
                    code: 0,
                    duplicate: true,
                    first_offset: Some(Offset(2)),
                },
            ],
        }),
        Frame::Skip(Skip { shard, lane: lane(), first: Sequence(3), last: Sequence(4) }),
        Frame::CloseLane(CloseLane { shard, lane: lane() }),
        Frame::Subscribe(Subscribe {
            subscription: 1,
            consumer: ConsumerId(8),
            address: address(),
            group: group(),
            start: Some(StartAt::Time(WallTime(77))),
            resumes: false,
            credit_messages: 256,
            credit_bytes: 8 << 20,
            deadline,
            reports_begun: true,
            held: vec![Held { shard, offset: Offset(4), attempt: Attempt(2) }],
        }),
        Frame::Subscribed(Subscribed {
            shards: vec![(shard, Term(2))],
            lost: vec![(shard, Offset(4))],
        }),
        Frame::Unsubscribe(Unsubscribe { subscription: 1, gives_back: true }),
        Frame::Credit(Credit { subscription: 1, messages: 128, bytes: 1 << 20 }),
        Frame::Deliver(Deliver {
            subscription: 1,
            items: vec![DeliverItem {
                shard,
                offset: Offset(9),
                term: Term(2),
                attempt: Attempt(1),
                failures: 0,
                is_suspect: false,
                orders_keys: false,
                lease: deadline,
                start_within: Duration::ZERO,
                reason: "group billing: poison".into(),
                batch: sealed(2),
            }],
        }),
        Frame::Settle(Settle {
            subscription: 1,
            deadline,
            items: vec![
                settle(SettleAction::Ack, ""),
                settle(SettleAction::Nack { delay: None }, "busy"),
                settle(SettleAction::Nack { delay: Some(Duration::from_secs(5)) }, ""),
                settle(SettleAction::Extend { duration: Duration::from_secs(9) }, ""),
                settle(SettleAction::DeadLetter, "poison"),
                settle(SettleAction::Release, ""),
                settle(SettleAction::Defer { delay: Duration::from_secs(2) }, ""),
            ],
        }),
        Frame::Settled(Settled {
            runs: vec![SettledRun { count: 6, outcome: Outcome::Ok, code: 0 }],
        }),
        Frame::LeaseLost(LeaseLost {
            subscription: 1,
            items: vec![Held { shard, offset: Offset(4), attempt: Attempt(2) }],
        }),
        Frame::Peek(Peek {
            is_delayed: false,
            address: address(),
            shard,
            start: None,
            from_offset: Offset(3),
            messages_max: 10,
            bytes_max: 4096,
        }),
        Frame::Peeked(Peeked {
            next_offset: Offset(10),
            end: true,
            items: vec![PeekedItem { offset: Offset(9), reason: String::new(), sealed: sealed(1) }],
        }),
        Frame::Admin(Admin(AdminRequest::GroupSeek {
            address: address(),
            group: group(),
            start: StartAt::Oldest,
            dry_run: true,
        })),
        Frame::AdminReply(AdminReply(AdminResponse::Address(AddressInfo {
            default_groups: Vec::new(),
            defaults: Default::default(),
            address: address(),
            order: Order::Total,
            settings: Settings { min_age: Some(Duration::from_secs(1)), ..Settings::default() },
            shards: vec![ShardInfo { id: shard, leader: 1, messages: 10, bytes: 10_240 }],
            groups: vec![GroupInfo {
                name: group(),
                lag_messages: 10,
                lag_ms: 1500,
                leased: 2,
                dead_lettered: 0,
                consumers: 3,
                lifetime: Lifetime::Temporary,
                controls: Default::default(),
                first_missing: None,
                limit_reached: None,
            }],
            delayed: 0,
        }))),
        Frame::Ping(Ping),
        Frame::Pong(Pong),
        Frame::GoAway(GoAway { reason: "the node is stopping".into() }),
        Frame::WatchLeaders(WatchLeaders),
        Frame::Leaders(Leaders {
            zones: Vec::new(),
            nodes: vec![(NodeId(1), "10.0.0.1:7420".into()), (NodeId(3), "10.0.0.3:7420".into())],
            shards: vec![Some(NodeId(3)), None, Some(NodeId(1)), Some(NodeId(2))],
            policy: Policy::LeastCost,
            ips: vec![(NodeId(3), [10, 0, 0, 33].into())],
        }),
        Frame::Begun(Begun {
            subscription: 1,
            items: vec![Held { shard, offset: Offset(4), attempt: Attempt(2) }],
        }),
        Frame::SubscriptionEnded(SubscriptionEnded {
            subscription: 1,
            code: Code::AddressRemoved.number(),
            message: "address shop.orders was removed".into(),
        }),
        Frame::Availability(Availability {
            is_fenced: false,
            without_quorum: vec![ShardId(3), ShardId::CLUSTER],
            reason: "cut off".into(),
            generations: vec![swarmmq_protocol::generation::Generation {
                number: 1,
                expelled: [((NodeId(2), 7), [1; 32])].into(),
                overruled: [9].into(),
                signer: (NodeId(1), 8),
                signature: [2; 64],
            }],
        }),
        Frame::WatchKeys(swarmmq_protocol::frame::WatchKeys::signed(
            &PrivateKey::new([5; 32]),
            (7, [8; 8]),
        )),
        Frame::Keys(swarmmq_protocol::frame::Keys("opaque".into())),
    ];
    frames
        .into_iter()
        .chain(pull_examples())
        .chain([Frame::Withdraw(swarmmq_protocol::frame::Withdraw { subscription: 1 })])
        .chain([Frame::RunLimit(swarmmq_protocol::frame::RunLimit { subscription: 1, per_key: 2 })])
        .zip(1..)
        .map(|(frame, request)| (request, frame))
        .collect()
}

fn pull_examples() -> [Frame; 5] {
    let (address, group) = (Address::parse("shop.orders").unwrap(), GroupName::parse("g").unwrap());
    let (shard, pull, wait) =
        (ShardId(3), swarmmq_protocol::id::PullId(7), Duration::from_secs(20));
    let lease =
        LeaseName { revision: 5, offset: Offset(4), checksum: 6, attempt: Attempt(2), pull };
    let (cluster, sealed) = (swarmmq_protocol::id::ClusterId(9), sealed(1));
    let receipt =
        LeaseReceipt { cluster, address: address.clone(), group: group.clone(), shard, lease };
    let item = PulledItem {
        shard,
        lease,
        remaining: wait,
        failures: 1,
        first_leased_at: None,
        reason: String::new(),
        sealed,
    };
    let action = SettleAction::Nack { delay: Some(wait) };
    [
        Frame::Pull(Pull {
            id: pull,
            address,
            group,
            messages_max: 10,
            wait,
            lease: Some(3 * wait),
            batches_keys: false,
        }),
        Frame::Pulled(Pulled { items: vec![item] }),
        Frame::CancelPull(CancelPull),
        Frame::SettleReceipt(SettleReceipt {
            receipt,
            action,
            is_late: false,
            reason: "no".into(),
        }),
        Frame::Latencies(
            swarmmq_protocol::frame::Latencies::from_buckets(&[(0x40, 7), (0x5a, 1)]).unwrap(),
        ),
    ]
}

fn other_admin() -> Vec<Frame> {
    let address = || Address::parse("a").unwrap();
    let group = || GroupName::parse("g").unwrap();
    let settings = Settings {
        min_age: None,
        attempts_max: Some(3),
        lease: Some(Duration::from_secs(1)),
        backlog_bytes_max: Some(9),
        dedup_window: Some(Duration::from_secs(60)),
        ..Default::default()
    };
    let requests = vec![
        AdminRequest::AddressCreate {
            address: address(),
            order: Order::None,
            settings: settings.clone(),
        },
        AdminRequest::AddressInfo { address: address() },
        AdminRequest::AddressSet { address: address(), settings },
        AdminRequest::AddressRemove { address: address(), dry_run: true },
        AdminRequest::AddressPurge { address: address(), dry_run: false },
        AdminRequest::GroupList { address: address() },
        AdminRequest::GroupRemove { address: address(), group: group(), dry_run: false },
        AdminRequest::Status,
        AdminRequest::ProducerTakeOver { name: ProducerName::parse("till-7").unwrap() },
        AdminRequest::NodeDrain { node: NodeId(4), draining: true },
        AdminRequest::NodeRemove { node: NodeId(4) },
        AdminRequest::Routes,
        AdminRequest::RouteExplain { from: NodeId(1), to: NodeId(2) },
        AdminRequest::SettingSet { name: "routing.policy".into(), value: "p2c-ewma".into() },
        AdminRequest::SettingList,
        AdminRequest::DeadLetters(DeadLetterRequest::List {
            address: address(),
            shard: ShardId(3),
            filter: DeadLetterFilter {
                reason: Some("no stock".into()),
                ..DeadLetterFilter::default()
            },
            from_offset: Offset(7),
        }),
        AdminRequest::DeadLetters(DeadLetterRequest::Redrive {
            address: address(),
            shard: ShardId(3),
            to_group: None,
            offsets: vec![Offset(7), Offset(9)],
        }),
        AdminRequest::Group(GroupRequest::Create {
            address: address(),
            group: group(),
            start: None,
            lifetime: Lifetime::Idle(Duration::from_secs(9)),
        }),
        AdminRequest::Group(GroupRequest::Consumers { address: address(), group: group() }),
        AdminRequest::Group(GroupRequest::Backlog { address: address() }),
        export(ExportStep::Begin { after: None }),
        export(ExportStep::Begin { after: Some((7, Term(2))) }),
        export(ExportStep::Listing { export: 9, from: 1024 }),
        export(ExportStep::Read {
            export: 9,
            ranges: LogRanges { segment: 1, ranges: vec![(64, 8)] },
        }),
    ];
    let status = StatusReport {
        backup_lag_ms: Some(1200),
        cluster: ClusterId(5),
        nodes: vec![NodeStatus {
            id: NodeId(1),
            state: NodeState::Draining,
            roles: 7,
            version: "0.1.0".into(),
            zone: None,
            cut_from: vec![NodeId(2)],
            drained: true,
        }],
        cluster_shard: ShardStatus {
            id: ShardId::CLUSTER,
            leader: 0,
            term: Term(1),
            replicas: vec![1],
            in_sync: Vec::new(),
        },
        shards: vec![ShardStatus {
            id: ShardId(0),
            leader: 1,
            term: Term(3),
            replicas: vec![1, 2, 3],
            in_sync: vec![1],
        }],
        problems: vec![Problem {
            kind: ProblemKind::NoLeader,
            node: Some(NodeId(2)),
            what: "w".into(),
            meaning: "m".into(),
            action: "a".into(),
        }],
    };
    let responses = vec![
        AdminResponse::Addresses(vec![(address(), Order::Total)]),
        AdminResponse::Groups(Vec::new()),
        AdminResponse::Count { messages: 12, skipped: None },
        AdminResponse::Producer { producer: ProducerId(9), epoch: ProducerEpoch(2) },
        AdminResponse::Status(status),
        AdminResponse::Routes(vec![
            NodeRoutes { from: NodeId(1), routes: Some(vec![route()]) },
            NodeRoutes { from: NodeId(4), routes: None },
        ]),
        AdminResponse::Settings(vec![("routing.avoid".into(), "none".into())]),
        AdminResponse::DeadLetters(DeadLetterPage {
            letters: vec![dead_letter()],
            next_offset: None,
            end_offset: Offset(12),
        }),
        AdminResponse::Consumers(GroupConsumers {
            consumers: vec![ConsumerInfo {
                principal: "till-7".into(),
                source: Source([1; 16]),
                node: NodeId(2),
                since: WallTime(77),
                held: 3,
                rate_thousandths: 1500,
            }],
            silent: vec![NodeId(4)],
        }),
        AdminResponse::Export(ExportPart {
            export: 9,
            has_more: true,
            bytes: Bytes::from_static(b"part"),
        }),
        AdminResponse::Backlog(None),
        AdminResponse::Backlog(Some(Backlog {
            address: address(),
            bytes: 1,
            bytes_max: 2,
            keeper: Keeper::MinimumAge,
            messages: 3,
            oldest: WallTime(4),
        })),
        AdminResponse::RouteExplanation(None),
        AdminResponse::RouteExplanation(Some(Box::new(explanation()))),
    ];
    let requests = requests.into_iter().map(|request| Frame::Admin(Admin(request)));
    requests
        .chain(responses.into_iter().map(|response| Frame::AdminReply(AdminReply(response))))
        .collect()
}

fn export(step: ExportStep) -> AdminRequest {
    AdminRequest::Export(ExportRequest { shard: ShardId(3), step })
}

fn dead_letter() -> DeadLetterInfo {
    DeadLetterInfo {
        offset: Offset(7),
        origin: Offset(5),
        group: GroupName::parse("g").unwrap(),
        reason: "no stock".into(),
        attempts: 10,
        failures: 2,
        dead_at: WallTime(77),
        published_at: WallTime(66),
        bytes: 300,
        is_held: true,
        is_orphaned: false,
    }
}

fn route() -> Route {
    Route {
        to: NodeId(2),
        path: vec![NodeId(1), NodeId(3), NodeId(2)],
        cost_us: Some(1_900),
        before: vec![NodeId(1), NodeId(2)],
        why: RouteWhy::Cheaper { from_us: 9_000, to_us: 2_000 },
        changed_ms: 5_000,
        changes: 2,
    }
}

fn explanation() -> RouteExplanation {
    let mut faults = LinkFaults::default();
    faults.note(LinkFault::Unreported, true);
    let link = LinkView {
        from: NodeId(1),
        to: NodeId(3),
        cost_us: None,
        half_rtt_us: 200,
        loss_us: 400,
        faults,
        is_own: true,
        words: vec![LinkWord { by: NodeId(1), rtt_us: 400, loss_permille: 22 }],
        penalty: 1_000,
        until_ms: 700,
    };
    let relay = RelayView {
        node: NodeId(3),
        cost_us: Some(1_600),
        surcharge_us: 1_500,
        lag_us: 100,
        is_router: true,
        heard_ms: None,
    };
    let candidate =
        RouteCandidate { path: vec![NodeId(1), NodeId(2)], links_us: 500, relays_us: 0 };
    RouteExplanation {
        from: NodeId(1),
        route: Route { path: Vec::new(), cost_us: None, why: RouteWhy::Lost, ..route() },
        streak: 1,
        streak_needed: 3,
        worth_us: Some(900),
        candidates: vec![candidate],
        links: vec![link],
        relays: vec![relay],
        next: "n".into(),
    }
}

/// Examples of every kind, and of every request and response of an operator.
fn all() -> impl Iterator<Item = (u64, Frame)> {
    examples().into_iter().chain(other_admin().into_iter().map(|frame| (99, frame)))
}

fn encoded(request: u64, frame: &Frame) -> BytesMut {
    let mut out = BytesMut::new();
    frame.encode(request, &mut out);
    out
}

fn read(bytes: &[u8]) -> Result<Option<(u64, Frame)>, FrameError> {
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader.buffer().extend_from_slice(bytes);
    let Some((header, body)) = reader.next_frame()? else { return Ok(None) };
    let frame =
        Frame::decode(header.kind, body).map_err(|error| FrameError::Body(header.kind, error))?;
    Ok(Some((header.request, frame)))
}

#[test]
fn every_frame_kind_has_an_example() {
    // Examples of new kinds go to the end, so that the request numbers of recorded frames do not
    // change.
    let mut kinds: Vec<u8> =
        examples().iter().map(|(request, frame)| encoded(*request, frame)[4]).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, FrameKind::ALL.iter().map(|kind| *kind as u8).collect::<Vec<_>>());
}

#[test]
fn every_encoded_frame_decodes_to_the_same_frame() {
    for (request, frame) in all() {
        assert_eq!(read(&encoded(request, &frame)), Ok(Some((request, frame))));
    }
}

#[test]
fn every_frame_can_have_extensions() {
    for (request, frame) in all() {
        let extended = |kind: u8| {
            let mut bytes = encoded(request, &frame).to_vec();
            bytes.extend([kind, 0, 0, 0, 2, 9, 9]);
            let length = (bytes.len() - FRAME_HEADER_BYTES) as u32;
            bytes[..4].copy_from_slice(&length.to_be_bytes());
            bytes[7] = 7;
            read(&bytes)
        };
        assert_eq!(extended(127), Ok(Some((request, frame.clone()))));
        assert_eq!(extended(128).unwrap_err().code(), Code::Version);
    }
}

#[test]
fn encoded_frames_match_the_recorded_bytes() {
    // One line per frame: its kind, then its bytes in hex. The page docs/reference/protocol.md
    // refers to this file.
    let mut fresh = BTreeMap::new();
    for (request, frame) in examples() {
        let bytes = encoded(request, &frame);
        let name = format!("{:?}", FrameKind::from_u8(bytes[4]).unwrap());
        fresh.insert(name, base16ct::lower::encode_string(&bytes));
    }
    let lines: Vec<String> = fresh.iter().map(|(name, hex)| format!("{name} {hex}\n")).collect();
    let text = "# One frame of every kind, header and body, in hex.\n".to_owned() + &lines.concat();
    swarmmq_protocol::codec::assert_recorded!("testdata/frames_v1.txt", text);
}

#[test]
fn a_truncated_frame_waits_for_more_bytes_or_is_refused() {
    for (request, frame) in all() {
        let bytes = encoded(request, &frame);
        for cut in 0..bytes.len() {
            // The rest of the frame has not arrived yet.
            assert_eq!(read(&bytes[..cut]), Ok(None), "{frame:?} cut at {cut}");
            // A forged header claims that the frame ends here.
            if cut >= FRAME_HEADER_BYTES {
                let mut short = bytes[..cut].to_vec();
                short[..4].copy_from_slice(&((cut - FRAME_HEADER_BYTES) as u32).to_be_bytes());
                match read(&short) {
                    Err(FrameError::Body(..)) => {}
                    other => panic!("{frame:?} shortened to {cut}: {other:?}"),
                }
            }
        }
    }
}

#[test]
fn boundary_values_in_any_field_never_cause_a_panic() {
    let (mut whole, mut waiting, mut refused) = (0, 0, 0);
    for (request, frame) in all() {
        let bytes = encoded(request, &frame);
        // Every length, count and number of one, two, four or eight bytes is one of these windows.
        for width in [1, 2, 4, 8] {
            for at in 0..=bytes.len() - width {
                let mut real = [0; 8];
                real[8 - width..].copy_from_slice(&bytes[at..at + width]);
                let real = u64::from_be_bytes(real);
                let max = u64::MAX >> (64 - 8 * width);
                for value in
                    [0, 1, real.wrapping_sub(1), real.wrapping_add(1), max / 2, max - 1, max]
                {
                    let mut forged = bytes.to_vec();
                    forged[at..at + width].copy_from_slice(&value.to_be_bytes()[8 - width..]);
                    match read(&forged) {
                        // A frame that can be decoded can be encoded again, with the same meaning.
                        Ok(Some((request, frame))) => {
                            assert_eq!(read(&encoded(request, &frame)), Ok(Some((request, frame))));
                            whole += 1;
                        }
                        Ok(None) => waiting += 1,
                        Err(_) => refused += 1,
                    }
                }
            }
        }
    }
    assert!(whole > 1000 && waiting > 100 && refused > 1000, "{whole}, {waiting}, {refused}");
}

#[test]
fn lengths_are_checked_before_anything_is_allocated() {
    let mut reader = FrameReader::new();
    let mut head = [0u8; FRAME_HEADER_BYTES];
    head[4] = FrameKind::ClientHello as u8;
    head[..4].copy_from_slice(&u32::MAX.to_be_bytes());
    reader.buffer().extend_from_slice(&head);
    assert!(matches!(reader.next_frame(), Err(FrameError::TooLarge { .. })));
    assert!(reader.buffer().capacity() < 4096);

    let mut reader = FrameReader::new();
    reader.set_authenticated();
    head[..4].copy_from_slice(&(FRAME_BYTES_MAX as u32 + 1).to_be_bytes());
    reader.buffer().extend_from_slice(&head);
    assert!(matches!(reader.next_frame(), Err(FrameError::TooLarge { .. })));
}

#[test]
fn an_unauthenticated_client_may_send_eight_kilobytes_in_total() {
    let mut reader = FrameReader::new();
    let mut frames = 0;
    let error = loop {
        Frame::GoAway(GoAway { reason: "x".repeat(1000) }).encode(0, reader.buffer());
        match reader.next_frame() {
            Ok(Some(_)) => frames += 1,
            Ok(None) => panic!("a whole frame was written"),
            Err(error) => break error,
        }
    };
    assert_eq!(frames, 8);
    assert!(matches!(error, FrameError::TooLarge { .. }), "{error}");
}

#[test]
fn unknown_kinds_and_reserved_bytes_are_refused() {
    let ping = encoded(1, &Frame::Ping(Ping));
    for number in 0..=u8::MAX {
        let mut bytes = ping.clone();
        bytes[4] = number;
        let known = FrameKind::from_u8(number).is_some();
        assert_eq!(
            matches!(read(&bytes), Err(FrameError::UnknownKind(_))),
            !known,
            "0x{number:02x}"
        );
    }
    let beyond = FrameError::Body(FrameKind::Ping, DecodeError::TooLarge("extensions"));
    for (at, error) in [(5, FrameError::Reserved), (6, beyond.clone()), (7, beyond)] {
        let mut bytes = ping.clone();
        bytes[at] = 1;
        assert_eq!(read(&bytes), Err(error));
    }
}

#[test]
fn large_bodies_are_decoded_the_same_after_their_check() {
    // These bodies are above the size from which a body is checked before it is decoded.
    fn often<T: Clone>(items: &[T]) -> Vec<T> {
        items.iter().cycle().take(400).cloned().collect()
    }
    let many = |frame: &Frame| match frame.clone() {
        Frame::Deliver(frame) => {
            Some(Frame::Deliver(Deliver { items: often(&frame.items), ..frame }))
        }
        Frame::Settle(frame) => Some(Frame::Settle(Settle { items: often(&frame.items), ..frame })),
        Frame::Subscribe(frame) => {
            Some(Frame::Subscribe(Subscribe { held: often(&frame.held), ..frame }))
        }
        Frame::Response(frame) => {
            Some(Frame::Response(Response { message: frame.message.repeat(400), ..frame }))
        }
        Frame::Leaders(frame) => {
            Some(Frame::Leaders(Leaders { shards: often(&frame.shards).repeat(4), ..frame }))
        }
        Frame::AdminReply(AdminReply(AdminResponse::Status(report))) => {
            let problems = often(&report.problems);
            Some(Frame::AdminReply(AdminReply(AdminResponse::Status(StatusReport {
                problems,
                ..report
            }))))
        }
        _ => None,
    };
    let large: Vec<Frame> = all().filter_map(|(_, frame)| many(&frame)).collect();
    assert_eq!(large.len(), 6);
    for frame in large {
        let bytes = encoded(7, &frame);
        assert!(bytes.len() > SMALL_BODY_BYTES + FRAME_HEADER_BYTES, "{frame:?}");
        assert_eq!(read(&bytes), Ok(Some((7, frame))));
        let mut longer = bytes.to_vec();
        longer.push(0);
        longer[..4].copy_from_slice(&((bytes.len() + 1 - FRAME_HEADER_BYTES) as u32).to_be_bytes());
        assert!(matches!(read(&longer), Err(FrameError::Body(_, DecodeError::TrailingBytes(1)))));
    }
}

#[test]
fn a_list_of_leaders_has_at_most_as_many_nodes_as_a_cluster() {
    let many = |count: u16| Leaders {
        nodes: (1..=count).map(|node| (NodeId(node), "x".to_owned())).collect(),
        ..Leaders::default()
    };
    let bytes = encoded(1, &Frame::Leaders(many(65)));
    assert_eq!(read(&bytes), Ok(Some((1, Frame::Leaders(many(64))))), "cut where it is written");
    let mut forged = bytes.to_vec();
    forged[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + 2].copy_from_slice(&65u16.to_be_bytes());
    let error = FrameError::Body(FrameKind::Leaders, DecodeError::TooLarge("nodes"));
    assert_eq!(read(&forged), Err(error));
}

#[test]
fn reasons_above_the_limit_are_refused() {
    let item = |reason: String| SettleItem {
        shard: ShardId(3),
        offset: Offset(9),
        count: 1,
        term: Term(2),
        attempt: Attempt(1),
        action: SettleAction::DeadLetter,
        reason,
    };
    let settle =
        |reason| Settle { subscription: 1, deadline: Duration::ZERO, items: vec![item(reason)] };
    let longest = "x".repeat(swarmmq_protocol::limits::REASON_BYTES_MAX);
    let bytes = encoded(1, &Frame::Settle(settle(format!("{longest}more"))));
    assert_eq!(
        read(&bytes),
        Ok(Some((1, Frame::Settle(settle(longest))))),
        "cut where it is written"
    );
    let mut forged = bytes.to_vec();
    let at = forged.len() - swarmmq_protocol::limits::REASON_BYTES_MAX - 2;
    forged[at..at + 2].copy_from_slice(&257u16.to_be_bytes());
    forged.push(b'x');
    forged[..4].copy_from_slice(&((bytes.len() + 1 - FRAME_HEADER_BYTES) as u32).to_be_bytes());
    let error = FrameError::Body(FrameKind::Settle, DecodeError::TooLarge("reason"));
    assert_eq!(read(&forged), Err(error));
}

proptest! {
    #[test]
    fn random_bodies_never_panic(kind in 0usize..64, body in prop::collection::vec(any::<u8>(), 0..300)) {
        let kind = FrameKind::ALL[kind % FrameKind::ALL.len()];
        let _decoded: Result<_, DecodeError> = Frame::decode(kind, body.into());
    }
}
