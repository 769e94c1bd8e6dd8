//! The shards of a node, and which of them the next flush looks at.
//!
//! Data shards come first, in the order of their ids. The cluster's own shard is the last one.

use std::ops::{Index, IndexMut};

use swarmmq_catalog::Catalog;
use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
    limits::SHARDS_MAX,
    time::Instant,
};

use super::Shard;

/// A shard that this node has. It stays the same when shards are added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardIndex(usize);

impl ShardIndex {
    const CLUSTER: Self = Self(usize::MAX);

    /// Position among the values of all shards, of which there are `count`.
    #[inline]
    pub fn among(self, count: usize) -> usize {
        self.0.min(count - 1)
    }
}

/// All shards. [`Shards::get_mut`] marks a shard as changed, so that the next flush looks at it.
#[derive(Debug)]
pub struct Shards {
    all: Vec<Shard>,
    changed: Vec<bool>,
    /// Time at which each shard has to do something by itself, as of its latest flush. To find it
    /// out costs as much as the shard has groups.
    wakes: Vec<Option<Instant>>,
    /// Rounds so far.
    rounds: u32,
}

impl Shards {
    /// All shards count as changed.
    pub fn new(all: Vec<Shard>) -> Self {
        let (changed, wakes) = (vec![true; all.len()], vec![None; all.len()]);
        Self { all, changed, wakes, rounds: 0 }
    }

    /// Adds the data shard with the next number.
    pub fn add(&mut self, shard: Shard) -> ShardIndex {
        let at = self.all.len() - 1;
        assert_eq!(shard.id().0 as usize, at, "shards are added in the order of their numbers");
        self.all.insert(at, shard);
        self.changed.insert(at, true);
        self.wakes.insert(at, None);
        ShardIndex(at)
    }

    #[inline]
    fn position(&self, index: ShardIndex) -> usize {
        index.among(self.all.len())
    }

    /// Data shards in order, then the cluster's own.
    #[inline]
    pub fn as_slice(&self) -> &[Shard] {
        &self.all
    }

    /// Number of shards, the cluster's own included.
    #[expect(clippy::len_without_is_empty, reason = "every node has the cluster shard")]
    #[inline]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// In the order of [`Shards::as_slice`].
    #[inline]
    pub fn iter(&self) -> std::slice::Iter<'_, Shard> {
        self.all.iter()
    }

    /// Every shard, without marking any. For memory that a shard gives back.
    #[cfg(feature = "test-hooks")]
    pub fn all_quiet_mut(&mut self) -> &mut [Shard] {
        &mut self.all
    }

    /// Keeps cached payloads below the limit, and also the entries retained for lagging replicas.
    pub fn trim_caches(&mut self, bytes_max: usize) {
        self.all.iter_mut().for_each(|shard| shard.store.forget_departed());
        let cached = |shard: &Shard| shard.store.cache_bytes();
        trim(&mut self.all, bytes_max, cached, |shard, max| shard.store.shrink_cache(max));
        let retained = |shard: &Shard| shard.group.consensus().retained_bytes() as usize;
        trim(&mut self.all, bytes_max, retained, |shard, max| shard.group.shrink(max as u64));
    }

    /// What is missing from the shards here because of disk damage, as text.
    pub fn damage(&self) -> Vec<(ShardId, String)> {
        let repairing = self.all.iter().filter(|shard| shard.store.is_repairing());
        repairing.filter_map(|shard| Some((shard.id(), shard.store.lacks()?))).collect()
    }

    /// Positions of all shards, the cluster's own last.
    #[inline]
    pub fn indices(&self) -> impl DoubleEndedIterator<Item = ShardIndex> + use<> {
        self.data().chain([ShardIndex::CLUSTER])
    }

    /// Positions of the shards that hold messages.
    #[inline]
    pub fn data(&self) -> impl DoubleEndedIterator<Item = ShardIndex> + ExactSizeIterator + use<> {
        (0..self.all.len() - 1).map(ShardIndex)
    }

    /// Position of the cluster's own shard.
    #[inline]
    pub fn cluster(&self) -> ShardIndex {
        ShardIndex::CLUSTER
    }

    /// The shard with the metadata of the cluster.
    #[inline]
    pub fn cluster_shard(&self) -> &Shard {
        &self[self.cluster()]
    }

    /// The catalog, as far as this node has applied it.
    #[inline]
    pub fn catalog(&self) -> &Catalog {
        self.cluster_shard().catalog()
    }

    /// Whether this node has not caught up with the cluster shard yet. Something missing is then no
    /// proof of absence.
    #[inline]
    pub fn is_learning(&self) -> bool {
        let cluster = self.cluster_shard();
        !cluster.is_current() && cluster.store.stopped().is_none()
    }

    /// Positions of the shards that may hold `address`, according to the catalog of this node.
    pub fn holding(&self, address: &Address) -> Vec<ShardIndex> {
        let (catalog, base) = (self.cluster_shard().catalog(), address.base());
        let shards = catalog.addresses.get(&base).map(|entry| entry.shards).unwrap_or_default();
        shards.iter().filter_map(|shard| self.find(shard)).collect()
    }

    /// Position of a shard. `None`: this cluster has no such shard.
    #[inline]
    pub fn find(&self, shard: ShardId) -> Option<ShardIndex> {
        if shard == ShardId::CLUSTER {
            return Some(self.cluster());
        }
        Some(ShardIndex(shard.0 as usize)).filter(|index| index.0 < self.all.len() - 1)
    }

    /// Position of a data shard that a client names. It may have heard of a new one before this
    /// node.
    #[inline]
    pub fn find_data(&self, shard: ShardId) -> Result<ShardIndex, Code> {
        if shard.0 >= SHARDS_MAX {
            return Err(Code::WrongShard);
        }
        self.find(shard).ok_or(Code::UnknownShard)
    }

    /// A shard to be changed. The next flush looks at it.
    #[inline]
    pub fn get_mut(&mut self, index: ShardIndex) -> &mut Shard {
        self.mark(index);
        let at = self.position(index);
        &mut self.all[at]
    }

    /// A shard for a call that leaves nothing to flush, or whose result tells whether it does.
    #[inline]
    pub fn quiet_mut(&mut self, index: ShardIndex) -> &mut Shard {
        let at = self.position(index);
        &mut self.all[at]
    }

    /// The next flush looks at this shard: something outside of it has changed, for instance the
    /// credit of a consumer.
    #[inline]
    pub fn mark(&mut self, index: ShardIndex) {
        let at = self.position(index);
        self.changed[at] = true;
    }

    /// When the shard at `index` has something to do by itself, as of its latest flush.
    #[cfg(feature = "test-hooks")]
    pub fn wake_of(&self, index: ShardIndex) -> Option<Instant> {
        self.wakes[self.position(index)]
    }

    /// Marks the shards that have something to do by now.
    #[inline]
    pub fn mark_due(&mut self, now: Instant) {
        for (changed, wake) in self.changed.iter_mut().zip(&self.wakes) {
            *changed |= wake.is_some_and(|at| at <= now);
        }
    }

    /// When the first shard has something to do by itself.
    #[inline]
    pub fn next_wake(&self) -> Option<Instant> {
        self.wakes.iter().flatten().min().copied()
    }

    /// The shard at `index` was flushed.
    #[inline]
    pub fn flushed(&mut self, index: ShardIndex) {
        let at = self.position(index);
        self.wakes[at] = self.all[at].next_wake();
    }

    /// See [`RaftGroup::sleep`](crate::raft::group::RaftGroup::sleep). That leaves nothing to
    /// flush.
    pub fn sleep(&mut self, index: ShardIndex, now: Instant) {
        self.quiet_mut(index).group.sleep(now);
        self.flushed(index);
    }

    /// The order in which this round looks at shards; `None`: none has changed. Room on links
    /// goes to the shard that comes first, so each data shard is the first one in its turn. The
    /// cluster's own shard is always the last.
    #[inline]
    pub fn next_round(&mut self) -> Option<impl Iterator<Item = ShardIndex> + use<>> {
        if !self.changed.contains(&true) {
            return None;
        }
        let count = self.all.len() - 1;
        self.rounds = self.rounds.wrapping_add(1);
        // Multiples of the golden ratio reach all shards, however many rounds lie between two
        // confirmations. A plain rotation does not (Fibonacci hashing; Knuth, volume 3, 6.4).
        let fraction = u64::from(self.rounds.wrapping_mul(0x9e37_79b9));
        let first = ((fraction * count as u64) >> 32) as usize;
        Some((first..count).chain(0..first).map(ShardIndex).chain([ShardIndex::CLUSTER]))
    }

    /// Whether the shard has changed since this was last asked.
    #[inline]
    pub fn take_changed(&mut self, index: ShardIndex) -> bool {
        let at = self.position(index);
        std::mem::take(&mut self.changed[at])
    }
}

impl<'a> IntoIterator for &'a Shards {
    type Item = &'a Shard;
    type IntoIter = std::slice::Iter<'a, Shard>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.all.iter()
    }
}

impl Index<ShardIndex> for Shards {
    type Output = Shard;

    #[inline]
    fn index(&self, index: ShardIndex) -> &Shard {
        &self.all[self.position(index)]
    }
}

/// Shrinks the shard that uses most by half, until all use at most `bytes_max` together or nothing
/// shrinks further.
fn trim(
    shards: &mut [Shard],
    bytes_max: usize,
    bytes: fn(&Shard) -> usize,
    shrink: fn(&mut Shard, usize),
) {
    let mut total: usize = shards.iter().map(bytes).sum();
    while total > bytes_max {
        let largest = shards.iter_mut().max_by_key(|shard| bytes(shard)).expect("there are shards");
        let before = bytes(largest);
        shrink(largest, before / 2);
        let gone = before - bytes(largest);
        if gone == 0 {
            return;
        }
        total -= gone;
    }
}

/// One value for each shard.
#[derive(Clone, Debug)]
pub struct PerShard<T>(Vec<T>);

impl<T: Clone> PerShard<T> {
    /// Gives `value` to each of that many `shards`.
    pub fn new(value: T, shards: usize) -> Self {
        Self(vec![value; shards])
    }

    /// Adds the value of a new data shard.
    pub fn add(&mut self, value: T) {
        self.0.insert(self.0.len() - 1, value);
    }
}

impl<T> Index<ShardIndex> for PerShard<T> {
    type Output = T;

    #[inline]
    fn index(&self, index: ShardIndex) -> &T {
        &self.0[index.among(self.0.len())]
    }
}

impl<T> IndexMut<ShardIndex> for PerShard<T> {
    fn index_mut(&mut self, index: ShardIndex) -> &mut T {
        let at = index.among(self.0.len());
        &mut self.0[at]
    }
}

/// Tests name shards by number.
#[cfg(feature = "test-hooks")]
mod by_number {
    use super::*;

    impl Index<usize> for Shards {
        type Output = Shard;

        fn index(&self, index: usize) -> &Shard {
            &self.all[index]
        }
    }

    impl IndexMut<usize> for Shards {
        fn index_mut(&mut self, index: usize) -> &mut Shard {
            self.changed[index] = true;
            &mut self.all[index]
        }
    }

    impl<T> Index<usize> for PerShard<T> {
        type Output = T;

        fn index(&self, index: usize) -> &T {
            &self.0[index]
        }
    }

    impl From<usize> for ShardIndex {
        fn from(index: usize) -> Self {
            Self(index)
        }
    }
}
