//! Recovery from a lost majority: one replica continues alone after an operator has declared the
//! others lost for good.
//!
//! Every entry in its log counts as committed. If an acknowledged message still exists, it is in
//! this log. The replica then starts a new consensus group with itself as the only voter. The new
//! term is higher than any that a lost replica can have reached, and starts with an entry that no
//! other log has. Remaining replicas therefore receive a snapshot instead of continuing from their
//! own logs.

use swarmmq_protocol::{error::Code, id::Term};

use super::{
    Shard, Work,
    replica_log::{RECORD_INSTALLED, events_of},
    store::Status,
};
use crate::{
    log::Writer,
    raft::{
        consensus::{Hard, Restored},
        membership::Membership,
    },
};

/// Distance to the new term. Lost replicas may have held elections that this one has not heard of.
pub(super) const TERMS_AHEAD: u64 = 1 << 20;
/// First offset of a shard that restarts empty. It is above all lost messages, so that no consumer
/// mistakes a new message for one that it knows.
const FIRST_OFFSET_ANEW: u64 = 1 << 40;

impl Shard {
    /// Index and term of the last entry in the log.
    pub fn last_entry(&self) -> (u64, Term) {
        let last = self.group.consensus().last_index();
        (last, Term(self.store.records.term(last)))
    }

    /// Continues alone after the entry `last`, with the replicas in `left` as learners. `Err`:
    /// nothing changed.
    ///
    /// * `left`: replicas on nodes that are not lost. This one can be among them.
    /// * Repeating a successful call changes nothing and is no error.
    pub fn continue_alone(
        &mut self,
        last: (u64, Term),
        left: &[u64],
        log: &mut Writer,
        work: &mut Work,
    ) -> Result<(), Code> {
        let is_done = self.last_entry().1.0 >= last.1.0 + TERMS_AHEAD;
        if is_done {
            return Ok(());
        }
        if self.is_leader() || self.last_entry() != last {
            return Err(Code::State);
        }
        if self.store.is_stopped() || self.store.is_damaged() {
            return Err(Code::Corrupt);
        }
        // Rounds that are being written to disk belong to the old group.
        if self.group.has_unsynced_rounds() || self.store.status == Status::Recovering {
            return Err(Code::Busy);
        }
        let above = self
            .group
            .consensus()
            .entries_above(self.store.state.applied, self.store.records.applied_term());
        for entry in above.ok_or(Code::State)? {
            let place = self.store.records.place(entry.index);
            let place = place.expect("every entry that is not applied has its place");
            self.store.state.apply_entry(entry.index, events_of(&entry).as_ref(), place, |_, _| {});
        }
        self.begin_group(left);
        self.restart_from_snapshot(RECORD_INSTALLED, log, work);
        Ok(())
    }

    fn begin_group(&mut self, left: &[u64]) {
        if self.store.state.membership.is_empty() {
            self.store.state.data.next_offset = FIRST_OFFSET_ANEW;
        }
        let replica = self.group.replica();
        let follows =
            |other: &u64| *other != replica && self.store.state.membership.contains(*other);
        let learners = left.iter().copied().filter(follows).collect();
        let membership = Membership::of(vec![replica], learners);
        let index = self.group.consensus().last_index() + 1;
        let term = self.group.consensus().term().0 + TERMS_AHEAD;
        self.store.state.membership = membership.clone();
        self.store.state.applied = index;
        self.store.records.replace_state(term, None);
        self.group.start_over(Restored {
            hard: Hard { term, vote: 0, commit: index },
            snapshot_index: index,
            snapshot_term: term,
            membership,
            ..Restored::default()
        });
        self.proposals.forget_sequences();
        self.store.snapshot_receiver = None;
        self.store.repair.state_replaced(&self.store.state.data);
    }
}
