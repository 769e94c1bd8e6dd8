//! What a program can see of the keyring of its client.

use swarmmq_protocol::id::KeyId;

use crate::Error;

/// State of a client's keyring, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyringState {
    /// Version of the roster whose keys the client uses. 0: none has arrived yet.
    pub roster: u64,
    /// Number of times that the keyring was replaced since the client was created.
    pub replaced: u64,
    /// Why the client could not use the latest keyring file, or the latest keys that a node has
    /// sent. It keeps using the previous ones.
    pub problem: Option<String>,
    /// Messages reported as [`Error::Open`] by consumers that turn them into dead letters.
    pub undecryptable: u64,
    /// Keys that received messages need, and that have not arrived. Those messages wait.
    pub missing: Vec<KeyId>,
    /// Why the cluster rejects this client, which it accepted before: its principal was disabled or
    /// removed, or its key was replaced. The client keeps trying, and takes a new keyring from
    /// its file.
    pub rejected: Option<Error>,
}

impl KeyringState {
    /// The state of two tasks together. Keys are replaced only when both have the new ones.
    pub(crate) fn merge(self, other: Self) -> Self {
        let (mut older, newer) =
            if other.replaced < self.replaced { (other, self) } else { (self, other) };
        older.roster = older.roster.min(newer.roster);
        older.undecryptable += newer.undecryptable;
        older.missing.extend(newer.missing);
        older.missing.sort_unstable();
        older.missing.dedup();
        older.problem = older.problem.or(newer.problem);
        older.rejected = older.rejected.or(newer.rejected);
        older
    }
}
