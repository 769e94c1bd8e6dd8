//! What a message costs three nodes together, in counts. Those do not drift as times do.

use swarmmq_codec::counts::Step;
use swarmmq_protocol::frame::{Begun, Held, Unsubscribe};

use super::*;

const NAMES: [&str; 4] = ["allocations", "allocated bytes", "parses", "lookups"];
/// Another version of the standard library allocates a little differently.
const TOLERANCE: f64 = 1.05;

/// In the order of [`NAMES`]. The engine copies bytes only into memory that it has just allocated.
#[derive(Debug, Default)]
pub(super) struct Counts(Option<[u64; 4]>);

impl Counts {
    /// Does `work`, and counts it if a test wants that.
    pub(super) fn add(&mut self, work: impl FnOnce()) {
        let Some(sums) = &mut self.0 else { return work() };
        let steps = || [Step::Parse, Step::Lookup].map(Step::total);
        let (before, info, after) = (steps(), allocation_counter::measure(work), steps());
        let more = [info.count_total, info.bytes_total, after[0] - before[0], after[1] - before[1]];
        sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
    }
}

/// Sends, delivers and acknowledges a batch of `count` bodies of 1 KiB each millisecond.
fn assert_costs(count: u64, batches: u64, expected: [f64; 4]) {
    let (mut cluster, mut sender) = (Cluster::with_segments(3, 64 << 20), Sender::new(1));
    cluster.until("healthy", Duration::from_secs(30), |it| it.is_healthy());
    cluster.pass(Duration::from_secs(10));
    let shard = sender.shard("a", None, false);
    let client = cluster.connect(cluster.leader(shard));
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 1024);
    cluster.request(client, &sender.open(shard, "a"));
    cluster.counts.0 = Some([0; 4]);
    let mut delivered = 0;
    for _ in 0..batches {
        let Now { monotonic, wall } = cluster.now;
        let pause = Duration::from_millis(1);
        cluster.now = Now { monotonic: monotonic + pause, wall: wall.plus(pause) };
        let rows = sender.next(shard, "a", count).map(|it| sender.seal(shard, "a", None, it, 1024));
        cluster.send(client, &publish(shard, rows));
        for (_, frame) in cluster.take(client) {
            let Frame::Deliver(Deliver { items, .. }) = frame else { continue };
            let messages = items.iter().map(|item| item.batch.count()).sum();
            cluster.send(client, &settle(1, &Vec::from_iter(&items), SettleAction::Ack));
            cluster
                .send(client, &Frame::Credit(Credit { subscription: 1, messages, bytes: 1 << 20 }));
            delivered += u64::from(messages);
        }
    }
    assert_eq!(delivered, count * batches);
    let counted = cluster.counts.0.unwrap().map(|sum| sum as f64 / delivered as f64);
    for ((name, now), expected) in NAMES.into_iter().zip(counted).zip(expected) {
        assert!(now <= expected * TOLERANCE, "{name} have risen: {counted:.3?}");
        assert!(now >= expected / 1.25, "{name} have fallen, so expect less: {counted:.3?}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_message_in_a_batch_costs_no_more_than_it_did() {
    assert_costs(256, 40, [0.97, 4360.0, 11.0, 0.22]);
}

#[test]
#[cfg(debug_assertions)]
fn a_single_message_costs_no_more_than_it_did() {
    assert_costs(1, 1000, [151.0, 42_900.0, 15.0, 51.0]);
}

/// Found bug: a group could read millions within a megabyte of log, which a restart applied again.
#[test]
fn many_leases_lead_to_a_snapshot_although_their_log_is_short() {
    let (mut cluster, mut sender) = (Cluster::with_segments(1, 64 << 20), Sender::new(1));
    cluster.until("healthy", Duration::from_secs(30), |it| it.is_healthy());
    let (shard, client) = (sender.shard("a", None, false), cluster.connect(NodeId(1)));
    cluster.make(client, "a");
    cluster.request(client, &sender.open(shard, "a"));
    let mut snapshots = Vec::new();
    (1..=32).for_each(|it| cluster.join(client, "a", &format!("g{it}"), it, 1024));
    // A snapshot is due after 2^18 messages. The rounds below lease the last 2^15 of them.
    let store = &mut cluster.node(NodeId(1)).context.shards[shard.0 as usize].store;
    store.count_messages((1 << 18) - (1 << 15));
    for _ in 0..4 {
        let rows = sender.next(shard, "a", 256).map(|it| sender.seal(shard, "a", None, it, 1));
        cluster.send(client, &publish(shard, rows));
        cluster.pass(Duration::from_secs(1));
        snapshots.push(cluster.node(NodeId(1)).storage.snapshots_total);
    }
    assert_eq!(Vec::from_iter(snapshots.iter().map(|it| it - snapshots[0])), [0, 0, 0, 1]);
}

type Client = (NodeId, ConnectionId);

/// An address `a` with 256 messages for each batch, its shard, and a client. With several nodes,
/// that is not connected to the leader.
fn backlog(nodes: u16, batches: u64, groups: &[&str]) -> (Cluster, ShardId, Client) {
    let (mut cluster, mut sender) = (Cluster::with_segments(nodes, 64 << 20), Sender::new(1));
    cluster.until("healthy", Duration::from_secs(30), |it| it.is_healthy());
    cluster.pass(Duration::from_secs(10));
    let shard = sender.shard("a", None, false);
    let client = cluster.connect(NodeId(cluster.leader(shard).0 % nodes + 1));
    cluster.make(client, "a");
    (100..).zip(groups).for_each(|(consumer, group)| cluster.join(client, "a", group, consumer, 0));
    for subscription in (100..).take(groups.len()) {
        cluster.request(client, &leave(subscription));
    }
    cluster.request(client, &sender.open(shard, "a"));
    for _ in 0..batches {
        let rows = sender.next(shard, "a", 256).map(|it| sender.seal(shard, "a", None, it, 1));
        cluster.request(client, &publish(shard, rows));
    }
    (cluster, shard, client)
}

fn leave(subscription: u32) -> Frame {
    Frame::Unsubscribe(Unsubscribe { subscription, gives_back: true })
}

/// Lets subscription 1 begin one of so many messages that it receives.
fn begin(cluster: &mut Cluster, shard: ShardId, client: Client, step: usize) {
    cluster.pass(Duration::from_secs(1));
    for (_, frame) in cluster.take(client) {
        let Frame::Deliver(Deliver { items, .. }) = frame else { continue };
        for item in items {
            let held = |at| Held { shard, offset: Offset(at), attempt: item.attempt };
            let items = item.offsets().step_by(step).map(held).collect();
            cluster.send(client, &Frame::Begun(Begun { subscription: 1, items }));
        }
    }
    cluster.pass(Duration::from_secs(1));
}

impl Cluster {
    /// Each [`Cluster::pass`] of 10 ms is then one step of each node.
    fn step_slowly(&mut self) {
        self.hosts.values_mut().for_each(|host| host.iteration_time = Duration::from_millis(10));
    }

    /// Messages of each group of `a` that have come back.
    fn returned(&mut self, node: NodeId) -> Vec<usize> {
        let shards = self.node(node).shards().iter();
        let groups = shards.flat_map(|it| it.data().queues.values()).flat_map(|it| &it.groups);
        groups.map(|(_, group)| group.retries.len()).collect()
    }
}

/// Regression test (promise P4): the leases of 60 groups ended together, in steps of 2.6 s.
#[test]
fn many_leases_end_in_small_steps_and_their_groups_take_turns() {
    let (mut cluster, _, client) = backlog(1, 16, &["g", "h", "i"]);
    for (consumer, (group, credit)) in (1..).zip([("g", 4096), ("h", 4096), ("i", 1)]) {
        cluster.join(client, "a", group, consumer, credit);
    }
    cluster.step_slowly();
    let mut before = 0;
    cluster.until("all have expired", Duration::from_secs(60), |it| {
        let returned = it.returned(NodeId(1));
        let sum: usize = returned.iter().sum();
        assert!(sum - std::mem::replace(&mut before, sum) <= 1024, "{returned:?}");
        assert!(returned[2] == 1 || sum <= 3 * 1024, "the small group waits: {returned:?}");
        returned == [4096, 4096, 1]
    });
}

/// Regression test (promise P4): 100 groups leased their backlogs in one step.
#[test]
fn the_groups_of_an_address_lease_their_backlogs_in_steps() {
    let names = Vec::from_iter((0..32).map(|number| format!("g{number}")));
    let (mut cluster, _, client) = backlog(1, 9, &Vec::from_iter(names.iter().map(String::as_str)));
    cluster.step_slowly();
    for (consumer, name) in (1..).zip(&names) {
        cluster.send(client, &subscribe("a", name, consumer, 4096, vec![]));
    }
    let mut before = 0;
    cluster.until("all are leased", Duration::from_secs(1), |it| {
        let queues = it.node(NodeId(1)).shards().iter().flat_map(|it| it.data().queues.values());
        let sum: usize = queues.flat_map(|it| it.groups.values()).map(|it| it.leases.len()).sum();
        assert!(sum - std::mem::replace(&mut before, sum) <= 65_536, "{sum}");
        sum == 32 * 9 * 256
    });
}

#[test]
fn no_newer_message_passes_those_that_are_coming_back() {
    let (mut cluster, _, client) = backlog(1, 24, &["g"]);
    cluster.join(client, "a", "g", 1, 4096);
    cluster.join(client, "a", "g", 2, 0);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.deliveries(client).len(), 4096);
    cluster.step_slowly();
    cluster.send(client, &leave(1));
    cluster
        .send(client, &Frame::Credit(Credit { subscription: 2, messages: 8000, bytes: 1 << 20 }));
    cluster.pass(Duration::from_secs(2));
    let offsets = Vec::from_iter(cluster.deliveries(client).iter().map(|it| it.offset.0));
    assert!(offsets.len() == 24 * 256 && offsets.is_sorted(), "{} messages", offsets.len());
}

#[test]
fn a_pull_is_served_while_messages_are_coming_back() {
    let (mut cluster, _, client) = backlog(1, 32, &["g"]);
    cluster.join(client, "a", "g", 1, 8192);
    cluster.pass(Duration::from_secs(1));
    cluster.step_slowly();
    cluster.send(client, &leave(1));
    cluster.until("some are back", Duration::from_secs(1), |it| it.returned(NodeId(1)) != [0]);
    let request = cluster.send(client, &pulls::pull(1, 1, Duration::ZERO));
    let is_served = |it| matches!(it, Frame::Pulled(pulled) if pulled.items.len() == 1);
    cluster.until("a pull", Duration::from_secs(1), |it| {
        it.response(client, request).is_some_and(is_served)
    });
    assert!(cluster.returned(NodeId(1))[0] < 8192);
}

#[test]
fn messages_that_are_given_back_count_no_failure_if_the_leader_dies_meanwhile() {
    let (mut cluster, shard, client) = backlog(3, 16, &["g"]);
    cluster.join(client, "a", "g", 1, 4096);
    begin(&mut cluster, shard, client, 1);
    cluster.step_slowly();
    cluster.send(client, &leave(1));
    let leader = cluster.leader(shard);
    cluster.until("half are back", Duration::from_secs(1), |it| it.returned(leader)[0] >= 2048);
    assert!(cluster.returned(leader)[0] < 3072);
    cluster.kill(leader);
    cluster.until("all are back", Duration::from_secs(10), |it| it.returned(client.0) == [4096]);
    let shards = cluster.node(client.0).shards().iter();
    let mut groups = shards.flat_map(|it| it.data().queues.values()).flat_map(|it| &it.groups);
    assert!(groups.all(|(_, group)| group.retries.values().all(|retry| retry.failures == 0)));
}

/// Found bug (promise P4): for each lease of a silent consumer the leader went through all its
/// others. One frozen consumer with the largest credit stopped node after node for 39 s.
#[test]
#[cfg(debug_assertions)]
fn the_end_of_a_lease_costs_the_same_beside_few_and_many_others() {
    let costs = |batches: u64| {
        let (mut cluster, shard, client) = backlog(1, batches, &["g"]);
        cluster.join(client, "a", "g", 1, batches as u32 * 256);
        // Every other message is begun, so that no two leases in a row are alike.
        begin(&mut cluster, shard, client, 2);
        cluster.counts.0 = Some([0; 4]);
        cluster.until("all have expired", Duration::from_secs(60), |it| {
            it.node(NodeId(1)).leader.totals.expired == batches * 256
        });
        cluster.counts.0.unwrap().map(|sum| sum as f64 / (batches * 256) as f64)
    };
    for ((name, few), many) in NAMES.into_iter().zip(costs(4)).zip(costs(16)) {
        assert!(many <= few, "{name} for each lease: {few:.1} and {many:.1}");
    }
}

/// In each round, every client opens the 256 subscriptions that it may request at once.
fn subscribe_all(cluster: &mut Cluster, clients: &[Client], rounds: usize) {
    let mut consumers = 1000..;
    cluster.step_slowly();
    for _ in 0..rounds {
        for (node, connection) in clients {
            let (mut bytes, some) = (BytesMut::new(), consumers.by_ref().take(256));
            some.for_each(|it| subscribe("a", "g", it, 1, vec![]).encode(1, &mut bytes));
            cluster.bytes(*node, *connection, &mut bytes);
        }
        cluster.pass(Duration::from_millis(200));
    }
}

/// So many consumers of one group get a message each, lose their leader, and then their
/// connections. Returns when all messages are back.
fn crowd(cluster: &mut Cluster, shard: ShardId, gateway: NodeId, count: usize) {
    let clients = Vec::from_iter((0..count / 1024).map(|_| cluster.connect(gateway)));
    subscribe_all(cluster, &clients, 4);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(clients.iter().map(|it| cluster.deliveries(*it).len()).sum::<usize>(), count);
    cluster.kill(cluster.leader(shard));
    cluster.pass(Duration::from_secs(1));
    for (_, connection) in clients {
        cluster.input(gateway, Input::Disconnected { connection });
    }
    cluster.until("all are back", Duration::from_secs(10), |it| it.returned(gateway) == [count]);
}

/// Regression test (promise P4): each consumer that joined or left walked all others and their
/// leases. After a failover, one principal's subscriptions stopped node after node for seconds.
#[test]
#[cfg(debug_assertions)]
fn a_consumer_costs_the_same_beside_few_and_many_others() {
    let costs = |count: usize| {
        let (mut cluster, shard, client) = backlog(3, count as u64 / 256, &["g"]);
        cluster.counts.0 = Some([0; 4]);
        crowd(&mut cluster, shard, client.0, count);
        cluster.counts.0.unwrap().map(|sum| sum as f64 / count as f64)
    };
    for ((name, few), many) in NAMES.into_iter().zip(costs(1024)).zip(costs(5120)) {
        assert!(many <= 1.5 * few, "{name} for each consumer: {few:.1} and {many:.1}");
    }
}

/// Regression test (promise P4): each new group copied and visited all others of its address.
#[test]
fn a_new_group_costs_the_same_beside_few_and_many_others() {
    let allocations = |count: usize| {
        let names = Vec::from_iter((0..count).map(|it| format!("g{it}")));
        let (mut cluster, shard, _) = backlog(1, 1, &Vec::from_iter(names.iter().map(|it| &**it)));
        let shards = &cluster.node(NodeId(1)).context.shards;
        let mut state = shards[shards.find(shard).unwrap()].data().clone();
        let event = swarmmq_queues::event::Event::GroupCreated {
            address: Address::parse("a").unwrap(),
            group: GroupName::parse("new").unwrap(),
            start: swarmmq_queues::settings::Start::Oldest,
            revision: u64::MAX,
            owner: Default::default(),
        };
        let (time, place) = (state.time, swarmmq_queues::payload::NOWHERE);
        allocation_counter::measure(|| _ = state.apply(time, place, &event, &mut Vec::new()))
    };
    let [few, many] = [2, 99].map(|count| allocations(count).count_total);
    assert!(many <= few + 3, "{few} and {many}");
}

/// Regression test: lists kept the size of their largest burst, 19 MB after one attack.
#[test]
fn a_burst_of_subscriptions_leaves_no_memory_behind() {
    let kept_bytes = |rounds| {
        let (mut cluster, _, client) = backlog(3, 0, &["g"]);
        let burst = || {
            subscribe_all(&mut cluster, &[client], rounds);
            cluster.input(client.0, Input::Disconnected { connection: client.1 });
            cluster.pass(Duration::from_secs(15));
            cluster.packets.shrink_to_fit();
            cluster.hosts.values_mut().for_each(|host| host.inboxes.clear());
        };
        allocation_counter::measure(burst).bytes_current
    };
    let more = kept_bytes(4) - kept_bytes(1);
    assert!(more < 50_000, "{more} bytes");
}
