//! Trials and experiments in a running cluster: stages, deadlines, harm, crashes and undo.

use swarmmq_admin::{
    settings::Setting,
    trial::{TrialEnd, TrialPlan, Verdict},
};
use swarmmq_protocol::policy::Policy;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HARMLESS: Setting = Setting::Samples(5);

/// A cluster with a producer that sends five messages every 100 ms, without waiting.
struct Loaded {
    cluster: Cluster,
    client: (NodeId, ConnectionId),
    sender: Sender,
    shard: ShardId,
    is_sending: bool,
}

impl Loaded {
    fn new(count: u16) -> Self {
        let mut cluster = without_planner(count);
        cluster.pass(5 * SECOND);
        let mut sender = Sender::new(1);
        let shard = sender.shard("a", None, false);
        let gateway = NodeId(cluster.leader(shard).0 % count + 1);
        let client = cluster.connect(gateway);
        cluster.make(client, "a");
        cluster.publish(client, &mut sender, "a");
        let mut loaded = Self { cluster, client, sender, shard, is_sending: true };
        loaded.pass(3 * SECOND);
        loaded
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / 100 {
            if self.is_sending && self.cluster.hosts[&self.client.0].node.is_some() {
                let sequences = self.sender.next(self.shard, "a", 5);
                let sealed = sequences.map(|it| self.sender.seal(self.shard, "a", None, it, 10));
                let frame = publish(self.shard, sealed);
                self.cluster.send(self.client, &frame);
                self.cluster.take(self.client);
            }
            self.cluster.pass(Duration::from_millis(100));
        }
    }

    fn running(&self) -> Vec<NodeId> {
        let hosts = self.cluster.hosts.iter();
        hosts.filter(|(_, host)| host.node.is_some()).map(|(id, _)| *id).collect()
    }

    fn request(&mut self, request: AdminRequest) -> Option<Code> {
        let client = self.cluster.connect(self.running()[0]);
        administrate(&mut self.cluster, client, request)
    }

    fn start(&mut self, plan: TrialPlan) -> Option<Code> {
        self.request(AdminRequest::TrialStart(Box::new(plan)))
    }

    fn set(&mut self, setting: &Setting) -> Option<Code> {
        let (name, value) = (setting.name().to_owned(), setting.value());
        self.request(AdminRequest::SettingSet { name, value })
    }

    /// The running nodes that use this value.
    fn using(&self, setting: &Setting) -> usize {
        let nodes = self.cluster.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.filter(|node| node.settings().all().contains(setting)).count()
    }

    /// Lets time pass until the trial has ended on all running nodes.
    fn end_within(&mut self, most: Duration) -> TrialEnd {
        for _ in 0..=most.as_millis() / 100 {
            let end =
                |node| self.cluster.hosts[&node].node.as_ref()?.settings_report().trial?.trial.end;
            if let Some(mut all) = self.running().into_iter().map(end).collect::<Option<Vec<_>>>() {
                return all.remove(0);
            }
            self.pass(Duration::from_millis(100));
        }
        panic!(
            "not within {most:?}: {:?}",
            self.cluster.node(self.running()[0]).settings_report().trial
        );
    }
}

fn plan(setting: &Setting, seconds: u32) -> TrialPlan {
    TrialPlan::new(setting, seconds * SECOND, 1)
}

#[test]
fn a_value_reaches_one_node_then_a_minority_then_all_and_leaves_at_its_deadline() {
    let mut it = Loaded::new(5);
    assert_eq!(it.start(plan(&HARMLESS, 10)), None);
    let using = [1, 2, 2, 4].map(|seconds| {
        it.pass(seconds * SECOND);
        it.using(&HARMLESS)
    });
    assert_eq!(using, [1, 2, 5, 5]);
    let end = it.end_within(SECOND);
    assert_eq!(
        (end.finding.verdict, end.is_kept, it.using(&HARMLESS)),
        (Verdict::NoHarm, false, 0)
    );
}

#[test]
fn a_stage_needs_its_share_of_the_time_and_traffic() {
    let mut it = Loaded { is_sending: false, ..Loaded::new(3) };
    it.pass(2 * SECOND);
    it.start(plan(&HARMLESS, 30));
    it.pass(12 * SECOND);
    assert_eq!(it.using(&HARMLESS), 1);
    it.is_sending = true;
    it.pass(3 * SECOND);
    assert_eq!(it.using(&HARMLESS), 3);
}

#[test]
fn a_trial_is_compared_with_the_value_that_the_one_before_has_kept() {
    let [slow, fast] = [150, 0].map(|ms| Setting::WritePause(Duration::from_millis(ms)));
    let mut it = Loaded::new(1);
    it.set(&slow);
    it.pass(30 * SECOND);
    let mut verdict = |setting, seed| {
        it.start(TrialPlan { keeps_if_harmless: true, seed, ..plan(setting, 8) });
        it.end_within(9 * SECOND).finding.verdict
    };
    assert_eq!([verdict(&fast, 1), verdict(&slow, 2)], [Verdict::NoHarm, Verdict::Harmful]);
}

#[test]
fn a_value_stays_if_it_is_confirmed_or_harmless_but_not_without_traffic() {
    let mut it = Loaded::new(3);
    let kept = |setting, seed| TrialPlan { keeps_if_harmless: true, seed, ..plan(setting, 8) };
    it.start(kept(&HARMLESS, 1));
    assert!(it.end_within(9 * SECOND).is_kept && it.using(&HARMLESS) == 3);
    it.is_sending = false;
    it.start(kept(&Setting::Samples(6), 2));
    assert_eq!(it.end_within(9 * SECOND).finding.verdict, Verdict::TooLittle);
    assert_eq!(it.using(&HARMLESS), 3);
    it.start(plan(&Setting::Samples(7), 6));
    let end = |keeps| AdminRequest::TrialEnd { number: 3, keeps };
    assert_eq!(
        [true, true, false].map(|keeps| it.request(end(keeps))),
        [None, None, Some(Code::Exists)]
    );
    it.pass(7 * SECOND);
    assert_eq!(it.using(&Setting::Samples(7)), 3);
    let report = it.cluster.node(NodeId(2)).settings_report();
    assert_eq!(report.previous.last(), Some(&("routing.samples".to_owned(), "5".to_owned())));
    assert_eq!(it.set(&Setting::Samples(8)), None);
    assert_eq!(it.request(end(true)), Some(Code::Exists), "its value is gone");
}

#[test]
fn a_trial_that_is_too_short_to_see_harm_keeps_nothing() {
    let mut it = Loaded::new(3);
    it.start(TrialPlan { keeps_if_harmless: true, ..plan(&HARMLESS, 5) });
    let end = it.end_within(6 * SECOND);
    assert_eq!((end.finding.verdict, end.is_kept), (Verdict::TooLittle, false));
}

#[test]
fn a_second_trial_and_a_change_of_its_setting_are_refused_and_a_repeated_request_is_not() {
    let mut it = Loaded::new(3);
    let silence = Setting::ElectionSilence(2 * SECOND);
    assert_eq!(it.start(plan(&silence, 60)), Some(Code::Limit), "it does not fit the timeout");
    assert_eq!(it.set(&Setting::ElectionTimeout(3 * SECOND)), None);
    assert_eq!([it.start(plan(&silence, 60)), it.start(plan(&silence, 60))], [None, None]);
    assert_eq!(it.start(plan(&HARMLESS, 60)), Some(Code::Exists));
    assert_eq!(it.set(&Setting::ElectionSilence(SECOND)), Some(Code::Exists));
    assert_eq!(it.set(&Setting::ElectionTimeout(SECOND)), Some(Code::Limit), "it may be confirmed");
    assert_eq!(it.set(&HARMLESS), None);
    assert_eq!(it.cluster.node(NodeId(1)).settings_report().trial.unwrap().trial.number, 1);
}

#[test]
fn a_pause_of_writes_is_taken_back_within_ten_seconds() {
    for count in [3, 5] {
        let (mut it, pause) = (Loaded::new(count), Setting::WritePause(Duration::from_millis(150)));
        it.start(plan(&pause, 12));
        let end = it.end_within(10 * SECOND);
        assert!(end.finding.figures.contains("publishes took more than"), "{end:?}");
        assert_eq!((end.finding.verdict, it.using(&pause)), (Verdict::Harmful, 0));
    }
}

#[test]
fn a_policy_that_takes_no_detour_is_taken_back_within_ten_seconds_if_a_link_is_cut() {
    let (mut it, direct) = (Loaded::new(3), Setting::Policy(Policy::StaticHash));
    let leader = it.cluster.leader(it.shard);
    it.cluster.cut(it.client.0, leader);
    it.pass(3 * SECOND);
    it.start(plan(&direct, 15));
    assert_eq!(
        (it.end_within(10 * SECOND).finding.verdict, it.using(&direct)),
        (Verdict::Harmful, 0)
    );
}

#[test]
fn harm_reaches_the_nodes_that_the_value_cuts_off_from_its_witness() {
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        let (mut it, direct) = (Loaded::new(3), Setting::Policy(Policy::StaticHash));
        it.cluster.cut(NodeId(a), NodeId(b));
        it.pass(3 * SECOND);
        it.is_sending = false;
        it.start(plan(&direct, 600));
        it.pass(15 * SECOND);
        let is_harmful = [1, 2, 3].map(|node| {
            let view = it.cluster.node(NodeId(node)).settings_report().trial.unwrap();
            view.finding.verdict == Verdict::Harmful
        });
        assert!(is_harmful == [false; 3] || is_harmful == [true; 3] && it.using(&direct) == 0);
    }
}

#[test]
fn a_value_cannot_be_confirmed_once_harm_was_seen_also_without_a_quorum() {
    let mut it = Loaded::new(3);
    it.start(plan(&HARMLESS, 60));
    it.pass(14 * SECOND);
    it.is_sending = false;
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != it.client.0).collect();
    others.iter().for_each(|node| it.cluster.kill(*node));
    it.pass(10 * SECOND);
    others.iter().for_each(|node| it.cluster.start(*node));
    // As a client does, which repeats its request until there is a leader.
    let mut responses = (0..500).map(|_| {
        it.cluster.pass(Duration::from_millis(10));
        it.request(AdminRequest::TrialEnd { number: 1, keeps: true })
    });
    assert_eq!(responses.find(|code| *code != Some(Code::NotLeader)), Some(Some(Code::Exists)));
}

#[test]
fn a_value_that_destroys_the_quorum_is_gone_at_the_deadline_and_the_cluster_serves_again() {
    for is_sending in [true, false] {
        let mut it = Loaded { is_sending, ..Loaded::new(3) };
        let pause = Setting::WritePause(Duration::from_millis(1_250));
        assert_eq!(it.start(plan(&pause, 15)), Some(Code::Limit));
        assert_eq!(it.start(TrialPlan { is_drill: true, ..plan(&pause, 15) }), None);
        assert_eq!(
            it.request(AdminRequest::TrialEnd { number: 1, keeps: true }),
            Some(Code::Exists)
        );
        it.pass(15 * SECOND);
        assert_eq!(it.using(&pause), 0);
        assert!(!it.end_within(5 * SECOND).is_kept);
        it.cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    }
}

#[test]
fn without_any_other_node_each_one_goes_back_by_itself_whatever_its_wall_clock_shows() {
    let mut it = Loaded::new(3);
    it.start(plan(&HARMLESS, 5));
    it.pass(2 * SECOND);
    it.is_sending = false;
    [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(a, b)| it.cluster.cut(NodeId(a), NodeId(b)));
    it.cluster.hosts.values_mut().for_each(|host| host.off_ms = -30_000);
    it.pass(2 * SECOND);
    assert_eq!(it.using(&HARMLESS), 3);
    it.pass(SECOND);
    assert_eq!(it.using(&HARMLESS), 0);
}

#[test]
fn a_node_that_was_cut_off_takes_the_confirmed_value_when_contact_returns() {
    let mut it = Loaded::new(3);
    it.start(plan(&HARMLESS, 6));
    it.pass(2 * SECOND);
    it.is_sending = false;
    [1, 2].into_iter().for_each(|other| it.cluster.cut(NodeId(other), NodeId(3)));
    assert_eq!(it.request(AdminRequest::TrialEnd { number: 1, keeps: true }), None);
    it.pass(5 * SECOND);
    assert_eq!(it.using(&HARMLESS), 2);
    [1, 2].into_iter().for_each(|other| it.cluster.link(NodeId(other), NodeId(3)));
    it.pass(3 * SECOND);
    assert_eq!(it.using(&HARMLESS), 3);
}

#[test]
fn a_restarted_node_uses_the_old_value_and_a_trial_that_all_have_left_keeps_nothing() {
    let mut it = Loaded::new(3);
    it.start(TrialPlan { keeps_if_harmless: true, ..plan(&HARMLESS, 20) });
    it.pass(6 * SECOND);
    it.is_sending = false;
    for node in 1..=3 {
        it.cluster.kill(NodeId(node));
        it.cluster.start(NodeId(node));
        it.pass(2 * SECOND);
        assert_eq!(it.using(&HARMLESS), usize::from(3 - node));
    }
    let end = it.end_within(9 * SECOND);
    assert_eq!((end.is_kept, end.finding.verdict), (false, Verdict::TooLittle), "{end:?}");
}

#[test]
#[ignore = "long"]
fn whichever_node_is_killed_at_whichever_step_one_value_is_left() {
    let settings = [HARMLESS, Setting::TraceSample(7)];
    for (setting, second) in settings.iter().flat_map(|it| [0, 1, 3, 4].map(|second| (it, second)))
    {
        let mut it = Loaded::new(3);
        it.start(TrialPlan { keeps_if_harmless: second % 2 == 0, ..plan(setting, 5) });
        it.pass(second * SECOND + SECOND / 2);
        let killed = if second == 1 {
            it.cluster.leader(it.shard)
        } else {
            it.cluster.leader(ShardId::CLUSTER)
        };
        it.is_sending = killed != it.client.0;
        it.cluster.kill(killed);
        it.pass(SECOND);
        it.cluster.start(killed);
        let end = it.end_within(8 * SECOND);
        assert_eq!(it.using(setting), if end.is_kept { 3 } else { 0 }, "{setting} at {second} s");
    }
}

#[test]
#[ignore = "long"]
fn an_experiment_alternates_all_nodes_and_finds_the_faster_value_in_eight_pairs() {
    let (mut it, pause) = (Loaded::new(3), Setting::WritePause(Duration::from_millis(15)));
    assert_eq!(it.set(&Setting::WritePause(Duration::from_millis(150))), None);
    it.pass(3 * SECOND);
    let plan = TrialPlan { window_ms: Some(6_000), ..plan(&pause, 600) };
    assert_eq!(it.start(plan.clone()), None);
    for window in 0..4 {
        it.pass(3 * SECOND);
        assert_eq!(it.using(&pause), if plan.is_new_in(window) { 3 } else { 0 });
        it.pass(3 * SECOND);
    }
    let end = it.end_within(80 * SECOND);
    assert_eq!((end.finding.verdict, end.is_kept, it.using(&pause)), (Verdict::Better, false, 0));
    assert!(end.finding.figures.ends_with("in 8 pairs"), "{end:?}");
}

#[test]
fn a_longer_election_timeout_delays_the_replacement_of_an_idle_leader() {
    let replaced_after = |timeout| {
        let mut it = Loaded { is_sending: false, ..Loaded::new(3) };
        it.set(&Setting::ElectionTimeout(timeout));
        it.pass(3 * SECOND);
        let (shard, old) = (it.shard, it.cluster.leader(it.shard));
        let began = it.cluster.now.monotonic;
        it.cluster.hosts.get_mut(&old).unwrap().next_iteration = began + 60 * SECOND;
        it.cluster.until("a new leader", 20 * SECOND, |cluster| {
            let others = cluster.hosts.iter().filter(|(id, _)| **id != old);
            others.filter_map(|(_, host)| host.node.as_ref()?.shard(shard)).any(Shard::is_serving)
        });
        it.cluster.now.monotonic.since(began)
    };
    assert!(replaced_after(Duration::from_millis(600)) < 2 * SECOND);
    assert!((3 * SECOND..9 * SECOND).contains(&replaced_after(4 * SECOND)));
}
