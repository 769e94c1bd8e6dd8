//! `events`: prints the timeline of the cluster.

pub(crate) mod diff;
pub(crate) mod summary;

use std::{collections::BTreeSet, time::Duration};

use clap::{
    Args, Subcommand,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use swarmmq_admin::history::{Cursor, Filter, Kind, Level, Query};
use swarmmq_protocol::id::NodeId;

use crate::support::{
    discover::Target,
    history::{History, SourceArgs, SpanArgs, printer::Printer},
    output::{Failure, Outcomes, is_closed, note},
    parse, signals,
};

/// Pause between two requests of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_millis(200);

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
    Diff(diff::DiffArgs),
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
        return diff::diff(args, target, as_json).await;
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
