//! `reply`: a short form of `recv --exec --reply`.

use std::fmt;

use clap::{Args, Parser};

use super::RecvArgs;
use crate::support::{
    discover::Target,
    output::{Outcomes, usage_of},
};

/// Arguments of `reply`.
#[derive(Args, Clone)]
pub(crate) struct ReplyArgs {
    /// Address of the requests, e.g. shop.prices
    address: String,
    /// The reply to every request
    #[arg(required_unless_present = "exec", conflicts_with = "exec")]
    body: Option<String>,
    /// Run this shell command for each request, which is its standard input; what it prints is the
    /// reply
    #[arg(long, alias = "command", value_name = "COMMAND")]
    exec: Option<String>,
    /// Responders of one group share the requests; each group gets all of them
    #[arg(long, alias = "queue", value_name = "NAME")]
    group: Option<String>,
    /// Where a new group begins, as for `recv`
    #[arg(long, value_name = "START", allow_hyphen_values = true)]
    from: Option<String>,
    /// End after this many requests
    #[arg(short = 'n', long = "number", value_name = "N")]
    number: Option<u64>,
    /// Number of commands that run at a time [default: 1]
    #[arg(long, value_name = "N")]
    parallel: Option<u16>,
    /// Stop a command that runs for longer than this; without it, one that hangs holds up others
    #[arg(long, value_name = "TIME")]
    job_timeout: Option<String>,
}

impl fmt::Debug for ReplyArgs {
    /// Omits the body, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

#[derive(Parser)]
struct Recv {
    #[command(flatten)]
    args: RecvArgs,
}

/// Runs `reply`.
pub(crate) async fn run(args: &ReplyArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let print = |body: &String| format!("printf %s '{}'", body.replace('\'', r"'\''"));
    let command = args.exec.clone().or(args.body.as_ref().map(print)).unwrap_or_default();
    let mut words = vec!["reply".to_owned(), "--reply".to_owned(), format!("--exec={command}")];
    words.extend(args.number.map(|number| format!("--number={number}")));
    words.extend(args.group.as_ref().map(|group| format!("--group={group}")));
    words.extend(args.from.as_ref().map(|start| format!("--from={start}")));
    words.extend(args.parallel.map(|number| format!("--parallel={number}")));
    words.extend(args.job_timeout.as_ref().map(|time| format!("--job-timeout={time}")));
    words.extend(["--".to_owned(), args.address.clone()]);
    let recv = Recv::try_parse_from(words).map_err(|error| usage_of(&error))?;
    super::run(&recv.args, target, as_json).await
}
