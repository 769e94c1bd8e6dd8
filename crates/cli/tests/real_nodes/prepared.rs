//! A cluster from `cluster prepare`: its machines are addresses of this one, each with its own
//! copied directory.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    cluster::{
        Dev, Running, SWARMMQ, fails, fails_as_json, figures, get, is_whole, last, ok, signal,
        until,
    },
    load::Load,
    machine::skip,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// Three machines on loopback addresses that no other test uses.
struct Machines {
    dev: Dev,
    network: String,
    /// Whether the machines are known by names, which only a hosts file of these processes
    /// resolves.
    has_names: bool,
}

impl Machines {
    fn prepare(number: u8, has_names: bool) -> Self {
        let mut dev = Dev::nothing();
        dev.reserve(3);
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let network = format!("127.{}.{low}", 64 + (high ^ number << 5) % 128);
        let machines = Self { dev, network, has_names };
        let host = |node| if has_names { format!("node-{node}.test") } else { machines.host(node) };
        let hosts = [1, 2, 3].map(host).join(",");
        ok(&machines
            .dev
            .run(&["cluster", "prepare", "--hosts", &hosts, "--out", "all", "--data", "data"]));
        (1..=3).for_each(|node| machines.moves(node, node));
        machines
    }

    fn host(&self, address: u16) -> String {
        format!("{}.{address}", self.network)
    }

    /// Gives a machine another address. Its name follows.
    fn moves(&self, node: u16, address: u16) {
        self.listens_at(node, address);
        let hosts = self.dev.path("hosts");
        let known = fs::read_to_string(&hosts).unwrap_or_default();
        let name = format!(" node-{node}.test\n");
        let others = known.split_inclusive('\n').filter(|line| !line.ends_with(&name));
        // In place, because the processes see this very file.
        fs::write(&hosts, others.collect::<String>() + &self.host(address) + &name).unwrap();
    }

    /// Gives a machine another address. Its name keeps the old one.
    fn listens_at(&self, node: u16, address: u16) {
        let config = self.directory(node).join("node.toml");
        let text = fs::read_to_string(&config).unwrap();
        let lines =
            text.lines().map(|line| match line.split_once("= \"").zip(line.rsplit_once(":742")) {
                Some(((key, _), (_, port))) if line.starts_with(['c', 'p', 'g', 'a']) => {
                    format!("{key}= \"{}:742{port}\n", self.host(address))
                }
                _ => format!("{line}\n"),
            });
        fs::write(&config, lines.collect::<String>()).unwrap();
    }

    /// A shell command, for processes that see the machines' names.
    fn shell(&self, script: &str) -> Command {
        let mount = "mount --bind hosts /etc/hosts && ";
        let mut command = Command::new(if self.has_names { "unshare" } else { "bash" });
        if self.has_names {
            command.args(["--mount", "bash", "-c", &format!("{mount}{script}")]);
        } else {
            command.args(["-c", script]);
        }
        command
            .current_dir(self.dev.path(""))
            .env_remove("SWARMMQ_SERVERS")
            .env_remove("SWARMMQ_KEYRING");
        command
    }

    fn directory(&self, node: u16) -> PathBuf {
        self.dev.path("all").join(format!("node-{node}"))
    }

    fn start(&self, node: u16) -> Running {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.directory(node).join("log"))
            .unwrap();
        let config = self.directory(node).join("node.toml");
        let mut command = self.shell(&format!("exec {SWARMMQ} node --config {}", config.display()));
        Running(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    /// Runs a command with the operator's environment, as the printed steps say.
    fn operate(&self, line: &str) -> Output {
        self.shell(&format!(". all/operator/env.sh && {SWARMMQ} {line}")).output().unwrap()
    }

    fn wait_whole(&self) {
        until("all nodes and replicas", PATIENCE, || {
            is_whole(&last(&self.operate("status --json")))
        });
    }

    fn readiness(&self, node: u16) -> String {
        self.probe(node).1
    }

    fn probe(&self, address: u16) -> (u16, String) {
        let admin = format!("{}:7423", self.host(address));
        until("the admin port", PATIENCE, || std::net::TcpStream::connect(&admin).is_ok());
        get(&admin, "/readyz")
    }

    fn cluster_of(&self, node: u16) -> Option<String> {
        let text = fs::read_to_string(self.directory(node).join("data/identity.toml")).ok()?;
        text.lines().find(|line| line.starts_with("cluster")).map(str::to_owned)
    }
}

#[test]
fn copied_directories_are_a_cluster_and_a_lost_disk_is_no_first_start() {
    let machines = Machines::prepare(0, false);
    let one = machines.start(1);
    until("what it waits for", PATIENCE, || {
        machines.readiness(1).contains("waiting for nodes [2, 3]")
    });
    // A list with a mistake must not lead to two clusters.
    let config = machines.directory(2).join("node.toml");
    let right = fs::read_to_string(&config).unwrap();
    fs::write(&config, right.replace("[1, 2, 3]", "[2, 3]")).unwrap();
    let confused = machines.start(2);
    let also_there = machines.start(3);
    let says = |node| machines.readiness(node).contains("has another cluster.initial_nodes");
    until("what is wrong", PATIENCE, || says(1) && says(2));
    assert!((1..=3).all(|node| machines.cluster_of(node).is_none()));
    drop((confused, also_there));
    fs::write(&config, right).unwrap();
    let _two = machines.start(2);
    until("what it waits for", PATIENCE, || {
        machines.readiness(1).contains("waiting for nodes [3]")
    });
    assert_eq!(machines.cluster_of(1), None);
    let _three = machines.start(3);

    machines.wait_whole();
    ok(&machines.operate("send shop.orders hello"));
    assert_eq!(last(&machines.operate("recv shop.orders -n 1 --json"))["body"], "hello");
    let cluster = machines.cluster_of(1);
    assert!(
        cluster.is_some() && cluster == machines.cluster_of(2) && cluster == machines.cluster_of(3)
    );

    signal(one.pid(), Signal::KILL);
    one.code();
    fs::remove_dir_all(machines.directory(1).join("data")).unwrap();
    let _one = machines.start(1);
    until("node 1 in the same cluster", PATIENCE, || machines.cluster_of(1).is_some());
    assert_eq!(machines.cluster_of(1), cluster);
    machines.wait_whole();

    let hosts = format!("cluster add --hosts {} --out all --data data --json", machines.host(4));
    assert_eq!(last(&machines.operate(&hosts))["nodes"][0]["id"], 4);
    machines.moves(4, 4);
    let four = machines.start(4);
    let status = format!("status --json --servers {}:7420", machines.host(1));
    let nodes = || last(&machines.operate(&status))["nodes"].as_array().unwrap().len();
    until("the fourth node", PATIENCE, || nodes() == 4);

    let again = format!("{hosts} --servers {}:7420", machines.host(1));
    fails_as_json(&machines.operate(&again), 2, "usage", &["belongs to the cluster already"]);
    ok(&machines.operate("node remove 4 --yes"));
    four.code();
    until("three nodes", PATIENCE, || nodes() == 3);
    assert_eq!(last(&machines.operate(&again))["nodes"][0]["id"], 4);
    machines.moves(4, 4);
    let _four = machines.start(4);
    until("the fourth node again", PATIENCE, || nodes() == 4);

    let metrics = format!("{}:7423", machines.host(1));
    assert_eq!(get(&metrics, "/metrics").0, 401);
}

/// The certificates contain names only, so a client that fell back to addresses would be refused.
#[test]
#[ignore = "long"]
fn clients_and_nodes_follow_a_name_to_another_address() {
    let machines = Machines::prepare(1, true);
    if !machines.shell("true").output().is_ok_and(|output| output.status.success()) {
        return skip("a name that moves", "root", "it cannot have a hosts file of its own");
    }
    let [one, two, three] = [1, 2, 3].map(|node| machines.start(node));
    machines.wait_whole();

    // A client that knows one name only continues when that node dies, and when its name moves.
    let words = Load::words("--json --servers node-1.test:7420 --rate 200").join(" ");
    let load = Load::start(
        &mut machines.shell(&format!(". all/operator/env.sh && exec {SWARMMQ} {words}")),
    );
    signal(one.pid(), Signal::KILL);
    one.code();
    machines.moves(1, 101);
    let _one = machines.start(1);
    let moved = Instant::now();
    until("a link to the new address", PATIENCE, || {
        let log = fs::read_to_string(machines.directory(1).join("log")).unwrap();
        let starts: Vec<&str> = log.split(" listening ").collect();
        starts.len() > 2 && starts[2].matches("peer connected").count() == 2
    });
    assert!(moved.elapsed() < Duration::from_secs(5), "{:?}", moved.elapsed());
    machines.wait_whole();
    signal(two.pid(), Signal::KILL);
    two.code();
    machines.moves(2, 102);
    let _two = machines.start(2);
    machines.wait_whole();
    drop(three);
    // Only the moved nodes are left: they find each other, and the client finds them.
    ok(&machines.operate("send names.moved hello"));

    let result = load.finish();
    let gap = result["longest_publish_gap_ms"].as_f64().unwrap();
    figures(format_args!(
        "two of three nodes killed and moved to other addresses: longest gap {gap} ms"
    ));
    assert!(gap < 3000.0, "{result}");
}

/// As under a DNS cache that never expires. In the end no name leads to a node.
#[test]
#[ignore = "long"]
fn a_rolling_restart_to_other_addresses_needs_no_fresh_names() {
    let machines = Machines::prepare(2, true);
    let mut nodes = Vec::from([1, 2, 3].map(|node| machines.start(node)));
    machines.wait_whole();
    let words = Load::words("--json --rate 200").join(" ");
    let load = Load::start(
        &mut machines.shell(&format!(". all/operator/env.sh && exec {SWARMMQ} {words}")),
    );
    for node in [3, 2, 1] {
        let old = nodes.remove(usize::from(node) - 1);
        signal(old.pid(), Signal::TERM);
        old.code();
        machines.listens_at(node, 100 + node);
        nodes.push(machines.start(node));
        until("a ready node", PATIENCE, || machines.probe(100 + node).0 == 200);
    }
    let result = load.finish();
    let gap = result["longest_publish_gap_ms"].as_f64().unwrap();
    figures(format_args!("three nodes restarted under stale names: longest gap {gap} ms"));
    assert!(gap < 3000.0, "{result}");
}

#[test]
fn a_second_installation_does_not_take_over_the_disk_of_the_first() {
    let (first, second) = (Machines::prepare(3, false), Machines::prepare(3, false));
    let nodes = [1, 2, 3].map(|node| first.start(node));
    first.wait_whole();
    drop(nodes);
    let data = second.directory(1).join("data");
    fs::rename(first.directory(1).join("data"), &data).unwrap();
    let identity = fs::read(data.join("identity.toml")).unwrap();
    assert_eq!(second.start(1).code(), Some(7));
    let log = fs::read_to_string(second.directory(1).join("log")).unwrap();
    assert!(log.contains("was used with other keys"), "{log}");
    assert_eq!(fs::read(data.join("identity.toml")).unwrap(), identity);
}

#[test]
fn another_data_directory_comes_with_a_drop_in_for_the_unit() {
    let dev = Dev::nothing();
    let prepare = ["cluster", "prepare", "--hosts", "a,b,c", "--out"];
    ok(&dev.run(&[&prepare[..], &["default"]].concat()));
    assert!(!dev.path("default/node-2/data.conf").exists());

    let output = dev.run(&[&prepare[..], &["other", "--data", "/srv/a 100%"]].concat());
    assert!(String::from_utf8_lossy(&output.stdout).contains("swarmmq.service.d"));
    assert_eq!(
        fs::read_to_string(dev.path("other/node-2/data.conf")).unwrap(),
        "[Unit]\nRequiresMountsFor=\"/srv/a 100%%\"\n\n[Service]\nReadWritePaths=\"/srv/a 100%%\"\n"
    );
}

#[test]
fn prepared_directories_are_private_and_never_overwritten() {
    let dev = Dev::nothing();
    let prepare =
        ["cluster", "prepare", "--hosts", "a.example,b.example,c.example", "--out", "all"];
    ok(&dev.run(&prepare));
    fails(&dev.run(&prepare), 7, &["exists; nothing was changed"]);
    fails(&dev.run(&["cluster", "prepare", "--hosts", "a,a", "--out", "x"]), 2, &["listed twice"]);
    fails(&dev.run(&["cluster", "prepare", "--hosts", "a:1", "--out", "x"]), 2, &["a:1"]);
    assert!(!dev.path("x").exists());
    // A node could read all messages with the operator's keyring.
    assert!(dev.path("all/operator/client.keyring").exists());
    for node in 1..=3 {
        let directory = dev.path(&format!("all/node-{node}"));
        let names: Vec<String> = fs::read_dir(&directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        assert!(!names.iter().any(|name| name.contains("client") || name == "ca.key"), "{names:?}");
        let config = fs::read_to_string(directory.join("node.toml")).unwrap();
        assert!(config.contains("initial_nodes = [1, 2, 3]"), "{config}");
    }
}
