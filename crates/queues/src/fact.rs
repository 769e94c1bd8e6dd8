//! What `apply` has done. Deliveries, the history, traces and backups learn it from these facts
//! alone: none of them compares states, or works out what an event must have done.
//!
//! Facts follow from the state and the event, so all replicas get the same ones.

use std::ops::Range;

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    id::{Address, GroupName, PullId},
    range_map::count_of,
};

use crate::{
    clock::Step,
    index::MessageIndex,
    job_event::JobFact,
    lease::{Cause, Holder},
    message::Excerpt,
    queue::Queue,
};

/// One thing that an event has done.
#[derive(Clone, Debug)]
pub enum Fact {
    /// A queue has new messages, other rules, or other times. Other messages may be ready now.
    Ready(Address),
    /// A checkout or a pull has leased messages. There is one for each, also if it found none.
    Leased {
        /// Address of the queue.
        address: Address,
        /// Name of the group.
        group: GroupName,
        /// Who has asked for them.
        lessee: Lessee,
        /// The messages, in the order of their delivery.
        offsets: Vec<Range<u64>>,
    },
    /// Deliveries have ended, and their leases with them.
    Ended {
        /// Address of the queue.
        address: Address,
        /// Name of the group.
        group: GroupName,
        /// At least one run of messages, and how their deliveries have ended.
        items: Vec<(Excerpt, End)>,
    },
    /// A seek, a purge or a removal has ended all leases of a group.
    Revoked {
        /// Address of the queue.
        address: Address,
        /// Name of the group. It may not exist any more.
        group: GroupName,
    },
    /// Dead letters have returned to their address.
    Redriven {
        /// Address of the dead-letter queue.
        address: Address,
        /// The dead letters, as that queue had them.
        letters: Vec<Excerpt>,
    },
    /// Messages were deleted, or skipped for a group, by a named cause (promise P1). A command has
    /// one also if it found none. Messages that all groups have settled go without a fact.
    Deleted(Box<Deletion>),
    /// The time has stepped, or its doubts have changed. Any deadline may have moved.
    ClockSet(Vec<Step>),
    /// Something about jobs that the leader must act on.
    Job(JobFact),
}

/// Who has asked for leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lessee {
    /// A subscription.
    Holder(Holder),
    /// A pull. Its repetition finds the same leases.
    Pull(PullId),
}

/// How a delivery has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The message is settled.
    Acknowledged {
        /// Its lease had run out before.
        is_late: bool,
    },
    /// The message came back.
    Returned {
        /// Why it did.
        cause: Cause,
        /// That was its last attempt, so it is a dead letter now.
        is_last: bool,
    },
    /// Its consumer has made it a dead letter.
    DeadLettered,
}

/// What a command or a rule has taken from one queue.
#[derive(Clone, Debug)]
pub struct Deletion {
    /// The command or rule.
    pub cause: DeletionCause,
    /// The queue as it was, with only the messages that are deleted. After a command it has its
    /// groups, which tell no more than what they wanted, and in which order.
    pub queue: Queue,
    /// The group that the cause concerns.
    pub group: Option<GroupName>,
    /// Messages that this group wanted, and will not get. Other groups may still keep them.
    pub skipped: MessageIndex,
}

impl Deletion {
    /// Nothing of `queue` so far. Cost for a command: O(messages that groups name singly).
    pub(crate) fn of(queue: &Queue, cause: DeletionCause, group: Option<&GroupName>) -> Self {
        let mut queue = queue.outline(is_command(cause));
        (queue.messages, queue.delayed) = Default::default();
        Self { cause, queue, group: group.cloned(), skipped: MessageIndex::default() }
    }

    /// Whether an operator or a client has requested it for a whole queue or group. Only such
    /// deletions can be undone from a backup.
    pub fn is_command(&self) -> bool {
        is_command(self.cause)
    }
}

fn is_command(cause: DeletionCause) -> bool {
    use DeletionCause::*;
    match cause {
        Purge | AddressRemoval | GroupRemoval | Seek | FirstGroup | MinimumAge => true,
        DeadLetterPurge => true,
        Expiry | DeadLetterExpiry | Eviction | Cancellation | Loss | Replacement => false,
    }
}

impl Fact {
    /// Number of messages that it has leased.
    pub fn leased_count(&self) -> u64 {
        if let Self::Leased { offsets, .. } = self { offsets.iter().map(count_of).sum() } else { 0 }
    }
}

impl From<Deletion> for Fact {
    fn from(mut deletion: Deletion) -> Self {
        deletion.queue.index_payloads();
        Self::Deleted(Box::new(deletion))
    }
}
