//! The keys that a principal has in one roster: for what it may send, and for what it may read.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use swarmmq_admin::{
    access::Pattern,
    key_scheme::{latest_master, requester},
    roster::{Edition, Extract, Granted, Roster, sign_metadata},
};
use swarmmq_protocol::{
    codec::Field,
    id::{Address, KeyId, Salt},
    key_pair::{AgreementKey, PublicKey},
    mac::MacKey,
};

use crate::{
    derive::{Secret, SessionKey, expand, key_at, reply_secret},
    keyring::ClientKeyring,
    wrap::{BOX_LABEL, BoxedKeys, Statement, digest_of},
};

/// Keys by the prefixes that they are for.
type Prefixed = Vec<(Pattern, Secret)>;

fn find(keys: &Prefixed, address: &str) -> Option<Secret> {
    keys.iter().find_map(|(prefix, key)| key_at((prefix, key), address))
}

/// The keys of one principal. Cheap to clone, and never printed. They are overwritten when the last
/// clone is dropped.
#[derive(Clone)]
pub struct Keys(Arc<Inner>, ClientKeyring);

struct Inner {
    edition: Edition,
    /// The master key that has signed them.
    master: PublicKey,
    /// What opens messages, with the name of their sender.
    epochs: BTreeMap<KeyId, (Arc<str>, Prefixed)>,
    /// The current one of those for each sender.
    current: BTreeMap<Arc<str>, KeyId>,
    /// What this principal seals with. No other could have made these grants.
    own: Option<(KeyId, Prefixed)>,
    routing: Prefixed,
    /// What opens the replies to this principal.
    replies: BTreeMap<KeyId, AgreementKey>,
}

/// Why a client refuses the keys that a node has sent. It keeps those that it has. Blame: the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    /// The master key has not made them for this keyring.
    #[error("the node sent keys that the master key has not made for this keyring")]
    Forged,
    /// They are of an earlier roster, or of one that was not made from that of the client.
    #[error("the node sent keys of roster {sent}, which does not follow roster {known}")]
    Outdated {
        /// Version of the refused roster.
        sent: u64,
        /// Version that the client has.
        known: u64,
    },
    /// They are of a roster before the oldest one that the keyring accepts.
    #[error("the node sent keys of roster {sent}, and the keyring has oldest_roster = {oldest}")]
    TooOld {
        /// Version of the refused roster.
        sent: u64,
        /// Version that the keyring names.
        oldest: u64,
    },
}

impl Keys {
    /// No keys yet.
    pub fn none(keyring: &ClientKeyring) -> Self {
        let (edition, epochs, current, own, routing, replies) = Default::default();
        let master = *keyring.master();
        let inner = Inner { edition, master, epochs, current, own, routing, replies };
        Self(Arc::new(inner), keyring.clone())
    }

    /// The keys of `keyring` in `roster`. [`KeysError::Forged`] if it is no member.
    ///
    /// The roster may be of any age and of a replaced master key, as that of a backup is.
    pub fn of_roster(keyring: &ClientKeyring, roster: &Roster) -> Result<Self, KeysError> {
        let extract = roster.extract(&keyring.private_key().public());
        let extract = extract.ok_or(KeysError::Forged)?;
        Self::open(keyring, keyring.first_master(), extract).ok_or(KeysError::Forged)
    }

    /// The keys that replace these: the `content` of a frame `Keys`.
    ///
    /// Cost: 0.2 ms, and 1 us for each grant.
    pub fn next(&self, content: Bytes) -> Result<Self, KeysError> {
        let extract = Extract::from_bytes(content).map_err(|_| KeysError::Forged)?;
        // A client that has seen a master key replaced trusts it no more.
        let named = self.1.master();
        let trusted = if self.0.edition.has_replaced(named) { &self.0.master } else { named };
        let next = Self::open(&self.1, trusted, extract).ok_or(KeysError::Forged)?;
        let (sent, known) = (next.version(), self.version());
        if sent < self.1.oldest_roster() {
            return Err(KeysError::TooOld { sent, oldest: self.1.oldest_roster() });
        }
        match known == 0 || next.0.edition.follows(&self.0.edition) {
            true => Ok(next),
            false => Err(KeysError::Outdated { sent, known }),
        }
    }

    fn open(
        keyring: &ClientKeyring,
        trusted: &PublicKey,
        Extract { edition, key_box, epochs }: Extract,
    ) -> Option<Self> {
        let holder = keyring.private_key();
        let signed = [&digest_of(&edition)[..], &holder.public().to_bytes(), &key_box.sealed];
        let master = latest_master(edition.handovers(), trusted)?;
        if !master.verify(BOX_LABEL, &signed, &key_box.signature) {
            return None;
        }
        let BoxedKeys { grantees, routing, replies } = BoxedKeys::open(holder, &key_box.sealed)?;
        let grantees = BTreeMap::from_iter(
            grantees.into_iter().map(|(number, of, key)| (number, (of, SessionKey::of(&key)))),
        );
        let (mut all, mut current, mut own) = (BTreeMap::new(), BTreeMap::new(), None);
        for Granted { id, sender, is_current, grants } in epochs {
            let (statement, mut keys) = (Statement { id, sender: &sender, is_current }, Vec::new());
            for grant in grants {
                let (readers_of, cipher) = grantees.get(&grant.grantee)?;
                let key = (grant.prefix.clone(), statement.open(cipher, &grant)?);
                match readers_of {
                    // Each of those readers could have made it.
                    Some(prefix) if !prefix.covers(grant.prefix.as_str()) => return None,
                    None if is_current => own.get_or_insert((id, Vec::new())).1.push(key.clone()),
                    _ => {}
                }
                keys.push(key);
            }
            let sender = Arc::<str>::from(sender);
            // Without a grant, nothing has proven the statement.
            if keys.is_empty() || is_current && current.insert(sender.clone(), id).is_some() {
                return None;
            }
            if all.insert(id, (sender, keys)).is_some() {
                return None;
            }
        }
        let replies =
            replies.iter().map(|(id, key)| (*id, AgreementKey::new(key.bytes()))).collect();
        let inner = Inner { edition, master, epochs: all, current, own, routing, replies };
        Some(Self(Arc::new(inner), keyring.clone()))
    }

    /// The keyring that opens the next keys, and signs.
    pub fn keyring(&self) -> &ClientKeyring {
        &self.1
    }

    /// The same keys with a newer keyring of their principal.
    #[must_use]
    pub fn with_keyring(&self, keyring: &ClientKeyring) -> Self {
        Self(self.0.clone(), keyring.clone())
    }

    /// Whether the epoch `id` is newer than these keys, so that the next ones may have it.
    pub fn precede(&self, id: KeyId) -> bool {
        self.version() < id.version().max(1)
    }

    /// Version of their roster. 0: none has arrived.
    pub fn version(&self) -> u64 {
        self.0.edition.version
    }

    /// The key scheme of their roster: 1 or 2.
    pub fn scheme(&self) -> u8 {
        if self.0.edition.scheme.is_some() { 2 } else { 1 }
    }

    /// Version and id of their roster, as a client confirms them.
    pub fn edition(&self) -> (u64, [u8; 8]) {
        (self.version(), self.0.edition.lineage.first().copied().unwrap_or_default())
    }

    /// The epoch that the principal seals under. `None`: it may publish nowhere.
    pub fn sealing_key(&self) -> Option<KeyId> {
        self.0.own.as_ref().map(|(id, _)| *id)
    }

    /// Whether they open messages of this epoch, at some address.
    pub fn has(&self, id: KeyId) -> bool {
        self.0.epochs.contains_key(&id)
    }

    /// Whether they seal messages to `address`.
    pub fn can_seal(&self, address: &Address) -> bool {
        let covers = |(_, keys): (KeyId, &Prefixed)| {
            keys.iter().any(|(prefix, _)| prefix.covers(address.keyed_as()))
        };
        self.epoch_for(address).is_some_and(covers)
    }

    /// A reply is sealed under the epoch of its requester, which has no other key for it.
    fn epoch_for(&self, address: &Address) -> Option<(KeyId, &Prefixed)> {
        let Some(reply) = address.reply_parts() else {
            return self.0.own.as_ref().map(|(id, keys)| (*id, keys));
        };
        let id = *self.0.current.get(reply.requester)?;
        Some((id, &self.0.epochs[&id].1))
    }

    /// The epoch and the key for new messages to `address`.
    ///
    /// * `session`: the private key of the session's salt. Replies need it.
    pub(crate) fn for_sealing(
        &self,
        address: &Address,
        session: Option<&AgreementKey>,
    ) -> Option<(KeyId, Secret)> {
        let (id, keys) = self.epoch_for(address)?;
        let key = find(keys, address.keyed_as())?;
        let Some((reply, scheme)) = address.reply_parts().zip(self.0.edition.scheme.as_ref())
        else {
            return Some((id, key));
        };
        let shared = session?.agree(scheme.reply_keys.get(&requester(id, reply.requester))?)?;
        Some((id, reply_secret(&key, &shared)))
    }

    /// The latest epoch of `sender` that has a key for `address`, and that key.
    pub(crate) fn of_sender(&self, sender: &str, address: &Address) -> Option<(KeyId, Secret)> {
        let key_in = |id: &KeyId| Some((*id, find(&self.0.epochs.get(id)?.1, address.as_str())?));
        let mut its = self.0.epochs.iter().rev().filter(|(_, (of, _))| &**of == sender);
        self.0.current.get(sender).and_then(key_in).or_else(|| its.find_map(|(id, _)| key_in(id)))
    }

    /// The sender of an epoch.
    pub(crate) fn sender(&self, id: KeyId) -> Option<&Arc<str>> {
        self.0.epochs.get(&id).map(|(sender, _)| sender)
    }

    /// The key of an epoch for what the session with `salt` has sent to `address`.
    pub(crate) fn for_opening(&self, id: KeyId, address: &Address, salt: &Salt) -> Option<Secret> {
        let key = find(&self.0.epochs.get(&id)?.1, address.keyed_as())?;
        let scheme = self.0.edition.scheme.as_ref();
        let has_reply_key = scheme.is_some_and(|scheme| id.version() >= scheme.since);
        if address.reply_parts().is_none() || !has_reply_key {
            return Some(key);
        }
        // No responder has a weak salt. Its forger must not make the message wait for a key.
        let shared = self.0.replies.get(&id)?.agree(&salt.0).unwrap_or_default();
        Some(reply_secret(&key, &shared))
    }

    /// The key with which all senders hash the keys of messages to `address`. It never changes,
    /// except for replies. `None`: this principal may neither publish there nor administer it,
    /// nor consume there in key scheme 2.
    pub fn routing_key(&self, address: &Address) -> Option<MacKey> {
        let key = match address.reply_parts() {
            None => find(&self.0.routing, address.as_str())?,
            Some(reply) => {
                let at_service = find(self.epoch_for(address)?.1, reply.service)?;
                expand(b"swarmmq/routing/v1", &at_service, &[])
            }
        };
        Some(MacKey::new(*key.bytes()))
    }

    /// `content` as the metadata of `address`, signed by this principal.
    pub fn sign_metadata(&self, address: &Address, content: &[u8]) -> Bytes {
        sign_metadata(self.1.private_key(), address.as_str(), content)
    }

    /// The reverse. `None`: no present administrator of `address` has signed it.
    pub fn open_metadata(&self, address: &Address, signed: &Bytes) -> Option<Bytes> {
        self.0.edition.open_metadata(&self.0.master, address.as_str(), signed)
    }

    /// Whether the principal with `key` has the rule `admin` for `address`.
    pub fn is_administrator(&self, key: &PublicKey, address: &str) -> bool {
        self.0.edition.is_author(&self.0.master, key, address)
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("version", &self.version()).finish_non_exhaustive()
    }
}
