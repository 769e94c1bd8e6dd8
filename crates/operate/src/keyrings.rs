//! Creates the keyrings of a new cluster, and reads and writes keyring files.

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use swarmmq_seal::{ClientKeyring, ClusterKeys, KeyringError, LoadError, NodeKeyring, Trust};
use swarmmq_server::is_exposed;
use swarmmq_text::CONFIGURATION_BYTES_MAX;
use zeroize::Zeroizing;

use crate::{
    failure::{Failure, Outcomes},
    notes::note,
    random::random,
};

/// Name of the file with the master key, beside root's keyring.
pub const KEY_FILE: &str = "master.key";
/// Name of the file with the latest roster that was signed here.
pub const ROSTER_FILE: &str = "master.roster";

/// Writes the master key, the first roster and the keyrings of a new cluster into `directory`.
pub fn generate(directory: &Path, trust: Trust) -> Outcomes<()> {
    let ClusterKeys { master, root, nodes } =
        ClusterKeys::generate(&mut random).map_err(unlucky)?;
    let root = root.with_node_key(nodes.public_key());
    let master_files =
        vec![(KEY_FILE, master.to_text()), (ROSTER_FILE, nodes.roster().to_hex().into())];
    OperatorKeys { root, nodes, master_files }.write(directory, trust)
}

/// The keys in the directory of an operator or of a local cluster.
pub struct OperatorKeys {
    /// Root's keyring.
    pub root: ClientKeyring,
    nodes: NodeKeyring,
    /// The master key and its latest roster, as far as they are kept there.
    master_files: Vec<(&'static str, Zeroizing<String>)>,
}

impl OperatorKeys {
    /// Reads them for a new cluster with the same clients. The peer secret is new, so nodes of the
    /// earlier cluster cannot connect.
    pub fn inherit(directory: &Path) -> Outcomes<Self> {
        let path = directory.join("client.keyring").display().to_string();
        let hint =
            "give the directory with root's client.keyring and node.keyring with --keys-from";
        let misplaced = |failure: Failure| Failure::usage(failure.message, hint);
        let root = load_keyring(&path).map_err(misplaced)?;
        if !swarmmq_protocol::principal::is_root(root.principal()) {
            return Err(Failure::usage(
                format!("{path} is the keyring of {}", root.principal()),
                hint,
            ));
        }
        let nodes = load_for_nodes(&directory.join("node.keyring")).map_err(misplaced)?;
        if !root.with_node_keys(&nodes).is_ok_and(|synced| synced.is_same(&root)) {
            return Err(Failure::usage(
                format!("{path} and the node.keyring beside it have different keys"),
                "put the latest node.keyring there, and run `swarmmq keys sync` with it",
            ));
        }
        let mut master_files = Vec::new();
        for name in [KEY_FILE, ROSTER_FILE] {
            match swarmmq_text::read_file(&directory.join(name), CONFIGURATION_BYTES_MAX) {
                Ok(text) => master_files.push((name, text)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(Failure::usage(format!("cannot read {name}: {error}"), hint));
                }
            }
        }
        let nodes = nodes.with_new_peer_secret(&mut random).map_err(unlucky)?;
        // The new directory lacks the file that the old keyring may name.
        Ok(Self { root: root.for_principal(None, root.private_key().clone()), nodes, master_files })
    }

    /// Writes all of them, or none.
    pub fn write(self, directory: &Path, trust: Trust) -> Outcomes<()> {
        let root = self.root.with_trust(trust).map_err(unfit)?;
        let keyrings = [("client.keyring", root.to_text()), ("node.keyring", self.nodes.to_text())];
        let files = keyrings.into_iter().chain(self.master_files);
        let files = Vec::from_iter(files.map(|(name, text)| (directory.join(name), text)));
        fs::create_dir_all(directory).map_err(|error| {
            Failure::local(
                format!("cannot create {}: {error}", directory.display()),
                "check the path and its permissions",
            )
        })?;
        if let Some((path, _)) = files.iter().find(|(path, _)| path.exists()) {
            return Err(Failure::local(
                format!("{} exists; nothing was changed", path.display()),
                "choose another --out; keyrings are never overwritten",
            ));
        }
        write_all(&files)
    }
}

/// Writes all of these new files, or none.
pub fn write_all(files: &[(PathBuf, Zeroizing<String>)]) -> Outcomes<()> {
    files.iter().enumerate().try_for_each(|(done, (path, text))| {
        let undo = |_: &Failure| files[..done].iter().for_each(|(path, _)| take_back(path));
        write(path, text.as_bytes()).inspect_err(undo)
    })
}

/// Loads a keyring. An unreadable file is a usage error, a damaged one a local data error.
pub fn load_keyring(path: &str) -> Outcomes<ClientKeyring> {
    ClientKeyring::load(Path::new(path)).map_err(|error| {
        let message = error.to_string();
        match error {
            LoadError::File { .. } => {
                Failure::usage(message, "give the path of a readable client.keyring with --keyring")
            }
            LoadError::Keyring { error: KeyringError::PrivateKeyFile(..), .. } => {
                Failure::local(message, "put the file of `swarmmq keys identity` there")
            }
            LoadError::Keyring { .. } => Failure::local(
                message,
                "use the client.keyring that `swarmmq keys generate` or `swarmmq dev up` wrote, or a copy of it",
            ),
        }
    })
}

/// Warns if others can read a file with a key.
pub fn warn_if_exposed(path: &Path) {
    let (user, name) = (rustix::process::geteuid().as_raw(), path.display());
    if fs::metadata(path).is_ok_and(|file| is_exposed(file.mode(), file.uid(), user)) {
        note(format!("warning: other users can read {name}; protect it with `chmod 600 {name}`"));
    }
}

/// Loads a node keyring.
pub fn load_for_nodes(path: &Path) -> Outcomes<NodeKeyring> {
    let hint = "give the node.keyring that `swarmmq keys generate` wrote";
    let text = swarmmq_text::read_file(path, CONFIGURATION_BYTES_MAX).map_err(|error| {
        Failure::usage(format!("cannot read {}: {error}", path.display()), hint)
    })?;
    NodeKeyring::parse(&text)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display()), hint))
}

pub(crate) fn unlucky(error: KeyringError) -> Failure {
    Failure::local(error.to_string(), "try again")
}

/// A keyring cannot trust the given authority.
pub fn unfit(error: KeyringError) -> Failure {
    Failure::usage(error.to_string(), "give the ca.pem that `swarmmq certs init` wrote with --ca")
}

/// Removes a partly written file, which would make the next attempt fail.
pub fn take_back(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        note(format!("cannot remove {}: {error}; delete it yourself", path.display()));
    }
}

/// Writes a new file that only its owner can read.
pub fn write(path: &Path, bytes: &[u8]) -> Outcomes<()> {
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
