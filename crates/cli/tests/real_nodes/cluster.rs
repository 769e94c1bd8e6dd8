//! A local cluster of real processes, created and removed by the executable under test, and helpers
//! that read its output.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{Mutex, Once},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open},
};
use serde_json::Value;

use crate::{
    load::Load,
    machine::{POLL_PAUSE, Reservation, pause},
    nodes::PATIENCE,
};

/// The executable under test.
pub const SWARMMQ: &str = env!("CARGO_BIN_EXE_swarmmq");

/// Prints figures of an attack directly to standard error, because the test harness hides the
/// output of passing tests.
pub fn figures(words: std::fmt::Arguments<'_>) {
    let mut out = std::io::stderr();
    writeln!(out, "attack: {words}").unwrap();
}

thread_local! {
    /// Place and message of the latest panic on this thread.
    static FAILURE: Cell<Option<String>> = const { Cell::new(None) };
}

fn remember_failures() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |failure| {
            FAILURE.set(Some(failure.to_string().chars().take(1200).collect()));
            print(failure);
        }));
    });
}

/// Prints the last lines of a node's log, if there is one.
pub fn print_log(path: &Path) {
    let Ok(text) = fs::read_to_string(path) else { return };
    let last: Vec<&str> = text.lines().rev().take(20).collect();
    eprintln!("{}:", path.display());
    last.iter().rev().for_each(|line| eprintln!("  {}", line.split(" fields=").next().unwrap()));
}

/// Directory of a cluster. Dropping it ends all processes in it and removes its files.
pub struct Dev {
    root: PathBuf,
    /// `None`: the files stay.
    temporary: Option<tempfile::TempDir>,
    /// The executable that commands run.
    pub program: PathBuf,
    /// What nodes log, as in `SWARMMQ_LOG`. `None`: the default.
    pub log_filter: Option<&'static str>,
    /// The last port of each node's block, by number. `dev up` passes over a block in which it is
    /// bound, so no other test takes the ports of a node that is down.
    held_ports: Mutex<BTreeMap<u16, TcpListener>>,
    /// Dropped last: other tests start their nodes then.
    reservation: Option<Reservation>,
}

impl Dev {
    /// Starts a cluster of one node.
    pub fn up() -> Self {
        Self::up_with(1, &[])
    }

    /// Starts a cluster of one node in plain text, for tests that send raw frames.
    pub fn up_in_plain_text() -> Self {
        Self::up_with(1, &["--insecure-plaintext"])
    }

    /// Starts a cluster of several nodes, with more arguments for `dev up`.
    pub fn up_with(nodes: u16, words: &[&str]) -> Self {
        let mut dev = Self::nothing();
        dev.reserve(nodes);
        let nodes = nodes.to_string();
        let up = dev.run(&[&["dev", "up", "--nodes", &nodes], words].concat());
        ok(&up);
        dev
    }

    /// Starts a load with these options.
    pub fn load(&self, options: &str) -> Load {
        Load::start(self.command(&Load::words(options)).arg("--json"))
    }

    /// Waits for an exit code and a report of `status` that meet `condition`, and returns the
    /// report. One look proves little: nodes learn news at different times, and leadership moves.
    #[track_caller]
    pub fn wait_status(&self, what: &str, condition: impl Fn(i32, &Value) -> bool) -> Value {
        let mut report = Value::Null;
        until(what, PATIENCE, || {
            let output = self.run(&["status", "--json"]);
            report = last(&output);
            condition(output.status.code().unwrap(), &report)
        });
        report
    }

    /// Waits until the cluster [`is_whole`], and returns its status.
    #[track_caller]
    pub fn wait_whole(&self) -> Value {
        self.wait_status("all nodes and replicas", |_, report| is_whole(report))
    }

    /// An empty directory.
    pub fn nothing() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let mut dev = Self::kept_in(temporary.path().to_owned());
        dev.temporary = Some(temporary);
        dev
    }

    /// A directory that outlasts the test.
    pub fn kept_in(root: PathBuf) -> Self {
        remember_failures();
        fs::create_dir_all(&root).unwrap();
        Self {
            root,
            temporary: None,
            program: SWARMMQ.into(),
            log_filter: None,
            held_ports: Mutex::default(),
            reservation: None,
        }
    }

    /// Waits until the machine has room for this many nodes.
    pub fn reserve(&mut self, nodes: u16) {
        self.reservation = Some(Reservation::wait(nodes));
    }

    /// Directory of the cluster.
    pub fn directory(&self) -> PathBuf {
        // Canonical, as the executable writes it.
        self.root.canonicalize().unwrap().join(".swarmmq")
    }

    /// Command lines of all processes that use a path below the test's directory.
    pub fn processes(&self) -> Vec<String> {
        let below = self.path("").to_string_lossy().into_owned();
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let lines = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
        lines
            .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
            .filter(|line| line.contains(&below))
            .collect()
    }

    /// A path beside the cluster.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Builds a command that finds the cluster by its working directory.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(words)
            .envs(self.log_filter.map(|filter| ("SWARMMQ_LOG", filter)))
            .current_dir(&self.root)
            .env("XDG_CONFIG_HOME", self.path("config"))
            .env_remove("SWARMMQ_CONTEXT")
            .env_remove("SWARMMQ_SERVERS")
            .env_remove("SWARMMQ_KEYRING")
            .stdin(Stdio::null());
        command
    }

    /// Runs a command to its end.
    pub fn run(&self, words: &[&str]) -> Output {
        let output = self.command(words).output().unwrap();
        if words.first() == Some(&"dev") {
            self.hold_ports();
        }
        output
    }

    fn hold_ports(&self) {
        let mut held = self.held_ports.lock().unwrap();
        for node in self.cluster()["nodes"].as_array().into_iter().flatten() {
            let (_, first) = node["client"].as_str().unwrap().rsplit_once(':').unwrap();
            let last = first.parse::<u16>().unwrap() + 9;
            // Another `dev up` binds it for a moment when it tries the block.
            until("the last port of a node's block", PATIENCE, || {
                held.extend(TcpListener::bind(("127.0.0.1", last)).map(|bound| (last, bound)));
                held.contains_key(&last)
            });
        }
    }

    /// Runs a command to its end with `input` as standard input.
    pub fn pipe(&self, words: &[&str], input: &[u8]) -> Output {
        // Uses a file: a command that fails early would break a pipe.
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(input).unwrap();
        std::io::Seek::rewind(&mut file).unwrap();
        self.command(words).stdin(file).output().unwrap()
    }

    /// The content of `cluster.json`.
    pub fn cluster(&self) -> Value {
        read_json(&self.directory().join("cluster.json"))
    }

    /// A field of the first node in `cluster.json`.
    pub fn node(&self, field: &str) -> String {
        self.node_of(1, field)
    }

    /// A field of a node in `cluster.json`.
    pub fn node_of(&self, id: u16, field: &str) -> String {
        self.entry(id)[field].as_str().unwrap().to_owned()
    }

    fn entry(&self, id: u16) -> Value {
        let cluster = self.cluster();
        let nodes = cluster["nodes"].as_array().unwrap();
        nodes.iter().find(|node| node["id"] == id).expect("there is such a node").clone()
    }

    /// Process id of the first node.
    pub fn pid(&self) -> i32 {
        self.pid_of(1)
    }

    /// Process id of a node.
    pub fn pid_of(&self, id: u16) -> i32 {
        self.entry(id)["pid"].as_i64().expect("the node runs") as i32
    }

    /// Kills the node with SIGKILL and starts it again.
    pub fn crash_and_start(&self) {
        signal(self.pid(), Signal::KILL);
        ok(&self.run(&["dev", "start", "1"]));
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if std::thread::panicking() && self.directory().exists() {
            let status = self.run(&["status"]);
            eprintln!("{}", String::from_utf8_lossy(&status.stdout));
            for node in fs::read_dir(self.directory()).into_iter().flatten().flatten() {
                print_log(&node.path().join("node.log"));
            }
        }
        // Again at the end, which is all that a cut-off log shows.
        if let Some(failure) = FAILURE.take().filter(|_| std::thread::panicking()) {
            eprintln!("the test {failure}");
        }
        let cluster = self.cluster();
        for process in cluster["nodes"].as_array().into_iter().flatten().chain([&cluster["sqs"]]) {
            if let Some(pid) = process["pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32)) {
                // The process may have ended by itself.
                let _ended = kill_process(pid, Signal::KILL).is_err();
            }
        }
    }
}

/// A process that is killed when the test ends early.
pub struct Running(pub Child);

impl Running {
    /// Process id.
    pub fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    /// Waits for the end and returns the exit code.
    pub fn code(mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.0.kill().and_then(|()| self.0.wait().map(drop)).is_err();
    }
}

/// Sends a signal to a process that must exist.
pub fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

/// Waits for the end of a process that is not our child.
pub fn ended(pid: i32, limit: Duration) {
    let Ok(process) = pidfd_open(Pid::from_raw(pid).unwrap(), PidfdFlags::empty()) else { return };
    let limit_as = Timespec { tv_sec: limit.as_secs() as _, tv_nsec: limit.subsec_nanos().into() };
    let ready = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&limit_as)).unwrap();
    assert_eq!(ready, 1, "process {pid} did not end within {limit:?}");
}

/// Sends a GET request. Returns status and body.
pub fn get(address: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Reads JSON from a file. Null if the file is missing or invalid.
pub fn read_json(path: &Path) -> Value {
    fs::read_to_string(path)
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_default()
}

/// The printed lines, parsed as JSON.
pub fn lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("no JSON: {line}")))
        .collect()
}

/// Like [`lines`], but skips lines that are not JSON, for commands that may have failed.
pub fn read_lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// The result of a command: its last line.
#[track_caller]
pub fn last(output: &Output) -> Value {
    lines(output).pop().unwrap_or_else(|| panic!("nothing printed: {}", errors(output)))
}

/// One field of every line.
pub fn column(output: &Output, field: &str) -> Vec<Value> {
    lines(output).iter().map(|line| line[field].clone()).collect()
}

/// The output on standard error.
pub fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts that a command succeeded.
#[track_caller]
pub fn ok(output: &Output) {
    exits(output, 0);
}

/// Asserts the exit code of a command.
#[track_caller]
pub fn exits(output: &Output, code: i32) {
    // The cause comes first, and a long output only with its end: logs are cut off.
    let stdout_end = &output.stdout[output.stdout.len().saturating_sub(4000)..];
    assert!(
        output.status.code() == Some(code),
        "{}, not {code}\nstderr: {}\nstdout: {}",
        output.status,
        errors(output),
        String::from_utf8_lossy(stdout_end)
    );
}

/// Asserts that a command failed with this exit code and one error message with these words and a
/// next step.
#[track_caller]
pub fn fails(output: &Output, code: i32, words: &[&str]) {
    exits(output, code);
    let stderr = errors(output);
    assert!(output.stdout.is_empty(), "{}", String::from_utf8_lossy(&output.stdout));
    assert!(stderr.contains("error: ") && stderr.contains("  next: "), "{stderr}");
    words.iter().for_each(|word| assert!(stderr.contains(word), "{word:?} is not in {stderr}"));
}

/// Asserts that a command failed with this exit code and one JSON object with this code and these
/// words as its last line.
#[track_caller]
pub fn fails_as_json(output: &Output, exit: i32, code: &str, words: &[&str]) {
    exits(output, exit);
    let error = &last(output)["error"];
    assert_eq!((&error["code"], &error["outcome"]), (&code.into(), &"failed".into()), "{error}");
    assert!(error["hint"].as_str().is_some_and(|hint| !hint.is_empty()), "{error}");
    let stderr = error.to_string();
    words.iter().for_each(|word| assert!(stderr.contains(word), "{word:?} is not in {stderr}"));
}

/// Waits until `condition` holds.
#[track_caller]
pub fn until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + limit;
    loop {
        let began = Instant::now();
        if condition() {
            return;
        }
        assert!(Instant::now() < deadline, "{what}: not within {limit:?}");
        // A look that starts a program takes a processor. Other tests get it for as long.
        pause(began.elapsed().clamp(POLL_PAUSE, 5 * POLL_PAUSE));
    }
}

/// Resident memory of a process in bytes.
pub fn resident_bytes(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
}

/// Whether all nodes serve and nothing is wrong, except that nodes are slow. On a busy machine some
/// are.
pub fn is_whole(status: &Value) -> bool {
    let all = |list: &Value, one: &dyn Fn(&Value) -> bool| {
        list.as_array().is_some_and(|all| all.iter().all(one))
    };
    let is_there = |node: &Value| node["state"] == "alive" || node["state"] == "slow";
    let is_slowness = |problem: &Value| problem["kind"] == "node_slow";
    status["healthy"] == true
        || status["state"] == "degraded"
            && all(&status["nodes"], &is_there)
            && all(&status["problems"], &is_slowness)
}

/// Whether the output of `status --json` lists a problem of this kind.
pub(crate) fn has_problem(status: &Value, kind: &str) -> bool {
    status["problems"].as_array().is_some_and(|all| all.iter().any(|it| it["kind"] == kind))
}

/// The value of a metric of a node. `name` includes the labels.
pub fn metric(dev: &Dev, node: u16, name: &str) -> f64 {
    let text = get(&dev.node_of(node, "admin"), "/metrics").1;
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .expect("it is always there")
}
