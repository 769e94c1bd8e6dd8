//! A cluster of several real nodes with separate directories.
//!
//! The nodes are not created with `dev up`. These tests put them on separate disks, run them under
//! other programs, and end them in every possible way.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    cluster::{self, Dev, Running, SWARMMQ, is_whole, ok, print_log, read_lines, signal, until},
    load::Load,
    machine::{POLL_PAUSE, free_address, pause},
};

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
        let response = std::panic::catch_unwind(|| cluster::get(&self.admin, "/metrics")).ok()?.1;
        let line = response.lines().find(|line| line.split(['{', ' ']).next() == Some(name))?;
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
        let free: Vec<String> = (0..3 * count).map(|_| free_address()).collect();
        let port = |n: u16| free[usize::from(n)].clone();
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

    /// Options for a client of the library, with all rights and all nodes.
    pub fn options(&self) -> swarmmq_client::Options {
        let keyring = swarmmq_client::ClientKeyring::load(&self.dev.path("keys/client.keyring"));
        let servers = self.members.iter().map(|it| it.client.clone()).collect();
        swarmmq_client::Options::new(servers, keyring.unwrap())
    }

    /// Starts a load with these options through the nodes `servers`.
    pub fn load(&self, servers: &[usize], options: &str) -> Load {
        Load::start(&mut self.command(servers, &Load::words(options)))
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
                assert!(began.elapsed() < PATIENCE, "not healthy within {PATIENCE:?}: {status}");
                pause(POLL_PAUSE);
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

fn is_replicated(status: &Value) -> bool {
    let shards = status["shards"].as_array().cloned().unwrap_or_default();
    let many = |shard: &Value, field: &str| shard[field].as_array().map_or(0, Vec::len);
    !shards.is_empty()
        && shards.iter().all(|one| many(one, "replicas") >= 3 && many(one, "in_sync") >= 3)
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.status(0));
            self.members.iter().for_each(|node| print_log(&node.folder.join("log")));
        }
        let Some(kept) = std::env::var_os("SWARMMQ_KEEP_HISTORY") else { return };
        let to = PathBuf::from(kept).join(std::thread::current().name().unwrap_or("test"));
        let copied =
            Command::new("cp").arg("-rT").args([self.members[0].data.join("journal"), to]).status();
        assert!(copied.is_ok_and(|status| status.success()) || std::thread::panicking());
    }
}
