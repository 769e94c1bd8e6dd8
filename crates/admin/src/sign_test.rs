//! Decides an experiment from its pairs of windows, with a test that may be repeated after each.
//!
//! If two values are equally good, the random order of each pair makes its winner the toss of a
//! coin, however the load drifts. The chance that the bet of [`evidence`] ever reaches
//! [`EVIDENCE_MIN`] is then at most 5 %, by Ville's inequality.
//!
//! Sources: Robbins, "Statistical methods related to the law of the iterated logarithm", 1970;
//! Lindon and others, KDD 2022, for its use in rollouts.

use crate::{json::view, trial::Verdict};

/// Fewest pairs that can decide: all must agree.
pub const PAIRS_MIN: usize = 8;
/// One over the rate of false winners.
const EVIDENCE_MIN: f64 = 20.0;

view! {
    /// Where the median ratio of new to old lies, with a confidence of 95 %. In thousandths.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Interval {
        /// The lower end.
        pub low_permille: u32,
        /// The median of the pairs so far.
        pub median_permille: u32,
        /// The upper end.
        pub high_permille: u32,
    }
}

/// How much likelier `losses` in `pairs` are with a coin of unknown bias than with a fair one:
/// 2^pairs / ((pairs + 1) × C(pairs, losses)). At most 1,000 pairs fit the type.
fn evidence(pairs: usize, losses: usize) -> f64 {
    let all_won = (0..pairs).fold(1.0, |product, _| product * 2.0) / (pairs + 1) as f64;
    (0..losses).fold(all_won, |it, lost| it * (lost + 1) as f64 / (pairs - lost) as f64)
}

impl Interval {
    /// The ratios that the test does not reject. `None`: there are fewer than [`PAIRS_MIN`].
    /// Cost: O(pairs²).
    pub fn of(ratios_permille: &[u32]) -> Option<Self> {
        let (mut sorted, pairs) = (ratios_permille.to_vec(), ratios_permille.len());
        sorted.sort_unstable();
        let outside =
            (0..pairs / 2).take_while(|it| evidence(pairs, *it) >= EVIDENCE_MIN).last()?;
        Some(Self {
            low_permille: sorted[outside],
            median_permille: sorted[pairs / 2],
            high_permille: sorted[pairs - 1 - outside],
        })
    }

    /// A lower latency is better.
    pub fn verdict(self) -> Verdict {
        match self {
            Self { high_permille: ..1_000, .. } => Verdict::Better,
            Self { low_permille: 1_001.., .. } => Verdict::Worse,
            _ => Verdict::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(wins: usize, ties: usize, losses: usize) -> Option<Verdict> {
        let ratios = [vec![800; wins], vec![1_000; ties], vec![1_200; losses]].concat();
        Interval::of(&ratios).map(Interval::verdict)
    }

    #[test]
    fn eight_pairs_decide_if_all_agree_and_twelve_if_one_does_not() {
        assert_eq!(verdict(PAIRS_MIN - 1, 0, 0), None);
        assert_eq!(verdict(PAIRS_MIN, 0, 0), Some(Verdict::Better));
        assert_eq!(verdict(0, 0, PAIRS_MIN), Some(Verdict::Worse));
        assert_eq!(verdict(10, 0, 1), Some(Verdict::Undecided));
        assert_eq!(verdict(11, 0, 1), Some(Verdict::Better));
        assert_eq!(verdict(0, 1_000, 0), Some(Verdict::Undecided));
        assert_eq!(verdict(600, 0, 400), Some(Verdict::Better));
    }
}
