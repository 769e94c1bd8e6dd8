//! Directs a run with verbs: starts and kills its clients, disturbs the cluster for a while, and
//! waits until nothing happens any more. It checks that clients are served meanwhile (promise P6).
//!
//! Not here: what clients do (`client/actor/`), the verdict on that (`checker/model.rs`), forced
//! recoveries (`recovery`), limits (`tenants`), and what nodes say about themselves (`claims`).

use std::time::Duration;

use swarmmq_admin::{
    access::{AccessRequest, Quota, QuotaChanges, Rules},
    address::Settings,
    request::AdminRequest,
    roster::Member,
};
use swarmmq_protocol::{
    codec::Field,
    id::{Address, GroupName, ProducerId},
    key_pair::PrivateKey,
    limits::MOVE_WAIT,
    mac,
    order::Order,
    principal::PrincipalName,
};
use swarmmq_queues::moves;
use swarmmq_seal::{ClientKeyring, Keys, Opener, Rotation};

use super::{Event, Phase, Swarm, links::pair, recovery::Loss, tenants};
use crate::{
    checker::model::Observed,
    client::{
        Client, Role,
        actor::{
            Actor,
            administrator::Administrator,
            publisher::{self, Publisher},
            puller::Puller,
            worker::{self, Worker},
        },
        producer::ProducerProcess,
    },
    clock::{Clock, MILLISECOND, SECOND, instant, virtual_time},
    plan::verbs::{FLOODS, GROUPS, Mix, Verb, WAITS},
    rng::{Rng, Stream},
};

/// Time between two steps of the director.
pub(super) const STEP_PAUSE: u64 = 100 * MILLISECOND;
/// Longer than a lease and a back-off together: after it, nothing is still to come.
const QUIET_TIME: u64 = 6 * SECOND;
/// Time within which a client that reaches a majority is served, once faults stop changing.
const SERVED_WITHIN: u64 = 2 * SECOND;
/// Longest time for which one move holds publishes back in a healthy cluster.
const HELD_MAX: u64 = MOVE_WAIT.as_nanos() as u64 + SECOND;
/// Time in which the others notice that a node is cut off, and elect leaders.
pub(super) const FAILOVER_TIME: u64 = 2 * SECOND;
/// Time in which a single node logs that its clock has jumped.
const JUMP_LOGGED_WITHIN: u64 = 300 * MILLISECOND;
/// No run takes longer, unless something is stuck.
const RUN_TIME_MAX: u64 = 120 * SECOND;
/// The principal of the applications, and the hostile one with its address.
pub(super) const HONEST: &str = "app";
pub(super) const HOSTILE: &str = "eve";
/// Index of the administrator among the clients.
const ADMINISTRATOR: usize = 1;

/// Progress of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Addresses and principals are created.
    Setup,
    /// Groups are created, from this time on.
    Groups(u64),
    Load,
    /// Consumers acknowledge what is left. The last change from outside was at this time.
    Drain(u64),
    Audit,
}

/// What a client process is started as.
#[derive(Clone, Copy, Debug)]
enum Part {
    Publisher,
    Forger,
    Flooder,
    Worker { address: usize, group: usize },
}

/// Name, rules and quotas.
type Principal = (&'static str, Vec<String>, Vec<(Quota, u64)>);

/// State of the director.
pub(super) struct Director {
    pub(super) mix: Mix,
    stage: Stage,
    /// When the load began.
    pub(super) began: u64,
    /// The clients after the administrator: their parts, and the hosts that they know.
    parts: Vec<(Part, Vec<usize>)>,
    /// Number of processes started so far.
    processes: u64,
    /// The host that a verb parts from the others.
    pub(super) chosen: usize,
    isolated: Option<usize>,
    pub(super) loss: Loss,
    /// Hosts whose clocks are wrong, by how many milliseconds, and until when.
    jumped: Vec<(usize, i64, u64)>,
    /// The latest move that held publishes back: its version, and when it was seen first and last.
    held: (u64, u64, u64),
    pub(super) observed: Observed,
}

impl Swarm {
    /// Makes this a run with verbs. Returns what the first operator has to create for it.
    pub(super) fn direct(&mut self, mix: Mix) -> Vec<AdminRequest> {
        // Each node counts for itself, and the applications send about six messages a second.
        let rate = if self.hosts.len() == 1 { 4 } else { 2 };
        let quota = mix.has(Verb::Quota).then_some((Quota::Messages, rate));
        let (order, settings) = (Order::Total, Settings::default());
        let mut requests = vec![
            self.add_principals([
                (HONEST, vec!["use:*".into()], quota.into_iter().collect()),
                (HOSTILE, vec![format!("publish:{HOSTILE}")], tenants::hostile_quotas(&mix)),
            ]),
            AdminRequest::AddressCreate { address: hostile_address(), order, settings },
        ];
        requests.extend(tenants::setting(&mix));
        self.phase = Phase::Verbs;
        self.director = Some(Box::new(Director {
            mix,
            stage: Stage::Setup,
            began: 0,
            parts: Vec::new(),
            processes: 0,
            chosen: self.chaos.below(self.hosts.len() as u64) as usize,
            isolated: None,
            held: (0, 0, 0),
            loss: Loss::None,
            jumped: Vec::new(),
            observed: Observed::default(),
        }));
        requests
    }

    /// The request that adds two principals, each with its rules and quotas.
    pub(super) fn add_principals(&mut self, all: [Principal; 2]) -> AdminRequest {
        let first = self.cluster_keys.nodes.roster();
        let (mut members, mut quotas, mut keyrings) =
            (first.contents.members.clone(), vec![], vec![]);
        for (name, texts, own) in all {
            let (key, mut rules) = (PrivateKey::new(self.entropy.bytes()), Rules::default());
            texts.iter().for_each(|text| rules.add(text).expect("a good rule"));
            members.insert(name.to_owned(), Member::new(key.public(), rules));
            keyrings
                .push((name, self.cluster_keys.root.for_principal(Some(&principal(name)), key)));
            quotas.push((principal(name), QuotaChanges(own)));
        }
        let random = &mut |out: &mut [u8]| self.entropy.fill(out);
        let roster =
            self.cluster_keys.master.next_roster(&[first], members, &Rotation::None, random);
        let roster = roster.expect("the members are valid");
        let keys = |keyring: &ClientKeyring| Keys::of_roster(keyring, &roster).expect("a member");
        self.tenant_keys = keyrings.iter().map(|(name, keyring)| (*name, keys(keyring))).collect();
        self.keys = keys(&self.cluster_keys.root);
        self.opener.take_keys(&self.keys);
        let (roster, overlap) = (roster.to_bytes(), Duration::ZERO);
        AdminRequest::Access(AccessRequest::SetRoster { roster, overlap, quotas })
    }

    /// One step of the director.
    pub(super) fn step_verbs(&mut self) {
        let mut director = self.director.take().expect("the phase has one");
        let is_set_up = matches!(&self.clients[0].role, Role::Operator(first) if first.is_done());
        match director.stage {
            Stage::Setup if is_set_up && self.missing_replica().is_none() => {
                let rng = Rng::new(self.plan.seed, Stream::Workload);
                let administrator = Administrator::new(
                    &self.plan,
                    director.mix.clone(),
                    Opener::new(&self.keys),
                    rng,
                );
                let actor = Actor::Administrator(Box::new(administrator));
                self.start_actor(ADMINISTRATOR, actor, None, self.servers());
                director.stage = Stage::Groups(self.at);
            }
            Stage::Groups(since)
                if self.administrator().is_done() && self.at >= since + director.mix.unused_for =>
            {
                self.begin_load(&mut director);
            }
            Stage::Load => self.step_load(&mut director),
            Stage::Drain(since) => self.step_drain(&mut director, since),
            Stage::Audit if self.administrator().is_done() => self.phase = Phase::Over,
            Stage::Setup | Stage::Groups(_) | Stage::Audit => {}
        }
        if matches!(director.stage, Stage::Load | Stage::Drain(_)) {
            // First, because the steps can stop a node.
            self.check_shares(&mut director);
            self.step_recovery(&mut director);
            self.step_releases(&mut director);
            self.check_claims(&mut director);
        }
        if self.at > RUN_TIME_MAX {
            let what = format!("the run is stuck in stage {:?}", director.stage);
            self.history.violation("liveness", what);
            self.phase = Phase::Over;
        }
        if self.phase == Phase::Over {
            let clients = std::mem::take(&mut self.clients);
            clients.into_iter().for_each(|client| director.observed.add(client.role, self.at));
            director.observed.wrong_starts = self.unnoticed_jumps(&director.mix);
            self.history.observed = std::mem::take(&mut director.observed);
        }
        self.director = Some(director);
        self.after(STEP_PAUSE, Event::CheckPhase);
    }

    /// The starts at which clocks that were ahead looked like downtime. A single node sees a jump
    /// at once, and remembers it over a restart.
    fn unnoticed_jumps(&self, mix: &Mix) -> Vec<Duration> {
        let logged_at = mix.faults_from + STEP_PAUSE + JUMP_LOGGED_WITHIN;
        let is_noticed = self.hosts.len() == 1
            && !mix.has(Verb::WrongStart)
            && self.plan.faults.iter().all(|(at, _)| *at >= logged_at);
        self.wrong_starts
            .iter()
            .filter(|_| !is_noticed)
            .map(|at| Duration::from_nanos(*at))
            .collect()
    }

    /// Single crashes can take all nodes down by chance. If the plan has not allowed for that, the
    /// clocks return before the first node does. A single node remembers their jump.
    pub(super) fn avoid_unplanned_wrong_start(&mut self) {
        let is_needed = self.hosts.len() > 1 && self.plan.has_exact_expiry();
        let Some(director) = self.director.as_mut().filter(|_| is_needed) else { return };
        director.jumped.drain(..).for_each(|(host, by, _)| self.hosts[host].clock.jump(-by));
    }

    fn administrator(&mut self) -> &mut Administrator {
        match &mut self.clients[ADMINISTRATOR].role {
            Role::Actor(Actor::Administrator(administrator)) => administrator,
            _ => unreachable!("it is started first, and never replaced"),
        }
    }

    fn begin_load(&mut self, director: &mut Director) {
        let (mix, began) = (director.mix.clone(), self.at);
        (director.stage, director.began) = (Stage::Load, began);
        let time = |at| Duration::from_nanos(began + at);
        director.observed.disturbed = mix.calm_from.map(|calm| time(mix.faults_from)..time(calm));
        let calm_from = instant(began + mix.calm_from.unwrap_or(0));
        self.administrator().begin(instant(began + mix.load_until), calm_from);
        self.pump(ADMINISTRATOR);
        let mut parts = vec![Part::Publisher; 2];
        parts.extend(mix.has(Verb::Forge).then_some(Part::Forger));
        parts.extend(FLOODS.iter().any(|verb| mix.has(*verb)).then_some(Part::Flooder));
        self.add_parts(director, parts);
        if !mix.has(Verb::Lull) {
            self.add_workers(director);
        }
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, Event::Fault(fault));
        }
    }

    fn add_parts(&mut self, director: &mut Director, parts: Vec<Part>) {
        let first = director.parts.len();
        director.parts.extend(parts.into_iter().map(|part| (part, Vec::new())));
        (first..director.parts.len()).for_each(|index| self.start_part(director, index));
    }

    fn add_workers(&mut self, director: &mut Director) {
        let Mix { groups, consumers, .. } = director.mix;
        let workers = |address| {
            (0..groups).flat_map(move |group| vec![Part::Worker { address, group }; consumers])
        };
        self.add_parts(director, (0..self.plan.addresses.len()).flat_map(workers).collect());
    }

    fn step_load(&mut self, director: &mut Director) {
        let (mix, now) = (director.mix.clone(), self.at - director.began);
        let is_due = |at: u64| (at..at + STEP_PAUSE).contains(&now);
        if is_due(mix.faults_from) {
            self.disturb(director);
        }
        for (host, by, _) in director.jumped.extract_if(.., |(.., until)| *until <= now) {
            self.hosts[host].clock.jump(-by);
        }
        if is_due(mix.repair_at) {
            self.repair_cluster();
            (0..self.hosts.len()).for_each(|host| self.start(host));
        }
        self.check_service(director, now);
        for index in 0..director.parts.len() {
            let verb = match director.parts[index].0 {
                Part::Worker { .. } => Verb::ConsumerCrash,
                Part::Publisher | Part::Forger | Part::Flooder => Verb::ProducerCrash,
            };
            if now < mix.load_until && mix.has(verb) && self.chaos.chance(25) {
                self.start_part(director, index);
            }
        }
        self.restart_refused(director);
        if now >= mix.load_until.max(mix.calm_from.unwrap_or(0)) {
            if mix.has(Verb::Lull) {
                self.add_workers(director);
            }
            self.administrator().end_load();
            self.pump(ADMINISTRATOR);
            director.stage = Stage::Drain(self.at);
        }
    }

    /// Begins the faults that last until the repair.
    fn disturb(&mut self, director: &mut Director) {
        let (mix, hosts) = (&director.mix, self.hosts.len());
        let one = director.chosen;
        if mix.has(Verb::CutLink) {
            self.cut_link(pair(one, (one + 1) % hosts), mix.repair_at - mix.faults_from);
        }
        if mix.has(Verb::WrongStart) {
            self.power_cut();
        }
        if mix.has(Verb::Isolate) {
            director.isolated = Some(one);
            for other in (0..hosts).filter(|other| *other != one) {
                self.cut_link(pair(one, other), mix.repair_at - mix.faults_from);
            }
        }
        if mix.has(Verb::ClockJump) {
            let days = self.chaos.between(30, 200) as i64;
            let is_ahead = self.chaos.chance(750) && !mix.has(Verb::JumpBack);
            let by = days * 24 * 3_600_000 * if is_ahead { 1 } else { -1 };
            let wrong = if self.chaos.chance(700) { 0..hosts } else { one..one + 1 };
            let is_together = self.chaos.chance(300);
            for host in wrong {
                let earlier = self.chaos.below((mix.repair_at - mix.faults_from) / 2);
                let until = mix.repair_at - if is_together { 0 } else { earlier };
                director.jumped.push((host, by, until));
                self.hosts[host].clock.jump(by);
            }
        }
    }

    /// Checks that no move holds publishes back for long. Returns when one last did.
    fn check_hold(&mut self, held: &mut (u64, u64, u64), steady_from: u64) -> u64 {
        let leaders = self.shard_ids().filter_map(|shard| Some(self.leader(shard)?.1));
        let moves = leaders.flat_map(|it| it.data().queues.values()).filter_map(|it| it.moved);
        let holding = moves.filter(|(_, stage)| *stage == moves::Stage::Held);
        if let Some(version) = holding.map(|(of, _)| of.version).min() {
            let since = if held.0 == version { held.1 } else { self.at };
            *held = (version, since, self.at);
            let due = since.max(steady_from) + HELD_MAX;
            if (due..due + STEP_PAUSE).contains(&self.at) {
                let what = format!("a move holds publishes back since {} ms", since / MILLISECOND);
                self.history.violation("service", what);
            }
        }
        held.2
    }

    /// Checks that no publisher waits long in a healthy cluster, or beside an isolated node.
    fn check_service(&mut self, director: &mut Director, now: u64) {
        let mix = &director.mix;
        if WAITS.iter().any(|verb| mix.has(*verb)) || director.observed.is_crowded() {
            return;
        }
        let isolated = director.isolated.filter(|_| now < mix.repair_at);
        let steady_from = match mix.calm_from {
            _ if isolated.is_some() || mix.has(Verb::CutLink) => mix.faults_from + FAILOVER_TIME,
            Some(calm_from) if now >= mix.faults_from => calm_from,
            _ => 0,
        };
        let steady_from = director.began + steady_from;
        let steady_from = steady_from.max(self.check_hold(&mut director.held, steady_from));
        for (client, (part, hosts)) in self.clients[ADMINISTRATOR + 1..].iter().zip(&director.parts)
        {
            let Role::Actor(Actor::Publisher(publisher)) = &client.role else { continue };
            if !matches!(part, Part::Publisher) && FLOODS.iter().any(|verb| mix.has(*verb)) {
                continue;
            }
            let Some(since) = publisher.waits_since.map(virtual_time) else { continue };
            let due = since.max(steady_from) + SERVED_WITHIN;
            let reaches_majority = hosts.iter().any(|host| Some(*host) != isolated);
            if reaches_majority && (due..due + STEP_PAUSE).contains(&self.at) {
                let since = since / MILLISECOND;
                let what = format!(
                    "a client of hosts {hosts:?} waits since {since} ms; cut off: {isolated:?}"
                );
                self.history.violation("service", what);
            }
        }
    }

    fn step_drain(&mut self, director: &mut Director, since: u64) {
        let is_changing = self.restart_refused(director) || !self.administrator().is_done();
        let quiet_since = Duration::from_nanos(self.at.saturating_sub(QUIET_TIME));
        let is_quiet = |client: &Client| match &client.role {
            Role::Actor(Actor::Worker(worker)) => worker.is_idle_since(quiet_since),
            Role::Actor(Actor::Puller(puller)) => puller.is_idle_since(quiet_since),
            Role::Actor(Actor::Publisher(publisher)) => publisher.is_done(),
            _ => true,
        };
        if is_changing {
            director.stage = Stage::Drain(self.at);
        } else if self.at >= since + QUIET_TIME && self.clients.iter().all(is_quiet) {
            director.observed.idle_at = Some(Duration::from_nanos(self.at));
            self.check_ready(director);
            self.administrator().audit();
            self.pump(ADMINISTRATOR);
            director.stage = Stage::Audit;
        }
    }

    /// Restarts workers whose group or address was removed, and publishers whose session is older
    /// than a false downtime. Returns whether there were any.
    fn restart_refused(&mut self, director: &mut Director) -> bool {
        let is_refused = |index: &usize| match &self.clients[ADMINISTRATOR + 1 + index].role {
            Role::Actor(Actor::Worker(worker)) => worker.session.refusal().is_some(),
            Role::Actor(Actor::Publisher(publisher)) => {
                publisher.is_stale() && !self.wrong_starts.is_empty()
            }
            _ => false,
        };
        let refused: Vec<usize> = (0..director.parts.len()).filter(is_refused).collect();
        refused.iter().for_each(|index| self.start_part(director, *index));
        !refused.is_empty()
    }

    /// Starts a process for a part, and kills the previous one.
    fn start_part(&mut self, director: &mut Director, index: usize) {
        director.processes += 1;
        let (name, mix, part) = (director.processes, &director.mix, director.parts[index].0);
        let until = instant(director.began + mix.load_until);
        let mut rng = Rng::new(self.plan.seed ^ name << 40, Stream::Workload);
        let is_hostile = matches!(part, Part::Forger | Part::Flooder);
        let keys = self.tenant_keys[if is_hostile { HOSTILE } else { HONEST }].clone();
        let actor = if let Part::Worker { address, group } = part {
            let planned = &self.plan.addresses[address];
            let behaviour = worker::Behaviour {
                address: planned.address.clone(),
                group: GroupName::parse(GROUPS[group]).expect("a good name"),
                lease: planned.settings.lease.expect("the plan sets it"),
                extends: rng.chance(700),
                parallel: if rng.chance(500) { 1 } else { 3 },
                credit: [1, 4, 20][rng.below(3) as usize],
                mix: mix.clone(),
                until,
            };
            let opener = Opener::new(&keys);
            let pulls = mix.has(Verb::Pull) && !(self.plan.seed + index as u64).is_multiple_of(3);
            if pulls || mix.has(Verb::Compete) {
                let cluster = (self.hosts[0].config.cluster, director.observed.disturbed.clone());
                Actor::Puller(Box::new(Puller::new((name, behaviour), cluster, opener, rng)))
            } else {
                Actor::Worker(Box::new(Worker::new(name, behaviour, opener, rng)))
            }
        } else {
            let behaviour = self.publishing(part, mix, director.began);
            let process = self.owned_producer(&keys, behaviour.addresses.clone());
            let now = instant(self.at);
            Actor::Publisher(Box::new(Publisher::new(name, process, behaviour, rng, now)))
        };
        let mut hosts: Vec<usize> = (0..self.hosts.len()).collect();
        hosts.rotate_left(self.workload.below(self.hosts.len() as u64) as usize);
        if mix.has(Verb::FewServers) {
            hosts.truncate(self.workload.between(1, 3) as usize);
        }
        if mix.has(Verb::Recover) && !hosts.contains(&director.chosen) {
            hosts.push(director.chosen);
        }
        let is_cut_off = director.isolated.is_some() && self.at < director.began + mix.repair_at;
        director.observed.starts_beside_isolated += u64::from(is_cut_off);
        let servers = hosts.iter().map(|host| self.hosts[*host].client_address().to_owned());
        let (client, servers) = (ADMINISTRATOR + 1 + index, servers.collect());
        director.parts[index].1 = hosts;
        if let Some(killed) = self.start_actor(client, actor, Some(keys.keyring().clone()), servers)
        {
            director.observed.add(killed, self.at);
        }
    }

    /// What a producer does in a run whose load `began` then.
    fn publishing(&self, part: Part, mix: &Mix, began: u64) -> publisher::Behaviour {
        let time = |at| instant(began + at);
        let is_hostile = matches!(part, Part::Forger | Part::Flooder);
        let honest: Vec<_> = self.plan.addresses.iter().map(|one| one.address.clone()).collect();
        let victim = self.keys.routing_key(&honest[0]).filter(|_| matches!(part, Part::Forger));
        let victim = victim.map(|routing| (honest[0].clone(), routing));
        let addresses = if is_hostile { vec![hostile_address()] } else { honest };
        let floods = matches!(part, Part::Flooder);
        publisher::Behaviour {
            addresses,
            deduplicates: mix.has(if floods { Verb::TinyGroups } else { Verb::Deduplicate }),
            replaces: !is_hostile && mix.has(Verb::Replace),
            victim,
            floods,
            competes: mix.has(Verb::Compete),
            delays: !is_hostile && mix.has(Verb::Delay),
            postponed_max: Duration::from_nanos(if mix.has(Verb::ClockJump) {
                mix.repair_at - mix.faults_from
            } else {
                0
            }),
            // Some exceed the maximum age.
            delay_ms_max: if mix.has(Verb::Age) { 5000 } else { 2000 },
            unknown_downtime_max: mix.unknown_downtime_max(),
            // Clocks that are ahead at the start withhold them, which the model does not describe.
            expires: !is_hostile && mix.has(Verb::Expire) && !self.plan.may_start_ahead(),
            opens_sessions: (floods && mix.has(Verb::TinyMemory)).then_some(HOSTILE),
            open_max: if is_hostile { tenants::BATCH_MAX as usize } else { usize::MAX },
            lulls: mix.lulls.iter().map(|it| time(it.start)..time(it.end)).collect(),
            until: time(mix.load_until),
        }
    }

    pub(super) fn owned_producer(&mut self, keys: &Keys, to: Vec<Address>) -> ProducerProcess {
        let mut entropy: [u8; 56] = self.entropy.bytes();
        let producer = ProducerId(u128::from_be_bytes(self.entropy.bytes()));
        entropy[..16]
            .copy_from_slice(&mac::owned_by(keys.keyring().principal(), producer).0.to_be_bytes());
        // The client library dates a session by the cluster's time.
        let shards = self.hosts.iter().flat_map(|host| &host.node).flat_map(|node| node.shards());
        let stamps = shards.map(|shard| shard.data().time);
        ProducerProcess::new(
            keys,
            to,
            entropy,
            stamps.fold(Clock::default().wall(self.at), Ord::max),
            None,
        )
    }

    /// Starts a process as the client with this index. Returns the one that it replaces.
    pub(super) fn start_actor(
        &mut self,
        index: usize,
        actor: Actor,
        keyring: Option<ClientKeyring>,
        servers: Vec<String>,
    ) -> Option<Role> {
        let generation = self.clients.get(index).map_or(1, |before| before.generation + 1);
        let start = instant(self.at + self.scheduling.between(1, 200) * MILLISECOND);
        let config = self.reconnect_config(servers);
        let mut client =
            Client::new(Role::Actor(actor), Clock::default(), generation, start, config);
        client.keyring = keyring;
        self.note("client start", index as u64, generation, 0);
        self.clients.push(client);
        let mut killed = (index + 1 < self.clients.len()).then(|| self.clients.swap_remove(index));
        for connection in killed.iter_mut().flat_map(Client::leave) {
            self.close_by_client(connection);
        }
        // A puller's receipts outlast its process: the next one continues with them.
        if let Some(Role::Actor(before @ Actor::Puller(_))) = killed.as_mut().map(|it| &mut it.role)
            && let Role::Actor(next) = &mut self.clients[index].role
        {
            before.disconnected();
            std::mem::swap(before, next);
        }
        self.pump(index);
        killed.map(|killed| killed.role)
    }
}

pub(super) fn principal(name: &str) -> PrincipalName {
    PrincipalName::parse(name).expect("a good name")
}

fn hostile_address() -> Address {
    Address::parse(HOSTILE).expect("a good name")
}
