//! Deduplication keys that applications gave their messages, with the offset of the message that
//! has each key.
//!
//! Nodes cannot verify the hash of a key, so it counts only within its address (safety rule 29).
//! An address remembers a key for its deduplication window, whatever happens to the message. No key
//! is forgotten earlier: at the limit new ones are refused. This is durable state: only `apply`
//! changes it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use swarmmq_codec::record;
use swarmmq_protocol::{
    id::{Address, DedupHash, Offset},
    time::WallTime,
};

use crate::{owner::Owner, share::Share};

record! {
    /// Limit for the keys of one publish. Its entry carries it, because `apply` cannot read the
    /// catalog.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DedupLimit {
        /// The setting `dedup.max_keys`.
        pub keys_max: u32,
        /// The producer belongs to a principal, which gets only its share of the table.
        pub has_share: bool,
    }
}

record! {
    /// One key and the message that has it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct UsedKey {
        /// When the message was stored.
        pub at: WallTime,
        /// Hash of the key.
        pub key: DedupHash,
        /// Offset of the message.
        pub offset: Offset,
        /// Whose share it counts for.
        pub owner: Owner,
    }
}

record! {
    /// The keys of one address; at least one.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Table {
        window: Duration,
        /// Keys in the order in which they were taken. They are forgotten in this order.
        taken: VecDeque<UsedKey>,
        known: BTreeMap<DedupHash, Offset> = BTreeMap::new(),
    }
}

impl Table {
    fn expiry(&self) -> Option<WallTime> {
        self.taken.front().map(|oldest| oldest.at.plus(self.window))
    }
}

record! {
    /// All deduplication keys that a shard remembers.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct DedupKeys {
        tables: BTreeMap<Address, Table>,
        /// When the oldest key of each address expires.
        expiries: BTreeSet<(WallTime, Address)> = BTreeSet::new(),
        counts: BTreeMap<Owner, u64> = BTreeMap::new(),
        total: u64 = 0,
    }
    restore |keys| {
        for (address, Table { window, taken, .. }) in std::mem::take(&mut keys.tables) {
            taken.into_iter().for_each(|taken| keys.take(&address, window, taken));
        }
    };
}

impl DedupKeys {
    /// Offset of the message to `address` with `key`.
    pub fn find(&self, address: &Address, key: &DedupHash) -> Option<Offset> {
        self.tables.get(address)?.known.get(key).copied()
    }

    /// Like [`DedupKeys::find`] after [`DedupKeys::forget`] at `time`. Cost: O(log keys).
    pub fn find_at(&self, time: WallTime, address: &Address, key: &DedupHash) -> Option<Offset> {
        let (table, offset) = (self.tables.get(address)?, self.find(address, key)?);
        let position = table.taken.binary_search_by_key(&offset, |taken| taken.offset).ok()?;
        (time < table.taken[position].at.plus(table.window)).then_some(offset)
    }

    /// The keys of `address` from this offset on, oldest first.
    pub fn since(
        &self,
        address: &Address,
        offset: Offset,
    ) -> impl ExactSizeIterator<Item = &UsedKey> {
        let taken = self.tables.get(address).map(|table| &table.taken);
        taken
            .map(|all| all.range(all.partition_point(|it| it.offset < offset)..))
            .unwrap_or_default()
    }

    /// Number of keys of one owner. `None`: of all.
    pub fn count(&self, owner: Option<Owner>) -> u64 {
        owner.map_or(self.total, |owner| self.counts.get(&owner).copied().unwrap_or(0))
    }

    /// Whether no key is remembered.
    pub fn is_empty(&self) -> bool {
        self.total == 0
    }

    /// The part that a principal has of a table with `keys_max` places. `None`: root.
    pub fn share(&self, keys_max: u32, owner: Option<Owner>) -> Share {
        Share { max: keys_max.into(), used: self.total, own: owner.map(|_| self.count(owner)) }
    }

    /// Remembers a key of an address with this `window`, unless it is known. The caller has checked
    /// the limit.
    pub fn take(&mut self, address: &Address, window: Duration, taken: UsedKey) {
        let table = self.tables.entry(address.clone()).or_insert_with(|| {
            self.expiries.insert((taken.at.plus(window), address.clone()));
            Table { window, ..Table::default() }
        });
        if table.known.contains_key(&taken.key) {
            return;
        }
        table.known.insert(taken.key, taken.offset);
        table.taken.push_back(taken);
        *self.counts.entry(taken.owner).or_default() += 1;
        self.total += 1;
    }

    /// The earliest time at which [`DedupKeys::forget`] forgets a key. Cost: O(log addresses).
    pub fn next_expiry(&self) -> Option<WallTime> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Forgets the keys whose window has ended by `time`. Cost: O(forgotten keys).
    pub(crate) fn forget(&mut self, time: WallTime) {
        while let Some((_, address)) = self.expiries.first().filter(|(at, _)| *at <= time).cloned()
        {
            let mut table = self.detach(&address).expect("every expiry has a table");
            while table.expiry().is_some_and(|at| at <= time) {
                let oldest = table.taken.pop_front().expect("it has an expiry");
                table.known.remove(&oldest.key);
                self.uncount(oldest.owner);
            }
            if table.taken.len() < table.taken.capacity() / 4 {
                table.taken.shrink_to(2 * table.taken.len());
            }
            self.attach(address, table);
        }
    }

    /// Changes the window of an address at `time`, also for the keys that it remembers then.
    pub(crate) fn set_window(&mut self, time: WallTime, address: &Address, window: Duration) {
        // A longer window must not revive keys that have expired and are still here.
        self.forget(time);
        if let Some(table) = self.detach(address) {
            self.attach(address.clone(), Table { window, ..table });
        }
    }

    /// Forgets all keys of an address. Cost: O(its keys).
    pub(crate) fn remove(&mut self, address: &Address) {
        let taken = self.detach(address).into_iter().flat_map(|table| table.taken);
        taken.for_each(|taken| self.uncount(taken.owner));
    }

    /// Follows a step of the time: `change` moves the time at which each key was taken.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        self.expiries.clear();
        for (address, mut table) in std::mem::take(&mut self.tables) {
            table.taken.iter_mut().for_each(|taken| change(&mut taken.at));
            self.attach(address, table);
        }
    }

    fn detach(&mut self, address: &Address) -> Option<Table> {
        let table = self.tables.remove(address)?;
        self.expiries.remove(&(table.expiry().expect("no table is empty"), address.clone()));
        Some(table)
    }

    fn attach(&mut self, address: Address, table: Table) {
        if let Some(expiry) = table.expiry() {
            self.expiries.insert((expiry, address.clone()));
            self.tables.insert(address, table);
        }
    }

    fn uncount(&mut self, owner: Owner) {
        let count = self.counts.get_mut(&owner).expect("every key is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&owner);
        }
        self.total -= 1;
    }

    /// All keys; those of one address oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (&Address, &UsedKey)> {
        self.tables.iter().flat_map(|(of, table)| table.taken.iter().map(move |taken| (of, taken)))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_codec::Field;

    use super::*;

    const KEY: DedupHash = DedupHash([1; 16]);
    const MINUTE: Duration = Duration::from_secs(60);

    fn at(seconds: u64) -> WallTime {
        WallTime(1_000_000_000 + seconds * 1000)
    }

    fn address(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    /// The same key in `long` for an hour, and ten seconds later in `short` for a minute.
    fn two_addresses() -> DedupKeys {
        let mut keys = DedupKeys::default();
        let taken = |n: u8| UsedKey {
            at: at(n.into()),
            key: KEY,
            offset: Offset(n.into()),
            owner: Owner([n; 6]),
        };
        keys.take(&address("long"), 60 * MINUTE, taken(0));
        keys.take(&address("short"), MINUTE, taken(10));
        keys
    }

    fn found(keys: &DedupKeys) -> [Option<u64>; 2] {
        ["long", "short"].map(|text| keys.find(&address(text), &KEY).map(|offset| offset.0))
    }

    #[test]
    fn each_address_forgets_its_keys_when_its_own_window_ends() {
        let mut keys = two_addresses();
        assert_eq!(keys.next_expiry(), Some(at(70)));
        keys.forget(at(69));
        assert_eq!(found(&keys), [Some(0), Some(10)]);
        keys.forget(at(70));
        assert_eq!((found(&keys), keys.next_expiry()), ([Some(0), None], Some(at(3600))));
        keys.forget(at(3600));
        assert_eq!(keys, DedupKeys::default());
    }

    #[test]
    fn a_new_window_holds_for_remembered_keys_and_revives_none() {
        let mut keys = two_addresses();
        keys.set_window(at(70), &address("short"), 60 * MINUTE);
        assert_eq!(found(&keys), [Some(0), None]);
        keys.set_window(at(70), &address("long"), 2 * MINUTE);
        assert_eq!(keys.next_expiry(), Some(at(120)));
    }

    #[test]
    fn a_removed_address_frees_its_places_at_once() {
        let mut keys = two_addresses();
        keys.remove(&address("short"));
        assert_eq!((keys.count(None), keys.count(Some(Owner([10; 6])))), (1, 0));
        assert_eq!(keys.next_expiry(), Some(at(3600)));
    }

    #[test]
    fn a_jump_of_the_clocks_makes_no_key_older() {
        let mut keys = two_addresses();
        keys.move_times(|time| *time = time.plus(Duration::from_secs(9_000)).min(at(9_010)));
        assert_eq!(keys.next_expiry(), Some(at(9_070)));
    }

    #[test]
    fn keys_survive_encoding_and_decoding() {
        let keys = two_addresses();
        assert_eq!(DedupKeys::from_bytes(keys.to_bytes()), Ok(keys));
    }
}
