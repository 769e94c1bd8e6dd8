//! `route`: prints the routes between nodes and the reasons for them. The nodes decide and explain;
//! this module only formats.

pub(crate) mod replay;

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use swarmmq_admin::{
    history::path_text,
    request::AdminRequest,
    response::AdminResponse,
    route::{LinkFault, LinkView, NodeRoutes, RelayView, Route, RouteExplanation, RouteWhy},
};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::id::NodeId;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    reasons::unexpected,
    routes::{cost, ms, why},
    signals,
};

/// Pause between two requests of `route watch`.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// Subcommands of `route`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RouteCommand {
    #[command(flatten)]
    Live(LiveCommand),
    /// Run recorded measurements through another policy or other parameters, and compare
    Replay(replay::ReplayArgs),
}

/// Subcommands of `route` that ask the running nodes.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LiveCommand {
    /// List the path in use between each pair of nodes, its cost, and the reason for it
    Ls {
        #[command(flatten)]
        patience: Patience,
    },
    /// Explain a route: candidates, costs, measurements, and what would change it
    Explain {
        /// Node where the route begins; this node explains it
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        from: u16,
        /// Node where the route ends
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        to: u16,
        #[command(flatten)]
        patience: Patience,
    },
    /// Print every change of a route as it happens, until interrupted
    Watch {
        #[command(flatten)]
        patience: Patience,
    },
}

/// Timeout of all `route` commands.
#[derive(Args, Clone, Debug)]
pub(crate) struct Patience {
    /// Longest wait for a connection, and for each response
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "5s")]
    timeout: Duration,
}

/// Runs `route`.
pub(crate) async fn run(command: &RouteCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let command = match command {
        RouteCommand::Live(command) => command,
        RouteCommand::Replay(args) => return replay::run(args, target, as_json).await,
    };
    let (LiveCommand::Ls { patience }
    | LiveCommand::Explain { patience, .. }
    | LiveCommand::Watch { patience }) = command;
    let timeout = patience.timeout;
    if let LiveCommand::Explain { from, to, .. } = command
        && from == to
    {
        return Err(Failure::usage(
            format!("both nodes are {from}: there is no route from a node to itself"),
            "give two different nodes",
        ));
    }
    tokio::select! {
        biased;
        result = response(command, target, timeout, as_json) => result,
        signal = signals::wait() => {
            signal?;
            Err(Failure::interrupted(false, "interrupted"))
        }
    }
}

async fn response(
    command: &LiveCommand,
    target: &Target,
    timeout: Duration,
    as_json: bool,
) -> Outcomes<u8> {
    let client = target.connect_to_administrate(timeout.min(CONNECT_TIME_MAX)).await?;
    match command {
        LiveCommand::Ls { .. } => list(&routes(&client, timeout).await?, as_json),
        LiveCommand::Explain { from, to, .. } => {
            explain(&client, *from, *to, timeout, as_json).await?
        }
        LiveCommand::Watch { .. } => return watch(&client, timeout, as_json).await,
    }
    client.close().await;
    Ok(0)
}

/// Sends a request and waits for its response, at most `timeout`.
async fn send_request(
    client: &SwarmMq,
    request: AdminRequest,
    timeout: Duration,
) -> Outcomes<AdminResponse> {
    match tokio::time::timeout(timeout, client.admin(request)).await {
        Ok(response) => response?.ok_or_else(unexpected),
        Err(_) => {
            let what = format!("no response within {} s", timeout.as_secs_f64());
            Err(Failure::new(
                3,
                "unreachable",
                what,
                "check the cluster with `swarmmq status`, or wait longer with --timeout",
            ))
        }
    }
}

async fn routes(client: &SwarmMq, timeout: Duration) -> Outcomes<Vec<NodeRoutes>> {
    match send_request(client, AdminRequest::Routes, timeout).await? {
        AdminResponse::Routes(all) => Ok(all),
        _ => Err(unexpected()),
    }
}

fn numbers(path: &[NodeId]) -> Vec<u16> {
    path.iter().map(|node| node.0).collect()
}

fn ago(millis: u64) -> String {
    match millis / 1_000 {
        seconds @ 0..60 => format!("{seconds}s ago"),
        seconds @ 60..3_600 => format!("{}m{}s ago", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m ago", seconds / 3_600, seconds / 60 % 60),
    }
}

/// One route in JSON.
#[derive(Serialize)]
struct Line {
    from: u16,
    to: u16,
    path: Vec<u16>,
    links: usize,
    cost_ms: Option<f64>,
    before: Vec<u16>,
    why: &'static str,
    cheaper_from_ms: Option<f64>,
    cheaper_to_ms: Option<f64>,
    changed_seconds_ago: f64,
    changes: u64,
}

impl Line {
    fn of(from: NodeId, route: &Route) -> Self {
        let cheaper = match route.why {
            RouteWhy::Cheaper { from_us, to_us } => Some((ms(from_us), ms(to_us))),
            _ => None,
        };
        Self {
            from: from.0,
            to: route.to.0,
            path: numbers(&route.path),
            links: route.path.len().saturating_sub(1),
            cost_ms: route.cost_us.map(ms),
            before: numbers(&route.before),
            why: route.why.text(),
            cheaper_from_ms: cheaper.map(|cheaper| cheaper.0),
            cheaper_to_ms: cheaper.map(|cheaper| cheaper.1),
            changed_seconds_ago: ms(route.changed_ms),
            changes: route.changes,
        }
    }
}

fn list(all: &[NodeRoutes], as_json: bool) {
    let silent: Vec<u16> =
        all.iter().filter(|report| report.routes.is_none()).map(|report| report.from.0).collect();
    let routes = all
        .iter()
        .flat_map(|report| report.routes.iter().flatten().map(|route| (report.from, route)));
    if as_json {
        let routes: Vec<Line> = routes.map(|(from, route)| Line::of(from, route)).collect();
        print(&json!({ "routes": routes, "unanswered": silent }));
        return;
    }
    let rows: Vec<Vec<String>> = routes
        .map(|(from, route)| {
            vec![
                from.0.to_string(),
                route.to.0.to_string(),
                path_text(&route.path),
                cost(route.cost_us),
                route.path.len().saturating_sub(1).to_string(),
                ago(route.changed_ms),
                why(route.why),
            ]
        })
        .collect();
    table(&["FROM", "TO", "PATH", "COST", "LINKS", "SINCE", "WHY"], &rows);
    silent.iter().for_each(|node| print_line(format!("node {node} did not respond")));
}

async fn explain(
    client: &SwarmMq,
    from: u16,
    to: u16,
    timeout: Duration,
    as_json: bool,
) -> Outcomes<()> {
    let request = AdminRequest::RouteExplain { from: NodeId(from), to: NodeId(to) };
    let explanation = match send_request(client, request, timeout).await? {
        AdminResponse::RouteExplanation(Some(explanation)) => explanation,
        AdminResponse::RouteExplanation(None) => {
            return Err(Failure::new(
                3,
                "unreachable",
                format!("node {from} did not respond, and only it can explain its routes"),
                format!(
                    "check node {from} with `swarmmq status`, or explain the opposite route: `swarmmq route explain {to} {from}`"
                ),
            ));
        }
        _ => return Err(unexpected()),
    };
    if as_json {
        print(&as_object(&explanation));
    } else {
        show(&explanation);
    }
    Ok(())
}

fn as_object(explanation: &RouteExplanation) -> serde_json::Value {
    let candidates: Vec<_> = explanation
        .candidates
        .iter()
        .map(|candidate| {
            json!({
                "path": numbers(&candidate.path), "cost_ms": ms(candidate.cost_us()),
                "links_ms": ms(candidate.links_us), "relays_ms": ms(candidate.relays_us),
                "in_use": candidate.path == explanation.route.path,
            })
        })
        .collect();
    let links: Vec<_> = explanation
        .links
        .iter()
        .map(|link| {
            let measurements: Vec<_> = link
                .words
                .iter()
                .map(|measurement| json!({ "by": measurement.by.0, "rtt_ms": ms(measurement.rtt_us.into()), "loss_permille": measurement.loss_permille }))
                .collect();
            json!({
                "from": link.from.0, "to": link.to.0, "cost_ms": link.cost_us.map(|us| ms(us.into())),
                "half_rtt_ms": ms(link.half_rtt_us.into()), "loss_ms": ms(link.loss_us.into()),
                "avoided": link.faults.avoid() && !link.faults.exclude(),
                "faults": link.faults.iter().map(LinkFault::text).collect::<Vec<_>>(),
                "own": link.is_own, "measurements": measurements, "penalty": link.penalty,
                "until_seconds": (link.until_ms > 0).then(|| ms(link.until_ms.into())),
            })
        })
        .collect();
    let relays: Vec<_> = explanation
        .relays
        .iter()
        .map(|relay| {
            json!({
                "node": relay.node.0, "cost_ms": relay.cost_us.map(|us| ms(us.into())),
                "surcharge_ms": ms(relay.surcharge_us.into()), "lag_ms": ms(relay.lag_us.into()),
                "router": relay.is_router, "heard_seconds_ago": relay.heard_ms.map(ms),
            })
        })
        .collect();
    json!({
        "from": explanation.from.0, "to": explanation.route.to.0, "route": Line::of(explanation.from, &explanation.route),
        "streak": explanation.streak, "streak_needed": explanation.streak_needed, "worth_ms": explanation.worth_us.map(ms),
        "candidates": candidates, "links": links, "relays": relays, "next": explanation.next,
    })
}

fn show(explanation: &RouteExplanation) {
    let route = &explanation.route;
    print_line(format!(
        "from node {} to node {}: {}, {}",
        explanation.from.0,
        route.to.0,
        path_text(&route.path),
        cost(route.cost_us)
    ));
    let before = if route.before.is_empty() {
        String::new()
    } else {
        format!(", previously {}", path_text(&route.before))
    };
    let times = if route.changes == 1 { "change" } else { "changes" };
    print_line(format!(
        "chosen {}: {}{before}; {} {times} so far",
        ago(route.changed_ms),
        why(route.why),
        route.changes
    ));
    print_line(format!("next change: {}", explanation.next));
    print_line(format!(
        "a cheaper path was measured {} times in a row; {} are needed for a change",
        explanation.streak, explanation.streak_needed
    ));
    let rows: Vec<Vec<String>> = explanation
        .candidates
        .iter()
        .map(|candidate| {
            vec![
                path_text(&candidate.path),
                cost(Some(candidate.cost_us())),
                cost(Some(candidate.links_us)),
                cost(Some(candidate.relays_us)),
                if candidate.path == route.path { "in use".to_owned() } else { String::new() },
            ]
        })
        .collect();
    print_line("");
    table(&["CANDIDATE", "COST", "LINKS", "RELAYS", ""], &rows);
    print_line("");
    let rows: Vec<Vec<String>> = explanation.links.iter().map(link_row).collect();
    table(&["LINK", "COST", "RTT/2", "LOSS", "PENALTY", "STATE", "MEASUREMENTS"], &rows);
    print_line("");
    let rows: Vec<Vec<String>> = explanation.relays.iter().map(relay_row).collect();
    table(&["RELAY", "COST", "SURCHARGE", "LAG", "HEARD", "STATE"], &rows);
}

fn link_row(link: &LinkView) -> Vec<String> {
    let mut state: Vec<String> = link.faults.iter().map(|fault| meaning(fault, link)).collect();
    match () {
        () if link.faults.exclude() => state.insert(0, "not used".to_owned()),
        () if link.faults.avoid() => state.insert(0, "avoided".to_owned()),
        () => state.push("good".to_owned()),
    }
    if link.until_ms > 0 {
        state.push(format!("for another {:.0} s", ms(link.until_ms.into()).ceil()));
    }
    let measurements = link.words.iter().map(|measurement| {
        let kind =
            if link.is_own && measurement.by == link.from { "measured by" } else { "reported by" };
        let loss = f64::from(measurement.loss_permille) / 10.0;
        format!(
            "{kind} {}: rtt {:.2} ms, loss {loss:.1} %",
            measurement.by.0,
            ms(measurement.rtt_us.into())
        )
    });
    vec![
        format!("{}-{}", link.from.0, link.to.0),
        cost(link.cost_us.map(u64::from)),
        cost(Some(link.half_rtt_us.into())),
        cost(Some(link.loss_us.into())),
        if link.is_own { link.penalty.to_string() } else { "-".to_owned() },
        state.join(", "),
        measurements.collect::<Vec<_>>().join("; "),
    ]
}

fn meaning(fault: LinkFault, link: &LinkView) -> String {
    match fault {
        LinkFault::NoConnection => "no connection".to_owned(),
        LinkFault::Silent => "silent".to_owned(),
        LinkFault::Unheard => format!("node {} receives nothing over it", link.to.0),
        LinkFault::Suppressed => "failed repeatedly".to_owned(),
        LinkFault::Doubted => format!("node {} failed to use it recently", link.from.0),
        LinkFault::Gone => format!("the process of node {} has ended", link.to.0),
        LinkFault::DownByFrom => format!("node {} reports it as down", link.from.0),
        LinkFault::DownByTo => format!("node {} reports it as down", link.to.0),
        LinkFault::Overridden => "an operator avoids it".to_owned(),
        LinkFault::Unreported => "not reported by both ends".to_owned(),
    }
}

fn relay_row(relay: &RelayView) -> Vec<String> {
    let state = match () {
        () if relay.cost_us.is_some() => "available",
        () if !relay.is_router => "not used: it lacks the role router",
        () => "not used: no recent response",
    };
    vec![
        relay.node.0.to_string(),
        cost(relay.cost_us.map(u64::from)),
        cost(Some(relay.surcharge_us.into())),
        cost(Some(relay.lag_us.into())),
        relay.heard_ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms ago")),
        state.to_owned(),
    ]
}

/// Last known routes of each node, by destination. `None`: the node did not respond.
type RoutesByNode = BTreeMap<NodeId, Option<BTreeMap<NodeId, Route>>>;

/// An event that `route watch` prints.
#[derive(Debug, PartialEq, Eq)]
enum RouteEvent {
    Changed {
        from: NodeId,
        old: Vec<NodeId>,
        route: Route,
        /// Further changes between the two last requests, which `watch` could not see.
        unseen: u64,
    },
    Responding(NodeId, bool),
}

fn routes_by_node(all: Vec<NodeRoutes>) -> RoutesByNode {
    let by_end = |routes: Vec<Route>| routes.into_iter().map(|route| (route.to, route)).collect();
    all.into_iter().map(|report| (report.from, report.routes.map(by_end))).collect()
}

/// Updates `known` and returns the events. A node that does not respond keeps its last known
/// routes.
fn changes_since(
    known: &mut RoutesByNode,
    silent: &mut BTreeMap<NodeId, bool>,
    now: RoutesByNode,
) -> Vec<RouteEvent> {
    let mut events = Vec::new();
    for (from, routes) in now {
        let was_silent = silent.insert(from, routes.is_none());
        if was_silent.is_some_and(|was| was != routes.is_none()) {
            events.push(RouteEvent::Responding(from, routes.is_some()));
        }
        let Some(routes) = routes else { continue };
        if let Some(Some(old)) = known.get(&from) {
            for (to, route) in &routes {
                let (old_path, old_changes) =
                    old.get(to).map_or((&[][..], 0), |old| (old.path.as_slice(), old.changes));
                // After a restart, a node counts changes from zero.
                let changes = route.changes.saturating_sub(old_changes);
                if route.path != old_path || changes > 0 {
                    let (old, route) = (old_path.to_vec(), route.clone());
                    events.push(RouteEvent::Changed {
                        from,
                        old,
                        route,
                        unseen: changes.saturating_sub(1),
                    });
                }
            }
        }
        known.insert(from, Some(routes));
    }
    events
}

fn print_event(event: &RouteEvent, as_json: bool) {
    let now = parse::now();
    match event {
        RouteEvent::Changed { from, old, route, unseen } => {
            let time = parse::rfc3339(swarmmq_protocol::time::WallTime(
                now.0.saturating_sub(route.changed_ms),
            ));
            if as_json {
                let mut line = serde_json::to_value(Line::of(*from, route))
                    .expect("plain fields can be written");
                line["time"] = json!(time);
                line["old_path"] = json!(numbers(old));
                line["unseen_changes"] = json!(unseen);
                print(&line);
                return;
            }
            let unseen =
                if *unseen == 0 { String::new() } else { format!(" ({unseen} more in between)") };
            let (old, new) = (path_text(old), path_text(&route.path));
            print_line(format!(
                "{time}  {} to {}  {old} -> {new}  {}{unseen}",
                from.0,
                route.to.0,
                why(route.why)
            ));
        }
        RouteEvent::Responding(node, responses) => {
            let time = parse::rfc3339(now);
            if as_json {
                print(&json!({ "time": time, "node": node.0, "answers": responses }));
                return;
            }
            let what = if *responses { "responds again" } else { "does not respond" };
            print_line(format!("{time}  node {} {what}", node.0));
        }
    }
}

async fn watch(client: &SwarmMq, timeout: Duration, as_json: bool) -> Outcomes<u8> {
    let (mut known, mut silent) = (RoutesByNode::new(), BTreeMap::new());
    let first = routes_by_node(routes(client, timeout).await?);
    let count: usize = first.values().flatten().map(BTreeMap::len).sum();
    let _unchanged = changes_since(&mut known, &mut silent, first);
    note(format!("watching {count} routes; each change prints a line"));
    let mut is_lost = false;
    loop {
        tokio::time::sleep(WATCH_PAUSE).await;
        match routes(client, timeout).await {
            Ok(all) => {
                if std::mem::take(&mut is_lost) {
                    note("the cluster responds again");
                }
                changes_since(&mut known, &mut silent, routes_by_node(all))
                    .iter()
                    .for_each(|event| print_event(event, as_json));
            }
            Err(failure) if failure.exit == 3 => {
                if !std::mem::replace(&mut is_lost, true) {
                    note(format!("{}; still trying", failure.message));
                }
            }
            Err(failure) => return Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(nodes: &[u16]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn route(nodes: &[u16], changes: u64) -> Route {
        Route {
            to: NodeId(2),
            path: path(nodes),
            cost_us: Some(200),
            before: Vec::new(),
            why: RouteWhy::Found,
            changed_ms: 0,
            changes,
        }
    }

    fn snapshot(routes: Option<Route>) -> RoutesByNode {
        let routes = routes.map(|route| vec![route]);
        routes_by_node(vec![NodeRoutes { from: NodeId(1), routes }])
    }

    #[test]
    fn watch_reports_each_change_once_and_counts_those_it_missed() {
        let (mut known, mut silent) = (RoutesByNode::new(), BTreeMap::new());
        assert_eq!(changes_since(&mut known, &mut silent, snapshot(Some(route(&[1, 2], 1)))), []);
        assert_eq!(changes_since(&mut known, &mut silent, snapshot(Some(route(&[1, 2], 1)))), []);
        let events = changes_since(&mut known, &mut silent, snapshot(Some(route(&[1, 3, 2], 2))));
        let (old, from) = (path(&[1, 2]), NodeId(1));
        let detour = route(&[1, 3, 2], 2);
        assert_eq!(events, [RouteEvent::Changed { from, old, route: detour.clone(), unseen: 0 }]);
        assert_eq!(
            changes_since(&mut known, &mut silent, snapshot(None)),
            [RouteEvent::Responding(from, false)]
        );
        assert_eq!(changes_since(&mut known, &mut silent, snapshot(None)), []);
        let back = route(&[1, 3, 2], 4);
        let events = changes_since(&mut known, &mut silent, snapshot(Some(back.clone())));
        let changed = RouteEvent::Changed { from, old: detour.path, route: back, unseen: 1 };
        assert_eq!(events, [RouteEvent::Responding(from, true), changed]);
        // After a restart: fewer changes, the same path.
        assert_eq!(
            changes_since(&mut known, &mut silent, snapshot(Some(route(&[1, 3, 2], 1)))),
            []
        );
    }

    #[test]
    fn times_and_costs_are_formatted_briefly() {
        assert_eq!(
            (ago(900), ago(61_000), ago(7_260_000)),
            ("0s ago".into(), "1m1s ago".into(), "2h1m ago".into())
        );
        assert_eq!((cost(None), cost(Some(1_900))), ("-".to_owned(), "1.90 ms".to_owned()));
        let cheaper = RouteWhy::Cheaper { from_us: 9_000, to_us: 1_900 };
        assert_eq!(why(cheaper), "cheaper: 9.00 ms -> 1.90 ms");
    }
}
