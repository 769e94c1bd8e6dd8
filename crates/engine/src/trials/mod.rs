//! This node's part in trials and experiments: which value it uses, what it measures, and, on the
//! leader of the cluster shard, the next step.
//!
//! The catalog says what is tried, and how that ended. The new value lives only here, in memory,
//! and has a monotonic deadline. So it is gone after a restart, at the deadline, and as soon as any
//! node reports harm: none of that needs a quorum. See docs/decisions/0035-trials.md.

#[cfg(test)]
mod tests;
mod verdict;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    history::{Body, LeaderReason},
    settings::{DECLARATIONS, Declaration, Setting},
    sign_test::Interval,
    trial::{Finding, SettingView, SettingsReport, Tally, Trial, TrialEnd, TrialView, Verdict},
};
use swarmmq_catalog::{Catalog, event::CatalogEvent, trials::TrialEvent};
use swarmmq_overlay::tick;
use swarmmq_protocol::{
    frame::Latencies,
    id::{NodeId, ShardId},
    time::Instant,
};

use self::{
    verdict::{Evidence, median, window_us},
    watch::{Moment, Watch},
};
use crate::{
    context::{Context, timers::Timer},
    messages::{
        peer::{PeerMessage, TrialReport, Vote},
        purpose::Purpose,
        request::ShardRequest,
    },
    replica::entry::Command,
    wire::packet::Class,
};

/// Time between two samples, and between two reports.
const SAMPLE_PAUSE: Duration = Duration::from_secs(1);
/// Age at which a report no longer says what its node does now.
const REPORT_VALID: Duration = Duration::from_secs(3);
/// The leader ends a trial this long before its deadline, so that a value that stays has no gap.
const END_EARLY: Duration = Duration::from_millis(400);
/// For how long a node keeps the value of a window after its end, while the next one is committed.
const WINDOW_SLACK: Duration = Duration::from_secs(1);
/// Pause before a step is proposed again.
const PROPOSE_PAUSE: Duration = Duration::from_millis(500);
/// Seconds in a row without a leader of the cluster shard that are harm.
const LEADERLESS_SECONDS: u32 = 4;
/// Voters that one node follows. Each takes up to 10 KiB.
const VOTERS_MAX: usize = 256;

/// What a node has counted since the last sample.
#[derive(Debug, Default)]
pub(crate) struct Counted {
    /// Latencies and failures of publishes.
    pub(crate) publishes: Tally,
    /// What the voters have reported.
    pub(crate) clients: BTreeMap<u64, Latencies>,
    /// Deliveries and expired leases, since the start of the process.
    pub(crate) totals: (u64, u64),
}

/// The running trial, as this process has seen it.
#[derive(Debug)]
struct Running {
    number: u64,
    step: u32,
    /// When it saw the trial first, and the present step.
    since: Instant,
    step_since: Instant,
    /// Of the trial, or of the present window.
    deadline: Instant,
    /// Whether it saw the beginning. Otherwise it has restarted since, and keeps the old value.
    takes_part: bool,
    /// The first harm that it has seen or heard of. It passes that on, because the value may have
    /// cut the node that saw it off from others.
    harm: Option<String>,
    leaderless_seconds: u32,
}

/// Measurements, and the value that this node tries.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// Number and step of the latest trial when this process had first caught up with the catalog.
    known_at_start: Option<(u64, u32)>,
    running: Option<Running>,
    value: Option<Setting>,
    own: Watch,
    voters: BTreeMap<u64, Watch>,
    elections: u64,
    totals: (u64, u64),
    next_sample: Instant,
    next_proposal: Instant,
}

fn catalog(cx: &Context) -> &Catalog {
    cx.shards.catalog()
}

fn evidence<'a>(cx: &'a Context, trial: &'a Trial) -> Evidence<'a> {
    let all = cx.trial_reports.iter().map(|(node, (_, report))| (*node, report));
    Evidence { trial, reports: all.filter(|(_, report)| report.number == trial.number).collect() }
}

/// What the reports of the nodes say about `trial` so far.
pub(crate) fn finding(cx: &Context, trial: &Trial) -> Finding {
    evidence(cx, trial).finding()
}

/// Takes the report of a node, this one included.
pub(crate) fn reported(cx: &mut Context, from: NodeId, report: TrialReport) {
    cx.trial_reports.insert(from, (cx.now.monotonic, report));
}

/// Tells `node` of harm at once, before an operator can confirm the value there.
pub(crate) fn session_begun(cx: &mut Context, node: NodeId) {
    let own = cx.trial_reports.get(&cx.me()).map(|(_, report)| report);
    let own = own.filter(|report| report.harm.is_some() && catalog(cx).running_trial().is_some());
    if let Some(report) = own.cloned() {
        cx.actions.send(node, Class::Heartbeat, PeerMessage::Trial(Box::new(report)));
    }
}

/// The reports about `trial` that say what their nodes do now.
fn fresh<'a>(cx: &'a Context, trial: &Trial) -> impl Iterator<Item = (NodeId, &'a TrialReport)> {
    let (now, number) = (cx.now.monotonic, trial.number);
    let all = cx.trial_reports.iter();
    all.filter(move |(_, (at, report))| report.number == number && now.since(*at) < REPORT_VALID)
        .map(|(node, (_, report))| (*node, report))
}

/// The settings and the latest trial, for operators.
pub(crate) fn report(cx: &Context) -> SettingsReport {
    let catalog = catalog(cx);
    let view = |(declared, setting): (&Declaration, Setting)| SettingView {
        name: declared.name.to_owned(),
        value: setting.value(),
        default: declared.default_value(),
        meaning: declared.meaning.to_owned(),
    };
    let trial = |trial: &Trial| {
        let trying = fresh(cx, trial).filter(|(_, it)| it.is_trying && trial.end.is_none());
        let left = if trial.end.is_none() { trial.left(cx.now.wall) } else { Duration::ZERO };
        TrialView {
            trying: trying.map(|(node, _)| node).collect(),
            left_ms: left.as_millis() as u64,
            finding: trial.end.as_ref().map_or_else(|| finding(cx, trial), |it| it.finding.clone()),
            interval: Interval::of(&trial.ratios_permille),
            trial: trial.clone(),
        }
    };
    let previous = |(name, old): &(String, Option<String>)| {
        Some((name.clone(), old.clone().or_else(|| Declaration::of(name).ok()?.default_value())?))
    };
    SettingsReport {
        seen_by: cx.me(),
        settings: DECLARATIONS.iter().zip(catalog.settings().all()).map(view).collect(),
        previous: catalog.previous.iter().filter_map(previous).collect(),
        is_trial_latest: catalog.is_trial_latest,
        trial: catalog.trial.as_ref().map(trial),
    }
}

impl Trials {
    /// The value that this node uses in place of that of the catalog.
    pub(crate) fn value(&self) -> Option<&Setting> {
        self.value.as_ref()
    }

    /// A percentile of the publishes of the middle voter, in the last minute without a trial.
    pub(crate) fn client_latency_us(&self, percentile: u8) -> Option<u64> {
        median(
            self.voters.values().filter_map(|it| it.before().latencies.percentile_us(percentile)),
        )
    }

    /// Counts an event of a shard, if it is an election that a silence has caused.
    pub(crate) fn note(&mut self, body: &Body) {
        use LeaderReason::{Again, Timeout};
        self.elections += u64::from(matches!(body, Body::Leader { reason: Timeout | Again, .. }));
    }

    /// Whether this node takes part in a trial.
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn wants_sample(&self, now: Instant) -> bool {
        now >= self.next_sample
    }

    /// Follows the catalog, and proposes the next step if one is due. Returns whether
    /// [`Trials::value`] has changed.
    pub(crate) fn tick(&mut self, cx: &mut Context) -> bool {
        cx.timers.set(Timer::Trial, cx.now.monotonic + tick::PAUSE);
        let has_changed = self.follow(cx);
        if cx.shards.cluster_shard().is_serving()
            && cx.now.monotonic >= self.next_proposal
            && let Some(event) = self.next_step(cx)
        {
            self.next_proposal = cx.now.monotonic + PROPOSE_PAUSE;
            let request = ShardRequest::Propose(Command::Catalog(CatalogEvent::Trial(event)));
            cx.actions.request(cx.shards.cluster(), request, Purpose::Ignore);
        }
        has_changed
    }

    /// Decides which value this node uses now. Returns whether that has changed.
    pub(crate) fn follow(&mut self, cx: &Context) -> bool {
        if self.known_at_start.is_none() && !cx.shards.is_learning() {
            let latest = catalog(cx).trial.as_ref();
            self.known_at_start = Some(latest.map_or((0, 0), |it| (it.number, it.step)));
        }
        let trial = catalog(cx).running_trial().filter(|_| self.known_at_start.is_some());
        let value = trial.and_then(|trial| {
            let running = self.run(cx, trial);
            running.harm = running.harm.take().or_else(|| evidence(cx, trial).harm());
            // The next check must not come after the deadline.
            let is_in_time = cx.now.monotonic + tick::PAUSE < running.deadline;
            let tries = running.takes_part && running.harm.is_none() && is_in_time;
            trial.setting().filter(|_| tries && trial.is_new_on(cx.me()))
        });
        self.running.take_if(|_| trial.is_none());
        std::mem::replace(&mut self.value, value) != self.value
    }

    /// Notes the beginning of `trial` and of each of its steps.
    fn run(&mut self, cx: &Context, trial: &Trial) -> &mut Running {
        let (now, known) = (cx.now.monotonic, self.known_at_start.unwrap_or_default());
        let Trial { number, step, .. } = *trial;
        let is_new = self.running.as_ref().is_none_or(|it| it.number != number);
        if is_new {
            self.running = None;
            let watches = self.voters.values_mut().chain([&mut self.own]);
            watches.for_each(|watch| watch.trial = Default::default());
        }
        let running = self.running.get_or_insert_with(|| Running {
            number,
            step,
            since: now,
            step_since: now,
            deadline: now + trial.left(cx.now.wall),
            takes_part: number > known.0,
            harm: None,
            leaderless_seconds: 0,
        });
        if is_new || running.step != step {
            (running.step, running.step_since) = (step, now);
            if let Some(window) = trial.plan.window_ms.map(Duration::from_millis) {
                let left = window.saturating_sub(cx.now.wall.since(trial.step_ms));
                running.deadline = now + left + WINDOW_SLACK;
                running.takes_part = (number, step) > known;
            }
        }
        running
    }

    /// Takes the figures of one second, and reports them to all nodes while a trial runs.
    pub(crate) fn sampled(&mut self, cx: &mut Context, mut counted: Counted) {
        let now = cx.now.monotonic;
        self.next_sample = now + SAMPLE_PAUSE;
        let (delivered, expired) = std::mem::replace(&mut self.totals, counted.totals);
        let second = Tally {
            delivered: self.totals.0 - delivered,
            expired: self.totals.1 - expired,
            elections: std::mem::take(&mut self.elections),
            ..counted.publishes
        };
        let running = catalog(cx).running_trial().zip(self.running.as_ref());
        let usual = running.map(|(trial, _)| evidence(cx, trial).before()).unwrap_or_default();
        let moment = running.map(|(trial, running)| moment(now, trial, running, &usual));
        self.own.add(&second, moment);
        for voter in counted.clients.keys() {
            if self.voters.len() < VOTERS_MAX {
                self.voters.entry(*voter).or_default();
            }
        }
        // What is usual at a node says nothing about a distant client.
        let unknown = Tally::default();
        self.voters.retain(|voter, watch| {
            let latencies = counted.clients.remove(voter).unwrap_or_default();
            let second = Tally { latencies, ..Tally::default() };
            watch.add(&second, moment.map(|moment| Moment { usual: &unknown, ..moment }));
            moment.is_some() || watch.before().latencies.count() > 0
        });
        self.watch_quorum(cx);
        let Some(report) = self.own_report(cx) else { return };
        for node in cx.reach.nodes() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Trial(Box::new(report.clone())));
        }
        reported(cx, cx.me(), report);
    }

    /// A value can cost the quorum without any client to notice it.
    fn watch_quorum(&mut self, cx: &Context) {
        let Some(running) = self.running.as_mut() else { return };
        let is_led = cx.leaders.of(cx.shards.cluster()).is_some()
            && cx.availability.serves(ShardId::CLUSTER);
        let is_harm = !is_led && self.value.is_some();
        running.leaderless_seconds = if is_harm { running.leaderless_seconds + 1 } else { 0 };
        if running.leaderless_seconds >= LEADERLESS_SECONDS {
            let harm = format!("the cluster shard had no leader for {LEADERLESS_SECONDS} s");
            self.own.trial.harm.get_or_insert(harm);
        }
    }

    fn own_report(&self, cx: &Context) -> Option<TrialReport> {
        let (trial, running) = catalog(cx).running_trial().zip(self.running.as_ref())?;
        let vote = |(voter, watch): (&u64, &Watch)| Vote {
            voter: *voter,
            is_harmed: watch.trial.harm.is_some(),
            before_us: watch.before().latencies.percentile_us(50),
            during_us: watch.trial.during.latencies.percentile_us(50),
            windows_us: (watch.trial.windows.iter())
                .filter_map(|(window, all)| Some((*window, window_us(all, trial.plan.percentile)?)))
                .collect(),
        };
        let votes = self.voters.iter().map(vote);
        let seen = self.own.trial.harm.as_ref().map(|it| format!("at node {}, {it}", cx.me().0));
        let is_trying = self.value.is_some() || trial.is_by_entry();
        Some(TrialReport {
            number: running.number,
            is_trying,
            watched_ms: cx.now.monotonic.since(running.since).as_millis() as u64,
            is_suspicious: self.own.trial.is_suspicious(),
            harm: running.harm.clone().or(seen),
            before: self.own.before(),
            during: self.own.trial.during.clone(),
            windows: self.own.trial.windows.clone(),
            votes: votes.filter(|it| it.during_us.is_some() || !it.windows_us.is_empty()).collect(),
        })
    }

    /// What the leader of the cluster shard proposes now.
    fn next_step(&self, cx: &Context) -> Option<TrialEvent> {
        let (trial, running) = catalog(cx).running_trial().zip(self.running.as_ref())?;
        let (now, evidence) = (cx.now.monotonic, evidence(cx, trial));
        let is_over = match trial.plan.window_ms {
            None => now + END_EARLY >= running.deadline,
            Some(_) => {
                u64::from(trial.step) >= 2 * trial.plan.pairs_max()
                    || evidence.finding().verdict != Verdict::Undecided
            }
        };
        if is_over || evidence.harm().is_some() {
            return Some(ended(cx, trial, evidence.finding()));
        }
        // More nodes get the value only while all is well.
        let waits = trial.stage().is_some() && fresh(cx, trial).any(|(_, it)| it.is_suspicious);
        (now.since(running.step_since) >= trial.step_time()? && !waits).then(|| {
            TrialEvent::Advanced {
                to: (trial.number, trial.step + 1),
                before: (trial.step == 0).then(|| evidence.before()),
                ratio_permille: trial.plan.window_ms.and_then(|_| evidence.ratio_permille()),
            }
        })
    }
}

fn moment<'a>(now: Instant, trial: &Trial, running: &Running, usual: &'a Tally) -> Moment<'a> {
    let Some(window) = trial.plan.window_ms.map(Duration::from_millis) else {
        return Moment { is_new: true, window: None, usual };
    };
    // The second that ends now must lie wholly after the first third.
    let counts = (window / 3 + SAMPLE_PAUSE..=window).contains(&now.since(running.step_since));
    let is_new = trial.plan.is_new_in(running.step);
    Moment { is_new, window: counts.then_some(running.step), usual }
}

/// The end that no operator has asked for. The value stays only if a majority has used it until
/// now, and was watched for the whole time: nodes that have restarted prove nothing about it.
fn ended(cx: &Context, trial: &Trial, mut finding: Finding) -> TrialEvent {
    let whole_ms = trial.plan.duration_ms.saturating_sub(REPORT_VALID.as_millis() as u64);
    let witnesses = fresh(cx, trial).filter(|(_, it)| it.is_trying && it.watched_ms >= whole_ms);
    let (witnesses, members) = (witnesses.count(), catalog(cx).members.nodes.len());
    let is_proven = witnesses * 2 > members;
    if finding.verdict == Verdict::NoHarm && !is_proven {
        finding.verdict = Verdict::TooLittle;
        finding.figures +=
            &format!("; only {witnesses} of {members} nodes had the value to the end");
    }
    let is_kept = trial.plan.keeps_if_harmless && finding.verdict == Verdict::NoHarm;
    let end = TrialEnd { is_kept, is_by_operator: false, finding };
    TrialEvent::Ended { number: trial.number, name: trial.plan.name.clone(), end }
}
