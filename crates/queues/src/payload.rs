//! Where the sealed bytes of a message lie. The state holds only these positions, which are local:
//! they differ between replicas, and no result of `apply` depends on them.

use std::ops::{AddAssign, SubAssign};

use crc_fast::{CrcAlgorithm, checksum};
use swarmmq_codec::record;

record! {
    /// A position in the log: segment and byte.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct Position {
        /// Number of the segment; counts from 1, never reused.
        pub segment: u32,
        /// Byte within the segment.
        pub offset: u32,
    }
}

/// Position of a payload that this replica does not have. No segment has this number.
pub const NOWHERE: Position = Position { segment: 0, offset: 0 };

/// Content of a log segment that is still needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Messages with their payload in the segment.
    pub messages: u64,
    /// Sealed bytes of these messages.
    pub bytes: u64,
}

impl AddAssign for Live {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Live {
    fn sub_assign(&mut self, other: Self) {
        self.messages -= other.messages;
        self.bytes -= other.bytes;
    }
}

/// CRC-32C (RFC 3720) of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}
