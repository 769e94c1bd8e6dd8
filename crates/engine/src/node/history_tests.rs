//! The history of a cluster: what is recorded, where it can be read, traces, and overrides.

use swarmmq_admin::{
    history::{self as events, Event as Recorded, Filter, Kind, Space, TraceStep},
    overrides::OverrideChange,
    settings::HistorySettings,
};
use swarmmq_overlay::routing::replay::{Rules, replay};
use swarmmq_protocol::policy::Policy;
use swarmmq_replica::journal::{Command, EventBatch};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    fn events(&mut self, node: u16, kinds: &[Kind]) -> Vec<Recorded> {
        self.hosts.get_mut(&NodeId(node)).unwrap().journal.events(&Filter::of(kinds)).unwrap()
    }

    /// The first event in the journal of `node` that contains `words`.
    fn event(&mut self, node: u16, words: &str) -> Recorded {
        let all = self.events(node, &Kind::timeline());
        let texts: Vec<String> = all.iter().map(|event| event.body.to_string()).collect();
        all[texts
            .iter()
            .position(|text| text.contains(words))
            .unwrap_or_else(|| panic!("no {words:?} in {texts:#?}"))]
        .clone()
    }

    fn administrate(&mut self, node: u16, request: AdminRequest) -> Frame {
        let client = self.connect(NodeId(node));
        self.request(client, &Frame::Admin(swarmmq_admin::frame::Admin(request)))
    }

    fn set(&mut self, node: u16, name: &str, value: &str) -> Frame {
        self.administrate(
            node,
            AdminRequest::SettingSet { name: name.to_owned(), value: value.to_owned() },
        )
    }

    /// Returns whether the change was accepted.
    fn restrict(&mut self, node: u16, change: OverrideChange) -> bool {
        matches!(
            self.administrate(node, AdminRequest::Override(Some(change))),
            Frame::AdminReply(_)
        )
    }

    /// On how many running nodes `subject` is restricted.
    fn restricting(&self, subject: Subject) -> usize {
        self.hosts
            .values()
            .filter_map(|host| host.node.as_ref())
            .filter(|node| node.context.restricted.contains(&subject))
            .count()
    }

    fn path_between(&mut self, from: u16, to: u16) -> String {
        events::path_text(self.node(NodeId(from)).overlay().path(NodeId(to)).unwrap_or_default())
    }
}

fn settled(count: u16) -> Cluster {
    let mut cluster = healthy(count);
    cluster.pass(6 * SECOND);
    cluster
}

fn on(subject: Subject, seconds: u64) -> OverrideChange {
    OverrideChange { subject, is_on: true, duration_ms: Some(seconds * 1_000), resolves: false }
}

#[test]
fn a_node_that_joins_later_has_the_history_of_one_that_is_gone() {
    let mut cluster = settled(3);
    let leader = cluster.leader(ShardId(0));
    cluster.set(leader.0, "consumer.lease_max", "1h");
    cluster.kill(leader);
    cluster.pass(2 * SECOND);
    cluster.add(4, 7);
    cluster.pass(2 * SECOND);
    cluster.event(4, "consumer.lease_max changed: 12h -> 1h");
    let command = cluster.event(4, "setting set consumer.lease_max=1h");
    let election =
        cluster.event(4, &format!("leads shard 0 after node {}: the leader's process", leader.0));
    assert!(command.node() == leader && command.happened_before(&election));
    assert!(cluster.events(4, &[Kind::Detail]).iter().any(|event| event.time < command.time));
}

#[test]
fn a_node_that_returns_after_a_long_outage_has_no_lossy_link() {
    let mut cluster = settled(3);
    cluster.kill(NodeId(3));
    cluster.pass(22 * SECOND);
    cluster.start(NodeId(3));
    cluster.pass(5 * SECOND);
    let links = cluster.events(1, &[Kind::Link]);
    let texts: Vec<String> = links.iter().map(|event| event.body.to_string()).collect();
    assert!(
        texts.last().unwrap().ends_with("works") && !texts.concat().contains("loses"),
        "{texts:#?}"
    );
}

#[test]
fn a_wrong_clock_is_shown_and_spoils_no_time() {
    let mut cluster = settled(3);
    cluster.kill(NodeId(3));
    cluster.hosts.get_mut(&NodeId(3)).unwrap().off_ms = 86_400_000;
    cluster.start(NodeId(3));
    cluster.pass(3 * SECOND);
    assert!(cluster.event(1, "start 3 on this disk").clock_ahead_ms.abs_diff(86_400_000) < 100);
    assert!(cluster.events(1, Kind::ALL).iter().all(|event| event.time.wall() <= cluster.now.wall));
}

#[test]
fn a_message_that_fails_is_traced_from_its_gateway_on() {
    let mut cluster = settled(3);
    cluster.set(1, "history.trace_sample", "0");
    let (producer, consumer, mut sender) =
        (cluster.connect(NodeId(2)), cluster.connect(NodeId(3)), Sender::new(1));
    cluster.make(producer, "a");
    cluster.join(consumer, "a", "g", 1, 10);
    let nack = SettleAction::Nack { delay: Some(Duration::from_millis(1)) };
    for actions in [vec![SettleAction::Ack], vec![nack, SettleAction::DeadLetter]] {
        cluster.publish(producer, &mut sender, "a");
        for action in actions {
            cluster.pass(SECOND / 5);
            let items = cluster.deliveries(consumer);
            cluster.request(consumer, &settle(1, &[&items[0]], action));
        }
    }
    cluster.pass(SECOND);
    let all = cluster.events(1, &[Kind::Trace, Kind::Sample]);
    let traces: Vec<_> = all.iter().filter_map(|event| event.body.trace()).collect();
    let steps: Vec<_> =
        traces.iter().map(|trace| (trace.step, trace.delivery.unwrap().attempt)).collect();
    assert_eq!(
        steps,
        [(TraceStep::Refused, 1), (TraceStep::Delivered, 2), (TraceStep::DeadLettered, 2)]
    );
    for trace in traces {
        assert_eq!(
            (trace.id.unwrap().sequence.0, trace.gateway, trace.delivery.unwrap().gateway),
            (2, Some(NodeId(2)), NodeId(3))
        );
    }
    cluster.event(1, "deliveries to group g of a failed: 1 refused");
}

#[test]
fn a_replay_with_direct_links_only_shows_how_long_a_cut_would_have_lasted() {
    let mut cluster = settled(3);
    cluster.cut(NodeId(1), NodeId(2));
    cluster.pass(5 * SECOND);
    cluster.link(NodeId(1), NodeId(2));
    cluster.pass(4 * SECOND);
    let costs = cluster.events(3, &[Kind::Costs]);
    assert_eq!(replay(&costs, Rules::default()).differences, 0);
    let direct = replay(&costs, Rules { policy: Some(Policy::StaticHash), ..Rules::default() });
    let (ran, replayed) = direct.routes[&(NodeId(1), NodeId(2))];
    assert_eq!((ran.broken.as_secs(), replayed.broken.as_secs()), (0, 5));
}

#[test]
fn an_avoided_node_leads_nothing_and_an_avoided_link_is_the_last_resort() {
    let mut cluster = settled(3);
    assert!(cluster.restrict(3, on(Subject::link(NodeId(1), NodeId(2)), 60)));
    cluster.until("a detour", SECOND, |cluster| cluster.path_between(1, 2) == "1-3-2");
    let leader = cluster.leader(ShardId(0));
    assert!(
        cluster.restrict(1, on(Subject::Placement, 3))
            && cluster.restrict(1, on(Subject::Node(leader), 60))
    );
    cluster.pass(2 * SECOND);
    assert_eq!(cluster.leader(ShardId(0)), leader, "placement is paused");
    cluster.until("it leads nothing", 5 * SECOND, |cluster| {
        !cluster.node(leader).shards().iter().any(Shard::is_leader)
    });
    cluster.event(2, "an operator avoids this node");
    cluster.kill(NodeId(3));
    cluster.until("the avoided link", SECOND, |cluster| cluster.path_between(1, 2) == "1-2");
    assert!(!cluster.restrict(1, on(Subject::Node(NodeId(9)), 60)));
}

#[test]
fn the_override_of_a_removed_node_is_no_problem() {
    let mut cluster = settled(4);
    assert!(cluster.restrict(1, on(Subject::Node(NodeId(4)), 3_600)));
    let is_listed = |cluster: &mut Cluster| {
        format!("{:?}", cluster.node(NodeId(1)).status()).contains("avoided")
    };
    assert!(is_listed(&mut cluster));
    cluster.administrate(1, AdminRequest::NodeRemove { node: NodeId(4) });
    cluster.until("it is not listed", 10 * SECOND, |cluster| !is_listed(cluster));
}

#[test]
fn frozen_routes_change_only_when_they_break() {
    let mut cluster = settled(3);
    cluster.restrict(1, on(Subject::Routes, 8));
    cluster.cut(NodeId(1), NodeId(2));
    cluster.pass(SECOND);
    cluster.link(NodeId(1), NodeId(2));
    cluster.pass(6 * SECOND);
    assert_eq!(cluster.path_between(1, 2), "1-3-2");
    cluster.until("the direct link", 4 * SECOND, |cluster| cluster.path_between(1, 2) == "1-2");
    assert_eq!(replay(&cluster.events(3, &[Kind::Costs]), Rules::default()).differences, 0);
}

#[test]
fn contradicting_overrides_stay_side_by_side_until_an_operator_decides() {
    let mut cluster = settled(3);
    let (freeze, thaw) =
        (on(Subject::Routes, 3), OverrideChange { is_on: false, ..on(Subject::Routes, 3) });
    [2, 3].into_iter().for_each(|other| cluster.cut(NodeId(1), NodeId(other)));
    assert!(cluster.restrict(1, freeze) && cluster.restrict(2, thaw));
    assert_eq!(cluster.restricting(Subject::Routes), 1);
    [2, 3].into_iter().for_each(|other| cluster.link(NodeId(1), NodeId(other)));
    cluster.pass(5 * SECOND);
    assert_eq!(cluster.restricting(Subject::Routes), 3);
    let set = cluster.events(3, &[Kind::Override]);
    assert!(set.len() == 2 && !set[0].happened_before(&set[1]) && !set[1].happened_before(&set[0]));
    assert!(cluster.node(NodeId(3)).status().problems[0].kind == ProblemKind::OverrideConflict);
    assert!(
        !cluster.restrict(3, thaw)
            && cluster.restrict(3, OverrideChange { resolves: true, ..thaw })
    );
    assert_eq!(
        (cluster.restricting(Subject::Routes), cluster.node(NodeId(1)).status().problems),
        (0, vec![])
    );
}

#[test]
fn overrides_survive_a_restart_and_end_only_with_a_quorum() {
    let mut cluster = settled(3);
    [2, 3].into_iter().for_each(|node| cluster.kill(NodeId(node)));
    cluster.pass(3 * SECOND);
    let kept = [Subject::Node(NodeId(3)), Subject::link(NodeId(1), NodeId(3))];
    assert!(cluster.restrict(1, on(Subject::Placement, 1)));
    assert!(kept.iter().all(|subject| {
        cluster.restrict(1, OverrideChange { duration_ms: None, ..on(*subject, 0) })
    }));
    cluster.kill(NodeId(1));
    cluster.start(NodeId(1));
    cluster.pass(3 * SECOND);
    assert_eq!(cluster.restricting(Subject::Placement), 1);
    cluster.start(NodeId(2));
    cluster.pass(6 * SECOND);
    assert_eq!((cluster.restricting(Subject::Placement), cluster.restricting(kept[0])), (0, 2));
    cluster.event(2, "routing.avoid changed: 3 -> 3,1-3");
    cluster.set(2, "routing.avoid", "none");
    cluster.until("the setting decides", SECOND, |cluster| cluster.restricting(kept[0]) == 0);
}

#[test]
fn only_a_later_change_of_the_setting_ends_an_override() {
    let mut cluster = settled(3);
    cluster.set(1, "routing.frozen", "true");
    cluster.pass(SECOND);
    cluster.set(1, "routing.frozen", "false");
    (1..=3).for_each(|node| cluster.kill(NodeId(node)));
    cluster.start(NodeId(2));
    assert!(cluster.restrict(2, on(Subject::Routes, 3_600)));
    [3, 1].into_iter().for_each(|node| cluster.start(NodeId(node)));
    cluster.pass(6 * SECOND);
    assert_eq!(cluster.restricting(Subject::Routes), 3);
    cluster.set(1, "routing.frozen", "true");
    cluster.set(1, "routing.frozen", "false");
    cluster.event(1, "ended, because its setting was changed");
    assert_eq!(
        cluster
            .events(1, &[Kind::Setting])
            .iter()
            .filter(|it| it.body.to_string().contains("frozen"))
            .count(),
        4
    );
    assert!(format!("{:?}", cluster.set(1, "routing.avoid", "77")).contains("not a member"));
    cluster
        .until("the setting decides", SECOND, |cluster| cluster.restricting(Subject::Routes) == 0);
}

#[test]
fn an_override_that_became_a_setting_still_conflicts_with_a_concurrent_one() {
    for is_on in [false, true] {
        let mut cluster = settled(3);
        let keep = |is_on| OverrideChange { is_on, duration_ms: None, ..on(Subject::Routes, 0) };
        [2, 3].into_iter().for_each(|other| cluster.cut(NodeId(1), NodeId(other)));
        cluster.pass(3 * SECOND);
        assert!(cluster.restrict(1, keep(!is_on)) && cluster.restrict(2, keep(is_on)));
        cluster.pass(3 * SECOND);
        cluster.event(2, "the override of routes");
        [2, 3].into_iter().for_each(|other| cluster.link(NodeId(1), NodeId(other)));
        cluster.pass(3 * SECOND);
        assert_eq!(cluster.restricting(Subject::Routes), 3);
        assert!(cluster.restrict(3, OverrideChange { resolves: true, ..keep(false) }));
        cluster.pass(2 * SECOND);
        assert_eq!(cluster.restricting(Subject::Routes), 0);
    }
}

#[test]
fn the_minority_neither_undoes_a_setting_nor_claims_to_know_all_events() {
    let mut cluster = settled(3);
    [2, 3].into_iter().for_each(|other| cluster.cut(NodeId(1), NodeId(other)));
    cluster.pass(3 * SECOND);
    assert!(
        cluster.restrict(
            1,
            OverrideChange { is_on: false, duration_ms: None, ..on(Subject::Routes, 0) }
        )
    );
    cluster.set(2, "routing.frozen", "true");
    let query = events::Query { filter: Filter::of(&[Kind::Setting]), cursor: Default::default() };
    assert!(
        format!("{:?}", cluster.administrate(1, AdminRequest::History(Box::new(query))))
            .contains("nodes [2, 3]")
    );
    [2, 3].into_iter().for_each(|other| cluster.link(NodeId(1), NodeId(other)));
    cluster.pass(3 * SECOND);
    assert_eq!(cluster.restricting(Subject::Routes), 3);
    cluster.event(3, "contradict");
}

#[test]
fn an_override_of_a_lone_node_with_a_wrong_clock_and_a_full_disk_expires_and_is_recorded() {
    let mut cluster = settled(3);
    (1..=3).for_each(|node| cluster.kill(NodeId(node)));
    let host = cluster.hosts.get_mut(&NodeId(3)).unwrap();
    (host.off_ms, host.journal.files().is_full) = (9_000_000, true);
    cluster.start(NodeId(3));
    cluster.pass(2 * SECOND);
    assert!(cluster.restrict(3, on(Subject::Routes, 5)));
    [1, 2].into_iter().for_each(|node| cluster.start(NodeId(node)));
    cluster.pass(3 * SECOND);
    cluster.hosts.get_mut(&NodeId(3)).unwrap().journal.files().is_full = false;
    cluster.pass(12 * SECOND);
    assert_eq!(cluster.restricting(Subject::Routes), 0);
    cluster.event(1, "override routes on");

    cluster.kill(NodeId(3));
    cluster.hosts.get_mut(&NodeId(3)).unwrap().journal.files().files.remove("overrides");
    cluster.start(NodeId(3));
    cluster.pass(2 * SECOND);
    cluster.event(1, "damaged or missing");
}

#[test]
fn overrides_that_cannot_be_saved_or_read_are_reported() {
    let mut cluster = settled(3);
    let mut warns = |is_full, change| {
        cluster.hosts.get_mut(&NodeId(1)).unwrap().journal.files().is_full = is_full;
        format!("{:?}", cluster.administrate(1, AdminRequest::Override(change)))
            .contains("cannot save")
    };
    assert!(warns(true, Some(on(Subject::Routes, 60))) && !warns(false, None));
    cluster.kill(NodeId(1));
    let files = &mut cluster.hosts.get_mut(&NodeId(1)).unwrap().journal.files().files;
    files.retain(|name, _| name == "overrides");
    files.get_mut("overrides").unwrap()[9] ^= 1;
    cluster.start(NodeId(1));
    cluster.pass(2 * SECOND);
    cluster.event(2, "overrides of this node are damaged");
    cluster.event(2, "changes-* were missing");
    assert_eq!(cluster.restricting(Subject::Routes), 3);
}

#[test]
fn a_journal_gets_what_it_dropped_as_soon_as_its_disk_has_space() {
    let mut cluster = settled(3);
    let counts = [(10, 21), (1 << 40, 2)].map(|(free_bytes, seconds)| {
        cluster.input(NodeId(3), Input::DiskSpace { free_bytes });
        cluster.pass(seconds * SECOND);
        [1, 3].map(|node| cluster.events(node, &[Kind::Measurement]).len())
    });
    assert!(counts[0][1] < counts[0][0] && counts[1][1] == counts[1][0], "{counts:?}");
}

/// Regression test: each shard filled its list of arrivals for hours.
#[test]
fn a_leader_remembers_where_messages_came_from_only_while_they_are_stored() {
    let mut cluster = settled(3);
    cluster.set(1, "history.trace_sample", "0");
    let (clients, mut sender) = ([2, 3].map(|it| cluster.connect(NodeId(it))), Sender::new(1));
    cluster.make(clients[0], "a");
    (0..4).for_each(|at| _ = cluster.publish(clients[at % 2], &mut sender, "a"));
    let leader = cluster.leader(sender.shard("a", None, false));
    let remembered = |cluster: &mut Cluster| {
        cluster.pass(11 * SECOND);
        cluster.node(leader).shards().iter().map(|it| it.tracer.arrival_count()).sum::<usize>()
    };
    assert_eq!(remembered(&mut cluster), 4);
    cluster.join(clients[0], "a", "g", 1, 10);
    cluster.pass(SECOND / 5);
    let items = cluster.deliveries(clients[0]);
    cluster.request(clients[0], &settle(1, &[&items[0], &items[1], &items[2]], SettleAction::Ack));
    assert_eq!(remembered(&mut cluster), 1);
    cluster.request(clients[0], &settle(1, &[&items[3]], SettleAction::DeadLetter));
    assert_eq!(remembered(&mut cluster), 1, "a dead letter can be redriven");
    let event = cluster.events(1, &[Kind::Trace]).pop().unwrap();
    let trace = event.body.trace().unwrap();
    assert_eq!((trace.step, trace.gateway), (TraceStep::DeadLettered, Some(NodeId(3))));
}

#[test]
fn a_message_that_is_held_during_an_election_is_traced_by_its_id() {
    let mut cluster = settled(3);
    let mut sender = Sender::new(1);
    let leader = cluster.leader(sender.shard("a", None, false));
    let gateway = leader.0 % 3 + 1;
    let (producer, consumer) = (cluster.connect(NodeId(gateway)), cluster.connect(NodeId(gateway)));
    cluster.make(producer, "a");
    cluster.join(consumer, "a", "g", 1, 10);
    cluster.publish(producer, &mut sender, "a");
    cluster.pass(SECOND / 5);
    let items = cluster.deliveries(consumer);
    cluster.kill(leader);
    cluster.pass(2 * SECOND);
    cluster.request(consumer, &settle(1, &[&items[0]], SettleAction::Ack));
    cluster.pass(SECOND);
    let event = cluster.events(gateway, &[Kind::Trace]).pop().unwrap();
    let trace = event.body.trace().unwrap();
    assert!(trace.id.is_some() && trace.delivery.unwrap().is_reclaimed, "{trace:?}");
}

/// Five nodes record a quiet minute and an incident. A journal gets copies of both for 30 days.
#[test]
#[ignore = "long"]
fn thirty_days_with_a_daily_incident_fit_and_keep_all_rare_events() {
    let mut cluster = settled(5);
    let mut during = |what: &dyn Fn(&mut Cluster)| {
        let since = cluster.now.wall;
        what(&mut cluster);
        cluster.pass(60 * SECOND);
        cluster
            .events(1, Kind::ALL)
            .into_iter()
            .filter(|event| event.time.wall() > since)
            .collect::<Vec<_>>()
    };
    let incident = during(&|cluster| {
        cluster.kill(NodeId(3));
        cluster.pass(20 * SECOND);
        cluster.start(NodeId(3));
    });
    let quiet = during(&|_| ());
    let (mut journal, mut numbers) = (Journal::new(MemoryFiles::default()), BTreeMap::new());
    journal.handle(Command::Open(config().cluster, incident[0].id.process), &mut Vec::new());
    for minute in 0..30 * 24 * 60 {
        let time = WallTime(minute * 60_000);
        let copy = |event: &Recorded| {
            let number = numbers.entry((event.id.process, event.body.kind().space())).or_insert(0);
            *number += 1;
            let id = events::EventId { sequence: minute << 20 | event.id.sequence, ..event.id };
            EventBatch::new(
                *number - 1,
                &[Recorded { id, time: events::HybridTime::at(time), ..event.clone() }],
            )
        };
        let batches =
            if minute % (24 * 60) == 0 { &incident } else { &quiet }.iter().map(copy).collect();
        journal.handle(Command::Append(batches), &mut Vec::new());
        if minute % 600 == 0 {
            journal.handle(
                Command::Maintain {
                    time,
                    settings: Some(HistorySettings::default()),
                    is_disk_full: false,
                },
                &mut Vec::new(),
            );
        }
    }
    let bytes: usize = journal.files().files.values().map(Vec::len).sum();
    let rare =
        incident.iter().filter(|event| event.body.kind().space() <= Space::Incidents).count();
    eprintln!("30 days: {} MB, {rare} rare events per incident", bytes / 1_000_000);
    assert!(bytes < 256_000_000 && rare > 20);
    assert_eq!(journal.events(&Filter::of(&Kind::timeline())).unwrap().len(), 30 * rare);
}

#[test]
fn a_problem_that_gives_way_to_a_worse_one_is_solved_only_when_that_one_is() {
    let solved = |cluster: &mut Cluster| -> Vec<String> {
        let events = cluster.events(1, &[Kind::Problem]).into_iter();
        let own = events.filter(|event| event.node() == NodeId(1));
        own.map(|event| event.body.to_string()).filter(|it| it.starts_with("solved")).collect()
    };
    let mut cluster = settled(3);
    for node in [3, 2] {
        cluster.kill(NodeId(node));
        cluster.pass(5 * SECOND);
    }
    cluster.event(1, "nodes 2, 3 cannot be reached");
    assert_eq!(solved(&mut cluster), [""; 0]);
    [2, 3].into_iter().for_each(|node| cluster.start(NodeId(node)));
    cluster.pass(8 * SECOND);
    assert!(solved(&mut cluster).contains(&"solved: node 3 cannot be reached".to_owned()));
}

#[test]
fn a_group_that_expires_is_recorded_with_its_rule_and_its_unread_messages() {
    use swarmmq_admin::group::{GroupRequest, Lifetime};
    let mut cluster = settled(3);
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let lifetime = Lifetime::Idle(10 * SECOND);
    let create = GroupRequest::Create { address, group, start: None, lifetime };
    cluster.administrate(1, AdminRequest::Group(create));
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    cluster.publish(client, &mut sender, "a");
    cluster.publish(client, &mut sender, "a");
    cluster.pass(13 * SECOND);
    cluster.event(2, "group g of a expired: it had no consumer for 10s");
    cluster.event(2, "skipped 2 messages for group g of a, and deleted 0,");
    assert_eq!(cluster.events(3, &[Kind::Deleted]).len(), 1);
}

/// Promise P8. Found bug: the refusal of one shard hid that another may commit the change, and the
/// history called every change with an unknown outcome refused.
#[test]
fn a_change_that_one_shard_may_still_commit_is_not_called_refused() {
    let mut cluster = healthy(3);
    cluster.pass(10 * SECOND);
    let (gateway, address) = (cluster.leader(ShardId(0)), Address::parse("a").unwrap());
    assert!((1..SHARDS).any(|shard| cluster.leader(ShardId(shard)) != gateway));
    let client = cluster.connect(gateway);
    cluster.make_spread(client, "a", Order::Key);
    (1..=3).map(NodeId).filter(|it| *it != gateway).for_each(|it| cluster.kill(it));
    let purge = AdminRequest::AddressPurge { address, dry_run: false };
    let Frame::Response(response) = cluster.request(client, &Frame::Admin(Admin(purge))) else {
        panic!("no shard has a majority")
    };
    assert_eq!(response.outcome, Outcome::Unknown);
    cluster.pass(SECOND);
    let event = cluster.event(gateway.0, "address purge a");
    assert!(event.body.to_string().ends_with("address purge a (outcome unknown)"), "{event:?}");
    assert_eq!(cluster.events(gateway.0, &[Kind::Refused]), []);
}
