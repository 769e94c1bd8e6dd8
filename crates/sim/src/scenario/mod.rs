//! Scenarios: runs with chosen faults at chosen moments, each named after what happens.
//!
//! A seed finds a bug once, with the workload of that version. A scenario keeps the circumstances
//! that made the bug likely.

use std::time::Duration;

use swarmmq_admin::{
    roles::{ROLE_INGRESS, ROLE_ROUTER, ROLE_STORE},
    settings::{ClusterSettings, DECLARATIONS, Revert, Setting},
};
use swarmmq_engine::node::bug::{Bug, Bugs};

use crate::{
    clock::SECOND,
    history::Violation,
    plan::{CHAOS_TIME_MAX, Fault, Plan, jobs::Feature, verbs::Verb},
    run::{Outcome, run},
};

/// One scenario.
pub struct Scenario {
    /// What happens, in words.
    pub name: &'static str,
    /// Creates the plan that makes it happen.
    pub plan: fn() -> Plan,
}

impl Scenario {
    /// Runs the plan and checks it. A planned fault that never happened is a violation too, because
    /// the scenario then does not test what its name says.
    pub fn run(&self, trace_everything: bool) -> Outcome {
        let plan = (self.plan)();
        let kinds: Vec<Fault> = plan.faults.iter().map(|(_, fault)| *fault).collect();
        let mut outcome = run(plan, trace_everything);
        let missing = kinds
            .into_iter()
            .filter(|kind| outcome.faults.get(kind).is_none_or(|times| *times == 0))
            .map(Fault::text);
        let missing = missing
            .map(|kind| Violation { checker: "scenario", what: format!("no {kind} happened") });
        outcome.violations.extend(missing.collect::<Vec<_>>());
        outcome
    }
}

/// All scenarios, in the order of their discovery.
pub const ALL: &[Scenario] = &[
    Scenario {
        name: "a backlog read from disk while the log grows behind it",
        plan: backlog_behind_a_small_cache,
    },
    Scenario { name: "a crash at every other write", plan: crashes_during_writes },
    Scenario {
        name: "a disk that is full again and again while messages expire",
        plan: skips_on_a_full_disk,
    },
    Scenario {
        name: "a log that is recycled under dead letters, with restarts",
        plan: recycled_under_dead_letters,
    },
    Scenario {
        name: "connections that break before anything is settled",
        plan: cuts_before_settlements,
    },
    Scenario { name: "failed syncs with partly written batches", plan: failed_syncs },
    Scenario { name: "corruption at every restart", plan: corruption_at_every_restart },
    Scenario { name: "leaders killed while publishes are in flight", plan: leaders_killed },
    Scenario { name: "a leader in a minority, with clients on both sides", plan: leaders_cut_off },
    Scenario { name: "power cuts of all nodes at once", plan: power_cuts },
    Scenario { name: "a node that loses its disk and comes back", plan: wiped_disks },
    Scenario { name: "a leader is paused and replaced, then resumes", plan: leaders_stopped },
    Scenario {
        name: "a black hole in one direction between leader and follower",
        plan: black_holes,
    },
    Scenario {
        name: "a node joins under load, and another is lost for good",
        plan: one_joins_and_one_is_lost,
    },
    Scenario {
        name: "a node is drained and another removed, under load",
        plan: drained_and_removed,
    },
    Scenario {
        name: "two gateways and three nodes that hold the shards",
        plan: gateways_and_stores,
    },
    Scenario { name: "a node whose ticks take two seconds for half a minute", plan: one_slow },
    Scenario { name: "a node that is a little slow for half a minute", plan: one_a_little_slow },
    Scenario { name: "voters restart and receive a second vote request", plan: voters_killed },
    Scenario {
        name: "corruption on all disks at once, in different places",
        plan: corruption_on_all_disks,
    },
    Scenario { name: "one clock is three weeks ahead, then correct again", plan: a_clock_ahead },
    Scenario {
        name: "all clocks are three weeks ahead, then correct again",
        plan: all_clocks_ahead,
    },
    Scenario {
        name: "a node is lost for good and its replicas are rebuilt without an operator",
        plan: lost_and_rebuilt,
    },
    Scenario { name: "two of five nodes are lost for good", plan: two_of_five_lost },
    Scenario { name: "two of three nodes are lost for good", plan: two_of_three_lost },
    Scenario {
        name: "dead letters are redriven while leaders crash",
        plan: redriven_under_crashes,
    },
    Scenario { name: "zones, pins and replicas change while leaders crash", plan: rearranged },
    Scenario { name: "trials and experiments run while nodes crash and part", plan: tuned },
    Scenario { name: "corruption in a backlog that restarts skip", plan: || corrupt_backlog(233) },
    Scenario { name: "every tunable setting at its lowest", plan: || at_end(231, 0) },
    Scenario { name: "every tunable setting at its highest", plan: || at_end(232, 1) },
];

/// A plan for one node with only these faults, each repeated at its own interval.
fn only(seed: u64, faults: &[(Fault, u64)]) -> Plan {
    among(1, seed, faults)
}

/// A plan for several nodes with only these faults, each repeated at its own interval.
fn among(hosts: usize, seed: u64, faults: &[(Fault, u64)]) -> Plan {
    let mut plan = Plan::new(seed, Bugs::NONE).with_hosts(hosts).without_zones();
    plan.loses_one = false;
    plan.settles_first = true;
    plan.faults = faults
        .iter()
        .flat_map(|(fault, pause)| (1..CHAOS_TIME_MAX / pause).map(move |n| (n * pause, *fault)))
        .collect();
    plan.faults.sort_unstable();
    plan
}

fn lanes_that_move(seed: u64) -> Plan {
    let faults =
        [(Fault::Cut, SECOND / 4), (Fault::SlowLink, SECOND / 3), (Fault::CrashLeader, 5 * SECOND)];
    let plan = among(3, seed, &faults);
    Plan { direct: plan.producers, quiet: Vec::new(), ..plan }
}

fn backlog_behind_a_small_cache() -> Plan {
    let mut plan = only(101, &[(Fault::ConsumerCrash, 4 * SECOND), (Fault::CutAll, 9 * SECOND)]);
    plan.cache_bytes = 4 << 10;
    plan.segment_bytes = 1 << 20;
    plan
}

fn crashes_during_writes() -> Plan {
    let mut plan = only(102, &[(Fault::Crash, 2 * SECOND)]);
    plan.torn_writes = true;
    plan.quiet.clear();
    plan
}

fn skips_on_a_full_disk() -> Plan {
    only(103, &[(Fault::FullDisk, 2 * SECOND), (Fault::Crash, 5 * SECOND), (Fault::Cut, SECOND)])
}

fn recycled_under_dead_letters() -> Plan {
    let mut plan = only(104, &[(Fault::Crash, 5 * SECOND), (Fault::GracefulRestart, 12 * SECOND)]);
    plan.segment_bytes = 128 << 10;
    plan.shards = 4;
    for address in &mut plan.addresses {
        address.settings.attempts_max = Some(1);
    }
    plan
}

fn cuts_before_settlements() -> Plan {
    only(105, &[(Fault::Cut, SECOND / 2), (Fault::CutAll, 5 * SECOND)])
}

fn failed_syncs() -> Plan {
    only(106, &[(Fault::SyncError, 5 * SECOND), (Fault::SlowDisk, 7 * SECOND)])
}

fn corruption_at_every_restart() -> Plan {
    only(107, &[(Fault::BitFlip, 4 * SECOND), (Fault::ReadFlip, 9 * SECOND)])
}

fn corruption_on_all_disks() -> Plan {
    corruption(213, 3)
}

/// Nodes die and find corruption on their disks; reads find some as well.
fn corruption(seed: u64, at_once: usize) -> Plan {
    let mut plan = among(3, seed, &[(Fault::BitFlip, 5 * SECOND), (Fault::ReadFlip, 7 * SECOND)]);
    plan.corrupt_disks_max = at_once;
    plan.settings.push(Setting::ScrubInterval(Duration::from_secs(3)));
    plan
}

/// Corruption in small segments with kept messages, most of which a start skips.
fn corrupt_backlog(seed: u64) -> Plan {
    let mut plan = among(3, seed, &[(Fault::BitFlip, 3 * SECOND), (Fault::Crash, 7 * SECOND)]);
    plan.segment_bytes = 128 << 10;
    plan.addresses.iter_mut().for_each(|it| it.settings.min_age = Some(Duration::from_secs(15)));
    plan
}

/// Restarts with small segments, of which kept messages hold some while later ones are released.
fn gaps_in_the_log(seed: u64) -> Plan {
    let mut plan = among(3, seed, &[(Fault::Crash, 2 * SECOND)]);
    (plan.segment_bytes, plan.shards) = (128 << 10, 16);
    plan.addresses.iter_mut().for_each(|it| it.settings.min_age = Some(Duration::from_secs(5)));
    plan
}

fn a_clock_ahead() -> Plan {
    let faults = [
        (Fault::ClockJump, 7 * SECOND),
        (Fault::CrashLeader, 9 * SECOND),
        (Fault::Crash, 11 * SECOND),
    ];
    let mut plan = among(3, 214, &faults);
    plan.wrong_clock_ms = 21 * 24 * 3_600_000;
    plan
}

fn all_clocks_ahead() -> Plan {
    Plan { are_all_clocks_wrong: true, ..a_clock_ahead() }
}

fn lost_and_rebuilt() -> Plan {
    let mut plan = among(5, 215, &[(Fault::Crash, 9 * SECOND), (Fault::Pause, 13 * SECOND)]);
    plan.loses_one = true;
    plan.rebuilds = true;
    plan
}

fn two_of_five_lost() -> Plan {
    let plan = among(5, 216, &[(Fault::Crash, 11 * SECOND)]);
    Plan { loses_majority: true, ..plan }
}

fn two_of_three_lost() -> Plan {
    let plan = among(3, 217, &[(Fault::CrashLeader, 13 * SECOND)]);
    Plan { loses_majority: true, ..plan }
}

fn rearranged() -> Plan {
    let plan = among(5, 230, &[(Fault::Rearrange, SECOND), (Fault::CrashLeader, 11 * SECOND)]);
    Plan { zones: "aabbca", weight: 1, ..plan }
}

fn tuned() -> Plan {
    let faults =
        [(Fault::Tune, SECOND), (Fault::Crash, 7 * SECOND), (Fault::Partition, 17 * SECOND)];
    among(5, 233, &faults)
}

/// All settings that nodes take back by themselves have this end of their range: 0 or 1.
fn at_end(seed: u64, end: usize) -> Plan {
    let tunable = DECLARATIONS.iter().filter(|declared| declared.revert == Revert::ByNode);
    let mut left: Vec<Setting> = tunable.filter_map(|it| Some((it.ends)()?[end].clone())).collect();
    let (mut settings, mut all) = (Vec::new(), ClusterSettings::default());
    while !left.is_empty() {
        let fits = |setting: &Setting| all.clone().with(setting.clone()).check().is_ok();
        let next = left.remove(left.iter().position(fits).expect("the ends fit together"));
        all.set(next.clone());
        settings.push(next);
    }
    let faults = [(Fault::CrashLeader, 29 * SECOND), (Fault::LinkCut, 13 * SECOND)];
    Plan { settings, ..among(3, seed, &faults) }
}

fn leaders_killed() -> Plan {
    let mut plan = among(5, 201, &[(Fault::CrashLeader, 3 * SECOND)]);
    plan.quiet.clear();
    plan
}

fn leaders_cut_off() -> Plan {
    among(5, 202, &[(Fault::PartitionLeader, 8 * SECOND)])
}

fn power_cuts() -> Plan {
    let mut plan = among(5, 203, &[(Fault::PowerCut, 7 * SECOND)]);
    plan.torn_writes = true;
    plan.quiet.clear();
    plan
}

fn wiped_disks() -> Plan {
    among(5, 204, &[(Fault::Wipe, 6 * SECOND), (Fault::Crash, 11 * SECOND)])
}

fn leaders_stopped() -> Plan {
    among(3, 205, &[(Fault::PauseLeader, 5 * SECOND)])
}

fn black_holes() -> Plan {
    among(3, 206, &[(Fault::BlackHole, 6 * SECOND)])
}

fn one_joins_and_one_is_lost() -> Plan {
    let mut plan = among(6, 207, &[(Fault::Crash, 9 * SECOND), (Fault::LinkCut, 5 * SECOND)]);
    plan.hosts[5].starts_at = 5 * SECOND;
    plan.loses_one = true;
    plan
}

fn drained_and_removed() -> Plan {
    among(
        5,
        209,
        &[(Fault::Drain, 9 * SECOND), (Fault::Remove, 20 * SECOND), (Fault::LinkCut, 7 * SECOND)],
    )
}

fn gateways_and_stores() -> Plan {
    let mut plan = among(5, 208, &[(Fault::Crash, 6 * SECOND), (Fault::Cut, 4 * SECOND)]);
    for (index, host) in plan.hosts.iter_mut().enumerate() {
        host.roles = if index < 3 { ROLE_ROUTER | ROLE_STORE } else { ROLE_INGRESS };
    }
    plan
}

fn one_slow() -> Plan {
    slow(210, 2 * SECOND)
}

fn one_a_little_slow() -> Plan {
    slow(211, SECOND / 5)
}

fn voters_killed() -> Plan {
    killed_voters(212)
}

/// Leaders die, and the candidates for their place cannot reach each other.
fn killed_voters(seed: u64) -> Plan {
    let mut plan =
        among(3, seed, &[(Fault::CrashLeader, 4 * SECOND), (Fault::LinkCut, 2 * SECOND)]);
    plan.kills_voters = true;
    plan
}

fn redriven_under_crashes() -> Plan {
    redriven(214)
}

/// Messages become dead letters at their first failure, and an operator redrives them.
fn redriven(seed: u64) -> Plan {
    let faults = [
        (Fault::Redrive, SECOND),
        (Fault::CrashLeader, 6 * SECOND),
        (Fault::Cut, 2 * SECOND),
        (Fault::ConsumerCrash, 9 * SECOND),
    ];
    let mut plan = among(3, seed, &faults);
    plan.shards = 4;
    for address in &mut plan.addresses {
        address.settings.attempts_max = Some(1);
    }
    plan
}

/// The node that leads most shards is slow from the tenth second on; there are no other faults.
fn slow(seed: u64, by: u64) -> Plan {
    let mut plan = among(5, seed, &[]);
    plan.shards = 16;
    plan.slowness = Some((by, 30 * SECOND));
    plan.faults = vec![(10 * SECOND, Fault::SlowNode)];
    plan.quiet.clear();
    plan
}

/// Verbs that end leases. Most others let a message vanish, which hides a false confirmation.
const LEASE_VERBS: [Verb; 4] = [Verb::Overrun, Verb::Retry, Verb::Release, Verb::Seek];

/// The plan that exposes a planted bug, if the usual mix rarely does.
pub fn plan_for_bug(bug: Bug, seed: u64) -> Plan {
    let mut plan = match bug {
        // Needs a voter that restarts between the vote requests of two candidates in one term.
        Bug::ForgetVoteOnRestart => killed_voters(seed),
        Bug::SkipLostEntries => corruption(seed, 1),
        Bug::TrustSkippedSegments | Bug::OverlookMissingSegments => corrupt_backlog(seed),
        Bug::ForgetLogStart => gaps_in_the_log(seed),
        Bug::RedriveToAll => redriven(seed),
        // Needs a long lease and a long job when the proxy of their consumer fails.
        Bug::TakeSilenceForDeath => {
            let mut plan = among(3, seed, &[(Fault::CutAll, 3 * SECOND)]);
            let lease = Some(Duration::from_secs(8));
            plan.addresses.iter_mut().for_each(|address| address.settings.lease = lease);
            plan
        }
        Bug::AckWithoutLease | Bug::ConfirmAcksOfOthers => {
            Plan::with_verbs(seed, Bugs::NONE, &LEASE_VERBS)
        }
        Bug::CompleteWithoutLease
        | Bug::TakeRelayedTwice
        | Bug::RecordDeadAsSucceeded
        | Bug::ForgetStepsAtRetry
        | Bug::OverlookAddedJobs
        | Bug::StoreTickTwice
        | Bug::RunSuccessorAtOnce
        | Bug::IgnoreOwnAttempts => {
            // A backup replays its entries without the bug, so any restore would differ.
            let mut features = Feature::all();
            features.retain(|it| *it != Feature::Restore);
            Plan::with_job_features(seed, Bugs::NONE, &features)
        }
        // Short runs find these sooner.
        Bug::AcceptGaps | Bug::TakeBatchForCopy => Plan::with_verbs(seed, Bugs::NONE, Verb::ALL),
        // The faults of the promises get the random verbs of any seed, and no help.
        _ if breaks_a_promise(bug) => Plan::with_verbs(seed, Bugs::NONE, Verb::ALL),
        Bug::OverlookCutLinks | Bug::OverlookClusterShard | Bug::IgnoreReservedStop => {
            Plan::survival(seed, Bugs::NONE)
        }
        Bug::AnnounceUnrecordedEvent | Bug::OnlyPushEvents => {
            among(3, seed, &[(Fault::Crash, 9 * SECOND)])
        }
        // Links that are slow for a while are left, and become the better path again while much is
        // still on the other one.
        Bug::MigrateUndrained => {
            among(5, seed, &[(Fault::LinkSlow, SECOND), (Fault::CutAll, 11 * SECOND)])
        }
        // Needs a leader that takes a copy, is alone until its requests expire, and commits it when
        // the others return. Direct connections are off, because then no node in between can be
        // unsure about the outcome.
        Bug::ReportUnknownAsFailed => {
            let mut plan = among(3, seed, &[(Fault::CrashSome, 20 * SECOND)]);
            (plan.direct, plan.leader_is_alone_for) = (0, Some(18 * SECOND));
            plan.quiet.clear();
            plan
        }
        // Needs a message that was stored over a direct connection, and whose deadline passes
        // before there is another connection. Clients connect again at once if any node runs, so
        // all nodes lose power.
        Bug::ForgetLostCopies => {
            let mut plan =
                among(5, seed, &[(Fault::PowerCut, 4 * SECOND), (Fault::SlowLink, SECOND / 2)]);
            (plan.direct, plan.short_deadlines) = (plan.producers, true);
            plan.quiet.clear();
            plan
        }
        // Needs a lane that has a reason to leave a slow connection.
        Bug::MoveUndrained => lanes_that_move(seed),
        _ => Plan::new(seed, Bugs::NONE),
    };
    plan.bugs = Bugs::only(bug);
    plan
}

/// Whether `bug` is a fault that the promises name.
fn breaks_a_promise(bug: Bug) -> bool {
    matches!(
        bug,
        Bug::ForgetPausesAtElection
            | Bug::ForgetFailuresAtElection
            | Bug::CountElectionAsFailure
            | Bug::SeekKeepsFailures
            | Bug::LockAllKeysTogether
            | Bug::RedriveInReverse
            | Bug::CountOnlyUnreadInPurge
            | Bug::ShareDedupKeys
            | Bug::ThrottleExtensions
            | Bug::IgnoreStorageQuota
            | Bug::IgnoreMemoryLimit
            | Bug::IgnoreExpulsion
            | Bug::RecoverBesideLiveNodes
            | Bug::HideLostQuorum
            | Bug::ReadyWithoutQuorum
            | Bug::ReadyWithoutOwnLink
            | Bug::HealthyWithOneCopy
            | Bug::AdviseRecover
            | Bug::BelieveClockJumps
            | Bug::BelieveDowntime
            | Bug::RepeatedPullTakesMore
            | Bug::AcceptOldReceipts
            | Bug::WriteNewestFormat
            | Bug::LeaveMessagesBehind
            | Bug::LeaveKeysBehind
            | Bug::MakeAllDue
            | Bug::IgnoreGroupPauses
            | Bug::CancelHeldMessages
            | Bug::ReplaceLeasedMessages
            | Bug::KeepCancelledNames
            | Bug::InheritLate
            | Bug::ExpireRedriven
            | Bug::AgeWhileDelayed
            | Bug::ExpireWithOneLetter
            | Bug::PublishToIdleAddress
            | Bug::ExpireFilledAddress
            | Bug::StarveLowPriorities
            | Bug::SkipTurnsOfKeys
            | Bug::ServeRetriesFirst
            | Bug::ForgetTurnsAtElection
            | Bug::ExceedKeyLimit
            | Bug::OvertakeFailedKey
            | Bug::FillBucketAtElection
            | Bug::GrantEveryStart
            | Bug::ForgetDeparturesAtElection
            | Bug::ShortenPausesAtStep
            | Bug::AgeByJump
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `cargo x sim` runs all scenarios.
    #[test]
    #[ignore = "long"]
    fn a_scenario_fails_if_one_of_its_faults_never_happens() {
        let crashes = Scenario { name: "crashes", plan: crashes_during_writes };
        assert_eq!(crashes.run(false).violations, []);
        let never = || Plan { faults: vec![(SECOND, Fault::LinkSlow)], ..crashes_during_writes() };
        let outcome = Scenario { name: "nothing happens", plan: never }.run(false);
        assert_eq!(outcome.violations.len(), 1, "{:?}", outcome.violations);
    }
}
