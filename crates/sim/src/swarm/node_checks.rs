//! Checkers that examine nodes during a run, after each of their ticks.
//!
//! * `leaders`: one host serves a shard in a term.
//! * `replicas`: applied entries stay applied, replicas with the same index have the same state,
//!   and in the end all replicas are as far as their leader.
//! * `replay`: a node that is rebuilt from its disk has the same state as before.
//! * `moves`: an address that has moved has messages only in its shard.
//! * `departures`: no leader keeps a lost consumer's messages beyond its time to return.
//! * `scrubber`: after its pass, no message of a node is damaged without the node knowing it.
//! * `timestamps`: no log has a time that all clocks but one contradict.
//! * `nonces`: no two ciphertexts share a nonce.
//! * `slow_leader`: leadership moves away from a slow node.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use swarmmq_catalog::assignments::Assignments;
use swarmmq_engine::node::{Effects, Input, Node};
use swarmmq_protocol::{
    frame::{self, Publish},
    id::{Attempt, ConsumerId, Offset, ShardId, Term},
    limits::RECLAIM_WINDOW,
    time::WallTime,
};
use swarmmq_queues::{lease::Tenure, payload::NOWHERE};
use swarmmq_replica::shard::Shard;

use super::{Event, Phase, Swarm};
use crate::{
    clock::{Clock, MILLISECOND, SECOND, virtual_time},
    disk::Disk,
    history::{Group, LeaderTerm},
    plan::{PlannedAddress, verbs::Verb},
};

/// Virtual time within which a rebuilt node must serve.
const REBUILD_TIME_MAX: u64 = 30 * SECOND;
/// States are compared at every entry whose index is a multiple of this.
const COMPARED_EVERY: u64 = 32;
/// Time between two checks whether a slow node leads.
const SLOW_LEADER_PAUSE: u64 = SECOND / 4;
/// How far a timestamp may be ahead of all clocks but one.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(60);
/// Entries that a replica may be behind and still count as up to date during normal operation.
const LAG_MAX: u64 = 50;

/// Since when a leader has known each lease to be lost: by consumer, subscription, offset and
/// attempt.
pub(super) type Departures = BTreeMap<(ConsumerId, u64, u64, Attempt), u64>;

/// The messages of `queue`, without those that only the group of a greedy principal still wants.
fn honest_depth(queue: &swarmmq_queues::queue::Queue) -> u64 {
    let (greedy, honest): (Vec<_>, Vec<_>) =
        queue.groups.iter().partition(|(name, _)| name.as_str() == crate::greed::PRINCIPAL);
    if greedy.is_empty() {
        return queue.messages.len() as u64;
    }
    honest.into_iter().map(|(_, group)| queue.lag(group)).sum()
}

impl Swarm {
    /// Checks a node after its tick: the shards that it reports as changed.
    pub(super) fn check_node(&mut self, host: usize, node: &Node, touched: &[ShardId]) {
        let progress =
            |shard: &Shard| (shard.is_serving().then(|| shard.term()), shard.state().applied);
        let mut serving = std::mem::take(&mut self.hosts[host].serving);
        // The cluster shard stays the last one.
        let of_cluster = serving.pop().unwrap_or_default();
        let cluster = node.shards().len() - 1;
        serving.resize(cluster, Default::default());
        serving.push(of_cluster);
        for id in touched {
            let index = cluster.min(id.0 as usize);
            let (shard, before) = (&node.shards()[index], &mut serving[index]);
            let (term, applied) = progress(shard);
            if let Some(term) = term.filter(|_| self.plan.mix.is_some()) {
                self.check_departures(shard, term);
            }
            if (before.0, before.1) == (term, applied) {
                continue;
            }
            if let Some(term) = term.filter(|_| term != before.0) {
                self.record_leader(host, shard, term);
            }
            // A replica that left the group forgets its state.
            if applied < before.1 && !shard.state().membership.is_empty() {
                let what = format!(
                    "node {} went back from entry {} to {applied} of shard {}",
                    host + 1,
                    before.1,
                    shard.id().0
                );
                self.history.violation("replicas", what);
            }
            if self.plan.wrong_clock_ms != 0 {
                self.check_timestamps(host, shard);
            }
            if self.plan.mix.as_ref().is_some_and(|mix| mix.has(Verb::Move)) {
                self.check_moves(shard);
            }
            // A greedy principal makes states too large to hash that often.
            if applied != before.1 && applied.is_multiple_of(COMPARED_EVERY) && self.greed.is_none()
            {
                self.compare(host, shard);
            }
            let group = group_code(shard);
            if group != before.2 {
                self.note("group", host as u64, u64::from(shard.id().0) << 32 | applied, group);
                if term.is_some() {
                    self.check_voters(shard);
                } else {
                    self.check_payloads(host, shard);
                }
            }
            *before = (term, applied, group);
        }
        // Shards that the node did not report must be unchanged. Only debug builds check that,
        // because it takes time.
        if cfg!(debug_assertions) {
            let same = |(shard, before): (&Shard, &(Option<Term>, u64, u64))| {
                progress(shard) == (before.0, before.1)
            };
            assert!(
                node.shards().iter().zip(&serving).all(same),
                "node {} hides a change",
                host + 1
            );
        }
        self.hosts[host].serving = serving;
    }

    fn record_leader(&mut self, host: usize, leader: &Shard, term: Term) {
        let shard = leader.id();
        self.note_returned(leader, term);
        self.note_wrong_start();
        self.is_after_downtime = false;
        self.note("serves", host as u64, u64::from(shard.0), term.0);
        let boot = self.hosts[host].boot;
        let led_term = LeaderTerm { at: self.at, host, boot };
        let first = *self.history.leader_terms.entry((shard, term)).or_insert(led_term);
        if (first.host, first.boot) != (host, boot) {
            let what = format!(
                "shard {} has two leaders in term {}: node {} since {} ms, and node {}",
                shard.0,
                term.0,
                first.host + 1,
                first.at / MILLISECOND,
                host + 1
            );
            self.history.violation("leaders", what);
        }
    }

    /// Records which messages a new leader already knows to be due again: it may deliver those
    /// without waiting for reclaims.
    fn note_returned(&mut self, leader: &Shard, term: Term) {
        for queue in leader.data().queues.values() {
            let dead = queue.address.is_dead_letter();
            let of = |planned: &PlannedAddress| match dead {
                true => {
                    planned.address.dead_letter().is_some_and(|letters| letters == queue.address)
                }
                false => planned.address == queue.address,
            };
            let Some(address) = self.plan.addresses.iter().position(of) else { continue };
            for (name, group) in &queue.groups {
                let known = |known: &Group| {
                    known.address == address && known.dead == dead && known.name == name.as_str()
                };
                let Some(number) = self.history.groups.iter().position(known) else { continue };
                for (offset, retry) in &group.retries {
                    let key = (leader.id(), term, number, Offset(*offset));
                    self.history.returned.insert(key, Attempt(retry.attempt));
                }
            }
        }
    }

    /// Checks that every voter has the state of its shard. A paused leader that has not noticed its
    /// successor is exempt. It may learn only now which replicas voted before the pause, and some
    /// of those voters may have left and deleted their state.
    fn check_voters(&mut self, leader: &Shard) {
        if self.history.next_term(leader.id(), leader.term()).is_some() {
            return;
        }
        let empty = leader.state().membership.voters.iter().find_map(|voter| {
            let (host, replica) = self.replica(*voter, leader)?;
            replica.state().membership.is_empty().then_some(host)
        });
        if let Some(host) = empty {
            let what =
                format!("node {} votes in shard {} but holds no state", host + 1, leader.id().0);
            self.history.violation("replicas", what);
        }
    }

    /// Checks that a node that received a shard's state has its messages, except those settled
    /// meanwhile. Runs with corruption are exempt.
    fn check_payloads(&mut self, host: usize, shard: &Shard) {
        let holes = if self.had_corruption { Vec::new() } else { shard.data().holes() };
        let Some(leader) = self.leader(shard.id()).map(|(_, leader)| leader.state()) else {
            return;
        };
        let is_there = |(address, offset): &&(_, u64)| {
            leader.data.queues.get(address).is_some_and(|queue| queue.messages.contains(*offset))
        };
        if let Some((address, offset)) = holes.iter().find(is_there) {
            let what = format!(
                "node {} installed message {offset} of {address} without its payload",
                host + 1
            );
            self.history.violation("replicas", what);
        }
    }

    /// Checks that the messages of a lost consumer return in time, whichever leader has logged its
    /// departure (promise P2). Only the wait for a commit can delay them.
    fn check_departures(&mut self, leader: &Shard, term: Term) {
        let earlier = self.departures.remove(&(leader.id(), term)).unwrap_or_default();
        let mut lost = Departures::new();
        for group in leader.data().queues.active().flat_map(|queue| queue.groups.values()) {
            for (offset, lease) in group.leases.iter() {
                if let Tenure::Pushed { holder, loss: Some(_), .. } = lease.tenure {
                    let key = (holder.consumer, holder.order, offset, group.attempt(offset));
                    lost.insert(key, earlier.get(&key).copied().unwrap_or(self.at));
                }
            }
        }
        let Some(since) = lost.values().copied().min() else { return };
        let is_late = self.at - since > RECLAIM_WINDOW.as_nanos() as u64 + 100 * MILLISECOND;
        if is_late && leader.pushed_to() == Some(leader.state().applied) {
            let (shard, since_ms) = (leader.id().0, since / MILLISECOND);
            let what =
                format!("shard {shard} still holds messages for a consumer lost at {since_ms} ms");
            return self.history.violation("departures", what);
        }
        self.departures.insert((leader.id(), term), lost);
    }

    /// Checks that a shard has neither messages nor dead letters of an address that is elsewhere.
    fn check_moves(&mut self, shard: &Shard) {
        let queues = &shard.data().queues;
        for queue in queues.values().filter(|queue| queue.count() > 0) {
            let base = queues.get(&queue.address.base());
            if base.is_some_and(|base| base.moved.is_some() && !base.shards.contains(shard.id())) {
                let what =
                    format!("{} has left shard {} with messages", queue.address, shard.id().0);
                self.history.violation("moves", what);
            }
        }
    }

    /// Checks the payloads on a disk with latent damage, once its node has checked and repaired it.
    pub(super) fn check_scrubbed(&mut self, host: usize, node: &Node) {
        let state = &mut self.hosts[host];
        let is_repairing =
            || node.shards().iter().any(|it| it.is_replica() && it.store.awaits_repair());
        if !state.has_latent_damage || node.unchecked_segments() > 0 || is_repairing() {
            return;
        }
        (state.has_latent_damage, state.is_damaged) = (false, true);
        let queues = node.shards().iter().flat_map(|shard| shard.data().queues.values());
        let mut messages = queues.flat_map(|queue| queue.all().map(move |it| (queue, it)));
        let damaged = messages.find(|(_, (_, message))| {
            let read = state.disk.read(message.place, message.length);
            message.place != NOWHERE
                && state.disk.skips(message.place.segment)
                && !read.is_ok_and(|bytes| swarmmq_queues::payload::crc32c(&bytes) == message.crc)
        });
        if let Some((queue, (offset, _))) = damaged {
            let what = format!("node {} trusts message {offset} of {}", host + 1, queue.address);
            self.history.violation("scrubber", what);
        }
    }

    /// Checks that clocks that are wrong for less than the grace time move no timestamp ahead
    /// (safety rule 12).
    fn check_timestamps(&mut self, host: usize, shard: &Shard) {
        let latest = Clock::default().wall(self.at).plus(CLOCK_DRIFT_MAX);
        let timestamp = shard.data().time;
        if timestamp > latest {
            let ahead = timestamp.since(latest).as_secs();
            let what = format!(
                "node {} has a timestamp {ahead} s ahead in shard {}",
                host + 1,
                shard.id().0
            );
            self.history.violation("timestamps", what);
        }
    }

    /// Compares the states of replicas at the same index.
    fn compare(&mut self, host: usize, shard: &Shard) {
        let (id, applied) = (shard.id(), shard.state().applied);
        let digest = shard.state().digest();
        self.note("compared", host as u64, u64::from(id.0), applied);
        let (first, of) = *self.digests.entry((id, applied)).or_insert((digest, host));
        if first != digest {
            let what = format!(
                "nodes {} and {} differ at entry {applied} of shard {}",
                of + 1,
                host + 1,
                id.0
            );
            self.history.violation("replicas", what);
        }
    }

    /// Records the nonces of published messages and checks that none is repeated.
    pub(super) fn check_nonces(&mut self, body: &Bytes) {
        let Ok(publish) = frame::decode::<Publish>(body.clone()) else { return };
        let head = publish.batch.head();
        for row in publish.batch.rows() {
            let nonce = (head.salt.0, head.lane.id.0, row.sequence().0);
            let hash = swarmmq_queues::payload::crc32c(row.bytes());
            if *self.history.nonces.entry(nonce).or_insert(hash) != hash {
                let id = head.lane.message(row.sequence());
                self.history
                    .violation("nonces", format!("two ciphertexts under the nonce of {id}"));
            }
        }
    }

    /// The host that leads `shard` now: of all that consider themselves leader, the one with the
    /// latest term.
    pub(super) fn leader_of(&self, shard: ShardId) -> Option<usize> {
        self.leader(shard).map(|(host, _)| host)
    }

    /// That host with its replica.
    pub(super) fn leader(&self, shard: ShardId) -> Option<(usize, &Shard)> {
        let replica = |host: usize| Some((host, self.hosts[host].node.as_ref()?.shard(shard)?));
        let replicas = (0..self.hosts.len()).filter_map(replica);
        replicas.filter(|(_, it)| it.is_serving()).max_by_key(|(_, it)| it.term())
    }

    /// All shards that a running node knows, the cluster shard last.
    pub(super) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        let nodes = self.hosts.iter().flat_map(|host| &host.node);
        let count =
            nodes.map(|node| node.shards().len() as u32 - 1).fold(self.plan.shards, u32::max);
        (0..count).map(ShardId).chain([ShardId::CLUSTER])
    }

    /// Checks that a node which is slow without other faults leads no shard, and that other nodes
    /// do.
    pub(super) fn check_slow_leader(&mut self, host: usize, until: u64) {
        if self.at >= until || !matches!(self.phase, Phase::Chaos { .. }) {
            return;
        }
        for shard in self.shard_ids() {
            let leader = self.leader_of(shard);
            if leader.is_none_or(|leader| leader == host) {
                let seconds = (until - self.at) as f64 / SECOND as f64;
                let leader_name =
                    leader.map_or("no node".to_owned(), |leader| format!("node {}", leader + 1));
                let what = format!(
                    "{leader_name} leads {shard:?} though node {} is slow for {seconds:.1} s more",
                    host + 1
                );
                self.history.violation("slow_leader", what);
            }
        }
        self.after(SLOW_LEADER_PAUSE, Event::SlowLeader { host, until });
    }

    /// The leading replica of every shard, or why a shard has none.
    pub(super) fn leaders(&self) -> Result<Vec<(usize, &Shard)>, String> {
        self.shard_ids().map(|id| self.leader(id).ok_or_else(|| self.why_no_leader(id))).collect()
    }

    fn why_no_leader(&self, shard: ShardId) -> String {
        let reasons: Vec<String> = (0..self.hosts.len())
            .map(|host| match &self.hosts[host].node {
                None => format!("node {} does not run", host + 1),
                Some(node) => {
                    let known = node.shard(shard).map(describe_leadership);
                    format!(
                        "node {}: {}",
                        host + 1,
                        known.as_deref().unwrap_or("it lacks the shard")
                    )
                }
            })
            .collect();
        format!("shard {} is not served: {}", shard.0, reasons.join(", "))
    }

    /// Number of messages in the queues of all leaders, and what one of them waits for. `Err`: a
    /// shard has no leader.
    pub(super) fn depth(&self) -> Result<(u64, String), String> {
        let leaders = self.leaders()?;
        let queues = leaders.iter().flat_map(|(_, shard)| shard.data().queues.values());
        let is_honest = |address| self.plan.addresses.iter().any(|it| it.address == address);
        let queues = queues.filter(|queue| self.greed.is_none() || is_honest(queue.address.base()));
        let depth = queues.map(honest_depth).sum();
        let left = leaders.iter().find_map(|(host, shard)| leftover(*host, shard));
        Ok((depth, left.unwrap_or_else(|| "no queue has any".to_owned())))
    }

    /// Which shard lacks a replica, and why. `None`: every shard has all replicas, up to date and
    /// on running nodes.
    pub(super) fn missing_replica(&self) -> Option<String> {
        let leaders = match self.leaders() {
            Ok(leaders) => leaders,
            Err(why) => return Some(why),
        };
        let stores = self.stores();
        let copies = usize::from(self.plan.replicas).min(if stores < 3 { 1 } else { stores });
        leaders.iter().find_map(|(host, leader)| {
            let membership = &leader.state().membership;
            let (shard, applied) = (leader.id().0, leader.state().applied);
            if membership.voters.len() < copies {
                return Some(format!(
                    "shard {shard}, led by node {}, has {} voters and {} learners, of {copies}",
                    host + 1,
                    membership.voters.len(),
                    membership.learners.len()
                ));
            }
            membership.voters.iter().find_map(|voter| match self.replica(*voter, leader) {
                Some((host, _)) if self.hosts[host].draining => {
                    Some(format!("node {} is being drained but votes in shard {shard}", host + 1))
                }
                // Without a spare node a lost voter stays: the group does not shrink by itself.
                None if self.plan.rebuilds && membership.voters.len() > stores => None,
                None => Some(format!("voter {voter:x} of shard {shard} is lost")),
                Some((host, _)) if self.hosts[host].has_latent_damage => {
                    Some(format!("node {} has not scrubbed its disk", host + 1))
                }
                Some((host, replica)) if replica.store.lacks().is_some() => {
                    let lacks = replica.store.lacks().unwrap_or_default();
                    Some(format!("node {} lacks {lacks} of shard {shard}", host + 1))
                }
                Some((host, replica)) => {
                    let has = replica.state().applied;
                    (has + LAG_MAX < applied).then(|| {
                        let why = describe_leadership(replica);
                        format!(
                            "node {} has {has} of {applied} entries of shard {shard}: {why}",
                            host + 1
                        )
                    })
                }
            })
        })
    }

    /// Which shard still moves to its intended replicas. `None`: every shard has them, except for
    /// replicas that are lost. A leader continues such a move whenever it can, even after a power
    /// cut. Until it ends, the replicas of a shard may change between two checks.
    pub(super) fn unfinished_move(&self) -> Option<String> {
        let leaders = match self.leaders() {
            Ok(leaders) => leaders,
            Err(why) => return Some(why),
        };
        let (_, cluster) = leaders.last()?;
        let members = &cluster.state().catalog.members;
        leaders.iter().find_map(|(host, leader)| {
            let membership = &leader.state().membership;
            let intended = members.placement(leader.id());
            let is_running = |name: &u64| self.replica(*name, leader).is_some();
            let possible = intended
                .voters
                .iter()
                .all(|name| membership.voters.contains(name) || is_running(name))
                && intended
                    .learners
                    .iter()
                    .all(|name| membership.contains(*name) || is_running(name));
            // Without a spare voter, only a drain replaces one that runs (promise P8).
            let voters = &membership.voters;
            let stays = |name: &u64| {
                let member = members.nodes.iter().find(|it| u64::from(it.0.0) == name >> 48);
                is_running(name) && member.is_some_and(|(_, it)| !it.draining)
            };
            let running = voters.iter().filter(|name| is_running(name)).count();
            let unwanted = Vec::from_iter(voters.iter().filter(|it| !intended.voters.contains(it)));
            let is_held = running < voters.len()
                && running == voters.len() / 2 + 1
                && voters.len() == intended.voters.len()
                && !unwanted.is_empty()
                && unwanted.into_iter().all(stays);
            (possible && !is_held && !membership.meets(&intended)).then(|| {
                let (shard, has) = (leader.id().0, group_code(leader));
                let wanted: Vec<u64> = intended.voters.iter().map(|voter| voter >> 48).collect();
                format!(
                    "shard {shard}, led by node {}, has group {has:x}, not voters {wanted:?}",
                    host + 1
                )
            })
        })
    }

    /// The running replica with this name in the leader's shard.
    fn replica(&self, name: u64, leader: &Shard) -> Option<(usize, &Shard)> {
        let host = ((name >> 48) as usize).checked_sub(1)?;
        let state = self.hosts.get(host)?;
        let node =
            state.node.as_ref().filter(|_| state.config.incarnation == name & 0xffff_ffff_ffff)?;
        node.shard(leader.id()).map(|shard| (host, shard))
    }

    /// Which running replica differs from its leader, and why. `None`: all are equally far and have
    /// the same state.
    pub(super) fn replica_difference(&self) -> Option<String> {
        let leaders = match self.leaders() {
            Ok(leaders) => leaders,
            Err(why) => return Some(why),
        };
        leaders.iter().find_map(|(_, leader)| {
            let state = leader.state();
            let members = state.membership.voters.iter().chain(&state.membership.learners);
            let replicas: Vec<_> = members.filter_map(|name| self.replica(*name, leader)).collect();
            let behind =
                replicas.iter().find(|(_, replica)| replica.state().applied != state.applied);
            if let Some((host, replica)) = behind {
                let (has, of, shard) = (replica.state().applied, state.applied, leader.id().0);
                let why = describe_leadership(replica);
                return Some(format!(
                    "node {} is at entry {has} of {of} of shard {shard}: {why}",
                    host + 1
                ));
            }
            let digest = state.digest();
            let other = replicas.iter().find(|(_, replica)| replica.state().digest() != digest);
            other.map(|(host, _)| {
                format!("node {} has a different state of shard {}", host + 1, leader.id().0)
            })
        })
    }

    /// The assignments of the cluster shard's leader.
    pub(super) fn assignments(&self) -> Assignments {
        let cluster = self.leaders().ok().and_then(|mut leaders| leaders.pop());
        cluster.map(|(_, it)| it.state().catalog.members.assignments.clone()).unwrap_or_default()
    }

    /// One digest per shard, of its leader's state.
    pub(super) fn states(&self) -> Vec<[u8; 32]> {
        let digest = |shard| digest(shard, &self.assignments_before);
        self.leaders()
            .map(|leaders| leaders.iter().map(|(_, shard)| digest(shard)).collect())
            .unwrap_or_default()
    }

    /// Checks that after a common power loss all leaders have the same states as before.
    pub(super) fn check_restarted_states(&mut self) {
        let states = self.states();
        self.replays += 1;
        let different = self.states_before.iter().zip(&states).filter(|(a, b)| a != b).count();
        if different > 0 || states.len() != self.states_before.len() {
            let what =
                format!("after a power cut of all nodes, {different} shards differ from before");
            self.history.violation("replay", what);
        }
    }

    /// Compares a node with one that is rebuilt from its disk. With several nodes the rebuilt one
    /// cannot know alone which entries are committed. Therefore only shards with the same number of
    /// applied entries are compared.
    pub(super) fn check_replay(&mut self, host: usize, when: &str) {
        let state = &self.hosts[host];
        let Some(node) = &state.node else { return };
        if node.shards().iter().any(|shard| shard.store.stopped().is_some()) {
            // After a failed write the disk may hold records that the node never learned to be
            // durable.
            return;
        }
        let mut disk = state.disk.clone();
        disk.sync();
        let mut rebuilt = match disk.restore(&state.config, state.clock.now(self.at)) {
            Ok((node, _)) => node,
            Err(error) => {
                self.history
                    .violation("replay", format!("{when}, the log cannot be read: {error}"));
                return;
            }
        };
        let alone = self.hosts.len() == 1;
        if alone {
            run_alone(&mut rebuilt, &mut disk, state.clock, self.at);
        }
        let same = |(a, b): &(&Shard, &Shard)| alone || a.state().applied == b.state().applied;
        let pairs = node.shards().iter().filter_map(|it| Some((it, rebuilt.shard(it.id())?)));
        let differ = |(a, b): &(&Shard, &Shard)| {
            let before = &a.state().catalog.members.assignments;
            digest(a, before) != digest(b, before) || a.state().format > b.state().format
        };
        let different = pairs.filter(same).filter(differ).count()
            + node.shards().len().saturating_sub(rebuilt.shards().len());
        self.replays += 1;
        if different > 0 {
            let what = format!(
                "{when}, {different} rebuilt shards of node {} differ from the running ones",
                host + 1
            );
            self.history.violation("replay", what);
        }
    }
}

/// Lets a rebuilt node elect itself and apply everything on its disk.
fn run_alone(node: &mut Node, disk: &mut Disk, clock: Clock, from: u64) {
    let mut at = from;
    while !node.report().ready && at < from + REBUILD_TIME_MAX {
        let now = clock.now(at);
        node.handle(now, Input::Woken);
        let mut effects = Effects::default();
        node.flush(now, &mut effects);
        if let Some(append) = effects.append {
            disk.write(append);
            let batch = disk.sync().expect("just written");
            node.handle(now, Input::Synced { batch });
        } else {
            at = node
                .next_wake()
                .map_or(at + MILLISECOND, |wake| virtual_time(wake).max(at + MILLISECOND));
        }
    }
}

/// Describes what a replica knows about its leadership.
fn describe_leadership(shard: &Shard) -> String {
    match (shard.store.stopped(), shard.leader()) {
        (Some(why), _) => why.to_owned(),
        (None, Some(leader)) => format!("node {} leads in term {}", leader.0, shard.term().0),
        (None, None) => {
            let nodes = |replicas: &[u64]| -> Vec<u64> {
                replicas.iter().map(|replica| replica >> 48).collect()
            };
            let membership = &shard.state().membership;
            let (voters, learners) = (nodes(&membership.voters), nodes(&membership.learners));
            let (term, applied) = (shard.term().0, shard.state().applied);
            format!(
                "no leader in term {term} (applied {applied}, voters {voters:?}, learners {learners:?})"
            )
        }
    }
}

/// Nodes of a shard's voters, then an f and those of its learners, one hexadecimal digit each.
fn group_code(shard: &Shard) -> u64 {
    let membership = &shard.state().membership;
    let nodes = membership.voters.iter().map(|voter| voter >> 48);
    let learners = membership.learners.iter().map(|learner| learner >> 48);
    nodes.chain([0xf]).chain(learners).fold(0, |code, node| code << 4 | node)
}

/// Describes a queue that is not empty, and which of its messages the groups still need.
fn leftover(host: usize, shard: &Shard) -> Option<String> {
    let queue = shard.data().queues.values().find(|queue| !queue.messages.is_empty())?;
    let (offset, _) = queue.messages.first().expect("the queue is not empty");
    let groups: Vec<String> = queue
        .groups
        .iter()
        .filter(|(_, group)| group.wants(offset))
        .map(|(name, group)| {
            let leased = shard.leased(&queue.address, name);
            let pause = group.retries.get(&offset).and_then(|retry| retry.pause);
            let pause = pause.map(|it| it.until.since(shard.data().time)).unwrap_or_default();
            let attempt = group.attempt(offset).0;
            format!("{name} needs it as attempt {attempt} in {pause:?}, leases {leased}")
        })
        .collect();
    let lacks =
        shard.store.lacks().map_or_else(String::new, |lacks| format!(", which lacks {lacks}"));
    Some(format!(
        "first message {offset} of {} in shard {}, led by node {}{lacks}: {}",
        queue.address,
        shard.id().0,
        host + 1,
        groups.join(", ")
    ))
}

/// Digest for comparisons across a restart. A restart adds the first entry of its term and may
/// correct the time, and the planner resumes from the assignments `before`; everything else must be
/// equal.
fn digest(shard: &Shard, before: &Assignments) -> [u8; 32] {
    let mut state = shard.state().clone();
    let assignments = &mut state.catalog.members.assignments;
    let is_kept_or_later = |id| {
        let (old, new) = (before.of(id), assignments.of(id));
        old == new || new.map(|it| it.at) > old.map(|it| it.at) && before.pin(id).is_none()
    };
    if shard.is_clusters() && (0..state.catalog.shard_count).map(ShardId).all(is_kept_or_later) {
        assignments.clone_from(before);
    }
    // The entry that records a start can be the shard's first in the cluster's format.
    (state.applied, state.format) = (0, 0);
    // A new leader may correct the time of the log, and with it the timestamps.
    let steps = state.data.set_clock(WallTime(0), i64::MIN, Default::default());
    state.catalog.step_clock(steps[0]);
    state.digest()
}

#[cfg(test)]
mod tests {
    use swarmmq_engine::node::bug::Bugs;

    use super::*;
    use crate::plan::Plan;

    /// Regression test: a leader was paused for 5 s, and learned only then which replicas had
    /// voted before.
    #[test]
    fn an_empty_voter_is_a_violation_unless_the_leader_is_outdated() {
        let mut swarm = Swarm::new(Plan::new(12, Bugs::NONE).with_hosts(3), false);
        swarm.queue.clear();
        (0..3).for_each(|host| swarm.start(host));
        let leader = loop {
            let (at, event) = swarm.queue.pop().expect("three nodes always have something to do");
            swarm.at = at;
            swarm.handle_event(event);
            let leader = swarm.leader_of(ShardId(0)).filter(|leader| *leader != 1);
            let voters = |leader: usize| {
                swarm.hosts[leader]
                    .node
                    .as_ref()
                    .map_or(0, |node| node.shards()[0].state().membership.voters.len())
            };
            if let Some(leader) = leader.filter(|leader| voters(*leader) == 3) {
                break leader;
            }
        };
        let node = swarm.hosts[leader].node.take().expect("it leads");
        let shard = &node.shards()[0];
        swarm.check_voters(shard);
        assert_eq!(swarm.history.violations, []);

        let host = &mut swarm.hosts[1];
        let now = host.clock.now(swarm.at);
        let (blank, _) =
            Disk::new(swarm.plan.segment_bytes).restore(&host.config, now).expect("an empty disk");
        host.node = Some(Box::new(blank));
        swarm.check_voters(shard);
        assert_eq!(swarm.history.violations.len(), 1, "node 2 votes but holds no state");
        assert_eq!(swarm.history.violations[0].checker, "replicas");

        let later = LeaderTerm { at: swarm.at, host: 2, boot: 0 };
        swarm.history.leader_terms.insert((shard.id(), Term(shard.term().0 + 1)), later);
        swarm.check_voters(shard);
        assert_eq!(swarm.history.violations.len(), 1, "it may have left since");
    }
}
