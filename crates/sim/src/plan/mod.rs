//! The plan of a run, drawn from its seed before the run starts: nodes, addresses, clients, and
//! faults with their times.

pub mod directions;
mod fault;
pub mod jobs;
pub mod verbs;

use std::time::Duration;

use swarmmq_admin::{
    address::Settings,
    placement::WEIGHT,
    roles::{ROLE_INGRESS, ROLE_ROUTER, ROLE_STORE},
    settings::Setting,
};
use swarmmq_engine::node::bug::Bugs;
use swarmmq_protocol::{
    id::{Address, GroupName},
    order::Order,
};

use crate::{
    clock::{MILLISECOND, SECOND},
    rng::{Rng, Stream},
};

pub use self::fault::Fault;

/// Shortest fault phase, in virtual time.
pub const CHAOS_TIME_MIN: u64 = 60 * SECOND;
/// Least number of messages sent in it.
pub const MESSAGES_MIN: u64 = 1000;
/// Longest fault phase, whatever was sent.
pub const CHAOS_TIME_MAX: u64 = 300 * SECOND;
/// Time after the repair within which all messages must be delivered and settled.
pub const DRAIN_TIME_MAX: u64 = 400 * SECOND;

/// Longer than any run.
pub const NEVER: u64 = 10_000 * SECOND;

/// Numbers of machines, of which one is drawn.
const HOSTS: &[usize] = &[1, 3, 5, 5, 5];

/// All role bits.
const ROLES_ALL: u8 = ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE;

/// One machine with a node. The first one creates the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedHost {
    /// Role bits of its node.
    pub roles: u8,
    /// When it starts, counted from the start of the fault phase; 0: it runs from the beginning.
    pub starts_at: u64,
    /// Initial error of its wall clock, in milliseconds.
    pub skew_ms: i64,
}

/// One address of the run.
#[derive(Clone, Debug)]
pub struct PlannedAddress {
    /// Name of the address.
    pub address: Address,
    /// Order that it promises.
    pub order: Order,
    /// Whether it has all shards that the cluster begins with, and not one.
    pub is_spread: bool,
    /// Settings that it is created with, but for its shards.
    pub settings: Settings,
}

/// One consumer process.
#[derive(Clone, Debug)]
pub struct PlannedConsumer {
    /// Group that it joins, for every address.
    pub group: GroupName,
    /// Whether it keeps extending leases.
    pub extend: bool,
    /// Most messages that it holds at a time.
    pub credit: u32,
    /// Longest usual time to handle a message, in nanoseconds.
    pub handling: u64,
    /// Messages that its application handles at once.
    pub parallel: usize,
    /// Whether it reads dead letters too.
    pub dead_letters: bool,
}

/// Everything that a run needs.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of all random choices.
    pub seed: u64,
    /// Planted bugs.
    pub bugs: Bugs,
    /// Machines with one node each.
    pub hosts: Vec<PlannedHost>,
    /// Replicas of each shard, if there are enough nodes.
    pub replicas: u8,
    /// Zone of each machine, as a letter. Empty: they have none.
    pub zones: &'static str,
    /// Weight of all nodes. With the lowest one, the load of a run is enough for the planner.
    pub weight: u16,
    /// Settings that the operator changes first, in this order.
    pub settings: Vec<Setting>,
    /// Whether faults start only after every shard has all its replicas.
    pub settles_first: bool,
    /// Whether one node is lost for good after everything else is repaired.
    pub loses_one: bool,
    /// Whether two nodes are lost for good at the end, so that shards lose their majority and the
    /// operator recovers them.
    pub loses_majority: bool,
    /// Whether the other nodes then rebuild its replicas without an operator.
    pub rebuilds: bool,
    /// By how much [`Fault::ClockJump`] sets the clock of one node ahead and back, in milliseconds.
    /// 0: it changes the clock of any node, by up to an hour.
    pub wrong_clock_ms: i64,
    /// The clocks of all nodes jump by that much, as with a bad time server.
    pub are_all_clocks_wrong: bool,
    /// Number of data shards.
    pub shards: u32,
    /// Size of a log segment, in bytes.
    pub segment_bytes: u32,
    /// Payload bytes that a node caches in memory.
    pub cache_bytes: usize,
    /// Addresses of the run.
    pub addresses: Vec<PlannedAddress>,
    /// Number of producer processes.
    pub producers: usize,
    /// Number of producers among them with direct connections to leaders.
    pub direct: usize,
    /// Whether every message has a deadline of at most a second. Otherwise one in ten has.
    pub short_deadlines: bool,
    /// If set, [`Fault::CrashSome`] stops all hosts but one leader for this time.
    pub leader_is_alone_for: Option<u64>,
    /// Consumer processes.
    pub consumers: Vec<PlannedConsumer>,
    /// Whether crashes tear writes.
    pub torn_writes: bool,
    /// Most disks with corruption at the same time.
    pub corrupt_disks_max: usize,
    /// Whether a voter dies soon after its vote and returns out of reach of that candidate, so that
    /// another candidate asks it for a vote too.
    pub kills_voters: bool,
    /// Share of the datagrams between nodes that are lost, in 1,000.
    pub datagram_loss_permille: u64,
    /// Longest fault phase, whatever was sent, in nanoseconds.
    pub chaos_time_max: u64,
    /// Seed of the producers' pauses. `None`: they share their draws with the consumers, so any
    /// change of timing gives another number of messages.
    pub pace_seed: Option<u64>,
    /// Time and kind of all faults, in order.
    pub faults: Vec<(u64, Fault)>,
    /// How long a tick of a slow node takes, and for how long it is slow, in nanoseconds. There are
    /// no other faults then, and leadership is checked.
    pub slowness: Option<(u64, u64)>,
    /// Periods in which no producer sends: from, to.
    pub quiet: Vec<(u64, u64)>,
    /// Verbs of a run that the reference model checks. Such a run has its own clients.
    pub mix: Option<verbs::Mix>,
    /// Features of a run with jobs, which has its own clients too.
    pub jobs: Option<jobs::Mix>,
    /// Whether the run tries out what `status` says. It draws its own faults then.
    pub checks_survival: bool,
}

impl Plan {
    /// Draws the plan of `seed`.
    pub fn new(seed: u64, bugs: Bugs) -> Self {
        let mut faults = Rng::new(seed, Stream::Faults);
        let mut rng = Rng::new(seed, Stream::Workload);
        let hosts = draw_hosts(&mut faults);
        let many = hosts.len() > 1;
        let mut placement = Rng::new(seed, Stream::Placement);
        let addresses = [
            ("bank.transfers", Order::Total),
            ("shop.orders", Order::Key),
            ("app.logs", Order::None),
        ]
        .map(|(name, order)| PlannedAddress {
            address: Address::parse(name).expect("a good name"),
            order,
            is_spread: order != Order::Total,
            settings: Settings {
                lease: Some(Duration::from_millis(rng.between(2500, 8000))),
                attempts_max: Some(rng.between(3, 8) as u32),
                ..Settings::default()
            },
        });
        let consumers = (0..4u64)
            .map(|n| PlannedConsumer {
                group: GroupName::parse(if n % 2 == 0 { "alpha" } else { "beta" })
                    .expect("a good name"),
                extend: rng.chance(700),
                credit: rng.between(5, 60) as u32,
                handling: rng.between(2, 60) * MILLISECOND,
                parallel: if n < 2 { usize::MAX } else { 2 },
                dead_letters: n == 0,
            })
            .collect();
        Self {
            seed,
            bugs,
            replicas: 3,
            zones: ["", "", "abcabc", "aabbca", "abcdea", "aaabca"][placement.below(6) as usize],
            weight: if placement.chance(400) { 1 } else { WEIGHT },
            settings: Vec::new(),
            settles_first: faults.chance(700),
            loses_one: many && faults.chance(250),
            loses_majority: false,
            rebuilds: false,
            wrong_clock_ms: 0,
            are_all_clocks_wrong: false,
            shards: [4, 8, 16, 16][rng.below(4) as usize],
            segment_bytes: [128 << 10, 256 << 10, 1 << 20][rng.below(3) as usize],
            cache_bytes: [8 << 10, 64 << 10, 1 << 20][rng.below(3) as usize],
            addresses: addresses.to_vec(),
            producers: 4,
            direct: 2,
            short_deadlines: false,
            leader_is_alone_for: None,
            consumers,
            torn_writes: faults.chance(800),
            corrupt_disks_max: 2,
            kills_voters: false,
            datagram_loss_permille: [0, 1, 10, 100, 300][rng.below(5) as usize],
            chaos_time_max: CHAOS_TIME_MAX,
            pace_seed: None,
            faults: draw_faults(&mut faults, many),
            slowness: None,
            hosts,
            quiet: draw_quiet(&mut rng),
            mix: None,
            jobs: None,
            checks_survival: false,
        }
    }

    /// The standard mix, which the speed of the simulator is measured with (safety rule 28).
    pub fn standard(seed: u64, bugs: Bugs) -> Self {
        let plan = Self::new(seed, bugs);
        Self {
            hosts: vec![host(ROLES_ALL); 5],
            shards: 16,
            settles_first: true,
            loses_one: false,
            ..plan
        }
        .refaulted()
    }

    /// Five machines and four shards with producers and consumers, without faults.
    pub fn busy(seed: u64) -> Self {
        let Self { addresses, consumers, .. } = Self::new(seed, Bugs::NONE);
        let plan = Self::calm(seed);
        Self { addresses, consumers, producers: 3, direct: 2, datagram_loss_permille: 0, ..plan }
    }

    /// [`Plan::busy`] with the same number of messages in every build. Used for counting
    /// instructions, because the costs of idle time are divided by that number.
    pub fn counted(seed: u64) -> Self {
        // About 2,920 messages, the load for which `xtask/instructions.txt` has its counts.
        Self { pace_seed: Some(6), ..Self::busy(seed) }
    }

    /// The load of [`Plan::busy`] on `nodes` machines with 64 shards. Used for costs by size.
    pub fn sized(seed: u64, nodes: usize) -> Self {
        let plan = Self::busy(seed).with_hosts(nodes);
        Self { shards: 64, chaos_time_max: 10 * SECOND, quiet: Vec::new(), ..plan }
    }

    /// The load of [`Plan::busy`] on three or four machines, with the log and the cache of real
    /// ones. Used beside a greedy principal.
    pub fn small_nodes(seed: u64) -> Self {
        let mut plan = Self::busy(seed).with_hosts(3 + usize::from(seed.is_multiple_of(4)));
        (plan.segment_bytes, plan.cache_bytes) = (16 << 20, crate::swarm::greed::CACHE_BYTES);
        plan
    }

    /// Five machines, four shards and one address, without faults. Used for runs with a mask.
    pub fn calm(seed: u64) -> Self {
        let plan = Self::new(seed, Bugs::NONE).with_hosts(5).without_zones();
        Self {
            shards: 4,
            settles_first: true,
            loses_one: false,
            addresses: plan
                .addresses
                .into_iter()
                .filter(|planned| planned.order == Order::None)
                .collect(),
            producers: 0,
            consumers: Vec::new(),
            datagram_loss_permille: 1,
            faults: Vec::new(),
            quiet: Vec::new(),
            ..plan
        }
    }

    /// Three to five machines, two spare ones and one producer. Used to try out `status`.
    pub fn survival(seed: u64, bugs: Bugs) -> Self {
        let mut rng = Rng::new(seed, Stream::Placement);
        let mut plan = Self::calm(seed).with_hosts([3, 3, 4, 5][rng.below(4) as usize]);
        plan.hosts.extend([PlannedHost { starts_at: NEVER, ..host(ROLES_ALL) }; 2]);
        let zones = ["", "abcabca", "aabbcca", "aaabcab"][rng.below(4) as usize];
        let settings = vec![Setting::RebuildAfter(Duration::from_secs(5))];
        let checks_survival = true;
        Self { bugs, zones, settings, shards: 3, producers: 1, direct: 0, checks_survival, ..plan }
    }

    /// One or three machines, two addresses with a producer each, and a worker that extends
    /// its leases. Used to check the verdicts of trials.
    pub fn with_jobs(seed: u64) -> Self {
        let mut rng = Rng::new(seed, Stream::Placement);
        let mut plan = Self::busy(seed).with_hosts([1, 3, 3][rng.below(3) as usize]);
        plan.addresses.remove(0);
        for address in &mut plan.addresses {
            address.settings.lease = Some(Duration::from_millis(rng.between(200, 500)));
            address.settings.attempts_max = Some(rng.between(1, 4) as u32);
        }
        let handling = rng.between(20, 1_500) * MILLISECOND;
        plan.consumers.truncate(1);
        let [consumer] = &mut plan.consumers[..] else { unreachable!("one is left") };
        (consumer.extend, consumer.credit, consumer.handling) = (true, 1_000, handling);
        let direct = rng.below(3) as usize;
        Self { shards: 2, producers: 2, direct, cache_bytes: 1 << 20, ..plan }
    }

    /// The addresses with all settings that they are created with.
    pub fn addresses_to_create(&self) -> Vec<PlannedAddress> {
        let mut all = self.addresses.clone();
        all.iter_mut().for_each(|it| it.settings.shards = it.is_spread.then_some(self.shards));
        all
    }

    /// The same plan with `count` machines that all run from the beginning.
    pub fn with_hosts(mut self, count: usize) -> Self {
        self.hosts = vec![host(ROLES_ALL); count];
        self.loses_one &= count > 1;
        self
    }

    /// The same plan without zones, and without moves for load.
    pub fn without_zones(self) -> Self {
        Self { zones: "", weight: WEIGHT, ..self }
    }

    /// Draws new faults for the current machines.
    fn refaulted(mut self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x5eed, Stream::Faults);
        self.faults = draw_faults(&mut rng, self.hosts.len() > 1);
        self
    }

    /// Whether an operator redrives dead letters during the run.
    pub fn redrives(&self) -> bool {
        self.faults.iter().any(|(_, fault)| *fault == Fault::Redrive)
    }

    /// Whether no producer sends at `at`, counted from the start of the fault phase.
    pub fn is_quiet(&self, at: u64) -> bool {
        self.quiet.iter().any(|(from, to)| (*from..*to).contains(&at))
    }
}

fn host(roles: u8) -> PlannedHost {
    PlannedHost { roles, starts_at: 0, skew_ms: 0 }
}

/// Mostly five machines, sometimes three or one. Of five, two may only take client connections; one
/// more may come later.
fn draw_hosts(rng: &mut Rng) -> Vec<PlannedHost> {
    let count = HOSTS[rng.below(HOSTS.len() as u64) as usize];
    let mut hosts = vec![host(ROLES_ALL); count];
    if count == 5 && rng.chance(150) {
        hosts[..3].fill(host(ROLE_ROUTER | ROLE_STORE));
        hosts[3..].fill(host(ROLE_INGRESS));
    }
    if count > 1 && rng.chance(250) {
        let starts_at = rng.between(SECOND, 40 * SECOND);
        hosts.push(PlannedHost { starts_at, ..host(ROLES_ALL) });
    }
    if count > 1 && rng.chance(500) {
        hosts.iter_mut().for_each(|host| host.skew_ms = rng.below(120_000) as i64 - 60_000);
    }
    hosts
}

/// Each kind occurs in about half of the runs. Bit flips and sync errors include restarts of their
/// own.
fn draw_faults(rng: &mut Rng, many: bool) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    for fault in Fault::ALL {
        let drawn = rng.chance(fault.share()) && (many || !fault.needs_many());
        let pause = 2 * fault.pause_seconds() * SECOND;
        let mut at = rng.below(pause);
        while drawn && at < CHAOS_TIME_MAX {
            faults.push((at, *fault));
            at += rng.between(pause / 20, pause);
        }
    }
    faults.sort_unstable();
    faults
}

/// Producers pause for a quarter of the time.
fn draw_quiet(rng: &mut Rng) -> Vec<(u64, u64)> {
    let mut quiet = Vec::new();
    let mut at = rng.between(4 * SECOND, 16 * SECOND);
    while at < CHAOS_TIME_MAX {
        let length = rng.between(SECOND, 6 * SECOND);
        quiet.push((at, at + length));
        at += length + rng.between(5 * SECOND, 16 * SECOND);
    }
    quiet
}
