//! The end and start of node processes: crashes, graceful stops, pauses, lost disks, and restarts
//! from disk.

use std::collections::BTreeSet;
use swarmmq_protocol::id::ShardId;

use swarmmq_engine::node::{Input, Node, ReplayError};
use swarmmq_replica::{log::Verdict, shard::Shard};

use super::{
    Event, Phase, Swarm,
    host::{Arrival, Host},
    links::pair,
};
use crate::{
    clock::{Clock, MILLISECOND, SECOND},
    disk::{Disk, Flip, Landing},
    plan::Fault,
};

/// A graceful stop that takes longer is ended by force.
const DRAIN_TIME_MAX: u64 = 10 * SECOND;
/// Time after which a vote is on the voter's disk and known to its candidate.
const VOTE_KNOWN: u64 = 3 * MILLISECOND;

impl Swarm {
    /// Asks a node to stop gracefully, and kills it if that takes too long.
    pub(super) fn drain(&mut self, host: usize) {
        if self.hosts[host].is_up() {
            self.arrive(host, Arrival::Input(Input::Drain));
            let boot = self.hosts[host].boot;
            self.after(DRAIN_TIME_MAX, Event::Kill { host, boot });
        }
    }

    /// Handles the end of a graceful stop.
    pub(super) fn drained(&mut self, host: usize) {
        self.note("drained", host as u64, 0, 0);
        self.check_replay(host, "after a drain");
        self.stop(host);
        let pause = self.chaos.between(5, 500) * MILLISECOND;
        self.after(pause, Event::Start { host });
    }

    /// Kills the process at once and starts it again after a random pause.
    pub(super) fn kill(&mut self, host: usize) {
        let pause = match self.chaos.below(10) {
            0 => self.chaos.between(1000, 6000),
            1..4 => self.chaos.between(100, 1500),
            _ => self.chaos.between(1, 100),
        };
        self.kill_for(host, pause * MILLISECOND);
    }

    /// Kills a node that has just voted for a candidate, once that candidate knows of the vote. The
    /// link between the two is then cut, so that the restarted voter does not learn of the new
    /// leader.
    pub(super) fn kill_voters(&mut self, host: usize, node: &Node, touched: &[ShardId]) {
        // Once voters die, leaders are so rare that the plan might never find one to kill.
        if self.faults.get(&Fault::CrashLeader).is_none_or(|times| *times == 0) {
            return;
        }
        for shard in touched.iter().filter_map(|id| node.shard(*id)) {
            let Some(candidate) = shard.vote().map(|node| usize::from(node.0) - 1) else {
                continue;
            };
            if candidate != host
                && self.hosts[host].killed_after_vote.insert((shard.id(), shard.term()))
            {
                let boot = self.hosts[host].boot;
                self.after(VOTE_KNOWN, Event::Kill { host, boot });
                self.after(
                    VOTE_KNOWN,
                    Event::LinkCut { pair: pair(host, candidate), time: 2 * SECOND },
                );
            }
        }
    }

    /// Kills the process at once and starts it again after `pause`.
    pub(super) fn kill_for(&mut self, host: usize, pause: u64) {
        if self.hosts[host].is_up() {
            self.die(host);
            self.after(pause, Event::Start { host });
        }
    }

    /// Kills the process at once.
    pub(super) fn die(&mut self, host: usize) {
        let landing = if self.plan.torn_writes { Landing::Torn } else { Landing::Whole };
        let state = &mut self.hosts[host];
        let writing = state.disk.is_writing();
        state.disk.crash(landing, &mut state.rng);
        self.note("crash", host as u64, self.hosts[host].boot, u64::from(writing));
        self.stop(host);
    }

    pub(super) fn stop(&mut self, host: usize) {
        // The node may have refused something for a usage that no step of the director has seen.
        if let Some(mut director) = self.director.take() {
            self.check_shares(&mut director);
            self.director = Some(director);
        }
        let state = &mut self.hosts[host];
        state.gauge.count(|| state.node = None);
        state.serving.clear();
        state.inbox.clear();
        state.paused_until = 0;
        state.busy_until = None;
        state.kill_at_write = false;
        state.fail_sync = false;
        let of_it = self.connections.iter().filter(|(_, connection)| connection.host == host);
        let open: Vec<u64> = of_it.map(|(number, _)| *number).collect();
        open.into_iter().for_each(|connection| self.close_by_node(connection));
        self.queue.cancel_tick(host);
        self.reset_links(host);
    }

    /// Pauses the process; inputs wait until it resumes.
    pub(super) fn pause(&mut self, host: usize, time: u64) {
        self.note("paused", host as u64, time, 0);
        self.hosts[host].paused_until = self.at + time;
    }

    /// Replaces the disk of a machine by an empty one with a new incarnation.
    pub(super) fn wipe(&mut self, host: usize) {
        let segment_bytes = self.plan.segment_bytes;
        if self.hosts[host].is_up() {
            self.die(host);
        }
        let state = &mut self.hosts[host];
        state.disk = Disk::new(segment_bytes);
        state.generations = None;
        state.disk_format = swarmmq_admin::format::Formats::THIS_BUILD.oldest;
        state.flip = None;
        state.flip_next = false;
        state.is_damaged = false;
        state.has_latent_damage = false;
        state.config.incarnation += 1000;
        state.config.founder = false;
        self.journals.wipe(host);
        self.note("wiped", host as u64, self.hosts[host].config.incarnation, 0);
        let pause = self.chaos.between(10, 4000) * MILLISECOND;
        self.after(pause, Event::Start { host });
    }

    /// Whether the clocks of most hosts are ahead.
    pub(super) fn are_clocks_ahead(&self) -> bool {
        let right = Clock::default().wall(self.at);
        let ahead = self.hosts.iter().filter(|host| host.clock.wall(self.at) > right).count();
        ahead * 2 > self.hosts.len()
    }

    /// Records that the clocks look like downtime (B6). A node that has not met a majority yet
    /// cannot tell a jump of its clock from a correction.
    pub(super) fn note_wrong_start(&mut self) {
        if self.is_after_downtime && self.are_clocks_ahead() {
            self.wrong_starts.push(self.at);
        }
    }

    /// Starts a node from its disk.
    pub(super) fn start(&mut self, host: usize) {
        let many = self.hosts.len() > 1;
        if self.hosts[host].is_up() || self.hosts[host].gone {
            return;
        }
        self.install_release(host);
        if self.hosts.iter().all(|host| !host.is_up()) {
            self.is_after_downtime = true;
            self.avoid_unplanned_wrong_start();
        }
        self.note_wrong_start();
        let state = &mut self.hosts[host];
        if std::mem::take(&mut state.flip_next) {
            state.flip = state.disk.flip(&mut state.rng);
            self.had_corruption |= state.flip.is_some();
        }
        let now = state.clock.now(self.at);
        let flip = state.flip.take();
        state.boot += 1;
        state.config.boot = state.boot;
        self.journals.restart(host);
        // A node that knows no others joins through the first host.
        let seed = usize::from(host == 0);
        state.wanted = if many { BTreeSet::from([seed]) } else { BTreeSet::new() };
        match state.gauge.count(|| state.disk.restore(&state.config, now)) {
            Ok((mut node, verdict)) => {
                if let Some(stored) = state.generations.clone() {
                    node.restore_generations(stored).expect("the node wrote these bytes");
                }
                self.torn += u64::from(matches!(verdict, Verdict::Torn { .. }));
                state.is_damaged = lacks_something(&node);
                self.damaged += u64::from(state.is_damaged);
                if flip.is_some_and(|flip| state.follow_skipped(flip, &node)) {
                    // The next start finds what this one has not seen.
                    return self.after(MILLISECOND, Event::Start { host });
                }
                // A state that has just been received may lack messages: they were settled
                // meanwhile.
                if !self.had_corruption && node.shards().iter().any(|it| it.store.is_damaged()) {
                    let what = format!(
                        "node {} lacks {:?} although no disk had corruption",
                        host + 1,
                        node.damage()
                    );
                    self.history.violation("recovery", what);
                }
                state.node = Some(Box::new(node));
                let (boot, segments, free_bytes) =
                    (state.boot, state.disk.segments(), state.free_bytes);
                self.note("start", host as u64, boot, segments as u64);
                self.history.boots += 1;
                self.forget_connections();
                self.arrive(host, Arrival::Input(Input::DiskSpace { free_bytes }));
                self.limit_memory(host);
                self.tick_by(host, self.at);
                self.connect_all(host);
            }
            Err(ReplayError::Corrupt { .. }) if flip.is_some() => {
                self.note("log refused", host as u64, 0, 0);
                self.refused_logs += 1;
                // The operator restores the undamaged copy of the log.
                flip.into_iter().for_each(|flip| self.hosts[host].disk.toggle(flip));
                self.after(100 * MILLISECOND, Event::Start { host });
            }
            Err(error) => {
                self.history
                    .violation("recovery", format!("node {} does not start: {error}", host + 1));
                self.phase = Phase::Over;
            }
        }
    }
}

impl Host {
    /// Notes a flipped bit if `node` has skipped it at its start. In an only copy it is undone, as
    /// the operator does for a log that is refused. Elsewhere more of its file can follow. Returns
    /// whether that is to have happened before the start.
    fn follow_skipped(&mut self, flip: Flip, node: &Node) -> bool {
        let is_alone = |it: &Shard| it.is_replica() && it.membership().voters.len() < 3;
        match self.disk.skips(flip.segment) {
            true if node.shards().iter().any(is_alone) => self.disk.toggle(flip),
            true => self.has_latent_damage = true,
            false => return false,
        }
        let widens = self.has_latent_damage && self.may_lose_file && self.rng.chance(700);
        if widens {
            self.disk.widen(flip, &mut self.rng);
        }
        widens && self.rng.chance(700)
    }
}

/// Whether a node lacks data that its shards should have.
pub(super) fn lacks_something(node: &Node) -> bool {
    node.shards().iter().any(|shard| shard.store.lacks().is_some())
}
