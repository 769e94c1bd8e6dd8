//! A simulated machine with its node: passes inputs to the node and carries out its effects.
//!
//! Not here: the end and start of its process (`process`), its connections with clients (`network`)
//! and other nodes (`links`), and the checks of its behaviour (`node_checks`).

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use swarmmq_admin::roles::ROLE_INGRESS;
use swarmmq_engine::node::{Addresses, Config, ConnectionId, Effects, Input, Node, Now};
use swarmmq_protocol::{
    frame::FrameKind,
    id::{ClusterId, NodeId, ShardId, Term, Zone},
    key_pair::PrivateKey,
    mac::MacKey,
    principal::Source,
};
use swarmmq_replica::wire::packet::Class;
use swarmmq_seal::ClusterKeys;

use super::{Event, Phase, Swarm, gauge::Gauge, network::Slowness, process::lacks_something};
use crate::{
    clock::{Clock, MILLISECOND, SECOND, virtual_time},
    disk::{Disk, Flip},
    plan::{Plan, PlannedHost},
    rng::{Rng, Stream},
};

/// Id of every simulated cluster.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x5157_4d51);

/// Free bytes below which a node refuses publishes.
pub(super) const RESERVE_BYTES: u64 = 1 << 20;

/// How long ticks with late deliveries are remembered, in virtual time: longer than any lease.
const SLOW_TICK_KEPT: u64 = 60 * SECOND;

/// How often a node that is paused within a tick checks whether it may resume.
const PAUSED_CHECK: u64 = 100 * MILLISECOND;

/// An input that waits for the node's next tick.
#[derive(Debug)]
pub(super) enum Arrival {
    Connected {
        connection: u64,
        nonce: [u8; 32],
    },
    /// Bytes are in the connection's reader.
    Bytes {
        connection: u64,
    },
    Disconnected {
        connection: u64,
        is_by_client: bool,
    },
    Input(Input),
    /// A packet, and when its origin sent it.
    Packet {
        since: u64,
        input: Input,
    },
}

/// Effects of one tick, until they take place.
#[derive(Debug)]
pub(super) struct Decided {
    effects: Effects,
    /// When the tick was.
    at: u64,
    /// When the oldest delivery in it was sent.
    since: u64,
    wake: Option<u64>,
}

/// One machine.
pub(super) struct Host {
    pub(super) config: Config,
    pub(super) planned: PlannedHost,
    pub(super) disk: Disk,
    /// What the node has stored about forced recoveries.
    pub(super) generations: Option<bytes::Bytes>,
    /// Newest data format that may be on its disk, as the node has recorded it.
    pub(super) disk_format: u8,
    pub(super) clock: Clock,
    /// Number of process starts.
    pub(super) boot: u64,
    /// Whether it is lost for good.
    pub(super) gone: bool,
    /// Whether the operator drains it.
    pub(super) draining: bool,
    /// The process is paused until then, without noticing.
    pub(super) paused_until: u64,
    /// How long its ticks take.
    pub(super) tick_delay: Slowness,
    /// End of its latest tick, whose effects have not taken place yet.
    pub(super) busy_until: Option<u64>,
    /// Syncs are slow until then.
    pub(super) slow_until: u64,
    /// Syncs take seconds until then.
    pub(super) stalled_until: u64,
    /// Whether the next sync fails.
    pub(super) fail_sync: bool,
    /// Reads return flipped bits until then.
    pub(super) corrupt_reads_until: u64,
    /// Whether the process dies soon after its next write.
    pub(super) kill_at_write: bool,
    /// Whether a bit flips on its disk before the next start.
    pub(super) flip_next: bool,
    /// Whether that can cost a whole file, because the other replicas are complete and intact.
    pub(super) may_lose_file: bool,
    /// The bit that flipped.
    pub(super) flip: Option<Flip>,
    /// Whether a bit has flipped where only the scrubber finds it, and that has not finished.
    pub(super) has_latent_damage: bool,
    /// Whether its node lacks data that corruption destroyed.
    pub(super) is_damaged: bool,
    /// Free space for the log.
    pub(super) free_bytes: u64,
    /// Boxed, because a node is large, and it is taken out and put back for each tick.
    pub(super) node: Option<Box<Node>>,
    /// Hosts that its node wants links with.
    pub(super) wanted: BTreeSet<usize>,
    /// For each shard as of the latest tick: the term in which it leads the shard, the last applied
    /// entry, and the shard's replicas.
    pub(super) serving: Vec<(Option<Term>, u64, u64)>,
    /// Shards and terms in which its process was killed after it had voted.
    pub(super) killed_after_vote: BTreeSet<(ShardId, Term)>,
    pub(super) rng: Rng,
    pub(super) inbox: Vec<Arrival>,
    /// Ticks that contained late deliveries, and when those were sent.
    pub(super) slow_ticks: VecDeque<(u64, u64)>,
    pub(super) gauge: Gauge,
}

impl Host {
    pub(super) fn new(plan: &Plan, keys: &ClusterKeys, index: usize) -> Self {
        let planned = plan.hosts[index];
        let config = Config {
            cluster: CLUSTER,
            node: node_id(index),
            incarnation: index as u64 + 1,
            boot: 0,
            founder: index == 0,
            replicas: plan.replicas,
            open_join: true,
            initial_nodes: Vec::new(),
            zone: plan.zones.get(index..=index).and_then(Zone::parse),
            weight: plan.weight,
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            roles: planned.roles,
            addresses: Addresses {
                client: if planned.roles & ROLE_INGRESS != 0 {
                    format!("host{}", index + 1)
                } else {
                    String::new()
                },
                peer: format!("host{}", index + 1),
                ..Addresses::default()
            },
            shard_count: plan.shards,
            first_roster: keys.nodes.roster().clone().into(),
            backup_key: MacKey::new([6; 32]).into(),
            admission_key: keys.root.admission_key().into(),
            identities: Vec::new(),
            secret: PrivateKey::new([index as u8 + 1; 32]),
            cluster_secret: MacKey::new([7; 32]).into(),
            segment_bytes: plan.segment_bytes,
            cache_bytes_max: plan.cache_bytes,
            reserve_bytes: RESERVE_BYTES,
            seed: plan.seed,
            version: "simulated".to_owned(),
            bugs: plan.bugs,
        };
        Self {
            disk_format: config.formats.oldest,
            config,
            planned,
            disk: Disk::new(plan.segment_bytes),
            generations: None,
            clock: Clock::skewed(planned.skew_ms),
            boot: 0,
            gone: false,
            draining: false,
            paused_until: 0,
            tick_delay: Slowness::default(),
            busy_until: None,
            slow_until: 0,
            stalled_until: 0,
            fail_sync: false,
            corrupt_reads_until: 0,
            kill_at_write: false,
            flip_next: false,
            may_lose_file: false,
            flip: None,
            has_latent_damage: false,
            is_damaged: false,
            free_bytes: u64::MAX,
            node: None,
            wanted: BTreeSet::new(),
            serving: Vec::new(),
            killed_after_vote: BTreeSet::new(),
            rng: Rng::new(plan.seed ^ (index as u64) << 32, Stream::Disk),
            inbox: Vec::new(),
            slow_ticks: VecDeque::new(),
            gauge: Gauge::default(),
        }
    }

    /// Earliest time of its next tick. While effects of the latest tick are pending, that is just
    /// after them.
    fn free_at(&self) -> u64 {
        self.paused_until.max(self.busy_until.map_or(0, |until| until + 1))
    }

    pub(super) fn is_up(&self) -> bool {
        self.node.is_some()
    }

    /// Whether clients may connect to it.
    pub(super) fn is_ingress(&self) -> bool {
        self.planned.roles & ROLE_INGRESS != 0
    }

    /// Address for clients. Empty: it accepts none.
    pub(super) fn client_address(&self) -> &str {
        &self.config.addresses.client
    }
}

/// Id of the node on a host.
pub(super) fn node_id(host: usize) -> NodeId {
    NodeId(host as u16 + 1)
}

impl Swarm {
    pub(super) fn arrive(&mut self, host: usize, arrival: Arrival) {
        if self.hosts[host].node.is_some() {
            self.hosts[host].inbox.push(arrival);
            let pause = self.scheduling.between(5_000, 100_000);
            self.tick_by(host, self.at + pause);
        }
    }

    pub(super) fn tick_by(&mut self, host: usize, at: u64) {
        self.queue.plan_tick(host, at.max(self.hosts[host].free_at()));
    }

    /// Runs one tick of a node: it handles all waiting inputs, then returns its effects.
    pub(super) fn tick(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        if state.free_at() > self.at {
            let until = state.free_at();
            self.tick_by(host, until);
            return;
        }
        let Some(mut node) = state.node.take() else { return };
        let now = state.clock.now(self.at);
        let mut arrivals = std::mem::take(&mut state.inbox);
        self.note("tick", host as u64, arrivals.len() as u64, now.wall.0);
        // Forwarded deliveries were sent earlier.
        let sent_at = arrivals.iter().filter_map(|arrival| match arrival {
            Arrival::Packet { since, input: Input::Packet { packet, .. } } => {
                (packet.class == Class::Delivery).then_some(*since)
            }
            _ => None,
        });
        let since = sent_at.fold(self.at, u64::min);
        let effects = self.decide(host, &mut node, now, &mut arrivals);
        if since + MILLISECOND < self.at {
            let ticks = &mut self.hosts[host].slow_ticks;
            ticks.push_back((self.at, since));
            ticks.retain(|(at, _)| at + SLOW_TICK_KEPT > self.at);
        }
        self.check_node(host, &node, &effects.touched);
        self.check_formats(host, &node);
        self.check_scrubbed(host, &node);
        self.watch_history(host, &node);
        if self.plan.kills_voters && matches!(self.phase, Phase::Chaos { .. }) {
            self.kill_voters(host, &node, &effects.touched);
        }
        let declares_dead = self.declares_dead(host, &node);
        let wake = node.next_wake().map(virtual_time);
        let state = &mut self.hosts[host];
        state.is_damaged = state.is_damaged && lacks_something(&node);
        state.node = Some(node);
        // Nothing arrives during a tick: the inbox keeps its allocation.
        state.inbox = arrivals;
        if declares_dead {
            self.check_invariants();
        }
        let state = &mut self.hosts[host];
        let decided = Decided { effects, at: self.at, since, wake };
        let takes = state.tick_delay.at(self.at);
        if takes == 0 {
            self.apply_effects(host, decided);
            return;
        }
        let until = self.at + takes;
        state.busy_until = Some(until);
        let boot = state.boot;
        self.push(until, Event::TickEnds { host, boot, decided: Box::new(decided) });
    }

    /// Gives `node` all arrivals, and collects its effects.
    fn decide(
        &mut self,
        host: usize,
        node: &mut Node,
        now: Now,
        all: &mut Vec<Arrival>,
    ) -> Effects {
        let (mut gauge, mut effects) =
            (std::mem::take(&mut self.hosts[host].gauge), Effects::default());
        gauge.hand_in(all);
        gauge.count_tick(|| {
            if all.is_empty() {
                node.handle(now, Input::Woken);
            }
            all.drain(..).for_each(|arrival| self.pass_input(node, now, arrival));
            node.flush(now, &mut effects);
        });
        let mut effects = gauge.hand_out(effects);
        self.hosts[host].gauge = gauge;
        self.greed.iter_mut().for_each(|greed| greed.receive(&mut effects));
        effects
    }

    /// Ends a tick that took long, unless its process died before. The effects of a paused process
    /// are postponed.
    pub(super) fn tick_ends(&mut self, host: usize, boot: u64, decided: Box<Decided>) {
        let state = &mut self.hosts[host];
        if state.boot != boot || !state.is_up() {
            return;
        }
        if state.paused_until > self.at {
            // Checked repeatedly, because the pause may be ended early.
            let until = state.paused_until.min(self.at + PAUSED_CHECK);
            state.busy_until = Some(until);
            self.push(until, Event::TickEnds { host, boot, decided });
            return;
        }
        state.busy_until = None;
        self.apply_effects(host, *decided);
        if !self.hosts[host].inbox.is_empty() {
            self.tick_by(host, self.at);
        }
    }

    fn apply_effects(&mut self, host: usize, decided: Decided) {
        let (drained, wake) = (decided.effects.drained, decided.wake);
        self.carry_out(host, decided);
        if let Some(wake) = wake {
            self.tick_by(host, wake.max(self.at + 10_000));
        }
        if drained {
            self.drained(host);
        }
    }

    fn pass_input(&mut self, node: &mut Node, now: Now, arrival: Arrival) {
        match arrival {
            Arrival::Input(input) | Arrival::Packet { input, .. } => node.handle(now, input),
            Arrival::Connected { connection, nonce } => {
                // The source does not matter: no simulated client fails to authenticate.
                let (connection, source) = (ConnectionId(connection), Source::default());
                node.handle(now, Input::Connected { connection, nonce, source });
            }
            Arrival::Disconnected { connection, is_by_client } => {
                let connection = ConnectionId(connection);
                let input = match is_by_client {
                    true => Input::ClosedByPeer { connection, peer: Default::default() },
                    false => Input::Disconnected { connection },
                };
                node.handle(now, input);
            }
            Arrival::Bytes { connection } => {
                let id = ConnectionId(connection);
                loop {
                    let Some(state) = self.connections.get_mut(&connection) else { return };
                    if state.broken_at_node {
                        return;
                    }
                    match state.reader.next_frame() {
                        Ok(None) => return,
                        Ok(Some((header, mut body))) => {
                            if self.greed.is_some() {
                                // The gauge has not seen the buffer being allocated.
                                body = Bytes::copy_from_slice(&body);
                            } else if header.kind == FrameKind::Publish {
                                self.check_nonces(&body);
                            }
                            node.handle(now, Input::Frame { connection: id, header, body });
                        }
                        Err(error) => {
                            state.broken_at_node = true;
                            let request = state.reader.next_request();
                            node.handle(now, Input::Malformed { connection: id, request, error });
                        }
                    }
                    if node.is_authenticated(id)
                        && let Some(state) = self.connections.get_mut(&connection)
                    {
                        state.reader.set_authenticated();
                    }
                }
            }
        }
    }

    fn carry_out(&mut self, host: usize, decided: Decided) {
        let Decided { effects, at: decided_at, since, .. } = decided;
        let boot = self.hosts[host].boot;
        if effects.generations.is_some() {
            self.hosts[host].generations = effects.generations;
        }
        let recorded = &mut self.hosts[host].disk_format;
        *recorded = effects.format.unwrap_or(0).max(*recorded);
        if let Some(append) = effects.append {
            for write in &append.writes {
                self.trace.bytes(self.at, "write", u64::from(write.segment), &write.to_bytes());
            }
            let latency = self.sync_time(host);
            self.after(latency, Event::Synced { host, boot });
            self.hosts[host].disk.write(append);
            if std::mem::take(&mut self.hosts[host].kill_at_write) {
                let until = self.chaos.between(1, 2 * latency + 2);
                self.after(until, Event::Kill { host, boot });
            }
        }
        for read in effects.reads {
            let mut result = self.hosts[host].disk.read(read.position, read.length);
            if self.at < self.hosts[host].corrupt_reads_until
                && let Ok(bytes) = &mut result
                && !bytes.is_empty()
            {
                let mut corrupt = bytes.to_vec();
                // The requested message is at the start of what is read.
                let at = self.chaos.below(corrupt.len().min(400) as u64) as usize;
                corrupt[at] ^= 1 << self.chaos.below(8);
                *bytes = corrupt.into();
                (self.hosts[host].is_damaged, self.had_corruption) = (true, true);
                if self.hosts.len() == 1 {
                    // The operator notices that a shard stopped, and restarts the node.
                    let pause = self.chaos.between(SECOND / 10, SECOND);
                    self.after(pause, Event::Kill { host, boot });
                }
            }
            let latency = self.scheduling.between(MILLISECOND / 20, MILLISECOND);
            self.after(latency, Event::ReadBack { host, boot, ticket: read.ticket, result });
        }
        self.run_journal(host, effects.journal);
        for segment in effects.release {
            self.note("release", host as u64, u64::from(segment), 0);
            self.hosts[host].disk.release(segment);
        }
        effects
            .damaged_segments
            .into_iter()
            .for_each(|it| self.hosts[host].disk.damaged_segments = it);
        effects.log_start.into_iter().for_each(|it| self.hosts[host].disk.advance_start(it));
        for (connection, bytes) in effects.sends {
            self.send_to_client(connection.0, bytes, (since, decided_at));
        }
        for (to, packet) in effects.packets {
            let since = if packet.hop > 0 { since } else { decided_at };
            self.send_packet(host, to, packet, since);
        }
        for (to, bytes) in effects.datagrams {
            self.send_datagram(host, to, bytes);
        }
        if let Some(peers) = effects.peers {
            self.want(host, &peers);
        }
        for connection in effects.closes {
            self.close_by_node(connection.0);
        }
    }

    /// How long the current write takes to become durable.
    fn sync_time(&mut self, host: usize) -> u64 {
        let state = &self.hosts[host];
        let (low, high) = if self.at < state.stalled_until {
            (SECOND / 2, 5 * SECOND)
        } else if self.at < state.slow_until {
            (5 * MILLISECOND, 300 * MILLISECOND)
        } else {
            (0, 2 * MILLISECOND)
        };
        self.scheduling.between(low + MILLISECOND / 10, high)
    }

    pub(super) fn synced(&mut self, host: usize, boot: u64) {
        let state = &mut self.hosts[host];
        if boot != state.boot {
            return;
        }
        if std::mem::take(&mut state.fail_sync) {
            state.disk.fail(&mut state.rng);
            self.note("sync fails", host as u64, 0, 0);
            self.arrive(host, Arrival::Input(Input::DiskFailed { what: "simulated".to_owned() }));
            // The operator notices that the node stopped, and restarts it.
            let pause = self.chaos.between(SECOND / 10, 2 * SECOND);
            self.after(pause, Event::Kill { host, boot });
            return;
        }
        if let Some(batch) = state.disk.sync() {
            self.note("synced", host as u64, batch, 0);
            self.arrive(host, Arrival::Input(Input::Synced { batch }));
        }
    }

    pub(super) fn read_back(
        &mut self,
        host: usize,
        boot: u64,
        ticket: u64,
        result: Result<Bytes, String>,
    ) {
        if boot == self.hosts[host].boot {
            self.arrive(host, Arrival::Input(Input::Read { ticket, result }));
        }
    }

    /// Fills a disk, or gives it space again.
    pub(super) fn space(&mut self, host: usize, free: bool) {
        let free_bytes = if free { u64::MAX } else { RESERVE_BYTES / 2 };
        self.hosts[host].free_bytes = free_bytes;
        self.arrive(host, Arrival::Input(Input::DiskSpace { free_bytes }));
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_engine::node::bug::Bugs;

    use super::*;
    use crate::swarm::Phase;

    const TICK: u64 = 100 * MILLISECOND;

    /// Two nodes; the ticks of the first take long. There are no other events.
    fn slow() -> Swarm {
        let mut swarm = Swarm::new(Plan::new(12, Bugs::NONE).with_hosts(2), false);
        swarm.queue.clear();
        swarm.start(0);
        swarm.start(1);
        swarm.hosts[0].tick_delay = Slowness { until: u64::MAX, by: TICK };
        swarm
    }

    /// Runs the next event. Returns whether a tick of the first node began, and whether one ended.
    fn step(swarm: &mut Swarm) -> (bool, bool) {
        let before = swarm.hosts[0].busy_until;
        let (at, event) = swarm.queue.pop().expect("two nodes always have something to do");
        swarm.at = at;
        swarm.handle_event(event);
        let after = swarm.hosts[0].busy_until;
        (before.is_none() && after.is_some(), before.is_some() && after.is_none())
    }

    #[test]
    fn effects_of_a_slow_node_take_place_at_the_end_of_its_tick_and_before_the_next_one() {
        let mut swarm = slow();
        let (mut began_at, mut ticks, mut writes) = (0, 0, 0);
        while ticks < 50 {
            let (wrote, waiting) = (swarm.hosts[0].disk.is_writing(), swarm.hosts[0].inbox.len());
            let (began, ended) = step(&mut swarm);
            if !wrote && swarm.hosts[0].disk.is_writing() {
                assert!(ended, "a write before the end of the tick");
                writes += 1;
            }
            assert!(began || swarm.hosts[0].inbox.len() >= waiting, "another tick within one");
            if began {
                began_at = swarm.at;
                ticks += 1;
            }
            assert!(!ended || swarm.at == began_at + TICK);
        }
        assert!(writes > 0);
    }

    /// The node stayed paused for the full time although all faults were repaired, and its shards
    /// had no leader (`--standard` 9001581).
    #[test]
    fn a_slow_node_that_was_paused_within_a_tick_resumes_after_the_repair() {
        let mut swarm = slow();
        while !step(&mut swarm).0 {}
        swarm.pause(0, 30 * SECOND);
        let repaired_at = swarm.at + SECOND;
        while swarm.at < repaired_at {
            assert!(!step(&mut swarm).1, "it is stopped");
        }
        swarm.repair_all();
        let patience = swarm.at + SECOND / 2;
        while !step(&mut swarm).1 {
            assert!(swarm.at < patience, "it is stalled");
        }
    }

    #[test]
    fn the_effects_of_an_interrupted_tick_never_take_place() {
        let mut swarm = slow();
        while !step(&mut swarm).0 {}
        let boot = swarm.hosts[0].boot;
        assert!(!swarm.hosts[0].disk.is_writing(), "its first tick");
        swarm.kill_for(0, SECOND);
        while swarm.hosts[0].boot == boot {
            step(&mut swarm);
            assert!(!swarm.hosts[0].disk.is_writing());
        }
    }

    #[test]
    fn a_slow_node_that_keeps_leadership_is_a_violation() {
        let mut swarm = slow();
        swarm.hosts[0].tick_delay = Slowness::default();
        while swarm.shard_ids().any(|shard| swarm.leader_of(shard) != Some(0)) {
            step(&mut swarm);
        }
        let until = swarm.at + SECOND;
        swarm.check_slow_leader(0, until);
        assert_eq!(swarm.history.violations, [], "no node is checked before the fault phase");
        swarm.phase = Phase::Chaos { since: swarm.at };
        swarm.check_slow_leader(0, until);
        assert!(
            swarm.history.violations.iter().all(|violation| violation.checker == "slow_leader")
        );
        assert_eq!(swarm.history.violations.len(), swarm.plan.shards as usize + 1);
    }
}
