//! Checks that an offset of a shard always means the same message, for producers and consumers.

use std::collections::BTreeMap;

use swarmmq_protocol::id::{MessageId, Offset, ShardId};

use super::Case;
use crate::history::PublishOutcome;

pub(super) fn check(case: &Case<'_>) -> Vec<String> {
    let mut contradictions = Vec::new();
    let mut places: BTreeMap<(ShardId, Offset), (MessageId, &str)> = BTreeMap::new();
    let reported = case.history.sent.iter().filter_map(|(id, sent)| match sent.outcome {
        PublishOutcome::Stored(Some(offset)) => Some((sent.shard, offset, (*id, "reported"))),
        _ => None,
    });
    let delivered = case
        .history
        .delivered
        .iter()
        .map(|delivered| (delivered.shard, delivered.offset, (delivered.id, "delivered")));
    for (shard, offset, (id, how)) in reported.chain(delivered) {
        let (first, by) = *places.entry((shard, offset)).or_insert((id, how));
        // The producer of a second message with the same deduplication key is told the offset of
        // the first one.
        let is_same = (how == "reported" || by == "reported") && case.same_as(&id).contains(&first);
        if first != id && !is_same {
            let (offset, shard) = (offset.0, shard.0);
            contradictions.push(format!(
                "offset {offset} of shard {shard} is {first}, {by}, and {id}, {how}"
            ));
        }
    }
    contradictions
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::Offset;

    use super::super::tests::{good, violated};

    #[test]
    fn two_messages_at_one_offset_are_a_violation() {
        let mut history = good(2);
        history.delivered[1].offset = Offset(1);
        assert_eq!(violated(&history), ["offsets"]);
    }
}
