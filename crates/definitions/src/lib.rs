//! Addresses, groups, schedules, principals and settings as a file, and the plan that gives them to
//! a cluster.
//!
//! [`Definitions`] of a file and the [`State`] of a cluster go in, and a [`Plan`] comes out. Each
//! of its steps is an ordinary command. Planning takes a time that is proportional to the number of
//! addresses and groups. Absent here: connections, files, clocks and printing.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod address_settings;
pub mod cluster_settings;
mod consequences;
mod defaults;
mod differences;
mod error;
mod file;
mod groups;
mod jobs;
mod limits;
mod options;
mod plan;
mod principals;
mod pruning;
mod schedule_table;
mod stages;
mod state;
mod step;
#[cfg(test)]
mod tests;
pub mod values;
mod wildcards;

pub use self::{
    consequences::consequences,
    error::{Cause, Error},
    file::{Definitions, Syntax},
    options::Options,
    plan::{Plan, addresses_to_read},
    schedule_table::Template,
    stages::{Chain, stages},
    state::{PresentSchedule, State},
    step::{AccessAction, AddressAction, GroupAction, ScheduleAction, ScheduleChange, Start, Step},
    wildcards::wildcards_above,
};
