//! Starts and stops a local cluster and its nodes, and adds and forgets nodes.

use std::{collections::BTreeMap, path::Path, time::Instant};

use rustix::process::Signal;
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    runtime::wait,
};
use swarmmq_protocol::{id::Zone, limits::NODES_MAX};

use crate::{
    creation::{Make, create_directory, has_roles, has_zone, refuse_leftovers},
    directory::{self, Cluster, existing, local, lock},
    front_end,
    health::{wait_member, wait_settled},
    pids::{STOP_TIME_MAX, is_node, signal},
    ports,
    process::{POLL, Starting, not_ready, spawn, start_time_max},
    readiness::Probe,
    roles::RolesOf,
    system::wait_gone,
};

/// `dev up`.
pub fn up(
    directory: &Path,
    nodes: Option<u16>,
    base_port: Option<u16>,
    roles: &[RolesOf],
    make: Make<'_>,
) -> Outcomes<Cluster> {
    let there =
        if Cluster::path(directory).exists() { Some(Cluster::load(directory)?) } else { None };
    let listed = make.zones.len().clamp(1, NODES_MAX) as u16;
    let nodes = nodes.unwrap_or_else(|| there.as_ref().map_or(listed, |it| it.nodes.len() as u16));
    check_zones(there.as_ref(), nodes, make.zones)?;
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
    create_directory(directory)?;
    let directory = &directory.canonicalize().map_err(|error| local(directory, &error))?;
    let lock = lock(directory)?;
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
    if make.backup.is_some_and(|backup| !backup.keep_principals) {
        // First, because the nodes admit only the master key until then.
        let rotated =
            wait(serve_all(directory, &mut cluster, &all)).and_then(|_| cluster.rotate_keys());
        if let Err(failure) = rotated {
            drop(lock);
            return down(directory).and(Err(failure));
        }
    }
    start_nodes(directory, &mut cluster, &all)?;
    Ok(cluster)
}

/// Fails unless there is one zone for each node, the one that it has if it exists, or none at all.
fn check_zones(there: Option<&Cluster>, nodes: u16, zones: &[Zone]) -> Outcomes<()> {
    if !zones.is_empty() && zones.len() != usize::from(nodes) {
        let what = format!("--zones lists {} zones for {nodes} nodes", zones.len());
        return Err(Failure::usage(what, "name the zone of each node, such as a,a,b,b,c"));
    }
    let mut existing = there.into_iter().flat_map(|cluster| &cluster.nodes).zip(zones);
    existing.find(|(node, zone)| !has_zone(node, zone)).map_or(Ok(()), |(node, zone)| {
        Err(Failure::usage(
            format!(
                "node {} of the existing cluster is not in zone {zone}; nothing was changed",
                node.id
            ),
            "omit --zones; to change the zone of a node, edit its node.toml",
        ))
    })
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
                "{} contains a cluster that was created with {there} shards",
                directory.display()
            ),
            "omit --shards, or use another --dir; the setting cluster.shards adds shards",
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
    let started = wait(serve_all(directory, cluster, ids));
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
async fn serve_all(
    directory: &Path,
    cluster: &mut Cluster,
    ids: &[u16],
) -> Outcomes<BTreeMap<u16, Starting>> {
    let probe = Probe::new()?;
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
                Some(starting) => starting.is_up(&probe, node, alone).await?,
                None => {
                    probe.serves(node, alone).await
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
        tokio::time::sleep(POLL).await;
        waiting = left;
    }
}

/// `dev start N`.
pub fn start(directory: &Path, id: u16) -> Outcomes<Cluster> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    cluster.node(id)?;
    start_nodes(&directory, &mut cluster, &[id])?;
    Ok(cluster)
}

/// `node add`: adds a node with the next number, which is also returned.
pub fn add(directory: &Path, roles: &[&str], zone: Option<&Zone>) -> Outcomes<(Cluster, u16)> {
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
    let (id, _ports) = cluster.extend(&directory, roles, zone)?;
    start_nodes(&directory, &mut cluster, &[id])?;
    wait_member(&cluster, id)?;
    Ok((cluster, id))
}

/// Stops a node that was removed from its cluster, if it still runs, and deletes it from
/// `cluster.json`.
pub fn forget(directory: &Path, id: u16) -> Outcomes<()> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    let Ok(node) = cluster.node(id) else { return Ok(()) };
    if let Some(pid) = node.pid {
        // It may be frozen, and has nothing left to save.
        end(pid, id, Signal::TERM).or_else(|_| end(pid, id, Signal::KILL))?;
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
pub fn signal_node(directory: &Path, id: u16, what: Signal) -> Outcomes<()> {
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
pub fn kill(directory: &Path, id: u16) -> Outcomes<Cluster> {
    end_one(directory, id, Signal::KILL)
}

/// `dev stop N`: SIGTERM.
pub fn stop(directory: &Path, id: u16) -> Outcomes<Cluster> {
    end_one(directory, id, Signal::TERM)
}

/// `dev down`: stops the front end, sends SIGTERM to all nodes, and keeps their data.
pub fn down(directory: &Path) -> Outcomes<Cluster> {
    let directory = existing(directory)?;
    let _lock = lock(&directory)?;
    let mut cluster = Cluster::load(&directory)?;
    // First, because its last requests need the nodes.
    front_end::stop(&mut cluster)?;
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
