//! Disk damage on one replica, on several, and on all. Damaged data that another replica has is
//! repaired, and data that no replica has is reported.

use swarmmq_admin::status::ScrubState;
use swarmmq_queues::payload::Position;
use swarmmq_replica::{
    log::RecordRef,
    shard::{RECORD_ENTRY, RECORD_INSTALLED, RECORD_NAMED, RECORD_SNAPSHOT},
};

use super::*;

const ADDRESSES: [&str; 4] = ["a", "b", "c", "d"];
/// After this time without work, the log contains the names of all entries.
const NAMED_WITHIN: Duration = Duration::from_secs(2);

/// Number of written bytes in each segment of the log.
fn written(cluster: &Cluster, node: NodeId) -> Vec<(u32, usize)> {
    let end =
        |bytes: &Vec<u8>| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    cluster.hosts[&node].disk.iter().map(|(segment, bytes)| (*segment, end(bytes))).collect()
}

/// Flips bits at `permille` of a stopped node's log.
fn flip(cluster: &mut Cluster, node: NodeId, permille: usize) {
    let written = written(cluster, node);
    let total: usize = written.iter().map(|(_, bytes)| bytes).sum();
    let mut at = total * permille / 1000;
    for (segment, bytes) in written {
        if at < bytes {
            cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&segment).unwrap()[at] ^= 0x24;
            return;
        }
        at -= bytes;
    }
    panic!("{permille} is beyond the end");
}

/// Flips a bit in every matching record of a stopped node's log. Returns the number of these
/// records.
fn damage_records(
    cluster: &mut Cluster,
    node: NodeId,
    is_one: impl Fn(&RecordRef<'_>) -> bool,
) -> usize {
    let host = cluster.hosts.get_mut(&node).unwrap();
    let mut positions = Vec::new();
    for (sequence, bytes) in &host.disk {
        Recovery::new(host.config.log(), vec![*sequence]).segment(
            *sequence,
            bytes,
            &mut |record| {
                positions.extend(is_one(&record).then_some(record.position));
            },
        );
    }
    for Position { segment, offset } in &positions {
        host.disk.get_mut(segment).unwrap()[*offset as usize] ^= 1;
    }
    positions.len()
}

/// What the nodes lack because of damage.
fn lacking(cluster: &Cluster) -> Vec<String> {
    let shards = cluster
        .hosts
        .values()
        .filter_map(|host| host.node.as_ref())
        .flat_map(|node| &node.context.shards);
    shards.filter_map(|it| it.store.lacks()).collect()
}

/// Asserts that every replica has a timer. Otherwise no replica would call an election if all
/// waited for each other.
fn assert_awake(cluster: &Cluster) {
    for node in cluster.hosts.values().filter_map(|host| host.node.as_ref()) {
        for index in node.context.shards.indices() {
            let (shard, wake) = (&node.context.shards[index], node.context.shards.wake_of(index));
            assert!(
                !shard.is_replica() || wake.is_some(),
                "node {:?}, {:?}",
                node.context.config.node,
                shard.id()
            );
        }
    }
}

/// A cluster with messages that no consumer has fetched, and their number.
fn laden(nodes: u16) -> (Cluster, usize) {
    let mut cluster = healthy(nodes);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    for address in ADDRESSES {
        cluster.make(client, address);
    }
    for round in 0..10 {
        // Samples are not sealed, so those of one size would be copies of each other.
        for (bytes, address) in (10..).zip(ADDRESSES) {
            cluster.publish_frames(client, sender.next_frames(address, None, bytes));
        }
        cluster.pass(Duration::from_millis(10 * round));
    }
    cluster.pass(NAMED_WITHIN);
    (cluster, 10 * ADDRESSES.len())
}

fn stop_all(cluster: &mut Cluster) {
    cluster
        .hosts
        .keys()
        .copied()
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|node| cluster.kill(node));
}

fn start_all(cluster: &mut Cluster) {
    cluster
        .hosts
        .keys()
        .copied()
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|node| cluster.start(node));
}

/// Fetches all messages as a new group. Returns their number.
fn fetch_all(cluster: &mut Cluster, group: &str) -> usize {
    let last = *cluster.hosts.keys().last().unwrap();
    let client = cluster.connect(last);
    for (number, address) in ADDRESSES.iter().enumerate() {
        let start = Some(StartAt::Oldest);
        let Frame::Subscribe(mut join) = subscribe(address, group, number as u128 + 1, 100, vec![])
        else {
            unreachable!()
        };
        join.start = start;
        assert!(matches!(cluster.request(client, &Frame::Subscribe(join)), Frame::Subscribed(_)));
    }
    cluster.pass(Duration::from_millis(300));
    cluster.deliveries(client).len()
}

#[test]
fn damage_in_different_places_of_all_nodes_loses_nothing() {
    let (mut cluster, sent) = laden(3);
    let (mut lacked, mut rounds) = (0, 0);
    for permille in (20..300).step_by(40) {
        stop_all(&mut cluster);
        for node in 1..=3 {
            // No two nodes are damaged in the same place.
            let third = 300 * (usize::from(node) - 1);
            for further in [0, 20] {
                flip(&mut cluster, NodeId(node), permille + third + further);
            }
        }
        start_all(&mut cluster);
        lacked += lacking(&cluster).len();
        cluster.until("healthy and whole", Duration::from_secs(30), |cluster| {
            assert_awake(cluster);
            cluster.is_healthy() && lacking(cluster).is_empty()
        });
        rounds += 1;
        assert_eq!(fetch_all(&mut cluster, &format!("g{permille}")), sent, "after round {rounds}");
        cluster.pass(NAMED_WITHIN);
    }
    assert!(lacked >= rounds, "{lacked} shards lacked something in {rounds} rounds");
}

/// Two of three replicas have lost the state of every shard at the same time.
#[test]
fn a_state_that_most_replicas_have_lost_is_restored_from_the_one_that_has_it() {
    let (mut cluster, sent) = laden(3);
    cluster.until("all entries are named", Duration::from_secs(30), |cluster| {
        let before = written(cluster, NodeId(1));
        cluster.pass(NAMED_WITHIN);
        written(cluster, NodeId(1)) == before
    });
    stop_all(&mut cluster);
    for node in [1, 3].map(NodeId) {
        let kinds = [RECORD_ENTRY, RECORD_INSTALLED, RECORD_SNAPSHOT];
        assert!(damage_records(&mut cluster, node, |record| kinds.contains(&record.kind)) > 20);
    }
    start_all(&mut cluster);
    assert!(lacking(&cluster).len() >= 2 * SHARDS as usize, "{:?}", lacking(&cluster));
    cluster.until("healthy and whole", Duration::from_secs(30), |cluster| {
        cluster.is_healthy() && lacking(cluster).is_empty()
    });
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

/// Damages all messages of `a` on a node's disk.
fn damage_messages(cluster: &mut Cluster, node: NodeId) {
    damage_first(cluster, node, usize::MAX);
}

/// Damages the first `count` messages of `a` on a node's disk. Returns their positions.
fn damage_first(cluster: &mut Cluster, node: NodeId, count: usize) -> Vec<Position> {
    let address = Address::parse("a").unwrap();
    let queues =
        cluster.node(node).shards().iter().filter_map(|shard| shard.data().queues.get(&address));
    let positions: Vec<Position> = queues
        .flat_map(|queue| queue.messages.values())
        .map(|message| message.place)
        .take(count)
        .collect();
    flip_byte(cluster, node, &positions);
    positions
}

/// Flips one bit in each of these messages. A second call restores them.
fn flip_byte(cluster: &mut Cluster, node: NodeId, positions: &[Position]) {
    let disk = &mut cluster.hosts.get_mut(&node).unwrap().disk;
    for Position { segment, offset } in positions {
        disk.get_mut(segment).unwrap()[*offset as usize + 35] ^= 1;
    }
}

/// Empties the payload caches of all nodes.
fn forget_payloads(cluster: &mut Cluster) {
    let all = cluster.hosts.values_mut().filter_map(|host| host.node.as_mut());
    all.flat_map(|node| node.context.shards.all_quiet_mut())
        .for_each(|shard| shard.store.shrink_cache(0));
}

#[test]
fn what_was_read_for_a_backlog_is_freed_with_it() {
    let (mut cluster, sent) = laden(3);
    cluster.pass(Duration::from_secs(5));
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
    let read_bytes = |cluster: &Cluster| -> usize {
        let nodes = cluster.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.flat_map(|node| node.shards().iter()).map(|shard| shard.store.read_bytes()).sum()
    };
    assert_ne!(read_bytes(&cluster), 0);
    let client = cluster.connect(NodeId(1));
    for address in ADDRESSES.map(|it| Address::parse(it).unwrap()) {
        let purge = AdminRequest::AddressPurge { address, dry_run: false };
        cluster.request(client, &Frame::Admin(Admin(purge)));
    }
    cluster.pass(NAMED_WITHIN);
    assert_eq!(read_bytes(&cluster), 0);
}

/// Under load a follower always has an entry that it does not know to be committed. A replica that
/// takes its snapshot would wait for ever for the payloads of messages that were settled meanwhile.
#[test]
fn a_follower_with_unapplied_entries_states_that_it_lacks_a_deleted_message() {
    let (mut cluster, _) = laden(3);
    let mut sender = Sender::new(2);
    let (address, shard) = (Address::parse("a").unwrap(), sender.shard("a", None, false));
    let follower = NodeId(cluster.leader(shard).0 % 3 + 1);
    let data = cluster.node(follower).context.shards[shard.0 as usize].data();
    let deleted = data.queues[&address].messages.first().unwrap().0;
    let client = cluster.connect(NodeId(1));
    let purge = AdminRequest::AddressPurge { address: address.clone(), dry_run: false };
    cluster.request(client, &Frame::Admin(Admin(purge)));
    cluster.pass(NAMED_WITHIN);
    cluster.publish_frames(client, sender.next_frames("a", None, 10));
    let replica = &cluster.node(follower).context.shards[shard.0 as usize];
    assert!(replica.state().applied < replica.group.consensus().last_index());
    assert!(replica.is_without(deleted));
    assert!(!replica.is_without(replica.data().next_offset), "it has that one in its log");
}

#[test]
fn a_leader_with_a_damaged_message_gets_it_from_the_others_and_keeps_leading() {
    let (mut cluster, sent) = laden(3);
    // Until every shard is led by its best node.
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader(Sender::new(1).shard("a", None, false));
    damage_messages(&mut cluster, leader);
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
    assert_eq!(cluster.leader(Sender::new(1).shard("a", None, false)), leader);
    assert_eq!(lacking(&cluster), Vec::<String>::new());
}

#[test]
fn a_message_damaged_everywhere_is_reported_and_stops_its_queue_until_an_operator_decides() {
    let (mut cluster, sent) = laden(3);
    let shard = Sender::new(1).shard("a", None, false);
    (1..=3).for_each(|node| damage_messages(&mut cluster, NodeId(node)));
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10, "the other queues go on");
    cluster.pass(Duration::from_secs(2));
    let leader = cluster.leader(shard);
    let lacks = cluster.node(leader).context.shards[shard.0 as usize].store.lacks().unwrap();
    assert!(lacks.contains("which no replica that answers has"), "{lacks}");
    let problems = cluster.node(leader).status().problems;
    assert!(problems.iter().any(|problem| problem.what.contains(&lacks)), "{problems:?}");
    let client = cluster.connect(NodeId(1));
    let purge =
        AdminRequest::AddressPurge { address: Address::parse("a").unwrap(), dry_run: false };
    let response = cluster.request(client, &Frame::Admin(Admin(purge)));
    assert!(matches!(response, Frame::AdminReply(_)), "{response:?}");
    cluster.publish(client, &mut Sender::new(2), "a");
    cluster.pass(Duration::from_secs(6));
    assert_eq!(lacking(&cluster), Vec::<String>::new());
}

#[test]
fn exactly_the_lost_messages_are_given_up_and_only_when_all_replicas_have_said_so() {
    let (mut cluster, sent) = laden(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader(Sender::new(1).shard("a", None, false));
    let away = NodeId(leader.0 % 3 + 1);
    (1..=3).for_each(|node| _ = damage_first(&mut cluster, NodeId(node), 3));
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10);
    let client = cluster.connect(leader);
    let purge = |cluster: &mut Cluster, dry_run| {
        let address = Address::parse("a").unwrap();
        let request = Admin(AdminRequest::AddressPurgeLost { address, dry_run });
        match cluster.request(client, &Frame::Admin(request)) {
            Frame::AdminReply(AdminReply(AdminResponse::Count { messages, .. })) => Ok(messages),
            Frame::Response(refusal) => Err(refusal.code),
            other => panic!("{other:?}"),
        }
    };
    let consumer = cluster.connect(leader);
    let Frame::Subscribe(join) = subscribe("a", "h", 9, 100, vec![]) else { unreachable!() };
    cluster
        .request(consumer, &Frame::Subscribe(Subscribe { start: Some(StartAt::Oldest), ..join }));
    cluster.kill(away);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(purge(&mut cluster, false), Err(Code::Corrupt.number()));
    cluster.start(away);
    cluster.until("all is found", Duration::from_secs(60), |it| purge(it, true) == Ok(3));
    assert_eq!(cluster.deliveries(consumer).len(), 0);
    assert_eq!([false, false].map(|dry_run| purge(&mut cluster, dry_run)), [Ok(3), Ok(0)]);
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.deliveries(consumer).len(), 7);
    assert_eq!(lacking(&cluster), Vec::<String>::new());
}

#[test]
fn a_log_with_a_damaged_end_that_nothing_names_is_refused_and_so_is_an_only_copy() {
    let (mut cluster, _) = laden(3);
    let client = cluster.connect(NodeId(1));
    cluster.publish(client, &mut Sender::new(2), "a");
    // The watermark after the message is written, but the names are not.
    cluster.pass(Duration::from_millis(50));
    let node = cluster.leader(Sender::new(1).shard("a", None, false));
    stop_all(&mut cluster);
    let restore = |cluster: &Cluster| {
        let host = &cluster.hosts[&node];
        restore_as(host.config.clone(), &host.disk, cluster.now).map(|_| ())
    };
    assert_eq!(restore(&cluster), Ok(()));
    let (segment, end) = *written(&cluster, node).last().unwrap();
    cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&segment).unwrap()[end - 150] ^= 1;
    let Err(ReplayError::Corrupt { what }) = restore(&cluster) else { panic!() };
    assert!(what.contains("no later record tells it"), "{what}");

    let mut alone = healthy(1);
    let client = alone.connect(NodeId(1));
    alone.make(client, "a");
    alone.publish(client, &mut Sender::new(1), "a");
    alone.pass(NAMED_WITHIN);
    damage_messages(&mut alone, NodeId(1));
    alone.kill(NodeId(1));
    let host = &alone.hosts[&NodeId(1)];
    let error = restore_as(host.config.clone(), &host.disk, alone.now).map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("there is no other replica"), "{error}");
}

/// The state still refers to the old position of the message, before it was copied. That segment is
/// gone.
#[test]
fn a_damaged_only_copy_is_noticed_although_the_state_refers_to_an_older_position() {
    let mut alone = healthy(1);
    let client = alone.connect(NodeId(1));
    let mut sender = Sender::new(1);
    ["a", "b"].into_iter().for_each(|address| alone.make(client, address));
    alone.publish(client, &mut sender, "a");
    let first = |cluster: &Cluster| *cluster.hosts[&NodeId(1)].disk.keys().next().unwrap();
    for _ in 0..10_000 {
        alone.publish(client, &mut sender, "b");
        if first(&alone) > 1 {
            break;
        }
        let purge =
            AdminRequest::AddressPurge { address: Address::parse("b").unwrap(), dry_run: false };
        alone.request(client, &Frame::Admin(Admin(purge)));
    }
    assert!(first(&alone) > 1, "the segment that the message was in is still there");
    alone.pass(NAMED_WITHIN);
    damage_messages(&mut alone, NodeId(1));
    alone.kill(NodeId(1));
    let host = &alone.hosts[&NodeId(1)];
    let error = restore_as(host.config.clone(), &host.disk, alone.now).map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("1 message lost, and there is no other replica"), "{error}");
}

/// Found bug: the node restarted as if it were still the only replica, as it had been when it
/// created the cluster. It then led against the others.
#[test]
fn a_founder_that_left_a_shard_does_not_lead_it_when_the_record_of_leaving_is_damaged() {
    let (mut cluster, sent) = laden(5);
    cluster.pass(Duration::from_secs(5));
    let founder = NodeId(1);
    let has_left = |cluster: &mut Cluster| {
        let shards = &cluster.node(founder).context.shards;
        shards.iter().filter(|shard| !shard.is_replica()).map(Shard::id).collect::<Vec<_>>()
    };
    let left = has_left(&mut cluster);
    assert!(!left.is_empty());
    let leaders: Vec<NodeId> = left.iter().map(|shard| cluster.leader(*shard)).collect();
    cluster.kill(founder);
    let says_so = |record: &RecordRef<'_>| record.kind == RECORD_INSTALLED && record.index == 0;
    assert!(damage_records(&mut cluster, founder, says_so) >= left.len());
    cluster.start(founder);
    assert_eq!(has_left(&mut cluster), left);
    cluster.until("healthy", Duration::from_secs(30), |cluster| cluster.is_healthy());
    let still: Vec<NodeId> = left.iter().map(|shard| cluster.leader(*shard)).collect();
    assert_eq!(still, leaders);
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

/// Found bug: a drained node left with the only copy of a message, which it had misread twice.
#[test]
fn a_replica_that_runs_stays_while_a_message_is_missing() {
    let (mut cluster, sent) = laden(3);
    let (shard, drained) = (Sender::new(1).shard("a", None, false), NodeId(3));
    let [.., positions] = [1, 2, 3].map(|node| damage_first(&mut cluster, NodeId(node), 1));
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10, "its queue waits there");
    cluster.add(4, 7);
    let client = cluster.connect(NodeId(1));
    let drain = AdminRequest::NodeDrain { node: drained, draining: true };
    assert_eq!(administrate(&mut cluster, client, drain), None);
    cluster.pass(Duration::from_secs(20));
    cluster.kill(drained);
    flip_byte(&mut cluster, drained, &positions);
    cluster.start(drained);
    cluster.until("whole and drained", Duration::from_secs(60), |cluster| {
        lacking(cluster).is_empty() && !cluster.node(drained).shard(shard).unwrap().is_replica()
    });
    assert_eq!(fetch_all(&mut cluster, "h"), sent);
}

/// Found bug: the node started and waited for others for ever, because the names of its entries
/// described the earlier membership.
#[test]
fn a_replica_that_became_the_only_one_after_the_names_were_written_waits_for_no_other() {
    let (mut cluster, _) = laden(3);
    let shard = Sender::new(1).shard("a", None, false);
    let client = cluster.connect(NodeId(1));
    let remove = AdminRequest::NodeRemove { node: NodeId(3) };
    assert_eq!(
        cluster.request(client, &Frame::Admin(Admin(remove))),
        Frame::Response(Response::ok())
    );
    cluster.kill(NodeId(3));
    cluster.until("alone", Duration::from_secs(60), |cluster| {
        cluster.node(cluster.leader(shard)).context.shards[shard.0 as usize]
            .membership()
            .members()
            .count()
            == 1
    });
    let leader = cluster.leader(shard);
    damage_first(&mut cluster, leader, 1);
    let host = &cluster.hosts[&leader];
    let error = restore_as(host.config.clone(), &host.disk, cluster.now).map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("1 entries from"), "{error}");
}

/// A second read may return the correct bytes.
#[test]
fn a_message_that_all_replicas_misread_once_is_read_again() {
    let (mut cluster, sent) = laden(3);
    let nodes = [1, 2, 3].map(NodeId);
    let positions = nodes.map(|node| damage_first(&mut cluster, node, 1));
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10, "its queue waits there");
    assert!(!lacking(&cluster).is_empty());
    nodes
        .iter()
        .zip(&positions)
        .for_each(|(node, positions)| flip_byte(&mut cluster, *node, positions));
    forget_payloads(&mut cluster);
    cluster.until("whole", Duration::from_secs(30), |cluster| lacking(cluster).is_empty());
    assert_eq!(fetch_all(&mut cluster, "h"), sent);
}

/// Found bug: a misread message stopped the whole shard until a restart, although the disk had the
/// message.
#[test]
fn a_single_replica_reads_a_misread_message_again_and_stops_only_its_queue() {
    let (mut cluster, sent) = laden(1);
    let node = NodeId(1);
    let positions = damage_first(&mut cluster, node, 1);
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10, "its queue waits there");
    assert!(cluster.node(node).shards().iter().all(|shard| shard.store.stopped().is_none()));
    flip_byte(&mut cluster, node, &positions);
    cluster.until("whole", Duration::from_secs(10), |cluster| lacking(cluster).is_empty());
    assert_eq!(fetch_all(&mut cluster, "h"), sent);
}

#[test]
fn data_that_the_only_replica_has_lost_is_still_reported_after_a_restart() {
    let (mut cluster, sent) = laden(1);
    let node = NodeId(1);
    damage_first(&mut cluster, node, 1);
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), sent - 10);
    cluster.pass(Duration::from_secs(20));
    assert!(lacking(&cluster)[0].starts_with("1 message ("), "{:?}", lacking(&cluster));
    cluster.kill(node);
    cluster.start(node);
    assert!(lacking(&cluster)[0].starts_with("1 message ("), "{:?}", lacking(&cluster));
    assert_eq!(fetch_all(&mut cluster, "h"), sent - 10);
}

/// Found bug: the disk was never read again, because by then the dead letter lacked the bytes.
#[test]
fn a_message_that_became_a_dead_letter_while_it_was_misread_is_read_again() {
    let (mut cluster, sent) = laden(1);
    let (node, client) = (NodeId(1), cluster.connect(NodeId(1)));
    let Frame::Subscribe(mut join) = subscribe("a", "g", 1, 100, vec![]) else { unreachable!() };
    join.start = Some(StartAt::Oldest);
    assert!(matches!(cluster.request(client, &Frame::Subscribe(join)), Frame::Subscribed(_)));
    cluster.pass(Duration::from_millis(300));
    let held = cluster.deliveries(client);
    let positions = damage_first(&mut cluster, node, 1);
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "h"), sent - 10);
    assert!(matches!(
        cluster.request(client, &settle(1, &[&held[0]], SettleAction::DeadLetter)),
        Frame::Settled(_)
    ));
    flip_byte(&mut cluster, node, &positions);
    assert!(lacking(&cluster)[0].starts_with("2 messages"), "{:?}", lacking(&cluster));
    cluster.until("whole", Duration::from_secs(10), |cluster| lacking(cluster).is_empty());
    assert_eq!(fetch_all(&mut cluster, "i"), sent);
}

/// Publishes eight messages of 1 KiB at a time.
fn fill(cluster: &mut Cluster, sender: &mut Sender, address: &str, batches: usize) {
    let (client, shard) = (cluster.connect(NodeId(1)), sender.shard(address, None, false));
    cluster.make(client, address);
    cluster.publish(client, sender, address);
    for _ in 0..batches {
        let messages =
            sender.next(shard, address, 8).map(|it| sender.seal(shard, address, None, it, 1024));
        cluster.request(client, &publish(shard, messages));
    }
}

/// Writes and releases many segments, so that a start skips the earlier ones.
fn pass_other_messages(cluster: &mut Cluster, sender: &mut Sender) {
    for _ in 0..40 {
        fill(cluster, sender, "other", 5);
        let (address, client) = (Address::parse("other").unwrap(), cluster.connect(NodeId(1)));
        let purge = AdminRequest::AddressPurge { address, dry_run: false };
        cluster.request(client, &Frame::Admin(Admin(purge)));
    }
}

/// A packed backlog, behind which many segments of other messages have passed, and its length.
fn with_an_old_backlog() -> (Cluster, usize) {
    let (mut cluster, mut sender) = (without_planner(3), Sender::new(1));
    ADDRESSES.into_iter().for_each(|address| fill(&mut cluster, &mut sender, address, 12));
    pass_other_messages(&mut cluster, &mut sender);
    cluster.pass(NAMED_WITHIN);
    (cluster, ADDRESSES.len() * (1 + 12 * 8))
}

#[test]
fn a_backlog_stays_in_place_while_other_messages_pass() {
    let (mut cluster, sent) = with_an_old_backlog();
    let node = cluster.node(NodeId(1));
    let (storage, shards) = (&node.storage, &node.context.shards);
    assert!(storage.segments() < u64::from(storage.writer.active_segment()) / 2);
    // The backlog has filled the first eight segments. Only half-empty ones at its ends are copied.
    let live = shards.iter().flat_map(|shard| shard.data().live_segments());
    let moved: u64 = live.filter(|(segment, _)| **segment > 8).map(|(_, it)| it.messages).sum();
    assert!(moved < u64::from(SEGMENT) / 1024, "{moved} messages were moved");
    stop_all(&mut cluster);
    start_all(&mut cluster);
    assert_eq!(lacking(&cluster), [""; 0]);
    cluster.until("healthy", Duration::from_secs(30), |cluster| cluster.is_healthy());
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

#[test]
fn damaged_chunks_and_missing_segments_of_a_backlog_are_fetched() {
    let (mut cluster, sent) = with_an_old_backlog();
    let is_whole = |cluster: &mut Cluster| cluster.is_healthy() && lacking(cluster).is_empty();
    // Before that, a restart counts as one of all nodes, and the logs do not rest after it.
    cluster.until("all know the time", Duration::from_secs(10), |cluster| {
        (1..=3).all(|node| cluster.node(NodeId(node)).clocks.reading().agreed_ms.is_some())
    });
    // Each node in turn, so that only repaired copies are left.
    for is_chunk in [false, true] {
        for node in [1, 2, 3].map(NodeId) {
            let shards = &cluster.node(node).context.shards;
            let chunks = Vec::from_iter(
                shards.iter().flat_map(|it| it.store.chunk_segments()).map(|it| it.0),
            );
            let live = shards.iter().flat_map(|shard| shard.data().live_segments().keys());
            let old = *live.filter(|segment| !chunks.contains(segment)).min().unwrap();
            cluster.kill(node);
            match is_chunk {
                true => {
                    assert!(damage_records(&mut cluster, node, |it| it.kind == RECORD_NAMED) > 0)
                }
                false => drop(cluster.hosts.get_mut(&node).unwrap().disk.remove(&old)),
            }
            cluster.start(node);
            cluster.until("healthy and whole", Duration::from_secs(30), is_whole);
            cluster.pass(NAMED_WITHIN);
            let shards = &cluster.node(node).context.shards;
            assert!(
                is_chunk || shards.iter().all(|it| !it.data().live_segments().contains_key(&old))
            );
        }
    }
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

/// Places of the messages and chunks whose bytes on the disk of `node` are wrong.
fn latent_damage(cluster: &Cluster, node: NodeId) -> Vec<Position> {
    let host = &cluster.hosts[&node];
    let states = || host.node.iter().flat_map(Node::shards).map(Shard::data);
    let messages = states().flat_map(|state| state.queues.values()).flat_map(|queue| queue.all());
    let messages = messages.map(|(_, it)| (it.place, it.length as usize, it.crc));
    let chunks = states()
        .flat_map(|state| state.packed())
        .flat_map(|it| it.places().map(|at| (at, it.encoded().0.len(), it.stored.unwrap().1)));
    let is_wrong = |(place, length, crc): &(Position, usize, u32)| {
        let file = host.disk.get(&place.segment);
        let bytes = file.and_then(|file| file.get(place.offset as usize..)?.get(..*length));
        bytes.is_none_or(|bytes| swarmmq_queues::payload::crc32c(bytes) != *crc)
    };
    messages.chain(chunks).filter(is_wrong).map(|(place, ..)| place).collect()
}

/// Places of the messages, or of the chunks, in segments that a restart does not replay.
fn old_places(node: &Node, of_chunks: bool) -> Vec<Position> {
    let end = node.shards().iter().map(|it| it.store.floor_segment()).min().unwrap();
    let states = || node.shards().iter().map(Shard::data);
    let messages = states().flat_map(|it| it.queues.values()).flat_map(|queue| queue.all());
    let mut places: Vec<Position> = match of_chunks {
        true => states().flat_map(|it| it.packed()).flat_map(|it| it.places()).collect(),
        false => messages.map(|(_, it)| it.place).collect(),
    };
    places.retain(|place| place.segment < end);
    places
}

fn scrub_every(cluster: &mut Cluster, interval: &str) {
    let (name, value) = ("log.scrub_interval".to_owned(), interval.to_owned());
    let client = cluster.connect(NodeId(1));
    let set = Frame::Admin(Admin(AdminRequest::SettingSet { name, value }));
    assert_eq!(cluster.request(client, &set), Frame::Response(Response::ok()));
}

/// Promise P8. Each node in turn, so that only repaired copies are left.
#[test]
fn random_damage_in_a_backlog_is_repaired_although_no_consumer_reads_it() {
    let (mut cluster, sent) = with_an_old_backlog();
    let mut draws = (0..).map(swarmmq_protocol::split_mix::mix);
    let mut below = |end: usize| draws.next().unwrap() as usize % end;
    for round in 0..12 {
        let (node, restarts) = (NodeId(1 + round % 3), round < 3);
        if round == 3 {
            scrub_every(&mut cluster, "1s");
        }
        let places = old_places(cluster.node(node), round % 4 == 3);
        let Position { segment, offset } = places[below(places.len())];
        let file = cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&segment).unwrap();
        match below(3) {
            0 => file[offset as usize + below(8)] ^= 1 << below(8),
            1 => file[below(offset as usize)..=offset as usize + 8].fill(0xff),
            _ => file[below(offset as usize)..].fill(0),
        }
        assert_ne!(latent_damage(&cluster, node), [], "round {round}");
        if restarts {
            cluster.kill(node);
            cluster.start(node);
        }
        cluster.until("repaired", Duration::from_secs(30), |cluster| {
            cluster.is_healthy()
                && cluster.node(node).storage.scrubber.damaged.is_empty()
                && latent_damage(cluster, node).is_empty()
        });
        cluster.pass(NAMED_WITHIN);
    }
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

/// Promise P8. Found bug: a quiet node never filled its segment, and so never checked it.
#[test]
fn damage_in_the_active_segment_is_repaired_although_nothing_is_written() {
    let (mut cluster, mut sender, node) = (without_planner(3), Sender::new(1), NodeId(2));
    fill(&mut cluster, &mut sender, "a", 1);
    scrub_every(&mut cluster, "70s");
    cluster.pass(Duration::from_secs(1));
    let states = cluster.node(node).shards().iter().map(Shard::data);
    let messages = states.flat_map(|it| it.queues.values()).flat_map(|queue| queue.all());
    let place = messages.map(|(_, it)| it.place).max().unwrap();
    assert_eq!(place.segment, cluster.node(node).storage.writer.active_segment());
    flip_byte(&mut cluster, node, &[place]);
    assert_eq!(latent_damage(&cluster, node), [place]);
    cluster.until("repaired", Duration::from_secs(90), |it| latent_damage(it, node).is_empty());
    assert_eq!(cluster.node(NodeId(1)).storage.scrubber.failed.len(), 0);
    assert_eq!(fetch_all(&mut cluster, "g"), 9);
}

fn scrubbers(cluster: &mut Cluster, number: Option<u64>) -> Vec<ScrubState> {
    let client = cluster.connect(NodeId(1));
    match cluster.request(client, &Frame::Admin(Admin(AdminRequest::Scrub(number)))) {
        Frame::AdminReply(AdminReply(AdminResponse::Scrub(all))) => all.into_values().collect(),
        other => panic!("{other:?}"),
    }
}

/// Promise P8. Each request begins while the pass for another has already read the place.
#[test]
fn a_requested_pass_finds_all_damage_that_is_older_than_the_request() {
    let ((mut cluster, sent), node) = (with_an_old_backlog(), NodeId(2));
    for (round, is_newest) in [(1, true), (2, false), (3, false)] {
        scrubbers(&mut cluster, Some(100 + round));
        cluster.pass(Duration::from_millis(50 * round));
        let states = cluster.node(node).shards().iter().map(Shard::data);
        let messages = states.flat_map(|it| it.queues.values()).flat_map(|queue| queue.all());
        let places = messages.map(|(_, it)| it.place);
        let place = if is_newest { places.max() } else { places.min() }.unwrap();
        flip_byte(&mut cluster, node, &[place]);
        assert_eq!(latent_damage(&cluster, node), [place]);
        cluster.until("verified", Duration::from_secs(20), |it| {
            scrubbers(it, Some(round)).iter().all(|it| it.is_verified && !it.has_damage)
        });
        assert_eq!(latent_damage(&cluster, node), [], "round {round}");
        let found = scrubbers(&mut cluster, None).into_iter().map(|it| it.damaged_segments);
        assert_eq!(Vec::from_iter(found), [0, round, 0]);
    }
    assert_eq!(fetch_all(&mut cluster, "g"), sent);
}

/// Promise P8. Found bug: a full node forgot the request, and never ended its check.
#[test]
fn a_requested_pass_waits_for_space() {
    let (mut cluster, _) = with_an_old_backlog();
    cluster.input(NodeId(2), Input::DiskSpace { free_bytes: 10 });
    cluster.until("the others verify", Duration::from_secs(20), |it| {
        let all = scrubbers(it, Some(1)).into_iter().map(|it| (it.is_verified, it.is_blocked));
        all.eq([(true, false), (false, true), (true, false)])
    });
    cluster.input(NodeId(2), Input::DiskSpace { free_bytes: 1 << 40 });
    cluster.until("all verify", Duration::from_secs(20), |it| {
        scrubbers(it, Some(1)).iter().all(|it| it.is_verified)
    });
}

/// Promise P8.
#[test]
#[ignore = "long"]
fn a_node_says_since_when_all_its_messages_are_checked() {
    let (mut cluster, _) = with_an_old_backlog();
    let age_ms = |cluster: &mut Cluster| scrubbers(cluster, None)[0].verified_ago_ms;
    cluster.pass(Duration::from_secs(30));
    assert!(age_ms(&mut cluster) > Some(30_000));
    // Such passes leave the young active segment open, so they say nothing new about it.
    scrub_every(&mut cluster, "5s");
    cluster.pass(Duration::from_secs(10));
    assert!(age_ms(&mut cluster) > Some(30_000));
    cluster.until("it is closed", Duration::from_secs(40), |it| age_ms(it) < Some(5_000));

    cluster.kill(NodeId(1));
    cluster.start(NodeId(1));
    let now = cluster.now.monotonic;
    assert_eq!(cluster.node(NodeId(1)).storage.scrubber.state(now, None).verified_ago_ms, None);
    cluster.until("it serves", Duration::from_secs(20), |it| it.is_healthy());
    cluster.until("its pass ends", Duration::from_secs(20), |it| age_ms(it).is_some());
}

#[test]
fn the_scrubber_leaves_a_whole_log_alone_and_keeps_its_rate() {
    let (mut cluster, _) = with_an_old_backlog();
    let copies = cluster.node(NodeId(1)).storage.copies_total;
    scrub_every(&mut cluster, "1s");
    let unchecked = |cluster: &mut Cluster| cluster.node(NodeId(1)).unchecked_segments();
    cluster.until("a pass begins", Duration::from_secs(2), |it| unchecked(it) > 0);
    let began = cluster.now.monotonic;
    let live = cluster.node(NodeId(1)).shards().iter().flat_map(|it| it.data().live_segments());
    let count = live.map(|it| it.0).collect::<std::collections::BTreeSet<_>>().len() as u32;
    cluster.until("it ends", Duration::from_secs(5), |it| unchecked(it) == 0);
    assert!(cluster.now.monotonic.since(began) >= (count - 2) * Duration::from_millis(31));
    let storage = &cluster.node(NodeId(1)).storage;
    assert_eq!((storage.scrubber.failed.len(), storage.copies_total), (0, copies));
}

/// Found bug: the node dropped the segment with its messages, and called itself healthy.
#[test]
fn the_only_replica_reports_damage_in_its_backlog_and_changes_nothing() {
    let (mut cluster, mut sender, node) = (healthy(1), Sender::new(1), NodeId(1));
    ADDRESSES.into_iter().for_each(|address| fill(&mut cluster, &mut sender, address, 12));
    let problems = |cluster: &mut Cluster| {
        cluster.pass(Duration::from_secs(20));
        String::from_iter(cluster.node(node).status().problems.into_iter().map(|it| it.what))
    };
    let positions = damage_first(&mut cluster, node, 1);
    scrub_every(&mut cluster, "1s");
    let said = problems(&mut cluster);
    assert!(said.contains("00000001.seg, with at most") && said.contains(" of a from "), "{said}");
    assert_eq!(cluster.node(node).storage.scrubber.failed.len(), 1);
    flip_byte(&mut cluster, node, &positions);
    assert_eq!(problems(&mut cluster), "");

    flip_byte(&mut cluster, node, &positions);
    forget_payloads(&mut cluster);
    assert_eq!(fetch_all(&mut cluster, "g"), 3 * (1 + 12 * 8));
    let said = problems(&mut cluster);
    assert!(said.contains("has either: 1 of a from "), "{said}");
    assert_eq!(latent_damage(&cluster, node), [swarmmq_queues::payload::NOWHERE]);
}

/// Found bug: it was ready, so the next node could be stopped with the last whole copy.
#[test]
fn a_node_that_starts_with_damage_is_ready_only_after_its_repair() {
    let (mut cluster, _) = with_an_old_backlog();
    let node = NodeId(1);
    cluster.kill(node);
    assert!(damage_records(&mut cluster, node, |it| it.kind == RECORD_NAMED) > 0);
    // The others take so long that it is in sync before it is whole.
    cluster.hosts.values_mut().for_each(|it| it.iteration_time = Duration::from_millis(50));
    cluster.start(node);
    cluster.until("ready", Duration::from_secs(60), |it| it.node(node).report().ready);
    assert_eq!(lacking(&cluster), [""; 0]);
}

#[test]
fn a_restart_needs_few_segments_of_a_growing_backlog() {
    let (mut cluster, mut sender) = (healthy(1), Sender::new(1));
    fill(&mut cluster, &mut sender, "a", 200);
    let node = cluster.node(NodeId(1));
    let (active, copies) = (node.storage.writer.active_segment(), node.storage.copies_total);
    let floor = node.shards().iter().map(|it| it.store.floor_segment()).min().unwrap();
    assert!(active > 20 && active - floor <= 5 && copies == 0, "{floor} to {active}, {copies}");
}

/// Found bug: two replicas lost their states with one chunk each, took that of the third with its
/// holes, and released their own copies of those messages.
#[test]
fn each_node_can_lose_another_old_segment_at_the_same_time() {
    for first in 0..6 {
        let (mut cluster, mut sender) = (without_planner(3), Sender::new(1));
        fill(&mut cluster, &mut sender, "a", 120);
        cluster.pass(NAMED_WITHIN);
        let nodes = [1, 2, 3].map(NodeId);
        let ends = nodes
            .map(|it| cluster.node(it).shards().iter().map(|it| it.store.floor_segment()).min());
        stop_all(&mut cluster);
        for (node, end) in nodes.into_iter().zip(ends) {
            // Neighbours of different nodes can hold the same message.
            let (host, segment) = (cluster.hosts.get_mut(&node).unwrap(), first + 3 * node.0 - 2);
            assert!(
                u32::from(segment) + 1 < end.unwrap()
                    && host.disk.remove(&segment.into()).is_some()
            );
        }
        start_all(&mut cluster);
        cluster.until("healthy and whole", Duration::from_secs(30), |cluster| {
            cluster.is_healthy() && lacking(cluster).is_empty()
        });
        cluster.pass(NAMED_WITHIN);
        for node in nodes {
            let queues =
                cluster.node(node).shards().iter().flat_map(|it| it.data().queues.values());
            assert_eq!(queues.map(|queue| queue.count()).sum::<u64>(), 1 + 120 * 8);
            assert_eq!(latent_damage(&cluster, node), [], "from segment {first}");
        }
    }
}

/// Found bugs: the messages were given up at the start, so the file was released when it was back;
/// one range covered distant holes; each new read counted as a repair.
#[test]
fn the_only_replica_names_missing_files_until_they_are_put_back() {
    let (mut cluster, mut sender, node) = (healthy(1), Sender::new(1), NodeId(1));
    fill(&mut cluster, &mut sender, "a", 100);
    cluster.pass(NAMED_WITHIN);
    cluster.kill(node);
    let disk = &mut cluster.hosts.get_mut(&node).unwrap().disk;
    let files = [2, 5].map(|segment| disk.remove_entry(&segment).unwrap());
    cluster.start(node);
    cluster.pass(Duration::from_secs(5));
    let said =
        String::from_iter(cluster.node(node).status().problems.into_iter().map(|it| it.what));
    assert!(said.contains("00000002.seg, with") && said.contains("00000005.seg, with"), "{said}");

    let client = cluster.connect(node);
    cluster.request(client, &subscribe("a", "g", 1, 1000, vec![]));
    cluster.until("it stalls", Duration::from_secs(5), |it| !it.node(node).damage().is_empty());
    for _ in 0..1200 {
        cluster.pass(Duration::from_millis(10));
        assert_ne!(cluster.node(node).damage(), []);
    }
    cluster.kill(node);
    cluster.hosts.get_mut(&node).unwrap().disk.extend(files);
    cluster.start(node);
    cluster.pass(Duration::from_secs(5));
    assert_eq!((lacking(&cluster), latent_damage(&cluster, node)), (vec![], vec![]));

    let shard = sender.shard("a", None, false);
    let shard = &mut cluster.node(node).context.shards[shard.0 as usize];
    let places = Vec::from_iter(shard.store.messages_in(3).map(|(_, _, place, _)| place));
    [0, 1, 9].into_iter().for_each(|at| shard.store.lose_at(places[at]));
    let runs = shard.store.describe_missing();
    assert_eq!(Vec::from_iter(runs.iter().map(|run| &run[..6])), ["2 of a", "1 of a"]);
}

/// Found bugs: the replica took a state with holes and released its own copies of those messages.
/// And with many messages lost for good, no node became ready.
#[test]
fn a_replica_without_its_state_finds_the_messages_that_all_others_lack() {
    for has_them in [true, false] {
        let (mut cluster, mut sender) = (without_planner(3), Sender::new(1));
        fill(&mut cluster, &mut sender, "a", 120);
        cluster.pass(NAMED_WITHIN);
        stop_all(&mut cluster);
        for node in (1..=if has_them { 2 } else { 3 }).map(NodeId) {
            cluster.hosts.get_mut(&node).unwrap().disk.retain(|it, _| ![2, 5].contains(it));
        }
        let is_late_chunk = |it: &RecordRef<'_>| it.kind == RECORD_NAMED && it.position.segment > 6;
        assert!(damage_records(&mut cluster, NodeId(3), is_late_chunk) > 0);
        start_all(&mut cluster);
        assert!(cluster.node(NodeId(3)).shards().iter().any(|it| it.store.is_damaged()));
        cluster.until("ready", Duration::from_secs(60), |cluster| {
            let said = format!("{:?}", cluster.node(NodeId(3)).damage());
            assert!(!(has_them && said.contains("no replica that answers")), "{said}");
            (1..=3).all(|node| cluster.node(NodeId(node)).report().ready)
        });
        cluster.pass(Duration::from_secs(20));
        assert_eq!(lacking(&cluster).is_empty(), has_them, "{:?}", lacking(&cluster));
        assert!(!has_them || (1..=3).all(|it| latent_damage(&cluster, NodeId(it)).is_empty()));
    }
}

/// Promise P8. Found bug: after each restart it was healthy until its scrubber came to the damage.
#[test]
fn the_only_replica_reports_known_damage_across_restarts_until_the_file_is_back() {
    let (mut cluster, mut sender, node) = (healthy(1), Sender::new(1), NodeId(1));
    fill(&mut cluster, &mut sender, "a", 100);
    pass_other_messages(&mut cluster, &mut sender);
    cluster.pass(NAMED_WITHIN);
    let file = cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&3).unwrap();
    let intact = file.clone();
    file[20_000..40_000].fill(0);
    forget_payloads(&mut cluster);
    let client = cluster.connect(node);
    cluster.request(client, &subscribe("a", "g", 1, 1000, vec![]));
    cluster.until("it stalls", Duration::from_secs(5), |it| !it.node(node).damage().is_empty());
    cluster.pass(Duration::from_secs(20));
    for _ in 0..3 {
        cluster.kill(node);
        cluster.start(node);
        for _ in 0..500 {
            let problems = cluster.node(node).status().problems;
            assert!(problems.iter().any(|it| it.what.contains("00000003.seg")), "{problems:?}");
            cluster.pass(Duration::from_millis(10));
        }
    }
    // The message is missing in a snapshot too.
    let client = cluster.connect(node);
    cluster.request(client, &subscribe("a", "g", 2, 1000, vec![]));
    cluster.until("it stalls", Duration::from_secs(40), |it| !it.node(node).damage().is_empty());
    cluster.pass(Duration::from_secs(20));
    fill(&mut cluster, &mut sender, "b", 100);
    cluster.kill(node);
    cluster.hosts.get_mut(&node).unwrap().disk.insert(3, intact);
    cluster.start_alone(node);
    assert!(cluster.node(node).shards().iter().any(|it| it.data().hole_count() > 0));
    cluster
        .until("healthy", Duration::from_secs(30), |it| it.node(node).status().problems.is_empty());
    assert_eq!(latent_damage(&cluster, node), []);
    assert!(cluster.hosts[&node].damaged_segments.is_empty());
}

#[test]
fn a_log_that_is_too_long_for_a_survey_after_each_batch_is_freed_by_a_purge() {
    let (mut cluster, mut sender, node) = (healthy(1), Sender::new(1), NodeId(1));
    fill(&mut cluster, &mut sender, "a", 1200);
    assert!(cluster.node(node).storage.segments() > 128);
    cluster.pass(NAMED_WITHIN);
    // A survey that is postponed happens later, also without further progress.
    let now = cluster.now.monotonic;
    let Node { storage, context, .. } = cluster.node(node);
    (0..2).for_each(|_| assert_eq!(storage.clean(now, &mut context.shards, false), [0; 0]));
    storage.take_changed(now, true);
    assert!(
        !storage.take_changed(now, true)
            && storage.take_changed(now + Duration::from_millis(10), true)
    );
    let (address, client) = (Address::parse("a").unwrap(), cluster.connect(node));
    let purge = AdminRequest::AddressPurge { address, dry_run: false };
    cluster.request(client, &Frame::Admin(Admin(purge)));
    cluster.until("freed", Duration::from_secs(2), |it| it.node(node).storage.segments() <= 4);
}

/// Promises P6 and P8. Found bugs: behind thousands that no replica had, the others were fetched
/// at 64 in five seconds; and it took as long to say that no replica has them.
#[test]
#[ignore = "long"]
fn with_random_losses_all_replicas_soon_lack_only_what_none_has() {
    for seed in 0..4 {
        let mut draws = (seed * 100..).map(swarmmq_protocol::split_mix::mix);
        let mut run = |most: u64| {
            let first = draws.next().unwrap() % 2400;
            first..first + most / 2 + draws.next().unwrap() % (most / 2)
        };
        let (mut cluster, mut sender) = (without_planner(3), Sender::new(1));
        fill(&mut cluster, &mut sender, "a", 500);
        cluster.pass(NAMED_WITHIN);
        let (shard, everywhere) = (sender.shard("a", None, false).0 as usize, run(1600));
        let lost = [(); 3].map(|()| {
            BTreeSet::from_iter(everywhere.clone().chain(run(400)).chain(run(400).step_by(3)))
        });
        for (node, offsets) in (1..).map(NodeId).zip(&lost) {
            let queue = cluster.node(node).shards()[shard].data().queues.values().next().unwrap();
            let places = Vec::from_iter(offsets.iter().map(|it| queue.messages.at(*it).place));
            for place in places {
                let file = cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&place.segment);
                file.unwrap()[place.offset as usize] ^= 1;
                cluster.node(node).context.shards[shard].store.lose_at(place);
            }
        }
        let nowhere = Vec::from_iter(&(&lost[0] & &lost[1]) & &lost[2]);
        cluster.until("only the hopeless are missing", Duration::from_secs(10), |cluster| {
            (1..=3).all(|node| {
                let replica = &cluster.node(NodeId(node)).shards()[shard];
                replica.data().holes().iter().map(|it| &it.1).eq(&nowhere)
                    && replica
                        .store
                        .lacks()
                        .is_some_and(|it| it.contains("no replica that answers"))
            })
        });
    }
}

/// Promise P3. Found bug: the messages behind a lost one waited with it, and their leases took all
/// credit of the consumer, also from other shards.
#[test]
fn without_an_order_all_intact_messages_pass_those_that_no_replica_has() {
    for nodes in [1, 3] {
        let (mut cluster, mut sender) = (without_planner(nodes), Sender::new(1));
        let (client, shard) = (cluster.connect(NodeId(1)), sender.shard("a", None, false));
        cluster.make_spread(client, "a", Order::None);
        (0..40).for_each(|_| _ = cluster.publish(client, &mut sender, "a"));
        cluster.pass(NAMED_WITHIN);
        for node in (1..=nodes).map(NodeId) {
            let state = cluster.node(node).shards()[shard.0 as usize].data();
            let messages = &state.queues.values().next().unwrap().messages;
            for place in Vec::from_iter((3..23).map(|offset| messages.at(offset).place)) {
                let file = cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&place.segment);
                file.unwrap()[place.offset as usize] ^= 1;
            }
        }
        forget_payloads(&mut cluster);
        // Less credit than the intact and the damaged ones would take together.
        cluster.join(client, "a", "g", 1, 25);
        cluster.pass(Duration::from_secs(25));
        assert_eq!(cluster.deliveries(client).len(), 20, "{nodes} nodes");
    }
}

/// Promise P8. Found bug: the report was cut after four shards, and still said "at most".
#[test]
fn the_report_of_a_damaged_segment_counts_all_its_messages() {
    let (mut cluster, mut sender, node) = (healthy(1), Sender::new(1), NodeId(1));
    let addresses = ["a", "b", "c", "d", "e", "f", "g"];
    addresses.into_iter().for_each(|address| fill(&mut cluster, &mut sender, address, 0));
    fill(&mut cluster, &mut sender, "h", 40);
    let live =
        cluster.node(node).shards().iter().filter_map(|it| it.data().live_segments().get(&1));
    let stored: u64 = live.map(|it| it.messages).sum();
    cluster.hosts.get_mut(&node).unwrap().disk.get_mut(&1).unwrap()[0] ^= 1;
    scrub_every(&mut cluster, "1s");
    cluster.pass(Duration::from_secs(3));
    let said = &cluster.node(node).storage.scrubber.damaged[&1];
    let counts = said.iter().map(|it| it.split(' ').next().unwrap().parse::<u64>().unwrap());
    assert!(stored > 7 && counts.sum::<u64>() == stored, "{stored}: {said:?}");
}
