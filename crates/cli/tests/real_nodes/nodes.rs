//! A cluster of several real nodes with separate directories, and checked load through all of them.
//!
//! The nodes are not created with `dev up`. These tests put them on separate disks, run them under
//! other programs, and end them in every possible way.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{self, Dev, Running, SWARMMQ, ok, read_lines, signal, until};

/// Time limit for anything that a cluster does by itself.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster of real node processes.
pub struct Nodes {
    /// The nodes. Declared before `dev`, so that the processes end before their directory is
    /// removed.
    pub members: Vec<Member>,
    dev: Dev,
}

/// One node of the cluster.
pub struct Member {
    /// Node number, from 1.
    pub id: u16,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
    /// Data directory.
    pub data: PathBuf,
    folder: PathBuf,
    process: Option<Running>,
}

impl Member {
    /// Process id. The node must be running.
    pub fn pid(&self) -> i32 {
        self.process.as_ref().expect("the node runs").pid()
    }

    /// Whether the node was started and has not ended.
    pub fn runs(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.0.try_wait().unwrap().is_none())
    }

    /// The node's complete log output.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// The value of a metric.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let answer = std::panic::catch_unwind(|| cluster::get(&self.admin, "/metrics")).ok()?.1;
        let line = answer.lines().find(|line| line.split(['{', ' ']).next() == Some(name))?;
        line.rsplit_once(' ')?.1.parse().ok()
    }

    /// Resident memory in MiB.
    pub fn memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
        line.split_whitespace().nth(1).and_then(|word| word.parse::<u64>().ok()).unwrap_or_default()
            >> 10
    }
}

impl Nodes {
    /// Starts a healthy cluster of `count` nodes.
    pub fn up(count: u16) -> Self {
        Self::on(count, |_| None)
    }

    /// Starts a healthy cluster of `count` nodes. Each has its data where `place` says, or in its
    /// own directory.
    pub fn on(count: u16, place: impl Fn(u16) -> Option<PathBuf>) -> Self {
        let mut dev = Dev::nothing();
        dev.reserve(count);
        ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
        // All listeners are open at once, so that no port is assigned twice.
        let free: Vec<_> =
            (0..3 * count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let port = |n: u16| free[usize::from(n)].local_addr().unwrap().to_string();
        let first_peer = port(1);
        let mut members = Vec::new();
        for id in 1..=count {
            let at = 3 * (id - 1);
            let folder = dev.path(&format!("node-{id}"));
            fs::create_dir_all(&folder).unwrap();
            let data = place(id).unwrap_or_else(|| folder.join("data"));
            let [client, peer, admin] = [port(at), port(at + 1), port(at + 2)];
            let text = format!(
                "[node]\nid = {id}\ndata = {data:?}\nkeyring = \"../keys/node.keyring\"\n\
                 [listen]\ninsecure_plaintext = true\nclient = \"{client}\"\nadmin = \"{admin}\"\npeer = \"{peer}\"\ngossip = \"{peer}\"\n\
                 [cluster]\nseeds = [\"{first_peer}\"]\n"
            );
            fs::write(folder.join("node.toml"), text).unwrap();
            members.push(Member { id, client, admin, data, folder, process: None });
        }
        drop(free);
        let mut nodes = Self { members, dev };
        let config = nodes.members[0].folder.join("node.toml");
        ok(&nodes.dev.run(&["init", "--open-join", "--config", config.to_str().unwrap()]));
        (0..usize::from(count)).for_each(|at| nodes.start(at));
        nodes.wait_healthy();
        nodes
    }

    /// Starts a node.
    pub fn start(&mut self, at: usize) {
        self.start_under(at, &[]);
    }

    /// Starts a node under another program. `words`: that program and its arguments.
    pub fn start_under(&mut self, at: usize, words: &[&str]) {
        let node = &mut self.members[at];
        assert!(!node.runs(), "node {} runs", node.id);
        let log = File::options().create(true).append(true).open(node.folder.join("log")).unwrap();
        let mut line: Vec<&str> = words.to_vec();
        let config = node.folder.join("node.toml");
        line.extend([SWARMMQ, "node", "--config", config.to_str().unwrap()]);
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).env_remove("SWARMMQ_KEYRING").env_remove("SWARMMQ_SERVERS");
        command.current_dir(&node.folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        node.process = Some(Running(command.spawn().unwrap()));
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        let process = self.members[at].process.take().expect("the node runs");
        signal(process.pid(), Signal::KILL);
        assert_eq!(process.code(), None, "killed");
    }

    /// Stops a node with a signal, as an operator does, and waits for its end.
    pub fn stop(&mut self, at: usize) {
        let process = self.members[at].process.take().expect("the node runs");
        signal(process.pid(), Signal::TERM);
        assert_eq!(process.code(), Some(0), "{}", self.members[at].log());
    }

    /// Waits for a node that ends by itself. Returns its exit code.
    pub fn wait_exit(&mut self, at: usize) -> Option<i32> {
        until("the end of a node", PATIENCE, || !self.members[at].runs());
        self.members[at].process.take().expect("the node ran").code()
    }

    /// Sends a signal to a node.
    pub fn signal(&self, at: usize, which: Signal) {
        signal(self.members[at].pid(), which);
    }

    /// Builds a command that connects to the nodes `servers`.
    pub fn command(&self, servers: &[usize], words: &[&str]) -> Command {
        let servers: Vec<&str> = servers.iter().map(|at| &*self.members[*at].client).collect();
        let mut command = self.dev.command(words);
        command.args([
            "--json",
            "--keyring",
            "keys/client.keyring",
            "--servers",
            &servers.join(","),
        ]);
        command
    }

    /// The positions of all nodes.
    pub fn all(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    /// The cluster status as reported by one node. Null if it does not answer.
    pub fn status(&self, at: usize) -> Value {
        let output = self.command(&[at], &["status"]).output().unwrap();
        read_lines(&output).pop().unwrap_or_default()
    }

    /// Waits until every node reports that all nodes are present and all replicas are in sync.
    pub fn wait_healthy(&mut self) {
        let began = Instant::now();
        for at in self.all() {
            loop {
                let status = self.status(at);
                let nodes = status["nodes"].as_array().map_or(0, Vec::len);
                if is_whole(&status) && nodes == self.members.len() && is_replicated(&status) {
                    break;
                }
                if began.elapsed() > PATIENCE {
                    let logs: Vec<String> =
                        self.members.iter().map(|node| tail(&node.log(), 15)).collect();
                    panic!("not healthy within {PATIENCE:?}: {status}\n{}", logs.join("\n---\n"));
                }
            }
        }
    }

    /// Position of the node that leads a shard.
    pub fn leader(&self, shard: u64) -> usize {
        let mut found = None;
        until("a leader", PATIENCE, || {
            for at in self.all() {
                let status = self.status(at);
                let shards = status["shards"].as_array().cloned().unwrap_or_default();
                found = shards
                    .iter()
                    .find(|one| one["id"] == shard)
                    .and_then(|one| one["leader"].as_u64());
                found = found.filter(|id| *id > 0);
                if found.is_some() {
                    return true;
                }
            }
            false
        });
        found.expect("found above") as usize - 1
    }

    /// Shard, leader and term of every shard, as reported by one node.
    pub fn leaders(&self, at: usize) -> Vec<(u64, u64, u64)> {
        let status = self.status(at);
        let shards = status["shards"].as_array().cloned().unwrap_or_default();
        let number = |shard: &Value, field: &str| shard[field].as_u64().unwrap_or_default();
        shards
            .iter()
            .map(|one| (number(one, "id"), number(one, "leader"), number(one, "term")))
            .collect()
    }

    /// The shard of an address, which must exist and have only one.
    pub fn shard_of(&self, address: &str) -> u64 {
        let mut found = None;
        until("where an address lies", PATIENCE, || {
            let output = self.command(&self.all(), &["address", "info", address]).output().unwrap();
            let shards =
                read_lines(&output).pop().unwrap_or_default()["shards"].as_array().cloned();
            let busy =
                |shard: &&Value| shard["messages"].as_u64().is_some_and(|messages| messages > 0);
            let shards = shards.unwrap_or_default();
            found =
                shards.iter().find(busy).or(shards.first()).and_then(|shard| shard["id"].as_u64());
            found.is_some()
        });
        found.expect("found above")
    }
}

/// Whether all nodes serve and nothing is wrong, except that nodes are slow. On a busy machine some
/// are.
fn is_whole(status: &Value) -> bool {
    let all = |list: &Value, one: &dyn Fn(&Value) -> bool| {
        list.as_array().is_some_and(|all| all.iter().all(one))
    };
    let is_there = |node: &Value| node["state"] == "alive" || node["state"] == "slow";
    let is_slowness =
        |problem: &Value| problem["what"].as_str().is_some_and(|what| what.ends_with(" is slow"));
    status["healthy"] == true
        || all(&status["nodes"], &is_there) && all(&status["problems"], &is_slowness)
}

fn is_replicated(status: &Value) -> bool {
    let shards = status["shards"].as_array().cloned().unwrap_or_default();
    let many = |shard: &Value, field: &str| shard[field].as_array().map_or(0, Vec::len);
    !shards.is_empty()
        && shards.iter().all(|one| many(one, "replicas") >= 3 && many(one, "in_sync") >= 3)
}

fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// A load test that runs while faults happen.
pub struct Load {
    child: Child,
    progress: Arc<Mutex<(u64, u64)>>,
    reader: Option<JoinHandle<Vec<String>>>,
    /// Prints the cluster status when no progress comes.
    status: Command,
}

impl Load {
    /// Starts `bench e2e` with these arguments through the nodes `servers`, and waits until
    /// messages flow.
    pub fn start(nodes: &Nodes, servers: &[usize], words: &[&str]) -> Self {
        let words = [&["bench", "e2e"], words].concat();
        let mut command = nodes.command(servers, &words);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let progress = Arc::new(Mutex::new((0, 0)));
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let shared = Arc::clone(&progress);
        let reader = std::thread::spawn(move || {
            let mut log_lines = Vec::new();
            for line in lines.map_while(Result::ok) {
                if let Some(now) = counts(&line) {
                    *shared.lock().unwrap() = now;
                }
                log_lines.push(line);
            }
            log_lines
        });
        let mut load = Self {
            child,
            progress,
            reader: Some(reader),
            status: nodes.command(&nodes.all(), &["status"]),
        };
        load.wait_progress();
        load
    }

    /// Number of acknowledged and delivered messages, at most a second old.
    pub fn progress(&self) -> (u64, u64) {
        *self.progress.lock().unwrap()
    }

    /// Waits until more messages have been acknowledged and delivered.
    pub fn wait_progress(&mut self) {
        let before = self.progress();
        let deadline = Instant::now() + PATIENCE;
        loop {
            let now = self.progress();
            if now.0 > before.0 && now.1 > before.1 {
                return;
            }
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("the load ended with {status}: {:#?}", self.reader.take().unwrap().join());
            }
            if Instant::now() > deadline {
                let status = self
                    .status
                    .output()
                    .map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
                let _gone = self.child.kill().is_err();
                panic!(
                    "nothing flows: {now:?}: {status:?}: {:#?}",
                    self.reader.take().unwrap().join()
                );
            }
            std::thread::yield_now();
        }
    }

    /// Stops the load and returns its report. Asserts that no message was lost, duplicated, out of
    /// order or left with an unknown outcome.
    pub fn finish(self) -> Value {
        signal(self.child.id() as i32, Signal::INT);
        self.result()
    }

    /// Waits for the end of the load and returns its report, with the same checks as
    /// [`Load::finish`].
    pub fn result(mut self) -> Value {
        let output = {
            let stdout = self.child.stdout.take().unwrap();
            let mut lines = BufReader::new(stdout).lines();
            let line = lines.by_ref().map_while(Result::ok).last().unwrap_or_default();
            (line, self.child.wait().unwrap())
        };
        let log_lines = self.reader.take().unwrap().join().unwrap();
        let end: Vec<&String> = log_lines.iter().rev().take(8).collect();
        let report: Value = serde_json::from_str(&output.0).unwrap_or_default();
        for field in ["lost", "duplicated", "out_of_order", "unknown", "failed"] {
            assert_eq!(report[field], 0, "{field} in {} ({}): {end:#?}", output.0, output.1);
        }
        assert_eq!(report["delivered"], report["acknowledged"], "{report}");
        assert!(matches!(output.1.code(), Some(0 | 130)), "{}: {end:#?}", output.1);
        report
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        let Some(kept) = std::env::var_os("SWARMMQ_KEEP_HISTORY") else { return };
        let to = PathBuf::from(kept).join(std::thread::current().name().unwrap_or("test"));
        let copied =
            Command::new("cp").arg("-rT").args([self.members[0].data.join("journal"), to]).status();
        assert!(copied.is_ok_and(|status| status.success()) || std::thread::panicking());
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.child.kill().and_then(|()| self.child.wait().map(drop)).is_err();
    }
}

/// The counts in a progress line such as "3 s: 12 acknowledged (+4), 12 delivered (+4)".
fn counts(line: &str) -> Option<(u64, u64)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let before = |word: &str| {
        let at = words.iter().position(|one| *one == word)?;
        words.get(at.checked_sub(1)?)?.parse().ok()
    };
    Some((before("acknowledged")?, before("delivered")?))
}
