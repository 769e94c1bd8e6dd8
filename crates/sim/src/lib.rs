//! Deterministic simulator: a whole cluster with its disks, clients and network in one thread and
//! in virtual time, with faults and checkers.
//!
//! All random choices of a run follow from one seed: what clients do, what fails and when, how long
//! everything takes. The code under test is the product's own: `engine` for the nodes, `protocol`
//! and `seal` for the clients. Not here: real time, real files, real sockets.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod checker;
mod client;
mod clock;
pub mod dishonest;
mod disk;
pub mod greed;
pub mod history;
pub mod plan;
mod rng;
pub mod run;
pub mod scenario;
mod swarm;
mod trace;
