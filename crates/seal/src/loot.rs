//! A thief of keys, for the simulator. It collects all that some private keys ever could open, and
//! tries each such key on a message, whatever a grant says that it is for.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::{access::Pattern, roster::Roster};
use swarmmq_protocol::{
    envelope::{Batch, Head, RowHeader, nonce},
    id::{KeyId, Sequence},
    key_pair::{AgreementKey, PrivateKey},
    limits::TAG_BYTES,
    time::WallTime,
};

use crate::{
    derive::{Secret, Session, SessionKey, key_at, reply_secret},
    master_key::MasterKey,
    master_secrets::MasterSecrets,
    node_keyring::NodeKeyring,
    seal::decrypt,
    wrap::{BoxedKeys, Statement},
};

/// All secrets that a set of parties has held.
#[derive(Debug, Default)]
pub struct Loot {
    keys: BTreeMap<[u8; 32], Secret>,
    /// Private reply keys, by their epoch.
    reply_keys: BTreeMap<KeyId, BTreeSet<[u8; 32]>>,
}

impl Loot {
    /// What a node has.
    pub fn of_node(keyring: &NodeKeyring) -> Self {
        let mut loot = Self::default();
        keyring.secrets().for_each(|secret| loot.add(secret.bytes()));
        loot
    }

    fn add(&mut self, secret: &[u8; 32]) {
        self.keys.insert(*secret, Secret::filled(|out| out.copy_from_slice(secret)));
    }

    /// Adds all that `other` has.
    pub fn merge(&mut self, other: &Self) {
        self.keys.extend(other.keys.clone());
        for (id, keys) in &other.reply_keys {
            self.reply_keys.entry(*id).or_default().extend(keys);
        }
    }

    fn add_reply_key(&mut self, id: KeyId, key: &Secret) {
        self.reply_keys.entry(id).or_default().insert(*key.bytes());
    }

    /// Derives every epoch of `roster` from a `stolen` master key, and from all that it unwraps.
    pub fn derive(&mut self, stolen: &MasterKey, roster: &Roster) {
        for master in stolen.replaced_keys(roster).iter().chain([stolen]) {
            let secrets = MasterSecrets::open(master.secret(), &[]).expect("nothing is wrapped");
            for (id, epoch) in roster.epochs() {
                self.add(secrets.epoch_key(id, &epoch.sender).bytes());
                self.add_reply_key(id, &secrets.reply_key(id, &epoch.sender));
            }
        }
        self.search(stolen.signing_key(), roster);
    }

    /// Tries `holder` on every box of `roster`, and the keys in those on every grant.
    pub fn search(&mut self, holder: &PrivateKey, roster: &Roster) {
        for boxed in roster.boxes.values().filter_map(|it| BoxedKeys::open(holder, &it.sealed)) {
            boxed.routing.iter().for_each(|(_, key)| self.add(key.bytes()));
            boxed.replies.iter().for_each(|(id, key)| self.add_reply_key(*id, key));
            for (.., key) in &boxed.grantees {
                let cipher = SessionKey::of(key);
                for (id, epoch) in roster.epochs() {
                    let statement =
                        Statement { id, sender: &epoch.sender, is_current: epoch.is_current };
                    let opened =
                        roster.grants[&id].iter().filter_map(|it| statement.open(&cipher, it));
                    opened.for_each(|key| self.add(key.bytes()));
                }
            }
        }
    }

    /// A session key for `head` from each secret, taken as the key of each prefix of its address.
    /// For a reply, each is also tried together with each reply key of its epoch.
    fn session_keys(&self, head: &Head) -> impl Iterator<Item = SessionKey> {
        let Head { lane, renewal, salt, .. } = head.clone();
        let session = Session { producer: lane.producer, epoch: lane.epoch, salt, renewal };
        let path = head.lane.address.keyed_as();
        let above = path.match_indices('.').map(|(at, _)| &path[..at]).chain(["*", path]);
        let prefixes = above.map(|it| Pattern::parse(it).expect("a prefix of an address"));
        let keys = prefixes.flat_map(move |prefix| {
            self.keys.values().filter_map(move |key| key_at((&prefix, key), path))
        });
        let reply_keys = self.reply_keys.get(&head.key_id).filter(|_| lane.address.is_reserved());
        let agree = |key| AgreementKey::new(key).agree(&salt.0);
        let shared = Vec::from_iter(reply_keys.into_iter().flatten().filter_map(agree));
        let keys = keys.flat_map(move |key| {
            let of_replies = Vec::from_iter(shared.iter().map(|shared| reply_secret(&key, shared)));
            of_replies.into_iter().chain([key])
        });
        keys.map(move |key| SessionKey::derive(&key, lane.address.as_str(), &session))
    }

    /// Whether any of them opens the first message of `batch`.
    pub fn opens(&self, batch: &Batch) -> bool {
        self.session_keys(batch.head()).any(|key| decrypt(&key, batch).1 > 0)
    }

    /// An empty message with this head, sealed with each of them.
    pub fn forgeries(&self, head: &Head) -> impl Iterator<Item = Batch> {
        self.session_keys(head).map(|key| {
            let (mut row, mut associated, mut text) = (Default::default(), Vec::new(), [0]);
            RowHeader::plain(Sequence(1), WallTime(0)).put(text.len(), &mut row);
            head.put(&mut associated);
            associated.extend_from_slice(&row);
            let tag: [u8; TAG_BYTES] =
                key.seal(nonce(head.lane.id, Sequence(1)), &associated, &mut text);
            row.extend(tag.into_iter().chain(text));
            Batch::new(head.clone().into(), row.freeze()).expect("it was just written")
        })
    }
}
