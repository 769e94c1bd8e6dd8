//! Byte layout of a sealed message: clear header, ciphertext and admission MAC.
//!
//! Nodes read the clear header. The cipher authenticates it, so it is unchanged from producer to
//! consumer. Encryption itself is not here.
//!
//! ```text
//!  0      1       2       3      4        6         8         12      16       20
//!  | ver  | suite | flags | alen | hlen   | zero    | clen    | shard | key id | renewal |
//!  24               40       48         56           88        96
//!  | producer u128  | epoch  | sequence | salt [32]  | time ms | key hash [16] |
//!  112
//!  | [trace 26] | [dedup hash 16] | [options] | address (alen) | ciphertext with tag (clen) | mac [32] |
//! ```
//!
//! Options are how later versions add fields: `length u8 | { kind u8 | length u8 | value } *`, in
//! ascending order of their kinds. Who does not know a kind below [`CRITICAL`] ignores it; with any
//! other unknown kind the message is refused. This version knows the [`DeliveryOptions`].

use bytes::{BufMut, Bytes};

use crate::{
    codec::DecodeError,
    delivery::DeliveryOptions,
    id::{
        DedupHash, KeyHash, KeyId, KeyRenewal, MessageId, ProducerEpoch, ProducerId, Salt,
        Sequence, ShardId,
    },
    limits::{CIPHERTEXT_BYTES_MAX, HEADER_BYTES_MAX, MAC_BYTES, TAG_BYTES},
    mac::MacKey,
    time::WallTime,
};

/// Version of this layout.
pub const VERSION: u8 = 1;
/// Cipher suite: AES-256-GCM, HKDF-SHA256 for session keys, HMAC-SHA256 for the admission MAC.
pub const SUITE_AES_256_GCM: u8 = 1;
/// Bytes of the header before the optional fields and the address.
pub const FIXED_BYTES: usize = 112;
/// W3C trace context: trace id (16 bytes), span id (8), flags (1), zero (1).
pub const TRACE_BYTES: usize = 26;
/// Bytes of the keyed hash of a deduplication key.
pub const DEDUP_BYTES: usize = 16;

const FLAG_KEY: u8 = 1;
const FLAG_TRACE: u8 = 2;
const FLAG_DEDUP: u8 = 4;
const FLAG_OPTIONS: u8 = 8;
/// Options from this kind on must be understood by everyone who handles the message.
const CRITICAL: u8 = 128;
/// Largest options field, with its length.
pub const OPTIONS_BYTES_MAX: usize = 1 + u8::MAX as usize;

const _: () =
    assert!(FIXED_BYTES + TRACE_BYTES + DEDUP_BYTES + OPTIONS_BYTES_MAX + 255 <= HEADER_BYTES_MAX);

/// Fields of a clear header to encode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// Address that the message is sent to.
    pub address: &'a str,
    /// Shard that stores the message. It never changes.
    pub shard: ShardId,
    /// Payload key that the session key is derived from.
    pub key_id: KeyId,
    /// Number of the session key within the session.
    pub renewal: KeyRenewal,
    /// Producer that sends the message.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
    /// Number of the message within its epoch and shard.
    pub sequence: Sequence,
    /// Salt of the producer session.
    pub salt: Salt,
    /// Time of publishing by the producer's clock.
    pub published_at: WallTime,
    /// Hash of the message's key, if it has one.
    pub key_hash: Option<KeyHash>,
    /// W3C trace context, if the application set one.
    pub trace: Option<[u8; 25]>,
    /// Hash of the deduplication key, if the message has one.
    pub dedup: Option<DedupHash>,
    /// Delay, time to live and priority.
    pub options: DeliveryOptions,
}

impl Header<'_> {
    /// Bytes of the encoded header.
    pub fn encoded_bytes(&self) -> usize {
        let optional = optional_bytes(self.flags()) + self.options.encoded_bytes();
        FIXED_BYTES + optional + self.address.len()
    }

    fn flags(&self) -> u8 {
        let parts = [(self.key_hash.is_some(), FLAG_KEY), (self.trace.is_some(), FLAG_TRACE)];
        let more = [(self.dedup.is_some(), FLAG_DEDUP), (!self.options.is_default(), FLAG_OPTIONS)];
        let parts = parts.into_iter().chain(more);
        parts.filter(|(is_there, _)| *is_there).map(|(_, flag)| flag).sum()
    }

    /// Writes the header. `ciphertext_bytes` includes the tag.
    pub fn encode(&self, ciphertext_bytes: u32, out: &mut impl BufMut) {
        out.put_slice(&[VERSION, SUITE_AES_256_GCM, self.flags(), self.address.len() as u8]);
        out.put_u16(self.encoded_bytes() as u16);
        out.put_u16(0);
        out.put_u32(ciphertext_bytes);
        out.put_u32(self.shard.0);
        out.put_u32(self.key_id.0);
        out.put_u32(self.renewal.0);
        out.put_u128(self.producer.0);
        out.put_u64(self.epoch.0);
        out.put_u64(self.sequence.0);
        out.put_slice(&self.salt.0);
        out.put_u64(self.published_at.0);
        out.put_slice(&self.key_hash.map_or([0; 16], |hash| hash.0));
        if let Some(trace) = self.trace {
            out.put_slice(&trace);
            out.put_u8(0);
        }
        if let Some(dedup) = self.dedup {
            out.put_slice(&dedup.0);
        }
        self.options.put(out);
        out.put_slice(self.address.as_bytes());
    }
}

/// Bytes of the options field at the start of `bytes`, with its length. Checks its encoding.
fn options_bytes(bytes: &[u8]) -> Result<usize, DecodeError> {
    let (length, rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
    let length = usize::from(*length);
    let mut options = rest.get(..length).ok_or(DecodeError::Truncated)?;
    if options.is_empty() {
        return Err(DecodeError::Invalid("empty options"));
    }
    let mut least = 0;
    while let [kind, size, rest @ ..] = options {
        if *kind < least {
            return Err(DecodeError::Invalid("order of options"));
        }
        if *kind >= CRITICAL {
            return Err(DecodeError::Invalid("option that this version does not know"));
        }
        least = kind + 1;
        options = rest.get(usize::from(*size)..).ok_or(DecodeError::Invalid("option length"))?;
    }
    if options.is_empty() { Ok(1 + length) } else { Err(DecodeError::Invalid("option length")) }
}

/// Bytes of the optional fields with a fixed length between the fixed part and the address.
fn optional_bytes(flags: u8) -> usize {
    let trace = if flags & FLAG_TRACE != 0 { TRACE_BYTES } else { 0 };
    let dedup = if flags & FLAG_DEDUP != 0 { DEDUP_BYTES } else { 0 };
    trace + dedup
}

/// A checked header inside a borrowed buffer. The getters decode on demand and copy nothing large.
#[derive(Clone, Copy, Debug)]
pub struct HeaderView<'a> {
    bytes: &'a [u8],
}

impl<'a> HeaderView<'a> {
    fn fixed<const N: usize>(&self, at: usize) -> [u8; N] {
        self.bytes[at..at + N].try_into().expect("a checked header has its fixed part")
    }

    fn flags(&self) -> u8 {
        self.bytes[2]
    }

    /// The encoded header. It is the associated data of the cipher.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Address that the message is sent to. It is ASCII, but not checked against the grammar of
    /// addresses.
    pub fn address(&self) -> &'a str {
        let length = usize::from(self.bytes[3]);
        std::str::from_utf8(&self.bytes[self.bytes.len() - length..]).expect("checked to be ASCII")
    }

    /// Length of the ciphertext with its tag, in bytes.
    pub fn ciphertext_bytes(&self) -> usize {
        u32::from_be_bytes(self.fixed(8)) as usize
    }

    /// Shard that stores the message.
    pub fn shard(&self) -> ShardId {
        ShardId(u32::from_be_bytes(self.fixed(12)))
    }

    /// Payload key that the session key is derived from.
    pub fn key_id(&self) -> KeyId {
        KeyId(u32::from_be_bytes(self.fixed(16)))
    }

    /// Number of the session key within the session.
    pub fn renewal(&self) -> KeyRenewal {
        KeyRenewal(u32::from_be_bytes(self.fixed(20)))
    }

    /// Producer that sent the message.
    pub fn producer(&self) -> ProducerId {
        ProducerId(u128::from_be_bytes(self.fixed(24)))
    }

    /// Epoch of the producer.
    pub fn epoch(&self) -> ProducerEpoch {
        ProducerEpoch(u64::from_be_bytes(self.fixed(40)))
    }

    /// Number of the message within its epoch and shard.
    pub fn sequence(&self) -> Sequence {
        Sequence(u64::from_be_bytes(self.fixed(48)))
    }

    /// Salt of the producer session.
    pub fn salt(&self) -> Salt {
        Salt(self.fixed(56))
    }

    /// Time of publishing by the producer's clock.
    pub fn published_at(&self) -> WallTime {
        WallTime(u64::from_be_bytes(self.fixed(88)))
    }

    /// Hash of the message's key, if it has one.
    pub fn key_hash(&self) -> Option<KeyHash> {
        (self.flags() & FLAG_KEY != 0).then(|| KeyHash(self.fixed(96)))
    }

    /// W3C trace context, if there is one.
    pub fn trace(&self) -> Option<[u8; 25]> {
        (self.flags() & FLAG_TRACE != 0).then(|| self.fixed(FIXED_BYTES))
    }

    /// Whether the sender asked for a trace: its trace context has the flag `sampled`.
    pub fn wants_trace(&self) -> bool {
        self.flags() & FLAG_TRACE != 0 && self.bytes[FIXED_BYTES + 24] & 1 == 1
    }

    /// Hash of the deduplication key, if the message has one.
    pub fn dedup(&self) -> Option<DedupHash> {
        let at = FIXED_BYTES + optional_bytes(self.flags() & FLAG_TRACE);
        (self.flags() & FLAG_DEDUP != 0).then(|| DedupHash(self.fixed(at)))
    }

    /// Delay, time to live and priority.
    pub fn options(&self) -> DeliveryOptions {
        if self.flags() & FLAG_OPTIONS == 0 {
            return DeliveryOptions::default();
        }
        let from = FIXED_BYTES + optional_bytes(self.flags()) + 1;
        DeliveryOptions::read(&self.bytes[from..self.bytes.len() - usize::from(self.bytes[3])])
    }

    /// Unique id of the message.
    pub fn message_id(&self) -> MessageId {
        MessageId {
            producer: self.producer(),
            epoch: self.epoch(),
            shard: self.shard(),
            sequence: self.sequence(),
        }
    }

    /// 96-bit nonce: shard and sequence. It is unique under a session key because sequences are
    /// never reused.
    pub fn nonce(&self) -> [u8; 12] {
        nonce(self.shard(), self.sequence())
    }
}

/// 96-bit nonce of the message with this shard and sequence.
pub fn nonce(shard: ShardId, sequence: Sequence) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&shard.0.to_be_bytes());
    nonce[4..].copy_from_slice(&sequence.0.to_be_bytes());
    nonce
}

/// One sealed message inside a borrowed buffer. It is well formed, but its MAC is not verified yet.
#[derive(Clone, Copy, Debug)]
pub struct SealedRef<'a> {
    bytes: &'a [u8],
    header_bytes: usize,
}

impl<'a> SealedRef<'a> {
    /// The clear header.
    pub fn header(&self) -> HeaderView<'a> {
        HeaderView { bytes: &self.bytes[..self.header_bytes] }
    }

    /// The ciphertext with its tag.
    pub fn ciphertext(&self) -> &'a [u8] {
        &self.bytes[self.header_bytes..self.bytes.len() - MAC_BYTES]
    }

    /// The whole sealed message.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Whether the admission MAC matches. Compares in constant time. Cost: 0.4 us, whatever the
    /// size.
    ///
    /// It covers the header and the cipher's tag. The tag stands for the ciphertext, which only
    /// consumers can check (docs/design/security.md).
    #[must_use]
    pub fn verify(&self, admission: &MacKey) -> bool {
        let (covered, mac) = self.bytes.split_at(self.bytes.len() - MAC_BYTES);
        admission.verify(&covered_by_mac(covered), mac)
    }
}

/// The admission MAC of a message. `message`: header and ciphertext with its tag.
pub fn admission_mac(admission: &MacKey, message: &[u8]) -> [u8; MAC_BYTES] {
    admission.sign(&covered_by_mac(message))
}

/// Header and tag of a message without its MAC.
fn covered_by_mac(message: &[u8]) -> [&[u8]; 2] {
    let header_bytes = usize::from(u16::from_be_bytes([message[4], message[5]]));
    [&message[..header_bytes.min(message.len())], &message[message.len() - TAG_BYTES..]]
}

/// Splits `bytes` into the first sealed message and the rest.
///
/// Checks every length. Each set of fields has exactly one valid encoding; any other is an error.
pub fn split_sealed(bytes: &[u8]) -> Result<(SealedRef<'_>, &[u8]), DecodeError> {
    let fixed = bytes.get(..FIXED_BYTES).ok_or(DecodeError::Truncated)?;
    if fixed[0] != VERSION {
        return Err(DecodeError::Invalid("envelope version"));
    }
    if fixed[1] != SUITE_AES_256_GCM {
        return Err(DecodeError::Invalid("suite"));
    }
    let flags = fixed[2];
    if flags & !(FLAG_KEY | FLAG_TRACE | FLAG_DEDUP | FLAG_OPTIONS) != 0 {
        return Err(DecodeError::Invalid("envelope flags"));
    }
    let address_bytes = usize::from(fixed[3]);
    if address_bytes == 0 {
        return Err(DecodeError::Invalid("address length"));
    }
    let header_bytes = usize::from(u16::from_be_bytes([fixed[4], fixed[5]]));
    let options_at = FIXED_BYTES + optional_bytes(flags);
    let options_bytes = match bytes.get(options_at..) {
        _ if flags & FLAG_OPTIONS == 0 => 0,
        Some(rest) => options_bytes(rest)?,
        None => return Err(DecodeError::Truncated),
    };
    if header_bytes != options_at + options_bytes + address_bytes {
        return Err(DecodeError::Invalid("header length"));
    }
    if fixed[6..8] != [0; 2] {
        return Err(DecodeError::Invalid("reserved bytes"));
    }
    let ciphertext_bytes = u32::from_be_bytes([fixed[8], fixed[9], fixed[10], fixed[11]]) as usize;
    if ciphertext_bytes < TAG_BYTES {
        return Err(DecodeError::Invalid("ciphertext length"));
    }
    if ciphertext_bytes > CIPHERTEXT_BYTES_MAX {
        return Err(DecodeError::TooLarge("ciphertext"));
    }
    if fixed[48..56] == [0; 8] {
        return Err(DecodeError::Invalid("sequence"));
    }
    if flags & FLAG_KEY == 0 && fixed[96..112] != [0; 16] {
        return Err(DecodeError::Invalid("key hash"));
    }
    let total = header_bytes + ciphertext_bytes + MAC_BYTES;
    if bytes.len() < total {
        return Err(DecodeError::Truncated);
    }
    let (message, rest) = bytes.split_at(total);
    if flags & FLAG_TRACE != 0 && message[FIXED_BYTES + TRACE_BYTES - 1] != 0 {
        return Err(DecodeError::Invalid("trace"));
    }
    if !message[header_bytes - address_bytes..header_bytes].is_ascii() {
        return Err(DecodeError::Invalid("address"));
    }
    Ok((SealedRef { bytes: message, header_bytes }, rest))
}

/// The id of a stored message, and whether its sender asked for a trace. Unlike [`split_sealed`],
/// it checks only that the bytes are there.
pub fn identify(sealed: &[u8]) -> Option<(MessageId, bool)> {
    let header = HeaderView { bytes: sealed.get(..FIXED_BYTES + TRACE_BYTES)? };
    Some((header.message_id(), header.wants_trace()))
}

/// Length of the first sealed message in `bytes`, with the checks of [`split_sealed`].
pub fn sealed_bytes(bytes: &Bytes) -> Result<usize, DecodeError> {
    split_sealed(bytes).map(|(sealed, _)| sealed.bytes().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(trace: bool, dedup: bool) -> (Header<'static>, Vec<u8>) {
        let header = Header {
            address: "shop.orders",
            shard: ShardId(3),
            key_id: KeyId(1),
            renewal: KeyRenewal(4),
            producer: ProducerId(7),
            epoch: ProducerEpoch(2),
            sequence: Sequence(9),
            salt: Salt([5; 32]),
            published_at: WallTime(1000),
            key_hash: Some(KeyHash([6; 16])),
            trace: trace.then_some([8; 25]),
            dedup: dedup.then_some(DedupHash([9; 16])),
            options: Default::default(),
        };
        let mut bytes = Vec::new();
        header.encode(20, &mut bytes);
        bytes.extend([0xcc; 20]);
        sign(&mut bytes);
        (header, bytes)
    }

    /// Appends the admission MAC.
    fn sign(bytes: &mut Vec<u8>) {
        let mac = admission_mac(&MacKey::new([1; 32]), bytes);
        bytes.extend(mac);
    }

    #[test]
    fn unknown_options_are_ignored_unless_they_are_critical() {
        let with = |options: &[u8]| {
            let (_, mut bytes) = example(true, true);
            bytes.truncate(bytes.len() - MAC_BYTES);
            let at = FIXED_BYTES + TRACE_BYTES + DEDUP_BYTES;
            bytes.splice(at..at, options.iter().copied());
            bytes[2] |= FLAG_OPTIONS;
            let header_bytes = u16::from_be_bytes([bytes[4], bytes[5]]) + options.len() as u16;
            bytes[4..6].copy_from_slice(&header_bytes.to_be_bytes());
            sign(&mut bytes);
            split_sealed(&bytes).map(|(sealed, rest)| {
                let header = sealed.header();
                assert!(rest.is_empty() && sealed.verify(&MacKey::new([1; 32])));
                assert_eq!(
                    (header.address(), header.dedup()),
                    ("shop.orders", Some(DedupHash([9; 16])))
                );
            })
        };
        assert_eq!(with(&[2, 0, 0]), Ok(()));
        assert_eq!(with(&[7, 3, 1, 9, 127, 2, 8, 8]), Ok(()));
        for wrong in [
            &[0][..],
            &[2, 128, 0],
            &[4, 3, 0, 3, 0],
            &[4, 4, 0, 3, 0],
            &[1, 3],
            &[2, 3, 1],
            &[3, 3, 0, 4],
            &[200, 1, 0],
        ] {
            assert!(with(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn an_encoded_header_decodes_to_the_same_fields() {
        for (trace, dedup) in [(false, false), (true, false), (false, true), (true, true)] {
            let (header, bytes) = example(trace, dedup);
            let (sealed, rest) = split_sealed(&bytes).unwrap();
            assert!(rest.is_empty());
            let view = sealed.header();
            assert_eq!(view.address(), header.address);
            assert_eq!(view.shard(), header.shard);
            assert_eq!(view.key_id(), header.key_id);
            assert_eq!(view.renewal(), header.renewal);
            assert_eq!(view.producer(), header.producer);
            assert_eq!(view.epoch(), header.epoch);
            assert_eq!(view.sequence(), header.sequence);
            assert_eq!(view.salt(), header.salt);
            assert_eq!(view.published_at(), header.published_at);
            assert_eq!(view.key_hash(), header.key_hash);
            assert_eq!(view.trace(), header.trace);
            assert_eq!(view.dedup(), header.dedup);
            assert!(sealed.verify(&MacKey::new([1; 32])));
        }
    }

    #[test]
    fn a_truncated_message_is_never_accepted() {
        let (_, bytes) = example(true, true);
        for length in 0..bytes.len() {
            assert!(split_sealed(&bytes[..length]).is_err(), "{length}");
        }
    }

    /// Bits of the ciphertext before its tag are left to consumers, who check the tag.
    #[test]
    fn a_message_with_any_flipped_bit_in_its_header_tag_or_mac_fails_admission() {
        let (_, bytes) = example(true, true);
        let key = MacKey::new([1; 32]);
        let tag_at = bytes.len() - MAC_BYTES - TAG_BYTES;
        let unchecked = tag_at - 4..tag_at;
        for bit in (0..bytes.len() * 8).filter(|bit| !unchecked.contains(&(bit / 8))) {
            let mut forged = bytes.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            let is_accepted = split_sealed(&forged).is_ok_and(|(sealed, _)| sealed.verify(&key));
            assert!(!is_accepted, "bit {bit}");
        }
    }
}
