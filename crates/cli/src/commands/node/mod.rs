//! `node`: runs a node in the foreground, or changes which nodes a cluster has.

mod members;

use std::path::{Path, PathBuf};

use clap::Args;
use swarmmq_admin::join_token::JoinToken;
use swarmmq_text::KEY_BYTES_MAX;

use self::members::MemberCommand;
use crate::support::{
    discover::{Target, refuse_keyring},
    output::{Failure, Outcomes, note},
    runtime::wait,
};

/// Options of `node`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct NodeArgs {
    /// The node.toml of the node to run; SIGTERM drains and stops the node
    #[arg(long, required = true)]
    config: Option<PathBuf>,
    /// File with the join token that `swarmmq node token` printed; - is standard input. Not needed
    /// once the node is a member
    #[arg(long, value_name = "FILE")]
    join_token: Option<PathBuf>,
    /// After SIGTERM, serve on until all shards can do without this node, as `node ok-to-stop`
    /// checks it. SIGINT stops it at once
    #[arg(long)]
    stop_when_safe: bool,
    /// Run in a process session of its own
    #[arg(long, hide = true)]
    own_session: bool,
    #[command(subcommand)]
    command: Option<MemberCommand>,
}

/// Runs `node`.
pub(crate) fn run(args: &NodeArgs, target: &Target, json: bool) -> Outcomes<u8> {
    match (&args.command, &args.config) {
        (Some(MemberCommand::Add { dir, roles, zone }), _) => {
            members::add(dir, roles, zone.as_ref(), json)
        }
        (Some(command), _) => wait(members::run(command, target, json)),
        (None, Some(config)) => {
            refuse_keyring(target).and_then(|()| run_in_foreground(config, args))
        }
        (None, None) => {
            Err(Failure::usage("--config is missing", "swarmmq node --config node.toml"))
        }
    }
}

/// `node`: runs until SIGTERM.
fn run_in_foreground(config: &Path, args: &NodeArgs) -> Outcomes<u8> {
    let token = args.join_token.as_deref().map(read_token).transpose()?;
    if args.own_session
        && let Err(error) = rustix::process::setsid()
    {
        note(format!(
            "cannot start a process session for this node: {error}; it may end with its terminal"
        ));
    }
    swarmmq_server::run(config, token, args.stop_when_safe)?;
    Ok(0)
}

fn read_token(path: &Path) -> Outcomes<JoinToken> {
    let text = if path == Path::new("-") {
        swarmmq_text::read(std::io::stdin().lock(), KEY_BYTES_MAX)
    } else {
        swarmmq_text::read_file(path, KEY_BYTES_MAX)
    };
    let text = text.map_err(|error| {
        Failure::usage(
            format!("cannot read the join token from {}: {error}", path.display()),
            "give the file with the output of `swarmmq node token`, or - for standard input",
        )
    })?;
    JoinToken::parse(&text).map_err(|error| {
        Failure::usage(error.to_string(), "copy the whole line that `swarmmq node token` printed")
    })
}
