//! Deduplication keys: the names that applications give their messages.
//!
//! Nodes cannot verify the hash of a key, so it counts only within its address (safety rule 29).
//! No key is forgotten before the end of its [`Term`]: without memory, new ones are refused. This
//! is durable state: only `apply` changes it. `state/names.rs` follows the messages.
//!
//! A key is kept as a *stub*: the record of a message without a payload, with the hash as its key.
//! So it is packed, written, sent and found as messages are.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    delivery::Priority,
    envelope::Head,
    id::{Address, DedupHash, KeyHash, KeyId, KeyRenewal, LaneName, MessageId, Offset, Salt},
    time::WallTime,
};

use crate::{
    index::{ChunkSize, Indexed, Listing, MessageIndex},
    message::{Message, Timing},
    owner::Owner,
    usage::{MESSAGE_MEMORY_BYTES, Usage, Usages},
};

/// Where the released keys begin in the order of [`DedupKeys::since`]: behind all offsets.
const RELEASED_BEGIN: u64 = 1 << 62;

variants! {
    /// How long a key is taken.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Term {
        /// While its message is stored, also as a dead letter. It is then released.
        Stored = 1,
        /// For the window of its address, from its release.
        Window = 2,
        /// For this time, whatever becomes of its message.
        Fixed(Duration) = 3,
    }
}

record! {
    /// One key and the message that has it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct UsedKey {
        /// When its term began.
        pub at: WallTime,
        /// How long it is taken.
        pub term: Term,
        /// Hash of the key.
        pub key: DedupHash,
        /// Id of the message.
        pub id: MessageId,
        /// Offset at which the shard accepted the message.
        pub offset: Offset,
        /// Whose share it counts for.
        pub owner: Owner,
    }
}

impl UsedKey {
    /// * `term`: that of a stub without a fixed one.
    fn of(stub: &Message, term: Term) -> Self {
        let (key, at) =
            (DedupHash(stub.key.map(|key| key.0).unwrap_or_default()), stub.published_at);
        let end = stub.timing.as_ref().and_then(|timing| timing.expires_at);
        let term = end.map_or(term, |end| Term::Fixed(end.since(at)));
        Self { at, term, key, id: stub.id(), offset: stub.accepted_as, owner: stub.owner }
    }

    /// * `before`: a stub whose head it may share.
    fn stub(self, address: &Address, before: Option<&Message>) -> Message {
        let Self { at, term, key, id, offset, owner } = self;
        let shared = before.filter(|it| it.head.lane.message(id.sequence) == id);
        let head = shared.map(|it| it.head.clone()).unwrap_or_else(|| {
            let MessageId { producer, epoch, lane: id, .. } = id;
            let lane = LaneName { producer, epoch, id, address: address.clone() };
            Arc::new(Head { lane, key_id: KeyId(1), renewal: KeyRenewal(0), salt: Salt([0; 32]) })
        });
        let until =
            |time| Timing { set_at: at, expires_at: Some(at.plus(time)), ..Timing::default() };
        let timing = if let Term::Fixed(time) = term { Some(Box::new(until(time))) } else { None };
        let blank = Message::blank(offset, head, id.sequence);
        Message { key: Some(KeyHash(key.0)), published_at: at, owner, timing, ..blank }
    }

    /// A key of the [sample](Message::sample) at `offset`, for tests.
    pub fn sample(at: WallTime, key: DedupHash, offset: u64) -> Self {
        Self { at, key, ..Self::of(&Message::sample(offset), Term::Window) }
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
    /// Those with the terms `Stored` and `Fixed`, by the offsets of their messages.
    pub(crate) held: MessageIndex,
    /// The others, in the order of their release. They are forgotten in this order.
    pub(crate) released: MessageIndex,
    /// Offsets of held keys whose messages may have gone, with too many others to release at once.
    pub(crate) unchecked: Range<u64>,
}

impl Table {
    fn new(window: Duration) -> Self {
        let [held, released] = [Listing::DistinctKeys; 2].map(MessageIndex::new);
        Self { window, held, released, unchecked: 0..0 }
    }

    pub(crate) fn indexes(&self) -> [&MessageIndex; 2] {
        [&self.held, &self.released]
    }

    fn expiry(&self) -> Option<WallTime> {
        let released = self.released.first().map(|(_, it)| it.published_at.plus(self.window));
        released.into_iter().chain(self.held.by_expiry().next().map(|(at, _)| at)).min()
    }

    /// A key with the place of its stub.
    fn find(&self, key: &DedupHash) -> Option<(u64, UsedKey)> {
        [(&self.held, Term::Stored), (&self.released, Term::Window)].into_iter().find_map(
            |(all, term)| {
                let (at, stub) =
                    all.of_key((KeyHash(key.0), Priority::Normal), 0, |_| true).next()?;
                Some((at, UsedKey::of(&stub, term)))
            },
        )
    }

    fn index_of(&mut self, term: Term) -> &mut MessageIndex {
        if term == Term::Window { &mut self.released } else { &mut self.held }
    }

    fn push(&mut self, address: &Address, taken: UsedKey, size: ChunkSize, usages: &mut Usages) {
        let stubs = self.index_of(taken.term);
        // A stub at the offset of its message takes the fewest bytes.
        let at = match stubs.ends_before(taken.offset.0) {
            true => taken.offset.0,
            false => stubs.last_offset().map_or(0, |last| last + 1),
        };
        let stub = taken.stub(address, stubs.last_open());
        usages.add(taken.owner, Usage::of(&stub));
        stubs.push(at, stub, Some(size));
        usages.follow(stubs);
    }

    fn remove(&mut self, term: Term, at: u64, usages: &mut Usages) {
        let stubs = self.index_of(term);
        let stub = stubs.remove(at).expect("the caller found it");
        usages.follow(stubs);
        usages.remove(stub.owner, Usage::of(&stub));
    }

    /// Forgets the keys whose terms have ended by `time`.
    fn forget(&mut self, time: WallTime, usages: &mut Usages) {
        while let Some((_, at)) = { self.held.by_expiry().next().filter(|(end, _)| *end <= time) } {
            self.remove(Term::Stored, at, usages);
        }
        let (window, stubs) = (self.window, &mut self.released);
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

/// All deduplication keys that a shard remembers.
#[derive(Clone, Debug, Default)]
pub struct DedupKeys {
    pub(crate) tables: BTreeMap<Address, Table>,
    /// When the first term ends in each address.
    expiries: BTreeSet<(WallTime, Address)>,
    /// The tables with [`Table::unchecked`] keys.
    unchecked: BTreeSet<Address>,
    /// Local: what the keys of each principal take.
    pub(crate) usages: Usages,
    /// Local: tables that need [`DedupKeys::sweep`].
    unswept: BTreeSet<Address>,
}

impl FromIterator<(Address, Table)> for DedupKeys {
    fn from_iter<I: IntoIterator<Item = (Address, Table)>>(tables: I) -> Self {
        let mut keys = Self::default();
        for (address, table) in BTreeMap::from_iter(tables) {
            let chunks = table.indexes().into_iter().flat_map(MessageIndex::chunks);
            chunks.for_each(|chunk| keys.usages.add_chunk(chunk));
            keys.attach(address, table);
        }
        keys
    }
}

impl DedupKeys {
    /// What `address` remembers of `key`. Its term may have ended.
    pub fn find(&self, address: &Address, key: &DedupHash) -> Option<UsedKey> {
        self.tables.get(address)?.find(key).map(|(_, taken)| taken)
    }

    /// The same, if its term lasts at `time`. Cost: O(log keys).
    pub(crate) fn find_at(
        &self,
        time: WallTime,
        address: &Address,
        key: &DedupHash,
    ) -> Option<UsedKey> {
        let table = self.tables.get(address)?;
        table.find(key).map(|(_, taken)| taken).filter(|taken| match taken.term {
            Term::Fixed(term) => time < taken.at.plus(term),
            Term::Window => !table.window.is_zero() && time < taken.at.plus(table.window),
            Term::Stored => true,
        })
    }

    /// The keys of `address` from this position on, with their positions.
    pub fn since(&self, address: &Address, from: u64) -> impl Iterator<Item = (u64, UsedKey)> {
        self.tables.get(address).into_iter().flat_map(move |Table { held, released, .. }| {
            let of = |begin: u64, term| {
                move |(at, it): Indexed<'_>| (begin + at, UsedKey::of(&it, term))
            };
            let released = released.iter_from(from.saturating_sub(RELEASED_BEGIN));
            held.iter_from(from)
                .map(of(0, Term::Stored))
                .chain(released.map(of(RELEASED_BEGIN, Term::Window)))
        })
    }

    /// All keys; those of one address as [`DedupKeys::since`] has them.
    pub fn iter(&self) -> impl Iterator<Item = (&Address, UsedKey)> {
        self.tables.keys().flat_map(|of| self.since(of, 0).map(move |(_, taken)| (of, taken)))
    }

    /// Number of the keys of `address`.
    pub fn count(&self, address: &Address) -> u64 {
        self.tables.get(address).map_or(0, |it| (it.held.len() + it.released.len()) as u64)
    }

    /// Whether no key is remembered.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Remembers a key of an address with this `window`, unless it is known. With the term `Stored`
    /// its message must be behind those of all held keys.
    pub fn take(&mut self, address: &Address, window: Duration, taken: UsedKey, size: ChunkSize) {
        if self.find(address, &taken.key).is_none() {
            self.take_new(address, window, taken, size);
        }
    }

    /// The same for a key that is not known.
    pub(crate) fn take_new(
        &mut self,
        address: &Address,
        window: Duration,
        taken: UsedKey,
        size: ChunkSize,
    ) {
        // Most keys end no term, and can leave the table in its place.
        if let Some(table) = self.tables.get_mut(address).filter(|_| taken.term == Term::Stored) {
            return table.push(address, taken, size, &mut self.usages);
        }
        let mut table = self.detach(address).unwrap_or_else(|| Table::new(window));
        table.push(address, taken, size, &mut self.usages);
        self.attach(address.clone(), table);
    }

    /// Forgets `key`, if it is known.
    pub(crate) fn free(&mut self, address: &Address, key: &DedupHash) {
        if let Some((at, taken)) = self.tables.get(address).and_then(|table| table.find(key)) {
            self.change(address, |table, usages| table.remove(taken.term, at, usages));
        }
    }

    /// The key that lasts while the message is stored which was accepted at this offset.
    pub(crate) fn held_by(&self, address: &Address, accepted_as: Offset) -> Option<UsedKey> {
        let stub = self.tables.get(address)?.held.get(accepted_as.0)?;
        Some(UsedKey::of(&stub, Term::Stored)).filter(|taken| taken.term == Term::Stored)
    }

    /// Begins the window of held keys at `time`.
    pub(crate) fn release(
        &mut self,
        address: &Address,
        keys: &[UsedKey],
        time: WallTime,
        size: ChunkSize,
    ) {
        self.change(address, |table, usages| {
            for taken in keys {
                table.remove(Term::Stored, taken.offset.0, usages);
                if !table.window.is_zero() {
                    let released = UsedKey { at: time, term: Term::Window, ..*taken };
                    table.push(address, released, size, usages);
                }
            }
        });
    }

    /// Notes that any message of `address` below this offset may have gone.
    pub(crate) fn doubt_below(&mut self, address: &Address, end: u64) {
        self.change(address, |table, _| table.unchecked = 0..end);
    }

    /// An address with held keys whose messages may have gone.
    pub fn first_unchecked(&self) -> Option<&Address> {
        self.unchecked.first()
    }

    /// Whether `address` is one.
    pub(crate) fn is_unchecked(&self, address: &Address) -> bool {
        self.unchecked.contains(address)
    }

    /// The offsets of the next `count` of those keys, which the caller checks now.
    pub(crate) fn take_unchecked(&mut self, address: &Address, count: usize) -> Vec<Offset> {
        let mut next = Vec::new();
        self.change(address, |Table { held, unchecked, .. }, _| {
            let mut offsets = held.within(unchecked.clone()).map(|(at, _)| at);
            next.extend(offsets.by_ref().take(count).map(Offset));
            *unchecked = offsets.next().map_or(0..0, |start| start..unchecked.end);
        });
        next
    }

    /// The earliest time at which [`DedupKeys::forget`] forgets a key. Cost: O(log addresses).
    pub fn next_expiry(&self) -> Option<WallTime> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Forgets the keys whose terms have ended by `time`. Cost: O(forgotten keys).
    pub(crate) fn forget(&mut self, time: WallTime) {
        while let Some((_, address)) = self.expiries.first().filter(|(at, _)| *at <= time).cloned()
        {
            self.change(&address, |table, usages| table.forget(time, usages));
            let needs_sweep = self.tables.get(&address).is_some_and(|it| it.released.needs_sweep());
            self.unswept.extend(needs_sweep.then_some(address));
        }
    }

    pub(crate) fn needs_sweep(&self) -> bool {
        !self.unswept.is_empty()
    }

    /// See [`MessageIndex::sweep`].
    pub(crate) fn sweep(&mut self) {
        let Some(address) = self.unswept.pop_first() else { return };
        if self.tables.get_mut(&address).is_some_and(|table| table.released.sweep()) {
            self.unswept.insert(address);
        }
    }

    /// Changes the window of an address at `time`, also for the keys that it remembers then.
    pub(crate) fn set_window(&mut self, time: WallTime, address: &Address, window: Duration) {
        // A longer window must not revive keys that have expired and are still here.
        self.forget(time);
        self.change(address, |table, _| table.window = window);
    }

    /// Forgets all keys of an address. Cost: O(its chunks).
    pub(crate) fn remove(&mut self, address: &Address) {
        if let Some(table) = self.detach(address) {
            let chunks = table.indexes().into_iter().flat_map(MessageIndex::chunks);
            chunks.for_each(|chunk| self.usages.remove_chunk(chunk));
        }
    }

    /// Follows a step of the time: `change` moves the time at which each term began.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        let move_stub = |stub: &mut Message| {
            change(&mut stub.published_at);
            if let Some(Timing { set_at, expires_at: Some(end), .. }) = stub.timing.as_deref_mut() {
                (*set_at, *end) = (stub.published_at, stub.published_at.plus(end.since(*set_at)));
            }
        };
        for address in Vec::from_iter(self.tables.keys().cloned()) {
            self.change(&address, |table, usages| {
                for stubs in [&mut table.held, &mut table.released] {
                    stubs.change_all(move_stub);
                    usages.follow(stubs);
                }
            });
        }
    }

    /// Changes the table of `address`, if it has one, and all that follows from it.
    fn change(&mut self, address: &Address, change: impl FnOnce(&mut Table, &mut Usages)) {
        if let Some(mut table) = self.detach(address) {
            change(&mut table, &mut self.usages);
            self.attach(address.clone(), table);
        }
    }

    fn detach(&mut self, address: &Address) -> Option<Table> {
        let table = self.tables.remove(address)?;
        table.expiry().inspect(|at| _ = self.expiries.remove(&(*at, address.clone())));
        self.unchecked.remove(address);
        Some(table)
    }

    fn attach(&mut self, address: Address, table: Table) {
        if !table.held.is_empty() || !table.released.is_empty() {
            self.expiries.extend(table.expiry().map(|at| (at, address.clone())));
            self.unchecked.extend((!table.unchecked.is_empty()).then(|| address.clone()));
            self.tables.insert(address, table);
        }
    }

    /// Asserts the invariants. Cost: O(keys).
    pub(crate) fn check(&self) {
        let mut usages = Usages::default();
        for stubs in self.tables.values().flat_map(Table::indexes) {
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
            owner: Owner([n; 6]),
            ..UsedKey::sample(at(n.into()), KEY, n.into())
        };
        keys.take(&address("long"), 60 * MINUTE, taken(0), ChunkSize::default());
        keys.take(&address("short"), MINUTE, taken(10), ChunkSize::default());
        keys
    }

    fn found(keys: &DedupKeys) -> [Option<u64>; 2] {
        ["long", "short"].map(|text| keys.find(&address(text), &KEY).map(|it| it.offset.0))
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
        keys.move_times(|time| *time = time.plus(Duration::from_mins(150)).min(at(9_010)));
        assert_eq!(keys.next_expiry(), Some(at(9_070)));
    }

    #[test]
    fn packed_keys_survive_a_snapshot_and_are_forgotten_one_by_one_or_by_chunks() {
        let (mut state, a) = (crate::state::State::default(), address("a"));
        let key = |number: u64| DedupHash(u128::from(number).to_le_bytes());
        for number in 0..500 {
            let taken = UsedKey::sample(at(number), key(number), 2 * number);
            let taken = UsedKey { owner: Owner([number as u8 % 3; 6]), ..taken };
            state.dedup_keys.take(&a, MINUTE, taken, ChunkSize::for_segments(1 << 20));
        }
        let mut keys = state.reloaded().dedup_keys;
        for forgotten in [0, 1, 20, 21, 300, 499, 500] {
            keys.forget(at(59 + forgotten));
            keys.check();
            let found = |number| keys.find(&a, &key(number)).map(|it| it.offset);
            assert!((0..500).all(|it| found(it) == (it >= forgotten).then_some(Offset(2 * it))));
        }
    }
}
