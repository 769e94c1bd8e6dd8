//! Client library of SwarmMQ: publish and consume messages with end-to-end encryption.
//!
//! The client encrypts messages before it sends them and decrypts them after it receives them.
//! [`Producer::send`] returns when the message is durable; retries are stored only once.
//! [`Received::ack`] returns an error if the lease was lost. The client reconnects by itself and
//! repeats unanswered requests with the same bytes. Every call ends with its result, or at its
//! deadline with an [`Error`]. The error says whether the operation may have taken effect.
//!
//! ```
//! use swarmmq_client::{Message, ProducerOptions, SubscribeOptions};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), swarmmq_client::Error> {
//! # let cluster = swarmmq_testing::TestCluster::start().await;
//! # let (client, stop) = (cluster.connect().await, cluster.settled("shop.orders"));
//! // let client = SwarmMq::from_env().await?;
//! let producer = client.producer(ProducerOptions::default());
//! let receipt = producer.send(Message::new("shop.orders", "two apples").key("anna")).await?;
//! println!("stored as {}", receipt.id);
//!
//! let consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
//! let worker = consumer.run(16, async |job| {
//!     println!("{}", std::str::from_utf8(&job.body)?);
//!     Ok(()) // Acknowledges. After an error or a panic the message is retried.
//! });
//! worker.until(stop).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | to | start at |
//! | --- | --- |
//! | connect | [`SwarmMq::connect`], [`SwarmMq::from_env`], [`SwarmMq::connection_events`] |
//! | publish | [`Producer`], [`Message`] |
//! | consume | [`Consumer::run`]; by hand [`Consumer`]; without a subscription [`Puller`] |
//! | consume several addresses | [`SwarmMq::subscribe_all`] |
//! | chain jobs, keep results, run batches and schedules | [`Job::send`], [`Job::step`], [`SwarmMq::job`], [`Producer::batch`], [`SwarmMq::set_schedule`] |
//! | request and reply | [`SwarmMq::request`], [`Producer::reply`] |
//! | administrate | [`SwarmMq::create_address`], [`SwarmMq::address_info`], [`SwarmMq::redrive`] |
//! | test | `TestCluster` of the crate `swarmmq-testing`, on which these examples run |
//!
//! **Features.** `json`: bodies as JSON. `opentelemetry`: carries trace contexts in messages.
//! `schedule`: messages that recur while a process sends them.
//!
//! **Requirements.** A tokio runtime with I/O and time enabled. One [`SwarmMq`] is one task with
//! one gateway connection, to any node. Under load it also opens direct connections to shard
//! leaders. All handles made from a [`SwarmMq`] share these connections and keep them open. They
//! can be used from any task. [`Options::tasks`] makes a client use more processors.
//!
//! **Limits.** A producer has at most [`ProducerOptions::in_flight`] unanswered messages; then it
//! waits. A consumer holds at most [`SubscribeOptions::credit_messages`] messages.
//!
//! **Cancel safety.** Dropping a future of this crate never loses a message and never blocks. An
//! operation that was already handed over continues; only its result is lost. Each method documents
//! the details.
//!
//! The `examples` folder of this crate has programs that run against `swarmmq dev up --nodes 1`.
//! `docs/guides/rust-client.md` is a short guide.

// Imports point down through these layers, which `cargo x tidy` checks file by file:
// 1. what is built on a client: `administration`, `peek`, `pull`, `replies`, `worker` and others
// 2. `client` and its `tasks`
// 3. side by side, the handles `producer`, `consumer` and `received`, and the `driver`
// 4. `commands`, which the handles send to the driver, and `connection`
// 5. plain values: `message`, `error`, the options
mod administration;
mod attempt;
mod batch;
mod browse;
mod client;
mod clock;
mod cluster_schedules;
mod commands;
mod completion;
mod connection;
mod consumer;
mod control;
mod dead_letters;
mod death;
mod driver;
mod error;
mod events;
mod handover;
mod held_messages;
mod hidden;
mod inventory;
mod jobs;
#[cfg(feature = "json")]
mod json;
mod keyring_state;
mod lease;
mod link;
mod message;
mod names;
mod options;
mod outbox;
mod peek;
mod producer;
mod producer_options;
mod pull;
mod random;
mod received;
mod records;
mod refusals;
mod replies;
mod requesters;
mod returned_keys;
#[cfg(feature = "schedule")]
mod schedule;
#[doc(hidden)]
pub mod socket;
mod spans;
mod subscribe_options;
mod subscribing;
mod tasks;
mod wildcards;
mod worker;

pub use bytes::Bytes;
pub use swarmmq_admin::{
    self as admin, access,
    address::Metadata,
    dead_letter::{DeadLetterFilter, DeadLetterInfo},
    group::{self, Lifetime},
    job::{
        AddressJobs, BatchInfo, BatchState, FailedAttempt, JobState, RecordInfo, ScheduleInfo,
        ScheduleRules, ScheduleState,
    },
    message::{GroupProgress, ListedMessage, MessageState, StoredMessage},
    request::AdminRequest,
    response::AdminResponse,
    status::ClusterState,
};
pub use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    error::{Code, Outcome},
    frame::{LeaseReceipt, ReceiptError, StartAt},
    id::{
        Address, ClusterId, GroupName, KeyId, MessageId, NameError, Offset, ProducerName, PullId,
        ShardId, Zone,
    },
    job::{BatchId, JobOptions},
    key_pair::PublicKey,
    order::Order,
    policy::Policy,
    position::{self, Position, PositionError},
    time::{WallTime, parse_rfc3339, rfc3339},
};
#[doc(hidden)]
pub use swarmmq_protocol::{job::keep_seconds, time::parse_duration};
pub use swarmmq_seal::{
    ClientKeyring, KeyLimits, KeyringError, Keys, LoadError, OpenError, Origin, SealError, Trust,
};
pub use swarmmq_session::worker::{CancelCause, JobId, Settlement, WorkerConfig};
pub use swarmmq_tls::TlsError;

#[cfg(feature = "schedule")]
pub use self::schedule::{Schedule, Tick};
pub use self::{
    administration::{AddressInfo, AddressOptions, ClusterStatus, Deletion, GroupInfo, Problem},
    batch::JobBatch,
    browse::{Browsed, Cursor},
    client::SwarmMq,
    cluster_schedules::NewSchedule,
    consumer::Consumer,
    control::{Cancellation, RunOutcome, Selector},
    dead_letters::{DeadLetter, DeadLetters, Moving, Redriven},
    death::{DeathToken, DeathTokenError},
    error::{Error, SendError, SettleError},
    events::{ConnectionEvents, ConnectionState},
    held_messages::{BATCH_HEADER, Callbacks},
    jobs::{JobEvent, Jobs},
    keyring_state::KeyringState,
    lease::Lease,
    message::{Leased, Message, Receipt, Seen},
    options::Options,
    peek::Peeking,
    producer::{Pending, Producer},
    producer_options::ProducerOptions,
    pull::{Puller, ReceiptStatus},
    received::{PendingAck, Received},
    records::{JobHandle, JobRecord},
    replies::ReplyTo,
    requesters::Reply,
    subscribe_options::{SubscribeOptions, Unopened},
    worker::{Job, JobError, Worker, stop_signal},
};
use self::{
    names::{parse_address, parse_group},
    random::random,
};
