//! Lease holders: the consumers that can hold messages of a group.
//!
//! The log names a consumer before it receives messages. A new leader therefore knows whose
//! reclaims to wait for, and stops waiting once all of them have reclaimed (safety rule 10).

use std::collections::BTreeMap;

use swarmmq_protocol::id::ConsumerId;

use crate::codec::{Malformed, Reader};

/// Largest number of consumers that are listed. Beyond it, any consumer counts as a lease holder.
const NAMED_MAX: usize = 256;

/// Consumers that may have received messages of a group and not settled them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseHolders {
    /// Any consumer can hold messages: there are too many to list, or an earlier version delivered
    /// them.
    is_open: bool,
    /// The latest subscription of each consumer that may have received messages.
    consumers: BTreeMap<ConsumerId, u64>,
}

impl LeaseHolders {
    /// Lists no consumer and excludes none.
    pub fn open() -> Self {
        Self { is_open: true, consumers: BTreeMap::new() }
    }

    /// Whether no consumer holds messages.
    pub fn is_empty(&self) -> bool {
        !self.is_open && self.consumers.is_empty()
    }

    /// Whether subscription `order` of `consumer` can receive messages.
    fn names(&self, consumer: ConsumerId, order: u64) -> bool {
        self.is_open || self.consumers.get(&consumer).is_some_and(|known| *known >= order)
    }

    fn add(&mut self, consumer: ConsumerId, order: u64) {
        let known = self.consumers.entry(consumer).or_default();
        *known = order.max(*known);
        if self.is_open || self.consumers.len() > NAMED_MAX {
            *self = Self::open();
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_open));
        out.extend_from_slice(&(self.consumers.len() as u16).to_be_bytes());
        for (consumer, order) in &self.consumers {
            out.extend_from_slice(&consumer.0.to_be_bytes());
            out.extend_from_slice(&order.to_be_bytes());
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let is_open = r.u8()? != 0;
        let consumers = (0..r.u16()?).map(|_| Ok((ConsumerId(r.u128()?), r.u64()?)));
        Ok(Self { is_open, consumers: consumers.collect::<Result<_, Malformed>>()? })
    }
}

/// Reclaims from earlier terms, and changes of the lease holders, for one group under one leader.
#[derive(Debug)]
pub(super) struct Reclaim {
    /// Consumers that may hold messages from earlier terms and have not reclaimed yet.
    absent: LeaseHolders,
    /// New lease holders that are proposed but not committed.
    proposed: Option<LeaseHolders>,
    is_stale: bool,
}

impl Reclaim {
    /// Starts a term with the lease holders from the log.
    pub(super) fn new(lease_holders: &LeaseHolders) -> Self {
        Self { absent: lease_holders.clone(), proposed: None, is_stale: false }
    }

    /// Whether all consumers that may hold messages from earlier terms have reclaimed.
    pub(super) fn is_complete(&self) -> bool {
        self.absent.is_empty()
    }

    /// `consumer` has reported the messages that it holds. A subscription older than the last one
    /// with deliveries does not count, because it does not know all of them.
    pub(super) fn consumer_reported(&mut self, consumer: ConsumerId, order: u64) {
        if self.absent.consumers.get(&consumer).is_some_and(|known| order >= *known) {
            self.absent.consumers.remove(&consumer);
        }
    }

    /// An unknown consumer may be processing a message that none has reclaimed.
    pub(super) fn doubt(&mut self) {
        self.absent = LeaseHolders::open();
    }

    /// Ends the reclaim window. Consumers that have not reclaimed lose their messages.
    pub(super) fn close(&mut self) {
        if !self.absent.is_empty() {
            self.absent = LeaseHolders::default();
            self.is_stale = true;
        }
    }

    /// Whether subscription `order` of `consumer` can receive messages. Both `lease_holders` and
    /// the proposed ones must include it.
    pub(super) fn admits(
        &self,
        lease_holders: &LeaseHolders,
        consumer: ConsumerId,
        order: u64,
    ) -> bool {
        lease_holders.names(consumer, order)
            && self.proposed.as_ref().is_none_or(|next| next.names(consumer, order))
    }

    /// A consumer joined or left.
    pub(super) fn changed(&mut self) {
        self.is_stale = true;
    }

    /// Whether [`Reclaim::renew`] should be called.
    pub(super) fn is_due(&self) -> bool {
        self.is_stale && self.proposed.is_none()
    }

    /// Returns the lease holders to log if they differ from `lease_holders`.
    ///
    /// * `present`: consumers that have a subscription or hold a lease.
    pub(super) fn renew(
        &mut self,
        lease_holders: &LeaseHolders,
        present: &[(ConsumerId, u64)],
    ) -> Option<LeaseHolders> {
        self.is_stale = false;
        let mut next = self.absent.clone();
        for (consumer, order) in present {
            next.add(
                *consumer,
                lease_holders.consumers.get(consumer).copied().unwrap_or(0).max(*order),
            );
        }
        self.proposed = (next != *lease_holders).then_some(next);
        self.proposed.clone()
    }

    /// The proposed lease holders are committed.
    pub(super) fn committed(&mut self) {
        self.proposed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: ConsumerId = ConsumerId(1);
    const BEN: ConsumerId = ConsumerId(2);

    fn lease_holders(consumers: &[(ConsumerId, u64)]) -> LeaseHolders {
        LeaseHolders { is_open: false, consumers: consumers.iter().copied().collect() }
    }

    #[test]
    fn the_reclaim_is_complete_when_each_consumer_reports_on_its_latest_subscription() {
        let mut call = Reclaim::new(&lease_holders(&[(ANN, 3), (BEN, 1)]));
        call.consumer_reported(BEN, 1);
        call.consumer_reported(ANN, 2);
        call.consumer_reported(ConsumerId(9), 9);
        assert!(!call.is_complete(), "it was fed by a younger one");
        call.consumer_reported(ANN, 4);
        assert!(call.is_complete());
        call.doubt();
        call.consumer_reported(ANN, 5);
        assert!(!call.is_complete());
    }

    #[test]
    fn a_new_consumer_receives_messages_once_it_is_committed_as_a_lease_holder() {
        let mut log = LeaseHolders::default();
        let mut call = Reclaim::new(&log);
        assert!(call.is_complete() && !call.admits(&log, ANN, 1));
        call.changed();
        log = call.renew(&log, &[(ANN, 1)]).unwrap();
        assert!(!call.is_due());
        call.committed();
        assert!(
            call.admits(&log, ANN, 1) && !call.admits(&log, ANN, 2) && !call.admits(&log, BEN, 1)
        );
        call.changed();
        assert!(call.is_due());
        assert_eq!(call.renew(&log, &[(ANN, 1)]), None, "nothing is new");
        // The consumer left. If it returns now, the log is about to remove it.
        assert_eq!(call.renew(&log, &[]), Some(LeaseHolders::default()));
        assert!(!call.admits(&log, ANN, 1));
    }

    #[test]
    fn an_absent_consumer_stays_a_lease_holder_until_the_reclaim_window_ends() {
        let log = lease_holders(&[(ANN, 3), (BEN, 1)]);
        let mut call = Reclaim::new(&log);
        call.consumer_reported(ANN, 3);
        assert_eq!(call.renew(&log, &[(ANN, 2)]), None);
        call.close();
        assert!(call.is_due() && call.is_complete());
        assert_eq!(call.renew(&log, &[(ANN, 2)]), Some(lease_holders(&[(ANN, 3)])));
    }

    #[test]
    fn too_many_lease_holders_become_an_open_list_and_every_list_survives_encoding() {
        let mut many = LeaseHolders::default();
        for number in 0..NAMED_MAX as u128 {
            many.add(ConsumerId(number), 7);
        }
        assert!(!many.names(ConsumerId(1000), 1));
        for lease_holders in [many.clone(), LeaseHolders::open(), LeaseHolders::default()] {
            let mut out = Vec::new();
            lease_holders.put(&mut out);
            let mut r = Reader::new(&out);
            assert_eq!((LeaseHolders::read(&mut r), r.end()), (Ok(lease_holders), Ok(())));
        }
        many.add(ConsumerId(1000), 1);
        assert_eq!(many, LeaseHolders::open());
        assert!(many.names(ConsumerId(2000), 9));
    }
}
