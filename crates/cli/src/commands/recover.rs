//! `recover`: continues shards that have permanently lost most of their replicas, from the best
//! replica that is left.
//!
//! The command first dials the named nodes itself: the survivors may be the ones that are cut off.
//!
//! The order matters. One shard is recovered first, the metadata if it needs that. This starts a
//! generation that expels the lost disks. Then the lost nodes are removed, and the other shards
//! follow. Every step is idempotent: a second run resumes where the first one stopped.

use std::{
    io::{BufRead, IsTerminal},
    path::Path,
    time::Duration,
};

use clap::Args;
use serde_json::json;
use swarmmq_admin::{
    recovery::ShardRecovery,
    request::AdminRequest,
    response::AdminResponse,
    status::{NodeState, StatusReport},
};
use swarmmq_client::{Error, Options, SwarmMq};
use swarmmq_local_cluster as local_cluster;
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId},
};
use tokio::time::Instant;

use crate::support::{
    addresses::messages,
    discover::{CONNECT_TIME_MAX, LOCAL, Target},
    output::{Failure, Outcomes, note, print, print_line},
    parse,
    probe::{self, Probe},
    reasons::unexpected,
    signals,
};

/// Role bit of `store` in [`NodeStatus::roles`](swarmmq_admin::status::NodeStatus): the node
/// holds replicas.
const STORE: u8 = 4;
/// A node that does not answer in this time counts as not running.
const PROBE_TIME_MAX: Duration = Duration::from_secs(3);
/// Pause between retries.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Longest wait for the leaders of shards that have their majorities.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// Arguments of `recover`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Numbers of all nodes that are permanently lost
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    lost: Vec<u16>,
    /// After a recovery on both sides of a partition: keep the side of this node
    #[arg(long, value_name = "NODE", conflicts_with_all = ["lost", "dry_run"])]
    choose: Option<u16>,
    /// Only show what would be done and what may be lost; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    /// Longest wait until all shards have a leader again
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "60s")]
    timeout: Duration,
}

/// Runs `recover`.
pub(crate) async fn run(args: &RecoverArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let options = target.options(CONNECT_TIME_MAX)?;
    if let Some(node) = args.choose {
        return choose(target, &options, NodeId(node), args.yes, as_json).await;
    }
    let lost: Vec<NodeId> = args.lost.iter().copied().map(NodeId).collect();
    let survivor = find_survivor(target, &options, &lost).await?;
    let client = target.connect_with(probe::only(&options, &survivor)).await?;
    let result = recover(&client, (target, &options), args, as_json).await;
    client.close().await;
    let has_recovered = result?;
    let local = Path::new(LOCAL);
    if has_recovered && target.is_local(local) {
        // `dev up` must not start the lost nodes of a local cluster again.
        args.lost.iter().try_for_each(|node| local_cluster::forget(local, *node))?;
    }
    Ok(0)
}

/// Dials the listed servers, and all members that the first of them knows.
async fn probe_cluster(
    target: &Target,
    options: &Options,
) -> Outcomes<Vec<(String, Outcomes<Probe>)>> {
    let any = options.clone().administration(true).direct(false);
    let first = Probe::of(&target.connect_with(any).await?).await?;
    let members = first.identity.members.iter().map(|member| member.client.clone());
    let mut probes =
        probe::all(options, members.chain(options.servers.clone()), PROBE_TIME_MAX).await;
    probes.retain(|(_, it)| !it.as_ref().is_ok_and(|it| it.report.cluster != first.report.cluster));
    Ok(probes)
}

/// Address of the node that is to carry out the recovery. Fails if a `lost` node answers this
/// command with its disk, or serves.
async fn find_survivor(target: &Target, options: &Options, lost: &[NodeId]) -> Outcomes<String> {
    let probes = probe_cluster(target, options).await?;
    let answered = || probes.iter().filter_map(|(server, it)| Some((server, it.as_ref().ok()?)));
    let survivor = answered().filter(|(_, it)| !lost.contains(&it.identity.node)).min_by_key(
        |(server, Probe { identity, .. })| {
            let is_listed = options.servers.contains(server);
            (identity.availability.is_fenced, identity.members.is_empty(), !is_listed)
        },
    );
    let members = survivor.map_or(&[][..], |(_, probe)| &probe.identity.members);
    for (server, Probe { identity, .. }) in answered() {
        let known = members.iter().find(|member| member.node == identity.node);
        let has_new_disk = identity.members.is_empty()
            || known.is_some_and(|known| known.incarnation != identity.incarnation)
                && !identity.availability.serves(ShardId::CLUSTER);
        if lost.contains(&identity.node) && !has_new_disk && !identity.availability.is_fenced {
            return Err(still_runs(identity.node, &format!("answers at {server} with its disk")));
        }
    }
    let is_unchecked = |node: NodeId| {
        let sees = |(_, it): (_, &Probe)| {
            it.report.nodes.iter().any(|it| it.id == node && it.state == NodeState::Alive)
        };
        // The survivors check the disk of a node that they reach.
        lost.contains(&node) && !survivor.is_some_and(sees)
    };
    for member in members.iter().filter(|member| is_unchecked(member.node)) {
        let refusal = probes.iter().find(|(server, _)| *server == member.client);
        if let Some((server, Err(refusal))) = refusal {
            let how = format!("may run: {server} answers, though with `{}`", refusal.message);
            return Err(still_runs(member.node, &how));
        }
        if member.client.is_empty() && probe::listens(&member.peer, PROBE_TIME_MAX).await {
            return Err(still_runs(member.node, &format!("listens at {}", member.peer)));
        }
    }
    survivor.map(|(server, _)| server.clone()).ok_or_else(|| {
        let message = "no node answers but those that are named as lost; nothing was changed";
        Failure::new(3, "unreachable", message, "name a node that kept its disk with --servers")
    })
}

fn still_runs(node: NodeId, how: &str) -> Failure {
    Failure::new(
        1,
        Code::NodeAnswers.text(),
        format!("node {} {how}, so it is not lost; nothing was changed", node.0),
        "if the nodes cannot reach each other, repair the network; if its disk is lost, stop its process first",
    )
}

/// Ends a conflict between two recoveries in favour of the side of `node`.
async fn choose(
    target: &Target,
    options: &Options,
    node: NodeId,
    is_confirmed: bool,
    as_json: bool,
) -> Outcomes<u8> {
    let probes = probe_cluster(target, options).await?;
    let found = probes.iter().find(|(_, it)| it.as_ref().is_ok_and(|it| it.identity.node == node));
    let Some((server, _)) = found else {
        let message = format!("node {} does not answer; nothing was changed", node.0);
        return Err(Failure::new(3, "unreachable", message, "name its address with --servers"));
    };
    note(format!(
        "The side of node {} is kept. The other side is expelled, with all messages that only it has.",
        node.0
    ));
    if !is_confirmed {
        confirm(&[])?;
    }
    let client = target.connect_with(probe::only(options, server)).await?;
    client.admin(AdminRequest::ChooseGeneration).await?;
    if as_json {
        print(&json!({"chosen": node.0}));
    } else {
        print_line(format!(
            "the side of node {} is the cluster; stop the nodes of the other",
            node.0
        ));
    }
    Ok(0)
}

/// Returns whether it changed the cluster.
async fn recover(
    client: &SwarmMq,
    (target, options): (&Target, &Options),
    args: &RecoverArgs,
    as_json: bool,
) -> Outcomes<bool> {
    let lost: Vec<NodeId> = args.lost.iter().copied().map(NodeId).collect();
    let mut plan = plan_of(client, &lost).await?;
    if plan.is_empty() {
        let until = Instant::now() + ELECTION_TIME_MAX;
        retried(until, || explain_empty_plan(client, &lost)).await?;
    } else if !as_json || !args.dry_run {
        describe(&plan).into_iter().for_each(note);
    }
    if args.dry_run || plan.is_empty() {
        if as_json {
            let shards: Vec<_> = plan.iter().map(object).collect();
            print(
                &json!({"lost": args.lost, "dry_run": args.dry_run, "recovered": false, "shards": shards}),
            );
        } else if args.dry_run {
            print_line("dry run: nothing was changed");
        }
        return Ok(false);
    }
    if !args.yes {
        confirm(&args.lost)?;
        // A node may have come back while the operator was reading.
        find_survivor(target, options, &lost).await?;
    }
    let until = Instant::now() + args.timeout;
    let steps = async {
        resume_all(client, &lost, until, 1).await?;
        // A node that responds again has a new disk, and is a member with it.
        let lost = remove(client, &lost, until).await?;
        add_discovered(retried(until, || plan_of(client, &lost)).await?, &mut plan);
        resume_all(client, &lost, until, usize::MAX).await?;
        serve_again(client, &plan, until).await
    };
    tokio::select! {
        biased;
        stopped = signals::wait() => {
            stopped?;
            let what = "interrupted: some shards may have been recovered, others not";
            return Err(Failure::interrupted(true, what));
        }
        result = steps => result?,
    }
    let after = status(client).await?;
    let replicas = after.shards.iter().map(|shard| shard.replicas.len()).min();
    let stores =
        after.nodes.iter().filter(|node| node.roles & STORE != 0 && node.state != NodeState::Dead);
    let is_small = stores.count() < 3;
    if as_json {
        let shards: Vec<_> = plan.iter().map(object).collect();
        print(&json!({"lost": args.lost, "dry_run": false, "recovered": true, "shards": shards}));
    } else {
        let shards = if plan.len() == 1 {
            "1 shard serves".to_owned()
        } else {
            format!("{} shards serve", plan.len())
        };
        let rebuilt =
            if is_small { "" } else { "; missing replicas are rebuilt on the remaining nodes" };
        print_line(format!("{shards} again{rebuilt}"));
    }
    if replicas == Some(1) && is_small {
        note("some shards have only one replica: losing another disk loses their messages");
        note("  next: add nodes until three nodes have the role store");
    }
    Ok(true)
}

/// Adds the shards that only the recovered metadata names, and says what becomes of them.
fn add_discovered(mut found: Vec<ShardRecovery>, plan: &mut Vec<ShardRecovery>) {
    found.retain(|it| plan.iter().all(|known| known.shard != it.shard));
    if !found.is_empty() {
        note("the recovered metadata has shards that the remaining nodes had not heard of:");
        describe(&found).into_iter().for_each(note);
    }
    plan.extend(found);
}

async fn explain_empty_plan(client: &SwarmMq, lost: &[NodeId]) -> Outcomes<()> {
    let report = status(client).await?;
    if report.shards.iter().any(|shard| shard.leader == 0) {
        return Err(Failure::new(
            10,
            "degraded",
            "shards have no leader, but the node that answered does not know their replicas; it may have lost its disk",
            "ask a node that still has its data with `--servers HOST:7420`",
        ));
    }
    note("nothing to recover: every shard has a majority of its replicas");
    let members: Vec<NodeId> = report.nodes.iter().map(|node| node.id).collect();
    for node in lost.iter().filter(|node| members.contains(node)) {
        note(format!("  next: if its disk is lost, `swarmmq node remove {} --force`", node.0));
    }
    Ok(())
}

/// Describes the plan. Shards with the same outcome share a line.
fn describe(plan: &[ShardRecovery]) -> Vec<String> {
    let mut lines: Vec<(String, Vec<ShardId>)> = Vec::new();
    for found in plan {
        let expected_result = expected_result(found);
        match lines.iter_mut().find(|(known, _)| *known == expected_result) {
            Some((_, shards)) => shards.push(found.shard),
            None => lines.push((expected_result, vec![found.shard])),
        }
    }
    let mut lines: Vec<String> = lines
        .into_iter()
        .map(|(expected_result, shards)| format!("{}: {expected_result}", names(&shards)))
        .collect();
    let mut lost: Vec<u16> = plan
        .iter()
        .filter(|found| !found.is_complete)
        .flat_map(|found| found.lost.clone())
        .collect();
    lost.sort_unstable();
    lost.dedup();
    if !lost.is_empty() {
        lines.push(format!(
            "Messages acknowledged after the times above may be lost. Only nodes {} have the record of them.",
            list(&lost)
        ));
        lines.push(
            "So may addresses and shards that were added, and changes of rules, principals and settings: repeat later revocations, and restart producers that fail with not_open."
                .to_owned(),
        );
    }
    lines
}

fn expected_result(found: &ShardRecovery) -> String {
    let node = found.node.0;
    if found.last.0 == 0 {
        return format!(
            "no replica is left: all its data is lost, and it starts empty on node {node}"
        );
    }
    let written = match found.written_at.0 {
        0 if found.is_complete => "never written to".to_owned(),
        0 => "from before its first entry: anything that was written to it may be lost".to_owned(),
        _ => format!("last written {}", parse::rfc3339(found.written_at)),
    };
    let loss = match (found.is_complete, found.missing) {
        (true, _) => "; no acknowledged message is lost".to_owned(),
        (false, 0) => String::new(),
        (false, missing) => {
            format!("; at least {missing} log entries with acknowledged changes are lost")
        }
    };
    let what = match found.shard {
        ShardId::CLUSTER => "addresses, groups, settings and principals".to_owned(),
        _ => messages(found.messages),
    };
    format!("continues from node {node} with {what}, {written}{loss}")
}

fn object(found: &ShardRecovery) -> serde_json::Value {
    let shard = (found.shard != ShardId::CLUSTER).then_some(found.shard.0);
    json!({
        "shard": shard,
        "node": found.node.0,
        "copy": found.last.0 > 0,
        "last_entry": found.last.0,
        "written_at": parse::rfc3339(found.written_at),
        "messages": found.messages,
        "missing_entries_min": found.missing,
        "complete": found.is_complete,
        "lost": found.lost,
    })
}

fn name(shard: ShardId) -> String {
    if shard == ShardId::CLUSTER {
        "cluster metadata".to_owned()
    } else {
        format!("shard {}", shard.0)
    }
}

/// Formats shard numbers, such as `shards 0-4, 7`. The cluster shard is named separately.
fn names(shards: &[ShardId]) -> String {
    let (own, data): (Vec<ShardId>, Vec<ShardId>) =
        shards.iter().partition(|shard| **shard == ShardId::CLUSTER);
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for shard in &data {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == shard.0 => *last = shard.0,
            _ => ranges.push((shard.0, shard.0)),
        }
    }
    let range = |(first, last): &(u32, u32)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    let ranges = ranges.iter().map(range).collect::<Vec<_>>().join(", ");
    let noun = if data.len() == 1 { "shard" } else { "shards" };
    let data = (!data.is_empty()).then(|| format!("{noun} {ranges}"));
    own.first().map(|own| name(*own)).into_iter().chain(data).collect::<Vec<_>>().join(" and ")
}

fn list(nodes: &[u16]) -> String {
    nodes.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
}

/// Asks for confirmation at the terminal. Fails without one, and nothing has changed then.
fn confirm(lost: &[u16]) -> Outcomes<()> {
    let refused = |what: &str| {
        Failure::new(
            1,
            "not_confirmed",
            format!("{what}; nothing was changed"),
            "in scripts, confirm with --yes",
        )
    };
    if !std::io::stdin().is_terminal() {
        return Err(refused("confirmation is needed, but standard input is not a terminal"));
    }
    if !lost.is_empty() {
        note(format!(
            "The disks of nodes {} can never rejoin after this. Make sure that these machines are off.",
            list(lost)
        ));
    }
    note("Type yes to continue:");
    let mut response = String::new();
    let read = std::io::stdin().lock().read_line(&mut response);
    if read.is_ok() && response.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::new(
        1,
        "not_confirmed",
        "not confirmed; nothing was changed",
        "run the command again and type yes",
    ))
}

async fn plan_of(client: &SwarmMq, lost: &[NodeId]) -> Outcomes<Vec<ShardRecovery>> {
    match client.admin(AdminRequest::RecoveryPlan { lost: lost.to_vec() }).await? {
        Some(AdminResponse::RecoveryPlan(plan)) => Ok(plan),
        _ => Err(unexpected()),
    }
}

/// Recovers the first shards of the plan. Makes the plan again after a refusal: a leader that
/// has just lost its majority still writes, so its replica changes.
async fn resume_all(
    client: &SwarmMq,
    lost: &[NodeId],
    until: Instant,
    shards_max: usize,
) -> Outcomes<()> {
    retried(until, || async {
        let plan = plan_of(client, lost).await?;
        for found in plan.iter().take(shards_max) {
            resume(client, lost, found).await?;
        }
        Ok(())
    })
    .await
}

async fn resume(client: &SwarmMq, lost: &[NodeId], found: &ShardRecovery) -> Outcomes<()> {
    let ShardRecovery { shard, node, last, .. } = *found;
    let request = AdminRequest::Recover { lost: lost.to_vec(), shard, node, last };
    client.admin(request).await.map(drop).map_err(Failure::from)
}

/// Removes the lost nodes that are still members. Returns those that do not respond; the others
/// were started again with an empty disk and stay.
async fn remove(client: &SwarmMq, lost: &[NodeId], until: Instant) -> Outcomes<Vec<NodeId>> {
    let mut silent = Vec::new();
    for node in lost {
        if !retried(until, || remove_unless_back(client, *node)).await? {
            silent.push(*node);
        }
    }
    Ok(silent)
}

/// Removes `node` if it does not respond. Returns whether it responds.
async fn remove_unless_back(client: &SwarmMq, node: NodeId) -> Outcomes<bool> {
    match status(client).await?.nodes.iter().find(|known| known.id == node) {
        Some(known) if known.state != NodeState::Dead => return Ok(true),
        Some(_) => drop(client.admin(AdminRequest::NodeRemove { node }).await?),
        None => {}
    }
    Ok(false)
}

/// Waits until every one of these shards has a leader.
async fn serve_again(client: &SwarmMq, plan: &[ShardRecovery], until: Instant) -> Outcomes<()> {
    retried(until, || async {
        let report = status(client).await?;
        let is_led = |found: &ShardRecovery| {
            let known = report.shards.iter().find(|shard| shard.id == found.shard);
            known.is_none_or(|shard| shard.leader != 0)
        };
        match plan.iter().find(|found| !is_led(found)) {
            None => Ok(()),
            Some(found) => {
                let what = format!("{} has no leader yet", name(found.shard));
                Err(Failure::new(
                    8,
                    "timeout",
                    what,
                    "run the command again to continue; `swarmmq status` lists the leaders",
                ))
            }
        }
    })
    .await
}

async fn status(client: &SwarmMq) -> Outcomes<StatusReport> {
    match client.admin(AdminRequest::Status).await.map_err(|error: Error| Failure::from(error))? {
        Some(AdminResponse::Status(report)) => Ok(report),
        _ => Err(unexpected()),
    }
}

/// Retries a step until it succeeds or `until` is reached. A new leader may need a moment.
async fn retried<T, F>(until: Instant, mut step: impl FnMut() -> F) -> Outcomes<T>
where
    F: Future<Output = Outcomes<T>>,
{
    loop {
        match step().await {
            Err(failure) if Instant::now() >= until => return Err(failure),
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{id::Term, time::WallTime};

    use super::*;

    #[test]
    fn the_plan_names_the_replica_that_is_used_and_what_may_be_lost() {
        let found = ShardRecovery {
            shard: ShardId(3),
            node: NodeId(1),
            last: (77, Term(6)),
            written_at: WallTime(1_800_000_000_000),
            messages: 12,
            missing: 0,
            is_complete: false,
            lost: vec![4, 5],
        };
        let text = |found: ShardRecovery| describe(&[found]).join("\n");
        let printed = text(found.clone());
        assert!(
            printed
                .starts_with("shard 3: continues from node 1 with 12 messages, last written 2027-"),
            "{printed}"
        );
        assert!(
            printed.contains(
                "may be lost. Only nodes 4, 5 have the record of them.\nSo may addresses"
            ),
            "{printed}"
        );
        assert!(
            text(ShardRecovery { missing: 5, ..found.clone() }).contains("at least 5 log entries")
        );
        let complete = text(ShardRecovery { is_complete: true, ..found });
        assert!(complete.ends_with("; no acknowledged message is lost"), "{complete}");
        let none = text(ShardRecovery::none(ShardId::CLUSTER, NodeId(2)));
        assert!(
            none.starts_with("cluster metadata: no replica is left")
                && none.contains("empty on node 2")
        );
    }

    #[test]
    fn shards_with_the_same_outcome_share_a_line() {
        let of = |shard: u32| ShardRecovery::none(ShardId(shard), NodeId(2));
        let own = ShardRecovery::none(ShardId::CLUSTER, NodeId(2));
        let lines = describe(&[own, of(0), of(1), of(2), of(5)]);
        assert!(
            lines[0].starts_with("cluster metadata and shards 0-2, 5: no replica is left"),
            "{lines:?}"
        );
    }
}
