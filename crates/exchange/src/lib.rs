//! The exchanges, queues and bindings of AMQP 0-9-1, as RabbitMQ has them, on a SwarmMQ cluster.
//!
//! A queue is an address with the group [`GROUP`]. Its flags and bindings are the sealed metadata
//! of that address, so they end with it. A publisher routes by its copy of all bindings, and seals
//! one message for each queue. A new binding counts for every publisher when
//! [`Connection::bind`] returns. See docs/decisions/0048-exchanges.md.
//!
//! Absent here: the layout of a message, channels and deliveries. They belong to each protocol.

// Imports point down through these layers:
// 1. `connection`, `publisher`, `withdrawal`: what an adapter calls
// 2. `host`: exchanges, and what all connections share
// 3. `watch`, `store`: definitions in the cluster
// 4. `routes`, `topics`, `definition`, `names`, `error`: pure
mod connection;
mod definition;
mod error;
mod host;
mod names;
mod publisher;
mod random;
mod routes;
mod store;
mod topics;
mod watch;
mod withdrawal;

pub use self::{
    connection::{Connection, Counts, DeleteIf},
    definition::{DeadLetterTarget, ExchangeKind, ExchangeOptions, QueueOptions, Table, Value},
    error::{Error, Refusal},
    host::VirtualHost,
    publisher::{Confirmation, OrderedPublisher, Publication},
    withdrawal::Withdrawn,
};

/// The group of each queue's address.
pub const GROUP: &str = "default";
