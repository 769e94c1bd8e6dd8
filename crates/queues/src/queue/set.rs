//! The queues of a shard, with the idle ones kept apart so that lookups and periodic work do not
//! pay for them.
//!
//! Invariant: an idle queue has no messages. Which empty queues are idle is local, and no result of
//! `apply` depends on it.

use std::{
    collections::BTreeMap,
    ops::{Bound, Index},
};

use swarmmq_codec::counts::Step;
use swarmmq_protocol::id::Address;

use super::Queue;

/// Queues by address.
#[derive(Clone, Debug, Default)]
pub struct Queues {
    active: BTreeMap<Address, Box<Queue>>,
    idle: BTreeMap<Address, Box<Queue>>,
}

impl Queues {
    /// Number of queues.
    pub fn len(&self) -> usize {
        self.active.len() + self.idle.len()
    }

    /// Whether there is no queue.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The queue of `address`.
    #[inline]
    pub fn get(&self, address: &Address) -> Option<&Queue> {
        Step::Lookup.count();
        self.active.get(address).or_else(|| self.idle.get(address)).map(AsRef::as_ref)
    }

    /// Whether `address` has a queue.
    pub fn contains_key(&self, address: &Address) -> bool {
        self.get(address).is_some()
    }

    /// The queue of `address`, which is active from now on.
    #[inline]
    pub fn get_mut(&mut self, address: &Address) -> Option<&mut Queue> {
        Step::Lookup.count();
        if !self.idle.is_empty() && !self.active.contains_key(address) {
            self.active.extend(self.idle.remove_entry(address));
        }
        self.active.get_mut(address).map(AsMut::as_mut)
    }

    /// The queue of `address`, which is active from now on.
    pub fn get_or_create(
        &mut self,
        address: &Address,
        create: impl FnOnce() -> Queue,
    ) -> &mut Queue {
        let missing = || self.idle.remove(address).unwrap_or_else(|| Box::new(create()));
        self.active.entry(address.clone()).or_insert_with(missing)
    }

    pub(crate) fn remove(&mut self, address: &Address) {
        self.active.remove(address);
        self.idle.remove(address);
    }

    /// All queues, by address.
    pub fn values(&self) -> impl Iterator<Item = &Queue> + Clone {
        self.after(None)
    }

    /// The same after an address, or from the first.
    pub fn after<'a>(
        &'a self,
        last: Option<&Address>,
    ) -> impl Iterator<Item = &'a Queue> + Clone + use<'a> {
        let rest = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let [mut active, mut idle] = [&self.active, &self.idle]
            .map(|it| it.range::<Address, _>(rest).map(|it| it.1).peekable());
        std::iter::from_fn(move || {
            let first = active.next_if(|it| idle.peek().is_none_or(|of| it.address < of.address));
            first.or_else(|| idle.next()).map(AsRef::as_ref)
        })
    }

    /// All queues, which are active from now on.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.active.append(&mut self.idle);
        self.active_mut()
    }

    /// All queues with messages, and the empty ones that have changed lately, by address.
    pub fn active(&self) -> impl Iterator<Item = &Queue> {
        self.active.values().map(AsRef::as_ref)
    }

    /// Those of them whose addresses begin with `prefix`. Cost: O(log queues + these).
    pub fn active_with(&self, prefix: &str) -> impl Iterator<Item = &Queue> {
        let from = self.active.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |(it, _)| it.as_str().starts_with(prefix)).map(|(_, it)| &**it)
    }

    /// All queues in no order, for a change that leaves the idle ones idle.
    pub(crate) fn each_mut(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.active.values_mut().chain(self.idle.values_mut()).map(AsMut::as_mut)
    }

    pub(crate) fn active_mut(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.active.values_mut().map(AsMut::as_mut)
    }

    /// Sets all tallies to zero. Empty queues are idle afterwards. Cost: O(active queues).
    pub fn end_interval(&mut self) {
        for queue in self.active_mut() {
            queue.published.0 = 0;
            queue.groups.values_mut().for_each(|group| group.finished.0 = 0);
        }
        self.active.retain(|address, queue| {
            // A copy has none of the spare capacity that emptied collections keep.
            self.idle.extend((queue.count() == 0).then(|| (address.clone(), queue.clone())));
            queue.count() > 0
        });
    }

    pub(crate) fn check(&self) {
        for (address, queue) in &self.idle {
            assert!(queue.count() == 0 && !self.active.contains_key(address), "idle {address}");
        }
    }
}

impl FromIterator<Queue> for Queues {
    fn from_iter<I: IntoIterator<Item = Queue>>(queues: I) -> Self {
        let mut all = Self::default();
        for queue in queues {
            all.remove(&queue.address);
            let part = if queue.count() > 0 { &mut all.active } else { &mut all.idle };
            part.insert(queue.address.clone(), Box::new(queue));
        }
        all
    }
}

impl Index<&Address> for Queues {
    type Output = Queue;

    #[track_caller]
    fn index(&self, address: &Address) -> &Queue {
        self.get(address).expect("the queue exists")
    }
}

impl PartialEq for Queues {
    fn eq(&self, other: &Self) -> bool {
        self.values().eq(other.values())
    }
}
