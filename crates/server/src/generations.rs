//! The file in which a node remembers forced recoveries: its generation, and one that has expelled
//! it. Only a cluster that had one has this file.
//!
//! It holds the bytes of the engine, then their SHA-256.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    path::Path,
};

use bytes::Bytes;
use swarmmq_engine::node::Node;
use swarmmq_protocol::mac::sha256;

use crate::{StartError, identity};

const FILE: &str = "generations";

/// Gives `node` what earlier processes have stored. `Err`: the file cannot be read or is damaged.
pub(crate) fn restore(data: &Path, node: &mut Node) -> Result<(), StartError> {
    let Some(bytes) = load(data)? else { return Ok(()) };
    node.restore_generations(bytes).map_err(|error| unusable(data, &error.to_string()))
}

fn load(data: &Path) -> Result<Option<Bytes>, StartError> {
    match fs::read(data.join(FILE)) {
        Ok(file) => match file.split_last_chunk() {
            Some((bytes, hash)) if sha256(&[bytes]) == *hash => Ok(Some(bytes.to_vec().into())),
            _ => Err(unusable(data, "its checksum is wrong")),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unusable(data, &error.to_string())),
    }
}

fn unusable(data: &Path, why: &str) -> StartError {
    StartError::local(
        format!("cannot read {}: {why}", data.join(FILE).display()),
        "if `swarmmq status` lists this node as a member, delete the file; otherwise the node was expelled, and its data directory must not be used",
    )
}

/// Replaces the file. The change is durable when this returns.
pub(crate) fn save(data: &Path, bytes: &[u8]) -> Result<(), StartError> {
    let temporary = data.join("generations.tmp");
    let content = [bytes, &sha256(&[bytes])].concat();
    File::create(&temporary)
        .and_then(|mut file| file.write_all(&content).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, data.join(FILE)))
        .and_then(|()| identity::sync_directory(data))
        .map_err(|error| identity::unwritable(data, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_saved_is_loaded_and_damage_is_an_error() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(load(data.path()).unwrap(), None);
        save(data.path(), b"state").unwrap();
        assert_eq!(load(data.path()).unwrap().unwrap(), b"state"[..]);
        let mut file = fs::read(data.path().join(FILE)).unwrap();
        file[0] ^= 1;
        fs::write(data.path().join(FILE), file).unwrap();
        assert!(load(data.path()).is_err());
    }
}
