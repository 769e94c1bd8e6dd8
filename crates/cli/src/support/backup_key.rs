//! Finds the key that authenticates backups. Root and nodes derive it; other administrators ask the
//! cluster for it.

use std::path::Path;

use clap::Args;
use swarmmq_client::{AdminRequest, AdminResponse};
use swarmmq_protocol::mac::MacKey;
use swarmmq_seal::ClientKeyring;
use swarmmq_server::RestorePlan;

use super::{
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    output::{Failure, Outcomes, note},
    reasons::unexpected,
};

/// Options of the commands that authenticate backups.
#[derive(Args, Clone, Debug)]
pub(crate) struct Trust {
    /// Root's client.keyring from the time of the backup, if its keys were replaced since
    #[arg(long, value_name = "FILE")]
    backup_keyring: Option<String>,
    /// Use a backup that cannot be authenticated. Anyone who could write to its location then
    /// decides its principals, rules and settings
    #[arg(long, conflicts_with = "backup_keyring")]
    skip_authentication: bool,
}

impl Trust {
    /// The keys that a backup may be made with. `None`: it is not authenticated.
    ///
    /// * `node`: `node.toml` of the node that restores.
    /// * `only_reads`: the command changes nothing, so it also runs where there is no keyring.
    pub(crate) async fn keys(
        &self,
        target: &Target,
        node: Option<&Path>,
        only_reads: bool,
    ) -> Outcomes<Option<Vec<MacKey>>> {
        let is_keyless = || only_reads && node.is_none() && target.keyring_path().is_err();
        if self.skip_authentication || self.backup_keyring.is_none() && is_keyless() {
            return Ok(unauthenticated());
        }
        let keys = match node {
            Some(config) => RestorePlan::backup_keys(config)?,
            None if target.keyring_path().is_err() && self.backup_keyring.is_some() => Vec::new(),
            None => vec![of_target(target).await?],
        };
        self.with(keys)
    }

    /// As [`Trust::keys`], for a caller that has the present `keys`.
    pub(crate) fn with(&self, mut keys: Vec<MacKey>) -> Outcomes<Option<Vec<MacKey>>> {
        if self.skip_authentication {
            return Ok(unauthenticated());
        }
        if let Some(keyring) = self.keyring()? {
            keys.push(keyring.backup_key().ok_or_else(|| {
                let message = format!("this keyring of {} has no backup key", keyring.principal());
                Failure::usage(
                    message,
                    "give root's client.keyring of that time with --backup-keyring",
                )
            })?);
        }
        Ok(Some(keys))
    }

    /// The keyring from the time of the backup, if one is given.
    pub(crate) fn keyring(&self) -> Outcomes<Option<ClientKeyring>> {
        self.backup_keyring.as_deref().map(load_keyring).transpose()
    }
}

fn unauthenticated() -> Option<Vec<MacKey>> {
    note(
        "warning: the backups are not authenticated; with root's --keyring, forged ones are noticed",
    );
    None
}

/// The key of the cluster that the command talks to. Only root needs no running cluster.
pub(crate) async fn of_target(target: &Target) -> Outcomes<MacKey> {
    if let Some(key) = load_keyring(&target.keyring_path()?)?.backup_key() {
        return Ok(key);
    }
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    match client.admin(AdminRequest::BackupKey).await? {
        Some(AdminResponse::BackupKey(key)) => Ok(key.mac_key()),
        _ => Err(unexpected()),
    }
}
