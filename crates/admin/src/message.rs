//! Single messages: where they are, and how a request names one.

use swarmmq_protocol::{
    delivery::Priority,
    id::{Address, GroupName, MessageId, Offset, ShardId},
    time::WallTime,
};

use crate::json::{names, view};

names! {
    /// Where a message is for one group.
    MessageState {
        Delayed = 0, "delayed", "it is not due yet";
        Ready = 1, "ready", "it waits for a consumer, or for a pause or limit of the group";
        Leased = 2, "leased", "a consumer holds it";
        Retrying = 3, "retrying", "it pauses before its next attempt";
        Settled = 4, "settled", "the group has settled or skipped it, or it expired for this group only";
        DeadLetter = 5, "dead_letter", "the group has given it up";
        Expired = 6, "expired", "it has expired, and is about to be removed or dead-lettered";
    }
}

view! {
    /// What one group has done with a message.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct GroupProgress {
        /// Name of the group.
        pub group: GroupName,
        /// Where the message is for it.
        pub state: MessageState,
        /// Failed attempts so far.
        pub attempts: u32,
        /// End of the pause before the next attempt.
        pub retry_at: Option<WallTime>,
        /// For a dead letter: its offset in the dead-letter queue, and the reason.
        pub dead_letter: Option<(Offset, String)>,
    }
}

view! {
    /// A message that a shard stores, in its address or as a dead letter.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StoredMessage {
        /// Its id.
        pub id: MessageId,
        /// Address that it was sent to.
        pub address: Address,
        /// Shard that has it.
        pub shard: ShardId,
        /// Offset at which the shard accepted it.
        pub accepted_as: Offset,
        /// Its present offset in the address. `None`: only dead letters of it are left.
        pub offset: Option<Offset>,
        /// Length of the sealed message.
        pub bytes: u32,
        /// When the shard stored it. For a message that was delayed: when it became due.
        pub stored_at: WallTime,
        /// Its priority.
        pub priority: Priority,
        /// When it joins the order of its address. `None`: it has.
        pub due_at: Option<WallTime>,
        /// When it expires, by its time to live or the maximum age of the address.
        pub expires_at: Option<WallTime>,
        /// The groups of the address, then the dead letters.
        pub groups: Vec<GroupProgress>,
    }
}

view! {
    /// Names a stored message, as [`StoredMessage`] has described it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct MessageRef {
        /// Its id.
        pub id: MessageId,
        /// Address that it was sent to.
        pub address: Address,
        /// Shard that has it.
        pub shard: ShardId,
        /// Offset at which the shard accepted it.
        pub accepted_as: Offset,
    }
}

impl From<StoredMessage> for MessageRef {
    fn from(StoredMessage { id, address, shard, accepted_as, .. }: StoredMessage) -> Self {
        Self { id, address, shard, accepted_as }
    }
}

/// Most messages in a [`MessagePage`].
pub const LISTED_MAX: usize = 256;

view! {
    /// Selects messages of an address in one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct MessageQuery {
        /// Address that they were sent to.
        pub address: Address,
        /// Shard to read.
        pub shard: ShardId,
        /// Where they are. None is listed as settled or expired.
        pub state: MessageState,
        /// For which group. `None`: the dead letters of all groups; and as ready, whatever is due.
        /// Delayed messages are the same for all groups.
        pub group: Option<GroupName>,
        /// Start of the page: 0 for the first one, then [`MessagePage::next_offset`].
        pub from_offset: Offset,
    }
}

view! {
    /// A message in a [`MessagePage`], without its content.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ListedMessage {
        /// Its id.
        pub id: MessageId,
        /// Its offset: among the delayed messages, the dead letters or the others.
        pub offset: Offset,
        /// Where a peek finds it there. That is earlier if it was redriven and is stored twice.
        pub content_at: Offset,
        /// Offset at which the shard accepted it.
        pub accepted_as: Offset,
        /// Length of the sealed message.
        pub bytes: u32,
        /// When it was stored, became due, or was given up.
        pub since: WallTime,
        /// When it joins the order of its address. `None`: it has.
        pub due_at: Option<WallTime>,
        /// What the group has done with it. `None`: no group is concerned.
        pub progress: Option<GroupProgress>,
    }
}

view! {
    /// Response to a [`MessageQuery`].
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct MessagePage {
        /// By rising offsets. It can be empty although more follow.
        pub messages: Vec<ListedMessage>,
        /// Start of the next page. `None`: this is the last one.
        pub next_offset: Option<Offset>,
    }
}
