//! What a node reports about itself and the cluster: metrics, problems, status and the audit log.
//!
//! The functions in `metrics`, `problems` and `status` read all components and change nothing.

pub(crate) mod audit;
pub(crate) mod availability;
pub(crate) mod backlogs;
mod capacity_problems;
mod clock_problems;
pub(crate) mod details;
mod heard;
mod job_problems;
pub(crate) mod load;
pub(crate) mod metric_values;
pub(crate) mod node_view;
pub(crate) mod observations;
pub(crate) mod overview;
pub(crate) mod own_problems;
pub(crate) mod placement;
pub(crate) mod problems;
pub(crate) mod readiness;
pub(crate) mod status;

use swarmmq_admin::status::Problem;

use self::{audit::Audit, backlogs::Backlogs, load::OwnLoad, problems::SharedProblems};

/// Faults, problems and measurements of this node, and what other nodes have reported.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// Faults since the process started, in the order of their appearance.
    faults: Vec<String>,
    /// Problems of this machine, as the server last reported them.
    pub(crate) host: Vec<Problem>,
    /// Processor time of the process, as the server last reported it.
    pub(crate) processor_time: std::time::Duration,
    /// Whether all replicas of this node have been in sync since the process started.
    pub(crate) was_in_sync: bool,
    pub(crate) availability: availability::AvailabilityChecks,
    problems: SharedProblems,
    backlogs: Backlogs,
    pub(crate) overviews: overview::Overviews,
    pub(crate) audit: Audit,
    pub(crate) load: OwnLoad,
}

impl Reports {
    /// Records a fault of this node, once.
    pub(crate) fn fault(&mut self, what: String) {
        if !self.faults.contains(&what) {
            self.faults.push(what);
        }
    }
}
