//! Tests of access control on a single node: rules, changes while clients are connected, quotas,
//! throttling, the audit log, join tokens and key rotation.

use swarmmq_admin::{
    access::{AccessRequest, Pattern, Quota, QuotaChanges, Rules, Verb},
    format::Formats,
    group::{GroupRequest, Lifetime},
    overrides::{OverrideChange, Subject},
    roster::{Member, Members},
    settings::Setting,
};
use swarmmq_catalog::{
    access::{AccessEvent, Ticket},
    event::CatalogEvent,
};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    envelope::Head,
    frame::{CloseLane, Peek, Refused},
    handshake::TaskId,
    mac::DualKey,
    principal::PrincipalName,
};
use swarmmq_replica::{shard::entry::Command, wire::handshake::PeerHello};

use super::*;

#[path = "connection_slots_tests.rs"]
mod connection_slots;
#[path = "owner_tests.rs"]
mod owners;
#[path = "shared_address_tests.rs"]
mod shared_addresses;
#[path = "tenant_tests.rs"]
mod tenants;

const ELSEWHERE: Source = Source([9; 16]);

impl Sender {
    /// A sender whose producer id belongs to `principal`.
    fn of(principal: &str, number: u128) -> Self {
        Self::new(mac::owned_by(principal, ProducerId(number)).0)
    }
}

fn name(text: &str) -> PrincipalName {
    PrincipalName::parse(text).unwrap()
}

fn rules(texts: &[&str]) -> Rules {
    let mut rules = Rules::default();
    texts.iter().for_each(|text| rules.add(text).unwrap());
    rules
}

fn admin(request: AccessRequest) -> Frame {
    Frame::Admin(Admin(AdminRequest::Access(request)))
}

/// Adds a principal as root. Returns the number of its key.
pub(super) fn add(
    world: &mut World,
    root: ConnectionId,
    who: &str,
    allow: &[&str],
    quotas: &[(Quota, u64)],
) -> u64 {
    let member = Member::new(credential(who, 1).key.public(), rules(allow));
    let roster = next_roster(world, |all| _ = all.insert(who.into(), member)).to_bytes();
    let (overlap, quotas) = (Duration::ZERO, vec![(name(who), QuotaChanges(quotas.to_vec()))]);
    change(world, root, AccessRequest::SetRoster { roster, overlap, quotas });
    1
}

fn next_roster(world: &World, edit: impl FnOnce(&mut Members)) -> Roster {
    let old = world.node.context.roster();
    let mut members = old.contents.members.clone();
    edit(&mut members);
    Roster::sample(old.version() + 1, root_credential().key.public(), members)
}

fn set_roster(roster: &Roster, overlap: Duration) -> AccessRequest {
    AccessRequest::SetRoster { roster: roster.to_bytes(), overlap, quotas: Vec::new() }
}

/// The request that changes the principal `p`.
fn edit(world: &World, overlap: Duration, edit: impl FnOnce(&mut Member)) -> AccessRequest {
    set_roster(&next_roster(world, |all| edit(all.get_mut("p").unwrap())), overlap)
}

fn set_rules(world: &mut World, root: ConnectionId, texts: &[&str]) {
    change(world, root, edit(world, Duration::ZERO, |it| it.rules = rules(texts)));
}

/// Gives `p` the key with this number.
fn rotate(world: &mut World, root: ConnectionId, generation: u64, overlap: Duration) {
    let key = credential("p", generation).key.public();
    let request = edit(world, overlap, |it| (it.key, it.previous_key) = (key, Some(it.key)));
    change(world, root, request);
}

fn change(world: &mut World, root: ConnectionId, request: AccessRequest) {
    assert_eq!(world.request(root, &admin(request)), Frame::Response(Response::ok()));
}

/// Connects and authenticates. `Err`: the refusal.
fn enter(
    world: &mut World,
    credential: Credential,
    source: Source,
) -> Result<ConnectionId, Refused> {
    let task = TaskId(world.next_connection.to_be_bytes());
    enter_for(world, credential, (source, task))
}

fn enter_for(
    world: &mut World,
    credential: Credential,
    (source, task): (Source, TaskId),
) -> Result<ConnectionId, Refused> {
    let connection = ConnectionId(world.next_connection);
    world.next_connection += 1;
    world.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
    world.node.handle(world.now, Input::Connected { connection, nonce: [3; 32], source });
    world.run();
    let mut out = BytesMut::new();
    let handshake = ClientHandshake::start(credential, task.nonce([4; 32]), &mut out);
    shake(world, connection, handshake, out)
}

/// Completes a handshake whose first bytes are in `out`.
fn shake(
    world: &mut World,
    connection: ConnectionId,
    mut handshake: ClientHandshake,
    mut out: BytesMut,
) -> Result<ConnectionId, Refused> {
    while !world.node.is_authenticated(connection) {
        world.deliver_bytes(connection, &mut out);
        for (request, frame) in world.take(connection) {
            if let Frame::Refused(refused) = frame {
                assert!(world.closed.contains(&connection));
                return Err(refused);
            }
            let mut bytes = BytesMut::new();
            frame.encode(request, &mut bytes);
            let mut reader = FrameReader::new();
            reader.buffer().extend_from_slice(&bytes);
            let (header, body) = reader.next_frame().unwrap().unwrap();
            handshake.frame(header, body, &mut out).unwrap();
        }
    }
    Ok(connection)
}

pub(super) fn enter_as(world: &mut World, who: &str, generation: u64) -> ConnectionId {
    enter(world, credential(who, generation), ELSEWHERE).unwrap()
}

pub(super) fn code(frame: &Frame) -> Option<Code> {
    let number = match frame {
        Frame::Response(response) => response.code,
        Frame::Published(published) => published.runs[0].code,
        Frame::Settled(settled) => settled.runs[0].code,
        Frame::Refused(refused) => refused.code,
        _ => 0,
    };
    Code::from_number(number)
}

fn resolve(address: &str, create: bool) -> Frame {
    let address = Address::parse(address).unwrap();
    Frame::Resolve(Resolve {
        address,
        create,
        order: None,
        publishes: false,
        outdated: 0,
        deadline: DEADLINE,
    })
}

fn peek(address: &str) -> Frame {
    Frame::Peek(Peek {
        is_delayed: false,
        address: Address::parse(address).unwrap(),
        shard: Sender::new(1).shard(address, None, false),
        from_offset: Offset(0),
        start: None,
        messages_max: 10,
        bytes_max: 1000,
    })
}

/// All administrative requests about one address.
fn requests_about(address: &str) -> Vec<AdminRequest> {
    let address = Address::parse(address).unwrap();
    let group = GroupName::parse("g").unwrap();
    let (a, g) = (|| address.clone(), || group.clone());
    let dry_run = true;
    vec![
        AdminRequest::AddressSet { address: a(), settings: Settings::default() },
        AdminRequest::AddressRemove { address: a(), dry_run },
        AdminRequest::AddressPurge { address: a(), dry_run },
        AdminRequest::GroupSeek { address: a(), group: g(), start: StartAt::Oldest, dry_run },
        AdminRequest::GroupRemove { address: a(), group: g(), dry_run },
    ]
}

/// All requests about the whole cluster.
fn requests_about_all() -> Vec<AdminRequest> {
    vec![
        AdminRequest::Status,
        AdminRequest::SettingList,
        AdminRequest::SettingSet { name: "routing.avoid".into(), value: "none".into() },
        AdminRequest::NodeDrain { node: NodeId(1), draining: false },
        AdminRequest::Routes,
        AdminRequest::Access(AccessRequest::List),
        AdminRequest::Access(AccessRequest::GetRoster),
        AdminRequest::Access(AccessRequest::Bound {
            name: name("p"),
            quotas: QuotaChanges::default(),
        }),
    ]
}

/// A cluster with one message and group `g` in address `shop.a`, and a connection as root.
fn shop() -> (World, ConnectionId) {
    let mut world = World::new();
    let root = world.connect();
    make(&mut world, root, "shop.a", Order::Total);
    make(&mut world, root, "else", Order::Total);
    world.request(root, &subscribe("shop.a", "g", 50, 0, vec![]));
    world.request(root, &subscribe("else", "g", 51, 0, vec![]));
    Sender::new(1).publish(&mut world, root, "shop.a", &[None], 10);
    (world, root)
}

#[test]
fn an_observer_does_not_learn_who_set_an_override() {
    let (mut world, root) = shop();
    let change = OverrideChange {
        subject: Subject::Routes,
        is_on: true,
        duration_ms: Some(60_000),
        resolves: false,
    };
    let generation = add(&mut world, root, "monitor", &["observe:*"], &[]);
    let monitor = enter_as(&mut world, "monitor", generation);
    let mut request = |client, change| {
        let number = world.send(client, &Frame::Admin(Admin(AdminRequest::Override(change))));
        // This node has no journal, so it responds when it gives up saving.
        world.pass(Duration::from_secs(3));
        format!("{:?}", world.response(client, number))
    };
    assert!(request(root, Some(change)).contains("root"));
    let list = request(monitor, None);
    assert!(list.contains("Routes") && !list.contains("root"), "{list}");
}

#[test]
fn each_verb_allows_only_its_own_requests_at_its_own_addresses() {
    for verb in Verb::ALL {
        for pattern in ["shop", "shop.a", "*", "else"] {
            let (mut world, root) = shop();
            let rule = format!("{}:{pattern}", verb.text());
            let generation = add(&mut world, root, "p", &[&rule], &[]);
            let p = enter_as(&mut world, "p", generation);
            let covers = Pattern::parse(pattern).unwrap().covers("shop.a");
            let refused = |world: &mut World, frame: &Frame| {
                code(&world.request(p, frame)) == Some(Code::NotAllowed)
            };
            let here = |wanted: Verb| covers && verb == wanted;

            // Publishing: a lane needs the verb for its address, and so does each batch.
            let sender = Sender::of("p", 7);
            let shard = sender.shard("shop.a", None, false);
            let open = sender.open(shard, "shop.a");
            assert_eq!(refused(&mut world, &open), !here(Verb::Publish), "{rule}");
            world.request(root, &open);
            let message = publish(shard, [sender.seal(shard, "shop.a", None, 1, 10)]);
            assert_eq!(refused(&mut world, &message), !here(Verb::Publish), "{rule}");

            // Consuming and reading.
            assert_eq!(refused(&mut world, &peek("shop.a")), !here(Verb::Consume), "{rule}");
            let join = subscribe("shop.a", "g", 1, 10, vec![]);
            assert!(refused(&mut world, &join), "{rule}: it needs two verbs");
            assert_eq!(
                refused(&mut world, &resolve("shop.a", false)),
                !covers,
                "{rule}: any verb will do"
            );
            let info = AdminRequest::AddressInfo { address: Address::parse("shop.a").unwrap() };
            assert_eq!(refused(&mut world, &Frame::Admin(Admin(info))), !covers, "{rule}");

            for query in requests_about("shop.a") {
                let refused = refused(&mut world, &Frame::Admin(Admin(query.clone())));
                assert_eq!(refused, !here(Verb::Admin), "{rule}: {query:?}");
            }
            for query in requests_about_all() {
                let refused = refused(&mut world, &Frame::Admin(Admin(query.clone())));
                let is_reading = matches!(
                    query,
                    AdminRequest::Status | AdminRequest::SettingList | AdminRequest::Routes
                );
                let is_allowed = verb == Verb::Admin || verb == Verb::Observe && is_reading;
                assert_eq!(refused, !is_allowed || pattern != "*", "{rule}: {query:?}");
            }
            // The list contains only addresses that the rules cover.
            let Frame::AdminReply(reply) = world.request(
                p,
                &Frame::Admin(Admin(AdminRequest::AddressMatch {
                    wildcard: Address::parse_any(">").unwrap(),
                    after: None,
                })),
            ) else {
                panic!()
            };
            let AdminResponse::Addresses(listed) = reply.0 else { panic!() };
            assert_eq!(listed.len(), if pattern == "*" { 2 } else { 1 }, "{rule}: {listed:?}");
        }
    }
}

#[test]
fn a_subscription_needs_the_rule_to_settle_and_ends_with_it() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["consume:shop"], &[]);
    let p = enter_as(&mut world, "p", generation);
    let join = subscribe("shop.a", "g", 1, 10, vec![]);
    assert_eq!(code(&world.request(p, &join)), Some(Code::NotAllowed));
    assert_eq!(world.deliveries(p), []);

    set_rules(&mut world, root, &["consume:shop", "settle:shop"]);
    assert!(matches!(world.request(p, &join), Frame::Subscribed(_)));
    let items = world.deliveries(p);
    assert_eq!((items.len(), items[0].attempt), (1, Attempt(1)));

    set_rules(&mut world, root, &["consume:shop"]);
    let inbox = world.take(p);
    let [(_, Frame::SubscriptionEnded(ended))] = &inbox[..] else { panic!("{inbox:?}") };
    assert_eq!(ended.code, Code::NotAllowed.number());
    let ack = outcomes(world.request(p, &settle(1, &[&items[0]], SettleAction::Ack)));
    assert_eq!(ack, [(Outcome::Failed, Code::LeaseLost.number())], "it went back with the rule");
}

#[test]
fn first_use_creates_an_address_or_group_only_with_an_admin_rule_or_a_quota() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["use:shop"], &[]);
    let p = enter_as(&mut world, "p", generation);
    assert_eq!(code(&world.request(p, &resolve("shop.new", true))), Some(Code::NotAllowed));
    assert_eq!(
        code(&world.request(p, &subscribe("shop.a", "new", 1, 1, vec![]))),
        Some(Code::NotAllowed)
    );
    let quotas = QuotaChanges(vec![(Quota::Addresses, 1), (Quota::Groups, 1)]);
    change(&mut world, root, AccessRequest::Bound { name: name("p"), quotas });
    assert!(matches!(world.request(p, &resolve("shop.new", true)), Frame::Resolved(_)));
    assert!(
        matches!(world.request(p, &resolve("shop.new", true)), Frame::Resolved(_)),
        "it exists"
    );
    assert!(matches!(
        world.request(p, &subscribe("shop.a", "new", 1, 1, vec![])),
        Frame::Subscribed(_)
    ));
    assert_eq!(code(&world.request(p, &resolve("shop.newer", true))), Some(Code::Quota));
    assert_eq!(
        code(&world.request(p, &subscribe("shop.a", "newer", 2, 1, vec![]))),
        Some(Code::Quota)
    );
    let quotas = QuotaChanges(vec![(Quota::Addresses, 0), (Quota::Groups, 0)]);
    change(&mut world, root, AccessRequest::Bound { name: name("p"), quotas });
    set_rules(&mut world, root, &["use:shop", "admin:shop"]);
    assert!(
        matches!(world.request(p, &resolve("shop.newer", true)), Frame::Resolved(_)),
        "it administrates"
    );
    // A dead-letter queue is created with its address, so using it needs no quota.
    assert!(matches!(
        world.request(p, &subscribe("shop.a.dlq", "g", 3, 1, vec![])),
        Frame::Subscribed(_)
    ));
}

fn create_group(address: &str, group: &str, lifetime: Lifetime) -> Frame {
    let (address, group) = (Address::parse(address).unwrap(), GroupName::parse(group).unwrap());
    let request = GroupRequest::Create { address, group, start: None, lifetime };
    Frame::Admin(Admin(AdminRequest::Group(request)))
}

fn has_group(world: &World, address: &str, group: &str) -> bool {
    let (address, group) = (Address::parse(address).unwrap(), GroupName::parse(group).unwrap());
    world.node.context.shards.catalog().group(&address, &group).is_some()
}

#[test]
fn a_principal_that_cannot_settle_creates_no_group_with_its_quota() {
    let (mut world, root) = shop();
    make(&mut world, root, "shop.b", Order::Total);
    let allow = ["consume:shop", "publish:shop", "observe:shop", "settle:else"];
    let generation = add(&mut world, root, "p", &allow, &[(Quota::Groups, 5)]);
    let p = enter_as(&mut world, "p", generation);
    for address in ["shop.a", "shop.a.dlq", "shop.b"] {
        let create = create_group(address, "new", Lifetime::Permanent);
        for request in [create, subscribe(address, "new", 1, 1, vec![])] {
            assert_eq!(code(&world.request(p, &request)), Some(Code::NotAllowed), "{address}");
        }
        assert!(!has_group(&world, address, "new"));
    }
}

#[test]
fn a_group_over_the_quota_has_failed_also_if_its_address_was_new() {
    let (mut world, root) = shop();
    let quotas = [(Quota::Groups, 1), (Quota::Addresses, 1)];
    let generation = add(&mut world, root, "p", &["use:shop"], &quotas);
    let p = enter_as(&mut world, "p", generation);
    let create = |address| create_group(address, "h", Lifetime::Permanent);
    assert_eq!(code(&world.request(p, &create("shop.a"))), None);
    for request in [create("shop.a.dlq"), subscribe("shop.new", "h", 1, 1, vec![])] {
        let Frame::Response(response) = world.request(p, &request) else { panic!() };
        assert_eq!((response.outcome, response.code), (Outcome::Failed, Code::Quota.number()));
        assert!(response.message.contains("quota NAME groups="), "{}", response.message);
    }
    let Frame::Response(response) = world.request(p, &resolve("shop.newer", true)) else {
        panic!()
    };
    assert!(response.message.contains("quota NAME addresses="), "{}", response.message);
}

#[test]
fn creating_what_exists_is_not_in_the_audit_log() {
    let (mut world, root) = shop();
    world.audit.clear();
    let (address, settings) = (Address::parse("b").unwrap(), Settings::default());
    let request = AdminRequest::AddressCreate { address, order: Order::Total, settings };
    for request in [Frame::Admin(Admin(request)), create_group("b", "g", Lifetime::Permanent)] {
        for _ in 0..3 {
            assert_eq!(world.request(root, &request), Frame::Response(Response::ok()));
        }
    }
    world.pass(Duration::from_secs(2));
    let verbs: Vec<_> = world.audit.iter().map(|line| line.seen.verb).collect();
    assert_eq!(verbs, ["address create", "group create"]);
}

#[test]
fn unknown_and_disabled_principals_and_wrong_keys_get_the_same_refusal() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &[], &[]);
    let wrong = enter(&mut world, credential("p", generation + 1), ELSEWHERE).unwrap_err();
    let unknown = enter(&mut world, credential("nobody", 1), ELSEWHERE).unwrap_err();
    let guessed = enter(&mut world, credential("nobody", 0), Source([1; 16])).unwrap_err();
    change(&mut world, root, AccessRequest::Enable { name: name("p"), enabled: false });
    let disabled = enter(&mut world, credential("p", generation), ELSEWHERE).unwrap_err();
    assert_eq!(wrong.code, Code::Unauthenticated.number());
    assert!([unknown, guessed, disabled].iter().all(|refused| *refused == wrong));
    change(&mut world, root, AccessRequest::Enable { name: name("p"), enabled: true });
    enter_as(&mut world, "p", generation);
    for (who, other) in [("p", root_credential()), (ROOT, credential("p", generation))] {
        let stolen = Credential { principal: who.into(), ..other };
        assert!(enter(&mut world, stolen, Source([2; 16])).is_err(), "{who}");
    }
}

#[test]
fn no_secret_of_a_node_makes_a_client_but_the_master_key_is_root() {
    let mut world = World::new();
    for (source, secret) in [1, 2, 3, b'm'].into_iter().enumerate() {
        let credential = Credential { key: PrivateKey::new([secret; 32]), ..root_credential() };
        let result = enter(&mut world, credential, Source([source as u8; 16]));
        assert_eq!(result.is_ok(), secret == b'm', "{secret}");
    }
}

#[test]
fn a_roster_that_the_master_key_has_not_signed_is_refused() {
    let (mut world, root) = shop();
    let mut changed = next_roster(&world, |_| ());
    changed.contents.members.insert("eve".into(), Member::root(credential("eve", 1).key.public()));
    let foreign = Roster::signed(&root_credential().key, changed.contents.clone());
    for roster in [changed, foreign] {
        let response = world.request(root, &admin(set_roster(&roster, Duration::ZERO)));
        assert_eq!(code(&response), Some(Code::Forged));
    }
}

#[test]
fn a_batch_needs_a_key_epoch_of_its_own_sender() {
    let (mut world, root) = shop();
    add(&mut world, root, "p", &["use:shop"], &[]);
    let (p, mut sender) = (enter_as(&mut world, "p", 1), Sender::of("p", 1));
    sender.publish(&mut world, p, "shop.a", &[None], 10);
    let shard = sender.shard("shop.a", None, false);
    let (own, epoch) =
        (sender.seal(shard, "shop.a", None, 2, 10), swarmmq_protocol::id::KeyId::new);
    for (key_id, refusal) in [
        (samples::key_id(ProducerId(0)), Code::NotAllowed),
        (epoch(1, 5), Code::KeyEnded),
        (epoch(9, 5), Code::Busy),
    ] {
        let head = Head { key_id, ..Head::clone(own.head()) };
        let batch = Batch::new(head.into(), own.bytes().clone()).unwrap();
        assert_eq!(code(&world.request(p, &publish(shard, [batch]))), Some(refusal));
    }
}

#[test]
fn disabling_a_principal_closes_its_connections_and_revoking_a_rule_only_subscriptions() {
    for (removes, shrinks) in [(false, false), (true, false), (false, true)] {
        let (mut world, root) = shop();
        let generation = add(&mut world, root, "p", &["use:shop"], &[]);
        let p = enter_as(&mut world, "p", generation);
        world.request(p, &subscribe("shop.a", "g", 1, 0, vec![]));
        let idle = enter_as(&mut world, "p", generation);
        let end = match (removes, shrinks) {
            (true, _) => set_roster(&next_roster(&world, Members::clear), Duration::ZERO),
            (_, true) => edit(&world, Duration::ZERO, |it| it.rules = rules(&["publish:shop"])),
            _ => AccessRequest::Enable { name: name("p"), enabled: false },
        };
        change(&mut world, root, end);
        assert!(!world.closed.contains(&root));
        assert_eq!([p, idle].map(|client| world.closed.contains(&client)), [!shrinks; 2]);
        match world.take(p).pop().unwrap().1 {
            Frame::SubscriptionEnded(ended) if shrinks => {
                assert_eq!((ended.subscription, ended.code), (1, Code::NotAllowed.number()));
            }
            last => assert_eq!(code(&last), Some(Code::Unauthenticated)),
        }
    }
}

#[test]
fn a_rotated_key_stays_valid_until_its_overlap_ends() {
    let (mut world, root) = shop();
    let old = add(&mut world, root, "p", &[], &[]);
    let before = enter_as(&mut world, "p", old);
    let overlap = Duration::from_secs(60);
    rotate(&mut world, root, old + 1, overlap);
    let between = enter_as(&mut world, "p", old);
    let after = enter_as(&mut world, "p", old + 1);
    world.pass(Duration::from_secs(59));
    assert!(world.closed.is_empty());
    world.pass(Duration::from_secs(2));
    assert!(
        world.closed.contains(&before)
            && world.closed.contains(&between)
            && !world.closed.contains(&after)
    );
    assert!(enter(&mut world, credential("p", old), ELSEWHERE).is_err());
    // Without an overlap the old key ends at once, for example because it was stolen.
    rotate(&mut world, root, old + 2, Duration::ZERO);
    assert!(world.closed.contains(&after));
}

#[test]
fn the_overlap_also_ends_if_no_client_was_connected_at_the_rotation() {
    let (mut world, root) = shop();
    let old = add(&mut world, root, "p", &[], &[]);
    let overlap = Duration::from_secs(60);
    rotate(&mut world, root, old + 1, overlap);
    let late = enter_as(&mut world, "p", old);
    world.pass(overlap + Duration::from_secs(1));
    assert!(world.closed.contains(&late));
}

#[test]
fn principals_survive_a_crash_and_only_administrators_can_list_them() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["use:shop"], &[(Quota::Connections, 2)]);
    let mut world = world.crash();
    let p = enter_as(&mut world, "p", generation);
    let root = world.connect();
    let Frame::AdminReply(reply) = world.request(root, &admin(AccessRequest::List)) else {
        panic!()
    };
    let AdminResponse::Principals(all) = reply.0 else { panic!() };
    assert_eq!((all.len(), all[0].rules.clone()), (1, rules(&["use:shop"])));
    assert_eq!(code(&world.request(p, &admin(AccessRequest::List))), Some(Code::NotAllowed));
}

#[test]
fn connections_and_producers_over_quota_are_refused_until_others_end() {
    let (mut world, root) = shop();
    let quotas = [(Quota::Connections, 2), (Quota::Producers, 1)];
    let generation = add(&mut world, root, "p", &["publish:shop"], &quotas);
    let (one, two) = (enter_as(&mut world, "p", generation), enter_as(&mut world, "p", generation));
    let third = enter(&mut world, credential("p", generation), ELSEWHERE).unwrap_err();
    assert_eq!(third.code, Code::Quota.number());

    let (first, second) = (Sender::of("p", 7), Sender::of("p", 8));
    let shard = first.shard("shop.a", None, false);
    let ok = Frame::Response(Response::ok());
    assert_eq!(world.request(one, &first.open(shard, "shop.a")), ok);
    assert_eq!(
        world.request(two, &first.open(shard, "shop.a")),
        ok,
        "the same producer over another connection"
    );
    assert_eq!(code(&world.request(two, &second.open(shard, "shop.a"))), Some(Code::Quota));
    let close = CloseLane { shard, lane: first.lane(shard, "shop.a") };
    assert_eq!(world.request(one, &Frame::CloseLane(close)), ok);
    world.node.handle(world.now, Input::Disconnected { connection: two });
    assert_eq!(world.request(one, &second.open(shard, "shop.a")), ok);
    enter_as(&mut world, "p", generation);
}

/// Promise P8. Found bug: a client that moved to a node where it had a direct connection, or came
/// back before the node had noticed its absence, was refused, and the audit log said so.
#[test]
fn one_connection_for_each_task_is_enough_and_none_takes_the_last_of_another() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["use:shop"], &[(Quota::Connections, 2)]);
    let enter = |world: &mut World, task| {
        enter_for(world, credential("p", generation), (ELSEWHERE, TaskId([task; 8])))
    };
    let [first, second] = [1, 1].map(|task| enter(&mut world, task).unwrap());
    assert!(world.closed.is_empty(), "below the quota a task can have two");
    let other = enter(&mut world, 2).unwrap();
    let third = enter(&mut world, 1).unwrap();
    assert_eq!(Vec::from_iter(world.closed.clone()), [first, second]);
    assert!(world.audit.iter().all(|line| line.seen.outcome == Audited::Done));
    assert_eq!(enter(&mut world, 3).unwrap_err().code, Code::Quota.number());
    assert!(world.node.is_authenticated(other) && world.node.is_authenticated(third));
}

#[test]
fn publishes_over_the_in_flight_quota_are_refused_until_earlier_ones_are_answered() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["publish:shop"], &[(Quota::InFlight, 1500)]);
    let p = enter_as(&mut world, "p", generation);
    let sender = Sender::of("p", 7);
    let shard = sender.shard("shop.a", None, false);
    world.request(p, &sender.open(shard, "shop.a"));
    world.hold_syncs = true;
    let message = |sequence| publish(shard, [sender.seal(shard, "shop.a", None, sequence, 800)]);
    let first = world.send(p, &message(1));
    assert_eq!(code(&world.request(p, &message(2))), Some(Code::Busy));
    world.hold_syncs = false;
    world.run();
    assert!(world.response(p, first).is_some());
    assert_eq!(code(&world.request(p, &message(2))), None);
    let usage = world.node.clients.in_flight_bytes(p);
    assert_eq!(usage, 0);
}

#[test]
fn wrong_keys_are_throttled_and_a_valid_one_from_the_same_address_is_accepted() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &[], &[]);
    let guess = |world: &mut World, source| {
        let refused = enter(world, credential(ROOT, 99), source).unwrap_err();
        Code::from_number(refused.code).unwrap()
    };
    for _ in 0..5 {
        assert_eq!(guess(&mut world, ELSEWHERE), Code::Unauthenticated);
    }
    assert_eq!(guess(&mut world, ELSEWHERE), Code::Throttled);
    for _ in 0..3 {
        enter_as(&mut world, "p", generation);
        assert_eq!(guess(&mut world, ELSEWHERE), Code::Throttled, "a good login resets nothing");
    }
    assert_eq!(guess(&mut world, HERE), Code::Unauthenticated, "other addresses are counted apart");

    // Connections that were opened earlier do not avoid the limit: only five of them get the exact
    // error.
    let mut responded = 0;
    let source = Source([5; 16]);
    let open: Vec<ConnectionId> = (0..1000)
        .map(|_| {
            let connection = ConnectionId(world.next_connection);
            world.next_connection += 1;
            world.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
            world.node.handle(world.now, Input::Connected { connection, nonce: [3; 32], source });
            let mut out = BytesMut::new();
            ClientHandshake::start(credential(ROOT, 99), [4; 32], &mut out);
            world.deliver_bytes(connection, &mut out);
            connection
        })
        .collect();
    for connection in open {
        let mut proof = BytesMut::new();
        let frame = swarmmq_protocol::frame::ClientProof {
            signature: [0; 64],
            admission: 0,
            generations: Vec::new(),
        };
        swarmmq_protocol::frame::encode(&frame, 0, &mut proof);
        world.deliver_bytes(connection, &mut proof);
        let last = world.take(connection).pop().unwrap().1;
        responded += usize::from(code(&last) == Some(Code::Unauthenticated));
        assert!(!world.node.is_authenticated(connection));
    }
    assert_eq!(responded, 5);
}

#[test]
fn the_audit_log_has_refusals_and_changes_with_principal_and_source_address() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "p", &["publish:shop"], &[]);
    let p = enter_as(&mut world, "p", generation);
    world.audit.clear();
    for _ in 0..100 {
        world.request(p, &peek("shop.a"));
    }
    enter(&mut world, credential("p", 77), ELSEWHERE).unwrap_err();
    let remove =
        AdminRequest::AddressRemove { address: Address::parse("else").unwrap(), dry_run: false };
    world.request(root, &Frame::Admin(Admin(remove)));
    world.pass(Duration::from_secs(2));
    let lines: Vec<_> = world
        .audit
        .iter()
        .map(|line| {
            let Seen { source, principal, verb, address, outcome } = line.seen.clone();
            (source.unwrap(), principal, verb, address, outcome, line.count)
        })
        .collect();
    let line = |source, who: &str, verb, address: &str, code, count| {
        (source, who.to_owned(), verb, address.to_owned(), code, count)
    };
    let expected = [
        line(ELSEWHERE, "p", "consume", "shop.a", Audited::Refused(Code::NotAllowed), 1),
        line(ELSEWHERE, "p", "connect", "*", Audited::Refused(Code::Unauthenticated), 1),
        line(HERE, ROOT, "address remove", "else", Audited::Done, 1),
        line(ELSEWHERE, "p", "consume", "shop.a", Audited::Refused(Code::NotAllowed), 99),
    ];
    assert_eq!(lines, expected);
    let metrics = world.node.report().metrics;
    let refusals = metrics.iter().find(|metric| metric.name == "swarmmq_refusals_total").unwrap();
    let reasons: Vec<(&str, f64)> =
        refusals.samples.iter().map(|(labels, value)| (labels[0].1.as_str(), *value)).collect();
    assert_eq!(reasons, [("not_allowed", 100.0), ("unauthenticated", 1.0)]);
}

/// A node of a closed cluster that knows itself as a member.
fn closed() -> (World, ConnectionId) {
    let mut world = World::new();
    let root = world.connect();
    let closed =
        AdminRequest::SettingSet { name: "cluster.open_join".into(), value: "false".into() };
    assert_eq!(world.request(root, &Frame::Admin(Admin(closed))), Frame::Response(Response::ok()));
    (world, root)
}

fn unknown_sender(world: &World, node: u16, join: Option<[u8; 32]>) -> PeerHello {
    let mut hello = world.node.hello();
    (hello.node, hello.incarnation, hello.join) = (NodeId(node), 1000 + u64::from(node), join);
    hello
}

#[test]
fn a_node_joins_a_closed_cluster_with_a_token_once() {
    let (mut world, root) = closed();
    let verdict = |world: &World, node, join| {
        world.node.admits(world.now, &unknown_sender(world, node, join)).map_err(|(code, _)| code)
    };
    assert_eq!(verdict(&world, 2, None), Err(Code::JoinRequired));
    assert_eq!(verdict(&world, 2, Some([7; 32])), Err(Code::JoinUnknown));
    let issue = |world: &mut World, byte, node: Option<u16>, seconds| {
        let expires = Duration::from_secs(seconds);
        let request =
            AccessRequest::JoinToken { hash: [byte; 32], node: node.map(NodeId), expires };
        change(world, root, request);
    };
    issue(&mut world, 7, None, 60);
    issue(&mut world, 8, Some(9), 60);
    assert_eq!(verdict(&world, 2, Some([8; 32])), Err(Code::JoinOtherNode));
    assert_eq!(verdict(&world, 2, Some([7; 32])), Ok(()));
    let hello = unknown_sender(&world, 2, Some([7; 32]));
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(hello) });
    world.run();
    let members = |world: &World| -> Vec<u16> {
        world.node.context.shards.catalog().members.nodes.keys().map(|node| node.0).collect()
    };
    assert_eq!(members(&world), [1, 2]);
    assert_eq!(verdict(&world, 3, Some([7; 32])), Err(Code::JoinUnknown), "it is spent");
    assert_eq!(verdict(&world, 2, None), Ok(()), "a member needs none");
}

#[test]
fn an_expired_join_token_is_rejected_and_a_valid_one_admits_only_one_node() {
    let (mut world, root) = closed();
    let request = |byte, seconds| AccessRequest::JoinToken {
        hash: [byte; 32],
        node: None,
        expires: Duration::from_secs(seconds),
    };
    assert_eq!(code(&world.request(root, &admin(request(6, 0)))), Some(Code::Malformed));
    change(&mut world, root, request(7, 60));
    world.pass(Duration::from_secs(61));
    // Writes advance the time in the cluster shard.
    change(&mut world, root, request(8, 60));
    let old = unknown_sender(&world, 2, Some([7; 32]));
    let refused = world.node.admits(world.now, &old).unwrap_err().0;
    assert_eq!(refused, Code::JoinExpired);
    // Two nodes use the same token before either is a member. One joins, the link of the other
    // closes.
    let (a, b) =
        (unknown_sender(&world, 2, Some([8; 32])), unknown_sender(&world, 3, Some([8; 32])));
    assert!(world.node.admits(world.now, &a).is_ok() && world.node.admits(world.now, &b).is_ok());
    world.hold_syncs = true;
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(a) });
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(b) });
    world.hold_syncs = false;
    world.run();
    let members = &world.node.context.shards.catalog().members.nodes;
    assert_eq!(members.len(), 2, "{members:?}");
    let mut effects = Effects::default();
    world.now.monotonic = world.now.monotonic + Duration::from_secs(1);
    world.node.handle(world.now, Input::Woken);
    world.node.flush(world.now, &mut effects);
    assert_eq!(effects.unwanted, [NodeId(3)]);
    assert!(
        effects.audit.iter().any(|line| line.seen.outcome == Audited::Refused(Code::JoinUnknown))
    );
}

#[test]
fn a_member_with_a_new_disk_rejoins_without_a_token_and_a_removed_node_needs_one() {
    let (mut world, root) = closed();
    let event = AccessEvent::JoinTokenIssued {
        hash: [7; 32],
        ticket: Ticket { node: None, expires_at: WallTime(u64::MAX) },
    };
    let mut work = Work::default();
    let cluster = world.node.context.shards.len() - 1;
    world.node.context.shards[cluster].requests().propose(
        Command::Catalog(CatalogEvent::Access(event)),
        None,
        &mut work,
    );
    world.run();
    let hello = unknown_sender(&world, 2, Some([7; 32]));
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(hello) });
    world.run();
    world.node.handle(world.now, Input::PeerDown { node: NodeId(2), gone: false });
    let mut renewed = unknown_sender(&world, 2, None);
    renewed.incarnation = 77;
    assert_eq!(world.node.admits(world.now, &renewed), Ok(()));
    let remove = Frame::Admin(Admin(AdminRequest::NodeRemove { node: NodeId(2) }));
    assert_eq!(world.request(root, &remove), Frame::Response(Response::ok()));
    let code = |world: &World, hello| world.node.admits(world.now, hello).unwrap_err().0;
    assert_eq!(code(&world, &renewed), Code::JoinRequired);
    assert_eq!(code(&world, &unknown_sender(&world, 2, Some([7; 32]))), Code::Removed);
}

#[test]
fn a_newer_data_format_needs_all_nodes_and_shuts_older_builds_out() {
    let (mut world, root) = closed();
    let set = |world: &mut World, format: &str| {
        let request =
            AdminRequest::SettingSet { name: "cluster.format".into(), value: format.into() };
        code(&world.request(root, &Frame::Admin(Admin(request))))
    };
    assert_eq!(set(&mut world, "5"), Some(Code::Version), "this node does not read it");
    // The process starts again with the next build, beside a node that is still to be upgraded.
    world.node.context.config.formats = Formats { oldest: 3, newest: 5 };
    world.node.context.config.initial_nodes = vec![NodeId(2), NodeId(3)];
    let old = unknown_sender(&world, 2, None);
    let old = PeerHello { formats: Formats { oldest: 3, newest: 4 }, ..old };
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(old.clone()) });
    world.run();
    assert_eq!(set(&mut world, "5"), Some(Code::Version), "node 2 does not read it");
    let new = PeerHello { boot: 2, formats: Formats { oldest: 3, newest: 5 }, ..old.clone() };
    world.node.handle(world.now, Input::PeerDown { node: NodeId(2), gone: true });
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(new.clone()) });
    world.run();
    assert_eq!(set(&mut world, "5"), None);
    assert_eq!(set(&mut world, "4"), Some(Code::Version), "there is no way back");
    world.node.handle(world.now, Input::PeerDown { node: NodeId(2), gone: true });
    assert_eq!(world.node.admits(world.now, &new), Ok(()));
    let (code, why) = world.node.admits(world.now, &old).unwrap_err();
    assert!(code == Code::Version && why.contains("install a newer release"), "{why}");
}

#[test]
fn an_event_of_a_later_data_format_is_refused_until_the_cluster_has_that_format() {
    let mut world = World::new();
    let root = world.connect();
    let formats = Formats { oldest: 3, newest: 6 };
    world.node.context.config.formats = formats;
    let cluster = world.node.context.shards.cluster();
    world.node.context.shards.mark(cluster);
    world.run();
    let mut set = |format: &str| {
        let request =
            AdminRequest::SettingSet { name: "cluster.format".into(), value: format.into() };
        code(&world.request(root, &Frame::Admin(Admin(request))))
    };
    // The step to format 6 is an event of format 5.
    assert_eq!([set("6"), set("5"), set("6")], [Some(Code::Version), None, None]);
    assert_eq!(world.node.context.shards.cluster_shard().state().format, 5);
}

#[test]
fn a_planned_node_joins_without_a_token_until_it_is_removed() {
    let (mut world, root) = closed();
    world.node.context.config.initial_nodes = vec![NodeId(1), NodeId(2)];
    let verdict = |world: &World, hello| {
        world.node.admits(world.now, &hello).map_err(|(code, _): (Code, String)| code)
    };
    assert_eq!(verdict(&world, unknown_sender(&world, 3, None)), Err(Code::JoinRequired));
    let hello = unknown_sender(&world, 2, None);
    assert_eq!(verdict(&world, hello.clone()), Ok(()));
    world.node.handle(world.now, Input::PeerUp { hello: Box::new(hello) });
    world.run();
    world.node.handle(world.now, Input::PeerDown { node: NodeId(2), gone: false });
    let remove = Frame::Admin(Admin(AdminRequest::NodeRemove { node: NodeId(2) }));
    assert_eq!(world.request(root, &remove), Frame::Response(Response::ok()));
    let renewed = PeerHello { incarnation: 77, ..unknown_sender(&world, 2, None) };
    assert_eq!(verdict(&world, renewed), Err(Code::JoinRequired));
}

#[test]
fn the_open_join_setting_allows_and_forbids_joining_without_a_token() {
    let (mut world, root) = closed();
    assert!(world.node.admits(world.now, &unknown_sender(&world, 2, None)).is_err());
    let open = AdminRequest::SettingSet { name: "cluster.open_join".into(), value: "true".into() };
    world.request(root, &Frame::Admin(Admin(open)));
    assert_eq!(world.node.admits(world.now, &unknown_sender(&world, 2, None)), Ok(()));
    let Frame::AdminReply(reply) =
        world.request(root, &Frame::Admin(Admin(AdminRequest::SettingList)))
    else {
        panic!()
    };
    let AdminResponse::Settings(all) = reply.0 else { panic!() };
    assert!(all.contains(&("cluster.open_join".to_owned(), "true".to_owned())));
}

/// Like [`enter`], with the certificate of `shown`.
fn enter_certified(
    world: &mut World,
    (who, generation): (&str, u64),
    shown: Option<&str>,
) -> Result<ConnectionId, Refused> {
    let connection = ConnectionId(world.next_connection);
    world.next_connection += 1;
    world.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
    let source = ELSEWHERE;
    world.node.handle(world.now, Input::Connected { connection, nonce: [3; 32], source });
    let (binding, certificate) = (Default::default(), shown.map(str::to_owned));
    world.node.handle(world.now, Input::Secured { connection, binding, certificate });
    let mut out = BytesMut::new();
    let handshake = ClientHandshake::start(credential(who, generation), [4; 32], &mut out);
    shake(world, connection, handshake, out)
}

#[test]
fn a_principal_with_a_certificate_needs_both_that_and_its_key() {
    let (mut world, root) = shop();
    add(&mut world, root, "p", &["publish:shop"], &[]);
    let request = edit(&world, Duration::ZERO, |it| it.needs_certificate = true);
    change(&mut world, root, request);
    assert!(enter_certified(&mut world, ("p", 1), Some("p")).is_ok());
    for (who, shown) in
        [(("p", 1), None), (("p", 1), Some("q")), (("p", 2), Some("p")), ((ROOT, 2), Some(ROOT))]
    {
        let refused = enter_certified(&mut world, who, shown).unwrap_err();
        assert_eq!(refused.code, Code::Unauthenticated.number(), "{who:?} with {shown:?}");
    }
}

/// Replaces the node's keys. The pair has the key in use and the additional valid key.
fn keys(world: &mut World, admission: (u8, Option<u8>)) {
    let key = |byte| MacKey::new([byte; 32]);
    let dual =
        |(current, also): (u8, Option<u8>)| DualKey { current: key(current), also: also.map(key) };
    let (backup_key, admission_key) = (key(1).into(), dual(admission));
    let input = Input::Keys {
        backup_key,
        admission_key,
        identities: Vec::new(),
        cluster_secret: key(3).into(),
    };
    world.node.handle(world.now, input);
    world.run();
}

#[test]
fn after_an_admission_key_is_replaced_messages_with_the_old_one_are_refused() {
    let mut world = World::new();
    let client = world.connect();
    make(&mut world, client, "a", Order::Total);
    let mut sender = Sender::new(1);
    for admission in [(2, None), (2, Some(7)), (7, Some(2))] {
        keys(&mut world, admission);
        sender.publish(&mut world, client, "a", &[None], 10);
    }
    keys(&mut world, (7, None));
    let shard = sender.shard("a", None, false);
    let late = publish(shard, [sender.seal(shard, "a", None, 4, 10)]);
    assert_eq!(code(&world.request(client, &late)), Some(Code::Forged));
}
