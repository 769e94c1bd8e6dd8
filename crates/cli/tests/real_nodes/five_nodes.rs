//! Clusters of five real processes: the effect of node losses, planned restarts, and lost or
//! removed disks.

use std::{
    collections::BTreeSet,
    fs,
    process::Output,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use swarmmq_client::{
    ClientKeyring, Message, MessageId, Options, ProducerOptions, SubscribeOptions, SwarmMq,
};

use crate::cluster::{
    Dev, column, errors, exits, fails, is_whole, last, metric, ok, signal, until,
};

const PATIENCE: Duration = Duration::from_secs(30);

fn numbers(value: &Value) -> Vec<u16> {
    value.as_array().unwrap().iter().map(|number| number.as_u64().unwrap() as u16).collect()
}

/// Sends through one node, with a deadline.
fn send(dev: &Dev, node: u16, address: &str, body: &str, deadline: &str) -> Output {
    let server = dev.node_of(node, "client");
    let keyring = dev.directory().join("client.keyring");
    let keyring = keyring.to_str().unwrap();
    dev.run(&[
        "send",
        address,
        body,
        "--deadline",
        deadline,
        "--json",
        "--servers",
        &server,
        "--keyring",
        keyring,
    ])
}

fn receive(dev: &Dev, node: u16, address: &str, count: usize) -> Vec<Value> {
    let server = dev.node_of(node, "client");
    let keyring = dev.directory().join("client.keyring");
    let count = count.to_string();
    let words = ["recv", address, "-n", &count, "--timeout", "40s", "--json", "--servers", &server];
    let output = dev.run(&[&words[..], &["--keyring", keyring.to_str().unwrap()]].concat());
    ok(&output);
    column(&output, "body")
}

/// One address for each shard.
fn addresses(dev: &Dev) -> Vec<(String, u64)> {
    let mut found: Vec<(String, u64)> = Vec::new();
    for number in 0..40 {
        let address = format!("a{number}");
        let output = send(dev, 1, &address, "first", "20s");
        ok(&output);
        let shard = last(&output)["shard"].as_u64().unwrap();
        if found.iter().all(|(_, known)| *known != shard) {
            found.push((address, shard));
        }
        if found.len() == 6 {
            break;
        }
    }
    found
}

#[test]
fn a_lost_node_degrades_and_a_lost_majority_stops_only_its_own_shards() {
    let dev = Dev::up_with(5, &[]);
    let healthy = dev.wait_whole();
    assert_eq!(healthy["nodes"].as_array().unwrap().len(), 5);
    let shards = healthy["shards"].as_array().unwrap();
    assert!(
        shards.iter().all(|shard| shard["in_sync"].as_array().unwrap().len() == 3),
        "{healthy}"
    );
    fails(&dev.run(&["dev", "up", "--nodes", "3"]), 2, &["5 nodes"]);

    let addresses = addresses(&dev);
    let (address, shard) = &addresses[0];
    assert_eq!(receive(&dev, 4, address, 1), ["first"], "any node serves any address");

    let victims = numbers(&shards[*shard as usize]["replicas"])[..2].to_vec();
    ok(&dev.run(&["dev", "kill", &victims[0].to_string()]));
    // Until a new leader is elected, the killed leaders' shards have none.
    dev.wait_status("degraded", |code, report| {
        code == 10 && report["state"] == "degraded" && !is_whole(report)
    });
    let others: Vec<u16> = (1..=5).filter(|node| !victims.contains(node)).collect();
    ok(&send(&dev, others[0], address, "second", "20s"));
    assert_eq!(receive(&dev, others[1], address, 1), ["second"]);

    ok(&dev.run(&["dev", "kill", &victims[1].to_string()]));
    dev.wait_status("critical", |code, report| code == 11 && report["state"] == "critical");
    let began = Instant::now();
    let output = send(&dev, others[0], address, "third", "1500ms");
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    assert!([3, 5].contains(&output.status.code().unwrap()), "{}", last(&output));
    assert!(last(&output)["error"]["code"].is_string(), "{}", last(&output));
    let serves = |shard: u64| {
        let replicas = numbers(&shards[shard as usize]["replicas"]);
        replicas.iter().filter(|node| victims.contains(node)).count() < 2
    };
    let (spared, _) = addresses.iter().find(|(_, shard)| serves(*shard)).expect("another shard");
    ok(&send(&dev, others[1], spared, "fourth", "20s"));

    for victim in &victims {
        ok(&dev.run(&["dev", "start", &victim.to_string()]));
    }

    dev.wait_whole();
    ok(&send(&dev, victims[0], address, "fifth", "20s"));
    // The third message had an unknown outcome, so it may have been stored.
    let bodies = receive(&dev, victims[1], address, 1);
    assert!(bodies == ["third"] || bodies == ["fifth"], "{bodies:?}");
    assert_eq!(receive(&dev, victims[1], spared, 2), ["first", "fourth"]);
}

#[test]
#[ignore = "long"]
fn planned_restarts_of_every_node_lose_no_message() {
    let dev = Dev::up_with(5, &[]);
    let load = dev.load("--producers 2 --consumers 2 --rate 400");
    for node in 1..=5_u16 {
        let node = node.to_string();
        ok(&dev.run(&["dev", "stop", &node]));
        ok(&dev.run(&["dev", "start", &node]));
    }
    load.finish();
    dev.wait_whole();
}

/// Number of messages that these nodes received from clients, and how many of them they forwarded
/// to a leader.
fn accepted_and_forwarded(dev: &Dev, nodes: &[u16]) -> (f64, f64) {
    let sum = |name: &str| nodes.iter().map(|node| metric(dev, *node, name)).sum();
    (sum("swarmmq_messages_accepted_total"), sum("swarmmq_messages_forwarded_total"))
}

/// Waits until a number of messages in a row went directly to their leader.
fn goes_to_leaders(dev: &Dev, nodes: &[u16]) {
    let mut since = accepted_and_forwarded(dev, nodes);
    until("messages go to leaders", PATIENCE, || {
        let now = accepted_and_forwarded(dev, nodes);
        if now.1 > since.1 {
            since = now;
        }
        now.0 - since.0 >= 200.0
    });
}

#[test]
#[ignore = "long"]
fn clients_with_one_configured_server_find_leaders_and_survive_their_loss() {
    let dev = Dev::up_with(5, &[]);
    let server = dev.node_of(1, "client");
    let options = "--producers 2 --consumers 2 --rate 400 --order key --shards 16";
    let load = dev.load(&format!("{options} --servers {server}"));
    goes_to_leaders(&dev, &[1, 2, 3, 4, 5]);

    let leaders: BTreeSet<u64> = dev.wait_whole()["shards"]
        .as_array()
        .unwrap()
        .iter()
        .map(|shard| shard["leader"].as_u64().unwrap())
        .collect();
    let victim =
        leaders.into_iter().find(|node| *node > 1).expect("not everything is led by one node")
            as u16;
    ok(&dev.run(&["dev", "kill", &victim.to_string()]));
    let others: Vec<u16> = (1..=5).filter(|node| *node != victim).collect();
    goes_to_leaders(&dev, &others);

    load.finish();
}

/// The longest time between two consecutive instants.
fn longest_gap(times: &[Instant]) -> Duration {
    times.windows(2).map(|pair| pair[1] - pair[0]).max().expect("at least two")
}

/// Sends one message after another through the gateway connection until `stop` is set. Returns
/// their ids and the times at which they were stored.
async fn publish_until(client: SwarmMq, stop: Arc<AtomicBool>) -> (Vec<MessageId>, Vec<Instant>) {
    let producer = client.producer(ProducerOptions::default());
    let (mut sent, mut times) = (Vec::new(), Vec::new());
    while !stop.load(Ordering::Relaxed) {
        sent.push(producer.send(Message::new("steady", "x")).await.unwrap().id);
        times.push(Instant::now());
    }
    (sent, times)
}

#[test]
#[ignore = "long"]
fn a_client_moves_away_from_a_stalled_node_and_loses_nothing() {
    // Two nodes without replicas. A client that waits then waits for its gateway and not for a new
    // leader.
    let dev = Dev::up_with(5, &["--roles", "4=ingress", "--roles", "5=ingress"]);
    tokio::runtime::Runtime::new().unwrap().block_on(publish_while_the_gateway_is_paused(&dev));
}

async fn publish_while_the_gateway_is_paused(dev: &Dev) {
    let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    let servers: Vec<String> = [4, 5].iter().map(|node| dev.node_of(*node, "client")).collect();
    let mut options = Options::new(servers, keyring);
    options.direct = false;
    let (sender, receiver) = (options.clone(), options);
    let receiver = SwarmMq::connect(receiver).await.unwrap();
    let mut consumer = receiver.subscribe("steady", SubscribeOptions::default()).await.unwrap();
    let sender = SwarmMq::connect(sender).await.unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let publishing = tokio::spawn(publish_until(sender, Arc::clone(&stop)));
    let taken = |node: u16| accepted_and_forwarded(dev, &[node]).0;
    let mut entry = None;
    until("messages come in", PATIENCE, || {
        entry = [4, 5].into_iter().find(|node| taken(*node) >= 200.0);
        entry.is_some()
    });
    let (entry, other) = if entry == Some(4) { (4, 5) } else { (5, 4) };
    let before = taken(other);
    signal(dev.pid_of(entry), Signal::STOP);
    until("they use another node", PATIENCE, || taken(other) >= before + 200.0);
    signal(dev.pid_of(entry), Signal::CONT);
    // Messages that were waiting in the stalled node still arrive, and are detected as copies.
    dev.wait_whole();
    let before = taken(other);
    until("messages still come in", PATIENCE, || taken(other) >= before + 200.0);
    stop.store(true, Ordering::Relaxed);
    let (sent, times) = publishing.await.unwrap();
    assert!(longest_gap(&times) < Duration::from_millis(1500), "{:?}", longest_gap(&times));

    let mut received = Vec::new();
    while received.len() < sent.len() {
        let next = tokio::time::timeout(PATIENCE, consumer.next()).await.expect("nothing is lost");
        let message = next.unwrap().unwrap();
        received.push(message.id);
        message.ack().await.unwrap();
    }
    let more = tokio::time::timeout(Duration::from_secs(3), consumer.next()).await;
    assert!(more.is_err(), "one more than was sent: {more:?}");
    let once: BTreeSet<MessageId> = received.iter().copied().collect();
    assert_eq!(once, sent.into_iter().collect());
}

#[test]
#[ignore = "long"]
fn nothing_is_lost_when_all_nodes_are_killed_at_once() {
    let dev = Dev::up_with(5, &[]);
    ok(&dev.run(&["address", "create", "kept", "--order", "none", "--shards", "16"]));
    ok(&dev.run(&["send", "kept", "x", "--count", "200"]));
    for node in 1..=5 {
        signal(dev.pid_of(node), Signal::KILL);
    }
    // At once, while some of the processes are still ending.
    ok(&dev.run(&["dev", "up", "--nodes", "5"]));
    let received = dev.run(&["recv", "kept", "-n", "200", "--timeout", "40s", "--json"]);
    ok(&received);
    let ids: BTreeSet<String> = column(&received, "id").iter().map(Value::to_string).collect();
    assert_eq!(ids.len(), 200);
    dev.wait_whole();
    ok(&dev.run(&["dev", "down"]));
}

#[test]
#[ignore = "long"]
fn node_add_names_the_replicas_that_do_not_fit_and_waits_for_none_that_cannot_come() {
    let dev = Dev::up_with(3, &[]);
    ok(&dev.run(&["address", "create", "a", "--order", "none", "--shards", "16"]));
    ok(&dev.run(&["send", "a", "x", "--count", "90000"]));
    // It would give those replicas to other nodes.
    ok(&dev.run(&["settings", "set", "placement.planner=false"]));
    let mut add = std::process::Command::new("sh");
    add.args(["-c", "ulimit -d 90000 && exec \"$0\" node add"]).arg(&dev.program);
    let added = add.current_dir(dev.path("")).output().unwrap();
    ok(&added);
    assert!(errors(&added).contains("does not fit: node 4 has too little memory"), "{added:?}");

    ok(&dev.run(&["override", "pause-placement"]));
    ok(&dev.run(&["node", "add"]));
}

#[test]
#[ignore = "long"]
fn a_wiped_disk_rejoins_as_a_new_one_and_a_removed_node_does_not() {
    let dev = Dev::up_with(4, &[]);
    ok(&dev.run(&["send", "a", "x", "--count", "20"]));
    // The founder has no special role here.
    ok(&dev.run(&["dev", "kill", "1"]));
    fs::remove_dir_all(dev.node_of(1, "data")).unwrap();
    ok(&dev.run(&["dev", "start", "1"]));
    dev.wait_whole();

    let added = dev.run(&["node", "add", "--json"]);
    ok(&added);
    assert_eq!(last(&added)["id"], 5);

    assert_eq!(dev.wait_whole()["nodes"].as_array().unwrap().len(), 5);

    let config = dev.node_of(2, "config");
    let foretold = dev.run(&["node", "remove", "2", "--dry-run", "--json"]);
    ok(&foretold);
    assert_eq!(
        (&last(&foretold)["node"], &last(&foretold)["copies_after"]),
        (&json!(2), &json!(3))
    );
    let removed = dev.run(&["node", "remove", "2", "--timeout", "40s", "--yes"]);
    ok(&removed);
    assert!(errors(&removed).contains("node 2 still holds"), "{}", errors(&removed));
    let ids: Vec<Value> =
        dev.cluster()["nodes"].as_array().unwrap().iter().map(|n| n["id"].clone()).collect();
    assert_eq!(ids, [1, 3, 4, 5], "it is off the list");
    dev.wait_whole();
    fails(&dev.run(&["node", "drain", "2"]), 1, &["no node 2"]);

    let back = dev.run(&["node", "--config", &config]);
    exits(&back, 7);
    assert!(errors(&back).contains("was removed from the cluster"), "{}", errors(&back));
    dev.wait_whole();
    let received = dev.run(&["recv", "a", "-n", "20", "--timeout", "40s", "--json"]);
    ok(&received);
    // After the next removal three nodes are left. From then on a removal must be forced.
    ok(&dev.run(&["node", "remove", "5", "--timeout", "40s", "--yes"]));
    fails(&dev.run(&["node", "drain", "3"]), 1, &["1 replica instead of 3"]);
}

#[test]
#[ignore = "long"]
fn nodes_without_replicas_serve_clients_for_the_others() {
    let roles = ["--roles", "4=ingress,router", "--roles", "5=ingress"];
    let dev = Dev::up_with(5, &roles);
    let report = dev.wait_whole();
    for shard in report["shards"].as_array().unwrap() {
        assert_eq!(numbers(&shard["replicas"]), [1, 2, 3]);
    }
    assert_eq!(report["nodes"][4]["roles"], json!(["ingress"]));
    ok(&send(&dev, 4, "a", "through four", "20s"));
    assert_eq!(receive(&dev, 5, "a", 1), ["through four"]);
    ok(&dev.run(&["dev", "up", "--nodes", "5", "--roles", "5=ingress"]));
    fails(&dev.run(&["dev", "up", "--nodes", "5", "--roles", "3=ingress"]), 2, &["other roles"]);
}

#[test]
#[ignore = "long"]
fn a_shard_recovers_from_one_replica_after_losing_two_of_three_disks() {
    let dev = Dev::up_with(3, &[]);
    ok(&dev.run(&["send", "kept", "x", "--count", "50"]));
    // A majority has acknowledged them, and node 1 need not have been part of it.
    until("node 1 has all messages", PATIENCE, || metric(&dev, 1, "swarmmq_queue_depth") == 50.0);
    for node in [2, 3] {
        ok(&dev.run(&["dev", "kill", &node.to_string()]));
        fs::remove_dir_all(dev.node_of(node, "data")).unwrap();
    }
    let recover = ["recover", "2", "3"];
    let foretold = dev.run(&[&recover[..], &["--dry-run", "--json"]].concat());
    ok(&foretold);
    let plan = last(&foretold);
    assert_eq!(
        (&plan["recovered"], &plan["shards"][0]["node"]),
        (&json!(false), &json!(1)),
        "{plan}"
    );
    fails(&dev.run(&recover), 1, &["not a terminal", "nothing was changed"]);
    dev.wait_status("a plan and a refusal change nothing", |code, _| code == 11);

    let recovered = dev.run(&[&recover[..], &["--yes", "--json"]].concat());
    ok(&recovered);
    assert_eq!(last(&recovered)["recovered"], true);
    let received = dev.run(&["recv", "kept", "-n", "50", "--timeout", "40s", "--json"]);
    ok(&received);
    let ids: BTreeSet<String> = column(&received, "id").iter().map(Value::to_string).collect();
    assert_eq!(ids.len(), 50);
    ok(&dev.run(&["send", "kept", "after"]));
    // The lost nodes cannot come back, but new ones can join.
    ok(&dev.run(&["node", "add"]));
    fails(&dev.run(&["recover", "77", "--yes"]), 1, &["no node 77"]);
    fails(&dev.run(&["recover", "2", "--yes"]), 1, &["node 2 answers"]);
}
