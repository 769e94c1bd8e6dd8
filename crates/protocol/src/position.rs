//! Where reading begins, and the position of a message, which a sink can store with its data.

use std::{fmt, str::FromStr};

use crate::{
    codec::{record, variants},
    id::{Address, Offset, ShardId},
    mac::sha256,
    time::WallTime,
};

/// Begins the text of a start that lies after a position.
const AFTER: &str = "after:";

variants! {
    /// First message that a new group receives.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum StartAt {
        /// The oldest message that is stored.
        Oldest = 1,
        /// The next message that is published.
        End = 2,
        /// The first message published at this time or later.
        Time(WallTime) = 3,
        /// The message at a [`Position`], or the one after it. Refused with `position_gone` if that
        /// history is not kept.
        Position(Mark) = 4,
    }
}

/// Where a message is stored. Its text is `ADDRESS/SHARD/OFFSET`.
///
/// In one shard, a later message has a higher offset. The offsets of one address have gaps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    /// Address of the message.
    pub address: String,
    /// Shard that stores it.
    pub shard: ShardId,
    /// Its offset there.
    pub offset: Offset,
}

/// A text is not that of a [`Position`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a position is ADDRESS/SHARD/OFFSET, such as shop.orders/8/41")]
pub struct PositionError;

impl Position {
    /// The start whose first message is this one.
    pub fn at(&self) -> StartAt {
        self.start(false)
    }

    /// The start whose first message is the next one.
    pub fn after(&self) -> StartAt {
        self.start(true)
    }

    fn start(&self, is_after: bool) -> StartAt {
        let Self { address, shard, offset } = self;
        let address_hash = hash(address);
        StartAt::Position(Mark { address_hash, shard: *shard, offset: *offset, is_after })
    }
}

/// Parses `POSITION` or `after:POSITION`.
pub fn parse_start(text: &str) -> Result<StartAt, PositionError> {
    match text.strip_prefix(AFTER) {
        Some(position) => Ok(position.parse::<Position>()?.after()),
        None => Ok(text.parse::<Position>()?.at()),
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.address, self.shard.0, self.offset.0)
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Self, PositionError> {
        let [address, shard, offset] = Vec::from_iter(text.splitn(4, '/'))[..] else {
            return Err(PositionError);
        };
        Ok(Self {
            address: Address::parse_any(address).map_err(|_| PositionError)?.to_string(),
            shard: ShardId(shard.parse().map_err(|_| PositionError)?),
            offset: Offset(offset.parse().map_err(|_| PositionError)?),
        })
    }
}

record! {
    /// A start at or after a [`Position`], as it travels to a node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Mark {
        /// The first four bytes of the SHA-256 of its address.
        pub address_hash: u32,
        /// Shard of the position.
        pub shard: ShardId,
        /// Its offset.
        pub offset: Offset,
        /// Whether the message at the position is left out.
        pub is_after: bool,
    }
}

impl Mark {
    /// Whether its position is one of `address`.
    pub fn is_of(&self, address: &Address) -> bool {
        self.address_hash == hash(address.as_str())
    }

    /// The first offset that it includes.
    pub fn first_offset(&self) -> u64 {
        self.offset.0.saturating_add(self.is_after.into())
    }
}

fn hash(address: &str) -> u32 {
    u32::from_be_bytes(*sha256(&[address.as_bytes()]).first_chunk().expect("4 of 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_as_it_is_written() {
        let position = Position { address: "a.dlq".into(), shard: ShardId(8), offset: Offset(41) };

        assert_eq!(position.to_string(), "a.dlq/8/41");
        assert_eq!(parse_start("a.dlq/8/41"), Ok(position.at()));
        assert_eq!(parse_start("after:a.dlq/8/41"), Ok(position.after()));
    }

    #[test]
    fn other_texts_are_no_positions() {
        for text in ["", "8:41", "8/41", "a/8", "a/8/41/", "a/8/-1", "a b/8/41", "after:", "/8/41"]
        {
            assert_eq!(parse_start(text), Err(PositionError), "{text}");
        }
    }
}
