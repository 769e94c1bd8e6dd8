//! Operations over several nodes: the client disconnects, and other nodes and their consumers learn
//! of changes.

use swarmmq_admin::group::{GroupRequest, Lifetime};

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

/// Memory that the messages and the entries of groups take on the fullest node, in bytes.
fn index_bytes(cluster: &Cluster) -> u64 {
    let of_shard = |shard: &Shard| shard.data().usage(None).memory_bytes;
    let nodes = cluster.hosts.values().flat_map(|host| &host.node);
    nodes.map(|node| node.shards().iter().map(of_shard).sum()).max().unwrap()
}

fn create_group(name: &str, start: StartAt) -> AdminRequest {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse(name).unwrap());
    let (start, lifetime) = (Some(start), Lifetime::Permanent);
    AdminRequest::Group(GroupRequest::Create { address, group, start, lifetime })
}

/// Promise P10. Found bug: what new messages took in further groups was counted a second late.
#[test]
fn keyed_messages_take_no_more_memory_with_many_groups_than_with_none() {
    let [alone, with_groups] = [0, 30].map(|groups| {
        let mut cluster = healthy(3);
        let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
        cluster.make_spread(client, "a", Order::Key);
        for n in 0..60 {
            if n < groups {
                let create = create_group(&format!("g{n}"), StartAt::Oldest);
                assert_eq!(administrate(&mut cluster, client, create), None);
            }
            cluster.publish_with(client, &mut sender, "a", Some(&(n % 7).to_string()));
        }
        index_bytes(&cluster)
    });
    assert!(alone > 0 && with_groups == alone, "{alone}, {with_groups}");
}
