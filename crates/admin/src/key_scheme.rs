//! What key scheme 2 adds to a roster: keys for replies, and the replacements of the master key.
//!
//! Release 0.2.0 cannot read such a roster. See docs/decisions/0051-key-scheme-2.md.

use std::collections::BTreeMap;

use swarmmq_codec::record;
use swarmmq_protocol::{
    id::KeyId,
    key_pair::{PrivateKey, PublicKey, SIGNATURE_BYTES},
    limits::PRINCIPALS_MAX,
    mac::sha256,
};

/// Times that the master key can be replaced. Every client gets all handovers with its keys.
pub const HANDOVERS_MAX: usize = 256;

const HANDOVER_LABEL: &str = "swarmmq/handover/v1";

record! {
    /// The part of an [`Edition`](crate::roster::Edition) that only key scheme 2 has.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Scheme {
        /// The first version with this scheme. Epochs from before have no reply keys.
        pub since: u64,
        /// The public reply key of each current epoch, by its [`requester`].
        pub reply_keys: BTreeMap<[u8; 16], [u8; 32]> [max PRINCIPALS_MAX + 1],
        /// The replacements of the master key, the earliest first.
        pub handovers: Vec<Handover> [max HANDOVERS_MAX],
    }
}

/// Stands for an epoch together with its sender. A forged grant therefore cannot make a responder
/// seal for another principal.
pub fn requester(id: KeyId, sender: &str) -> [u8; 16] {
    let hash = sha256(&[b"swarmmq/requester/v1", &id.0.to_be_bytes(), sender.as_bytes()]);
    *hash.first_chunk().expect("16 of 32 bytes")
}

record! {
    /// One master key names the next.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Handover {
        /// The first version that `next` has signed. It derives the epochs from there on.
        pub version: u64,
        /// The replaced master key.
        pub previous: PublicKey,
        /// The one that has replaced it.
        pub next: PublicKey,
        /// The secret of `previous` under that of `next`, and the tag.
        pub sealed: [u8; 48],
        signature: [u8; SIGNATURE_BYTES],
    }
}

impl Handover {
    /// The handover from `previous` to `next`.
    pub fn signed(previous: &PrivateKey, next: PublicKey, version: u64, sealed: [u8; 48]) -> Self {
        let signature = previous.sign(HANDOVER_LABEL, &[&version.to_be_bytes(), &next.to_bytes()]);
        Self { version, previous: previous.public(), next, sealed, signature }
    }

    fn is_authentic(&self) -> bool {
        let parts = [&self.version.to_be_bytes()[..], &self.next.to_bytes()];
        self.previous.verify(HANDOVER_LABEL, &parts, &self.signature)
    }
}

/// The master key after all `handovers`, for one who trusts the master key `trusted`. `None`: they
/// do not lead there from that. Cost: 50 us for each handover since `trusted`.
pub fn latest_master(handovers: &[Handover], trusted: &PublicKey) -> Option<PublicKey> {
    let mut master = *trusted;
    for handover in handovers.iter().skip_while(|handover| handover.previous != *trusted) {
        if handover.previous != master || !handover.is_authentic() {
            return None;
        }
        master = handover.next;
    }
    handovers.last().is_none_or(|last| last.next == master).then_some(master)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> PublicKey {
        PrivateKey::new([byte; 32]).public()
    }

    fn handover(previous: u8, next: u8) -> Handover {
        Handover::signed(&PrivateKey::new([previous; 32]), key(next), 2, [0; 48])
    }

    #[test]
    fn trust_passes_only_along_signed_handovers() {
        let chain = [handover(1, 2), handover(2, 3)];
        let redirected = [handover(1, 2), Handover { next: key(9), ..handover(2, 3) }];

        assert!((1..=3).all(|trusted| latest_master(&chain, &key(trusted)) == Some(key(3))));
        assert_eq!(latest_master(&chain, &key(9)), None);
        assert_eq!(latest_master(&redirected, &key(1)), None);
        assert_eq!(latest_master(&[handover(1, 2), handover(8, 9)], &key(1)), None);
        assert_eq!(latest_master(&[handover(1, 9)], &key(2)), None, "a stolen earlier key");
    }
}
