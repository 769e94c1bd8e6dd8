//! What a plan needs beside the file and the state of the cluster.

use std::path::Path;

use swarmmq_protocol::frame::StartAt;

/// How to plan.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// Whether to remove what the file does not name.
    pub prune: bool,
    /// The directory for the keyrings of new principals.
    pub keyrings: Option<&'a Path>,
    /// Reads the `from` of a group. A time such as `-1h` needs a clock, which the caller has.
    pub parse_start: fn(&str) -> Result<StartAt, String>,
}
