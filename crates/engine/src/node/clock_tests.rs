//! Tests of nodes whose wall clocks are weeks off: log timestamps, leadership, publishing and
//! recovery.

use swarmmq_admin::{
    group::{GroupRequest, Lifetime},
    request::ClockCount,
};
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
        cluster.now.wall = cluster.now.wall.plus(Duration::from_hours(100 * 24));
        cluster.pass(Duration::from_secs(6));
        let mut this = Self { cluster, count };
        this.accept();
        let (address, week) = (Address::parse("a").unwrap(), Duration::from_hours(7 * 24));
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

    fn respond(&mut self, request: AdminRequest) -> Frame {
        let client = self.cluster.connect(NodeId(1));
        self.cluster.request(client, &Frame::Admin(Admin(request)))
    }

    fn admin(&mut self, request: AdminRequest) {
        let response = self.respond(request);
        assert!(!matches!(&response, Frame::Response(it) if *it != Response::ok()), "{response:?}");
        self.cluster.pass(Duration::from_millis(500));
    }

    /// The request that accepts the clocks as they are now.
    fn acceptance(&mut self) -> AdminRequest {
        match self.respond(AdminRequest::ClockCheck) {
            Frame::AdminReply(AdminReply(AdminResponse::ClockCheck(count))) => {
                AdminRequest::ClockAccept(count)
            }
            other => panic!("{other:?}"),
        }
    }

    fn accept(&mut self) {
        let request = self.acceptance();
        self.admin(request);
    }

    fn publish(&mut self, producer: u128) {
        let client = self.cluster.connect(NodeId(1));
        self.cluster.newcomer_publishes(client, producer, "a");
        self.cluster.pass(Duration::from_secs(1));
    }

    fn publish_delayed(&mut self, producer: u128, delay: Duration) {
        let (client, sender) = (self.cluster.connect(NodeId(1)), Sender::new(producer));
        let shard = sender.shard("a", None, false);
        let created_at = self.cluster.node(NodeId(1)).context.now.wall;
        let open = Frame::OpenLane(OpenLane { created_at, ..sender.opening(shard, "a") });
        let mut header = RowHeader::plain(Sequence(1), created_at);
        header.options.due = Some(Due::After(delay));
        let batch = samples::batch(sender.seal(shard, "a", None, 1, 1).head().clone(), [header], 1);
        self.cluster.publish_frames(client, (Some(open), publish(shard, [batch])));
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

    /// Restarts two nodes with these clocks, while the third is down.
    fn restart_some(&mut self, nodes: &[NodeId; 2], off_ms: [i64; 2]) {
        nodes.iter().for_each(|node| self.cluster.kill(*node));
        for (node, off_ms) in nodes.iter().zip(off_ms) {
            self.cluster.set_clock(*node, off_ms);
            self.cluster.start(*node);
        }
        self.cluster.pass(Duration::from_secs(25));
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
#[ignore = "long"]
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
    for request in [Some(grace), None] {
        let mut story = Aging::new(3);
        story.set_clocks(DAYS_20);
        let request = request.unwrap_or_else(|| story.acceptance());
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

/// Promise P9.
#[test]
fn a_check_counts_what_an_accepted_jump_ends() {
    const DAY: Duration = Duration::from_hours(24);
    const DAY_MS: i64 = DAY.as_millis() as i64;
    let count = |story: &mut Aging, days| {
        story.set_clocks(days * DAY_MS);
        match story.respond(AdminRequest::ClockCheck) {
            Frame::AdminReply(AdminReply(AdminResponse::ClockCheck(count))) => count.messages_max,
            other => panic!("{other:?}"),
        }
    };
    let mut story = Aging::new(3);
    story.publish(2);
    // After a week the settled message is old enough, and the group that wants the other one ends.
    assert_eq!([-20, 6, 8].map(|days| count(&mut story, days)), [0, 0, 2]);
    story.set_clocks(0);

    let client = story.cluster.connect(NodeId(1));
    for (number, address) in (10..).zip(&ADDRESSES[1..]) {
        let max_age = Some(DAY * (number as u32 - 9));
        let min_age = (*address == "e").then_some(2 * DAY);
        let settings = swarmmq_admin::address::Settings { min_age, max_age, ..Default::default() };
        let (name, order) = (Address::parse(address).unwrap(), Order::Total);
        story.admin(AdminRequest::AddressCreate { address: name, order, settings });
        story.cluster.newcomer_publishes(client, number, address);
    }
    story.admin(AdminRequest::Group(GroupRequest::Create {
        address: Address::parse("f").unwrap(),
        group: GroupName::parse("g").unwrap(),
        start: None,
        lifetime: Lifetime::Idle(2 * DAY),
    }));
    // After three days, three have expired, one may be settled at any moment, one loses its group.
    assert_eq!([0, 1, 3].map(|days| count(&mut story, days)), [0, 1, 3 + 2]);
    assert_eq!(story.kept().0, 7);
    story.accept();
    story.cluster.pass(Duration::from_secs(12));
    assert_eq!(story.kept().0, 7 - 3);
}

/// Promise P9. Regression test: the clocks jumped again while the command asked.
#[test]
#[ignore = "long"]
fn no_more_is_accepted_than_was_counted() {
    for is_downtime in [false, true] {
        let mut story = Aging::new(3);
        if is_downtime {
            story.restart(1..=3, 600_000)
        } else {
            story.set_clocks(600_000)
        }
        let request = story.acceptance();
        story.set_clocks(DAYS_20);
        let response = story.respond(request.clone());
        assert!(is_refused(&response));
        story.set_clocks(600_000);
        story.cluster.pass(Duration::from_secs(70));
        assert_eq!((story.kept(), story.problems().len()), ((1, 1), 1));
        // A client repeats the request if it gets no response.
        (0..2).for_each(|_| story.admin(request.clone()));
        assert_eq!((story.kept(), story.problems()), ((1, 1), vec![]));
        // Also if the clocks have jumped again, however far. It accepts nothing more.
        for off_ms in [1_200_000, DAYS_20] {
            story.set_clocks(off_ms);
            story.admin(request.clone());
            assert_eq!((story.kept(), story.problems().len()), ((1, 1), 1));
        }
    }
}

/// Promises P8 and P9. Regression test: clocks that had just returned were accepted as they had
/// been, and the command could succeed without an effect.
#[test]
#[ignore = "long"]
fn clocks_that_change_around_an_acceptance_leave_it_refused_or_done_as_counted() {
    const STEP: Duration = Duration::from_millis(10);
    let mut outcomes = BTreeSet::new();
    for delay in (0..6).map(|steps| steps * STEP) {
        let mut story = Aging::new(3);
        story.set_clocks(DAYS_20 / 10);
        let (request, client) = (story.acceptance(), story.cluster.connect(NodeId(1)));
        story.cluster.hosts.values_mut().for_each(|host| host.iteration_time = STEP);
        let sent = story.cluster.send(client, &Frame::Admin(Admin(request.clone())));
        story.cluster.pass(delay);
        (1..=3).for_each(|node| story.cluster.set_clock(NodeId(node), DAYS_20));
        // A client that the step has sent away repeats the request.
        let response =
            story.cluster.wait_for(client, sent).unwrap_or_else(|| story.respond(request));
        let is_done = response == Frame::Response(Response::ok());
        story.cluster.pass(Duration::from_secs(12));
        let expected = (if is_done { 2 } else { 0 }, (1, 1), 1);
        assert_eq!(
            (story.days_ahead(), story.kept(), story.problems().len()),
            expected,
            "{delay:?}"
        );
        outcomes.insert(is_done);
    }
    assert_eq!(outcomes.len(), 2);

    let mut story = Aging::new(3);
    story.set_clocks(DAYS_20);
    let request = story.acceptance();
    (2..=3).for_each(|node| story.cluster.set_clock(NodeId(node), 0));
    assert!(is_refused(&story.respond(request)));
}

/// Promise P9. Regression test: more expired while the command asked.
#[test]
fn an_acceptance_counts_again_but_not_what_was_sent_since() {
    for is_downtime in [false, true] {
        let (mut story, week_ms) = (Aging::new(1), 7 * DAYS_20 / 20);
        let jump = |story: &mut Aging, ms| match is_downtime {
            true => story.restart(1..=1, ms),
            false => story.set_clocks(ms),
        };
        jump(&mut story, week_ms - 120_000);
        let request = story.acceptance();
        assert!(matches!(request, AdminRequest::ClockAccept(it) if it.messages_max == 0));
        story.cluster.pass(Duration::from_secs(120));
        assert!(is_refused(&story.respond(request)));

        jump(&mut story, 2 * week_ms);
        let request = story.acceptance();
        story.cluster.pass(Duration::from_secs(1));
        story.publish(2);
        story.admin(request);
        assert_eq!(story.problems(), Vec::<String>::new());
    }
}

/// Promise P8. Regression test: only the jump was named, and accepting it counted both.
#[test]
fn a_jump_after_a_downtime_in_doubt_is_reported_with_it() {
    let mut story = Aging::new(1);
    story.restart(1..=1, DAYS_20);
    story.set_clocks(DAYS_20 + DAYS_20 / 10);
    let both = "the clocks have jumped ahead by 2 days, after 20 days without a write before a recent start";
    assert_eq!(story.problems(), [both]);
}

fn is_refused(response: &Frame) -> bool {
    matches!(response, Frame::Response(it) if it.code == Code::State.number())
}

/// Promises P8 and P9. Found bug: `status` advised to accept the one clock that was wrong.
#[test]
fn clocks_that_differ_are_no_jump_that_an_operator_can_accept() {
    let mut story = Aging::new(3);
    story.cluster.kill(NodeId(3));
    story.count = 2;
    story.restart_some(&[NodeId(1), NodeId(2)], [0, -DAYS_20]);
    let problems = story.cluster.node(NodeId(1)).status().problems;
    let jump = problems.iter().find(|it| it.kind == ProblemKind::ClockJump).unwrap();
    assert_eq!(jump.what, "the clock that counts is 20 days behind the cluster's time");
    assert!(!jump.action.contains("accept"), "{jump:?}");
    let decisions = story.cluster.node(NodeId(1)).context.doubt.basis.decisions;
    let accept = AdminRequest::ClockAccept(ClockCount {
        decisions,
        ahead_ms: -DAYS_20,
        ..Default::default()
    });
    for request in [AdminRequest::ClockCheck, accept] {
        let response = story.respond(request);
        assert!(is_refused(&response));
    }
    assert_eq!(story.days_ahead(), 0);

    story.set_clocks(-DAYS_20);
    story.accept();
    assert_eq!(story.days_ahead(), -20);
}

#[test]
fn an_accepted_jump_back_keeps_the_age_of_messages() {
    let mut story = Aging::new(3);
    story.set_clocks(-DAYS_20);
    story.accept();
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
        story.accept();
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

/// Regression test (promise P7): the step also aged what was stored after the jump, so a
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
        for value in ["1s", "1h"] {
            story.admin(AdminRequest::SettingSet {
                name: "clock.grace".into(),
                value: value.into(),
            });
        }

        story.set_clocks(2 * days_2);
        story.publish(3);
        story.accept();
        assert_eq!(ages(&mut story), [96, 48, 0], "after a jump that counts");
    }
}

/// Regression test (promise P7): what was stored after a jump back did not age in a later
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
        assert_eq!(ages, [5, 5, 5, 0], "{count} nodes start at {off_ms} ms");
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

/// Regression test (promise P7): a new leader that had not heard of a step took it back and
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
            let is_logged = node.shards().iter().any(|it| !it.data().doubt.lacks_downtime());
            assert!(!is_logged || !node.context.doubt.lacks_downtime(), "it lags behind its log");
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
    let delay = Duration::from_secs(1_800);
    story.publish_delayed(2, delay);
    story.publish(4);
    story.restart(1..=1, -DAYS_20);
    story.publish_delayed(3, delay);
    assert_eq!(story.kept().0, 2);
    story.set_clocks(DAYS_20);
    let shards = story.cluster.node(NodeId(1)).shards();
    let queues = shards.iter().flat_map(|shard| shard.data().queues.values());
    let ready = queues.flat_map(|queue| queue.messages.values()).map(|it| it.id().producer.0);
    assert_eq!(Vec::from_iter(ready), [1, 4, 2]);
}

/// Power cuts of which the clocks hide a part, and what is true of the messages between them.
struct Outages {
    story: Aging,
    /// By how much the true time, and the wall clocks, are ahead of the simulated time.
    right_ms: i64,
    shown_ms: i64,
    /// The first message after a start whose clocks have not lasted for the grace time.
    doubted_from: Option<usize>,
    /// For how long the first node is alone after a cut.
    head_start: Duration,
    /// Per message: the true time of its publish, and whether the cluster can know its age.
    sent: Vec<(i64, bool)>,
}

impl Outages {
    const DOWNTIME_MS: i64 = 1_000_000;
    const DELAY: Duration = Duration::from_hours(24);
    const GRACE: Duration = Duration::from_secs(45);

    fn new(count: u16) -> Self {
        let mut story = Aging::new(count);
        let value = format!("{}s", Self::GRACE.as_secs());
        story.admin(AdminRequest::SettingSet { name: "clock.grace".into(), value });
        let (head_start, sent) = (Duration::from_secs(3), Vec::new());
        let mut this =
            Self { story, right_ms: 0, shown_ms: 0, doubted_from: None, head_start, sent };
        this.send();
        this
    }

    fn true_ms(&self) -> i64 {
        self.story.cluster.now.wall.0 as i64 + self.right_ms
    }

    /// Sends a delayed message and a plain one.
    fn send(&mut self) {
        self.sent.push((self.true_ms(), true));
        let number = self.sent.len() as u128;
        self.story.publish_delayed(100 + number, Self::DELAY);
        self.story.publish(200 + number);
    }

    /// Takes all nodes down, for a time in which their clocks advance by only `shown_ms`.
    fn cut(&mut self, shown_ms: i64) {
        // Nothing tells how the hidden time is divided among two starts.
        let first = *self.doubted_from.get_or_insert(self.sent.len());
        self.sent[first..].iter_mut().for_each(|(_, is_known)| *is_known = false);
        self.right_ms += Self::DOWNTIME_MS;
        self.shown_ms += shown_ms;
        let (cluster, nodes) = (&mut self.story.cluster, (1..=self.story.count).map(NodeId));
        nodes.clone().for_each(|node| cluster.kill(node));
        // One after the other, so that they continue from their logs with different times.
        for node in nodes {
            cluster.set_clock(node, self.shown_ms);
            cluster.start(node);
            cluster.pass(if node == NodeId(1) { self.head_start } else { Duration::from_secs(3) });
        }
        cluster.until("healthy", Duration::from_secs(10), |cluster| cluster.is_healthy());
        self.send();
        self.story.cluster.pass(Duration::from_secs(6));
    }

    /// Sets the clocks to `behind_ms` before the true time, and waits until that counts.
    fn correct(&mut self, behind_ms: i64) {
        self.shown_ms = self.right_ms - behind_ms;
        self.story.set_clocks(self.shown_ms);
        self.send();
        self.story.cluster.until("the jump counts", Self::GRACE, |cluster| {
            cluster.node(NodeId(1)).clocks.time().jump().is_none()
        });
        self.story.cluster.pass(Duration::from_secs(2));
    }

    fn wait_for_grace(&mut self) {
        self.story.cluster.pass(Self::GRACE);
        self.doubted_from.take_if(|_| self.shown_ms == self.right_ms);
    }

    /// No age is too high and no delay too short. Those that can be known are right.
    fn check(&mut self, name: &str) {
        let true_ms = self.true_ms();
        let node = self.story.cluster.node(NodeId(1));
        let now = node.context.now.wall;
        let queues = || node.shards().iter().flat_map(|shard| shard.data().queues.values());
        let plain = queues().flat_map(|queue| queue.messages.values()).skip(1);
        let ages = plain.map(|it| now.since(it.published_at));
        let delayed = queues().flat_map(|queue| queue.delayed.values());
        let due = delayed.map(|it| it.timing.as_ref().and_then(|it| it.due_at).unwrap());
        let waited = due.map(|due_at| Self::DELAY - due_at.since(now));
        let counted = Vec::from_iter(ages.zip(waited));
        assert_eq!(counted.len(), self.sent.len(), "{name}");
        for (number, ((age, waited), (sent_ms, is_known))) in
            counted.iter().zip(&self.sent).enumerate()
        {
            for (what, counted) in [("age", age), ("delay", waited)] {
                let error_s = (counted.as_millis() as i64 - (true_ms - sent_ms)) / 1_000;
                let is_right = error_s < 2 && (error_s > -2 || !is_known);
                assert!(is_right, "{name}: the {what} of message {number} is off by {error_s} s");
            }
        }
    }
}

/// What the clocks show of a downtime: never set, reset, a saved time, or too little.
const SHOWN_MS: [i64; 4] = [-DAYS_20, -20_000, 5_000, 200_000];

/// Regression test (promise P7): machines had restored a saved time, and its correction made
/// messages expire that were sent seconds ago.
#[test]
#[ignore = "long"]
fn a_correction_of_clocks_that_hid_a_downtime_counts_for_exactly_what_is_older() {
    for (count, shown_ms) in [1, 3].into_iter().flat_map(|n| SHOWN_MS.map(|shown| (n, shown))) {
        let mut outages = Outages::new(count);
        outages.cut(shown_ms);
        outages.story.restart(1..=count / 3, outages.shown_ms);
        outages.correct(400_000);
        outages.correct(0);
        outages.check(&format!("{count} nodes, {shown_ms} ms, two steps"));

        outages.wait_for_grace();
        outages.cut(shown_ms);
        outages.correct(0);
        outages.check(&format!("{count} nodes, {shown_ms} ms, again"));
    }
}

#[test]
#[ignore = "long"]
fn nothing_ends_early_after_two_starts_with_clocks_that_hide_time() {
    for (first_ms, second_ms) in SHOWN_MS.into_iter().flat_map(|a| SHOWN_MS.map(|b| (a, b))) {
        let mut outages = Outages::new(1);
        outages.cut(first_ms);
        outages.cut(second_ms);
        outages.correct(0);
        outages.check(&format!("{first_ms} ms, then {second_ms} ms"));
    }
}

/// Regression test (promise P7): a node that had been away continued from its old log, and set
/// the time of the others back. The step ahead that followed deleted messages of seconds ago.
#[test]
#[ignore = "long"]
fn a_start_continues_from_the_latest_log_although_a_node_has_an_old_one() {
    let (one, stale, other) = (NodeId(1), NodeId(3), NodeId(2));
    let behind_ms = [(0, DAYS_20), (DAYS_20, DAYS_20), (10_000, 100_000)];
    for (misses_step, (own_ms, stale_ms)) in
        [false, true].into_iter().flat_map(|it| behind_ms.map(|behind| (it, behind)))
    {
        let name = format!("{misses_step}, {own_ms} and {stale_ms} ms behind");
        let mut outages = Outages::new(3);
        outages.story.cluster.kill(stale);
        if misses_step {
            (outages.right_ms, outages.shown_ms) = (Outages::DOWNTIME_MS, -DAYS_20);
            outages.story.restart_some(&[one, other], [-DAYS_20; 2]);
            outages.correct(0);
        }
        (0..2).for_each(|_| outages.wait_for_grace());
        outages.send();
        let (stopped_at, right_ms) = (outages.story.cluster.latest_stamp(), outages.right_ms);
        outages.story.cluster.kill(other);
        outages.story.restart_some(&[stale, one], [right_ms - stale_ms, right_ms - own_ms]);
        outages.story.cluster.start(other);
        outages.send();
        for node in [one, stale] {
            assert!(outages.story.cluster.node(node).context.now.wall > stopped_at, "{name}");
        }
        outages.correct(0);
        outages.check(&name);
    }
}

/// Regression test (promise P7): `clock accept` confirmed the clocks of the start.
#[test]
fn an_accept_around_a_start_lets_no_correction_age_what_is_younger() {
    for is_before in [true, false] {
        let mut outages = Outages::new(1);
        if is_before {
            outages.story.accept();
        }
        outages.cut(5_000);
        if !is_before {
            outages.story.accept();
        }
        outages.correct(0);
        outages.check(&format!("before: {is_before}"));
    }
}

/// Regression test (promise P7): the grace time was over before the cluster ran.
#[test]
#[ignore = "long"]
fn the_grace_time_of_a_start_begins_with_a_majority() {
    for shown_ms in SHOWN_MS {
        let mut outages = Outages::new(3);
        outages.head_start = Outages::GRACE;
        outages.cut(shown_ms);
        outages.correct(0);
        outages.check(&format!("{shown_ms} ms"));
    }
}

/// Regression test (promise P7): what was sent since the start had become older than it.
#[test]
fn a_correction_that_is_taken_back_too_far_and_made_again_ages_nothing_younger() {
    let mut outages = Outages::new(3);
    outages.cut(-DAYS_20);
    outages.correct(0);
    outages.story.set_clocks(-50_000);
    outages.correct(0);
    outages.check("taken back");
}

/// Regression test: the node took the downtime back after it had heard only one other clock.
#[test]
fn a_node_that_boots_late_with_its_saved_time_takes_no_downtime_back() {
    let mut outages = Outages::new(3);
    outages.cut(Outages::DOWNTIME_MS);
    let basis = |story: &mut Aging| story.cluster.node(NodeId(1)).context.doubt.basis;
    let before = basis(&mut outages.story);
    outages.story.restart(3..=3, 0);
    assert_eq!(basis(&mut outages.story), before);
}

/// Three machines that lose power together or alone, and boot with any time that is not ahead.
struct Boots {
    outages: Outages,
    random: u64,
    /// What has happened, for the message of a failure.
    diary: String,
}

impl Boots {
    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        // Knuth's MMIX generator; its high bits are the good ones.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        among[(self.random >> 33) as usize % among.len()]
    }

    fn cluster(&mut self) -> &mut Cluster {
        &mut self.outages.story.cluster
    }

    fn is_up(&mut self, node: NodeId) -> bool {
        self.cluster().hosts[&node].node.is_some()
    }

    fn set(&mut self, node: NodeId, off_ms: i64) {
        self.diary += &format!(", {} at {} s", node.0, (off_ms - self.outages.right_ms) / 1_000);
        self.cluster().set_clock(node, off_ms);
    }

    fn boot(&mut self, node: NodeId) {
        let (right_ms, saved_ms) = (self.outages.right_ms, self.cluster().hosts[&node].off_ms);
        let off_ms =
            self.pick(&[right_ms, saved_ms, saved_ms - 20_000, saved_ms - 200_000, -DAYS_20]);
        self.diary += ", boot";
        self.set(node, off_ms);
        self.cluster().start(node);
    }

    fn kill(&mut self, node: NodeId) {
        if self.is_up(node) {
            self.diary += &format!(", kill {}", node.0);
            self.cluster().kill(node);
        }
    }

    /// Milliseconds by which the cluster's time is behind the true one.
    fn lag_ms(&mut self) -> i64 {
        self.outages.true_ms() - self.cluster().node(NodeId(1)).context.now.wall.0 as i64
    }

    /// Takes all nodes down, and boots node 1 and `other`.
    fn cut(&mut self, other: NodeId) {
        let is_noticed = self.cluster().node(NodeId(1)).context.doubt.jump_ms != 0;
        let unnoticed_ms = if is_noticed { 0 } else { self.lag_ms() };
        Self::NODES.into_iter().for_each(|node| self.kill(node));
        self.outages.right_ms += Outages::DOWNTIME_MS;
        for node in self.pick(&[[NodeId(1), other], [other, NodeId(1)]]) {
            self.boot(node);
            let pause_s = self.pick(&[0, 3, 12]);
            self.cluster().pass(Duration::from_secs(pause_s));
        }
        // Clocks that looked right, and are corrected while no node runs, show a longer downtime.
        let added_ms = (unnoticed_ms - self.lag_ms()).max(0);
        self.outages.sent.iter_mut().for_each(|(sent_ms, _)| *sent_ms -= added_ms);
    }

    /// Corrects all clocks, and lets them count.
    fn accept(&mut self) {
        Self::NODES.into_iter().for_each(|node| self.set(node, self.outages.right_ms));
        self.cluster().pass(Duration::from_secs(12));
        self.diary += ", accept";
        self.outages.story.accept();
    }

    /// One event. Afterwards node 1 and another one run.
    fn step(&mut self) {
        let (node, other) = (self.pick(&Self::NODES), self.pick(&Self::NODES[1..]));
        match self.pick(&["cut", "cut", "away", "boot", "boot", "fix", "fix", "fix", "accept"]) {
            "cut" => self.cut(other),
            "away" if self.is_up(NodeId(2)) && self.is_up(NodeId(3)) => self.kill(other),
            "boot" if !self.is_up(other) => self.boot(other),
            "accept" => self.accept(),
            _ => self.set(node, self.outages.right_ms),
        }
        self.cluster().pass(Duration::from_secs(12));
        self.diary += &format!(", send {}", self.outages.sent.len());
        self.outages.send();
    }
}

/// Regression test: messages expired early after several different orders of boots.
#[test]
#[ignore = "long"]
fn nothing_ends_early_in_any_order_of_boots_with_clocks_that_are_behind() {
    for seed in 10..18 {
        let mut boots = Boots { outages: Outages::new(3), random: seed, diary: String::new() };
        let (name, value) = ("clock.grace".into(), "1h".into());
        boots.outages.story.admin(AdminRequest::SettingSet { name, value });
        (0..7).for_each(|_| boots.step());
        boots.accept();
        boots.cluster().pass(Duration::from_secs(6));
        boots.outages.sent.iter_mut().for_each(|(_, is_known)| *is_known = false);
        boots.outages.check(&format!("seed {seed}{}", boots.diary));
    }
}

#[test]
fn restarts_of_single_nodes_put_no_clock_in_doubt() {
    let mut story = Aging::new(3);
    for node in [1, 2, 3, 1] {
        story.restart(node..=node, 0);
        for shard in story.cluster.node(NodeId(node)).shards() {
            assert_eq!(shard.data().doubt.start, swarmmq_queues::clock::StartClocks::Confirmed);
        }
    }
}

#[test]
#[ignore = "long"]
fn clocks_count_after_the_grace_time_of_a_start_unless_they_were_behind_the_log() {
    let mut outages = Outages::new(3);
    outages.cut(-DAYS_20);
    (0..3).for_each(|_| outages.wait_for_grace());
    assert_eq!(outages.story.days_ahead(), 0);
    let problems = outages.story.cluster.node(NodeId(1)).status().problems;
    assert!(problems.iter().any(|it| it.meaning.ends_with("operator accepts it")), "{problems:?}");
    outages.correct(0);
    outages.check("behind for long");

    outages.cut(Outages::DOWNTIME_MS);
    outages.wait_for_grace();
    outages.story.set_clocks(outages.right_ms + DAYS_20);
    outages.wait_for_grace();
    assert_eq!(outages.story.kept().1, 0, "a later jump is no downtime, and ages everything");
}

/// Regression test: an expired message held up its key until the downtime counted.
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
            let agreed = context.wall_clocks.unwrap();
            assert!(agreed.0.abs_diff(shown) < 1_000, "{off_ms}: {clocks:?}");
        }
    }
}

/// Promises P7 and P8. Found bug: the last reading of a lost node went on voting, so one more wrong
/// clock was a majority.
#[test]
#[ignore = "long"]
fn one_wrong_clock_moves_no_time_whatever_the_clock_of_a_lost_node_was() {
    let offsets = [DAYS_20, -DAYS_20];
    let pairs = offsets.into_iter().chain([0]).flat_map(|a| offsets.map(|b| (a, b)));
    for ((lost_ms, off_ms), is_frozen) in pairs.flat_map(|pair| [(pair, false), (pair, true)]) {
        let mut story = Aging::new(3);
        story.admin(AdminRequest::SettingSet { name: "clock.grace".into(), value: "10s".into() });
        story.cluster.set_clock(NodeId(3), lost_ms);
        story.cluster.pass(Duration::from_secs(6));
        if is_frozen {
            let thawed_at = story.cluster.now.monotonic + Duration::from_hours(1);
            story.cluster.hosts.get_mut(&NodeId(3)).unwrap().next_iteration = thawed_at;
        } else {
            story.cluster.kill(NodeId(3));
        }
        story.count = 2;
        story.cluster.set_clock(NodeId(2), off_ms);
        story.cluster.pass(Duration::from_secs(20));
        assert_eq!((story.kept(), story.days_ahead()), ((1, 1), 0), "{lost_ms}, {off_ms}");
        let problems = story.problems();
        assert!(matches!(&problems[..], [one] if one.contains("of that of node")), "{problems:?}");

        // Both that are left still outvote it.
        story.set_clocks(off_ms);
        story.cluster.pass(Duration::from_secs(10));
        assert_eq!(story.days_ahead(), 20 * off_ms.signum());
    }
}
