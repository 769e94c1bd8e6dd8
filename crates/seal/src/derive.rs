//! Derives keys along an address and for a session, and caches those of sessions.
//!
//! ```text
//! secret of a key epoch --segment--> ... --segment--> address key
//! address key --salt, address, producer, epoch, renewal--> session key
//! ```
//!
//! All steps are HKDF-SHA256. A session key belongs to one salt, so two sessions never share their
//! nonces. It also belongs to one renewal, so a session can change its key without starting again.

use std::{collections::BTreeMap, fmt, hint::black_box};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey},
    error::Unspecified,
    hkdf::{self, HKDF_SHA256},
};
use swarmmq_admin::access::Pattern;
use swarmmq_protocol::{
    codec::{BytesMut, DecodeError, Field, Reader},
    id::{KeyId, KeyRenewal, ProducerEpoch, ProducerId, Salt},
    limits::{ADDRESS_BYTES_MAX, TAG_BYTES},
};
use zeroize::Zeroize;

/// A secret of 256 bits. Every copy is overwritten when it is dropped. It is stored on the heap, so
/// that moving it leaves no copy behind.
#[derive(Clone)]
pub(crate) struct Secret(Box<[u8; 32]>);

impl Secret {
    /// Secret that `fill` writes in place.
    pub(crate) fn filled(fill: impl FnOnce(&mut [u8; 32])) -> Self {
        let mut secret = Self(Box::new([0; 32]));
        fill(&mut secret.0);
        secret
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl Field for Secret {
    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array().map(|bytes| Self(Box::new(bytes)))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Identifies a session key: the producer session and the number of its key renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) producer: ProducerId,
    pub(crate) epoch: ProducerEpoch,
    pub(crate) salt: Salt,
    pub(crate) renewal: KeyRenewal,
}

/// The key of `address` or of a longer prefix, from `key` of `prefix`. `None`: it is not below
/// that. Cost: 0.5 us for each further segment.
pub(crate) fn key_at((prefix, key): (&Pattern, &Secret), address: &str) -> Option<Secret> {
    let rest = match prefix {
        _ if prefix.as_str() == address => "",
        Pattern::All => address,
        Pattern::Under(above) => address.strip_prefix(above.as_str())?.strip_prefix('.')?,
    };
    let below = |key: Secret, segment: &str| expand(SEGMENT_SALT, &key, &[segment.as_bytes()]);
    Some(rest.split_terminator('.').fold(key.clone(), below))
}

const SEGMENT_SALT: &[u8] = b"swarmmq/segment/v1";

/// The address key of replies: from the key at their service, and from the secret that the session
/// of the responder shares with the reply key of the requester.
pub(crate) fn reply_secret(at_service: &Secret, shared: &[u8; 32]) -> Secret {
    expand(shared, at_service, &[b"swarmmq/reply/v1"])
}

/// Derives the bytes of a session key. Cost: about 0.5 us.
pub(crate) fn session_secret(address_key: &Secret, address: &str, session: &Session) -> Secret {
    let address_len = u8::try_from(address.len()).expect("an address has at most 255 bytes");
    let producer = session.producer.0.to_be_bytes();
    let epoch = session.epoch.0.to_be_bytes();
    let renewal = session.renewal.0.to_be_bytes();
    let label = b"swarmmq/session/v1";
    let info = [label, &[address_len][..], address.as_bytes(), &producer, &epoch, &renewal];
    expand(&session.salt.0, address_key, &info)
}

/// HKDF-SHA256, with the concatenated `info`.
pub(crate) fn expand(salt: &[u8], secret: &Secret, info: &[&[u8]]) -> Secret {
    Secret::filled(|out| {
        hkdf::Salt::new(HKDF_SHA256, salt)
            .extract(secret.bytes())
            .expand(info, HKDF_SHA256)
            .and_then(|okm| okm.fill(out))
            .expect("32 bytes are one block of HKDF-SHA256");
    })
}

/// Session key, prepared for AES-256-GCM. It is overwritten when dropped, and stored on the heap,
/// so that moving it leaves no copy behind.
pub(crate) struct SessionKey(Box<LessSafeKey>);

impl SessionKey {
    /// Derives the key of `session` for `address`. Cost: about 0.7 us.
    pub(crate) fn derive(address_key: &Secret, address: &str, session: &Session) -> Self {
        Self::of(&session_secret(address_key, address, session))
    }

    /// The key with these bytes.
    pub(crate) fn of(secret: &Secret) -> Self {
        Self(Box::new(expanded(secret.bytes())))
    }

    /// Encrypts `text` in place and returns the tag. The caller ensures that `nonce` was never used
    /// with this key.
    pub(crate) fn seal(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        text: &mut [u8],
    ) -> [u8; TAG_BYTES] {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(associated), text)
            .expect("a plaintext is far below the 64 GiB of one nonce");
        tag.as_ref().try_into().expect("a GCM tag has 16 bytes")
    }

    /// Decrypts `text` in place. After an error the caller must not release it.
    pub(crate) fn open(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        tag: &[u8],
        text: &mut [u8],
    ) -> Result<(), Unspecified> {
        let (nonce, tag) = (Nonce::assume_unique_for_key(nonce), Tag::try_from(tag)?);
        self.0.open_in_place_separate_tag(nonce, Aad::from(associated), tag, text, 0..).map(|_| ())
    }
}

impl Drop for SessionKey {
    fn drop(&mut self) {
        // `ring` does not overwrite keys when they are dropped. Writing another key to the same
        // place does, and `black_box` keeps the compiler from removing that write.
        *self.0 = expanded(&[0; 32]);
        black_box(&self.0);
    }
}

fn expanded(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("an AES-256 key has 32 bytes"))
}

/// Most sessions in one generation of [`SessionKeys`]. There are two generations, which take
/// about 2 MiB in total.
const GENERATION_SESSIONS_MAX: usize = 1024;

/// Cache of session keys: at least the 1,024 most recently used, at most 2,048.
///
/// Keys in use move to the young generation. When that is full, it becomes the old one, and the
/// previous old one is dropped. An eviction therefore needs no search, and a single pass over many
/// sessions does not evict keys in constant use.
#[derive(Default)]
pub(crate) struct SessionKeys {
    young: BTreeMap<Box<[u8]>, SessionKey>,
    old: BTreeMap<Box<[u8]>, SessionKey>,
}

impl SessionKeys {
    /// Key with this name, if it is cached.
    pub(crate) fn find(&mut self, name: &[u8]) -> Option<&SessionKey> {
        if let Some((name, key)) = self.old.remove_entry(name) {
            self.insert(name, key);
        }
        self.young.get(name)
    }

    /// Removes all keys.
    pub(crate) fn clear(&mut self) {
        self.young.clear();
        self.old.clear();
    }

    /// Caches `key` under `name`.
    pub(crate) fn insert(&mut self, name: Box<[u8]>, key: SessionKey) {
        if self.young.len() >= GENERATION_SESSIONS_MAX && !self.young.contains_key(&name) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(name, key);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }
}

/// Cache name of a session key, built without an allocation.
pub(crate) struct SessionName {
    bytes: [u8; SESSION_NAME_BYTES_MAX],
    len: usize,
}

const SESSION_NAME_BYTES_MAX: usize = 16 + 8 + 32 + 4 + 8 + ADDRESS_BYTES_MAX;

impl SessionName {
    pub(crate) fn new(key_id: KeyId, address: &str, session: &Session) -> Self {
        let mut name = Self { bytes: [0; SESSION_NAME_BYTES_MAX], len: 0 };
        // Every part except the address has a fixed length, so two different sessions never have
        // the same name.
        name.push(&session.producer.0.to_be_bytes());
        name.push(&session.epoch.0.to_be_bytes());
        name.push(&session.salt.0);
        name.push(&session.renewal.0.to_be_bytes());
        name.push(&key_id.0.to_be_bytes());
        name.push(address.as_bytes());
        name
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn push(&mut self, part: &[u8]) {
        self.bytes[self.len..self.len + part.len()].copy_from_slice(part);
        self.len += part.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(byte: u8) -> Secret {
        Secret::filled(|out| out.fill(byte))
    }

    fn session(producer: u128, epoch: u64, salt: u8) -> Session {
        let (producer, epoch) = (ProducerId(producer), ProducerEpoch(epoch));
        Session { producer, epoch, salt: Salt([salt; 32]), renewal: KeyRenewal(0) }
    }

    fn renewed(renewal: u32) -> Session {
        Session { renewal: KeyRenewal(renewal), ..session(1, 1, 1) }
    }

    #[test]
    fn every_part_of_a_session_affects_its_key() {
        let of = |payload: u8, address: &str, session: Session| {
            *session_secret(&secret(payload), address, &session).bytes()
        };
        let keys = [
            of(1, "a.b", session(1, 1, 1)),
            of(2, "a.b", session(1, 1, 1)),
            of(1, "a.c", session(1, 1, 1)),
            of(1, "a.b", session(2, 1, 1)),
            of(1, "a.b", session(1, 2, 1)),
            of(1, "a.b", session(1, 1, 2)),
            of(1, "a.b", renewed(1)),
            of(1, "a.b", renewed(2)),
            of(2, "a.b", renewed(1)),
            of(1, "a.c", renewed(1)),
        ];
        for (i, key) in keys.iter().enumerate() {
            assert!(!keys[..i].contains(key), "case {i} repeats a key");
        }
    }

    #[test]
    fn the_key_of_a_prefix_gives_those_below_it_and_no_others() {
        let (all, shop) = (secret(1), Pattern::parse("shop").unwrap());
        let of_shop = key_at((&Pattern::All, &all), "shop").unwrap();
        let bytes = |from, address| key_at(from, address).map(|key| *key.bytes());
        for below in ["shop", "shop.a", "shop.a.b"] {
            assert_eq!(bytes((&shop, &of_shop), below), bytes((&Pattern::All, &all), below));
        }
        assert!(
            ["*", "shopping", "a.shop"].iter().all(|it| bytes((&shop, &of_shop), it).is_none())
        );
        assert_ne!(bytes((&shop, &of_shop), "shop.a.b"), bytes((&shop, &of_shop), "shop.ab"));
    }

    #[test]
    fn the_session_cache_is_bounded_and_keeps_keys_in_use() {
        let mut keys = SessionKeys::default();
        let name = |i: u64| Box::from(i.to_be_bytes());
        let key = || SessionKey::derive(&secret(1), "a", &session(1, 1, 1));
        for i in 0..5_000 {
            keys.insert(name(i), key());
            assert!(keys.find(&name(0)).is_some(), "the session in use was dropped after {i}");
            assert!(keys.len() <= 2 * GENERATION_SESSIONS_MAX);
        }
        assert!(keys.find(&name(4_900)).is_some());
        assert!(keys.find(&name(1)).is_none());
    }

    #[test]
    fn debug_output_hides_secrets() {
        assert_eq!(format!("{:?}", secret(0xab)), "Secret(..)");
    }
}
