//! End-to-end encryption of messages, and the keyring files with the keys. The format is described
//! in `docs/design/sealing.md`.
//!
//! A [`Sealer`] encrypts the messages of one producer session, an [`Opener`] decrypts messages for
//! one receiver. Both take their keys from a [`ClientKeyring`].
//!
//! No crate that a node runs may depend on this one. The crate graph thereby proves that nodes
//! cannot decrypt messages.
//!
//! Not here: clocks, random number generators and sockets. Callers pass time and randomness in.

mod compression;
mod derive;
mod key_schedule;
mod keyring;
mod lifecycle;
mod node_keyring;
#[cfg(test)]
mod nonce_hunt;
mod plaintext;
mod seal;
#[cfg(test)]
mod vectors;

pub use key_schedule::KeyLimits;
pub use keyring::{
    CA_BYTES_MAX, ClientCertificate, ClientKeyring, FieldError, KeyringError, LoadError,
    PAYLOAD_KEYS_MAX, Trust,
};
pub use lifecycle::{ChangeError, Imported, KeyState, PayloadKeyInfo};
pub use node_keyring::{NodeKey, NodeKeyring, StepError};
pub use plaintext::{ContentError, Opened, UserHeader};
pub use seal::{Draft, OpenError, Opener, SealError, Sealer};
