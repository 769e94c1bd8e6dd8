//! `init` creates a cluster; `node` runs one of its nodes in the foreground.

use std::{io::Read as _, path::Path};

use serde_json::json;
use swarmmq_protocol::join_token::{JoinToken, TEXT_BYTES_MAX};
use swarmmq_server::NewCluster;
use zeroize::Zeroizing;

use crate::{
    discover::Target,
    output::{Failure, Outcomes, note, print, print_line},
};

/// Rejects `--keyring` for nodes. A node must never get a keyring that decrypts messages, not even
/// one that it would not read (safety rule 25).
pub(crate) fn refuse_keyring(target: &Target) -> Outcomes<()> {
    if target.keyring.is_none() {
        return Ok(());
    }
    Err(Failure::usage(
        "--keyring is for clients: a node must not be able to decrypt messages",
        "omit it; the node uses the keyring that its node.toml names",
    ))
}

/// `init`: creates a cluster.
pub(crate) fn init(config: &Path, plan: NewCluster, as_json: bool) -> Outcomes<u8> {
    let made = swarmmq_server::init(config, plan)?;
    if as_json {
        print(&json!({
            "cluster": made.cluster,
            "node": made.node,
            "shards": made.shard_count,
            "open_join": plan.open_join,
        }));
    } else {
        print_line(format!(
            "created cluster {} with {} shards; this is node {}",
            made.cluster, made.shard_count, made.node
        ));
        print_line(format!("next: swarmmq node --config {}", config.display()));
        if plan.open_join {
            print_line(
                "every node with the peer secret may join without a token, until `swarmmq settings set cluster.open_join=false`",
            );
        } else {
            print_line("to add a node, create a join token with `swarmmq node token`");
        }
    }
    Ok(0)
}

/// `node`: runs until SIGTERM.
///
/// * `own_session`: leave the terminal and the process group of the parent.
/// * `token`: file with a join token; `-` is standard input.
pub(crate) fn run(config: &Path, token: Option<&Path>, own_session: bool) -> Outcomes<u8> {
    let token = token.map(read_token).transpose()?;
    if own_session && let Err(error) = rustix::process::setsid() {
        note(format!(
            "cannot start a process session for this node: {error}; it may end with its terminal"
        ));
    }
    swarmmq_server::run(config, token)?;
    Ok(0)
}

fn read_token(path: &Path) -> Outcomes<JoinToken> {
    // The secret is read into its final buffer, so that no copy of it stays in memory.
    let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES_MAX + 1));
    let limit = TEXT_BYTES_MAX as u64 + 1;
    let read = if path == Path::new("-") {
        std::io::stdin().lock().take(limit).read_to_string(&mut text)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(limit).read_to_string(&mut text))
    };
    read.map_err(|error| {
        Failure::usage(
            format!("cannot read the join token from {}: {error}", path.display()),
            "give the file with the output of `swarmmq node token`, or - for standard input",
        )
    })?;
    JoinToken::parse(&text).map_err(|error| {
        Failure::usage(error.to_string(), "copy the whole line that `swarmmq node token` printed")
    })
}
