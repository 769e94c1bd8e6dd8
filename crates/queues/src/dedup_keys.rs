//! Deduplication keys that applications gave their messages, with the offset of the message that
//! has each key.
//!
//! Nodes cannot verify the hash of a key, so it counts only within its address (safety rule 29).
//! An address remembers a key for its deduplication window, whatever happens to the message. No key
//! is forgotten earlier: without memory, new ones are refused. This is durable state: only `apply`
//! changes it.
//!
//! A key is kept as a *stub*: the record of a message without a payload, with the hash as its key.
//! So it is packed, written, sent and found as messages are.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use swarmmq_protocol::{
    delivery::Priority,
    envelope::Head,
    id::{
        Address, DedupHash, KeyHash, KeyId, KeyRenewal, LaneId, LaneName, Offset, ProducerEpoch,
        ProducerId, Salt, Sequence,
    },
    time::WallTime,
};

use crate::{
    index::{ChunkSize, Indexed, Listing, MessageIndex},
    message::Message,
    owner::Owner,
    usage::{MESSAGE_MEMORY_BYTES, Usage, Usages},
};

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

impl UsedKey {
    fn of((offset, stub): Indexed<'_>) -> Self {
        let key = DedupHash(stub.key.map(|key| key.0).unwrap_or_default());
        Self { at: stub.published_at, key, offset: Offset(offset), owner: stub.owner }
    }
}

/// Memory that so many keys of one address take, if they were taken in batches.
pub fn memory_bytes_of(count: u64) -> u64 {
    let open = count.min(MessageIndex::OPEN_MESSAGES_MAX as u64);
    (open * MESSAGE_MEMORY_BYTES).saturating_add((count - open).saturating_mul(80))
}

/// The keys of one address; at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) window: Duration,
    /// In the order in which the keys were taken. They are forgotten in this order.
    pub(crate) stubs: MessageIndex,
}

impl Table {
    fn expiry(&self) -> Option<WallTime> {
        self.stubs.first().map(|(_, oldest)| oldest.published_at.plus(self.window))
    }

    fn find(&self, key: &DedupHash) -> Option<UsedKey> {
        self.stubs.of_key((KeyHash(key.0), Priority::Normal), 0, |_| true).next().map(UsedKey::of)
    }

    /// Forgets the keys before the first one whose window lasts beyond `time`.
    fn forget(&mut self, time: WallTime, usages: &mut Usages) {
        let (window, stubs) = (self.window, &mut self.stubs);
        let lasts = |at: WallTime| time < at.plus(window);
        let first = stubs.scan(0, |it| lasts(it.times().1)).find(|it| lasts(it.1.published_at));
        let end = first.map_or(u64::MAX, |(offset, _)| offset);
        let mut gone = Vec::new();
        if stubs.counts_within(0..=end).any(|count| count > 1) {
            let whole = stubs.remove_chunks(|chunk| *chunk.offsets().end() < end);
            gone.extend(whole.iter().flat_map(|chunk| chunk.usages()));
        }
        stubs.remove_below(end, |_, stub| gone.push((stub.owner, Usage::of(stub))));
        usages.follow(stubs);
        gone.into_iter().for_each(|(owner, usage)| usages.remove(owner, usage));
    }
}

/// The head of the stubs of `address`. They have no use for one.
fn blank_head(address: &Address) -> Arc<Head> {
    let (producer, epoch, id) = (ProducerId(0), ProducerEpoch(1), LaneId(0));
    let lane = LaneName { producer, epoch, id, address: address.clone() };
    Arc::new(Head { lane, key_id: KeyId(1), renewal: KeyRenewal(0), salt: Salt([0; 32]) })
}

/// All deduplication keys that a shard remembers.
#[derive(Clone, Debug, Default)]
pub struct DedupKeys {
    pub(crate) tables: BTreeMap<Address, Table>,
    /// When the oldest key of each address expires.
    expiries: BTreeSet<(WallTime, Address)>,
    /// Local: what the keys of each principal take.
    pub(crate) usages: Usages,
    /// Local: tables that need [`DedupKeys::sweep`].
    unswept: BTreeSet<Address>,
}

impl FromIterator<(Address, Table)> for DedupKeys {
    fn from_iter<I: IntoIterator<Item = (Address, Table)>>(tables: I) -> Self {
        let mut keys = Self::default();
        for (address, table) in BTreeMap::from_iter(tables) {
            table.stubs.chunks().for_each(|chunk| keys.usages.add_chunk(chunk));
            keys.attach(address, table);
        }
        keys
    }
}

impl DedupKeys {
    /// Offset of the message to `address` with `key`.
    pub fn find(&self, address: &Address, key: &DedupHash) -> Option<Offset> {
        self.tables.get(address)?.find(key).map(|taken| taken.offset)
    }

    /// Like [`DedupKeys::find`] after [`DedupKeys::forget`] at `time`. Cost: O(log keys).
    pub fn find_at(&self, time: WallTime, address: &Address, key: &DedupHash) -> Option<Offset> {
        let table = self.tables.get(address)?;
        table.find(key).filter(|taken| time < taken.at.plus(table.window)).map(|it| it.offset)
    }

    /// The keys of `address` from this offset on, oldest first.
    pub fn since(&self, address: &Address, offset: Offset) -> impl Iterator<Item = UsedKey> {
        let table = self.tables.get(address).into_iter();
        table.flat_map(move |table| table.stubs.iter_from(offset.0)).map(UsedKey::of)
    }

    /// Number of the keys of `address`.
    pub fn count(&self, address: &Address) -> u64 {
        self.tables.get(address).map_or(0, |table| table.stubs.len() as u64)
    }

    /// Whether no key is remembered.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Remembers a key of an address with this `window` behind all others, unless it is known.
    pub fn take(&mut self, address: &Address, window: Duration, taken: UsedKey, size: ChunkSize) {
        if self.find(address, &taken.key).is_none() {
            let last = self.tables.get(address).and_then(|table| table.stubs.last_offset());
            let offset = last.map_or(taken.offset, |last| taken.offset.max(Offset(last + 1)));
            self.take_new(address, window, UsedKey { offset, ..taken }, size);
        }
    }

    /// The same for a key that is not known, and whose offset is higher than all others.
    pub(crate) fn take_new(
        &mut self,
        address: &Address,
        window: Duration,
        UsedKey { at, key, offset, owner }: UsedKey,
        size: ChunkSize,
    ) {
        let Table { stubs, .. } = self.tables.entry(address.clone()).or_insert_with(|| {
            self.expiries.insert((at.plus(window), address.clone()));
            Table { window, stubs: MessageIndex::new(Listing::DistinctKeys) }
        });
        let head = stubs.last_open().map_or_else(|| blank_head(address), |it| it.head.clone());
        // A sequence that rises with the offsets takes no byte.
        let blank = Message::blank(offset, head, Sequence(u64::from(offset.0 as u32)));
        let stub = Message { key: Some(KeyHash(key.0)), published_at: at, owner, ..blank };
        self.usages.add(owner, Usage::of(&stub));
        stubs.push(offset.0, stub, Some(size));
        self.usages.follow(stubs);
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
            table.forget(time, &mut self.usages);
            self.unswept.extend(table.stubs.needs_sweep().then(|| address.clone()));
            self.attach(address, table);
        }
    }

    pub(crate) fn needs_sweep(&self) -> bool {
        !self.unswept.is_empty()
    }

    /// See [`MessageIndex::sweep`].
    pub(crate) fn sweep(&mut self) {
        let Some(address) = self.unswept.pop_first() else { return };
        if self.tables.get_mut(&address).is_some_and(|table| table.stubs.sweep()) {
            self.unswept.insert(address);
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

    /// Forgets all keys of an address. Cost: O(its chunks).
    pub(crate) fn remove(&mut self, address: &Address) {
        if let Some(table) = self.detach(address) {
            table.stubs.chunks().for_each(|chunk| self.usages.remove_chunk(chunk));
        }
    }

    /// Follows a step of the time: `change` moves the time at which each key was taken.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        self.expiries.clear();
        for (address, mut table) in std::mem::take(&mut self.tables) {
            table.stubs.change_all(|stub| change(&mut stub.published_at));
            self.usages.follow(&mut table.stubs);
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

    /// All keys; those of one address oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (&Address, UsedKey)> {
        self.tables.keys().flat_map(|of| self.since(of, Offset(0)).map(move |taken| (of, taken)))
    }

    /// Asserts the invariants. Cost: O(keys).
    pub(crate) fn check(&self) {
        let mut usages = Usages::default();
        for Table { stubs, .. } in self.tables.values() {
            stubs.check();
            stubs.chunks().for_each(|chunk| usages.add_chunk(chunk));
        }
        assert_eq!(usages, self.usages, "deduplication keys counted per owner");
    }
}

#[cfg(test)]
mod tests {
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
        keys.take(&address("long"), 60 * MINUTE, taken(0), ChunkSize::default());
        keys.take(&address("short"), MINUTE, taken(10), ChunkSize::default());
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
        assert!(keys.is_empty() && keys.usages == Usages::default());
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
        let memory = |owner| keys.usages.of(owner).memory_bytes;
        assert_eq!([None, Some(Owner([10; 6]))].map(memory), [MESSAGE_MEMORY_BYTES, 0]);
        assert_eq!(keys.next_expiry(), Some(at(3600)));
    }

    #[test]
    fn a_jump_of_the_clocks_makes_no_key_older() {
        let mut keys = two_addresses();
        keys.move_times(|time| *time = time.plus(Duration::from_secs(9_000)).min(at(9_010)));
        assert_eq!(keys.next_expiry(), Some(at(9_070)));
    }

    #[test]
    fn packed_keys_survive_a_snapshot_and_are_forgotten_one_by_one_or_by_chunks() {
        let (mut state, a) = (crate::state::State::default(), address("a"));
        let key = |number: u64| DedupHash(u128::from(number).to_le_bytes());
        for number in 0..500 {
            let (offset, owner) = (Offset(2 * number), Owner([number as u8 % 3; 6]));
            let taken = UsedKey { at: at(number), key: key(number), offset, owner };
            state.dedup_keys.take(&a, MINUTE, taken, ChunkSize::for_segments(1 << 20));
        }
        let mut keys = state.reloaded().dedup_keys;
        for forgotten in [0, 1, 20, 21, 300, 499, 500] {
            keys.forget(at(59 + forgotten));
            keys.check();
            let found = |number| keys.find(&a, &key(number));
            assert!((0..500).all(|it| found(it) == (it >= forgotten).then_some(Offset(2 * it))));
        }
    }
}
