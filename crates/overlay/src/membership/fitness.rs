//! Finds slow nodes: nodes that should not lead shards while others can. The result moves
//! leadership at once. People hear of it only if it lasts.
//!
//! Each node has one figure, its service time: event loop delay, disk latency and failed requests.
//! A node becomes slow when its service time is high in itself and out of line with the others, in
//! several samples in a row. It recovers after its service time has been in line for longer, and
//! longer still after each further change. At most a minority of the nodes is slow, so that leaders
//! can always be found. No node is slow while too few service times are known to tell what is
//! usual. Not here: the reaction (`placement`) and the source of the service times (`membership`).
//!
//! Sources: RFC 2439 for the penalty; median and median absolute deviation, because a few bad nodes
//! cannot move them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::settings::ClusterSettings;
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::signed_reports::Load;
use crate::smoothing::Penalty;

/// Limit for a node's service time, in median absolute deviations above the median of the others.
const DEVIATIONS: u32 = 5;
/// Consecutive samples above the limit that make a node slow.
const SAMPLES_SLOW: u8 = 3;
/// Consecutive samples below half the limit after which a node may recover: 5 s.
const SAMPLES_FIT: u8 = 25;
/// Becoming slow adds the penalty of this many link failures, so that it lasts at least about 20 s.
const FAILURES_SLOW: usize = 3;
/// Sum of the service times above the limit, in microseconds, at which a slow node is reported: the
/// worse, the sooner. 25 ms need 16 s, 200 ms need 2 s.
const LASTING_US: u32 = 2_000_000;
/// Number of known service times below which no node is slow.
const KNOWN_MIN: usize = 3;
/// Cost of a failed request in microseconds, averaged over all requests: the client has to repeat
/// it. A node therefore gains nothing by failing fast.
const FAILURE_US: u32 = 1_000_000;
/// How long a node must be heard again after a silence before it is given leadership.
const STEADY_AFTER: Duration = Duration::from_secs(3);

/// Average time that a node with this load needs for a request, in microseconds.
pub fn service_us(load: &Load) -> u32 {
    let failures_us = u32::from(load.errors_permille) * (FAILURE_US / 1_000);
    load.lag_us.saturating_add(load.fsync_us).saturating_add(failures_us)
}

/// What one sample shows of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sample {
    /// Its service time, in microseconds.
    ServiceTime(u32),
    /// Its last report is too old to count.
    Unknown,
    /// It is not heard, so its last report does not count.
    NotHeard,
}

impl Sample {
    /// Sample of a node with this load.
    pub fn of(load: &Load) -> Self {
        Self::ServiceTime(service_us(load))
    }

    fn service_us(self) -> Option<u32> {
        if let Self::ServiceTime(us) = self { Some(us) } else { None }
    }
}

#[derive(Clone, Debug, Default)]
struct Subject {
    /// Service time in the latest sample that counts, in microseconds.
    service_us: u32,
    /// Consecutive samples above the limit, and below half of it.
    above: u8,
    below: u8,
    /// Above the limit for long enough, and not recovered since.
    is_out_of_line: bool,
    /// Out of line or slow by its own report, and within the allowed minority.
    is_slow: bool,
    /// Sum of its service times above the limit since it became slow, in microseconds.
    slow_sum_us: u32,
    penalty: Penalty,
    not_heard_at: Option<Instant>,
    /// When it last recovered.
    fit_since: Option<Instant>,
}

impl Subject {
    fn add(&mut self, now: Instant, sample: Sample, limit_us: Option<u32>) {
        let (Some(us), Some(limit)) = (sample.service_us(), limit_us) else {
            if sample == Sample::NotHeard {
                self.not_heard_at = Some(now);
            }
            self.below = 0;
            return;
        };
        self.service_us = us;
        let (is_above, is_below) = (us > limit, us < limit / 2);
        self.above = if is_above { self.above.saturating_add(1) } else { 0 };
        self.below = if is_below { self.below.saturating_add(1) } else { 0 };
        if is_above && self.is_slow {
            self.slow_sum_us = self.slow_sum_us.saturating_add(us);
        }
        self.is_out_of_line |= self.above >= SAMPLES_SLOW;
        self.is_out_of_line &= self.below < SAMPLES_FIT || self.penalty.is_suppressed(now);
    }

    fn set_slow(&mut self, now: Instant, is_slow: bool) {
        let failures = match (self.is_slow, is_slow) {
            (false, true) => FAILURES_SLOW,
            (true, false) => 1,
            _ => return,
        };
        (0..failures).for_each(|_| self.penalty.add(now));
        self.fit_since = (!is_slow).then_some(now);
        self.is_slow = is_slow;
        self.slow_sum_us = 0;
    }
}

/// One node's view of which nodes are slow, itself included. A hint, like everything in this
/// module.
#[derive(Debug, Default)]
pub struct Fitness {
    subjects: BTreeMap<NodeId, Subject>,
    limits: Limits,
}

/// `membership.slow_floor` and `membership.slow_factor`.
#[derive(Clone, Copy, Debug)]
struct Limits {
    floor_us: u32,
    medians: u32,
}

impl Limits {
    fn of(settings: &ClusterSettings) -> Self {
        Self { floor_us: settings.slow_floor.as_micros() as u32, medians: settings.slow_factor }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::of(&ClusterSettings::default())
    }
}

impl Fitness {
    pub(super) fn tune(&mut self, settings: &ClusterSettings) {
        self.limits = Limits::of(settings);
    }

    /// Forgets all samples.
    pub(super) fn forget(&mut self) {
        self.subjects.clear();
    }

    /// Adds one sample of every node, and forgets the nodes that are not in `samples`.
    ///
    /// * `slow_by_own_report`: these nodes are believed within the same limits.
    pub fn add_samples(
        &mut self,
        now: Instant,
        samples: &BTreeMap<NodeId, Sample>,
        slow_by_own_report: &BTreeSet<NodeId>,
    ) {
        self.subjects.retain(|node, _| samples.contains_key(node));
        let times = samples.iter().filter_map(|(node, sample)| Some((*node, sample.service_us()?)));
        let times: BTreeMap<NodeId, u32> = times.collect();
        let is_enough = times.len() >= KNOWN_MIN;
        for (node, sample) in samples {
            let others = times.iter().filter(|(other, _)| *other != node).map(|(_, us)| *us);
            let limit_us = is_enough.then(|| limit_us(self.limits, others));
            self.subjects.entry(*node).or_default().add(now, *sample, limit_us);
        }
        let slow = if is_enough {
            self.slow_minority(&times, slow_by_own_report)
        } else {
            BTreeSet::new()
        };
        for (node, subject) in &mut self.subjects {
            subject.set_slow(now, slow.contains(node));
        }
    }

    /// Nodes that are out of line or slow by their own report, limited to a minority of those whose
    /// service time is in `times`.
    fn slow_minority(
        &self,
        times: &BTreeMap<NodeId, u32>,
        slow_by_own_report: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let is_slow = |node: &NodeId, subject: &Subject| {
            subject.is_out_of_line || slow_by_own_report.contains(node)
        };
        let slow = self.subjects.iter().filter(|(node, subject)| is_slow(node, subject));
        let mut slow: Vec<(bool, u32, NodeId)> = slow
            .map(|(node, subject)| {
                (subject.is_slow || slow_by_own_report.contains(node), subject.service_us, *node)
            })
            .collect();
        // A node that is already slow stays so. Of several new ones the slowest are chosen, so that
        // all nodes decide alike.
        slow.sort_unstable_by(|a, b| b.cmp(a));
        let unknown = slow.iter().filter(|(_, _, node)| !times.contains_key(node)).count();
        slow.truncate((times.len() + unknown - 1) / 2);
        slow.into_iter().map(|(_, _, node)| node).collect()
    }

    /// Whether `node` is slow. An unknown node is not.
    pub fn is_slow(&self, node: NodeId) -> bool {
        self.subjects.get(&node).is_some_and(|subject| subject.is_slow)
    }

    /// Whether `node` has been slow for so long that people should know. A brief delay, as at the
    /// start of a cluster, moves leadership and needs no action.
    pub fn stays_slow(&self, node: NodeId) -> bool {
        self.subjects.get(&node).is_some_and(|subject| subject.slow_sum_us >= LASTING_US)
    }

    /// Whether `node` should be given leadership. It must not be slow or out of line, not even in
    /// the latest sample, and must have been heard without interruption lately.
    pub fn may_lead(&self, now: Instant, node: NodeId) -> bool {
        self.subjects.get(&node).is_none_or(|subject| {
            let is_steady = subject.not_heard_at.is_none_or(|at| now.since(at) >= STEADY_AFTER);
            is_steady && !subject.is_slow && !subject.is_out_of_line && subject.above == 0
        })
    }

    /// When `node` recovered from being slow. `None`: it is slow now, or never was.
    pub fn fit_since(&self, node: NodeId) -> Option<Instant> {
        self.subjects.get(&node)?.fit_since
    }

    /// All known nodes, and whether each is slow.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, bool)> {
        self.subjects.iter().map(|(node, subject)| (*node, subject.is_slow))
    }
}

/// Highest acceptable service time of a node whose peers have these service times, in microseconds.
fn limit_us(limits: Limits, peers: impl Iterator<Item = u32>) -> u32 {
    let mut times: Vec<u32> = peers.collect();
    let median = lower_median(&mut times);
    times.iter_mut().for_each(|us| *us = us.abs_diff(median));
    let deviation = lower_median(&mut times);
    let spread = median.saturating_add(deviation.saturating_mul(DEVIATIONS));
    limits.floor_us.max(median.saturating_mul(limits.medians)).max(spread)
}

/// Median; for an even count the lower of the two middle values. If half of the others are slow,
/// that must not look usual.
fn lower_median(times: &mut [u32]) -> u32 {
    times.sort_unstable();
    times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default of `membership.slow_floor`.
    const FLOOR_US: u32 = 20_000;

    const FINE: u32 = 1_000;
    const BAD: u32 = 200_000;

    /// Takes samples every 200 ms, as `Overlay::reroute` does.
    struct Cluster {
        fitness: Fitness,
        at: u64,
        slow_by_own_report: BTreeSet<NodeId>,
    }

    fn cluster() -> Cluster {
        Cluster { fitness: Fitness::default(), at: 0, slow_by_own_report: BTreeSet::new() }
    }

    impl Cluster {
        fn now(&self) -> Instant {
            Instant(1_000_000_000 + self.at * 1_000_000)
        }

        /// Repeats one sample, given for nodes 1, 2, and so on. Returns the slow nodes.
        fn add(&mut self, times: usize, samples: &[Sample]) -> Vec<u16> {
            let samples: BTreeMap<NodeId, Sample> =
                (1u16..).zip(samples).map(|(node, sample)| (NodeId(node), *sample)).collect();
            for _ in 0..times {
                self.at += 200;
                let now = self.now();
                self.fitness.add_samples(now, &samples, &self.slow_by_own_report);
            }
            self.slow()
        }

        fn add_times(&mut self, times: usize, us: &[u32]) -> Vec<u16> {
            let samples: Vec<Sample> = us.iter().copied().map(Sample::ServiceTime).collect();
            self.add(times, &samples)
        }

        fn slow(&self) -> Vec<u16> {
            self.fitness.all().filter(|(_, slow)| *slow).map(|(node, _)| node.0).collect()
        }
    }

    #[test]
    fn a_node_is_slow_after_three_bad_samples_in_a_row() {
        let mut cluster = cluster();
        for _ in 0..10 {
            assert_eq!(cluster.add_times(2, &[BAD, FINE, FINE, FINE, FINE]), [0; 0]);
            assert_eq!(cluster.add_times(1, &[FINE; 5]), [0; 0]);
        }
        assert_eq!(cluster.add_times(3, &[BAD, FINE, FINE, FINE, FINE]), [1]);
        assert!(!cluster.fitness.may_lead(cluster.now(), NodeId(1)));
        assert!(cluster.fitness.may_lead(cluster.now(), NodeId(2)));
    }

    #[test]
    fn the_slower_a_node_is_the_sooner_it_is_reported_until_it_recovers() {
        for (us, samples) in [(25_000, 80), (BAD, 10), (2_000_000, 1)] {
            let mut cluster = cluster();
            assert_eq!(cluster.add_times(2 + samples, &[us, FINE, FINE]), [1]);
            assert!(!cluster.fitness.stays_slow(NodeId(1)));
            cluster.add_times(1, &[us, FINE, FINE]);
            assert!(cluster.fitness.stays_slow(NodeId(1)));
            while cluster.add_times(1, &[FINE; 3]) == [1] {
                assert!(cluster.fitness.stays_slow(NodeId(1)));
            }
            assert!(!cluster.fitness.stays_slow(NodeId(1)));
        }
    }

    #[test]
    fn a_node_is_slow_if_it_is_slow_in_itself_and_out_of_line() {
        let alone = |us: &[u32]| cluster().add_times(5, us);
        assert_eq!(alone(&[FLOOR_US, 1, 1, 1, 1]), [0; 0], "quick others do not make a node slow");
        assert_eq!(alone(&[FLOOR_US + 1, 1, 1, 1, 1]), [1]);
        assert_eq!(
            alone(&[80_000, 20_000, 20_000, 20_000, 20_000]),
            [0; 0],
            "four times the median"
        );
        assert_eq!(alone(&[80_001, 20_000, 20_000, 20_000, 20_000]), [1]);
        // The others differ widely: their median is 10 ms, its deviations are 8, 0, 8 and 35 ms.
        assert_eq!(alone(&[50_000, 2_000, 10_000, 18_000, 45_000]), [0; 0]);
        assert_eq!(alone(&[50_001, 2_000, 10_000, 18_000, 45_000]), [1]);
        assert_eq!(alone(&[BAD; 5]), [0; 0], "if all nodes are slow, none is reported");
    }

    #[test]
    fn a_request_that_fails_at_once_costs_more_than_one_that_succeeds() {
        let quick = Load { lag_us: 100, fsync_us: 200, ..Load::default() };
        assert_eq!(service_us(&quick), 300);
        assert_eq!(service_us(&Load { errors_permille: 25, ..quick }), 25_300);
        assert!(service_us(&Load { errors_permille: 25, ..quick }) > FLOOR_US);
    }

    #[test]
    fn at_most_a_minority_is_slow_and_it_consists_of_the_slowest() {
        assert_eq!(cluster().add_times(5, &[BAD, BAD + 1, BAD + 2, FINE, FINE]), [2, 3]);
        assert_eq!(cluster().add_times(5, &[BAD, BAD + 1, FINE]), [2]);
        assert_eq!(cluster().add_times(5, &[BAD, FINE, FINE, BAD]), [4]);
        assert_eq!(cluster().add_times(50, &[BAD, FINE]), [0; 0], "two nodes have no majority");
        // A node that is already slow is not replaced by one that is worse.
        let mut cluster = cluster();
        assert_eq!(cluster.add_times(5, &[BAD, FINE, FINE]), [1]);
        assert_eq!(cluster.add_times(50, &[BAD, 2 * BAD, FINE]), [1]);
        assert!(
            !cluster.fitness.may_lead(cluster.now(), NodeId(2)),
            "but that one gets no leadership either"
        );
    }

    #[test]
    fn a_slow_node_recovers_after_a_long_time_well_below_the_limit() {
        let mut cluster = cluster();
        cluster.add_times(3, &[BAD, FINE, FINE]);
        assert_eq!(cluster.add_times(200, &[FLOOR_US * 2 / 3, FINE, FINE]), [1], "not well below");
        assert_eq!(cluster.add_times(24, &[FINE; 3]), [1]);
        assert_eq!(cluster.add_times(1, &[FLOOR_US, FINE, FINE]), [1]);
        assert_eq!(cluster.add_times(24, &[FINE; 3]), [1], "it counts from the beginning again");
        assert_eq!(cluster.add_times(1, &[FINE; 3]), [0; 0]);
    }

    #[test]
    fn a_node_stays_slow_for_twenty_seconds_and_longer_each_further_time() {
        let mut cluster = cluster();
        let mut lasted = Vec::new();
        for _ in 0..4 {
            assert_eq!(cluster.add_times(3, &[BAD, FINE, FINE]), [1]);
            let since = cluster.at;
            while cluster.add_times(1, &[FINE; 3]) == [1] {
                assert!(cluster.at < since + 60_000, "a quiet minute is enough");
            }
            lasted.push(cluster.at - since);
        }
        assert!((18_000..22_000).contains(&lasted[0]), "{lasted:?}");
        assert_eq!(cluster.fitness.fit_since(NodeId(1)), Some(cluster.now()));
        assert!(lasted[1..].iter().all(|more| *more > lasted[0] + 3_000), "{lasted:?}");
    }

    #[test]
    fn an_unknown_service_time_counts_neither_for_nor_against_a_node() {
        let fine = Sample::ServiceTime(FINE);
        let mut cluster = cluster();
        cluster.add(2, &[Sample::ServiceTime(BAD), fine, fine, fine]);
        assert_eq!(cluster.add(20, &[Sample::Unknown, fine, fine, fine]), [0; 0]);
        assert_eq!(
            cluster.add(1, &[Sample::ServiceTime(BAD), fine, fine, fine]),
            [1],
            "the third in a row that counts"
        );
        assert_eq!(cluster.add(500, &[Sample::Unknown, fine, fine, fine]), [1]);
        // Now only two service times are known.
        assert_eq!(cluster.add(1, &[Sample::Unknown, fine, fine, Sample::NotHeard]), [0; 0]);
        cluster.add(1, &[]);
        assert_eq!(cluster.fitness.all().count(), 0, "a removed node is forgotten");
    }

    #[test]
    fn silent_slow_nodes_count_towards_the_minority() {
        let fine = Sample::ServiceTime(FINE);
        let mut cluster = cluster();
        assert_eq!(cluster.add_times(3, &[BAD, BAD, FINE, FINE, FINE]), [1, 2]);
        let later = [Sample::NotHeard, Sample::NotHeard, Sample::ServiceTime(BAD), fine, fine];
        assert_eq!(cluster.add(10, &later), [1, 2], "three of five would be most");
    }

    #[test]
    fn a_node_that_was_silent_gets_no_leadership_for_three_seconds() {
        let fine = Sample::ServiceTime(FINE);
        let mut cluster = cluster();
        assert!(cluster.fitness.may_lead(cluster.now(), NodeId(1)), "an unknown node may lead");
        cluster.add(1, &[Sample::NotHeard, fine, fine]);
        cluster.add(14, &[fine; 3]);
        assert!(!cluster.fitness.may_lead(cluster.now(), NodeId(1)));
        cluster.add(1, &[fine; 3]);
        assert!(cluster.fitness.may_lead(cluster.now(), NodeId(1)));
        assert_eq!(cluster.slow(), [0; 0], "a silent node is not a slow one");
    }

    #[test]
    fn a_node_that_reports_itself_slow_is_believed_within_the_minority_limit() {
        let mut cluster = cluster();
        cluster.slow_by_own_report.extend([NodeId(1), NodeId(2)]);
        assert_eq!(cluster.add_times(1, &[BAD, FINE, FINE, FINE, FINE]), [1, 2]);
        cluster.slow_by_own_report.insert(NodeId(3));
        // Three at once: the least slow one is left out, and all nodes decide alike.
        assert_eq!(cluster.add_times(1, &[BAD, 2 * BAD, 3 * BAD, FINE, FINE]), [2, 3]);
        cluster.slow_by_own_report.clear();
        assert_eq!(cluster.add_times(1, &[FINE; 5]), [0; 0]);
    }
}
