//! `explain`: the cluster as it was at a moment, with its measurements and latest events.

use std::time::Duration;

use clap::Args;
use swarmmq_admin::history::{Event, Filter, Kind, time_text};
use swarmmq_protocol::time::{WallTime, rfc3339};

use crate::support::{
    discover::Target,
    history::{
        History,
        moment::{Moment, ViewArgs, before, json_list},
        pass::SILENCE_MAX,
        printer::Printer,
    },
    output::{Outcomes, print, print_line},
    parse,
};

/// `explain` shows the events of this time before its moment.
const RECENT: Duration = Duration::from_secs(60);
const RECENT_EVENTS_MAX: usize = 60;

/// Options of `explain`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ExplainArgs {
    /// The moment: 2h (ago), 03:15 (UTC), 2026-01-31T12:00:00Z, now
    #[arg(allow_hyphen_values = true, value_parser = parse::past)]
    time: WallTime,
    #[command(flatten)]
    view: ViewArgs,
}

/// Runs `explain`.
pub(crate) async fn run(args: &ExplainArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let (time, mut history) = (args.time, History::open(&args.view.source, target).await?);
    let moment = history.moment(time, &args.view).await?;
    let mut recent = history
        .within(
            &moment.pass,
            Filter { since: before(time, RECENT), until: time, ..Filter::of(&Kind::timeline()) },
        )
        .await?;
    let left_out = recent.drain(..recent.len().saturating_sub(RECENT_EVENTS_MAX)).count();
    let measured = measurements_at(&mut history, &moment).await?;
    if as_json {
        let mut all = moment.json();
        (all["measurements"], all["events"]) = (json_list(&measured), json_list(&recent));
        print(&all);
        return Ok(0);
    }
    moment.show();
    print_line("\nmeasured around that time, with the worst values:");
    measured.iter().for_each(|event| {
        print_line(format!(
            "node {}, in the {} until {}: {}",
            event.node().0,
            time_text(
                event.body.measurement().map_or(0, |it| it.interval_ms.saturating_mul(1_000))
            ),
            rfc3339(event.time.wall()),
            event.body
        ))
    });
    print_line(match left_out {
        _ if recent.is_empty() => "\nno events in the minute before".to_owned(),
        0 => "\nevents in the minute before:".to_owned(),
        _ => format!(
            "\nthe latest events; `swarmmq events` has {left_out} more from the minute before:"
        ),
    });
    Printer::new(false).print(recent);
    Ok(0)
}

/// For each node, its shortest interval that contains `time`, or else one that ended just before.
async fn measurements_at(history: &mut History, moment: &Moment) -> Outcomes<Vec<Event>> {
    let Moment { time, ref pass, .. } = *moment;
    let (since, until) = (before(time, SILENCE_MAX), time.plus(Duration::from_hours(1)));
    let mut all = history
        .within(
            pass,
            Filter { since, until, ..Filter::of(&[Kind::Measurement, Kind::Minute, Kind::Hour]) },
        )
        .await?;
    all.retain(|event| {
        event
            .body
            .measurement()
            .is_some_and(|it| event.time.wall().0.saturating_sub(it.interval_ms) <= time.0)
    });
    all.sort_by_key(|event| {
        (event.node(), event.time.wall() < time, event.body.kind(), std::cmp::Reverse(event.time))
    });
    all.dedup_by_key(|event| event.node());
    Ok(all)
}
