//! Creates the keyrings of a new cluster, and writes keyring files.

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use swarmmq_seal::{ClientKeyring, KeyringError, Trust};

use super::{
    output::{Failure, Outcomes, note},
    parse,
    random::random,
};

/// Writes `client.keyring` and `node.keyring` into `directory`.
pub(crate) fn generate(directory: &Path, trust: Trust) -> Outcomes<()> {
    let keyring = ClientKeyring::generate(parse::now(), &mut random).map_err(unlucky)?;
    write_keyrings(directory, keyring, trust)
}

/// Writes the keyrings of a new cluster with the keys of root's `keyring`. The peer secret is new,
/// so nodes of an earlier cluster with these keys cannot connect.
pub(crate) fn write_keyrings(
    directory: &Path,
    keyring: ClientKeyring,
    trust: Trust,
) -> Outcomes<()> {
    let keyring = keyring.with_trust(trust).map_err(unfit)?;
    let for_nodes = keyring.to_node_text(&mut random).map_err(unlucky)?;
    fs::create_dir_all(directory).map_err(|error| {
        Failure::local(
            format!("cannot create {}: {error}", directory.display()),
            "check the path and its permissions",
        )
    })?;
    for name in ["client.keyring", "node.keyring"] {
        let path = directory.join(name);
        if path.exists() {
            return Err(Failure::local(
                format!("{} exists; nothing was changed", path.display()),
                "choose another --out; keyrings are never overwritten",
            ));
        }
    }
    let client = directory.join("client.keyring");
    write(&client, keyring.to_text().as_bytes())?;
    write(&directory.join("node.keyring"), for_nodes.as_bytes()).inspect_err(|_| take_back(&client))
}

/// Reads root's keyring from the directory of an operator or of a local cluster.
pub(crate) fn of_root(directory: &Path) -> Outcomes<ClientKeyring> {
    let path = directory.join("client.keyring").display().to_string();
    let hint = "give the directory with root's client.keyring with --keys-from";
    let keyring = crate::support::discover::load_keyring(&path)
        .map_err(|failure| Failure { hint: hint.into(), ..failure })?;
    if !swarmmq_protocol::principal::is_root(keyring.principal()) {
        return Err(Failure::usage(
            format!("{path} is the keyring of {}", keyring.principal()),
            hint,
        ));
    }
    Ok(keyring)
}

fn unlucky(error: KeyringError) -> Failure {
    Failure::local(error.to_string(), "try again")
}

pub(crate) fn unfit(error: KeyringError) -> Failure {
    Failure::usage(error.to_string(), "give the ca.pem that `swarmmq certs init` wrote with --ca")
}

/// Removes a partly written file, which would make the next attempt fail.
pub(crate) fn take_back(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        note(format!("cannot remove {}: {error}; delete it yourself", path.display()));
    }
}

/// Writes a new file that only its owner can read.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Outcomes<()> {
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = made.and_then(|mut file| {
        file.write_all(bytes).and_then(|()| file.sync_all()).inspect_err(|_| take_back(path))
    });
    written.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::AlreadyExists => {
                "choose another --out; files with keys are never overwritten"
            }
            _ => "check the permissions and free space of the directory",
        };
        Failure::local(format!("cannot write {}: {error}", path.display()), hint)
    })
}
