//! Queries about jobs that wait at a leader: for a change, or for the disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::job::JobVerb;
use swarmmq_protocol::{
    id::{DedupHash, Offset},
    job::BatchId,
    principal::PrincipalName,
    time::Instant,
};
use swarmmq_replica::shard::set::ShardIndex;

use crate::{context::Context, messages::purpose::Requester};

/// Longest wait of a query. Its client repeats it, and so also learns of the changes that wake
/// none.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A request that changes nothing.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) index: ShardIndex,
    pub(super) requester: Requester,
    /// `None`: root.
    pub(super) by: Option<PrincipalName>,
    pub(super) verb: JobVerb,
    /// From then on it is answered with what there is.
    pub(super) until: Instant,
}

impl Query {
    pub(super) fn new(
        cx: &Context,
        (index, requester): (ShardIndex, Requester),
        by: Option<PrincipalName>,
        verb: JobVerb,
    ) -> Self {
        Self { index, requester, by, verb, until: cx.now.monotonic + WAIT_MAX }
    }
}

/// What in its shard makes a query try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wake {
    Record(Offset),
    Name(DedupHash),
    Batch(BatchId),
    /// Any address has ready messages.
    Ready,
    /// An address or a group was created or removed.
    Catalog,
    Disk,
}

/// The end of a wait, and a number that no other has.
type Key = (Instant, u64);

/// The queries that wait. The budgets for requests at their gateways bound them.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    all: BTreeMap<Key, (Query, Vec<Wake>)>,
    by_wake: BTreeSet<(ShardIndex, Wake, Key)>,
}

impl Waiters {
    /// Keeps a query until one of `wakes`, or until `end`.
    pub(super) fn insert(&mut self, (end, number): Key, query: Query, wakes: Vec<Wake>) {
        self.by_wake.extend(wakes.iter().map(|wake| (query.index, *wake, (end, number))));
        self.all.insert((end, number), (query, wakes));
    }

    fn remove(&mut self, key: Key) -> Query {
        let (query, wakes) = self.all.remove(&key).expect("it is listed");
        for wake in wakes {
            self.by_wake.remove(&(query.index, wake, key));
        }
        query
    }

    /// Takes those that wait for `wake` in a shard, and that `is_meant` accepts.
    pub(super) fn take(
        &mut self,
        (index, wake): (ShardIndex, Wake),
        is_meant: impl Fn(&Query) -> bool,
    ) -> Vec<Query> {
        let from = self.by_wake.range((index, wake, (Instant(0), 0))..);
        let keys = from.take_while(|it| (it.0, it.1) == (index, wake)).map(|it| it.2);
        let keys = keys.filter(|key| is_meant(&self.all[key].0));
        Vec::from_iter(keys).into_iter().map(|key| self.remove(key)).collect()
    }

    /// Takes those whose waits have ended at `now`.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Query> {
        let keys = Vec::from_iter(self.all.range(..=(now, u64::MAX)).map(|(key, _)| *key));
        keys.into_iter().map(|key| self.remove(key)).collect()
    }

    /// When the first wait ends.
    pub(super) fn next_end(&self) -> Option<Instant> {
        self.all.first_key_value().map(|((end, _), _)| *end)
    }
}
