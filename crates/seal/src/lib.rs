//! End-to-end encryption of messages, and the keys for it. The format is described in
//! `docs/design/sealing.md`.
//!
//! A [`MasterKey`] signs rosters. A [`ClientKeyring`] is the identity of one principal, and opens
//! its [`Keys`] in a roster. With those a [`Sealer`] encrypts the messages of one producer session,
//! and an [`Opener`] decrypts messages for one receiver.
//!
//! No crate that a node runs may depend on this one. The crate graph thereby proves that nodes
//! cannot decrypt messages.
//!
//! Not here: clocks, random number generators and sockets. Callers pass time and randomness in.

pub mod attachment;
mod compression;
mod derive;
mod grantees;
#[cfg(test)]
mod job_tests;
mod key_file;
mod key_schedule;
mod keyring;
mod keys;
#[cfg(feature = "planted-bugs")]
mod loot;
mod master_key;
mod master_secrets;
mod node_keyring;
#[cfg(test)]
mod nonce_hunt;
mod plaintext;
mod readers;
mod seal;
mod tick;
#[cfg(test)]
mod vectors;
#[cfg(test)]
mod vectors_of_scheme_2;
mod wrap;

pub use key_file::{FieldError, KeyringError, LoadError};
pub use key_schedule::KeyLimits;
pub use keyring::{CA_BYTES_MAX, ClientCertificate, ClientKeyring, Identity, Trust};
pub use keys::{Keys, KeysError};
#[cfg(feature = "planted-bugs")]
pub use loot::Loot;
#[cfg(feature = "planted-bugs")]
pub use master_key::KeyBug;
pub use master_key::{ClusterKeys, MasterKey, RosterError, Rotation, Space};
pub use node_keyring::{NodeKey, NodeKeyring, StepError};
pub use plaintext::{ContentError, Opened, Origin, UserHeader};
pub use readers::new_reader_prefixes;
pub use seal::{Draft, OpenError, Opener, SealError, Sealer, check_content};
