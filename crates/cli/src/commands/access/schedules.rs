//! What a change of access means for schedules.

use serde_json::{Value, json};
use swarmmq_operate::templates::{Resealing, sender_of, title_of};

use crate::support::output::{counted, note};

/// Schedules that the text names. JSON has all.
const SHOWN_MAX: usize = 20;

/// Puts the counts of `resealing` into `result`, and returns them in words.
pub(super) fn report_resealing(resealing: &Resealing, result: &mut Value) -> Option<String> {
    result["resealed_schedules"] = resealing.resealed.into();
    result["outdated_schedules"] = json!(resealing.schedules.as_ref().map(|_| resealing.left));
    let schedules = counted(resealing.resealed, "schedule");
    (resealing.resealed > 0).then(|| format!("sealed {schedules} with the new keys"))
}

/// Names the schedules of `sender` that the cluster keeps, in `result` and below a `heading`.
/// `None`: those of all senders.
pub(super) fn name_schedules(
    resealing: &Resealing,
    sender: Option<&str>,
    heading: String,
    result: &mut Value,
) -> Vec<String> {
    let Some(all) = &resealing.schedules else {
        result["schedules"] = Value::Null;
        note(
            "warning: cannot name the schedules that this concerns\n  next: `swarmmq schedule ls`",
        );
        return Vec::new();
    };
    let kept = all.iter().filter(|it| !it.is_held);
    let mut named = Vec::from_iter(kept.filter(|it| sender.is_none_or(|of| sender_of(it) == of)));
    named.sort_by_key(|it| (&it.address, &it.name));
    result["schedules"] = named
        .iter()
        .map(|it| json!({"address": it.address.as_str(), "name": it.name, "sender": sender_of(it)}))
        .collect();
    let mut lines = Vec::from_iter((!named.is_empty()).then_some(heading));
    lines.extend(named.iter().take(SHOWN_MAX).map(|it| format!("  {}", title_of(it))));
    lines.extend((named.len() > SHOWN_MAX).then(|| "  and more: see `swarmmq schedule ls`".into()));
    lines
}
