//! Tests of nodes whose wall clocks are weeks off: log timestamps, leadership, publishing and
//! recovery.

use swarmmq_admin::group::{GroupRequest, Lifetime};
use swarmmq_protocol::{delivery::Due, frame::StartAt, id::GroupName};

use super::*;

const DAYS_20: i64 = 20 * 86_400_000;

impl Cluster {
    /// Sets the wall clock of `node`.
    fn set_clock(&mut self, node: NodeId, off_ms: i64) {
        self.hosts.get_mut(&node).unwrap().off_ms = off_ms;
    }

    fn leads(&self, node: NodeId) -> usize {
        let shards = &self.hosts[&node].node.as_ref().unwrap().context.shards;
        shards.iter().filter(|shard| shard.is_serving()).count()
    }

    /// Latest timestamp in any log.
    fn latest_stamp(&self) -> WallTime {
        let nodes = self.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.flat_map(|node| &node.context.shards).map(|shard| shard.data().time).max().unwrap()
    }

    /// Publishes to `address` with a new producer, whose session uses the time that the node
    /// reported.
    fn newcomer_publishes(&mut self, client: (NodeId, ConnectionId), number: u128, address: &str) {
        let mut sender = Sender::new(number);
        let shard = sender.shard(address, None, false);
        let created_at = self.node(client.0).context.now.wall;
        let open = Frame::OpenLane(OpenLane { created_at, ..sender.opening(shard, address) });
        assert_eq!(self.request(client, &open), Frame::Response(Response::ok()));
        let frame = sender.next_frames(address, None, 10).1;
        let Frame::Published(Published { runs }) = self.request(client, &frame) else { panic!() };
        assert_eq!(runs[0].outcome, Outcome::Ok, "{runs:?}");
    }
}

const ADDRESSES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Publishes with a new producer to each address.
fn newcomers(cluster: &mut Cluster, client: (NodeId, ConnectionId), first: u128) {
    for (number, address) in (first..).zip(ADDRESSES) {
        cluster.make(client, address);
        cluster.newcomer_publishes(client, number, address);
    }
}

#[test]
fn a_node_with_a_wrong_clock_loses_leadership_and_writes_no_wrong_timestamp() {
    for off_ms in [DAYS_20, -900_000] {
        let mut cluster = healthy(3);
        cluster.pass(Duration::from_secs(12));
        let wrong = (1..=3).map(NodeId).max_by_key(|node| cluster.leads(*node)).unwrap();
        let right = NodeId(if wrong == NodeId(1) { 2 } else { 1 });
        cluster.set_clock(wrong, off_ms);
        let clients = [wrong, right].map(|node| cluster.connect(node));
        newcomers(&mut cluster, clients[0], 1);
        cluster
            .until("it leads nothing", Duration::from_secs(5), |cluster| cluster.leads(wrong) == 0);
        newcomers(&mut cluster, clients[1], 11);
        assert!(cluster.latest_stamp() <= cluster.now.wall, "{:?}", cluster.latest_stamp());
        cluster.pass(Duration::from_secs(6));
        assert_eq!(cluster.leads(wrong), 0);
        for node in [wrong, right] {
            let problems = cluster.node(node).status().problems;
            let named = format!("the clock of node {} is", wrong.0);
            assert!(
                problems.iter().any(|problem| problem.what.starts_with(&named)),
                "{problems:?}"
            );
        }
        cluster.set_clock(wrong, 0);
        cluster.pass(Duration::from_secs(6));
        let problems = cluster.node(right).status().problems;
        assert!(
            problems.iter().all(|problem| problem.kind != ProblemKind::WrongClock),
            "{problems:?}"
        );
    }
}

/// A cluster with one of everything that ends by age, none of it older than a minute.
struct Aging {
    cluster: Cluster,
    count: u16,
}

impl Aging {
    fn new(count: u16) -> Self {
        let mut cluster = healthy(count);
        // So that the clocks can go back by weeks.
        cluster.now.wall = cluster.now.wall.plus(Duration::from_secs(100 * 86_400));
        cluster.pass(Duration::from_secs(6));
        let mut this = Self { cluster, count };
        this.admin(AdminRequest::ClockAccept);
        let (address, week) = (Address::parse("a").unwrap(), Duration::from_secs(7 * 86_400));
        let settings =
            swarmmq_admin::address::Settings { min_age: Some(week), ..Default::default() };
        this.admin(AdminRequest::AddressCreate {
            address: address.clone(),
            order: Order::Total,
            settings,
        });
        let (group, lifetime) = (GroupName::parse("g").unwrap(), Lifetime::Idle(week));
        this.admin(AdminRequest::Group(GroupRequest::Create {
            address: address.clone(),
            group: group.clone(),
            start: None,
            lifetime,
        }));
        this.publish(1);
        // The message is settled, and only its minimum age keeps it.
        this.admin(AdminRequest::GroupSeek { address, group, start: StartAt::End, dry_run: false });
        assert_eq!(this.kept(), (1, 1));
        this
    }

    fn admin(&mut self, request: AdminRequest) {
        let client = self.cluster.connect(NodeId(1));
        let response = self.cluster.request(client, &Frame::Admin(Admin(request)));
        assert!(!matches!(&response, Frame::Response(it) if *it != Response::ok()), "{response:?}");
        self.cluster.pass(Duration::from_millis(500));
    }

    fn publish(&mut self, producer: u128) {
        let client = self.cluster.connect(NodeId(1));
        self.cluster.newcomer_publishes(client, producer, "a");
        self.cluster.pass(Duration::from_secs(1));
    }

    /// Sets all clocks, and waits for longer than anything takes that is due by them.
    fn set_clocks(&mut self, off_ms: i64) {
        (1..=self.count).for_each(|node| self.cluster.set_clock(NodeId(node), off_ms));
        self.cluster.pass(Duration::from_secs(10));
    }

    fn restart(&mut self, nodes: std::ops::RangeInclusive<u16>, off_ms: i64) {
        nodes.clone().for_each(|node| self.cluster.kill(NodeId(node)));
        nodes.clone().for_each(|node| self.cluster.set_clock(NodeId(node), off_ms));
        nodes.for_each(|node| self.cluster.start(NodeId(node)));
        self.cluster.until("healthy", Duration::from_secs(10), |cluster| cluster.is_healthy());
        self.cluster.pass(Duration::from_secs(10));
    }

    /// Messages, and groups that can expire.
    fn kept(&mut self) -> (usize, usize) {
        let shards = &self.cluster.node(NodeId(1)).context.shards;
        let queues = shards.iter().flat_map(|shard| shard.data().queues.values());
        let messages = queues.map(|queue| queue.messages.len()).sum();
        (messages, shards.catalog().expiring.len())
    }

    /// Days by which the time of each node is ahead. It must be the same on all.
    fn days_ahead(&mut self) -> i64 {
        let now = self.cluster.now.wall.0 as i64;
        let mut ahead = |node| self.cluster.node(NodeId(node)).context.now.wall.0 as i64 - now;
        let first = ahead(1);
        let days = (first as f64 / 86_400_000.0).round() as i64;
        assert!(first.abs_diff(days * 86_400_000) < 60_000);
        (1..=self.count).for_each(|node| assert!(ahead(node).abs_diff(first) < 100));
        days
    }

    fn problems(&mut self) -> Vec<String> {
        let problems = self.cluster.node(NodeId(1)).status().problems.into_iter();
        problems.map(|problem| problem.what).filter(|what| what.contains("clock")).collect()
    }
}

#[test]
fn a_jump_of_all_clocks_changes_nothing_until_it_has_lasted_also_across_restarts() {
    for (count, off_ms, side) in
        [(1, DAYS_20, "ahead"), (3, DAYS_20, "ahead"), (3, -DAYS_20, "back")]
    {
        let mut story = Aging::new(count);
        story.set_clocks(off_ms);
        for nodes in [1..=1, count..=count, 1..=count] {
            story.restart(nodes, off_ms);
            assert_eq!((story.kept(), story.days_ahead()), ((1, 1), 0));
            let problems = story.problems();
            let jumped = format!("the clocks have jumped {side} by");
            assert!(matches!(&problems[..], [one] if one.starts_with(&jumped)), "{problems:?}");
        }
        story.publish(2);
        story.set_clocks(0);
        assert_eq!((story.kept(), story.days_ahead(), story.problems()), ((2, 1), 0, vec![]));
        assert!(
            story.cluster.latest_stamp() <= story.cluster.now.wall.plus(Duration::from_secs(1))
        );
    }
}

#[test]
fn a_jump_counts_after_the_grace_time_or_when_an_operator_accepts_it() {
    let grace = AdminRequest::SettingSet { name: "clock.grace".into(), value: "15s".into() };
    for request in [grace, AdminRequest::ClockAccept] {
        let mut story = Aging::new(3);
        story.set_clocks(DAYS_20);
        story.admin(request);
        story.cluster.pass(Duration::from_secs(12));
        assert_eq!((story.kept().1, story.days_ahead(), story.problems()), (0, 20, vec![]));
        for shard in story.cluster.node(NodeId(1)).shards() {
            let logged = shard.data().doubt;
            // The story has begun with a jump of 100 days.
            assert_eq!((logged.is_open(), logged.basis.counted_ms), (false, 6 * DAYS_20));
        }
        story.publish(2);
    }
}

#[test]
fn an_accepted_jump_back_keeps_the_age_of_messages() {
    let mut story = Aging::new(3);
    story.set_clocks(-DAYS_20);
    story.admin(AdminRequest::ClockAccept);
    story.publish(2);
    assert_eq!((story.kept(), story.days_ahead(), story.problems()), ((2, 1), -20, vec![]));
    let node = story.cluster.node(NodeId(1));
    let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
    let first = queues.flat_map(|queue| queue.messages.values()).next().unwrap();
    assert!((10..20).contains(&node.context.now.wall.since(first.published_at).as_secs()));
}

#[test]
fn after_downtime_deletions_wait_and_a_clock_that_returns_leaves_no_trace() {
    for count in [1, 3] {
        let mut story = Aging::new(count);
        for _ in 0..2 {
            story.restart(1..=count, DAYS_20);
            assert_eq!((story.kept(), story.days_ahead()), ((1, 1), 20));
        }
        assert_eq!(
            story.problems(),
            ["by the clocks, 20 days passed without a write before a recent start"]
        );
        let published = story.cluster.now.wall;
        story.publish(2);
        story.set_clocks(0);
        assert_eq!((story.kept(), story.days_ahead(), story.problems()), ((2, 1), 0, vec![]));
        let shards = story.cluster.node(NodeId(1)).shards();
        let queues = shards.iter().flat_map(|shard| shard.data().queues.values());
        let last = queues.flat_map(|queue| queue.messages.values()).last().unwrap();
        assert!(last.published_at.0.abs_diff(published.0) < 1_000);

        story.restart(1..=count, DAYS_20);
        story.admin(AdminRequest::ClockAccept);
        story.cluster.pass(Duration::from_secs(3));
        assert_eq!((story.kept().1, story.problems()), (0, vec![]), "the downtime was real");
    }
}

/// Found bug (promise P7): the correction also aged what was stored before the wrong start.
#[test]
fn a_wrong_start_after_a_true_downtime_ages_no_message_from_between_them() {
    let (mut story, pause_ms) = (Aging::new(1), 300_000);
    story.restart(1..=1, pause_ms);
    story.publish(2);
    story.restart(1..=1, pause_ms + DAYS_20);
    story.publish(3);
    story.set_clocks(pause_ms);
    let node = story.cluster.node(NodeId(1));
    let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
    let messages = queues.flat_map(|queue| queue.messages.values());
    let ages = messages.map(|it| node.context.now.wall.since(it.published_at).as_secs() / 10);
    assert_eq!(Vec::from_iter(ages), [33, 2, 1], "in tens of seconds");
}

/// Found by the simulator (promise P7): the step also aged what was stored after the jump, so a
/// message of a minute ago expired.
#[test]
fn a_step_ahead_ages_only_what_is_older_than_the_jump() {
    let ages = |story: &mut Aging| {
        let node = story.cluster.node(NodeId(1));
        let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
        let messages = queues.flat_map(|queue| queue.messages.values());
        let age = |at| node.context.now.wall.since(at).as_secs() / 3_600;
        Vec::from_iter(messages.map(|it| age(it.published_at)))
    };
    let days_2 = DAYS_20 / 10;
    for count in [1, 3] {
        let mut story = Aging::new(count);
        story.restart(1..=count, -DAYS_20);
        story.publish(2);
        story.set_clocks(2 * days_2);
        assert_eq!(ages(&mut story), [96, 0], "hours, after a downtime that the clocks had hidden");
        story.set_clocks(days_2);
        assert_eq!(ages(&mut story), [48, 0], "which was shorter");
        story.admin(AdminRequest::ClockAccept);

        story.set_clocks(2 * days_2);
        story.publish(3);
        story.admin(AdminRequest::ClockAccept);
        assert_eq!(ages(&mut story), [96, 48, 0], "after a jump that counts");
    }
}

/// Found by the simulator (promise P7): what was stored after a jump back did not age in a later
/// downtime, and was delivered after its end.
#[test]
fn a_downtime_ages_what_was_stored_while_the_clocks_were_behind() {
    let hours_5 = 5 * 3_600_000;
    for (count, off_ms) in [(1, hours_5), (3, hours_5), (1, -DAYS_20), (3, -DAYS_20)] {
        let mut story = Aging::new(count);
        story.set_clocks(-DAYS_20);
        story.publish(2);
        story.publish(3);
        story.restart(1..=count, off_ms);
        story.publish(4);
        story.set_clocks(hours_5);
        let node = story.cluster.node(NodeId(1));
        let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
        let messages = queues.flat_map(|queue| queue.messages.values());
        let ages =
            messages.map(|it| node.context.now.wall.since(it.published_at).as_secs() / 3_600);
        let ages = Vec::from_iter(ages);
        // This restart takes no time, and what shares its stamp counts as younger than it.
        assert_eq!([ages[0], ages[1], ages[3]], [5, 5, 0], "{count} nodes start at {off_ms} ms");
    }
}

/// Promise P7: a restarted leader took the time in which its shard was idle for the hidden
/// downtime, so messages outlived their time to live by it.
#[test]
fn messages_age_across_a_change_of_the_leader_while_a_downtime_is_hidden() {
    let mut story = Aging::new(3);
    story.restart(1..=3, -DAYS_20);
    story.publish(2);
    let published = story.cluster.now.monotonic;
    for node in [1, 2, 3, 1, 2, 3] {
        story.restart(node..=node, -DAYS_20);
    }
    let passed = story.cluster.now.monotonic.since(published);
    let node = story.cluster.node(NodeId(1));
    let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
    let last = queues.flat_map(|queue| queue.messages.values()).last().unwrap();
    let age = node.context.now.wall.since(last.published_at);
    assert!(age.abs_diff(passed) < Duration::from_secs(2), "{age:?} after {passed:?}");
}

/// Found by the simulator (promise P7): a new leader that had not heard of a step took it back and
/// made it again, which ended a delay early.
#[test]
fn a_node_makes_a_step_as_soon_as_it_is_in_a_log() {
    let mut story = Aging::new(3);
    story.restart(1..=3, -DAYS_20);
    (1..=3).for_each(|node| story.cluster.set_clock(NodeId(node), DAYS_20));
    story.cluster.until("all nodes have stepped", Duration::from_secs(10), |cluster| {
        let mut have_stepped = true;
        for node in (1..=3).map(NodeId) {
            let node = cluster.node(node);
            let is_logged = node.shards().iter().any(|it| !it.data().doubt.lacks_downtime);
            assert!(!is_logged || !node.context.doubt.lacks_downtime, "it lags behind its log");
            have_stepped &= is_logged;
        }
        have_stepped
    });
    assert_eq!(story.days_ahead(), 20);
}

/// Promise P7: what became due in a downtime is delivered once the cluster knows of it.
#[test]
fn a_downtime_that_the_clocks_had_hidden_ends_only_the_delays_from_before_it() {
    let mut story = Aging::new(1);
    let send = |story: &mut Aging, producer| {
        let (client, sender) = (story.cluster.connect(NodeId(1)), Sender::new(producer));
        let shard = sender.shard("a", None, false);
        let created_at = story.cluster.node(NodeId(1)).context.now.wall;
        let open = Frame::OpenLane(OpenLane { created_at, ..sender.opening(shard, "a") });
        let mut header = RowHeader::plain(Sequence(1), created_at);
        header.options.due = Some(Due::After(Duration::from_secs(1_800)));
        let batch = samples::batch(sender.seal(shard, "a", None, 1, 1).head().clone(), [header], 1);
        story.cluster.publish_frames(client, (Some(open), publish(shard, [batch])));
    };
    send(&mut story, 2);
    // This restart takes no time, and what shares its stamp counts as younger than the jump.
    story.cluster.pass(Duration::from_secs(1));
    story.publish(4);
    story.restart(1..=1, -DAYS_20);
    send(&mut story, 3);
    assert_eq!(story.kept().0, 2);
    story.set_clocks(DAYS_20);
    let shards = story.cluster.node(NodeId(1)).shards();
    let queues = shards.iter().flat_map(|shard| shard.data().queues.values());
    let ready = queues.flat_map(|queue| queue.messages.values()).map(|it| it.id().producer.0);
    assert_eq!(Vec::from_iter(ready), [1, 4, 2]);
}

/// Found by the soak: it held up its key until the downtime counted.
#[test]
fn an_expired_message_holds_up_its_key_only_if_a_downtime_puts_its_age_in_doubt() {
    let mut story = Aging::new(1);
    let client = story.cluster.connect(NodeId(1));
    story.cluster.make_spread(client, "k", Order::Key);
    let send = |story: &mut Aging, producer, key, ttl_s| {
        let (client, sender) = (story.cluster.connect(NodeId(1)), Sender::new(producer));
        let (shard, ttl) = (sender.shard("k", Some(key), true), Some(Duration::from_secs(ttl_s)));
        let created_at = story.cluster.node(NodeId(1)).context.now.wall;
        let open = Frame::OpenLane(OpenLane { created_at, ..sender.opening(shard, "k") });
        let plain = sender.seal(shard, "k", Some(key), 1, 1);
        let key_hash = plain.rows().next().unwrap().key_hash();
        let mut header = RowHeader { key_hash, ..RowHeader::plain(Sequence(1), created_at) };
        header.options.ttl = ttl;
        let batch = samples::batch(plain.head().clone(), [header], 1);
        story.cluster.publish_frames(client, (Some(open), publish(shard, [batch])));
    };
    let keys = ["before both starts", "between them", "after both"];
    for start in 1..=2 {
        send(&mut story, 10 + start as u128, keys[start as usize - 1], 3600);
        story.restart(1..=1, start * DAYS_20);
    }
    send(&mut story, 13, keys[2], 1);
    story.cluster.pass(Duration::from_secs(2));
    (20..).zip(keys).for_each(|(producer, key)| send(&mut story, producer, key, 3600));
    let client = story.cluster.connect(NodeId(1));
    story.cluster.join(client, "k", "g", 1, 10);
    story.cluster.pass(Duration::from_secs(2));
    let delivered = story.cluster.deliveries(client);
    assert_eq!(Vec::from_iter(delivered.iter().map(|it| it.batch.lane().producer.0)), [22]);
    assert_eq!(story.kept().0, 1 + 5, "only one has expired");
}

#[test]
fn a_clock_briefly_set_ahead_does_not_expire_deduplication_state() {
    let mut cluster = healthy(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    let mut sender = Sender::new(1);
    cluster.publish(client, &mut sender, "a");
    let shard = sender.shard("a", None, false);
    cluster.set_clock(NodeId(1), DAYS_20);
    cluster.pass(Duration::from_secs(3));
    cluster.make(client, "b");
    cluster.newcomer_publishes(client, 2, "b");
    cluster.set_clock(NodeId(1), 0);
    cluster.pass(Duration::from_secs(3));
    let again = publish(shard, [sender.seal(shard, "a", None, 1, 10)]);
    let Frame::Published(Published { runs }) = cluster.request(client, &again) else { panic!() };
    assert!(runs[0].duplicate, "it would be stored twice: {runs:?}");
}

#[test]
fn clocks_that_are_set_together_are_known_to_all_nodes_within_a_second() {
    let mut cluster = healthy(3);
    for off_ms in [DAYS_20, 0, DAYS_20, 0] {
        (1..=3).for_each(|node| cluster.set_clock(NodeId(node), off_ms));
        cluster.pass(Duration::from_millis(1_100));
        let shown = cluster.now.wall.0.saturating_add_signed(off_ms);
        for node in (1..=3).map(NodeId) {
            let Node { context, clocks, .. } = cluster.node(node);
            assert!(context.wall_clocks.0.abs_diff(shown) < 1_000, "{off_ms}: {clocks:?}");
        }
    }
}
