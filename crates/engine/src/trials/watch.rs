//! Follows the table of what users feel through one trial, and finds its verdict. Pure.
//!
//! Harm to one address suffices. What clients report counts only if most of them say so, and at
//! least two: no client decides anything alone.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    history::time_text,
    sign_test::{Interval, PAIRS_MIN},
    trial::{Finding, Trial, Verdict},
};
use swarmmq_protocol::frame::Latencies;
use swarmmq_replica::figures::{Figures, Row, Table};

use super::comparison::{
    Evidence, HARMED_MIN, Period, Risk, USUAL_MIN, gross_us, has_grown, worse,
};
use crate::wording::shard_name;

/// Fewest publishes with the value on all nodes for the verdict "no harm seen".
const TRIED_MIN: u64 = 100;
/// Seconds in a row that make gross slowness harm. It must be unbroken, because a busy machine
/// stalls again and again. Also the fewest seconds for a verdict.
const BAD_SECONDS: u32 = 4;
/// Elections are harm in [`BAD_SECONDS`] of this many.
const ELECTION_SECONDS: u32 = 6;
/// Seconds of a stage after which clear evidence ends the trial before its deadline.
const CLEAR_AFTER_SECONDS: u64 = 30;
/// Fewest publishes in a window that give a latency.
const WINDOW_MIN: u64 = 10;

/// Seconds in a row in which most publishes of a row were grossly slow.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    seconds: u32,
    slow: u64,
    all: u64,
}

/// What a node has seen of the running trial.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The minute before, and its seconds.
    before: (Table, u64),
    /// The present stage, or all windows with the new value.
    during: (Table, u64),
    risk: Risk,
    streaks: BTreeMap<Row, Streak>,
    /// Whether the last second continued the streak of an address that is busy enough to decide.
    is_troubled: bool,
    /// One bit for each of the last seconds: whether it had unusually many elections.
    elections: u32,
    /// Those of expired leases in the whole trial, by address.
    dead_letters: BTreeMap<String, u64>,
    /// The last two windows of an experiment.
    windows: BTreeMap<u32, Table>,
}

fn name(row: &Row) -> String {
    match row {
        Row::Address(_, address) => address.to_string(),
        Row::Rest(shard) => format!("quiet addresses of {}", shard_name(*shard)),
        Row::Client(_) => "a client".to_owned(),
    }
}

impl Watch {
    pub(super) fn new(before: (Table, u64), risk: Risk) -> Self {
        Self { before, risk, ..Self::default() }
    }

    /// More nodes get the value.
    pub(super) fn next_stage(&mut self) {
        self.during = Default::default();
    }

    /// Adds a second with the new value.
    pub(super) fn add(&mut self, second: &Table) {
        self.during.0.merge(second);
        self.during.1 += 1;
        let is_unusual = second.elections > self.before.0.elections;
        self.elections = (self.elections << 1 | u32::from(is_unusual)) % (1 << ELECTION_SECONDS);
        let total = self.before.0.total();
        self.is_troubled = false;
        for (row, figures) in second.rows.iter().filter(|it| self.during.0.rows.contains_key(it.0))
        {
            let Figures { dead_letters, ref confirm, .. } = *figures;
            if dead_letters > 0 {
                let all = self.dead_letters.entry(name(row)).or_default();
                *all = all.saturating_add(dead_letters);
            }
            let limit = Duration::from_micros(self.gross_us(row, &total));
            match (confirm.count_above(limit), confirm.count()) {
                (_, 0) => {}
                (slow, all) if slow > all / 2 => {
                    let is_busy = slow.saturating_mul(BAD_SECONDS.into()) >= HARMED_MIN;
                    self.is_troubled |= is_busy && row.shard().is_some();
                    let it = self.streaks.entry(row.clone()).or_default();
                    let (slow, all) = (it.slow.saturating_add(slow), it.all.saturating_add(all));
                    *it = Streak { seconds: it.seconds + 1, slow, all };
                }
                _ => _ = self.streaks.remove(row),
            }
        }
    }

    fn has_grown(&self, row: &Row) -> bool {
        let unknown = Figures::default();
        let [before, during] = [&self.before, &self.during].map(|(table, seconds)| Period {
            figures: table.rows.get(row).unwrap_or(&unknown),
            seconds: *seconds,
        });
        has_grown(before, during)
    }

    /// An address without a past is compared with all. That says nothing about a distant client.
    fn gross_us(&self, row: &Row, total: &Figures) -> u64 {
        if self.has_grown(row) {
            return gross_us(&Latencies::default());
        }
        let own = self.before.0.rows.get(row).filter(|it| it.confirm.count() >= USUAL_MIN);
        let usual = own.or(row.shard().map(|_| total));
        gross_us(usual.map_or(&Default::default(), |it| &it.confirm))
    }

    /// Adds a second that lies in the measured part of a window.
    pub(super) fn add_to_window(&mut self, window: u32, second: &Table) {
        self.windows.retain(|earlier, _| earlier + 1 >= window);
        self.windows.entry(window).or_default().merge(second);
    }

    /// Whether more nodes may get the value: the stage had traffic, and all is well now.
    pub(super) fn may_advance(&self) -> bool {
        let is_calm = !self.is_troubled && self.elections & 1 == 0;
        is_calm && self.during.0.total().confirm.count() >= USUAL_MIN
    }

    /// The worst that has happened to an address, or to most clients.
    fn worst(&self) -> Option<(Evidence, String)> {
        let (total, unknown) = (self.before.0.total(), Figures::default());
        let of_row = |row: &Row, figures| {
            let is_gross = |it: &&Streak| it.seconds >= BAD_SECONDS && it.slow >= HARMED_MIN;
            if let Some(Streak { slow, all, .. }) = self.streaks.get(row).filter(is_gross) {
                let limit = time_text(self.gross_us(row, &total));
                return Some((
                    Evidence::Gross,
                    format!("{slow} of {all} publishes took more than {limit}"),
                ));
            }
            let old = self.before.0.rows.get(row).unwrap_or(&unknown);
            let before = Period { figures: old, seconds: self.before.1 };
            worse(before, Period { figures, seconds: self.during.1 }, self.risk)
        };
        let (mut found, mut votes) = (Vec::new(), Vec::new());
        for (row, figures) in &self.during.0.rows {
            match (of_row(row, figures), row) {
                (vote, Row::Client(_)) => votes.push(vote),
                (worse, _) => {
                    found.extend(worse.map(|(it, text)| (it, format!("{}: {text}", name(row)))))
                }
            }
        }
        votes.sort_unstable_by(|a, b| b.cmp(a));
        let (count, majority) = (votes.len(), votes.len() / 2);
        let vote = votes.into_iter().nth(majority.max(1)).flatten();
        found.extend(vote.map(|(it, text)| {
            (it, format!("for most of {count} clients, by their own report, {text}"))
        }));
        if let seconds @ BAD_SECONDS.. = self.elections.count_ones() {
            found
                .push((Evidence::Gross, format!("elections in {seconds} of {ELECTION_SECONDS} s")));
        }
        found.into_iter().max_by_key(|(evidence, _)| *evidence)
    }

    /// What is known so far. `is_over`: the trial has reached its deadline.
    pub(super) fn finding(&self, trial: &Trial, is_over: bool) -> Finding {
        let is_experiment = trial.plan.window_ms.is_some();
        let has_lasted =
            self.during.1 >= if is_over { BAD_SECONDS.into() } else { CLEAR_AFTER_SECONDS };
        let (verdict, figures) = match self.worst() {
            Some((Evidence::Gross, harm)) => (Verdict::Harmful, harm),
            // To find the slower value is the purpose of an experiment.
            _ if is_experiment => of_experiment(trial),
            Some((Evidence::Clear, harm)) if has_lasted => (Verdict::Harmful, harm),
            worst => self.without_harm(trial, worst.map(|(_, text)| text)),
        };
        Finding { verdict, figures }
    }

    fn without_harm(&self, trial: &Trial, suspicion: Option<String>) -> (Verdict, String) {
        let (before, during) = (self.before.0.total(), self.during.0.total());
        let both = |value: &dyn Fn(&Figures) -> String| {
            format!("{} -> {}", value(&before), value(&during))
        };
        let time = |us: Option<u64>| us.map_or("none".to_owned(), time_text);
        let [p50, p99] = [50, 99].map(|p| both(&|it| time(it.confirm.percentile_us(p))));
        let figures = format!(
            "before -> during: publishes {}, p50 {p50}, p99 {p99}, failed {}, leases that ran out {}",
            both(&|it| it.confirm.count().to_string()),
            both(&|it| it.failed.to_string()),
            both(&|it| it.expired.to_string()),
        );
        let comparable =
            self.during.0.rows.iter().filter(|it| it.0.shard().is_some() && !self.has_grown(it.0));
        let compared: u64 = comparable.map(|(_, it)| it.confirm.count()).sum();
        let doubt = if before.confirm.count() < USUAL_MIN {
            format!(
                "a verdict needs {USUAL_MIN} publishes in the minute before, with the same settings"
            )
        } else if trial.stage().is_some() {
            format!("more nodes get the value after a fifth of the time and {USUAL_MIN} publishes")
        } else if during.confirm.count() < TRIED_MIN || self.during.1 < BAD_SECONDS.into() {
            format!("a verdict needs {BAD_SECONDS} s and {TRIED_MIN} publishes with all nodes")
        } else if compared < TRIED_MIN {
            format!("a verdict needs {TRIED_MIN} publishes of addresses whose load has not doubled")
        } else if let Some(suspicion) = suspicion {
            format!("{suspicion}; only more traffic can show whether that is harm")
        } else {
            return (Verdict::NoHarm, figures);
        };
        (Verdict::TooLittle, format!("{figures}; {doubt}"))
    }

    /// The dead letters that expired leases have made during the trial, in words.
    pub(super) fn dead_letters(&self) -> impl Iterator<Item = String> {
        self.dead_letters.iter().map(|(name, count)| format!("dead letters of {name}: {count}"))
    }

    /// The result of the pair of windows that ends with the present step: the new latency in
    /// thousandths of the old one. `None`: the nodes have seen too little in one of them.
    ///
    /// It is the median of the voters: each client, and all nodes together.
    pub(super) fn ratio_permille(&self, Trial { plan, step, .. }: &Trial) -> Option<u32> {
        let first = step.checked_sub(1).filter(|first| first % 2 == 0)?;
        let (new, old) = if plan.is_new_in(first) { (first, *step) } else { (*step, first) };
        let (new, old) = (self.windows.get(&new)?, self.windows.get(&old)?);
        let ratio = |new: &Figures, old: &Figures| {
            let [new_us, old_us] = [new, old].map(|it| {
                it.confirm
                    .percentile_us(plan.percentile)
                    .filter(|_| it.confirm.count() >= WINDOW_MIN)
            });
            Some((new_us? * 1_000 / old_us?.max(1)).min(u32::MAX.into()) as u32)
        };
        let mut ratios = vec![ratio(&new.total(), &old.total())?];
        ratios
            .extend(new.clients().filter_map(|(row, _)| ratio(&new.rows[row], old.rows.get(row)?)));
        ratios.sort_unstable();
        // Of two middle values the more cautious one counts, so a majority must agree on the sign.
        Some(1_000.clamp(ratios[(ratios.len() - 1) / 2], ratios[ratios.len() / 2]))
    }
}

/// What the pairs in the catalog say.
pub(super) fn of_experiment(
    Trial { plan, ratios_permille, step, .. }: &Trial,
) -> (Verdict, String) {
    let pairs = ratios_permille.len();
    let Some(interval) = Interval::of(ratios_permille) else {
        let empty = *step as usize / 2 - pairs;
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
