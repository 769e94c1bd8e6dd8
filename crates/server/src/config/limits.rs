//! The limits of one node that operators can change.

use serde::Deserialize;

use crate::{StartError, descriptors::CLIENTS_MAX, memory};

/// One part in this many of the disk is reserved for settlements, unless a reserve is configured.
const RESERVE_FRACTION: u64 = 20;
/// Smallest reserve: one segment.
const RESERVE_MIB_MIN: u32 = 64;

/// Size of the cache, unless it is configured or the memory is small.
const CACHE_MIB: u32 = 48;
const CACHE_MIB_MIN: u32 = 16;
/// The default where an eighth of the memory is less than that. Such a node needs the rest of the
/// least cache for the publishes in flight.
const SMALL_CACHE_MIB: u64 = 4;
/// Memory of a node without messages: threads, buffers, the history.
const BASE_BYTES: u64 = 48 << 20;
const MEMORY_MIB_MIN: u32 = 64;
/// Room for the whole credit of eight consumers with default options.
const BUFFER_BYTES_MIN: u64 = 64 << 20;

/// The section `[limits]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    /// The limit of open files can allow fewer.
    pub(crate) client_connections: u32,
    cache_mib: Option<u32>,
    memory_mib: Option<u32>,
    disk_reserve_mib: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            client_connections: CLIENTS_MAX,
            cache_mib: None,
            memory_mib: None,
            disk_reserve_mib: None,
        }
    }
}

impl Limits {
    pub(crate) fn checked(self) -> Result<Self, StartError> {
        let reserve = self.disk_reserve_mib.unwrap_or(RESERVE_MIB_MIN);
        for (key, value, range) in [
            ("client_connections", self.client_connections, 1..=CLIENTS_MAX),
            ("cache_mib", self.cache_mib.unwrap_or(CACHE_MIB), CACHE_MIB_MIN..=65_536),
            ("memory_mib", self.memory_mib.unwrap_or(MEMORY_MIB_MIN), MEMORY_MIB_MIN..=1 << 30),
            ("disk_reserve_mib", reserve, RESERVE_MIB_MIN..=1 << 30),
        ] {
            if !range.contains(&value) {
                let hint = format!("use a number from {} to {}", range.start(), range.end());
                return Err(StartError::config(format!("limits.{key} is {value}"), hint));
            }
        }
        Ok(self)
    }

    /// Largest amount of payload in memory.
    pub(crate) fn cache_bytes(self) -> usize {
        self.cache_within(self.memory_bytes()) as usize
    }

    fn cache_within(self, memory_bytes: u64) -> u64 {
        let eighth_mib = (memory_bytes / 8) >> 20;
        let is_small = eighth_mib < CACHE_MIB_MIN.into();
        let default = if is_small { SMALL_CACHE_MIB } else { eighth_mib.min(CACHE_MIB.into()) };
        self.cache_mib.map_or(default, u64::from) << 20
    }

    /// Memory that the process may use. Unless it is configured, the system is asked each time.
    pub(crate) fn memory_bytes(self) -> u64 {
        let configured = self.memory_mib.map(|mib| u64::from(mib) << 20);
        configured.or_else(memory::limit_bytes).unwrap_or(u64::MAX)
    }

    /// Memory for the index of messages. Replicas that lag can take as much as the cache.
    pub(crate) fn index_bytes(self) -> u64 {
        let memory = self.memory_bytes();
        let cache = self.cache_within(memory).max(u64::from(CACHE_MIB_MIN) << 20);
        memory.saturating_sub(BASE_BYTES + 2 * cache).max(memory / 16)
    }

    /// Memory for the buffers of all client connections, beside an index of `index_bytes`.
    pub(crate) fn buffer_bytes(index_bytes: u64) -> usize {
        usize::try_from((index_bytes / 8).max(BUFFER_BYTES_MIN)).unwrap_or(usize::MAX)
    }

    /// Free space below which publishes are refused, on a disk of this size.
    pub(crate) fn reserve_bytes(self, disk_bytes: u64) -> u64 {
        let default = (disk_bytes / RESERVE_FRACTION).max(u64::from(RESERVE_MIB_MIN) << 20);
        self.disk_reserve_mib.map_or(default, |mib| u64::from(mib) << 20)
    }
}
