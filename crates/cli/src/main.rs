//! The `swarmmq` executable: parses the command line and calls the module named after the
//! subcommand.

mod commands;
mod support;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand, error::ErrorKind};

use crate::{
    commands::{
        access, address, backup, bench, certs, clock, cluster, demo, dev, dlq, events, experiment,
        explain, group, init, keys, node, r#override, placement, recover, recv, restore, route,
        send, settings, status, top, trace, tune, upgrade,
    },
    support::{
        discover::Target,
        output::{self, Failure, Outcomes},
        runtime::wait,
    },
};

/// A replicated message queue: end-to-end encrypted, every acknowledged message delivered exactly
/// once.
///
/// Exit codes: 0 ok, 1 failed or a bad verdict, 2 usage or configuration, 3 unreachable, 4 refused,
/// 5 outcome unknown, 6 limit or full disk, 7 local data or port, 8 timeout, 10 degraded, 11
/// critical, 130 interrupted.
#[derive(Debug, Parser)]
#[command(name = "swarmmq", version = swarmmq_server::VERSION, max_term_width = 110)]
struct Cli {
    /// Print JSON: one compact object per line, the result last
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a local cluster, kill nodes under load, and check every message
    Demo(demo::DemoArgs),
    /// Manage a local cluster for development
    #[command(subcommand)]
    Dev(dev::DevCommand),
    /// Send messages
    #[command(aliases = ["publish", "pub"])]
    Send(send::SendArgs),
    /// Receive messages
    #[command(aliases = ["consume", "sub"])]
    Recv(recv::RecvArgs),
    /// Manage addresses
    #[command(subcommand)]
    Address(AddressCommand),
    /// Manage consumer groups and show their lag
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Show, cancel or redrive one message
    #[command(subcommand)]
    Message(commands::message::MessageCommand),
    /// List, redrive and purge dead letters
    #[command(name = "dlq", subcommand)]
    DeadLetters(dlq::DeadLetterCommand),
    /// Show the health of the cluster, its nodes and shards
    Status(status::StatusArgs),
    /// Show rates, latencies, nodes and lagging groups, live until Ctrl-C
    ///
    /// Figures of a node cover the last 3 s. CONFIRM and SETTLE: p99 from receipt to response, and
    /// from delivery to settlement. FSYNC: the longest sync. STALL: the longest delay of the event
    /// loop. A number with + is a lower limit.
    Top(top::TopArgs),
    /// Show what happened in the cluster, as a timeline
    Events(events::EventsArgs),
    /// Show the cluster as it was at a moment, with its measurements and latest events
    Explain(explain::ExplainArgs),
    /// Show the steps of one message, without its content
    Trace(trace::TraceArgs),
    /// Avoid a node or link, freeze routes or pause placement, also without a quorum
    #[command(subcommand)]
    Override(r#override::OverrideCommand),
    /// Recover shards that permanently lost most of their replicas
    Recover(recover::RecoverArgs),
    /// Show the routes between nodes and why they are used
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Show which node leads which shard and why, and pin shards
    #[command(subcommand)]
    Placement(placement::PlacementCommand),
    /// Show, change, try and undo cluster settings
    #[command(subcommand)]
    Settings(settings::SettingsCommand),
    /// Compare two values of a setting on the running cluster
    #[command(subcommand)]
    Experiment(experiment::ExperimentCommand),
    /// Replay the recorded routing with other values, and name a better one; changes nothing
    Tune(tune::TuneArgs),
    /// Confirm the clocks of the nodes after they jumped
    #[command(subcommand)]
    Clock(clock::ClockCommand),
    /// Manage principals, their rules and quotas
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Run load tests that check for loss, duplicates and order
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Create, renew and show certificates
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Create and change keyrings
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Prepare the machines of a new cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Replace the nodes' program while the cluster serves, and go back
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Create, list, verify and remove backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore a backup into a new cluster, or one of its addresses into the running one
    Restore(restore::RestoreArgs),
    /// Create a cluster, once, on one node
    Init(init::InitArgs),
    /// Run a node in the foreground, or add, drain and remove nodes
    Node(node::NodeArgs),
    /// Print the completion script for a shell
    Completion { shell: clap_complete::Shell },
    #[command(hide = true)]
    GuardCommands,
    #[command(hide = true)]
    DemoProducer(demo::worker::ProducerArgs),
    #[command(hide = true)]
    DemoConsumer(demo::worker::ConsumerArgs),
}

/// The subcommands of `address`, and one of `dlq` under a second name.
#[derive(Debug, Subcommand)]
enum AddressCommand {
    #[command(flatten)]
    Own(address::AddressCommand),
    /// Same as `dlq redrive`
    Redrive(dlq::RedriveArgs),
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    match run(&cli).and_then(|code| output::write_failure().map_or(Ok(code), Err)) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => failure.report(cli.json),
    }
}

/// Prints help with exit code 0, and usage errors with exit code 2, as JSON after `--json`.
fn usage(error: &clap::Error) -> ExitCode {
    let help = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if !help && std::env::args_os().any(|argument| argument == "--json") {
        let text = error.render().to_string();
        let message = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        let tip = text.lines().find_map(|line| line.trim().strip_prefix("tip: "));
        return Failure::usage(message.trim(), tip.unwrap_or("see `swarmmq --help`")).report(true);
    }
    // Standard error may be closed.
    let _closed = error.print().is_err();
    ExitCode::from(if help { 0 } else { 2 })
}

fn run(cli: &Cli) -> Outcomes<u8> {
    let (target, json) = (&cli.target, cli.json);
    match &cli.command {
        Command::Demo(args) => demo::run(args, json),
        Command::Dev(command) => dev::run(command, json),
        Command::Send(args) => wait(send::run(args, target, json)),
        Command::Recv(args) => wait(recv::run(args, target, json)),
        Command::Address(AddressCommand::Own(command)) => wait(address::run(command, target, json)),
        Command::Address(AddressCommand::Redrive(args)) => {
            wait(dlq::redrive(args, target, json)).map(|()| 0)
        }
        Command::Message(command) => wait(commands::message::run(command, target, json)),
        Command::Group(command) => wait(group::run(command, target, json)),
        Command::DeadLetters(command) => wait(dlq::run(command, target, json)),
        Command::Status(args) => wait(status::run(args, target, json)),
        Command::Top(args) => wait(top::run(args, target, json)),
        Command::Events(args) => wait(events::run(args, target, json)),
        Command::Explain(args) => wait(explain::run(args, target, json)),
        Command::Trace(args) => wait(trace::run(args, target, json)),
        Command::Override(command) => wait(r#override::run(command, target, json)),
        Command::Recover(args) => wait(recover::run(args, target, json)),
        Command::Route(command) => wait(route::run(command, target, json)),
        Command::Placement(command) => wait(placement::run(command, target, json)),
        Command::Settings(command) => wait(settings::run(command, target, json)),
        Command::Experiment(command) => wait(experiment::run(command, target, json)),
        Command::Tune(args) => wait(tune::run(args, target, json)),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "swarmmq", &mut script);
            output::print_line(String::from_utf8_lossy(&script));
            Ok(0)
        }
        Command::Clock(command) => wait(clock::run(command, target, json)),
        Command::Access(command) => wait(access::run(command, target, json)),
        Command::Bench(command) => bench::run(command, target, json),
        Command::Certs(command) => certs::run(command, json),
        Command::Keys(command) => keys::run(command, target, json),
        Command::Cluster(command) => cluster::run(command, target, json),
        Command::Upgrade(command) => upgrade::run(command, target, json),
        Command::Backup(command) => wait(backup::run(command, target, json)),
        Command::Restore(args) => wait(restore::run(args, target, json)),
        Command::Init(args) => init::run(args, target, json),
        Command::Node(args) => node::run(args, target, json),
        Command::GuardCommands => {
            recv::guard::run();
            Ok(0)
        }
        Command::DemoProducer(args) => wait(demo::worker::produce(args, target)),
        Command::DemoConsumer(args) => wait(demo::worker::consume(args, target)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn debug_output_of_the_command_line_hides_message_contents() {
        let words =
            ["swarmmq", "send", "a", "canary", "--key", "canary", "--header", "canary=canary"];
        let shown = format!("{:?}", Cli::try_parse_from(words).unwrap());
        assert!(shown.contains("SendArgs") && !shown.contains("canary"), "{shown}");
    }

    #[test]
    fn options_may_stand_before_and_after_the_subcommand() {
        for line in [
            "swarmmq --json recv a -n 3 --from -1h --timeout 2s",
            "swarmmq recv a --json -n 3 --from -1h --timeout 2s --servers a:1",
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            assert!(cli.json && matches!(cli.command, Command::Recv(_)), "{line}");
        }
    }

    #[test]
    fn contradictory_arguments_are_a_usage_error() {
        for line in [
            "swarmmq",
            "swarmmq recv",
            "swarmmq recv a --peek --group g",
            "swarmmq send a b --order fifo",
        ] {
            assert_eq!(Cli::try_parse_from(line.split(' ')).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}
