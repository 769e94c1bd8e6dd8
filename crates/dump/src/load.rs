//! Stores the lines of a checked file, each once.
//!
//! The deduplication key of a message is the fingerprint of the file and its number there. A
//! publish gives a message to all groups. So where any line of an address says otherwise, its
//! messages are published with a delay, and then activated with their state, in their order. No
//! consumer sees one in between, and a run after a crash activates what is still delayed.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use swarmmq_admin::transfer::{Activation, Activations, GivenUp, MESSAGES_MAX, UNTIL_ACTIVATED};
use swarmmq_client::{
    Address, AddressInfo, AddressOptions, AdminRequest, AdminResponse, Code, Due, Error, GroupName,
    Message, Order, Pending, Producer, ProducerOptions, Receipt, ShardId, SwarmMq, WallTime,
};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    notes::note,
    progress::Progress,
    reasons::unexpected,
    time::now,
};
use tokio::sync::mpsc;

use crate::{
    copy::{delivery_of, is_pending, set_origin},
    input::{Entry, Input, Needs},
};

/// Most messages without a receipt, and their most bytes.
const IN_FLIGHT_MAX: usize = 8192;
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// Entries, and their bytes, that the thread which reads the file hands over at once.
const CHUNK_ENTRIES: usize = 1024;
const CHUNK_BYTES: usize = 1 << 20;
/// Names of groups after which activations are sent, so that their request stays small.
const ACTIVATED_GROUPS_MAX: usize = 4096;

/// What a load has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// Messages that it has stored.
    pub stored: u64,
    /// Messages that an earlier run has stored.
    pub present: u64,
    /// Messages that have got their state, also those of an interrupted run.
    pub activated: u64,
    /// Stored messages whose time to live was over.
    pub expired: u64,
    /// Stored messages without space for the header with their earlier id.
    pub without_origin: u64,
}

/// Creates the addresses and groups that are missing, and stores all lines.
pub async fn load(client: &SwarmMq, input: Input) -> Outcomes<Loaded> {
    let mut destinations = BTreeMap::new();
    for (address, needs) in &input.needs {
        destinations.insert(address.clone(), prepare(client, &input, address, needs).await?);
    }
    let input = Arc::new(input);
    let mut run = Run {
        client,
        input: &input,
        producer: client.producer(ProducerOptions::default().in_flight(IN_FLIGHT_MAX)),
        destinations,
        published: 0,
        in_flight: VecDeque::new(),
        in_flight_bytes: 0,
        activations: Waiting::default(),
        loaded: Loaded::default(),
        progress: Progress::start(),
    };
    let published = run.publish_all(read_in_background(input.clone())).await;
    // Also after a failure: a full backlog can drain only if its consumers get these.
    let activated = run.activate().await;
    if let Err(failure) = published.and(activated) {
        let again = "run this again with the same lines: it stores only what is missing";
        let hint = match failure.hint.as_str() {
            "" => again.to_owned(),
            first => format!("{first}; then {again}"),
        };
        return Err(Failure { hint, ..failure });
    }
    run.producer.close().await;
    Ok(run.loaded)
}

/// What decides how the messages for one address are published.
struct Destination {
    activates: bool,
    has_default_delay: bool,
    message_bytes_max: u64,
}

/// Describes `address`, which is created with `order` if it is missing.
async fn find_or_create(
    client: &SwarmMq,
    address: &Address,
    order: Order,
) -> Outcomes<AddressInfo> {
    match client.address_info(address.as_str()).await {
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => {
            client.create_address(address.as_str(), order, AddressOptions::default()).await?;
            note(format!("created {address} with order {}", order.text()));
            Ok(client.address_info(address.as_str()).await?)
        }
        found => Ok(found?),
    }
}

/// Checks that `address` takes all its lines, and creates their groups.
async fn prepare(
    client: &SwarmMq,
    input: &Input,
    address: &Address,
    needs: &Needs,
) -> Outcomes<Destination> {
    let default_order = if needs.priority_line.is_some() { Order::Key } else { Order::Total };
    let info = find_or_create(client, address, needs.order.unwrap_or(default_order)).await?;
    let name = input.name();
    if let Some(line) = needs.priority_line.filter(|_| info.order == Order::Total) {
        let message = format!(
            "line {line} of {name} has a priority, and {address} has order total; nothing was stored"
        );
        return Err(Failure::usage(message, "choose an address of order key or none with --to"));
    }
    let message_bytes_max = info.options.message_bytes_max.unwrap_or(u64::MAX);
    let (bytes, line) = needs.largest;
    if bytes as u64 > message_bytes_max {
        let message = format!(
            "line {line} of {name} has a message of {bytes} bytes, and {address} takes {message_bytes_max}; nothing was stored"
        );
        let hint = format!("raise the limit with `swarmmq address set {address} --message-bytes`");
        return Err(Failure::new(6, Code::TooLarge.text(), message, hint));
    }
    if needs.activation {
        // Rules and data format refuse this before any message waits for its activation.
        for shard in client.shards(address).await?.into_iter().take(1) {
            let none = Activations { address: address.clone(), shard, messages: Vec::new() };
            match client.admin(AdminRequest::MessageActivate(none)).await {
                // A shard has an address only after its first use.
                Ok(_) | Err(Error::Failed { code: Code::NoSuchAddress, .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    for group in needs.groups.iter().filter(|group| info.group(group.as_str()).is_none()) {
        client.create_group(address.as_str(), group.as_str(), None).await?;
        note(format!("created group {group} of {address}"));
    }
    let has_default_delay = info.options.delay.is_some_and(|delay| !delay.is_zero());
    Ok(Destination { activates: needs.activation, has_default_delay, message_bytes_max })
}

/// Parses the file on another thread, which ends when the receiver is dropped.
fn read_in_background(input: Arc<Input>) -> mpsc::Receiver<Outcomes<Vec<Entry>>> {
    let (sender, receiver) = mpsc::channel(2);
    tokio::task::spawn_blocking(move || {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        let read = input.read(|entry| {
            bytes += entry.record.bytes();
            chunk.push(entry);
            if chunk.len() < CHUNK_ENTRIES && bytes < CHUNK_BYTES {
                return Ok(());
            }
            bytes = 0;
            sender.blocking_send(Ok(std::mem::take(&mut chunk))).map_err(|_| Error::Closed.into())
        });
        // A load that has ended reports its own reason.
        let _has_ended = sender.blocking_send(read.map(|()| chunk)).is_err();
    });
    receiver
}

struct Run<'a> {
    client: &'a SwarmMq,
    input: &'a Input,
    producer: Producer,
    destinations: BTreeMap<Address, Destination>,
    published: u64,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    activations: Waiting,
    loaded: Loaded,
    progress: Progress,
}

/// A message without a receipt.
struct InFlight {
    pending: Pending,
    line: u64,
    bytes: usize,
    has_expired: bool,
    lacks_origin: bool,
    /// `None`: it needs no activation.
    state: Option<State>,
}

/// What the activation of a message gives it.
struct State {
    address: Address,
    expires_at: Option<WallTime>,
    settled_by: Vec<GroupName>,
    given_up: Option<GivenUp>,
}

/// Activations that are not sent yet.
#[derive(Default)]
struct Waiting {
    by_shard: BTreeMap<(Address, ShardId), Vec<Activation>>,
    count: usize,
    groups: usize,
}

impl Run<'_> {
    async fn publish_all(
        &mut self,
        mut chunks: mpsc::Receiver<Outcomes<Vec<Entry>>>,
    ) -> Outcomes<()> {
        while let Some(chunk) = chunks.recv().await {
            for entry in chunk? {
                while self.in_flight.len() >= IN_FLIGHT_MAX
                    || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
                {
                    self.confirm_oldest().await?;
                }
                self.publish(entry).await?;
            }
        }
        while !self.in_flight.is_empty() {
            self.confirm_oldest().await?;
        }
        assert_eq!(
            self.published, self.input.messages,
            "the reader ends early only with a failure"
        );
        Ok(())
    }

    async fn publish(&mut self, Entry { line, address, record }: Entry) -> Outcomes<()> {
        let destination = &self.destinations[&address];
        let now = now();
        let bytes = record.bytes();
        let mut delivery = delivery_of(&record, now);
        // A message that was stored before has had its delay.
        let was_stored = record.id.is_some() || record.is_restricted();
        if destination.has_default_delay && was_stored {
            delivery.due.get_or_insert(Due::After(Duration::ZERO));
        }
        let has_default_delay = destination.has_default_delay && delivery.due.is_none();
        let is_ready = !has_default_delay && !is_pending(delivery.due, now);
        let mut message = Message::new(address.as_str(), record.body);
        message.key = record.key;
        message.headers = record.headers;
        let sender = record.sender.unwrap_or_default();
        let lacks_origin = record.id.is_some_and(|id| {
            !set_origin(&mut message, &id, &sender, destination.message_bytes_max)
        });
        let mut state = None;
        if destination.activates && is_ready {
            let expires_at = record.expires_at.or(record.ttl.map(|ttl| now.plus(ttl)));
            let (settled_by, given_up) = (record.settled_by, record.given_up);
            state = Some(State { address, expires_at, settled_by, given_up });
            delivery.due = Some(UNTIL_ACTIVATED);
            delivery.ttl = None;
        }
        message.delivery = delivery;
        self.published += 1;
        let message = self.input.fingerprint.name(self.published, message);
        let pending = self.producer.enqueue(message).await.map_err(|it| self.failure(line, it))?;
        let has_expired = record.expires_at.is_some_and(|at| at <= now);
        self.in_flight.push_back(InFlight {
            pending,
            line,
            bytes,
            has_expired,
            lacks_origin,
            state,
        });
        self.in_flight_bytes += bytes;
        Ok(())
    }

    async fn confirm_oldest(&mut self) -> Outcomes<()> {
        let oldest = self.in_flight.pop_front().expect("the callers have checked it");
        self.in_flight_bytes -= oldest.bytes;
        let receipt = oldest.pending.await.map_err(|error| self.failure(oldest.line, error))?;
        if receipt.deduplicated {
            self.loaded.present += 1;
        } else {
            self.loaded.stored += 1;
            self.loaded.expired += u64::from(oldest.has_expired);
            self.loaded.without_origin += u64::from(oldest.lacks_origin);
        }
        if let Some(state) = oldest.state {
            self.add_activation(receipt, state).await?;
        }
        let (done, total) = (self.loaded.stored + self.loaded.present, self.input.messages);
        self.progress.show(done, total, || format!("{done} of {total} messages loaded"));
        Ok(())
    }

    async fn add_activation(&mut self, receipt: Receipt, state: State) -> Outcomes<()> {
        let (shard, accepted_as) = match receipt.offset {
            Some(offset) => (receipt.shard, offset),
            None => match self.client.find_message(receipt.id).await? {
                Some(found) => (found.shard, found.accepted_as),
                // An earlier run has activated it, and it was consumed.
                None => return Ok(()),
            },
        };
        let State { address, expires_at, settled_by, given_up } = state;
        let waiting = &mut self.activations;
        waiting.count += 1;
        waiting.groups += settled_by.len();
        let activation =
            Activation { id: receipt.id, accepted_as, expires_at, settled_by, given_up };
        waiting.by_shard.entry((address, shard)).or_default().push(activation);
        if waiting.count == MESSAGES_MAX || waiting.groups >= ACTIVATED_GROUPS_MAX {
            self.activate().await?;
        }
        Ok(())
    }

    async fn activate(&mut self) -> Outcomes<()> {
        for ((address, shard), messages) in std::mem::take(&mut self.activations).by_shard {
            let activations = Activations { address, shard, messages };
            match self.client.admin(AdminRequest::MessageActivate(activations)).await? {
                Some(AdminResponse::Count { messages, .. }) => self.loaded.activated += messages,
                _ => return Err(unexpected()),
            }
        }
        Ok(())
    }

    fn failure(&self, line: u64, error: Error) -> Failure {
        let failure = Failure::from(error);
        let message = format!("line {line} of {}: {}", self.input.name(), failure.message);
        Failure { message, ..failure }
    }
}
