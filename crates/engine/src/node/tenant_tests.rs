//! Tests of what one principal can do to another: deduplication keys, rates, memory, stored bytes
//! and connections.

use swarmmq_admin::group::{GroupRequest, Lifetime};
use swarmmq_protocol::id::DedupHash;
use swarmmq_queues::usage::MESSAGE_MEMORY_BYTES;
use swarmmq_replica::shard::entry::Command;

use super::*;

/// A principal with an address of the same name, and one producer with a session in shard 0.
struct Tenant {
    name: &'static str,
    connection: ConnectionId,
    generation: u64,
    sender: Sender,
    stored: u64,
}

const SHARD: ShardId = ShardId(0);

impl Tenant {
    fn new(
        world: &mut World,
        root: ConnectionId,
        name: &'static str,
        quotas: &[(Quota, u64)],
    ) -> Self {
        make(world, root, name, Order::None);
        let generation =
            add(world, root, name, &[&format!("use:{name}"), &format!("admin:{name}")], quotas);
        let (connection, sender) = (enter_as(world, name, generation), Sender::of(name, 7));
        assert_eq!(code(&world.request(connection, &sender.open(SHARD, name))), None);
        Self { name, connection, generation, sender, stored: 0 }
    }

    /// A frame with `count` messages that follow `after` others.
    fn frame(&self, after: u64, count: u16) -> Frame {
        let sequences = after + 1..=after + u64::from(count);
        let sealed = sequences.map(|n| self.sender.seal(SHARD, self.name, None, n, 10));
        publish(SHARD, sealed)
    }

    fn send(&mut self, world: &mut World) -> Option<Code> {
        let refusal = code(&world.request(self.connection, &self.frame(self.stored, 1)));
        self.stored += u64::from(refusal.is_none());
        refusal
    }

    /// Sends until it is refused.
    fn flood(&mut self, world: &mut World) -> Code {
        (0..1000).find_map(|_| self.send(world)).expect("there is a limit")
    }

    /// Sends a message with the `n`th hash that both addresses have in shard 0. `Ok(true)`: it is
    /// a duplicate.
    fn send_key(&mut self, world: &mut World, n: usize) -> Result<bool, Code> {
        let is_here = |hash: &DedupHash| {
            ["eve", "bob"].map(|name| Address::parse(name).unwrap()).iter().all(|address| {
                mac::pinned_shard(address, None, Some(hash), &ShardSet::first(SHARDS))
                    == Some(SHARD)
            })
        };
        let hash = (0u128..).map(|n| DedupHash(n.to_be_bytes())).filter(is_here).nth(n);
        let sealed = self.sender.seal_as(SHARD, self.name, None, hash, self.stored + 1, 10);
        let response = world.request(self.connection, &publish(SHARD, [sealed]));
        code(&response).map_or(Ok(()), Err)?;
        self.stored += 1;
        let Frame::Published(published) = response else { panic!("{response:?}") };
        Ok(published.runs[0].duplicate)
    }

    fn address(&self) -> Address {
        Address::parse(self.name).unwrap()
    }
}

fn eve_and_bob(quotas_of_eve: &[(Quota, u64)]) -> (World, ConnectionId, Tenant, Tenant) {
    let mut world = World::new();
    let root = world.connect();
    let eve = Tenant::new(&mut world, root, "eve", quotas_of_eve);
    let bob = Tenant::new(&mut world, root, "bob", &[]);
    (world, root, eve, bob)
}

fn request_admin(
    world: &mut World,
    connection: ConnectionId,
    request: AdminRequest,
) -> Option<Code> {
    code(&world.request(connection, &Frame::Admin(Admin(request))))
}

fn problems(world: &World) -> Vec<String> {
    world.node.status().problems.into_iter().map(|problem| problem.what).collect()
}

#[test]
fn a_forged_deduplication_hash_does_not_touch_another_address() {
    let (mut world, _, mut eve, mut bob) = eve_and_bob(&[]);
    assert_eq!(eve.send_key(&mut world, 0), Ok(false));
    assert_eq!(bob.send_key(&mut world, 0), Ok(false));
    assert_eq!(bob.send_key(&mut world, 0), Ok(true));
}

#[test]
fn deduplication_keys_fill_only_a_share_of_the_memory_until_their_address_is_removed() {
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 * MESSAGE_MEMORY_BYTES });
    let purge = AdminRequest::AddressPurge { address: eve.address(), dry_run: false };
    for n in 0..8 {
        assert_eq!(eve.send_key(&mut world, n), Ok(false));
        request_admin(&mut world, root, purge.clone());
    }
    assert_eq!(problems(&world), ["node 1 has no memory left for the messages of principal eve"]);
    assert_eq!([8, 0].map(|n| eve.send_key(&mut world, n)), [Err(Code::MemoryFull), Ok(true)]);
    assert_eq!(bob.send_key(&mut world, 0), Ok(false));
    let remove = AdminRequest::AddressRemove { address: eve.address(), dry_run: false };
    request_admin(&mut world, root, remove);
    assert_eq!(world.node.shards()[0].data().usage(None).memory_bytes, 2 * MESSAGE_MEMORY_BYTES);
}

#[test]
fn each_address_has_its_own_deduplication_window() {
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[]);
    let mut set = |seconds| {
        let settings =
            Settings { dedup_window: Some(Duration::from_secs(seconds)), ..Settings::default() };
        request_admin(
            &mut world,
            root,
            AdminRequest::AddressSet { address: eve.address(), settings },
        )
    };
    assert_eq!([0, 31 * 86_400, 2].map(&mut set), [None, Some(Code::Limit), None]);
    for (seconds, duplicates) in [(0, [false, false]), (1, [true, true]), (2, [false, true])] {
        world.pass(Duration::from_secs(seconds));
        assert_eq!([eve.send_key(&mut world, 0), bob.send_key(&mut world, 0)], duplicates.map(Ok));
        // The window begins when the message has gone.
        for address in [eve.address(), bob.address()] {
            request_admin(&mut world, root, AdminRequest::AddressPurge { address, dry_run: false });
        }
    }
}

#[test]
fn a_rate_delays_publishes_and_nothing_else() {
    let (mut world, root, eve, mut bob) = eve_and_bob(&[(Quota::Messages, 10)]);
    world.pass(Duration::from_secs(1));
    assert_eq!(code(&world.request(eve.connection, &eve.frame(0, 15))), None);
    let second = world.send(eve.connection, &eve.frame(15, 5));
    assert_eq!(world.response(eve.connection, second), None);

    assert_eq!(
        code(&world.request(eve.connection, &subscribe("eve", "g", 7, 1, Vec::new()))),
        None
    );
    let items = world.deliveries(eve.connection);
    for action in [SettleAction::Extend { duration: Duration::from_secs(9) }, SettleAction::Ack] {
        let settled = world.request(eve.connection, &settle(7, &[&items[0]], action));
        assert_eq!(outcomes(settled), settled_ok(1));
    }
    assert_eq!(bob.send(&mut world), None);
    assert_eq!(world.response(eve.connection, second), None);
    world.pass(Duration::from_millis(600));
    assert_eq!(code(&world.response(eve.connection, second).unwrap()), None);

    // A new connection does not clear the debt; a new quota does.
    world.node.handle(world.now, Input::Disconnected { connection: eve.connection });
    let again = enter_as(&mut world, "eve", eve.generation);
    let third = world.send(again, &eve.frame(20, 1));
    assert_eq!(world.response(again, third), None);
    let quotas = QuotaChanges(vec![(Quota::Messages, 0)]);
    change(&mut world, root, AccessRequest::Bound { name: name("eve"), quotas });
    world.pass(Duration::from_millis(20));
    assert_eq!(code(&world.response(again, third).unwrap()), None);
}

#[test]
fn a_publish_that_its_rate_delays_beyond_its_deadline_is_refused_and_never_stored() {
    let (mut world, _, eve, _) = eve_and_bob(&[(Quota::Messages, 1)]);
    world.request(eve.connection, &eve.frame(0, 10));
    let Frame::Publish(frame) = eve.frame(10, 1) else { panic!() };
    let frame = Frame::Publish(Publish { deadline: Duration::from_secs(1), ..frame });
    let late = world.send(eve.connection, &frame);
    world.pass(Duration::from_secs(12));
    assert_eq!(code(&world.response(eve.connection, late).unwrap()), Some(Code::Busy));
    assert_eq!(depth(&world), 10);
}

#[test]
fn a_principal_fills_only_its_share_of_the_memory_and_deleting_frees_it() {
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 * MESSAGE_MEMORY_BYTES });
    (0..6).for_each(|_| assert_eq!(eve.send(&mut world), None));
    assert_eq!(
        problems(&world),
        ["node 1 has little memory left for the messages of principal eve"]
    );
    assert_eq!((eve.flood(&mut world), eve.stored), (Code::MemoryFull, 8));
    assert_eq!(code(&world.request(eve.connection, &eve.frame(7, 1))), None, "a copy is confirmed");
    assert_eq!((bob.flood(&mut world), bob.stored), (Code::MemoryFull, 4));
    request_admin(
        &mut world,
        root,
        AdminRequest::AddressPurge { address: eve.address(), dry_run: false },
    );
    assert_eq!((problems(&world), eve.send(&mut world)), (Vec::new(), None));
}

#[test]
fn publishes_count_against_the_memory_before_they_are_committed() {
    let (mut world, _, eve, _) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 * MESSAGE_MEMORY_BYTES });
    world.hold_syncs = true;
    world.send(eve.connection, &eve.frame(0, 8));
    assert_eq!(code(&world.request(eve.connection, &eve.frame(8, 1))), Some(Code::MemoryFull));
}

#[test]
fn stored_bytes_count_over_all_shards_and_restarts_until_the_messages_are_gone() {
    let (mut world, _, mut eve, mut bob) = eve_and_bob(&[(Quota::StoredBytes, 1000)]);
    assert_eq!((eve.flood(&mut world), bob.send(&mut world)), (Code::StorageQuota, None));
    assert_eq!(problems(&world), ["principal eve has nothing left of its quota stored-bytes"]);
    let mut world = world.crash();
    eve.connection = enter_as(&mut world, "eve", eve.generation);
    let other = ShardId(1);
    world.request(eve.connection, &eve.sender.open(other, "eve"));
    let elsewhere = publish(other, [eve.sender.seal(other, "eve", None, 1, 10)]);
    assert_eq!(code(&world.request(eve.connection, &elsewhere)), Some(Code::StorageQuota));
    let purge = AdminRequest::AddressPurge { address: eve.address(), dry_run: false };
    request_admin(&mut world, eve.connection, purge);
    assert_eq!(eve.send(&mut world), None);
}

#[test]
fn unread_replies_stop_the_requests_of_their_requester_and_not_the_responder() {
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[(Quota::StoredBytes, 1000)]);
    let replies = "_reply.bob.1.eve";
    let (address, group) = (Address::parse_any(replies).unwrap(), GroupName::parse("requester"));
    let (group, lifetime) = (group.unwrap(), Lifetime::Temporary);
    let create = GroupRequest::Create { address: address.clone(), group, start: None, lifetime };
    let quotas = QuotaChanges(vec![(Quota::StoredBytes, 1000)]);
    let limit = AccessRequest::Bound { name: name("bob"), quotas };
    for request in [AdminRequest::Group(create), AdminRequest::Access(limit)] {
        assert_eq!(request_admin(&mut world, root, request), None);
    }
    let (shard, responder) = (mac::ring(&address, None, SHARDS), Sender::of("eve", 8));
    world.request(eve.connection, &responder.open(shard, replies));
    for sequence in 1..=10 {
        let (sealed, key_id) = (
            responder.seal(shard, replies, None, sequence, 500),
            samples::key_id(bob.sender.producer),
        );
        let head = Head { key_id, ..Head::clone(sealed.head()) };
        let reply = publish(shard, [Batch::new(head.into(), sealed.bytes().clone()).unwrap()]);
        assert_eq!(code(&world.request(eve.connection, &reply)), None);
    }
    assert_eq!((eve.send(&mut world), bob.send(&mut world)), (None, Some(Code::StorageQuota)));
}

#[test]
fn a_principal_without_a_quota_leaves_connections_for_the_others() {
    let (mut world, _, eve, bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::ConnectionSlots { clients_max: 22 });
    let mut connect = || enter(&mut world, credential("eve", eve.generation), ELSEWHERE);
    assert_eq!((0..22).take_while(|_| connect().is_ok()).count(), 9, "10 of the 20 that were free");
    assert_eq!(problems(&world), ["node 1 is near its limit of connections for principal eve"]);
    enter_as(&mut world, "bob", bob.generation);
}

#[test]
fn a_principal_without_a_quota_fills_only_its_share_of_the_disk() {
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[]);
    let (space, reserve) = (20_000, config().reserve_bytes);
    let used = |world: &World| world.node.shards()[0].data().usage(None).stored_bytes;
    let mut seen = BTreeSet::new();
    let refusal = (0..1000).find_map(|_| {
        let free_bytes = reserve + space - used(&world);
        world.node.handle(world.now, Input::DiskSpace { free_bytes });
        seen.extend(problems(&world));
        eve.send(&mut world)
    });
    assert_eq!((refusal, used(&world) / 1000), (Some(Code::StorageQuota), 10));
    assert!(seen.contains("node 1 has little disk space left for the messages of principal eve"));
    assert_eq!(bob.send(&mut world), None);
    let quotas = QuotaChanges(vec![(Quota::StoredBytes, 1 << 20)]);
    change(&mut world, root, AccessRequest::Bound { name: name("eve"), quotas });
    assert_eq!((eve.send(&mut world), problems(&world)), (None, Vec::new()));
}

#[test]
fn addresses_fill_only_a_share_of_the_memory_and_leave_capacity_for_messages() {
    let (mut world, root, mut eve, bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 64 << 10 });
    let create = |world: &mut World, tenant: &Tenant, number: u32| {
        let address = Address::parse(&format!("{}.{number}", tenant.name)).unwrap();
        let (order, settings) =
            (Order::None, Settings { shards: Some(SHARDS), ..Settings::default() });
        request_admin(
            world,
            tenant.connection,
            AdminRequest::AddressCreate { address, order, settings },
        )
    };
    assert_eq!((0..1000).find_map(|it| create(&mut world, &eve, it)), Some(Code::MemoryFull));
    world.pass(Duration::from_secs(2));
    assert_eq!(problems(&world), ["no memory is left for the addresses of principal eve"]);
    assert_eq!((create(&mut world, &bob, 0), eve.send(&mut world)), (None, None));
    for address in ["eve.0", "bob.0"].map(|it| Address::parse(it).unwrap()) {
        request_admin(&mut world, root, AdminRequest::AddressRemove { address, dry_run: false });
    }
    assert_eq!(create(&mut world, &eve, 1000), None);
}

#[test]
fn status_says_that_no_address_fits_when_messages_have_filled_the_index() {
    let (mut world, root, ..) = eve_and_bob(&[]);
    let create = |world: &mut World, number: u64| {
        code(&world.request(root, &create_spread(&format!("root.{number}"), Order::None)))
    };
    for number in 0..(4 << 20) / (2048 * (1 + u64::from(SHARDS))) {
        assert_eq!(create(&mut world, number), None);
    }
    make(&mut world, root, "a", Order::Total);
    Sender::new(1).publish(&mut world, root, "a", &[None; 250], 1);
    for (budget_bytes, left, refusal) in
        [(1 << 20, "little", None), (128 << 10, "no", Some(Code::MemoryFull))]
    {
        world.node.handle(world.now, Input::Memory { budget_bytes });
        world.pass(Duration::from_secs(2));
        let said = format!("{left} memory is left for the addresses of all principals");
        assert!(problems(&world).contains(&said), "{:?}", problems(&world));
        assert_eq!(create(&mut world, budget_bytes), refusal);
    }
}

/// Regression test: empty addresses were a second share, which came out of that of the others.
#[test]
fn addresses_and_messages_of_a_principal_fill_one_share() {
    const ADDRESS_BYTES: u64 = 2048 * (1 + SHARDS as u64);
    for begins_with_messages in [true, false] {
        let (mut world, root, mut eve, _) = eve_and_bob(&[]);
        let create = |world: &mut World, connection, name: String| {
            code(&world.request(connection, &create_spread(&name, Order::None)))
        };
        for number in 0..(4 << 20) / ADDRESS_BYTES {
            assert_eq!(create(&mut world, root, format!("root.{number}")), None);
        }
        world.node.handle(world.now, Input::Memory { budget_bytes: 192 << 10 });
        let connection = eve.connection;
        for is_for_messages in [begins_with_messages, !begins_with_messages] {
            world.pass(Duration::from_secs(2));
            let refusal = match is_for_messages {
                true => (0..9999).find_map(|it| {
                    code(&create_group(&mut world, &eve, &format!("g{it}")))
                        .or_else(|| eve.send(&mut world))
                }),
                false => (0..99).find_map(|it| create(&mut world, connection, format!("eve.{it}"))),
            };
            assert_eq!(refusal, Some(Code::MemoryFull));
        }
        world.pass(Duration::from_secs(2));
        let used = world.node.context.memory_of(world.node.context.me(), None).used;
        assert!((80 << 10..=(96 << 10) + ADDRESS_BYTES).contains(&used), "{used}");
    }
}

fn create_group(world: &mut World, tenant: &Tenant, name: &str) -> Frame {
    let (address, group) = (tenant.address(), GroupName::parse(name).unwrap());
    let create =
        GroupRequest::Create { address, group, start: None, lifetime: Lifetime::Permanent };
    world.request(tenant.connection, &Frame::Admin(Admin(AdminRequest::Group(create))))
}

#[test]
fn groups_count_against_the_memory_of_their_creator_and_a_first_one_is_never_refused() {
    let (mut world, _, mut eve, mut bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 64 << 10 });
    let refused = (0..100).find_map(|n| code(&create_group(&mut world, &eve, &format!("g{n}"))));
    assert_eq!(refused, Some(Code::MemoryFull));
    world.pass(Duration::from_secs(2));
    assert_eq!(
        problems(&world),
        ["node 1 has little memory left for the messages of principal eve"]
    );
    assert_eq!((eve.flood(&mut world), eve.stored), (Code::MemoryFull, 8));
    assert_eq!((bob.flood(&mut world), bob.stored), (Code::MemoryFull, 32));
    let codes = ["first", "second"].map(|name| code(&create_group(&mut world, &bob, name)));
    assert_eq!(codes, [None, Some(Code::MemoryFull)]);
}

#[test]
fn a_new_group_or_a_seek_takes_no_memory_for_the_keys_of_a_backlog() {
    let mut world = World::new();
    let (root, address) = (world.connect(), Address::parse("a").unwrap());
    make(&mut world, root, "a", Order::Key);
    Sender::new(1).publish(&mut world, root, "a", &[Some("k"); 100], 1);
    for name in ["g", "h", "i"] {
        let (address, group) = (address.clone(), GroupName::parse(name).unwrap());
        let (start, lifetime) = (StartAt::Oldest, Lifetime::Permanent);
        let (of, name) = (address.clone(), group.clone());
        let create = GroupRequest::Create { address: of, group: name, start: None, lifetime };
        let seek = AdminRequest::GroupSeek { address, group, start, dry_run: false };
        for request in [AdminRequest::Group(create), seek] {
            assert_eq!(request_admin(&mut world, root, request), None);
        }
    }
    let used = world.node.shards().iter().map(|it| it.data().usage(None).memory_bytes);
    assert_eq!(used.sum::<u64>(), 100 * MESSAGE_MEMORY_BYTES);
}

#[test]
fn the_groups_of_a_new_principal_have_its_share_before_the_node_counts_again() {
    let mut world = World::new();
    let root = world.connect();
    make(&mut world, root, "eve", Order::Total);
    let mut sender = Sender::new(1);
    (0..24).for_each(|_| sender.publish(&mut world, root, "eve", &[None; 250], 1));
    world.node.handle(world.now, Input::Memory { budget_bytes: 4 << 20 });
    let generation = add(&mut world, root, "eve", &["use:eve", "admin:eve"], &[]);
    let eve = enter_as(&mut world, "eve", generation);
    let response = world.request(eve, &subscribe("eve", "g", 7, 6000, Vec::new()));
    assert_eq!(code(&response), None, "{response:?}");
    // Between 9 and 10 MiB are free for leases of 512 bytes. It gets half, in parts for the shards.
    let bytes = world.deliveries(eve).len() * 512 * 2 * SHARDS as usize;
    assert!((9 << 20..10 << 20).contains(&bytes), "{bytes}");
}

#[test]
fn a_group_at_its_limit_of_leases_says_so_and_continues_when_one_ends() {
    let (mut world, _, mut eve, _) = eve_and_bob(&[]);
    let set = ShardRequest::Propose(Command::Catalog(CatalogEvent::set(&Setting::ActiveMax(2))));
    world.node.serve(world.now, SHARDS as usize, Requester::Local(0), set);
    world.run();
    (0..3).for_each(|_| assert_eq!(eve.send(&mut world), None));
    world.request(eve.connection, &subscribe("eve", "g", 7, 100, Vec::new()));
    let items = world.deliveries(eve.connection);
    assert_eq!(items.len(), 2);
    assert_eq!(problems(&world), ["group g of eve begins no new messages"]);
    let list = Frame::Admin(Admin(AdminRequest::GroupList { address: eve.address() }));
    let listed = format!("{:?}", world.request(eve.connection, &list));
    assert!(listed.contains("limit_reached: Some(Leases)"), "{listed}");
    world.request(eve.connection, &settle(7, &[&items[0]], SettleAction::Ack));
    assert_eq!((world.deliveries(eve.connection).len(), problems(&world).len()), (1, 0));
}

#[test]
fn without_memory_messages_wait_instead_of_becoming_dead_letters() {
    let (mut world, root, mut eve, _) = eve_and_bob(&[]);
    let settings = Settings { attempts_max: Some(1), ..Settings::default() };
    request_admin(&mut world, root, AdminRequest::AddressSet { address: eve.address(), settings });
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 * MESSAGE_MEMORY_BYTES });
    eve.flood(&mut world);
    world.request(eve.connection, &subscribe("eve", "g", 7, 100, Vec::new()));
    let items = world.deliveries(eve.connection);
    let settle = |world: &mut World, item: &DeliverItem, action| {
        outcomes(world.request(eve.connection, &settle(7, &[item], action)))[0].1
    };
    let nack = SettleAction::Nack { delay: None };
    assert_eq!(settle(&mut world, &items[0], SettleAction::DeadLetter), 0);
    world.pass(Duration::from_secs(2));
    assert_eq!(settle(&mut world, &items[1], SettleAction::DeadLetter), Code::MemoryFull.number());
    assert_eq!(settle(&mut world, &items[1], nack), 0);
    items[2..].iter().for_each(|item| assert_eq!(settle(&mut world, item, SettleAction::Ack), 0));
    let dead = eve.address().dead_letter().unwrap();
    let dead_letters = |world: &World| world.node.shards()[0].data().queues[&dead].messages.len();
    assert_eq!((dead_letters(&world), depth(&world)), (1, 2));

    world.pass(Duration::from_secs(61));
    let again = world.deliveries(eve.connection);
    assert_eq!(settle(&mut world, &again[0], nack), 0);
    assert_eq!((dead_letters(&world), depth(&world)), (2, 2));
}

#[test]
fn the_dead_letters_of_four_principals_leave_a_fifth_its_reserve() {
    let (mut world, budget_bytes) = (World::new(), 960 * MESSAGE_MEMORY_BYTES);
    let root = world.connect();
    let [mut fifth, greedy @ ..] =
        ["bob", "eve", "ann", "joe", "kim"].map(|it| Tenant::new(&mut world, root, it, &[]));
    world.node.handle(world.now, Input::Memory { budget_bytes });
    for mut tenant in greedy {
        tenant.flood(&mut world);
        world.request(tenant.connection, &subscribe(tenant.name, "g", 7, 24, Vec::new()));
        for item in &world.deliveries(tenant.connection) {
            world.pass(Duration::from_secs(1));
            world.request(tenant.connection, &settle(7, &[item], SettleAction::DeadLetter));
        }
    }
    let cx = &world.node.context;
    let used = cx.memory_of(cx.me(), None).used;
    assert!(used > budget_bytes, "they have filled the index: {used}");
    // A fifth of a 32nd.
    assert_eq!((fifth.flood(&mut world), fifth.stored), (Code::MemoryFull, 6));
}

#[test]
fn requests_beyond_the_rate_of_a_principal_are_refused_and_its_settlements_are_not() {
    let (mut world, _, mut eve, bob) = eve_and_bob(&[]);
    eve.send(&mut world);
    world.request(eve.connection, &subscribe("eve", "g", 7, 1, Vec::new()));
    let items = world.deliveries(eve.connection);
    let refusal = |world: &mut World, of: &Tenant| {
        code(&world.request(of.connection, &resolve(of.name, false)))
    };
    let answered = (0..20_000).take_while(|_| refusal(&mut world, &eve).is_none()).count();
    assert!((9_990..=10_001).contains(&answered), "{answered}");
    assert_eq!([&eve, &bob].map(|of| refusal(&mut world, of)), [Some(Code::Busy), None]);
    let settled = world.request(eve.connection, &settle(7, &[&items[0]], SettleAction::Ack));
    assert_eq!(outcomes(settled), settled_ok(1));
    world.pass(Duration::from_millis(1));
    assert_eq!(refusal(&mut world, &eve), None);
}

#[test]
fn a_table_of_the_catalog_warns_at_three_quarters_and_its_refusal_names_the_limit() {
    let (mut world, _, eve, _) = eve_and_bob(&[]);
    for n in 0..100 {
        let warning = (n >= 75).then_some("address eve is near its limit of groups");
        assert_eq!(problems(&world), warning.as_slice());
        assert_eq!(code(&create_group(&mut world, &eve, &format!("g{n}"))), None);
    }
    assert_eq!(problems(&world), ["address eve has reached its limit of groups"]);
    let refusal = format!("{:?}", create_group(&mut world, &eve, "more"));
    assert!(refusal.contains("the limit of 100 groups is reached"), "{refusal}");
}

#[test]
fn open_sessions_bring_a_warning_before_new_producers_are_refused() {
    let (mut world, _, eve, _) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 1 << 20 });
    for n in 1..=200 {
        assert_eq!(problems(&world).is_empty(), n < 150);
        let refusal =
            code(&world.request(eve.connection, &Sender::of("eve", 100 + n).open(SHARD, "eve")));
        assert_eq!(refusal, (n == 200).then_some(Code::TooManyProducers));
    }
}

/// Sends `frames` at once, which must bring at least `bytes`. Returns the most bytes of one flush.
fn largest_flush(
    world: &mut World,
    frames: &[Frame],
    connection: ConnectionId,
    bytes: usize,
) -> usize {
    for (request, frame) in (1000..).zip(frames) {
        let mut encoded = BytesMut::new();
        frame.encode(request, &mut encoded);
        world.hand_over(connection, &mut encoded);
    }
    world.flushed_bytes.clear();
    world.pass(Duration::from_millis(100));
    let all = &world.flushed_bytes;
    assert!(all.iter().sum::<usize>() >= bytes, "{all:?} for {:?}", frames[0]);
    world.flushed_bytes.iter().copied().max().unwrap()
}

/// Found bug: a few kilobytes of requests made a node build gigabytes of responses at once.
#[test]
fn no_flush_builds_more_than_a_window_of_deliveries_pulls_or_peeks() {
    const GROUPS: u32 = 40;
    const MESSAGE_BYTES: usize = 60_000;
    const BYTES: usize = 16 * MESSAGE_BYTES * GROUPS as usize;
    let frames: [fn(u32) -> Frame; 3] = [
        |n| subscribe("eve", &format!("g{n}"), (n + 1).into(), 1000, Vec::new()),
        |n| {
            Frame::Pull(swarmmq_protocol::frame::Pull {
                address: Address::parse("eve").unwrap(),
                group: GroupName::parse(&format!("g{n}")).unwrap(),
                id: swarmmq_protocol::id::PullId(n.into()),
                messages_max: 100,
                lease: None,
                wait: Duration::ZERO,
                batches_keys: false,
            })
        },
        |_| {
            Frame::Peek(swarmmq_protocol::frame::Peek {
                is_delayed: false,
                address: Address::parse("eve").unwrap(),
                shard: SHARD,
                from_offset: Offset(0),
                start: None,
                messages_max: 100,
                bytes_max: u32::MAX,
            })
        },
    ];
    // A peek returns early with what the cache has, so it takes more of them.
    for (frame, count) in frames.into_iter().zip([GROUPS, GROUPS, 250]) {
        let (mut world, _, eve, _) = eve_and_bob(&[]);
        (0..GROUPS).for_each(|n| _ = create_group(&mut world, &eve, &format!("g{n}")));
        for n in 1..=16 {
            let sealed = eve.sender.seal(SHARD, "eve", None, n, MESSAGE_BYTES);
            assert_eq!(code(&world.request(eve.connection, &publish(SHARD, [sealed]))), None);
        }
        let frames = Vec::from_iter((0..count).map(frame));
        let largest = largest_flush(&mut world, &frames, eve.connection, BYTES);
        assert!(largest < 10 << 20, "{largest} bytes for {:?}", frames[0]);
    }
}

/// Found bug: a responder could fill the quota of any requester.
#[test]
fn only_its_owner_creates_a_reply_address() {
    let (mut world, _, eve, _) = eve_and_bob(&[(Quota::Addresses, 9), (Quota::Groups, 9)]);
    let codes = ["_reply.bob.1.eve", "_reply.nobody.1.eve", "_reply.eve.1.eve"].map(|name| {
        let (address, group) = (Address::parse_any(name).unwrap(), GroupName::parse("requester"));
        let (group, lifetime) = (group.unwrap(), Lifetime::Temporary);
        let create =
            GroupRequest::Create { address: address.clone(), group, start: None, lifetime };
        let code = request_admin(&mut world, eve.connection, AdminRequest::Group(create));
        (code, world.node.context.shards.catalog().addresses.contains_key(&address))
    });
    let refused = (Some(Code::NotAllowed), false);
    assert_eq!(codes, [refused, refused, (None, true)]);
}

/// Found bug: messages that expired together became dead letters of any size within a second.
#[test]
fn expiring_messages_become_only_as_many_dead_letters_as_there_is_memory_for() {
    const BUDGET_BYTES: u64 = 1000 * MESSAGE_MEMORY_BYTES;
    let (mut world, root, mut eve, mut bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: BUDGET_BYTES });
    (0..10).for_each(|n| _ = create_group(&mut world, &eve, &format!("g{n}")));
    (0..200).for_each(|_| _ = eve.send(&mut world));
    world.pass(Duration::from_secs(2));
    let (max_age, dead_letters_expired) = (Some(Duration::from_secs(1)), Some(true));
    let settings = Settings { max_age, dead_letters_expired, ..Settings::default() };
    request_admin(&mut world, root, AdminRequest::AddressSet { address: eve.address(), settings });
    world.pass(Duration::from_secs(30));
    let used = world.node.shards()[0].data().usage(None).memory_bytes;
    assert!((BUDGET_BYTES / 2..BUDGET_BYTES * 3 / 4).contains(&used), "{used}");
    bob.flood(&mut world);
    assert!(bob.stored > 100, "{}", bob.stored);
}

/// Found bug: each expired message that a consumer passed took memory, without end.
#[test]
fn a_group_passes_few_expired_messages_while_they_wait_to_become_dead_letters() {
    let (mut world, root, eve, _) = eve_and_bob(&[]);
    create_group(&mut world, &eve, "g");
    let mut sender = Sender::new(1);
    (0..12).for_each(|_| sender.publish(&mut world, root, "eve", &[None; 250], 1));
    world.node.handle(world.now, Input::Memory { budget_bytes: 2 << 20 });
    let (max_age, dead_letters_expired) = (Some(Duration::from_secs(1)), Some(true));
    let settings = Settings { max_age, dead_letters_expired, ..Settings::default() };
    request_admin(&mut world, root, AdminRequest::AddressSet { address: eve.address(), settings });
    world.pass(Duration::from_secs(10));
    world.request(eve.connection, &subscribe("eve", "g", 1, 1000, Vec::new()));
    world.pass(Duration::from_secs(5));
    let waiting = |world: &World| {
        let queues =
            world.node.shards().iter().filter_map(|it| it.data().queues.get(&eve.address()));
        queues.map(|queue| queue.messages.len()).sum::<usize>()
    };
    let bytes: u64 = world.node.shards().iter().map(|it| it.data().group_bytes(None)).sum();
    assert!(waiting(&world) > 1000 && (1..200_000).contains(&bytes), "{bytes}");
    let problems = world.node.status().problems;
    assert!(problems.iter().any(|it| it.what == "group g of eve begins no new messages"));

    let address = eve.address().dead_letter().unwrap();
    for _ in 0..10 {
        request_admin(
            &mut world,
            root,
            AdminRequest::AddressPurge { address: address.clone(), dry_run: false },
        );
        world.pass(Duration::from_secs(5));
    }
    assert_eq!(waiting(&world), 0);
}

/// Found bug (promise P4): the memory that leases have besides the index was taken from the index.
#[test]
fn the_leases_of_a_principal_leave_another_its_share_of_a_small_index() {
    let (mut world, _, mut eve, mut bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 1000 * MESSAGE_MEMORY_BYTES });
    let groups = ["g1", "g2", "g3"];
    groups.iter().for_each(|group| assert_eq!(code(&create_group(&mut world, &eve, group)), None));
    assert_eq!(eve.flood(&mut world), Code::MemoryFull);
    for (consumer, group) in (1..).zip(groups) {
        world.request(eve.connection, &subscribe("eve", group, consumer, 1000, Vec::new()));
    }
    world.pass(Duration::from_secs(5));
    let lease_bytes = world.node.shards()[0].data().group_bytes(None);
    assert!(lease_bytes > 1000 * MESSAGE_MEMORY_BYTES, "{lease_bytes}");
    assert_eq!(bob.flood(&mut world), Code::MemoryFull);
    assert_eq!(bob.stored, 250, "half of what the messages of eve leave");
}

#[test]
#[ignore = "long"]
fn subscriptions_end_at_a_share_of_the_memory_and_give_it_back() {
    let (mut world, _, eve, bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 << 20 });
    let subscribe_all = |world: &mut World, tenant: &Tenant| {
        let mut connections = Vec::new();
        let refusal = (0..).find_map(|n| {
            if n % 1000 == 0 {
                connections.push(access_rules::enter_as(world, tenant.name, tenant.generation));
            }
            let frame = subscribe(tenant.name, "g", n + 1, 0, Vec::new());
            code(&world.request(*connections.last().unwrap(), &frame)).map(|code| (n, code))
        });
        (refusal.unwrap(), connections)
    };
    let (refusal, connections) = subscribe_all(&mut world, &eve);
    assert_eq!(
        [refusal, subscribe_all(&mut world, &bob).0],
        [(1138, Code::Limit), (569, Code::Limit)]
    );
    for connection in connections {
        world.node.handle(world.now, Input::Disconnected { connection });
    }
    assert_eq!(subscribe_all(&mut world, &eve).0, (854, Code::Limit));
}

#[test]
fn messages_count_for_each_subscription_that_has_had_them_under_one_consumer() {
    let (mut world, root, eve, bob) = eve_and_bob(&[]);
    let mut sender = Sender::new(1);
    (0..4).for_each(|_| sender.publish(&mut world, root, "eve", &[None; 250], 1));
    world.node.handle(world.now, Input::Memory { budget_bytes: 64 << 20 });
    let refusal = (1..100).find_map(|subscription| {
        let Frame::Subscribe(frame) = subscribe("eve", "g", 7, 1000, Vec::new()) else { panic!() };
        let again = Frame::Subscribe(Subscribe { subscription, ..frame });
        let refusal = code(&world.request(eve.connection, &again));
        world.take(eve.connection);
        refusal
    });
    assert_eq!(refusal, Some(Code::Limit));
    let of_bob = subscribe("bob", "g", 8, 1, Vec::new());
    assert_eq!(code(&world.request(bob.connection, &of_bob)), None);
}

#[test]
fn open_requests_count_for_their_principal_also_when_their_connection_has_closed() {
    let (mut world, _, mut eve, bob) = eve_and_bob(&[]);
    world.node.handle(world.now, Input::Memory { budget_bytes: 16 << 20 });
    world.hold_syncs = true;
    let skip = |tenant: &Tenant| {
        let (lane, first) = (tenant.sender.lane(SHARD, tenant.name), Sequence(1));
        Frame::Skip(Skip { shard: SHARD, lane, first, last: first })
    };
    let refusal = |world: &mut World, tenant: &Tenant| {
        let request = world.send(tenant.connection, &skip(tenant));
        world.response(tenant.connection, request).as_ref().and_then(code)
    };
    let accepted = (0..9000).take_while(|_| refusal(&mut world, &eve).is_none()).count();
    assert!((4000..5000).contains(&accepted), "{accepted}");
    world.node.handle(world.now, Input::Disconnected { connection: eve.connection });
    eve.connection = access_rules::enter_as(&mut world, eve.name, eve.generation);
    assert_eq!([&eve, &bob].map(|it| refusal(&mut world, it)), [Some(Code::Busy), None]);
    world.hold_syncs = false;
    world.run();
    assert_eq!(code(&world.request(eve.connection, &skip(&eve))), None);
}

/// Regression test (promise P4): requests that are cheap to read and costly for each shard kept
/// all leaders busy, and the publishes of others took seconds.
#[test]
fn the_operations_of_a_principal_ask_the_shards_a_window_at_a_time() {
    const WINDOW: usize = 256 / SHARDS as usize;
    let (mut world, _, eve, bob) = eve_and_bob(&[]);
    let admin = |request| Frame::Admin(Admin(request));
    let info = |of: &Tenant| admin(AdminRequest::AddressInfo { address: of.address() });
    let purge = admin(AdminRequest::AddressPurge { address: eve.address(), dry_run: false });
    let fill = |world: &mut World| {
        world.hold_syncs = true;
        (0..WINDOW).for_each(|_| _ = world.send(eve.connection, &purge));
        let waiting = Vec::from_iter((0..150).map(|_| world.send(eve.connection, &info(&eve))));
        assert_eq!(world.take(eve.connection).len(), 0);
        waiting
    };
    fill(&mut world);
    assert_eq!(code(&world.request(bob.connection, &info(&bob))), None);
    world.hold_syncs = false;
    let mut left = WINDOW + 150;
    for _ in 0..150_usize.div_ceil(WINDOW) + 1 {
        world.run();
        let codes = Vec::from_iter(world.take(eve.connection).iter().map(|it| code(&it.1)));
        assert!(codes.len() <= 2 * WINDOW && codes.iter().all(Option::is_none), "{codes:?}");
        left -= codes.len();
    }
    assert_eq!(left, 0);

    let waiting = fill(&mut world);
    world.pass(Duration::from_secs(11));
    for request in waiting {
        assert_eq!(code(&world.response(eve.connection, request).unwrap()), Some(Code::Busy));
    }
}

/// Found bug: the gateway forgot the leader and repeated the requests of all tenants, for 10 s.
#[test]
fn a_settlement_for_a_subscription_that_the_leader_lacks_does_not_depose_it() {
    let (mut world, ..) = eve_and_bob(&[]);
    let cx = &mut world.node.context;
    let index = cx.shards.find(SHARD).unwrap();
    let (term, action, reason) = (cx.shards[index].term(), SettleAction::Ack, String::new());
    let (shard, offset, attempt) = (SHARD, Offset(1), Attempt(1));
    let items = vec![SettleItem { shard, offset, count: 1, term, attempt, action, reason }];
    cx.actions.request(index, ShardRequest::Settle { subscriber: 999, items }, Purpose::Ignore);
    world.node.run();
    assert_eq!(world.node.context.leaders.of(index), Some((term, NodeId(1))));
}
