//! Operations over several nodes: the client disconnects, and other nodes and their consumers learn
//! of changes.

use swarmmq_admin::group::{GroupRequest, Lifetime};
use swarmmq_protocol::split_mix::mix;

use super::*;

/// Found bug: a node without a known leader kept a request of a disconnected client. It executed
/// the request after a newer one that the same client had sent via another node.
#[test]
fn requests_of_a_disconnected_client_are_not_started() {
    let mut cluster = healthy(5);
    let cut_off = cluster.connect(NodeId(4));
    let drain = |draining| AdminRequest::NodeDrain { node: NodeId(5), draining };
    let others: Vec<NodeId> = [1, 2, 3, 5].map(NodeId).into();
    others.iter().for_each(|other| cluster.cut(NodeId(4), *other));
    cluster.send(cut_off, &Frame::Admin(Admin(drain(false))));
    cluster.input(NodeId(4), Input::Disconnected { connection: cut_off.1 });
    let client = cluster.connect(NodeId(2));
    assert_eq!(administrate(&mut cluster, client, drain(true)), None);
    others.iter().for_each(|other| cluster.link(NodeId(4), *other));
    cluster.pass(Duration::from_secs(5));
    let members = &cluster.node(NodeId(2)).context.shards.catalog().members;
    assert!(members.nodes[&NodeId(5)].draining);
}

/// Backlog problems in `status`.
fn backlogs(cluster: &mut Cluster, client: (NodeId, ConnectionId)) -> Vec<String> {
    let response = cluster.request(client, &Frame::Admin(Admin(AdminRequest::Status)));
    let Frame::AdminReply(AdminReply(AdminResponse::Status(status))) = response else {
        panic!("{response:?}")
    };
    let reported = status.problems.into_iter().map(|problem| problem.what);
    reported.filter(|what| what.starts_with("backlog")).collect()
}

#[test]
fn every_node_reports_a_full_backlog_and_notifies_its_consumers_of_a_removal() {
    let mut cluster = healthy(3);
    let clients = [1, 2, 3].map(|node| cluster.connect(NodeId(node)));
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let settings = Settings { backlog_bytes_max: Some(50), ..Settings::default() };
    let make =
        AdminRequest::AddressCreate { address: address.clone(), order: Order::Total, settings };
    assert_eq!(administrate(&mut cluster, clients[0], make), None);
    let (of, lifetime) = (address.clone(), Lifetime::Permanent);
    let create = GroupRequest::Create { address: of, group, start: None, lifetime };
    assert_eq!(administrate(&mut cluster, clients[1], AdminRequest::Group(create)), None);
    let mut sender = Sender::new(1);
    for _ in 0..2 {
        cluster.publish(clients[0], &mut sender, "a");
    }
    // Nodes exchange their backlogs every two seconds.
    cluster.pass(Duration::from_secs(5));
    let all = clients.map(|client| backlogs(&mut cluster, client));
    assert_eq!(all[0], ["backlog of a is full (limit 50 bytes): group g has no consumer"]);
    assert!(all.iter().all(|one| *one == all[0]), "{all:?}");

    (1..).zip(clients).for_each(|(consumer, client)| cluster.join(client, "a", "g", consumer, 0));
    let remove = AdminRequest::AddressRemove { address, dry_run: false };
    assert!(matches!(
        cluster.request(clients[0], &Frame::Admin(Admin(remove))),
        Frame::AdminReply(_)
    ));
    cluster.pass(Duration::from_secs(3));
    for client in clients {
        let frames = cluster.take(client);
        let ended = frames.iter().filter(|(_, frame)| matches!(frame, Frame::SubscriptionEnded(_)));
        assert_eq!(ended.count(), 1, "{frames:?}");
        assert_eq!(backlogs(&mut cluster, client), [""; 0]);
    }
}

#[test]
fn a_temporary_group_with_a_consumer_outlives_the_leader_that_watched_it() {
    let mut cluster = healthy(3);
    let watcher = cluster.leader(ShardId::CLUSTER);
    let other = [1, 2, 3].map(NodeId).into_iter().find(|node| *node != watcher).unwrap();
    let client = cluster.connect(other);
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let (of, name, lifetime) = (address.clone(), group.clone(), Lifetime::Temporary);
    let create = GroupRequest::Create { address: of, group: name, start: None, lifetime };
    assert_eq!(administrate(&mut cluster, client, AdminRequest::Group(create)), None);
    cluster.join(client, "a", "g", 1, 0);
    cluster.pass(Duration::from_secs(5));
    cluster.kill(watcher);
    let exists = |cluster: &mut Cluster| {
        cluster.node(other).context.shards.catalog().group(&address, &group).is_some()
    };
    cluster.pass(Duration::from_secs(60));
    assert!(exists(&mut cluster));
    cluster.input(other, Input::Disconnected { connection: client.1 });
    cluster.pass(Duration::from_secs(30));
    assert!(!exists(&mut cluster));
}

#[test]
fn the_only_node_that_holds_data_is_neither_drained_nor_removed() {
    let mut cluster = healthy(1);
    let client = cluster.connect(NodeId(1));
    let node = NodeId(1);
    for request in
        [AdminRequest::NodeDrain { node, draining: true }, AdminRequest::NodeRemove { node }]
    {
        assert_eq!(administrate(&mut cluster, client, request), Some(Code::NotAllowed));
    }
}

/// A lease of 1 ms was stored as 100 ms, and a limit of 0 bytes took one message.
#[test]
fn settings_that_cannot_work_are_refused() {
    let mut cluster = healthy(1);
    let client = cluster.connect(NodeId(1));
    let short = Settings { lease: Some(Duration::from_millis(99)), ..Settings::default() };
    let empty = Settings { backlog_bytes_max: Some(0), ..Settings::default() };
    for settings in [short, empty] {
        let address = Address::parse("a").unwrap();
        let request = AdminRequest::AddressCreate { address, order: Order::Total, settings };
        assert_eq!(administrate(&mut cluster, client, request), Some(Code::Limit));
    }
}

/// Messages of the backlog in [`with_keyed_backlog`].
const BACKLOG: u64 = 400;

/// Memory that the messages and the entries of groups take on the fullest node, in bytes.
fn index_bytes(cluster: &Cluster) -> u64 {
    let of_shard = |shard: &Shard| {
        let groups = shard.data().queues.active().flat_map(|queue| queue.group_memory());
        shard.data().usage(None).memory_bytes + groups.map(|(_, bytes)| bytes).sum::<u64>()
    };
    let nodes = cluster.hosts.values().flat_map(|host| &host.node);
    nodes.map(|node| node.shards().iter().map(of_shard).sum()).max().unwrap()
}

/// A cluster whose address `a` has a backlog over `keys` keys, and the memory of each node: three
/// times what the backlog takes.
fn with_keyed_backlog(nodes: u16, keys: u64) -> (Cluster, u64) {
    let mut cluster = healthy(nodes);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    cluster.make_spread(client, "a", Order::Key);
    for n in 0..BACKLOG {
        cluster.publish_with(client, &mut sender, "a", Some(&(n % keys).to_string()));
    }
    let budget_bytes = 3 * index_bytes(&cluster);
    (1..=nodes).for_each(|node| cluster.input(NodeId(node), Input::Memory { budget_bytes }));
    cluster.pass(Duration::from_secs(2));
    (cluster, budget_bytes)
}

fn create_group(name: &str, start: StartAt) -> AdminRequest {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse(name).unwrap());
    let (start, lifetime) = (Some(start), Lifetime::Permanent);
    AdminRequest::Group(GroupRequest::Create { address, group, start, lifetime })
}

/// Promise P6.
#[test]
fn a_node_that_is_frozen_or_gone_does_not_stop_a_group_that_needs_memory() {
    let (mut cluster, _) = with_keyed_backlog(3, 5);
    let client = cluster.connect(NodeId(2));
    cluster.hosts.get_mut(&NodeId(1)).unwrap().next_iteration = Instant(u64::MAX);
    let began = cluster.now.monotonic;
    assert_eq!(administrate(&mut cluster, client, create_group("g", StartAt::Oldest)), None);
    cluster.kill(NodeId(1));
    assert_eq!(administrate(&mut cluster, client, create_group("h", StartAt::Oldest)), None);
    let took = cluster.now.monotonic.since(began);
    assert!(took < Duration::from_secs(3), "{took:?}");
}

/// Promise P10. Found bug: each gateway admitted as much as there was memory for.
#[test]
fn random_groups_and_seeks_through_all_gateways_stay_within_the_memory() {
    for seed in 0..6 {
        let (nodes, keys) = ([3, 7][seed as usize % 2], [5, 50, BACKLOG][seed as usize % 3]);
        let (mut cluster, budget_bytes) = with_keyed_backlog(nodes, keys);
        let clients = Vec::from_iter((1..=nodes).map(|node| cluster.connect(NodeId(node))));
        let mut draws = (seed << 32..).map(mix);
        let mut below = |end: u64| draws.next().unwrap() % end;
        let mut most = 0;
        for round in 0..12 {
            // Requests overlap at nodes that take their time.
            for host in cluster.hosts.values_mut() {
                host.iteration_time = Duration::from_millis(10 * below(3));
            }
            let mut sent = Vec::new();
            for _ in 0..=below(40) {
                let name = format!("g{}", below(30));
                let (address, group) =
                    (Address::parse("a").unwrap(), GroupName::parse(&name).unwrap());
                let start = StartAt::Oldest;
                let frame = Frame::Admin(Admin(match below(3) {
                    0 if round > 0 => create_group(&name, StartAt::End),
                    1 if round > 0 => {
                        AdminRequest::GroupSeek { address, group, start, dry_run: false }
                    }
                    _ => create_group(&name, start),
                }));
                let client = clients[below(nodes.into()) as usize];
                sent.push((client, cluster.send(client, &frame)));
            }
            cluster.pass(Duration::from_millis([10, 300, 1500][below(3) as usize]));
            for (client, request) in sent {
                assert!(cluster.wait_for(client, request).is_some(), "seed {seed}");
            }
            most = most.max(index_bytes(&cluster));
            assert!(most <= budget_bytes, "seed {seed}: {most} of {budget_bytes}");
        }
        assert!(most > budget_bytes / 2, "seed {seed}: only {most} of {budget_bytes}");
    }
}

/// Promise P10. Found bug: what new messages take in further groups was counted a second late.
#[test]
fn random_keyed_publishes_to_many_groups_stay_within_the_memory() {
    for seed in 0..4 {
        let mut draws = (seed << 32..).map(mix);
        let mut below = |end: u64| draws.next().unwrap() % end;
        let (mut cluster, budget_bytes) = (healthy(3), 1 << 20);
        let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
        cluster.make_spread(client, "a", [Order::Key, Order::None][seed as usize % 2]);
        for group in 0..10 + below(30) {
            administrate(&mut cluster, client, create_group(&format!("g{group}"), StartAt::End));
        }
        if seed >= 2 {
            let (address, delay) = (Address::parse("a").unwrap(), Some(Duration::from_secs(5)));
            let settings = swarmmq_admin::address::Settings { delay, ..Default::default() };
            let set = AdminRequest::AddressSet { address, settings };
            assert_eq!(administrate(&mut cluster, client, set), None);
        }
        (0..40).for_each(|n| {
            cluster.publish_with(client, &mut sender, "a", Some(&n.to_string()));
        });
        // Each shard has a smaller replica that may not be its leader.
        cluster.input(NodeId(1 + below(3) as u16), Input::Memory { budget_bytes });
        cluster.pass(Duration::from_secs(2));
        for _ in 0..100 {
            let keys = Vec::from_iter((0..=below(8)).map(|_| below(1 << 32).to_string()));
            let shard = sender.shard("a", Some(&keys[0]), true);
            let keys = keys.iter().filter(|key| sender.shard("a", Some(key), true) == shard);
            let sealed = keys.zip(sender.upcoming(shard, "a")..);
            let sealed = sealed.map(|(key, next)| sender.seal(shard, "a", Some(key), next, 10));
            let sealed = Vec::from_iter(sealed);
            let frame = publish(shard, sealed.clone());
            let Frame::Published(Published { runs }) = cluster.request(client, &frame) else {
                panic!()
            };
            if runs[0].outcome == Outcome::Ok {
                sender.next(shard, "a", sealed.len() as u64);
            }
        }
        for group in 0..10 {
            administrate(&mut cluster, client, create_group(&format!("h{group}"), StartAt::End));
        }
        cluster.pass(Duration::from_secs(8));
        let percent = 100 * index_bytes(&cluster) / budget_bytes;
        assert!((70..=102).contains(&percent), "seed {seed}: {percent} %");
    }
}
