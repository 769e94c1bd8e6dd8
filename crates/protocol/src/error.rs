//! Outcomes of requests and the error codes that explain them.

use std::fmt;

/// Result of a request, as far as the sender can know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request took effect and is durable.
    Ok,
    /// The request had no effect, and this copy of it never will have one.
    Failed,
    /// The request may have taken effect. Sending the same bytes again is safe.
    Unknown,
}

impl Outcome {
    /// Number on the wire.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Outcome for a number on the wire. `None`: unknown number.
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Ok),
            1 => Some(Self::Failed),
            2 => Some(Self::Unknown),
            _ => None,
        }
    }
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)*) => {
        /// Reason why a request did not succeed. Numbers are never reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $name = $number,)*
        }

        impl Code {
            /// Every code, by ascending number.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Name of the code in JSON output and documentation.
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Code for a number on the wire. `None`: unknown number.
            pub const fn from_number(number: u16) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
        }
    };
}

codes! {
    /// The client did not prove that it has the key of an enabled principal.
    Unauthenticated = 1, "unauthenticated";
    /// One end needs what only a later release of the other has.
    Version = 2, "version";
    /// The bytes break the protocol.
    Malformed = 3, "malformed";
    /// The request or one of its parts exceeds a size limit.
    TooLarge = 4, "too_large";
    /// The admission MAC does not match.
    Forged = 5, "forged";
    /// The request names the cluster shard, or a message names another shard than its frame.
    WrongShard = 6, "wrong_shard";
    /// This node is not the leader of the shard.
    NotLeader = 7, "not_leader";
    /// The producer has no open session in this shard.
    NotOpen = 8, "not_open";
    /// An earlier sequence is missing.
    Gap = 9, "gap";
    /// A later epoch of the producer exists.
    Fenced = 10, "fenced";
    /// The session is too old, or its epoch is not higher than the known one.
    StaleSession = 11, "stale_session";
    /// A fixed limit of the system is reached.
    Limit = 12, "limit";
    /// The backlog of the address is full.
    BacklogFull = 13, "backlog_full";
    /// Free disk space is below the reserve.
    DiskFull = 14, "disk_full";
    /// The address does not exist.
    NoSuchAddress = 15, "no_such_address";
    /// The group does not exist.
    NoSuchGroup = 16, "no_such_group";
    /// The address exists with another order.
    OrderConflict = 17, "order_conflict";
    /// The consumer no longer has the lease.
    LeaseLost = 18, "lease_lost";
    /// The deadline passed.
    Deadline = 19, "deadline";
    /// The node is stopping.
    Draining = 20, "draining";
    /// The node's log stopped after a disk error.
    LogStopped = 21, "log_stopped";
    /// Too few replicas are reachable for a quorum.
    QuorumLost = 22, "quorum_lost";
    /// The principal or the address does not allow this.
    NotAllowed = 23, "not_allowed";
    /// The object exists already.
    Exists = 24, "exists";
    /// The frame is not allowed in the current state of the connection.
    State = 25, "state";
    /// More requests are in flight than was agreed.
    Busy = 26, "busy";
    /// Bytes on disk are damaged.
    Corrupt = 27, "corrupt";
    /// The other node belongs to another cluster.
    WrongCluster = 28, "wrong_cluster";
    /// The node was removed from the cluster.
    Removed = 29, "removed";
    /// Two nodes have the same number, or another node answered than the one that was dialled.
    NodeConflict = 30, "node_conflict";
    /// The cluster has no node with this number.
    NoSuchNode = 31, "no_such_node";
    /// The principal has reached a quota.
    Quota = 32, "quota";
    /// The cluster has no principal with this name.
    NoSuchPrincipal = 33, "no_such_principal";
    /// The peer did not prove that it knows the token, after too many such attempts from its source
    /// address.
    Throttled = 34, "throttled";
    /// A node that is not a member sent no join token.
    JoinRequired = 35, "join_required";
    /// The join token was used or revoked, or was never issued.
    JoinUnknown = 36, "join_unknown";
    /// The join token has expired.
    JoinExpired = 37, "join_expired";
    /// The join token is for a node with another number.
    JoinOtherNode = 38, "join_other_node";
    /// The leader knows a later subscription of the same consumer. This one would never receive
    /// messages.
    StaleSubscription = 60, "stale_subscription";
    /// The address of the subscription was removed.
    AddressRemoved = 63, "address_removed";
    /// The group of the subscription was removed or has expired.
    GroupRemoved = 64, "group_removed";
    /// The node has reached its limit of client connections.
    TooManyConnections = 69, "too_many_connections";
    /// The shard remembers the maximum number of producers for this principal.
    TooManyProducers = 70, "too_many_producers";
    /// The cluster has not issued this epoch of the producer, as far as the node knows.
    UnknownEpoch = 71, "unknown_epoch";
    /// A node that was reported as lost still responds.
    NodeAnswers = 72, "node_answers";
    /// A node that was not reported as lost does not respond.
    NodeSilent = 73, "node_silent";
    /// A replica of the shard has no memory for more messages, groups or dead letters, of any
    /// principal or of this one.
    MemoryFull = 76, "memory_full";
    /// The messages of the principal have reached its quota `stored-bytes`, or its share of the
    /// disks.
    StorageQuota = 77, "storage_quota";
    /// The group does not want the message of a receipt any more: it is settled or deleted.
    MessageGone = 85, "message_gone";
    /// The leader cannot tell yet whether the address or group exists.
    AddressUnknown = 86, "address_unknown";
    /// The address has other shards than the client assumed. This shard has not stored the message.
    Moved = 87, "moved";
    /// The node does not know this shard, or not yet.
    UnknownShard = 88, "unknown_shard";
    /// The delay, the time to live or the priority of the message do not fit each other or the
    /// address.
    BadDelivery = 89, "bad_delivery";
    /// A consumer holds the message, or all groups have settled it.
    TooLate = 90, "too_late";
    /// The address is being moved to another shard.
    Moving = 95, "moving";
    /// The address cannot move now, and stays in its shard.
    NotMovable = 96, "not_movable";
    /// The message is sealed under a key epoch that ended more than `keys.overlap` ago.
    KeyEnded = 97, "key_ended";
    /// The cluster cannot do without the node now.
    TooFewNodes = 98, "too_few_nodes";
    /// The address does not keep the messages from this position on.
    PositionGone = 110, "position_gone";
    /// The position is one of another address.
    ForeignPosition = 111, "foreign_position";
    /// The cluster knows no such job, batch or schedule.
    NoSuchJob = 160, "no_such_job";
    /// The job has ended without a result: it is dead, cancelled or expired.
    JobFailed = 161, "job_failed";
    /// The job has ended, and its record has expired or was never kept.
    RecordGone = 162, "record_gone";
    /// The other end sent a code of a later release. No node sends this one.
    Unrecognized = 65535, "unrecognized";
}

impl Code {
    /// Code for a number that the other end has sent, which may run a later release.
    pub fn received(number: u16) -> Self {
        Self::from_number(number).unwrap_or(Self::Unrecognized)
    }

    /// Number on the wire.
    pub const fn number(self) -> u16 {
        self as u16
    }

    /// Whether the same request may succeed later without a change.
    pub const fn is_transient(self) -> bool {
        matches!(
            self,
            Self::NotLeader
                | Self::NotOpen
                | Self::Gap
                | Self::BacklogFull
                | Self::DiskFull
                | Self::MemoryFull
                | Self::StorageQuota
                | Self::Draining
                | Self::QuorumLost
                | Self::Busy
                | Self::LogStopped
                | Self::TooManyConnections
                | Self::TooManyProducers
                | Self::UnknownEpoch
                | Self::AddressUnknown
                | Self::Moving
                | Self::UnknownShard
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_keep_their_numbers() {
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), Some(*code));
        }
        assert_eq!(Code::from_number(0), None);
        assert_eq!(Code::GroupRemoved.number(), 64);
        assert_eq!(Code::from_number(39), None);
    }
}
