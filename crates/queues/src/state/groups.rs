//! Creates, limits, repositions and removes groups.

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    fact::{Deletion, Fact},
    outcome::Outcome,
    owner::Owner,
    settings::{Start, VersionedControls},
};

impl State {
    pub(crate) fn make_group(
        &mut self,
        (address, group): (&Address, &GroupName),
        start: Start,
        origin: (u64, Owner),
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let next_offset = self.next_offset;
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let floor = queue.start_offset(start, next_offset);
        // A further group frees no message: the others want what they did.
        if !queue.groups.is_empty() {
            queue.add_group(group, origin, floor);
            queue.raise_floor(group);
            return Outcome::Done;
        }
        // Until now the messages have waited for whichever group would come.
        let mut deletion = Deletion::of(queue, DeletionCause::FirstGroup, Some(group));
        deletion.skipped = queue.wanted_below(None, floor);
        queue.add_group(group, origin, floor);
        self.sweep(deletion, facts);
        Outcome::Done
    }

    pub(crate) fn control_group(
        &mut self,
        (address, name): (&Address, &GroupName),
        revision: u64,
        mut controls: VersionedControls,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let Some(group) = queue.groups.get_mut(name).filter(|it| it.revision == revision) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        if self.bugs.has(Bug::ExceedKeyLimit) {
            controls.controls.key_limit = controls.controls.key_limit.saturating_mul(2);
        }
        if self.bugs.has(Bug::IgnoreGroupPauses) {
            controls.controls.paused_until = WallTime(0);
        }
        if group.controls.version < controls.version {
            let old = std::mem::replace(&mut group.controls, controls);
            if old.controls.key_limit != controls.controls.key_limit {
                group.change_key_rule((&queue.messages, queue.order));
            }
        }
        Outcome::Done
    }

    pub(crate) fn remove_group(
        &mut self,
        (address, group): (&Address, &GroupName),
        revision: u64,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        if queue.groups.get(group).is_none_or(|known| known.revision > revision) {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        let mut deletion = Deletion::of(queue, DeletionCause::GroupRemoval, Some(group));
        let removed = queue.groups.remove(group).expect("looked at above");
        queue.note_leases_of(&removed);
        self.group_usages.change(removed.owner, removed.counted_bytes.0, 0);
        deletion.skipped = queue.wanted_below(Some(&removed), u64::MAX);
        let lag = deletion.skipped.len() as u64;
        debug_assert_eq!(lag, queue.lag(&removed), "a removed group skips its whole lag");
        facts.push(Fact::Revoked { address: address.clone(), group: group.clone() });
        self.sweep(deletion, facts);
        Outcome::Count(lag)
    }

    pub(crate) fn seek(
        &mut self,
        (address, name): (&Address, &GroupName),
        start: Start,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let next_offset = self.next_offset;
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let floor = queue.start_offset(start, next_offset);
        let Some(group) = queue.groups.get(name) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        let mut deletion = Deletion::of(queue, DeletionCause::Seek, Some(name));
        deletion.skipped = queue.wanted_below(Some(group), floor);
        let settled = queue.passed_over(Some(group), floor);
        let group = queue.groups.get_mut(name).expect("found above");
        let kept = self.bugs.has(Bug::SeekKeepsFailures).then(|| group.retries.split_off(&floor));
        group.seek(floor, settled);
        self.recent_acks.forget(name, group);
        if let Some(kept) = kept {
            group.retries = kept.into_iter().filter(|(offset, _)| group.wants(*offset)).collect();
            group.reindex((&queue.messages, queue.order));
        }
        let lag = queue.lag(&queue.groups[name]);
        facts.push(Fact::Revoked { address: address.clone(), group: name.clone() });
        self.sweep(deletion, facts);
        Outcome::Count(lag)
    }
}
