//! Joining a cluster with real processes: waiting for seeds, conflicts of node numbers, and wrong
//! keys or clusters.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    cluster::{self, Dev, Running, get, ok, signal, until},
    machine::free_address,
};

const PATIENCE: Duration = Duration::from_secs(30);

/// A node configured without `dev up`, beside the directory of `dev`.
struct Node<'a> {
    dev: &'a Dev,
    name: &'a str,
    admin: String,
    peer: String,
}

impl<'a> Node<'a> {
    fn new(dev: &'a Dev, name: &'a str, id: u16, keys: &str, seeds: &[&str]) -> Self {
        let [client, admin, peer] = [(); 3].map(|()| free_address());
        fs::create_dir_all(dev.path(name)).unwrap();
        let ca = dev.directory().join("ca.pem");
        // If the cluster of `dev` uses TLS, this node does too, with a certificate of the same
        // authority.
        let (listen, tls) = if ca.exists() {
            let number = id.to_string();
            let issue = [
                "certs",
                "issue",
                "--ca",
                ".swarmmq",
                "--out",
                name,
                "--node",
                &number,
                "--hosts",
                "127.0.0.1",
            ];
            ok(&dev.run(&issue));
            let files =
                format!("certificate = \"node-{id}.pem\"\nkey = \"node-{id}.key\"\nca = {ca:?}\n");
            (String::new(), format!("[tls]\n{files}"))
        } else {
            ("insecure_plaintext = true\n".to_owned(), String::new())
        };
        let text = format!(
            "[node]\nid = {id}\ndata = \"data\"\nkeyring = \"{keys}\"\n\
             [listen]\n{listen}client = \"{client}\"\nadmin = \"{admin}\"\npeer = \"{peer}\"\ngossip = \"{peer}\"\n{tls}\
             [cluster]\nseeds = {seeds:?}\n"
        );
        fs::write(dev.path(name).join("node.toml"), text).unwrap();
        Self { dev, name, admin, peer }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dev.path(self.name).join(name)
    }

    fn config(&self) -> String {
        self.path("node.toml").to_str().unwrap().to_owned()
    }

    fn start(&self) -> Running {
        let log = File::create(self.path("log")).unwrap();
        let mut command = self.dev.command(&["node", "--config", &self.config()]);
        Running(command.stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    /// The response of `/readyz`, once the admin port is open.
    fn readiness(&self) -> String {
        until("the admin port", PATIENCE, || std::net::TcpStream::connect(&self.admin).is_ok());
        get(&self.admin, "/readyz").1
    }

    fn wait_log(&self, what: &str) {
        until(what, PATIENCE, || self.log().contains(what));
    }

    fn ends_with(&self, mut process: Running, code: i32, words: &[&str]) {
        until("the end", PATIENCE, || process.0.try_wait().unwrap().is_some());
        let log = self.log();
        assert_eq!(process.code(), Some(code), "{log}");
        words.iter().for_each(|word| assert!(log.contains(word), "{word:?} is not in {log}"));
    }
}

/// A directory with keys from `keys generate`.
fn with_keys() -> Dev {
    let dev = Dev::nothing();
    ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
    dev
}

const KEYS: &str = "../keys/node.keyring";
const KEYS_OF_DEV: &str = "../.swarmmq/node.keyring";

#[test]
fn an_empty_disk_reports_that_it_waits_for_seeds_and_can_be_stopped() {
    let dev = with_keys();
    let closed_port = free_address();
    let node = Node::new(&dev, "two", 2, KEYS, &[&closed_port]);
    let process = node.start();
    until("the reason", PATIENCE, || node.readiness().contains("refused"));
    assert!(node.readiness().contains(&closed_port));
    assert_eq!(get(&node.admin, "/livez").1, "ok\n");
    node.wait_log("no seed has responded yet");
    signal(process.pid(), Signal::TERM);
    node.ends_with(process, 0, &["stopped before a seed answered"]);
    assert!(!node.path("data/identity.toml").exists() && !node.path("data/log").exists());
}

#[test]
fn seeds_that_start_later_are_found_and_the_founder_never_waits() {
    let dev = with_keys();
    let one = Node::new(&dev, "one", 1, KEYS, &[]);
    let two = Node::new(&dev, "two", 2, KEYS, &[&one.peer]);
    let _two = two.start();
    two.wait_log("cannot connect to a peer");
    let made: Value =
        cluster::last(&dev.run(&["init", "--open-join", "--config", &one.config(), "--json"]));
    let _one = one.start();
    two.wait_log("found the cluster");
    two.wait_log("peer connected");
    one.wait_log("peer connected");
    let identity = fs::read_to_string(two.path("data/identity.toml")).unwrap();
    assert!(identity.contains(made["cluster"].as_str().unwrap()), "{identity}");
    assert!(
        identity.contains("founder = false") && identity.contains("shard_count = 16"),
        "{identity}"
    );
}

#[test]
fn a_second_process_with_the_same_number_ends_and_disturbs_no_other_node() {
    let dev = Dev::up();
    let peer = dev.node("peer");
    let impostor = Node::new(&dev, "impostor", 1, KEYS_OF_DEV, &[&peer]);
    impostor.ends_with(impostor.start(), 2, &["uses this node.id", "node.id"]);
    assert!(!impostor.path("data/identity.toml").exists());
    ok(&dev.run(&["status"]));
}

#[test]
fn a_node_with_other_keys_is_rejected_and_learns_nothing() {
    let dev = Dev::up();
    ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
    let peer = dev.node("peer");
    let foreign = Node::new(&dev, "foreign", 2, KEYS, &[&peer]);
    let process = foreign.start();
    until("the reason", PATIENCE, || foreign.readiness().contains("secret does not match"));
    signal(process.pid(), Signal::TERM);
    foreign.ends_with(process, 0, &["secret does not match"]);
    assert!(!foreign.path("data/identity.toml").exists());
    ok(&dev.run(&["status"]));
}

#[test]
fn a_node_of_another_cluster_is_rejected_even_at_a_members_address() {
    let dev = with_keys();
    let one = Node::new(&dev, "one", 1, KEYS, &[]);
    let two = Node::new(&dev, "two", 2, KEYS, &[&one.peer]);
    ok(&dev.run(&["init", "--open-join", "--config", &one.config()]));
    let process = one.start();
    let _two = two.start();
    two.wait_log("peer connected");
    signal(process.pid(), Signal::TERM);
    one.ends_with(process, 0, &[]);

    // The same number, keys and addresses as the first node.
    let other = Node { dev: &dev, name: "other", admin: one.admin.clone(), peer: one.peer.clone() };
    fs::create_dir(dev.path("other")).unwrap();
    fs::copy(one.path("node.toml"), other.path("node.toml")).unwrap();
    ok(&dev.run(&["init", "--open-join", "--config", &other.config()]));
    let _other = other.start();
    two.wait_log("this side belongs to cluster");
    assert!(!other.log().contains("peer connected"), "{}", other.log());
}
