//! `route replay`: runs the recorded costs through the routing code, and compares with what ran.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::history::{Filter, time_text};
use swarmmq_protocol::{id::NodeId, policy::Policy, time::rfc3339};
use swarmmq_server::replay::{Replay, Rules, Score, replay};

use crate::support::{
    discover::Target,
    history::{SourceArgs, SpanArgs},
    output::{Outcomes, print, print_line, table},
    parse,
    routes::recorded_steps,
};

/// Options of `route replay`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReplayArgs {
    #[command(flatten)]
    span: SpanArgs,
    /// static-hash, round-robin, least-cost or p2c-ewma. Without it: the policy that ran
    #[arg(long, value_parser = |name: &str| Policy::parse(name).ok_or("policies are static-hash, round-robin, least-cost, p2c-ewma"))]
    policy: Option<Policy>,
    /// Another path must be cheaper by this much. Without it and the next two: what ran
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    gain: Option<Duration>,
    /// ...and by this part of the current cost
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(..=100))]
    gain_percent: Option<u8>,
    /// ...in this many samples in a row, one every 200 ms
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    samples: Option<u8>,
    /// Only the routes from these nodes
    #[arg(long, value_name = "N", value_delimiter = ',')]
    node: Vec<u16>,
    #[command(flatten)]
    source: SourceArgs,
}

/// Runs `route replay`.
pub(crate) async fn run(args: &ReplayArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let nodes = args.node.iter().copied().map(NodeId).collect();
    let filter = args.span.limit(Filter { nodes, ..Filter::of(&[]) })?;
    let events = recorded_steps(filter, &args.source, target).await?;
    let (first, last) = (&events[0], &events[events.len() - 1]);
    let ReplayArgs { policy, gain_percent, samples, .. } = *args;
    let gain_us = args.gain.map(|gain| gain.as_micros() as u64);
    let result = replay(&events, Rules { policy, gain_us, gain_percent, samples });
    let total = result.totals();
    let (since, until) = (rfc3339(first.time.wall()), rfc3339(last.time.wall()));
    if as_json {
        let routes = result.routes.iter().map(|((from, to), (ran, replayed))| {
            json!({ "from": from.0, "to": to.0, "ran": json_of(ran), "replayed": json_of(replayed) })
        });
        print(&json!({
            "since": since, "until": until, "policy": args.policy.map(Policy::name),
            "steps": result.steps, "differences": result.differences, "gaps": result.gaps,
            "ran": json_of(&total.0), "replayed": json_of(&total.1), "routes": routes.collect::<Value>(),
        }));
        return Ok(0);
    }
    print_line(format!("{} recorded steps from {since} to {until}", result.steps));
    show(&result, &total);
    if args.policy == Some(Policy::P2cEwma) {
        print_line(
            "p2c-ewma chooses paths as least-cost does; they differ in how producers choose shards, which `swarmmq experiment` can compare",
        );
    }
    Ok(0)
}

fn json_of(score: &Score) -> Value {
    json!({
        "mean_cost_ms": score.mean_cost_us().map(|us| us as f64 / 1e3), "changes": score.changes,
        "degraded_seconds": score.degraded.as_secs_f64(), "broken_seconds": score.broken.as_secs_f64(),
    })
}

fn show(result: &Replay, total: &(Score, Score)) {
    print_line(match result.differences {
        0 => "every decision is the same as the one that ran".to_owned(),
        count => format!("after {count} of them a path differs; each cell shows: ran -> replayed"),
    });
    let cells = |score: &Score| {
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        [
            score.mean_cost_us().map_or_else(|| "-".to_owned(), time_text),
            score.changes.to_string(),
            seconds(score.degraded),
            seconds(score.broken),
        ]
    };
    let row = |name: String, (ran, replayed): &(Score, Score)| {
        let both =
            |(ran, replayed)| if ran == replayed { ran } else { format!("{ran} -> {replayed}") };
        [name].into_iter().chain(cells(ran).into_iter().zip(cells(replayed)).map(both)).collect()
    };
    let differing =
        result.routes.iter().filter(|(_, (ran, replayed))| cells(ran) != cells(replayed));
    let rows = differing.map(|((from, to), scores)| row(format!("{} to {}", from.0, to.0), scores));
    let rows: Vec<Vec<String>> = rows.chain([row("all".to_owned(), total)]).collect();
    table(
        &["ROUTE", "MEAN COST", "CHANGES", "ON DEGRADED LINKS", "ON BROKEN OR AVOIDED LINKS"],
        &rows,
    );
    if result.gaps > 0 {
        print_line(format!(
            "steps are missing in {} places; there the replay began again from what ran",
            result.gaps
        ));
    }
}
