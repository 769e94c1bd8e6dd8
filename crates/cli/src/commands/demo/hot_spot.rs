//! `demo --hot-spot`: puts two busy addresses on one leader, and watches the cluster part them.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::mpsc::Receiver,
    time::{Duration, Instant},
};

use serde::Serialize;
use swarmmq_admin::{
    placement::{PlacementReport, ShardPlacement},
    request::AdminRequest,
    settings::ClusterSettings,
};
use swarmmq_client::SwarmMq;
use swarmmq_local_cluster::Cluster;
use swarmmq_protocol::{id::NodeId, order::Order};

use super::{Event, POLL_PAUSE, interrupted, tenths};
use crate::support::{
    output::{Failure, Outcomes, note, print_line},
    placement,
};

/// Longest wait until the leaders of a new cluster have stopped moving.
const BALANCE_TIME_MAX: Duration = Duration::from_secs(60);
/// Most addresses that are created to find two with one leader. Six shards are enough for that.
const ADDRESSES_MAX: usize = 100;

/// Two addresses in different shards of one leader, and what became of them.
#[derive(Debug, Serialize)]
pub(super) struct HotSpot {
    pub(super) addresses: Vec<String>,
    shards: [u32; 2],
    /// Their leader at the start.
    leader: u16,
    /// The move that gave them two leaders. `None`: there was none.
    parted: Option<Parted>,
}

#[derive(Debug, Serialize)]
struct Parted {
    at_s: f64,
    shard: u32,
    /// Its new leader.
    leader: u16,
    why: &'static str,
}

impl HotSpot {
    /// Waits until the idle cluster is balanced, so that a later move is caused by the load, and
    /// creates the addresses.
    pub(super) fn prepare(cluster: &Cluster, inbox: &Receiver<Event>) -> Outcomes<Self> {
        note("waiting until the idle cluster has spread its leaders");
        cluster.with_client(async |client| {
            // On a busy machine, each brief stall would keep a node from leading for half a minute.
            set_slow_floor(client, Duration::from_secs(10)).await?;
            let limit = Instant::now() + BALANCE_TIME_MAX;
            loop {
                let report = placement::report(client).await?;
                if placement::is_settled(&report) {
                    set_slow_floor(client, ClusterSettings::default().slow_floor).await?;
                    return Self::create(client, &report).await;
                } else if matches!(inbox.try_recv(), Ok(Event::Interrupted)) {
                    return Err(interrupted());
                } else if Instant::now() > limit {
                    return Err(failure("the leaders of the idle cluster did not settle in time"));
                }
                tokio::time::sleep(POLL_PAUSE).await;
            }
        })
    }

    async fn create(client: &SwarmMq, report: &PlacementReport) -> Outcomes<Self> {
        let mut created: Vec<(String, u32, NodeId)> = Vec::new();
        for number in 0..ADDRESSES_MAX {
            let name = format!("demo.hot-{number}");
            let shard = placement::create_address(client, &name, Order::Total, 1).await?[0].0;
            let Some(leader) = shard_of(report, shard).and_then(|it| it.leader) else { continue };
            if let Some(other) = created.iter().find(|it| it.1 != shard && it.2 == leader) {
                let (addresses, shards) = (vec![other.0.clone(), name], [other.1, shard]);
                return Ok(Self { addresses, shards, leader: leader.0, parted: None });
            }
            created.push((name, shard, leader));
        }
        Err(failure("no node leads two of the addresses"))
    }

    /// Looks at the placement. Returns the news, once, when the cluster has parted the addresses.
    pub(super) fn observe(&mut self, directory: &Path, began: Instant) -> Outcomes<Option<String>> {
        if self.parted.is_some() {
            return Ok(None);
        }
        let cluster = Cluster::load(directory)?;
        // In the report, a node that has crashed looks like a slow one.
        if cluster.node(self.leader)?.pid.is_none() {
            return Err(failure(&format!("node {} has ended", self.leader)));
        }
        self.parted = self.parting(&cluster.with_client(placement::report)?, began.elapsed());
        Ok(self.parted.as_ref().map(Parted::text))
    }

    /// The move that has given the addresses two leaders. On a busy machine the load makes the
    /// first leader slow, which gives its shards away before the planner does. An election after a
    /// stall does not count: the shard returns.
    fn parting(&self, report: &PlacementReport, after: Duration) -> Option<Parted> {
        let [first, second] = self.shards.map(|id| shard_of(report, id));
        let shards = [first?, second?];
        if shards[0].leader? == shards[1].leader? {
            return None;
        }
        let is_slow = report.nodes.iter().any(|it| it.id.0 == self.leader && !it.may_lead);
        let mut moved = shards.into_iter().filter(|it| it.leader != Some(NodeId(self.leader)));
        let mut placed = moved.clone().filter(|it| it.leader == it.intended.first().copied());
        let planned = placed.find_map(|it| Some((it, it.goal?.meaning())));
        let left = moved.next().filter(|_| is_slow).zip(Some("the first leader has become slow"));
        let (shard, why) = planned.or(left)?;
        Some(Parted { at_s: tenths(after), shard: shard.id.0, leader: shard.leader?.0, why })
    }

    /// Whether one node still leads both addresses.
    pub(super) fn has_stayed(&self) -> bool {
        self.parted.is_none()
    }

    pub(super) fn show(&self) {
        let (addresses, [first, second]) = (self.addresses.join(" and "), self.shards);
        let leader = self.leader;
        print_line(format!(
            "  0.0 s: node {leader} leads {addresses}, in shards {first} and {second}"
        ));
        if let Some(parted) = &self.parted {
            print_line(format!("{:5.1} s: {}", parted.at_s, parted.text()));
        }
    }
}

/// A file that keeps the producers sending.
pub(super) struct Hold(PathBuf);

impl Hold {
    pub(super) fn create(path: PathBuf) -> Outcomes<Self> {
        fs::write(&path, "").map_err(|why| failure(&format!("{}: {why}", path.display())))?;
        Ok(Self(path))
    }

    pub(super) fn release(self) -> Outcomes<()> {
        fs::remove_file(&self.0).map_err(|why| failure(&format!("{}: {why}", self.0.display())))
    }
}

impl Parted {
    fn text(&self) -> String {
        format!("node {} has taken shard {}: {}", self.leader, self.shard, self.why)
    }
}

async fn set_slow_floor(client: &SwarmMq, floor: Duration) -> Outcomes<()> {
    let (name, value) = ("membership.slow_floor".to_owned(), format!("{}ms", floor.as_millis()));
    client.admin(AdminRequest::SettingSet { name, value }).await?;
    Ok(())
}

fn shard_of(report: &PlacementReport, id: u32) -> Option<&ShardPlacement> {
    report.shards.iter().find(|shard| shard.id.0 == id)
}

fn failure(what: &str) -> Failure {
    Failure::new(1, "demo", what, "run `swarmmq demo --hot-spot` again")
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::placement::{Goal, Load, NodePlacement, WEIGHT};
    use swarmmq_protocol::id::ShardId;

    use super::*;

    /// The news if node 4 led both shards at first. Of each: leader, preferred leader, and goal.
    fn news(is_slow: bool, shards: [(u16, u16, Option<Goal>); 2]) -> Option<String> {
        let (id, may_lead, load) = (NodeId(4), !is_slow, Load::default());
        let node =
            NodePlacement { id, zone: None, weight: WEIGHT, may_lead, replicas: 2, leads: 0, load };
        let shards = (0..).zip(shards).map(|(id, (leader, preferred, goal))| ShardPlacement {
            id: ShardId(id),
            leader: Some(NodeId(leader)),
            replicas: Vec::new(),
            intended: vec![NodeId(preferred)],
            goal,
            pinned_to: None,
            load,
        });
        let report = PlacementReport {
            seen_by: id,
            nodes: vec![node],
            shards: shards.collect(),
            moves: Vec::new(),
            address_moves: Vec::new(),
            misfits: Vec::new(),
            held_back: String::new(),
        };
        let hot_spot = HotSpot { addresses: Vec::new(), shards: [0, 1], leader: 4, parted: None };
        hot_spot.parting(&report, Duration::ZERO).as_ref().map(Parted::text)
    }

    #[test]
    fn every_way_in_which_the_cluster_parts_the_addresses_is_named() {
        for (is_slow, shards, why) in [
            (false, [(4, 4, None), (3, 3, Some(Goal::Load))], "it has less load"),
            (false, [(4, 4, None), (3, 3, Some(Goal::Relief))], Goal::Relief.meaning()),
            (true, [(4, 4, None), (3, 4, Some(Goal::Count))], "the first leader has become slow"),
            (true, [(5, 4, None), (3, 3, Some(Goal::Load))], "it has less load"),
        ] {
            assert_eq!(news(is_slow, shards), Some(format!("node 3 has taken shard 1: {why}")));
        }
    }

    #[test]
    fn neither_an_election_nor_a_plan_nor_one_new_leader_for_both_parts_them() {
        assert_eq!(news(false, [(4, 4, None), (3, 4, Some(Goal::Count))]), None);
        assert_eq!(news(false, [(4, 4, None), (4, 3, Some(Goal::Load))]), None);
        assert_eq!(news(true, [(5, 4, None), (5, 3, Some(Goal::Load))]), None);
    }
}
