//! The option that says which principals a restored cluster admits.

use clap::Args;

/// Whom a restored cluster admits.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Principals {
    /// For a lost master key: admit the principals of the backup at once, also those that were
    /// revoked since, and keep its keys [default: only the master key, until `access rotate`]
    #[arg(long)]
    pub(crate) keep_principals: bool,
}
