//! The plan of a short run that the reference model checks: which verbs and faults are switched
//! on, and when the cluster is disturbed.
//!
//! Each seed uses a random subset, because a mix of everything hides rare orders: a purge keeps
//! backlogs short, and a seek ends pauses. Source: "Swarm testing", Groce and others, ISSTA 2012.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use swarmmq_admin::format::Formats;
use swarmmq_engine::node::bug::Bugs;
use swarmmq_protocol::limits::ADDRESS_IDLE_MIN;

use super::{Fault, Plan};
use crate::{
    clock::{MILLISECOND, SECOND},
    rng::{Rng, Stream},
};

/// Something that clients, operators or clocks do. Publishing and acknowledging always happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// Publish with one of a few deduplication keys.
    Deduplicate,
    /// Nack with the default back-off, or a delay of up to two seconds.
    Retry,
    /// Nack or defer for an hour.
    RetryLate,
    /// Release, or defer for a short time.
    Release,
    /// Give a message up.
    DeadLetter,
    /// Work longer than the lease, with or without extending it.
    Overrun,
    /// Some consumers pull, and settle by receipts.
    Pull,
    /// A consumer process dies, and another starts.
    ConsumerCrash,
    /// A producer process dies, and another starts.
    ProducerCrash,
    /// Redrive dead letters.
    Redrive,
    /// Delete dead letters.
    PurgeDeadLetters,
    /// Move a group to the oldest message or to the end.
    Seek,
    /// Purge an address.
    Purge,
    /// Remove a group and create it again.
    RemoveGroup,
    /// Remove an address and create it again.
    RemoveAddress,
    /// A backlog holds only a few messages.
    TinyBacklog,
    /// The applications' principal may send only a few requests per second.
    Quota,
    /// Another principal publishes to its own address, with the hashes of the applications' keys.
    Forge,
    /// Each client knows only some nodes.
    FewServers,
    /// One node is cut off from the others, but not from the clients.
    Isolate,
    /// Wall clocks jump by months, and return: together, or one by one.
    ClockJump,
    /// That jump happens during a power cut.
    WrongStart,
    /// That jump goes back, so messages can also expire around a start of all nodes.
    JumpBack,
    /// Move a group to a moment of the last seconds.
    SeekToTime,
    /// Redrive dead letters to a named group.
    RedriveToGroup,
    /// A group can have only a few leases and blocked keys, and the other principal floods the
    /// deduplication keys.
    TinyGroups,
    /// The nodes have memory for only a few messages. The other principal floods them, and the
    /// table of producers.
    TinyMemory,
    /// The other principal may store only a few messages, and floods its address.
    StorageQuota,
    /// Two nodes reach each other only through the third.
    CutLink,
    /// Two nodes die, the operator recovers on the third, and the two return.
    Recover,
    /// The operator names nodes as lost that serve.
    RecoverByMistake,
    /// The operator lets dead letters gather, and redrives them when the load ends.
    RedriveAtEnd,
    /// Nodes start again with this release or the next one, and the operator tries to finalize.
    Upgrade,
    /// The operator adds shards. An address that is created again can use them.
    AddShards,
    /// The operator pins shards to nodes, so that leaders move at any moment.
    Pin,
    /// The operator tries to move addresses to other shards.
    Move,
    /// Publish with a delay of a few seconds or of an hour, and with priorities.
    Delay,
    /// Publish with a time to live of a few seconds.
    Expire,
    /// The operator pauses, resumes and limits groups.
    Control,
    /// The operator cancels single messages, or runs them at once.
    Cancel,
    /// Publish with one of a few deduplication keys, also to replace messages and with delays. Some
    /// addresses free these keys as soon as their messages are settled.
    Replace,
    /// Addresses inherit their groups from a wildcard.
    Inherit,
    /// Keys, priorities and retries compete in a backlog for one consumer, which sees every lease.
    /// Such a run has no verb or fault that could hide one.
    Compete,
    /// Addresses have a maximum age of a few seconds.
    Age,
    /// Expired messages become dead letters.
    ExpireToDeadLetters,
    /// Addresses end when they are idle, and the operator creates them again. Producers pause for
    /// about that long, twice, and consumers come only at the end.
    Lull,
}

impl Verb {
    /// All verbs.
    pub const ALL: &'static [Self] = &[
        Self::Deduplicate,
        Self::Retry,
        Self::RetryLate,
        Self::Release,
        Self::DeadLetter,
        Self::Overrun,
        Self::Pull,
        Self::ConsumerCrash,
        Self::ProducerCrash,
        Self::Redrive,
        Self::PurgeDeadLetters,
        Self::Seek,
        Self::Purge,
        Self::RemoveGroup,
        Self::RemoveAddress,
        Self::TinyBacklog,
        Self::Quota,
        Self::Forge,
        Self::FewServers,
        Self::Isolate,
        Self::ClockJump,
        Self::WrongStart,
        Self::JumpBack,
        Self::SeekToTime,
        Self::RedriveToGroup,
        Self::TinyGroups,
        Self::TinyMemory,
        Self::StorageQuota,
        Self::CutLink,
        Self::Recover,
        Self::RecoverByMistake,
        Self::RedriveAtEnd,
        Self::Upgrade,
        Self::AddShards,
        Self::Pin,
        Self::Move,
        Self::Delay,
        Self::Expire,
        Self::Control,
        Self::Cancel,
        Self::Replace,
        Self::Inherit,
        Self::Compete,
        Self::Age,
        Self::ExpireToDeadLetters,
        Self::Lull,
    ];
}

/// Verbs that are drawn last, so that the other verbs of a seed stay as they were without them.
const LATER: [Verb; 3] = [Verb::Control, Verb::Cancel, Verb::Inherit];
/// Verbs that have draws of their own.
const SPECIAL: [Verb; 7] = [
    Verb::JumpBack,
    Verb::Move,
    Verb::Compete,
    Verb::Replace,
    Verb::Age,
    Verb::ExpireToDeadLetters,
    Verb::Lull,
];
/// Verbs that would create an address with other settings, or wait for one that has ended.
const NEEDS_ADDRESS: [Verb; 6] = [
    Verb::RemoveGroup,
    Verb::RemoveAddress,
    Verb::AddShards,
    Verb::Move,
    Verb::Control,
    Verb::Recover,
];
/// Longer than an address needs to be found idle, and then to end.
const LULL_TIME: u64 = 21 * SECOND;
/// Verbs that part three nodes. The checks know exactly what follows from each, so a run has at
/// most one of them, and no fault beside it. The first is drawn twice as often.
const SPLITS: [Verb; 4] = [Verb::Isolate, Verb::Isolate, Verb::CutLink, Verb::Recover];
/// Verbs with which a publish can wait in a healthy cluster.
pub const WAITS: [Verb; 4] = [Verb::RemoveAddress, Verb::TinyBacklog, Verb::Quota, Verb::Lull];
/// Verbs that keep messages or dead letters for longer than a move waits.
const KEEPS: [Verb; 6] =
    [Verb::Retry, Verb::RetryLate, Verb::DeadLetter, Verb::Overrun, Verb::Pull, Verb::Delay];
/// Verbs with which the hostile principal floods the cluster.
pub const FLOODS: [Verb; 3] = [Verb::TinyGroups, Verb::TinyMemory, Verb::StorageQuota];
/// Memory of a node for its index with [`Verb::TinyMemory`], in bytes.
pub(crate) const MEMORY_BYTES: u64 = 96 << 10;
/// Below this the applications must not be refused: a quarter of the memory is theirs, less what
/// happens between two checks.
pub(crate) const OWN_MEMORY_BYTES: u64 = MEMORY_BYTES / 6;

/// The faults of these runs, and for how many seconds each can act after everything is repaired.
pub(super) const FAULTS: &[(Fault, u64)] = &[
    (Fault::Crash, 0),
    (Fault::GracefulRestart, 2),
    (Fault::CrashLeader, 0),
    (Fault::PowerCut, 0),
    (Fault::Cut, 3),
    (Fault::CutAll, 3),
    (Fault::SlowLink, 11),
    (Fault::SlowDisk, 0),
    (Fault::FullDisk, 8),
    (Fault::PauseLeader, 0),
    (Fault::BlackHole, 0),
    (Fault::PartitionLeader, 0),
    (Fault::Wipe, 4),
];
/// Time in which the cluster and its clients recover from the last fault.
pub(super) const RECOVERY_TIME: u64 = 5 * SECOND;

/// Formats of a pretended next release. It differs only in that it can have an address called
/// [`NEXT_FORMAT_ADDRESS`](swarmmq_catalog::event::NEXT_FORMAT_ADDRESS).
pub const NEXT_RELEASE: Formats =
    Formats { newest: Formats::THIS_BUILD.newest + 1, ..Formats::THIS_BUILD };

/// The groups of each address.
pub const GROUPS: [&str; 2] = ["alpha", "beta"];

/// Verbs and times of one run. Times are nanoseconds from the start of the load.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Verbs that are switched on.
    pub verbs: BTreeSet<Verb>,
    /// Number of groups of each address.
    pub groups: usize,
    /// Number of consumer processes of each group.
    pub consumers: usize,
    /// When faults begin.
    pub faults_from: u64,
    /// When all faults are repaired.
    pub repair_at: u64,
    /// From when on the cluster must work as if nothing had happened. `None`: there are no faults.
    pub calm_from: Option<u64>,
    /// When producers and the operator stop, and consumers begin to acknowledge everything.
    pub load_until: u64,
    /// How long the addresses exist before the load begins.
    pub unused_for: u64,
    /// When producers send nothing.
    pub lulls: Vec<Range<u64>>,
}

impl Mix {
    fn draw_later_verbs(&mut self, allowed: &[Verb], rng: &mut Rng) {
        self.verbs.extend(LATER.into_iter().filter(|it| rng.chance(350) && allowed.contains(it)));
    }

    /// The first messages come amid the faults, about when their address ends. Inherited groups
    /// return with their address, so the model must not notice that.
    fn allow_lulls(&mut self, rng: &mut Rng) {
        self.verbs.retain(|verb| !NEEDS_ADDRESS.contains(verb));
        self.verbs.insert(Verb::Inherit);
        let (first, ends_at) = (rng.below(self.repair_at), ADDRESS_IDLE_MIN.as_nanos() as u64);
        self.unused_for = (ends_at - 2 * SECOND + rng.below(3 * SECOND)).saturating_sub(first);
        let second = first + rng.between(SECOND, 3 * SECOND);
        self.lulls = vec![0..first, second..second + LULL_TIME];
        self.load_until = self.load_until.max(second + LULL_TIME + 2 * SECOND);
    }

    /// For how long messages can stop aging, because the nodes do not know their downtime (B7).
    pub fn unknown_downtime_max(&self) -> Duration {
        Duration::from_nanos(self.repair_at - self.faults_from)
            * u32::from(self.has(Verb::JumpBack))
    }

    /// Whether `verb` is switched on.
    pub fn has(&self, verb: Verb) -> bool {
        self.verbs.contains(&verb)
    }
}

impl Plan {
    /// Draws a short run of one or three nodes, with a subset of the `allowed` verbs.
    pub fn with_verbs(seed: u64, bugs: Bugs, allowed: &[Verb]) -> Self {
        let mut rng = Rng::new(seed, Stream::Verbs);
        let mut plan = Self::new(seed, bugs).with_hosts(if rng.chance(500) { 1 } else { 3 });
        let many = plan.hosts.len() > 1;
        let share = [200, 350, 600][rng.below(3) as usize];
        let all = Verb::ALL.iter().filter(|it| !SPECIAL.contains(it) && !LATER.contains(it));
        let drawn = all.filter(|verb| rng.chance(share) && allowed.contains(verb));
        let mut verbs: BTreeSet<Verb> = drawn.copied().collect();
        // Most runs have few dead letters otherwise.
        let redrives = verbs.contains(&Verb::Redrive) || verbs.contains(&Verb::RedriveAtEnd);
        if redrives && allowed.contains(&Verb::DeadLetter) {
            verbs.insert(Verb::DeadLetter);
        }
        let split = Some(SPLITS[rng.below(4) as usize]).filter(|it| many && verbs.contains(it));
        // These would give clients a reason to wait beside the isolated node.
        if split == Some(Verb::Isolate) && rng.chance(500) {
            verbs.retain(|verb| !WAITS.contains(verb) && *verb != Verb::AddShards);
        }
        if verbs.contains(&Verb::AddShards) && allowed.contains(&Verb::RemoveAddress) {
            verbs.insert(Verb::RemoveAddress);
        }
        let is_memory_tiny = verbs.contains(&Verb::TinyMemory) && rng.chance(500);
        let jumps = verbs.contains(&Verb::ClockJump);
        verbs.retain(|verb| match verb {
            Verb::RecoverByMistake | Verb::Pin => many,
            // Without memory a dead letter is postponed, and the model knows no limits.
            Verb::DeadLetter => !is_memory_tiny,
            Verb::TinyMemory => is_memory_tiny,
            Verb::Upgrade => split.is_none(),
            Verb::WrongStart => jumps && split.is_none(),
            _ => !SPLITS.contains(verb) || split == Some(*verb),
        });

        let faults_from = rng.between(2 * SECOND, 4 * SECOND);
        let takes_long = split.is_some() || verbs.contains(&Verb::Upgrade);
        let repair_at = faults_from + rng.between(if takes_long { 5 } else { 1 }, 7) * SECOND;
        let mut tail = (split.is_some() || jumps).then_some(0);
        plan.faults.clear();
        for (fault, seconds) in FAULTS.iter().filter(|_| split.is_none()) {
            if rng.chance(200) && (many || !fault.needs_many()) {
                let times = (0..rng.between(1, 4)).map(|_| rng.between(faults_from, repair_at));
                plan.faults.extend(times.map(|at| (at, *fault)));
                tail = tail.max(Some(seconds * SECOND));
            }
        }
        if verbs.contains(&Verb::Upgrade) {
            plan.draw_upgrade(faults_from, repair_at, &mut rng);
            tail = tail.max(Some(0));
        }
        plan.faults.sort_unstable();
        // After a start with wrong clocks, the operator does not know the cluster's time.
        if jumps && !plan.faults.is_empty() || verbs.contains(&Verb::WrongStart) {
            verbs.remove(&Verb::SeekToTime);
        }

        plan.draw_addresses(&verbs, is_memory_tiny, &mut rng);
        let mix = Mix {
            verbs,
            groups: rng.between(1, 3) as usize,
            consumers: rng.between(1, 3) as usize,
            faults_from,
            repair_at,
            calm_from: tail.map(|tail| repair_at + tail + RECOVERY_TIME),
            load_until: repair_at + rng.between(500, 4000) * MILLISECOND,
            unused_for: 0,
            lulls: Vec::new(),
        };
        let shards = rng.between(1, 3) as u32;
        let mut plan = Self { mix: Some(mix), shards, datagram_loss_permille: 0, ..plan };
        plan.addresses.iter_mut().for_each(|planned| planned.is_spread &= rng.chance(600));
        if rng.chance(500) && allowed.contains(&Verb::Move) {
            plan.allow_moves(allowed);
        }
        plan.mix.as_mut().expect("it was set above").draw_later_verbs(allowed, &mut rng);
        plan.draw_exclusive_verb(allowed, &mut rng);
        plan
    }

    /// Whether all nodes can start with clocks that are ahead, and take that for a downtime.
    pub fn may_start_ahead(&self) -> bool {
        let has = |verb| self.mix.as_ref().is_some_and(|mix| mix.has(verb));
        let cuts_power = self.faults.iter().any(|(_, fault)| *fault == Fault::PowerCut);
        (has(Verb::WrongStart) || has(Verb::ClockJump) && cuts_power) && !has(Verb::JumpBack)
    }

    /// Whether messages expire, and the model expects that at exact times. A start of all nodes
    /// with wrong clocks would move those times (B6, B7).
    pub fn has_exact_expiry(&self) -> bool {
        let has = |verb| self.mix.as_ref().is_some_and(|mix| mix.has(verb));
        (has(Verb::Age) || has(Verb::Expire)) && !has(Verb::JumpBack) && !self.may_start_ahead()
    }

    /// Draws the settings by which messages and addresses end.
    fn draw_expiry(&mut self, allowed: &[Verb], rng: &mut Rng) {
        let mut draw = |verb, permille| rng.chance(permille) && allowed.contains(&verb);
        let [ages, letters, lulls] =
            [draw(Verb::Age, 200), draw(Verb::ExpireToDeadLetters, 500), draw(Verb::Lull, 100)];
        let may_start_ahead = self.may_start_ahead();
        let mix = self.mix.as_mut().expect("the run has verbs");
        let jumps_back =
            may_start_ahead && (ages || mix.has(Verb::Expire)) && draw(Verb::JumpBack, 600);
        let ages = ages && (jumps_back || !may_start_ahead);
        mix.verbs.extend(jumps_back.then_some(Verb::JumpBack));
        let letters = letters && (ages || mix.has(Verb::Expire)) && !mix.has(Verb::TinyMemory);
        let drawn = [(ages, Verb::Age), (letters, Verb::ExpireToDeadLetters), (lulls, Verb::Lull)];
        mix.verbs.extend(drawn.into_iter().filter_map(|(is_on, verb)| is_on.then_some(verb)));
        if lulls {
            mix.allow_lulls(rng);
        }
        for settings in self.addresses.iter_mut().map(|it| &mut it.settings) {
            settings.max_age = ages.then(|| Duration::from_millis(rng.between(500, 4000)));
            settings.min_age.take_if(|_| ages);
            settings.dead_letters_expired = letters.then_some(true);
            settings.expire_after = lulls.then_some(ADDRESS_IDLE_MIN);
        }
    }

    /// Adds at most one of the verbs that change what the other verbs may do.
    fn draw_exclusive_verb(&mut self, allowed: &[Verb], rng: &mut Rng) {
        if rng.chance(150) && allowed.contains(&Verb::Compete) {
            return self.compete(allowed, rng);
        }
        if rng.chance(400) && allowed.contains(&Verb::Replace) {
            self.allow_replacements(rng);
        }
        self.draw_expiry(allowed, rng);
    }

    fn allow_replacements(&mut self, rng: &mut Rng) {
        self.mix.as_mut().expect("the run has verbs").verbs.insert(Verb::Replace);
        for planned in &mut self.addresses {
            planned.settings.dedup_window = rng.chance(500).then_some(Duration::ZERO);
        }
    }

    /// Makes this a run with [`Verb::Compete`].
    fn compete(&mut self, allowed: &[Verb], rng: &mut Rng) {
        let many = self.hosts.len() > 1;
        let mix = self.mix.as_mut().expect("the run has verbs");
        let others = [Verb::Control].into_iter().chain(many.then_some(Verb::Pin));
        mix.verbs = others.filter(|verb| rng.chance(500) && allowed.contains(verb)).collect();
        mix.verbs.insert(Verb::Compete);
        (mix.groups, mix.consumers) = (1, 1);
        mix.calm_from = Some(mix.repair_at + RECOVERY_TIME);
        let faults = [Fault::Crash, Fault::PowerCut, Fault::CrashLeader];
        let faults = &faults[..if many { 3 } else { 2 }];
        let mut fault = |_| {
            let at = rng.between(mix.faults_from, mix.repair_at);
            (at, faults[rng.below(faults.len() as u64) as usize])
        };
        self.faults = (0..3).map(&mut fault).collect();
        self.faults.sort_unstable();
        self.addresses.truncate(1);
        self.addresses[0].is_spread = false;
        let settings = &mut self.addresses[0].settings;
        (settings.attempts_max, settings.backlog_bytes_max) = (Some(100), None);
    }

    /// All nodes are upgraded, and some go back while the operator finalizes.
    fn draw_upgrade(&mut self, faults_from: u64, repair_at: u64, rng: &mut Rng) {
        self.faults.push((faults_from, Fault::PowerCut));
        for _ in 0..3 {
            let latest = repair_at.min(faults_from + 4 * SECOND);
            self.faults.push((rng.between(faults_from, latest), Fault::Crash));
        }
    }

    /// Keeps one or two of the addresses, and draws their settings.
    fn draw_addresses(&mut self, verbs: &BTreeSet<Verb>, is_memory_tiny: bool, rng: &mut Rng) {
        self.addresses.rotate_left(rng.below(3) as usize);
        self.addresses.truncate(if rng.chance(250) { 2 } else { 1 });
        for planned in &mut self.addresses {
            let settings = &mut planned.settings;
            settings.lease = Some(Duration::from_millis(rng.between(1500, 3000)));
            settings.attempts_max =
                Some(if is_memory_tiny { 100 } else { rng.between(1, 4) as u32 });
            // With few attempts no pause is longer. The end of a run relies on that.
            settings.backoff_max = is_memory_tiny.then_some(Duration::from_secs(4));
            settings.min_age = rng.chance(500).then_some(Duration::from_hours(24));
            settings.backlog_bytes_max = verbs.contains(&Verb::TinyBacklog).then_some(2000);
        }
    }

    /// Switches [`Verb::Move`] on, if an address can move, and gives it shards to move to.
    fn allow_moves(&mut self, allowed: &[Verb]) {
        let mix = self.mix.as_mut().expect("the run has verbs");
        if self.addresses.iter().any(|planned| !planned.is_spread) {
            mix.verbs.insert(Verb::Move);
            self.shards += 1;
            // Otherwise few addresses are ever empty again after their first message.
            if !self.seed.is_multiple_of(2) {
                mix.verbs.retain(|verb| !KEEPS.contains(verb));
                mix.verbs.extend(allowed.iter().filter(|verb| **verb == Verb::Deduplicate));
                self.addresses.iter_mut().for_each(|planned| planned.settings.min_age = None);
            }
        }
    }
}
