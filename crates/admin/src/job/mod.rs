//! Requests about jobs: their ends, records and steps, batches and schedules.
//!
//! Each goes to the leader of one shard, which the client names. All need data format 4, and can be
//! repeated. docs/decisions/0052-jobs.md has the reasons.

mod batch;
mod record;
mod schedule;
mod sealed;
mod waiting;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, Attempt, DedupHash, GroupName, MessageId, Offset, ShardId},
    job::BatchId,
    limits::FOLLOW_UPS_MAX,
};

pub use self::{
    batch::{BatchInfo, BatchState, NewBatch},
    record::{
        AddressJobs, FailedAttempt, JobState, Note, RecordInfo, RecordPage, RecordQuery, Sought,
        Until,
    },
    schedule::{ScheduleInfo, SchedulePage, ScheduleRules, ScheduleState, ScheduleWrite},
    sealed::Sealed,
    waiting::{FingerprintQuery, WaitingPage, WaitingQuery},
};
use crate::message::MessageRef;

/// First byte of an [`AdminRequest::Job`](crate::request::AdminRequest::Job).
pub const VERB: u8 = 160;

record! {
    /// Names one lease of a job. Whatever is requested under it happens only while it lasts.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct JobLease {
        /// Address of the queue.
        pub address: Address,
        /// Name of the group.
        pub group: GroupName,
        /// Id of the message.
        pub id: MessageId,
        /// Its present offset.
        pub offset: Offset,
        /// Number of the lease.
        pub attempt: Attempt,
    }
}

record! {
    /// The successful end of a job, with all that it leads to.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Completion {
        /// The lease that it ends.
        pub lease: JobLease,
        /// An attachment for its record. It is dropped if the job has none.
        pub result: Option<Sealed>,
        /// Messages for any addresses.
        pub follow_ups: Vec<Sealed> [max FOLLOW_UPS_MAX],
        /// Batches of the job's shard. They are closed with those follow-ups that name them.
        pub batches: Vec<NewBatch> [max FOLLOW_UPS_MAX],
    }
}

impl Completion {
    /// Its follow-ups and the callbacks of its batches.
    pub fn messages(&self) -> impl Iterator<Item = &Sealed> {
        self.follow_ups.iter().chain(self.batches.iter().flat_map(NewBatch::callbacks))
    }
}

record! {
    /// A request about jobs, for one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct JobRequest {
        /// A data shard.
        pub shard: ShardId,
        /// What is requested.
        pub verb: JobVerb,
    }
}

variants! {
    /// What a [`JobRequest`] requests.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobVerb {
        /// Changes nothing, and is refused if rules or quotas would refuse a follow-up to this
        /// address. The gateway responds, whatever the shard is.
        CheckTarget(Address) = 1,
        /// Settles a job. Refused with `message_gone` if it is settled, by any consumer.
        Complete(Completion) = 2,
        /// Stores an attachment with a running job.
        Note {
            /// Its lease.
            lease: JobLease,
            /// What the attachment is.
            note: Note,
            /// The attachment.
            sealed: Sealed,
        } = 3,
        /// Reads the record of a job.
        Record(RecordQuery) = 4,
        /// Like `MessageCancel`, but it also ends leases.
        Cancel(MessageRef) = 5,
        /// Sets for how many seconds the records of new messages to an address stay.
        Keep {
            /// The address.
            address: Address,
            /// 0: only messages that say so have a record.
            keep_s: u32,
        } = 6,
        /// Lists one page of those settings, after this address.
        ListKept(Option<Address>) = 7,
        /// Counts what the shard has for the jobs of an address, beside their messages.
        Count(Address) = 8,
        /// Begins a batch.
        OpenBatch(NewBatch) = 9,
        /// Shows that the creator of a batch lives, and reads its counts.
        RenewBatch(BatchId) = 10,
        /// Ends the sending of a batch's creator.
        CloseBatch {
            /// The batch.
            id: BatchId,
            /// Number of jobs that the creator has stored. `None`: it gives the batch up.
            count: Option<u64>,
        } = 11,
        /// Reads the counts of a batch.
        Batch {
            /// The batch.
            id: BatchId,
            /// The response waits some seconds for its end.
            waits: bool,
        } = 12,
        /// Creates or changes a schedule.
        WriteSchedule {
            /// Hash of its name.
            key: DedupHash,
            /// Its message, which names the address.
            template: Sealed,
            /// What else changes.
            write: ScheduleWrite,
        } = 13,
        /// Pauses or resumes a schedule.
        PauseSchedule {
            /// Address of its ticks.
            address: Address,
            /// Hash of its name.
            key: DedupHash,
            /// False: its next tick is the first one from now on.
            is_paused: bool,
        } = 14,
        /// Removes a schedule. Its stored ticks stay.
        RemoveSchedule(Address, DedupHash) = 15,
        /// Reads one schedule with its template.
        Schedule(Address, DedupHash) = 16,
        /// Lists one page of the schedules that the client may see.
        ListSchedules {
            /// Only those of this address.
            address: Option<Address>,
            /// [`SchedulePage::next`] of the page before.
            after: Option<(Address, DedupHash)>,
        } = 17,
        /// Looks for the address of a job, among those for which the client has a rule.
        Locate(MessageId) = 18,
        /// Looks for the addresses at which messages wait for a consumer.
        Waiting(WaitingQuery) = 19,
        /// Waits for a change of the addresses below a wildcard.
        Fingerprint(FingerprintQuery) = 20,
    }
}

impl JobVerb {
    /// Whether it can change anything that is stored.
    pub fn changes(&self) -> bool {
        match self {
            Self::Complete(_)
            | Self::Note { .. }
            | Self::Cancel(_)
            | Self::Keep { .. }
            | Self::OpenBatch(_)
            | Self::CloseBatch { .. }
            | Self::WriteSchedule { .. }
            | Self::PauseSchedule { .. }
            | Self::RemoveSchedule(..) => true,
            Self::CheckTarget(_)
            | Self::Record(_)
            | Self::ListKept(_)
            | Self::Locate(_)
            | Self::Waiting(_)
            | Self::Fingerprint(_)
            | Self::Count(_)
            | Self::RenewBatch(_)
            | Self::Batch { .. }
            | Self::Schedule(..)
            | Self::ListSchedules { .. } => false,
        }
    }
}

variants! {
    /// Response to a [`JobRequest`] that has a result.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobResponse {
        /// Response to `Record`. `None`: the shard knows no such job.
        Record(Option<RecordPage>) = 4,
        /// Response to `Cancel`: the groups that had settled the job or had attempts at it.
        Reached(u64) = 5,
        /// Response to `ListKept`: seconds by address, and the address after which to go on.
        Kept(Vec<(Address, u32)>, Option<Address>) = 7,
        /// Response to `Count`.
        Count(AddressJobs) = 8,
        /// Response to `Batch` and `RenewBatch`.
        Batch(BatchInfo) = 12,
        /// Response to `Schedule`.
        Schedule(ScheduleInfo, Sealed) = 16,
        /// Response to `ListSchedules`.
        Schedules(SchedulePage) = 17,
        /// Response to `Locate`. `None`: the shard knows no such job.
        Address(Option<Address>) = 18,
        /// Response to `Waiting`.
        Waiting(WaitingPage) = 19,
        /// Response to `Fingerprint`.
        Fingerprint(u64) = 20,
    }
}
