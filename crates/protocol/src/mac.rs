//! HMAC-SHA256 and SHA-256: admission MACs, handshake proofs, hashes of message keys, and the
//! ring that maps addresses to shards.

use std::{fmt, hint::black_box, sync::Arc};

use ring::{digest, hmac};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::{
    id::{Address, ClusterId, ConsumerId, DedupHash, KeyHash, ProducerId, ProducerName, ShardId},
    shard_set::ShardSet,
};

/// A 256-bit key for HMAC-SHA256. Cheap to clone. Its bytes are never printed, and are overwritten
/// when the last clone is dropped.
#[derive(Clone)]
pub struct MacKey {
    inner: Arc<Inner>,
}

struct Inner {
    bytes: Zeroizing<[u8; 32]>,
    key: hmac::Key,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // `ring` does not overwrite keys when they are dropped. Writing another key to the same
        // place does, and `black_box` keeps the compiler from removing that write.
        self.key = hmac::Key::new(hmac::HMAC_SHA256, &[]);
        black_box(&self.key);
    }
}

impl MacKey {
    /// Key with these bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        let bytes = Zeroizing::new(bytes);
        let key = hmac::Key::new(hmac::HMAC_SHA256, bytes.as_ref());
        Self { inner: Arc::new(Inner { bytes, key }) }
    }

    /// HMAC-SHA256 over the concatenated `parts`. Cost: 0.8 us per KiB.
    pub fn sign(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.inner.key);
        parts.iter().for_each(|part| context.update(part));
        context.sign().as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    /// The same for many short parts. They are gathered, because each call of the hash costs more
    /// than a copy.
    pub fn sign_many<'a>(&self, parts: impl Iterator<Item = &'a [u8]>) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.inner.key);
        let (mut gathered, mut used) = ([0; 1024], 0);
        for part in parts {
            if let Some(free) = gathered.get_mut(used..used + part.len()) {
                free.copy_from_slice(part);
                used += part.len();
            } else {
                context.update(&gathered[..std::mem::take(&mut used)]);
                context.update(part);
            }
        }
        context.update(&gathered[..used]);
        context.sign().as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    /// Whether `mac` is the HMAC of `parts`. Compares in constant time.
    #[must_use]
    pub fn verify(&self, parts: &[&[u8]], mac: &[u8]) -> bool {
        self.sign(parts).ct_eq(mac).into()
    }

    /// Whether `mac` is a prefix of the HMAC of `parts` with at least 16 bytes. Compares in
    /// constant time.
    #[must_use]
    pub fn verify_start(&self, parts: &[&[u8]], mac: &[u8]) -> bool {
        let whole = self.sign(parts);
        (16..=whole.len()).contains(&mac.len()) && whole[..mac.len()].ct_eq(mac).into()
    }

    /// Four bytes that tell keys apart in logs and output. The key cannot be derived from them.
    pub fn fingerprint(&self) -> u32 {
        let mac = self.sign(&[b"swarmmq/fingerprint/v1"]);
        u32::from_be_bytes(mac[..4].try_into().expect("4 of 32 bytes"))
    }

    /// Whether every byte is zero. Such a key was never filled in.
    pub fn is_zero(&self) -> bool {
        self.inner.bytes.iter().all(|byte| *byte == 0)
    }
}

impl fmt::Debug for MacKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MacKey(..)")
    }
}

/// The current key, and optionally a second one that is accepted too while a cluster changes from
/// one to the other.
#[derive(Clone, Debug)]
pub struct DualKey {
    /// Key that proofs are made with.
    pub current: MacKey,
    /// Second key whose proofs are accepted.
    pub also: Option<MacKey>,
}

impl DualKey {
    /// All accepted keys, the current one first.
    pub fn all(&self) -> impl Iterator<Item = &MacKey> {
        std::iter::once(&self.current).chain(&self.also)
    }

    /// The accepted key that made this MAC. `None`: neither did.
    pub fn of_mac(&self, parts: &[&[u8]], mac: &[u8]) -> Option<&MacKey> {
        self.all().find(|key| key.verify(parts, mac))
    }
}

impl From<MacKey> for DualKey {
    fn from(current: MacKey) -> Self {
        Self { current, also: None }
    }
}

/// The key that authenticates backups, as administrators get it. Its bytes are never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct BackupKey(pub Zeroizing<[u8; 32]>);

impl BackupKey {
    /// The key of the cluster whose nodes have this `backup_key` in their keyrings.
    pub fn of(in_keyring: &MacKey) -> Self {
        Self(in_keyring.sign(&[b"swarmmq/backup/v1"]).into())
    }

    /// The key for use.
    pub fn mac_key(&self) -> MacKey {
        MacKey::new(*self.0)
    }
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey(..)")
    }
}

/// SHA-256 over the concatenated `parts`.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = digest::Context::new(&digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Hash of a message's key under the routing key of its address.
///
/// The routing key never changes, so equal keys always have equal hashes. Without the routing key,
/// keys cannot be guessed from their hashes.
pub fn key_hash(routing: &MacKey, address: &Address, key: &[u8]) -> KeyHash {
    let text = address.as_str().as_bytes();
    let mac = routing.sign(&[b"swarmmq/key/v1", &[text.len() as u8], text, key]);
    KeyHash(mac[..16].try_into().expect("16 of 32 bytes"))
}

/// Hash of the deduplication key that the application gave a message, under the routing key as in
/// [`key_hash`].
pub fn dedup_hash(routing: &MacKey, address: &Address, dedup_key: &[u8]) -> DedupHash {
    let text = address.as_str().as_bytes();
    let mac = routing.sign(&[b"swarmmq/dedup/v1", &[text.len() as u8], text, dedup_key]);
    DedupHash(mac[..16].try_into().expect("16 of 32 bytes"))
}

/// The only one of the `shards` of its address that a message may go to. `None`: any of them.
///
/// The messages of a key meet in one shard, and so do those with one deduplication key, because
/// only that shard can detect a duplicate. If a message has both, its key decides. So with several
/// shards a client may send it only if the deduplication key can never come with another key.
pub fn pinned_shard(
    address: &Address,
    key: Option<&KeyHash>,
    dedup: Option<&DedupHash>,
    shards: &ShardSet,
) -> Option<ShardId> {
    if shards.len() == 1 {
        return shards.iter().next();
    }
    let hash = key.copied().or(dedup.map(|hash| KeyHash(hash.0)));
    shards.iter().nth(ring(address, Some(&hash?), shards.len()).0 as usize)
}

/// Maps an address, or one key of an address, to a number below `shard_count`. The mapping never
/// changes (docs/decisions/0007-ring.md).
///
/// * `shard_count`: at least 1.
pub fn ring(address: &Address, key: Option<&KeyHash>, shard_count: u32) -> ShardId {
    let text = address.as_str().as_bytes();
    let key: &[u8] = key.map_or(&[], |key| &key.0);
    let hash = sha256(&[b"swarmmq/ring/v1", &[text.len() as u8], text, key]);
    let point = u64::from_be_bytes(hash[..8].try_into().expect("8 of 32 bytes"));
    ShardId(((u128::from(point) * u128::from(shard_count)) >> 64) as u32)
}

/// Producer id for a name in a cluster. It never changes, so that a later epoch fences an earlier
/// one.
pub fn producer_of(cluster: ClusterId, name: &ProducerName) -> ProducerId {
    let hash =
        sha256(&[b"swarmmq/producer/v1", &cluster.0.to_be_bytes(), name.as_str().as_bytes()]);
    ProducerId(u128::from_be_bytes(hash[..16].try_into().expect("16 of 32 bytes")))
}

/// The bits of a producer id from this one up identify its owner.
pub const OWNER_SHIFT: u32 = 80;

/// `producer` with its first 48 bits set to the ones that belong to `principal`. Root may use other
/// ids too.
///
/// Nodes accept nothing from a principal for a producer id that belongs to another. Producer ids
/// are visible in every message id, but other principals can neither publish under them nor close
/// their sessions. Cost: one hash.
pub fn owned_by(principal: &str, producer: ProducerId) -> ProducerId {
    let hash = sha256(&[b"swarmmq/owner/v1", principal.as_bytes()]);
    let owner = u128::from_be_bytes(hash[..16].try_into().expect("16 of 32 bytes")) >> OWNER_SHIFT;
    ProducerId(owner << OWNER_SHIFT | producer.0 & ((1 << OWNER_SHIFT) - 1))
}

/// The id of a consumer whose death `principal` can report with this `secret`.
pub fn consumer_of(principal: &str, secret: u128) -> ConsumerId {
    let hash = sha256(&[b"swarmmq/consumer/v1", &secret.to_be_bytes(), principal.as_bytes()]);
    ConsumerId(u128::from_be_bytes(*hash.first_chunk().expect("16 of 32 bytes")))
}

/// Secret that nodes prove to each other, derived from the secret in their keyrings.
pub fn peer_secret(in_keyring: &MacKey) -> MacKey {
    MacKey::new(in_keyring.sign(&[b"swarmmq/peer/secret/v1"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_depends_on_every_part_and_on_the_key() {
        let key = MacKey::new([1; 32]);
        let mac = key.sign(&[b"ab", b"c"]);
        assert!(key.verify(&[b"a", b"bc"], &mac));
        assert!(!key.verify(&[b"abd"], &mac));
        assert!(!MacKey::new([2; 32]).verify(&[b"abc"], &mac));
        assert!(!key.verify(&[b"abc"], &mac[..31]));
        assert!(
            key.verify_start(&[b"abc"], &mac[..16]) && !key.verify_start(&[b"abc"], &mac[..15])
        );
        assert!(
            !key.verify_start(&[b"abd"], &mac[..16])
                && !key.verify_start(&[b"abc"], &[mac, mac].concat())
        );
    }

    #[test]
    fn a_producer_id_begins_with_its_owner() {
        let owned = owned_by("till", ProducerId(7));
        // Computed with Python's hashlib from docs/reference/protocol.md.
        assert_eq!(owned, ProducerId(0x52d3_33af_b1ad << 80 | 7));
        assert_eq!(owned_by("till", owned), owned);
        assert_ne!(owned_by("tills", owned), owned);
        assert_ne!(owned_by("root", owned), owned);
    }

    #[test]
    fn debug_output_never_contains_a_key() {
        assert_eq!(format!("{:?}", MacKey::new([0x41; 32])), "MacKey(..)");
    }

    #[test]
    fn the_ring_matches_the_documented_values() {
        // Computed with Python's hashlib from docs/decisions/0007-ring.md.
        let address = |text| Address::parse(text).unwrap();
        assert_eq!(ring(&address("shop.orders"), None, 16), ShardId(3));
        assert_eq!(ring(&address("shop.orders"), Some(&KeyHash([7; 16])), 16), ShardId(0));
        assert_eq!(ring(&address("a"), None, 1000), ShardId(601));
    }

    #[test]
    fn messages_with_the_same_deduplication_key_go_to_the_same_shard() {
        let address = Address::parse("shop.orders").unwrap();
        let routing = MacKey::new([3; 32]);
        let (key, dedup) =
            (key_hash(&routing, &address, b"7"), dedup_hash(&routing, &address, b"7"));
        assert_ne!(
            key.0, dedup.0,
            "a key and a deduplication key of the same text have nothing in common"
        );
        let pinned = |key, dedup| pinned_shard(&address, key, dedup, &ShardSet::first(200));
        let by_key = Some(ring(&address, Some(&key), 200));
        assert_eq!([pinned(Some(&key), None), pinned(Some(&key), Some(&dedup))], [by_key; 2]);
        assert_eq!(pinned(None, Some(&dedup)), Some(ring(&address, Some(&KeyHash(dedup.0)), 200)));
        assert_ne!(pinned(None, Some(&dedup)), by_key);
        assert_eq!(pinned(None, None), None);
        let only = [ShardId(17)].into_iter().collect();
        assert_eq!(pinned_shard(&address, None, None, &only), Some(ShardId(17)));
    }

    #[test]
    fn the_ring_distributes_addresses_evenly() {
        let mut counts = [0; 16];
        for n in 0..16_000 {
            let address = Address::parse(&format!("a{n}")).unwrap();
            counts[ring(&address, None, 16).0 as usize] += 1;
        }
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }
}
