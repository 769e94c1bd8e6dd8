//! Recovery of shards that have lost their majority for good: finds the remaining copies and
//! continues from the best one.
//!
//! An operator names the lost nodes. The node that the operator is connected to asks every other
//! member for its copies. It refuses if any member can reach a node named as lost, or if another
//! member does not answer. So the best copy is found among all that are left, and two operators
//! find the same one. A second request continues from that copy and names it exactly. If anything
//! has changed since, nothing happens.
//!
//! Not in this module: how a replica continues without the others (`shard/force_quorum`), and the
//! questions to the operator (in the client).

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{frame::AdminReply, recovery::ShardRecovery, response::AdminResponse};
use swarmmq_catalog::replicas::{node_of, replica_of};
use swarmmq_codec::{Field, record};
use swarmmq_protocol::{
    error::Code,
    frame::Response as Reply,
    id::{NodeId, ShardId, Term},
    time::{Instant, WallTime},
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{
    log::Writer,
    raft::membership::Membership,
    shard::{Work, set::ShardIndex},
    wire::packet::Class,
};

use super::Operations;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        action::{Action, Client, Expelled},
        audit::Audited,
        peer::PeerMessage,
        recovery::{Query, RecoveryAction},
    },
    wording::shard_name,
};

/// Response of one member: its copies, or a refusal with the node that caused it.
type Copies = Result<Vec<StoredCopy>, (Code, NodeId)>;

record! {
    /// One replica, as its node describes it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct StoredCopy {
        shard: ShardId,
        leads: bool,
        /// The replica can continue with what it has.
        is_whole: bool,
        last: (u64, Term),
        written_at: WallTime,
        messages: u64,
        /// Highest log index that a leader has announced to this replica.
        announced: u64,
        membership: Membership,
    }
}

/// Time in which every member must respond. The response needs no disk access.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(3);

/// A running query.
#[derive(Debug)]
pub(crate) struct ForcedRecovery {
    client: Client,
    query: Query,
    since: Instant,
    /// Members that have not responded.
    open: BTreeSet<NodeId>,
    copies: Vec<(NodeId, StoredCopy)>,
}

/// Tells the operator why nothing was done: because of `node`.
fn refuse(cx: &mut Context, client: &Client, code: Code, node: NodeId) {
    let node = node.0;
    let what = match code {
        Code::NodeAnswers => format!("node {node} responds, so it is not lost"),
        Code::NodeSilent => format!(
            "node {node} does not respond and is not listed as lost: start it, or list it too if its disk is lost"
        ),
        Code::Busy => format!("node {node} is still writing to its disk"),
        _ => {
            format!(
                "the replica on node {node} has changed since the plan was made: run the command again"
            )
        }
    };
    cx.actions.fail(client, code, &what);
}

impl Operations {
    /// Sends a recovery query to all members, on behalf of an administrator.
    pub(super) fn recover(&mut self, cx: &mut Context, client: Client, query: Query) {
        let members = &cx.shards.catalog().members;
        let is_known = |node: &NodeId| {
            members.nodes.contains_key(node)
                || members.removed.iter().any(|(removed, _)| removed == node)
        };
        if let Some(node) = query.lost.iter().find(|node| !is_known(node)) {
            // A node that has just joined knows no members yet.
            let (code, why) = match members.nodes.is_empty() {
                true => (
                    Code::NotLeader,
                    "this node has not received the cluster's metadata yet".to_owned(),
                ),
                false => (Code::NoSuchNode, format!("the cluster has no node {}", node.0)),
            };
            return cx.actions.fail(&client, code, &why);
        }
        let left = members.nodes.keys().copied().filter(|node| !query.lost.contains(node));
        let open: BTreeSet<NodeId> = left.chain([cx.me()]).collect();
        let silent = open.iter().copied().find(|node| *node != cx.me() && !cx.reach.reaches(*node));
        if let Some(node) = silent {
            if !cx.reach.links().contains_key(&node) {
                return refuse(cx, &client, Code::NodeSilent, node);
            }
            let what = format!(
                "node {} is connected but does not respond, perhaps because its process is suspended: resume it, or kill it and list the node as lost",
                node.0
            );
            return cx.actions.fail(&client, Code::NodeSilent, &what);
        }
        let ticket = cx.numbers.next();
        for node in &open {
            let query = query.clone();
            if *node == cx.me() {
                cx.actions.push(Action::Recover { ticket, query });
            } else {
                cx.actions.send(
                    *node,
                    Class::Settlement,
                    PeerMessage::RecoveryQuery { ticket, query },
                );
            }
        }
        let since = cx.now.monotonic;
        cx.timers.set_by(Timer::Recoveries, cx.now.monotonic + RESPONSE_TIME_MAX);
        self.recoveries
            .insert(ticket, ForcedRecovery { client, query, since, open, copies: Vec::new() });
    }

    /// Response of this node to a query. If the query names this node's copy, the node continues
    /// with it.
    pub(crate) fn respond_to_query(
        &self,
        cx: &mut Context,
        log: &mut Writer,
        query: &Query,
    ) -> Bytes {
        if let Some(node) = query.lost.iter().find(|node| is_there(cx, **node))
            && !cx.config.bugs.has(Bug::RecoverBesideLiveNodes)
        {
            return Copies::to_bytes(&Err((Code::NodeAnswers, *node)));
        }
        let me = cx.me();
        let RecoveryAction::Continue { shard, node, last } = query.action else {
            let copies = cx.shards.indices().filter_map(|index| copy_of(cx, index)).collect();
            return Copies::to_bytes(&Ok(copies));
        };
        let done =
            if node == me { continue_alone(cx, log, shard, last, &query.lost) } else { Ok(()) };
        Copies::to_bytes(&done.map(|()| Vec::new()).map_err(|code| (code, me)))
    }

    /// Handles the response of `from`. Returns false if it is malformed.
    pub(crate) fn on_query_response(
        &mut self,
        cx: &mut Context,
        ticket: u64,
        from: NodeId,
        response: Bytes,
    ) -> bool {
        let Some(recovery) = self.recoveries.get_mut(&ticket) else { return true };
        if !recovery.open.remove(&from) {
            return true;
        }
        let response = Copies::from_bytes(response);
        let is_valid = response.is_ok();
        match response {
            Ok(Ok(copies)) => recovery.copies.extend(copies.into_iter().map(|copy| (from, copy))),
            Ok(Err((code, node))) => {
                refuse(cx, &recovery.client, code, node);
                self.recoveries.remove(&ticket);
                return true;
            }
            Err(_) => {}
        }
        if recovery.open.is_empty() {
            let recovery = self.recoveries.remove(&ticket).expect("found above");
            recovery.finish(cx);
        }
        is_valid
    }

    /// Ends queries that some member did not answer in time.
    pub(crate) fn expire_recoveries(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        let late = |recovery: &ForcedRecovery| now.since(recovery.since) >= RESPONSE_TIME_MAX;
        let due: Vec<u64> = self
            .recoveries
            .iter()
            .filter(|(_, recovery)| late(recovery))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in due {
            let recovery = self.recoveries.remove(&ticket).expect("listed above");
            let silent = *recovery.open.first().expect("it would be over");
            refuse(cx, &recovery.client, Code::NodeSilent, silent);
        }
        let first = self.recoveries.values().map(|recovery| recovery.since).min();
        cx.timers.set(Timer::Recoveries, first.map(|since| since + RESPONSE_TIME_MAX));
    }
}

impl ForcedRecovery {
    /// Answers the operator: every member has responded.
    fn finish(self, cx: &mut Context) {
        if let RecoveryAction::Continue { shard, node, .. } = self.query.action {
            let lost: Vec<String> = self.query.lost.iter().map(|node| node.0.to_string()).collect();
            let lost = if lost.is_empty() { "none".to_owned() } else { lost.join(", ") };
            let what = format!("{} from node {}, lost nodes: {lost}", shard_name(shard), node.0);
            cx.actions.audit(&self.client, "recover", what, Audited::Done);
            return cx.actions.respond(&self.client, &Reply::ok());
        }
        let plan = recovery_plan(cx, &self.query.lost, &self.copies);
        cx.actions.respond(&self.client, &AdminReply(AdminResponse::RecoveryPlan(plan)));
    }
}

/// Whether `node` is reachable with the disk that the cluster knows. A node that was restarted with
/// an empty disk has lost its replicas all the same.
fn is_there(cx: &Context, node: NodeId) -> bool {
    let member = cx.shards.catalog().members.nodes.get(&node);
    let has_known_disk = |disk| member.is_none_or(|member| member.incarnation == disk);
    node == cx.me() || cx.reach.disk_of(node).is_some_and(has_known_disk)
}

fn copy_of(cx: &Context, index: ShardIndex) -> Option<StoredCopy> {
    let shard = &cx.shards[index];
    let membership = shard.membership();
    (!membership.is_empty()).then(|| StoredCopy {
        shard: shard.id(),
        leads: shard.is_serving(),
        is_whole: !shard.store.is_damaged() && shard.store.stopped().is_none(),
        last: shard.last_entry(),
        written_at: shard.data().time,
        messages: shard.data().queues.active().map(|queue| queue.count()).sum(),
        announced: cx.leaders.report(index).map_or(0, |report| report.applied),
        membership: membership.clone(),
    })
}

fn continue_alone(
    cx: &mut Context,
    log: &mut Writer,
    shard: ShardId,
    last: (u64, Term),
    lost: &[NodeId],
) -> Result<(), Code> {
    let index = cx.shards.find(shard).ok_or(Code::WrongShard)?;
    let members = &cx.shards.catalog().members;
    let left = members.nodes.keys().filter(|node| !lost.contains(node));
    let left: Vec<u64> = left.filter_map(|node| members.replica(*node)).collect();
    let mut work = Work::default();
    let disks = lost_disks(cx, index, lost);
    cx.shards.get_mut(index).continue_alone(last, &left, log, &mut work)?;
    cx.actions.push(Action::Expel(disks));
    cx.actions.push(Action::Work { shard: index, work: Box::new(work) });
    Ok(())
}

/// Disks that the shard at `index` continues without: those of `lost` nodes, those that were
/// replaced, and those of its voters that were removed.
fn lost_disks(cx: &Context, index: ShardIndex, lost: &[NodeId]) -> Expelled {
    let members = &cx.shards.catalog().members;
    let gone = members.nodes.iter().filter(|(node, member)| {
        lost.contains(node) || cx.reach.disk_of(**node).is_some_and(|it| it != member.incarnation)
    });
    let gone = gone.map(|(node, member)| {
        ((*node, member.incarnation), member.key.map_or([0; 32], |it| it.sign))
    });
    let voters = Vec::from_iter(cx.shards[index].membership().electorates().flatten().copied());
    let removed = members.removed.iter().filter(|disk| {
        voters.contains(&replica_of(disk.0, disk.1)) && !cx.generations.has_expelled(**disk)
    });
    removed.map(|disk| (*disk, [0; 32])).chain(gone).collect()
}

/// Every shard that cannot have a majority, with its best copy.
fn recovery_plan(
    cx: &Context,
    lost: &[NodeId],
    copies: &[(NodeId, StoredCopy)],
) -> Vec<ShardRecovery> {
    let cluster = cx.shards.cluster();
    let members = &cx.shards.catalog().members;
    let is_left = |node: &NodeId| members.nodes.contains_key(node) && !lost.contains(node);
    // A node with a replaced disk holds nothing of what the old disk held.
    let is_kept = |voter: &u64| {
        let node = node_of(*voter);
        members.replica(node) == Some(*voter)
            && !lost.contains(&node)
            && cx
                .reach
                .links()
                .get(&node)
                .is_none_or(|link| replica_of(node, link.incarnation) == *voter)
    };
    let of_shard = |index: ShardIndex| {
        let shard = cx.shards[index].id();
        let copies = || copies.iter().filter(|(_, copy)| copy.shard == shard);
        // A leader that has just lost its majority still leads for a moment.
        let has_majority = |copy: &StoredCopy| copy.membership.has_quorum(|it| is_kept(&it));
        if copies().any(|(_, copy)| copy.leads && has_majority(copy)) {
            return None;
        }
        let whole = copies().filter(|(_, copy)| copy.is_whole);
        // Of equal copies, take the one on the lowest node, so that every query finds the same.
        let best =
            whole.max_by_key(|(node, copy)| (copy.last.1, copy.last.0, std::cmp::Reverse(*node)));
        let Some((node, copy)) = best else {
            let mut left = members.clone();
            left.nodes.retain(|node, _| is_left(node));
            let placement = left.placement(shard).voters.into_iter().map(node_of).next()?;
            // A damaged copy may still be repaired. Starting from an empty one would prevent
            // that.
            return copies().next().is_none().then(|| ShardRecovery::none(shard, placement));
        };
        if has_majority(copy) {
            return None;
        }
        let announced = copies().map(|(_, copy)| copy.announced).max().unwrap_or(0);
        let gone =
            |voters: &[u64]| Vec::from_iter(voters.iter().copied().filter(|it| !is_kept(it)));
        let electorates = || copy.membership.electorates();
        let lost = BTreeSet::from_iter(electorates().flat_map(gone).map(|it| node_of(it).0));
        Some(ShardRecovery {
            shard,
            node: *node,
            last: copy.last,
            written_at: copy.written_at,
            messages: copy.messages,
            missing: announced.saturating_sub(copy.last.0),
            is_complete: electorates().all(|voters| gone(voters).len() * 2 <= voters.len()),
            lost: Vec::from_iter(lost),
        })
    };
    std::iter::once(cluster).chain(cx.shards.data()).filter_map(of_shard).collect()
}
