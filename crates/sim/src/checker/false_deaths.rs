//! Checks that no node considers another dead that runs, is not paused and is connected to it,
//! directly or through others.

use super::cluster_view::{ClusterView, Finding};

/// Running nodes that are considered dead.
pub(crate) fn check(cluster: &ClusterView) -> Vec<Finding> {
    let connected = cluster.connected(false);
    let mut found = Vec::new();
    for (host, seen) in cluster.running() {
        for subject in &seen.view.dead {
            let (Some(informed_since), Some(awake)) =
                (cluster.informed_since(&connected, host, *subject), cluster.hosts[*subject].awake)
            else {
                continue;
            };
            let age =
                cluster.age(&[informed_since, awake, seen.awake.unwrap_or(cluster.at), seen.since]);
            found.push((age, format!("node {} considers node {} dead", host + 1, subject + 1)));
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
    fn a_running_node_is_considered_dead_only_where_no_news_of_it_arrives() {
        let mut cluster = healthy(3);
        cluster.hosts[0].view.dead.push(2);
        assert_eq!(ages(&cluster), [100]);
        for pair in [(0, 2), (2, 0)] {
            cluster.clean.remove(&pair);
        }
        cluster.clean.insert((0, 1), 40 * SECOND);
        assert_eq!(ages(&cluster), [60], "another node forwards it");
        cluster.hosts[2].awake = Some(99 * SECOND);
        assert_eq!(ages(&cluster), [1], "it was stopped until just now");
        cluster.hosts[2].process = None;
        assert_eq!(ages(&cluster), [0; 0], "it is dead");
    }
}
