//! All kinds of faults: their frequency and their names in reports.

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node's process dies, at once or during its next write.
    Crash,
    /// A node is asked to stop, and started again.
    GracefulRestart,
    /// One client's connection breaks.
    Cut,
    /// Every client's connection breaks.
    CutAll,
    /// One direction of a client's connection has a delay of seconds for a while.
    SlowLink,
    /// Syncs of one disk are slow for a while.
    SlowDisk,
    /// One disk is full for a while.
    FullDisk,
    /// The next sync of one disk fails.
    SyncError,
    /// A node's wall clock is changed.
    ClockJump,
    /// A bit flips in the logs of one or two nodes while they are down.
    BitFlip,
    /// Bits flip in what a node reads from its disk.
    ReadFlip,
    /// A consumer process dies.
    ConsumerCrash,
    /// A producer process dies.
    ProducerCrash,
    /// A consumer joins a new group.
    NewGroup,
    /// Several nodes die at once, possibly a majority.
    CrashSome,
    /// All machines lose power at once.
    PowerCut,
    /// A process is paused for a while, and resumes as if nothing had happened.
    Pause,
    /// The same for a process that leads shards.
    PauseLeader,
    /// A process that leads shards dies.
    CrashLeader,
    /// Every sync of one disk takes seconds for a while.
    DiskStall,
    /// A node loses its disk, and returns with an empty one.
    Wipe,
    /// Two nodes cannot reach each other, and notice it.
    LinkCut,
    /// One direction between two nodes loses everything for a while, without a closed connection.
    BlackHole,
    /// One direction between two nodes has a delay of seconds for a while.
    LinkSlow,
    /// A link between two nodes breaks and returns repeatedly.
    LinkFlap,
    /// A minority of the nodes is cut off from the others.
    Partition,
    /// The same, with a leader in the minority.
    PartitionLeader,
    /// The operator drains a node, or lets a drained one hold shards again.
    Drain,
    /// A node is lost for good, and the operator removes it from the cluster.
    Remove,
    /// Each tick of a node takes long for a while: its effects come late, and its next tick starts
    /// only after them.
    SlowNode,
    /// The operator redrives dead letters. Their reader waits until all faults are repaired.
    Redrive,
    /// The operator pins a shard, or changes a setting of placement, or the zone of a node.
    Rearrange,
    /// The operator starts, confirms or stops a trial or an experiment, or changes a setting.
    Tune,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: &'static [Self] = &[
        Self::Crash,
        Self::GracefulRestart,
        Self::Cut,
        Self::CutAll,
        Self::SlowLink,
        Self::SlowDisk,
        Self::FullDisk,
        Self::SyncError,
        Self::ClockJump,
        Self::BitFlip,
        Self::ReadFlip,
        Self::ConsumerCrash,
        Self::ProducerCrash,
        Self::NewGroup,
        Self::CrashSome,
        Self::PowerCut,
        Self::Pause,
        Self::PauseLeader,
        Self::CrashLeader,
        Self::DiskStall,
        Self::Wipe,
        Self::LinkCut,
        Self::BlackHole,
        Self::LinkSlow,
        Self::LinkFlap,
        Self::Partition,
        Self::PartitionLeader,
        Self::Drain,
        Self::Remove,
        Self::SlowNode,
        Self::Redrive,
        Self::Rearrange,
        Self::Tune,
    ];

    /// Whether the fault needs more than one node.
    pub fn needs_many(self) -> bool {
        let alone = [
            Self::Pause,
            Self::DiskStall,
            Self::PowerCut,
            Self::SlowNode,
            Self::Redrive,
            Self::Tune,
        ];
        self >= Self::CrashSome && !alone.contains(&self)
    }

    /// Share of the runs in which the kind occurs, in 1,000.
    pub(super) fn share(self) -> u64 {
        match self {
            Self::SlowNode | Self::Redrive | Self::Tune => 250,
            _ if self >= Self::CrashSome => 450,
            _ => 667,
        }
    }

    /// Mean time between two faults of the kind, in seconds, in runs where it occurs.
    pub(super) fn pause_seconds(self) -> u64 {
        match self {
            Self::Crash => 7,
            Self::GracefulRestart => 17,
            Self::Cut => 3,
            Self::CutAll => 15,
            Self::SlowLink => 4,
            Self::SlowDisk => 9,
            Self::FullDisk => 8,
            Self::SyncError => 25,
            Self::ClockJump => 15,
            Self::BitFlip => 20,
            Self::ReadFlip => 25,
            Self::ConsumerCrash => 12,
            Self::ProducerCrash => 20,
            Self::NewGroup => 18,
            Self::CrashSome => 20,
            Self::PowerCut => 25,
            Self::Pause => 12,
            Self::PauseLeader => 15,
            Self::CrashLeader => 12,
            Self::DiskStall => 18,
            Self::Wipe => 14,
            Self::LinkCut => 5,
            Self::BlackHole => 8,
            Self::LinkSlow => 7,
            Self::LinkFlap => 15,
            Self::Partition => 14,
            Self::PartitionLeader => 16,
            Self::Drain => 15,
            Self::Remove => 25,
            Self::SlowNode => 20,
            Self::Redrive | Self::Rearrange | Self::Tune => 4,
        }
    }

    /// Name in reports.
    pub fn text(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::GracefulRestart => "graceful restart",
            Self::Cut => "cut",
            Self::CutAll => "all cut",
            Self::SlowLink => "slow link",
            Self::SlowDisk => "slow disk",
            Self::FullDisk => "full disk",
            Self::SyncError => "sync error",
            Self::ClockJump => "clock jump",
            Self::BitFlip => "bit flip",
            Self::ReadFlip => "read flip",
            Self::ConsumerCrash => "consumer crash",
            Self::ProducerCrash => "producer crash",
            Self::NewGroup => "new group",
            Self::CrashSome => "several crashes",
            Self::PowerCut => "power cut",
            Self::Pause => "pause",
            Self::PauseLeader => "leader pause",
            Self::CrashLeader => "leader crash",
            Self::DiskStall => "disk stall",
            Self::Wipe => "wiped disk",
            Self::LinkCut => "node link cut",
            Self::BlackHole => "black hole",
            Self::LinkSlow => "slow node link",
            Self::LinkFlap => "flapping link",
            Self::Partition => "partition",
            Self::PartitionLeader => "leader partition",
            Self::Drain => "drain",
            Self::Remove => "removed node",
            Self::SlowNode => "slow node",
            Self::Redrive => "redrive",
            Self::Rearrange => "other placement",
            Self::Tune => "trial",
        }
    }
}
