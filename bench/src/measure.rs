//! Measurements: latencies, longest gaps, and medians of several runs.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use swarmmq_measure::chart::Bar;

use crate::targets::figure;

/// Longest measurable latency in nanoseconds: one hour.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;

/// Histogram of latencies.
#[derive(Clone, Debug)]
pub(crate) struct Latency(Histogram<u64>);

/// Latencies in milliseconds, as stored in the results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencyReport {
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) p99_9: f64,
    pub(crate) max: f64,
}

impl Latency {
    pub(crate) fn new() -> Self {
        Self(Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).expect("the bounds are valid"))
    }

    pub(crate) fn record_ns(&mut self, nanoseconds: u64) {
        self.0.saturating_record(nanoseconds.max(1));
    }

    pub(crate) fn report(&self) -> LatencyReport {
        let millis = |nanoseconds: f64| (nanoseconds / 1e3).round() / 1e3;
        let at = |quantile: f64| millis(self.0.value_at_quantile(quantile) as f64);
        LatencyReport {
            mean: millis(self.0.mean()),
            p50: at(0.5),
            p99: at(0.99),
            p99_9: at(0.999),
            max: millis(self.0.max() as f64),
        }
    }
}

/// Longest time without an event between a begin and an end. All times are nanoseconds of one
/// clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    end: u64,
    last: u64,
    longest: u64,
}

impl Gap {
    /// Measures gaps between `begin` and `end`. The time before the first event and after the last
    /// one counts too.
    pub(crate) fn between(begin: u64, end: u64) -> Self {
        Self { end, last: begin, longest: 0 }
    }

    /// Records an event at `now`. Times must not go backwards.
    pub(crate) fn event(&mut self, now: u64) {
        // A gap that began before the end counts in full.
        if self.last < self.end && now > self.last {
            self.longest = self.longest.max(now - self.last);
            self.last = now;
        }
    }

    /// Ends the measurement: no more events follow.
    pub(crate) fn longest(mut self) -> Duration {
        self.event(self.end);
        Duration::from_nanos(self.longest)
    }
}

/// Median, minimum and maximum of several values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// `None` without values. With an even number, the median is the mean of the two middle values.
    pub(crate) fn of(figures: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut figures: Vec<f64> =
            figures.into_iter().filter(|figure| figure.is_finite()).collect();
        figures.sort_by(f64::total_cmp);
        let (min, max) = (*figures.first()?, *figures.last()?);
        let (low, high) = (figures[(figures.len() - 1) / 2], figures[figures.len() / 2]);
        Some(Self { median: low.midpoint(high), min, max })
    }

    /// The median as a bar of a chart.
    pub(crate) fn bar(self, name: String, colour: usize) -> Bar {
        let Self { median, min, max } = self;
        Bar { name, colour, value: median, range: (min, max), text: figure(median) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_those_of_the_times() {
        let mut latency = Latency::new();
        (1..=1000).for_each(|n| latency.record_ns(n * 1_000_000));
        let report = latency.report();
        for (measured, true_value) in
            [(report.mean, 500.5), (report.p50, 500.0), (report.p99, 990.0), (report.p99_9, 999.0)]
        {
            assert!((measured / true_value - 1.0).abs() < 0.002, "{measured} for {true_value}");
        }
    }

    #[test]
    fn silence_at_either_end_counts_and_what_lies_outside_does_not() {
        let mut gap = Gap::between(1000, 5000);
        assert_eq!(gap.longest().as_nanos(), 4000, "nothing at all happened");
        gap.event(500);
        gap.event(1600);
        gap.event(2000);
        assert_eq!(gap.longest().as_nanos(), 3000, "from the last event to the end");
        gap.event(4900);
        assert_eq!(gap.longest().as_nanos(), 2900);
        gap.event(9000);
        gap.event(90_000);
        assert_eq!(gap.longest().as_nanos(), 4100, "began within, ended after");
    }

    #[test]
    fn the_median_of_an_even_number_lies_between_the_middle_two() {
        let spread = |figures: &[f64]| Spread::of(figures.iter().copied());
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[f64::NAN]), None);
        assert_eq!(spread(&[3.0, 1.0, 2.0]), Some(Spread { median: 2.0, min: 1.0, max: 3.0 }));
        assert_eq!(spread(&[4.0, 1.0, 2.0, 3.0]), Some(Spread { median: 2.5, min: 1.0, max: 4.0 }));
    }
}
