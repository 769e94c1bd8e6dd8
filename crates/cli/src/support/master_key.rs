//! The options that say where the master key is.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use swarmmq_operate::master_key::{MasterKeySource, Operator};
use swarmmq_seal::ClientKeyring;

use super::{output::Outcomes, parse};

/// Where the master key is.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct MasterKeyArgs {
    /// File with the master key [env: SWARMMQ_MASTER_KEY_FILE] [default: master.key beside the
    /// keyring]
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "master_key_command")]
    master_key_file: Option<PathBuf>,
    /// Shell command that prints the master key [env: SWARMMQ_MASTER_KEY_COMMAND]
    #[arg(long, global = true, value_name = "COMMAND")]
    master_key_command: Option<String>,
    /// Longest wait for that command [default: 1m]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse::duration)]
    master_key_timeout: Option<Duration>,
}

impl MasterKeyArgs {
    /// Loads the master key of the cluster of `keyring`, which was read from a file.
    pub(crate) async fn load(&self, keyring: &ClientKeyring) -> Outcomes<Operator> {
        self.source().load(keyring).await
    }

    pub(crate) fn source(&self) -> MasterKeySource {
        MasterKeySource {
            file: self.master_key_file.clone(),
            command: self.master_key_command.clone(),
            timeout: self.master_key_timeout,
        }
    }
}
