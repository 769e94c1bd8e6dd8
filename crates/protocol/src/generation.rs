//! Generations of a cluster: the signed statement that a forced recovery has expelled some disks
//! for good (safety rule 30).
//!
//! A generation is its two sets, regardless of the signer. It descends from another if its sets
//! contain those of the other. So survivors that recover at the same time agree without a vote.
//! Clients only carry generations from node to node. Not here: what a node does about one
//! (`generations` of the engine).
//!
//! ```text
//! | number u32 | expelled u8 x {node u16, incarnation u64, key [32]} | overruled u8 x u64
//! | signer node u16 | signer incarnation u64 | signature [64] |
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};

use crate::{
    codec::{DecodeError, Reader},
    id::{ClusterId, NodeId},
    key_pair::{PrivateKey, PublicKey, SIGNATURE_BYTES},
    limits::NODES_MAX,
    mac::sha256,
};

/// Largest number of disks that a generation lists. One recovery never expels more.
pub const EXPELLED_MAX: usize = NODES_MAX;
/// Largest number of generations that one generation overrules.
pub const OVERRULED_MAX: usize = 16;
/// Largest number of generations in a handshake: one, and one that is in conflict with it.
pub const CARRIED_MAX: usize = 2;

const LABEL: &str = "swarmmq/generation/v1";

/// A node and the incarnation of its disk.
pub type Disk = (NodeId, u64);

/// The state of a cluster after forced recoveries. A cluster that had none has no generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Generation {
    /// 1 after the first recovery. Higher than that of every generation that it descends from.
    pub number: u32,
    /// Disks that must confirm nothing any more, each with its key for signatures: all zero if that
    /// was not known. The key lets survivors recognize a recovery by the other side.
    pub expelled: BTreeMap<Disk, [u8; 32]>,
    /// Ids of generations that an operator has decided against.
    pub overruled: BTreeSet<u64>,
    /// Disk that signed.
    pub signer: Disk,
    /// Covers the id of the cluster and all other fields.
    pub signature: [u8; SIGNATURE_BYTES],
}

impl Generation {
    /// Signs a generation as `signer`. Panics if a set is above its limit.
    pub fn sign(
        cluster: ClusterId,
        (signer, secret): (Disk, &PrivateKey),
        number: u32,
        expelled: BTreeMap<Disk, [u8; 32]>,
        overruled: BTreeSet<u64>,
    ) -> Self {
        assert!(expelled.len() <= EXPELLED_MAX && overruled.len() <= OVERRULED_MAX);
        let unsigned = Self { number, expelled, overruled, signer, signature: [0; 64] };
        let signature = secret.sign(LABEL, &[&cluster.0.to_be_bytes(), &unsigned.signed_bytes()]);
        Self { signature, ..unsigned }
    }

    /// Whether the owner of the Ed25519 key `key` signed this for `cluster`. Cost: 50 us.
    pub fn is_signed_by(&self, cluster: ClusterId, key: [u8; 32]) -> bool {
        let parts: [&[u8]; 2] = [&cluster.0.to_be_bytes(), &self.signed_bytes()];
        PublicKey { sign: key, agree: [0; 32] }.verify(LABEL, &parts, &self.signature)
    }

    /// Tells generations apart. It follows from the two sets, which hold random incarnations.
    pub fn id(&self) -> u64 {
        let mut bytes = vec![self.expelled.len() as u8];
        for (node, incarnation) in self.expelled.keys() {
            bytes.put_u16(node.0);
            bytes.put_u64(*incarnation);
        }
        self.overruled.iter().for_each(|id| bytes.put_u64(*id));
        u64::from_be_bytes(sha256(&[&bytes])[..8].try_into().expect("8 of 32 bytes"))
    }

    /// Whether `other` adds nothing to this one: it is the same, an ancestor, or overruled by it.
    pub fn supersedes(&self, other: &Self) -> bool {
        let descends = other.expelled.keys().all(|disk| self.expelled.contains_key(disk))
            && other.overruled.is_subset(&self.overruled);
        descends || self.overruled.contains(&other.id())
    }

    fn signed_bytes(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u32(self.number);
        out.put_u8(self.expelled.len() as u8);
        for ((node, incarnation), key) in &self.expelled {
            out.put_u16(node.0);
            out.put_u64(*incarnation);
            out.put_slice(key);
        }
        out.put_u8(self.overruled.len() as u8);
        self.overruled.iter().for_each(|id| out.put_u64(*id));
        out.put_u16(self.signer.0.0);
        out.put_u64(self.signer.1);
        out
    }

    /// Appends the encoded generation.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_slice(&self.signed_bytes());
        out.put_slice(&self.signature);
    }

    /// Decodes the output of [`Generation::put`]. Does not check the signature.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let disk = |reader: &mut Reader| Ok((NodeId(reader.u16()?), reader.u64()?));
        let number = reader.u32()?;
        let expelled = |reader: &mut Reader| Ok((disk(reader)?, reader.array()?));
        let expelled = short_list(reader, EXPELLED_MAX, "expelled", expelled)?;
        let overruled = short_list(reader, OVERRULED_MAX, "overruled", Reader::u64)?;
        // One generation has one encoding.
        if !expelled.is_sorted_by(|a, b| a.0 < b.0) || !overruled.is_sorted_by(|a, b| a < b) {
            return Err(DecodeError::Invalid("order of a generation"));
        }
        Ok(Self {
            number,
            expelled: expelled.into_iter().collect(),
            overruled: overruled.into_iter().collect(),
            signer: disk(reader)?,
            signature: reader.array()?,
        })
    }
}

fn short_list<T>(
    reader: &mut Reader,
    count_max: usize,
    field: &'static str,
    one: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    match usize::from(reader.u8()?) {
        count if count > count_max => Err(DecodeError::TooLarge(field)),
        count => (0..count).map(|_| one(reader)).collect(),
    }
}

/// Appends at most [`CARRIED_MAX`] generations, after their number as one byte.
pub fn put_all(out: &mut BytesMut, generations: &[Generation]) {
    debug_assert!(generations.len() <= CARRIED_MAX);
    out.put_u8(generations.len() as u8);
    generations.iter().for_each(|generation| generation.put(out));
}

/// Decodes the output of [`put_all`].
pub fn read_all(reader: &mut Reader) -> Result<Vec<Generation>, DecodeError> {
    short_list(reader, CARRIED_MAX, "generations", Generation::read)
}

/// Adds what a node has announced to what a client carries. Returns whether any of it was news.
pub fn carry(carried: &mut Vec<Generation>, announced: &[Generation]) -> bool {
    let mut is_news = false;
    for generation in announced {
        if !carried.iter().any(|known| known.supersedes(generation)) {
            carried.retain(|known| !generation.supersedes(known));
            carried.insert(0, generation.clone());
            carried.truncate(CARRIED_MAX);
            is_news = true;
        }
    }
    is_news
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::UNAUTHENTICATED_BYTES_MAX;

    fn expelling(nodes: impl IntoIterator<Item = u16>, overruled: &[u64]) -> Generation {
        let expelled = nodes.into_iter().map(|node| ((NodeId(node), 7), [1; 32])).collect();
        let signer = ((NodeId(99), 7), &PrivateKey::new([9; 32]));
        Generation::sign(ClusterId(5), signer, 1, expelled, overruled.iter().copied().collect())
    }

    #[test]
    fn a_signature_holds_for_one_cluster_one_key_and_one_content() {
        let (generation, key) = (expelling([2, 3], &[]), PrivateKey::new([9; 32]).public().sign);
        assert!(generation.is_signed_by(ClusterId(5), key));
        assert!(!generation.is_signed_by(ClusterId(6), key));
        assert!(!generation.is_signed_by(ClusterId(5), PrivateKey::new([8; 32]).public().sign));
        let changed = Generation { expelled: expelling([1], &[]).expelled, ..generation };
        assert!(!changed.is_signed_by(ClusterId(5), key));
    }

    #[test]
    fn the_largest_generations_read_back_and_leave_space_in_a_handshake() {
        let largest = expelling(1..=EXPELLED_MAX as u16, &Vec::from_iter(0..OVERRULED_MAX as u64));
        let (all, mut out) = (vec![largest; CARRIED_MAX], BytesMut::new());
        put_all(&mut out, &all);
        assert!(out.len() + 2048 <= UNAUTHENTICATED_BYTES_MAX, "{}", out.len());
        assert_eq!(read_all(&mut Reader::new(out.freeze())), Ok(all));
    }

    #[test]
    fn a_client_carries_the_newest_generation_and_one_in_conflict_with_it() {
        let (first, second) = (expelling([3], &[]), expelling([2, 3], &[]));
        let other = expelling([1, 2], &[]);
        let mut carried = Vec::new();
        assert!(carry(&mut carried, &[first.clone(), second.clone(), other.clone()]));
        assert!(!carry(&mut carried, &[first]));
        assert_eq!(carried, [other.clone(), second]);
        let chosen = [expelling([2, 3], &[other.id()])];
        assert!(carry(&mut carried, &chosen));
        assert_eq!(carried, chosen);
    }
}
