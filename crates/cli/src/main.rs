//! The `swarmmq` executable: parses the command line and calls the module named after the
//! subcommand.

mod access;
mod acks;
mod address;
mod backup;
mod backup_key;
mod bench;
mod bodies;
mod certs;
mod clock;
mod consent;
mod dead_letters;
mod demo;
mod dev;
mod discover;
mod group;
mod history;
mod keys;
mod measure;
mod members;
mod node;
mod node_keys;
mod output;
mod overrides;
mod parse;
mod ports;
mod prepare;
mod probe;
mod reasons;
mod recover;
mod recv;
mod restore;
mod route;
mod send;
mod settings;
mod signals;
mod status;
mod top;
mod upgrade;
mod writer;

use std::{future::Future, path::PathBuf, process::ExitCode};

use clap::{Args, Parser, Subcommand, error::ErrorKind};
use swarmmq_protocol::limits::{SHARDS, SHARDS_MAX};
use swarmmq_server::NewCluster;

use self::{
    discover::Target,
    members::MemberCommand,
    output::{Failure, Outcomes},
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
    Demo,
    /// Manage a local cluster for development
    #[command(subcommand)]
    Dev(dev::DevCommand),
    /// Send messages
    #[command(alias = "publish")]
    Send(send::SendArgs),
    /// Receive messages
    #[command(alias = "consume")]
    Recv(recv::RecvArgs),
    /// Manage addresses
    #[command(subcommand)]
    Address(address::AddressCommand),
    /// Manage consumer groups and show their lag
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// List, redrive and purge dead letters
    #[command(name = "dlq", subcommand)]
    DeadLetters(dead_letters::DeadLetterCommand),
    /// Show the health of the cluster, its nodes and shards
    Status(status::StatusArgs),
    /// Show rates, latencies, nodes and lagging groups, live until Ctrl-C
    ///
    /// Figures of a node cover the last 3 s. CONFIRM and SETTLE: p99 from receipt to response, and
    /// from delivery to settlement. FSYNC: the longest sync. STALL: the longest delay of the event
    /// loop. A number with + is a lower limit.
    Top(top::TopArgs),
    /// Show what happened in the cluster, as a timeline
    Events(history::events::EventsArgs),
    /// Show the cluster as it was at a moment, with its measurements and latest events
    Explain(history::explain::ExplainArgs),
    /// Show the steps of one message, without its content
    Trace(history::trace::TraceArgs),
    /// Avoid a node or link, freeze routes or pause placement, also without a quorum
    #[command(subcommand)]
    Override(overrides::OverrideCommand),
    /// Recover shards that permanently lost most of their replicas
    Recover(recover::RecoverArgs),
    /// Show the routes between nodes and why they are used
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Show and change cluster settings
    #[command(subcommand)]
    Settings(settings::SettingsCommand),
    /// Confirm the clocks of the nodes after they jumped
    #[command(subcommand)]
    Clock(clock::ClockCommand),
    /// Manage principals, their rules and quotas
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Run load tests that check for loss, duplicates and order
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Create, renew and show certificates
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Create and change keyrings
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Prepare the machines of a new cluster
    #[command(subcommand)]
    Cluster(prepare::ClusterCommand),
    /// Replace the nodes' program while the cluster serves, and go back
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Create, list, verify and remove backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore a backup into a new cluster, or one of its addresses into the running one
    Restore(restore::RestoreArgs),
    /// Create a cluster, once, on one node
    Init {
        /// The node.toml of this node
        #[arg(long)]
        config: PathBuf,
        /// Let every node with the peer secret join without a token
        #[arg(long)]
        open_join: bool,
        /// Number of shards, fixed when the cluster is created; more shards use more cores but cost
        /// more when idle
        #[arg(long, default_value_t = SHARDS, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
        shards: u32,
    },
    /// Run a node in the foreground, or add, drain and remove nodes
    Node(NodeArgs),
    #[command(hide = true)]
    GuardCommands,
    #[command(hide = true)]
    DemoProducer(demo::worker::ProducerArgs),
    #[command(hide = true)]
    DemoConsumer(demo::worker::ConsumerArgs),
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct NodeArgs {
    /// The node.toml of the node to run; SIGTERM drains and stops the node
    #[arg(long, required = true)]
    config: Option<PathBuf>,
    /// File with the join token that `swarmmq node token` printed; - is standard input. Not needed
    /// once the node is a member
    #[arg(long, value_name = "FILE")]
    join_token: Option<PathBuf>,
    /// Run in a process session of its own
    #[arg(long, hide = true)]
    own_session: bool,
    #[command(subcommand)]
    command: Option<MemberCommand>,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure throughput and latency from producers to consumers
    E2e(bench::E2eArgs),
    /// Compare policies for spreading messages without a key
    Routing(bench::routing::RoutingArgs),
    /// Open many connections, most of them idle
    Connections(bench::connections::ConnectionsArgs),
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
        Command::Demo => demo::run(json),
        Command::Dev(command) => dev::run(command, json),
        Command::Send(args) => wait(send::run(args, target, json)),
        Command::Recv(args) => wait(recv::run(args, target, json)),
        Command::Address(command) => wait(address::run(command, target, json)),
        Command::Group(command) => wait(group::run(command, target, json)),
        Command::DeadLetters(command) => wait(dead_letters::run(command, target, json)),
        Command::Status(args) => wait(status::run(args, target, json)),
        Command::Top(args) => wait(top::run(args, target, json)),
        Command::Events(args) => wait(history::events::run(args, target, json)),
        Command::Explain(args) => wait(history::explain::run(args, target, json)),
        Command::Trace(args) => wait(history::trace::run(args, target, json)),
        Command::Override(command) => wait(overrides::run(command, target, json)),
        Command::Recover(args) => wait(recover::run(args, target, json)),
        Command::Route(command) => wait(route::run(command, target, json)),
        Command::Settings(command) => wait(settings::run(command, target, json)),
        Command::Clock(command) => wait(clock::run(command, target, json)),
        Command::Access(command) => wait(access::run(command, target, json)),
        Command::Bench(BenchCommand::Routing(args)) => bench::routing::run(args, target, json),
        Command::Bench(BenchCommand::E2e(args)) => bench::run(args, target, json),
        Command::Bench(BenchCommand::Connections(args)) => {
            bench::connections::run(args, target, json)
        }
        Command::Certs(command) => certs::run(command, json),
        Command::Keys(command) => keys::run(command, target, json),
        Command::Cluster(command) => prepare::run(command, json),
        Command::Upgrade(command) => upgrade::run(command, target, json),
        Command::Backup(command) => wait(backup::run(command, target, json)),
        Command::Restore(args) => wait(restore::run(args, target, json)),
        Command::Init { config, open_join, shards } => {
            let plan = NewCluster { shard_count: *shards, open_join: *open_join };
            node::refuse_keyring(target).and_then(|()| node::init(config, plan, json))
        }
        Command::Node(args) => run_node(args, target, json),
        Command::GuardCommands => {
            recv::guard::run();
            Ok(0)
        }
        Command::DemoProducer(args) => wait(demo::worker::produce(args, target)),
        Command::DemoConsumer(args) => wait(demo::worker::consume(args, target)),
    }
}

fn run_node(args: &NodeArgs, target: &Target, json: bool) -> Outcomes<u8> {
    match (&args.command, &args.config) {
        (Some(MemberCommand::Add { dir, roles }), _) => members::add(dir, roles, json),
        (Some(command), _) => wait(members::run(command, target, json)),
        (None, Some(config)) => node::refuse_keyring(target)
            .and_then(|()| node::run(config, args.join_token.as_deref(), args.own_session)),
        (None, None) => {
            Err(Failure::usage("--config is missing", "swarmmq node --config node.toml"))
        }
    }
}

/// Runs an asynchronous command to its end.
fn wait<T>(command: impl Future<Output = Outcomes<T>>) -> Outcomes<T> {
    runtime()?.block_on(command)
}

/// A single-threaded runtime.
fn runtime() -> Outcomes<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        Failure::local(
            format!("cannot start the runtime: {error}"),
            "check the process limits (`ulimit -a`)",
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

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
