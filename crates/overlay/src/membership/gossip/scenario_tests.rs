//! Scenarios of gossip in a small cluster, and the limits of what a lying node can do.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};
use swarmmq_protocol::{
    id::NodeId,
    limits::NODES_MAX,
    mac::{DualKey, MacKey},
};

use super::simulated_network::{CLUSTER, Testbed, known_peers, node, report_with, secret};
use crate::{
    datagram::{DatagramError, Entry, Gossiped, Header, ProcessId, cluster_tag, seal},
    membership::{
        failure_detector::Verdict,
        signed_reports::{
            Accusation, Accusations, LinkReport, Load, Report, ReportContent, SignedAccusations,
            SignedReport,
        },
    },
};

fn sealed(count: usize) -> Testbed {
    let mut bed = Testbed::new(count, 1);
    bed.seals = true;
    bed.run_for(Duration::from_secs(1));
    bed
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn nodes_that_start_know_each_other_within_a_second() {
    let bed = sealed(5);
    for machine in &bed.machines {
        assert_eq!(machine.gossip.reports().count(), 5);
        assert!((0..5).all(|other| machine.gossip.heard_at(node(other)).is_some()));
        assert_eq!(machine.gossip.counters().refused, [0; 10]);
    }
    assert!(bed.all_alive());
}

#[test]
fn an_urgent_report_reaches_all_nodes_at_once_and_others_are_collected() {
    let mut bed = sealed(5);
    let load = |lag_us| Load { lag_us, ..Load::default() };
    let now = bed.now;
    bed.machines[0].gossip.set_report(now, report_with(load(1)), true);
    bed.poll(0);
    bed.run_for(ms(4));
    for machine in &bed.machines {
        assert_eq!(machine.gossip.report(node(0)).unwrap().load.lag_us, 1);
    }
    for lag in 2..200 {
        let now = bed.now;
        bed.machines[0].gossip.set_report(now, report_with(load(lag)), false);
        bed.run_for(ms(10));
    }
    bed.run_for(ms(700));
    let report = bed.machines[3].gossip.report(node(0)).unwrap();
    assert_eq!(report.load.lag_us, 199);
    assert!((5..=7).contains(&report.version), "{} versions in two seconds", report.version);
    let version = report.version;
    let now = bed.now;
    bed.machines[0].gossip.set_report(now, report_with(load(199)), true);
    assert_eq!(bed.machines[0].gossip.report(node(0)).unwrap().version, version, "nothing new");
}

#[test]
fn all_nodes_notice_a_crash_and_a_restart() {
    let mut bed = sealed(5);
    bed.crash(2);
    bed.run_for(ms(1500));
    assert!(bed.all_believe(2, Verdict::Dead));
    bed.run_for(ms(5000));
    bed.start(2);
    bed.run_for(ms(300));
    assert!(bed.all_alive());
}

/// The datagrams were numbered from 1 again, and the receivers took them for recordings until the
/// counter had caught up.
#[test]
fn a_node_that_forgets_others_briefly_is_heard_once_it_knows_them_again() {
    let mut bed = sealed(5);
    bed.run_for(ms(5000));
    let now = bed.now;
    bed.machines[2].gossip.set_known_peers(now, &std::collections::BTreeMap::new());
    bed.machines[2].gossip.set_known_peers(now, &known_peers(5));
    bed.run_for(ms(1000));
    for machine in &bed.machines {
        assert_eq!(machine.gossip.counters().refused, [0; 10]);
    }
    assert!(bed.all_alive());
}

#[test]
fn a_node_whose_host_refuses_connections_is_dead_at_once() {
    let mut bed = sealed(5);
    bed.crash(2);
    bed.refuse(2);
    bed.run_for(ms(20));
    assert!(bed.all_believe(2, Verdict::Dead));
}

#[test]
fn a_pause_of_three_hundred_milliseconds_makes_no_node_suspect() {
    for seed in 1..=20 {
        let mut bed = Testbed::new(5, seed);
        bed.loss_permille = 50 * (seed % 3);
        bed.run_for(ms(5_000));
        for paused in 0..5 {
            let wait = bed.random_below(500_000);
            bed.run_for(Duration::from_micros(1_000_000 + wait));
            bed.stall(paused, ms(300));
        }
        bed.run_for(ms(3_000));
        assert_eq!(bed.verdicts, [], "seed {seed}");
    }
}

#[test]
fn a_stalled_node_is_not_declared_dead_and_declares_no_other_dead() {
    for seed in 1..=10 {
        let mut bed = Testbed::new(5, seed);
        bed.loss_permille = 100;
        bed.run_for(ms(3_000));
        for stalled in 0..5 {
            bed.stall(stalled, ms(1_000));
            let wait = bed.random_below(500);
            bed.run_for(ms(3_000 + wait));
            assert!(bed.all_alive(), "seed {seed}");
        }
        assert!(
            bed.verdicts.iter().all(|(_, _, _, verdict)| *verdict != Verdict::Dead),
            "seed {seed}"
        );
    }
}

#[test]
fn a_stall_of_the_whole_host_makes_no_node_suspect() {
    let mut bed = sealed(5);
    (0..5).for_each(|index| bed.stall(index, ms(5_000)));
    bed.run_for(ms(8_000));
    assert_eq!(bed.verdicts, []);
    assert!(bed.machines.iter().all(|machine| machine.gossip.counters().stalls == 1));
}

#[test]
fn a_node_that_was_paused_for_long_is_alive_as_soon_as_it_resumes() {
    let mut bed = sealed(5);
    bed.stall(1, ms(10_000));
    bed.run_for(ms(9_990));
    assert!(bed.all_believe(1, Verdict::Dead));
    bed.run_for(ms(30));
    assert!(bed.all_alive());
}

#[test]
fn two_nodes_without_a_link_hear_of_each_other_through_the_rest() {
    let mut bed = sealed(5);
    bed.cut(0, 1, true);
    bed.cut(1, 0, true);
    bed.run_for(Duration::from_secs(30));
    assert_eq!(bed.verdicts, []);
    // One direction only: both still hear of each other through the rest.
    bed.cut(0, 1, false);
    bed.run_for(Duration::from_secs(10));
    assert_eq!(bed.verdicts, []);
    let now = bed.now;
    let load = Load { queued: 5, ..Load::default() };
    bed.machines[0].gossip.set_report(now, report_with(load), true);
    bed.poll(0);
    bed.run_for(ms(120));
    assert_eq!(bed.machines[1].gossip.report(node(0)).unwrap().load, load);
}

#[test]
fn after_a_partition_all_nodes_are_alive_again_within_half_a_second() {
    let mut bed = sealed(5);
    bed.split(&[0, 1], true);
    bed.run_for(Duration::from_secs(20));
    for (observer, subject) in [(2, 0), (2, 1), (3, 0), (4, 1)] {
        assert_eq!(bed.machines[observer].gossip.verdict(node(subject)), Verdict::Dead);
    }
    bed.split(&[0, 1], false);
    bed.run_for(ms(500));
    assert!(bed.all_alive());
}

/// Each side of a partition remembers the process that ran before it on the other side, and tells
/// the restarted node here about it.
#[test]
fn two_nodes_that_restarted_during_a_partition_find_each_other() {
    let mut bed = sealed(4);
    bed.split(&[0, 1], true);
    for restarted in [0, 2] {
        bed.crash(restarted);
        bed.start(restarted);
        bed.run_for(ms(500));
    }
    for witness in [1, 3] {
        bed.crash(witness);
    }
    bed.split(&[0, 1], false);
    bed.run_for(ms(500));
    for (one, other) in [(0, 2), (2, 0)] {
        let gossip = &bed.machines[one].gossip;
        assert_eq!(gossip.report(node(other)).map(|report| report.boot), Some(2));
        assert_eq!(gossip.verdict(node(other)), Verdict::Alive);
    }
}

#[test]
fn a_node_that_hears_no_other_distrusts_itself_and_declares_none_dead() {
    let mut bed = sealed(5);
    bed.split(&[3], true);
    bed.run_for(ms(1_500));
    let alone = &bed.machines[3].gossip;
    assert!(alone.distrusts_itself());
    assert!((0..5).all(|other| alone.verdict(node(other)) == Verdict::Alive));
    assert!(
        [0, 1, 2, 4].iter().all(|by| bed.machines[*by].gossip.verdict(node(3)) == Verdict::Dead)
    );
    bed.run_for(Duration::from_secs(60));
    let alone = &bed.machines[3].gossip;
    assert!((0..5).all(|other| alone.verdict(node(other)) != Verdict::Dead));
}

#[test]
fn when_most_nodes_crash_at_once_the_rest_distrusts_itself_first() {
    let mut bed = sealed(5);
    (0..3).for_each(|index| bed.crash(index));
    bed.run_for(ms(3_000));
    assert!((0..3).all(|subject| !bed.all_believe(subject, Verdict::Dead)));
    bed.run_for(ms(3_500));
    assert!((0..3).all(|subject| bed.all_believe(subject, Verdict::Dead)));
}

#[test]
fn the_survivor_of_two_nodes_decides_alone_and_takes_longer() {
    let mut bed = sealed(2);
    bed.crash(1);
    bed.run_for(ms(1_500));
    assert_eq!(bed.machines[0].gossip.verdict(node(1)), Verdict::Suspect);
    bed.run_for(ms(1_500));
    assert_eq!(bed.machines[0].gossip.verdict(node(1)), Verdict::Dead);
    let mut bed = sealed(3);
    bed.crash(2);
    bed.run_for(ms(1_600));
    assert!(bed.all_believe(2, Verdict::Dead));
}

#[test]
fn losses_and_round_trips_are_measured_per_direction() {
    let mut bed = Testbed::new(3, 3);
    bed.loss_permille = 200;
    bed.run_for(Duration::from_secs(60));
    let gossip = &bed.machines[0].gossip;
    for other in [1, 2] {
        assert!(
            (80..350).contains(&gossip.loss_permille(node(other))),
            "{}",
            gossip.loss_permille(node(other))
        );
        assert!((50..400).contains(&gossip.loss_towards_permille(node(other))));
        let round_trip = gossip.round_trip(node(other)).unwrap();
        assert!((ms(1)..ms(6)).contains(&round_trip), "{round_trip:?}");
    }
    bed.split(&[0], true);
    bed.run_for(Duration::from_secs(22));
    assert_eq!(bed.machines[0].gossip.loss_permille(node(1)), 1000);
}

/// Datagrams dropped by the full socket of a stopped node were counted as loss. Others avoided its
/// healthy links for ten seconds.
#[test]
fn datagrams_missed_in_a_stall_or_an_outage_do_not_count_as_loss() {
    let mut bed = Testbed::new(5, 7);
    bed.socket_max = 100;
    bed.run_for(Duration::from_secs(20));
    bed.stall(2, ms(3_000));
    bed.run_for(ms(5_000));
    bed.split(&[0], true);
    bed.run_for(ms(1_500));
    bed.split(&[0], false);
    bed.run_for(ms(1_500));
    for (index, machine) in bed.machines.iter().enumerate() {
        for other in (0..5).filter(|other| *other != index) {
            assert_eq!(machine.gossip.loss_permille(node(other)), 0, "{index} of {other}");
        }
    }
}

#[test]
fn with_a_small_fan_out_a_report_reaches_all_nodes_in_a_few_rounds() {
    let mut bed = Testbed::new(5, 1);
    bed.limit_fan_out(2);
    bed.run_for(ms(2_000));
    let now = bed.now;
    let load = Load { queued: 9, ..Load::default() };
    bed.machines[0].gossip.set_report(now, report_with(load), false);
    bed.run_for(ms(500));
    assert!(
        bed.machines.iter().all(|machine| machine.gossip.report(node(0)).unwrap().load == load)
    );
}

#[test]
fn equal_seeds_give_equal_runs() {
    let run = |seed| {
        let mut bed = Testbed::new(5, seed);
        (bed.loss_permille, bed.seals) = (300, true);
        bed.run_for(ms(3_000));
        bed.crash(1);
        bed.run_for(ms(3_000));
        (bed.sent, bed.verdicts, *bed.machines[0].gossip.counters())
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

/// Sends a datagram with any content from machine 4 to machine 0. It is proven, because machine 4
/// uses its own keys.
fn lie(bed: &mut Testbed, change: impl FnOnce(&mut Gossiped)) -> Result<(), DatagramError> {
    let now = bed.now;
    let (mut header, mut body) = bed.machines[4].gossip.compose(now, node(0), false).unwrap();
    header.counter += 5;
    body.entries.clear();
    body.reports.clear();
    body.accusations.clear();
    change(&mut body);
    let taken = bed.machines[0].gossip.handle_proven(now, header, &body);
    bed.poll(0);
    taken
}

fn process(boot: u64) -> ProcessId {
    ProcessId { incarnation: 1, boot }
}

fn entry(subject: usize, boot: u64, heartbeat: u64) -> Entry {
    Entry { node: node(subject), process: process(boot), heartbeat, report: 0, accusations: 0 }
}

fn accusations(of: usize, subject: usize, heartbeat: u64, is_gone: bool) -> Accusations {
    let accused = vec![Accusation { node: node(subject), process: process(1), heartbeat, is_gone }];
    Accusations { node: node(of), process: process(1), version: 1 << 40, accused }
}

#[test]
fn a_lying_node_cannot_sign_for_others() {
    let mut bed = sealed(5);
    let mut report = bed.machines[0].gossip.report(node(1)).unwrap().clone();
    (report.version, report.load.is_draining) = (99, true);
    let forged = [
        SignedReport::new(report.clone(), &secret(4)).bytes().clone(),
        SignedReport::new(Report { boot: 9, ..report }, &secret(4)).bytes().clone(),
    ];
    let signed = SignedAccusations::new(accusations(1, 2, 1, true), &secret(4)).bytes().clone();
    let before = bed.machines[0].gossip.report(node(1)).unwrap().clone();
    lie(&mut bed, |body| {
        body.reports.extend(forged);
        body.accusations.push(signed);
    })
    .unwrap();
    assert_eq!(bed.machines[0].gossip.counters().bad_documents, 3);
    assert_eq!(*bed.machines[0].gossip.report(node(1)).unwrap(), before);
    bed.run_for(ms(2_000));
    assert_eq!(bed.verdicts, []);
}

#[test]
fn one_accuser_alone_makes_no_node_dead_however_often_it_repeats_itself() {
    let mut bed = sealed(5);
    for round in 0..100 {
        let heartbeat = bed.machines[1].gossip.heartbeat();
        for is_gone in [true, false] {
            let accusations = Accusations {
                version: 2 * round + 1 + u64::from(is_gone),
                ..accusations(4, 1, heartbeat + 40, is_gone)
            };
            let signed = SignedAccusations::new(accusations, &secret(4)).bytes().clone();
            lie(&mut bed, |body| body.accusations.push(signed)).unwrap();
        }
        bed.run_for(ms(50));
    }
    assert_eq!(bed.verdicts, []);
}

#[test]
fn a_lying_node_can_neither_silence_another_nor_invent_its_next_boot() {
    let mut bed = sealed(5);
    for round in 0..50 {
        let heartbeat = bed.machines[1].gossip.heartbeat();
        let step = if round % 2 == 0 { 60 } else { 1 << 50 };
        lie(&mut bed, |body| {
            body.entries.extend([
                entry(1, 1, heartbeat + step),
                entry(2, 77, 1),
                entry(0, 1, 1 << 60),
            ])
        })
        .unwrap();
        bed.run_for(ms(100));
    }
    bed.run_for(ms(2_000));
    assert_eq!(bed.verdicts, []);
    assert!(bed.machines[0].gossip.heard_at(node(2)).unwrap() + ms(150) > bed.now);
    assert!(bed.machines[0].gossip.heartbeat() < 1 << 40);
}

#[test]
fn recorded_datagrams_change_nothing() {
    let mut bed = sealed(5);
    let mut recorded = Vec::new();
    let now = bed.now + ms(200);
    bed.machines[1].gossip.poll(now, &mut recorded);
    let bytes = recorded.iter().find(|(to, _)| *to == node(0)).unwrap().1.clone();
    let machine = &mut bed.machines[0].gossip;
    assert_eq!(machine.handle_datagram(now, &bytes), Ok(()));
    assert_eq!(machine.handle_datagram(now, &bytes), Err(DatagramError::Replayed));
    // After a restart of the receiver the recording names a process that has ended.
    bed.crash(0);
    bed.start(0);
    let now = bed.now;
    let machine = &mut bed.machines[0].gossip;
    assert_eq!(machine.handle_datagram(now, &bytes), Ok(()), "it gets a reply");
    assert_eq!(machine.heard_at(node(1)), None, "and does not count");
    // After a restart of the sender the recording is from a process that has ended.
    bed.run_for(ms(500));
    bed.crash(1);
    bed.start(1);
    bed.run_for(ms(500));
    let now = bed.now;
    assert_eq!(
        bed.machines[0].gossip.handle_datagram(now, &bytes),
        Err(DatagramError::OtherProcess)
    );
}

#[test]
fn a_recorded_first_datagram_does_not_show_that_a_node_is_alive() {
    let mut bed = Testbed::new(2, 1);
    bed.seals = true;
    let mut recorded = Vec::new();
    let now = bed.now;
    bed.machines[1].gossip.poll(now, &mut recorded);
    let bytes = recorded[0].1.clone();
    let machine = &mut bed.machines[0].gossip;
    assert_eq!(machine.handle_datagram(now, &bytes), Ok(()));
    assert_eq!((machine.heard_at(node(1)), machine.reports().count()), (None, 1));
    let mut replies = Vec::new();
    machine.poll(now, &mut replies);
    assert_eq!(replies.len(), 1, "only the sender gets a reply");
}

#[test]
fn unknown_nodes_and_unproven_datagrams_are_refused_without_a_reply() {
    let mut bed = sealed(3);
    let now = bed.now;
    bed.machines[0].gossip.poll(now, &mut Vec::new());
    let unknown_sender = MacKey::new([1; 32]);
    let header = Header {
        kind: 1,
        origin: node(1),
        destination: node(0),
        process: process(1),
        to: process(1),
        counter: 1 << 30,
    };
    let tag = cluster_tag(CLUSTER);
    let gossip = &mut bed.machines[0].gossip;
    for (bytes, error) in [
        (seal(tag, &header, &[], &unknown_sender), DatagramError::Forged),
        (
            seal(tag, &Header { origin: node(7), ..header }, &[], &unknown_sender),
            DatagramError::UnknownNode(node(7)),
        ),
        (seal(tag + 1, &header, &[], &unknown_sender), DatagramError::OtherCluster),
        (Bytes::from_static(b"hello"), DatagramError::Size(5)),
    ] {
        assert_eq!(gossip.handle_datagram(now, &bytes), Err(error.clone()));
        assert_eq!(gossip.counters().refused[error.index()], 1);
        let mut out = Vec::new();
        gossip.poll(now, &mut out);
        assert_eq!(out, []);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn arbitrary_bytes_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let bytes = Bytes::from(bytes);
        prop_assert!(SignedReport::read(&bytes).is_err() || bytes.len() > 64);
        prop_assert!(SignedAccusations::read(&bytes).is_err() || bytes.len() > 64);
        let _ = Gossiped::decode(bytes.clone());
        let mut bed = Testbed::new(2, 1);
        let now = bed.now;
        prop_assert!(bed.machines[0].gossip.handle_datagram(now, &bytes).is_err());
    }

    #[test]
    fn nothing_that_a_member_sends_changes_the_verdict_about_others(
        heartbeats in proptest::collection::vec((0..4_usize, any::<u64>(), any::<u64>(), any::<u64>()), 0..20),
        wishes in proptest::collection::vec(1..9_u16, 0..20),
        echo in any::<u64>(),
    ) {
        let mut bed = sealed(5);
        lie(&mut bed, |body| {
            body.echo = echo;
            body.wishes = wishes.into_iter().map(NodeId).collect();
            body.entries = heartbeats
                .into_iter()
                .map(|(subject, boot, heartbeat, report)| Entry { report, accusations: report, ..entry(subject, boot % 3, heartbeat) })
                .collect();
        })
        .unwrap();
        bed.run_for(ms(2_000));
        prop_assert_eq!(&bed.verdicts, &[]);
        prop_assert!(bed.all_alive());
    }
}

#[test]
fn unknown_nodes_are_forgotten_and_another_disk_counts_as_a_new_node() {
    let mut bed = sealed(3);
    let now = bed.now;
    let gossip = &mut bed.machines[0].gossip;
    let mut known = known_peers(3);
    gossip.take_changed();
    gossip.set_known_peers(now, &known);
    assert!(!gossip.take_changed(), "nothing new");
    known.remove(&node(1));
    known.get_mut(&node(2)).unwrap().incarnation = 2;
    gossip.set_known_peers(now, &known);
    assert!(gossip.take_changed());
    assert_eq!(gossip.reports().count(), 1);
    assert_eq!((gossip.heard_at(node(1)), gossip.heard_at(node(2))), (None, None));
    bed.run_for(ms(300));
    let gossip = &bed.machines[0].gossip;
    assert_eq!(gossip.reports().count(), 1);
    let refused = gossip.counters().refused;
    assert!(
        refused[DatagramError::UnknownNode(node(1)).index()] > 0
            && refused[DatagramError::OtherProcess.index()] > 0
    );
}

#[test]
#[ignore = "long"]
fn sixty_four_nodes_with_full_reports_know_all_of_each_other() {
    let mut bed = Testbed::new(NODES_MAX, 1);
    bed.run_for(ms(3_000));
    let now = bed.now;
    for machine in &mut bed.machines {
        let links = (0..NODES_MAX).map(|to| LinkReport {
            to: node(to),
            session: 1,
            is_up: true,
            rtt_us: 1,
            loss_permille: 0,
        });
        let content = ReportContent {
            release: "x".repeat(64),
            links: links.collect(),
            ..report_with(Load::default())
        };
        machine.gossip.set_report(now, content, false);
    }
    bed.run_for(Duration::from_secs(8));
    for machine in &bed.machines {
        assert!(machine.gossip.reports().all(|report| report.links.len() == NODES_MAX));
        assert_eq!(machine.gossip.reports().count(), NODES_MAX);
    }
    assert!(bed.all_alive());
    assert!(bed.verdicts.iter().all(|(_, _, _, verdict)| *verdict != Verdict::Dead));
}

/// One node after the other, in three steps. As long as all are at most one step apart, every node
/// is heard and no datagram counts as forged.
#[test]
fn the_secret_of_the_cluster_is_replaced_while_nodes_gossip() {
    let mut bed = sealed(5);
    bed.run_for(Duration::from_secs(2));
    let key = |byte| MacKey::new([byte; 32]);
    let dual = |current, also: Option<u8>| DualKey { current: key(current), also: also.map(key) };
    for step in [dual(9, Some(8)), dual(8, Some(9)), dual(8, None)] {
        for index in 0..5 {
            bed.machines[index].gossip.set_secret(step.clone());
            bed.run_for(ms(700));
        }
    }
    bed.run_for(Duration::from_secs(2));
    assert_eq!(bed.verdicts, []);
    let forged = DatagramError::Forged.index();
    assert!(bed.machines.iter().all(|machine| machine.gossip.counters().refused[forged] == 0));
    // A node that missed all steps is heard by no other.
    bed.machines[2].gossip.set_secret(dual(9, None));
    bed.run_for(Duration::from_secs(3));
    assert!(bed.all_believe(2, Verdict::Dead));
    assert!(bed.machines[0].gossip.counters().refused[forged] > 0);
}
