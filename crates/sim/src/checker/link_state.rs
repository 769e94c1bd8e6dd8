//! Checks that undisturbed nodes agree: each knows the links of every other node, and has a path to
//! it.

use super::cluster_view::{ClusterView, Finding};

/// Wrong beliefs about links and missing paths, where the node could know better.
pub(crate) fn check(cluster: &ClusterView) -> Vec<Finding> {
    let (connected, routes) = (cluster.connected(false), cluster.connected(true));
    let mut found = Vec::new();
    for (host, seen) in cluster.running() {
        let Some(awake) = seen.awake else { continue };
        for (of, other) in cluster.running().filter(|(of, _)| *of != host) {
            let Some(informed_since) = cluster.informed_since(&connected, host, of) else {
                continue;
            };
            let links = other.view.links.values().map(|own| own.since);
            let age = cluster.age(&[informed_since, awake, seen.since, links.max().unwrap_or(0)]);
            let is_up = |to: usize| other.view.links.get(&to).is_some_and(|own| own.is_usable);
            let wrong = match (seen.view.reports.get(&of), other.process) {
                (Some((process, up)), Some(current)) if *process == current => {
                    let mut targets = cluster.running().map(|(to, _)| to).filter(|to| *to != of);
                    let said = |to: usize| up.get(&to).copied().unwrap_or(false);
                    targets.find(|to| said(*to) != is_up(*to)).map(|to| {
                        let (says, is) = (said(to), is_up(to));
                        format!(
                            "believes its link with node {} to be up: {says}, and it is {is}",
                            to + 1
                        )
                    })
                }
                _ => Some("has no report of its links".to_owned()),
            };
            if let Some(wrong) = wrong {
                found.push((age, format!("node {} {wrong} (node {})", host + 1, of + 1)));
            }
            let Some(route) = routes.get(&(host, of)) else { continue };
            if !seen.view.paths.contains_key(&of) {
                let lost = seen.view.lost.get(&of).copied().unwrap_or(0);
                let age = cluster.age(&[informed_since, *route, awake, seen.since, lost]);
                found.push((age, format!("node {} has no path to node {}", host + 1, of + 1)));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::{super::cluster_view::tests::healthy, *};
    use crate::clock::SECOND;

    fn ages(cluster: &ClusterView) -> Vec<u64> {
        check(cluster).into_iter().map(|(age, _)| age / SECOND).collect()
    }

    #[test]
    fn a_lasting_wrong_belief_is_a_violation_unless_the_node_cannot_know_better() {
        let mut cluster = healthy(3);
        assert_eq!(ages(&cluster), [0; 0]);
        cluster.hosts[0].view.reports.get_mut(&1).unwrap().1.insert(2, false);
        assert_eq!(ages(&cluster), [100]);
        cluster.hosts[1].view.links.get_mut(&0).unwrap().since = 95 * SECOND;
        assert_eq!(ages(&cluster), [5], "its report changed just now");
        cluster.hosts[0].awake = None;
        assert_eq!(ages(&cluster), [0; 0], "a paused node receives nothing");
    }

    #[test]
    fn a_report_of_an_earlier_process_does_not_count() {
        let mut cluster = healthy(2);
        cluster.hosts[1].process = Some((1, 2));
        cluster.hosts[1].since = 80 * SECOND;
        assert_eq!(ages(&cluster), [20]);
    }

    #[test]
    fn every_reachable_node_has_a_path() {
        let mut cluster = healthy(4);
        cluster.hosts[0].view.paths.remove(&3);
        assert_eq!(ages(&cluster), [100]);
        cluster.hosts[0].view.lost.insert(3, 99 * SECOND);
        assert_eq!(ages(&cluster), [1]);
        for pair in [(0, 3), (3, 0), (0, 2), (2, 0)] {
            cluster.clean.remove(&pair);
        }
        cluster.hosts[1].is_router = false;
        assert_eq!(ages(&cluster), [0; 0], "the only node in between relays nothing");
    }
}
