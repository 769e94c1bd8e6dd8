//! Runs with a mask: in a healthy cluster all directions except a chosen set are cut silently. A
//! producer at every node sends to every shard. The open directions alone decide which producers
//! must be served and which must not (safety rule 23).
//!
//! A link is a connection, so it is useless for requests once one direction fails. Clients at nodes
//! that are connected by links with both directions to a majority must be served. If single
//! directions form a circle, responses could return on another path than the requests. Clients with
//! only such a connection may be served, but need not be.
//!
//! A shard can be on its way to other nodes. Its leader cannot know of the cut at once, and may
//! still give a vote to a replica that had caught up. The majority is then one of the larger group.

use std::collections::BTreeMap;

use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::id::{ShardId, Term};

use super::{Event, Phase, Swarm, host::node_id};
use crate::{
    client::Role,
    clock::{Clock, MILLISECOND, SECOND},
    history::PublishOutcome,
};

/// Time between two messages of one producer to one shard.
const SEND_PAUSE: u64 = 50 * MILLISECOND;
/// Most messages of one producer in one shard without a known outcome. A shard that does not
/// respond must not block the others.
const OPEN_MAX: usize = 4;
/// Time without faults before the links are cut.
const CALM: u64 = 1500 * MILLISECOND;
/// The same for a settled run: all leaders are on their preferred nodes by then, so later changes
/// are caused by the cut.
const SETTLED: u64 = 7 * SECOND;
/// Time after the cut within which a client that must be served has to be (the target of these
/// runs).
pub const LIVE_WITHIN: u64 = 2 * SECOND;
/// Length of the observation after the cut.
const WATCHED: u64 = 3 * SECOND;

/// Directions to cut, and what was observed.
#[derive(Debug)]
pub struct Mask {
    /// Closed directions, as pairs of source and destination.
    pub cut: Vec<(usize, usize)>,
    /// Whether leaders first get time to move to their preferred nodes.
    pub settled: bool,
    /// When the links were cut.
    pub since: Option<u64>,
    /// Host of each producer, by client.
    gateways: BTreeMap<usize, usize>,
    /// Number of messages without a known outcome, by client and shard.
    open: BTreeMap<(usize, ShardId), usize>,
    /// By host and shard: time from the cut to the first message that was sent after it and stored.
    pub served_after: BTreeMap<(usize, ShardId), u64>,
    /// Each shard when the links were cut.
    before: Vec<Led>,
    /// Number of shards that changed their term, among those that some client can still use.
    pub leader_terms: usize,
}

/// A shard, as its serving leader with the highest term knows it.
#[derive(Debug, Default)]
struct Led {
    term: Option<Term>,
    /// Hosts with a vote.
    voters: Vec<usize>,
    /// Hosts with a replica that has no vote yet.
    learners: Vec<usize>,
}

fn hosts_of(replicas: &[u64]) -> Vec<usize> {
    replicas.iter().map(|replica| usize::from(node_of(*replica).0) - 1).collect()
}

impl Mask {
    /// Creates the state before the cut.
    pub fn new(cut: Vec<(usize, usize)>, settled: bool) -> Self {
        Self {
            cut,
            settled,
            since: None,
            gateways: BTreeMap::new(),
            open: BTreeMap::new(),
            served_after: BTreeMap::new(),
            before: Vec::new(),
            leader_terms: 0,
        }
    }

    /// For each host, the lowest host that it is connected with by links that work in both
    /// directions.
    pub fn sides(&self, hosts: usize) -> Vec<usize> {
        together(hosts, |from, to| {
            !self.cut.contains(&(from, to)) && !self.cut.contains(&(to, from))
        })
    }

    /// For each host, the lowest host that it can reach and that can reach it.
    pub fn circles(&self, hosts: usize) -> Vec<usize> {
        together(hosts, |from, to| !self.cut.contains(&(from, to)))
    }
}

/// For each host, the lowest host such that both reach each other over directions that `passes`
/// allows.
fn together(hosts: usize, passes: impl Fn(usize, usize) -> bool) -> Vec<usize> {
    let mut reaches: Vec<Vec<bool>> = (0..hosts)
        .map(|from| (0..hosts).map(|to| from == to || passes(from, to)).collect())
        .collect();
    for via in 0..hosts {
        for from in 0..hosts {
            for to in 0..hosts {
                reaches[from][to] |= reaches[from][via] && reaches[via][to];
            }
        }
    }
    let lowest =
        |host: usize| (0..=host).find(|other| reaches[host][*other] && reaches[*other][host]);
    (0..hosts).map(|host| lowest(host).expect("every host reaches itself")).collect()
}

impl Swarm {
    /// Starts one producer at every node, instead of the usual clients.
    pub(super) fn start_masked_clients(&mut self) {
        for host in 0..self.hosts.len() {
            let process = self.producer_process(Clock::default());
            // It knows no other node, so it stays at this one.
            let client = self.join_at(host, Role::Producer(Box::new(process)));
            self.mask_mut().gateways.insert(client, host);
        }
    }

    fn mask_mut(&mut self) -> &mut Mask {
        self.mask.as_mut().expect("asked only in a run with a mask")
    }

    /// Sends a message of `client` to every shard that still responds.
    pub(super) fn send_everywhere(&mut self, client: usize, generation: u64) {
        if !matches!(self.phase, Phase::Chaos { .. })
            || self.clients[client].generation != generation
        {
            return;
        }
        for shard in 0..self.plan.shards {
            let open = self.mask_mut().open.entry((client, ShardId(shard))).or_default();
            if *open >= OPEN_MAX {
                continue;
            }
            if let Some((_, shard)) = self.publish(client, 0, Some(ShardId(shard))) {
                *self.mask_mut().open.get_mut(&(client, shard)).expect("made above") += 1;
            }
        }
        self.pump(client);
        self.after(SEND_PAUSE, Event::Send { client, generation, burst: 0 });
    }

    /// Records the outcome of a message that was sent at `sent_at`.
    pub(super) fn record_masked_outcome(
        &mut self,
        client: usize,
        shard: ShardId,
        sent_at: u64,
        outcome: PublishOutcome,
    ) {
        let at = self.at;
        let Some(mask) = &mut self.mask else { return };
        let Some(gateway) = mask.gateways.get(&client).copied() else { return };
        if let Some(open) = mask.open.get_mut(&(client, shard)) {
            *open = open.saturating_sub(1);
        }
        if let Some(since) = mask.since
            && matches!(outcome, PublishOutcome::Stored(_))
            && sent_at >= since
        {
            mask.served_after.entry((gateway, shard)).or_insert(at - since);
        }
    }

    /// Schedules the cut after a time without faults.
    pub(super) fn begin_masked(&mut self) {
        let calm = if self.mask_mut().settled { SETTLED } else { CALM };
        self.after(calm, Event::Mask);
    }

    /// Cuts the links, or checks the effect.
    pub(super) fn mask_step(&mut self) {
        if self.mask_mut().since.is_some() {
            self.check_mask();
            self.phase = Phase::Over;
            return;
        }
        let before = self.led();
        let at = self.at;
        let mask = self.mask_mut();
        mask.since = Some(at);
        mask.before = before;
        for (a, b) in mask.cut.clone() {
            self.open_hole(a, b, 1000 * SECOND);
        }
        self.after(WATCHED, Event::Mask);
    }

    fn led(&self) -> Vec<Led> {
        let nodes = || self.hosts.iter().filter_map(|host| host.node.as_ref());
        let led = |shard: usize| {
            let serving =
                nodes().map(|node| &node.shards()[shard]).filter(|shard| shard.is_serving());
            serving.max_by_key(|shard| shard.term()).map_or_else(Led::default, |leader| Led {
                term: Some(leader.term()),
                voters: hosts_of(&leader.membership().voters),
                learners: hosts_of(&leader.membership().learners),
            })
        };
        (0..self.plan.shards as usize).map(led).collect()
    }

    fn check_mask(&mut self) {
        let after = self.led();
        let mask = self.mask.as_mut().expect("asked only in a run with a mask");
        let (sides, circles) = (mask.sides(self.hosts.len()), mask.circles(self.hosts.len()));
        for (shard, Led { term, voters, learners }) in mask.before.iter().enumerate() {
            let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
            let known = nodes.flat_map(|node| hosts_of(&node.shards()[shard].membership().voters));
            let known = Vec::from_iter(known);
            let promoted = learners.iter().filter(|host| known.contains(host));
            let grown = Vec::from_iter(voters.iter().chain(promoted).copied());
            let majority = |voters: &[usize], of: &[usize], host: usize| {
                let near = voters.iter().filter(|voter| of[**voter] == of[host]).count();
                2 * near > voters.len()
            };
            let must = |host| majority(voters, &sides, host) && majority(&grown, &sides, host);
            let is_served = (0..self.hosts.len()).any(must);
            mask.leader_terms += usize::from(is_served && after[shard].term != *term);
            for host in 0..self.hosts.len() {
                let id = ShardId(shard as u32);
                let served = mask.served_after.get(&(host, id)).copied();
                let what = match (must(host), majority(voters, &circles, host), served) {
                    (true, _, Some(after)) if after <= LIVE_WITHIN => continue,
                    (false, true, _) | (false, false, None) => continue,
                    (true, _, Some(after)) => format!("only after {} ms", after / MILLISECOND),
                    (true, _, None) => "not at all".to_owned(),
                    (false, false, Some(after)) => {
                        format!("without a majority, after {} ms", after / MILLISECOND)
                    }
                };
                let name = node_id(host).0;
                let replicas: Vec<usize> = voters.iter().map(|voter| voter + 1).collect();
                let text = format!(
                    "a client at node {name} was served by shard {shard} ({replicas:?}) {what}"
                );
                self.history.violation("masks", text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_with_one_direction_connects_no_hosts_but_can_close_a_circle() {
        // Open: 1-2 in both directions, and 2 to 3, 3 to 4, 4 to 1. Node 5 is isolated.
        let open = [(0, 1), (1, 0), (1, 2), (2, 3), (3, 0)];
        let all = (0..5).flat_map(|from| (0..5).map(move |to| (from, to)));
        let mask = Mask::new(
            all.filter(|(from, to)| from != to && !open.contains(&(*from, *to))).collect(),
            false,
        );
        assert_eq!(mask.sides(5), [0, 0, 2, 3, 4]);
        assert_eq!(mask.circles(5), [0, 0, 0, 0, 4]);
    }
}
