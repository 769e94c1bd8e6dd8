//! Checks paths. No packet passes through a node twice, or more links than there are other nodes.
//! No path stays in use over an ended process or a broken link once the nodes concerned had time to
//! learn of it.

use swarmmq_protocol::id::NodeId;
use swarmmq_replica::wire::packet::Packet;

use super::cluster_view::{ClusterView, Finding, LinkState};

/// Longest time until an end notices that its connection broke; longer than the simulated network
/// takes to report it.
const BREAK_NOTICED_MAX: u64 = 4 * crate::clock::SECOND;

/// What is wrong with a packet that `from` sends over its link to `to`, in a cluster of `nodes`.
pub(crate) fn packet(nodes: usize, from: NodeId, to: NodeId, packet: &Packet) -> Option<String> {
    let (path, hop) = (&packet.path, usize::from(packet.hop));
    let twice = path.iter().enumerate().any(|(place, node)| path[..place].contains(node));
    // Each link advances the packet by one step, so the path up to `hop` is what it has passed.
    let is_step = path.get(hop) == Some(&from) && path.get(hop + 1) == Some(&to);
    let is_good = !twice && path.len() <= nodes && is_step;
    (!is_good)
        .then(|| format!("node {} sends node {} a packet at step {hop} of {path:?}", from.0, to.0))
}

/// Paths in use that are known to be broken.
pub(crate) fn check(cluster: &ClusterView) -> Vec<Finding> {
    let connected = cluster.connected(false);
    let mut found = Vec::new();
    for (host, seen) in cluster.running() {
        let Some(awake) = seen.awake else { continue };
        for (to, path) in &seen.view.paths {
            for link in path.windows(2) {
                let Some((since, witness, what)) = dead_since(cluster, host, link[0], link[1])
                else {
                    continue;
                };
                let informed = if witness == host {
                    Some(0)
                } else {
                    cluster.informed_since(&connected, host, witness)
                };
                let Some(informed) = informed else { continue };
                let age = cluster.age(&[since, informed, awake, seen.since]);
                let nodes: Vec<usize> = path.iter().map(|node| node + 1).collect();
                found.push((
                    age,
                    format!("node {} reaches node {} along {nodes:?}, {what}", host + 1, to + 1),
                ));
            }
        }
    }
    found
}

/// Since when the link from `x` to `y` on a path of `host` has been broken, the host that can
/// report it, and the reason.
fn dead_since(
    cluster: &ClusterView,
    host: usize,
    x: usize,
    y: usize,
) -> Option<(u64, usize, String)> {
    let (near, far) = (cluster.hosts.get(x)?, cluster.hosts.get(y)?);
    // If `x` has ended, the previous link on the path is reported instead.
    near.process?;
    let own = near.view.links.get(&y).copied();
    let own = own.unwrap_or(LinkState { is_open: false, is_usable: false, since: near.since });
    if far.process.is_none() {
        let heard =
            if own.is_open { far.since + BREAK_NOTICED_MAX } else { far.since.max(own.since) };
        let awake = near.awake?.max(near.since);
        return Some((heard.max(awake), x, format!("though node {} does not run", y + 1)));
    }
    let back = far.view.links.get(&x).copied();
    let back = back.unwrap_or(LinkState { is_open: false, is_usable: false, since: far.since });
    // A host may use its own link while it is only silent, as the last resort where no other leads
    // to the destination.
    let is_down =
        if x == host { !own.is_open && !back.is_open } else { !own.is_usable && !back.is_usable };
    let since = own.since.max(back.since).max(near.since).max(far.since);
    is_down.then(|| {
        (
            since.max(near.awake.unwrap_or(cluster.at)),
            x,
            format!("though {} and {} are not linked", x + 1, y + 1),
        )
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use swarmmq_replica::wire::packet::Class;

    use super::{super::cluster_view::tests::healthy, *};
    use crate::clock::SECOND;

    fn ages(cluster: &ClusterView) -> Vec<u64> {
        check(cluster).into_iter().map(|(age, _)| age / SECOND).collect()
    }

    #[test]
    fn a_path_to_an_ended_process_may_stay_in_use_until_the_news_arrives() {
        let mut cluster = healthy(3);
        assert_eq!(ages(&cluster), [0; 0]);
        cluster.hosts[2].process = None;
        cluster.hosts[2].since = 90 * SECOND;
        cluster.clean.retain(|(a, b), _| *a != 2 && *b != 2);
        cluster.hosts[0].view.links.get_mut(&2).unwrap().is_open = false;
        cluster.hosts[1].view.paths.remove(&2);
        assert_eq!(ages(&cluster), [10], "node 1 noticed it on its own link");
        cluster.hosts[0].view.links.get_mut(&2).unwrap().is_open = true;
        assert_eq!(ages(&cluster), [6], "no report has arrived");
        cluster.hosts[0].view.links.get_mut(&2).unwrap().is_open = false;
        cluster.hosts[0].view.paths.insert(2, vec![0, 1, 2]);
        cluster.hosts[1].view.links.get_mut(&2).unwrap().is_open = false;
        cluster.clean.insert((0, 1), 97 * SECOND);
        assert_eq!(ages(&cluster), [3], "node 2 can tell it since then");
        cluster.clean.remove(&(0, 1));
        assert_eq!(ages(&cluster), [0; 0], "no report can arrive");
    }

    #[test]
    fn no_path_uses_a_link_that_both_ends_report_as_broken() {
        let mut cluster = healthy(3);
        cluster.hosts[0].view.paths.insert(2, vec![0, 1, 2]);
        for (a, b, since) in [(1, 2, 60), (2, 1, 70)] {
            let link = cluster.hosts[a].view.links.get_mut(&b).unwrap();
            (link.is_usable, link.since) = (false, since * SECOND);
        }
        let of_node_1 = ages(&cluster);
        assert_eq!(of_node_1, [30], "but as the last resort of its own ends");
        cluster.hosts[1].view.links.get_mut(&2).unwrap().is_usable = true;
        assert_eq!(ages(&cluster), [0; 0], "one end is not sure");
    }

    #[test]
    fn a_packet_follows_its_path_step_by_step_and_never_in_circles() {
        let node = NodeId;
        let along = |path: &[u16], hop: u8| {
            let path = path.iter().copied().map(NodeId).collect();
            Packet { path, hop, ..Packet::direct(Class::Publish, node(1), node(2), Bytes::new()) }
        };
        assert_eq!(packet(3, node(1), node(3), &along(&[1, 3, 2], 0)), None);
        assert_eq!(packet(3, node(3), node(2), &along(&[1, 3, 2], 1)), None);
        assert!(packet(3, node(3), node(2), &along(&[1, 3, 2], 0)).is_some(), "it does not go on");
        assert!(packet(3, node(1), node(2), &along(&[1, 2, 1], 0)).is_some(), "a circle");
        assert!(packet(2, node(1), node(2), &along(&[1, 2, 3], 0)).is_some(), "too many links");
    }
}
