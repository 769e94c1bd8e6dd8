//! What can be wrong with a cluster: one table of kinds, with their severities and meanings.
//!
//! Programs and alerts read the kind. The sentences of a [`Problem`] are for people.

use serde::Serialize;
use swarmmq_codec::record;
use swarmmq_protocol::{id::NodeId, shown_as};

use crate::json::names;

names! {
    /// How urgent a [`Problem`] is. `status` lists the most urgent ones first.
    Severity {
        Critical = 0, "critical", "Some requests are refused or not served";
        Degraded = 1, "degraded", "Everything is served, but a further failure may change that";
        Warning = 2, "warning", "It will have an effect unless an operator acts";
    }
}

macro_rules! kinds {
    ($($severity:ident { $($kind:ident = $number:literal, $name:literal, $meaning:literal;)* })*) => {
        names! {
            /// The cause of a [`Problem`].
            ProblemKind { $($($kind = $number, $name, $meaning;)*)* }
        }

        impl ProblemKind {
            /// How urgent it is.
            pub const fn severity(self) -> Severity {
                match self { $($(Self::$kind)|* => Severity::$severity,)* }
            }
        }
    };
}

kinds! {
    Critical {
        NoLeader = 0, "no_leader", "Shards have no leader";
        MajorityUnreachable = 1, "majority_unreachable", "Shards have lost most of their nodes";
        LogStopped = 2, "log_stopped", "A node stores nothing after a fault of its disk";
        LogPaused = 3, "log_paused", "A node lacks space, memory or files for its log";
        DiskFull = 4, "disk_full", "A disk is below its reserve";
        MemoryFull = 5, "memory_full", "A node has no memory for more messages";
        BacklogFull = 6, "backlog_full", "An address refuses publishes";
        ConnectionsFull = 7, "connections_full", "A node refuses new clients";
        CertificateExpired = 8, "certificate_expired", "A certificate has expired";
        WrongCluster = 9, "wrong_cluster", "A node has the disk of another cluster";
        Expelled = 10, "expelled", "A node serves nothing after `recover` without it";
        Conflict = 11, "conflict", "Nodes serve nothing after `recover` on both sides";
    }
    Degraded {
        NodeUnreachable = 12, "node_unreachable", "Nodes cannot be reached";
        NodeLost = 13, "node_lost", "A node has been away for `cluster.rebuild_after`";
        NodeCutOff = 14, "node_cut_off", "A node runs, but cannot reach others";
        NodeNotJoined = 15, "node_not_joined", "A planned node has never joined";
        NodeSlow = 16, "node_slow", "A node responds late";
        UplinkFull = 17, "uplink_full", "A node sends more than its network carries";
        PublishesSlow = 18, "publishes_slow", "Publishes take more than a second";
        ReplicaBehind = 19, "replica_behind", "Replicas are not in sync";
        ReplicaMissing = 20, "replica_missing", "Shards have too few replicas";
        NoRedundancy = 21, "no_redundancy", "The loss of one node would stop shards";
        OneCopy = 22, "one_copy", "Too few nodes are left for three replicas";
        ZoneUneven = 23, "zone_uneven", "A zone has a majority until replicas have moved";
        WrongClock = 24, "wrong_clock", "The clocks of nodes differ";
        ClockJump = 25, "clock_jump", "The clocks have jumped";
        Damage = 26, "damage", "A log is damaged";
        OverrideConflict = 27, "override_conflict", "Overrides contradict each other";
        WrongAdvertisement = 28, "wrong_advertisement", "Nothing listens at the address of a node";
    }
    Warning {
        Downtime = 29, "downtime", "Deletions by age wait after a downtime";
        DiskFilling = 30, "disk_filling", "A disk is nearly full";
        MemoryFilling = 31, "memory_filling", "Memory, or a share of it, is running out";
        BacklogFilling = 32, "backlog_filling", "An address is near its limit";
        ConnectionsFilling = 33, "connections_filling", "A node is near its limit of clients";
        TableFilling = 34, "table_filling", "A table of the cluster is near its limit, or at it";
        ShareFilling = 35, "share_filling", "A principal is near a quota or share, or at it";
        GroupLimited = 36, "group_limited", "A group begins no new messages";
        Misfit = 37, "misfit", "A replica does not fit its node";
        CertificateExpiring = 38, "certificate_expiring", "A certificate expires soon";
        Configuration = 39, "configuration", "A `node.toml` is not in force, or does not fit";
        Journal = 40, "journal", "A node cannot write its history";
        Restored = 41, "restored", "A restored cluster waits for `access rotate`";
        KeysExposed = 150, "keys_exposed", "Revoked or replaced keys still open new messages";
        Override = 42, "override", "An override is in force";
        Draining = 43, "draining", "A node drains or stops";
        ZoneCritical = 44, "zone_critical", "A zone has a majority, and the nodes allow nothing better";
        NodesLacking = 45, "nodes_lacking", "Zones or settings need nodes that the cluster lacks";
        Link = 46, "link", "A link works badly; only in the dashboard";
        GroupBehind = 47, "group_behind", "A group is behind; only in the dashboard";
        Unforwarded = 48, "unforwarded", "Follow-ups or a front end's messages wait to be forwarded";
        ScheduleStopped = 160, "schedule_stopped", "Schedules cannot tick";
        BackupBehind = 49, "backup_behind", "A backup has not succeeded, or the following one is more than 30 s behind";
    }
}

impl ProblemKind {
    /// Whether a client can cause it on sound nodes, by what it stores, leaves unread or fails to
    /// back up. Such a problem must neither hide another one nor keep an operator from maintenance
    /// (promise P4).
    pub const fn is_of_usage(self) -> bool {
        use ProblemKind::*;
        matches!(self, BacklogFull | BacklogFilling | MemoryFilling | TableFilling | ShareFilling)
            || matches!(self, GroupLimited | GroupBehind | Unforwarded | BackupBehind)
            || matches!(self, ScheduleStopped)
    }
}

record! {
    /// A problem that an operator should know about: one cause, and the command that solves it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Problem {
        /// The cause.
        pub kind: ProblemKind,
        /// Node that has the problem. `None`: it concerns the cluster, and reports from different
        /// nodes mean the same problem.
        pub node: Option<NodeId>,
        /// Description of the problem. It does not change while the problem lasts; changing numbers
        /// belong in `meaning`. `status` puts the node's number in front.
        pub what: String,
        /// Consequences of the problem.
        pub meaning: String,
        /// What to do, starting with the command.
        pub action: String,
    }
}

#[derive(Serialize)]
struct ProblemJson<'a> {
    kind: ProblemKind,
    severity: Severity,
    node: Option<NodeId>,
    what: &'a str,
    meaning: &'a str,
    action: &'a str,
}

shown_as!(Problem => |this| ProblemJson {
    kind: this.kind,
    severity: this.severity(),
    node: this.node,
    what: &this.what,
    meaning: &this.meaning,
    action: &this.action,
});

impl Problem {
    /// A problem with the text of its kind, and no advice.
    pub fn of(kind: ProblemKind, node: Option<NodeId>) -> Self {
        let (what, meaning, action) = (kind.meaning().to_owned(), String::new(), String::new());
        Self { kind, node, what, meaning, action }
    }

    /// That of its kind.
    pub fn severity(&self) -> Severity {
        self.kind.severity()
    }
}
