//! Pulled leases in the replicated state: how a pull takes them, and what a receipt can do.
//!
//! This is part of [`State::apply`]. A pulled lease has a committed deadline and no connection, so
//! no leader and no gateway has to remember anything about it (promise P2).

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    frame::{LeaseName, SettleAction, SettleReceipt},
    id::{Address, GroupName, NodeId, Offset, PullId},
    time::WallTime,
};

use super::{
    consumer_group::{Lease, Tenure},
    event::{Cause, Event, Returned},
    fact::{Fact, Lessee},
    leases::deadline,
    line::Rule,
    state::State,
};
use crate::{bug::Bug, outcome::Outcome};

record! {
    /// What one pull wants from one shard.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Take {
        /// Names the pull.
        pub pull: PullId,
        /// Node that has the client's connection.
        pub gateway: NodeId,
        /// Most messages.
        pub messages_max: u32,
        /// Most sealed bytes.
        pub bytes_max: u32,
        /// Length of the leases.
        pub lease: Duration,
        /// With order `key`: the first message of a key brings those behind it along. The kind of
        /// the event stores it.
        pub batches_keys: bool,
    }
}

variants! {
    /// What the holder of a receipt requests.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ReceiptUse {
        /// The message is processed.
        Ack {
            /// It also counts after the lease, unless the message has another one.
            is_late: bool,
        } = 1,
        /// The message returns to its group, with the consumer's reason.
        Return(Cause, String) = 2,
        /// The group gives the message up, for this reason.
        DeadLetter(String) = 3,
        /// The gateway could not pass the receipt on. The message returns without a failure, unless
        /// a repetition of the pull may have reached the client. So does the rest of a batch of its
        /// key, of which a later repetition must not find a part.
        Abandon = 4,
        /// The lease ends at another time.
        Reschedule {
            /// Its length from now on.
            duration: Duration,
            /// Longest time from its start to its end.
            total_max: Duration,
        } = 5,
    }
}

impl ReceiptUse {
    /// What `frame` requests. `total_max`: the setting `consumer.lease_max`.
    pub(crate) fn of(frame: &SettleReceipt, total_max: Duration) -> Self {
        let (address, reason) = (&frame.receipt.address, frame.reason.clone());
        match frame.action {
            SettleAction::Ack => Self::Ack { is_late: frame.is_late },
            SettleAction::Extend { duration } => Self::Reschedule { duration, total_max },
            SettleAction::Nack { delay } => Self::Return(Cause::Refused { delay }, reason),
            SettleAction::Release => Self::Return(Cause::Released, String::new()),
            SettleAction::Defer { delay } => Self::Return(Cause::Deferred { delay }, String::new()),
            SettleAction::DeadLetter if super::leases::has_dead_letters(address) => {
                Self::DeadLetter(reason)
            }
            SettleAction::DeadLetter => Self::Return(Cause::Refused { delay: None }, reason),
        }
    }
}

impl State {
    /// Leases ready messages until a deadline. If leases of this pull last, it returns those.
    pub(crate) fn pull(
        &mut self,
        address: &Address,
        name: &GroupName,
        take: &Take,
    ) -> Option<Fact> {
        self.plant_at_pull();
        let rule = self.rule_of(address)?;
        let queue = self.queues.get_mut(address).expect("it has a rule");
        let group = queue.groups.get_mut(name)?;
        let mut leased = group.pulled_by(take.pull);
        leased.iter().for_each(|offset| group.repeat(*offset));
        if leased.is_empty() || self.bugs.has(Bug::RepeatedPullTakesMore) {
            let Take { pull, gateway, messages_max, bytes_max, lease, batches_keys } = *take;
            let rule = Rule { batches_keys, ..rule };
            let tenure = Tenure::Pulled {
                pull,
                gateway,
                until: deadline(self.time, lease),
                is_repeated: false,
            };
            let (messages, limit) = ((&queue.messages, queue.order), (messages_max, bytes_max));
            leased = group.check_out(messages, Lease { since: self.time, tenure }, limit, rule);
        }
        let (lessee, offsets) = (Lessee::Pull(take.pull), leased.into_iter().map(Offset).collect());
        Some(Fact::Leased { address: address.clone(), group: name.clone(), lessee, offsets })
    }

    /// The settlement that the use of a receipt amounts to. `None`: the lease continues.
    ///
    /// * [`Code::MessageGone`]: the group does not want the message any more, or was removed.
    /// * [`Code::LeaseLost`]: the lease has ended, and the group still wants the message.
    pub(crate) fn settlement_of(
        &self,
        (address, name): (&Address, &GroupName),
        lease: &LeaseName,
        request: &ReceiptUse,
    ) -> Result<Option<Event>, Code> {
        let LeaseName { revision, offset, checksum, attempt, pull } = *lease;
        let queue = self.queues.get(address).filter(|queue| {
            queue.messages.get(offset.0).is_some_and(|message| message.crc == checksum)
        });
        let group = queue.and_then(|queue| queue.groups.get(name));
        let group = group.filter(|group| group.revision == revision && group.wants(offset.0));
        let group = group.ok_or(Code::MessageGone)?;
        let is_valid = match group.leases.get(&offset.0).map(|lease| lease.tenure) {
            Some(Tenure::Pulled { .. }) if self.bugs.has(Bug::AcceptOldReceipts) => true,
            Some(Tenure::Pulled { is_repeated: true, .. }) if *request == ReceiptUse::Abandon => {
                false
            }
            Some(Tenure::Pulled { pull: of, .. }) => of == pull && group.is_leased(offset, attempt),
            Some(Tenure::Pushed { .. }) => false,
            None => {
                *request == ReceiptUse::Ack { is_late: true } && group.has_ended(offset, attempt)
            }
        };
        if !is_valid {
            return Err(Code::LeaseLost);
        }
        let (known, address, group) = (group, address.clone(), name.clone());
        let attempt = known.attempt(offset.0);
        Ok(match request.clone() {
            ReceiptUse::Ack { .. } => {
                Some(Event::Settled { address, group, ranges: vec![(offset, 1)] })
            }
            ReceiptUse::Return(cause, reason) => {
                let items = vec![Returned { offset, attempt, cause, reason }];
                Some(Event::Returned { address, group, items })
            }
            ReceiptUse::Abandon => {
                let unprocessed = |offset| Returned::unprocessed(offset, known.attempt(offset));
                let key = queue.and_then(|queue| queue.messages.at(offset.0).key);
                let items =
                    known.batch_of(offset.0, key, pull).into_iter().map(unprocessed).collect();
                Some(Event::Returned { address, group, items })
            }
            ReceiptUse::DeadLetter(reason) => {
                Some(Event::DeadLettered { address, group, offset, reason })
            }
            ReceiptUse::Reschedule { .. } => None,
        })
    }

    /// Applies the use of a receipt. A refusal changes nothing.
    pub(super) fn use_receipt(
        &mut self,
        (address, name): (&Address, &GroupName),
        lease: &LeaseName,
        request: &ReceiptUse,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        match (self.settlement_of((address, name), lease, request), request) {
            (Err(code), _) => Outcome::Refused(code),
            (Ok(Some(settlement)), _) => {
                self.apply(self.time, super::state::NOWHERE, &settlement, facts)
            }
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
