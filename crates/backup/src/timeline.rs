//! Finds a time in the log of a shard. Stamps rise only between two steps of the cluster's time, so
//! the log is cut into such spans, and only their order in the log says which one is later.
//!
//! A time belongs to the latest span that has it. A time that a step skipped belongs to none.

use swarmmq_protocol::time::WallTime;
use swarmmq_replica::shard::backup::Stop;

use crate::{Manifest, manifest::ShardFiles};

/// A place in the log of a shard. Places are ordered as the log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// The state file of its period.
    pub(crate) state: u32,
    pub(crate) stop: Stop,
}

/// What a shard has of one time.
#[derive(Debug)]
pub(crate) struct Moment {
    /// The last place that is known to be no later. `None`: the backups begin later.
    pub(crate) before: Option<Place>,
    /// If `before` is not exact: the place whose messages tell what was published by then.
    pub(crate) after: Option<Place>,
    /// Whether the time has passed here, in a span or where the log is missing. If not, an earlier
    /// backup may have it.
    pub(crate) has_passed: bool,
    /// If no span has the time: the lowest stamp after it.
    pub(crate) resumes: Option<WallTime>,
}

/// Entries of one period between which the time did not step.
#[derive(Clone, Copy, Debug)]
struct Span {
    state: u32,
    /// See [`Stop::first`] and [`Stop::end`].
    indexes: (u64, u64),
    from_ms: u64,
    until_ms: u64,
}

impl Span {
    fn place(&self, time: WallTime) -> Place {
        Place { state: self.state, stop: Stop { first: self.indexes.0, time, end: self.indexes.1 } }
    }
}

/// Both sides of each place at which the time was set back, also where the log is missing.
fn steps_back(spans: &[Span]) -> impl Iterator<Item = (&Span, &Span)> {
    spans.iter().zip(spans.iter().skip(1)).filter(|(old, new)| new.from_ms < old.until_ms)
}

impl Manifest {
    /// What each shard has of `time`.
    pub(crate) fn moments(&self, time: WallTime) -> Vec<Moment> {
        self.shards.iter().map(|shard| shard.moment(time, self.time())).collect()
    }
}

impl ShardFiles {
    fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::new();
        for period in &self.periods {
            let (state, mut first, mut from_ms) = (period.state, 0, period.from_ms);
            for step in &period.steps {
                let (indexes, until_ms) = ((first, step.index), step.from_ms);
                spans.push(Span { state, indexes, from_ms, until_ms });
                (first, from_ms) = (step.index, step.to_ms);
            }
            let (indexes, until_ms) = ((first, u64::MAX), period.until_ms);
            spans.push(Span { state, indexes, from_ms, until_ms });
        }
        spans
    }

    /// * `end`: the time of the backup. The clock of this shard's leader may have been behind it.
    fn moment(&self, time: WallTime, end: WallTime) -> Moment {
        let mut spans = self.spans();
        spans.last_mut().into_iter().for_each(|last| last.until_ms = last.until_ms.max(end.0));
        let passes = |at: &usize| {
            let (span, next) = (&spans[*at], spans.get(at + 1));
            let is_in_gap = next.is_some_and(|it| it.state != span.state && time.0 < it.from_ms);
            span.from_ms <= time.0 && (time.0 <= span.until_ms || is_in_gap)
        };
        let passed = (0..spans.len()).rfind(passes);
        let begun = passed.or_else(|| spans.iter().rposition(|span| span.from_ms <= time.0));
        let (span, later) = (begun.map(|at| &spans[at]), &spans[begun.map_or(0, |at| at + 1)..]);
        let next = later.first().filter(|_| span.is_none_or(|span| span.until_ms < time.0));
        // Where the log is missing, `time` may have come again. And if the stamps after a skipped
        // time were wrong, some of their entries may be older than it. The step corrects the
        // times of their messages.
        let casts_doubt = |(old, new): &(&Span, &Span)| {
            let corrected = |ms: u64| ms.saturating_sub(old.until_ms - new.from_ms);
            old.state != new.state
                || next
                    .is_some_and(|it| new.from_ms < it.from_ms || corrected(it.from_ms) <= time.0)
        };
        let steps = steps_back(&spans[begun.unwrap_or(0)..]).filter(casts_doubt);
        let corrected = steps.map(|(_, new)| new).min_by_key(|new| new.from_ms);
        let after_gap = next.filter(|next| span.is_none_or(|span| span.state != next.state));
        Moment {
            before: span.map(|span| span.place(time)),
            after: corrected.or(after_gap).map(|span| span.place(WallTime(0))),
            has_passed: passed.is_some(),
            resumes: next.and(later.iter().map(|span| WallTime(span.from_ms)).min()),
        }
    }

    /// The lowest time to which the shard was set back after the entry `index` of the period with
    /// this `state`.
    pub(crate) fn set_back_after(&self, state: u32, index: u64) -> Option<WallTime> {
        let spans = self.spans();
        let later =
            steps_back(&spans).filter(|(_, new)| (new.state, new.indexes.0) > (state, index));
        later.map(|(_, new)| WallTime(new.from_ms)).min()
    }

    /// The time since which the log is complete and has no step.
    pub(crate) fn exact_from(&self) -> Option<WallTime> {
        let mut from_ms = self.periods.first()?.from_ms;
        for period in &self.periods {
            let begin = if period.continues { from_ms } else { period.from_ms };
            from_ms = period.steps.last().map_or(begin, |step| step.to_ms);
        }
        Some(WallTime(from_ms))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::ShardId;

    use super::*;
    use crate::manifest::{Period, Step};

    /// Periods with the states 1, 2 and so on, each as the times of its spans. The steps of a
    /// period have the indexes 1, 2 and so on.
    fn shard(periods: &[&[(u64, u64)]]) -> ShardFiles {
        let period = |(state, spans): (u32, &&[(u64, u64)])| Period {
            from_ms: spans[0].0,
            until_ms: spans[spans.len() - 1].1,
            continues: true,
            steps: (1..)
                .zip(spans.windows(2))
                .map(|(index, pair)| Step { index, from_ms: pair[0].1, to_ms: pair[1].0 })
                .collect(),
            state,
            payloads: Vec::new(),
            entries: Vec::new(),
        };
        let periods = (1..).zip(periods).map(period).collect();
        ShardFiles { periods, ..ShardFiles::empty(ShardId(0)) }
    }

    /// State and first index of `before` and of `after`.
    fn found(shard: &ShardFiles, time: u64) -> [Option<(u32, u64)>; 2] {
        let Moment { before, after, .. } = shard.moment(WallTime(time), WallTime(0));
        [before, after].map(|place| place.map(|place| (place.state, place.stop.first)))
    }

    #[test]
    fn a_false_downtime_claims_no_time_and_a_true_one_is_exact() {
        let wrong = shard(&[&[(10, 20), (900, 905)], &[(905, 910), (40, 50)]]);
        assert_eq!(found(&wrong, 15), [Some((1, 0)), None]);
        assert_eq!(found(&wrong, 35), [Some((1, 0)), Some((2, 1))]);
        assert_eq!(found(&wrong, 45), [Some((2, 1)), None]);
        assert_eq!(found(&wrong, 907), [Some((2, 0)), None]);
        assert_eq!(wrong.exact_from(), Some(WallTime(40)));
        assert_eq!(found(&shard(&[&[(10, 20), (900, 905)]]), 35), [Some((1, 0)), None]);
    }

    #[test]
    fn a_time_between_two_wrong_starts_or_before_clocks_that_were_behind_occurred_once() {
        let twice = shard(&[&[(10, 20), (900, 905), (30, 40), (700, 705), (50, 60)]]);
        assert_eq!(found(&twice, 35), [Some((1, 2)), None]);
        assert_eq!(found(&twice, 45), [Some((1, 2)), Some((1, 4))]);
        let behind = shard(&[&[(500, 520), (20, 30)], &[(30, 40), (540, 550)]]);
        assert_eq!(found(&behind, 510), [Some((1, 0)), None]);
        assert_eq!(behind.set_back_after(1, 0), Some(WallTime(20)));
        assert_eq!(behind.set_back_after(1, 1), None);
    }

    #[test]
    fn a_repeated_time_is_the_later_one_and_not_exact_if_its_log_may_be_missing() {
        assert_eq!(found(&shard(&[&[(10, 50), (20, 60)]]), 30), [Some((1, 1)), None]);
        let lacking = shard(&[&[(10, 20), (900, 905)], &[(905, 910)], &[(50, 60)]]);
        assert_eq!(found(&lacking, 45), [Some((1, 0)), Some((3, 0))]);
        assert_eq!(found(&lacking, 55), [Some((3, 0)), None]);
    }
}
