//! The roster: principals, their public keys and rules, and the keys that follow from those.
//!
//! Only the master key can sign one, and only a principal can open its part. Nodes store it, admit
//! clients by it, and hand out the parts. See docs/decisions/0045-keys-follow-rules.md.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use swarmmq_codec::{BytesMut, DecodeError, Field, Reader, record};
use swarmmq_protocol::{
    frame::WatchKeys,
    id::{KeyId, NodeId},
    key_pair::{PUBLIC_KEY_BYTES, PrivateKey, PublicKey, SIGNATURE_BYTES},
    limits::{FRAME_BYTES_MAX, PRINCIPALS_MAX, RULES_MAX},
    mac::sha256,
    principal::{ROOT, Source},
};

use crate::{
    access::{Pattern, Rules, Verb},
    key_scheme::{Handover, Scheme, latest_master},
};

/// Bytes of the largest roster. It fits one frame, with the names of all principals beside it.
pub const ROSTER_BYTES_MAX: usize = FRAME_BYTES_MAX - (64 << 10);
/// Bytes of the largest roster that nodes of release 0.2.0 accept.
pub const FIRST_ROSTER_BYTES_MAX: usize = 3 << 20;
/// Rosters that can wait for the end of an overlap.
pub const SCHEDULED_MAX: usize = 8;
/// Versions that an [`Edition`] names: its own, and those before.
pub const LINEAGE_MAX: usize = 256;
/// What a signature adds to metadata.
pub const METADATA_SIGNATURE_BYTES: usize = PUBLIC_KEY_BYTES + SIGNATURE_BYTES;

const ROSTER_LABEL: &str = "swarmmq/roster/v1";
const METADATA_LABEL: &str = "swarmmq/metadata/v1";
/// Among the authors of an edition that [owes a rotation](Edition::owes_rotation). There it is
/// signed, and readers that do not know it take it for the hash of an author.
pub const ROTATION_OWED: [u8; 16] = *b"rotation is owed";

/// The part of a roster that every client gets. It names no principal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edition {
    /// `None`: it has the key scheme of release 0.2.0.
    pub scheme: Option<Scheme>,
    /// Counts from 1.
    pub version: u64,
    /// A random number for this version, and for each one before it, the latest first.
    pub lineage: Vec<[u8; 8]>,
    /// Who may sign metadata: the [`author`] of each rule `admin`.
    pub authors: BTreeSet<[u8; 16]>,
}

/// Announces a scheme where release 0.2.0 has the version, which is never 0.
const SCHEME_MARK: u8 = 0;

impl Field for Edition {
    fn put(&self, out: &mut BytesMut) {
        if let Some(scheme) = &self.scheme {
            out.extend_from_slice(&[SCHEME_MARK]);
            scheme.put(out);
        }
        self.version.put(out);
        self.lineage.put(out);
        self.authors.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut scheme = None;
        if reader.peek().first() == Some(&SCHEME_MARK) {
            reader.u8()?;
            scheme = Some(Scheme::read(reader)?);
        }
        reader.limit(KeyId::VERSION_MAX, "version")?;
        let version = Field::read(reader)?;
        reader.limit(LINEAGE_MAX as u64, "lineage")?;
        Ok(Self { scheme, version, lineage: Field::read(reader)?, authors: Field::read(reader)? })
    }
}

/// Stands for the right of `key` to sign the metadata of the addresses below `prefix`.
pub fn author(key: &PublicKey, prefix: &str) -> [u8; 16] {
    let hash = sha256(&[b"swarmmq/author/v1", &key.to_bytes(), prefix.as_bytes()]);
    *hash.first_chunk().expect("16 of 32 bytes")
}

/// The [`author`] of each key and rule `admin` of these members.
pub fn authors(members: &Members) -> BTreeSet<[u8; 16]> {
    let mut all = BTreeSet::new();
    for member in members.values() {
        for prefix in member.rules.prefixes(Verb::Admin) {
            all.extend(member.keys().map(|key| author(&key, prefix.as_str())));
        }
    }
    all
}

/// `content` with the public key and the signature of its writer. Empty content stays empty.
pub fn sign_metadata(key: &PrivateKey, address: &str, content: &[u8]) -> Bytes {
    if content.is_empty() {
        return Bytes::new();
    }
    let signature = key.sign(METADATA_LABEL, &[address.as_bytes(), b" ", content]);
    [content, &key.public().to_bytes(), &signature].concat().into()
}

/// The key that `signed` metadata names as that of its writer. `None`: it is empty.
pub fn writer_of(signed: &[u8]) -> Option<PublicKey> {
    let rest = signed.get(signed.len().checked_sub(METADATA_SIGNATURE_BYTES)?..)?;
    rest.first_chunk().map(PublicKey::from_bytes)
}

impl Edition {
    /// Whether this one was made from `earlier`, directly or not. Two operators can each make a
    /// version from the same one, and what one has revoked the other has not.
    pub fn follows(&self, earlier: &Self) -> bool {
        let steps = self.version.saturating_sub(earlier.version) as usize;
        steps >= LINEAGE_MAX || steps > 0 && self.lineage.get(steps) == earlier.lineage.first()
    }

    /// The replacements of the master key, the earliest first.
    pub fn handovers(&self) -> &[Handover] {
        self.scheme.as_ref().map_or(&[], |scheme| &scheme.handovers)
    }

    /// Whether `key` was the master key of an earlier version, and has been replaced.
    pub fn has_replaced(&self, key: &PublicKey) -> bool {
        self.handovers().iter().any(|handover| handover.previous == *key)
    }

    /// Whether a right was taken away while the roster had no space for new key epochs. Then
    /// current epochs are known to keys that have no right to them.
    pub fn owes_rotation(&self) -> bool {
        self.authors.contains(&ROTATION_OWED)
    }

    /// Whether `frame` names version `first` of this roster, or a later one up to this.
    pub fn is_named_by(&self, frame: &WatchKeys, first: u64) -> bool {
        let steps = self.version.checked_sub(frame.version).filter(|_| frame.version >= first);
        steps.and_then(|steps| self.lineage.get(steps as usize)) == Some(&frame.id)
    }

    /// The content of the metadata of `address`, if an administrator of that address has signed
    /// it, or the holder of `master`.
    pub fn open_metadata(
        &self,
        master: &PublicKey,
        address: &str,
        signed: &Bytes,
    ) -> Option<Bytes> {
        if signed.is_empty() {
            return Some(Bytes::new());
        }
        let (rest, signature) = signed.split_last_chunk()?;
        let (content, key) = rest.split_last_chunk()?;
        let key = PublicKey::from_bytes(key);
        let parts = [address.as_bytes(), b" ", content];
        (self.is_author(master, &key, address) && key.verify(METADATA_LABEL, &parts, signature))
            .then(|| signed.slice_ref(content))
    }

    /// Whether `key` is that of an administrator of `address`, or `master`.
    pub fn is_author(&self, master: &PublicKey, key: &PublicKey, address: &str) -> bool {
        let above = address.match_indices('.').map(|(at, _)| &address[..at]);
        let mut prefixes = above.chain([address, "*"]);
        key == master || prefixes.any(|it| self.authors.contains(&author(key, it)))
    }
}

record! {
    /// A principal in the roster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Member {
        /// Its public key.
        pub key: PublicKey,
        /// The key before, while both are in use.
        pub previous_key: Option<PublicKey>,
        /// Whether it must also show a TLS certificate with its name.
        pub needs_certificate: bool,
        /// Version that has added it. Earlier epochs under its name are another principal's.
        pub since: u64,
        /// What it may do.
        pub rules: Rules [max RULES_MAX],
    }
}

/// Principals by name, with root.
pub type Members = BTreeMap<String, Member>;

impl Member {
    /// A principal with one key and without a certificate.
    pub fn new(key: PublicKey, rules: Rules) -> Self {
        Self { key, previous_key: None, needs_certificate: false, since: 0, rules }
    }

    /// Root, which may do everything.
    pub fn root(key: PublicKey) -> Self {
        let rule = |verb| crate::access::Rule { verb, pattern: Pattern::All, group: None };
        Self::new(key, Rules(Verb::ALL.map(rule).into()))
    }

    /// Its one or two keys.
    pub fn keys(&self) -> impl Iterator<Item = PublicKey> + use<> {
        std::iter::once(self.key).chain(self.previous_key)
    }
}

record! {
    /// The time in which a sender seals under one secret.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct KeyEpoch {
        /// Name of that principal.
        pub sender: String,
        /// Where it may publish. None is below another.
        pub prefixes: Vec<Pattern>,
        /// False: it has ended, and is kept for messages that are stored or on their way.
        pub is_current: bool,
    }
}

record! {
    /// What the master key signs of a roster. All else in it follows from this.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Contents {
        /// Which roster it is.
        pub edition: Edition,
        /// The principals.
        pub members: Members [max PRINCIPALS_MAX + 1],
        /// The key epochs, also those whose grants were dropped since.
        pub epochs: BTreeMap<KeyId, KeyEpoch>,
    }
}

record! {
    /// The key of one epoch at one prefix, for a grantee: all readers of a prefix, or the sender.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Grant {
        /// Number of the grantee in this roster.
        pub grantee: u16,
        /// The addresses that the key is for.
        pub prefix: Pattern,
        /// The key under that of the grantee, and the tag.
        pub sealed: [u8; 48],
    }
}

record! {
    /// The keys of one holder's grantees and hashes, encrypted for it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct KeyBox {
        /// The grantees whose grants the holder needs.
        pub grantees: BTreeSet<u16>,
        /// Encapsulated key and ciphertext of HPKE.
        pub sealed: Bytes,
        /// The master key's signature of edition, holder and `sealed`.
        pub signature: [u8; SIGNATURE_BYTES],
    }
}

record! {
    /// One version of the roster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Roster {
        /// Public key of the master key.
        pub master: PublicKey,
        /// What that has signed.
        pub contents: Contents,
        signature: [u8; SIGNATURE_BYTES],
        /// One for each key of each member.
        pub boxes: BTreeMap<PublicKey, KeyBox>,
        /// By epoch. The cluster drops those that no message needs any more.
        pub grants: BTreeMap<KeyId, Vec<Grant>>,
    }
}

record! {
    /// The grants of one epoch, for one holder.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Granted {
        /// The epoch.
        pub id: KeyId,
        /// See [`KeyEpoch::sender`].
        pub sender: String,
        /// See [`KeyEpoch::is_current`].
        pub is_current: bool,
        /// At least one.
        pub grants: Vec<Grant>,
    }
}

record! {
    /// One holder's part of a roster: the content of the frame `Keys`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Extract {
        /// Which roster it is from.
        pub edition: Edition,
        /// Its key box.
        pub key_box: KeyBox,
        /// The grants of its grantees.
        pub epochs: Vec<Granted>,
    }
}

impl Roster {
    /// A roster without boxes and grants.
    pub fn signed(master: &PrivateKey, contents: Contents) -> Self {
        let signature = master.sign(ROSTER_LABEL, &[&contents.to_bytes()]);
        let grants = contents.epochs.keys().map(|id| (*id, Vec::new())).collect();
        Self { master: master.public(), contents, signature, boxes: BTreeMap::new(), grants }
    }

    /// Whether [`Roster::master`] has signed its contents, and each master key before has named the
    /// next. Cost: O(members + epochs + handovers).
    pub fn is_authentic(&self) -> bool {
        let handovers = self.contents.edition.handovers();
        latest_master(handovers, &self.first_master()) == Some(self.master)
            && self.master.verify(ROSTER_LABEL, &[&self.contents.to_bytes()], &self.signature)
    }

    /// The master key with which its cluster began. It tells clusters apart.
    pub fn first_master(&self) -> PublicKey {
        self.contents.edition.handovers().first().map_or(self.master, |first| first.previous)
    }

    /// Its master key and all before, the earliest first.
    pub fn masters(&self) -> impl Iterator<Item = PublicKey> {
        let replaced = self.contents.edition.handovers().iter().map(|handover| handover.previous);
        replaced.chain([self.master])
    }

    /// Whether `key` is its master key, or was one before.
    pub fn descends_from(&self, key: &PublicKey) -> bool {
        self.master == *key || self.contents.edition.has_replaced(key)
    }

    /// Whether it has the master key of `earlier`, or one that has replaced that since.
    pub fn continues_masters_of(&self, earlier: &Self) -> bool {
        let [own, others] = [self, earlier].map(|roster| roster.contents.edition.handovers());
        self.first_master() == earlier.first_master() && own.starts_with(others)
    }

    /// Whether it has key scheme 2.
    pub fn has_scheme_2(&self) -> bool {
        self.contents.edition.scheme.is_some()
    }

    /// Whether it has key scheme 2, which its cluster did not have at first. That needs data
    /// format 4.
    pub fn is_upgraded(&self) -> bool {
        self.contents.edition.scheme.as_ref().is_some_and(|scheme| scheme.since > 1)
    }

    /// Reads a roster in hex, as files have it. `None`: it is damaged or not authentic.
    pub fn from_hex(text: &str) -> Option<Self> {
        let bytes = base16ct::mixed::decode_vec(text.trim()).ok()?;
        Self::from_bytes(bytes.into()).ok().filter(Self::is_authentic)
    }

    /// The reverse.
    pub fn to_hex(&self) -> String {
        base16ct::lower::encode_string(&self.to_bytes())
    }

    /// Its version.
    pub fn version(&self) -> u64 {
        self.contents.edition.version
    }

    /// Whether a rule names a group, which needs data format 4.
    pub fn names_groups(&self) -> bool {
        let mut rules = self.contents.members.values().flat_map(|member| &member.rules.0);
        rules.any(|rule| rule.group.is_some())
    }

    /// The epochs that were not dropped.
    pub fn epochs(&self) -> impl Iterator<Item = (KeyId, &KeyEpoch)> {
        self.grants.keys().filter_map(|id| Some((*id, self.contents.epochs.get(id)?)))
    }

    /// Whether all readers of `address` have a key of this epoch. An ended one may have kept its
    /// grants only for the addresses of its stored messages.
    pub fn has_grants(&self, id: KeyId, address: &str) -> bool {
        let mut grants = self.grants.get(&id).into_iter().flatten();
        grants.any(|grant| grant.prefix.covers(address))
    }

    /// The part for `holder`. `None`: it is the key of no member. Cost: O(grants).
    pub fn extract(&self, holder: &PublicKey) -> Option<Extract> {
        let key_box = self.boxes.get(holder)?.clone();
        let granted = |(id, epoch): (KeyId, &KeyEpoch)| {
            let own = self.grants[&id].iter().filter(|it| key_box.grantees.contains(&it.grantee));
            let (grants, is_current) = (Vec::from_iter(own.cloned()), epoch.is_current);
            (!grants.is_empty()).then(|| Granted {
                id,
                sender: epoch.sender.clone(),
                is_current,
                grants,
            })
        };
        let epochs = self.epochs().filter_map(granted).collect();
        Some(Extract { edition: self.contents.edition.clone(), key_box, epochs })
    }

    /// A roster without keys, for tests of what opens nothing. Its members, and root with the key
    /// `root`, publish under the epochs that [`samples`](swarmmq_protocol::envelope::samples) have.
    pub fn sample(version: u64, root: PublicKey, mut members: Members) -> Self {
        use swarmmq_protocol::{envelope::samples::key_id, id::ProducerId, mac::owned_by};
        members.insert(ROOT.to_owned(), Member::root(root));
        let owners = members.keys().map(|name| (name.as_str(), owned_by(name, ProducerId(0))));
        let epoch = |(name, producer): (&str, _)| {
            let (sender, prefixes) = (name.to_owned(), vec![Pattern::All]);
            (key_id(producer), KeyEpoch { sender, prefixes, is_current: true })
        };
        let epochs = owners.chain([(ROOT, ProducerId(0))]).map(epoch).collect();
        let lineage = (1..=version).rev().take(LINEAGE_MAX).map(u64::to_be_bytes).collect();
        let edition = Edition { scheme: None, version, lineage, authors: BTreeSet::new() };
        Self::signed(&PrivateKey::new([b'm'; 32]), Contents { edition, members, epochs })
    }
}

record! {
    /// The roster of a cluster, with what the next one has to consider.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RosterState {
        /// The roster.
        pub roster: Roster,
        /// Principals whose previous key is still accepted.
        pub overlapping: BTreeSet<String>,
        /// The cluster was restored, and still has key epochs of the old one.
        pub is_restored: bool,
    }
}

record! {
    /// Which clients seal with the keys of a roster, or of a later one.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Confirmations {
        /// One confirmation for each key with which a client does.
        pub confirmed: BTreeMap<PublicKey, WatchKeys>,
        /// Principal, node and source of those that do not.
        pub unconfirmed: BTreeSet<(String, NodeId, Source)>,
        /// Nodes that have not responded. Their clients are unknown.
        pub silent: Vec<NodeId>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> PrivateKey {
        PrivateKey::new([byte; 32])
    }

    #[test]
    fn a_roster_follows_only_those_that_it_was_made_from() {
        let of =
            |version| Roster::sample(version, key(1).public(), Members::new()).contents.edition;
        let follows = [1, 4, 5, 6].map(|earlier| of(5).follows(&of(earlier)));
        assert_eq!(follows, [true, true, false, false]);
        assert!(!of(5).follows(&Edition { lineage: vec![[7; 8]], ..of(4) }));
        assert!(of(1000).follows(&of(1)));
    }

    #[test]
    fn a_confirmation_counts_only_for_a_version_of_this_branch() {
        let edition = Roster::sample(5, key(1).public(), Members::new()).contents.edition;
        let counts = |version, id: u64| {
            edition.is_named_by(&WatchKeys::signed(&key(1), (version, id.to_be_bytes())), 4)
        };
        assert!(counts(4, 4) && counts(5, 5));
        assert!(!counts(3, 3) && !counts(5, 9) && !counts(6, 6) && !counts(u64::MAX, 5));
    }

    #[test]
    fn a_roster_with_a_planted_principal_is_not_authentic() {
        let mut roster = Roster::sample(1, key(1).public(), Members::new());
        assert!(roster.is_authentic());
        roster.contents.members.insert("eve".into(), Member::root(key(2).public()));
        assert!(!roster.is_authentic());
    }

    #[test]
    fn metadata_needs_the_signature_of_an_administrator_of_its_address() {
        let authors = [author(&key(1).public(), "shop")].into();
        let (edition, master) = (Edition { authors, ..Edition::default() }, key(9).public());
        let opens = |signer, signed_for, address| {
            let signed = sign_metadata(&key(signer), signed_for, b"policy");
            edition.open_metadata(&master, address, &signed).is_some_and(|it| it == b"policy"[..])
        };
        assert!(opens(1, "shop", "shop") && opens(1, "shop.a", "shop.a") && opens(9, "b", "b"));
        assert!(!opens(1, "shopping", "shopping") && !opens(2, "shop", "shop"));
        assert!(!opens(1, "shop.a", "shop.b"));
        assert_eq!(edition.open_metadata(&master, "shop", &"unsigned".into()), None);
    }
}
