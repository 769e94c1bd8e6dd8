//! `keys`: creates keyrings, and changes what they share with nodes while clients run.
//!
//! Keyrings are files; the command contacts no node. The keys of messages belong to `access`.

pub(crate) mod node;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use swarmmq_seal::{Identity, Trust};

use self::node::NodeKeysCommand;
use crate::support::{
    discover::Target,
    keyring_edit::Edit,
    keyrings::{KEY_FILE, generate, load_for_nodes, unfit, write},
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
    /// Copy the admission key and the nodes' public key from a node's keyring, and the backup key
    /// if this is root's keyring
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
        (master, "for the operator only; it makes all keys"),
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
