//! A local cluster: separate processes of this program on one machine, without a supervisor.
//!
//! Its directory has `cluster.json`, which lists the nodes, and all keys and data. Absent here:
//! arguments, and results on standard output.

mod creation;
mod directory;
pub mod front_end;
mod health;
mod lifecycle;
mod pids;
mod ports;
mod process;
mod readiness;
mod roles;
mod sandbox;
mod system;
mod temporary;

pub use self::{
    creation::{Backup, Make, TrustedKeys},
    directory::{CLUSTER, Cluster, FrontEnd, LOCAL, Node},
    health::misfits_of,
    lifecycle::{add, down, forget, kill, signal_node, start, stop, up},
    roles::{RolesOf, parse_roles, parse_roles_of},
    sandbox::Sandbox,
    temporary::Temporary,
};
