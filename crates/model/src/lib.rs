//! The reference model: what a queue may do, and a checker of what a real one did.
//!
//! [`queue`] is the specification, a sequential program without shards, replicas or connections.
//! `shares` adds which of several messages is next.
//! A driver records a [`History`] of what clients and operators requested and were told, in the
//! simulator or beside real processes. [`check`] accepts it if the specification can explain it.
//! [`jobs`] has the rules of follow-ups, records, batches and schedules, with a history of its own.
//! This crate shares no code with the product (docs/design/promises.md).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod checker;
mod followers;
pub mod history;
pub mod jobs;
pub mod queue;
mod search;
mod shares;
#[cfg(test)]
mod tests;

pub use self::{
    checker::{Violation, check},
    history::History,
};
