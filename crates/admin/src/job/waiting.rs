//! What a consumer of a wildcard waits for: new addresses, and messages at those for which it has
//! no subscription.

use swarmmq_codec::record;
use swarmmq_protocol::id::{Address, ConsumerId, GroupName};

record! {
    /// Asks for a fingerprint of the addresses below a wildcard that have a group.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FingerprintQuery {
        /// The wildcard.
        pub wildcard: Address,
        /// The group.
        pub group: GroupName,
        /// While this is the fingerprint, the response waits some seconds for another one.
        pub known: Option<u64>,
    }
}

record! {
    /// Asks for the addresses below a wildcard at which a group has ready messages.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct WaitingQuery {
        /// The wildcard.
        pub wildcard: Address,
        /// The group.
        pub group: GroupName,
        /// Addresses to which this consumer has subscribed are left out.
        pub consumer: ConsumerId,
        /// The search begins after this address, and wraps around.
        pub after: Option<Address>,
        /// If there is none, the response waits some seconds for one.
        pub waits: bool,
    }
}

record! {
    /// Response to a [`WaitingQuery`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct WaitingPage {
        /// Some of those in this shard, in the order of the search.
        pub addresses: Vec<Address>,
        /// Number of the cluster's shards, each of which can have more.
        pub shards: u32,
    }
}
