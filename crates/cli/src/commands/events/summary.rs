//! `events --summary`: each kind of trouble once for each node or group that it is about.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use swarmmq_admin::{
    history::{Body, Event, GroupMeasurement, Kind, Level, time_text},
    route::RouteWhy,
};
use swarmmq_protocol::{
    id::NodeId,
    time::{WallTime, rfc3339},
};

use crate::support::output::{self, note, table};

/// A group is in trouble when its oldest message is this old, as on the dashboard.
const BEHIND_MS: u64 = 30_000;

/// Events that tell of the same trouble.
#[derive(Debug)]
struct Row {
    kind: Kind,
    about: Option<NodeId>,
    first: WallTime,
    last: WallTime,
    count: usize,
    seen_by: BTreeSet<u16>,
    /// Of the first event; for a lagging group, of the worst.
    text: String,
    lag_ms: u64,
}

/// One trouble in one event: what makes it the same as others, its text, and the lag of a group.
type Trouble = (String, String, u64);

fn troubles(body: &Body, address: Option<&str>) -> Vec<Trouble> {
    if let Some(measured) = body.measurement() {
        let is_behind = |group: &&GroupMeasurement| {
            group.lag_ms >= BEHIND_MS && address.is_none_or(|address| address == group.address)
        };
        return measured.groups.iter().filter(is_behind).map(lagging).collect();
    }
    // Sentences that differ only in numbers tell of the same trouble.
    let words = |text: &str| text.replace(|c: char| !c.is_alphabetic(), "");
    let key = match body {
        _ if body.level() == Level::Info => return Vec::new(),
        Body::Problem { problem, .. } => words(&problem.what),
        Body::Route { reason: RouteWhy::Lost, .. } => "lost".to_owned(),
        Body::Route { .. } => "detour".to_owned(),
        Body::Returned { address, group, .. } => format!("{group} {address}"),
        _ => words(&body.text_for(&[])),
    };
    vec![(key, body.to_string(), 0)]
}

fn lagging(group: &GroupMeasurement) -> Trouble {
    let name = format!("group {} of {}", group.group, group.address).replace(char::is_control, "?");
    let lag = time_text(group.lag_ms.saturating_mul(1_000));
    let text = format!("{name} was up to {lag} behind, with {} consumers", group.consumers);
    (name, text, group.lag_ms)
}

/// The rows in the order of their first events.
fn rows(events: &[Event], address: Option<&str>) -> Vec<Row> {
    let (mut rows, mut places) = (Vec::new(), BTreeMap::new());
    for event in events {
        let (kind, about, time) = (event.body.kind(), event.body.peer(), event.time.wall());
        for (key, text, lag_ms) in troubles(&event.body, address) {
            let place = *places.entry((kind, about, key)).or_insert(rows.len());
            if place == rows.len() {
                let (seen_by, text) = (BTreeSet::new(), text.clone());
                rows.push(Row {
                    kind,
                    about,
                    first: time,
                    last: time,
                    count: 0,
                    seen_by,
                    text,
                    lag_ms,
                });
            }
            let row = &mut rows[place];
            (row.last, row.count) = (time, row.count + 1);
            row.seen_by.insert(event.node().0);
            if lag_ms > row.lag_ms {
                (row.text, row.lag_ms) = (text, lag_ms);
            }
        }
    }
    rows
}

/// Prints the summary. `address`: only the lagging groups of this address.
pub(super) fn print(events: &[Event], address: Option<&str>, as_json: bool) {
    let rows = rows(events, address);
    if rows.is_empty() {
        return note("no warning and no error");
    }
    let mut lines = Vec::new();
    for Row { kind, about, first, last, count, seen_by, text, .. } in rows {
        let (first, last) = (rfc3339(first), rfc3339(last));
        let about: BTreeSet<u16> = about.iter().map(|node| node.0).collect();
        if as_json {
            output::print(&json!({
                "first": first,
                "last": last,
                "count": count,
                "nodes": seen_by,
                "about": about,
                "kind": kind.name(),
                "text": text,
            }));
        } else {
            let [by, about] = [seen_by, about]
                .map(|nodes| nodes.iter().map(u16::to_string).collect::<Vec<_>>().join(","));
            lines.push(vec![first, last, count.to_string(), by, about, text]);
        }
    }
    if !as_json {
        table(&["FIRST", "LAST", "COUNT", "SEEN BY", "ABOUT", "THE FIRST OF THEM"], &lines);
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::history::{EventId, HybridTime, LinkState, Measurement, Origin};

    use super::*;

    /// The text, first time and last time of each row, for one event a millisecond.
    fn summary(bodies: impl IntoIterator<Item = Body>) -> Vec<(String, u64, u64)> {
        let process = Origin { node: NodeId(1), disk: 1, boot: 1, nonce: 0 };
        let event = |(sequence, body)| Event {
            id: EventId { process, sequence },
            time: HybridTime::at(WallTime(sequence)),
            clock_ahead_ms: 0,
            seen: Default::default(),
            body,
        };
        let events: Vec<Event> = (1..).zip(bodies).map(event).collect();
        rows(&events, None).into_iter().map(|row| (row.text, row.first.0, row.last.0)).collect()
    }

    #[test]
    fn the_trouble_of_one_node_does_not_prolong_that_of_another() {
        let silent = |peer| Body::Link {
            peer: NodeId(peer),
            state: LinkState::Silent,
            rtt_us: 0,
            loss_permille: 0,
        };
        let text = |peer| silent(peer).to_string();
        assert_eq!(summary([2, 2, 3].map(silent)), [(text(2), 1, 2), (text(3), 3, 3)]);
    }

    #[test]
    fn a_group_that_was_far_behind_is_trouble() {
        let minute = |lag_ms| {
            let group = GroupMeasurement {
                address: "shop".into(),
                group: "mail".into(),
                lag_ms,
                consumers: 0,
            };
            Body::Minute { measured: Measurement { groups: vec![group], ..Default::default() } }
        };
        let text = "group mail of shop was up to 90.0 s behind, with 0 consumers".to_owned();
        assert_eq!(summary([2_000, 30_000, 90_000, 40_000, 2_000].map(minute)), [(text, 2, 4)]);
    }
}
