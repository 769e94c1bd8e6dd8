//! Cryptography for TLS 1.3: an adapter that gives `ring` to `rustls` as an explicit provider.
//!
//! `rustls` has the same adapter behind its feature `ring`. But Cargo combines the features of all
//! crates in a program, and `rustls` picks its default provider by them. With two providers it
//! picks none, and all other users of `rustls` in the program panic.
//!
//! So this crate enables no provider of `rustls` and has its own
//! (docs/decisions/0022-one-cryptographic-library.md).

#[cfg(feature = "tls12")]
pub(crate) mod tls12;

use std::{fmt, hint::black_box, sync::Arc};

use ring::{
    aead::{self, Aad, LessSafeKey, UnboundKey},
    agreement, digest, hmac,
    rand::{SecureRandom as _, SystemRandom},
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair},
};
use rustls::{
    CipherSuite, CipherSuiteCommon, ConnectionTrafficSecrets, ContentType, Error, NamedGroup,
    PeerMisbehaved, ProtocolVersion, SignatureAlgorithm, SignatureScheme, SupportedCipherSuite,
    Tls13CipherSuite,
    crypto::{
        ActiveKeyExchange, CryptoProvider, GetRandomFailed, KeyProvider, SecureRandom,
        SharedSecret, SupportedKxGroup, WebPkiSupportedAlgorithms,
        cipher::{
            AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter,
            MessageEncrypter, Nonce, OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload,
            Tls13AeadAlgorithm, UnsupportedOperationError, make_tls13_aad,
        },
        hash::{self, HashAlgorithm},
        hmac as hmacs,
        tls13::HkdfUsingHmac,
    },
    sign::{Signer, SigningKey, public_key_to_spki},
};
use rustls_pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use webpki::ring as verifying;
use zeroize::Zeroizing;

/// Provider for both ends. AES comes first, because all relevant processors have instructions for
/// it.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![AES_256_GCM, AES_128_GCM, CHACHA20_POLY1305],
        kx_groups: vec![&X25519, &SECP256R1],
        signature_verification_algorithms: SIGNATURES,
        secure_random: &Ring,
        key_provider: &Ring,
    })
}

/// Lets libraries that use the default provider of `rustls` use this one, unless the process has
/// chosen another. For executables: a library must leave that choice to them.
pub fn install_default_provider() {
    let _had_one = Arc::unwrap_or_clone(provider()).install_default().is_err();
}

/// Most records under one AES-GCM key: the limit of RFC 8446, 5.5, rounded down to a power of two.
const AES_GCM_RECORDS_MAX: u64 = 1 << 24;

pub(crate) const AES_256_GCM: SupportedCipherSuite =
    SupportedCipherSuite::Tls13(&Tls13CipherSuite {
        common: CipherSuiteCommon {
            suite: CipherSuite::TLS13_AES_256_GCM_SHA384,
            hash_provider: &Hash(&digest::SHA384, HashAlgorithm::SHA384),
            confidentiality_limit: AES_GCM_RECORDS_MAX,
        },
        hkdf_provider: &HkdfUsingHmac(&Hmac(&hmac::HMAC_SHA384)),
        aead_alg: &Aead(&aead::AES_256_GCM),
        quic: None,
    });

const AES_128_GCM: SupportedCipherSuite = SupportedCipherSuite::Tls13(&Tls13CipherSuite {
    common: CipherSuiteCommon {
        suite: CipherSuite::TLS13_AES_128_GCM_SHA256,
        hash_provider: &Hash(&digest::SHA256, HashAlgorithm::SHA256),
        confidentiality_limit: AES_GCM_RECORDS_MAX,
    },
    hkdf_provider: &HkdfUsingHmac(&Hmac(&hmac::HMAC_SHA256)),
    aead_alg: &Aead(&aead::AES_128_GCM),
    quic: None,
});

const CHACHA20_POLY1305: SupportedCipherSuite = SupportedCipherSuite::Tls13(&Tls13CipherSuite {
    common: CipherSuiteCommon {
        suite: CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        hash_provider: &Hash(&digest::SHA256, HashAlgorithm::SHA256),
        confidentiality_limit: u64::MAX,
    },
    hkdf_provider: &HkdfUsingHmac(&Hmac(&hmac::HMAC_SHA256)),
    aead_alg: &Aead(&aead::CHACHA20_POLY1305),
    quic: None,
});

/// Accepted signatures in certificates and handshakes: everything that `ring` can verify with
/// current key sizes.
const SIGNATURES: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        verifying::ECDSA_P256_SHA256,
        verifying::ECDSA_P256_SHA384,
        verifying::ECDSA_P384_SHA256,
        verifying::ECDSA_P384_SHA384,
        verifying::ED25519,
        verifying::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
        verifying::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
        verifying::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
        verifying::RSA_PKCS1_2048_8192_SHA256,
        verifying::RSA_PKCS1_2048_8192_SHA384,
        verifying::RSA_PKCS1_2048_8192_SHA512,
    ],
    // TLS 1.3 fixes the curve of each scheme and does not allow PKCS #1 in handshakes.
    mapping: &[
        (SignatureScheme::ECDSA_NISTP384_SHA384, &[verifying::ECDSA_P384_SHA384]),
        (SignatureScheme::ECDSA_NISTP256_SHA256, &[verifying::ECDSA_P256_SHA256]),
        (SignatureScheme::ED25519, &[verifying::ED25519]),
        (SignatureScheme::RSA_PSS_SHA512, &[verifying::RSA_PSS_2048_8192_SHA512_LEGACY_KEY]),
        (SignatureScheme::RSA_PSS_SHA384, &[verifying::RSA_PSS_2048_8192_SHA384_LEGACY_KEY]),
        (SignatureScheme::RSA_PSS_SHA256, &[verifying::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
    ],
};

#[derive(Debug)]
struct Ring;

impl SecureRandom for Ring {
    fn fill(&self, out: &mut [u8]) -> Result<(), GetRandomFailed> {
        SystemRandom::new().fill(out).map_err(|_| GetRandomFailed)
    }
}

impl KeyProvider for Ring {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let der = Zeroizing::new(der);
        let key = KeyOfCertificate::read(&der).ok_or_else(|| {
            Error::General("the private key is neither ECDSA, Ed25519 nor RSA".into())
        })?;
        Ok(Arc::new(key))
    }
}

struct Hash(&'static digest::Algorithm, HashAlgorithm);

impl hash::Hash for Hash {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(HashContext(digest::Context::new(self.0)))
    }

    fn hash(&self, bytes: &[u8]) -> hash::Output {
        hash::Output::new(digest::digest(self.0, bytes).as_ref())
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.1
    }
}

struct HashContext(digest::Context);

impl hash::Context for HashContext {
    fn fork_finish(&self) -> hash::Output {
        hash::Output::new(self.0.clone().finish().as_ref())
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(Self(self.0.clone()))
    }

    fn finish(self: Box<Self>) -> hash::Output {
        hash::Output::new(self.0.finish().as_ref())
    }

    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
}

struct Hmac(&'static hmac::Algorithm);

impl hmacs::Hmac for Hmac {
    fn with_key(&self, key: &[u8]) -> Box<dyn hmacs::Key> {
        Box::new(HmacKey(hmac::Key::new(*self.0, key)))
    }

    fn hash_output_len(&self) -> usize {
        self.0.digest_algorithm().output_len()
    }
}

struct HmacKey(hmac::Key);

impl hmacs::Key for HmacKey {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> hmacs::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(first);
        middle.iter().for_each(|part| context.update(part));
        context.update(last);
        hmacs::Tag::new(context.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }
}

impl Drop for HmacKey {
    fn drop(&mut self) {
        self.0 = hmac::Key::new(self.0.algorithm(), &[]);
        black_box(&self.0);
    }
}

struct Aead(&'static aead::Algorithm);

impl Aead {
    fn key(&self, key: &AeadKey) -> LessSafeKey {
        LessSafeKey::new(
            UnboundKey::new(self.0, key.as_ref()).expect("rustls passes keys of `key_len`"),
        )
    }
}

impl Tls13AeadAlgorithm for Aead {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(RecordKey { key: self.key(&key), iv })
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(RecordKey { key: self.key(&key), iv })
    }

    fn key_len(&self) -> usize {
        self.0.key_len()
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        // Only needed for encryption in the kernel. Keys must not leave the process.
        Err(UnsupportedOperationError)
    }
}

/// Key for one direction of a session, until the next key update. Overwritten when dropped.
struct RecordKey {
    key: LessSafeKey,
    iv: Iv,
}

impl RecordKey {
    fn nonce(&self, sequence: u64) -> aead::Nonce {
        // The nonce is unique: `rustls` counts the records and changes the key long before the
        // counter overflows.
        aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, sequence).0)
    }
}

impl Drop for RecordKey {
    fn drop(&mut self) {
        let algorithm = self.key.algorithm();
        let zeros = [0; 32];
        let blank = UnboundKey::new(algorithm, &zeros[..algorithm.key_len()]);
        self.key =
            LessSafeKey::new(blank.expect("no supported algorithm has keys longer than 32 bytes"));
        black_box(&self.key);
    }
}

impl MessageEncrypter for RecordKey {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        sequence: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let sealed_bytes = self.encrypted_payload_len(message.payload.len());
        let mut payload = PrefixedPayload::with_capacity(sealed_bytes);
        payload.extend_from_chunks(&message.payload);
        payload.extend_from_slice(&message.typ.to_array());
        let aad = Aad::from(make_tls13_aad(sealed_bytes));
        self.key
            .seal_in_place_append_tag(self.nonce(sequence), aad, &mut payload)
            .map_err(|_| Error::EncryptError)?;
        // Records of TLS 1.3 carry the version number of TLS 1.2 (RFC 8446, 5.1 and 5.2).
        Ok(OutboundOpaqueMessage::new(
            ContentType::ApplicationData,
            ProtocolVersion::TLSv1_2,
            payload,
        ))
    }

    fn encrypted_payload_len(&self, payload_bytes: usize) -> usize {
        payload_bytes + 1 + self.key.algorithm().tag_len()
    }
}

impl MessageDecrypter for RecordKey {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let payload = &mut message.payload;
        let aad = Aad::from(make_tls13_aad(payload.len()));
        let opened = self.key.open_in_place(self.nonce(sequence), aad, payload);
        let plain_bytes = opened.map_err(|_| Error::DecryptError)?.len();
        payload.truncate(plain_bytes);
        message.into_tls13_unpadded_message()
    }
}

struct Group {
    name: NamedGroup,
    algorithm: &'static agreement::Algorithm,
}

static X25519: Group = Group { name: NamedGroup::X25519, algorithm: &agreement::X25519 };
static SECP256R1: Group = Group { name: NamedGroup::secp256r1, algorithm: &agreement::ECDH_P256 };

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = agreement::EphemeralPrivateKey::generate(self.algorithm, &SystemRandom::new());
        let secret = secret.map_err(|_| GetRandomFailed)?;
        let public = secret.compute_public_key().map_err(|_| GetRandomFailed)?;
        Ok(Box::new(KeyExchange { name: self.name, algorithm: self.algorithm, secret, public }))
    }

    fn name(&self) -> NamedGroup {
        self.name
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

struct KeyExchange {
    name: NamedGroup,
    algorithm: &'static agreement::Algorithm,
    secret: agreement::EphemeralPrivateKey,
    public: agreement::PublicKey,
}

impl ActiveKeyExchange for KeyExchange {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        // `ring` accepts only the encodings that TLS 1.3 allows, and rejects points of small order.
        let theirs = agreement::UnparsedPublicKey::new(self.algorithm, theirs);
        agreement::agree_ephemeral(self.secret, &theirs, |secret| SharedSecret::from(secret))
            .map_err(|_| PeerMisbehaved::InvalidKeyShare.into())
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        self.name
    }
}

/// Private key of a certificate.
#[derive(Clone)]
enum KeyOfCertificate {
    Ecdsa(Arc<EcdsaKeyPair>, SignatureScheme, AlgorithmIdentifier),
    Ed25519(Arc<Ed25519KeyPair>),
    Rsa(Arc<RsaKeyPair>),
}

impl KeyOfCertificate {
    /// Reads a key in PKCS #8, in SEC 1 (ECDSA only) or in PKCS #1 (RSA only).
    fn read(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let pkcs8 = match der {
            PrivateKeyDer::Pkcs8(key) => key.secret_pkcs8_der(),
            PrivateKeyDer::Pkcs1(key) => {
                return RsaKeyPair::from_der(key.secret_pkcs1_der())
                    .ok()
                    .map(|key| Self::Rsa(Arc::new(key)));
            }
            PrivateKeyDer::Sec1(key) => {
                let wrapped = |curve| sec1_in_pkcs8(curve, key.secret_sec1_der());
                return Self::ecdsa(&wrapped(alg_id::ECDSA_P256))
                    .or_else(|| Self::ecdsa(&wrapped(alg_id::ECDSA_P384)));
            }
            _ => return None,
        };
        Self::ecdsa(pkcs8)
            .or_else(|| {
                Some(Self::Ed25519(Arc::new(
                    Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8).ok()?,
                )))
            })
            .or_else(|| Some(Self::Rsa(Arc::new(RsaKeyPair::from_pkcs8(pkcs8).ok()?))))
    }

    fn ecdsa(pkcs8: &[u8]) -> Option<Self> {
        let curves = [
            (
                &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
                SignatureScheme::ECDSA_NISTP256_SHA256,
                alg_id::ECDSA_P256,
            ),
            (
                &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
                SignatureScheme::ECDSA_NISTP384_SHA384,
                alg_id::ECDSA_P384,
            ),
        ];
        curves.into_iter().find_map(|(algorithm, scheme, id)| {
            let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8, &SystemRandom::new()).ok()?;
            Some(Self::Ecdsa(Arc::new(key), scheme, id))
        })
    }

    /// Signature schemes for TLS 1.3 that the key supports, best first.
    fn schemes(&self) -> &[SignatureScheme] {
        match self {
            Self::Ecdsa(_, scheme, _) => std::slice::from_ref(scheme),
            Self::Ed25519(_) => &[SignatureScheme::ED25519],
            Self::Rsa(_) => &[
                SignatureScheme::RSA_PSS_SHA512,
                SignatureScheme::RSA_PSS_SHA384,
                SignatureScheme::RSA_PSS_SHA256,
            ],
        }
    }
}

/// Wraps a SEC 1 key in PKCS #8 (RFC 5208), because `ring` does not read SEC 1.
fn sec1_in_pkcs8(curve: AlgorithmIdentifier, sec1: &[u8]) -> Zeroizing<Vec<u8>> {
    const VERSION_0: &[u8] = &[0x02, 0x01, 0x00];
    let (sequence, octets) = (0x30, 0x04);
    tagged(sequence, &[VERSION_0, &tagged(sequence, &[curve.as_ref()]), &tagged(octets, &[sec1])])
}

fn tagged(tag: u8, parts: &[&[u8]]) -> Zeroizing<Vec<u8>> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut der = Zeroizing::new(Vec::with_capacity(4 + length));
    der.push(tag);
    match u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes() {
        [0, short] if short < 0x80 => der.push(short),
        [0, byte] => der.extend([0x81, byte]),
        [high, low] => der.extend([0x82, high, low]),
    }
    parts.iter().for_each(|part| der.extend_from_slice(part));
    der
}

impl SigningKey for KeyOfCertificate {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = *self.schemes().iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(Signing { key: self.clone(), scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(match self {
            Self::Ecdsa(key, _, id) => public_key_to_spki(id, key.public_key()),
            Self::Ed25519(key) => public_key_to_spki(&alg_id::ED25519, key.public_key()),
            Self::Rsa(key) => public_key_to_spki(&alg_id::RSA_ENCRYPTION, key.public_key()),
        })
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self {
            Self::Ecdsa(..) => SignatureAlgorithm::ECDSA,
            Self::Ed25519(_) => SignatureAlgorithm::ED25519,
            Self::Rsa(_) => SignatureAlgorithm::RSA,
        }
    }
}

impl fmt::Debug for KeyOfCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyOfCertificate({:?})", self.algorithm())
    }
}

#[derive(Debug)]
struct Signing {
    key: KeyOfCertificate,
    scheme: SignatureScheme,
}

impl Signer for Signing {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let random = SystemRandom::new();
        let failed = |_| Error::General("signing failed".into());
        match &self.key {
            KeyOfCertificate::Ecdsa(key, ..) => key
                .sign(&random, message)
                .map(|signature| signature.as_ref().to_vec())
                .map_err(failed),
            KeyOfCertificate::Ed25519(key) => Ok(key.sign(message).as_ref().to_vec()),
            KeyOfCertificate::Rsa(key) => {
                let padding: &dyn signature::RsaEncoding = match self.scheme {
                    SignatureScheme::RSA_PSS_SHA512 => &signature::RSA_PSS_SHA512,
                    SignatureScheme::RSA_PSS_SHA384 => &signature::RSA_PSS_SHA384,
                    _ => &signature::RSA_PSS_SHA256,
                };
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(padding, &random, message, &mut signature).map_err(failed)?;
                Ok(signature)
            }
        }
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::cipher::OutboundChunks;

    use super::*;

    #[test]
    fn the_provider_is_not_installed_as_the_process_default() {
        provider();
        assert!(
            CryptoProvider::get_default().is_none(),
            "a default was installed for all of the process"
        );
    }

    /// RFC 5869, appendix A.1, through the adapter that derives TLS keys.
    #[test]
    fn key_derivation_matches_the_rfc_test_vector() {
        let hkdf = HkdfUsingHmac(&Hmac(&hmac::HMAC_SHA256));
        let salt: Vec<u8> = (0..=0x0c).collect();
        let info: Vec<u8> = (0xf0..=0xf9).collect();
        let mut out = [0; 42];
        let expander =
            rustls::crypto::tls13::Hkdf::extract_from_secret(&hkdf, Some(&salt), &[0x0b; 22]);
        expander.expand_slice(&[&info], &mut out).unwrap();
        let hex = base16ct::lower::encode_string(&out);
        assert_eq!(
            hex,
            "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865"
        );
    }

    #[test]
    fn a_record_can_be_decrypted_only_unchanged_and_with_its_number() {
        // Outside of `rustls`, only keys of 32 bytes can be constructed, so AES-128 can only be
        // tested in handshakes.
        let suites = provider();
        let suites = suites.cipher_suites.iter().filter_map(SupportedCipherSuite::tls13);
        for suite in suites.filter(|suite| suite.aead_alg.key_len() == 32) {
            let (key, iv) = (|| AeadKey::from([7; 32]), || Iv::from([9; 12]));
            let seal = |sequence| {
                let payload = OutboundChunks::Single(b"hello");
                let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_3);
                let message = OutboundPlainMessage { typ, version, payload };
                let sealed =
                    suite.aead_alg.encrypter(key(), iv()).encrypt(message, sequence).unwrap();
                sealed.payload.as_ref().to_vec()
            };
            let open = |bytes: &[u8], sequence| {
                let mut bytes = bytes.to_vec();
                let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
                let message = InboundOpaqueMessage::new(typ, version, &mut bytes);
                let opened = suite.aead_alg.decrypter(key(), iv()).decrypt(message, sequence);
                opened.map(|message| message.payload.to_vec()).ok()
            };
            let sealed = seal(3);
            assert_eq!(open(&sealed, 3).as_deref(), Some(&b"hello"[..]));
            assert_eq!(open(&sealed, 4), None);
            assert_eq!(open(&sealed[..15], 3), None);
            for at in 0..sealed.len() {
                let mut changed = sealed.clone();
                changed[at] ^= 1;
                assert_eq!(open(&changed, 3), None, "byte {at}");
            }
        }
    }
}
