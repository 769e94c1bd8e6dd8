//! What the tools of an operator share: the commands, the console and the local cluster.
//!
//! It has failures with their next step, the files of keys and certificates, changes of the roster,
//! and restores. Absent here: arguments, and results on standard output. Warnings and progress go
//! to standard error, through [`notes`].

pub mod addresses;
mod backup_reasons;
pub mod certificates;
pub mod failure;
pub mod jobs;
pub mod keyrings;
pub mod listener;
pub mod master_key;
pub mod notes;
mod overlaps;
pub mod placement;
pub mod progress;
pub mod random;
pub mod reasons;
pub mod restored_cluster;
pub mod roster;
pub mod runtime;
pub mod templates;
pub mod time;
