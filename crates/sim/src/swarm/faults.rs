//! Carries out the faults of the plan, and repairs everything before the drain phase.

use swarmmq_admin::{
    dead_letter::{DeadLetterFilter, DeadLetterRequest},
    request::AdminRequest,
    roles::ROLE_STORE,
};
use swarmmq_protocol::id::{Address, Offset, ShardId};
use swarmmq_replica::shard::Shard;

use super::{
    Event, Swarm,
    host::{Host, node_id},
    links::pair,
    network::Slowness,
};
use crate::{
    client::Role,
    clock::{MILLISECOND, SECOND},
    plan::Fault,
};

/// Time within which a slow node must have lost the leadership that faster nodes can take.
const LEAVES_WITHIN: u64 = 5 * SECOND;
/// Number of nodes that must remain to hold shards when one leaves.
const COPIES: usize = 3;

impl Swarm {
    /// Carries out a fault, if it is possible now.
    pub(super) fn fault(&mut self, fault: Fault) {
        self.note(fault.text(), 0, 0, 0);
        let happened = match fault {
            Fault::Cut | Fault::SlowLink | Fault::CutAll => self.client_link_fault(fault),
            Fault::ConsumerCrash | Fault::ProducerCrash => self.client_crash(fault),
            Fault::NewGroup => self.new_group(),
            Fault::Redrive => self.redrive(),
            Fault::Rearrange => self.rearrange(),
            Fault::Tune => self.tune(),
            Fault::SlowDisk
            | Fault::DiskStall
            | Fault::FullDisk
            | Fault::SyncError
            | Fault::ReadFlip
            | Fault::BitFlip => self.disk_fault(fault),
            Fault::LinkCut
            | Fault::BlackHole
            | Fault::LinkSlow
            | Fault::LinkFlap
            | Fault::Partition
            | Fault::PartitionLeader => self.link_fault(fault),
            _ => self.host_fault(fault),
        };
        *self.faults.entry(fault).or_default() += u64::from(happened);
    }

    fn client_link_fault(&mut self, fault: Fault) -> bool {
        let live = self.live_connections();
        if live.is_empty() {
            return false;
        }
        let one = live[self.chaos.below(live.len() as u64) as usize];
        match fault {
            Fault::Cut => self.cut(one),
            Fault::SlowLink => self.slow(one),
            _ => live.into_iter().for_each(|connection| self.cut(connection)),
        }
        true
    }

    fn client_crash(&mut self, fault: Fault) -> bool {
        let consumer = fault == Fault::ConsumerCrash;
        let which: Vec<usize> = (0..self.clients.len())
            .filter(|client| match self.clients[*client].role {
                Role::Consumer(_) => consumer,
                Role::Producer(_) => !consumer,
                Role::Operator(_) | Role::Actor(_) => false,
            })
            .collect();
        let client = which[self.chaos.below(which.len() as u64) as usize];
        self.client_dies(client);
        true
    }

    fn disk_fault(&mut self, fault: Fault) -> bool {
        let Some(host) = self.some_host() else { return false };
        match fault {
            Fault::SlowDisk => {
                self.hosts[host].slow_until = self.at + self.chaos.between(SECOND / 5, 3 * SECOND);
                self.hosts[host].kill_at_write |= self.chaos.chance(300);
            }
            Fault::DiskStall => {
                self.hosts[host].stalled_until =
                    self.at + self.chaos.between(SECOND / 2, 10 * SECOND);
            }
            Fault::FullDisk => self.fill_disk(host),
            Fault::SyncError => self.hosts[host].fail_sync = true,
            Fault::ReadFlip => self.hosts[host].corrupt_reads_until = self.at + 2 * SECOND,
            _ => return self.corrupt_disks(host),
        }
        true
    }

    /// Flips bits on one disk, or on several at once, while their nodes are down. Data lost on one
    /// of them must exist on another, so there is no further corruption before that is repaired.
    fn corrupt_disks(&mut self, host: usize) -> bool {
        if self.hosts.iter().any(|host| host.flip_next || host.is_damaged || host.has_latent_damage)
        {
            return false;
        }
        let many = self.chaos.chance(500) && self.missing_replica().is_none();
        let hosts = self.hosts.len();
        let count = if many { self.plan.corrupt_disks_max.min(hosts) } else { 1 };
        let may_lose_file = count == 1 && self.missing_replica().is_none();
        for victim in (host..host + count).map(|victim| victim % hosts) {
            self.hosts[victim].flip_next = true;
            self.hosts[victim].may_lose_file = may_lose_file;
            self.kill(victim);
        }
        true
    }

    fn host_fault(&mut self, fault: Fault) -> bool {
        let Some(host) = self.some_host() else { return false };
        match fault {
            Fault::Crash if self.chaos.chance(500) => self.hosts[host].kill_at_write = true,
            Fault::Crash => self.kill(host),
            Fault::CrashLeader => match self.some_leader() {
                Some(leader) => self.kill(leader),
                None => return false,
            },
            Fault::CrashSome => self.crash_some(),
            Fault::PowerCut => self.power_cut(),
            Fault::GracefulRestart => self.drain(host),
            Fault::Pause => self.pause_for_a_while(host),
            Fault::PauseLeader => match self.some_leader() {
                Some(leader) => self.pause_for_a_while(leader),
                None => return false,
            },
            Fault::ClockJump if self.plan.wrong_clock_ms != 0 => {
                let by = self.plan.wrong_clock_ms;
                let times = self.faults.get(&fault).copied().unwrap_or(0);
                let by = if times.is_multiple_of(2) { by } else { -by };
                let count = if self.plan.are_all_clocks_wrong { self.hosts.len() } else { 1 };
                self.hosts.iter_mut().rev().take(count).for_each(|host| host.clock.jump(by));
            }
            Fault::ClockJump => {
                let by = self.chaos.between(1000, 3_600_000) as i64;
                self.hosts[host].clock.jump(if self.chaos.chance(500) { by } else { -by });
            }
            Fault::Wipe => return self.wipe_one(host),
            Fault::Drain => return self.drain_one(host),
            Fault::Remove => return self.remove_one(host),
            Fault::SlowNode => self.slow_down(host),
            _ => return false,
        }
        true
    }

    /// Loses a disk. In each run that happens to a minority of the disks, and only while all shards
    /// have all their replicas.
    fn wipe_one(&mut self, host: usize) -> bool {
        let few = self.wiped < (self.hosts.len() - 1) / 2;
        let safe = few && self.hosts.len() >= 3 && self.missing_replica().is_none();
        if safe {
            self.wiped += 1;
            self.wipe(host);
        }
        safe
    }

    /// Number of nodes that hold shards and are meant to keep doing so.
    pub(super) fn stores(&self) -> usize {
        let stays = |host: &&Host| {
            host.planned.roles & ROLE_STORE != 0 && host.boot > 0 && !host.gone && !host.draining
        };
        self.hosts.iter().filter(stays).count()
    }

    /// Whether `node drain` would agree without `--force`. A host that has started does not count
    /// before it has joined: without it, shards would shrink to a single replica.
    fn can_spare_a_store(&self) -> bool {
        let has_joined = |host: usize| {
            let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
            nodes.any(|node| {
                let cluster = node.shard(ShardId::CLUSTER);
                cluster
                    .is_some_and(|it| it.state().catalog.members.nodes.contains_key(&node_id(host)))
            })
        };
        let is_joining =
            |(index, host): (usize, &Host)| host.boot > 0 && !host.gone && !has_joined(index);
        self.stores() > COPIES && !self.hosts.iter().enumerate().any(is_joining)
    }

    /// Drains a node during normal operation; at most one at a time. The next such fault ends the
    /// drain.
    fn drain_one(&mut self, host: usize) -> bool {
        let drained = self.hosts.iter().position(|host| host.draining);
        let host = drained.unwrap_or(host);
        let draining = drained.is_none();
        let possible = !draining
            || self.can_spare_a_store() && self.hosts[host].planned.roles & ROLE_STORE != 0;
        if possible {
            self.hosts[host].draining = draining;
            self.note("drain", host as u64, u64::from(draining), 0);
            self.instruct(AdminRequest::NodeDrain { node: node_id(host), draining });
        }
        possible
    }

    /// Lets the operator compare the members' state with the intended one. A request whose response
    /// was lost is repeated, and the first copy may arrive last, after a request that reverted it.
    pub(super) fn check_members(&mut self) {
        let is_free =
            matches!(&self.clients[0].role, Role::Operator(operator) if operator.is_done());
        let Ok(leaders) = self.leaders() else { return };
        let Some((_, cluster)) = leaders.last().filter(|_| is_free) else { return };
        let nodes = &cluster.state().catalog.members.nodes;
        let differs = |host: &usize| {
            let member = nodes.get(&node_id(*host));
            member.is_some_and(|member| member.draining != self.hosts[*host].draining)
        };
        if let Some(host) = (0..self.hosts.len()).find(differs) {
            let draining = self.hosts[host].draining;
            self.instruct(AdminRequest::NodeDrain { node: node_id(host), draining });
        }
    }

    /// Removes a node for good, which counts as a lost disk. The first host is never removed,
    /// because nodes with empty disks join through it.
    fn remove_one(&mut self, host: usize) -> bool {
        let few = self.wiped < (self.hosts.len() - 1) / 2 && self.can_spare_a_store();
        let has_gateway = self.hosts.iter().enumerate().any(|(other, state)| {
            other != host && state.is_ingress() && state.boot > 0 && !state.gone
        });
        let safe = host > 0 && few && has_gateway && self.missing_replica().is_none();
        if safe {
            self.wiped += 1;
            self.hosts[host].gone = true;
            self.hosts[host].draining = false;
            self.die(host);
            self.note("removed", host as u64, 0, 0);
            self.instruct(AdminRequest::NodeRemove { node: node_id(host) });
        }
        safe
    }

    /// Redrives dead letters of one address in one shard, if the operator has no other request
    /// open.
    fn redrive(&mut self) -> bool {
        let is_free =
            matches!(&self.clients[0].role, Role::Operator(operator) if operator.is_done());
        let Ok(leaders) = self.leaders() else { return false };
        let of = |address: &Address, shard: &Shard| {
            let dead = address.dead_letter()?;
            let queue = shard.data().queues.get(&dead)?;
            (!queue.messages.is_empty()).then(|| (address.clone(), shard.id()))
        };
        let addresses = || self.plan.addresses.iter().map(|planned| &planned.address);
        let all: Vec<(Address, ShardId)> = leaders
            .iter()
            .flat_map(|(_, shard)| addresses().filter_map(|address| of(address, shard)))
            .collect();
        if !is_free || all.is_empty() {
            return false;
        }
        let (address, shard) = all[self.chaos.below(all.len() as u64) as usize].clone();
        let (filter, from_offset) = (DeadLetterFilter::default(), Offset(0));
        let list = DeadLetterRequest::List { address, shard, filter, from_offset };
        self.instruct(AdminRequest::DeadLetters(list));
        true
    }

    pub(super) fn instruct(&mut self, request: AdminRequest) {
        self.clients[0].instruct(request);
        self.pump(0);
    }

    fn link_fault(&mut self, fault: Fault) -> bool {
        let count = self.hosts.len() as u64;
        if count < 2 {
            return false;
        }
        let from = self.chaos.below(count) as usize;
        let to = (from + self.chaos.between(1, count) as usize) % self.hosts.len();
        match fault {
            Fault::LinkCut => {
                let time = self.outage();
                self.cut_link(pair(from, to), time);
            }
            Fault::BlackHole => {
                let time = self.outage();
                self.open_hole(from, to, time);
                if self.chaos.chance(300) {
                    self.open_hole(to, from, time);
                }
            }
            Fault::LinkSlow => {
                let until = self.at + self.chaos.between(SECOND, 8 * SECOND);
                let by = self.chaos.between(SECOND / 20, 3 * SECOND);
                self.slow_direction(from, to, Slowness { until, by });
            }
            Fault::LinkFlap => {
                let mut at = 0;
                for _ in 0..self.chaos.between(3, 12) {
                    let time = self.chaos.between(SECOND / 20, SECOND);
                    self.after(at, Event::LinkCut { pair: pair(from, to), time });
                    at += time + self.chaos.between(SECOND / 10, 3 * SECOND);
                }
            }
            Fault::PartitionLeader => match self.some_leader() {
                Some(leader) => self.partition(leader),
                None => return false,
            },
            _ => self.partition(from),
        }
        true
    }

    fn outage(&mut self) -> u64 {
        if self.chaos.chance(200) {
            self.chaos.between(5 * SECOND, 30 * SECOND)
        } else {
            self.chaos.between(SECOND / 5, 5 * SECOND)
        }
    }

    /// Separates `one` and possibly others, but fewer than half of the nodes.
    fn partition(&mut self, one: usize) {
        let count = self.hosts.len();
        let size = self.chaos.between(1, (count as u64 - 1) / 2 + 1).max(1) as usize;
        let minority: Vec<usize> = (0..size).map(|n| (one + n) % count).collect();
        let time = self.outage();
        // Connections may close, or only stay silent; or one direction may still work.
        let kind = self.chaos.below(4);
        for inside in &minority {
            for outside in (0..count).filter(|host| !minority.contains(host)) {
                match kind {
                    0 | 1 => self.cut_link(pair(*inside, outside), time),
                    2 => {
                        self.open_hole(*inside, outside, time);
                        self.open_hole(outside, *inside, time);
                    }
                    _ => self.open_hole(*inside, outside, time),
                }
            }
        }
    }

    /// A random host whose node runs.
    fn some_host(&mut self) -> Option<usize> {
        let up: Vec<usize> =
            (0..self.hosts.len()).filter(|host| self.hosts[*host].is_up()).collect();
        (!up.is_empty()).then(|| up[self.chaos.below(up.len() as u64) as usize])
    }

    /// The host whose node leads a random shard, among the shards that have a leader.
    fn some_leader(&mut self) -> Option<usize> {
        let leaders: Vec<usize> =
            self.shard_ids().filter_map(|shard| self.leader_of(shard)).collect();
        (!leaders.is_empty()).then(|| leaders[self.chaos.below(leaders.len() as u64) as usize])
    }

    /// Kills a random set of nodes at once, some of them for longer.
    fn crash_some(&mut self) {
        if let Some(pause) = self.plan.leader_is_alone_for {
            let leader = self.some_leader();
            let others = (0..self.hosts.len()).filter(|host| Some(*host) != leader);
            return others.for_each(|host| self.kill_for(host, pause));
        }
        for host in 0..self.hosts.len() {
            if self.chaos.chance(500) {
                let longest = if self.chaos.chance(300) { 20_000 } else { 1000 };
                let pause = self.chaos.between(1, longest) * MILLISECOND;
                self.kill_for(host, pause);
            }
        }
    }

    /// All machines lose power at once, and start again at different times.
    pub(super) fn power_cut(&mut self) {
        for host in 0..self.hosts.len() {
            let pause = self.chaos.between(1, 3000) * MILLISECOND;
            self.kill_for(host, pause);
        }
    }

    fn pause_for_a_while(&mut self, host: usize) {
        let time = match self.chaos.below(10) {
            0 => self.chaos.between(5 * SECOND, 30 * SECOND),
            1..5 => self.chaos.between(SECOND, 5 * SECOND),
            _ => self.chaos.between(300 * MILLISECOND, SECOND),
        };
        self.pause(host, time);
    }

    /// Makes the ticks of a node take longer. Usually slightly, as on busy machines; sometimes so
    /// much that others stop waiting for it.
    fn slow_down(&mut self, host: usize) {
        if let Some((by, time)) = self.plan.slowness {
            let host = self.leads_most();
            let until = self.at + time;
            self.note("slow", host as u64, by, time);
            self.hosts[host].tick_delay = Slowness { until, by };
            self.after(LEAVES_WITHIN, Event::SlowLeader { host, until });
            return;
        }
        let longest = [50, 300, 2_000][self.chaos.below(3) as usize];
        let by = self.chaos.between(5, longest) * MILLISECOND;
        let time = self.chaos.between(SECOND, 12 * SECOND);
        self.note("slow", host as u64, by, time);
        self.hosts[host].tick_delay = Slowness { until: self.at + time, by };
    }

    fn leads_most(&self) -> usize {
        let leaders: Vec<usize> =
            self.shard_ids().filter_map(|shard| self.leader_of(shard)).collect();
        let count = |host: &usize| leaders.iter().filter(|leader| *leader == host).count();
        (0..self.hosts.len()).max_by_key(count).expect("there are hosts")
    }

    /// A nearly full disk gains and loses free space in quick succession.
    fn fill_disk(&mut self, host: usize) {
        let mut at = 0;
        for _ in 0..self.chaos.between(1, 6) {
            self.after(at, Event::Space { host, free: false });
            let longest = if self.chaos.chance(300) { 1500 } else { 20 };
            at += self.chaos.between(MILLISECOND, longest * MILLISECOND);
            self.after(at, Event::Space { host, free: true });
            at += self.chaos.between(MILLISECOND, 30 * MILLISECOND);
        }
    }

    /// Ends the faults of machines and of the links between them.
    pub(super) fn repair_cluster(&mut self) {
        self.note("repair", 0, 0, 0);
        for host in 0..self.hosts.len() {
            let state = &mut self.hosts[host];
            state.slow_until = 0;
            state.stalled_until = 0;
            state.corrupt_reads_until = 0;
            state.fail_sync = false;
            state.kill_at_write = false;
            state.flip_next = false;
            state.paused_until = 0;
            state.tick_delay = Slowness::default();
            self.tick_by(host, self.at);
            self.after(6 * SECOND, Event::Space { host, free: true });
        }
        self.repair_links();
    }

    /// Ends all faults and repairs their effects.
    // `cargo x instructions` stops counting at this symbol.
    #[inline(never)]
    pub(super) fn repair_all(&mut self) {
        self.repair_cluster();
        self.gather_late_groups();
        if std::mem::take(&mut self.holds_dead_letters) {
            let reader = self.plan.consumers.iter().position(|planned| planned.dead_letters);
            let reader =
                reader.map(|index| 1 + index).filter(|client| *client < self.clients.len());
            reader.into_iter().for_each(|client| self.client_dies(client));
        }
    }
}
