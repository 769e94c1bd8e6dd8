//! `init`: creates a cluster, once, on one node.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use swarmmq_protocol::limits::{SHARDS, SHARDS_MAX};
use swarmmq_server::NewCluster;

use crate::support::{
    discover::{Target, refuse_keyring},
    output::{Outcomes, print, print_line},
};

/// Options of `init`.
#[derive(Args, Debug)]
pub(crate) struct InitArgs {
    /// The node.toml of this node
    #[arg(long)]
    config: PathBuf,
    /// Let every node with the peer secret join without a token
    #[arg(long)]
    open_join: bool,
    /// Number of shards to begin with; more shards use more cores but cost
    /// more when idle
    #[arg(long, default_value_t = SHARDS, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    shards: u32,
}

/// Runs `init`.
pub(crate) fn run(args: &InitArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    refuse_keyring(target)?;
    let config = &args.config;
    let plan = NewCluster { shard_count: args.shards, open_join: args.open_join };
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
