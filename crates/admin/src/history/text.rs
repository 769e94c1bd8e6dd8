//! Events as sentences for operators. The subject is the node that recorded the event.

use std::fmt;

use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::{format_duration, rfc3339},
};

use super::{Body, Deletion, LeaderReason, Level, LinkState, Measurement, Trace};
use crate::{
    group::counted,
    overrides::OverrideState,
    route::RouteWhy,
    status::{NodeState, Severity},
    trial::{TrialEnd, TrialPlan, Verdict},
};

/// From here on a cost is no latency: it marks a link that is silent or avoided.
const AVOIDED_US: u64 = 1_000_000;

/// `1-3-2`, or `none`.
pub fn path_text(path: &[NodeId]) -> String {
    if path.is_empty() { "none".to_owned() } else { joined(path, "-") }
}

/// Microseconds as `0.25 ms`, `140 ms`, `3.5 s`, `12 min` or `30 h`.
pub fn time_text(us: u64) -> String {
    match us {
        0..10_000 => format!("{}.{:02} ms", us / 1_000, us % 1_000 / 10),
        10_000..1_000_000 => format!("{} ms", us / 1_000),
        1_000_000..120_000_000 => format!("{}.{} s", us / 1_000_000, us / 100_000 % 10),
        120_000_000..7_200_000_000 => format!("{} min", us / 60_000_000),
        _ => format!("{} h", us / 3_600_000_000),
    }
}

fn millis(ms: u64) -> String {
    if ms < 10 { format!("{ms} ms") } else { time_text(ms.saturating_mul(1_000)) }
}

fn joined(nodes: &[NodeId], separator: &str) -> String {
    nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(separator)
}

fn changed(what: &str, (made, gone): (&str, &str), old: &str, new: &str) -> String {
    match (old, new) {
        ("", new) => format!("{what} {made}: {new}"),
        (old, "") => format!("{what} {gone}; it had: {old}"),
        _ => format!("{what} changed: {old} -> {new}"),
    }
}

/// The beginning or the end of a trial or an experiment, as a sentence.
pub fn trial_text(number: u64, plan: &TrialPlan, old: &str, end: Option<&TrialEnd>) -> String {
    let name = format!("{} {number} of {}={}", plan.kind(), plan.name, plan.value);
    let Some(TrialEnd { is_kept, is_by_operator, finding }) = end else {
        let time = format_duration(std::time::Duration::from_millis(plan.duration_ms));
        return format!("{name} began, for {time}; the old value is {old}");
    };
    let how = if *is_by_operator { "was ended by an operator" } else { "ended" };
    let value = if *is_kept { "the value stays".to_owned() } else { format!("back to {old}") };
    format!("{name} {how}, {value}. {}: {}", finding.verdict.meaning(), finding.figures)
}

fn address_or_group(address: &str, group: &str) -> String {
    match group {
        "" => format!("address {address}"),
        _ => format!("group {group} of {address}"),
    }
}

fn requester(principal: &str, source: &str) -> String {
    let principal = if principal.is_empty() { "an unauthenticated client" } else { principal };
    if source.is_empty() { principal.to_owned() } else { format!("{principal} from {source}") }
}

impl Body {
    /// How much the event matters.
    pub fn level(&self) -> Level {
        match self {
            // A direct link that became much slower.
            Self::Route { old, reason: RouteWhy::Cheaper { from_us, to_us }, .. }
                if old.len() == 2 && from_us / 2 > *to_us.max(&5_000) =>
            {
                Level::Warning
            }
            Self::Problem { is_solved: true, .. }
            | Self::Link { state: LinkState::Up, .. }
            | Self::Route { reason: RouteWhy::Found | RouteWhy::Cheaper { .. }, .. } => Level::Info,
            Self::Trial { end: Some(end), .. } if end.finding.verdict == Verdict::Harmful => {
                Level::Warning
            }
            Self::Crash { .. } | Self::Damage { .. } => Level::Error,
            Self::Problem { problem, .. } if problem.severity() == Severity::Critical => {
                Level::Error
            }
            Self::Node { new: NodeState::Slow | NodeState::Suspect | NodeState::Dead, .. }
            | Self::Leader {
                reason: LeaderReason::Ended | LeaderReason::Timeout | LeaderReason::Again,
                ..
            }
            | Self::Problem { .. }
            | Self::Gap { .. }
            | Self::Link { .. }
            | Self::Route { .. }
            | Self::Stall { .. }
            | Self::Refused { .. }
            | Self::Returned { .. } => Level::Warning,
            _ => Level::Info,
        }
    }

    /// The shard that the event is about. A timeline joins events that differ only in it.
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Leader { shard, .. }
            | Self::Transfer { shard, .. }
            | Self::Replicas { shard, .. }
            | Self::Deleted { messages: Deletion { shard, .. }, .. }
            | Self::Repair { shard } => Some(*shard),
            _ => None,
        }
    }

    /// The sentence, about `shards` in place of the event's own shard. It has no control
    /// characters, because clients choose some of the names in it.
    pub fn text_for(&self, shards: &[ShardId]) -> String {
        let name = |shard: &ShardId| {
            if *shard == ShardId::CLUSTER { "cluster".to_owned() } else { shard.0.to_string() }
        };
        let shards = match shards {
            [ShardId::CLUSTER] => "the cluster shard".to_owned(),
            [one] => format!("shard {}", one.0),
            all => format!("shards {}", all.iter().map(name).collect::<Vec<_>>().join(", ")),
        };
        let text = self.change_text(&shards).or_else(|| self.incident_text(&shards));
        let text = text
            .or_else(|| self.deletion().map(|deletion| deletion_text(deletion, &shards)))
            .or_else(|| self.trace().map(trace_text))
            .or_else(|| self.measurement().map(measurement_text));
        text.unwrap_or_else(|| format!("{} (see --json)", self.kind().meaning().to_lowercase()))
            .replace(char::is_control, "?")
    }

    fn change_text(&self, shards: &str) -> Option<String> {
        let created = ("was created", "was removed");
        Some(match self {
            Self::Gap { space: None, .. } => {
                "an event that only a later release can read".to_owned()
            }
            Self::Gap { space: Some(space), missing } => {
                format!(
                    "{missing} of its events are missing before this point ({})",
                    space.meaning()
                )
            }
            Self::Start { version, boot: 1 } => {
                format!("started version {version} for the first time with this disk identity")
            }
            Self::Start { version, boot } => {
                format!("started version {version}, start {boot} on this disk")
            }
            Self::Stop { why } => format!("stopped: {why}"),
            Self::Crash { last_event_ms } => format!(
                "its previous process was killed, crashed or lost power, after {}",
                rfc3339(*last_event_ms)
            ),
            Self::Member { peer, old, new, .. } => {
                changed(&format!("node {}", peer.0), ("joined", "left"), old, new)
            }
            Self::Setting { name, address, old, new, .. } if !address.is_empty() => {
                format!("{name} of {address} changed: {old} -> {new}")
            }
            Self::Setting { name, old, new, .. } | Self::Config { name, old, new } => {
                format!("{name} changed: {old} -> {new}")
            }
            Self::Trial { number, plan, old, end, .. } => {
                trial_text(*number, plan, old, end.as_ref())
            }
            Self::Access { principal, old, new, .. } => {
                changed(&format!("principal {principal}"), created, old, new)
            }
            Self::Command { principal, source, verb, object }
            | Self::Routine { principal, source, verb, object } => {
                format!("{}: {verb} {object}", requester(principal, source))
            }
            Self::Override {
                subject, new: new @ (OverrideState::On | OverrideState::Off), ..
            } => {
                format!("override: {}", subject.text(*new == OverrideState::On))
            }
            Self::Override { subject, new, .. } => {
                format!("the override of {subject} {}", new.meaning())
            }
            Self::Damage { what } => what.clone(),
            Self::Repair { .. } => {
                format!("lacks nothing of {shards} any more: repaired or discarded")
            }
            Self::Refused { principal, source, verb, object, code, count } => {
                let times = if *count > 1 { format!(", {count} times") } else { String::new() };
                format!("refused {}: {verb} {object}: {code}{times}", requester(principal, source))
            }
            Self::Address { address, group, old, new, .. } => {
                changed(&address_or_group(address, group), created, old, new)
            }
            Self::Expired { address, group, rule, .. } => {
                format!("{} expired: {rule}", address_or_group(address, group))
            }
            Self::Returned { address, group, refused, expired, dead_lettered } => format!(
                "deliveries to group {group} of {address} failed: {refused} refused, {expired} leases ended, {dead_lettered} dead-lettered"
            ),
            _ => return None,
        })
    }

    fn incident_text(&self, shards: &str) -> Option<String> {
        let us = |us: &u32| time_text((*us).into());
        Some(match self {
            Self::Node {
                peer, new: NodeState::Slow, fsync_us, lag_us, failed_permille, ..
            } => {
                let failed = if *failed_permille > 0 {
                    format!(", {failed_permille} of 1,000 requests failed")
                } else {
                    String::new()
                };
                format!(
                    "node {} is slow: disk sync {}, loop lag {}{failed}",
                    peer.0,
                    us(fsync_us),
                    us(lag_us)
                )
            }
            Self::Node { peer, old, new, .. } => {
                format!("node {} is {}, was {}", peer.0, new.text(), old.text())
            }
            Self::Link { peer, state: LinkState::Lossy, loss_permille, .. } => {
                format!(
                    "the link with node {} loses {} % of its packets",
                    peer.0,
                    loss_permille / 10
                )
            }
            Self::Link { peer, state, .. } => {
                format!("the link with node {} {}", peer.0, state.meaning())
            }
            Self::Leader { peer: Some(peer), reason, silent_ms, .. } => {
                let time = silent_ms.map(|ms| format!(" for {}", millis(ms))).unwrap_or_default();
                format!("leads {shards} after node {}: {}{time}", peer.0, reason.meaning())
            }
            Self::Leader { reason, .. } => format!("leads {shards}: {}", reason.meaning()),
            Self::Transfer { peer, reason, .. } => {
                format!("transfers {shards} to node {}: {}", peer.0, reason.meaning())
            }
            Self::Replicas { old, new, .. } => {
                format!("replicas of {shards}: {} -> {}", joined(old, ","), joined(new, ","))
            }
            Self::Move { step, .. } => format!("placement of {step}"),
            Self::Route { .. } => self.route_text()?,
            Self::Problem { problem, is_solved: true } => format!("solved: {}", problem.what),
            Self::Problem { problem, .. } => format!("{}: {}", problem.what, problem.meaning),
            Self::Stall { is_disk: true, duration_ms } => {
                format!("a sync of its disk took {}", millis(*duration_ms))
            }
            Self::Stall { duration_ms, .. } => {
                format!("its process did not run for {}", millis(*duration_ms))
            }
            _ => return None,
        })
    }

    fn route_text(&self) -> Option<String> {
        Some(match self {
            Self::Route { peer, reason: RouteWhy::Lost, .. } => {
                format!("no path leads to node {}", peer.0)
            }
            Self::Route { peer, new, reason: RouteWhy::Found, .. } if new.len() == 2 => {
                format!("reaches node {} directly", peer.0)
            }
            Self::Route { peer, old, new, reason, old_cost_us, new_cost_us } => {
                let cost = |us: &Option<u64>| {
                    us.filter(|us| *us < AVOIDED_US)
                        .map_or_else(|| "a last resort".to_owned(), time_text)
                };
                let taken = format!(
                    "reaches node {} via {} ({})",
                    peer.0,
                    path_text(new),
                    cost(new_cost_us)
                );
                match reason {
                    RouteWhy::Cheaper { from_us, .. } if *from_us < AVOIDED_US => {
                        format!("{taken}: {} costs {}", path_text(old), cost(old_cost_us))
                    }
                    RouteWhy::Broken | RouteWhy::Cheaper { .. } => {
                        format!("{taken}: {} is broken or avoided", path_text(old))
                    }
                    RouteWhy::Found | RouteWhy::Lost => taken,
                }
            }
            _ => return None,
        })
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text_for(self.shard().as_slice()))
    }
}

fn deletion_text(deletion: &Deletion, shards: &str) -> String {
    let Deletion { address, group, cause, deleted, skipped, .. } = deletion;
    let what = if group.is_empty() {
        format!("deleted {} of {address}", counted(*deleted, "message"))
    } else {
        let skipped = counted(*skipped, "message");
        format!("skipped {skipped} for group {group} of {address}, and deleted {deleted},")
    };
    format!("{what} in {shards}: {}", cause.meaning())
}

fn trace_text(trace: &Trace) -> String {
    let name = trace
        .id
        .map_or_else(|| format!("{}:{}", trace.shard.0, trace.offset.0), |id| id.to_string());
    let group =
        if trace.group.is_empty() { String::new() } else { format!(", group {}", trace.group) };
    let attempt = trace.delivery.map(|it| format!(", attempt {}", it.attempt)).unwrap_or_default();
    format!("{name} of {} {}{group}{attempt}", trace.address, trace.step.meaning())
}

fn measurement_text(all: &Measurement) -> String {
    let per_second = |count: u64| count.saturating_mul(1_000).div_ceil(all.interval_ms.max(1));
    let mut parts = vec![
        format!("confirmed {}/s", per_second(all.confirmed)),
        format!("delivered {}/s", per_second(all.delivered)),
        format!("queued {}", all.queued),
        format!("clients {}", all.connections),
        format!("processor {} %", per_second(all.processor_ms) / 10),
        format!("sync {}", time_text(all.fsync_us)),
        format!("loop lag {}", time_text(all.lag_us)),
    ];
    parts.extend(
        all.confirm.percentile_us(99).map(|us| format!("p99 to confirm {}", time_text(us))),
    );
    parts.extend(all.free_bytes.map(|bytes| format!("free {} MiB", bytes >> 20)));
    for (name, count) in [("refused", all.refused), ("traces dropped", all.traces_dropped)] {
        parts.extend((count > 0).then(|| format!("{name} {count}")));
    }
    for link in &all.links {
        let loss = match link.loss_permille {
            0..10 => String::new(),
            1_000 => " with an outage".to_owned(),
            permille => format!(" loss {} %", permille / 10),
        };
        parts.push(format!("to {}: {}{loss}", link.peer.0, time_text(link.rtt_us.into())));
    }
    for group in &all.groups {
        let (lag, consumers) = (millis(group.lag_ms), group.consumers);
        parts.push(format!(
            "group {} of {} {lag} behind with {consumers} consumers",
            group.group, group.address
        ));
    }
    parts.join(", ")
}
