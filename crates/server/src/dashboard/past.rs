//! What the dashboard shows from the history: the main figures of 15 minutes, and the events of a
//! day.

use std::collections::BTreeMap;

use serde::Serialize;
use swarmmq_admin::{
    history::{
        Cursor, Event, Filter, Kind, Level, Line, Measurement, Page, Query, decode_events,
        in_causal_order, timeline,
    },
    json::Json,
    overview::Rates,
};
use swarmmq_protocol::{id::NodeId, time::WallTime};

/// How far back each part reaches, in milliseconds.
const SPANS_MS: [u64; Past::PARTS] = [15 * 60_000, 24 * 3_600_000];
const INTERVAL_MS: u64 = 10_000;
const EVENTS_MAX: [usize; Past::PARTS] = [6_000, 1_500];
const LINES_MAX: usize = 300;

#[derive(Default)]
struct Part {
    cursor: Cursor,
    events: Vec<Event>,
    is_published: bool,
}

/// Part 0 has the measurements, part 1 the events.
#[derive(Default)]
pub(super) struct Past([Part; Self::PARTS]);

impl Past {
    pub(super) const PARTS: usize = 2;

    pub(super) fn query(&self, which: usize, now: WallTime) -> Box<Query> {
        let mut kinds = if which == 0 { vec![Kind::Measurement] } else { Kind::timeline() };
        // A viewer is no administrator.
        kinds.retain(|kind| !kind.needs_admin());
        let filter =
            Filter { since: WallTime(now.0.saturating_sub(SPANS_MS[which])), ..Filter::of(&kinds) };
        Box::new(Query { filter, cursor: self.0[which].cursor.clone() })
    }

    /// Returns whether it was the last page.
    pub(super) fn take(&mut self, which: usize, page: Page) -> bool {
        // A page from another process can be malformed. The next snapshot requests it again.
        let (part, Ok(mut new)) = (&mut self.0[which], decode_events(page.events)) else {
            return true;
        };
        if !new.is_empty() {
            new.append(&mut part.events);
            (part.events, part.is_published) = (in_causal_order(new), false);
            part.events.drain(..part.events.len().saturating_sub(EVENTS_MAX[which]));
        }
        part.cursor = page.cursor;
        page.is_last
    }

    /// Name and JSON of a part, if it has changed.
    pub(super) fn changed(
        &mut self,
        which: usize,
        now: WallTime,
    ) -> Option<(&'static str, String)> {
        let part = &mut self.0[which];
        if std::mem::replace(&mut part.is_published, true) {
            return None;
        }
        part.events.retain(|event| event.time.wall().0 + SPANS_MS[which] >= now.0);
        Some(if which == 0 {
            ("series", series(&part.events))
        } else {
            ("events", lines(&part.events))
        })
    }
}

fn series(events: &[Event]) -> String {
    let mut intervals: BTreeMap<u64, BTreeMap<NodeId, &Measurement>> = BTreeMap::new();
    for (event, measured) in
        events.iter().filter_map(|event| Some((event, event.body.measurement()?)))
    {
        let middle_ms =
            event.time.wall().0.saturating_sub(measured.interval_ms.min(INTERVAL_MS) / 2);
        intervals
            .entry(middle_ms.next_multiple_of(INTERVAL_MS))
            .or_default()
            .insert(event.node(), measured);
    }
    intervals
        .into_iter()
        .map(|(end_ms, nodes)| (end_ms, Rates::of(nodes.into_values())))
        .collect::<Vec<_>>()
        .json()
}

#[derive(Serialize)]
struct LineJson {
    time_ms: WallTime,
    nodes: String,
    peer: Option<NodeId>,
    kind: Kind,
    level: Level,
    text: String,
}

/// The latest line first.
fn lines(events: &[Event]) -> String {
    let json = |line: &Line<'_>| {
        let first = line.first();
        LineJson {
            time_ms: first.time.wall(),
            nodes: line.nodes(),
            peer: first.body.peer(),
            kind: first.body.kind(),
            level: first.body.level(),
            text: line.text(),
        }
    };
    Vec::from_iter(timeline(events).iter().rev().take(LINES_MAX).map(json)).json()
}
