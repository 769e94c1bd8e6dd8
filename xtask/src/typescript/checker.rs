//! Lets the reference model judge what `crates/node/test/random-use.ts` has printed.

use std::time::Duration;

use serde_json::Value;
use swarmmq_model::history::{
    Call, Delivery, History, Operation, Order, Outcome, Position, Settings, Settlement, Start,
    Suspects,
};

/// With fewer, a run shows nothing.
const REDELIVERIES_MIN: usize = 20;

/// Returns a sentence about the run.
pub(super) fn check(printed: &str) -> Result<String, String> {
    let mut history = History::default();
    for line in printed.lines() {
        let fields = serde_json::from_str(line).map_err(|error| format!("{line}: {error}"))?;
        add(&mut history, &fields).ok_or_else(|| format!("this is no operation: {line}"))?;
    }
    let violations = swarmmq_model::check(&history);
    if !violations.is_empty() {
        let first = Vec::from_iter(violations.iter().take(5).map(ToString::to_string));
        return Err(format!("{} violations:\n{}", violations.len(), first.join("\n")));
    }
    let is_repeated = |it: &&Operation| matches!(&it.call, Call::Deliver(one) if one.attempt > 1);
    let repeated = history.operations.iter().filter(is_repeated).count();
    let summary = format!("{} operations, {repeated} redeliveries", history.operations.len());
    if repeated < REDELIVERIES_MIN { Err(format!("only {summary}")) } else { Ok(summary) }
}

fn add(history: &mut History, fields: &Value) -> Option<()> {
    let address = text(&fields["address"])?;
    if let Some(order) = fields["order"].as_str() {
        let order = match order {
            "total" => Order::Total,
            "key" => Order::Key,
            _ => Order::None,
        };
        let attempts_max = fields["attemptsMax"].as_u64()?.try_into().ok()?;
        history.addresses.insert(address.clone(), Settings::new(order, attempts_max));
    }
    let outcome = match fields["outcome"].as_str()? {
        "done" => Outcome::Done,
        "failed" => Outcome::Failed,
        "unknown" => Outcome::Unknown,
        _ => return None,
    };
    history.operations.push(Operation {
        address,
        call: call(fields)?,
        invoked: time(&fields["invoked"])?,
        completed: time(&fields["completed"]).unwrap_or(Duration::MAX),
        outcome,
    });
    Some(())
}

fn call(fields: &Value) -> Option<Call> {
    let group = || text(&fields["group"]);
    Some(match fields["call"].as_str()? {
        "createGroup" => Call::CreateGroup(group()?, Start::Oldest),
        "publish" => Call::Publish {
            message: fields["message"].as_u64()?,
            key: text(&fields["key"]),
            dedup_key: text(&fields["dedupKey"]),
            position: position(fields),
            timing: Default::default(),
            priority: Default::default(),
        },
        "deliver" => Call::Deliver(delivery(fields)?),
        "settle" => {
            let settlement = match fields["settlement"].as_str()? {
                "ack" => Settlement::Ack,
                "release" => Settlement::Defer(Duration::ZERO),
                "retry" => Settlement::Nack(Duration::ZERO),
                "deadLetter" => Settlement::DeadLetter,
                _ => return None,
            };
            Call::Settle(fields["id"].as_u64()?, settlement)
        }
        "uncollected" => Call::Uncollected(group()?),
        "idle" => Call::Idle(group()?),
        _ => return None,
    })
}

fn delivery(fields: &Value) -> Option<Delivery> {
    // Only a pull has it. A consumer can lose its lease in any of the faults.
    let holds_until = time(&fields["holdsUntil"]);
    Some(Delivery {
        id: fields["id"].as_u64()?,
        group: text(&fields["group"])?,
        consumer: fields["consumer"].as_u64()?,
        message: fields["message"].as_u64()?,
        position: position(fields),
        attempt: fields["attempt"].as_u64()?.try_into().ok()?,
        holds_until: holds_until.unwrap_or_default(),
        is_begun: holds_until.is_some(),
        suspects: if holds_until.is_some() { Suspects::One } else { Suspects::Unknown },
        is_only_consumer: false,
        batch: None,
    })
}

fn position(fields: &Value) -> Option<Position> {
    let shard = fields["shard"].as_u64()?.try_into().ok()?;
    Some(Position { shard, offset: fields["offset"].as_u64()? })
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn time(milliseconds: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(milliseconds.as_f64()? / 1e3).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_message_that_comes_again_after_its_acknowledgement_is_a_violation() {
        let deliver = |id| json!({"call": "deliver", "id": id, "group": "a", "consumer": id, "message": 1, "attempt": 1});
        let calls = [
            json!({"call": "createGroup", "group": "a", "order": "none", "attemptsMax": 3}),
            json!({"call": "publish", "message": 1}),
            deliver(2),
            json!({"call": "settle", "id": 2, "settlement": "ack"}),
            deliver(3),
        ];
        let lines = Vec::from_iter(calls.into_iter().enumerate().map(|(number, mut call)| {
            call["address"] = "jobs".into();
            call["outcome"] = "done".into();
            call["invoked"] = (10 * number).into();
            call["completed"] = (10 * number + 1).into();
            call.to_string()
        }));
        assert!(check(&lines.join("\n")).unwrap_err().starts_with("1 violations"));
        assert!(check(&lines[..4].join("\n")).unwrap_err().starts_with("only 4 operations"));
    }
}
