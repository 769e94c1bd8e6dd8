//! The operator's key, and how it turns principals and their rules into a roster with keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use swarmmq_admin::{
    access::{Pattern, Verb},
    key_uses::KeyUses,
    roster::{
        Contents, Edition, FIRST_ROSTER_BYTES_MAX, KeyBox, KeyEpoch, LINEAGE_MAX, Member, Members,
        ROSTER_BYTES_MAX, ROTATION_OWED, Roster, authors,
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
    derive::{Secret, expand, key_at},
    grantees::{Grantees, Planned, bytes_of},
    key_file::{KeyringError, check, push_digits, secret_of_text, text_with_capacity},
    keyring::ClientKeyring,
    keys::Keys,
    node_keyring::NodeKeyring,
    wrap::{BOX_LABEL, BoxedKeys, Statement, digest_of, draw},
};

/// Bytes that stay free for revocations without new epochs. Each adds to the lineage.
const REVOCATION_BYTES: usize = 4096;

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
    /// A rotation that had no space is never made up for.
    ForgetOwedRotation,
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

/// What a cluster has said about the space for its roster.
#[derive(Clone, Debug)]
pub struct Space {
    /// Largest roster that it accepts.
    pub bytes_max: usize,
    /// Where it stores messages of each epoch. `None`: unknown.
    pub uses: Option<KeyUses>,
}

/// One way to make the next roster.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    /// `None`: no sender begins a new epoch, and the roster owes that.
    rotation: Option<&'a Rotation>,
    /// Epochs that have ended before keep only the grants for these. `None`: they keep all.
    uses: Option<&'a KeyUses>,
    bytes_max: usize,
    /// Whether those who could sign metadata in the roster before still can.
    keeps_authors: bool,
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
        members: Members,
        rotation: &Rotation,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let bytes_max = FIRST_ROSTER_BYTES_MAX - REVOCATION_BYTES;
        let attempt =
            Attempt { rotation: Some(rotation), uses: None, bytes_max, keeps_authors: false };
        self.try_roster(earlier, members, attempt, random)
    }

    /// As [`MasterKey::next_roster`], if that is too large. Epochs that have ended before keep only
    /// the grants that stored messages need.
    ///
    /// If that does not suffice, a change that only takes rights away begins no epochs, and the
    /// roster [owes a rotation](Edition::owes_rotation). The next one with space rotates all.
    pub fn next_roster_within(
        &self,
        space: &Space,
        earlier: &[&Roster],
        members: Members,
        rotation: &Rotation,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let mut granted = KeyUses::default();
        earlier.iter().for_each(|roster| granted.merge(KeyUses::granted_by(roster)));
        let uses = Some(space.uses.as_ref().unwrap_or(&granted));
        let bytes_max = space.bytes_max.saturating_sub(REVOCATION_BYTES);
        let mut attempts =
            vec![Attempt { rotation: Some(rotation), uses, bytes_max, keeps_authors: false }];
        if can_owe_rotation(&earlier[0].contents, &members, rotation) {
            let bytes_max = space.bytes_max;
            attempts.push(Attempt { rotation: None, uses, bytes_max, keeps_authors: false });
            attempts.push(Attempt {
                rotation: None,
                uses: Some(&granted),
                bytes_max,
                keeps_authors: false,
            });
        }
        for attempt in attempts {
            match self.try_roster(earlier, members.clone(), attempt, random) {
                Err(RosterError::TooLarge(_)) => {}
                result => return result,
            }
        }
        Err(RosterError::TooLarge(space.bytes_max))
    }

    /// The roster that follows `base` when the overlaps of these principals have ended: their
    /// previous keys have no key box, and every epoch that those know has ended.
    ///
    /// Those keys stay authors. Only an operator can sign their metadata anew.
    pub fn roster_after_overlaps(
        &self,
        base: &Roster,
        names: &[&str],
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let mut members = base.contents.members.clone();
        for (name, member) in &mut members {
            member.previous_key.take_if(|_| names.contains(&name.as_str()));
        }
        let attempt = Attempt {
            rotation: Some(&Rotation::None),
            uses: Some(&KeyUses::granted_by(base)),
            bytes_max: ROSTER_BYTES_MAX - REVOCATION_BYTES,
            keeps_authors: true,
        };
        self.try_roster(&[base], members, attempt, random)
    }

    fn try_roster(
        &self,
        earlier: &[&Roster],
        members: Members,
        attempt: Attempt<'_>,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let base = &earlier[0].contents;
        let mut contents = self.next_contents(earlier, members, attempt.rotation, random)?;
        if attempt.keeps_authors {
            let former = base.edition.authors.iter().filter(|author| **author != ROTATION_OWED);
            contents.edition.authors.extend(former);
        }
        let mut roster = Roster::signed(&self.signing, contents);
        let grantees = self.add_boxes(&mut roster, random)?;
        let mut bytes = roster.to_bytes().len();
        // What adds rights leaves space for new epochs of all senders.
        let needs_reserve = has_more_rules(&roster.contents.members, &base.members);
        let mut planned = Vec::new();
        for (id, epoch) in &roster.contents.epochs {
            // Messages of an epoch that ends just now are still on their way.
            let was_current = base.epochs.get(id).is_some_and(|old| old.is_current);
            let uses = attempt.uses.filter(|_| !epoch.is_current && !was_current);
            let grants = self.plan_grants(&grantees, &roster.contents, *id, uses);
            // The number of grants has one byte so far, and at most three.
            let grant_bytes = bytes_of(&grants) + 2;
            bytes += grant_bytes;
            if needs_reserve && epoch.is_current {
                bytes += grant_bytes + 2 * id.to_bytes().len() + epoch.to_bytes().len() + 1;
            }
            if bytes > attempt.bytes_max {
                return Err(RosterError::TooLarge(attempt.bytes_max));
            }
            planned.push((*id, grants));
        }
        for (id, grants) in planned {
            self.add_grants(&mut roster, id, &grants);
        }
        Ok(roster)
    }

    /// * `rotation`: as in [`Attempt`].
    fn next_contents(
        &self,
        earlier: &[&Roster],
        mut members: Members,
        rotation: Option<&Rotation>,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Contents, RosterError> {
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
        let is_owed = base.edition.owes_rotation() && !self.has(KeyBug::ForgetOwedRotation);
        let kept = match rotation {
            None => current_epochs(base),
            Some(_) if is_owed => BTreeMap::new(),
            Some(rotation) => self.lasting_epochs(base, &members, rotation),
        };
        for (sender, member) in &members {
            let mut prefixes = member.rules.prefixes(Verb::Publish);
            if prefixes.is_empty() {
                continue;
            }
            let kept = kept.get(sender.as_str()).copied();
            if let Some(id) = kept.filter(|_| rotation.is_none()) {
                // The sender may have lost a prefix at which this epoch has messages.
                prefixes.clone_from(&base.epochs[&id].prefixes);
            }
            let id = kept.unwrap_or_else(|| KeyId::new(version, u64::from_be_bytes(draw(random))));
            epochs.insert(id, KeyEpoch { sender: sender.clone(), prefixes, is_current: true });
        }
        let lineage = std::iter::once(draw(random)).chain(base.edition.lineage.iter().copied());
        let lineage = lineage.take(LINEAGE_MAX).collect();
        let mut authors = authors(&members);
        authors.extend(rotation.is_none().then_some(ROTATION_OWED));
        Ok(Contents { edition: Edition { version, lineage, authors }, members, epochs })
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

    /// Adds the key boxes, and returns the grantees whose keys they hold.
    fn add_boxes(
        &self,
        roster: &mut Roster,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Grantees, RosterError> {
        let digest = digest_of(&roster.contents.edition);
        let mut grantees = Grantees::default();
        let routing = expand(b"swarmmq/routing/v1", &self.secret, &[]);
        for (name, member) in &roster.contents.members {
            let mut boxed = BoxedKeys::default();
            let own = grantees.sender(name, random);
            boxed.grantees.push((own.number, None, own.key.clone()));
            for prefix in member.rules.prefixes(Verb::Consume) {
                let readers = grantees.readers(&prefix, random);
                boxed.grantees.push((readers.number, Some(prefix), readers.key.clone()));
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
        Ok(grantees)
    }

    /// The grants of epoch `id`: only those for its `uses`, if that takes fewer bytes.
    fn plan_grants<'a>(
        &self,
        grantees: &'a Grantees,
        contents: &Contents,
        id: KeyId,
        uses: Option<&KeyUses>,
    ) -> Vec<Planned<'a>> {
        let KeyEpoch { sender, prefixes, .. } = &contents.epochs[&id];
        let is_own =
            |member: &Member| id.version() >= member.since || self.has(KeyBug::InheritEpochsByName);
        let sender = contents.members.get(sender).is_some_and(is_own).then_some(sender.as_str());
        let Some(uses) = uses else { return grantees.plan(sender, prefixes) };
        let needed = grantees.plan(sender, &uses.within(id, prefixes));
        if needed.is_empty() {
            return needed;
        }
        std::cmp::min_by_key(grantees.plan(sender, prefixes), needed, |grants| bytes_of(grants))
    }

    fn add_grants(&self, roster: &mut Roster, id: KeyId, planned: &[Planned<'_>]) {
        let KeyEpoch { sender, is_current, .. } = &roster.contents.epochs[&id];
        let info = [&id.0.to_be_bytes()[..], sender.as_bytes()];
        let secret = expand(b"swarmmq/epoch/v1", &self.secret, &info);
        let statement = Statement { id, sender, is_current: *is_current };
        let seal = |Planned { grantee, prefix }: &Planned<'_>| {
            statement.seal((grantee.number, &grantee.cipher), (prefix, &below(&secret, prefix)))
        };
        let grants = planned.iter().map(seal).collect();
        roster.grants.insert(id, grants);
    }
}

/// The current epochs by sender.
fn current_epochs(contents: &Contents) -> BTreeMap<&str, KeyId> {
    let current = contents.epochs.iter().filter(|(_, epoch)| epoch.is_current);
    current.map(|(id, epoch)| (epoch.sender.as_str(), *id)).collect()
}

/// Whether `these` have a principal or a rule that `others` lack.
fn has_more_rules(these: &Members, others: &Members) -> bool {
    these.iter().any(|(name, member)| {
        others.get(name).is_none_or(|other| !member.rules.0.is_subset(&other.rules.0))
    })
}

/// Whether the change from `old` to `members` is better made without new epochs than not at all.
fn can_owe_rotation(old: &Contents, members: &Members, rotation: &Rotation) -> bool {
    let keys = BTreeSet::from_iter(members.values().flat_map(Member::keys));
    let loses_key = old.members.values().flat_map(Member::keys).any(|key| !keys.contains(&key));
    let takes_away = loses_key || has_more_rules(&old.members, members);
    let changes_nothing = old.edition.owes_rotation() && *rotation == Rotation::None;
    !has_more_rules(members, &old.members) && (takes_away || changes_nothing)
}

/// The key at `prefix`, from that of all addresses.
fn below(secret: &Secret, prefix: &Pattern) -> Secret {
    key_at((&Pattern::All, secret), prefix.as_str()).expect("all is below that")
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
