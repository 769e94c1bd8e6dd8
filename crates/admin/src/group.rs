//! Groups in administration: their lifetime, their consumers, and the group that fills a backlog.

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    frame::StartAt,
    id::{Address, ConsumerId, GroupName, NodeId},
    principal::Source,
    time::{WallTime, rfc3339},
};

use crate::{json::view, rate::Rate};

variants! {
    /// When a group expires by itself.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Lifetime {
        /// Never. The group keeps messages until it is removed.
        #[default]
        Permanent = 0,
        /// Soon after its last consumer has left. After a lost connection, consumers have about 20
        /// s to return.
        Temporary = 1,
        /// After this time without a consumer.
        Idle(Duration) = 2,
    }
}

view! {
    /// What holds back the deliveries of a group. The default holds back nothing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Controls {
        /// No delivery begins before this time. [`Controls::UNTIL_RESUMED`]: not by itself.
        pub paused_until: WallTime,
        /// Most messages of one key that are leased at a time. With the orders `total` and `key`
        /// one consumer has them all. 0: one with order `key`, and otherwise no limit.
        pub key_limit: u32,
        /// Limit of its deliveries. Each shard of the address has an equal part of it.
        pub rate_limit: Rate,
    }
}

impl Controls {
    /// End of a pause that only an operator ends.
    pub const UNTIL_RESUMED: WallTime = WallTime(u64::MAX);

    /// The limit per key of a group of order `total` from before data format 4, which lets messages
    /// overtake one of their key. Clients are not shown it.
    pub const KEYS_IGNORED: u32 = u32::MAX;

    /// The controls as clients and people see them.
    #[must_use]
    pub fn shown(self) -> Self {
        let key_limit = if self.key_limit == Self::KEYS_IGNORED { 0 } else { self.key_limit };
        Self { key_limit, ..self }
    }

    /// Whether the group pauses at `now`.
    pub fn is_paused(&self, now: WallTime) -> bool {
        now < self.paused_until
    }

    /// What holds the group back at `now`, one phrase for each.
    pub fn in_words(&self, now: WallTime) -> Vec<String> {
        let pause = self.is_paused(now).then(|| match self.paused_until {
            Self::UNTIL_RESUMED => "paused".to_owned(),
            until => format!("paused until {}", rfc3339(until)),
        });
        let Self { key_limit, rate_limit, .. } = self.shown();
        let per_key = (key_limit > 0).then(|| format!("at most {key_limit} in work per key"));
        let rate = rate_limit.is_limited().then(|| format!("at most {rate_limit}"));
        [pause, per_key, rate].into_iter().flatten().collect()
    }

    /// The controls after `change`, which is made at `now`.
    #[must_use]
    pub fn changed(self, change: ControlChange, now: WallTime) -> Self {
        let until = |ms| if ms == 0 { WallTime(0) } else { now.plus(Duration::from_millis(ms)) };
        Self {
            paused_until: change.pause_ms.map_or(self.paused_until, until),
            key_limit: change.key_limit.unwrap_or(self.key_limit),
            rate_limit: change.rate_limit.unwrap_or(self.rate_limit),
        }
    }
}

variants! {
    /// A bound that keeps a group from beginning new messages. It continues with those that it has
    /// begun.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum GroupLimit {
        /// It has as many leases as `consumer.max_active` allows.
        Leases = 1,
        /// As many of its keys have messages that wait behind another.
        BlockedKeys = 2,
        /// Its leases, retries, blocked keys or expired messages take all memory that they can get.
        Memory = 3,
    }
}

impl GroupLimit {
    /// Its name in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leases => "leases",
            Self::BlockedKeys => "blocked_keys",
            Self::Memory => "memory",
        }
    }

    /// Why the group begins nothing new.
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Leases => "its consumers hold as many messages as consumer.max_active allows",
            Self::BlockedKeys => "as many of its keys are blocked as consumer.max_active allows",
            Self::Memory => {
                "its leases, retries, blocked keys or expired messages take its share of the memory"
            }
        }
    }

    /// What helps.
    pub const fn action(self) -> &'static str {
        match self {
            Self::Leases | Self::BlockedKeys => {
                "let its consumers settle what they have begun, or raise `swarmmq settings set consumer.max_active=NUMBER`"
            }
            Self::Memory => {
                "let its consumers and those of its creator's other groups settle, repair or `swarmmq message cancel` what fails, delete dead letters, let expired messages go with `swarmmq address set ADDRESS --expired drop --discard`, or give the nodes more memory"
            }
        }
    }
}

swarmmq_codec::record! {
    /// A change of the [`Controls`] of a group. Absent ones stay as they are.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ControlChange {
        /// Length of a pause from now, in milliseconds. 0: the group resumes. `u64::MAX`: it pauses
        /// until then.
        pub pause_ms: Option<u64>,
        /// See [`Controls::key_limit`].
        pub key_limit: Option<u32>,
        /// See [`Controls::rate_limit`].
        pub rate_limit: Option<Rate>,
        /// When it expires by itself. An idle time begins anew.
        pub lifetime: Option<Lifetime>,
    }
}

variants! {
    /// Request about one group, or about the group that fills a backlog.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum GroupRequest {
        /// Creates a group before its first consumer. A group that exists with the same lifetime
        /// does not change.
        Create {
            /// Address of the group. It is created if it does not exist.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// First message of the group. `None`: the cluster decides. Refused if the group
            /// exists.
            start: Option<StartAt>,
            /// When the group expires by itself.
            lifetime: Lifetime,
        } = 42,
        /// Lists the consumers of a group on all nodes.
        Consumers {
            /// Address of the group.
            address: Address,
            /// Name of the group.
            group: GroupName,
        } = 43,
        /// Asks how full the backlog of an address is, and which group keeps its messages.
        Backlog {
            /// Address to check.
            address: Address,
        } = 44,
        /// Pauses, resumes or limits a group. It is answered when all shards follow the change.
        Control {
            /// Address of the group.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// What changes.
            change: ControlChange,
        } = 45,
    }
}

record! {
    /// Says that a consumer has died, and that none of its jobs runs any more.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct DeathReport {
        /// An address from which it has held messages.
        pub address: Address,
        /// Its group.
        pub group: GroupName,
        /// The consumer.
        pub consumer: ConsumerId,
        /// What its id was [made from](swarmmq_protocol::mac::consumer_of).
        pub secret: u128,
        /// Whether it has run several jobs, at all its addresses together.
        pub is_shared: bool,
    }
}

record! {
    /// One consumer of a group.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ConsumerInfo {
        /// Principal that the consumer authenticated as.
        pub principal: String,
        /// Source address of its connection.
        pub source: Source,
        /// Node that it is connected to.
        pub node: NodeId,
        /// Time when this connection subscribed.
        pub since: WallTime,
        /// Messages delivered to it and not settled.
        pub held: u64,
        /// Deliveries per 1,000 s, measured over the last 10 to 20 s.
        pub rate_thousandths: u64,
    }
}

record! {
    /// All consumers of a group, from the nodes that responded.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct GroupConsumers {
        /// Consumers, ordered by node.
        pub consumers: Vec<ConsumerInfo>,
        /// Nodes that did not respond. They may have more consumers.
        pub silent: Vec<NodeId>,
    }
}

variants! {
    /// Reason why the oldest message of a backlog is still stored.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Keeper {
        /// The address has no group, so all messages stay.
        NoGroup = 0,
        /// All groups have settled the message, but the address keeps messages for a minimum age.
        MinimumAge = 1,
        /// Most of the backlog is not due yet.
        Delay = 2,
        /// This group has not settled the message.
        Group {
            /// Name of the group.
            name: GroupName,
            /// Number of its consumers.
            consumers: u64,
            /// Whether it is the only group of the address. The messages would then stay even
            /// without it.
            is_only: bool,
        } = 3,
    }
}

record! {
    /// The fullest shard of an address, and the reason why its oldest message is still stored.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Backlog {
        /// Name of the address.
        pub address: Address,
        /// Sealed bytes in the backlog of that shard.
        pub bytes: u64,
        /// Limit of the backlog, in bytes. Publishing beyond it is refused.
        pub bytes_max: u64,
        /// Reason why the oldest message is still stored.
        pub keeper: Keeper,
        /// Messages that stay for that reason.
        pub messages: u64,
        /// When the oldest of them was published.
        pub oldest: WallTime,
    }
}

impl Backlog {
    /// Whether an operator should act: at 80 % of the limit or above.
    pub fn is_nearly_full(&self) -> bool {
        self.bytes >= self.bytes_max / 5 * 4
    }

    /// Description of the problem. The text does not change while the problem lasts.
    pub fn what(&self) -> String {
        let state = if self.bytes >= self.bytes_max { "full" } else { "nearly full" };
        let reason = match &self.keeper {
            Keeper::NoGroup => "it has no consumer group".to_owned(),
            Keeper::MinimumAge => "its messages stay for their minimum age".to_owned(),
            Keeper::Delay => "most of it is not due yet".to_owned(),
            Keeper::Group { name, consumers: 0, .. } => format!("group {name} has no consumer"),
            Keeper::Group { name, .. } => format!("group {name} consumes too slowly"),
        };
        format!("backlog of {} is {state} (limit {}): {reason}", self.address, size(self.bytes_max))
    }

    /// Size and age of the backlog, and the consequences.
    pub fn meaning(&self, now: WallTime) -> String {
        let age = age(now.since(self.oldest));
        let refused = if self.bytes >= self.bytes_max {
            "publishes to it are refused"
        } else {
            "when it is full, publishes to it are refused"
        };
        let (messages, bytes) = (grouped(self.messages), size(self.bytes));
        format!("{messages} messages wait ({bytes}), the oldest for {age}; {refused}")
    }

    /// Command that solves the problem.
    pub fn action(&self) -> String {
        let more = self.bytes.max(self.bytes_max).saturating_mul(2);
        let more = size(more).replace(" bytes", "").replace(' ', "");
        let address = &self.address;
        let cure = match &self.keeper {
            Keeper::NoGroup => format!("delete the messages: `swarmmq address purge {address}`"),
            Keeper::MinimumAge => {
                format!("lower the minimum age: `swarmmq address set {address} --min-age 0`")
            }
            Keeper::Delay => format!("wait for them: `swarmmq recv {address} --peek --delayed`"),
            // The messages of an address without groups stay for the next one.
            Keeper::Group { name, consumers: 0, is_only: true } => format!(
                "start the consumers of {name}; or delete the messages: `swarmmq group rm {address} {name}`, then `swarmmq address purge {address}`"
            ),
            Keeper::Group { name, consumers: 0, .. } => {
                format!(
                    "start the consumers of {name}, or `swarmmq group rm {address} {name}` if they are gone"
                )
            }
            Keeper::Group { name, .. } => {
                format!("check the consumers of {name}: `swarmmq group info {address} {name}`")
            }
        };
        format!(
            "{cure}; or raise the limit: `swarmmq address set {address} --backlog-bytes {more}`"
        )
    }
}

/// Formats a size such as `16 GiB`, in the largest unit that gives a whole number or at least three
/// digits.
pub fn size(bytes: u64) -> String {
    let units = ["bytes", "KiB", "MiB", "GiB"];
    let mut unit = 0;
    let mut left = bytes;
    while unit < 3 && left >= 1024 && (left.is_multiple_of(1024) || left >= 1024 * 100) {
        left /= 1024;
        unit += 1;
    }
    format!("{left} {}", units[unit])
}

/// Formats a number with separators: `1,204,311`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a number with its noun: `1 shard`, `2 shards`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats an age such as `8 days`, in the largest unit of which there are at least two.
fn age(age: Duration) -> String {
    let seconds = age.as_secs();
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let found = units.into_iter().find(|(unit, _)| seconds >= 2 * unit);
    found
        .map_or_else(|| format!("{seconds} s"), |(unit, name)| format!("{} {name}", seconds / unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, consumers: u64) -> Keeper {
        Keeper::Group { name: GroupName::parse(name).unwrap(), consumers, is_only: false }
    }

    fn backlog() -> Backlog {
        Backlog {
            address: Address::parse("shop.orders").unwrap(),
            bytes: 14 << 30,
            bytes_max: 16 << 30,
            keeper: of("a-look", 0),
            messages: 1_204_311,
            oldest: WallTime(0),
        }
    }

    #[test]
    fn a_backlog_problem_names_address_group_count_age_and_command() {
        let forgotten = backlog();
        assert!(forgotten.is_nearly_full());
        assert_eq!(
            forgotten.what(),
            "backlog of shop.orders is nearly full (limit 16 GiB): group a-look has no consumer"
        );
        assert_eq!(
            forgotten.meaning(WallTime(8 * 86_400_000)),
            "1,204,311 messages wait (14 GiB), the oldest for 8 days; when it is full, publishes to it are refused"
        );
        assert_eq!(
            forgotten.action(),
            "start the consumers of a-look, or `swarmmq group rm shop.orders a-look` if they are gone; or raise the limit: `swarmmq address set shop.orders --backlog-bytes 32GiB`"
        );
        let full = Backlog { bytes: 16 << 30, keeper: of("a-look", 2), ..backlog() };
        assert!(
            full.what().contains("is full")
                && full.what().ends_with("group a-look consumes too slowly")
        );
        let unread = Backlog { keeper: Keeper::NoGroup, ..backlog() };
        assert!(
            unread.action().starts_with("delete the messages: `swarmmq address purge shop.orders`")
        );
        assert!(!Backlog { bytes: 12 << 30, ..backlog() }.is_nearly_full());
    }

    #[test]
    fn sizes_are_formatted_in_a_form_that_the_cli_accepts() {
        let sizes = [0, 1000, 200 << 10, 204_801, 16 << 30, 1 << 20].map(size);
        assert_eq!(sizes, ["0 bytes", "1000 bytes", "200 KiB", "200 KiB", "16 GiB", "1 MiB"]);
        assert_eq!([0, 999, 1000, 1_234_567].map(grouped), ["0", "999", "1,000", "1,234,567"]);
    }
}
