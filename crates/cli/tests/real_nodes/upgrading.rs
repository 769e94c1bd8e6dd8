//! Replacing the program of all nodes under load, and going back. `cargo x upgrade` runs this with
//! the release of the latest frozen format.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::json;
use swarmmq_admin::format::Formats;

use crate::{
    backup::{json, run},
    cluster::{Dev, Running, SWARMMQ, errors, exits, fails, figures, last, ok, until},
    nodes::PATIENCE,
    random_use::Run,
};

/// A data directory and a backup that release 0.1.0 wrote. Its keys protect nothing.
const RETIRED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/release-0.1.0.tar.gz");

/// The program that a node runs.
fn program_of(dev: &Dev, node: u16) -> PathBuf {
    fs::read_link(format!("/proc/{}/exe", dev.pid_of(node))).unwrap()
}

/// A copy of the program that `variable` names, or else of this build.
fn install(dev: &Dev, variable: &str) -> PathBuf {
    let copy = dev.path(variable);
    let source = env::var_os(variable).unwrap_or_else(|| SWARMMQ.into());
    // A process of another test that starts meanwhile would inherit a file that this one writes,
    // and keep it from being executed.
    ok(&Command::new("cp").arg(source).arg(&copy).output().unwrap());
    copy.canonicalize().unwrap()
}

/// Runs a command of the later program, and uses the cluster with both until it has ended.
async fn operate(run: &mut Run, programs: &[PathBuf; 2], words: &[&str]) {
    run.dev.program = programs[1].clone();
    let mut command = Running(run.dev.command(words).stdout(Stdio::null()).spawn().unwrap());
    loop {
        run.step_during_restarts(programs).await;
        assert_no_node_has_panicked(&run.dev);
        if let Some(status) = command.0.try_wait().unwrap() {
            return assert!(status.success(), "{words:?}: {status}");
        }
    }
}

fn logs(dev: &Dev) -> impl Iterator<Item = String> {
    let path = |node| dev.directory().join(format!("node-{node}/node.log"));
    (1..=5).map(move |node| fs::read_to_string(path(node)).unwrap())
}

fn assert_no_node_has_panicked(dev: &Dev) {
    for log in logs(dev) {
        let panic = log.find("panicked").map(|at| log[at..].lines().take(3).collect::<Vec<_>>());
        assert_eq!(panic, None);
    }
}

/// Compares the states that nodes have logged. Returns at how many indexes two programs had one.
fn compare_replicas(dev: &Dev, names: [&str; 2]) -> usize {
    let mut states: BTreeMap<[String; 2], (String, [bool; 2])> = BTreeMap::new();
    for (node, log) in logs(dev).enumerate() {
        for line in log.lines().filter(|line| line.contains("event=\"digest\"")) {
            let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name));
            let fields = ["shard=", "index=", "digest=", "version="].map(field);
            // A node may be writing its last line.
            let [Some(shard), Some(index), Some(digest), Some(version)] = fields else { continue };
            let first = || (digest.to_owned(), [false; 2]);
            let (known, sides) = states.entry([shard.into(), index.into()]).or_insert_with(first);
            assert_eq!(known, digest, "replicas differ at entry {index} of shard {shard}");
            // Two copies of one build have one version. Any two nodes count then.
            let is_later = if names[0] == names[1] { node > 1 } else { version.contains(names[1]) };
            sides[usize::from(is_later)] = true;
        }
    }
    states.values().filter(|(_, sides)| *sides == [true; 2]).count()
}

fn version_of(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().replace("swarmmq ", "")
}

/// The data format that the cluster writes.
fn format_of(dev: &Dev) -> u8 {
    serde_json::from_value(json(dev, "upgrade status")["format"].take()).unwrap()
}

/// Without `SWARMMQ_BASELINE`, a copy of this build stands for the earlier release. That still
/// tests the commands and the restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn five_nodes_are_upgraded_and_go_back_under_load() {
    let mut dev = Dev::nothing();
    dev.reserve(5);
    let programs = ["SWARMMQ_BASELINE", "SWARMMQ_NEXT"].map(|variable| install(&dev, variable));
    let [old, new] = &programs;
    (dev.program, dev.log_filter) = (old.clone(), Some("info,digests=trace"));
    ok(&run(&dev, "dev up --nodes 5 --shards 4"));
    let loads = [(old, "--rate 20 --address old"), (new, "--rate 20 --address new")];
    let loads = loads.map(|(program, options)| {
        dev.program = program.clone();
        dev.load(options)
    });
    let mut run = Run::start(dev, 1).await;
    let versions = [old, new].map(|program| version_of(program));
    let back = ["upgrade", "rollback", "--program", old.to_str().unwrap()];
    let (start, finalize) = (["upgrade", "start"], ["upgrade", "finalize"]);
    let first_format = format_of(&run.dev);
    // Two releases can have one format, and then the way back stays open.
    let has_next_format = Formats::THIS_BUILD.newest > first_format;
    run.has_earlier_groups = first_format < 4;
    for (words, program) in [(&start[..], new), (&back, old), (&start, new)] {
        operate(&mut run, &programs, words).await;
        assert!((1..=5).all(|node| program_of(&run.dev, node) == *program), "{words:?}");
        compare_replicas(&run.dev, [&versions[0], &versions[1]]);
        if has_next_format && program == old {
            // Each node has run the later program, and must not count as upgraded for that.
            run.dev.program = new.clone();
            fails(&run.dev.run(&finalize), 1, &["upgrade it first"]);
        }
        assert_eq!(format_of(&run.dev), first_format, "{words:?}");
    }
    operate(&mut run, &programs, &finalize).await;
    assert_eq!(format_of(&run.dev), Formats::THIS_BUILD.newest);
    if has_next_format {
        let before = run.dev.pid_of(1);
        run.dev.program = new.clone();
        fails(&run.dev.run(&back), 1, &["nothing was changed", "no way back"]);
        assert_eq!(run.dev.pid_of(1), before);
    }
    run.check(1).await;
    let [of_old, _] = loads.map(|load| load.finish());
    let compared = compare_replicas(&run.dev, [&versions[0], &versions[1]]);
    assert!(compared >= 100, "only {compared} states were compared");
    figures(format_args!(
        "15 restarts between {versions:?}: {compared} equal states; longest gap {} ms for publishes, {} ms for deliveries",
        of_old["longest_publish_gap_ms"], of_old["longest_delivery_gap_ms"]
    ));
}

/// Names and checksums of all files below `directory`.
fn checksums(directory: &Path) -> String {
    let mut find = Command::new("sh");
    find.args(["-c", "find . -type f -exec cksum {} + | sort"]).current_dir(directory);
    String::from_utf8(find.output().unwrap().stdout).unwrap()
}

#[test]
fn the_files_of_release_0_1_0_are_refused_by_name_and_stay_as_they_are() {
    let (old, dev) = (Dev::nothing(), Dev::up());
    ok(&Command::new("tar").args(["-xzf", RETIRED]).current_dir(old.path("")).output().unwrap());
    let (backups, keys) = (old.path("backups"), old.path("keys"));
    fs::rename(old.directory(), &keys).unwrap();
    let (before, [backups, keys]) = (checksums(&backups), [&backups, &keys].map(|it| it.display()));
    for command in [
        format!("backup create --to {backups}"),
        format!("backup ls --from {backups}"),
        format!("backup verify --from {backups}"),
        format!("backup prune --from {backups} --keep 1s"),
    ] {
        let output = run(&dev, &command);
        exits(&output, 2);
        let said = errors(&output);
        assert!(said.contains("release 0.1.0") && said.contains("move-from-0.1.md"), "{said}");
    }
    let restore = run(&old, &format!("dev up --nodes 1 --restore {backups} --keys-from {keys}"));
    fails(&restore, 2, &["release 0.1.0"]);
    assert_eq!(checksums(&old.path("backups")), before);

    ok(&run(&dev, "dev stop 1"));
    let (data, config) =
        ["data", "node.toml"].map(|it| dev.directory().join("node-1").join(it)).into();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(old.path("keys/node-1/data"), &data).unwrap();
    let before = checksums(&data);
    let start = dev.run(&["node", "--config", config.to_str().unwrap()]);
    fails(&start, 7, &["release 0.1.0", "move-from-0.1.md", "nothing was changed"]);
    assert!(before.contains(".seg") && checksums(&data) == before);
}

#[test]
fn a_cluster_that_is_not_healthy_is_not_upgraded() {
    let dev = Dev::up_with(3, &[]);
    // A problem that passes is waited for.
    ok(&dev.run(&["override", "freeze-routes", "--for", "2s"]));
    ok(&dev.run(&["upgrade", "plan"]));
    let status = last(&dev.run(&["upgrade", "status", "--json"]));
    assert_eq!((&status["complete"], &status["format"]), (&true.into(), &status["newest_format"]));
    assert_eq!(last(&dev.run(&["upgrade", "finalize", "--json"]))["changed"], false);
    let before = dev.pid_of(1);
    ok(&dev.run(&["dev", "stop", "3"]));
    fails(&dev.run(&["upgrade", "start"]), 10, &["nothing was changed", "node 3"]);
    assert_eq!(dev.pid_of(1), before);
    fails(&dev.run(&["upgrade", "rollback", "--program", "/bin/true"]), 2, &["no `swarmmq`"]);
    fails(&dev.run(&["settings", "set", "cluster.format=200"]), 1, &["upgrade it first"]);
}

#[test]
fn a_full_backlog_does_not_hold_up_an_upgrade() {
    let dev = Dev::up();
    ok(&run(&dev, "address create a --backlog-bytes 1KiB"));
    ok(&dev.run(&["send", "a", &"x".repeat(2000)]));
    assert_eq!(last(&run(&dev, "status --json"))["problems"][0]["kind"], "backlog_full");
    let before = dev.pid_of(1);
    assert_eq!(last(&run(&dev, "upgrade plan --json"))["nodes"], json!([1]));
    ok(&run(&dev, "upgrade start"));
    assert_ne!(dev.pid_of(1), before);
    ok(&run(&dev, "status --wait nodes-healthy"));
    assert_eq!(run(&dev, "status --wait healthy --timeout 1s").status.code(), Some(10));
    ok(&run(&dev, "override freeze-routes --for 1h"));
    assert_eq!(run(&dev, "status --wait nodes-healthy --timeout 1s").status.code(), Some(10));
}

#[test]
fn an_upgrade_waits_while_another_node_may_stop() {
    let dev = Dev::up_with(3, &[]);
    until("node 3 may stop", PATIENCE, || run(&dev, "node ok-to-stop 3 --for 1h").status.success());
    let before = dev.pid_of(1);
    let mut upgrade = dev.command(&["upgrade", "start"]);
    let mut upgrade = Running(upgrade.stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(upgrade.0.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("node 3 may stop")));
    assert_eq!(dev.pid_of(1), before);
    ok(&run(&dev, "node ok-to-stop 3 --undo"));
    let rest = Vec::from_iter(lines);
    assert!(upgrade.0.wait().unwrap().success(), "{rest:?}");
}

#[test]
fn an_upgrade_that_waits_for_its_operator_names_a_node_that_has_died() {
    let dev = Dev::up_with(3, &[]);
    let program = wrapper(&dev, "echo swarmmq 0.0.1");
    // With another directory, the command takes the nodes for those of other machines.
    let program = program.to_str().unwrap();
    let mut back = dev.command(&["upgrade", "rollback", "--program", program, "--dir", "none"]);
    let mut back = Running(back.stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(back.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("node 1 runs")));
    ok(&run(&dev, "dev kill 3"));
    assert!(lines.any(|line| line.ends_with(", and node 3 is dead")));
}

/// A program that runs the shell's `lines` in place of this build.
fn wrapper(dev: &Dev, lines: &str) -> PathBuf {
    fs::write(dev.path("script"), format!("#!/bin/sh\n{lines}\n")).unwrap();
    // Not a file that this process has written, as in `install`.
    let program = dev.path("earlier");
    ok(&Command::new("install").arg(dev.path("script")).arg(&program).output().unwrap());
    program
}

/// Promise P8. A terminal sends Ctrl-C to the whole process group, here between stop and start.
#[test]
fn an_interrupted_upgrade_leaves_no_node_stopped_and_continues() {
    let dev = Dev::up_with(3, &[]);
    let lines = format!("[ \"$1\" != dev ] || kill -INT -$PPID\nexec '{SWARMMQ}' \"$@\"");
    let program = wrapper(&dev, &lines);
    let before = [1, 2].map(|node| dev.pid_of(node));
    let mut back = dev.command(&["upgrade", "rollback", "--program", program.to_str().unwrap()]);
    let output = back.process_group(0).output().unwrap();
    exits(&output, 130);
    assert!(errors(&output).contains("after node 1, which runs again"), "{}", errors(&output));
    assert!(dev.pid_of(1) != before[0] && dev.pid_of(2) == before[1]);
    ok(&run(&dev, "upgrade start"));
    assert_ne!(dev.pid_of(2), before[1]);
}

/// This build stands for the earlier program: a script changes the format that it names.
#[test]
fn there_is_no_way_back_to_a_program_that_lacks_the_format() {
    let dev = Dev::up();
    let earlier =
        wrapper(&dev, &format!("'{SWARMMQ}' \"$@\" | sed 's/\\(newest_format.:\\)[0-9]*/\\10/'"));
    let before = dev.pid_of(1);
    let back = dev.run(&["upgrade", "rollback", "--program", earlier.to_str().unwrap()]);
    fails(&back, 1, &["nothing was changed", "no way back"]);
    assert_eq!(dev.pid_of(1), before);
}
