//! `access upgrade`: gives a cluster that release 0.2.0 has created key scheme 2.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use swarmmq_protocol::key_pair::PublicKey;
use swarmmq_seal::{ClientKeyring, Rotation};

use super::change::await_confirmations;
use crate::support::{
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    keyring_edit::Edit,
    keyrings::load_for_nodes,
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, note, print, print_line},
    roster,
};

/// Arguments of `access upgrade`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UpgradeArgs {
    /// The keyring of the nodes, for their public key [default: node.keyring beside the keyring]
    #[arg(long, value_name = "FILE")]
    node_keyring: Option<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

impl UpgradeArgs {
    /// Upgrades the roster, and then the operator's keyring. A repetition does what is left.
    pub(super) async fn run(
        &self,
        master: &MasterKeyArgs,
        target: &Target,
        as_json: bool,
    ) -> Outcomes<u8> {
        let path = target.keyring_path()?;
        let mut options = target.options(CONNECT_TIME_MAX)?;
        let operator = master.load(&options.keyring).await?;
        let node_key = self.node_key(&options.keyring, Path::new(&path))?;
        let connect = async |options| target.connect_with(options).await;
        let client = operator.connect(options.clone(), connect).await?;
        let state = roster::state(&client).await?;
        if state.is_restored {
            let message =
                "the restored cluster has the principals of its backup; nothing was changed";
            return Err(Failure::usage(message, "`swarmmq access rotate`"));
        }
        let is_due = !state.roster.has_scheme_2();
        let mut result =
            json!({"changed": is_due, "roster": state.roster.version(), "keyring": path});
        let mut lines = vec!["the cluster has key scheme 2".to_owned()];
        if is_due {
            self.consent
                .confirm("lock out all clients of release 0.2.0 for good".to_owned())
                .await?;
            let change = operator.change(&client, &Rotation::Upgrade.into(), |_| Ok(())).await?;
            result["roster"] = change.new.version().into();
            lines.extend(await_confirmations(&client, &change, &mut result).await);
        }
        client.close().await;

        // A key that the nodes do not prove would lock the operator out.
        options.keyring = options.keyring.with_node_key(node_key);
        let checked = target.connect_with(options).await.map_err(|failure| Failure {
            hint: "the cluster has key scheme 2; run the command again with the node.keyring that the nodes have".to_owned(),
            ..failure
        })?;
        checked.close().await;
        let edit = Edit::of_client(&path)?;
        let text = edit.keyring.with_node_key(node_key).to_text();
        edit.finish(&text)?;
        match node_key {
            Some(_) => lines.push(format!(
                "{path} and the keyrings that it makes accept only nodes with the identity key"
            )),
            None => note(
                "warning: node.keyring has no peer_secret, so the node cannot prove more than the admission key",
            ),
        }
        if as_json {
            print(&result);
        } else {
            lines.into_iter().for_each(print_line);
            note(
                "next: other keyrings work as before; to protect one too, `swarmmq access rotate NAME --out FILE`",
            );
        }
        Ok(0)
    }

    fn node_key(&self, own: &ClientKeyring, path: &Path) -> Outcomes<Option<PublicKey>> {
        let file = self.node_keyring.clone().unwrap_or_else(|| path.with_file_name("node.keyring"));
        let hint = "give the keyring of this cluster's nodes with --node-keyring";
        let nodes =
            load_for_nodes(&file).map_err(|failure| Failure::usage(failure.message, hint))?;
        own.with_node_keys(&nodes).map_err(|error| Failure::usage(error.to_string(), hint))?;
        Ok(nodes.public_key())
    }
}
