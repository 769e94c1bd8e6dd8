//! Trials and experiments: changes of a setting that end by themselves.
//!
//! A *trial* gives a value to one node, then to a minority, then to all, and takes it back at its
//! deadline unless it was confirmed. An *experiment* is a trial that alternates all nodes between
//! both values. See docs/decisions/0035-trials.md.

use std::{ops::RangeInclusive, time::Duration};

use swarmmq_protocol::{
    id::NodeId,
    split_mix::mix,
    time::{WallTime, format_duration},
};

use crate::{
    json::{names, view},
    settings::{Revert, Setting},
    sign_test::{Interval, PAIRS_MIN},
};

/// Allowed lengths of a trial or an experiment.
const DURATIONS: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_hours(24);
/// Allowed lengths of a window. Clients report once a second, and a third of it is ignored.
const WINDOWS: RangeInclusive<Duration> = Duration::from_secs(6)..=Duration::from_secs(600);
/// Most pairs of windows in one experiment.
const PAIRS_MAX: u64 = 1_000;
/// A stage with one node or a minority lasts at least one of this many parts of its trial.
const STAGE_PARTS: u64 = 5;

view! {
    /// What an operator asks for.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TrialPlan {
        /// Name of the setting.
        pub name: String,
        /// The value to try.
        pub value: String,
        /// Time until the old value returns.
        pub duration_ms: u64,
        /// Length of each window of an experiment. `None`: a trial.
        pub window_ms: Option<u64>,
        /// The percentile of the publish latency that an experiment compares.
        pub percentile: u8,
        /// Whether the value stays if no harm is seen.
        pub keeps_if_harmless: bool,
        /// The value need not fit the other settings, and cannot be kept.
        pub is_drill: bool,
        /// Random. It orders the windows, and tells a repeated request from another one.
        pub seed: u64,
    }
}

impl TrialPlan {
    /// A trial that only an operator can confirm.
    pub fn new(setting: &Setting, duration: Duration, seed: u64) -> Self {
        Self {
            name: setting.name().to_owned(),
            value: setting.value(),
            duration_ms: duration.as_millis().try_into().unwrap_or(u64::MAX),
            window_ms: None,
            percentile: 90,
            keeps_if_harmless: false,
            is_drill: false,
            seed,
        }
    }

    /// Checks everything that does not depend on the cluster, and returns the setting.
    ///
    /// # Errors
    ///
    /// The reason in words.
    pub fn check(&self) -> Result<Setting, String> {
        let setting = Setting::parse(&self.name, &self.value).map_err(|it| it.to_string())?;
        let within = |what: &str, ms, range: RangeInclusive<Duration>| {
            let [min, max] = [*range.start(), *range.end()].map(format_duration);
            let fits = range.contains(&Duration::from_millis(ms));
            fits.then_some(()).ok_or(format!("{what} lasts from {min} to {max}"))
        };
        if let Some(why) = setting.revert().why_no_trial() {
            return Err(format!("{} cannot be tried: {why}", self.name));
        }
        within(&format!("the {}", self.kind()), self.duration_ms, DURATIONS)?;
        if self.keeps_if_harmless && (self.is_drill || self.window_ms.is_some()) {
            return Err("only an ordinary trial can keep its value by itself".to_owned());
        }
        if self.is_drill && setting.revert() != Revert::ByNode {
            return Err(format!("a drill needs a setting that nodes take back, not {}", self.name));
        }
        let Some(window_ms) = self.window_ms else { return Ok(setting) };
        within("a window", window_ms, WINDOWS)?;
        if setting.revert() != Revert::ByNode {
            return Err(format!("{} takes an entry to change, so it cannot alternate", self.name));
        }
        if !(PAIRS_MIN as u64..=PAIRS_MAX).contains(&self.pairs_max()) {
            let time = |pairs: u64| format_duration(Duration::from_millis(pairs * 2 * window_ms));
            let (min, max) = (time(PAIRS_MIN as u64), time(PAIRS_MAX));
            return Err(format!(
                "an answer takes {PAIRS_MIN} to {PAIRS_MAX} pairs of windows: with this window {min} to {max}"
            ));
        }
        let is_percentile = (1..=99).contains(&self.percentile);
        is_percentile.then_some(setting).ok_or("a percentile lies from 1 to 99".to_owned())
    }

    /// `trial` or `experiment`.
    pub fn kind(&self) -> &'static str {
        if self.window_ms.is_some() { "experiment" } else { "trial" }
    }

    /// Pairs of windows that fit into an experiment. 0 for a trial.
    pub fn pairs_max(&self) -> u64 {
        self.window_ms.map_or(0, |window_ms| self.duration_ms / window_ms.max(1) / 2)
    }

    /// Whether this window of an experiment has the new value. One of each pair has.
    pub fn is_new_in(&self, window: u32) -> bool {
        (mix(mix(self.seed) ^ u64::from(window / 2)) ^ u64::from(window)) & 1 == 1
    }
}

names! {
    /// What a trial or an experiment has found.
    Verdict {
        Harmful = 0, "harmful", "harmful";
        NoHarm = 1, "no_harm_seen", "no harm seen";
        TooLittle = 2, "too_little_traffic", "too little traffic";
        Better = 3, "better", "better";
        Worse = 4, "worse", "worse";
        Undecided = 5, "undecided", "undecided";
    }
}

view! {
    /// A verdict with its reasons.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Finding {
        /// The verdict.
        pub verdict: Verdict,
        /// The figures behind it, for people.
        pub figures: String,
    }
}

view! {
    /// How a trial has ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TrialEnd {
        /// Whether the new value stays.
        pub is_kept: bool,
        /// Whether an operator ended it.
        pub is_by_operator: bool,
        /// What was known then.
        pub finding: Finding,
    }
}

view! {
    /// A trial or an experiment, as the catalog holds it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Trial {
        /// Counts the trials and experiments of the cluster, from 1.
        pub number: u64,
        /// What was asked for.
        pub plan: TrialPlan,
        /// The value before.
        pub old: String,
        /// The members at the start, in the order in which they get the value.
        pub nodes: Vec<NodeId>,
        /// Time of the first entry.
        pub started_ms: WallTime,
        /// The stage of a trial, or the window of an experiment, from 0.
        pub step: u32,
        /// When that step began.
        pub step_ms: WallTime,
        /// For each pair of windows with traffic: the new latency in thousandths of the old one.
        pub ratios_permille: Vec<u32>,
        /// `None`: it runs.
        pub end: Option<TrialEnd>,
    }
}

impl Trial {
    /// The value that is tried. `None`: this release does not know it.
    pub fn setting(&self) -> Option<Setting> {
        Setting::parse(&self.plan.name, &self.plan.value).ok()
    }

    /// Whether the catalog holds the new value meanwhile, and not each node.
    pub fn is_by_entry(&self) -> bool {
        self.setting().is_some_and(|setting| setting.revert() == Revert::ByEntry)
    }

    /// How many of [`Trial::nodes`] have the value in the present step. `None`: all nodes.
    pub fn stage(&self) -> Option<usize> {
        match (self.step, self.nodes.len().saturating_sub(1) / 2) {
            _ if self.plan.window_ms.is_some() || self.is_by_entry() => None,
            (0, _) if self.nodes.len() > 1 => Some(1),
            (1, minority @ 2..) => Some(minority),
            _ => None,
        }
    }

    /// Whether `node` is to use the new value in the present step.
    pub fn is_new_on(&self, node: NodeId) -> bool {
        match self.plan.window_ms {
            Some(_) => self.plan.is_new_in(self.step),
            None => self.stage().is_none_or(|count| self.nodes[..count].contains(&node)),
        }
    }

    /// Least time until the next step. `None`: there is none.
    pub fn step_time(&self) -> Option<Duration> {
        let stage_ms = self.stage().map(|_| self.plan.duration_ms / STAGE_PARTS);
        self.plan.window_ms.or(stage_ms).map(Duration::from_millis)
    }

    /// Time until a trial ends, or until an experiment ends without an answer.
    pub fn left(&self, now: WallTime) -> Duration {
        let (since, all_ms) = match self.plan.window_ms {
            Some(window_ms) => {
                let windows = (2 * self.plan.pairs_max()).saturating_sub(self.step.into());
                (self.step_ms, windows * window_ms)
            }
            None => (self.started_ms, self.plan.duration_ms),
        };
        Duration::from_millis(all_ms).saturating_sub(now.since(since))
    }
}

view! {
    /// The settings and the latest trial, as one node sees them.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SettingsReport {
        /// The node that made it.
        pub seen_by: NodeId,
        /// All settings that it knows.
        pub settings: Vec<SettingView>,
        /// Name and previous value of each setting that has changed, the latest change last.
        pub previous: Vec<(String, String)>,
        /// Whether a trial has ended without a change since the last of these.
        pub is_trial_latest: bool,
        /// The running trial or experiment, or the latest one.
        pub trial: Option<TrialView>,
    }
}

view! {
    /// One setting.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SettingView {
        /// Its name.
        pub name: String,
        /// Its value in the catalog.
        pub value: String,
        /// `None`: it is chosen when the cluster is created.
        pub default: Option<String>,
        /// What it does.
        pub meaning: String,
    }
}

view! {
    /// A trial with what the nodes report about it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TrialView {
        /// What the catalog has.
        pub trial: Trial,
        /// The nodes that have said in the last seconds that they use the new value.
        pub trying: Vec<NodeId>,
        /// See [`Trial::left`]. 0 after its end.
        pub left_ms: u64,
        /// So far, or at its end.
        pub finding: Finding,
        /// Of an experiment with enough pairs.
        pub interval: Option<Interval>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(name: &str, value: &str, seconds: u64) -> TrialPlan {
        TrialPlan::new(&Setting::parse(name, value).unwrap(), Duration::from_secs(seconds), 7)
    }

    #[test]
    fn what_cannot_be_undone_or_answered_is_refused() {
        let experiment = |plan| TrialPlan { window_ms: Some(30_000), ..plan };
        let refused = [
            (plan("history.max_age", "1h", 60), "a lower value deletes"),
            (plan("cluster.format", "2", 60), "it only rises"),
            (plan("routing.samples", "5", 4), "the trial lasts from 5s to 1d"),
            (experiment(plan("routing.samples", "5", 479)), "with this window 8m to 1000m"),
            (experiment(plan("consumer.max_active", "5", 600)), "cannot alternate"),
        ];
        for (plan, words) in refused {
            assert!(plan.check().unwrap_err().contains(words), "{:?}", plan.check());
        }
        assert!(experiment(plan("routing.samples", "5", 480)).check().is_ok());
    }

    #[test]
    fn each_pair_of_windows_has_both_values_in_a_random_order() {
        let plan = plan("routing.samples", "5", 60);
        let pairs = (0..1_000).map(|pair| [2 * pair, 2 * pair + 1].map(|it| plan.is_new_in(it)));
        let first = pairs.inspect(|[a, b]| assert_ne!(a, b)).filter(|[a, _]| *a).count();
        assert!((450..550).contains(&first), "{first}");
    }
}
