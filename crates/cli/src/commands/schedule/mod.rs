//! `schedule`: messages at every tick of a cron expression. The subcommands manage schedules that
//! the cluster keeps. Without one, this process sends the ticks.

mod held;
mod stored;
mod ticks;

use clap::Args;

use self::{held::HeldArgs, stored::ScheduleCommand};
use crate::support::{
    discover::Target,
    output::{Failure, Outcomes},
};

/// Arguments of `schedule`.
#[derive(Args, Clone, Debug)]
#[command(
    subcommand_negates_reqs = true,
    override_usage = "swarmmq schedule [OPTIONS] <COMMAND>\n       swarmmq schedule [OPTIONS] --cron <EXPRESSION> <ADDRESS> <BODY>"
)]
pub(crate) struct ScheduleArgs {
    #[command(subcommand)]
    command: Option<ScheduleCommand>,
    #[command(flatten)]
    held: HeldArgs,
}

/// `schedule` without its subcommands, so that an address or a body may be called like one. No line
/// fits both forms: of the subcommands only `add` has `--cron`, and it takes two more words.
pub(crate) fn without_subcommands() -> clap::Command {
    HeldArgs::augment_args(clap::Command::new("schedule"))
}

/// Runs `schedule`.
pub(crate) async fn run(args: &ScheduleArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    match &args.command {
        None => held::run(&args.held, target, as_json).await,
        Some(command) if args.held == HeldArgs::default() => {
            stored::run(command, target, as_json).await
        }
        Some(_) => Err(Failure::usage(
            "arguments stand before the subcommand",
            "write them after it; `swarmmq schedule --help` shows both forms of the command",
        )),
    }
}
