//! `demo --hot-spot`: puts two busy addresses on one leader, and watches the planner part them.

use std::{
    fs,
    path::PathBuf,
    sync::mpsc::Receiver,
    time::{Duration, Instant},
};

use serde::Serialize;
use swarmmq_admin::placement::{Goal, PlacementReport, ShardPlacement};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::{id::NodeId, order::Order};

use super::{Event, POLL_PAUSE, interrupted, tenths};
use crate::support::{
    local_cluster::Cluster,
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
    /// The planner's move. `None`: there was none.
    parted: Option<Parted>,
}

#[derive(Debug, Serialize)]
struct Parted {
    at_s: f64,
    shard: u32,
    /// Its new leader.
    leader: u16,
}

impl HotSpot {
    /// Waits until the idle cluster is balanced, so that a later move is caused by the load, and
    /// creates the addresses.
    pub(super) fn prepare(cluster: &Cluster, inbox: &Receiver<Event>) -> Outcomes<Self> {
        note("waiting until the idle cluster has spread its leaders");
        cluster.with_client(async |client| {
            let limit = Instant::now() + BALANCE_TIME_MAX;
            loop {
                let report = placement::report(client).await?;
                if placement::is_settled(&report) {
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

    /// Looks at the placement. Returns the news, once, when the planner has moved a shard for load.
    pub(super) fn observe(
        &mut self,
        cluster: &Cluster,
        began: Instant,
    ) -> Outcomes<Option<String>> {
        if self.parted.is_some() {
            return Ok(None);
        }
        let report = cluster.with_client(placement::report)?;
        self.parted = self.shards.into_iter().find_map(|id| {
            let shard = shard_of(&report, id).filter(|it| it.goal == Some(Goal::Load))?;
            let leader = shard.leader.filter(|it| it.0 != self.leader)?.0;
            Some(Parted { at_s: tenths(began.elapsed()), shard: id, leader })
        });
        Ok(self.parted.as_ref().map(Parted::text))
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
        format!(
            "the planner gave shard {} to node {}, which has less load",
            self.shard, self.leader
        )
    }
}

fn shard_of(report: &PlacementReport, id: u32) -> Option<&ShardPlacement> {
    report.shards.iter().find(|shard| shard.id.0 == id)
}

fn failure(what: &str) -> Failure {
    Failure::new(1, "demo", what, "run `swarmmq demo --hot-spot` again")
}
