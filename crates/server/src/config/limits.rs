//! The limits of one node that operators can change.

use serde::Deserialize;

use crate::{StartError, descriptors::CLIENTS_MAX};

/// One part in this many of the disk is reserved for settlements, unless a reserve is configured.
const RESERVE_FRACTION: u64 = 20;
/// Smallest reserve: one segment.
const RESERVE_MIB_MIN: u32 = 64;

/// The section `[limits]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    /// The limit of open files can allow fewer.
    pub(crate) client_connections: u32,
    cache_mib: u32,
    disk_reserve_mib: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { client_connections: CLIENTS_MAX, cache_mib: 48, disk_reserve_mib: None }
    }
}

impl Limits {
    pub(crate) fn checked(self) -> Result<Self, StartError> {
        let reserve = self.disk_reserve_mib.unwrap_or(RESERVE_MIB_MIN);
        for (key, value, range) in [
            ("client_connections", self.client_connections, 1..=CLIENTS_MAX),
            ("cache_mib", self.cache_mib, 16..=65_536),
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
        (self.cache_mib as usize) << 20
    }

    /// Free space below which publishes are refused, on a disk of this size.
    pub(crate) fn reserve_bytes(self, disk_bytes: u64) -> u64 {
        let default = (disk_bytes / RESERVE_FRACTION).max(u64::from(RESERVE_MIB_MIN) << 20);
        self.disk_reserve_mib.map_or(default, |mib| u64::from(mib) << 20)
    }
}
