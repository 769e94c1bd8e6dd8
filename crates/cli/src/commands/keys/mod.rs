//! `keys`: creates keyrings, and changes what they share with nodes while clients run.
//!
//! Keyrings are files; the command contacts no node. The keys of messages belong to `access`.

pub(crate) mod node;

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use serde_json::json;
use swarmmq_seal::{ClientKeyring, Identity, Trust};

use self::node::NodeKeysCommand;
use crate::support::{
    discover::{Target, load_keyring},
    keyrings::{KEY_FILE, generate, load_for_nodes, take_back, unfit, write},
    output::{Failure, Outcomes, note, print, print_line},
    random::private_key,
};

/// How clients verify that they are connected to a node of their cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct TrustArgs {
    /// Trust nodes with a certificate from an authority in this file, the ca.pem of `swarmmq certs
    /// init`
    #[arg(long, value_name = "FILE", conflicts_with = "insecure_plaintext")]
    ca: Option<PathBuf>,
    /// Connect without TLS, on loopback only; for tests
    #[arg(long)]
    insecure_plaintext: bool,
}

impl TrustArgs {
    fn read(&self) -> Outcomes<Trust> {
        Ok(match &self.ca {
            Some(path) => Trust::Authorities(crate::support::certificates::read_authorities(path)?),
            None if self.insecure_plaintext => Trust::InsecurePlaintext,
            None => Trust::NotConfigured,
        })
    }
}

/// Subcommands of `keys`. `trust` and `sync` work on the client keyring of `--keyring`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Create master.key, client.keyring and node.keyring; never overwrites files
    Generate {
        /// Output directory
        #[arg(long)]
        out: PathBuf,
        #[command(flatten)]
        trust: TrustArgs,
    },
    /// Set the certificate authority that a keyring trusts
    Trust {
        #[command(flatten)]
        trust: TrustArgs,
    },
    /// Create a private key, and print the public one for `swarmmq access add --public-key`
    Identity {
        /// Where to write it: NAME.key; an existing file is never overwritten
        #[arg(long)]
        out: PathBuf,
    },
    /// Replace the keys that nodes share with clients and with each other, step by step
    #[command(subcommand)]
    Node(NodeKeysCommand),
    /// Copy the admission key from a node's keyring, and the backup key if this is root's keyring
    Sync {
        /// Path of the node keyring
        file: PathBuf,
    },
}

/// Runs `keys`.
pub(crate) fn run(command: &KeysCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        KeysCommand::Generate { out, trust } => make(out, trust.read()?, as_json),
        KeysCommand::Trust { trust } => trust_nodes(target, trust, as_json),
        KeysCommand::Identity { out } => identity(out, as_json),
        KeysCommand::Node(command) => node::run(command, as_json),
        KeysCommand::Sync { file } => sync(target, file, as_json),
    }
}

/// `keys trust`: replaces the trusted authority of a client keyring.
fn trust_nodes(target: &Target, args: &TrustArgs, as_json: bool) -> Outcomes<u8> {
    let trust = args.read()?;
    if trust == Trust::NotConfigured {
        let what = "--ca or --insecure-plaintext is missing";
        return Err(Failure::usage(what, "see `swarmmq keys trust --help`"));
    }
    let encrypted = matches!(trust, Trust::Authorities(_));
    let path = target.keyring_path()?;
    let edit = Edit::of_client(&path)?;
    let changed = edit.keyring.with_trust(trust).map_err(unfit)?;
    edit.finish(&changed.to_text())?;
    if as_json {
        print(&json!({"keyring": path, "tls": encrypted}));
    } else if encrypted {
        print_line(format!(
            "{path}: trusts nodes with a certificate from this authority now, and from no other"
        ));
    } else {
        print_line(format!("{path}: connects without TLS now, on loopback only"));
    }
    Ok(0)
}

fn make(directory: &Path, trust: Trust, as_json: bool) -> Outcomes<u8> {
    let has_no_trust = trust == Trust::NotConfigured;
    generate(directory, trust)?;
    let [master, client, node] =
        [KEY_FILE, "client.keyring", "node.keyring"].map(|it| directory.join(it));
    if as_json {
        print(&json!({"master": master, "client": client, "node": node}));
        return Ok(0);
    }
    for (file, what) in [
        (master, "for the operator only; it makes all keys, and nothing replaces it"),
        (client, "root's keyring; keep it secret, because it can send and decrypt all messages"),
        (node, "for the nodes of one cluster; it cannot decrypt messages"),
    ] {
        print_line(format!("{}: {what}", file.display()));
    }
    if has_no_trust {
        print_line(
            "clients cannot verify nodes yet; next: `swarmmq keys trust --keyring FILE --ca ca.pem`",
        );
    }
    Ok(0)
}

/// `keys identity`: the private key never leaves the machine of its principal.
fn identity(out: &Path, as_json: bool) -> Outcomes<u8> {
    let key = private_key();
    write(out, Identity::file_text(&key).as_bytes())?;
    if as_json {
        print(&json!({"file": out, "public_key": key.public().to_string()}));
    } else {
        print_line(key.public().to_string());
        note(
            "next: the operator runs `swarmmq access add NAME --public-key KEY ...` and sends you the keyring; put this file beside it as NAME.key",
        );
    }
    Ok(0)
}

/// `keys sync`: takes over the keys that the nodes use now.
fn sync(target: &Target, file: &Path, as_json: bool) -> Outcomes<u8> {
    let nodes = load_for_nodes(file)?;
    let path = target.keyring_path()?;
    let edit = Edit::of_client(&path)?;
    let synced = edit.keyring.with_node_keys(&nodes).map_err(|error| {
        Failure::usage(error.to_string(), "give the node.keyring of the same cluster")
    })?;
    let has_changed = !synced.is_same(&edit.keyring);
    if has_changed {
        edit.finish(&synced.to_text())?;
    }
    if as_json {
        print(&json!({"keyring": path, "changed": has_changed}));
    } else if has_changed {
        print_line(format!(
            "{path}: uses the keys of {} now; running clients load them automatically",
            file.display()
        ));
    } else {
        print_line(format!("{path}: has these keys already; nothing was changed"));
    }
    Ok(0)
}

/// A keyring that is being changed. The file is locked against other commands and replaced as a
/// whole or not at all.
pub(crate) struct Edit<K> {
    pub(crate) keyring: K,
    path: PathBuf,
    /// The locked file; dropping it releases the lock.
    file: File,
}

impl Edit<ClientKeyring> {
    fn of_client(path: &str) -> Outcomes<Self> {
        Self::begin(Path::new(path), |path| load_keyring(&path.to_string_lossy()))
    }
}

impl<K> Edit<K> {
    pub(crate) fn begin(given: &Path, load: impl Fn(&Path) -> Outcomes<K>) -> Outcomes<Self> {
        let failed = |error: std::io::Error| {
            Failure::usage(
                format!("cannot open the keyring {}: {error}", given.display()),
                "give the path of a keyring that this user may read",
            )
        };
        // A symbolic link stays one: the file behind it is replaced.
        let path = given.canonicalize().map_err(failed)?;
        loop {
            let file = File::open(&path).map_err(failed)?;
            file.lock().map_err(failed)?;
            let (ours, there) =
                (file.metadata().map_err(failed)?, fs::metadata(&path).map_err(failed)?);
            if (ours.dev(), ours.ino()) != (there.dev(), there.ino()) {
                // Another command replaced the file while this one waited for the lock.
                continue;
            }
            let keyring = load(&path)?;
            return Ok(Self { keyring, path, file });
        }
    }

    /// Replaces the file by `text`, with the same owner and mode. After a crash, either the old or
    /// the new file is there.
    pub(crate) fn finish(self, text: &str) -> Outcomes<()> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = self.path.with_file_name(format!(".{name}.{}.tmp", std::process::id()));
        let directory = self.path.parent().unwrap_or(Path::new("."));
        let replaced = self.write(&temporary, text).and_then(|()| {
            fs::rename(&temporary, &self.path)?;
            File::open(directory)?.sync_all()
        });
        replaced.map_err(|error| {
            if temporary.exists() {
                take_back(&temporary);
            }
            Failure::local(
                format!(
                    "cannot replace {}: {error}; the keyring was not changed",
                    self.path.display()
                ),
                "check that this user may write to its directory, and that the disk has space",
            )
        })
    }

    fn write(&self, temporary: &Path, text: &str) -> std::io::Result<()> {
        let old = self.file.metadata()?;
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
        let new = file.metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.set_permissions(old.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}
