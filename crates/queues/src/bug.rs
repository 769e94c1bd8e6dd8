//! Planted bugs: classic mistakes behind a test-only switch, which the checkers must find. They
//! are compiled out without the feature `planted-bugs`, which only the simulator enables.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// Acknowledge a batch when it is written, before it is synced.
    AckBeforeSync,
    /// Forget the deduplication state of producers when the node restarts.
    ForgetDedupOnRestart,
    /// Accept a publish whose sequence leaves a gap.
    AcceptGaps,
    /// Take a whole batch for a copy if its first message is one.
    TakeBatchForCopy,
    /// End all leases when a new leader takes over.
    ExpireLeasesAtElection,
    /// Confirm an acknowledgement whose lease has ended.
    AckWithoutLease,
    /// Confirm settlements before they are committed.
    SettleBeforeCommit,
    /// Treat a corrupt record below the watermark as a torn tail and cut it.
    TruncateCorruption,
    /// Continue after a failed sync as if it had succeeded.
    IgnoreSyncError,
    /// Deliver two messages of one key at the same time.
    IgnoreKeyLocks,
    /// Delete a message when the first of several groups has settled it.
    DeleteAtFirstSettle,
    /// Deliver payload bytes without verifying their checksum.
    SkipReadCheck,
    /// Forget a replica's vote when it restarts.
    ForgetVoteOnRestart,
    /// Confirm entries to the leader when they are written, before they are synced.
    AckEntriesBeforeSync,
    /// Install a snapshot without its payloads.
    InstallSnapshotWithoutPayloads,
    /// Omit the deduplication state of producers from a snapshot that is sent.
    SendSnapshotWithoutProducers,
    /// Give a replica a vote before it has caught up.
    PromoteEmptyReplica,
    /// After a restart, replay entries that an installed snapshot had replaced.
    ReplayReplacedEntries,
    /// Serve as a new leader before an entry of the own term is applied.
    ServeBeforeOwnTerm,
    /// Report a request as failed although another copy of it may have succeeded.
    ReportUnknownAsFailed,
    /// Move a producer to another connection for a shard while responses on the previous one are
    /// outstanding.
    MoveUndrained,
    /// Let a producer forget the copies that it sent over a direct connection that broke.
    ForgetLostCopies,
    /// Deliver to a consumer via gateways that it has left, and accept reclaims from them.
    AcceptOldGateways,
    /// Switch to a better path at once, while packets are still in flight on the previous one.
    MigrateUndrained,
    /// Skip entries lost to corruption as if they had been empty.
    SkipLostEntries,
    /// Return the messages of a lost consumer one by one, as each lease expires.
    ReturnOneByOne,
    /// Count a failed attempt for every message of a lost consumer, not only for begun ones.
    CountUnbegunAsFailed,
    /// Store a message although another one with its deduplication key exists.
    IgnoreDedupKeys,
    /// Redrive a dead letter to every group of its address.
    RedriveToAll,
    /// Tell other nodes of an event that has not happened yet.
    AnnounceUnrecordedEvent,
    /// Never request the events that other nodes recorded while this one was away.
    OnlyPushEvents,
    /// End all pauses when a new leader takes over.
    ForgetPausesAtElection,
    /// Forget the failed attempts when a new leader takes over.
    ForgetFailuresAtElection,
    /// Count one more failed attempt when a new leader takes over.
    CountElectionAsFailure,
    /// Keep the failed attempts of messages over a seek.
    SeekKeepsFailures,
    /// Let a message wait for those of other keys.
    LockAllKeysTogether,
    /// Redrive the last dead letter of a request first.
    RedriveInReverse,
    /// Leave messages that every group has settled out of the count of a purge.
    CountOnlyUnreadInPurge,
    /// Look for a deduplication key in all addresses of the shard.
    ShareDedupKeys,
    /// Drop the lease extensions of a principal that publishes beyond its rate.
    ThrottleExtensions,
    /// Accept publishes beyond the quota for stored bytes.
    IgnoreStorageQuota,
    /// Accept publishes for whose index there is no memory.
    IgnoreMemoryLimit,
    /// Continue to serve after a forced recovery has expelled this node.
    IgnoreExpulsion,
    /// Plan a forced recovery although a node that it names as lost responds.
    RecoverBesideLiveNodes,
    /// Do not tell clients that this node reaches no majority.
    HideLostQuorum,
    /// Report this node as ready although it reaches no majority.
    ReadyWithoutQuorum,
    /// Report this node as ready although it reaches a replica only through another node.
    ReadyWithoutOwnLink,
    /// Report no problem in a cluster that has shrunk to one copy.
    HealthyWithOneCopy,
    /// Advise a forced recovery although the other nodes may be running.
    AdviseRecover,
    /// Follow a jump of the wall clocks at once.
    BelieveClockJumps,
    /// Delete by age at once after a start with clocks that are ahead.
    BelieveDowntime,
    /// Leave the ends of pauses as they are when the cluster's time steps ahead.
    ShortenPausesAtStep,
    /// Let a step ahead also age what was stored after the clocks had jumped.
    AgeByJump,
    /// Lease further messages when a pull is repeated.
    RepeatedPullTakesMore,
    /// Let the receipt of an ended lease act on a later one.
    AcceptOldReceipts,
    /// Write the newest data format of the build before the cluster has it.
    WriteNewestFormat,
    /// Move an address that is not empty.
    LeaveMessagesBehind,
    /// Move an address without its deduplication keys.
    LeaveKeysBehind,
    /// Let all delayed messages of a queue arrive with the first that is due.
    MakeAllDue,
    /// Count a pause of a group as none.
    IgnoreGroupPauses,
    /// Cancel a message that a consumer holds.
    CancelHeldMessages,
    /// Replace a message that a group has leased.
    ReplaceLeasedMessages,
    /// Keep the deduplication key of a cancelled message taken.
    KeepCancelledNames,
    /// Create an inherited group in a shard only for its first consumer there.
    InheritLate,
    /// Release a segment with chunks that the latest snapshot names.
    ReleaseNamedChunks,
    /// Take the gaps that released segments have left for damage.
    ForgetLogStart,
    /// Let a redriven message expire with its original.
    ExpireRedriven,
    /// Leave the segments unchecked that a start has skipped.
    TrustSkippedSegments,
    /// Take every segment that is missing at a start for released.
    OverlookMissingSegments,
    /// Serve a lower priority only if no higher one waits.
    StarveLowPriorities,
    /// Leave a key at the front of its line after its turn.
    SkipTurnsOfKeys,
    /// Put due retries before all newer messages.
    ServeRetriesFirst,
    /// Forget whose turn it is when a new leader takes over.
    ForgetTurnsAtElection,
    /// Let a key have twice as many leases as its limit.
    ExceedKeyLimit,
    /// Let a new leader begin with a full bucket.
    FillBucketAtElection,
    /// Let every job start at once, although its delivery may have waited.
    GrantEveryStart,
    /// Confirm a repeated acknowledgement if any consumer has acknowledged the message.
    ConfirmAcksOfOthers,
    /// Let a new leader wait for the whole leases of a consumer that has gone.
    ForgetDeparturesAtElection,
    /// Return the messages of a consumer soon after any close of its connection.
    TakeSilenceForDeath,
    /// Call the loss of a node harmless although the others reach each other only through it.
    OverlookCutLinks,
    /// Count every voter of the cluster shard as able to write.
    OverlookClusterShard,
    /// Let a node stop although another one may.
    IgnoreReservedStop,
    /// Count the age of a delayed message from its publication.
    AgeWhileDelayed,
    /// Give only one group a dead letter of an expired message.
    ExpireWithOneLetter,
    /// Store a message in an address whose idle time runs.
    PublishToIdleAddress,
    /// Take an address without consumers for idle, although it has messages.
    ExpireFilledAddress,
    /// Store the follow-ups of an attempt that has lost its lease.
    CompleteWithoutLease,
    /// Store relayed follow-ups whatever mark they continue.
    TakeRelayedTwice,
    /// Record a job that its group has given up as a success.
    RecordDeadAsSucceeded,
    /// Forget the steps of a job when an attempt fails.
    ForgetStepsAtRetry,
    /// Leave the jobs that other jobs add out of the count of their batch.
    OverlookAddedJobs,
    /// Store a tick twice while the one before it waits.
    StoreTickTwice,
    /// Let the successor of a unique job run beside it.
    RunSuccessorAtOnce,
    /// Give a message the attempts of its address, although it has its own.
    IgnoreOwnAttempts,
    /// With order `total`, let later messages of a key overtake one that has failed.
    OvertakeFailedKey,
}

/// All planted bugs, in the order of [`Bug`].
pub const ALL: &[Bug] = &[
    Bug::AckBeforeSync,
    Bug::ForgetDedupOnRestart,
    Bug::AcceptGaps,
    Bug::TakeBatchForCopy,
    Bug::ExpireLeasesAtElection,
    Bug::AckWithoutLease,
    Bug::SettleBeforeCommit,
    Bug::TruncateCorruption,
    Bug::IgnoreSyncError,
    Bug::IgnoreKeyLocks,
    Bug::DeleteAtFirstSettle,
    Bug::SkipReadCheck,
    Bug::ForgetVoteOnRestart,
    Bug::AckEntriesBeforeSync,
    Bug::InstallSnapshotWithoutPayloads,
    Bug::SendSnapshotWithoutProducers,
    Bug::PromoteEmptyReplica,
    Bug::ReplayReplacedEntries,
    Bug::ServeBeforeOwnTerm,
    Bug::ReportUnknownAsFailed,
    Bug::MoveUndrained,
    Bug::ForgetLostCopies,
    Bug::AcceptOldGateways,
    Bug::MigrateUndrained,
    Bug::SkipLostEntries,
    Bug::ReturnOneByOne,
    Bug::CountUnbegunAsFailed,
    Bug::IgnoreDedupKeys,
    Bug::RedriveToAll,
    Bug::AnnounceUnrecordedEvent,
    Bug::OnlyPushEvents,
    Bug::ForgetPausesAtElection,
    Bug::ForgetFailuresAtElection,
    Bug::CountElectionAsFailure,
    Bug::SeekKeepsFailures,
    Bug::LockAllKeysTogether,
    Bug::RedriveInReverse,
    Bug::CountOnlyUnreadInPurge,
    Bug::ShareDedupKeys,
    Bug::ThrottleExtensions,
    Bug::IgnoreStorageQuota,
    Bug::IgnoreMemoryLimit,
    Bug::IgnoreExpulsion,
    Bug::RecoverBesideLiveNodes,
    Bug::HideLostQuorum,
    Bug::ReadyWithoutQuorum,
    Bug::ReadyWithoutOwnLink,
    Bug::HealthyWithOneCopy,
    Bug::AdviseRecover,
    Bug::BelieveClockJumps,
    Bug::BelieveDowntime,
    Bug::ShortenPausesAtStep,
    Bug::AgeByJump,
    Bug::RepeatedPullTakesMore,
    Bug::AcceptOldReceipts,
    Bug::WriteNewestFormat,
    Bug::LeaveMessagesBehind,
    Bug::LeaveKeysBehind,
    Bug::MakeAllDue,
    Bug::IgnoreGroupPauses,
    Bug::CancelHeldMessages,
    Bug::ReplaceLeasedMessages,
    Bug::KeepCancelledNames,
    Bug::InheritLate,
    Bug::ReleaseNamedChunks,
    Bug::ForgetLogStart,
    Bug::ExpireRedriven,
    Bug::TrustSkippedSegments,
    Bug::OverlookMissingSegments,
    Bug::StarveLowPriorities,
    Bug::SkipTurnsOfKeys,
    Bug::ServeRetriesFirst,
    Bug::ForgetTurnsAtElection,
    Bug::ExceedKeyLimit,
    Bug::FillBucketAtElection,
    Bug::GrantEveryStart,
    Bug::ConfirmAcksOfOthers,
    Bug::ForgetDeparturesAtElection,
    Bug::TakeSilenceForDeath,
    Bug::OverlookCutLinks,
    Bug::OverlookClusterShard,
    Bug::IgnoreReservedStop,
    Bug::AgeWhileDelayed,
    Bug::ExpireWithOneLetter,
    Bug::PublishToIdleAddress,
    Bug::ExpireFilledAddress,
    Bug::CompleteWithoutLease,
    Bug::TakeRelayedTwice,
    Bug::RecordDeadAsSucceeded,
    Bug::ForgetStepsAtRetry,
    Bug::OverlookAddedJobs,
    Bug::StoreTickTwice,
    Bug::RunSuccessorAtOnce,
    Bug::IgnoreOwnAttempts,
    Bug::OvertakeFailedKey,
];

/// The planted bugs of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bugs(u128);

const _: () = assert!(ALL.len() <= u128::BITS as usize);

impl Bugs {
    /// No bug, as in production.
    pub const NONE: Self = Self(0);

    /// Only `bug`.
    #[cfg(feature = "planted-bugs")]
    pub const fn only(bug: Bug) -> Self {
        Self(1 << bug as u32)
    }

    /// Whether `bug` is planted.
    #[inline]
    pub const fn has(self, bug: Bug) -> bool {
        cfg!(feature = "planted-bugs") && self.0 & (1 << bug as u32) != 0
    }
}
