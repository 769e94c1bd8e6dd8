//! A node heals, or exits so that its supervisor can restart it: after a failed sync, with an event
//! loop that hangs, on a full disk, and at the end of its memory (promises P6 and P10).

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use rustix::process::Signal;

use crate::{
    cluster::{Dev, Running, SWARMMQ, errors, get, ok, signal, until},
    machine::skip,
    nodes::PATIENCE,
};

/// A cluster of one node, which the test starts itself in order to see its exit code.
struct Single(Dev);

impl Single {
    /// The node does not run yet.
    fn new() -> Self {
        let dev = Dev::up();
        ok(&dev.run(&["dev", "kill", "1"]));
        Self(dev)
    }

    /// Starts the node as the last arguments of `wrapper`, and waits until it is ready.
    fn start_with(&self, wrapper: &[&str], log: impl Into<Stdio>) -> Running {
        let config = self.0.node("config");
        let line = [wrapper, &[SWARMMQ, "node", "--config", &config]].concat();
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).env_remove("SWARMMQ_KEYRING").stderr(log);
        let mut node = Running(command.spawn().unwrap());
        until("the node serves", PATIENCE, || {
            assert_eq!(node.0.try_wait().unwrap(), None, "{}", self.log());
            self.run(&["address", "ls"]).status.success()
        });
        node
    }

    fn start(&self, wrapper: &[&str]) -> Running {
        self.start_with(wrapper, File::create(self.0.path("node.log")).unwrap())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.0.path("node.log")).unwrap_or_default()
    }

    fn data(&self) -> PathBuf {
        self.0.node("data").into()
    }

    fn run(&self, words: &[&str]) -> Output {
        self.0.run(&[words, &["--servers", &self.0.node("client")]].concat())
    }

    fn receives(&self, address: &str, expected: &str) {
        let received = self.run(&["recv", address, "-n", "1", "--timeout", "60s"]);
        ok(&received);
        assert_eq!(String::from_utf8_lossy(&received.stdout).trim_end(), expected);
    }
}

fn exit_code(mut node: Running) -> Option<i32> {
    until("the node exits", PATIENCE, || node.0.try_wait().unwrap().is_some());
    node.code()
}

/// `Err`: why `command` has failed.
fn attempt(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(errors(&output)) }
}

/// The first words of a command whose system calls fail. With `-D` it remains a child of the test.
const STRACE: [&str; 7] = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null"];

fn has_strace(test: &str) -> bool {
    let works = attempt(Command::new("strace").args(["-f", "-o", "/dev/null", "true"]));
    works.inspect_err(|why| skip(test, "strace and the right to use it", why)).is_ok()
}

#[test]
#[ignore = "long"]
fn a_failed_sync_exits_the_node_with_a_code_after_which_systemd_restarts_it() {
    if !has_strace("a failed sync") {
        return;
    }
    let single = Single::new();
    let node = single.start(&[]);
    ok(&single.run(&["send", "jobs", "confirmed"]));
    let mut tracer = Command::new("strace");
    tracer.args(["-f", "-qq", "-o", "/dev/null", "-p", &node.pid().to_string()]);
    let failing = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:error=ENOSPC"];
    let _tracer = Running(tracer.args(failing).spawn().unwrap());
    until("a send fails", PATIENCE, || {
        !single.run(&["send", "other", "x", "--deadline", "3"]).status.success()
    });
    assert_eq!(exit_code(node), Some(1));
    assert!(single.log().contains("error: the log stopped: No space left"), "{}", single.log());

    // The same while the disk still fails.
    let mut again = Command::new(STRACE[0]);
    again.args(&STRACE[1..]).args(failing).env_remove("SWARMMQ_KEYRING").stderr(Stdio::null());
    again.args([SWARMMQ, "node", "--config", &single.0.node("config")]);
    assert_eq!(exit_code(Running(again.spawn().unwrap())), Some(1));

    let _node = single.start(&[]);
    single.receives("jobs", "confirmed");
}

#[test]
fn a_node_whose_deleted_files_are_the_only_copy_keeps_them_open() {
    let single = Single::new();
    let node = single.start(&[]);
    fs::remove_dir_all(single.data().join("log")).unwrap();
    until("the probe fails", PATIENCE, || {
        get(&single.0.node("admin"), "/livez").1.contains("its files were deleted")
    });
    // It would wait for a day if it waited for that log.
    let status = single.run(&["status", "--verify", "--timeout", "24h", "--json"]);
    assert!(String::from_utf8_lossy(&status.stdout).contains("log_stopped"), "{status:?}");
    let open = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let mut targets = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    assert!(targets.any(|target| target.to_string_lossy().ends_with(".seg (deleted)")));
}

/// The event loop waits for a reader of its log output, and so does the thread for signals.
#[test]
fn sigterm_stops_a_node_whose_event_loop_hangs() {
    let single = Single::new();
    let (_unread, mut output) = io::pipe().unwrap();
    let node = single.start_with(&["env", "SWARMMQ_LOG=debug"], output.try_clone().unwrap());
    // It ends with an error when the test drops the other end.
    std::thread::spawn(move || while output.write_all(b"x").is_ok() {});
    until("the event loop hangs", PATIENCE, || {
        single.run(&["send", "jobs", "x", "--deadline", "1"]);
        get(&single.0.node("admin"), "/livez").0 == 503
    });
    signal(node.pid(), Signal::TERM);
    assert_eq!(exit_code(node), Some(1));
}

#[test]
#[ignore = "long"]
fn a_node_runs_on_a_file_system_without_fallocate() {
    if !has_strace("no fallocate") {
        return;
    }
    let single = Single::new();
    let log = single.data().join("log");
    // Otherwise the second segment could be a spare that `dev up` has prepared.
    for entry in fs::read_dir(&log).unwrap().map(Result::unwrap) {
        if entry.file_name().to_string_lossy().starts_with("spare-") {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    let unsupported = ["-e", "trace=fallocate", "-e", "inject=fallocate:error=EOPNOTSUPP"];
    let node = single.start(&[&STRACE[..], &unsupported].concat());
    send_mebibytes(&single, "bulk", 70);
    ok(&single.run(&["send", "jobs", "confirmed"]));
    assert_eq!(fs::metadata(log.join("00000002.seg")).unwrap().len(), 64 << 20);
    drop(node);
    let _node = single.start(&[]);
    single.receives("jobs", "confirmed");
}

/// Sends at least so many bytes, in bodies that fit into an argument.
fn send_mebibytes(single: &Single, address: &str, mebibytes: u32) {
    let body = "x".repeat(64 << 10);
    let count = (16 * mebibytes).to_string();
    ok(&single.run(&["send", address, &body, "--count", &count]));
}

/// A file system in memory, mounted until this is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Result<Self, String> {
        let place = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        attempt(mount.args(["-t", "tmpfs", "-o", "size=512m", "small"]).arg(place.path()))?;
        Ok(Self(place))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn fill(&self) {
        let path = self.path().join("filler");
        let mut filler = File::options().create(true).append(true).open(path).unwrap();
        let error = io::copy(&mut io::repeat(0), &mut filler).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let unmounted = attempt(Command::new("umount").arg("-l").arg(self.path()));
        assert!(unmounted.is_ok() || std::thread::panicking(), "{unmounted:?}");
    }
}

#[test]
#[ignore = "long"]
fn a_node_starts_on_a_full_disk_and_a_purge_frees_space_for_new_messages() {
    let disk = match SmallDisk::mount() {
        Ok(disk) => disk,
        Err(why) => return skip("a full disk", "the right to mount a tmpfs", &why),
    };
    let single = Single::new();
    let moved = disk.path().join("data");
    attempt(Command::new("mv").arg(single.data()).arg(&moved)).unwrap();
    std::os::unix::fs::symlink(&moved, single.data()).unwrap();
    let mut node = single.start(&[]);
    send_mebibytes(&single, "bulk", 210);
    ok(&single.run(&["send", "jobs", "confirmed"]));
    for boot in ["boot = 3\n", "boot = 4\n"] {
        drop(node);
        disk.fill();
        node = single.start(&[]);
        assert!(fs::read_to_string(moved.join("identity.toml")).unwrap().contains(boot));
    }
    single.receives("jobs", "confirmed");
    let send = || single.run(&["send", "jobs", "later", "--deadline", "3"]);
    assert!(errors(&send()).contains("disk_full"));
    ok(&single.run(&["address", "purge", "bulk", "--yes"]));
    until("a message fits again", PATIENCE, || send().status.success());
    single.receives("jobs", "later");
}

/// Found bug: the allocator could not reserve its arena under this limit, and then lost 64 KiB for
/// each page that it took from the kernel. The node died without a warning.
#[test]
#[ignore = "long"]
fn a_small_node_refuses_messages_before_it_runs_out_of_memory_and_restarts() {
    let single = Single::new();
    let limited = ["sh", "-c", "ulimit -d 100000 && exec \"$@\"", "sh"];
    let node = single.start(&limited);
    // A backlog of more bytes than the node has memory, and then one of more messages.
    send_mebibytes(&single, "bulk", 200);
    let refused = single.run(&["send", "events", "x", "--count", "2000000"]);
    assert!(errors(&refused).contains("fill the memory of a node"), "{refused:?}");
    assert_eq!(refused.status.code(), Some(6));
    let status = single.run(&["status", "--json"]);
    assert!(String::from_utf8_lossy(&status.stdout).contains("memory_full"), "{status:?}");
    drop(node);
    let _node = single.start(&limited);
    single.receives("events", "x");
}
