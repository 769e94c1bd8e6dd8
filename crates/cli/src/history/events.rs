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

use super::{History, SourceArgs, SpanArgs, explain, summary};
use crate::{
    discover::Target,
    output::{Failure, Outcomes, is_closed, note, print_line},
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
    /// Only warnings and errors, and the ends of problems
    #[arg(long)]
    warnings: bool,
    /// Each kind of trouble once, with its count and its first and last time; also lagging groups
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
        let mut filter = filter;
        if args.kind.is_empty() {
            filter.kinds.push(Kind::Minute);
        }
        summary::print(&history.all(filter).await?, args.address.as_deref(), as_json);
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
