//! Ids and names: nodes, shards, producers, messages, addresses and groups. Integers with different
//! meanings are different types.

use std::{fmt, sync::Arc};

use crate::{
    codec::record,
    limits::{ADDRESS_BYTES_MAX, SEGMENT_BYTES_MAX},
    split_mix::mix,
};

/// Number of a node in its cluster, 1..=65535.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u16);

/// Number of a shard. Data shards count from 0; [`ShardId::CLUSTER`] is the cluster shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

impl ShardId {
    /// The cluster shard. It holds addresses, groups and members.
    pub const CLUSTER: Self = Self(u32::MAX);
}

/// Id of a cluster: 128 random bits from `swarmmq init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

/// Id of a producer: 128 random bits, or the hash of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerId(pub u128);

/// Epoch of a producer. A higher epoch fences the lower ones at the addresses where it opens a
/// lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerEpoch(pub u64);

/// Number of a lane within one epoch of its producer. A later lane has a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId(pub u32);

impl LaneId {
    /// Lanes from this one on carry copies of stored messages, whose originals are settled next.
    /// See [`FORWARDING_OVERDRAFT_BYTES`](crate::limits::FORWARDING_OVERDRAFT_BYTES).
    pub const FIRST_FORWARDING: Self = Self(1 << 31);
}

/// Number of a message within its lane. Counts from 1 without gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence(pub u64);

/// Position of a message in its shard. It is assigned when the message is applied, counts from 0
/// and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Offset(pub u64);

/// Term of a shard's leader, as in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// Id of a key epoch of one sender: the version of the roster that began it, and 40 random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u64);

impl KeyId {
    const RANDOM_BITS: u32 = 40;
    /// The highest version that an id can have.
    pub const VERSION_MAX: u64 = u64::MAX >> Self::RANDOM_BITS;

    /// The id of an epoch that begins with the roster of this `version`.
    pub fn new(version: u64, random: u64) -> Self {
        assert!(version <= Self::VERSION_MAX, "the version fits");
        Self(version << Self::RANDOM_BITS | random & ((1 << Self::RANDOM_BITS) - 1))
    }

    /// No earlier roster than this one has the epoch.
    pub fn version(self) -> u64 {
        self.0 >> Self::RANDOM_BITS
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:010x}", self.version(), self.0 & ((1 << Self::RANDOM_BITS) - 1))
    }
}

/// Id of a consumer process: 128 bits that nobody can guess. It stays the same over reconnects, so
/// that the consumer can reclaim its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub u128);

/// Id of a pull: 128 random bits that its client chooses, and repeats if it got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PullId(pub u128);

/// Keyed hash of a message's key. Equal keys in one cluster have equal hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyHash(pub [u8; 16]);

impl Ord for KeyHash {
    /// The order of the bytes, without a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for KeyHash {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Keyed hash of the deduplication key that the application gave a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DedupHash(pub [u8; 16]);

/// How often a producer session has renewed its key, for any reason. Each session key is derived
/// from this number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRenewal(pub u32);

/// 256 random bits of one producer session. They make its session key unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Salt(pub [u8; 32]);

/// Number of a delivery of a message to one group. Counts from 1; above 1 the application may have
/// seen the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt(pub u32);

record! {
    /// Names a lane: the messages of one producer to one address, or to one part of an address with
    /// several shards. It names no shard, so it stays the same when the address moves.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct LaneName {
        /// Producer that sends the messages.
        pub producer: ProducerId,
        /// Epoch of the producer.
        pub epoch: ProducerEpoch,
        /// Number that the producer has given the lane.
        pub id: LaneId,
        /// Address that the messages are sent to.
        pub address: Address,
    }
}

impl LaneName {
    /// Id of its message with this sequence.
    #[inline]
    pub fn message(&self, sequence: Sequence) -> MessageId {
        MessageId { producer: self.producer, epoch: self.epoch, lane: self.id, sequence }
    }
}

record! {
    /// Unique id of a message. It is the same in every copy and on every node, and never changes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct MessageId {
        /// Producer that sent the message.
        pub producer: ProducerId,
        /// Epoch of the producer.
        pub epoch: ProducerEpoch,
        /// Lane of the message.
        pub lane: LaneId,
        /// Number of the message within its lane.
        pub sequence: Sequence,
    }
}

impl MessageId {
    /// Parses an id as it is displayed. `None`: any other text.
    pub fn parse(text: &str) -> Option<Self> {
        let [producer, epoch, lane, sequence] = text.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            producer: ProducerId(
                u128::from_str_radix(producer, 16).ok().filter(|_| producer.len() == 32)?,
            ),
            epoch: ProducerEpoch(epoch.parse().ok()?),
            lane: LaneId(lane.parse().ok()?),
            sequence: Sequence(sequence.parse().ok()?),
        })
    }

    /// Id of the message that is `count` later in its lane.
    #[inline]
    pub fn plus(self, count: u64) -> Self {
        Self { sequence: Sequence(self.sequence.0 + count), ..self }
    }

    /// Whether the message belongs to a sample of one in `one_in`. Zero: no sample. Clients and
    /// nodes get the same result.
    pub fn is_sampled(self, one_in: u32) -> bool {
        self.sampled(1, one_in).next().is_some()
    }

    /// Positions of the sampled ones among `count` consecutive messages that begin with this one. A
    /// lane has one at a fixed distance, from a start that looks random. Cost: O(1) for each.
    pub fn sampled(self, count: u32, one_in: u32) -> impl Iterator<Item = u32> {
        let phase = self.sequence.0.wrapping_add(mix(self.lane_hash()) >> 1);
        let past = phase.checked_rem(one_in.into());
        let first = past.map_or(count, |past| (one_in - past as u32) % one_in);
        (first..count).step_by(one_in.max(1) as usize)
    }

    fn lane_hash(self) -> u64 {
        self.producer.0 as u64 ^ self.epoch.0.rotate_left(48) ^ mix(self.lane.0.into())
    }

    fn hash(self) -> u64 {
        mix(self.lane_hash().wrapping_add(self.sequence.0))
    }

    /// Id of the first span in the trace of this message: that of its gateway.
    pub fn span_id(self) -> u64 {
        mix(self.hash()) | 1
    }

    /// Id of the trace that nodes report the steps of this message under (W3C trace context).
    pub fn trace_id(self) -> u128 {
        self.producer.0 >> 64 << 64 | u128::from(self.hash())
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}-{}-{}", self.producer.0, self.epoch.0, self.lane.0, self.sequence.0)
    }
}

impl ClusterId {
    /// The part of the id that a cluster shares with all clusters restored from its backups.
    pub fn origin(self) -> u128 {
        self.0 & u128::from(u64::MAX)
    }

    /// Id for a cluster that is restored from a backup of this one.
    pub fn restored(self, random: u64) -> Self {
        Self(u128::from(random) << 64 | self.origin())
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Reason why a text is not a valid address or group name. Nothing changed. Blame: caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// An empty text, two dots in a row, or a dot at the start or end.
    #[error("empty name or empty segment between dots")]
    EmptySegment,
    /// The text exceeds the limit.
    #[error("{length} bytes where at most {max} are allowed")]
    TooLong {
        /// Length of the text, in bytes.
        length: usize,
        /// Longest allowed length, in bytes.
        max: usize,
    },
    /// A character outside `[A-Za-z0-9_-]`.
    #[error("character {0:?} is not one of A-Z a-z 0-9 _ -")]
    Character(char),
    /// A leading `_` is reserved for the system.
    #[error("a leading _ is reserved for the system")]
    Reserved,
}

fn check_segment(segment: &str) -> Result<(), NameError> {
    if segment.is_empty() {
        return Err(NameError::EmptySegment);
    }
    if let Some(c) =
        segment.chars().find(|c| !(c.is_ascii_alphanumeric() || *c == '_' || *c == '-'))
    {
        return Err(NameError::Character(c));
    }
    if segment.len() > SEGMENT_BYTES_MAX {
        return Err(NameError::TooLong { length: segment.len(), max: SEGMENT_BYTES_MAX });
    }
    Ok(())
}

/// Address that messages are sent to: segments with dots between them, such as `shop.orders`.
/// Case-sensitive, cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(Arc<str>);

impl std::borrow::Borrow<str> for Address {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Address {
    /// Parses `text` and checks it against the grammar.
    ///
    /// Addresses whose last segment is `dlq` are valid; see [`Address::is_dead_letter`].
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text.len() > ADDRESS_BYTES_MAX {
            return Err(NameError::TooLong { length: text.len(), max: ADDRESS_BYTES_MAX });
        }
        if text.starts_with('_') {
            return Err(NameError::Reserved);
        }
        text.split('.').try_for_each(check_segment)?;
        Ok(Self(text.into()))
    }

    /// Like [`Address::parse`], but also accepts the names that people cannot choose: wildcards and
    /// reply addresses.
    pub fn parse_any(text: &str) -> Result<Self, NameError> {
        let error = match Self::parse(text) {
            Err(error) if text.len() <= ADDRESS_BYTES_MAX => error,
            result => return result,
        };
        let address = Self(text.into());
        let base = address.base();
        let is_valid = match (base.wildcard_prefix(), base.reply_parts()) {
            (Some(""), _) => true,
            (Some(prefix), None) => prefix.strip_suffix('.').is_some_and(is_sendable),
            (None, Some(ReplyParts { requester, id, service })) => {
                check_name(requester).and(check_segment(id)).is_ok() && is_sendable(service)
            }
            _ => false,
        };
        if is_valid { Ok(address) } else { Err(error) }
    }

    /// For a wildcard such as `shop.>`: the text before the `>`.
    pub fn wildcard_prefix(&self) -> Option<&str> {
        self.0.strip_suffix('>')
    }

    /// Whether this is a wildcard. It holds no messages, and new addresses below it inherit its
    /// groups.
    pub fn is_wildcard(&self) -> bool {
        self.wildcard_prefix().is_some()
    }

    /// Whether this is a wildcard that stands for `other`. It stands for no dead letters and no
    /// replies.
    pub fn matches(&self, other: &Self) -> bool {
        self.wildcard_prefix().is_some_and(|prefix| other.0.starts_with(prefix))
            && !other.is_dead_letter()
            && !other.is_reserved()
    }

    /// Whether only [`Address::parse_any`] accepts it.
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with('_') || self.0.contains('>')
    }

    /// The parts of a reply address.
    pub fn reply_parts(&self) -> Option<ReplyParts<'_>> {
        ReplyParts::of(&self.0)
    }

    /// The address whose keys seal the messages of this one: for replies that of the requests.
    pub fn keyed_as(&self) -> &str {
        self.reply_parts().map_or(&self.0, |parts| parts.service)
    }

    /// The address as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is a dead-letter queue. Clients consume from it but cannot publish to it.
    pub fn is_dead_letter(&self) -> bool {
        self.0.strip_suffix("dlq").is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    /// The address whose dead letters this one holds; itself if it is no dead-letter queue.
    pub fn base(&self) -> Self {
        let base = if self.is_dead_letter() { self.0.strip_suffix(".dlq") } else { None };
        base.map_or_else(|| self.clone(), |base| Self(base.into()))
    }

    /// The dead-letter queue of this address; itself if it is one. `None` where the name would be
    /// too long.
    pub fn dead_letter(&self) -> Option<Self> {
        if self.is_dead_letter() {
            return Some(self.clone());
        }
        (self.0.len() + 4 <= ADDRESS_BYTES_MAX).then(|| Self(format!("{}.dlq", self.0).into()))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_sendable(text: &str) -> bool {
    Address::parse(text).is_ok_and(|address| !address.is_dead_letter())
}

/// The parts of a reply address: `_reply.REQUESTER.ID.SERVICE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyParts<'a> {
    /// The principal that reads it.
    pub requester: &'a str,
    /// Distinguishes the clients of that principal.
    pub id: &'a str,
    /// The address that takes the requests. Its workers write the replies.
    pub service: &'a str,
}

impl<'a> ReplyParts<'a> {
    /// The only group of every reply address.
    pub const GROUP: &'static str = "requester";

    /// Splits `address`, if it has the shape of a reply address.
    pub fn of(address: &'a str) -> Option<Self> {
        let (requester, rest) = address.strip_prefix("_reply.")?.split_once('.')?;
        let (id, service) = rest.split_once('.')?;
        Some(Self { requester, id, service })
    }

    /// The address with these parts.
    pub fn address(self) -> Result<Address, NameError> {
        let Self { requester, id, service } = self;
        check_name(requester).and(check_segment(id))?;
        Address::parse_any(&format!("_reply.{requester}.{id}.{service}"))
    }
}

/// Checks a name of one segment.
pub(crate) fn check_name(text: &str) -> Result<(), NameError> {
    if text.starts_with('_') { Err(NameError::Reserved) } else { check_segment(text) }
}

/// Name of a group of consumers of one address: segments with dots between them, together at most
/// as long as one. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupName(Arc<str>);

impl GroupName {
    /// Parses `text` and checks it against the grammar.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text.starts_with('_') {
            return Err(NameError::Reserved);
        }
        text.split('.').try_for_each(check_segment)?;
        if text.len() > SEGMENT_BYTES_MAX {
            return Err(NameError::TooLong { length: text.len(), max: SEGMENT_BYTES_MAX });
        }
        Ok(Self(text.into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Permanent name of a producer: one segment. A process that takes the name over
/// fences the process that used it before.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerName(Arc<str>);

impl ProducerName {
    /// Parses `text` and checks it against the grammar of a segment.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        check_name(text).map(|()| Self(text.into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ProducerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Name of a place whose machines can fail together, such as `eu-west-1a`. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Zone(Arc<str>);

impl Zone {
    /// What [`Zone::parse`] takes, for people. It includes every label value of Kubernetes.
    pub const RULE: &str = "1 to 63 of the characters A-Z a-z 0-9 _ - . and not `none`";

    /// Parses `text`. `None`: it breaks [`Zone::RULE`].
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
        let is_name = (1..=63).contains(&text.len()) && text.chars().all(is_allowed);
        (is_name && text != "none").then(|| Self(text.into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_the_grammar() {
        for good in ["a", "shop.orders", "A-1_b.c", "shop.orders.dlq"] {
            assert!(Address::parse(good).is_ok(), "{good}");
        }
        for (bad, why) in [
            ("", NameError::EmptySegment),
            ("a..b", NameError::EmptySegment),
            (".a", NameError::EmptySegment),
            ("_sys", NameError::Reserved),
            ("a.*", NameError::Character('*')),
            ("ä", NameError::Character('ä')),
            (&"x".repeat(65), NameError::TooLong { length: 65, max: 64 }),
        ] {
            assert_eq!(Address::parse(bad), Err(why), "{bad}");
        }
        assert!(matches!(Address::parse(&"x.".repeat(140)), Err(NameError::TooLong { .. })));
    }

    #[test]
    fn wildcards_and_reply_addresses_are_no_names_to_choose() {
        for good in [">", "shop.>", "a.b.>", "a.>.dlq", "_reply.bob.7.a.b", "_reply.bob.7.a.dlq"] {
            assert!(Address::parse(good).is_err(), "{good}");
            assert!(Address::parse_any(good).is_ok_and(|it| it.is_reserved()), "{good}");
        }
        for bad in ["shop>", ".>", "a.>.b", ">.>", "a.dlq.>", "_x.>", "_reply.b.7", "_reply.b.7.>"]
        {
            assert!(Address::parse_any(bad).is_err(), "{bad}");
        }
        let matches = |wildcard, other| {
            Address::parse_any(wildcard).unwrap().matches(&Address::parse_any(other).unwrap())
        };
        assert!(matches("shop.>", "shop.eu.orders") && matches(">", "shop"));
        for other in ["shop", "shopping.a", "shop.a.dlq", "shop.eu.>"] {
            assert!(!matches("shop.>", other), "{other}");
        }
        assert!(!matches(">", "_reply.bob.7.shop"));
    }

    #[test]
    fn a_dead_letter_queue_is_its_own_dead_letter_queue() {
        let dlq = Address::parse("shop.orders").unwrap().dead_letter().unwrap();
        assert_eq!(dlq.as_str(), "shop.orders.dlq");
        assert_eq!(dlq.dead_letter().unwrap(), dlq);
    }
}
