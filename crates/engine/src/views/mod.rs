//! Figures about addresses, groups and tables, read from the shards of this node.
//!
//! Leaders compute them for operators' requests, and reports for metrics and problems.

pub(crate) mod addresses;
pub(crate) mod backlog;
pub(crate) mod backup;
pub(crate) mod keys;
pub(crate) mod tables;
