//! The record of a job: how it is requested, and what it says.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, DedupHash, GroupName, MessageId, Offset},
    job::BatchId,
    time::WallTime,
};

use super::sealed::Sealed;
use crate::json::{names, view};

names! {
    /// Where a job stands for one group.
    JobState {
        Delayed = 0, "delayed", "it is not due yet, or waits for the end of its predecessor";
        Waiting = 1, "waiting", "it waits for a worker";
        Running = 2, "running", "a worker has it";
        Retrying = 3, "retrying", "it pauses before its next attempt";
        Succeeded = 4, "succeeded", "a worker has finished it";
        Dead = 5, "dead", "the group has given it up";
        Cancelled = 6, "cancelled", "it was cancelled or replaced";
        Expired = 7, "expired", "its time to live or the maximum age has passed";
        Gone = 8, "gone", "it has ended, and its record has expired or was never kept";
    }
}

impl JobState {
    /// Whether only a redrive or a seek can make it run again.
    pub fn has_ended(self) -> bool {
        self >= Self::Succeeded
    }
}

names! {
    /// What an attachment of a job is.
    Note {
        Step = 0, "step", "the result of a step; a job can have many";
        Progress = 1, "progress", "it replaces the one before";
        Result = 2, "result", "it comes with the job's end";
    }
}

variants! {
    /// Which job of an address is meant.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Sought {
        /// The one with this id. An offset that it has or had saves a search.
        Id(MessageId, Option<Offset>) = 1,
        /// The latest one with this deduplication key.
        Name(DedupHash) = 2,
    }
}

variants! {
    /// What the response to a query waits for, for some seconds at most.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Until {
        /// Nothing.
        Now = 0,
        /// The end of the job.
        Ended = 1,
        /// Another [`RecordPage::version`] than this one. 0 stands for no job.
        Changed(u64) = 2,
    }
}

record! {
    /// Requests the record of a job.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecordQuery {
        /// Address that it was sent to.
        pub address: Address,
        /// The job.
        pub sought: Sought,
        /// `None`: the only group of the address, or else `default`.
        pub group: Option<GroupName>,
        /// What the response waits for.
        pub until: Until,
        /// The number of steps to leave out. `None`: all.
        pub steps_from: Option<u32>,
        /// Whether the response has the job's own message, while that is stored.
        pub with_message: bool,
    }
}

view! {
    /// An attempt that has failed.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FailedAttempt {
        /// When it ended.
        pub at: WallTime,
        /// What its worker has said, or why it counts as failed.
        pub reason: String,
    }
}

view! {
    /// What nodes can read of a record.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecordInfo {
        /// Id of the job.
        pub id: MessageId,
        /// The group that it is for. `None`: the address has no group.
        pub group: Option<GroupName>,
        /// Where the job stands.
        pub state: JobState,
        /// Number of failed attempts since its latest redrive.
        pub failures: u32,
        /// The latest failed attempts, the oldest first. Only a job with a record lists them.
        pub attempts: Vec<FailedAttempt>,
        /// How often it has returned from the dead letters.
        pub redrives: u32,
        /// Number of steps that are stored with it. They go at its end, unless it is a dead letter.
        pub steps: u32,
        /// Its batch.
        pub batch: Option<BatchId>,
        /// When its delay or its pause ends.
        pub due_at: Option<WallTime>,
        /// When it ended.
        pub ended_at: Option<WallTime>,
        /// When this record goes.
        pub kept_until: Option<WallTime>,
    }
}

record! {
    /// A record with what is sealed in it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecordPage {
        /// What nodes can read.
        pub info: RecordInfo,
        /// Offset at which the shard accepted the job. `None`: it does not know any more.
        pub accepted_as: Option<Offset>,
        /// Differs for another job, state or progress. Never 0.
        pub version: u64,
        /// The latest progress.
        pub progress: Option<Sealed>,
        /// The result.
        pub result: Option<Sealed>,
        /// The next steps, in their order. At least one, if any is left.
        pub steps: Vec<Sealed>,
        /// The job's own message.
        pub message: Option<Sealed>,
    }
}

view! {
    /// What is stored for the jobs of an address, beside their messages.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct AddressJobs {
        /// Seconds for which the records of new messages stay. 0: only those that say so have one.
        pub keep_s: u32,
        /// Entries for ended jobs: records, and what finds them by name.
        pub records: u64,
        /// Jobs that have steps, progress or listed attempts, and have not ended or are dead.
        pub begun: u64,
        /// Jobs that a batch waits for.
        pub in_batches: u64,
        /// Unique jobs that wait for the end of their predecessors.
        pub successors: u64,
        /// Follow-ups on their way to the address, and callbacks that wait for their batches.
        pub incoming: u64,
        /// Schedules that the cluster keeps for it.
        pub schedules: u64,
    }
}
