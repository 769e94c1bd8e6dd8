//! `events`: prints the timeline of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::{
    Args, Subcommand,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use swarmmq_protocol::{
    history::{
        Body, Cursor, Event, Filter, Kind, Level, Line, Query, time_text, timeline,
        value::json_text,
    },
    id::NodeId,
    time::rfc3339,
};

use super::{History, SourceArgs, SpanArgs, explain};
use crate::{
    discover::Target,
    output::{Failure, Outcomes, is_closed, note, print, print_line, table},
    parse, signals,
};

/// Pause between two requests of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_millis(200);
/// A wall clock that differs by this much is shown.
const CLOCK_ERROR_MS: u64 = 1_000;

/// Options of `events`.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct EventsArgs {
    #[command(flatten)]
    span: SpanArgs,
    /// Only events that these nodes recorded, or that are about them
    #[arg(long, value_name = "N", value_delimiter = ',')]
    node: Vec<u16>,
    /// Only these kinds, separated by commas. Without it: all from `gap` to `routine`
    #[arg(long, value_delimiter = ',', value_parser = kinds())]
    kind: Vec<Vec<Kind>>,
    /// Only events about this address
    #[arg(long)]
    address: Option<String>,
    /// Only warnings and errors
    #[arg(long)]
    warnings: bool,
    /// Each kind of warning or error once, with its count and its first and last time
    #[arg(long, conflicts_with = "follow")]
    summary: bool,
    /// Keep printing new events until interrupted. Begins now, unless --since is given
    #[arg(long, short, conflicts_with_all = ["data", "until"])]
    follow: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(subcommand)]
    command: Option<EventsCommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum EventsCommand {
    /// Show what differs between two times: members, leaders, routes, settings, problems
    Diff(explain::DiffArgs),
}

fn kinds() -> impl TypedValueParser<Value = Vec<Kind>> {
    let names = Kind::ALL.iter().map(|kind| PossibleValue::new(kind.name()).help(kind.meaning()));
    PossibleValuesParser::new(names.chain([PossibleValue::new("all").help("Every kind")])).map(
        |name| {
            Kind::ALL.iter().copied().filter(|kind| name == "all" || kind.name() == name).collect()
        },
    )
}

/// Runs `events`.
pub(crate) async fn run(args: &EventsArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if let Some(EventsCommand::Diff(args)) = &args.command {
        return explain::diff(args, target, as_json).await;
    }
    let kinds = if args.kind.is_empty() { Kind::timeline() } else { args.kind.concat() };
    let nodes = args.node.iter().copied().map(NodeId).collect();
    let since = if args.follow { parse::now() } else { Default::default() };
    let filter = args.span.limit(Filter {
        since,
        nodes,
        address: args.address.clone(),
        ..Filter::of(&kinds)
    })?;
    let mut history = History::open(&args.source, target).await?;
    if args.summary {
        print_summary(&history.all(filter).await?, as_json);
        return Ok(0);
    }
    let level = if args.warnings { Level::Warning } else { Level::Info };
    let mut printer = Printer { level, ..Printer::new(as_json) };
    if !args.follow {
        if printer.print(history.all(filter).await?) == 0 {
            note("no event matches");
        }
        return Ok(0);
    }
    tokio::select! {
        result = follow(&mut history, filter, &mut printer) => result,
        signal = signals::wait() => signal.and(Err(Failure::interrupted(false, "interrupted"))),
    }
}

async fn follow(history: &mut History, filter: Filter, printer: &mut Printer) -> Outcomes<u8> {
    let (mut query, mut printed) = (Query { filter, cursor: Cursor::default() }, BTreeSet::new());
    while !is_closed() {
        match history.more(&mut query).await {
            Ok(mut events) => {
                // Another node starts from the beginning.
                events.retain(|event| printed.insert((event.id, event.body.kind())));
                printer.print(events);
            }
            Err(failure) if failure.exit == 4 => return Err(failure),
            Err(failure) => note(format!("warning: {}; trying again", failure.message)),
        }
        tokio::time::sleep(FOLLOW_PAUSE).await;
    }
    Ok(0)
}

fn print_summary(events: &[Event], as_json: bool) {
    let mut groups: Vec<Vec<&Event>> = Vec::new();
    let mut places = BTreeMap::new();
    for event in events.iter().filter(|event| event.body.level() > Level::Info) {
        // Sentences that differ only in numbers tell of the same kind of trouble.
        let text = if let Body::Problem { problem, .. } = &event.body {
            problem.what.clone()
        } else {
            event.body.text_for(&[])
        };
        let words = if event.body.kind() == Kind::Route {
            String::new()
        } else {
            text.replace(|c: char| !c.is_alphabetic(), "")
        };
        let place = *places.entry((event.body.kind(), words)).or_insert(groups.len());
        groups.resize(groups.len().max(place + 1), Vec::new());
        groups[place].push(event);
    }
    let mut rows = Vec::new();
    for all in groups {
        let nodes = |of: fn(&Event) -> Option<NodeId>| -> BTreeSet<u16> {
            all.iter().filter_map(|event| Some(of(event)?.0)).collect()
        };
        let (by, about, text) = (
            nodes(|event| Some(event.node())),
            nodes(|event| event.body.peer()),
            all[0].body.to_string(),
        );
        let [first, last] = [0, all.len() - 1].map(|at| rfc3339(all[at].time.wall()));
        if as_json {
            print(
                &serde_json::json!({ "first": first, "last": last, "count": all.len(), "nodes": by, "about": about, "kind": all[0].body.kind().name(), "text": text }),
            );
        } else {
            let [by, about] = [by, about]
                .map(|nodes| nodes.iter().map(u16::to_string).collect::<Vec<_>>().join(","));
            rows.push(vec![first, last, all.len().to_string(), by, about, text]);
        }
    }
    if !rows.is_empty() {
        table(&["FIRST", "LAST", "COUNT", "SEEN BY", "ABOUT", "THE FIRST OF THEM"], &rows);
    } else if places.is_empty() {
        note("no warning and no error");
    }
}

pub(super) fn json(event: &Event) -> String {
    event.json(&[("time", json_text(&rfc3339(event.time.wall())))])
}

/// Prints events, as lines of a timeline or of JSON.
pub(super) struct Printer {
    as_json: bool,
    level: Level,
    previous: Option<Event>,
    /// The errors of wall clocks that were shown.
    clocks_ms: BTreeMap<NodeId, i64>,
}

impl Printer {
    pub(super) fn new(as_json: bool) -> Self {
        Self { as_json, level: Level::Info, previous: None, clocks_ms: BTreeMap::new() }
    }

    /// Returns how many events were printed.
    pub(super) fn print(&mut self, mut events: Vec<Event>) -> usize {
        events.retain(|event| event.body.level() >= self.level);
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
