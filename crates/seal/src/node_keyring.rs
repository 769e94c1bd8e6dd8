//! The keyring file of nodes, and how each of its keys is replaced while the cluster runs.
//!
//! ```toml
//! version = 1
//! backup_key = "64 hex digits"          # authenticates backups
//! admission_key = "64 hex digits"       # verifies the admission MAC of messages
//! peer_secret = "64 hex digits"         # authenticates nodes to each other
//! peer_secret_also = "64 hex digits"    # also accepted during a change
//! identity_key = "64 hex digits"        # proves to clients that this is a node
//! roster = "hex digits"                 # the first one; no secret
//! ```
//! The other keys can have a second accepted one too, such as `backup_key_also`. A file of release
//! 0.2.0 has no `identity_key`. Its peer secret implies one, which is written down before that
//! secret changes.
//!
//! A key is replaced in three steps. Every node must have the new file before the next step:
//!
//! 1. Add a new key, which is accepted beside the current one ([`NodeKeyring::added`]).
//! 2. Promote the new key to the current one. The old one is still accepted
//!    ([`NodeKeyring::promoted`]).
//! 3. Retire the old key, which is no longer accepted ([`NodeKeyring::retired`]).
//!
//! Any two nodes that are at most one step apart accept each other's keys.

use std::fmt;

use serde::Deserialize;
use swarmmq_admin::roster::Roster;
use swarmmq_protocol::{
    key_pair::{PublicKey, implied_identity_key, node_identity},
    mac::{MacKey, peer_secret},
};
use zeroize::Zeroizing;

use crate::{
    derive::Secret,
    key_file::{
        FieldError, HexKey, KeyringError, VERSION, check, malformed, push_hex, push_text,
        text_with_capacity,
    },
    keyring::ClientKeyring,
};

/// Identifies a key of a node's keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeKey {
    /// Key that authenticates backups.
    BackupKey,
    /// Key for the admission MAC of messages.
    AdmissionKey,
    /// Secret that nodes prove to each other.
    PeerSecret,
    /// Secret that nodes prove to clients.
    IdentityKey,
}

impl NodeKey {
    /// All keys.
    pub const ALL: [Self; 4] =
        [Self::BackupKey, Self::AdmissionKey, Self::PeerSecret, Self::IdentityKey];

    /// Name of the field in the file. The field of the second accepted key has the suffix `_also`.
    pub fn field(self) -> &'static str {
        self.fields()[0]
    }

    fn fields(self) -> [&'static str; 2] {
        match self {
            Self::BackupKey => ["backup_key", "backup_key_also"],
            Self::AdmissionKey => ["admission_key", "admission_key_also"],
            Self::PeerSecret => ["peer_secret", "peer_secret_also"],
            Self::IdentityKey => ["identity_key", "identity_key_also"],
        }
    }
}

/// Reason why a step of a key change is not possible. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The file does not have this key.
    #[error("there is no {}", .0.field())]
    Missing(NodeKey),
    /// Two keys are already accepted, because the previous change is not complete.
    #[error("the previous change of {} is not complete: two keys are accepted", .0.field())]
    NotComplete(NodeKey),
    /// Only one key is accepted, so there is no key to promote or to retire.
    #[error("only one {} is accepted", .0.field())]
    NotStarted(NodeKey),
    /// The new key is zero or already in use. The random number generator is broken.
    #[error("the random number generator returned zeros or an old key")]
    BadRandomness,
}

#[derive(Clone)]
struct Dual {
    current: Secret,
    also: Option<Secret>,
}

/// Keys that a node shares with clients and other nodes.
#[derive(Clone)]
pub struct NodeKeyring {
    /// Keys in the order of [`NodeKey::ALL`].
    keys: [Option<Dual>; 4],
    roster: Roster,
}

impl fmt::Debug for NodeKeyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKeyring").finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    version: i64,
    backup_key: Option<HexKey>,
    backup_key_also: Option<HexKey>,
    admission_key: Option<HexKey>,
    admission_key_also: Option<HexKey>,
    peer_secret: Option<HexKey>,
    peer_secret_also: Option<HexKey>,
    identity_key: Option<HexKey>,
    identity_key_also: Option<HexKey>,
    roster: Option<String>,
}

impl NodeKeyring {
    /// * `keys`: the first three of [`NodeKey::ALL`].
    pub(crate) fn new(keys: [Secret; 3], roster: Roster) -> Self {
        let [backup, admission, peer] = keys.map(|current| Some(Dual { current, also: None }));
        Self { keys: [backup, admission, peer, None], roster }.with_identity_written()
    }

    /// Copy whose identity key no longer depends on the peer secret.
    fn with_identity_written(&self) -> Self {
        let Some(peer) = self.dual(NodeKey::PeerSecret) else { return self.clone() };
        if self.dual(NodeKey::IdentityKey).is_some() {
            return self.clone();
        }
        let implied = implied_identity_key(&peer_secret(&MacKey::new(*peer.current.bytes())));
        let current = Secret::filled(|out| out.copy_from_slice(&*implied));
        self.with(NodeKey::IdentityKey, Dual { current, also: None })
    }

    /// The public key that the nodes prove to clients. `None`: the file has neither an identity key
    /// nor a peer secret.
    pub fn public_key(&self) -> Option<PublicKey> {
        let written = self.with_identity_written();
        let identity_key = MacKey::new(*written.dual(NodeKey::IdentityKey)?.current.bytes());
        Some(node_identity(&identity_key).public())
    }

    /// The first roster, with which a cluster begins.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Copy for another cluster with the same clients. Nodes of this one cannot connect to it.
    pub fn with_new_peer_secret(
        &self,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Self, KeyringError> {
        let current = Secret::filled(|out| random(out));
        self.with_identity_written()
            .with(NodeKey::PeerSecret, Dual { current, also: None })
            .checked()
    }

    /// Parses the text of a node's keyring. Errors never quote the text.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        let raw: Raw = toml::from_str(text).map_err(|error: toml::de::Error| {
            malformed(text.as_bytes(), error.span().map_or(0, |span| span.start))
        })?;
        if raw.version != VERSION {
            return Err(KeyringError::Version(raw.version));
        }
        let one = |field: &'static str, key: Option<HexKey>| {
            key.map(HexKey::secret).transpose().map_err(|why| KeyringError::Field { field, why })
        };
        let pairs = [
            (raw.backup_key, raw.backup_key_also),
            (raw.admission_key, raw.admission_key_also),
            (raw.peer_secret, raw.peer_secret_also),
            (raw.identity_key, raw.identity_key_also),
        ];
        let mut keys = [None, None, None, None];
        for ((slot, key), (current, also)) in keys.iter_mut().zip(NodeKey::ALL).zip(pairs) {
            let [field, field_also] = key.fields();
            let (current, also) = (one(field, current)?, one(field_also, also)?);
            *slot = match (current, also) {
                (Some(current), also) => Some(Dual { current, also }),
                (None, None) if matches!(key, NodeKey::PeerSecret | NodeKey::IdentityKey) => None,
                (None, _) => return Err(KeyringError::Field { field, why: FieldError::Missing }),
            };
        }
        let roster = raw.roster.ok_or(FieldError::Missing);
        let roster = roster.and_then(|text| Roster::from_hex(&text).ok_or(FieldError::Invalid));
        let roster = roster.map_err(|why| KeyringError::Field { field: "roster", why })?;
        Self { keys, roster }.checked()
    }

    fn checked(self) -> Result<Self, KeyringError> {
        let mut seen = Vec::with_capacity(8);
        for (key, dual) in NodeKey::ALL.into_iter().zip(&self.keys) {
            let secrets =
                dual.iter().flat_map(|dual| std::iter::once(&dual.current).chain(&dual.also));
            for (field, secret) in key.fields().into_iter().zip(secrets) {
                check(secret, &mut seen).map_err(|why| KeyringError::Field { field, why })?;
            }
        }
        Ok(self)
    }

    /// Text of the file. It is secret: write it with mode 0600.
    pub fn to_text(&self) -> Zeroizing<String> {
        let roster = self.roster.to_hex();
        let mut text = text_with_capacity(2048 + roster.len());
        text.push_str(
            "# SwarmMQ keyring for nodes. It authenticates clients and nodes, and decrypts no messages.\n",
        );
        text.push_str(&format!("version = {VERSION}\n"));
        for (key, dual) in NodeKey::ALL.into_iter().zip(&self.keys) {
            let Some(dual) = dual else { continue };
            let [field, field_also] = key.fields();
            push_hex(&mut text, field, dual.current.bytes());
            dual.also.iter().for_each(|also| push_hex(&mut text, field_also, also.bytes()));
        }
        push_text(&mut text, "roster", roster);
        text
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &Secret> {
        self.keys.iter().flatten().map(|dual| &dual.current)
    }

    fn dual(&self, key: NodeKey) -> Option<&Dual> {
        self.keys[key as usize].as_ref()
    }

    fn with(&self, key: NodeKey, dual: Dual) -> Self {
        let mut keys = self.keys.clone();
        keys[key as usize] = Some(dual);
        Self { keys, roster: self.roster.clone() }
    }

    /// First step: adds a new `key`, which is accepted beside the current one.
    ///
    /// * `random` fills its argument with unpredictable bytes.
    pub fn added(
        &self,
        key: NodeKey,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Self, StepError> {
        let keyring = match key {
            NodeKey::IdentityKey => self.with_identity_written(),
            _ => self.clone(),
        };
        let Dual { current, also } = keyring.dual(key).ok_or(StepError::Missing(key))?.clone();
        if also.is_some() {
            return Err(StepError::NotComplete(key));
        }
        let also = Some(Secret::filled(|out| random(out)));
        keyring.with(key, Dual { current, also }).checked().map_err(|_| StepError::BadRandomness)
    }

    /// Second step: makes the new `key` the current one. Doing it again reverts the change.
    pub fn promoted(&self, key: NodeKey) -> Result<Self, StepError> {
        let Dual { current, also } = self.dual(key).ok_or(StepError::Missing(key))?.clone();
        let next = also.ok_or(StepError::NotStarted(key))?;
        let keyring = match key {
            NodeKey::PeerSecret => self.with_identity_written(),
            _ => self.clone(),
        };
        Ok(keyring.with(key, Dual { current: next, also: Some(current) }))
    }

    /// Third step: accepts only the current `key`.
    pub fn retired(&self, key: NodeKey) -> Result<Self, StepError> {
        let Dual { current, also } = self.dual(key).ok_or(StepError::Missing(key))?.clone();
        also.ok_or(StepError::NotStarted(key))?;
        Ok(self.with(key, Dual { current, also: None }))
    }

    /// Fingerprints of all keys, the current ones first. Nodes write the same values to their log.
    pub fn fingerprints(&self) -> Vec<(NodeKey, Vec<u32>)> {
        let fingerprint = |key: NodeKey, secret: &Secret| {
            let mac = MacKey::new(*secret.bytes());
            if key == NodeKey::PeerSecret {
                peer_secret(&mac).fingerprint()
            } else {
                mac.fingerprint()
            }
        };
        let of = |(key, dual): (NodeKey, &Option<Dual>)| {
            let dual = dual.as_ref()?;
            let secrets = std::iter::once(&dual.current).chain(&dual.also);
            Some((key, secrets.map(|secret| fingerprint(key, secret)).collect()))
        };
        NodeKey::ALL.into_iter().zip(&self.keys).filter_map(of).collect()
    }
}

impl ClientKeyring {
    /// Copy with the admission key that the nodes use now. Root's also gets the backup key, and
    /// one that names an identity key gets the present one.
    pub fn with_node_keys(&self, nodes: &NodeKeyring) -> Result<Self, KeyringError> {
        if nodes.roster.first_master() != *self.first_master() {
            return Err(KeyringError::AnotherCluster);
        }
        let current = |key| &nodes.dual(key).expect("a keyring without it does not parse").current;
        let keyring = self.with_node_key(self.node_key().and_then(|_| nodes.public_key()));
        keyring.with_shared(current(NodeKey::AdmissionKey), current(NodeKey::BackupKey))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{key_pair::PrivateKey, principal::PrincipalName};

    use super::*;
    use crate::ClusterKeys;

    fn pair() -> (ClientKeyring, NodeKeyring) {
        let ClusterKeys { root, nodes, .. } = ClusterKeys::sample(0x9d);
        (root, NodeKeyring::parse(&nodes.to_text()).unwrap())
    }

    #[test]
    fn a_node_keyring_survives_a_round_trip() {
        let (_, node) = pair();
        let all = NodeKey::ALL.into_iter().enumerate().fold(node, |node, (at, key)| {
            node.added(key, &mut |out| out.fill(1 + at as u8)).unwrap()
        });
        let again = NodeKeyring::parse(&all.to_text()).unwrap();
        assert_eq!(again.to_text(), all.to_text());
        assert_eq!(again.fingerprints(), all.fingerprints());
        assert!(again.fingerprints().iter().all(|(_, keys)| keys.len() == 2));
        assert!(!format!("{all:?}").contains("a0"));
    }

    #[test]
    fn a_key_is_replaced_in_three_steps_in_a_fixed_order() {
        let (_, node) = pair();
        let key = NodeKey::PeerSecret;
        assert_eq!(node.promoted(key).unwrap_err(), StepError::NotStarted(key));
        assert_eq!(node.retired(key).unwrap_err(), StepError::NotStarted(key));
        assert_eq!(node.added(key, &mut |out| out.fill(0)).unwrap_err(), StepError::BadRandomness);
        assert_eq!(
            node.added(key, &mut |out| out.fill(0xa0)).unwrap_err(),
            StepError::BadRandomness
        );
        let next = node.added(key, &mut |out| out.fill(1)).unwrap();
        assert_eq!(
            next.added(key, &mut |out| out.fill(2)).unwrap_err(),
            StepError::NotComplete(key)
        );
        let promoted = next.promoted(key).unwrap();
        let keys = |keyring: &NodeKeyring| keyring.fingerprints()[2].1.clone();
        assert_eq!(keys(&promoted), keys(&next).into_iter().rev().collect::<Vec<_>>());
        assert_eq!(
            promoted.promoted(key).unwrap().to_text(),
            next.to_text(),
            "doing it again reverts it"
        );
        let retired = promoted.retired(key).unwrap();
        assert_eq!(keys(&retired), keys(&promoted)[..1]);
        assert_eq!(retired.fingerprints()[..2], node.fingerprints()[..2], "the others stay");
        let text = node.to_text();
        let without = text
            .lines()
            .filter(|line| !line.starts_with("peer_secret"))
            .collect::<Vec<_>>()
            .join("\n");
        let alone = NodeKeyring::parse(&without).unwrap();
        assert_eq!(alone.promoted(key).unwrap_err(), StepError::Missing(key));
    }

    #[test]
    fn the_identity_that_a_peer_secret_implies_outlasts_that_secret() {
        let (_, node) = pair();
        let text = node.to_text();
        let lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with("identity_key")));
        let of_first_release = NodeKeyring::parse(&lines.join("\n")).unwrap();
        let key = NodeKey::PeerSecret;

        let added = of_first_release.added(key, &mut |out| out.fill(1)).unwrap();
        let replaced = added.promoted(key).unwrap().retired(key).unwrap();
        let copied = of_first_release.with_new_peer_secret(&mut |out| out.fill(2)).unwrap();

        assert!(!added.to_text().contains("identity_key") && node.public_key().is_some());
        for keyring in [of_first_release, replaced, copied] {
            let stored = NodeKeyring::parse(&keyring.to_text()).unwrap();
            assert_eq!(stored.public_key(), node.public_key());
        }
    }

    #[test]
    fn a_client_keyring_adopts_the_current_keys_of_the_nodes() {
        let (root, mut nodes) = pair();
        for (byte, key) in (1..).zip([NodeKey::BackupKey, NodeKey::AdmissionKey]) {
            nodes = nodes.added(key, &mut |out| out.fill(byte)).unwrap().promoted(key).unwrap();
        }
        let name = PrincipalName::parse("till").unwrap();
        for keyring in [root.for_principal(Some(&name), PrivateKey::new([7; 32])), root] {
            let followed = keyring.with_node_keys(&nodes).unwrap();
            assert_eq!(followed.admission_key().fingerprint(), nodes.fingerprints()[1].1[0]);
            assert_eq!(
                followed.to_text().contains(&"01".repeat(32)),
                keyring.principal() == "root"
            );
        }
    }
}
