//! `dev`: runs a local cluster of separate processes, without a supervisor. `cluster.json` lists
//! the nodes.

mod directory;
mod health;
mod process;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Subcommand;
use rustix::process::Signal;
use serde_json::json;
use swarmmq_protocol::{limits::SHARDS_MAX, time::WallTime};

pub(crate) use self::directory::{Cluster, parse_roles};
use self::{
    directory::{
        RolesOf, STOP_TIME_MAX, existing, has_roles, local, lock, parse_roles_of, refuse_leftovers,
    },
    health::{wait_member, wait_settled},
    process::{
        POLL, Starting, is_node, not_ready, serves, signal, spawn, start_time_max, wait_gone,
    },
};
use crate::{
    discover::LOCAL,
    output::{Failure, Outcomes, print, print_line},
    parse, ports,
};

/// Most nodes of a local cluster.
const NODES_MAX: i64 = 64;

/// Subcommands of `dev`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Create a local cluster, or start the existing one
    Up {
        /// Number of nodes [default: as many as exist, or 1]
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..=NODES_MAX))]
        nodes: Option<u16>,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
        /// First port: node i uses the ports P+10(i-1) to P+10(i-1)+3 [default: a free block]
        #[arg(long, value_name = "P")]
        base_port: Option<u16>,
        /// Roles of a node, e.g. 4=ingress,router; all other nodes are ingress, router and store
        #[arg(long, value_name = "NODE=ROLE,...", value_parser = parse_roles_of)]
        roles: Vec<RolesOf>,
        /// Create the cluster without TLS, for comparisons
        #[arg(long)]
        insecure_plaintext: bool,
        /// Number of shards of a new cluster [default: 16]
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
        shards: Option<u32>,
        /// Create the cluster from the backups in this directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "LOCATION", requires = "keys_from", conflicts_with = "shards")]
        restore: Option<String>,
        /// The moment to restore [default: the time of the latest backup]
        #[arg(long, value_name = "TIME", requires = "restore", value_parser = parse::time, allow_hyphen_values = true)]
        at: Option<WallTime>,
        /// Directory with root's client.keyring of the cluster that was backed up
        #[arg(long, value_name = "DIR", requires = "restore")]
        keys_from: Option<PathBuf>,
    },
    /// Stop all nodes and keep their data
    Down {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Show which nodes run
    Status {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Kill a node (SIGKILL)
    Kill {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Stop a node (SIGTERM); it transfers its leadership first
    Stop {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Start a stopped node
    Start {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Print `export` lines that point clients to the cluster
    Env {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
}

/// Options that only apply to a new cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Make<'a> {
    pub(crate) backup: Option<Backup<'a>>,
    pub(crate) insecure_plaintext: bool,
    pub(crate) shards: Option<u32>,
}

/// The content of a new cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backup<'a> {
    location: &'a str,
    at: Option<WallTime>,
    keys_from: &'a Path,
}

/// Runs `dev`.
pub(crate) fn run(command: &DevCommand, as_json: bool) -> Outcomes<u8> {
    let cluster = match command {
        DevCommand::Up {
            nodes,
            dir,
            base_port,
            roles,
            insecure_plaintext,
            shards,
            restore,
            at,
            keys_from,
        } => {
            let backup = restore.as_ref().zip(keys_from.as_ref());
            let backup =
                backup.map(|(location, keys_from)| Backup { location, at: *at, keys_from });
            up(
                dir,
                *nodes,
                *base_port,
                roles,
                Make { insecure_plaintext: *insecure_plaintext, shards: *shards, backup },
            )?
        }
        DevCommand::Down { dir } => down(dir)?,
        DevCommand::Status { dir } => Cluster::load(dir)?,
        DevCommand::Kill { node, dir } => kill(dir, *node)?,
        DevCommand::Stop { node, dir } => stop(dir, *node)?,
        DevCommand::Start { node, dir } => start(dir, *node)?,
        DevCommand::Env { dir } => {
            env(&Cluster::load(dir)?, as_json);
            return Ok(0);
        }
    };
    show(&cluster, as_json);
    Ok(0)
}

/// `dev up`.
pub(crate) fn up(
    directory: &Path,
    nodes: Option<u16>,
    base_port: Option<u16>,
    roles: &[RolesOf],
    make: Make<'_>,
) -> Outcomes<Cluster> {
    let there =
        if Cluster::path(directory).exists() { Some(Cluster::load(directory)?) } else { None };
    let nodes = nodes.unwrap_or_else(|| there.map_or(1, |cluster| cluster.nodes.len() as u16));
    if base_port.is_some() {
        ports::block(nodes, base_port)?;
    }
    if let Some(of) = roles.iter().find(|of| !(1..=nodes).contains(&of.node)) {
        return Err(Failure::usage(
            format!("--roles {}=...: the cluster has only nodes 1 to {nodes}", of.node),
            "correct --roles or --nodes",
        ));
    }
    if roles.iter().any(|of| of.node == 1 && !of.roles.contains(&"store")) {
        return Err(Failure::usage(
            "--roles 1=...: node 1 creates the cluster and holds its first data, so it needs the role store",
            "add store to the roles of node 1",
        ));
    }
    fs::create_dir_all(directory).map_err(|error| local(directory, &error))?;
    let directory = &directory.canonicalize().map_err(|error| local(directory, &error))?;
    let _lock = lock(directory)?;
    let (mut cluster, _ports) = if Cluster::path(directory).exists() {
        let cluster = Cluster::load(directory)?;
        if make.backup.is_some() {
            return Err(Failure::local(
                format!("{} contains a cluster; nothing was changed", directory.display()),
                "restore into another --dir, or omit --restore to start this cluster",
            ));
        }
        refuse_another(directory, &cluster, nodes, base_port, roles, make.shards)?;
        if make.insecure_plaintext && cluster.is_encrypted(directory) {
            return Err(Failure::usage(
                format!("{} contains a cluster with TLS; nothing was changed", directory.display()),
                "omit --insecure-plaintext, or use another --dir",
            ));
        }
        (cluster, None)
    } else {
        refuse_leftovers(directory)?;
        let (cluster, ports) = Cluster::make(directory, nodes, base_port, roles, make)?;
        (cluster, Some(ports))
    };
    let all: Vec<u16> = cluster.nodes.iter().map(|node| node.id).collect();
    start_nodes(directory, &mut cluster, &all)?;
    Ok(cluster)
}

/// Fails if the options contradict the existing cluster. `dev up` starts it unchanged.
fn refuse_another(
    directory: &Path,
    cluster: &Cluster,
    nodes: u16,
    base_port: Option<u16>,
    roles: &[RolesOf],
    shards: Option<u32>,
) -> Outcomes<()> {
    let base = cluster.nodes.first().and_then(|node| directory::port_of(&node.client));
    if base_port.is_some() && base_port != base {
        return Err(Failure::usage(
            format!(
                "{} contains a cluster with other ports; nothing was changed",
                directory.display()
            ),
            "omit --base-port, or use another --dir",
        ));
    }
    if cluster.nodes.len() != usize::from(nodes) {
        return Err(Failure::usage(
            format!(
                "{} contains a cluster of {} nodes; nothing was changed",
                directory.display(),
                cluster.nodes.len()
            ),
            format!(
                "use --nodes {}, another --dir for a new cluster, or `swarmmq node add` to add a node",
                cluster.nodes.len()
            ),
        ));
    }
    if let Some((wanted, first)) = shards.zip(cluster.nodes.first())
        && let Some(there) = swarmmq_server::shard_count_of(&first.data)?
        && there != wanted
    {
        return Err(Failure::usage(
            format!(
                "{} contains a cluster of {there} shards, which cannot be changed",
                directory.display()
            ),
            "omit --shards, or use another --dir",
        ));
    }
    for of in roles {
        if !has_roles(cluster.node(of.node)?, &of.roles) {
            return Err(Failure::usage(
                format!(
                    "node {} of the cluster in {} has other roles; nothing was changed",
                    of.node,
                    directory.display()
                ),
                "omit --roles; to change the roles of a node, edit its node.toml",
            ));
        }
    }
    Ok(())
}

/// Starts the stopped nodes among `ids` at the same time. Waits until they serve and the cluster
/// has settled.
fn start_nodes(directory: &Path, cluster: &mut Cluster, ids: &[u16]) -> Outcomes<()> {
    // Reserves their ports while they start, so that no new cluster takes them.
    let first_ports = cluster.nodes.iter().filter(|node| ids.contains(&node.id));
    let _held: Vec<_> =
        first_ports.filter_map(|node| directory::port_of(&node.client)).map(ports::hold).collect();
    let started = serve_all(directory, cluster, ids);
    started.and_then(|mut started| wait_settled(cluster, &mut started)).inspect_err(|_| {
        for node in &mut cluster.nodes {
            node.pid = node.pid.filter(|pid| is_node(*pid, &node.config));
        }
        // The failure to start matters more than a failure to save.
        let _unsaved = cluster.save(directory).is_err();
    })
}

/// Starts nodes and waits until all of `ids` serve. Returns those that it started.
///
/// A node that was killed a moment ago looks alive until its process ends. It is started then.
fn serve_all(
    directory: &Path,
    cluster: &mut Cluster,
    ids: &[u16],
) -> Outcomes<BTreeMap<u16, Starting>> {
    let patience = start_time_max(cluster);
    let deadline = Instant::now() + patience;
    let mut started: BTreeMap<u16, Starting> = BTreeMap::new();
    let mut waiting = ids.to_vec();
    loop {
        for id in &waiting {
            let node = cluster.node_mut(*id)?;
            if !started.contains_key(id) {
                node.pid = node.pid.filter(|pid| is_node(*pid, &node.config));
            }
            if node.pid.is_none() {
                started.insert(*id, spawn(directory, cluster, *id)?);
            }
        }
        let alone = cluster.nodes.iter().any(|node| node.pid.is_none());
        let mut left = Vec::new();
        for id in waiting {
            let node = cluster.node(id)?;
            let is_up = match started.get_mut(&id) {
                Some(starting) => starting.is_up(node, alone)?,
                None => {
                    serves(&node.admin, alone)
                        && node.pid.is_some_and(|pid| is_node(pid, &node.config))
                }
            };
            if !is_up {
                left.push(id);
            }
        }
        let Some(first) = left.first() else { return Ok(started) };
        if Instant::now() > deadline {
            return Err(not_ready(cluster.node(*first)?, patience));
        }
        std::thread::sleep(POLL);
        waiting = left;
    }
}

/// `dev start N`.
pub(crate) fn start(directory: &Path, id: u16) -> Outcomes<Cluster> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    cluster.node(id)?;
    start_nodes(&directory, &mut cluster, &[id])?;
    Ok(cluster)
}

/// `node add`: adds a node with the next number, which is also returned.
pub(crate) fn add(directory: &Path, roles: &[&str]) -> Outcomes<(Cluster, u16)> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    if cluster.servers().is_empty() {
        return Err(Failure::new(
            3,
            "unreachable",
            "no node of this cluster is running, so a new node cannot join",
            "start the cluster with `swarmmq dev up`",
        ));
    }
    let (id, _ports) = cluster.extend(&directory, roles)?;
    start_nodes(&directory, &mut cluster, &[id])?;
    wait_member(&cluster, id)?;
    Ok((cluster, id))
}

/// Stops a node that was removed from its cluster, if it still runs, and deletes it from
/// `cluster.json`.
pub(crate) fn forget(directory: &Path, id: u16) -> Outcomes<()> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    let Ok(node) = cluster.node(id) else { return Ok(()) };
    if let Some(pid) = node.pid {
        end(pid, id, Signal::TERM)?;
    }
    cluster.nodes.retain(|node| node.id != id);
    cluster.save(&directory)
}

/// Sends a signal and waits for the process to end.
fn end(pid: i32, id: u16, with: Signal) -> Outcomes<()> {
    signal(pid, with);
    if wait_gone(pid, STOP_TIME_MAX) {
        return Ok(());
    }
    let hint = if with == Signal::KILL {
        "its disk may be blocked: check the kernel log (`dmesg`)"
    } else {
        "kill it with `swarmmq dev kill N`"
    };
    Err(Failure::new(1, "still_running", format!("node {id} did not stop in time"), hint))
}

fn end_one(directory: &Path, id: u16, with: Signal) -> Outcomes<Cluster> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    let Some(pid) = cluster.node_mut(id)?.pid.take() else {
        cluster.save(&directory)?;
        return Err(Failure::new(
            1,
            "not_running",
            format!("node {id} is not running"),
            "`swarmmq dev status` shows which nodes run",
        ));
    };
    end(pid, id, with)?;
    cluster.save(&directory)?;
    Ok(cluster)
}

/// Sends a node a signal that does not end its process.
pub(crate) fn signal_node(directory: &Path, id: u16, what: Signal) -> Outcomes<()> {
    let cluster = Cluster::load(directory)?;
    match cluster.node(id)?.pid {
        Some(pid) if signal(pid, what) => Ok(()),
        _ => Err(Failure::new(
            1,
            "not_running",
            format!("node {id} is not running"),
            "`swarmmq dev status` shows which nodes run",
        )),
    }
}

/// `dev kill N`: SIGKILL.
pub(crate) fn kill(directory: &Path, id: u16) -> Outcomes<Cluster> {
    end_one(directory, id, Signal::KILL)
}

/// `dev stop N`: SIGTERM.
pub(crate) fn stop(directory: &Path, id: u16) -> Outcomes<Cluster> {
    end_one(directory, id, Signal::TERM)
}

/// `dev down`: sends SIGTERM to all nodes and keeps their data.
pub(crate) fn down(directory: &Path) -> Outcomes<Cluster> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    for pid in cluster.nodes.iter().filter_map(|node| node.pid) {
        signal(pid, Signal::TERM);
    }
    let mut stuck = Vec::new();
    for node in &mut cluster.nodes {
        let Some(pid) = node.pid else { continue };
        if wait_gone(pid, STOP_TIME_MAX) {
            node.pid = None;
        } else {
            stuck.push(node.id);
        }
    }
    cluster.save(&directory)?;
    if stuck.is_empty() {
        return Ok(cluster);
    }
    Err(Failure::new(
        1,
        "still_running",
        format!("nodes {stuck:?} did not stop in time"),
        "kill each with `swarmmq dev kill N`",
    ))
}

pub(crate) fn show(cluster: &Cluster, as_json: bool) {
    if as_json {
        print(cluster);
        return;
    }
    print_line(format!("cluster {}", cluster.cluster));
    for node in &cluster.nodes {
        let state = node.pid.map_or("stopped".to_owned(), |pid| format!("running, pid {pid}"));
        print_line(format!(
            "node {}: {state}; client {}, dashboard http://{}",
            node.id, node.client, node.admin
        ));
    }
}

fn env(cluster: &Cluster, as_json: bool) {
    let servers: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    let (servers, keyring) = (servers.join(","), cluster.keyring.to_string_lossy());
    if as_json {
        print(&json!({"SWARMMQ_SERVERS": servers, "SWARMMQ_KEYRING": keyring}));
        return;
    }
    print_line(format!("export SWARMMQ_SERVERS={servers}"));
    // Single quotes, because the path may contain any character.
    print_line(format!("export SWARMMQ_KEYRING='{}'", keyring.replace('\'', "'\\''")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_roles_are_refused_before_anything_is_created() {
        let refused = |node, role| {
            up(
                Path::new("unused"),
                Some(3),
                None,
                &[RolesOf { node, roles: vec![role] }],
                Make::default(),
            )
            .unwrap_err()
        };
        assert!(refused(4, "store").message.contains("nodes 1 to 3"));
        let failure = refused(1, "ingress");
        assert!(failure.exit == 2 && failure.message.contains("store"), "{failure:?}");
        assert!(!Path::new("unused").exists());
    }
}
