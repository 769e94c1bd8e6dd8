//! The cluster as it was at one moment, from the views that its nodes recorded.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::history::{
    Body, Event, FULL_VIEW_PAUSE, Filter, Kind, PastView, Space, path_text, views_at,
};
use swarmmq_protocol::{
    id::NodeId,
    time::{WallTime, rfc3339},
};

use super::{
    History, SourceArgs, not_recorded,
    pass::{Pass, SILENCE_MAX},
    printer,
};
use crate::support::{
    cluster_status::Status,
    output::{Outcomes, note, print_line, table},
    parse,
};

/// Time until a view has reached all journals.
const VIEW_LINGER: Duration = Duration::from_millis(500);

/// Whose view of the past to show.
#[derive(Args, Clone, Debug)]
pub(crate) struct ViewArgs {
    /// Show the past as this node saw it. Without it: the node that most others could reach
    #[arg(long, value_name = "N")]
    node: Option<u16>,
    #[command(flatten)]
    pub(crate) source: SourceArgs,
}

impl ViewArgs {
    fn wants(&self, past: &PastView) -> bool {
        self.node.is_none_or(|node| past.process.node.0 == node)
    }

    pub(crate) fn are_given(&self) -> bool {
        self.node.is_some() || self.source.data.is_some()
    }
}

pub(crate) fn before(time: WallTime, span: Duration) -> WallTime {
    WallTime(time.0.saturating_sub(span.as_millis() as u64))
}

/// The cluster at one moment.
pub(crate) struct Moment {
    pub(crate) time: WallTime,
    pub(crate) pass: Pass,
    shown: PastView,
    /// Views of all nodes that ran.
    all: Vec<PastView>,
    /// The last sign of each process among them that may have been killed before `time`.
    uncertain: BTreeMap<NodeId, WallTime>,
}

impl History {
    /// The latest view of each node before `time`, and the pass that they belong to.
    pub(crate) async fn views(&mut self, time: WallTime) -> Outcomes<(Vec<PastView>, Pass)> {
        let (since, until) = (before(time, FULL_VIEW_PAUSE), time.plus(FULL_VIEW_PAUSE));
        let kinds = [Kind::View, Kind::Measurement, Kind::Minute];
        let mut events = self.all(Filter { since, until, ..Filter::of(&kinds) }).await?;
        let pass = Pass::through(time, &events);
        let now = parse::now();
        for (process, claimed) in &mut self.ran_until {
            // For a process that runs, the node answers with the present time.
            let runs = now.since(*claimed).max(claimed.since(now)) <= SILENCE_MAX;
            let in_pass = pass.ran_until(*process, *claimed, until);
            *claimed = if runs { in_pass.max(*claimed) } else { in_pass };
        }
        events.retain(|event| match event.body {
            Body::Gap { space: Some(space), .. } if space != Space::Views => false,
            _ => pass.has(event),
        });
        Ok((views_at(&events, time), pass))
    }

    /// The events of `pass` that match, in causal order.
    pub(crate) async fn within(&mut self, pass: &Pass, filter: Filter) -> Outcomes<Vec<Event>> {
        Ok(self.all(filter).await?.into_iter().filter(|event| pass.has(event)).collect())
    }

    /// Like [`History::views`], without those whose later changes are lost.
    async fn current_views(
        &mut self,
        time: WallTime,
        args: &ViewArgs,
    ) -> Outcomes<(Vec<PastView>, Pass)> {
        let (views, pass) = self.views(time).await?;
        // The view that belongs to an event can be a little later, and leaves its node later.
        let until = before(time, Duration::from_millis(1)).min(before(parse::now(), VIEW_LINGER));
        let since = before(time, FULL_VIEW_PAUSE);
        let events = self
            .within(&pass, Filter { since, until, ..Filter::of(&[Kind::Node, Kind::Problem]) })
            .await?;
        let (lost, current): (Vec<_>, Vec<_>) = views
            .into_iter()
            .partition(|past| events.iter().any(|event| past.is_outdated_by(event)));
        let is_usable = |past: &PastView| {
            args.wants(past)
                && self.ran_until.get(&past.process).is_some_and(|until| *until >= time)
        };
        for past in lost.iter().filter(|past| args.wants(past)) {
            let what = format!(
                "this journal lacks the views of node {} after {}",
                past.process.node.0,
                rfc3339(past.changed_at)
            );
            if !current.iter().any(is_usable) {
                let hint = "ask another node, or read the timeline: `swarmmq events --warnings`";
                return Err(not_recorded(what, hint));
            }
            note(format!("warning: {what}"));
        }
        Ok((current, pass))
    }

    pub(crate) async fn moment(&mut self, time: WallTime, args: &ViewArgs) -> Outcomes<Moment> {
        let (mut all, pass) = self.current_views(time, args).await?;
        if pass.is_repeated {
            note(
                "warning: the time of the cluster was set back, so this moment occurred more than once; this is the latest",
            );
        }
        let stops = self
            .within(
                &pass,
                Filter {
                    since: before(time, SILENCE_MAX),
                    until: time,
                    ..Filter::of(&[Kind::Stop])
                },
            )
            .await?;
        let ran_until =
            |past: &PastView| self.ran_until.get(&past.process).copied().unwrap_or(past.changed_at);
        let is_wanted = |past: &&PastView| args.wants(past);
        let last = all.iter().filter(is_wanted).map(ran_until).max();
        // A process that was killed looks alive until its next measurement would have come.
        let certain: Vec<PastView> =
            all.iter().filter(|past| ran_until(past) >= time).cloned().collect();
        all.retain(|past| {
            let has_stopped = stops
                .iter()
                .any(|it| it.id.process == past.process && it.body.kind() == Kind::Stop);
            let is_heard = certain.is_empty()
                || certain.iter().any(|other| other.view.reaches(past.process.node));
            ran_until(past) >= time
                || !has_stopped && is_heard && time.since(ran_until(past)) <= SILENCE_MAX
        });
        let uncertain = all
            .iter()
            .filter(|past| ran_until(past) < time)
            .map(|past| (past.process.node, ran_until(past)))
            .collect();
        let heard_by = |past: &PastView| {
            all.iter().filter(|other| other.view.reaches(past.process.node)).count()
        };
        let shown = all
            .iter()
            .filter(is_wanted)
            .max_by_key(|past| (ran_until(past) >= time, heard_by(past), past.changed_at))
            .cloned();
        let Some(shown) = shown else {
            let who = args
                .node
                .map_or_else(|| "any running node".to_owned(), |node| format!("node {node}"));
            let why = match last {
                _ if time > parse::now() => "that is in the future".to_owned(),
                Some(last) => {
                    format!("the last sign of a running process is from {}", rfc3339(last))
                }
                None => "no process ran, or that part of the history has expired or is missing"
                    .to_owned(),
            };
            let message = format!("the history has no view of {who} at {}: {why}", rfc3339(time));
            return Err(not_recorded(
                message,
                "`swarmmq events --kind start,stop,crash` shows when nodes ran",
            ));
        };
        Ok(Moment { time, pass, shown, all, uncertain })
    }
}

impl Moment {
    pub(crate) fn status(&self) -> Status {
        Status::of(self.shown.view.status.clone())
    }

    /// Set if the node whose view is shown may not have run any more.
    pub(crate) fn last_sign(&self) -> Option<String> {
        self.uncertain.get(&self.shown.process.node).copied().map(rfc3339)
    }

    /// Nodes that saw other nodes running than the shown view, and which.
    fn dissent(&self) -> Vec<(u16, Vec<u16>)> {
        let heard = |past: &PastView| -> Vec<u16> {
            past.view
                .status
                .nodes
                .iter()
                .filter(|node| past.view.reaches(node.id))
                .map(|node| node.id.0)
                .collect()
        };
        let others = self.all.iter().filter(|past| {
            heard(past) != heard(&self.shown) && !self.uncertain.contains_key(&past.process.node)
        });
        others.map(|past| (past.process.node.0, heard(past))).collect()
    }

    fn routes(&self) -> impl Iterator<Item = (NodeId, &swarmmq_admin::history::RouteInUse)> {
        self.all
            .iter()
            .flat_map(|past| past.view.routes.iter().map(|route| (past.process.node, route)))
    }

    pub(crate) fn json(&self) -> Value {
        let routes = self.routes().map(|(from, route)| {
            let path: Vec<u16> = route.path.iter().map(|node| node.0).collect();
            json!({ "from": from.0, "to": route.to.0, "path": path, "why": route.reason.text() })
        });
        let mut all = json!(self.status());
        all["at"] = rfc3339(self.time).into();
        all["seen_by"] = self.shown.process.node.0.into();
        all["other_views"] = self
            .dissent()
            .into_iter()
            .map(|(node, heard)| json!({ "node": node, "reached": heard }))
            .collect();
        all["uncertain_since"] = self.last_sign().into();
        all["routes"] = routes.collect();
        all["settings"] = self.shown.view.settings.iter().cloned().collect();
        all
    }

    pub(crate) fn show(&self) {
        let (time, node) = (rfc3339(self.time), self.shown.process.node.0);
        print_line(match self.last_sign() {
            None => format!("at {time}, as node {node} saw it:"),
            Some(last) => format!(
                "uncertain: this journal has no sign that node {node} still ran at {time}. At {last} it saw:"
            ),
        });
        self.status().show(true);
        for (node, heard) in self.dissent() {
            print_line(format!(
                "node {node} saw it differently, with the nodes {heard:?} running: add --node {node}"
            ));
        }
        let others = self.routes().filter(|(_, route)| route.path.len() != 2);
        let rows: Vec<Vec<String>> = others
            .map(|(from, route)| {
                vec![
                    from.0.to_string(),
                    route.to.0.to_string(),
                    path_text(&route.path),
                    crate::support::routes::why(route.reason),
                ]
            })
            .collect();
        if rows.is_empty() {
            print_line("all routes were direct");
        } else {
            table(&["FROM", "TO", "PATH", "WHY"], &rows);
            print_line("all other routes were direct");
        }
        let rows: Vec<Vec<String>> = self
            .shown
            .view
            .settings
            .iter()
            .cloned()
            .map(|(name, value)| vec![name, value])
            .collect();
        table(&["SETTING", "VALUE"], &rows);
    }

    /// Everything that `events diff` compares: a key to sort by, its name, and its value.
    pub(crate) fn facts(&self) -> BTreeMap<((u8, u32), String), String> {
        let (view, mut facts) = (&self.shown.view, BTreeMap::new());
        for node in &view.status.nodes {
            let key = |what: &str| ((0, node.id.0.into()), format!("{what}node {}", node.id.0));
            facts.extend([
                (key(""), node.state.text().to_owned()),
                (key("version of "), node.version.clone()),
            ]);
        }
        facts.extend(
            view.status
                .problems
                .iter()
                .map(|problem| (((1, 0), format!("problem: {}", problem.what)), "yes".to_owned())),
        );
        facts.extend(
            view.settings.iter().map(|(name, value)| (((2, 0), name.clone()), value.clone())),
        );
        for shard in &view.status.shards {
            let leader =
                if shard.leader == 0 { "none".to_owned() } else { shard.leader.to_string() };
            facts.insert(((3, shard.id.0), format!("leader of shard {}", shard.id.0)), leader);
            facts.insert(
                ((4, shard.id.0), format!("replicas of shard {}", shard.id.0)),
                format!("{:?}", shard.replicas),
            );
        }
        for (from, route) in self.routes() {
            facts.insert(
                ((5, from.0.into()), format!("route from {} to {}", from.0, route.to.0)),
                path_text(&route.path),
            );
        }
        facts.retain(|_, value| !value.is_empty());
        facts
    }
}

pub(crate) fn json_list(events: &[Event]) -> Value {
    events
        .iter()
        .map(|event| {
            serde_json::from_str::<Value>(&printer::json(event)).expect("events are valid JSON")
        })
        .collect()
}
