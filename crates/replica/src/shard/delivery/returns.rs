//! Messages that the leader takes back from their consumers, on their way into the log.
//!
//! A run of leases begins at the cost of one, but every replica puts their messages back one by
//! one. So each principal has only a few uncommitted returns in a shard, and its groups take turns
//! (promise P4). Subscribers get nothing while returns of their group wait, so that no newer
//! message passes those. Pulls are served, as they are beside a lost consumer.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use swarmmq_protocol::id::Attempt;
use swarmmq_queues::{
    event::Event,
    lease::{Cause, Returned},
    owner::Owner,
    state::State,
};

use super::{GroupKey, Needs};
use crate::shard::Ticket;

/// Most uncommitted returns of one principal: some 5 ms of a replica's step.
const RETURNS_MAX: usize = 1024;

/// Leases that end alike.
#[derive(Clone, Debug)]
pub(super) struct ReturnedRun {
    pub(super) offsets: Range<u64>,
    pub(super) attempt: Attempt,
    pub(super) cause: Cause,
}

/// What one group has not proposed yet.
#[derive(Debug, Default)]
struct Backlog {
    runs: VecDeque<ReturnedRun>,
    /// Events that follow the runs.
    behind: Vec<(Event, Option<Ticket>)>,
}

impl Backlog {
    fn take(&mut self, count_max: usize) -> Vec<Returned> {
        let mut items = Vec::new();
        while items.len() < count_max
            && let Some(ReturnedRun { offsets, attempt, cause }) = self.runs.front_mut()
        {
            let item =
                |offset| Returned { cause: *cause, ..Returned::unprocessed(offset, *attempt) };
            items.extend(offsets.by_ref().take(count_max - items.len()).map(item));
            if offsets.is_empty() {
                self.runs.pop_front();
            }
        }
        items
    }
}

/// The returns of one principal. Its groups wait only while it has [`RETURNS_MAX`] uncommitted.
#[derive(Debug, Default)]
struct Share {
    uncommitted: usize,
    /// Groups with a backlog, the next one first.
    rotation: VecDeque<GroupKey>,
}

/// The returns of all groups in one shard.
#[derive(Debug, Default)]
pub(super) struct Returns {
    backlogs: BTreeMap<GroupKey, Backlog>,
    shares: BTreeMap<Owner, Share>,
    /// Uncommitted events, in the order of the log: who pays for how many items, and the first.
    proposed: VecDeque<(Owner, usize, GroupKey, Returned)>,
}

impl Returns {
    /// Whether the group has returns that are not proposed yet.
    pub(super) fn has_backlog(&self, key: &GroupKey) -> bool {
        self.backlogs.contains_key(key)
    }

    /// Proposes the end of these leases, at once as far as the share of the group's owner allows.
    pub(super) fn push(
        &mut self,
        (state, key): (&State, &GroupKey),
        runs: Vec<ReturnedRun>,
        needs: &mut Needs,
    ) {
        if runs.is_empty() {
            return;
        }
        if let Some(backlog) = self.backlogs.get_mut(key) {
            return backlog.runs.extend(runs);
        }
        let owner = state.queues[&key.0].groups[&key.1].owner;
        self.backlogs.insert(key.clone(), Backlog { runs: runs.into(), behind: Vec::new() });
        self.shares.entry(owner).or_default().rotation.push_back(key.clone());
        self.propose(owner, needs);
    }

    /// Proposes `event` after the present returns of the group, and before its next checkout.
    pub(super) fn push_behind(
        &mut self,
        key: &GroupKey,
        event: (Event, Option<Ticket>),
        needs: &mut Needs,
    ) {
        let backlog = self.backlogs.get_mut(key);
        backlog.map_or(&mut needs.events, |backlog| &mut backlog.behind).push(event);
    }

    /// Notes that returns of a group are committed, also those that consumers have requested.
    /// Returns the groups whose backlog has ended.
    pub(super) fn committed(
        &mut self,
        key: &GroupKey,
        items: &[Returned],
        needs: &mut Needs,
    ) -> Vec<GroupKey> {
        let lease = |it: &Returned| (it.offset, it.attempt);
        let oldest = self.proposed.front().map(|(.., of, first)| (of, lease(first)));
        if oldest.is_none() || oldest != items.first().map(|first| (key, lease(first))) {
            return Vec::new();
        }
        // Another event can begin with the same lease. Count it as the commit of this proposal.
        let (owner, count, ..) = self.proposed.pop_front().expect("looked at above");
        self.shares.get_mut(&owner).expect("it has paid").uncommitted -= count;
        self.propose(owner, needs)
    }

    fn propose(&mut self, owner: Owner, needs: &mut Needs) -> Vec<GroupKey> {
        let (share, mut done) = (self.shares.get_mut(&owner).expect("it has returns"), Vec::new());
        while share.uncommitted < RETURNS_MAX
            && let Some(key) = share.rotation.pop_front()
        {
            let backlog = self.backlogs.get_mut(&key).expect("only such a group waits");
            let items = backlog.take(RETURNS_MAX - share.uncommitted);
            if let Some(first) = items.first() {
                share.uncommitted += items.len();
                self.proposed.push_back((owner, items.len(), key.clone(), first.clone()));
                needs.give_back(&key, items);
            }
            if backlog.runs.is_empty() {
                needs.events.append(&mut backlog.behind);
                self.backlogs.remove(&key);
                done.push(key);
            } else {
                share.rotation.push_back(key);
            }
        }
        if share.uncommitted == 0 {
            self.shares.remove(&owner);
        }
        done
    }

    /// All leases of the group have ended otherwise.
    pub(super) fn revoked(&mut self, key: &GroupKey) {
        self.backlogs.get_mut(key).into_iter().for_each(|backlog| backlog.runs.clear());
    }

    /// Ends the term. Returns the tickets of the events that were not proposed.
    pub(super) fn end(self) -> impl Iterator<Item = Ticket> {
        self.backlogs.into_values().flat_map(|it| it.behind).filter_map(|(_, ticket)| ticket)
    }
}
