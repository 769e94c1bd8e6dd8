//! Key pairs of nodes, principals and the operator: one half signs, the other agrees on secrets.
//!
//! Both are derived from one secret of 32 bytes. Ed25519 (RFC 8032) signs handshakes, rosters and
//! the reports that nodes pass on. X25519 (RFC 7748) opens the key box of a principal, and gives
//! each pair of nodes a key for its datagrams (docs/decisions/0010-gossip-and-node-keys.md).

use std::{fmt, hint::black_box, sync::Arc};

use base16ct::lower::encode_string as hex;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey as SigningKey};
use x25519_dalek::{PublicKey as Point, StaticSecret};
use zeroize::Zeroizing;

use crate::{
    id::{ClusterId, NodeId},
    mac::MacKey,
};

/// Bytes of a signature.
pub const SIGNATURE_BYTES: usize = 64;
/// Bytes of a public key.
pub const PUBLIC_KEY_BYTES: usize = 64;

const SIGN_LABEL: &[u8] = b"swarmmq/sign/v1";
const AGREE_LABEL: &[u8] = b"swarmmq/agree/v1";
const PAIR_LABEL: &[u8] = b"swarmmq/node/pair/v1";

/// The points of small order on the curve of Ed25519, without their sign bit. Anyone can forge
/// signatures for such a key; all zeros is one of them. The most significant bytes come first, as
/// in hexadecimal numbers.
const WEAK_KEYS: [[u128; 2]; 7] = [
    [0, 0],
    [0, 1],
    [0x05fc_536d_8802_38b1_3933_c6d3_05ac_dfd5, 0xf098_eff2_89f4_c345_b027_b2c2_8f95_e826],
    [0x7a03_ac92_77fd_c74e_c6cc_392c_fa53_202a, 0x0f67_100d_760b_3cba_4fd8_4d3d_706a_17c7],
    [u128::MAX >> 1, u128::MAX - 19],
    [u128::MAX >> 1, u128::MAX - 18],
    [u128::MAX >> 1, u128::MAX - 17],
];

/// Both public halves of a key pair. Encoded as 64 bytes, `sign` first, and shown in hex.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey {
    /// Ed25519 key for signatures.
    pub sign: [u8; 32],
    /// X25519 key for shared secrets.
    pub agree: [u8; 32],
}

impl PublicKey {
    /// The encoded keys.
    pub fn to_bytes(self) -> [u8; PUBLIC_KEY_BYTES] {
        let mut bytes = [0; PUBLIC_KEY_BYTES];
        bytes[..32].copy_from_slice(&self.sign);
        bytes[32..].copy_from_slice(&self.agree);
        bytes
    }

    /// Decodes 64 bytes. Any bytes are accepted; wrong ones verify no signature and give no usable
    /// shared key.
    pub fn from_bytes(bytes: &[u8; PUBLIC_KEY_BYTES]) -> Self {
        let half = |at: usize| bytes[at..at + 32].try_into().expect("32 of 64 bytes");
        Self { sign: half(0), agree: half(32) }
    }

    /// Parses a key as it is displayed. `None`: any other text, or a key that anyone can sign for.
    pub fn parse(text: &str) -> Option<Self> {
        let key = Self::from_bytes(base16ct::mixed::decode_vec(text).ok()?.first_chunk()?);
        (text.len() == 2 * PUBLIC_KEY_BYTES && !key.is_weak()).then_some(key)
    }

    /// Eight hex digits that tell keys apart for people.
    pub fn fingerprint(&self) -> String {
        hex(&self.sign[..4])
    }

    /// Whether its owner signed exactly these bytes under this label. Cost: 50 us.
    ///
    /// * `parts` are concatenated. The signer must ensure that the result can be split in only one
    ///   way.
    #[must_use]
    pub fn verify(
        &self,
        label: &'static str,
        parts: &[&[u8]],
        signature: &[u8; SIGNATURE_BYTES],
    ) -> bool {
        !self.is_weak()
            && SigningKey::new(&ED25519, self.sign)
                .verify(&labelled(label, parts), signature)
                .is_ok()
    }

    fn is_weak(&self) -> bool {
        let half = |at: usize| {
            u128::from_le_bytes(self.sign[at..at + 16].try_into().expect("16 of 32 bytes"))
        };
        WEAK_KEYS.contains(&[half(16) & (u128::MAX >> 1), half(0)])
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.to_bytes()))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({}..)", self.fingerprint())
    }
}

/// Both secret halves. Cheap to clone, never printed. The seed and the keys derived from it are
/// overwritten when the last clone is dropped.
#[derive(Clone)]
pub struct PrivateKey {
    inner: Arc<Inner>,
}

struct Inner {
    seed: Zeroizing<[u8; 32]>,
    sign: Ed25519KeyPair,
    agree: StaticSecret,
    public: PublicKey,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // `ring` does not overwrite keys when they are dropped. Writing another key to the same
        // place does, and `black_box` keeps the compiler from removing that write.
        self.sign = signing(&[0; 32]);
        black_box(&self.sign);
    }
}

impl PrivateKey {
    /// Derives the keys from 32 random bytes. Cost: 100 us.
    pub fn new(seed: [u8; 32]) -> Self {
        let seed = Zeroizing::new(seed);
        let root = MacKey::new(*seed);
        let sign = Zeroizing::new(root.sign(&[SIGN_LABEL]));
        let sign = signing(&sign);
        let agree = StaticSecret::from(root.sign(&[AGREE_LABEL]));
        let public = PublicKey {
            sign: sign
                .public_key()
                .as_ref()
                .try_into()
                .expect("a public key of Ed25519 has 32 bytes"),
            agree: Point::from(&agree).to_bytes(),
        };
        Self { inner: Arc::new(Inner { seed, sign, agree, public }) }
    }

    /// Its public key.
    pub fn public(&self) -> PublicKey {
        self.inner.public
    }

    /// The 32 random bytes, for storing them.
    pub fn seed(&self) -> &[u8; 32] {
        &self.inner.seed
    }

    /// The X25519 half, for HPKE.
    pub fn agreement_key(&self) -> &[u8; 32] {
        self.inner.agree.as_bytes()
    }

    /// Signs the concatenated `parts`. `label` names their purpose, so that a signature is not
    /// valid for another one. The same bytes always get the same signature. Cost: 20 us.
    pub fn sign(&self, label: &'static str, parts: &[&[u8]]) -> [u8; SIGNATURE_BYTES] {
        let signature = self.inner.sign.sign(&labelled(label, parts));
        signature.as_ref().try_into().expect("a signature of Ed25519 has 64 bytes")
    }

    /// Key for datagrams between this node and another one. It is the same at both ends and in both
    /// directions, because the MAC covers sender and receiver. Cost: 50 us.
    ///
    /// * `cluster_secret` is part of the derivation, so that a registered key alone is not enough
    ///   to communicate.
    /// * Returns `None` if `other_key` is one of the few points that give the same result for every
    ///   secret.
    pub fn pair_key(
        &self,
        other_key: &PublicKey,
        cluster: ClusterId,
        cluster_secret: &MacKey,
        me: NodeId,
        other: NodeId,
    ) -> Option<MacKey> {
        let secret = self.inner.agree.diffie_hellman(&Point::from(other_key.agree));
        if !secret.was_contributory() {
            return None;
        }
        let (mine, theirs) = ((me, &self.inner.public.agree), (other, &other_key.agree));
        let ((low, low_key), (high, high_key)) =
            if me < other { (mine, theirs) } else { (theirs, mine) };
        Some(MacKey::new(cluster_secret.sign(&[
            PAIR_LABEL,
            &cluster.0.to_be_bytes(),
            &low.0.to_be_bytes(),
            &high.0.to_be_bytes(),
            low_key,
            high_key,
            secret.as_bytes(),
        ])))
    }
}

/// A secret key of X25519 alone. It is overwritten when dropped.
pub struct AgreementKey(Box<StaticSecret>);

impl AgreementKey {
    /// The key with these 32 unpredictable bytes.
    pub fn new(bytes: &[u8; 32]) -> Self {
        Self(Box::new(StaticSecret::from(*bytes)))
    }

    /// Its public key. Cost: 20 us.
    pub fn public(&self) -> [u8; 32] {
        Point::from(&*self.0).to_bytes()
    }

    /// The secret that it shares with the owner of the public key `other`. `None`: that is one of
    /// the few points that give the same result for every secret. Cost: 50 us.
    pub fn agree(&self, other: &[u8; 32]) -> Option<Zeroizing<[u8; 32]>> {
        let shared = self.0.diffie_hellman(&Point::from(*other));
        shared.was_contributory().then(|| Zeroizing::new(shared.to_bytes()))
    }
}

impl fmt::Debug for AgreementKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AgreementKey(..)")
    }
}

/// The key pair with which nodes prove themselves to clients, from their `identity_key`.
pub fn node_identity(identity_key: &MacKey) -> PrivateKey {
    PrivateKey::new(identity_key.sign(&[b"swarmmq/node/identity/v1"]))
}

/// The `identity_key` of a node keyring without that field, from the
/// [secret that its nodes prove to each other](crate::mac::peer_secret).
pub fn implied_identity_key(peer_secret: &MacKey) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(peer_secret.sign(&[b"swarmmq/node/implied-identity/v1"]))
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey(.., {:?})", self.inner.public)
    }
}

fn signing(seed: &[u8; 32]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed")
}

fn labelled(label: &str, parts: &[&[u8]]) -> Vec<u8> {
    let mut text =
        Vec::with_capacity(1 + label.len() + parts.iter().map(|part| part.len()).sum::<usize>());
    text.push(u8::try_from(label.len()).expect("labels are short constants"));
    text.extend_from_slice(label.as_bytes());
    parts.iter().for_each(|part| text.extend_from_slice(part));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);

    fn pair(one: &PrivateKey, me: u16, key: &PublicKey, other: u16) -> Option<[u8; 32]> {
        let cluster_secret = MacKey::new([3; 32]);
        let key = one.pair_key(key, CLUSTER, &cluster_secret, NodeId(me), NodeId(other))?;
        Some(key.sign(&[b"probe"]))
    }

    #[test]
    fn keys_match_a_second_implementation() {
        // Computed with Python's hmac and cryptography (OpenSSL).
        let (a, b) = (PrivateKey::new([1; 32]), PrivateKey::new([2; 32]));
        assert_eq!(
            hex(&a.public().sign),
            "9c0ff2bd98709ec612b5c90fee89ddce6a0a370321da4624defd6935928e3b88"
        );
        assert_eq!(
            hex(&a.public().agree),
            "67558c54d5f5c15587e9cc922a173d4c4d9469cb7bf1a898c8c0bc2fea92682f"
        );
        assert_eq!(
            hex(&a.sign("swarmmq/test/v1", &[b"ab", b"c"])),
            "9e343aa37bf527478493af6ada781078382a264077db7e4589d0d3a5d0b639084f069c2518637bacb9da3613d01a89840ae89db5561bdec6ac8cb3bee5dedf0e"
        );
        assert_eq!(
            hex(&pair(&a, 1, &b.public(), 2).unwrap()),
            "04ffec9b12fa4de6625f1a5dd2cc8ef0bd5fa2393446ada502f98a2d2b11b420"
        );
    }

    #[test]
    fn two_nodes_share_a_key_that_no_other_node_has() {
        let (a, b, c) =
            (PrivateKey::new([1; 32]), PrivateKey::new([2; 32]), PrivateKey::new([3; 32]));
        let key = pair(&a, 1, &b.public(), 2);
        assert!(key.is_some());
        assert_eq!(key, pair(&b, 2, &a.public(), 1));
        assert_ne!(key, pair(&a, 2, &b.public(), 1), "the numbers count");
        assert_ne!(key, pair(&c, 1, &b.public(), 2), "the keys count");
        let other =
            a.pair_key(&b.public(), CLUSTER, &MacKey::new([4; 32]), NodeId(1), NodeId(2)).unwrap();
        assert_ne!(key, Some(other.sign(&[b"probe"])), "the cluster's secret counts");
    }

    #[test]
    fn a_public_key_that_gives_the_same_secret_to_everyone_is_refused() {
        let a = PrivateKey::new([1; 32]);
        let mut one = [0; 32];
        one[0] = 1;
        for point in [[0; 32], one] {
            assert_eq!(pair(&a, 1, &PublicKey { sign: [0; 32], agree: point }, 2), None);
        }
    }

    #[test]
    fn a_signature_is_valid_for_one_label_one_text_and_one_node() {
        let (a, b) = (PrivateKey::new([1; 32]), PrivateKey::new([2; 32]));
        let signature = a.sign("swarmmq/test/v1", &[b"text"]);
        assert!(a.public().verify("swarmmq/test/v1", &[b"te", b"xt"], &signature));
        assert!(!a.public().verify("swarmmq/test/v2", &[b"text"], &signature));
        assert!(!a.public().verify("swarmmq/test/v1", &[b"Text"], &signature));
        assert!(!b.public().verify("swarmmq/test/v1", &[b"text"], &signature));
        for at in 0..SIGNATURE_BYTES {
            let mut changed = signature;
            changed[at] ^= 1;
            assert!(!a.public().verify("swarmmq/test/v1", &[b"text"], &changed), "byte {at}");
        }
    }

    #[test]
    fn no_signature_is_valid_under_a_weak_key() {
        for [high, low] in WEAK_KEYS {
            for sign_bit in [0, 1 << 127] {
                let mut key = PublicKey { sign: [0; 32], agree: [0; 32] };
                key.sign[..16].copy_from_slice(&low.to_le_bytes());
                key.sign[16..].copy_from_slice(&(high | sign_bit).to_le_bytes());
                let mut signature = [0; SIGNATURE_BYTES];
                signature[..32].copy_from_slice(&key.sign);
                for text in [&b"a"[..], b"b", b"c", b"d", b"e", b"f", b"g", b"h"] {
                    assert!(!key.verify("swarmmq/test/v1", &[text], &[0; SIGNATURE_BYTES]));
                    assert!(!key.verify("swarmmq/test/v1", &[text], &signature));
                }
            }
        }
    }

    #[test]
    fn public_keys_survive_a_round_trip_and_debug_output_hides_secrets() {
        let secret = PrivateKey::new([0x41; 32]);
        assert_eq!(PublicKey::from_bytes(&secret.public().to_bytes()), secret.public());
        let shown = format!("{secret:?}");
        assert!(
            shown.starts_with("PrivateKey(.., PublicKey(") && !shown.contains("4141"),
            "{shown}"
        );
    }
}
