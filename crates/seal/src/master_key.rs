//! The operator's key, and how it turns principals and their rules into a roster with keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use swarmmq_admin::{
    access::{Pattern, Verb},
    roster::{
        Contents, Edition, KeyBox, KeyEpoch, LINEAGE_MAX, Member, Members, ROSTER_BYTES_MAX,
        Roster, author,
    },
};
use swarmmq_protocol::{
    codec::Field,
    id::{KeyId, ProducerId},
    key_pair::{PrivateKey, PublicKey},
    limits::{PRINCIPALS_MAX, RULES_MAX},
    mac::owned_by,
    principal::ROOT,
};
use zeroize::Zeroizing;

use crate::{
    derive::{Secret, SessionKey, expand, key_at},
    key_file::{KeyringError, check, push_digits, secret_of_text, text_with_capacity},
    keyring::ClientKeyring,
    keys::Keys,
    node_keyring::NodeKeyring,
    wrap::{BOX_LABEL, BoxedKeys, Statement, digest_of, draw},
};

/// The secret from which all keys of messages are derived, and which signs rosters.
#[derive(Clone)]
pub struct MasterKey {
    secret: Secret,
    signing: PrivateKey,
    bug: Option<KeyBug>,
}

/// A mistake that the simulator must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyBug {
    /// A reader that loses a rule makes no sender rotate.
    KeepEpochsOfLostRule,
    /// A replaced key makes no sender rotate.
    KeepEpochsOfLostKey,
    /// A new principal gets the epochs of an earlier one of its name.
    InheritEpochsByName,
}

/// Which senders begin a new key epoch, beside those that a loss of rights concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// No others.
    None,
    /// This principal, and all whose messages it can open.
    Of(String),
    /// All.
    All,
}

/// Why there is no next roster. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    /// The roster to build on is not one of this master key.
    #[error("the master key has not signed this roster")]
    Forged,
    /// A principal or its rules are not possible.
    #[error("principal {0}: {1}")]
    Member(String, &'static str),
    /// There would be more principals, or more versions, than fit.
    #[error("the limit of {0} is reached")]
    Limit(String),
    /// The keys would take more than this many bytes.
    #[error("the keys of all pairs of senders and readers would take more than {0} bytes")]
    TooLarge(usize),
}

/// All that a new cluster needs.
#[derive(Clone, Debug)]
pub struct ClusterKeys {
    /// For the operator.
    pub master: MasterKey,
    /// Root's keyring. It trusts no node yet.
    pub root: ClientKeyring,
    /// For the nodes, with the first roster.
    pub nodes: NodeKeyring,
}

impl ClusterKeys {
    /// Generates them.
    ///
    /// * `random` fills its argument with unpredictable bytes.
    /// * Fails if a secret is zero or repeats another one, so that a broken random number generator
    ///   is detected.
    pub fn generate(random: &mut dyn FnMut(&mut [u8])) -> Result<Self, KeyringError> {
        let secrets = [(); 5].map(|()| Secret::filled(|out| random(out)));
        let fields = ["master key", "private_key", "admission_key", "backup_key", "peer_secret"];
        let mut seen = Vec::new();
        for (field, secret) in fields.into_iter().zip(&secrets) {
            check(secret, &mut seen).map_err(|why| KeyringError::Field { field, why })?;
        }
        let [master, private, admission, backup, peer] = secrets;
        let (master, private) = (MasterKey::of(master), PrivateKey::new(*private.bytes()));
        let empty = Roster::signed(&master.signing, Contents::default());
        let members = [(ROOT.to_owned(), Member::root(private.public()))].into();
        let roster = master.next_roster(&[&empty], members, &Rotation::None, random);
        let root = ClientKeyring::of_root(private, master.public(), &admission, &backup);
        let nodes = NodeKeyring::new([backup, admission, peer], roster.expect("root is valid"));
        Ok(Self { master, root, nodes })
    }

    /// The same keys for each `seed`, for tests.
    pub fn sample(seed: u8) -> Self {
        let mut next = seed;
        let mut random = |out: &mut [u8]| {
            out.fill(next);
            next = next.wrapping_add(1);
        };
        Self::generate(&mut random).expect("a seed from 1 to 250")
    }

    /// Root's keys in the first roster.
    pub fn keys(&self) -> Keys {
        Keys::of_roster(&self.root, self.nodes.roster()).expect("they were made together")
    }
}

impl MasterKey {
    fn of(secret: Secret) -> Self {
        let signing = PrivateKey::new(*expand(b"swarmmq/master/v1", &secret, &[]).bytes());
        Self { secret, signing, bug: None }
    }

    /// Parses 64 hex digits, with any white space around them.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        secret_of_text("the master key", text).map(Self::of)
    }

    /// The line that [`MasterKey::parse`] reads. It is secret: write it with mode 0600.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = text_with_capacity(65);
        push_digits(&mut text, self.secret.bytes());
        text.push('\n');
        text
    }

    /// The public key that keyrings name.
    pub fn public(&self) -> PublicKey {
        self.signing.public()
    }

    /// What signs. Nodes accept it as a key of root.
    pub fn signing_key(&self) -> &PrivateKey {
        &self.signing
    }

    /// The same key with a planted bug.
    #[cfg(feature = "planted-bugs")]
    #[must_use]
    pub fn with_bug(self, bug: Option<KeyBug>) -> Self {
        Self { bug, ..self }
    }

    fn has(&self, bug: KeyBug) -> bool {
        cfg!(feature = "planted-bugs") && self.bug == Some(bug)
    }

    /// The roster with these `members` that follows the first of `earlier`. It keeps the epochs of
    /// all of those, so that their stored messages can be opened.
    ///
    /// Every sender whose current key is known to someone who loses the right to it begins a new
    /// epoch (promise P11). Cost: 0.2 ms for each member, and 2 us for each grant.
    pub fn next_roster(
        &self,
        earlier: &[&Roster],
        mut members: Members,
        rotation: &Rotation,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        if earlier.iter().any(|it| it.master != self.public() || !it.is_authentic()) {
            return Err(RosterError::Forged);
        }
        let (base, version) = (&earlier[0].contents, earlier[0].version() + 1);
        if version > KeyId::VERSION_MAX {
            return Err(RosterError::Limit(format!("{} changes", KeyId::VERSION_MAX)));
        }
        check_members(&members, &self.public())?;
        for (name, member) in &mut members {
            member.since = base.members.get(name).map_or(version, |old| old.since);
        }
        let mut epochs = BTreeMap::new();
        for (id, epoch) in earlier.iter().flat_map(|roster| roster.epochs()) {
            epochs.entry(id).or_insert(KeyEpoch { is_current: false, ..epoch.clone() });
        }
        let kept = self.lasting_epochs(base, &members, rotation);
        for (sender, member) in &members {
            let prefixes = member.rules.prefixes(Verb::Publish);
            if !prefixes.is_empty() {
                let new = || KeyId::new(version, u64::from_be_bytes(draw(random)));
                let id = kept.get(sender.as_str()).copied().unwrap_or_else(new);
                epochs.insert(id, KeyEpoch { sender: sender.clone(), prefixes, is_current: true });
            }
        }
        let lineage = std::iter::once(draw(random)).chain(base.edition.lineage.iter().copied());
        let lineage = lineage.take(LINEAGE_MAX).collect();
        let edition = Edition { version, lineage, authors: authors(&members) };
        let has_rotated = base.epochs.values().filter(|it| it.is_current).count() > kept.len();
        let roster = self.with_keys(Contents { edition, members, epochs }, random)?;
        // What only adds leaves space for a revocation.
        let bytes_max = if has_rotated { ROSTER_BYTES_MAX } else { ROSTER_BYTES_MAX / 2 };
        match roster.to_bytes().len() <= bytes_max {
            true => Ok(roster),
            false => Err(RosterError::TooLarge(bytes_max)),
        }
    }

    /// The current epochs of `old` of which no principal loses a key, by sender.
    fn lasting_epochs<'a>(
        &self,
        old: &'a Contents,
        members: &Members,
        rotation: &Rotation,
    ) -> BTreeMap<&'a str, KeyId> {
        let lost = |name: &String, verb| {
            let (old, is_named) =
                (&old.members[name], matches!(rotation, Rotation::Of(it) if it == name));
            let keeps_keys = |new: &&Member| {
                old.keys().all(|key| new.keys().any(|it| it == key))
                    || self.has(KeyBug::KeepEpochsOfLostKey)
            };
            let new = members.get(name).filter(|new| keeps_keys(new) && !is_named);
            let keeps = |prefix: &Pattern| {
                new.is_some_and(|new| {
                    new.rules.allows(verb, Some(prefix.as_str()))
                        || verb == Verb::Consume && self.has(KeyBug::KeepEpochsOfLostRule)
                })
            };
            Vec::from_iter(old.rules.prefixes(verb).into_iter().filter(|it| !keeps(it)))
        };
        let exposed =
            BTreeSet::from_iter(old.members.keys().flat_map(|it| lost(it, Verb::Consume)));
        let lasts = |epoch: &KeyEpoch| {
            let is_exposed =
                |own: &Pattern| exposed.iter().any(|it| it.intersection(own).is_some());
            epoch.is_current
                && *rotation != Rotation::All
                && lost(&epoch.sender, Verb::Publish).is_empty()
                && !epoch.prefixes.iter().any(is_exposed)
        };
        let lasting = old.epochs.iter().filter(|(_, epoch)| lasts(epoch));
        lasting.map(|(id, epoch)| (epoch.sender.as_str(), *id)).collect()
    }

    /// Signs `contents`, and adds key boxes and grants.
    fn with_keys(
        &self,
        contents: Contents,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let mut roster = Roster::signed(&self.signing, contents);
        let (digest, mut grantees) = (digest_of(&roster.contents.edition), Grantees::new());
        let routing = expand(b"swarmmq/routing/v1", &self.secret, &[]);
        for (name, member) in &roster.contents.members {
            let mut boxed = BoxedKeys::default();
            let read = member.rules.prefixes(Verb::Consume).into_iter().map(Grantee::Readers);
            for grantee in std::iter::once(Grantee::Sender(name.clone())).chain(read) {
                let prefix = grantee.prefix().cloned();
                let next = u16::try_from(grantees.len()).expect("members and rules are limited");
                let new = || (next, Secret::filled(|out| random(out)));
                let (number, key) = grantees.entry(grantee).or_insert_with(new);
                boxed.grantees.push((*number, prefix, key.clone()));
            }
            // An administrator names the messages of others by their deduplication keys.
            let named = [Verb::Publish, Verb::Admin].map(|verb| member.rules.prefixes(verb));
            for prefix in std::collections::BTreeSet::from_iter(named.into_iter().flatten()) {
                boxed.routing.push((prefix.clone(), below(&routing, &prefix)));
            }
            for holder in member.keys() {
                let weak = || RosterError::Member(name.clone(), "its public key is not valid");
                let sealed = boxed.seal(&holder, random).ok_or_else(weak)?;
                let signature =
                    self.signing.sign(BOX_LABEL, &[&digest, &holder.to_bytes(), &sealed]);
                let grantees = boxed.grantees.iter().map(|(number, ..)| *number).collect();
                roster.boxes.insert(holder, KeyBox { grantees, sealed, signature });
            }
        }
        self.grant(&mut roster, &grantees);
        Ok(roster)
    }

    fn grant(&self, roster: &mut Roster, grantees: &Grantees) {
        let Contents { members, epochs, .. } = &roster.contents;
        let ciphers =
            grantees.iter().map(|(who, (number, key))| (who, *number, SessionKey::of(key)));
        let ciphers = Vec::from_iter(ciphers);
        for (id, KeyEpoch { sender, prefixes, is_current }) in epochs {
            let info = [&id.0.to_be_bytes()[..], sender.as_bytes()];
            let secret = expand(b"swarmmq/epoch/v1", &self.secret, &info);
            let statement = Statement { id: *id, sender, is_current: *is_current };
            let is_own = |name: &str| {
                name == sender
                    && (id.version() >= members[name].since
                        || self.has(KeyBug::InheritEpochsByName))
            };
            let grants = roster.grants.entry(*id).or_default();
            for (who, number, cipher) in &ciphers {
                let granted = prefixes.iter().filter_map(|own| match who {
                    Grantee::Sender(name) => is_own(name).then_some(own),
                    Grantee::Readers(of) => of.intersection(own),
                });
                let seal = |at| statement.seal((*number, cipher), (at, &below(&secret, at)));
                grants.extend(granted.map(seal));
            }
        }
    }
}

/// Those who share the key of their grants.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Grantee {
    Sender(String),
    Readers(Pattern),
}

impl Grantee {
    fn prefix(&self) -> Option<&Pattern> {
        if let Self::Readers(prefix) = self { Some(prefix) } else { None }
    }
}

/// With number and key.
type Grantees = BTreeMap<Grantee, (u16, Secret)>;

/// The key at `prefix`, from that of all addresses.
fn below(secret: &Secret, prefix: &Pattern) -> Secret {
    key_at((&Pattern::All, secret), prefix.as_str()).expect("all is below that")
}

fn authors(members: &Members) -> BTreeSet<[u8; 16]> {
    let of = |member: &Member| {
        let (prefixes, keys) = (member.rules.prefixes(Verb::Admin), Vec::from_iter(member.keys()));
        let all = keys.iter().flat_map(|key| prefixes.iter().map(|it| author(key, it.as_str())));
        Vec::from_iter(all)
    };
    members.values().flat_map(of).collect()
}

fn check_members(members: &Members, master: &PublicKey) -> Result<(), RosterError> {
    assert!(members.contains_key(ROOT), "root cannot be removed");
    if members.len() > PRINCIPALS_MAX + 1 {
        return Err(RosterError::Limit(format!("{PRINCIPALS_MAX} principals")));
    }
    let (mut keys, mut owners) = (BTreeSet::from([master.agree]), BTreeSet::new());
    for (name, member) in members {
        let refuse = |why| Err(RosterError::Member(name.clone(), why));
        let reads_only_dead_letters =
            |prefix: &Pattern| matches!(prefix, Pattern::Under(it) if it.is_dead_letter());
        if member.rules.0.len() > RULES_MAX {
            return Err(RosterError::Limit(format!("{RULES_MAX} rules for {name}")));
        } else if !member.keys().all(|key| keys.insert(key.agree)) {
            return refuse("its public key is in use, and each principal needs its own");
        } else if !owners.insert(owned_by(name, ProducerId(0))) {
            return refuse("its name has the same hash as another one");
        } else if member.rules.prefixes(Verb::Consume).iter().any(reads_only_dead_letters) {
            return refuse(
                "dead letters are sealed for their address, so it must consume that too",
            );
        }
    }
    Ok(())
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKey(.., {:?})", self.public())
    }
}

#[cfg(test)]
#[path = "master_key_tests.rs"]
pub(crate) mod tests;
