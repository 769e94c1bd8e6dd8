//! What `swarmmq dump` and `swarmmq load` need of a shard: all that it knows of its messages, and
//! a way to give that state to copies. Both need data format 4.

use std::time::Duration;

use swarmmq_codec::record;
use swarmmq_protocol::{
    delivery::Due,
    id::{Address, GroupName, MessageId, Offset, ShardId},
    limits::{self, DELAY_MAX},
    time::WallTime,
};

use crate::message::ListedMessage;

/// Most messages in an [`InventoryPage`] or in [`Activations`].
pub const MESSAGES_MAX: usize = 1024;
/// Longest reason of a dead letter: that of a consumer, after the shard's count of attempts.
pub const REASON_BYTES_MAX: usize = limits::REASON_BYTES_MAX + 64;

/// The delay of a message that waits for its [`Activation`].
pub const UNTIL_ACTIVATED: Due = Due::After(DELAY_MAX.saturating_sub(Duration::from_millis(1)));

record! {
    /// Selects the delayed messages, the due ones and the dead letters of an address in one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct InventoryQuery {
        /// Address that they were sent to.
        pub address: Address,
        /// Shard to read.
        pub shard: ShardId,
        /// Start of the page: 0 for the first one, then [`InventoryPage::next_offset`].
        pub from_offset: Offset,
        /// Messages that the shard has accepted from this offset on are left out.
        pub accepted_before: Option<Offset>,
    }
}

record! {
    /// A message in an [`InventoryPage`], without its content.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct InventoryItem {
        /// Where it is. It has a progress only if it is a dead letter.
        pub listed: ListedMessage,
        /// End of its own time to live.
        pub expires_at: Option<WallTime>,
        /// The offset that it had before it became due or was given up.
        pub moved_from: Option<Offset>,
        /// The groups that do not need it, as indexes into [`InventoryPage::groups`].
        pub settled_by: Vec<u32>,
    }
}

record! {
    /// Response to an [`InventoryQuery`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct InventoryPage {
        /// The groups of the address.
        pub groups: Vec<GroupName>,
        /// By rising offsets. It can be empty although more follow.
        pub items: Vec<InventoryItem> [max MESSAGES_MAX],
        /// Start of the next page. `None`: this is the last one.
        pub next_offset: Option<Offset>,
        /// The offset that the next message of the shard gets.
        pub end_offset: Offset,
    }
}

record! {
    /// Who has given a message up, and why.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct GivenUp {
        /// The group. It need not exist.
        pub group: GroupName,
        /// Its reason.
        pub reason: String [max REASON_BYTES_MAX],
        /// Its failed attempts.
        pub attempts: u32,
    }
}

record! {
    /// Ends the delay of a message, and gives it a state in the same step.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Activation {
        /// Its id.
        pub id: MessageId,
        /// Offset at which the shard accepted it.
        pub accepted_as: Offset,
        /// When it expires.
        pub expires_at: Option<WallTime>,
        /// The groups that do not get it.
        pub settled_by: Vec<GroupName>,
        /// Makes it a dead letter, which no group gets.
        pub given_up: Option<GivenUp>,
    }
}

record! {
    /// Activations in one shard. They skip messages that are not delayed, so they can be repeated.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Activations {
        /// Address of the messages.
        pub address: Address,
        /// Shard that has them.
        pub shard: ShardId,
        /// In the order in which they join the address.
        pub messages: Vec<Activation> [max MESSAGES_MAX],
    }
}
