//! Publishes the report of a node for health checks and metrics, and logs what has changed in it.
//!
//! A report is due every second, and as soon as readiness may have changed. It costs time. A node
//! that was ready is therefore reported out of turn only after events that make it unready: a
//! failed disk or a drain.

use std::time::Duration;

use swarmmq_admin::status::Severity;
use swarmmq_engine::node::{Node, Report};
use swarmmq_protocol::time::Instant;

use crate::{http::Shared, metrics::Timings};

/// Interval between reports.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Interval between readiness checks until the node is ready for the first time.
const READY_PAUSE: Duration = Duration::from_millis(20);

/// What the latest report said, and when the next one is due.
pub(super) struct Reporter<'a> {
    shared: &'a Shared,
    next_at: Instant,
    /// The figures of this process for the next report.
    pub(super) timings: Timings,
    was_ready: bool,
    /// The node has been neither ready nor fenced yet.
    is_starting: bool,
    /// Problems in the latest report.
    problems: Vec<(Severity, String)>,
}

impl<'a> Reporter<'a> {
    /// The first report is due at once.
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            next_at: Instant(0),
            timings: Timings::default(),
            was_ready: false,
            is_starting: true,
            problems: Vec::new(),
        }
    }

    /// When the next report is due.
    pub(super) fn next_at(&self) -> Instant {
        self.next_at
    }

    /// Makes the next report due at once.
    pub(super) fn hurry(&mut self) {
        self.next_at = Instant(0);
    }

    pub(super) fn publish(&mut self, now: Instant, node: &Node, is_draining: bool) {
        let mut report = node.report();
        self.log_changes(&report);
        self.is_starting &= !report.ready && !node.is_fenced();
        let is_unsettled = self.is_starting && !is_draining;
        self.next_at = now + if is_unsettled { READY_PAUSE } else { REPORT_PAUSE };
        self.timings.spans =
            self.shared.spans.as_ref().map(|spans| spans.counts()).unwrap_or_default();
        report.metrics.extend(self.timings.metrics());
        self.shared.publish(report);
    }

    /// Makes `/livez` fail from now on.
    pub(super) fn publish_stopped_log(&self, why: &str) {
        self.shared.publish_stopped_log(why);
    }

    fn log_changes(&mut self, report: &Report) {
        if report.ready != self.was_ready {
            tracing::info!(
                event = "readiness_changed",
                ready = report.ready,
                reason = report.reason,
                "readiness changed"
            );
        }
        self.was_ready = report.ready;
        for (severity, problem) in
            report.problems.iter().filter(|problem| !self.problems.contains(problem))
        {
            match severity {
                Severity::Critical => {
                    tracing::error!(event = "problem_reported", problem, "problem reported")
                }
                _ => tracing::warn!(event = "problem_reported", problem, "problem reported"),
            }
        }
        for (_, problem) in
            self.problems.iter().filter(|problem| !report.problems.contains(problem))
        {
            tracing::info!(event = "problem_solved", problem, "problem solved");
        }
        self.problems.clone_from(&report.problems);
    }
}
