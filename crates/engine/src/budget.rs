//! What the requests of clients may hold at their gateway (promises P4 and P10).
//!
//! A request takes a [`Reservation`] from its principal's [share](Share) before anything is built.
//! Whatever is built keeps it, and gives it back by being dropped. So no path can forget that, and
//! what outlasts its connection still counts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use swarmmq_queues::share::Share;

/// What each reservation counts beside its bytes: the entries that its request has in tables.
const OVERHEAD_BYTES: u64 = 512;

/// They are apart, so that a principal can settle however much it publishes or subscribes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Budget {
    /// Publishes without a response.
    Publishes,
    /// Other requests without a response.
    Requests,
    /// Subscriptions, and pulls that may wait.
    Consumers,
}

/// One thread uses it. It is atomic only so that a node can move to that thread.
#[derive(Debug, Default)]
struct Sum {
    count: AtomicU64,
    bytes: AtomicU64,
}

impl Sum {
    fn memory_bytes(&self) -> u64 {
        self.bytes.load(Relaxed) + OVERHEAD_BYTES * self.count.load(Relaxed)
    }
}

#[derive(Debug, Default)]
struct Sums {
    all: Arc<[Sum; 3]>,
    /// `None`: of root.
    own: Option<[Sum; 3]>,
}

/// What one principal holds of each budget. The default is root's, at a node without clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Account(Arc<Sums>);

impl Account {
    /// An empty account of a principal at the same node.
    pub(crate) fn open_another(&self) -> Self {
        Self(Arc::new(Sums { all: Arc::clone(&self.0.all), own: Some(Default::default()) }))
    }

    /// Its part in a budget of `max` bytes.
    pub(crate) fn share(&self, budget: Budget, max: u64) -> Share {
        let (all, own) = (&self.0.all[budget as usize], self.own(budget));
        Share { max, used: all.memory_bytes(), own: own.map(Sum::memory_bytes) }
    }

    /// Number of its reservations, and their bytes. Root has none of its own.
    pub(crate) fn held(&self, budget: Budget) -> (u64, u64) {
        self.own(budget).map_or((0, 0), |it| (it.count.load(Relaxed), it.bytes.load(Relaxed)))
    }

    /// Takes `bytes` of a budget of `max`, unless it has its share. So it can exceed that by one
    /// request, and no request is too large for ever.
    pub(crate) fn reserve(&self, budget: Budget, max: u64, bytes: u64) -> Option<Reservation> {
        self.share(budget, max).has_capacity().then(|| {
            for sum in self.sums(budget) {
                sum.count.fetch_add(1, Relaxed);
                sum.bytes.fetch_add(bytes, Relaxed);
            }
            Reservation { account: self.clone(), budget, bytes }
        })
    }

    fn own(&self, budget: Budget) -> Option<&Sum> {
        self.0.own.as_ref().map(|sums| &sums[budget as usize])
    }

    fn sums(&self, budget: Budget) -> impl Iterator<Item = &Sum> {
        self.own(budget).into_iter().chain([&self.0.all[budget as usize]])
    }
}

/// Bytes of a budget, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    account: Account,
    budget: Budget,
    bytes: u64,
}

impl Reservation {
    /// Counts what has come with it and cannot be refused. Further requests are, if it is too much.
    pub(crate) fn grow(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.account.sums(self.budget).for_each(|sum| _ = sum.bytes.fetch_add(bytes, Relaxed));
    }

    /// Gives back bytes by which it has grown.
    pub(crate) fn shrink(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.account.sums(self.budget).for_each(|sum| _ = sum.bytes.fetch_sub(bytes, Relaxed));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for sum in self.account.sums(self.budget) {
            sum.count.fetch_sub(1, Relaxed);
            sum.bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_principal_gets_half_of_a_budget_until_it_drops_that() {
        let root = Account::default();
        let [eve, bob] = [(); 2].map(|()| root.open_another());
        let take_all = |account: &Account, budget| {
            Vec::from_iter(std::iter::from_fn(|| account.reserve(budget, 8192, 512)))
        };
        let held = [&eve, &bob, &root].map(|account| take_all(account, Budget::Requests));
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 2]);
        assert_eq!(take_all(&eve, Budget::Consumers).len(), 4);
        drop(held);
        assert_eq!(root.share(Budget::Requests, 8192).used, 0);
    }
}
