//! The fingerprints of the keys with which a data directory was last used.
//!
//! A second installation may find the volumes of the first. With its new keys the nodes would form
//! the old cluster, and no client could decrypt a stored message.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use crate::{StartError, keyring::NodeKeyring};

const FILE: &str = "key-fingerprints.txt";

fn lines(keys: &NodeKeyring) -> String {
    keys.fingerprints().map(|fingerprint| format!("{fingerprint:08x}\n")).collect()
}

/// Refuses a keyring that shares no key with the last one. Without the file every keyring fits.
pub(crate) fn check(data: &Path, keyring: &Path, keys: &NodeKeyring) -> Result<(), StartError> {
    let path = data.join(FILE);
    let known = match fs::read_to_string(&path) {
        Ok(known) => known,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            let what = format!("cannot read {}: {error}", path.display());
            return Err(StartError::local(what, "check permissions and the disk"));
        }
    };
    if lines(keys).lines().any(|key| known.lines().any(|known| known == key)) {
        return Ok(());
    }
    Err(StartError::local(
        format!(
            "{} was used with other keys than all those in {}; nothing was changed",
            data.display(),
            keyring.display()
        ),
        format!(
            "give the node the keyring of this data, or an empty data directory; if you replaced all keys of this cluster on purpose, delete {}",
            path.display()
        ),
    ))
}

/// Stores the fingerprints of `keys` if they have changed. A failure is logged: a node must start
/// on a full disk.
pub(crate) fn save(data: &Path, keys: &NodeKeyring) {
    let (path, temporary, text) = (data.join(FILE), data.join("key-fingerprints.tmp"), lines(keys));
    if fs::read_to_string(&path).is_ok_and(|known| known == text) {
        return;
    }
    let saved = File::create(&temporary)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, &path));
    if let Err(error) = saved {
        tracing::warn!(event = "known_keys_failed", %error, "cannot write key-fingerprints.txt");
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::mac::MacKey;

    use super::*;

    fn keys([access, admission, peer]: [u8; 3]) -> NodeKeyring {
        let key = |byte| MacKey::new([byte; 32]).into();
        let root = swarmmq_protocol::key_pair::PrivateKey::new([1; 32]).public();
        NodeKeyring {
            roster: swarmmq_admin::roster::Roster::sample(1, root, Default::default()).into(),
            backup_key: key(access),
            admission_key: key(admission),
            peer_secret: Some(key(peer)),
            identity_key: None,
        }
    }

    #[test]
    fn one_key_of_the_last_keyring_is_enough_and_none_is_refused() {
        let data = tempfile::tempdir().unwrap();
        let fits = |bytes| check(data.path(), Path::new("node.keyring"), &keys(bytes)).is_ok();
        assert!(fits([1, 2, 3]));
        save(data.path(), &keys([1, 2, 3]));
        assert!(fits([4, 5, 3]) && !fits([4, 5, 6]));
        save(data.path(), &keys([4, 5, 3]));
        assert!(fits([4, 5, 6]));
    }
}
