//! The node's keyring. It is read at startup and again whenever its file changes, so that keys can
//! be rotated while the cluster runs. First every node accepts the next key beside the current one,
//! then the next one is used, then the old one is dropped.
//!
//! If the new file is unusable, or shares no key with the current one, the node keeps its keys and
//! reports this in metrics and log.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, de::IgnoredAny};
use swarmmq_admin::roster::Roster;
use swarmmq_protocol::{
    key_pair::{PrivateKey, implied_identity_key, node_identity},
    mac::{DualKey, MacKey, peer_secret as proven},
    time::Instant,
};
use swarmmq_text::CONFIGURATION_BYTES_MAX;
use zeroize::Zeroizing;

use crate::{StartError, config::unhex, descriptors};

/// Interval between checks of the file.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// All keys that a node's keyring file may have.
const KEYRING_KEYS: &[&str] = &[
    "version",
    "backup_key",
    "backup_key_also",
    "admission_key",
    "admission_key_also",
    "peer_secret",
    "peer_secret_also",
    "identity_key",
    "identity_key_also",
    "roster",
];

/// The fields of a node's keyring. Of other fields only the name is read, because their value may
/// be secret.
#[derive(Deserialize)]
struct Raw {
    version: u32,
    backup_key: Zeroizing<String>,
    backup_key_also: Option<Zeroizing<String>>,
    admission_key: Zeroizing<String>,
    admission_key_also: Option<Zeroizing<String>>,
    peer_secret: Option<Zeroizing<String>>,
    peer_secret_also: Option<Zeroizing<String>>,
    identity_key: Option<Zeroizing<String>>,
    identity_key_also: Option<Zeroizing<String>>,
    roster: String,
}

/// The secrets of a node: they authenticate backups, messages and nodes. None of them can decrypt a
/// message, or make its holder a client.
#[derive(Clone, Debug)]
pub(crate) struct NodeKeyring {
    /// The first roster, which names the master key and root.
    pub(crate) roster: Arc<Roster>,
    pub(crate) backup_key: DualKey,
    pub(crate) admission_key: DualKey,
    /// Shared secret with which nodes authenticate each other. Missing in keyrings of single-node
    /// versions.
    pub(crate) peer_secret: Option<DualKey>,
    /// Missing in keyrings of release 0.2.0.
    pub(crate) identity_key: Option<DualKey>,
}

impl NodeKeyring {
    /// The key pairs with which the node proves itself to clients.
    pub(crate) fn identities(&self) -> Vec<PrivateKey> {
        let implied = |peer: &DualKey| MacKey::new(*implied_identity_key(&peer.current)).into();
        let keys = self.identity_key.clone().or_else(|| self.peer_secret.as_ref().map(implied));
        keys.iter().flat_map(DualKey::all).map(node_identity).collect()
    }

    /// The error for a node that has peers but no secret to authenticate them.
    ///
    /// * `path`: of the keyring.
    pub(crate) fn no_peer_secret(path: &Path) -> StartError {
        StartError::config(
            format!(
                "{} has no `peer_secret`; nodes need it to authenticate each other",
                path.display()
            ),
            "run `swarmmq keys generate --out DIR` and copy the line `peer_secret` from its node.keyring to the keyrings of all nodes",
        )
    }

    /// Reads and checks the file. Refuses keys that a node must not have, in the file and in the
    /// environment (safety rule 25).
    ///
    /// * `named_in_environment`: `SWARMMQ_KEYRING` is set, which names a client's keyring.
    pub(crate) fn load(path: &Path, named_in_environment: bool) -> Result<Self, StartError> {
        if named_in_environment {
            return Err(StartError::config(
                "SWARMMQ_KEYRING is set, which names a client keyring",
                "unset it for the node, which must not be able to decrypt messages",
            ));
        }
        let text = swarmmq_text::read_file(path, CONFIGURATION_BYTES_MAX).map_err(|error| {
            StartError::config(
                format!("cannot read the node keyring {}: {error}", path.display()),
                "create one with `swarmmq keys generate --out DIR`",
            )
        })?;
        let user = rustix::process::geteuid().as_raw();
        if fs::metadata(path)
            .is_ok_and(|metadata| is_exposed(metadata.mode(), metadata.uid(), user))
        {
            tracing::warn!(
                event = "keyring_exposed",
                keyring = %path.display(),
                "other users can read the keyring; protect it with `chmod 600`"
            );
        }
        // The parser's error may quote the file, which contains secrets, so it is not part of the
        // message.
        let no_keyring = || {
            StartError::config(
                format!("{} is not a node keyring", path.display()),
                "use the node.keyring that `swarmmq keys generate` wrote",
            )
        };
        let keys: BTreeMap<String, IgnoredAny> = toml::from_str(&text).map_err(|_| no_keyring())?;
        if let Some(key) = keys.keys().find(|key| !KEYRING_KEYS.contains(&key.as_str())) {
            return Err(StartError::config(
                format!("{} contains `{key}`, which a node must not have", path.display()),
                "use node.keyring, not client.keyring: a node must not be able to decrypt messages",
            ));
        }
        let file: Raw = toml::from_str(&text).map_err(|_| no_keyring())?;
        if file.version != 1 {
            return Err(StartError::config(
                format!(
                    "{} has version {}, but this program reads version 1",
                    path.display(),
                    file.version
                ),
                "use a keyring of this version",
            ));
        }
        Self::of_file(path, &file)
    }

    fn of_file(path: &Path, file: &Raw) -> Result<Self, StartError> {
        let key = |field: &str, text: &str| {
            let bytes = unhex(text)
                .filter(|bytes| bytes.iter().any(|byte| *byte != 0))
                .ok_or_else(|| {
                    StartError::config(
                        format!(
                            "{}: {field} must have 64 hex digits, not all zero",
                            path.display()
                        ),
                        "create a new keyring with `swarmmq keys generate --out DIR`",
                    )
                })?;
            Ok(MacKey::new(*bytes))
        };
        let dual = |field: &str, text: &str, also: &Option<Zeroizing<String>>| {
            let also = also.as_ref().map(|text| key(&format!("{field}_also"), text)).transpose()?;
            Ok(DualKey { current: key(field, text)?, also })
        };
        if file.peer_secret.is_none() && file.peer_secret_also.is_some() {
            return Err(StartError::config(
                format!("{} has peer_secret_also, but no peer_secret", path.display()),
                "change the file only with `swarmmq keys node`, and copy the whole file",
            ));
        }
        let peer =
            file.peer_secret.as_ref().map(|text| dual("peer_secret", text, &file.peer_secret_also));
        let identity = file.identity_key.as_ref();
        let identity = identity.map(|text| dual("identity_key", text, &file.identity_key_also));
        let roster = Roster::from_hex(&file.roster).ok_or_else(|| {
            StartError::config(
                format!("{}: its roster is damaged", path.display()),
                "copy the file again, from the operator or from another node",
            )
        })?;
        Ok(Self {
            roster: roster.into(),
            identity_key: identity.transpose()?,
            backup_key: dual("backup_key", &file.backup_key, &file.backup_key_also)?,
            admission_key: dual("admission_key", &file.admission_key, &file.admission_key_also)?,
            peer_secret: peer.transpose()?.map(|DualKey { current, also }| DualKey {
                current: proven(&current),
                also: also.as_ref().map(proven),
            }),
        })
    }

    fn parts(&self) -> [(&'static str, Option<&DualKey>); 4] {
        [
            ("backup_key", Some(&self.backup_key)),
            ("admission_key", Some(&self.admission_key)),
            ("peer_secret", self.peer_secret.as_ref()),
            ("identity_key", self.identity_key.as_ref()),
        ]
    }

    /// Name of a key that `newer` replaces completely. Peers that have only the old value would be
    /// locked out at once.
    fn lost_in(&self, newer: &Self) -> Option<&'static str> {
        if self.roster.master != newer.roster.master {
            return Some("roster");
        }
        let known = |dual: &DualKey| dual.all().map(MacKey::fingerprint).collect::<Vec<_>>();
        self.parts().into_iter().zip(newer.parts()).find_map(|((name, before), (_, after))| {
            let (before, after) = (known(before?), after.map(known).unwrap_or_default());
            before.iter().all(|key| !after.contains(key)).then_some(name)
        })
    }

    /// Fingerprints of all keys.
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = u32> {
        let keys = self.parts().into_iter().filter_map(|(_, dual)| dual);
        keys.flat_map(DualKey::all).map(MacKey::fingerprint)
    }

    /// Number of active keys of each kind.
    pub(crate) fn counts(&self) -> [(&'static str, usize); 4] {
        self.parts().map(|(name, dual)| (name, dual.map_or(0, |dual| dual.all().count())))
    }

    /// Describes which keys exist, without their values.
    fn in_words(&self) -> String {
        let word = |(name, dual): (&str, Option<&DualKey>)| {
            let keys: Vec<String> =
                dual?.all().map(|key| format!("{:08x}", key.fingerprint())).collect();
            Some(format!("{name} {}", keys.join(" and ")))
        };
        self.parts().into_iter().filter_map(word).collect::<Vec<_>>().join(", ")
    }
}

/// The keyring file and its current content.
#[derive(Debug)]
pub(crate) struct KeyringFile {
    path: PathBuf,
    stamp: Option<Stamp>,
    keys: NodeKeyring,
    next_check: Instant,
    reloads: u64,
    failures: u64,
}

/// File metadata that changes with the content.
pub(crate) type Stamp = (u64, u64, (i64, i64));

pub(crate) fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.len(), (file.ctime(), file.ctime_nsec())))
}

impl KeyringFile {
    /// Reads the file. See [`NodeKeyring::load`].
    pub(crate) fn load(path: &Path, named_in_environment: bool) -> Result<Self, StartError> {
        let stamp = stamp(path);
        let keys = NodeKeyring::load(path, named_in_environment)?;
        Ok(Self { path: path.into(), stamp, keys, next_check: Instant(0), reloads: 0, failures: 0 })
    }

    /// The current keys.
    pub(crate) fn keys(&self) -> &NodeKeyring {
        &self.keys
    }

    /// Checks the file for changes, every few seconds or when `is_requested`. `Some`: use these
    /// keys from now on.
    pub(crate) fn poll(&mut self, now: Instant, is_requested: bool) -> Option<&NodeKeyring> {
        if now < self.next_check && !is_requested {
            return None;
        }
        self.next_check = now + CHECK_PAUSE;
        let stamp = stamp(&self.path);
        if stamp == self.stamp && !is_requested || descriptors::is_short_of(&self.path) {
            return None;
        }
        self.stamp = stamp;
        let read = NodeKeyring::load(&self.path, false).map_err(|error| error.message().to_owned());
        let fits = read.and_then(|keys| match self.keys.lost_in(&keys) {
            None => Ok(keys),
            Some(name) => Err(format!("none of the keys in use is among the new values of {name}")),
        });
        match fits {
            // Kubernetes and configuration managers write files again that have not changed.
            Ok(keys) if keys.in_words() == self.keys.in_words() && !is_requested => None,
            Ok(keys) => {
                tracing::info!(
                    event = "keyring_reloaded",
                    keys = keys.in_words(),
                    "keyring reloaded"
                );
                self.reloads += 1;
                self.keys = keys;
                Some(&self.keys)
            }
            Err(error) => {
                tracing::error!(
                    event = "keyring_reload_failed",
                    error,
                    "cannot reload the keyring; the previous keys stay in use"
                );
                self.failures += 1;
                None
            }
        }
    }

    /// When [`KeyringFile::poll`] has something to do.
    pub(crate) fn next_at(&self) -> Instant {
        self.next_check
    }

    /// How often a changed file was accepted, and how often it was rejected.
    pub(crate) fn reload_counts(&self) -> (u64, u64) {
        (self.reloads, self.failures)
    }
}

/// Whether others than the process's `user` can access a file. A file of root must be readable for
/// its group, or another user could not read it: systemd and Kubernetes provide it that way.
pub fn is_exposed(mode: u32, owner: u32, user: u32) -> bool {
    let needs_group = owner == 0 && user != 0;
    mode & if needs_group { 0o037 } else { 0o077 } != 0
}

/// The line with a roster, for the keyrings of tests.
#[cfg(test)]
pub(crate) fn sample_roster() -> String {
    use swarmmq_protocol::key_pair;
    let roster = Roster::sample(1, key_pair::PrivateKey::new([1; 32]).public(), Default::default());
    format!("roster = \"{}\"\n", roster.to_hex())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(backup: &str, peer: &str) -> String {
        format!(
            "version = 1\nbackup_key = \"{}\"\nadmission_key = \"{}\"\npeer_secret = \"{}\"\n{}",
            backup.repeat(32),
            "22".repeat(32),
            peer.repeat(32),
            sample_roster()
        )
    }

    #[test]
    fn keys_are_replaced_in_steps_and_never_all_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.keyring");
        let mut at = 0;
        fs::write(&path, text("11", "33")).unwrap();
        let mut file = KeyringFile::load(&path, false).unwrap();
        let mut reload = |file: &mut KeyringFile, text: String| {
            fs::write(path.with_extension("new"), text).unwrap();
            fs::rename(path.with_extension("new"), &path).unwrap();
            at += 3_000_000_000;
            assert!(file.poll(Instant(at - 2_500_000_000), false).is_none(), "not so soon");
            file.poll(Instant(at), false).is_some()
        };
        assert!(!reload(&mut file, text("44", "33")), "backups with the old key would be refused");
        assert!(!reload(&mut file, text("11", "44")));
        assert!(!reload(&mut file, text("11", "33").replace("peer_secret", "some_secret")));
        let also = |text: String, name: &str, key: &str| {
            format!("{text}{name}_also = \"{}\"\n", key.repeat(32))
        };
        assert!(reload(&mut file, also(text("11", "33"), "peer_secret", "44")));
        assert_eq!(
            file.keys().counts(),
            [("backup_key", 1), ("admission_key", 1), ("peer_secret", 2), ("identity_key", 0)]
        );
        let next = file.keys().peer_secret.as_ref().unwrap().also.as_ref().unwrap().fingerprint();
        assert!(reload(&mut file, also(text("11", "44"), "peer_secret", "33")));
        assert!(reload(&mut file, text("11", "44")));
        let secret = file.keys().peer_secret.as_ref().unwrap();
        assert_eq!((secret.current.fingerprint(), secret.also.is_none()), (next, true));
        assert!(reload(&mut file, also(text("44", "44"), "backup_key", "11")));
        assert!(!reload(&mut file, "nonsense".to_owned()));
        assert_eq!(file.reload_counts(), (4, 4));
        assert!(
            file.poll(Instant(at + 1), false).is_none()
                && file.poll(Instant(at + 1), true).is_none()
        );
        assert_eq!(file.reload_counts(), (4, 5), "who asks hears again that it cannot be used");
        let words = file.keys().in_words();
        assert!(
            words.starts_with("backup_key ") && words.contains(" and ") && !words.contains("4444"),
            "{words}"
        );
    }

    #[test]
    fn a_node_refuses_payload_keys_and_empty_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.keyring");
        let good = format!(
            "version = 1\nbackup_key = \"{}\"\nadmission_key = \"{}\"\n{}",
            "11".repeat(32),
            "22".repeat(32),
            sample_roster()
        );
        fs::write(&path, &good).unwrap();
        assert!(NodeKeyring::load(&path, false).unwrap().peer_secret.is_none());
        let with_peer = format!("{good}peer_secret = \"{}\"\n", "44".repeat(32));
        fs::write(&path, &with_peer).unwrap();
        assert!(NodeKeyring::load(&path, false).unwrap().peer_secret.is_some());
        assert_eq!(
            NodeKeyring::load(&path, true).unwrap_err().exit_code(),
            2,
            "SWARMMQ_KEYRING is set"
        );
        for bad in [
            format!("{good}private_key = \"33\"\n"),
            format!("{good}[[payload_keys]]\nid = 1\n"),
            format!("{good}some_later_kind_of_key = \"2222\"\n"),
            good.replace("11", "00"),
            with_peer.replace("peer_secret", "peer_secret_also"),
            with_peer.replace("44", "00"),
            good.replace("11", "1"),
            good.replace("version = 1", "version = 2"),
            "nonsense".to_owned(),
        ] {
            fs::write(&path, &bad).unwrap();
            let error = NodeKeyring::load(&path, false).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{bad}");
            assert!(!error.message().contains("2222"), "no key bytes in messages: {error}");
        }
    }

    #[test]
    fn the_group_may_read_a_keyring_only_if_the_node_needs_that() {
        assert!(!is_exposed(0o600, 999, 999));
        assert!(!is_exposed(0o640, 0, 999));
        for (mode, owner, user) in
            [(0o640, 999, 999), (0o640, 0, 0), (0o660, 0, 999), (0o644, 0, 999)]
        {
            assert!(is_exposed(mode, owner, user), "{mode:o} of {owner} for {user}");
        }
    }
}
