//! Process faults under load: nodes are killed, stopped and restarted. All acknowledged messages
//! are delivered exactly once and in order, and the cluster becomes healthy again.
//!
//! A short selection runs with all other tests. `cargo x chaos` runs each test separately, with
//! `--long` at full length.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::{
    chaos_run::{ChaosRun, is_long, print_line, quantiles, rate},
    cluster::{ok, until},
    load::Load,
    machine::pause,
    nodes::{Nodes, PATIENCE},
};

const NODES: u16 = 5;

/// Starts a load with total order at its own address, through the nodes `servers`.
fn line(nodes: &Nodes, servers: &[usize], address: &str) -> Load {
    nodes.load(servers, &format!("--address {address} --rate {} --producers 2", rate()))
}

/// The shard of an address, and the position of its leader.
fn led(nodes: &Nodes, address: &str) -> (u64, usize) {
    let shard = nodes.shard_of(address);
    (shard, nodes.leader(shard))
}

fn ms(report: &serde_json::Value, field: &str) -> Duration {
    Duration::from_secs_f64(report[field].as_f64().unwrap() / 1000.0)
}

/// Repeats a fault on the leader of an address, and measures the longest gap in publishing each
/// time.
fn leaders(name: &str, nodes: &mut Nodes, times: usize, inject: impl Fn(&mut Nodes, usize)) {
    let mut run = ChaosRun::without_load(name);
    let (mut publish, mut deliver) = (Vec::new(), Vec::new());
    let mut address = format!("chaos.{}", name.replace(' ', "-"));
    ok(&nodes.command(&nodes.all(), &["send", &address, "first"]).output().unwrap());
    ok(&nodes.command(&nodes.all(), &["recv", &address, "-n", "1"]).output().unwrap());
    for n in 0..times {
        let leader = led(nodes, &address).1;
        // The clients use another node, so that they stay connected. Another test covers the loss
        // of their node.
        let ingress = (leader + 1 + n % (usize::from(NODES) - 1)) % usize::from(NODES);
        let mut load = line(nodes, &[ingress], &address);
        inject(nodes, led(nodes, &address).1);
        run.fault();
        load.wait_progress();
        let report = load.finish();
        run.count(&report);
        publish.push(ms(&report, "longest_publish_gap_ms"));
        deliver.push(ms(&report, "longest_delivery_gap_ms"));
        nodes.wait_healthy();
        if n % 10 == 9 {
            // Changes to another shard now and then.
            address = format!("chaos.{}-{n}", name.replace(' ', "-"));
            ok(&nodes.command(&nodes.all(), &["send", &address, "first"]).output().unwrap());
            ok(&nodes.command(&nodes.all(), &["recv", &address, "-n", "1"]).output().unwrap());
        }
    }
    let memory = nodes.members.iter().map(|node| node.memory()).max().unwrap_or_default();
    run.summary(format_args!(
        "gaps: publish {}; delivery {}; largest node {memory} MiB",
        quantiles(publish),
        quantiles(deliver)
    ));
}

fn kill_leaders(nodes: &mut Nodes) {
    let times = if is_long() { 50 } else { 2 };
    leaders("kill of the leader", nodes, times, |nodes, leader| {
        nodes.kill(leader);
        pause(Duration::from_secs(1));
        nodes.start(leader);
    });
}

fn stop_leaders(nodes: &mut Nodes) {
    let times = if is_long() { 20 } else { 1 };
    leaders("stop of the leader for 2 s", nodes, times, |nodes, leader| {
        nodes.signal(leader, Signal::STOP);
        pause(Duration::from_secs(2));
        nodes.signal(leader, Signal::CONT);
    });
}

/// Waits until leadership has been stable for a while: a new cluster distributes it in its first
/// seconds.
fn leaders_stay(nodes: &Nodes) {
    until("leaders that stay", PATIENCE, || {
        let before = nodes.leaders(0);
        pause(Duration::from_secs(3));
        nodes.leaders(0) == before
    });
}

/// A pause of 0.3 s moves no leadership.
fn stop_shortly(nodes: &mut Nodes) {
    leaders_stay(nodes);
    let mut run = ChaosRun::begin("stop for 0.3 s", nodes, &nodes.all());
    for at in nodes.all() {
        let before = nodes.leaders((at + 1) % usize::from(NODES));
        nodes.signal(at, Signal::STOP);
        pause(Duration::from_millis(300));
        nodes.signal(at, Signal::CONT);
        run.fault();
        run.wait_progress();
        assert_eq!(
            nodes.leaders((at + 1) % usize::from(NODES)),
            before,
            "after a pause of node {}",
            at + 1
        );
    }
    run.end(nodes);
}

fn stop_long(nodes: &mut Nodes) {
    let mut run = ChaosRun::begin("stop for 30 s", nodes, &[0, 1]);
    for at in [3, 0] {
        nodes.signal(at, Signal::STOP);
        pause(Duration::from_secs(30));
        nodes.signal(at, Signal::CONT);
        run.fault();
        run.wait_progress();
        nodes.wait_healthy();
    }
    run.end(nodes);
}

fn kill_followers(nodes: &mut Nodes) {
    let mut run = ChaosRun::without_load("kill of a follower");
    let address = "chaos.follower";
    let mut load = line(nodes, &nodes.all(), address);
    for _ in 0..if is_long() { 10 } else { 2 } {
        let (shard, leader) = led(nodes, address);
        let status = nodes.status(leader);
        let shards = status["shards"].as_array().unwrap();
        let replicas = &shards.iter().find(|one| one["id"] == shard).unwrap()["replicas"];
        let ids = replicas.as_array().unwrap().iter().map(|id| id.as_u64().unwrap() as usize - 1);
        let follower = ids.into_iter().find(|at| *at != leader).unwrap();
        nodes.kill(follower);
        run.fault();
        load.wait_progress();
        nodes.start(follower);
        nodes.wait_healthy();
    }
    let report = load.finish();
    run.count(&report);
    run.summary(format_args!(
        "longest publish gap {} ms",
        ms(&report, "longest_publish_gap_ms").as_millis()
    ));
}

/// Number of publish frames that each node received from clients.
fn frames(nodes: &Nodes) -> Vec<f64> {
    nodes
        .members
        .iter()
        .map(|node| node.metric("swarmmq_publish_frames_total").unwrap_or_default())
        .collect()
}

fn kill_ingress(nodes: &mut Nodes) {
    let mut run = ChaosRun::without_load("kill of the ingress node");
    let mut gaps = Vec::new();
    for n in 0..if is_long() { 20 } else { 2 } {
        let before = frames(nodes);
        let mut load = line(nodes, &nodes.all(), &format!("chaos.ingress-{n}"));
        let mut ingress = 0;
        // Metrics are at most a second old.
        until("the producers' node is seen", PATIENCE, || {
            let more: Vec<f64> =
                frames(nodes).iter().zip(&before).map(|(now, before)| now - before).collect();
            ingress = (0..more.len()).max_by(|a, b| more[*a].total_cmp(&more[*b])).unwrap();
            more[ingress] > 50.0
        });
        nodes.kill(ingress);
        run.fault();
        load.wait_progress();
        nodes.start(ingress);
        let report = load.finish();
        run.count(&report);
        gaps.push(ms(&report, "longest_publish_gap_ms"));
        nodes.wait_healthy();
    }
    run.summary(format_args!("publish gaps: {}", quantiles(gaps)));
}

fn kill_all(nodes: &mut Nodes) {
    let mut run = ChaosRun::begin("kill of all five", nodes, &nodes.all());
    let mut times = Vec::new();
    let address = "chaos.all";
    ok(&nodes.command(&nodes.all(), &["send", address, "first"]).output().unwrap());
    for n in 0..if is_long() { 10 } else { 1 } {
        let (shard, leader) = led(nodes, address);
        let shards = nodes.status(leader)["shards"].as_array().cloned().unwrap();
        let replicas =
            shards.iter().find(|one| one["id"] == shard).unwrap()["replicas"].as_array().cloned();
        let three: Vec<usize> =
            replicas.unwrap().iter().map(|id| id.as_u64().unwrap() as usize - 1).collect();
        nodes.all().into_iter().for_each(|at| nodes.kill(at));
        run.fault();
        three.iter().for_each(|at| nodes.start(*at));
        let began = Instant::now();
        let body = format!("after kill {n}");
        ok(&nodes
            .command(&three, &["send", address, &body, "--deadline", "60s"])
            .output()
            .unwrap());
        times.push(began.elapsed());
        let rest = nodes.all().into_iter().filter(|at| !three.contains(at)).collect::<Vec<_>>();
        rest.into_iter().for_each(|at| nodes.start(at));
        run.wait_progress();
        nodes.wait_healthy();
    }
    print_line(format_args!(
        "kill of all five: writable after the third was started: {}",
        quantiles(times)
    ));
    run.end(nodes);
}

fn restart_each(nodes: &mut Nodes) {
    let mut run = ChaosRun::begin("planned restart of each", nodes, &nodes.all());
    for at in nodes.all() {
        nodes.stop(at);
        run.fault();
        nodes.start(at);
        nodes.wait_healthy();
        run.wait_progress();
    }
    run.end(nodes);
}

fn kill_at_random(nodes: &mut Nodes) {
    let mut run = ChaosRun::begin("kill of a random node every 5 s", nodes, &nodes.all());
    let mut chance = u64::from(std::process::id());
    let until = Instant::now() + Duration::from_secs(if is_long() { 600 } else { 30 });
    while Instant::now() < until {
        chance =
            chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let at = (chance >> 33) as usize % nodes.members.len();
        nodes.kill(at);
        nodes.start(at);
        run.fault();
        pause(Duration::from_secs(5));
    }
    run.end(nodes);
}

#[test]
#[ignore = "long"]
fn kills_stops_and_restarts_lose_nothing() {
    let mut nodes = Nodes::up(NODES);
    kill_leaders(&mut nodes);
    stop_leaders(&mut nodes);
    restart_each(&mut nodes);
    kill_all(&mut nodes);
}

/// For `cargo x chaos`, which runs them one after another. Each test has its own cluster.
mod by_hand {
    use super::*;

    macro_rules! chaos_tests {
        ($($name:ident: $scenario:ident,)*) => {$(
            #[test]
            #[ignore = "long"]
            fn $name() {
                $scenario(&mut Nodes::up(NODES));
            }
        )*};
    }

    chaos_tests! {
        the_leader_is_killed: kill_leaders,
        a_follower_is_killed: kill_followers,
        the_ingress_node_is_killed: kill_ingress,
        all_five_are_killed: kill_all,
        all_nodes_are_paused_briefly: stop_shortly,
        the_leader_is_paused_for_two_seconds: stop_leaders,
        each_node_is_restarted: restart_each,
        a_random_node_is_killed_every_five_seconds: kill_at_random,
        a_node_stalled_for_half_a_minute_loses_nothing: stop_long,
    }
}
