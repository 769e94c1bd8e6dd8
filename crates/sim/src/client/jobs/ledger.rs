//! What all processes of a run with jobs share: the history for the model, and what an application
//! would keep in its configuration or its database.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::request::AdminRequest;
use swarmmq_model::jobs::{Address, History, Job, JobId, Options, Origin};
use swarmmq_protocol::{
    id::{DedupHash, MessageId, ShardId},
    job::BatchId,
};
use swarmmq_seal::Keys;

use super::backup::Restorable;
use crate::plan::{Plan, jobs::Mix};

/// What a search must have reached, or it says nothing about that.
const SITUATIONS: [&str; 14] = [
    "a batch failed",
    "a batch failed by the silence of its creator",
    "a batch succeeded",
    "a completion came after its lease",
    "a completion had an unknown outcome",
    "a dead letter was redriven",
    "a job added to its batch",
    "a later attempt got a stored step",
    "a principal was removed",
    "a running job was cancelled",
    "a successor waited for its predecessor",
    "a target moved",
    "a tick came late",
    "follow-ups were under way at the moment of a restore",
];

/// The shared state of one run.
pub struct Ledger {
    /// For the reference model.
    pub history: History,
    /// What is wrong whatever the model says.
    pub problems: Vec<String>,
    /// How often each situation was reached.
    pub situations: BTreeMap<&'static str, u64>,
    /// The present keys of each principal.
    pub keys: BTreeMap<&'static str, Keys>,
    /// The request that removes the contractor, and the keys after it. `None`: that is done.
    pub revocation: Option<(AdminRequest, BTreeMap<&'static str, Keys>)>,
    /// Whether the operator is ready for the load.
    pub is_prepared: bool,
    /// When the load began, in virtual time.
    pub began: Option<u64>,
    /// What the operator wants to restore.
    pub restorable: Option<Restorable>,
    /// Whether the history is complete.
    pub is_audited: bool,
    /// The id of each job that was sealed.
    pub(super) ids: BTreeMap<JobId, MessageId>,
    /// The job of each tick, by schedule and time.
    pub(super) ticks: BTreeMap<(usize, Duration), JobId>,
    /// The id of each batch of the history.
    pub(super) batches: Vec<BatchId>,
    /// Principal, shard and key of each schedule of the history.
    pub(super) schedules: Vec<(&'static str, ShardId, DedupHash)>,
    /// When a handler last began or ended.
    pub(super) active_at: Duration,
}

impl Ledger {
    /// The ledger before a run of `plan`.
    pub fn new(plan: &Plan, mix: &Mix, keys: BTreeMap<&'static str, Keys>) -> Self {
        let addresses = plan.addresses.iter().zip(mix.groups).map(|(planned, groups)| Address {
            groups,
            attempts_max: planned.settings.attempts_max.expect("the plan sets it"),
        });
        let skew_ms = plan.hosts.iter().map(|host| host.skew_ms.unsigned_abs()).max().unwrap_or(0);
        let clock_error = Duration::from_millis(2 * skew_ms + 20);
        Self {
            history: History { addresses: addresses.collect(), clock_error, ..History::default() },
            problems: Vec::new(),
            situations: SITUATIONS.map(|it| (it, 0)).into(),
            keys,
            revocation: None,
            is_prepared: false,
            began: None,
            restorable: None,
            is_audited: false,
            ids: BTreeMap::new(),
            ticks: BTreeMap::new(),
            batches: Vec::new(),
            schedules: Vec::new(),
            active_at: Duration::ZERO,
        }
    }

    /// Counts a situation, if it `is_reached`.
    pub(super) fn reach(&mut self, situation: &'static str, is_reached: bool) {
        *self.situations.get_mut(situation).expect("it is listed") += u64::from(is_reached);
    }

    pub(super) fn add_job(&mut self, address: usize, origin: Origin, options: Options) -> JobId {
        let job = Job {
            address,
            origin,
            options,
            cancels: Vec::new(),
            redrives: Vec::new(),
            may_be_purged: false,
        };
        self.history.jobs.push(job);
        self.history.jobs.len() - 1
    }
}
