//! This node's part in trials and experiments: which value it uses, what it measures, and, on the
//! leader of the cluster shard, the next step.
//!
//! The catalog says what is tried, and how that ended. The new value lives only here, in memory,
//! and has a monotonic deadline. So it is gone after a restart, at the deadline, and as soon as any
//! node reports harm: none of that needs a quorum. See docs/decisions/0035-trials.md.

mod comparison;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use swarmmq_admin::{
    settings::{DECLARATIONS, Declaration, Setting},
    sign_test::Interval,
    trial::{Finding, SettingView, SettingsReport, Trial, TrialEnd, TrialView, Verdict},
};
use swarmmq_catalog::{Catalog, event::CatalogEvent, trials::TrialEvent};
use swarmmq_overlay::tick;
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::Instant,
};
use swarmmq_replica::{figures::Table, shard::entry::Command, wire::packet::Class};

use self::{
    comparison::Risk,
    watch::{Watch, of_experiment},
};
use crate::{
    context::{Context, indicators::REPORT_PAUSE, timers::Timer},
    messages::{
        peer::{PeerMessage, TrialReport},
        purpose::Purpose,
        request::ShardRequest,
    },
};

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
/// Things that a trial has left behind, as far as its verdict names them.
const LEFT_BEHIND_MAX: usize = 8;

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
    watch: Watch,
}

/// The running trial, and the value that this node tries.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// Number and step of the latest trial when this process had first caught up with the catalog.
    known_at_start: Option<(u64, u32)>,
    running: Option<Running>,
    value: Option<Setting>,
    next_proposal: Instant,
}

fn catalog(cx: &Context) -> &Catalog {
    cx.shards.catalog()
}

/// The harm that any node has reported about `trial`.
fn reported_harm(cx: &Context, trial: &Trial) -> Option<String> {
    let mut all = cx.trial_reports.values().map(|(_, report)| report);
    let harmed = all.find(|it| it.number == trial.number && it.finding.verdict == Verdict::Harmful);
    harmed.map(|report| report.finding.figures.clone())
}

/// What this node knows about `trial` so far.
pub(crate) fn finding(cx: &Context, trial: &Trial) -> Finding {
    let own = cx.trial_reports.get(&cx.me()).filter(|(_, it)| it.number == trial.number);
    let (verdict, figures) = match (reported_harm(cx, trial), own) {
        (Some(harm), _) => (Verdict::Harmful, harm),
        _ if trial.plan.window_ms.is_some() => of_experiment(trial),
        (None, Some((_, own))) => return own.finding.clone(),
        (None, None) => (Verdict::TooLittle, format!("node {} has no figures yet", cx.me().0)),
    };
    Finding { verdict, figures }
}

/// Takes the report of a node, this one included.
pub(crate) fn reported(cx: &mut Context, from: NodeId, report: TrialReport) {
    cx.trial_reports.insert(from, (cx.now.monotonic, report));
}

/// Tells `node` of harm at once, before an operator can confirm the value there.
pub(crate) fn session_begun(cx: &mut Context, node: NodeId) {
    let own = cx.trial_reports.get(&cx.me()).map(|(_, report)| report);
    let own = own.filter(|report| {
        report.finding.verdict == Verdict::Harmful && catalog(cx).running_trial().is_some()
    });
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

    /// Whether the other nodes use the same settings as this one.
    pub(crate) fn is_uniform(&self, catalog: &Catalog) -> bool {
        catalog.running_trial().is_none_or(|trial| {
            let is_as_planned = self.value.is_some()
                == (trial.plan.window_ms.is_none() || trial.plan.is_new_in(trial.step));
            trial.is_by_entry() || trial.stage().is_none() && is_as_planned
        })
    }

    /// Whether this node takes part in a trial.
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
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
            running.harm = running.harm.take().or_else(|| reported_harm(cx, trial));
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
        self.running.take_if(|_| is_new);
        let running = self.running.get_or_insert_with(|| Running {
            number,
            step,
            since: now,
            step_since: now,
            deadline: now + trial.left(cx.now.wall),
            takes_part: number > known.0,
            harm: None,
            leaderless_seconds: 0,
            watch: begin_watch(cx, trial),
        });
        if is_new || running.step != step {
            (running.step, running.step_since) = (step, now);
            if let Some(window) = trial.plan.window_ms.map(Duration::from_millis) {
                let left = window.saturating_sub(cx.now.wall.since(trial.step_ms));
                running.deadline = now + left + WINDOW_SLACK;
                running.takes_part = (number, step) > known;
            } else {
                running.watch.next_stage();
            }
        }
        running
    }

    /// Takes the figures of one second, and reports to all nodes while a trial runs.
    pub(crate) fn second_ended(&mut self, cx: &mut Context, second: &Table) {
        let (now, has_value) = (cx.now.monotonic, self.value.is_some());
        let Some((trial, running)) = catalog(cx).running_trial().zip(self.running.as_mut()) else {
            return;
        };
        let (in_step, window) = (now.since(running.step_since), trial.plan.window_ms);
        if window.is_none() || trial.plan.is_new_in(running.step) {
            running.watch.add(second);
        }
        // The second that ends now must lie wholly after the first third.
        let measured = window.map(Duration::from_millis).map(|it| it / 3 + REPORT_PAUSE..=it);
        if measured.is_some_and(|part| part.contains(&in_step)) {
            running.watch.add_to_window(running.step, second);
        }
        // A value can cost the quorum without any client to notice it.
        let is_led = cx.leaders.of(cx.shards.cluster()).is_some()
            && cx.availability.serves(ShardId::CLUSTER);
        running.leaderless_seconds =
            if has_value && !is_led { running.leaderless_seconds + 1 } else { 0 };
        if running.leaderless_seconds >= LEADERLESS_SECONDS {
            let me = cx.me().0;
            let harm =
                format!("at node {me}, the cluster shard had no leader for {LEADERLESS_SECONDS} s");
            running.harm.get_or_insert(harm);
        }
        let report = TrialReport {
            number: running.number,
            is_trying: has_value || trial.is_by_entry(),
            watched_ms: now.since(running.since).as_millis() as u64,
            finding: running.finding(trial, false),
        };
        for node in cx.reach.nodes() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Trial(Box::new(report.clone())));
        }
        reported(cx, cx.me(), report);
    }

    /// What the leader of the cluster shard proposes now.
    fn next_step(&self, cx: &Context) -> Option<TrialEvent> {
        let (trial, running) = catalog(cx).running_trial().zip(self.running.as_ref())?;
        let (now, is_experiment) = (cx.now.monotonic, trial.plan.window_ms.is_some());
        let is_over = match is_experiment {
            false => now + END_EARLY >= running.deadline,
            true => {
                u64::from(trial.step) >= 2 * trial.plan.pairs_max()
                    || of_experiment(trial).0 != Verdict::Undecided
            }
        };
        if is_over || running.harm.is_some() {
            return Some(ended(cx, trial, running));
        }
        let is_due = now.since(running.step_since) >= trial.step_time()?;
        (is_due && (is_experiment || running.watch.may_advance())).then(|| TrialEvent::Advanced {
            to: (trial.number, trial.step + 1),
            ratio_permille: running.watch.ratio_permille(trial),
        })
    }
}

impl Running {
    fn finding(&self, trial: &Trial, is_over: bool) -> Finding {
        let harmful = |figures| Finding { verdict: Verdict::Harmful, figures };
        self.harm.clone().map_or_else(|| self.watch.finding(trial, is_over), harmful)
    }
}

/// A watch that compares with the last minute, as far as all nodes had the old settings in it.
fn begin_watch(cx: &Context, trial: &Trial) -> Watch {
    let old = Setting::parse(&trial.plan.name, &trial.old);
    let risk = old.as_ref().ok().zip(trial.setting()).map(|(old, new)| Risk::of(old, &new));
    let settings = old.into_iter().fold(catalog(cx).settings(), |all, old| all.with(old));
    Watch::new(cx.indicators.past_with(cx.now.monotonic, &settings), risk.unwrap_or_default())
}

/// The end that no operator has asked for. The value stays only if a majority has used it until
/// now, and was watched for the whole time: nodes that have restarted prove nothing about it.
fn ended(cx: &Context, trial: &Trial, running: &Running) -> TrialEvent {
    let (mut finding, members) = (running.finding(trial, true), &catalog(cx).members);
    let whole_ms = trial.plan.duration_ms.saturating_sub(REPORT_VALID.as_millis() as u64);
    let witnesses = fresh(cx, trial).filter(|(_, it)| it.is_trying && it.watched_ms >= whole_ms);
    let (witnesses, count) = (witnesses.count(), members.nodes.len());
    if finding.verdict == Verdict::NoHarm && witnesses * 2 <= count {
        finding.verdict = Verdict::TooLittle;
        finding.figures += &format!("; only {witnesses} of {count} nodes had the value to the end");
    }
    if finding.verdict == Verdict::TooLittle && !running.takes_part {
        finding.figures +=
            &format!("; node {} has restarted, and lacks earlier figures", cx.me().0);
    }
    let assignments = cx.shards.data().filter_map(|it| members.assignment(cx.shards[it].id()));
    let moved = assignments.filter(|it| it.at > trial.started_ms).count();
    let moved = (moved > 0).then(|| format!("shards with another leader: {moved}"));
    let left =
        Vec::from_iter(moved.into_iter().chain(running.watch.dead_letters()).take(LEFT_BEHIND_MAX));
    if !left.is_empty() {
        finding.figures += &format!("; left behind are {}", left.join(", "));
    }
    let is_kept = trial.plan.keeps_if_harmless && finding.verdict == Verdict::NoHarm;
    let end = TrialEnd { is_kept, is_by_operator: false, finding };
    TrialEvent::Ended { number: trial.number, name: trial.plan.name.clone(), end }
}
