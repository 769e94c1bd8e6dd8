//! `keys node`: replaces the keys that nodes share with clients and with each other, step by step
//! and without downtime.
//!
//! Like all of `keys`, it changes files and contacts no node. The operator copies the file to every
//! node before the next step.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use swarmmq_seal::{NodeKey, NodeKeyring, StepError};

use crate::support::{
    consent::Consent,
    keyring_edit::Edit,
    keyrings::load_for_nodes,
    output::{Failure, Outcomes, note, print, table},
    random::random,
};

/// A key of a node keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Which {
    /// Key that authenticates backups
    BackupKey,
    /// Key with which nodes check that messages come from their own clients
    AdmissionKey,
    /// Secret with which nodes authenticate each other and their gossip datagrams
    PeerSecret,
    /// Key with which nodes prove to clients that they are nodes
    IdentityKey,
}

impl Which {
    fn key(self) -> NodeKey {
        match self {
            Self::BackupKey => NodeKey::BackupKey,
            Self::AdmissionKey => NodeKey::AdmissionKey,
            Self::PeerSecret => NodeKey::PeerSecret,
            Self::IdentityKey => NodeKey::IdentityKey,
        }
    }
}

/// Subcommands of `keys node`. Copy the file to every node after each step; running nodes load it
/// automatically.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeKeysCommand {
    /// Step 1: add a new key that is accepted beside the current one
    Add {
        /// Key to replace
        which: Which,
        /// Path of the node keyring
        file: PathBuf,
    },
    /// Step 2: use the new key and still accept the old one
    Promote {
        /// Key to replace
        which: Which,
        /// Path of the node keyring
        file: PathBuf,
    },
    /// Step 3: stop accepting the old key
    Retire {
        /// Key to replace
        which: Which,
        /// Path of the node keyring
        file: PathBuf,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show fingerprints of the accepted keys; nodes log the same ones
    Show {
        /// Path of the node keyring
        file: PathBuf,
    },
}

/// Runs `keys node`.
pub(crate) fn run(command: &NodeKeysCommand, as_json: bool) -> Outcomes<u8> {
    match command {
        NodeKeysCommand::Add { which, file } => step(file, as_json, |keyring| {
            let changed = keyring.added(which.key(), &mut random)?;
            Ok((changed, "copy the file to every node, then run `swarmmq keys node promote`"))
        }),
        NodeKeysCommand::Promote { which, file } => step(file, as_json, |keyring| {
            let hint = match which {
                Which::PeerSecret => {
                    "copy the file to every node, then run `swarmmq keys node retire`"
                }
                Which::AdmissionKey | Which::IdentityKey => {
                    "copy the file to every node, update every client keyring with `swarmmq keys sync`, then run `swarmmq keys node retire`"
                }
                Which::BackupKey => {
                    "copy the file to every node, update root's keyring with `swarmmq keys sync`, run `swarmmq backup create --full`, then `swarmmq keys node retire`"
                }
            };
            Ok((keyring.promoted(which.key())?, hint))
        }),
        NodeKeysCommand::Retire { which, file, consent } => {
            let (key, path) = (which.key().field(), file.display());
            consent.confirm_blocking(&format!("remove the old {key} from {path}"))?;
            step(file, as_json, |keyring| {
                Ok((keyring.retired(which.key())?, "copy the file to every node"))
            })
        }
        NodeKeysCommand::Show { file } => {
            shown(file, &load_for_nodes(file)?, as_json);
            Ok(0)
        }
    }
}

fn step(
    file: &Path,
    as_json: bool,
    change: impl FnOnce(&NodeKeyring) -> Result<(NodeKeyring, &'static str), StepError>,
) -> Outcomes<u8> {
    let edit = Edit::begin(file, load_for_nodes)?;
    let (changed, next) = change(&edit.keyring).map_err(refused)?;
    edit.finish(&changed.to_text())?;
    shown(file, &changed, as_json);
    if !as_json {
        note(format!("next: {next}"));
    }
    Ok(0)
}

fn refused(error: StepError) -> Failure {
    let message = error.to_string();
    match error {
        StepError::Missing(_) => Failure::usage(
            message,
            "a cluster of one node works without it; `swarmmq keys generate --out DIR` creates keyrings with all keys",
        ),
        StepError::NotComplete(_) => Failure::usage(
            message,
            "complete that change first with `swarmmq keys node promote` and `swarmmq keys node retire`",
        ),
        StepError::NotStarted(_) => {
            Failure::usage(message, "start the change with `swarmmq keys node add`")
        }
        StepError::BadRandomness => Failure::local(message, "try again"),
    }
}

fn shown(file: &Path, keyring: &NodeKeyring, as_json: bool) {
    let hex = |keys: &[u32]| keys.iter().map(|key| format!("{key:08x}")).collect::<Vec<_>>();
    let keys = keyring.fingerprints();
    if as_json {
        let keys: serde_json::Map<_, _> =
            keys.iter().map(|(key, prints)| (key.field().to_owned(), json!(hex(prints)))).collect();
        print(&json!({"file": file, "keys": keys}));
        return;
    }
    let rows: Vec<Vec<String>> = keys
        .iter()
        .map(|(key, prints)| {
            let mut prints = hex(prints).into_iter();
            vec![
                key.field().to_owned(),
                prints.next().unwrap_or_default(),
                prints.next().unwrap_or_default(),
            ]
        })
        .collect();
    table(&["KEY", "IN USE", "ALSO ACCEPTED"], &rows);
}
