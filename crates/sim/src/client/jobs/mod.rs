//! The client processes of a run with jobs. They send the requests that the client library sends,
//! and note in a shared [`Ledger`] what they were told.
//!
//! Their programs are `async` functions, which `process` polls whenever something has happened.
//! Not here: when they start and die, which `swarm/jobs` decides.

pub mod backup;
mod creator;
mod drafts;
mod handler;
mod ledger;
mod operator;
mod process;
mod records;
mod requests;
mod schedules;
mod worker;

use self::process::App;
pub use self::{ledger::Ledger, process::Process};

/// The principal of producers and workers.
pub const MEMBER: &str = "app";
/// The principal that the operator disables or removes.
pub const CONTRACTOR: &str = "contractor";
/// The principal of the operator.
pub const ROOT: &str = "root";

/// What a process is started as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Prepares the run, interferes, and audits the cluster or restores it.
    Operator,
    /// Audits the restored cluster.
    Auditor,
    /// Sets a schedule.
    Scheduler,
    /// Sends jobs and batches.
    Creator,
    /// Works for all groups.
    Worker,
    /// Sets a schedule and works, as [`CONTRACTOR`].
    Contractor,
}

impl Part {
    /// The principal that it connects as.
    pub fn principal(self) -> &'static str {
        match self {
            Self::Operator | Self::Auditor => ROOT,
            Self::Scheduler | Self::Creator | Self::Worker => MEMBER,
            Self::Contractor => CONTRACTOR,
        }
    }

    async fn run(self, app: App) {
        match self {
            Self::Operator => operator::operate(app).await,
            Self::Auditor => operator::audit_restored(app).await,
            Self::Scheduler => schedules::set(app).await,
            Self::Creator => creator::create(app).await,
            Self::Worker => worker::start(&app),
            Self::Contractor => {
                worker::start(&app);
                schedules::set(app).await;
            }
        }
    }
}
