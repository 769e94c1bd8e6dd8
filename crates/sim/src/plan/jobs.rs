//! The plan of a short run with follow-ups, records, steps, batches and schedules. As in
//! [`verbs`](super::verbs), each seed uses a random subset of features and faults.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::address::Settings;
use swarmmq_engine::node::bug::Bugs;
use swarmmq_protocol::{id::Address, order::Order};

use super::{
    Plan, PlannedAddress,
    verbs::{FAULTS, RECOVERY_TIME},
};
use crate::{
    clock::{MILLISECOND, SECOND},
    rng::{Rng, Stream},
};

/// Index of the address that keeps records for all its jobs.
pub const ORDERS: usize = 0;
/// The address that has all shards. Some of its jobs keep records, and some have names.
pub const BILLS: usize = 1;
/// The address without records and dead letters. It can be full, and can move.
pub const MAIL: usize = 2;
/// The address of the schedules.
pub const CLOCK: usize = 3;
/// More attempts than a run has time for.
const ENDLESS: u32 = 100;
/// Longer than the shortest catch-up time of a schedule.
const DOWNTIME: u64 = 14 * SECOND;

/// Something that a run can have. Jobs with follow-ups and results always occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Some workers subscribe. The others pull.
    Subscribe,
    /// Attempts fail, and some give their jobs up.
    Fail,
    /// Handlers work for longer than their leases.
    Overrun,
    /// Clients throw responses away, and repeat their requests.
    LoseResponses,
    /// Handlers have steps, and report progress.
    Steps,
    /// Producers and handlers open batches, and jobs add to theirs.
    Batches,
    /// Two schedules tick, and the operator pauses one.
    Schedules,
    /// Some jobs are unique.
    Unique,
    /// Some messages have their own attempts and back-off.
    OwnAttempts,
    /// Some messages have a delay or a time to live.
    Timing,
    /// The operator cancels jobs, also running ones.
    Cancel,
    /// The operator redrives or deletes dead letters.
    Redrive,
    /// A worker process dies, and another starts.
    WorkerCrash,
    /// A producer process dies, and another starts.
    CreatorCrash,
    /// A target holds only a few messages, and has no worker during the load.
    FullTarget,
    /// The operator moves a target between shards.
    Move,
    /// Segments and caches are small and bodies are large, so that the log is compacted.
    SmallLog,
    /// The clocks of the nodes differ by up to 0.8 s.
    Skew,
    /// The principal of a worker and a schedule is disabled for some seconds.
    Disable,
    /// That principal is removed, which ends the key epochs of all senders.
    Revoke,
    /// All nodes are down for longer than a schedule catches up.
    Downtime,
    /// A cluster that is restored to a moment of the load takes over.
    Restore,
}

impl Feature {
    /// All features, each with the runs in 1,000 that have it. 0: as many as the seed likes.
    const SHARES: [(Self, u64); 22] = [
        (Self::Subscribe, 0),
        (Self::Fail, 700),
        (Self::Overrun, 0),
        (Self::LoseResponses, 0),
        (Self::Steps, 0),
        (Self::Batches, 600),
        (Self::Schedules, 500),
        (Self::Unique, 0),
        (Self::OwnAttempts, 0),
        (Self::Timing, 0),
        (Self::Cancel, 0),
        (Self::Redrive, 0),
        (Self::WorkerCrash, 0),
        (Self::CreatorCrash, 200),
        (Self::FullTarget, 250),
        (Self::Move, 300),
        (Self::SmallLog, 0),
        (Self::Skew, 300),
        (Self::Disable, 250),
        (Self::Revoke, 200),
        (Self::Downtime, 60),
        (Self::Restore, 300),
    ];

    /// All features.
    pub fn all() -> Vec<Self> {
        Self::SHARES.iter().map(|(feature, _)| *feature).collect()
    }
}

/// Features and times of one run. Times are nanoseconds from the start of the load.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Features that are switched on.
    pub features: BTreeSet<Feature>,
    /// Number of groups of each address.
    pub groups: [usize; 4],
    /// When faults begin.
    pub faults_from: u64,
    /// When all faults are repaired.
    pub repair_at: u64,
    /// From when on the cluster must work as if nothing had happened. `None`: there are no faults.
    pub calm_from: Option<u64>,
    /// When producers stop, and handlers begin to succeed at once.
    pub load_until: u64,
}

impl Mix {
    /// Whether `feature` is switched on.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// When both the load and the consequences of faults have ended.
    pub fn quiet_from(&self) -> u64 {
        self.load_until.max(self.calm_from.unwrap_or(0))
    }
}

impl Plan {
    /// Draws a short run of one or three nodes, with a subset of the `allowed` features.
    pub fn with_job_features(seed: u64, bugs: Bugs, allowed: &[Feature]) -> Self {
        let mut rng = Rng::new(seed, Stream::Verbs);
        let mut plan = Self::new(seed, bugs).with_hosts(if rng.chance(350) { 1 } else { 3 });
        let usual = [250, 450, 700][rng.below(3) as usize];
        let drawn = Feature::SHARES.into_iter().filter(|(feature, share)| {
            rng.chance(if *share > 0 { *share } else { usual }) && allowed.contains(feature)
        });
        let mut features = BTreeSet::from_iter(drawn.map(|(feature, _)| feature));
        // A restore would undo these in the cluster, but not for the clients.
        if features.contains(&Feature::Restore) {
            features.retain(|it| !matches!(it, Feature::Disable | Feature::Revoke));
        }
        let is_down = features.contains(&Feature::Downtime);
        let faults_from = rng.between(2 * SECOND, 4 * SECOND);
        let repair_at = faults_from + if is_down { DOWNTIME } else { rng.between(1, 6) * SECOND };
        let (many, mut tail) = (plan.hosts.len() > 1, is_down.then_some(0));
        let share = [0, 150, 150, 300][rng.below(4) as usize];
        plan.faults.clear();
        for (fault, seconds) in FAULTS.iter().filter(|_| !is_down) {
            if rng.chance(share) && (many || !fault.needs_many()) {
                let times = (0..rng.between(1, 5)).map(|_| rng.between(faults_from, repair_at));
                plan.faults.extend(times.map(|at| (at, *fault)));
                tail = tail.max(Some(seconds * SECOND));
            }
        }
        plan.faults.sort_unstable();
        let groups = rng.between(1, 3) as usize;
        let mix = Mix {
            features,
            groups: [groups, rng.between(1, 3) as usize, 1, groups],
            faults_from,
            repair_at,
            calm_from: tail.map(|tail| repair_at + tail + RECOVERY_TIME),
            load_until: repair_at + rng.between(500, 2500) * MILLISECOND,
        };
        if mix.has(Feature::Skew) {
            plan.hosts.iter_mut().for_each(|host| host.skew_ms = rng.below(801) as i64 - 400);
        }
        if mix.has(Feature::SmallLog) {
            (plan.segment_bytes, plan.cache_bytes) = (64 << 10, 8 << 10);
        }
        let addresses = addresses(&mix, &mut rng);
        let shards = rng.between(2, 4) as u32;
        Self { addresses, shards, jobs: Some(mix), datagram_loss_permille: 0, ..plan }
    }
}

/// In the order of their indexes.
fn addresses(mix: &Mix, rng: &mut Rng) -> Vec<PlannedAddress> {
    let settings = Settings {
        lease: Some(Duration::from_millis(rng.between(1200, 2200))),
        attempts_max: Some(rng.between(2, 5) as u32),
        backoff_first: Some(Duration::from_millis(100)),
        backoff_max: Some(Duration::from_millis(300)),
        ..Settings::default()
    };
    let endless = Settings { attempts_max: Some(ENDLESS), ..settings.clone() };
    let backlog_bytes_max = mix.has(Feature::FullTarget).then_some(4000);
    let all = [
        ("orders", Order::Key, settings.clone()),
        ("bills", Order::None, settings),
        ("mail", Order::Total, Settings { backlog_bytes_max, ..endless.clone() }),
        ("clock", Order::None, Settings { lease: Some(Duration::from_secs(3)), ..endless }),
    ];
    let planned = all.into_iter().enumerate().map(|(index, (name, order, settings))| {
        let address = Address::parse(name).expect("a good name");
        PlannedAddress { address, order, is_spread: index == BILLS, settings }
    });
    planned.collect()
}
