//! The `swarmmq` executable: parses the command line and calls the module named after the
//! subcommand.
//!
//! It is a library because Cargo compiles those beside their dependencies, and programs after them.

mod commands;
mod help;
mod support;

use std::{ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};
use swarmmq_definitions::Step;

use crate::{
    commands::{
        access, address, apply, backup, bench, certs, clock, cluster, context, demo, dev, dlq,
        events, experiment, explain, group, init, keys, man, node, r#override, placement, recover,
        recv, request, restore, route, send, settings, status, top, trace, upgrade,
    },
    support::{
        definitions::StepContext,
        discover::Target,
        output::{self, Outcomes},
        parse,
        runtime::wait,
        sandbox,
        watch::watch,
    },
};

/// A replicated message queue with end-to-end encryption.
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
    /// Repeat a command that lists or shows, every 2 s or after this pause, until Ctrl-C
    #[arg(long, global = true, value_name = "PAUSE", num_args = 0..=1, require_equals = true,
        default_missing_value = "2s", value_parser = parse::duration)]
    watch: Option<Duration>,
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
    /// Same as `dev serve`
    Sandbox(sandbox::ServeArgs),
    /// Send messages
    #[command(alias = "publish", visible_alias = "pub")]
    Send(send::SendArgs),
    /// Receive messages
    #[command(aliases = ["consume", "subscribe"], visible_alias = "sub")]
    Recv(recv::RecvArgs),
    /// Send a request and print its reply
    #[command(alias = "req")]
    Request(request::RequestArgs),
    /// Reply to requests, with a text or with what a command prints
    ///
    /// `swarmmq recv ADDRESS --exec COMMAND --reply` does the same, and has more options.
    Reply(recv::reply::ReplyArgs),
    /// Send a message at every tick of a cron expression
    ///
    /// The subcommands manage schedules that the cluster keeps. With ADDRESS and BODY instead, this
    /// process sends the ticks, in the foreground. Any number of processes can run the same
    /// schedule: each tick is stored once.
    Schedule(commands::schedule::ScheduleArgs),
    /// Open the dashboard with your keys: read, retry and cancel messages
    Ui(commands::ui::UiArgs),
    /// Serve clients of Amazon SQS and SNS, in the foreground
    Sqs(commands::sqs::SqsArgs),
    /// Manage addresses
    #[command(subcommand)]
    Address(AddressCommand),
    /// Manage consumer groups and show their lag
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Show, cancel, run or redrive one message
    #[command(subcommand)]
    Message(commands::message::MessageCommand),
    /// Show the record of a job, or wait for its result
    #[command(subcommand)]
    Job(commands::job::JobCommand),
    /// Show the counts of a batch of jobs, or wait for its end
    #[command(subcommand)]
    Batch(commands::batch::BatchCommand),
    /// List, redrive and purge dead letters
    #[command(name = "dlq", subcommand)]
    DeadLetters(dlq::DeadLetterCommand),
    /// Print addresses, groups, schedules, principals and changed settings as a file for `apply`
    Export(apply::ExportArgs),
    /// Give the cluster what a file defines, after showing the plan; what it omits stays
    Apply(apply::ApplyArgs),
    /// Write messages and dead letters as JSON Lines, decrypted; nothing is consumed
    Dump(commands::dump::DumpArgs),
    /// Store JSON Lines as messages, each line once, or move the backlog of an SQS queue here
    Load(commands::load::LoadArgs),
    /// Name clusters, and choose the one that commands use
    #[command(subcommand)]
    Context(context::ContextCommand),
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
    /// Confirm the clocks of the nodes after they jumped
    #[command(subcommand)]
    Clock(clock::ClockCommand),
    /// Manage principals, their rules, quotas and keys
    Access(access::AccessArgs),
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
    /// Write manual pages into a directory, e.g. /usr/local/share/man/man1
    Man { directory: PathBuf },
    #[command(hide = true)]
    Mirror(commands::mirror::MirrorArgs),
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

/// Words that mean the same in the name of a subcommand.
const SYNONYMS: [&[&str]; 4] =
    [&["ls", "list"], &["rm", "remove", "delete"], &["info", "show"], &["create", "add"]];

/// Gives each subcommand those of its synonyms that are free.
fn with_synonyms(command: clap::Command) -> clap::Command {
    let names = command.get_subcommands().map(|it| it.get_name().to_owned());
    let names: Vec<String> = names.collect();
    command.mut_subcommands(|subcommand| {
        let synonyms = SYNONYMS.into_iter().find(|words| words.contains(&subcommand.get_name()));
        let free =
            synonyms.into_iter().flatten().filter(|word| !names.iter().any(|it| it == *word));
        with_synonyms(subcommand.aliases(free))
    })
}

/// Parses a command line, whose first word is the program.
fn matches_of(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let has_cron = words.iter().any(|word| word.as_encoded_bytes().starts_with(b"--cron"));
    if has_cron
        && let Ok(matches) = Cli::command()
            .mut_subcommand("schedule", |_| commands::schedule::without_subcommands())
            .try_get_matches_from(words)
    {
        return Ok(matches);
    }
    help::with_sections(with_synonyms(Cli::command())).try_get_matches_from(words)
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let parsed = matches_of(&Vec::from_iter(std::env::args_os()));
    let (cli, matches) = match parsed.and_then(|it| Ok((Cli::from_arg_matches(&it)?, it))) {
        Ok(parsed) => parsed,
        Err(error) => return usage(&error),
    };
    let subcommands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let name = subcommands.last().map_or("", |(name, _)| name);
    let result =
        cli.watch.map_or_else(|| run(&cli), |pause| watch(name, pause, cli.json, || run(&cli)));
    match result.and_then(|code| output::write_failure().map_or(Ok(code), Err)) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => output::report(&failure, cli.json),
    }
}

/// Runs the command that a step of `apply` stands for.
async fn run_step(step: &Step, context: &StepContext) -> Outcomes<()> {
    match step {
        Step::Setting(setting) => settings::run_step(setting, context).await,
        Step::Address(address, action) => address::run_step(address, action, context).await,
        Step::Group(address, group, action) => {
            group::run_step(address, group, action, context).await
        }
        Step::KeepRecords(address, time) => {
            apply::jobs::keep_records(address, *time, context).await
        }
        Step::Schedule(address, name, action) => {
            apply::jobs::change_schedule((address, name), action, context).await
        }
        Step::Access(name, action) => access::run_step(name, action, context).await,
    }
}

/// Prints help with exit code 0, and usage errors with exit code 2, as JSON after `--json`.
fn usage(error: &clap::Error) -> ExitCode {
    let help = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if !help && std::env::args_os().any(|argument| argument == "--json") {
        return output::report(&output::usage_of(error), true);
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
        Command::Sandbox(args) => sandbox::serve(args, json),
        Command::Send(args) => wait(send::run(args, target, json)),
        Command::Recv(args) => wait(recv::run(args, target, json)),
        Command::Request(args) => wait(request::run(args, target, json)),
        Command::Reply(args) => wait(recv::reply::run(args, target, json)),
        Command::Schedule(args) => wait(commands::schedule::run(args, target, json)),
        Command::Ui(args) => wait(commands::ui::run(args, target, json)),
        Command::Sqs(args) => wait(commands::sqs::run(args, target, json)),
        Command::Export(args) => wait(apply::export(args, target, json)),
        Command::Apply(args) => wait(apply::run(args, target, json, run_step)),
        Command::Dump(args) => wait(commands::dump::run(args, target, json)),
        Command::Load(args) => wait(commands::load::run(args, target, json)),
        Command::Context(command) => context::run(command, target, json),
        Command::Man { directory } => man::run(Cli::command(), directory, json),
        Command::Address(AddressCommand::Own(command)) => wait(address::run(command, target, json)),
        Command::Address(AddressCommand::Redrive(args)) => {
            wait(dlq::redrive(args, target, json)).map(|()| 0)
        }
        Command::Message(command) => wait(commands::message::run(command, target, json)),
        Command::Job(command) => wait(commands::job::run(command, target, json)),
        Command::Batch(command) => wait(commands::batch::run(command, target, json)),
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
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(
                *shell,
                &mut with_synonyms(Cli::command()),
                "swarmmq",
                &mut script,
            );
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
        Command::Mirror(args) => wait(commands::mirror::run(args)),
        Command::GuardCommands => recv::guard::run(target),
        Command::DemoProducer(args) => wait(demo::worker::produce(args, target)),
        Command::DemoConsumer(args) => wait(demo::worker::consume(args, target)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        with_synonyms(Cli::command()).debug_assert();
    }

    #[test]
    fn the_help_lists_each_visible_command_in_exactly_one_section() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible = Vec::from_iter(visible.map(clap::Command::get_name));
        let mut listed = help::SECTIONS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        listed.sort_unstable();

        assert_eq!(listed, visible);
    }

    #[test]
    fn only_the_help_of_the_program_has_sections() {
        let headings = |words: &[&str]| {
            let help = help::with_sections(Cli::command()).try_get_matches_from(words).unwrap_err();
            let text = help.render().to_string();
            Vec::from_iter(text.lines().filter(|line| line.ends_with(':')).map(str::to_owned))
        };

        let sections = ["Messages:", "Queues:", "Cluster:", "Expert:", "Options:"];
        assert_eq!(headings(&["swarmmq", "--help"]), sections);
        assert_eq!(headings(&["swarmmq", "group", "--help"]), ["Commands:", "Options:"]);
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
    fn an_address_or_a_body_may_be_called_like_a_subcommand_of_schedule() {
        for (line, subcommand) in [
            ("schedule run x --cron @daily", None),
            ("schedule add x --cron=@daily", None),
            ("schedule help list --cron @daily", None),
            ("schedule --cron @daily reports ls", None),
            ("schedule run x", Some("run")),
            ("schedule --json list", Some("ls")),
            ("schedule add run ls rm --cron @daily", Some("add")),
        ] {
            let words = ["swarmmq"].into_iter().chain(line.split(' ')).map(OsString::from);
            let matches = matches_of(&Vec::from_iter(words)).unwrap();
            Cli::from_arg_matches(&matches).unwrap();
            let schedule = matches.subcommand_matches("schedule").unwrap();
            assert_eq!(schedule.subcommand_name(), subcommand, "{line}");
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
