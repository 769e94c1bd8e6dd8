//! Who holds a message and for how long, and the ways in which it comes back.

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    frame::{SettleAction, SettleReceipt},
    id::{Attempt, ConsumerId, NodeId, Offset, PullId},
    time::WallTime,
};

use crate::message::has_dead_letters;

record! {
    /// The consumer that a lease belongs to.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Holder {
        /// Id of the consumer, the same after every reconnect.
        pub consumer: ConsumerId,
        /// Number of the subscription that the message is sent to. It rises with every reconnect.
        pub order: u64,
    }
}

record! {
    /// A message in the hands of a consumer. The lease ends only by an entry that names it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Lease {
        /// Stamp of the entry that granted it.
        pub since: WallTime,
        /// Who has the message, and for how long.
        pub tenure: Tenure,
    }
}

variants! {
    /// How a message is held.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Tenure {
        /// By a subscription, for as long as it extends the lease. Only the leader knows until
        /// when.
        Pushed {
            /// The consumer.
            holder: Holder,
            /// The application has taken the message, so the loss of the consumer counts as a
            /// failure.
            is_begun: bool,
            /// The longest time for which the lease was granted or extended at once. A new leader
            /// waits that long, whatever the address says by then.
            duration: Duration,
            /// Its subscription has ended, and it has not returned. `None`: as far as the log
            /// knows, it is connected.
            loss: Option<Loss>,
        } = 1,
        /// By any process that has the receipt, until a deadline.
        Pulled {
            /// The pull that took it.
            pull: PullId,
            /// Node at which it was pulled, for traces.
            gateway: NodeId,
            /// The deadline.
            until: WallTime,
            /// A repetition of the pull has found it, so more than one response names it.
            is_repeated: bool,
        } = 2,
    }
}

record! {
    /// What a gateway knew about a lease when the subscription of its holder ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Loss {
        /// The application worked on several messages, in any shards.
        pub is_shared: bool,
        /// It may have begun this message without reporting it.
        pub is_presumed: bool,
    }
}

variants! {
    /// Why a leased message returns to its group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        /// Given back unprocessed, or possibly never received. Does not count as a failed attempt.
        Released = 1,
        /// Given back unprocessed by a consumer that cannot process it yet. Does not count as a
        /// failed attempt.
        Deferred {
            /// Pause before the next delivery.
            delay: Duration,
        } = 2,
        /// The lease expired before the application began the message. Does not count as a failed
        /// attempt.
        Lapsed = 3,
        /// The lease expired while the application worked on the message.
        Expired = 4,
        /// The deadline of a pulled lease has passed. The message is ready again at once.
        Overdue {
            /// A pause in place of the failure, if there is no memory for a dead letter.
            postponement: Option<Duration>,
        } = 5,
        /// The consumer was lost while the application worked on the message.
        Lost {
            /// It worked on other messages too, or may not have begun this one.
            is_in_doubt: bool,
        } = 6,
        /// The consumer refused it.
        Refused {
            /// Pause before the next delivery. `None`: the default back-off.
            delay: Option<Duration>,
        } = 7,
    }
}

impl Cause {
    /// Whether it counts as a failed attempt.
    pub fn is_failure(self) -> bool {
        !matches!(
            self,
            Self::Released
                | Self::Deferred { .. }
                | Self::Lapsed
                | Self::Overdue { postponement: Some(_) }
        )
    }
}

record! {
    /// One message that returns to its group.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Returned {
        /// Offset of the message.
        pub offset: Offset,
        /// The delivery that ended. If it is not the current one, nothing changes: each return
        /// counts once.
        pub attempt: Attempt,
        /// Why it returns.
        pub cause: Cause,
        /// Reason given by the consumer. It is kept if this was the last attempt.
        pub reason: String,
    }
}

impl Returned {
    /// A message given back by its consumer, or never received.
    pub fn unprocessed(offset: u64, attempt: Attempt) -> Self {
        Self { offset: Offset(offset), attempt, cause: Cause::Released, reason: String::new() }
    }
}

record! {
    /// What one pull wants from one shard.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Take {
        /// Names the pull.
        pub pull: PullId,
        /// Node that has the client's connection.
        pub gateway: NodeId,
        /// Most messages.
        pub messages_max: u32,
        /// Most sealed bytes.
        pub bytes_max: u32,
        /// Length of the leases.
        pub lease: Duration,
        /// With order `key`: the first message of a key brings those behind it along. The kind of
        /// the event stores it.
        pub batches_keys: bool,
    }
}

variants! {
    /// What the holder of a receipt requests.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ReceiptUse {
        /// The message is processed.
        Ack {
            /// It also counts after the lease, unless the message has another one.
            is_late: bool,
        } = 1,
        /// The message returns to its group, with the consumer's reason.
        Return(Cause, String) = 2,
        /// The group gives the message up, for this reason.
        DeadLetter(String) = 3,
        /// The gateway could not pass the receipt on. The message returns without a failure, unless
        /// a repetition of the pull may have reached the client. So does the rest of a batch of its
        /// key, of which a later repetition must not find a part.
        Abandon = 4,
        /// The lease ends at another time.
        Reschedule {
            /// Its length from now on.
            duration: Duration,
            /// Longest time from its start to its end.
            total_max: Duration,
        } = 5,
        /// Like a late acknowledgement, but it also ends the lease of a later pull.
        AckOverLaterPull = 6,
    }
}

impl ReceiptUse {
    /// The first data format that has this use.
    pub fn format(&self) -> u8 {
        match self {
            Self::Ack { .. }
            | Self::Return(..)
            | Self::DeadLetter(_)
            | Self::Abandon
            | Self::Reschedule { .. } => 3,
            Self::AckOverLaterPull => 4,
        }
    }

    /// What `frame` requests. `None`: its action is not for a pulled message.
    ///
    /// * `total_max`: the setting `consumer.lease_max`.
    /// * `format`: the data format of the cluster.
    pub fn of(frame: &SettleReceipt, total_max: Duration, format: u8) -> Option<Self> {
        let (address, reason) = (&frame.receipt.address, frame.reason.clone());
        let is_for_any_pull = frame.is_late && reason == SettleReceipt::ANY_PULL;
        Some(match frame.action {
            SettleAction::Start => return None,
            SettleAction::Ack if is_for_any_pull && format >= Self::AckOverLaterPull.format() => {
                Self::AckOverLaterPull
            }
            SettleAction::Ack => Self::Ack { is_late: frame.is_late },
            SettleAction::Extend { duration } => Self::Reschedule { duration, total_max },
            SettleAction::Nack { delay } => Self::Return(Cause::Refused { delay }, reason),
            SettleAction::Release => Self::Return(Cause::Released, String::new()),
            SettleAction::Defer { delay } => Self::Return(Cause::Deferred { delay }, String::new()),
            SettleAction::DeadLetter if has_dead_letters(address) => Self::DeadLetter(reason),
            SettleAction::DeadLetter => Self::Return(Cause::Refused { delay: None }, reason),
        })
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        frame::{LeaseName, LeaseReceipt},
        id::{Address, ClusterId, GroupName, ShardId},
    };

    use super::*;

    fn use_of_ack(is_late: bool, reason: &str, format: u8) -> ReceiptUse {
        let lease = LeaseName {
            revision: 1,
            offset: Offset(0),
            checksum: 0,
            attempt: Attempt(1),
            pull: PullId(1),
        };
        let receipt = LeaseReceipt {
            cluster: ClusterId(1),
            address: Address::parse("a").unwrap(),
            group: GroupName::parse("g").unwrap(),
            shard: ShardId(1),
            lease,
        };
        let reason = reason.to_owned();
        let frame = SettleReceipt { receipt, action: SettleAction::Ack, is_late, reason };
        ReceiptUse::of(&frame, Duration::MAX, format).unwrap()
    }

    #[test]
    fn an_ack_ends_a_later_pull_only_on_request_and_from_format_4_on() {
        let any_pull = SettleReceipt::ANY_PULL;
        assert_eq!(use_of_ack(true, any_pull, 4), ReceiptUse::AckOverLaterPull);
        assert_eq!(use_of_ack(true, any_pull, 3), ReceiptUse::Ack { is_late: true });
        assert_eq!(use_of_ack(true, "", 4), ReceiptUse::Ack { is_late: true });
        assert_eq!(use_of_ack(false, any_pull, 4), ReceiptUse::Ack { is_late: false });
    }
}
