//! A batch of jobs: its definition and its counts.

use swarmmq_codec::record;
use swarmmq_protocol::{job::BatchId, time::WallTime};

use super::sealed::Sealed;
use crate::json::{names, view};

record! {
    /// What a batch leads to. At most one of its two callbacks is sent.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NewBatch {
        /// Its id, which the creator draws.
        pub id: BatchId,
        /// Sent when it is closed and all its jobs have succeeded.
        pub on_success: Option<Sealed>,
        /// Sent at its first failure.
        pub on_failure: Option<Sealed>,
    }
}

impl NewBatch {
    /// Those of its callbacks that it has.
    pub fn callbacks(&self) -> impl Iterator<Item = &Sealed> {
        self.on_success.iter().chain(&self.on_failure)
    }
}

names! {
    /// Where a batch stands.
    BatchState {
        Open = 0, "open", "its creator still adds jobs";
        Running = 1, "running", "it is closed, and waits for jobs";
        Succeeded = 2, "succeeded", "all its jobs have succeeded";
        Failed = 3, "failed", "a job is dead, expired or cancelled, or its creator never closed it";
    }
}

impl BatchState {
    /// Whether it stays so.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

view! {
    /// The counts of a batch. They follow its jobs by some milliseconds.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct BatchInfo {
        /// Its id.
        pub id: BatchId,
        /// Where it stands.
        pub state: BatchState,
        /// Number of its jobs so far. `None`: its creator has not closed it.
        pub total: Option<u64>,
        /// Jobs that every group has settled.
        pub succeeded: u64,
        /// Jobs that are dead, expired or cancelled.
        pub failed: u64,
        /// When it was opened.
        pub opened_at: WallTime,
        /// When it succeeded or failed.
        pub ended_at: Option<WallTime>,
    }
}
