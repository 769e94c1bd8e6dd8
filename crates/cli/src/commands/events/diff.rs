//! `events diff`: what differs between two moments.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::history::{Body, Filter, Kind};
use swarmmq_protocol::time::{WallTime, rfc3339};

use crate::support::{
    discover::Target,
    history::{
        History,
        moment::{ViewArgs, json_list},
        printer::Printer,
    },
    output::{Failure, Outcomes, print, print_line, table},
    parse,
};

/// Options of `events diff`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DiffArgs {
    /// The earlier time: 2h (ago), 03:15 (UTC), 2026-01-31T12:00:00Z
    #[arg(allow_hyphen_values = true, value_parser = parse::past)]
    from: WallTime,
    /// The later time
    #[arg(allow_hyphen_values = true, value_parser = parse::past, default_value = "now")]
    to: WallTime,
    #[command(flatten)]
    view: ViewArgs,
}

/// Runs `events diff`.
pub(crate) async fn diff(args: &DiffArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if args.from > args.to {
        return Err(Failure::usage("the first time is later than the second", "exchange them"));
    }
    let mut history = History::open(&args.view.source, target).await?;
    let (old, new) = (
        history.moment(args.from, &args.view).await?.facts(),
        history.moment(args.to, &args.view).await?.facts(),
    );
    let keys: BTreeSet<_> =
        old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)).collect();
    let changes: Vec<_> =
        keys.into_iter().map(|key| (&key.1, old.get(key), new.get(key))).collect();
    let mut between = history
        .all(Filter { since: args.from, until: args.to, ..Filter::of(&Kind::timeline()) })
        .await?;
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    between.iter().for_each(|event| *counts.entry(event.body.kind().name()).or_default() += 1);
    between.retain(|event| {
        matches!(
            event.body,
            Body::Start { .. }
                | Body::Setting { .. }
                | Body::Access { .. }
                | Body::Address { .. }
                | Body::Config { .. }
                | Body::Gap { .. }
        )
    });
    let (from, to) = (rfc3339(args.from), rfc3339(args.to));
    if as_json {
        let changes: Value = changes
            .iter()
            .map(|(what, old, new)| json!({ "what": what, "old": old, "new": new }))
            .collect();
        print(
            &json!({ "from": from, "to": to, "changes": changes, "events": json_list(&between), "event_counts": counts }),
        );
        return Ok(0);
    }
    let cell = |value: &Option<&String>| value.map_or_else(|| "-".to_owned(), String::clone);
    let rows: Vec<Vec<String>> = changes
        .iter()
        .map(|(what, old, new)| vec![(*what).clone(), cell(old), cell(new)])
        .collect();
    if rows.is_empty() {
        print_line(format!(
            "members, leaders, routes, settings and problems are the same at {from} and {to}"
        ));
    } else {
        table(&["WHAT", &from, &to], &rows);
    }
    let counts: Vec<String> =
        counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    print_line(format!(
        "\nevents in between: {}",
        if counts.is_empty() { "none".to_owned() } else { counts.join(", ") }
    ));
    Printer::new(false).print(between);
    Ok(0)
}
