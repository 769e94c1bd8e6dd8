//! The operator's key, and how it turns principals and their rules into a roster with keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use swarmmq_admin::{
    access::{Pattern, Verb},
    key_scheme::{HANDOVERS_MAX, Handover, Scheme, requester},
    key_uses::KeyUses,
    roster::{
        Contents, Edition, FIRST_ROSTER_BYTES_MAX, KeyBox, KeyEpoch, LINEAGE_MAX, Member, Members,
        ROSTER_BYTES_MAX, ROTATION_OWED, Roster, author, authors,
    },
};
use swarmmq_protocol::{
    codec::Field,
    id::{KeyId, ProducerId},
    key_pair::{AgreementKey, PrivateKey, PublicKey},
    limits::{PRINCIPALS_MAX, RULES_MAX},
    mac::owned_by,
    principal::{PrincipalName, ROOT},
};
use zeroize::Zeroizing;

use crate::{
    derive::{Secret, expand, key_at},
    grantees::{Grantees, Planned, bytes_of},
    key_file::{KeyringError, check, push_digits, secret_of_text, text_with_capacity},
    keyring::ClientKeyring,
    keys::Keys,
    master_secrets::{MasterSecrets, wrap},
    node_keyring::NodeKeyring,
    readers::{grantable, granted},
    wrap::{BOX_LABEL, BoxedKeys, Statement, digest_of, draw},
};

/// Bytes that stay free for revocations without new epochs. Each adds to the lineage.
const REVOCATION_BYTES: usize = 4096;
/// Bytes of the reply keys of one more epoch, in both key boxes of its sender.
const REPLY_KEY_BYTES: usize = 2 * (10 + 32);

/// The secret from which all keys of messages are derived, and which signs rosters.
#[derive(Clone)]
pub struct MasterKey {
    secret: Secret,
    signing: PrivateKey,
    /// The key that this one is about to replace.
    predecessor: Option<Box<MasterKey>>,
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
    /// Every principal gets the reply keys of all.
    ShareReplyKeys,
    /// New epochs are derived from a replaced master key.
    DeriveFromReplacedMaster,
    /// A new reader gets all keys of ended epochs.
    GrantThePast,
}

/// Which senders begin a new key epoch, beside those that a loss of rights concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// No others.
    None,
    /// This principal, and all whose messages it can open.
    Of(String),
    /// Those who may publish at, above or below one of these prefixes.
    At(Vec<Pattern>),
    /// All.
    All,
    /// All, and the roster has key scheme 2 from now on.
    Upgrade,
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
    /// What the cluster stores, for [`grantable`].
    stored: Option<&'a KeyUses>,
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
    /// Only key scheme 2 can replace the master key.
    #[error("the cluster has the key scheme of release 0.2.0")]
    FirstScheme,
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
        let roster = master.next_roster(&[&empty], members, &Rotation::Upgrade, random);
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
        Self { secret, signing, predecessor: None, bug: None }
    }

    /// A new master key. Its first roster follows one of this key, and replaces this key.
    ///
    /// Fails if `random` gives zeros or this key.
    pub fn successor(&self, random: &mut dyn FnMut(&mut [u8])) -> Result<Self, KeyringError> {
        let secret = Secret::filled(|out| random(out));
        check(&secret, &mut vec![&self.secret])
            .map_err(|why| KeyringError::Field { field: "master key", why })?;
        let predecessor = Some(Box::new(Self::of(self.secret.clone())));
        Ok(Self { predecessor, bug: self.bug, ..Self::of(secret) })
    }

    /// Whether it can make the roster that follows `roster`.
    pub fn can_follow(&self, roster: &Roster) -> bool {
        roster.master == self.public() || self.replaces(roster).is_some()
    }

    fn replaces(&self, roster: &Roster) -> Option<&Self> {
        self.predecessor.as_deref().filter(|previous| previous.public() == roster.master)
    }

    /// The master keys that this one has replaced according to its `roster`, the latest first.
    pub fn replaced_keys(&self, roster: &Roster) -> Vec<Self> {
        let secrets = MasterSecrets::open(&self.secret, roster.contents.edition.handovers());
        secrets.into_iter().flat_map(MasterSecrets::replaced).map(Self::of).collect()
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn secret(&self) -> &Secret {
        &self.secret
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

    /// Fails unless a roster can have these `members`, given the space.
    pub fn check_members(&self, members: &Members) -> Result<(), RosterError> {
        check_members(members, &self.public())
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
        self.next_roster_knowing(None, earlier, members, rotation, random)
    }

    /// As [`MasterKey::next_roster`], if it is known where messages are `stored`. In key scheme 2,
    /// epochs that have ended before get grants there, and none elsewhere for a new reader.
    pub fn next_roster_knowing(
        &self,
        stored: Option<&KeyUses>,
        earlier: &[&Roster],
        members: Members,
        rotation: &Rotation,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Roster, RosterError> {
        let bytes_max = FIRST_ROSTER_BYTES_MAX - REVOCATION_BYTES;
        let attempt = Attempt {
            rotation: Some(rotation),
            uses: None,
            stored,
            bytes_max,
            keeps_authors: false,
        };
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
        let granted = granted(earlier);
        let first = Attempt {
            rotation: Some(rotation),
            uses: Some(space.uses.as_ref().unwrap_or(&granted)),
            stored: space.uses.as_ref(),
            bytes_max: space.bytes_max.saturating_sub(REVOCATION_BYTES),
            keeps_authors: false,
        };
        let mut attempts = vec![first];
        let must_rotate = *rotation == Rotation::Upgrade || self.replaces(earlier[0]).is_some();
        if !must_rotate && can_owe_rotation(&earlier[0].contents, &members, rotation) {
            let owing = Attempt { rotation: None, bytes_max: space.bytes_max, ..first };
            attempts.push(owing);
            attempts.push(Attempt { uses: Some(&granted), stored: None, ..owing });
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
            stored: None,
            bytes_max: ROSTER_BYTES_MAX - REVOCATION_BYTES,
            keeps_authors: true,
        };
        self.try_roster(&[base], members, attempt, random)
    }

    /// Keys that open and seal as the sender `name` does in `roster`. `None`: it is no member.
    ///
    /// Their keyring is `model` with that name, and with a private key that no cluster admits.
    /// `roster` must be one that this key has just made: its signature is not checked again.
    pub fn keys_of_sender(
        &self,
        roster: &Roster,
        (name, model): (&str, &ClientKeyring),
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Option<Keys>, RosterError> {
        if roster.master != self.public() {
            return Err(RosterError::Forged);
        }
        let Contents { edition, members, epochs } = &roster.contents;
        let Some(member) = members.get(name) else { return Ok(None) };
        let private = PrivateKey::new(draw(random));
        let stand_in = Member { key: private.public(), previous_key: None, ..member.clone() };
        let own =
            epochs.iter().filter(|(id, it)| it.sender == name && id.version() >= member.since);
        let epochs = BTreeMap::from_iter(own.map(|(id, epoch)| (*id, epoch.clone())));

        // This roster never leaves the function. It has the stand-in as its only member.
        let members = [(name.to_owned(), stand_in)].into();
        let contents = Contents { edition: edition.clone(), members, epochs: epochs.clone() };
        let mut single = Roster::signed(&self.signing, contents);
        let secrets = self.secrets(edition)?;
        let grantees = self.add_boxes(&secrets, &mut single, random)?;
        for (id, epoch) in &epochs {
            add_grants(&secrets, &mut single, *id, &grantees.plan(Some(name), &epoch.prefixes));
        }
        let keyring = model.for_principal(PrincipalName::parse(name).ok().as_ref(), private);
        Keys::of_roster(&keyring, &single).map(Some).map_err(|_| RosterError::Forged)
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
        // Metadata can be signed anew only once the new master key counts.
        let replaced = self.replaces(earlier[0]).map(Self::public);
        contents.edition.authors.extend(replaced.map(|key| author(&key, "*")));
        if attempt.keeps_authors || replaced.is_some() {
            let former = base.edition.authors.iter().filter(|author| **author != ROTATION_OWED);
            contents.edition.authors.extend(former);
        }
        let secrets = self.secrets(&contents.edition)?;
        add_reply_keys(&secrets, &mut contents);
        let mut roster = Roster::signed(&self.signing, contents);
        let grantees = self.add_boxes(&secrets, &mut roster, random)?;
        let withholds = roster.has_scheme_2() && !self.has(KeyBug::GrantThePast);
        let grantable =
            withholds.then(|| grantable(earlier, &roster.contents.members, attempt.stored));
        let mut bytes = roster.to_bytes().len();
        // What adds rights leaves space for new epochs of all senders.
        let needs_reserve = has_more_rules(&roster.contents.members, &base.members);
        let mut planned = Vec::new();
        for (id, epoch) in &roster.contents.epochs {
            // Messages of an epoch that ends just now are still on their way.
            let was_current = base.epochs.get(id).is_some_and(|old| old.is_current);
            let has_ended = !epoch.is_current && !was_current;
            let uses = attempt.uses.filter(|_| has_ended);
            let widest = match &grantable {
                Some(grantable) if has_ended => &grantable.within(*id, &epoch.prefixes),
                _ => &epoch.prefixes,
            };
            let grants = self.plan_grants(&grantees, &roster.contents, *id, widest, uses);
            // The number of grants has one byte so far, and at most three.
            let grant_bytes = bytes_of(&grants) + 2;
            bytes += grant_bytes;
            if needs_reserve && epoch.is_current {
                bytes += grant_bytes + 2 * id.to_bytes().len() + epoch.to_bytes().len() + 1;
                bytes += if roster.has_scheme_2() { REPLY_KEY_BYTES } else { 0 };
            }
            if bytes > attempt.bytes_max {
                return Err(RosterError::TooLarge(attempt.bytes_max));
            }
            planned.push((*id, grants));
        }
        for (id, grants) in planned {
            add_grants(&secrets, &mut roster, id, &grants);
        }
        Ok(roster)
    }

    fn secrets(&self, edition: &Edition) -> Result<MasterSecrets, RosterError> {
        let secrets = MasterSecrets::open(&self.secret, edition.handovers());
        let mut secrets = secrets.ok_or(RosterError::Forged)?;
        if self.has(KeyBug::DeriveFromReplacedMaster) {
            secrets.keep_first();
        }
        Ok(secrets)
    }

    /// The scheme of the roster after `base`, without its reply keys.
    fn next_scheme(&self, base: &Roster, is_upgrade: bool) -> Result<Option<Scheme>, RosterError> {
        let since = base.version() + 1;
        let scheme = base.contents.edition.scheme.clone();
        let scheme = scheme.or_else(|| is_upgrade.then(|| Scheme { since, ..Scheme::default() }));
        let Some(previous) = self.replaces(base) else { return Ok(scheme) };
        let mut scheme = scheme.ok_or(RosterError::FirstScheme)?;
        if scheme.handovers.len() == HANDOVERS_MAX {
            return Err(RosterError::Limit(format!("{HANDOVERS_MAX} new master keys")));
        }
        let sealed = wrap(&previous.secret, &self.secret);
        scheme.handovers.push(Handover::signed(&previous.signing, self.public(), since, sealed));
        Ok(Some(scheme))
    }

    /// * `rotation`: as in [`Attempt`].
    fn next_contents(
        &self,
        earlier: &[&Roster],
        mut members: Members,
        rotation: Option<&Rotation>,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Contents, RosterError> {
        let is_own =
            |roster: &&Roster| earlier[0].continues_masters_of(roster) && roster.is_authentic();
        if !self.can_follow(earlier[0]) || !earlier.iter().all(is_own) {
            return Err(RosterError::Forged);
        }
        let (base, version) = (&earlier[0].contents, earlier[0].version() + 1);
        if version > KeyId::VERSION_MAX {
            return Err(RosterError::Limit(format!("{} changes", KeyId::VERSION_MAX)));
        }
        self.check_members(&members)?;
        for (name, member) in &mut members {
            member.since = base.members.get(name).map_or(version, |old| old.since);
        }
        let mut epochs = BTreeMap::new();
        for (id, epoch) in earlier.iter().flat_map(|roster| roster.epochs()) {
            epochs.entry(id).or_insert(KeyEpoch { is_current: false, ..epoch.clone() });
        }
        let is_owed = base.edition.owes_rotation() && !self.has(KeyBug::ForgetOwedRotation);
        let scheme = self.next_scheme(earlier[0], rotation == Some(&Rotation::Upgrade))?;
        let kept = match rotation {
            None => current_epochs(base),
            Some(Rotation::All | Rotation::Upgrade) => BTreeMap::new(),
            Some(_) if is_owed || self.replaces(earlier[0]).is_some() => BTreeMap::new(),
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
        Ok(Contents { edition: Edition { scheme, version, lineage, authors }, members, epochs })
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
        let mut exposed =
            BTreeSet::from_iter(old.members.keys().flat_map(|it| lost(it, Verb::Consume)));
        if let Rotation::At(prefixes) = rotation {
            exposed.extend(prefixes.iter().cloned());
        }
        let lasts = |epoch: &KeyEpoch| {
            let is_exposed =
                |own: &Pattern| exposed.iter().any(|it| it.intersection(own).is_some());
            epoch.is_current
                && lost(&epoch.sender, Verb::Publish).is_empty()
                && !epoch.prefixes.iter().any(is_exposed)
        };
        let lasting = old.epochs.iter().filter(|(_, epoch)| lasts(epoch));
        lasting.map(|(id, epoch)| (epoch.sender.as_str(), *id)).collect()
    }

    /// Adds the key boxes, and returns the grantees whose keys they hold.
    fn add_boxes(
        &self,
        secrets: &MasterSecrets,
        roster: &mut Roster,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Grantees, RosterError> {
        let digest = digest_of(&roster.contents.edition);
        let mut grantees = Grantees::default();
        let routing = secrets.routing_key();
        for (name, member) in &roster.contents.members {
            let mut boxed = BoxedKeys::default();
            let own = grantees.sender(name, random);
            boxed.grantees.push((own.number, None, own.key.clone()));
            for prefix in member.rules.prefixes(Verb::Consume) {
                let readers = grantees.readers(&prefix, random);
                boxed.grantees.push((readers.number, Some(prefix), readers.key.clone()));
            }
            // Administrators and consumers name the messages of others by their deduplication keys.
            let has_records = roster.contents.edition.scheme.is_some();
            let verbs = [Verb::Publish, Verb::Admin].into_iter();
            let verbs = verbs.chain(has_records.then_some(Verb::Consume));
            let named = verbs.map(|verb| member.rules.prefixes(verb));
            for prefix in std::collections::BTreeSet::from_iter(named.flatten()) {
                boxed.routing.push((prefix.clone(), below(&routing, &prefix)));
            }
            boxed.replies = self.reply_keys(secrets, &roster.contents, name);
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

    /// The private reply keys of the member `name`.
    fn reply_keys(
        &self,
        secrets: &MasterSecrets,
        contents: &Contents,
        name: &str,
    ) -> Vec<(KeyId, Secret)> {
        let Some(scheme) = &contents.edition.scheme else { return Vec::new() };
        let since = scheme.since.max(contents.members[name].since);
        let recent = contents.epochs.range(KeyId::new(since, 0)..);
        let own =
            recent.filter(|(_, epoch)| epoch.sender == name || self.has(KeyBug::ShareReplyKeys));
        own.map(|(id, epoch)| (*id, secrets.reply_key(*id, &epoch.sender))).collect()
    }

    /// The grants of epoch `id` at the `widest` prefixes, or only those for its `uses` if that
    /// takes fewer bytes.
    fn plan_grants<'a>(
        &self,
        grantees: &'a Grantees,
        contents: &Contents,
        id: KeyId,
        widest: &[Pattern],
        uses: Option<&KeyUses>,
    ) -> Vec<Planned<'a>> {
        let KeyEpoch { sender, prefixes, .. } = &contents.epochs[&id];
        let is_own =
            |member: &Member| id.version() >= member.since || self.has(KeyBug::InheritEpochsByName);
        let sender = contents.members.get(sender).is_some_and(is_own).then_some(sender.as_str());
        let Some(uses) = uses else { return grantees.plan(sender, widest) };
        let needed = grantees.plan(sender, &uses.within(id, prefixes));
        if needed.is_empty() {
            return needed;
        }
        std::cmp::min_by_key(grantees.plan(sender, widest), needed, |grants| bytes_of(grants))
    }
}

/// Puts the public reply keys of the current epochs into the edition.
fn add_reply_keys(secrets: &MasterSecrets, contents: &mut Contents) {
    let Some(scheme) = &mut contents.edition.scheme else { return };
    let known = std::mem::take(&mut scheme.reply_keys);
    for (id, epoch) in contents.epochs.iter().filter(|(_, epoch)| epoch.is_current) {
        let name = requester(*id, &epoch.sender);
        let derive = || AgreementKey::new(secrets.reply_key(*id, &epoch.sender).bytes()).public();
        scheme.reply_keys.insert(name, known.get(&name).copied().unwrap_or_else(derive));
    }
}

fn add_grants(secrets: &MasterSecrets, roster: &mut Roster, id: KeyId, planned: &[Planned<'_>]) {
    let KeyEpoch { sender, is_current, .. } = &roster.contents.epochs[&id];
    let secret = secrets.epoch_key(id, sender);
    let statement = Statement { id, sender, is_current: *is_current };
    let seal = |Planned { grantee, prefix }: &Planned<'_>| {
        statement.seal((grantee.number, &grantee.cipher), (prefix, &below(&secret, prefix)))
    };
    let grants = planned.iter().map(seal).collect();
    roster.grants.insert(id, grants);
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
