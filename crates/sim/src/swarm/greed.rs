//! Directs a run in which a [greedy principal](crate::greed) attacks small nodes, beside honest
//! applications. No node may exceed its memory, and every honest message must arrive. With an odd
//! seed the principal has a group of its own at one of their addresses.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::{
    group::{GroupRequest, Lifetime},
    request::AdminRequest,
};
use swarmmq_engine::node::{ConnectionId, Effects, Input};
use swarmmq_protocol::{
    frame::FrameReader,
    id::{Address, GroupName},
    principal::Source,
};

use super::{
    Event, Phase, Swarm,
    gauge::Meter,
    host::{Arrival, Host},
    verbs::HONEST,
};
use crate::{
    clock::{Clock, MILLISECOND, SECOND},
    greed::{FOREIGN, FOREIGN_GROUPS, Move, PRINCIPAL, Target, Tenant, draw_rights},
    rng::{Rng, Stream},
};

/// Attacks in one run.
const ATTACKS: u64 = 5;
const ROUND: u64 = 20 * MILLISECOND;
/// A node gets so many frames or bytes of the principal in a millisecond. It stands for the share
/// of the event loop, which is not part of the engine.
const SLICE_FRAMES: usize = 64;
const SLICE_BYTES: usize = 256 << 10;
/// Its connections have numbers above those of all other clients.
const FIRST_CONNECTION: u64 = 1 << 32;
/// Time in which the honest messages must be settled after the last attack.
const DRAIN_TIME_MAX: u64 = 100 * SECOND;

/// As `docs/reference/limits.md` says: the cache, and what a node needs beside it and the index.
pub const CACHE_BYTES: usize = 16 << 20;
const BASE_BYTES: u64 = 48 << 20;
/// The part of that which is not the engine's: code, stacks and buffers.
const SHELL_BYTES: u64 = 16 << 20;

/// What a run has cost the nodes.
#[derive(Clone, Debug, Default)]
pub struct Extremes {
    /// The most that a node has held, in percent of its limit.
    pub memory_percent: u64,
    /// For each attack: its description, and the processor time of the longest tick.
    pub ticks: Vec<(String, Duration)>,
    /// Frames of the greedy principal.
    pub frames: u64,
}

/// State of such a run.
pub(super) struct Greed {
    rng: Rng,
    /// From the end of the setup to that of the attacks.
    tenant: Option<Tenant>,
    /// The hosts of its connections.
    connections: BTreeMap<u64, usize>,
    /// For each host: inputs that wait for a slice, and the sizes of its memory and its disk.
    hosts: Vec<(VecDeque<Input>, u64, u64)>,
    next_round: u64,
    pub(super) extremes: Extremes,
}

impl Greed {
    /// Memory of a host for its index.
    pub(super) fn index_bytes(&self, host: usize) -> u64 {
        self.hosts[host].1 - BASE_BYTES - 2 * CACHE_BYTES as u64
    }

    /// Takes what `effects` have for the greedy principal.
    pub(super) fn receive(&mut self, effects: &mut Effects) {
        let own = |id: &ConnectionId| id.0.checked_sub(FIRST_CONNECTION);
        for (id, bytes) in effects.sends.extract_if(.., |(id, _)| own(id).is_some()) {
            let reader = self.tenant.as_mut().zip(own(&id)).filter(|(it, id)| it.reads(*id));
            reader.into_iter().for_each(|(tenant, id)| tenant.receive(id, &bytes));
        }
        for connection in effects.closes.iter().filter_map(own) {
            self.connections.remove(&connection);
            self.tenant.iter_mut().for_each(|tenant| tenant.disconnected(connection));
        }
    }

    fn carry_out(&mut self, number: u64, what: Move) {
        let connection = ConnectionId(FIRST_CONNECTION + number);
        if let Move::Open(host) = what {
            self.connections.insert(number, host);
        }
        let Some(host) = self.connections.get(&number) else { return };
        let inputs = &mut self.hosts[*host].0;
        match what {
            Move::Open(_) => {
                let (nonce, source) = (self.rng.bytes(), Source::default());
                inputs.push_back(Input::Connected { connection, nonce, source });
            }
            Move::Close => {
                inputs.push_back(Input::Disconnected { connection });
                self.connections.remove(&number);
            }
            Move::Send(bytes) => {
                let mut reader = FrameReader::new();
                reader.set_authenticated();
                *reader.buffer() = bytes;
                while let Ok(Some((header, body))) = reader.next_frame() {
                    inputs.push_back(Input::Frame { connection, header, body });
                    self.extremes.frames += 1;
                }
            }
        }
    }
}

fn create_shared_group(name: &str) -> AdminRequest {
    AdminRequest::Group(GroupRequest::Create {
        address: Address::parse(FOREIGN).expect("a good name"),
        group: GroupName::parse(name).expect("a good name"),
        start: None,
        lifetime: Lifetime::Permanent,
    })
}

impl Swarm {
    /// Makes this a run with a greedy principal, before its first event.
    pub fn invite_greed(&mut self, meter: Meter) {
        let mut rng = Rng::new(self.plan.seed, Stream::Faults);
        let honest = ["use:*", "admin:*"].map(str::to_owned).to_vec();
        let (mut rules, quotas) = draw_rights(self.plan.seed);
        if self.shares_address() {
            rules.push(format!("use:{FOREIGN}@{PRINCIPAL}"));
            // Only the first group of an address gets the messages that are older than it.
            for name in FOREIGN_GROUPS {
                self.clients[0].instruct(create_shared_group(name));
            }
        }
        let request =
            self.add_principals([(HONEST, honest, Vec::new()), (PRINCIPAL, rules, quotas)]);
        self.clients[0].instruct(request);
        self.hosts.iter_mut().for_each(|host| host.gauge.meter = Some(meter));
        let mut draw =
            |_| (VecDeque::new(), rng.between(96, 105) << 20, rng.between(128, 257) << 20);
        let hosts = self.hosts.iter().map(&mut draw).collect();
        let (tenant, connections, extremes) = Default::default();
        self.greed =
            Some(Box::new(Greed { rng, tenant, connections, hosts, next_round: 0, extremes }));
    }

    fn shares_address(&self) -> bool {
        !self.plan.seed.is_multiple_of(2)
    }

    /// Gives the honest applications their principal, and the greedy one its keys.
    pub(super) fn begin_greed(&mut self) {
        let shares_address = self.shares_address();
        let Some(greed) = &mut self.greed else { return };
        let hostile = &self.tenant_keys[PRINCIPAL];
        let (credential, key_id) = (hostile.keyring().credential(), hostile.sealing_key());
        let target =
            Target { nodes: self.hosts.len(), shards: self.plan.shards, credential, key_id };
        let tenant = greed.tenant.insert(Tenant::new(self.plan.seed, target));
        if shares_address {
            tenant.share_address();
        }
        self.keys = self.tenant_keys[HONEST].clone();
    }

    /// Lets the greedy principal act. It happens every millisecond.
    pub(super) fn step_greed(&mut self) {
        let mut greed = self.greed.take().expect("only such a run has the event");
        if self.at >= greed.next_round && greed.hosts.iter().all(|(inputs, ..)| inputs.is_empty()) {
            greed.next_round = self.at + ROUND;
            self.tell_disk_space(&greed);
            self.check_memory(&mut greed);
            self.attack(&mut greed);
        }
        for (host, (inputs, ..)) in greed.hosts.iter_mut().enumerate() {
            let (mut frames, mut bytes) = (0, 0);
            while frames < SLICE_FRAMES
                && bytes < SLICE_BYTES
                && let Some(input) = inputs.pop_front()
            {
                frames += 1;
                bytes += if let Input::Frame { body, .. } = &input { body.len() } else { 0 };
                self.arrive(host, Arrival::Input(input));
            }
        }
        self.greed = Some(greed);
        self.after(MILLISECOND, Event::Greed);
    }

    fn tell_disk_space(&mut self, greed: &Greed) {
        for (host, (.., disk_bytes)) in greed.hosts.iter().enumerate() {
            let used = self.hosts[host].disk.segments() as u64 * u64::from(self.plan.segment_bytes);
            let free_bytes = disk_bytes.saturating_sub(used);
            if std::mem::replace(&mut self.hosts[host].free_bytes, free_bytes) != free_bytes {
                self.arrive(host, Arrival::Input(Input::DiskSpace { free_bytes }));
            }
        }
    }

    fn attack(&mut self, greed: &mut Greed) {
        let Some(tenant) = &mut greed.tenant else { return };
        let ticks = &mut greed.extremes.ticks;
        if ticks.len() < tenant.attacks() as usize {
            ticks.push((format!("{:?}", tenant.attack()), Duration::ZERO));
        }
        let held = Vec::from_iter(self.hosts.iter().map(|it| it.gauge.bytes.max(0) as u64));
        let moves = tenant.round(Clock::default().wall(self.at), &held);
        if tenant.attacks() > ATTACKS {
            greed.tenant = None;
            self.phase = Phase::Drain { since: self.at, empty_since: None };
            return;
        }
        moves.into_iter().for_each(|(connection, what)| greed.carry_out(connection, what));
    }

    fn check_memory(&mut self, greed: &mut Greed) {
        let Extremes { memory_percent, ticks, .. } = &mut greed.extremes;
        for (Host { gauge, config, .. }, (_, limit, _)) in self.hosts.iter_mut().zip(&greed.hosts) {
            let (used, took) = (gauge.peak_bytes + SHELL_BYTES, std::mem::take(&mut gauge.longest));
            ticks.last_mut().into_iter().for_each(|(_, longest)| *longest = took.max(*longest));
            *memory_percent = (100 * used / limit).max(*memory_percent);
            if used > *limit {
                let [used, limit, now] = [used, *limit, gauge.bytes as u64].map(|it| it >> 20);
                let what =
                    format!("node {} needed {used} of {limit} MiB, and holds {now}", config.node.0);
                self.history.violation("memory", what);
                self.phase = Phase::Over;
            }
        }
    }

    /// Ends the run when the honest applications are done. A node must then still be able to start.
    pub(super) fn check_after_greed(&mut self, since: u64) {
        match self.unfinished_messages() {
            Some(_) if self.at - since < DRAIN_TIME_MAX => return,
            Some(what) => self.fail_honest(what),
            None => {}
        }
        let mut greed = self.greed.take().expect("the caller has looked");
        self.check_memory(&mut greed);
        self.die(0);
        let left = std::mem::take(&mut self.hosts[0].gauge.bytes);
        assert!(left.abs() < 1 << 20, "the gauge has counted {left} bytes that no node had");
        self.start(0);
        self.check_memory(&mut greed);
        (self.greed, self.phase) = (Some(greed), Phase::Over);
    }

    /// Ends the run, because an honest application was not served.
    pub(super) fn fail_honest(&mut self, what: String) {
        if std::mem::replace(&mut self.phase, Phase::Over) != Phase::Over {
            let problems = self.hosts[0].node.iter().flat_map(|node| node.status().problems);
            let lines =
                problems.take(6).map(|it| format!("\n    {}: {:.120}", it.what, it.meaning));
            self.history.violation("service", what + &String::from_iter(lines));
        }
    }

    /// What the greedy principal has cost the nodes, if there is one.
    pub fn extremes(&self) -> Extremes {
        self.greed.as_ref().map(|greed| greed.extremes.clone()).unwrap_or_default()
    }
}
