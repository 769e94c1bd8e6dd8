//! Pulled leases in the replicated state: how a pull takes them, and what a receipt can do.
//!
//! This is part of [`State::apply`]. A pulled lease has a committed deadline and no connection, so
//! no leader and no gateway has to remember anything about it (promise P2).

use swarmmq_protocol::{
    error::Code,
    frame::LeaseName,
    id::{Address, GroupName},
    range_map::push_range,
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    clock::deadline,
    event::Event,
    fact::{Fact, Lessee},
    group::{bounds::Bounds, key_rule::KeyRule, line::Rule, runs::Runs},
    lease::{Lease, ReceiptUse, Returned, Take, Tenure},
    outcome::Outcome,
    payload::NOWHERE,
};

impl State {
    /// Leases ready messages until a deadline. If leases of this pull last, it returns those.
    pub(crate) fn pull(
        &mut self,
        (address, name): (&Address, &GroupName),
        take: &Take,
        bounds: Bounds,
    ) -> Option<Fact> {
        self.plant_at_pull();
        let queue = self.queues.get_mut(address)?;
        let rule = queue.rule_of(name, bounds, &self.group_usages)?;
        let group = queue.groups.get_mut(name)?;
        let mut offsets = Vec::new();
        for offset in group.pulled_by(take.pull) {
            group.repeat(offset);
            push_range(&mut offsets, offset..offset + 1);
        }
        if offsets.is_empty() || self.bugs.has(Bug::RepeatedPullTakesMore) {
            let Take { pull, gateway, messages_max, bytes_max, lease, batches_keys } = *take;
            let runs =
                if group.keys == KeyRule::RunsInOrder { Runs::OF_FREE_KEYS } else { Runs::NONE };
            let rule = Rule { batches_keys, runs, ..rule };
            let tenure = Tenure::Pulled {
                pull,
                gateway,
                until: deadline(self.time, lease),
                is_repeated: false,
            };
            let (messages, limit) = ((&queue.messages, queue.order), (messages_max, bytes_max));
            offsets = group.check_out(messages, Lease { since: self.time, tenure }, limit, rule);
            group.count(&mut self.group_usages);
        }
        let lessee = Lessee::Pull(take.pull);
        Some(Fact::Leased { address: address.clone(), group: name.clone(), lessee, offsets })
    }

    /// The settlement that the use of a receipt amounts to. `None`: the lease continues.
    ///
    /// * [`Code::MessageGone`]: the group does not want the message any more, or was removed.
    /// * [`Code::LeaseLost`]: the lease has ended, and the group still wants the message. Or a
    ///   seek has ended it.
    pub(crate) fn settlement_of(
        &self,
        (address, name): (&Address, &GroupName),
        lease: &LeaseName,
        request: &ReceiptUse,
    ) -> Result<Option<Event>, Code> {
        let LeaseName { revision, offset, checksum, attempt, pull } = *lease;
        let queue = self.queues.get(address).ok_or(Code::MessageGone)?;
        let group = queue.groups.get(name).filter(|group| group.revision == revision);
        let group = group.ok_or(Code::MessageGone)?;
        // After a seek the group may want a redriven message in its first place.
        if attempt < group.first_attempt(offset.0) && !self.bugs.has(Bug::AcceptOldReceipts) {
            return Err(Code::LeaseLost);
        }
        let message = queue.messages.get(offset.0).filter(|it| it.crc == checksum);
        let message = message.filter(|_| group.wants(offset.0)).ok_or(Code::MessageGone)?;
        let is_after_lease = group.has_ended(offset, attempt);
        let is_valid = match group.leases.get(&offset.0).map(|lease| lease.tenure) {
            Some(Tenure::Pulled { .. }) if self.bugs.has(Bug::AcceptOldReceipts) => true,
            Some(Tenure::Pulled { is_repeated: true, .. }) if *request == ReceiptUse::Abandon => {
                false
            }
            Some(Tenure::Pulled { .. }) | None
                if *request == ReceiptUse::AckOverLaterPull && is_after_lease =>
            {
                true
            }
            Some(Tenure::Pulled { pull: of, .. }) => of == pull && group.is_leased(offset, attempt),
            Some(Tenure::Pushed { .. }) => false,
            None => *request == ReceiptUse::Ack { is_late: true } && is_after_lease,
        };
        if !is_valid {
            return Err(Code::LeaseLost);
        }
        let (known, address, group) = (group, address.clone(), name.clone());
        let attempt = known.attempt(offset.0);
        Ok(match request.clone() {
            ReceiptUse::Ack { .. } | ReceiptUse::AckOverLaterPull => {
                Some(Event::Settled { address, group, ranges: vec![(offset, 1)] })
            }
            ReceiptUse::Return(cause, reason) => {
                let items = vec![Returned { offset, attempt, cause, reason }];
                Some(Event::Returned { address, group, items })
            }
            ReceiptUse::Abandon => {
                let unprocessed = |offset| Returned::unprocessed(offset, known.attempt(offset));
                let items = known
                    .batch_of(offset.0, message.key, pull)
                    .into_iter()
                    .map(unprocessed)
                    .collect();
                Some(Event::Returned { address, group, items })
            }
            ReceiptUse::DeadLetter(reason) => {
                Some(Event::DeadLettered { address, group, offset, reason })
            }
            ReceiptUse::Reschedule { .. } => None,
        })
    }

    /// Applies the use of a receipt. A refusal changes nothing.
    pub(crate) fn use_receipt(
        &mut self,
        (address, name): (&Address, &GroupName),
        lease: &LeaseName,
        request: &ReceiptUse,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        match (self.settlement_of((address, name), lease, request), request) {
            (Err(code), _) => Outcome::Refused(code),
            (Ok(Some(settlement)), _) => self.dispatch(self.time, NOWHERE, &settlement, facts),
            (Ok(None), ReceiptUse::Reschedule { duration, total_max }) => {
                let queue = self.queues.get_mut(address).expect("the lease was found");
                let group = queue.groups.get_mut(name).expect("the lease was found");
                let latest: WallTime = deadline(group.leases[&lease.offset.0].since, *total_max);
                let until = deadline(self.time, *duration);
                if until > latest {
                    return Outcome::Refused(Code::Limit);
                }
                group.reschedule(lease.offset.0, until);
                facts.push(Fact::Ready(address.clone()));
                Outcome::Done
            }
            (Ok(None), _) => unreachable!("every other use is a settlement"),
        }
    }
}
