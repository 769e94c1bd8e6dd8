//! Bounds the memory of all client connections together: output that clients do not read, and
//! frames that they do not finish.
//!
//! Nothing is refused below the limit. Beyond it, the principal that holds most loses its fullest
//! connection, so no principal suffers from one that holds more. Source: "longest queue drop" in
//! B. Suter and others, "Design considerations for supporting TCP with per-flow queueing", 1998.

use std::collections::BTreeMap;

/// Buffers count in whole units of this size, so that the small ones cost no bookkeeping.
pub(crate) const UNIT_BYTES: usize = 16 << 10;

/// The connections that hold at least one unit.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    /// Principal and bytes, by connection.
    held: BTreeMap<usize, (String, usize)>,
    total_bytes: usize,
}

impl Buffers {
    /// Sets what a connection holds. `principal` is asked if it held nothing before.
    pub(crate) fn set(
        &mut self,
        connection: usize,
        bytes: usize,
        principal: impl FnOnce() -> String,
    ) {
        let before = self.held.remove(&connection);
        self.total_bytes =
            self.total_bytes + bytes - before.as_ref().map_or(0, |(_, bytes)| *bytes);
        if bytes > 0 {
            self.held.insert(connection, (before.map_or_else(principal, |(name, _)| name), bytes));
        }
    }

    pub(crate) fn holders(&self) -> Vec<usize> {
        self.held.keys().copied().collect()
    }

    /// The connection to close, and its principal, if all together hold more than `bytes_max`.
    /// Cost: O(connections that hold something) in that case.
    pub(crate) fn victim(&self, bytes_max: usize) -> Option<(usize, &str)> {
        if self.total_bytes <= bytes_max {
            return None;
        }
        let mut sums: BTreeMap<&str, usize> = BTreeMap::new();
        self.held.values().for_each(|(name, bytes)| *sums.entry(name).or_default() += bytes);
        let fullest = self.held.iter().max_by_key(|(_, (name, bytes))| (sums[&name[..]], *bytes));
        fullest.map(|(connection, (name, _))| (*connection, &name[..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_principal_that_holds_most_loses_its_fullest_connection() {
        let mut buffers = Buffers::default();
        for (connection, name, bytes) in [(1, "bob", 40), (2, "eve", 25), (3, "eve", 35)] {
            buffers.set(connection, bytes, || name.to_owned());
        }
        assert_eq!([100, 99].map(|max| buffers.victim(max)), [None, Some((3, "eve"))]);
        buffers.set(3, 0, String::new);
        buffers.set(2, 60, String::new);
        assert_eq!([100, 99].map(|max| buffers.victim(max)), [None, Some((2, "eve"))]);
    }
}
