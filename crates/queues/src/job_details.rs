//! What a [message](crate::message::Message) has if it is a job with options, an attachment of
//! one, or a part of its record. Plain messages have none of it. From data format 4 on.

use swarmmq_admin::job::{FailedAttempt, JobState, Note};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{DedupHash, GroupName, Offset},
    job::{BatchId, JobOptions},
    limits::RECORD_ATTEMPTS_MAX,
    time::WallTime,
};

/// Memory for a failed attempt beside the text of its reason, in bytes.
const ATTEMPT_MEMORY_BYTES: usize = 48;

variants! {
    /// The role of a message in the machinery of jobs.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobDetails {
        /// A message in a queue.
        Tracked(Tracking) = 1,
        /// Sealed bytes that a worker of this group has stored with a job.
        Attachment(GroupName, Note) = 2,
        /// A stub: this group has attachments or listed attempts for a job that can still run.
        Begun(GroupName, Vec<FailedAttempt>) = 3,
        /// A stub: the record of a job that has ended.
        Ended(Ending) = 4,
        /// A stub: its key is the name of the job that it has the id of.
        Name = 5,
        /// A stub: records of its lane have expired, up to its sequence.
        Lane = 6,
    }
}

impl JobDetails {
    /// Memory that it takes beyond that of any message, in bytes.
    pub(crate) fn extra_bytes(&self) -> u64 {
        let attempts = match self {
            Self::Begun(_, attempts) | Self::Ended(Ending { attempts, .. }) => &attempts[..],
            Self::Tracked(_) | Self::Attachment(..) | Self::Name | Self::Lane => &[],
        };
        attempts.iter().map(|it| ATTEMPT_MEMORY_BYTES + it.reason.len()).sum::<usize>() as u64
    }
}

record! {
    /// What travels with a job through delays, dead letters and redrives.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Tracking {
        /// Those of its sender. [`JobOptions::keep_s`] can be that of its address.
        pub options: JobOptions,
        /// Its deduplication key, if it has a record.
        pub name: Option<DedupHash>,
        /// How often it has returned from the dead letters.
        pub redrives: u32,
        /// It is delayed until the end of another job.
        pub follows: Option<Succession>,
    }
}

record! {
    /// What the successor of a unique job waits for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Succession {
        /// Offset at which the shard accepted its predecessor.
        pub of: Offset,
        /// The name of both.
        pub name: DedupHash,
        /// The end of its own delay. `None`: it has none.
        pub due_at: Option<WallTime>,
    }
}

record! {
    /// How a job has ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Ending {
        /// `None`: for every group that has no record of its own.
        pub group: Option<GroupName>,
        /// One that [has ended](JobState::has_ended).
        pub state: JobState,
        /// Number of failed attempts since its latest redrive.
        pub failures: u32,
        /// The latest failed attempts.
        pub attempts: Vec<FailedAttempt> [max RECORD_ATTEMPTS_MAX],
        /// See [`Tracking::redrives`].
        pub redrives: u32,
        /// Its batch.
        pub batch: Option<BatchId>,
    }
}
