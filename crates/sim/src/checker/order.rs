//! Checks the order that each address promises. With `total`, first deliveries to one consumer
//! follow the log: those of each key, and those without one. With `key`, a group holds one message
//! of a key at a time, and receives them in the order of the log.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::Attempt, order::Order};
use swarmmq_session::consumer::SettleResult;

use super::Case;
use crate::history::{Delivered, Settlement};

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut out_of_order = Vec::new();
    let mut last_first: BTreeMap<_, u64> = BTreeMap::new();
    let mut of_key: BTreeMap<_, Vec<&Delivered>> = BTreeMap::new();
    for delivered in &case.history.delivered {
        let group = &case.history.groups[delivered.group];
        if group.dead || delivered.late {
            continue;
        }
        let key = case.key_of(delivered);
        match case.plan.addresses[group.address].order {
            Order::Total if delivered.attempt == Attempt(1) => {
                let last = last_first
                    .entry((delivered.group, delivered.consumer, delivered.shard, key))
                    .or_default();
                let position = case.position(delivered).expect("it is a first delivery").0;
                if position < *last {
                    out_of_order.push(format!(
                        "consumer {} got {} at offset {position} after offset {last}",
                        delivered.consumer, delivered.id
                    ));
                }
                *last = position.max(*last);
            }
            Order::Key => {
                if let Some(key) = key {
                    of_key.entry((delivered.group, key)).or_default().push(delivered);
                }
            }
            Order::Total | Order::None => {}
        }
    }
    for ((group, key), deliveries) in &of_key {
        check_key(case, (*group, *key), deliveries, &mut out_of_order);
    }
    out_of_order
}

fn check_key(
    case: &Case<'_>,
    (group, key): (usize, u64),
    deliveries: &[&Delivered],
    out: &mut Vec<String>,
) {
    // A confirmed acknowledgement proves that the consumer had the lease from the delivery until it
    // acknowledged.
    let mut held: Option<(&Delivered, u64)> = None;
    let mut highest = None;
    for delivered in deliveries {
        if let Some((holder, until)) = held
            && delivered.step < until
            && delivered.id != holder.id
        {
            out.push(format!(
                "group {group} received {} while {} with the same key {key} was held",
                delivered.id, holder.id
            ));
        }
        let position = case.position(delivered);
        if let Some((position, higher)) = position.zip(highest).filter(|(own, other)| own < other) {
            out.push(format!(
                "group {group} received {} at offset {} of key {key} after offset {}",
                delivered.id, position.0, higher.0
            ));
        }
        highest = highest.max(position);
        if let (Some((settled_step, Settlement::Ack)), Some((_, SettleResult::Done))) =
            (delivered.settlement, delivered.result)
            && held.is_none_or(|(_, until)| until < settled_step)
        {
            held = Some((delivered, settled_step));
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_session::consumer::SettleResult;

    use super::super::tests::{good, violated};
    use crate::history::Settlement;

    #[test]
    fn total_order_is_checked_per_consumer_and_key_and_order_none_is_not_checked() {
        let mut history = good(0);
        history.delivered.swap(0, 1);
        assert_eq!(violated(&history), ["order"]);
        let mut of_two_keys = good(0);
        of_two_keys.delivered.swap(0, 1);
        of_two_keys.sent.values_mut().next().unwrap().key = Some(2);
        assert_eq!(violated(&of_two_keys), [""; 0]);
        history.delivered[1].consumer = 2;
        assert_eq!(violated(&history), [""; 0]);
        let mut history = good(2);
        history.delivered.swap(0, 1);
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn two_messages_of_a_key_at_once_are_a_violation() {
        let mut history = good(1);
        history.delivered[0].settlement = Some((25, Settlement::Ack));
        assert_eq!(violated(&history), ["order"]);
        history.sent.values_mut().next().unwrap().key = Some(2);
        assert_eq!(violated(&history), [""; 0]);
    }

    #[test]
    fn the_earlier_message_of_a_key_comes_first() {
        let mut history = good(1);
        for (delivered, step) in history.delivered.iter_mut().zip([30, 20, 40]) {
            delivered.step = step;
            delivered.settlement = Some((step + 1, Settlement::Ack));
            delivered.result = Some((step + 2, SettleResult::Done));
        }
        history.delivered.swap(0, 1);
        assert_eq!(violated(&history), ["order"]);
    }
}
