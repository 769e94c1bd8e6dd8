//! TLS 1.2 for object storage, some endpoints of which lack TLS 1.3.
//!
//! Only suites with forward secrecy and AES-GCM (RFC 5289). Nodes and clients never use them.
//!
//! ```text
//! record    | explicit nonce, 8 | ciphertext | tag, 16 |
//! nonce     | salt, 4 | explicit nonce, 8 |                RFC 5288, 3
//! ```

use std::sync::Arc;

use ring::{
    aead::{self, Aad, NONCE_LEN},
    agreement, digest, hmac,
};
use rustls::{
    CipherSuite, CipherSuiteCommon, ConnectionTrafficSecrets, Error, NamedGroup, SignatureScheme,
    SupportedCipherSuite, Tls12CipherSuite,
    crypto::{
        KeyExchangeAlgorithm, WebPkiSupportedAlgorithms,
        cipher::{
            AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, KeyBlockShape,
            MessageDecrypter, MessageEncrypter, OutboundOpaqueMessage, OutboundPlainMessage,
            PrefixedPayload, Tls12AeadAlgorithm, UnsupportedOperationError, make_tls12_aad,
        },
        hash::HashAlgorithm,
        tls12::PrfUsingHmac,
    },
};
use webpki::ring as verifying;

use super::{AES_GCM_RECORDS_MAX, Aead, Group, Hash, Hmac, RecordKey, SIGNATURES, provider};

const SALT_BYTES: usize = 4;
const EXPLICIT_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
/// Longest plaintext of a record (RFC 5246, 6.2.1).
const PLAIN_BYTES_MAX: usize = 1 << 14;

/// Like [`install_default_provider`](crate::install_default_provider), for a process whose
/// libraries may also speak TLS 1.2.
pub fn install_default_provider_with_tls12() {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.cipher_suites.extend(SUITES.iter().map(SupportedCipherSuite::Tls12));
    // In TLS 1.2 the groups also say which curves a certificate may have.
    provider.kx_groups.push(&SECP384R1);
    provider.signature_verification_algorithms = SIGNATURES_WITH_TLS12;
    let _had_one = provider.install_default().is_err();
}

static SECP384R1: Group = Group { name: NamedGroup::secp384r1, algorithm: &agreement::ECDH_P384 };

static SUITES: [Tls12CipherSuite; 4] = [
    aes_256(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, ELLIPTIC_SCHEMES),
    aes_256(CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, RSA_SCHEMES),
    aes_128(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, ELLIPTIC_SCHEMES),
    aes_128(CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, RSA_SCHEMES),
];

const ELLIPTIC_SCHEMES: &[SignatureScheme] = &[
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ED25519,
];

const RSA_SCHEMES: &[SignatureScheme] = &[
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// TLS 1.2 does not tie a hash to a curve, and allows PKCS #1. In TLS 1.3 `rustls` uses only the
/// first algorithm of each scheme, and refuses PKCS #1.
const SIGNATURES_WITH_TLS12: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: SIGNATURES.all,
    mapping: &[
        (
            SignatureScheme::ECDSA_NISTP384_SHA384,
            &[verifying::ECDSA_P384_SHA384, verifying::ECDSA_P256_SHA384],
        ),
        (
            SignatureScheme::ECDSA_NISTP256_SHA256,
            &[verifying::ECDSA_P256_SHA256, verifying::ECDSA_P384_SHA256],
        ),
        (SignatureScheme::ED25519, &[verifying::ED25519]),
        (SignatureScheme::RSA_PSS_SHA512, &[verifying::RSA_PSS_2048_8192_SHA512_LEGACY_KEY]),
        (SignatureScheme::RSA_PSS_SHA384, &[verifying::RSA_PSS_2048_8192_SHA384_LEGACY_KEY]),
        (SignatureScheme::RSA_PSS_SHA256, &[verifying::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
        (SignatureScheme::RSA_PKCS1_SHA512, &[verifying::RSA_PKCS1_2048_8192_SHA512]),
        (SignatureScheme::RSA_PKCS1_SHA384, &[verifying::RSA_PKCS1_2048_8192_SHA384]),
        (SignatureScheme::RSA_PKCS1_SHA256, &[verifying::RSA_PKCS1_2048_8192_SHA256]),
    ],
};

const fn aes_256(suite: CipherSuite, sign: &'static [SignatureScheme]) -> Tls12CipherSuite {
    Tls12CipherSuite {
        common: CipherSuiteCommon {
            suite,
            hash_provider: const { &Hash(&digest::SHA384, HashAlgorithm::SHA384) },
            confidentiality_limit: AES_GCM_RECORDS_MAX,
        },
        prf_provider: const { &PrfUsingHmac(&Hmac(&hmac::HMAC_SHA384)) },
        kx: KeyExchangeAlgorithm::ECDHE,
        sign,
        aead_alg: const { &Aead(&aead::AES_256_GCM) },
    }
}

const fn aes_128(suite: CipherSuite, sign: &'static [SignatureScheme]) -> Tls12CipherSuite {
    Tls12CipherSuite {
        common: CipherSuiteCommon {
            suite,
            hash_provider: const { &Hash(&digest::SHA256, HashAlgorithm::SHA256) },
            confidentiality_limit: AES_GCM_RECORDS_MAX,
        },
        prf_provider: const { &PrfUsingHmac(&Hmac(&hmac::HMAC_SHA256)) },
        kx: KeyExchangeAlgorithm::ECDHE,
        sign,
        aead_alg: const { &Aead(&aead::AES_128_GCM) },
    }
}

impl Tls12AeadAlgorithm for Aead {
    fn encrypter(&self, key: AeadKey, salt: &[u8], first: &[u8]) -> Box<dyn MessageEncrypter> {
        let iv = Iv::new(joined(salt, first));
        Box::new(Encrypter(RecordKey { key: self.key(&key), iv }))
    }

    fn decrypter(&self, key: AeadKey, salt: &[u8]) -> Box<dyn MessageDecrypter> {
        let iv = Iv::new(joined(salt, &[0; EXPLICIT_BYTES]));
        Box::new(Decrypter(RecordKey { key: self.key(&key), iv }))
    }

    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape {
            enc_key_len: self.0.key_len(),
            fixed_iv_len: SALT_BYTES,
            explicit_nonce_len: EXPLICIT_BYTES,
        }
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

fn joined(salt: &[u8], explicit: &[u8]) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[..SALT_BYTES].copy_from_slice(salt);
    nonce[SALT_BYTES..].copy_from_slice(explicit);
    nonce
}

/// Derives each nonce from the number of its record, as TLS 1.3 does.
struct Encrypter(RecordKey);

impl MessageEncrypter for Encrypter {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        sequence: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let plain_bytes = message.payload.len();
        let nonce = self.0.nonce(sequence);
        let mut payload = PrefixedPayload::with_capacity(self.encrypted_payload_len(plain_bytes));
        payload.extend_from_slice(&nonce.as_ref()[SALT_BYTES..]);
        payload.extend_from_chunks(&message.payload);
        let aad = Aad::from(make_tls12_aad(sequence, message.typ, message.version, plain_bytes));
        let plain = &mut payload.as_mut()[EXPLICIT_BYTES..];
        let tag = self.0.key.seal_in_place_separate_tag(nonce, aad, plain);
        payload.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        Ok(OutboundOpaqueMessage::new(message.typ, message.version, payload))
    }

    fn encrypted_payload_len(&self, payload_bytes: usize) -> usize {
        EXPLICIT_BYTES + payload_bytes + TAG_BYTES
    }
}

/// Uses only the salt of its IV: each record brings the rest of its nonce.
struct Decrypter(RecordKey);

impl MessageDecrypter for Decrypter {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let plain_bytes = message.payload.len().checked_sub(EXPLICIT_BYTES + TAG_BYTES);
        let plain_bytes = plain_bytes.ok_or(Error::DecryptError)?;
        if plain_bytes > PLAIN_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        let aad = Aad::from(make_tls12_aad(sequence, message.typ, message.version, plain_bytes));
        let payload = &mut message.payload;
        let nonce = joined(&self.0.iv.as_ref()[..SALT_BYTES], &payload[..EXPLICIT_BYTES]);
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        let opened = self.0.key.open_within(nonce, aad, payload, EXPLICIT_BYTES..);
        opened.map_err(|_| Error::DecryptError)?;
        payload.truncate(plain_bytes);
        Ok(message.into_plain_message())
    }
}
