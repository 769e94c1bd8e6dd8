//! `override`: restricts routing and placement, also without a quorum.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use swarmmq_admin::{
    overrides::{Override, OverrideChange, OverrideList, Subject},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::time::rfc3339;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, note, print, print_line, table},
    parse,
    reasons::unexpected,
};

/// Subcommands of `override`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum OverrideCommand {
    /// List the overrides, their conflicts, and what is in force
    Ls,
    /// Use a node or link only where nothing else works. An avoided node keeps its replicas, but
    /// neither leads nor relays
    Avoid {
        /// A node such as 3, or a link such as 1-2
        #[arg(value_name = "NODE|LINK", value_parser = |text: &str| Subject::parse(text).filter(|it| !it.nodes().is_empty()).ok_or("write a node as 3, a link as 1-2"))]
        subject: Subject,
        #[command(flatten)]
        end: End,
    },
    /// Keep all paths until they break
    FreezeRoutes(End),
    /// Move no replica and no leader. Elections continue
    PausePlacement(End),
    /// Lift a restriction
    Clear {
        /// A node such as 3, a link such as 1-2, `routes` or `placement`
        #[arg(value_parser = subject)]
        subject: Subject,
        #[command(flatten)]
        end: End,
    },
    /// Decide between overrides that contradict each other
    Resolve {
        /// A node such as 3, a link such as 1-2, `routes` or `placement`
        #[arg(value_parser = subject)]
        subject: Subject,
        /// `on` keeps the restriction, `off` lifts it
        #[arg(value_parser = ["on", "off"])]
        state: String,
        #[command(flatten)]
        end: End,
    },
}

/// How an override ends.
#[derive(Args, Clone, Debug)]
pub(crate) struct End {
    /// Let it expire after this time, but not while the cluster has no quorum
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = lifetime)]
    duration: Duration,
    /// Make it a setting as soon as the cluster has a quorum
    #[arg(long, conflicts_with = "duration")]
    keep: bool,
}

fn subject(text: &str) -> Result<Subject, &'static str> {
    Subject::parse(text).ok_or("write a node as 3, a link as 1-2, or `routes` or `placement`")
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let time = parse::duration(text)?;
    if time.as_secs() <= 30 * 86_400 {
        Ok(time)
    } else {
        Err("at most 30d; use --keep for longer".to_owned())
    }
}

/// Runs `override`.
pub(crate) async fn run(command: &OverrideCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let change = match command {
        OverrideCommand::Ls => None,
        OverrideCommand::Avoid { subject, end } => Some((*subject, true, end)),
        OverrideCommand::FreezeRoutes(end) => Some((Subject::Routes, true, end)),
        OverrideCommand::PausePlacement(end) => Some((Subject::Placement, true, end)),
        OverrideCommand::Clear { subject, end } => Some((*subject, false, end)),
        OverrideCommand::Resolve { subject, state, end } => Some((*subject, state == "on", end)),
    };
    let change = change.map(|(subject, is_on, end)| OverrideChange {
        subject,
        is_on,
        duration_ms: (!end.keep).then_some(end.duration.as_millis() as u64),
        resolves: matches!(command, OverrideCommand::Resolve { .. }),
    });
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let Some(AdminResponse::Overrides(list)) = client.admin(AdminRequest::Override(change)).await?
    else {
        return Err(unexpected());
    };
    let unreachable: Vec<u16> = list.unreachable.iter().map(|node| node.0).collect();
    if as_json {
        let in_force: Vec<String> = list.in_force.iter().map(|subject| subject.name()).collect();
        let overrides: Value =
            list.overrides.iter().map(|version| json_of(&list, version)).collect();
        print(
            &json!({ "overrides": overrides, "in_force": in_force, "unreachable": unreachable, "warnings": list.warnings }),
        );
    } else {
        show(&list);
    }
    list.warnings.iter().for_each(|what| note(format!("warning: {what}")));
    if !unreachable.is_empty() {
        note(format!(
            "this node cannot reach the nodes {unreachable:?}; they may have other overrides, and get these when they return"
        ));
    }
    Ok(0)
}

fn has_conflict(list: &OverrideList, version: &Override) -> bool {
    list.overrides
        .iter()
        .any(|other| other.subject == version.subject && other.state != version.state)
}

fn json_of(list: &OverrideList, version: &Override) -> Value {
    json!({
        "subject": version.subject.name(), "state": version.state.name(), "principal": version.principal,
        "node": version.id.process.node.0, "set_at": rfc3339(version.set_ms),
        "until": version.until_ms.map(rfc3339), "conflict": has_conflict(list, version),
    })
}

fn show(list: &OverrideList) {
    let row = |version: &Override| {
        let (subject, node) = (version.subject, version.id.process.node.0.to_string());
        let end = match version.until_ms {
            _ if has_conflict(list, version) => {
                format!("conflict: `swarmmq override resolve {} on`, or `off`", subject.name())
            }
            Some(until) => rfc3339(until),
            None => "becomes a setting".to_owned(),
        };
        vec![
            subject.to_string(),
            version.state.name().to_owned(),
            if version.principal.is_empty() {
                "(a setting)".to_owned()
            } else {
                version.principal.clone()
            },
            node,
            rfc3339(version.set_ms),
            end,
        ]
    };
    if !list.overrides.is_empty() {
        table(
            &["SUBJECT", "STATE", "BY", "NODE", "SET", "ENDS"],
            &list.overrides.iter().map(row).collect::<Vec<_>>(),
        );
    }
    for subject in &list.in_force {
        let is_override = list.overrides.iter().any(|version| version.subject == *subject);
        print_line(format!(
            "in force: {}{}",
            subject.text(true),
            if is_override { "" } else { ", by a setting" }
        ));
    }
    if list.in_force.is_empty() {
        print_line("no restriction is in force");
    }
}
