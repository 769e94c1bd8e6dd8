//! The frames of an attack. Each begins as the protocol's example, with the names of the attack.
//! Those that need a lane, a lease or a MAC are built here.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{
    address::{METADATA_BYTES_MAX, Metadata, Settings},
    frame::{Admin, Frame},
    group::{GroupRequest, Lifetime},
    request::AdminRequest,
};
use swarmmq_protocol::{
    codec::put_number,
    delivery::{DeliveryOptions, Due, Priority},
    envelope::{Head, RowHeader, samples},
    frame::{
        Begun, CloseLane, Credit, FRAME_HEADER_BYTES, FrameKind, Held, LeaseReceipt, OpenLane,
        Peek, Publish, Pull, RunLimit, Settle, SettleItem, SettleReceipt, Skip, StartAt, Subscribe,
        Unsubscribe, Withdraw,
    },
    id::{
        Address, Attempt, ClusterId, ConsumerId, DedupHash, GroupName, KeyHash, LaneName, Offset,
        ProducerId, PullId, Sequence, ShardId, Term,
    },
    limits::{BATCH_MESSAGES_MAX, PULL_MESSAGES_MAX, REASON_BYTES_MAX},
    mac,
    order::Order,
    split_mix::mix,
    time::WallTime,
};

use super::{
    FOREIGN, FOREIGN_GROUPS, PRINCIPAL, Target,
    attack::{Attack, Mutation, Names, RECORDED},
};

/// Leases that it remembers of each kind.
const LEASES_MAX: usize = 100_000;
/// The longest that a frame can name.
const DEADLINE: Duration = Duration::from_millis(u32::MAX as u64);

/// The names of one repetition.
struct Subject {
    repetition: u64,
    connection: u64,
    /// For publishing, and for all else.
    addresses: [Address; 2],
    group: GroupName,
    shard: ShardId,
    id: u64,
}

/// Makes the frames of the present attack.
pub(super) struct Requests {
    pub(super) target: Target,
    pub(super) attack: Attack,
    /// As the latest handshake has told.
    pub(super) cluster: ClusterId,
    time: WallTime,
    repeated: u64,
    /// Addresses and groups are requested for the repetitions below these.
    prepared: [u64; 2],
    request: u64,
    /// Messages so far, for keys of their own.
    messages: u64,
    /// The next sequence of each lane.
    lanes: BTreeMap<(LaneName, ShardId), u64>,
    /// Lanes that this round has opened. That closes the gap behind refused messages.
    opened: BTreeSet<(LaneName, ShardId)>,
    /// By connection: subscription, and the lease.
    delivered: BTreeMap<u64, VecDeque<(u32, Held)>>,
    pulled: VecDeque<LeaseReceipt>,
    out: BTreeMap<u64, BytesMut>,
}

impl Requests {
    pub(super) fn new(target: Target, attack: Attack) -> Self {
        Self {
            target,
            attack,
            cluster: ClusterId(0),
            time: WallTime(0),
            repeated: 0,
            prepared: [0; 2],
            request: 0,
            messages: 0,
            lanes: BTreeMap::new(),
            opened: BTreeSet::new(),
            delivered: BTreeMap::new(),
            pulled: VecDeque::new(),
            out: BTreeMap::new(),
        }
    }

    pub(super) fn begin(&mut self, attack: Attack) {
        (self.attack, self.repeated, self.prepared) = (attack, 0, [0; 2]);
        if self.lanes.len() > LEASES_MAX {
            self.lanes.clear();
        }
    }

    /// Remembers the leases in a frame of a node, to settle them.
    pub(super) fn keep_leases(&mut self, connection: u64, kind: FrameKind, body: Bytes) {
        match Frame::decode(kind, body) {
            Ok(Frame::Deliver(frame)) => {
                let kept = self.delivered.entry(connection).or_default();
                for item in frame.items.iter().take(LEASES_MAX.saturating_sub(kept.len())) {
                    let (shard, attempt) = (item.shard, item.attempt);
                    let held = item.offsets().map(|at| Held { shard, offset: Offset(at), attempt });
                    let some = held.filter(|it| it.offset.0.is_multiple_of(self.attack.stride));
                    kept.extend(some.map(|held| (frame.subscription, held)));
                }
            }
            Ok(Frame::Pulled(frame)) => {
                for item in frame.items.iter().take(LEASES_MAX.saturating_sub(self.pulled.len())) {
                    let Subject { addresses: [_, address], group, .. } =
                        self.subject(item.lease.pull.0 as u64, &[connection]);
                    let (cluster, shard, lease) = (self.cluster, item.shard, item.lease);
                    self.pulled.push_back(LeaseReceipt { cluster, address, group, shard, lease });
                }
            }
            _ => {}
        }
    }

    /// The frames of the next repetitions, by connection. It stops beyond `bytes_max`.
    pub(super) fn round(
        &mut self,
        time: WallTime,
        connections: &[u64],
        repetitions: u64,
        bytes_max: usize,
    ) -> BTreeMap<u64, BytesMut> {
        self.time = time;
        self.opened.clear();
        self.delivered.retain(|connection, _| connections.contains(connection));
        let end = if self.attack.prepares { self.prepared[1] } else { u64::MAX };
        let end = end.min(self.repeated + repetitions);
        self.prepare(connections, repetitions);
        while self.repeated < end && self.out.values().map(BytesMut::len).sum::<usize>() < bytes_max
        {
            let subject = self.subject(self.repeated, connections);
            self.repeated += 1;
            for (name, mutation) in self.attack.requests.clone() {
                let mut frame = BytesMut::new();
                match self.related(name, &subject) {
                    Some(related) => related.encode(0, &mut frame),
                    None => frame = recorded(name, &subject),
                }
                let mutated = mutation.and_then(|it| mutate(&frame, it, subject.repetition));
                self.send_bytes(subject.connection, mutated.unwrap_or(frame));
            }
        }
        std::mem::take(&mut self.out)
    }

    /// Creates groups a round before they are used, and their addresses a round before that.
    fn prepare(&mut self, connections: &[u64], repetitions: u64) {
        let Attack { prepares, addresses, groups, order, is_spread, times, .. } = self.attack;
        let [of_addresses, of_groups] = self.prepared;
        self.prepared = [of_addresses.max(self.repeated + 3 * repetitions), of_addresses];
        for repetition in (of_addresses..self.prepared[0].min(addresses)).filter(|_| prepares) {
            let Subject { connection, addresses: [address, _], .. } =
                self.subject(repetition, connections);
            let settings = Settings {
                lease: times[2].map(|time| time.min(Duration::from_hours(1))),
                attempts_max: times[1].map(|_| 1),
                min_age: times[3].map(|time| time.min(Duration::from_hours(1))),
                dead_letters_expired: Some(true),
                shards: (is_spread && order != Order::Total).then_some(self.target.shards),
                ..Settings::default()
            };
            let create = AdminRequest::AddressCreate { address, order, settings };
            self.send(connection, &Frame::Admin(Admin(create)));
        }
        let end = of_addresses.min(addresses.saturating_mul(groups));
        for repetition in (of_groups..end).filter(|_| prepares) {
            let Subject { connection, addresses: [_, address], group, .. } =
                self.subject(repetition, connections);
            let (start, lifetime) = (Some(StartAt::Oldest), Lifetime::Permanent);
            let create = GroupRequest::Create { address, group, start, lifetime };
            self.send(connection, &Frame::Admin(Admin(AdminRequest::Group(create))));
        }
    }

    fn subject(&self, repetition: u64, connections: &[u64]) -> Subject {
        let Attack { number, names, addresses, groups, ids, order, is_spread, .. } = self.attack;
        let own = format!("{PRINCIPAL}.{order:?}{number}-{}", repetition % addresses);
        let texts = match names {
            Names::Own => [own.clone(), own],
            Names::Longest => [(); 2].map(|()| own.clone() + &format!(".{:x<60}", "").repeat(3)),
            Names::Wildcards => [format!("{own}.x"), format!("{own}.>")],
            Names::Replies => {
                let reply = format!("_reply.{PRINCIPAL}.{}.{PRINCIPAL}.x", repetition % addresses);
                [reply.clone(), reply]
            }
            Names::DeadLetters => [own.clone(), format!("{own}.dlq")],
            Names::Foreign => [FOREIGN, FOREIGN].map(str::to_owned),
        };
        let parsed = texts.map(|text| Address::parse_any(&text).expect("a valid name"));
        let shard = match is_spread && order != Order::Total {
            true => ShardId((mix(repetition) % u64::from(self.target.shards)) as u32),
            false => mac::ring(&parsed[0], None, self.target.shards),
        };
        let group = match names {
            Names::Replies => "requester".to_owned(),
            Names::Foreign => FOREIGN_GROUPS[repetition as usize % FOREIGN_GROUPS.len()].to_owned(),
            _ => format!("g{}", repetition / addresses.min(100) % groups),
        };
        Subject {
            repetition,
            connection: connections[repetition as usize % connections.len()],
            addresses: parsed,
            group: GroupName::parse(&group).expect("a valid name"),
            shard,
            id: repetition % ids,
        }
    }

    fn send(&mut self, connection: u64, frame: &Frame) {
        let mut bytes = BytesMut::new();
        frame.encode(0, &mut bytes);
        self.send_bytes(connection, bytes);
    }

    fn send_bytes(&mut self, connection: u64, mut frame: BytesMut) {
        self.request += 1;
        frame[8..FRAME_HEADER_BYTES].copy_from_slice(&self.request.to_be_bytes());
        self.out.entry(connection).or_default().extend_from_slice(&frame);
    }

    /// The request `name`, if it is built here.
    fn related(&mut self, name: &str, subject: &Subject) -> Option<Frame> {
        let Subject { addresses: [_, address], shard, .. } = subject;
        let (Attack { bytes, count, .. }, shard) = (self.attack.clone(), *shard);
        Some(match name {
            "OpenLane" => Frame::OpenLane(self.opening(subject)),
            "CloseLane" => Frame::CloseLane(CloseLane { shard, lane: self.opening(subject).lane }),
            "Skip" => {
                let (lane, first) = self.take_sequences(subject, 1);
                Frame::Skip(Skip { shard, lane, first, last: first })
            }
            "Publish" => self.publish(subject),
            "Peek" => Frame::Peek(Peek {
                address: address.clone(),
                shard,
                start: None,
                from_offset: Offset(subject.id),
                messages_max: count.min(u16::MAX.into()) as u16,
                bytes_max: u32::MAX,
                is_delayed: self.attack.times[0].is_some(),
            }),
            "Q MetadataSet" => {
                let content = vec![0; bytes.min(METADATA_BYTES_MAX)].into();
                let (address, metadata) = (address.clone(), Metadata { version: 0, content });
                Frame::Admin(Admin(AdminRequest::MetadataSet { address, metadata }))
            }
            _ => return self.consuming(name, subject),
        })
    }

    fn consuming(&mut self, name: &str, subject: &Subject) -> Option<Frame> {
        let Subject { repetition, addresses: [_, address], group, id, .. } = subject;
        let Attack { bytes, count, times, action, .. } = self.attack;
        let (subscription, messages) = (*repetition as u32, count.min(u32::MAX.into()) as u32);
        let reason = "x".repeat(bytes.min(REASON_BYTES_MAX));
        Some(match name {
            "Subscribe" => Frame::Subscribe(Subscribe {
                subscription,
                consumer: ConsumerId((*id).into()),
                address: address.clone(),
                group: group.clone(),
                start: Some(StartAt::Oldest),
                resumes: false,
                credit_messages: messages,
                credit_bytes: u64::MAX,
                deadline: DEADLINE,
                reports_begun: times[3].is_some(),
                held: self.invented(subject, bytes / 16),
            }),
            "Unsubscribe" => {
                Frame::Unsubscribe(Unsubscribe { subscription, gives_back: bytes > 0 })
            }
            "Credit" => {
                Frame::Credit(Credit { subscription: *id as u32, messages, bytes: 1 << 40 })
            }
            "Withdraw" => Frame::Withdraw(Withdraw { subscription: *id as u32 }),
            "RunLimit" => Frame::RunLimit(RunLimit { subscription: *id as u32, per_key: u32::MAX }),
            "Begun" => {
                let (subscription, items) = self.leases(subject);
                Frame::Begun(Begun { subscription, items })
            }
            "Settle" => {
                let (subscription, leases) = self.leases(subject);
                let items = leases.into_iter().map(|Held { shard, offset, attempt }| {
                    let reason = reason.clone();
                    SettleItem { shard, offset, count: 1, term: Term(1), attempt, action, reason }
                });
                Frame::Settle(Settle { subscription, deadline: DEADLINE, items: items.collect() })
            }
            "Pull" => Frame::Pull(Pull {
                id: PullId((*id).into()),
                address: address.clone(),
                group: group.clone(),
                messages_max: count.min(PULL_MESSAGES_MAX.into()) as u16,
                wait: times[3].unwrap_or_default(),
                lease: times[2].map(|time| time.min(Duration::from_hours(1))),
                batches_keys: times[1].is_some(),
            }),
            "SettleReceipt" => {
                let receipt = self.pulled.pop_front()?;
                Frame::SettleReceipt(SettleReceipt { receipt, action, is_late: false, reason })
            }
            _ => return None,
        })
    }

    fn invented(&self, subject: &Subject, count: usize) -> Vec<Held> {
        let offsets = (0..count as u64).map(|at| Offset(at * self.attack.stride));
        offsets.map(|offset| Held { shard: subject.shard, offset, attempt: Attempt(1) }).collect()
    }

    /// Leases of one subscription: real ones while it has any.
    fn leases(&mut self, subject: &Subject) -> (u32, Vec<Held>) {
        let count = self.attack.count.min(BATCH_MESSAGES_MAX as u64) as usize;
        let kept = self.delivered.entry(subject.connection).or_default();
        let Some(subscription) = kept.front().map(|(subscription, _)| *subscription) else {
            return (subject.id as u32, self.invented(subject, count));
        };
        let count = kept.iter().take(count).take_while(|(of, _)| *of == subscription).count();
        (subscription, kept.drain(..count).map(|(_, held)| held).collect())
    }

    fn opening(&self, subject: &Subject) -> OpenLane {
        let producer = mac::owned_by(PRINCIPAL, ProducerId(mix(subject.id).into()));
        let lane = samples::lane(producer.0, subject.addresses[0].as_str());
        let (shard, salt) = (subject.shard, samples::head(lane.clone()).salt);
        let first = Sequence(self.lanes.get(&(lane.clone(), shard)).copied().unwrap_or(1));
        OpenLane { shard, lane, salt, first, version: u64::MAX, created_at: self.time }
    }

    /// Opens the lane of `subject`, and returns it with the first of `count` new sequences.
    fn take_sequences(&mut self, subject: &Subject, count: u64) -> (LaneName, Sequence) {
        let opening = self.opening(subject);
        let (key, first) = ((opening.lane.clone(), subject.shard), opening.first);
        if self.opened.insert(key.clone()) {
            self.send(subject.connection, &Frame::OpenLane(opening));
        }
        self.lanes.insert(key.clone(), first.0 + count);
        (key.0, first)
    }

    fn publish(&mut self, subject: &Subject) -> Frame {
        let Attack { bytes, count, keys, dedup_keys, order, is_spread, times, .. } = self.attack;
        let count = count.min(BATCH_MESSAGES_MAX.min((2 << 20) / (bytes + 100)) as u64);
        let ((lane, first), before) = (self.take_sequences(subject, count), self.messages);
        self.messages += count;
        let headers = (0..count).map(|at| {
            // A key would choose the shard.
            let hash = |kinds: u64| {
                let key = (before + at).checked_rem(kinds).filter(|_| !is_spread)?;
                Some((u128::from(mix(key)) << 64 | u128::from(key)).to_be_bytes())
            };
            let has_priority = order != Order::Total && times[3].is_some();
            let options = DeliveryOptions {
                due: times[0].map(Due::After),
                ttl: times[1].map(|ttl| ttl + times[0].unwrap_or_default()),
                priority: Priority::ALL[if has_priority { at as usize % 3 } else { 1 }],
                replaces: times[2].is_some(),
                dedup_for: times[1],
                job: Default::default(),
            };
            let (key_hash, dedup) = (hash(keys).map(KeyHash), hash(dedup_keys).map(DedupHash));
            let plain = RowHeader::plain(Sequence(first.0 + at), self.time);
            RowHeader { key_hash, dedup, options, ..plain }
        });
        let head = Head::clone(&samples::head(lane));
        let head = Head { key_id: self.target.key_id.unwrap_or(head.key_id), ..head };
        let batch = samples::batch(head.into(), headers, bytes);
        Frame::Publish(Publish::signed(
            subject.shard,
            DEADLINE,
            batch,
            &self.target.credential.admission,
        ))
    }
}

/// The protocol's example of the request `name`, about `subject`.
fn recorded(name: &str, subject: &Subject) -> BytesMut {
    let (_, example) = RECORDED.iter().find(|(known, _)| *known == name).expect("it was drawn");
    let mut frame = example.clone();
    let (address, producer) = (subject.addresses[1].as_str(), format!("p{}", subject.id));
    let names = [(FOREIGN, address), ("billing", subject.group.as_str()), ("till-7", &producer)];
    for (old, new) in names {
        let [old, new] = [old, new].map(|it| [&[it.len() as u8], it.as_bytes()].concat());
        if let Some(at) = frame.windows(old.len()).position(|it| it == old) {
            frame.splice(at..at + old.len(), new);
        }
    }
    with_length(&frame)
}

fn with_length(frame: &[u8]) -> BytesMut {
    let length = (frame.len() - FRAME_HEADER_BYTES) as u32;
    BytesMut::from(&[&length.to_be_bytes(), &frame[4..]].concat()[..])
}

/// `None`: no node would read it, which only closes the connection.
fn mutate(frame: &[u8], mutation: Mutation, repetition: u64) -> Option<BytesMut> {
    let Mutation { at, width, value } = mutation;
    let (value, mut number) = (value.unwrap_or(repetition), BytesMut::new());
    match width {
        0 => put_number(&mut number, value),
        _ => number.extend_from_slice(&value.to_be_bytes()[8 - width..]),
    }
    let at = FRAME_HEADER_BYTES + at.checked_rem(frame.len() - FRAME_HEADER_BYTES)?;
    let frame = with_length(&[&frame[..at], &number, frame.get(at + width.max(1)..)?].concat());
    let body = Bytes::copy_from_slice(&frame[FRAME_HEADER_BYTES..]);
    Frame::decode(FrameKind::from_u8(frame[4])?, body).is_ok().then_some(frame)
}
