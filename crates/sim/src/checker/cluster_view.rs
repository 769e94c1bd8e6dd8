//! A snapshot of a whole cluster at one moment, for the checkers of routes and failure detection.
//! It contains the true state and what each node believes.
//!
//! All these checkers work alike. They find a wrong belief, and report for how long the node has
//! had everything it needs to correct it. The caller decides how long a correction may take
//! (`swarm/monitor`); before that, the information may still be on its way.

use std::collections::BTreeMap;

/// A violation, and for how long nothing has excused it, in nanoseconds.
pub(crate) type Finding = (u64, String);

/// Incarnation and boot of a node.
pub(crate) type ProcessId = (u64, u64);

/// State of a cluster. Hosts are numbered from 0, times are virtual nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct ClusterView {
    /// Time of the snapshot.
    pub(crate) at: u64,
    /// All hosts.
    pub(crate) hosts: Vec<HostState>,
    /// Since when traffic from one host to another has been undisturbed while both run, are not
    /// paused, and know each other.
    pub(crate) clean: BTreeMap<(usize, usize), u64>,
}

/// State of one host.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostState {
    /// Incarnation and boot of its node; `None`: its process has ended.
    pub(crate) process: Option<ProcessId>,
    /// Since when that is so.
    pub(crate) since: u64,
    /// Since when it has not been paused; `None`: it is paused now.
    pub(crate) awake: Option<u64>,
    /// Whether it relays packets.
    pub(crate) is_router: bool,
    /// What its node believes; empty if none runs.
    pub(crate) view: View,
}

/// What one node believes, by host.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// Known nodes: incarnation, and since when it is known.
    pub(crate) known: BTreeMap<usize, (u64, u64)>,
    /// State of its own links.
    pub(crate) links: BTreeMap<usize, LinkState>,
    /// Links of other nodes as last reported: the reporting process, and which links are up.
    pub(crate) reports: BTreeMap<usize, (ProcessId, BTreeMap<usize, bool>)>,
    /// Paths in use, including both ends.
    pub(crate) paths: BTreeMap<usize, Vec<usize>>,
    /// Since when there is no path, for hosts without one.
    pub(crate) lost: BTreeMap<usize, u64>,
    /// Number of changes of the path to each host.
    pub(crate) changes: BTreeMap<usize, u64>,
    /// Nodes that it considers dead.
    pub(crate) dead: Vec<usize>,
}

/// State of a link as one of its ends sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkState {
    /// Whether there is a connection...
    pub(crate) is_open: bool,
    /// ...that carries packets.
    pub(crate) is_usable: bool,
    /// Since when both are unchanged.
    pub(crate) since: u64,
}

impl ClusterView {
    /// Hosts whose nodes run.
    pub(crate) fn running(&self) -> impl Iterator<Item = (usize, &HostState)> {
        self.hosts.iter().enumerate().filter(|(_, seen)| seen.process.is_some())
    }

    /// Since when each pair of running hosts has been connected by undisturbed links, directly or
    /// through others. `routers`: only nodes that relay packets count in between. Of several paths
    /// the one that has been undisturbed longest counts.
    pub(crate) fn connected(&self, routers: bool) -> BTreeMap<(usize, usize), u64> {
        let mut since = self.clean.clone();
        for (middle, seen) in self.running().filter(|(_, seen)| !routers || seen.is_router) {
            let Some(awake) = seen.awake else { continue };
            for a in 0..self.hosts.len() {
                let Some(first) = since.get(&(a, middle)).copied() else { continue };
                for b in (0..self.hosts.len()).filter(|b| *b != a && *b != middle) {
                    let Some(second) = since.get(&(middle, b)).copied() else { continue };
                    let via = first.max(second).max(awake);
                    let known = since.entry((a, b)).or_insert(via);
                    *known = via.min(*known);
                }
            }
        }
        since
    }

    /// Since when information about `whom` reaches `host`: both are connected, and every node in
    /// between knows `whom`. `None`: it does not reach it.
    pub(crate) fn informed_since(
        &self,
        connected: &BTreeMap<(usize, usize), u64>,
        host: usize,
        subject: usize,
    ) -> Option<u64> {
        let process = self.hosts[subject].process?;
        let mut since = connected.get(&(host, subject)).copied()?.max(self.hosts[subject].since);
        let near = self.running().filter(|(other, _)| {
            *other != subject && (*other == host || connected.contains_key(&(host, *other)))
        });
        for (_, other) in near {
            let (incarnation, known_since) = other.view.known.get(&subject).copied()?;
            if incarnation != process.0 {
                return None;
            }
            since = since.max(known_since);
        }
        Some(since)
    }

    /// How long the state has lasted that began at the latest of `times`.
    pub(crate) fn age(&self, times: &[u64]) -> u64 {
        self.at.saturating_sub(times.iter().copied().max().unwrap_or(0))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::clock::SECOND;

    /// A correct state: `count` hosts have run for a hundred seconds, are all linked, and know each
    /// other.
    pub(crate) fn healthy(count: usize) -> ClusterView {
        let mut cluster = ClusterView { at: 100 * SECOND, ..ClusterView::default() };
        for host in 0..count {
            let others = || (0..count).filter(move |other| *other != host);
            let own = LinkState { is_open: true, is_usable: true, since: 0 };
            let reports = |of: usize| {
                let up = (0..count).filter(|to| *to != of).map(|to| (to, true)).collect();
                (of, ((1, 1), up))
            };
            let view = View {
                known: others().map(|other| (other, (1, 0))).collect(),
                links: others().map(|other| (other, own)).collect(),
                reports: others().map(reports).collect(),
                paths: others().map(|other| (other, vec![host, other])).collect(),
                lost: BTreeMap::new(),
                changes: others().map(|other| (other, 1)).collect(),
                dead: Vec::new(),
            };
            let seen = HostState {
                process: Some((1, 1)),
                since: 0,
                awake: Some(0),
                is_router: true,
                view,
            };
            cluster.hosts.push(seen);
            cluster.clean.extend(others().map(|other| ((host, other), 0)));
        }
        cluster
    }

    #[test]
    fn the_path_that_is_undisturbed_longest_counts_and_optionally_only_through_routers() {
        let mut cluster = healthy(4);
        for (a, b, since) in [(0, 1, Some(90)), (0, 2, Some(10)), (1, 2, Some(20)), (0, 3, None)] {
            for pair in [(a, b), (b, a)] {
                cluster.clean.remove(&pair);
                cluster.clean.extend(since.map(|since| (pair, since * SECOND)));
            }
        }
        assert_eq!(cluster.connected(true)[&(0, 1)], 10 * SECOND, "via 3 and 4");
        assert_eq!(cluster.connected(true)[&(0, 3)], 10 * SECOND);
        cluster.hosts[2].is_router = false;
        assert_eq!(cluster.connected(true)[&(0, 1)], 90 * SECOND);
        assert_eq!(cluster.connected(false)[&(0, 1)], 10 * SECOND);
    }

    #[test]
    fn information_about_a_node_passes_only_nodes_that_know_it() {
        let mut cluster = healthy(3);
        let connected = cluster.connected(false);
        assert_eq!(cluster.informed_since(&connected, 0, 1), Some(0));
        cluster.hosts[2].view.known.insert(1, (1, 70 * SECOND));
        assert_eq!(cluster.informed_since(&connected, 0, 1), Some(70 * SECOND));
        cluster.hosts[2].view.known.insert(1, (9, 70 * SECOND));
        assert_eq!(cluster.informed_since(&connected, 0, 1), None, "another disk");
    }
}
