//! What a program can see of the keyring of its client.

use swarmmq_protocol::id::KeyId;
use swarmmq_seal::PayloadKeyInfo;

use crate::Error;
#[cfg(doc)]
use crate::SubscribeOptions;

/// State of a client's keyring, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyringState {
    /// Payload key that currently encrypts.
    pub sealing_key: KeyId,
    /// All payload keys of the keyring, lowest id first.
    pub keys: Vec<PayloadKeyInfo>,
    /// Number of key replacements since the client was created.
    pub replaced: u64,
    /// Why the last check could not use the keyring file. The client keeps using the previous keys.
    pub problem: Option<String>,
    /// Messages reported as [`Error::Open`] by consumers that turn them into dead letters.
    pub undecryptable: u64,
    /// Payload keys that received messages need and the keyring lacks. Consumers wait for them for
    /// [`SubscribeOptions::key_patience`].
    pub missing: Vec<KeyId>,
    /// Why the cluster rejects this client, which it accepted before: its principal was disabled or
    /// removed, or its token was replaced. The client keeps trying, and takes a new keyring from
    /// its file.
    pub rejected: Option<Error>,
}

impl KeyringState {
    /// The state of two tasks together. Keys are replaced only when both have the new ones.
    pub(crate) fn merge(self, other: Self) -> Self {
        let (mut older, newer) =
            if other.replaced < self.replaced { (other, self) } else { (self, other) };
        older.undecryptable += newer.undecryptable;
        older.missing.extend(newer.missing);
        older.missing.sort_unstable();
        older.missing.dedup();
        older.problem = older.problem.or(newer.problem);
        older.rejected = older.rejected.or(newer.rejected);
        older
    }
}
