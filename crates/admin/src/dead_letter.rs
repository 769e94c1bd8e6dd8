//! Administration requests for dead letters: list them, redrive them or remove them.
//!
//! A dead letter is identified by its shard and its offset in `ADDRESS.dlq`. Offsets are never
//! reused, so repeating a request affects no other dead letters.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, GroupName, Offset, ShardId},
    limits::{DEAD_LETTERS_MAX, REASON_BYTES_MAX},
    time::WallTime,
};

record! {
    /// Selects dead letters. An absent field does not restrict the selection.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct DeadLetterFilter {
        /// Group that gave the message up.
        pub group: Option<GroupName>,
        /// Text that the reason contains, at most 256 bytes. Case-sensitive.
        pub reason: Option<String>,
        /// Earliest time at which the message became a dead letter, by the clock of the cluster.
        pub since: Option<WallTime>,
    }
    check |filter| filter.reason.as_ref().is_none_or(|text| text.len() <= REASON_BYTES_MAX);
}

/// Whether `text` is part of `reason` and no number or word of it is cut: `exit code 1` is no part
/// of `exit code 137`.
fn contains_words(reason: &str, text: &str) -> bool {
    let is_inside = |a: Option<char>, b: Option<char>| {
        a.zip(b).is_some_and(|(a, b)| a.is_alphanumeric() && b.is_alphanumeric())
    };
    reason.match_indices(text).any(|(at, found)| {
        let (before, after) = (&reason[..at], &reason[at + found.len()..]);
        !is_inside(before.chars().next_back(), text.chars().next())
            && !is_inside(text.chars().next_back(), after.chars().next())
    })
}

impl DeadLetterFilter {
    /// Selects only what this group gave up.
    #[must_use]
    pub fn group(self, group: GroupName) -> Self {
        Self { group: Some(group), ..self }
    }

    /// Selects only dead letters whose reason contains this text.
    #[must_use]
    pub fn reason(self, text: impl Into<String>) -> Self {
        Self { reason: Some(text.into()), ..self }
    }

    /// Selects only what became a dead letter at this time or later.
    #[must_use]
    pub fn since(self, time: WallTime) -> Self {
        Self { since: Some(time), ..self }
    }

    /// Whether the filter selects a dead letter with these properties.
    pub fn selects(&self, group: &GroupName, reason: &str, dead_at: WallTime) -> bool {
        self.group.as_ref().is_none_or(|wanted| wanted == group)
            && self.reason.as_ref().is_none_or(|text| contains_words(reason, text))
            && self.since.is_none_or(|since| dead_at >= since)
    }
}

variants! {
    /// Request about the dead letters of one shard of an address.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum DeadLetterRequest {
        /// Lists dead letters page by page, in the order in which they became dead letters.
        List {
            /// Original address, without `.dlq`.
            address: Address,
            /// Shard to read.
            shard: ShardId,
            /// Selects the dead letters to list.
            filter: DeadLetterFilter,
            /// Start of the page: 0 for the first one, then [`DeadLetterPage::next_offset`].
            from_offset: Offset,
        } = 46,
        /// Returns dead letters to a group of their address, with as many attempts as new messages.
        Redrive {
            /// Original address, without `.dlq`.
            address: Address,
            /// Shard of the dead letters.
            shard: ShardId,
            /// Group that receives them. `None`: each one returns to the group that gave it up.
            to_group: Option<GroupName>,
            /// Offsets in `ADDRESS.dlq`, in the order in which the group should receive them.
            offsets: Vec<Offset> [max DEAD_LETTERS_MAX],
        } = 47,
        /// Removes dead letters for good.
        Purge {
            /// Original address, without `.dlq`.
            address: Address,
            /// Shard of the dead letters.
            shard: ShardId,
            /// Offsets in `ADDRESS.dlq`.
            offsets: Vec<Offset> [max DEAD_LETTERS_MAX],
        } = 48,
    }
}

impl DeadLetterRequest {
    /// Address and shard of the request.
    pub fn about(&self) -> (&Address, ShardId) {
        match self {
            Self::List { address, shard, .. }
            | Self::Redrive { address, shard, .. }
            | Self::Purge { address, shard, .. } => (address, *shard),
        }
    }
}

record! {
    /// One dead letter, without its payload.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct DeadLetterInfo {
        /// Offset in `ADDRESS.dlq`.
        pub offset: Offset,
        /// Offset in the original address when the message was given up.
        pub origin: Offset,
        /// Group that gave it up.
        pub group: GroupName,
        /// Reason, from the consumer or the cluster.
        pub reason: String,
        /// Number of its last lease in the group. Leases that did not fail count too.
        pub attempts: u32,
        /// Failed attempts, the last one included.
        pub failures: u32,
        /// When it became a dead letter, by the clock of the cluster.
        pub dead_at: WallTime,
        /// When it was published, by the producer's clock.
        pub published_at: WallTime,
        /// Length of the sealed message, in bytes.
        pub bytes: u32,
        /// Whether a consumer of `ADDRESS.dlq` has or may have it. Until that ends, it can be
        /// neither redriven nor removed.
        pub is_held: bool,
        /// Whether the group that gave it up was removed. It can then be redriven only to another
        /// group.
        pub is_orphaned: bool,
    }
}

record! {
    /// One page of the dead letters of a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct DeadLetterPage {
        /// Dead letters that the filter selects, at most 1,024. A page can be empty without being
        /// the last one.
        pub letters: Vec<DeadLetterInfo> [max DEAD_LETTERS_MAX],
        /// Start of the next page. `None`: this is the last one.
        pub next_offset: Option<Offset>,
        /// Lowest offset that a future dead letter can have.
        pub end_offset: Offset,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_selects_dead_letters_that_match_all_of_its_fields() {
        let group = |name| GroupName::parse(name).unwrap();
        let selects = |filter: DeadLetterFilter| {
            filter.selects(&group("till"), "10 failed attempts, the last: no stock", WallTime(50))
        };
        assert!(selects(DeadLetterFilter::default()));
        let all = DeadLetterFilter {
            group: Some(group("till")),
            reason: Some("no stock".into()),
            since: Some(WallTime(50)),
        };
        assert!(selects(all.clone()));
        assert!(!selects(DeadLetterFilter { group: Some(group("till-2")), ..all.clone() }));
        assert!(!selects(DeadLetterFilter { reason: Some("No stock".into()), ..all.clone() }));
        assert!(!selects(DeadLetterFilter { since: Some(WallTime(51)), ..all }));
        let codes =
            |text| ["exit code 1", "exit code 137"].map(|reason| contains_words(reason, text));
        assert_eq!(codes("exit code 1"), [true, false]);
        assert_eq!(codes("exit code"), [true, true]);
        assert_eq!(codes("code 137"), [false, true]);
    }
}
