//! Prints events, as a timeline or as JSON.

use std::collections::BTreeMap;

use serde::Serialize;
use swarmmq_admin::history::{Body, Event, Kind, Level, Line, time_text, timeline};
use swarmmq_admin::json::Json;
use swarmmq_protocol::{id::NodeId, time::rfc3339};

use crate::support::output::print_line;

/// A wall clock that differs by this much is shown.
const CLOCK_ERROR_MS: u64 = 1_000;

#[derive(Serialize)]
struct EventJson<'a> {
    time: String,
    #[serde(flatten)]
    event: &'a Event,
}

pub(crate) fn json(event: &Event) -> String {
    EventJson { time: rfc3339(event.time.wall()), event }.json()
}

/// Prints events, as lines of a timeline or of JSON.
pub(crate) struct Printer {
    pub(crate) as_json: bool,
    pub(crate) level: Level,
    pub(crate) previous: Option<Event>,
    /// The errors of wall clocks that were shown.
    pub(crate) clocks_ms: BTreeMap<NodeId, i64>,
}

impl Printer {
    pub(crate) fn new(as_json: bool) -> Self {
        Self { as_json, level: Level::Info, previous: None, clocks_ms: BTreeMap::new() }
    }

    /// Returns how many events were printed.
    pub(crate) fn print(&mut self, mut events: Vec<Event>) -> usize {
        let is_end = |body: &Body| matches!(body, Body::Problem { is_solved: true, .. });
        events.retain(|event| event.body.level() >= self.level || is_end(&event.body));
        if self.as_json {
            events.iter().for_each(|event| print_line(json(event)));
        } else {
            timeline(&events).iter().for_each(|line| self.print_line(line));
        }
        events.len()
    }

    fn print_line(&mut self, line: &Line<'_>) {
        let (first, time) = (line.first(), rfc3339(line.first().time.wall()));
        let row = |time: &str, marks: &str, nodes: &str, kind: &str, text: &str| {
            print_line(format!("{time:<24} {marks:<2} {nodes:<9} {kind:<11} {text}"));
        };
        if self.previous.is_none() {
            row(
                "TIME",
                "",
                "NODE",
                "KIND",
                "EVENT  (! warning or error, ~ concurrent with the line above)",
            );
        }
        for event in &line.events {
            let shown_ms = self.clocks_ms.entry(event.node()).or_default();
            if shown_ms.abs_diff(event.clock_ahead_ms) >= CLOCK_ERROR_MS {
                *shown_ms = event.clock_ahead_ms;
                row(&time, "!", &event.node().0.to_string(), "", &clock_text(event.clock_ahead_ms));
            }
        }
        let is_concurrent = self
            .previous
            .as_ref()
            .is_some_and(|above| !above.happened_before(first) && !first.happened_before(above));
        if self.previous.as_ref().is_some_and(|above| {
            above.happened_before(first)
                && !matches!(first.body.kind(), Kind::Detail | Kind::Gap)
                && above.time.wall().0 > first.time.wall().0 + CLOCK_ERROR_MS
        }) {
            row("", "!", "", "", "clocks disagree: the next event happened after the one above");
        }
        let marks = format!(
            "{}{}",
            if first.body.level() > Level::Info { "!" } else { " " },
            if is_concurrent { "~" } else { "" }
        );
        row(&time, &marks, &line.nodes(), first.body.kind().name(), &line.text());
        self.previous = Some(first.clone());
    }
}

fn clock_text(ahead_ms: i64) -> String {
    if ahead_ms.unsigned_abs() < CLOCK_ERROR_MS {
        return "its wall clock agrees with the time shown".to_owned();
    }
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!(
        "its wall clock is {} {side} the time shown",
        time_text(ahead_ms.unsigned_abs().saturating_mul(1_000))
    )
}
