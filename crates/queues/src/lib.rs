//! The machine of a shard: messages, groups, leases, pauses and deduplication.
//!
//! [`state::State::apply`] takes one [event](event::Event), changes the state, and returns the
//! [facts](fact::Fact) of what it did. It reads nothing else, so all replicas and every restart get
//! the same result. Absent here: consensus, the log, nodes, clocks and payloads.
//!
//! The modules are layers, and each knows only those before it:
//! 1. values: [`message`], [`lease`], [`settings`], [`clock`], and what they consist of
//! 2. tables: the [`index`] of messages, [`producers`], [`dedup_keys`], [`jobs`]
//! 3. a [`group`]: what it wants, who holds it, and what comes next
//! 4. a [`queue`]: the messages and groups of one address; the `recent_acks` of all
//! 5. [`event`] and [`fact`], and the [`state`] that leads from one to the other
//! 6. its bytes: [`snapshot`]

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod bug;
pub mod clock;
pub mod dedup_keys;
pub mod event;
pub mod fact;
pub mod group;
pub mod index;
pub mod job_details;
pub mod job_event;
pub mod jobs;
pub mod lease;
pub mod lease_map;
pub mod message;
pub mod moves;
pub mod outcome;
pub mod owner;
pub mod payload;
pub mod producers;
pub mod queue;
mod recent_acks;
pub mod relay;
pub mod settings;
pub mod share;
pub mod snapshot;
pub mod state;
pub mod tally;
pub mod usage;
