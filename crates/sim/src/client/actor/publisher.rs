//! An application that publishes a few messages a second: an honest one, or one that puts the
//! hashes of another address into its headers. Or one that floods the cluster.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_model::history::{self, Call, Naming, Operation, Outcome, Timing};
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    envelope::Row,
    error::Code,
    frame::{self, OpenLane, Welcome},
    id::{Address, LaneId, LaneName, MessageId, ProducerEpoch, ProducerId, Salt, Sequence},
    mac,
    time::Instant,
};

use swarmmq_session::{producer::SendResult, producer_connections::Via};

use super::{position, time_of};
use crate::{
    client::producer::{Item, ProducerProcess},
    clock::{Clock, virtual_time},
    rng::Rng,
};

/// Most that the times of two leaders differ by.
pub const CLOCK_ERROR: Duration = Duration::from_millis(400);
const KEYS: u64 = 4;
const DEDUP_KEYS: u64 = 8;
/// Messages of a flood: more than any tiny limit allows.
const FLOOD_MESSAGES: usize = 130;
/// Messages of a backlog.
const BACKLOG_MESSAGES: usize = 60;
/// Sessions of a flood: more than the smallest table of producers holds.
const FLOOD_SESSIONS: u64 = 1100;
/// Tag of the requests that open them.
const FLOOD_TAG: u64 = 0xfffe;

/// What a publisher does.
#[derive(Debug)]
pub struct Behaviour {
    /// Addresses that it publishes to, as its process knows them.
    pub addresses: Vec<Address>,
    /// Whether some messages have a deduplication key.
    pub deduplicates: bool,
    /// Whether many have one, with any options, and some replace the message that has it.
    pub replaces: bool,
    /// The address whose hashes it uses instead of its own, and its routing key.
    pub victim: Option<(Address, mac::MacKey)>,
    /// Whether it begins with many messages in a row. Their deduplication keys all differ.
    pub floods: bool,
    /// Whether it begins with a backlog, and gives its messages priorities.
    pub competes: bool,
    /// Whether some messages have a delay or a priority.
    pub delays: bool,
    /// Their longest short delay.
    pub delay_ms_max: u64,
    /// By how much a step of the cluster's time can postpone a delayed message. Its time to live
    /// moves with it, because a wrong clock deletes nothing (P7).
    pub postponed_max: Duration,
    /// The same for a message without a delay.
    pub unknown_downtime_max: Duration,
    /// Whether some messages have a time to live.
    pub expires: bool,
    /// Its principal, if it begins by opening many sessions that it never uses.
    pub opens_sessions: Option<&'static str>,
    /// Most messages without an outcome.
    pub open_max: usize,
    /// When it sends nothing.
    pub lulls: Vec<Range<Instant>>,
    /// When it stops.
    pub until: Instant,
}

/// One publishing process.
#[derive(Debug)]
pub struct Publisher {
    /// Its publishes. Those without a response have an unknown outcome.
    pub operations: Vec<Operation>,
    /// The number of each of its messages.
    pub numbers: BTreeMap<MessageId, u64>,
    /// Index in `operations` of publishes with a deduplication key, and what is known of it. `Err`:
    /// the message with this id had the key.
    pub namings: BTreeMap<usize, Result<Naming, MessageId>>,
    /// Index in `operations` and reason of each refused publish.
    pub refusals: Vec<(usize, Code)>,
    /// Since when it has a message to send, and no publish was confirmed.
    pub waits_since: Option<Instant>,
    /// Whether a shard has refused a session of its flood.
    pub has_filled_producers: bool,
    pub(in crate::client) process: ProducerProcess,
    name: u64,
    behaviour: Behaviour,
    rng: Rng,
    send_at: Instant,
    open: BTreeMap<MessageId, usize>,
}

impl Publisher {
    /// Creates a process that starts at `now`. `name` must differ for every process.
    pub fn new(
        name: u64,
        process: ProducerProcess,
        behaviour: Behaviour,
        rng: Rng,
        now: Instant,
    ) -> Self {
        let (operations, refusals, open) = (Vec::new(), Vec::new(), BTreeMap::new());
        let (waits_since, send_at) = (None, now);
        Self {
            operations,
            numbers: BTreeMap::new(),
            namings: BTreeMap::new(),
            refusals,
            waits_since,
            has_filled_producers: false,
            process,
            name,
            behaviour,
            rng,
            send_at,
            open,
        }
    }

    /// Whether every publish has an outcome.
    pub fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a shard has refused its session as too old.
    pub fn is_stale(&self) -> bool {
        self.process.session.fenced() == Some(Code::StaleSession)
    }

    /// Some connections get a small window, so that a retry cuts its batches anywhere.
    pub(super) fn opened(&mut self, welcome: &Welcome, out: &mut BytesMut) {
        let mut welcome = welcome.clone();
        if !self.is_flooding() && self.rng.chance(400) {
            welcome.publish_window_messages = self.rng.between(2, 6) as u32;
        }
        self.process.opened(Via::Gateway, &welcome, out);
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        match frame {
            Frame::Response(response) if request >> 48 == FLOOD_TAG => {
                self.has_filled_producers |= response.code == Code::TooManyProducers.number();
            }
            frame => self.process.frame(now, request, frame),
        }
    }

    fn open_sessions(&mut self, now: Instant, principal: &str, out: &mut BytesMut) {
        let (address, resolved) = (&self.behaviour.addresses[0], self.process.resolved[&0]);
        let shard = resolved.shards.iter().next().expect("an address has a shard");
        for number in 0..FLOOD_SESSIONS {
            let producer =
                mac::owned_by(principal, ProducerId(u128::from_be_bytes(self.rng.bytes())));
            let open = OpenLane {
                shard,
                lane: LaneName {
                    producer,
                    epoch: ProducerEpoch(1),
                    id: LaneId(0),
                    address: address.clone(),
                },
                salt: Salt([0; 32]),
                first: Sequence(1),
                version: resolved.version,
                created_at: Clock::default().wall(virtual_time(now)),
            };
            frame::encode(&open, FLOOD_TAG << 48 | number, out);
        }
    }

    pub(super) fn pump(&mut self, now: Instant, is_open: bool, out: &mut BytesMut) {
        let can_flood = is_open && self.process.resolved.contains_key(&0);
        if let Some(principal) = self.behaviour.opens_sessions.take_if(|_| can_flood) {
            self.open_sessions(now, principal, out);
        }
        if now >= self.behaviour.until {
            self.waits_since = None;
        } else if let Some(lull) = self.behaviour.lulls.iter().find(|it| it.contains(&now)) {
            self.send_at = lull.end;
        } else if self.send_at <= now {
            let longest = if self.is_flooding() || self.rng.chance(300) { 5 } else { 900 };
            self.send_at = now + Duration::from_millis(self.rng.between(1, longest));
            self.waits_since.get_or_insert(now);
            let at_once = if self.rng.chance(100) { self.rng.between(2, 8) } else { 1 };
            (0..at_once).for_each(|_| self.publish(now));
        }
        self.process.pump(now, is_open, out);
        for ((id, _), result) in self.process.take_outcomes() {
            let index = self.open.remove(&id).expect("each message has one outcome");
            let operation = &mut self.operations[index];
            match (result, &mut operation.call) {
                (
                    SendResult::Stored { id, shard, offset, duplicate, deduplicated },
                    Call::Publish { position: place, dedup_key, .. },
                ) => {
                    let is_own = !duplicate || dedup_key.is_none();
                    *place = offset.filter(|_| is_own).map(|offset| position(shard, offset));
                    if deduplicated {
                        self.namings.insert(index, Err(id));
                    } else if !duplicate && dedup_key.is_some() {
                        self.namings.entry(index).or_insert(Ok(Naming::Took));
                    }
                    (operation.outcome, operation.completed) = (Outcome::Done, time_of(now));
                    self.waits_since = None;
                }
                (SendResult::Failed(code), _) => {
                    (operation.outcome, operation.completed) = (Outcome::Failed, time_of(now));
                    self.refusals.push((index, code));
                    self.waits_since.take_if(|_| code == Code::TooLate);
                }
                _ => {}
            }
        }
    }

    fn is_flooding(&self) -> bool {
        let (Behaviour { floods, competes, .. }, sent) = (&self.behaviour, self.operations.len());
        *floods && sent < FLOOD_MESSAGES || *competes && sent < BACKLOG_MESSAGES
    }

    fn draw_options(&mut self) -> (DeliveryOptions, Timing) {
        let (Behaviour { delays, expires, competes, .. }, rng) = (&self.behaviour, &mut self.rng);
        let delay = (*delays && rng.chance(400)).then(|| match rng.chance(200) {
            true => Duration::from_hours(1),
            false => Duration::from_millis(rng.between(1, self.behaviour.delay_ms_max)),
        });
        let ttl =
            (*expires && rng.chance(400)).then(|| Duration::from_millis(rng.between(5, 2000)));
        let ttl = ttl.map(|ttl| ttl + delay.unwrap_or_default());
        let priority = if *delays || *competes {
            Priority::ALL[rng.below(3) as usize]
        } else {
            Priority::Normal
        };
        let Behaviour { postponed_max, unknown_downtime_max, .. } = self.behaviour;
        let late = CLOCK_ERROR + delay.map_or(unknown_downtime_max, |_| postponed_max);
        let timing = Timing {
            delay: delay.map(|delay| delay.saturating_sub(CLOCK_ERROR)),
            ttl: ttl.map(|ttl| (ttl.saturating_sub(CLOCK_ERROR), ttl + late)),
        };
        (
            DeliveryOptions { due: delay.map(Due::After), ttl, priority, ..Default::default() },
            timing,
        )
    }

    fn publish(&mut self, now: Instant) {
        let address = self.rng.below(self.behaviour.addresses.len() as u64) as usize;
        let message = self.name * 1000 + self.operations.len() as u64;
        let body = message.to_be_bytes();
        if !self.process.can_send(address, body.len()) || self.open.len() >= self.behaviour.open_max
        {
            return;
        }
        let Behaviour { deduplicates, replaces, floods, ref victim, .. } = self.behaviour;
        let has_dedup_key = victim.is_some()
            || deduplicates && (floods || self.rng.chance(400))
            || replaces && self.rng.chance(700);
        // Both publishers come to a name at about the same time, and often right behind each other.
        let recent = time_of(now).as_millis() as u64 / 1500;
        let dedup_key = has_dedup_key.then(|| match () {
            () if floods => message,
            () if replaces => recent + self.rng.below(2),
            () => self.rng.below(DEDUP_KEYS),
        });
        let any_key = self.rng.chance(850).then(|| self.rng.below(KEYS));
        let key = dedup_key.map(|same| same % KEYS).or(any_key);
        let patience = if self.rng.chance(200) { self.rng.between(300, 1000) } else { 10_000 };
        let (mut options, timing) =
            if dedup_key.is_none() || replaces { self.draw_options() } else { Default::default() };
        if has_dedup_key && replaces && self.rng.chance(600) {
            options.replaces = true;
            self.namings.insert(self.operations.len(), Ok(Naming::Replaces));
        }
        let item = Item {
            options,
            address,
            key,
            dedup_key,
            body: &body,
            spread: Some(self.rng.bits()),
            now,
            deadline: now + Duration::from_millis(patience),
            wall: Clock::default().wall(virtual_time(now)),
        };
        let priority = match self.process.options_of(&item).priority {
            Priority::High => history::Priority::High,
            Priority::Normal => history::Priority::Normal,
            Priority::Low => history::Priority::Low,
        };
        let (address, victim) = (&self.behaviour.addresses[address], &self.behaviour.victim);
        let (id, _) = self.process.send_altered(&item, |row| {
            victim.iter().for_each(|(victim, routing)| forge(row, &item, victim, routing));
        });
        self.open.insert(id, self.operations.len());
        self.numbers.insert(id, message);
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        self.operations.push(Operation {
            address: address.to_string(),
            call: Call::Publish {
                message,
                key: text(key),
                dedup_key: text(dedup_key),
                position: None,
                timing,
                priority,
            },
            invoked: time_of(now),
            completed: Duration::MAX,
            outcome: Outcome::Unknown,
        });
    }

    pub(super) fn next_wake(&self, now: Instant) -> Option<Instant> {
        let send = Some(self.send_at).filter(|at| now.max(*at) < self.behaviour.until);
        [send, self.process.next_wake(now)].into_iter().flatten().min()
    }
}

/// Replaces the hashes of key and deduplication key by those that `victim` has for the same keys.
/// Who once could publish there can do that, because routing keys last.
fn forge(bytes: &mut [u8], item: &Item<'_>, victim: &Address, routing: &mac::MacKey) {
    let (header, _) = Row::split(bytes).expect("it was sealed here");
    let key = item.key.map(|key| mac::key_hash(routing, victim, format!("key-{key}").as_bytes()));
    let dedup = item.dedup_key.map(|key| mac::dedup_hash(routing, victim, &key.to_be_bytes()));
    let pairs = [
        header.key_hash().zip(key).map(|(own, forged)| (own.0, forged.0)),
        header.dedup().zip(dedup).map(|(own, forged)| (own.0, forged.0)),
    ];
    for (own, forged) in pairs.into_iter().flatten() {
        let at = bytes.windows(own.len()).position(|window| window == own);
        bytes[at.expect("the header contains it")..][..own.len()].copy_from_slice(&forged);
    }
}
