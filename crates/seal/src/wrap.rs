//! Encrypts and decrypts keys: key boxes for one holder, and grants for a grantee.

use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use hpke::{
    Deserializable, Kem, OpModeR, OpModeS, Serializable,
    aead::AesGcm256,
    kdf::HkdfSha256,
    kem::X25519HkdfSha256 as X25519,
    rand_core::{TryCryptoRng, TryRng},
};
use swarmmq_admin::{
    access::Pattern,
    roster::{Edition, Grant},
};
use swarmmq_protocol::{
    codec::{Field, Reader, record},
    id::KeyId,
    key_pair::{PrivateKey, PublicKey},
    limits::{ADDRESS_BYTES_MAX, TAG_BYTES},
    mac::sha256,
};
use zeroize::{Zeroize, Zeroizing};

use crate::derive::{Secret, SessionKey};

/// Label of the signature of a key box, and `info` of its encryption.
pub(crate) const BOX_LABEL: &str = "swarmmq/key-box/v1";

record! {
    /// The plaintext of a key box.
    #[derive(Debug, Default)]
    pub(crate) struct BoxedKeys {
        /// Number, prefix and key of each grantee. The holder's own has no prefix.
        pub(crate) grantees: Vec<(u16, Option<Pattern>, Secret)>,
        /// The routing keys of the prefixes that the holder may publish to or administer.
        pub(crate) routing: Vec<(Pattern, Secret)>,
        /// The private reply key of each epoch of the holder. They follow only if there are any.
        pub(crate) replies: Vec<(KeyId, Secret)> = Vec::new(),
    }
}

/// Stands for an edition in the signatures of its key boxes.
pub(crate) fn digest_of(edition: &Edition) -> [u8; 32] {
    sha256(&[&edition.to_bytes()])
}

impl BoxedKeys {
    /// Encrypts it with HPKE (RFC 9180) in base mode. `None`: `holder` is a weak key.
    pub(crate) fn seal(
        &self,
        holder: &PublicKey,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Option<Bytes> {
        let holder = <X25519 as Kem>::PublicKey::from_bytes(&holder.agree).ok()?;
        // A buffer that grows would leave keys behind.
        let count = 1 + self.grantees.len() + self.routing.len() + self.replies.len();
        let mut text = BytesMut::with_capacity(count * (ADDRESS_BYTES_MAX + 48));
        self.put(&mut text);
        if !self.replies.is_empty() {
            self.replies.put(&mut text);
        }
        let sealed = hpke::single_shot_seal_with_rng::<AesGcm256, HkdfSha256, X25519>(
            &OpModeS::Base,
            &holder,
            BOX_LABEL.as_bytes(),
            &text,
            &[],
            &mut Random(random),
        );
        text[..].zeroize();
        let (encapsulated, ciphertext) = sealed.ok()?;
        Some([&encapsulated.to_bytes()[..], &ciphertext].concat().into())
    }

    /// Decrypts it. That does not show who has made it.
    pub(crate) fn open(holder: &PrivateKey, sealed: &[u8]) -> Option<Self> {
        let (encapsulated, ciphertext) = sealed.split_first_chunk::<32>()?;
        let text = hpke::single_shot_open::<AesGcm256, HkdfSha256, X25519>(
            &OpModeR::Base,
            &<X25519 as Kem>::PrivateKey::from_bytes(holder.agreement_key()).ok()?,
            &<X25519 as Kem>::EncappedKey::from_bytes(encapsulated).ok()?,
            BOX_LABEL.as_bytes(),
            ciphertext,
            &[],
        );
        let mut reader = Reader::new(Bytes::from_owner(Zeroizing::new(text.ok()?)));
        let mut keys = Self::read(&mut reader).ok()?;
        if reader.remaining() > 0 {
            keys.replies = Field::read(&mut reader).ok()?;
        }
        reader.end().is_ok().then_some(keys)
    }
}

/// What the grants of one epoch state about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Statement<'a> {
    pub(crate) id: KeyId,
    pub(crate) sender: &'a str,
    pub(crate) is_current: bool,
}

impl Statement<'_> {
    /// Nonce and associated data. A grantee has one grant for each epoch and prefix, and a new
    /// key in each roster.
    fn about(self, prefix: &Pattern) -> ([u8; 12], Vec<u8>) {
        let (id, flag) = (self.id.0.to_be_bytes(), [self.is_current.into()]);
        let (sender, prefix) = (self.sender.as_bytes(), prefix.as_str().as_bytes());
        let associated = [b"swarmmq/grant/v1", &id[..], &flag, sender, b" ", prefix].concat();
        (*sha256(&[&associated]).first_chunk().expect("12 of 32 bytes"), associated)
    }

    /// Encrypts `key` of `prefix` for a grantee, given its number and its key.
    pub(crate) fn seal(
        self,
        (grantee, cipher): (u16, &SessionKey),
        (prefix, key): (&Pattern, &Secret),
    ) -> Grant {
        let ((nonce, associated), mut sealed) = (self.about(prefix), [0; 32 + TAG_BYTES]);
        let (text, tag) = sealed.split_at_mut(32);
        text.copy_from_slice(key.bytes());
        tag.copy_from_slice(&cipher.seal(nonce, &associated, text));
        Grant { grantee, prefix: prefix.clone(), sealed }
    }

    /// `None`: the grant is another grantee's, or does not state this.
    pub(crate) fn open(self, cipher: &SessionKey, grant: &Grant) -> Option<Secret> {
        let ((nonce, associated), (text, tag)) =
            (self.about(&grant.prefix), grant.sealed.split_at(32));
        let mut is_open = false;
        let key = Secret::filled(|out| {
            out.copy_from_slice(text);
            is_open = cipher.open(nonce, &associated, tag, out).is_ok();
        });
        is_open.then_some(key)
    }
}

/// The caller's source of unpredictable bytes.
struct Random<'a>(&'a mut dyn FnMut(&mut [u8]));

/// `N` bytes from `random`.
pub(crate) fn draw<const N: usize>(random: &mut dyn FnMut(&mut [u8])) -> [u8; N] {
    let mut bytes = [0; N];
    random(&mut bytes);
    bytes
}

impl TryRng for Random<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_be_bytes(draw(self.0)))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_be_bytes(draw(self.0)))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        (self.0)(out);
        Ok(())
    }
}

impl TryCryptoRng for Random<'_> {}
