//! From the reports of all nodes to a verdict. Pure: every node can do it, and gets the same.
//!
//! A *voter* is a principal, or one connection of root. No voter decides anything alone: in an
//! experiment the nodes together are one more voter, and harm needs two voters.

use std::collections::BTreeMap;

use swarmmq_admin::{
    history::time_text,
    sign_test::{Interval, PAIRS_MIN},
    trial::{Finding, Tally, Trial, Verdict},
};
use swarmmq_protocol::{frame::Latencies, id::NodeId};

use super::watch::{BAD_SECONDS, USUAL_MIN, has_more, is_slower, mishaps};
use crate::messages::peer::{TrialReport, Vote};

/// Fewest publishes with the new value for the verdict "no harm seen".
const TRIED_MIN: u64 = 100;
/// Fewest publishes in a window that give a latency.
const WINDOW_MIN: u64 = 10;

/// A trial, and the latest report of each node about it.
pub(super) struct Evidence<'a> {
    pub(super) trial: &'a Trial,
    pub(super) reports: Vec<(NodeId, &'a TrialReport)>,
}

/// The latency of a window. `None`: it has too few publishes.
pub(super) fn window_us(latencies: &Latencies, percentile: u8) -> Option<u64> {
    latencies.percentile_us(percentile).filter(|_| latencies.count() >= WINDOW_MIN)
}

/// The lower of the middle values.
pub(super) fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut all: Vec<u64> = values.collect();
    all.sort_unstable();
    all.get(all.len().checked_sub(1)? / 2).copied()
}

impl Evidence<'_> {
    /// The reports of each voter. A principal can have one at each gateway.
    fn voters(&self) -> Vec<Vec<&Vote>> {
        let mut voters: BTreeMap<u64, Vec<&Vote>> = BTreeMap::new();
        let votes = self.reports.iter().flat_map(|(_, report)| &report.votes);
        votes.for_each(|vote| voters.entry(vote.voter).or_default().push(vote));
        voters.into_values().collect()
    }

    fn sum(&self, part: fn(&TrialReport) -> &Tally) -> Tally {
        let mut all = Tally::default();
        self.reports.iter().for_each(|(_, report)| all.merge(part(report)));
        all
    }

    /// The minute before the trial.
    pub(super) fn before(&self) -> Tally {
        let both = [self.sum(|report| &report.before), self.trial.before.clone()];
        both.into_iter().max_by_key(|it| it.latencies.count()).expect("there are two")
    }

    /// The harm that a node has seen, or a majority of at least two voters.
    pub(super) fn harm(&self) -> Option<String> {
        self.reports.iter().find_map(|(_, report)| report.harm.clone()).or_else(|| {
            let voters = self.voters();
            let harmed = voters.iter().filter(|votes| votes.iter().any(|vote| vote.is_harmed));
            let (harmed, all) = (harmed.count(), voters.len());
            (harmed >= 2 && harmed * 2 > all)
                .then(|| format!("most publishes of {harmed} of {all} clients were far slower"))
        })
    }

    /// The result of the pair of windows that ends with the present step: the new latency in
    /// thousandths of the old one. `None`: the nodes have seen too little in one of them.
    pub(super) fn ratio_permille(&self) -> Option<u32> {
        let (plan, second) = (&self.trial.plan, self.trial.step);
        let first = second.checked_sub(1).filter(|first| first % 2 == 0)?;
        let (new, old) = if plan.is_new_in(first) { (first, second) } else { (second, first) };
        let ratio = |us: &dyn Fn(u32) -> Option<u64>| {
            let permille = u128::from(us(new)?) * 1_000 / u128::from(us(old)?.max(1));
            Some(permille.min(u32::MAX.into()) as u32)
        };
        let of_nodes = |window| {
            let mut all = Latencies::default();
            let windows = self.reports.iter().flat_map(|(_, report)| &report.windows);
            windows.filter(|(of, _)| *of == window).for_each(|(_, more)| all.merge(more));
            window_us(&all, plan.percentile)
        };
        let of_voter = |votes: Vec<&Vote>| {
            ratio(&|window| {
                let windows = votes.iter().flat_map(|vote| &vote.windows_us);
                median(windows.filter(|(of, _)| *of == window).map(|(_, us)| *us))
            })
        };
        let mut ratios = vec![ratio(&of_nodes)?];
        ratios.extend(self.voters().into_iter().filter_map(of_voter));
        ratios.sort_unstable();
        // Of two middle values the more cautious one counts, so a majority must agree on the sign.
        Some(1_000.clamp(ratios[(ratios.len() - 1) / 2], ratios[ratios.len() / 2]))
    }

    /// What is known so far.
    pub(super) fn finding(&self) -> Finding {
        let (verdict, figures) = match self.harm() {
            Some(harm) => (Verdict::Harmful, harm),
            None if self.trial.plan.window_ms.is_some() => self.of_experiment(),
            None => self.of_trial(),
        };
        Finding { verdict, figures }
    }

    fn of_experiment(&self) -> (Verdict, String) {
        let Trial { plan, ratios_permille, .. } = self.trial;
        let pairs = ratios_permille.len();
        let Some(interval) = Interval::of(ratios_permille) else {
            let empty = self.trial.step as usize / 2 - pairs;
            let empty = format!("; {empty} more had too little traffic")[..].repeat(empty.min(1));
            let figures = format!("{pairs} of the {PAIRS_MIN} pairs that an answer needs{empty}");
            return (Verdict::Undecided, figures);
        };
        let Interval { low_permille, median_permille, high_permille } = interval;
        let [low, median, high] = [low_permille, median_permille, high_permille]
            .map(|it| format!("{}.{:03}", it / 1_000, it % 1_000));
        let figures = format!(
            "p{} of publishes is {median} times that of the old value (with 95 %: {low} to {high}), in {pairs} pairs",
            plan.percentile
        );
        (interval.verdict(), figures)
    }

    fn of_trial(&self) -> (Verdict, String) {
        let (before, during) = (self.before(), self.sum(|report| &report.during));
        let both =
            |value: &dyn Fn(&Tally) -> String| format!("{} -> {}", value(&before), value(&during));
        let time = |us: Option<u64>| us.map_or("none".to_owned(), time_text);
        let [p50, p99] = [50, 99].map(|p| both(&|it| time(it.latencies.percentile_us(p))));
        let mut figures = format!(
            "before -> during: publishes {}, p50 {p50}, p99 {p99}, failed {}, leases that ran out {}, elections {}",
            both(&|it| it.latencies.count().to_string()),
            both(&|it| it.failed.to_string()),
            both(&|it| it.expired.to_string()),
            both(&|it| it.elections.to_string()),
        );
        let voters = self.voters();
        let of_clients = |part: fn(&Vote) -> Option<u64>| {
            median(voters.iter().filter_map(|votes| median(votes.iter().filter_map(|it| part(it)))))
        };
        if let Some(during_us) = of_clients(|vote| vote.during_us) {
            let before = time(of_clients(|vote| vote.before_us));
            figures += &format!(", p50 at clients {before} -> {}", time_text(during_us));
        }
        match self.doubt(&before, &during) {
            Some(doubt) => (Verdict::TooLittle, format!("{figures}; {doubt}")),
            None => (Verdict::NoHarm, figures),
        }
    }

    /// Why the absence of harm proves nothing.
    fn doubt(&self, before: &Tally, during: &Tally) -> Option<String> {
        let trying = self.reports.iter().filter(|(_, report)| report.is_trying).count();
        let nodes = self.trial.nodes.len();
        let mut pairs = mishaps(during).into_iter().zip(mishaps(before));
        if before.latencies.count() < USUAL_MIN || during.latencies.count() < TRIED_MIN {
            Some(format!("a verdict needs {USUAL_MIN} publishes before and {TRIED_MIN} during"))
        } else if pairs.any(|(during, before)| has_more(during, before)) {
            Some("more messages failed than before, but too few to call it harm".to_owned())
        } else if is_slower(&during.latencies, &before.latencies) {
            Some("publishes were far slower, but too unevenly to call it harm".to_owned())
        } else if self.watched_on_all_ms() < BAD_SECONDS as u64 * 1_000 {
            Some(format!("a verdict needs {BAD_SECONDS} s with all nodes after the first stage"))
        } else if trying * 2 <= nodes {
            Some(format!("only {trying} of {nodes} nodes have the value"))
        } else {
            None
        }
    }

    /// For how long the middle node has watched the last stage.
    fn watched_on_all_ms(&self) -> u64 {
        let stages_ms = self.trial.step_ms.since(self.trial.started_ms).as_millis() as u64;
        let watched_ms = median(self.reports.iter().map(|(_, report)| report.watched_ms));
        watched_ms.filter(|_| self.trial.stage().is_none()).unwrap_or(0).saturating_sub(stages_ms)
    }
}
