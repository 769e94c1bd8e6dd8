//! A simulated producer process: one session, one sealer, and the outcomes of its messages.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    delivery::DeliveryOptions,
    frame::{self, Resolve, Resolved, Welcome},
    id::{Address, MessageId, ProducerEpoch, ProducerId, Salt, ShardId},
    mac,
    order::Order,
    time::{Instant, WallTime},
};

use swarmmq_seal::{Draft, Keys, Sealer};
use swarmmq_session::{
    latency_reports::LatencyReports,
    producer::Sealed,
    producer::{PlantedBug, Producer, ProducerConfig, Resolution, SendResult},
    producer_connections::Via,
};

/// Tag of requests that belong to no session.
const CONTROL_TAG: u64 = 0xffff;
const SESSION_TAG: u16 = 1;
/// Most messages without a known outcome.
const WINDOW_MESSAGES: usize = 96;
const WINDOW_BYTES: usize = 64 << 10;
/// Time before an address is resolved again.
const RESOLVE_PAUSE: Duration = Duration::from_millis(100);

/// One producer process.
#[derive(Debug)]
pub struct ProducerProcess {
    /// The session under test.
    pub session: Producer,
    /// Tells the gateway the latencies of the session.
    pub latency_reports: LatencyReports,
    sealer: Sealer,
    addresses: Vec<Address>,
    pub(super) resolved: BTreeMap<usize, Resolved>,
    resolve_at: Option<Instant>,
    next_ticket: u64,
    tickets: BTreeMap<u64, (MessageId, ShardId)>,
}

/// One message to send.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// Delay, time to live and priority. The priority is left out with order `total`.
    pub options: DeliveryOptions,
    /// Index of its address.
    pub address: usize,
    /// Key of the message.
    pub key: Option<u64>,
    /// Deduplication key of the message.
    pub dedup_key: Option<u64>,
    /// Content before encryption.
    pub body: &'a [u8],
    /// Selects the shard if the order does not determine it; `None`: the session chooses.
    pub spread: Option<u64>,
    /// Monotonic clock of the producer.
    pub now: Instant,
    /// When the producer stops waiting.
    pub deadline: Instant,
    /// Wall clock of the producer.
    pub wall: WallTime,
}

impl ProducerProcess {
    /// Creates a process with a new identity; `entropy` must differ for every process.
    pub fn new(
        keys: &Keys,
        addresses: Vec<Address>,
        entropy: [u8; 56],
        created_at: WallTime,
        planted_bug: Option<PlantedBug>,
    ) -> Self {
        let producer = ProducerId(u128::from_be_bytes(entropy[..16].try_into().expect("16 bytes")));
        let salt = Salt(entropy[16..48].try_into().expect("32 bytes"));
        let seed = u64::from_be_bytes(entropy[48..].try_into().expect("8 bytes"));
        let epoch = ProducerEpoch(1);
        let session = Producer::new(ProducerConfig {
            admission: keys.keyring().admission_key(),
            creates: false,
            order: None,
            policy: None,
            tag: SESSION_TAG,
            producer,
            epoch,
            salt,
            created_at,
            window_messages: WINDOW_MESSAGES,
            window_bytes: WINDOW_BYTES,
            seed,
            planted_bug,
        });
        Self {
            session,
            latency_reports: LatencyReports::default(),
            sealer: Sealer::new(keys, producer, epoch, salt),
            addresses,
            resolved: BTreeMap::new(),
            resolve_at: None,
            next_ticket: 0,
            tickets: BTreeMap::new(),
        }
    }

    pub(super) fn opened(&mut self, via: Via, welcome: &Welcome, out: &mut BytesMut) {
        self.session.connected(via, welcome.publish_window_messages, welcome.publish_window_bytes);
        if via == Via::Gateway {
            self.resolve_addresses(out);
        }
    }

    fn resolve_addresses(&mut self, out: &mut BytesMut) {
        self.resolve_at = None;
        for (index, address) in self.addresses.iter().enumerate() {
            if !self.resolved.contains_key(&index) {
                let resolve = Resolve {
                    address: address.clone(),
                    create: false,
                    order: None,
                    publishes: false,
                    outdated: 0,
                    deadline: Duration::from_secs(5),
                };
                frame::encode(&resolve, CONTROL_TAG << 48 | index as u64, out);
            }
        }
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        let control = request >> 48 == CONTROL_TAG;
        match frame {
            Frame::Resolved(resolved) if control => {
                self.resolved.insert((request & 0xffff) as usize, resolved);
            }
            Frame::Resolved(resolved) => {
                let address = self.session.on_resolved(now, request, resolved);
                let index = self.addresses.iter().position(|it| Some(it) == address.as_ref());
                self.resolved.extend(index.map(|index| (index, resolved)));
            }
            Frame::Response(_) if control => self.resolve_at = Some(now + RESOLVE_PAUSE),
            Frame::Response(response) => self.session.on_response(now, request, &response),
            Frame::Published(published) => self.session.on_published(now, request, &published),
            _ => {}
        }
    }

    pub(super) fn pump(&mut self, now: Instant, open: bool, out: &mut BytesMut) {
        if open && self.resolve_at.is_some_and(|at| at <= now) {
            self.resolve_addresses(out);
        }
        self.session.pump(now, Via::Gateway, out);
    }

    pub(super) fn next_wake(&self, now: Instant) -> Option<Instant> {
        [self.session.next_wake(now), self.resolve_at].into_iter().flatten().min()
    }

    /// Whether a message to this address can be sent now.
    pub fn can_send(&self, address: usize, body_bytes: usize) -> bool {
        self.resolved.contains_key(&address) && self.session.has_capacity(1, body_bytes + 512)
    }

    /// Encrypts one message and fixes its lane and sequence. Returns its id and its first shard.
    pub fn send(&mut self, item: &Item<'_>) -> (MessageId, ShardId) {
        self.send_altered(item, |_| {})
    }

    /// The options that `item` is sent with. An address of order `total` has no priorities.
    pub fn options_of(&self, item: &Item<'_>) -> DeliveryOptions {
        let is_total = self.resolved[&item.address].order == Order::Total;
        let priority = if is_total { Default::default() } else { item.options.priority };
        DeliveryOptions { priority, ..item.options }
    }

    /// Sends what `alter` makes of the sealed row.
    pub fn send_altered(
        &mut self,
        item: &Item<'_>,
        alter: impl FnOnce(&mut [u8]),
    ) -> (MessageId, ShardId) {
        let address = &self.addresses[item.address];
        let key = item.key.map(|key| format!("key-{key}"));
        let key = key.as_deref().map(str::as_bytes);
        self.session.learn(item.now, address, self.resolved[&item.address]);
        let shards = self.session.resolved(address).expect("it was just learned").shards;
        let dedup_key = item.dedup_key.map(u64::to_be_bytes);
        let dedup_key = dedup_key.as_ref().map(|key| &key[..]);
        let (hash, dedup) = self.sealer.hashes(address, key, dedup_key).expect("it may publish");
        let pinned = mac::pinned_shard(address, hash.as_ref(), dedup.as_ref(), &shards);
        let shard = pinned.unwrap_or_else(|| match item.spread {
            Some(spread) => {
                shards.iter().nth((spread % u64::from(shards.len())) as usize).expect("it is one")
            }
            None => self.session.choose_shard(item.now, address),
        });
        let options = self.options_of(item);
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let mut alter = Some(alter);
        self.session.submit(item.now, (address, shard), |lane, sequence, rows| {
            let (alter, start) = (alter.take()?, rows.len());
            let draft = Draft {
                address,
                lane,
                sequence,
                key,
                headers: &[],
                origin: None,
                body: item.body,
                published_at: item.wall,
                trace: None,
                compress: false,
                dedup_key,
                options,
            };
            let head =
                self.sealer.seal(&draft, rows).expect("the session never repeats a sequence");
            alter(&mut rows[start..]);
            self.tickets.insert(ticket, (head.lane.message(sequence), shard));
            Some(Sealed { ticket, deadline: item.deadline, head })
        });
        self.tickets[&ticket]
    }

    /// Outcomes of messages since the last call, each with the shard that it was first sent to.
    pub fn take_outcomes(&mut self) -> Vec<((MessageId, ShardId), SendResult)> {
        let mut resolutions = Vec::new();
        self.session.take_resolutions(&mut resolutions);
        self.session.take_ended_lanes().for_each(|lane| self.sealer.forget(lane));
        let singles = resolutions.into_iter().flat_map(Resolution::singles);
        singles.filter_map(|it| Some((self.tickets.remove(&it.ticket)?, it.result))).collect()
    }
}
