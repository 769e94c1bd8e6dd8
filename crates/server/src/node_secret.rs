//! The node's own secret key. It is generated once per data directory, stored beside the identity,
//! and never sent. The cluster knows the node by the public key. A directory that lost the secret
//! gets a new one, and the node announces its new public key.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use swarmmq_protocol::key_pair::PrivateKey;
use zeroize::Zeroizing;

use crate::{StartError, clock, config::unhex, identity::unwritable};

const FILE: &str = "node.key";

/// Reads the secret, or generates it if there is none.
pub(crate) fn load_or_make(data: &Path) -> Result<PrivateKey, StartError> {
    let path = data.join(FILE);
    match fs::read_to_string(&path).map(Zeroizing::new) {
        Ok(text) => {
            let seed = unhex(text.trim()).ok_or_else(|| {
                StartError::local(
                    format!("{} is damaged: it must have 64 hex digits", path.display()),
                    "restore the file from a backup, or delete it; the node then creates a new key and announces it",
                )
            })?;
            Ok(PrivateKey::new(*seed))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => make(data),
        Err(error) => Err(StartError::local(
            format!("cannot read {}: {error}", path.display()),
            "check permissions and the disk",
        )),
    }
}

fn make(data: &Path) -> Result<PrivateKey, StartError> {
    let seed = Zeroizing::new(clock::random::<32>());
    let mut line = Zeroizing::new([b'\n'; 65]);
    base16ct::lower::encode(&*seed, &mut *line).expect("32 bytes have 64 digits");
    let temporary = data.join("node.key.tmp");
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .and_then(|mut file| file.write_all(&*line).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, data.join(FILE)))
        .and_then(|()| File::open(data)?.sync_all())
        .map_err(|error| unwritable(data, &error))?;
    Ok(PrivateKey::new(*seed))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_secret_is_generated_once_and_readable_only_by_its_owner() {
        let place = tempfile::tempdir().unwrap();
        let made = load_or_make(place.path()).unwrap().public();
        assert_eq!(load_or_make(place.path()).unwrap().public(), made);
        let mode = fs::metadata(place.path().join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(load_or_make(other.path()).unwrap().public(), made);
    }

    #[test]
    fn a_damaged_secret_is_refused_and_not_overwritten() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join(FILE), "0123").unwrap();
        let error = load_or_make(place.path()).unwrap_err().to_string();
        assert!(error.contains("node.key is damaged"), "{error}");
        assert_eq!(fs::read_to_string(place.path().join(FILE)).unwrap(), "0123");
    }
}
