//! A failure returns the rest of a run: no application begins a message after it has given back an
//! earlier one of the same key, before that one has come again (promise P3).
//!
//! The steps of `queue` cannot see that. They judge when a lease began, and a whole run is leased
//! before its first message fails.

use std::{collections::BTreeMap, time::Duration};

use crate::history::{Call, Delivery, DeliveryId, MessageId, Operation, Outcome, Settlement};

/// A delivery of a message that has a key.
struct Begun<'a> {
    delivery: &'a Delivery,
    key: &'a str,
    /// When its application had it.
    at: Duration,
    /// Its confirmed settlement, and when that was requested.
    end: Option<(Settlement, Duration)>,
}

impl Begun<'_> {
    fn precedes(&self, other: &Self) -> bool {
        let places = self.delivery.position.zip(other.delivery.position);
        (self.key, &self.delivery.group) == (other.key, &other.delivery.group)
            && self.delivery.consumer == other.delivery.consumer
            && places.is_some_and(|(own, other)| own.shard == other.shard && own < other)
    }
}

/// Describes the first message that has overtaken. `operations` are those of one address, in which
/// no group was moved or removed.
pub(crate) fn check(operations: &[&Operation]) -> Option<String> {
    let all = begun(operations);
    all.iter().find_map(|returned| {
        let (Settlement::Nack(_) | Settlement::Defer(_), since) = returned.end? else {
            return None;
        };
        // A redriven message has another place.
        let is_again = |it: &&Begun<'_>| {
            it.at > since
                && it.delivery.group == returned.delivery.group
                && it.delivery.message == returned.delivery.message
                && it.delivery.position == returned.delivery.position
        };
        let until = all.iter().filter(is_again).map(|it| it.at).min()?;
        // Without a confirmed settlement its lease may have ended unnoticed.
        let has_overtaken = |it: &&Begun<'_>| {
            returned.precedes(it) && it.end.is_some() && since < it.at && it.at < until
        };
        let (later, earlier) = (all.iter().find(has_overtaken)?, returned.delivery.message);
        let Begun { delivery: Delivery { message, group, .. }, at, .. } = later;
        Some(format!(
            "{group} began {message} at {at:?}, and had given {earlier} back at {since:?}"
        ))
    })
}

fn begun<'a>(operations: &[&'a Operation]) -> Vec<Begun<'a>> {
    let mut keys: BTreeMap<MessageId, &str> = BTreeMap::new();
    let mut ends: BTreeMap<DeliveryId, (Settlement, Duration)> = BTreeMap::new();
    for Operation { call, invoked, outcome, .. } in operations {
        match call {
            Call::Publish { message, key: Some(key), .. } => _ = keys.insert(*message, key),
            Call::Settle(id, how) if *outcome == Outcome::Done && !how.may_be_late() => {
                ends.insert(*id, (*how, *invoked));
            }
            _ => {}
        }
    }
    let begun = operations.iter().filter_map(|operation| {
        // A pull hands out its whole batch at once.
        let Call::Deliver(delivery @ Delivery { batch: None, .. }) = &operation.call else {
            return None;
        };
        let (key, end) = (keys.get(&delivery.message)?, ends.get(&delivery.id).copied());
        Some(Begun { delivery, key, at: operation.completed, end })
    });
    begun.collect()
}
