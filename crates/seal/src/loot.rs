//! A thief of keys, for the simulator. It collects all that some private keys ever could open, and
//! tries each such key on a message, whatever a grant says that it is for.

use std::collections::BTreeMap;

use swarmmq_admin::{access::Pattern, roster::Roster};
use swarmmq_protocol::{
    envelope::{Batch, Head, RowHeader, nonce},
    id::Sequence,
    key_pair::PrivateKey,
    limits::TAG_BYTES,
    time::WallTime,
};

use crate::{
    derive::{Secret, Session, SessionKey, key_at},
    node_keyring::NodeKeyring,
    seal::decrypt,
    wrap::{BoxedKeys, Statement},
};

/// All secrets that a set of parties has held.
#[derive(Debug, Default)]
pub struct Loot(BTreeMap<[u8; 32], Secret>);

impl Loot {
    /// What a node has.
    pub fn of_node(keyring: &NodeKeyring) -> Self {
        Self(keyring.secrets().map(|secret| (*secret.bytes(), secret.clone())).collect())
    }

    fn add(&mut self, secret: &[u8; 32]) {
        self.0.insert(*secret, Secret::filled(|out| out.copy_from_slice(secret)));
    }

    /// Tries `holder` on every box of `roster`, and the keys in those on every grant.
    pub fn search(&mut self, holder: &PrivateKey, roster: &Roster) {
        for boxed in roster.boxes.values().filter_map(|it| BoxedKeys::open(holder, &it.sealed)) {
            boxed.routing.iter().for_each(|(_, key)| self.add(key.bytes()));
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
    fn session_keys(&self, head: &Head) -> impl Iterator<Item = SessionKey> {
        let Head { lane, renewal, salt, .. } = head.clone();
        let session = Session { producer: lane.producer, epoch: lane.epoch, salt, renewal };
        let path = head.lane.address.keyed_as();
        let above = path.match_indices('.').map(|(at, _)| &path[..at]).chain(["*", path]);
        let prefixes = above.map(|it| Pattern::parse(it).expect("a prefix of an address"));
        let keys = prefixes.flat_map(move |prefix| {
            self.0.values().filter_map(move |key| key_at((&prefix, key), path))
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
