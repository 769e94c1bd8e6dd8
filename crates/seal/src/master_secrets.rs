//! The secrets of the master key and of those that it has replaced, and what follows from them.
//!
//! A roster has each replaced secret encrypted under the next. So the latest master key derives the
//! routing key and the epochs of all earlier ones, and no earlier one derives its epochs.

use swarmmq_admin::key_scheme::Handover;
use swarmmq_protocol::{id::KeyId, limits::TAG_BYTES};

use crate::derive::{Secret, SessionKey, expand};

/// A master key wraps only one secret, that of the key before it.
const NONCE: [u8; 12] = [0; 12];

fn wrapping_key(master: &Secret) -> SessionKey {
    SessionKey::of(&expand(b"swarmmq/handover/v1", master, &[]))
}

/// Encrypts the secret of the `previous` master key under that of the `next`.
pub(crate) fn wrap(previous: &Secret, next: &Secret) -> [u8; 32 + TAG_BYTES] {
    let mut sealed = [0; 32 + TAG_BYTES];
    let (text, tag) = sealed.split_at_mut(32);
    text.copy_from_slice(previous.bytes());
    tag.copy_from_slice(&wrapping_key(next).seal(NONCE, &[], text));
    sealed
}

fn unwrap(sealed: &[u8], next: &Secret) -> Option<Secret> {
    let (text, tag) = sealed.split_at(32);
    let mut is_open = false;
    let previous = Secret::filled(|out| {
        out.copy_from_slice(text);
        is_open = wrapping_key(next).open(NONCE, &[], tag, out).is_ok();
    });
    is_open.then_some(previous)
}

/// Each secret with the first version of the roster that it has signed, the latest first.
pub(crate) struct MasterSecrets(Vec<(u64, Secret)>);

impl MasterSecrets {
    /// `None`: `latest` does not open the `handovers`.
    pub(crate) fn open(latest: &Secret, handovers: &[Handover]) -> Option<Self> {
        let mut all = Vec::new();
        let mut secret = latest.clone();
        for handover in handovers.iter().rev() {
            let previous = unwrap(&handover.sealed, &secret)?;
            all.push((handover.version, secret));
            secret = previous;
        }
        all.push((0, secret));
        Some(Self(all))
    }

    /// The secrets of the replaced keys, the latest first.
    pub(crate) fn replaced(self) -> impl Iterator<Item = Secret> {
        self.0.into_iter().skip(1).map(|(_, secret)| secret)
    }

    /// Forgets all but the first, which then derives every epoch.
    pub(crate) fn keep_first(&mut self) {
        self.0.retain(|(version, _)| *version == 0);
    }

    /// The routing key at `*`. It never changes.
    pub(crate) fn routing_key(&self) -> Secret {
        let (_, first) = self.0.last().expect("there is a first one");
        expand(b"swarmmq/routing/v1", first, &[])
    }

    /// The key of an epoch at `*`.
    pub(crate) fn epoch_key(&self, id: KeyId, sender: &str) -> Secret {
        self.derive(b"swarmmq/epoch/v1", id, sender)
    }

    /// The private key that opens replies under an epoch.
    pub(crate) fn reply_key(&self, id: KeyId, sender: &str) -> Secret {
        self.derive(b"swarmmq/reply-key/v1", id, sender)
    }

    fn derive(&self, label: &[u8], id: KeyId, sender: &str) -> Secret {
        let found = self.0.iter().find(|(version, _)| *version <= id.version());
        let (_, secret) = found.expect("the first one has version 0");
        expand(label, secret, &[&id.0.to_be_bytes(), sender.as_bytes()])
    }
}
