//! Measures gossip and failure detection against their targets, in a simulated network.
//!
//! These runs are short. The long measurements in docs/design/membership.md are the same tests in
//! release mode, with a higher `SWARMMQ_TEST_LENGTH` in the environment.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

use super::simulated_network::{Testbed, node, report_with};
use crate::{
    membership::{
        failure_detector::Verdict,
        signed_reports::{LinkReport, Load, ReportContent},
    },
    test_length::length,
};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Value that only one in `one_in` of the sorted values exceeds.
fn quantile(sorted: &[u64], one_in: usize) -> u64 {
    sorted[sorted.len() - 1 - sorted.len() / one_in]
}

fn summary(what: &str, mut values: Vec<u64>) -> Vec<u64> {
    values.sort_unstable();
    let (p50, p99, p999) = (quantile(&values, 2), quantile(&values, 100), quantile(&values, 1000));
    let max = values.last().expect("something was measured");
    eprintln!("{what}: p50 {p50}, p99 {p99}, p99.9 {p999}, max {max}, of {}", values.len());
    values
}

/// Time in microseconds until all survivors consider a crashed node dead, for each trial.
fn crashes(count: usize, loss_permille: u64, is_refused: bool, trials: u64) -> Vec<u64> {
    let mut bed = Testbed::new(count, 1 + loss_permille + u64::from(is_refused));
    bed.loss_permille = loss_permille;
    let mut times = Vec::new();
    for _ in 0..trials {
        let wait = bed.random_below(1_000_000);
        bed.run_for(ms(4_000) + Duration::from_micros(wait));
        let subject = bed.random_below(count as u64) as usize;
        bed.crash(subject);
        if is_refused {
            bed.refuse(subject);
        }
        let begin = bed.now;
        bed.run_while(begin + ms(20_000), |bed| !bed.all_believe(subject, Verdict::Dead));
        times.push(bed.now.since(begin).as_micros() as u64);
        bed.start(subject);
    }
    times
}

#[test]
#[ignore = "long"]
fn all_survivors_notice_a_crash_in_time() {
    for (count, loss, refused, p99_max) in [
        (5, 0, false, 1_500_000),
        (5, 100, false, 1_500_000),
        (5, 300, false, 2_500_000),
        (3, 0, false, 1_600_000),
        (3, 100, false, 1_800_000),
        (5, 0, true, 100_000),
        (5, 100, true, 800_000),
        (5, 300, true, 1_500_000),
    ] {
        let times = crashes(count, loss, refused, 25 * length());
        let what =
            format!("crash, us: {count} nodes, loss {loss} permille, host refuses: {refused}");
        let times = summary(&what, times);
        assert!(quantile(&times, 100) <= p99_max, "{what}");
    }
}

/// Number of times that a running node was considered suspect, and dead.
fn wrongs(bed: &mut Testbed) -> (usize, usize) {
    let count =
        |wanted| bed.verdicts.iter().filter(|(_, _, _, verdict)| *verdict == wanted).count();
    let wrongs = (count(Verdict::Suspect), count(Verdict::Dead));
    bed.verdicts.clear();
    wrongs
}

fn healthy(count: usize, loss_permille: u64, minutes: u64) {
    let mut bed = Testbed::new(count, loss_permille);
    bed.loss_permille = loss_permille;
    let (mut suspects, mut dead) = (0, 0);
    let minutes = minutes * length();
    for minute in 1..=minutes {
        bed.run_for(Duration::from_secs(60));
        let (more, deaths) = wrongs(&mut bed);
        (suspects, dead) = (suspects + more, dead + deaths);
        // Long measurements print their progress.
        if minute.is_multiple_of(1_200) || minute == minutes {
            let hours = minute * count as u64 / 60;
            let what = format!("{count} nodes, loss {loss_permille} permille, {hours} node-hours");
            eprintln!("healthy: {what}: {suspects} suspect, {dead} dead");
        }
    }
    assert_eq!(dead, 0);
}

#[test]
fn no_healthy_node_is_considered_dead() {
    healthy(5, 0, 1);
    healthy(5, 100, 5);
    healthy(3, 100, 2);
}

#[test]
fn no_healthy_node_is_considered_dead_at_thirty_percent_loss() {
    healthy(5, 300, 10);
}

#[test]
fn no_healthy_node_is_considered_dead_at_thirty_percent_loss_in_small_and_large_clusters() {
    healthy(3, 300, 2);
    if length() > 1 {
        healthy(64, 300, 1);
    }
}

#[test]
fn stalls_of_a_second_make_no_node_dead() {
    for loss in [0, 100, 300] {
        let mut bed = Testbed::new(5, 7 + loss);
        bed.loss_permille = loss;
        let (mut suspects, mut dead, stalls) = (0, 0, 50 * length());
        for _ in 0..stalls {
            let (subject, wait) = (bed.random_below(5) as usize, bed.random_below(1_000_000));
            bed.run_for(ms(1_500) + Duration::from_micros(wait));
            bed.stall(subject, ms(1_000));
            bed.run_for(ms(1_500));
            let (more, deaths) = wrongs(&mut bed);
            (suspects, dead) = (suspects + more, dead + deaths);
        }
        eprintln!(
            "stalls of 1 s: loss {loss} permille, {stalls} stalls: {suspects} suspect, {dead} dead"
        );
        assert_eq!(dead, 0);
    }
}

/// Time in microseconds until all nodes have a report that is not urgent, for each trial.
fn news(count: usize, loss_permille: u64, fan_out: Option<usize>, trials: u64) -> Vec<u64> {
    let mut bed = Testbed::new(count, 3 + loss_permille);
    bed.loss_permille = loss_permille;
    fan_out.into_iter().for_each(|fan_out| bed.limit_fan_out(fan_out));
    bed.run_for(ms(5_000));
    let mut times = Vec::new();
    for trial in 1..=trials {
        let wait = bed.random_below(100_000);
        let quiet = if count > 9 { ms(8_000) } else { ms(1_500) };
        bed.run_for(quiet + Duration::from_micros(wait));
        let (begin, reporter) = (bed.now, bed.random_below(count as u64) as usize);
        let load = Load { queued: trial as u32, ..Load::default() };
        bed.machines[reporter].gossip.set_report(begin, report_with(load), false);
        bed.poll(reporter);
        let knows = |bed: &Testbed, index: usize| {
            bed.machines[index]
                .gossip
                .report(node(reporter))
                .is_some_and(|report| report.load == load)
        };
        let mut missing = 0;
        bed.run_while(begin + ms(20_000), |bed| {
            while missing < count && knows(bed, missing) {
                missing += 1;
            }
            missing < count
        });
        times.push(bed.now.since(begin).as_micros() as u64);
    }
    times
}

#[test]
#[ignore = "long"]
fn a_report_reaches_all_nodes_in_a_few_rounds() {
    for (count, loss, fan_out, trials, rounds_max) in [
        (5, 0, Some(2), 20, 2),
        (5, 100, Some(2), 20, 3),
        (5, 300, Some(2), 20, 5),
        (50, 300, None, 1, 7),
    ] {
        let times = news(count, loss, fan_out, trials * length());
        let what = format!("news, us: {count} nodes, loss {loss} permille, fan-out {fan_out:?}");
        let times = summary(&what, times);
        assert!(quantile(&times, 1000) <= rounds_max * 100_000, "{what}");
    }
}

#[test]
fn after_a_partition_of_twenty_seconds_all_nodes_are_alive_within_half_a_second() {
    for loss in [0, 100, 300] {
        let mut bed = Testbed::new(5, 11 + loss);
        bed.loss_permille = loss;
        let mut times = Vec::new();
        for _ in 0..4 * length() {
            bed.run_for(ms(3_000));
            let (one, other) = (bed.random_below(5) as usize, bed.random_below(5) as usize);
            bed.split(&[one, other], true);
            bed.run_for(ms(20_000));
            bed.split(&[one, other], false);
            let begin: Instant = bed.now;
            bed.run_while(begin + ms(20_000), |bed| !bed.all_alive());
            times.push(bed.now.since(begin).as_micros() as u64);
        }
        let times = summary(&format!("heal, us: loss {loss} permille"), times);
        assert!(*times.last().unwrap() <= if loss > 100 { 600_000 } else { 500_000 });
    }
}

#[test]
#[ignore = "long"]
fn gossip_stays_within_its_limits_of_datagrams_and_bytes() {
    for (count, datagrams_max, bytes_max) in
        [(2, 12, 3_000), (5, 45, 15_000), (9, 85, 50_000), (64, 60, 60_000)]
    {
        let mut bed = Testbed::new(count, 1);
        bed.seals = true;
        bed.run_for(ms(5_000));
        let before = *bed.machines[0].gossip.counters();
        bed.run_for(ms(10_000));
        let after = bed.machines[0].gossip.counters();
        let datagrams = (after.sent - before.sent) / 10;
        let bytes = (after.sent_bytes - before.sent_bytes) / 10;
        eprintln!("cost per node and second: {count} nodes: {datagrams} datagrams, {bytes} bytes");
        assert!(datagrams <= datagrams_max && bytes <= bytes_max);
    }
}

/// Gossip of a cluster in which every report is as long as can be and changes five times a second,
/// as with noisy measurements. Returns datagrams and bytes per node and second, and by how many
/// versions the oldest report at any node lags behind.
fn cost_of_changing_reports(count: usize) -> (u64, u64, u64) {
    let mut bed = Testbed::new(count, 1);
    bed.seals = true;
    let mut before = (0, 0);
    let totals = |bed: &Testbed| {
        let counters = bed.machines.iter().map(|machine| *machine.gossip.counters());
        counters.fold((0, 0), |sum, counters| (sum.0 + counters.sent, sum.1 + counters.sent_bytes))
    };
    for sample in 0..75 {
        if sample == 25 {
            before = totals(&bed);
        }
        for index in 0..count {
            let link = |to| LinkReport {
                to: node(to),
                session: 1,
                is_up: true,
                rtt_us: 1_000 * sample,
                loss_permille: 0,
            };
            let links = (0..count).filter(|to| *to != index).map(link).collect();
            let content =
                ReportContent { release: "x".repeat(64), links, ..report_with(Load::default()) };
            let now = bed.now;
            bed.machines[index].gossip.set_report(now, content, false);
        }
        bed.run_for(ms(200));
    }
    let version = |at: usize, of: usize| {
        bed.machines[at].gossip.report(node(of)).map_or(0, |report| report.version)
    };
    let pairs = (0..count).flat_map(|at| (0..count).map(move |of| (at, of)));
    let lag =
        pairs.map(|(at, of)| version(of, of) - version(at, of)).max().expect("there are nodes");
    let (datagrams, bytes) = totals(&bed);
    let node_seconds = 10 * count as u64;
    ((datagrams - before.0) / node_seconds, (bytes - before.1) / node_seconds, lag)
}

/// From 17 nodes on, nodes publish their reports less often, because reports are longer and more
/// numerous. `datagram::seal` checks that no datagram is too long.
#[test]
#[ignore = "long"]
fn reports_that_always_change_stay_cheap_and_current_from_seventeen_nodes_on() {
    for count in [16, 17] {
        let (datagrams, bytes, lag) = cost_of_changing_reports(count);
        eprintln!(
            "changing reports, {count} nodes: {datagrams} datagrams, {bytes} bytes, {lag} versions behind"
        );
        assert!(datagrams <= 70 && bytes <= 70_000 && lag <= 1);
    }
}

/// Share of the time, in 1,000, in which a node assumes more loss on a link than noise.
fn believed_permille(bed: &mut Testbed, seconds: u64) -> u64 {
    let (mut wrong, mut all) = (0, 0);
    for _ in 0..seconds {
        bed.run_for(Duration::from_secs(1));
        for (at, machine) in bed.machines.iter().enumerate() {
            for other in (0..bed.machines.len()).filter(|other| *other != at) {
                wrong += u64::from(machine.gossip.loss_permille(node(other)) > 20);
                all += 1;
            }
        }
    }
    wrong * 1_000 / all
}

/// Regression test: by chance five of a hundred datagrams were lost, and nodes assumed
/// that loss for minutes. Packets avoided a healthy link and moved between several equally good
/// paths.
#[test]
#[ignore = "long"]
fn one_percent_of_loss_is_noise_and_ten_percent_are_noticed_and_forgotten() {
    let mut bed = Testbed::new(5, 1);
    bed.loss_permille = 10;
    let noise = believed_permille(&mut bed, 1_200 * length());
    eprintln!("loss of 1 %: believed to be more in {noise} of 1,000 seconds");
    assert!(noise <= 1, "{noise}");
    let (mut noticed, mut forgotten) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        bed.loss_permille = 100;
        noticed.push((1..60).find(|_| believed_permille(&mut bed, 1) == 1_000));
        bed.loss_permille = 10;
        forgotten.push((1..120).find(|_| believed_permille(&mut bed, 1) == 0));
    }
    eprintln!(
        "loss of 10 % instead: noticed by all after {noticed:?} s, forgotten by all after {forgotten:?} s"
    );
    assert!(noticed.iter().all(|after| after.is_some_and(|after| after <= 20)), "{noticed:?}");
    assert!(forgotten.iter().all(|after| after.is_some_and(|after| after <= 60)), "{forgotten:?}");
}
