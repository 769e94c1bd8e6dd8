//! One of three real nodes has a damaged, ruined or outdated log. It is repaired or rejoins as a
//! new disk, and nothing is lost.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::Signal;

use crate::{
    cluster::{self, ok, until},
    nodes::{Nodes, PATIENCE},
};

/// Light enough for unoptimized nodes beside another test. Overloaded ones never become healthy.
const LOAD: &str = "--order key --shards 16 --producers 2 --rate 60";

fn identity(data: &Path) -> String {
    fs::read_to_string(data.join("identity.toml")).unwrap()
}

/// Logs that were set aside in a data directory.
fn aside(data: &Path, what: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(what)).collect()
}

const SEGMENT_HEADER_BYTES: usize = 4096;
/// Size of a record that starts a batch, alone: see docs/decisions/0003-log-record-layout.md.
const BATCH_BYTES: usize = 48;

/// Flips a bit in every record in a range of a file.
fn damage(file: &Path, places: std::ops::Range<usize>) {
    let mut bytes = fs::read(file).unwrap();
    places.step_by(BATCH_BYTES / 2).for_each(|at| bytes[at] ^= 0x10);
    fs::write(file, bytes).unwrap();
}

/// Damages the whole log except the latest record that starts a batch. That record proves that data
/// existed, but not which.
fn ruin(file: &Path) {
    let bytes = fs::read(file).unwrap();
    let begins_batch = |at: &usize| {
        let record = &bytes[*at..*at + BATCH_BYTES];
        let says_where = record[16..24] == (*at as u64).to_be_bytes();
        says_where
            && record[..12] == [0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0]
            && record[24..32] == [0; 8]
    };
    let places = (SEGMENT_HEADER_BYTES..bytes.len() - BATCH_BYTES).step_by(8);
    let latest = places.rev().find(begins_batch).expect("the log has batches");
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    damage(file, SEGMENT_HEADER_BYTES..latest);
    damage(file, (latest + BATCH_BYTES).min(end)..end);
}

#[test]
fn a_damaged_log_is_repaired_from_other_replicas_and_keeps_its_incarnation() {
    const MIB: usize = 1 << 20;
    let mut nodes = Nodes::up(3);
    let load = nodes.load(&[1, 2], LOAD);
    let data = nodes.members[0].data.clone();
    let segment = data.join("log/00000001.seg");
    until("there is some log", PATIENCE, || {
        let bytes = fs::read(&segment).unwrap();
        bytes.get(MIB..).is_some_and(|rest| rest.iter().any(|byte| *byte != 0))
    });
    nodes.kill(0);
    // Damages only old entries, whose identifiers are logged again after the damage
    // (docs/decisions/0021-repair.md).
    damage(&segment, SEGMENT_HEADER_BYTES..MIB / 2);
    let before = identity(&data);
    nodes.start(0);
    nodes.wait_healthy();
    load.finish();
    assert!(nodes.members[0].log().contains("the log is damaged"), "{}", nodes.members[0].log());
    assert!(aside(&data, "log.corrupt-").is_empty());
    let incarnation =
        |text: &str| text.lines().find(|line| line.starts_with("incarnation")).unwrap().to_owned();
    assert_eq!(incarnation(&identity(&data)), incarnation(&before));
    until("nothing is missing", PATIENCE, || {
        nodes.members[0].metric("swarmmq_shards_damaged") == Some(0.0)
    });
    assert_eq!(nodes.members[0].metric("swarmmq_log_segments_damaged_total"), Some(1.0));
}

#[test]
#[ignore = "long"]
fn a_node_with_a_ruined_log_rejoins_as_a_new_disk() {
    let mut nodes = Nodes::up(3);
    let load = nodes.load(&[1, 2], LOAD);
    // The founder: its only seed is itself, so it must find the others through its known peers.
    nodes.kill(0);
    let data = nodes.members[0].data.clone();
    let segment = data.join("log/00000001.seg");
    ruin(&segment);
    let damaged = fs::read(&segment).unwrap();
    let before = identity(&data);
    nodes.start(0);
    nodes.wait_healthy();
    load.finish();
    let log = nodes.members[0].log();
    for words in ["the log is corrupt", "with a new disk identity", "log.corrupt-"] {
        assert!(log.contains(words), "{words:?} is not in {log}");
    }
    let aside = aside(&data, "log.corrupt-");
    assert_eq!(aside.len(), 1);
    assert_eq!(fs::read(aside[0].join("00000001.seg")).unwrap(), damaged, "for a later inspection");
    let after = identity(&data);
    assert!(after.contains("founder = false") && after != before, "{after}");
    // The new disk behaves like any other.
    nodes.kill(0);
    nodes.start(0);
    nodes.wait_healthy();
}

#[test]
#[ignore = "long"]
fn a_ruined_log_is_left_unchanged_until_a_member_answers() {
    let mut nodes = Nodes::up(3);
    (0..3).for_each(|at| nodes.kill(at));
    let data = nodes.members[1].data.clone();
    let segment = data.join("log/00000001.seg");
    ruin(&segment);
    let (damaged, before) = (fs::read(&segment).unwrap(), identity(&data));
    nodes.start(1);
    until("the log reports it", PATIENCE, || {
        nodes.members[1].log().contains("it is kept unchanged until another member")
    });
    until("it waits", PATIENCE, || {
        std::net::TcpStream::connect(&nodes.members[1].admin).is_ok()
            && cluster::get(&nodes.members[1].admin, "/readyz").1.contains("corrupt log")
    });
    assert_eq!((fs::read(&segment).unwrap(), identity(&data)), (damaged, before));
    assert!(aside(&data, "log.corrupt-").is_empty());
    nodes.start(0);
    nodes.start(2);
    nodes.wait_healthy();
    assert_eq!(aside(&data, "log.corrupt-").len(), 1);
}

#[test]
#[ignore = "long"]
fn a_disk_restored_to_an_older_state_rejoins_as_a_new_one() {
    let mut nodes = Nodes::up(3);
    let mut load = nodes.load(&[0, 1], LOAD);
    nodes.stop(2);
    let data = nodes.members[2].data.clone();
    let copy = data.with_file_name("copy");
    ok(&Command::new("cp").arg("-a").args([&data, &copy]).output().unwrap());
    nodes.start(2);
    nodes.wait_healthy();
    load.wait_progress();
    nodes.stop(2);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    let before = identity(&data);
    nodes.start(2);
    until("it notices", PATIENCE, || !aside(&data, "log.lost-").is_empty());
    nodes.wait_healthy();
    load.finish();
    assert!(nodes.members[2].runs(), "{}", nodes.members[2].log());
    assert!(nodes.members[2].log().contains("the log is missing"));
    assert_ne!(identity(&data), before);
}

#[test]
#[ignore = "long"]
fn a_restart_skips_a_backlog_and_the_scrubber_repairs_it() {
    let mut nodes = Nodes::up(3);
    let data = nodes.members[0].data.clone();
    let body = data.with_file_name("body");
    fs::write(&body, vec![b'x'; 900_000]).unwrap();
    // The deadline includes the wait behind 230 MB in flight.
    let mut send = vec!["send", "backlog", "--deadline", "3m"];
    send.extend(["--file", body.to_str().unwrap()].repeat(450));
    for words in [&send[..], &["settings", "set", "log.scrub_rate=1GiB"]] {
        ok(&nodes.command(&nodes.all(), words).output().unwrap());
    }
    let log = data.join("log");
    until("the start is behind the second segment", PATIENCE, || {
        aside(&log, "start-").iter().any(|start| *start > log.join("start-00000002"))
    });
    nodes.kill(0);
    let segment = log.join("00000002.seg");
    damage(&segment, 5_000_000..7_000_000);
    nodes.start(0);
    until("the segment is dropped", PATIENCE, || !segment.exists());
    let node = &nodes.members[0];
    until("nothing is missing", PATIENCE, || {
        let names = ["shards_damaged", "log_segments_unchecked", "log_segments_damaged_total"];
        names.map(|name| node.metric(&format!("swarmmq_{name}"))) == [0.0, 0.0, 1.0].map(Some)
    });
    assert!(!node.log().contains("the log is damaged"), "{}", node.log());
    nodes.wait_healthy();
}

/// Promise P8. Found bugs: `recv` ended with 0, and a restart made the node healthy for a while.
#[test]
#[ignore = "long"]
fn a_single_node_names_its_damage_to_consumers_and_across_a_restart() {
    let dev = cluster::Dev::up();
    let (log, body) = (Path::new(&dev.node("data")).join("log"), dev.path("body"));
    fs::write(&body, vec![b'x'; 900_000]).unwrap();
    // The deadline includes the wait behind 230 MB in flight.
    let mut send = vec!["send", "backlog", "--deadline", "3m"];
    send.extend(["--file", body.to_str().unwrap()].repeat(450));
    ok(&dev.run(&send));
    until("the start is behind the first segment", PATIENCE, || {
        aside(&log, "start-").iter().any(|start| *start > log.join("start-00000001"))
    });
    ok(&dev.run(&["dev", "down"]));
    let segment = log.join("00000001.seg");
    let intact = fs::read(&segment).unwrap();
    damage(&segment, 40_000_000..40_000_100);
    ok(&dev.run(&["dev", "up"]));
    until("recv names the damage", PATIENCE, || {
        let stalled = dev.run(&["recv", "backlog", "--idle-timeout", "2s"]);
        stalled.status.code() == Some(1)
            && String::from_utf8_lossy(&stalled.stderr).contains("has not settled 406 messages")
    });
    until("the disk has it", PATIENCE, || log.join("damaged-00000001").exists());
    // At this rate the scrubber takes 40 s to get there.
    ok(&dev.run(&["settings", "set", "log.scrub_rate=1MiB"]));
    ok(&dev.run(&["dev", "down"]));
    ok(&dev.run(&["dev", "up"]));
    until("status names it", PATIENCE, || {
        let said = String::from_utf8(dev.run(&["status"]).stdout).unwrap();
        assert!(!said.starts_with("healthy"), "{said}");
        said.contains("has met damage in its log: 00000001.seg")
    });
    ok(&dev.run(&["settings", "set", "log.scrub_rate=1GiB"]));
    ok(&dev.run(&["dev", "down"]));
    fs::remove_file(&segment).unwrap();
    ok(&dev.run(&["dev", "up"]));
    let backup = dev.run(&["backup", "create", "--to", "backups", "--json"]);
    assert_eq!(cluster::last(&backup)["error"]["code"], "corrupt", "{backup:?}");
    ok(&dev.run(&["dev", "down"]));
    fs::write(&segment, intact).unwrap();
    ok(&dev.run(&["dev", "up"]));
    ok(&dev.run(&["backup", "unfollow"]));
    dev.wait_status("healthy", |code, _| code == 0);
    ok(&dev.run(&["recv", "backlog", "-n", "5"]));
    until("the disk forgets it", PATIENCE, || aside(&log, "damaged-").is_empty());
}

/// Promise P8: the damage lies in the active segment, where nothing would look for a day.
#[test]
fn status_verify_finds_damage_that_nothing_has_read() {
    for (nodes, code) in [(1, 10), (3, 0)] {
        let dev = cluster::Dev::up_with(nodes, &[]);
        ok(&dev.run(&["send", "backlog", &"x".repeat(50_000), "--count", "20"]));
        dev.wait_status("healthy", |code, _| code == 0);
        let segment = Path::new(&dev.node("data")).join("log/00000001.seg");
        let file = fs::OpenOptions::new().write(true).open(segment).unwrap();
        file.write_all_at(&[0xa5; 64], 500_000).unwrap();
        file.sync_all().unwrap();

        let verified = dev.run(&["status", "--verify"]);
        let said = String::from_utf8_lossy(&verified.stdout);
        assert!(said.contains("node 1 has found 1 damaged segment"), "{verified:?}");
        // With other replicas, the repair may be over.
        assert!([Some(10), Some(code)].contains(&verified.status.code()), "{verified:?}");
        let status = dev.wait_status("it is settled", |found, _| found == code);
        assert!(status["nodes"][0]["verified_ago_ms"].is_u64(), "{status}");
        assert_eq!(status["nodes"][0]["damaged_segments"], 1, "{status}");
        until("the node's log names the file", PATIENCE, || {
            let log = fs::read_to_string(Path::new(&dev.node("data")).join("../node.log")).unwrap();
            log.lines().any(|line| line.contains("log_damaged") && line.contains("00000001.seg"))
        });
    }
}

/// Promise P8. Found bug: the wait for a frozen node hid the answers of the others.
#[test]
fn status_verify_names_only_the_node_that_has_not_checked() {
    let dev = cluster::Dev::up_with(3, &[]);
    // The exit code of one look is compared, so no shard may be between two leaders then.
    ok(&dev.run(&["settings", "set", "placement.planner=false"]));
    ok(&dev.run(&["send", "backlog", &"x".repeat(50_000), "--count", "60"]));
    ok(&dev.run(&["settings", "set", "log.scrub_rate=1MiB"]));
    dev.wait_status("healthy", |code, _| code == 0);
    let early = dev.run(&["status", "--verify", "--timeout", "1ms", "--json"]);
    cluster::exits(&early, 8);
    assert_eq!(cluster::last(&early)["verified"], false);

    cluster::signal(dev.pid_of(3), Signal::STOP);
    let said = dev.run(&["status", "--verify", "--timeout", "1m"]);
    cluster::signal(dev.pid_of(3), Signal::CONT);
    assert_eq!(said.status.code(), Some(10), "{said:?}");
    assert!(cluster::errors(&said).contains("the check of node 3 has not ended"), "{said:?}");
}

/// Promise P8. Found bug: the advice was to allow `observe:*`, which is not enough.
#[test]
fn status_verify_names_the_rule_that_it_needs() {
    let dev = cluster::Dev::up();
    ok(&dev.run(&["access", "add", "shop", "--allow", "publish:a", "--out", "shop.keyring"]));
    cluster::fails(&dev.run(&["status", "--verify", "--keyring", "shop.keyring"]), 4, &["admin:*"]);
}

#[test]
fn a_node_whose_log_is_deleted_exits_and_gets_its_replicas_back_after_a_restart() {
    let dev = cluster::Dev::up_with(3, &[]);
    ok(&dev.run(&["send", "backlog", "hello"]));
    let pid = dev.pid_of(3);
    fs::remove_dir_all(Path::new(&dev.node_of(3, "data")).join("log")).unwrap();
    cluster::ended(pid, PATIENCE);
    ok(&dev.run(&["dev", "start", "3"]));
    dev.wait_whole();
    let received = dev.run(&["recv", "backlog", "-n", "1", "--servers", &dev.node_of(3, "client")]);
    assert_eq!(String::from_utf8_lossy(&received.stdout).trim_end(), "hello", "{received:?}");
}
