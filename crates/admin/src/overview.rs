//! The cluster at a glance, as the dashboard and `swarmmq top` show it. Its size does not depend on
//! the number of addresses.

use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    time::WallTime,
};

use crate::{
    history::{LinkState, Measurement},
    json::view,
    route::RouteWhy,
    status::{NodeStatus, Problem, ShardStatus},
};

/// Addresses in an overview: those whose messages have waited longest. Others are found by search.
pub const ADDRESSES_MAX: usize = 100;
/// Longest text to search for.
pub const SEARCH_BYTES_MAX: usize = 256;

view! {
    /// What one node has collected from all.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Overview {
        /// When it was made.
        pub time_ms: WallTime,
        /// The cluster.
        pub cluster: ClusterId,
        /// The node that made it.
        pub node: NodeId,
        /// All nodes that can be reached have reported recently.
        pub is_complete: bool,
        /// The problems of `status`, then broken links and groups that fall behind.
        pub findings: Vec<Problem>,
        /// The last seconds of all nodes that have reported recently.
        pub rates: Rates,
        /// The members.
        pub nodes: Vec<NodeOverview>,
        /// The data shards.
        pub shards: Vec<ShardStatus>,
        /// Names and values.
        pub settings: Vec<(String, String)>,
        /// Addresses of the cluster.
        pub address_count: u64,
        /// Those that match the search, the longest wait first.
        pub addresses: Vec<AddressOverview>,
        /// More about the address, if the search is for exactly one.
        pub details: Option<AddressDetails>,
    }
}

view! {
    /// The main figures of the cluster in one interval.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Rates {
        /// Messages confirmed to producers in 1,000 s.
        pub confirmed_millihertz: u64,
        /// Deliveries in 1,000 s.
        pub delivered_millihertz: u64,
        /// From a gateway's receipt to its confirmation. `None`: there was none.
        pub confirm_p99_us: Option<u64>,
        /// From the log to the first delivery. `None`: there was none.
        pub deliver_p99_us: Option<u64>,
        /// Age of the oldest message that a group has not settled.
        pub oldest_ms: u64,
    }
}

impl Rates {
    /// Combines one measurement of each node.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a Measurement>) -> Self {
        let (mut rates, mut all) = (Self::default(), Measurement::default());
        for one in nodes {
            let rate = |count: u64| count.saturating_mul(1_000_000) / one.interval_ms.max(1);
            rates.confirmed_millihertz =
                rates.confirmed_millihertz.saturating_add(rate(one.confirmed));
            rates.delivered_millihertz =
                rates.delivered_millihertz.saturating_add(rate(one.delivered));
            rates.oldest_ms =
                one.groups.iter().map(|group| group.lag_ms).fold(rates.oldest_ms, u64::max);
            all.confirm.merge(&one.confirm);
            all.deliver.merge(&one.deliver);
        }
        Self {
            confirm_p99_us: all.confirm.percentile_us(99),
            deliver_p99_us: all.deliver.percentile_us(99),
            ..rates
        }
    }
}

view! {
    /// One member.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NodeOverview {
        /// As `status` has it.
        pub status: NodeStatus,
        /// Where clients connect.
        pub client: String,
        /// Age of `report`. `None`: there is none.
        pub age_ms: Option<u64>,
        /// Its latest report.
        pub report: NodeReport,
    }
}

view! {
    /// What a node knows only about itself.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct NodeReport {
        /// Its last seconds.
        pub measured: Measurement,
        /// How it reaches each other node.
        pub peers: Vec<PeerOverview>,
    }
}

view! {
    /// The link and the route from one node to another.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PeerOverview {
        /// The other node.
        pub peer: NodeId,
        /// State of the direct link.
        pub link: LinkState,
        /// An operator avoids that link.
        pub is_avoided: bool,
        /// Both ends included. Empty: there is none.
        pub path: Vec<NodeId>,
        /// Cost of the path, one way.
        pub cost_us: Option<u64>,
        /// Why the path was taken.
        pub reason: RouteWhy,
        /// Time since then.
        pub since_ms: u64,
    }
}

view! {
    /// One address, over the shards whose leaders have reported it.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct AddressOverview {
        /// Its name.
        pub address: String,
        /// `total`, `key` or `none`.
        pub order: String,
        /// Stored messages.
        pub messages: u64,
        /// Their sealed bytes.
        pub bytes: u64,
        /// Messages in its dead-letter queue.
        pub dead_letters: u64,
        /// Age of its oldest message that a group has not settled.
        pub oldest_ms: u64,
        /// A shard of it has no leader that reported recently, so the figures may be too low.
        pub is_partial: bool,
        /// Its groups.
        pub group_count: u64,
        /// Those that are furthest behind.
        pub groups: Vec<GroupOverview>,
    }
}

view! {
    /// One group of an address.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct GroupOverview {
        /// Its name.
        pub group: String,
        /// Messages that it has not settled.
        pub lag: u64,
        /// There are more: counting them all would delay the node.
        pub has_more: bool,
        /// Age of the oldest of them.
        pub oldest_ms: u64,
        /// Messages that its consumers hold.
        pub held: u64,
        /// Its consumers.
        pub consumers: u64,
        /// Messages that it has dead-lettered since it was created.
        pub dead_lettered: u64,
    }
}

view! {
    /// What the page of one address shows beyond its [`AddressOverview`].
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct AddressDetails {
        /// Messages that are not due yet.
        pub delayed: u64,
        /// Each group with a pause or a limit, and those in words.
        pub controls: Vec<(String, String)>,
        /// The subscribed consumers; of each node, those that hold most.
        pub consumers: Vec<ConsumerOverview>,
        /// The most frequent reasons among the latest dead letters.
        pub reasons: Vec<ReasonOverview>,
    }
}

view! {
    /// One subscription.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ConsumerOverview {
        /// Its group.
        pub group: String,
        /// The principal that it has authenticated as.
        pub principal: String,
        /// Source address of its connection.
        pub source: String,
        /// The node that it is connected to.
        pub node: NodeId,
        /// When it has subscribed there.
        pub since_ms: WallTime,
        /// Messages that it holds.
        pub held: u64,
        /// Deliveries to it in 1,000 s.
        pub delivered_millihertz: u64,
    }
}

view! {
    /// The dead letters of one group with one reason.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ReasonOverview {
        /// The group that has given them up.
        pub group: String,
        /// As the consumer or the cluster has written it.
        pub reason: String,
        /// Their number.
        pub messages: u64,
        /// When the first became a dead letter.
        pub oldest_ms: WallTime,
        /// When the last did.
        pub newest_ms: WallTime,
    }
}
