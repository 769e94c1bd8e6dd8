//! The state machine of a shard: messages, groups, leases, pauses and deduplication.
//!
//! [`state::State::apply`] is its only writer, and reads only the state and one event. How events
//! are replicated and stored is in [`crate::replica`].

pub mod clock;
pub mod consumer_group;
mod dead_letters;
pub mod dedup;
pub mod dedup_keys;
pub mod event;
pub mod fact;
pub mod index;
pub(crate) mod leases;
pub mod line;
pub mod message;
pub mod moves;
mod planted;
pub mod queue;
pub mod receipts;
pub mod set;
pub mod snapshot;
pub mod state;
pub mod tally;
pub mod timing;
pub mod usage;
