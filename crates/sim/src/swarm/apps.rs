//! Applications of the simulated clients: they send, handle and settle messages, die and restart.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::dead_letter::DeadLetterInfo;
use swarmmq_engine::node::bug::Bug;
use swarmmq_protocol::{
    frame::{SettleAction, StartAt},
    id::{Address, Attempt, ConsumerId, GroupName, MessageId, Offset, ProducerId, ShardId},
    limits::RECLAIM_WINDOW,
    mac::owned_by,
};
use swarmmq_session::consumer::SettleResolution;
use swarmmq_session::{
    consumer::{DeliveryId, Handout},
    producer::{PlantedBug, SendResult},
    reconnect::ReconnectConfig,
};

use super::{Event, Phase, Swarm};
use crate::{
    client::{
        Client, Role, Step,
        consumer::{Arrival, ConsumerProcess, Origin, Wanted},
        producer::{Item, ProducerProcess},
    },
    clock::{Clock, MILLISECOND, SECOND, instant, virtual_time},
    history::{Delivered, Group, Lost, PublishOutcome, Redrive, Sent, Settlement},
};

/// Number of different message keys.
const KEYS: u64 = 24;
/// Messages with a deduplication key that are sent in the same period use the same one, or that of
/// the previous period.
const SAME_MESSAGE_TIME: u64 = 3000 * MILLISECOND;
/// Mean time between two messages of one producer.
const SEND_PAUSE: u64 = 90 * MILLISECOND;
/// Most groups that are created during the fault phase.
const LATE_GROUPS_MAX: u64 = 4;

impl Swarm {
    /// Starts the producers and consumers, and creates all groups that must receive every message.
    pub(super) fn start_clients(&mut self) {
        for index in 0..self.plan.consumers.len() {
            let process = self.consumer_process(index, true);
            self.join(Role::Consumer(process), self.servers());
        }
        self.history.required_groups = (0..self.history.groups.len())
            .filter(|group| !self.history.groups[*group].dead)
            .collect();
        for _ in 0..self.plan.producers {
            let process = self.producer_process(Clock::default());
            self.join(Role::Producer(Box::new(process)), self.servers());
        }
        // One more consumer, which later joins new groups.
        let name = self.consumer_name();
        self.join(Role::Consumer(name), self.servers());
    }

    /// Starts a client that knows these servers.
    pub(super) fn join(&mut self, role: Role, servers: Vec<String>) {
        let skew = self.workload.between(0, 120_000) as i64 - 60_000;
        let client = self.clients.len();
        let start = instant(self.at + client as u64 * MILLISECOND);
        let config = self.reconnect_config(servers);
        self.clients.push(Client::new(role, Clock::skewed(skew), 1, start, config));
        self.go_direct(client);
        self.pump(client);
    }

    /// Settings of the client library for a new process.
    pub(super) fn reconnect_config(&mut self, servers: Vec<String>) -> ReconnectConfig {
        ReconnectConfig {
            servers,
            connect_timeout: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(10),
            seed: self.scheduling.bits(),
        }
    }

    /// Addresses of all hosts that accept clients.
    pub(super) fn servers(&self) -> Vec<String> {
        let hosts = self.hosts.iter().filter(|host| host.is_ingress());
        hosts.map(|host| host.client_address().to_owned()).collect()
    }

    /// The first producers connect to leaders directly, except in runs with a mask, where the node
    /// of each producer matters.
    fn go_direct(&mut self, client: usize) {
        let first = 1 + self.plan.consumers.len();
        if self.mask.is_none() && (first..first + self.plan.direct).contains(&client) {
            self.clients[client].go_direct(self.plan.seed ^ client as u64);
        }
    }

    pub(super) fn producer_process(&mut self, clock: Clock) -> ProducerProcess {
        let addresses = self.plan.addresses.iter().map(|planned| planned.address.clone()).collect();
        let mut entropy: [u8; 56] = self.entropy.bytes();
        if self.greed.is_some() {
            let any = ProducerId(u128::from(self.entropy.bits()));
            entropy[..16]
                .copy_from_slice(&owned_by(self.keys.keyring().principal(), any).0.to_be_bytes());
        }
        let bugs = [
            (Bug::MoveUndrained, PlantedBug::MoveUndrained),
            (Bug::ForgetLostCopies, PlantedBug::ForgetLostCopies),
        ];
        let bug =
            bugs.into_iter().find(|(bug, _)| self.plan.bugs.has(*bug)).map(|(_, planted)| planted);
        ProducerProcess::new(&self.keys, addresses, entropy, clock.wall(self.at), bug)
    }

    /// Creates a consumer without subscriptions.
    fn consumer_name(&mut self) -> ConsumerProcess {
        self.consumer(Vec::new(), usize::MAX)
    }

    fn consumer(&mut self, wanted: Vec<Wanted>, parallel: usize) -> ConsumerProcess {
        let name = self.next_consumer;
        self.next_consumer += 1;
        let consumer = ConsumerId(u128::from_be_bytes(self.entropy.bytes()));
        ConsumerProcess::new(name, consumer, wanted, parallel)
    }

    fn consumer_process(&mut self, index: usize, first: bool) -> ConsumerProcess {
        let planned = self.plan.consumers[index].clone();
        let mut wanted = Vec::new();
        for (address, of) in self.plan.addresses.clone().into_iter().enumerate() {
            let name = planned.group.to_string();
            let number = self.history.group(Group { address, dead: false, name });
            wanted.push(Wanted {
                address: of.address.clone(),
                group: planned.group.clone(),
                number,
                start: None,
                credit: planned.credit,
                extend: planned.extend,
            });
            if planned.dead_letters {
                let group = GroupName::parse("dlq-reader").expect("a good name");
                let number =
                    self.history.group(Group { address, dead: true, name: group.to_string() });
                wanted.push(Wanted {
                    address: of.address.dead_letter().expect("a short name"),
                    group,
                    number,
                    start: first.then_some(StartAt::Oldest),
                    credit: if self.holds_dead_letters { 0 } else { planned.credit },
                    extend: true,
                });
            }
        }
        self.consumer(wanted, planned.parallel)
    }

    /// Sends what the client has to send, and schedules its next wake-up.
    pub(super) fn pump(&mut self, client: usize) {
        let now = instant(self.at);
        loop {
            self.send_output(client);
            let Some(step) = self.clients[client].next_step(now) else { break };
            match step {
                Step::Connect(purpose, attempt) => {
                    let pause = self.latency();
                    let generation = self.clients[client].generation;
                    self.after(pause, Event::Connect { client, generation, purpose, attempt });
                }
                Step::GiveUp(connection) => {
                    self.close_by_client(connection);
                    self.client_disconnected(connection);
                }
                Step::Send(_, bytes) if bytes.is_empty() => {}
                Step::Send(connection, bytes) => self.send_to_node(connection, bytes),
                Step::Closed(connection) => self.close_by_client(connection),
            }
        }
        self.process_results(client);
        // The application took messages, or now waits for some.
        self.send_output(client);
        let state = &mut self.clients[client];
        if let Some(wake) = state.next_wake(now) {
            let wake = virtual_time(wake).max(self.at + MILLISECOND / 10);
            if state.wake_at.is_none_or(|planned| planned > wake || planned < self.at) {
                state.wake_at = Some(wake);
                let generation = state.generation;
                self.push(wake, Event::Wake { client, generation });
            }
        }
    }

    fn send_output(&mut self, client: usize) {
        for (connection, bytes) in self.clients[client].pump(instant(self.at)) {
            self.trace.bytes(self.at, "client sends", client as u64, &bytes);
            self.send_to_node(connection, bytes);
        }
    }

    /// Passes results and deliveries of the sessions to the application.
    pub(super) fn process_results(&mut self, client: usize) {
        let step = self.trace.steps();
        match &mut self.clients[client].role {
            Role::Actor(_) => {}
            Role::Operator(operator) => {
                let redriven = operator.take_redriven();
                redriven.into_iter().for_each(|(address, shard, letter)| {
                    self.note_redriven(&address, shard, &letter);
                });
            }
            Role::Producer(producer) => {
                let outcomes = producer.take_outcomes();
                if producer.session.fenced().is_some() {
                    let code = producer.session.fenced();
                    self.history.violation("sessions", format!("a producer was fenced: {code:?}"));
                }
                for ((id, shard), result) in outcomes {
                    let outcome = match result {
                        SendResult::Stored { offset, .. } => PublishOutcome::Stored(offset),
                        SendResult::Failed(_) => PublishOutcome::Failed,
                        SendResult::Unknown(_) => PublishOutcome::Unknown,
                    };
                    if self.greed.is_some() && !matches!(outcome, PublishOutcome::Stored(_)) {
                        self.fail_honest(format!("an honest publish: {result:?}"));
                    }
                    self.trace.step(
                        self.at,
                        "outcome",
                        [client as u64, id.sequence.0, u64::from(shard.0)],
                    );
                    let Some(sent) = self.history.sent.get_mut(&id) else { continue };
                    sent.outcome = outcome;
                    let sent_at = sent.at;
                    self.record_masked_outcome(client, shard, sent_at, outcome);
                }
            }
            Role::Consumer(consumer) => {
                let mut resolutions = Vec::new();
                consumer.take_resolutions(&mut resolutions);
                for resolution in resolutions.into_iter().flat_map(SettleResolution::singles) {
                    if let Some(delivered) =
                        self.history.delivered.get_mut(resolution.ticket as usize)
                    {
                        delivered.result = Some((step, resolution.result));
                        delivered.result_at = self.at;
                    }
                    self.trace.step(
                        self.at,
                        "settled",
                        [client as u64, resolution.ticket, resolution.result as u64],
                    );
                }
                self.deliver(client);
            }
        }
    }

    fn note_redriven(&mut self, address: &Address, shard: ShardId, letter: &DeadLetterInfo) {
        let address = self.plan.addresses.iter().position(|planned| planned.address == *address);
        let address = address.expect("the operator uses addresses of the plan");
        let group =
            self.history.group(Group { address, dead: false, name: letter.group.to_string() });
        let (origin, attempts, letter) = (letter.origin, letter.attempts, letter.offset);
        self.trace.step(self.at, "redrives", [shard.0.into(), letter.0, origin.0]);
        self.history.redrives.push(Redrive { shard, letter, origin, group, attempts });
    }

    /// Passes every delivery to the application at once.
    fn deliver(&mut self, client: usize) {
        let Role::Consumer(consumer) = &mut self.clients[client].role else { return };
        let name = consumer.name;
        let mut deliveries = Vec::new();
        let arrival = Arrival { at: self.at, sent_at: self.sent_at, handed: self.handed };
        while let Some(delivery) = consumer.next_delivery(instant(self.at), arrival) {
            deliveries.push(delivery);
        }
        for (subscription, group, origin, delivery) in deliveries {
            let term = origin.term;
            let (id, handout) = (delivery.id, delivery.handout());
            let address = self.address_of(group);
            let opened = self.opener.open_from(&address, &delivery.sealed).ok();
            let message = delivery.sealed.id();
            if delivery.attempt > Attempt(1) {
                self.note_lost(client, group, id, message);
                self.check_not_certain(client, group, handout);
            }
            // Shard and offset are combined in one number, and so are term and attempt.
            let place = u64::from(id.shard.0) * 1_000_000 + id.offset.0;
            let which = term.0 << 16 | u64::from(delivery.attempt.0);
            self.trace.step(self.at, "delivery", [client as u64, place, which]);
            let delivered = self.history.delivered.len();
            self.history.delivered.push(Delivered {
                step: self.trace.steps(),
                at: self.at,
                group,
                consumer: name,
                term,
                id: message,
                shard: id.shard,
                offset: id.offset,
                attempt: delivery.attempt,
                late: self.is_late(group, id.shard, origin),
                hash: opened.map(|opened| hash(&opened.body)),
                dead_reason: delivery.reason,
                settlement: None,
                result: None,
                result_at: 0,
                lease_expired: None,
                died: None,
                failures: self.failures(group, id),
            });
            let pause = self.handling_time(client, group);
            if let Role::Consumer(consumer) = &mut self.clients[client].role
                && pause >= SECOND
            {
                consumer.follow(subscription, handout);
            }
            let generation = self.clients[client].generation;
            self.after(pause, Event::Handled { client, generation, subscription, id, delivered });
        }
    }

    /// `client` receives a message again: marks earlier deliveries whose consumers knew that their
    /// leases had expired.
    fn note_lost(&mut self, client: usize, group: usize, id: DeliveryId, message: MessageId) {
        let (at, step) = (self.at, self.trace.steps());
        // A message that no consumer reclaims from a new leader is lost to its holder too, however
        // long the lease was.
        let lease = self.lease_of(group).min(RECLAIM_WINDOW.as_nanos() as u64);
        let holds =
            |name: u64| {
                let others = self.clients.iter().enumerate().filter(|(other, _)| *other != client);
                others
                    .filter_map(|(_, other)| {
                        if let Role::Consumer(one) = &other.role { Some(one) } else { None }
                    })
                    .any(|other| other.name == name && other.holds(group, id))
            };
        let earlier = self.history.delivered.iter_mut().filter(|delivered| {
            delivered.group == group
                && delivered.id == message
                && delivered.died.is_none()
                && delivered.lease_expired.is_none()
        });
        for delivered in earlier {
            delivered.lease_expired =
                (at - delivered.at >= lease && !holds(delivered.consumer)).then_some(step);
        }
    }

    /// `client` receives a message again: no other worker may still run a job for it, unless its
    /// lease is about to end anyway.
    fn check_not_certain(&mut self, client: usize, group: usize, again: Handout) {
        let (now, earlier) = (instant(self.at), self.history.delivered.iter());
        let margin = Duration::from_nanos(self.lease_of(group) / 2);
        let running = earlier.filter(|it| {
            (it.group, it.shard, it.offset) == (group, again.id.shard, again.id.offset)
                && it.attempt < again.attempt
                && it.settlement.is_none()
                && !it.late
        });
        let mut certain = running.filter_map(|delivered| {
            let others = self.clients.iter().enumerate().filter(|(other, _)| *other != client);
            let mut leases = others.filter_map(|(_, other)| match &other.role {
                Role::Consumer(it) if it.name == delivered.consumer => {
                    it.lease(group, Handout { attempt: delivered.attempt, ..again })
                }
                _ => None,
            });
            leases.find(|it| it.certain_until > now && it.end > now + margin)
        });
        if let Some(lease) = certain.next() {
            let what =
                format!("{again:?} came to group {group} while another holder had {lease:?}");
            self.history.violation("duplicates", what);
        }
    }

    /// The address, or dead-letter address, that `group` reads.
    fn address_of(&self, group: usize) -> Address {
        let group = &self.history.groups[group];
        let address = &self.plan.addresses[group.address].address;
        if group.dead { address.dead_letter().expect("a short name") } else { address.clone() }
    }

    /// Whether a delivery from `shard` that arrives now may have gone to another consumer since. It
    /// may have been late on the network, have waited for credit at a node, or both. The node that
    /// forwards it does not know how long it travelled before, so the announced lease is too long.
    fn is_late(&self, group: usize, shard: ShardId, origin: Origin) -> bool {
        let next = self.history.next_term(shard, origin.term);
        let reclaimed =
            next.is_some_and(|next| self.at - next.at >= RECLAIM_WINDOW.as_nanos() as u64);
        let (lease, left) = (self.lease_of(group), origin.lease.as_nanos() as u64);
        let Arrival { at, sent_at, handed: (host, handed_at) } = origin.arrival;
        let came_at = handed_at.saturating_sub(lease.saturating_sub(left));
        // Leases are sent in whole milliseconds.
        let same = |(at, _): &&(u64, u64)| (*at..=at + MILLISECOND).contains(&came_at);
        let slow =
            self.hosts[host].slow_ticks.iter().filter(same).map(|(_, sent_at)| *sent_at).min();
        let travelled = slow.is_some_and(|sent_at| self.at - sent_at >= lease);
        // While it waited for its application, its connection may have been closed for so long that
        // other consumers received the message.
        let abandoned = self.at - at >= RECLAIM_WINDOW.as_nanos() as u64;
        reclaimed || abandoned || travelled || self.at - sent_at >= lease.min(left)
    }

    fn lease_of(&self, group: usize) -> u64 {
        let settings = &self.plan.addresses[self.history.groups[group].address].settings;
        settings.lease.map_or(SECOND, |lease| lease.as_nanos() as u64)
    }

    /// Whether applications acknowledge every message soon.
    fn is_in_a_hurry(&self) -> bool {
        matches!(self.phase, Phase::Drain { .. } | Phase::Scripted) || self.greed.is_some()
    }

    fn handling_time(&mut self, client: usize, group: usize) -> u64 {
        let planned = self.plan.consumers.get(client.wrapping_sub(1));
        let usual = planned.map_or(10 * MILLISECOND, |planned| planned.handling);
        if self.phase == Phase::Scripted {
            return self.workload.between(usual * 3 / 4, usual);
        }
        if self.is_in_a_hurry() {
            return self.workload.between(MILLISECOND / 2, 20 * MILLISECOND);
        }
        match self.workload.below(100) {
            0 => self.workload.between(SECOND, 12 * SECOND),
            1..4 => self.workload.between(SECOND / 10, 2 * SECOND),
            // Right when the lease expires.
            4 => self.lease_of(group) - 4 * MILLISECOND + self.workload.below(6 * MILLISECOND),
            _ => self.workload.between(MILLISECOND / 2, usual),
        }
    }

    /// The application settles a message.
    pub(super) fn handled(
        &mut self,
        client: usize,
        generation: u64,
        subscription: usize,
        id: DeliveryId,
        delivered: usize,
    ) {
        if self.clients[client].generation != generation {
            return;
        }
        let dead = self.history.groups[self.history.delivered[delivered].group].dead;
        let draw = if self.is_in_a_hurry() || dead { 0 } else { self.workload.below(100) };
        let (settlement, action) = match draw {
            0..88 => (Settlement::Ack, SettleAction::Ack),
            88..91 => (Settlement::Nack, SettleAction::Nack { delay: None }),
            91..95 => {
                let delay = Duration::from_millis(self.workload.below(2000));
                (Settlement::Nack, SettleAction::Nack { delay: Some(delay) })
            }
            95..98 => (Settlement::DeadLetter, SettleAction::DeadLetter),
            _ => (Settlement::Nack, SettleAction::Release),
        };
        self.trace.step(self.at, "handled", [client as u64, delivered as u64, settlement as u64]);
        self.history.delivered[delivered].settlement = Some((self.trace.steps(), settlement));
        if let Role::Consumer(consumer) = &mut self.clients[client].role {
            let handout =
                Handout { id, count: 1, attempt: self.history.delivered[delivered].attempt };
            consumer.settle(subscription, handout, action, delivered as u64);
        }
        self.pump(client);
    }

    /// A producer's application sends a message and schedules the next one.
    pub(super) fn send(&mut self, client: usize, generation: u64, burst: u64) {
        let Phase::Chaos { since } = self.phase else { return };
        if self.clients[client].generation != generation {
            return;
        }
        if self.plan.is_quiet(self.at - since) {
            self.after(100 * MILLISECOND, Event::Send { client, generation, burst: 0 });
            return;
        }
        let address = self.workload.below(self.plan.addresses.len() as u64) as usize;
        let key = self.workload.chance(700).then(|| self.workload.below(KEYS));
        let size = match self.workload.below(100) {
            0 => self.workload.between(2000, 6000),
            1..10 => self.workload.between(300, 2000),
            _ => self.workload.between(16, 300),
        };
        let mut body = vec![0; size as usize];
        self.workload.fill(&mut body);
        let patience = match self.workload.below(10) {
            _ if self.greed.is_some() => 2000,
            0 => self.workload.between(20, 1000),
            _ if self.plan.short_deadlines => self.workload.between(20, 1000),
            _ => self.workload.between(1000, 30_000),
        };
        // Half of the messages without a fixed shard go to the shard that the session chooses.
        let bits = self.workload.bits();
        // Some messages are sent by several processes with the same deduplication key and different
        // bodies.
        let window = self.at / SAME_MESSAGE_TIME;
        let dedup_key =
            (bits >> 8).is_multiple_of(12).then(|| window.saturating_sub(bits >> 16 & 1));
        let key = key.map(|key| dedup_key.map_or(key, |same| same % KEYS));
        let item = Item {
            address,
            key,
            dedup_key,
            body: &body,
            spread: (bits & 1 == 0).then_some(bits >> 32),
            now: instant(self.at),
            deadline: instant(self.at + patience * MILLISECOND),
            wall: self.clients[client].clock.wall(self.at),
            options: Default::default(),
        };
        if let Role::Producer(producer) = &mut self.clients[client].role
            && producer.can_send(address, body.len())
        {
            let (id, shard) = producer.send(&item);
            let sent = Sent {
                address,
                shard,
                key,
                dedup_key,
                hash: hash(&body),
                at: self.at,
                outcome: PublishOutcome::NotReported,
            };
            self.trace.step(self.at, "send", [client as u64, id.sequence.0, u64::from(shard.0)]);
            self.history.sent.insert(id, sent);
            self.pump(client);
        }
        let pace = self.pace.as_mut().unwrap_or(&mut self.workload);
        let (pause, burst) = match burst {
            0 if pace.chance(15) => (0, pace.between(10, 60)),
            0 => (pace.between(SEND_PAUSE / 50, 2 * SEND_PAUSE), 0),
            left => (pace.between(MILLISECOND / 10, 3 * MILLISECOND), left - 1),
        };
        self.after(pause, Event::Send { client, generation, burst });
    }

    /// Kills a client process with all it knew, and starts another in its place.
    pub(super) fn client_dies(&mut self, client: usize) {
        let is_late_joiner = client + 1 == self.clients.len();
        let role = match &self.clients[client].role {
            Role::Producer(_) => {
                Role::Producer(Box::new(self.producer_process(self.clients[client].clock)))
            }
            Role::Consumer(_) if is_late_joiner => Role::Consumer(self.consumer_name()),
            Role::Consumer(_) => Role::Consumer(self.consumer_process(client - 1, false)),
            Role::Operator(_) | Role::Actor(_) => return,
        };
        self.replace(client, role);
    }

    /// Failed attempts of a message, as the leader of its shard counts them.
    fn failures(&self, group: usize, id: DeliveryId) -> u32 {
        let name = GroupName::parse(&self.history.groups[group].name).expect("a good name");
        let state = self.leader(id.shard).map(|(_, leader)| leader.data());
        let queue = state.and_then(|state| state.queues.get(&self.address_of(group)));
        let retries = queue.and_then(|queue| queue.groups.get(&name)).map(|group| &group.retries);
        retries.and_then(|retries| retries.get(&id.offset.0)).map_or(0, |retry| retry.failures)
    }

    /// Messages that are leased to a consumer process, which is about to die.
    fn held_by(&self, process: &ConsumerProcess) -> Vec<Lost> {
        let mut lost = Vec::new();
        for (_, shard) in self.shard_ids().filter_map(|shard| self.leader(shard)) {
            let mut by_group: BTreeMap<usize, Vec<(Offset, Attempt)>> = BTreeMap::new();
            for leased in shard.leases().filter(|leased| process.is(leased.consumer)) {
                let of = |number: &usize| {
                    let name = &self.history.groups[*number].name;
                    name == leased.group.as_str() && self.address_of(*number) == *leased.address
                };
                let Some(group) = (0..self.history.groups.len()).find(of) else { continue };
                by_group.entry(group).or_default().push((leased.offset, leased.attempt));
            }
            lost.extend(by_group.into_iter().map(|(group, held)| {
                let (shard, term) = (shard.id(), shard.term());
                let failures = |offset| self.failures(group, DeliveryId { shard, offset });
                let messages =
                    held.into_iter().map(|(offset, attempt)| (offset, attempt, failures(offset)));
                Lost { group, shard, term, at: self.at, messages: messages.collect() }
            }));
        }
        lost
    }

    fn replace(&mut self, client: usize, role: Role) {
        let step = self.trace.steps();
        if let Role::Consumer(process) = &self.clients[client].role {
            let lost = self.held_by(process);
            self.history.lost.extend(lost);
        }
        if let Role::Consumer(consumer) = &self.clients[client].role {
            let name = consumer.name;
            let open = self
                .history
                .delivered
                .iter_mut()
                .filter(|delivered| delivered.consumer == name && delivered.result.is_none());
            open.for_each(|delivered| delivered.died = Some(step));
        }
        for connection in self.clients[client].leave() {
            self.close_by_client(connection);
        }
        let before = &self.clients[client];
        let generation = before.generation + 1;
        let sends = matches!(role, Role::Producer(_));
        let clock = before.clock;
        let pause = self.scheduling.between(10 * MILLISECOND, 500 * MILLISECOND);
        let config = self.reconnect_config(self.servers());
        self.clients[client] =
            Client::new(role, clock, generation, instant(self.at + pause), config);
        self.go_direct(client);
        self.note("client restart", client as u64, generation, 0);
        self.pump(client);
        if sends {
            self.after(pause, Event::Send { client, generation, burst: 0 });
        }
    }

    /// The additional consumer leaves its groups and creates a new group of a random address.
    pub(super) fn new_group(&mut self) -> bool {
        if self.late_groups >= LATE_GROUPS_MAX {
            return false;
        }
        self.late_groups += 1;
        let address = self.workload.below(self.plan.addresses.len() as u64) as usize;
        let name = format!("late{}", self.late_groups);
        let number = self.history.group(Group { address, dead: false, name });
        let wanted = vec![self.late(number, Some(StartAt::Oldest))];
        let process = self.consumer(wanted, usize::MAX);
        self.replace(self.clients.len() - 1, Role::Consumer(process));
        true
    }

    fn late(&self, number: usize, start: Option<StartAt>) -> Wanted {
        let group = &self.history.groups[number];
        Wanted {
            address: self.plan.addresses[group.address].address.clone(),
            group: GroupName::parse(&group.name).expect("a good name"),
            number,
            start,
            credit: 50,
            extend: true,
        }
    }

    /// The additional consumer joins all new groups again, to receive what they still need.
    pub(super) fn gather_late_groups(&mut self) {
        let groups = &self.history.groups;
        let late: Vec<usize> =
            (0..groups.len()).filter(|group| groups[*group].name.starts_with("late")).collect();
        let wanted = late.into_iter().map(|number| self.late(number, None)).collect();
        let process = self.consumer(wanted, usize::MAX);
        self.replace(self.clients.len() - 1, Role::Consumer(process));
    }
}

/// Computes an FNV-1a hash.
fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
