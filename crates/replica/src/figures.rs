//! What users feel of one address, and the bounded tables that hold it.
//!
//! What a principal causes itself is not in here: refusals, rejected deliveries, lost consumers.

use std::{cmp::Reverse, collections::BTreeMap};

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    frame::Latencies,
    id::{Address, ShardId},
};

/// Addresses that are counted apart in one shard and second.
const COUNTED_MAX: usize = 256;
/// Rows for addresses that one node reports in a second, and as many for clients.
pub const REPORTED_MAX: usize = 32;
/// Rows of a table beyond which further addresses count as the rest of their shard.
const ROWS_MAX: usize = 512;

record! {
    /// What the messages of one row have met in some time.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Figures {
        /// Confirmed messages by their latency. A message also counts in each second that it waits
        /// beyond its first.
        pub confirm: Latencies,
        /// Bytes that were published.
        pub bytes: u64,
        /// Messages that the cluster could not store, or whose outcome stayed unknown.
        pub failed: u64,
        /// First deliveries by their time since the publish.
        pub deliver: Latencies,
        /// All deliveries.
        pub leases: u64,
        /// Leases that ran out.
        pub expired: u64,
        /// Those of them that made a dead letter.
        pub dead_letters: u64,
        /// Seconds at whose end a bound kept a group from new messages. Only trials have them.
        pub limited: u64,
    }
}

impl Figures {
    /// Adds the figures of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.confirm.merge(&other.confirm);
        self.deliver.merge(&other.deliver);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.failed = self.failed.saturating_add(other.failed);
        self.leases = self.leases.saturating_add(other.leases);
        self.expired = self.expired.saturating_add(other.expired);
        self.dead_letters = self.dead_letters.saturating_add(other.dead_letters);
        self.limited = self.limited.saturating_add(other.limited);
    }

    /// Confirmed and failed messages.
    pub fn publishes(&self) -> u64 {
        self.confirm.count().saturating_add(self.failed)
    }
}

variants! {
    /// Whose figures a row has.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Row {
        /// A busy address in one shard, as nodes measure it.
        Address(ShardId, Address) = 1,
        /// All other addresses of a shard.
        Rest(ShardId) = 2,
        /// A principal, or one connection of root, by its own report. It has only `confirm`.
        Client(u64) = 3,
    }
}

impl Row {
    /// `None`: it is a client.
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Address(shard, _) | Self::Rest(shard) => Some(*shard),
            Self::Client(_) => None,
        }
    }
}

record! {
    /// The figures of some time.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Table {
        /// Beyond 512 of them, further addresses count as the rest of their shard.
        pub rows: BTreeMap<Row, Figures>,
        /// Elections after the silence of a leader.
        pub elections: u64,
    }
}

impl Table {
    /// Adds to a row, or to the rest of its shard if the table is full.
    pub fn add(&mut self, row: &Row, figures: &Figures) {
        let row = match self.rows.len() < ROWS_MAX || self.rows.contains_key(row) {
            true => Some(row.clone()),
            false => row.shard().map(Row::Rest),
        };
        row.into_iter().for_each(|row| self.rows.entry(row).or_default().merge(figures));
    }

    /// Adds all rows and elections of `other`.
    pub fn merge(&mut self, other: &Self) {
        other.rows.iter().for_each(|(row, figures)| self.add(row, figures));
        self.elections = self.elections.saturating_add(other.elections);
    }

    /// The sum of all addresses.
    pub fn total(&self) -> Figures {
        let mut total = Figures::default();
        self.rows.iter().filter(|it| it.0.shard().is_some()).for_each(|it| total.merge(it.1));
        total
    }

    /// The reports of clients.
    pub fn clients(&self) -> impl Iterator<Item = (&Row, &Latencies)> {
        self.rows.range(Row::Client(0)..).map(|(row, figures)| (row, &figures.confirm))
    }

    /// What a node reports of these counts: the busiest addresses, and the rest of each shard.
    pub fn of(counted: impl Iterator<Item = (ShardId, Counts)>) -> Self {
        let (mut table, mut named) = (Self::default(), Self::default());
        for (shard, Counts { addresses, rest }) in counted {
            for (address, figures) in addresses {
                named.add(&Row::Address(shard, address), &figures);
            }
            rest.iter().for_each(|rest| table.add(&Row::Rest(shard), rest));
        }
        let mut named = Vec::from_iter(named.rows);
        named.sort_by_cached_key(|(_, it)| Reverse(it.publishes() + it.leases + it.expired));
        for (rank, (row, figures)) in named.into_iter().enumerate() {
            let rest = row.shard().filter(|_| rank >= REPORTED_MAX).map(Row::Rest);
            table.add(&rest.unwrap_or(row), &figures);
        }
        table
    }
}

/// What a gateway or a leader has counted in one shard since its last report.
#[derive(Debug, Default)]
pub struct Counts {
    addresses: BTreeMap<Address, Figures>,
    rest: Option<Figures>,
}

impl Counts {
    /// Changes the figures of `address`.
    #[inline]
    pub fn count(&mut self, address: &Address, change: impl FnOnce(&mut Figures)) {
        let is_full = self.addresses.len() >= COUNTED_MAX;
        match self.addresses.get_mut(address) {
            Some(figures) => change(figures),
            None if is_full => change(self.rest.get_or_insert_default()),
            None => change(self.addresses.entry(address.clone()).or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_quiet_addresses_lose_no_count_and_do_not_displace_a_busy_one() {
        let (mut counts, shard) = (Counts::default(), ShardId(3));
        let address = |number| Address::parse(&format!("a{number}")).unwrap();
        for number in (0..1_000).chain([99; 10]) {
            counts.count(&address(number), |figures| figures.failed += 1);
        }
        let table = Table::of([(shard, counts)].into_iter());
        assert_eq!((table.rows.len(), table.total().failed), (REPORTED_MAX + 1, 1_010));
        assert_eq!(table.rows[&Row::Address(shard, address(99))].failed, 11);
    }
}
