//! `trace`: the steps of one message, from its gateway to its last consumer.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::{
    history::{DeletionCause, Event, Filter, Kind, Trace, TraceStep, path_text, time_text},
    route::RouteWhy,
};
use swarmmq_protocol::{
    id::{MessageId, NodeId, Offset, ShardId},
    time::{WallTime, rfc3339},
};

use crate::support::{
    discover::Target,
    history::{History, Source, SourceArgs, not_recorded},
    output::{Outcomes, note, print, print_line, table},
    parse,
};

/// Time in which the steps that a leader records reach all nodes.
const SPREAD_TIME: Duration = Duration::from_millis(1_200);

/// Options of `trace`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TraceArgs {
    /// Id of the message, as `send`, `recv --json` and `dlq show` print it; or SHARD:OFFSET
    #[arg(value_name = "MESSAGE-ID", value_parser = filter_of)]
    message: Filter,
    #[command(flatten)]
    source: SourceArgs,
}

fn filter_of(text: &str) -> Result<Filter, String> {
    let position = |(shard, offset): (&str, &str)| {
        Some((ShardId(shard.parse().ok()?), Offset(offset.parse().ok()?)))
    };
    let (message, position) = (MessageId::parse(text), text.split_once(':').and_then(position));
    if message.is_none() && position.is_none() {
        return Err("an id has 32 hexadecimal digits and three numbers, joined by -".to_owned());
    }
    Ok(Filter { message, position, ..Filter::of(&[Kind::Trace, Kind::Sample]) })
}

/// One line of the output.
struct Step {
    time: WallTime,
    node: Option<NodeId>,
    name: &'static str,
    text: String,
    fields: Value,
}

/// Runs `trace`.
pub(crate) async fn run(args: &TraceArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let mut history = History::open(&args.source, target).await?;
    let mut events = find(&mut history, &args.message).await?;
    let is_settled = events
        .last()
        .is_some_and(|last| parse::now().since(last.time.wall()) > Duration::from_secs(60));
    if !is_settled && matches!(history.source, Source::Node(_)) {
        tokio::time::sleep(SPREAD_TIME).await;
        events = find(&mut history, &args.message).await?;
    }
    let traces: Vec<(&Event, &Trace)> =
        events.iter().filter_map(|event| Some((event, event.body.trace()?))).collect();
    let Some((event, first)) =
        traces.iter().find(|(_, trace)| trace.gateway.is_some()).or(traces.first())
    else {
        return Err(not_recorded(
            "the history has no trace of this message: it was quick, did not fail and is not in the sample; or no consumer has had it, also if it expired or was cancelled (`swarmmq events --kind deleted`); or it was dropped as a duplicate; or its trace has expired".to_owned(),
            "send with --trace, or trace more messages: `swarmmq settings set history.trace_sample=1`",
        ));
    };
    if traces.len() < events.len() {
        note(
            "warning: the history has gaps since then, so steps may be missing: `swarmmq events --kind gap`",
        );
    }
    let mut steps = acceptance(&mut history, event.node(), first).await?;
    let mut later = deliveries(&traces);
    add_deletions(&mut history, traces[0], &mut later).await?;
    // The time of the commit is an upper limit, and so is that of the first delivery.
    if let (Some(durable), Some(delivered)) = (steps.last_mut(), later.first()) {
        durable.time = durable.time.min(delivered.time).max(first.accepted_ms);
    }
    steps.extend(later);
    let id = traces.iter().find_map(|(_, trace)| trace.id);
    let (id, trace_id) = id.map(|id| (id.to_string(), format!("{:032x}", id.trace_id()))).unzip();
    let reason = traces.iter().map(|(_, trace)| trace.reason).min().unwrap_or(first.reason);
    let (address, shard, offset) =
        (first.address.trim_end_matches(".dlq"), first.shard.0, first.offset.0);
    if as_json {
        let steps: Value = steps.into_iter().map(Step::json).collect();
        print(
            &json!({ "id": id, "trace_id": trace_id, "address": address, "shard": shard, "offset": offset, "reason": reason.name(), "steps": steps }),
        );
        return Ok(0);
    }
    print_line(format!(
        "message {} of {address}, shard {shard}, offset {offset}",
        id.as_deref().unwrap_or("?")
    ));
    print_line(format!("traced because {}", reason.meaning()));
    trace_id.iter().for_each(|id| print_line(format!("trace id of its spans: {id}")));
    let row = |step: Step| {
        let node = step.node.map_or_else(|| "?".to_owned(), |node| node.0.to_string());
        let after = format!("+{:.3} s", step.time.since(first.accepted_ms).as_secs_f64());
        vec![rfc3339(step.time), after, node, step.name.to_owned(), step.text]
    };
    table(&["TIME", "AFTER", "NODE", "STEP", ""], &steps.into_iter().map(row).collect::<Vec<_>>());
    Ok(0)
}

impl Step {
    fn json(self) -> Value {
        let mut all = self.fields;
        (all["time"], all["node"]) =
            (rfc3339(self.time).into(), self.node.map(|node| node.0).into());
        (all["step"], all["text"]) = (self.name.into(), self.text.into());
        all
    }
}

/// All steps of a message, and the gaps after its acceptance. Some steps know only its position.
async fn find(history: &mut History, wanted: &Filter) -> Outcomes<Vec<Event>> {
    let named = history.all(wanted.clone()).await?;
    let Some(known) = named.iter().rev().find_map(|event| event.body.trace()) else {
        return Ok(Vec::new());
    };
    let mut all = history
        .all(Filter {
            message: None,
            position: Some((known.shard, known.offset)),
            ..wanted.clone()
        })
        .await?;
    // After `recover`, an offset can belong to two messages.
    let is_it = |trace: &Trace| trace.id.is_none() || known.id.is_none() || trace.id == known.id;
    all.retain(|event| event.body.trace().map_or(event.time.wall() >= known.accepted_ms, is_it));
    Ok(all)
}

/// The steps until the message was durable.
async fn acceptance(history: &mut History, leader: NodeId, trace: &Trace) -> Outcomes<Vec<Step>> {
    let time = trace.accepted_ms;
    let step =
        |node, name, text: &str, fields| Step { time, node, name, text: text.to_owned(), fields };
    let (Some(gateway), Some(within_ms)) = (trace.gateway, trace.durable_within_ms) else {
        let text = "details are not known: its first steps have expired, or it was traced only after a leader change or many other messages";
        return Ok(vec![step(None, "accepted", text, json!({}))]);
    };
    let mut steps = Vec::new();
    if gateway == leader {
        steps.push(step(
            Some(gateway),
            "accepted",
            "from its producer; this node led the shard, so no path was needed",
            json!({ "path": [gateway.0] }),
        ));
    } else if history.has_only_own_messages() {
        let why = "the path needs the rule observe:*";
        let text = format!("to the leader, node {}: {why}", leader.0);
        steps.push(step(Some(gateway), "accepted", "from its producer", json!({})));
        steps.push(step(Some(gateway), "forwarded", &text, json!({ "path": null, "why": why })));
    } else {
        let (views, _) = history.views(time).await?;
        let routes = views
            .iter()
            .filter(|past| past.process.node == gateway)
            .flat_map(|past| &past.view.routes);
        let route = routes.into_iter().find(|route| route.to == leader && !route.path.is_empty());
        let why = match route.map(|route| (route.reason, route.path.len())) {
            None => "the path is not in the history".to_owned(),
            Some((RouteWhy::Cheaper { from_us, to_us }, _)) => format!(
                "when it was chosen it cost {}, and the previous path {}",
                time_text(to_us),
                time_text(from_us)
            ),
            Some((_, 2)) => "no path was cheaper than the direct link".to_owned(),
            Some(_) => "the direct link was broken or avoided".to_owned(),
        };
        let via = route.map(|route| format!(" via {}", path_text(&route.path))).unwrap_or_default();
        let path = route.map(|route| route.path.iter().map(|node| node.0).collect::<Vec<_>>());
        steps.push(step(Some(gateway), "accepted", "from its producer", json!({})));
        steps.push(step(
            Some(gateway),
            "forwarded",
            &format!("to the leader, node {}{via}: {why}", leader.0),
            json!({ "path": path, "why": why }),
        ));
    }
    let durable = step(
        Some(leader),
        "durable",
        &format!("synced by a majority within {within_ms} ms"),
        json!({ "within_ms": within_ms }),
    );
    let took = Duration::from_millis(within_ms.saturating_sub(1).into());
    steps.push(Step { time: time.plus(took), ..durable });
    Ok(steps)
}

/// Adds the commands and expiries that took the message. They are recorded for many messages at
/// once, so this works whichever leader has traced it.
///
/// * `first`: the earliest step of the message.
async fn add_deletions(
    history: &mut History,
    (first, trace): (&Event, &Trace),
    steps: &mut Vec<Step>,
) -> Outcomes<()> {
    let address = Some(trace.address.trim_end_matches(".dlq").to_owned());
    for event in history.all(Filter { address, ..Filter::of(&[Kind::Deleted]) }).await? {
        // After `recover`, an earlier deletion can name the same offset.
        let deletion = event.body.deletion().filter(|_| !event.happened_before(first));
        let Some(deletion) = deletion.filter(|deletion| deletion.covers(trace)) else { continue };
        let (address, group, cause) = (&deletion.address, &deletion.group, deletion.cause);
        let (name, text) = match cause {
            DeletionCause::Purge => ("purged", format!("from {address}")),
            _ if group.is_empty() => ("deleted", format!("from {address}")),
            _ => ("skipped", format!("for group {group} of {address}")),
        };
        let text = format!("{text}: {}; see `swarmmq events --address {address}`", cause.meaning());
        let fields = json!({ "address": address, "group": group, "cause": cause.name() });
        let time = event.time.wall();
        let place = steps.iter().rposition(|step| step.time <= time).map_or(0, |last| last + 1);
        steps.insert(place, Step { time, node: Some(event.node()), name, text, fields });
    }
    Ok(())
}

/// The steps after the commit. The end of a delivery implies its beginning.
fn deliveries(traces: &[(&Event, &Trace)]) -> Vec<Step> {
    let (mut steps, mut begun) = (Vec::new(), BTreeSet::new());
    for (event, trace) in traces.iter().filter(|(_, trace)| trace.step != TraceStep::Durable) {
        let (time, node) = (event.time.wall(), Some(event.node()));
        let mut fields = json!({ "address": trace.address, "group": trace.group });
        let of = if trace.address.ends_with(".dlq") {
            format!(" of {}", trace.address)
        } else {
            String::new()
        };
        let mut text = if trace.group.is_empty() {
            "by an operator".to_owned()
        } else {
            format!("group {}{of}", trace.group)
        };
        if let Some(delivery) = trace.delivery {
            let consumer = format!("{:032x}", delivery.consumer.0);
            text += &format!(", attempt {}", delivery.attempt);
            (fields["attempt"], fields["consumer"]) =
                (delivery.attempt.into(), consumer.as_str().into());
            fields["gateway"] = delivery.gateway.0.into();
            if begun.insert((&trace.address, &trace.group, delivery.attempt, delivery.is_reclaimed))
                || trace.step == TraceStep::Delivered
            {
                let (name, how) = match delivery.is_reclaimed {
                    true => ("reclaimed", "delivered by an earlier leader and still held by"),
                    false => (TraceStep::Delivered.name(), "to"),
                };
                let text = format!(
                    "{text}, {how} consumer {} at node {}",
                    &consumer[..8],
                    delivery.gateway.0
                );
                let time = WallTime(time.0.saturating_sub(delivery.held_ms));
                steps.push(Step { time, node, name, text, fields: fields.clone() });
            }
            text += &format!(", held for {:.3} s", delivery.held_ms as f64 / 1e3);
        }
        text += &match trace.step {
            TraceStep::Delivered => continue,
            TraceStep::Expired => "; the lease ran out, or the consumer was lost".to_owned(),
            TraceStep::Released => {
                "; given back unprocessed, which is no failed attempt".to_owned()
            }
            TraceStep::DeadLettered => format!("; the reason: `swarmmq dlq ls {}`", trace.address),
            _ => String::new(),
        };
        steps.push(Step { time, node, name: trace.step.name(), text, fields });
    }
    steps
}
