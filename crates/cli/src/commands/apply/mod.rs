//! `export` and `apply`: addresses, groups, schedules, principals and settings as a file.
//!
//! A plan is a list of ordinary commands. So each change has the checks of its command, and an
//! interrupted `apply` is completed by another one. All run over one connection, but for changes
//! of the roster, which share a second one with the master key.

mod execution;
pub(crate) mod jobs;
mod state;

use std::{
    collections::BTreeMap,
    fs::DirBuilder,
    io::IsTerminal,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use swarmmq_client::SwarmMq;
use swarmmq_definitions::{AccessAction, Definitions, Options, Plan, Step, Syntax, consequences};

use self::jobs::Messages;
use crate::support::{
    addresses::messages,
    consent::{Consent, Discard},
    definitions::{MasterConnection, StepContext, file_failure},
    discover::{CONNECT_TIME_MAX, Target},
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, counted, note, print, print_line},
    parse,
};

/// Limit of a file, in bytes: about 670 for each of 100,000 addresses.
const FILE_BYTES_MAX: usize = 64 << 20;

/// Arguments of `export`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ExportArgs {
    /// Also print the messages of schedules, decrypted: bodies, keys, headers and options
    #[arg(long)]
    bodies: bool,
}

/// Arguments of `apply`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ApplyArgs {
    /// A file as `swarmmq export` prints it, in JSON if its name ends in .json; a line that a table
    /// lacks returns to its default. The format is in docs/guides/definitions.md
    file: PathBuf,
    /// Only print the plan; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Like --dry-run, but end with exit code 1 if the plan has a change
    #[arg(long)]
    check: bool,
    /// Also remove the addresses, groups, schedules and principals that the file does not name
    #[arg(long)]
    prune: bool,
    /// Directory for the keyrings of new principals
    #[arg(long, value_name = "DIR")]
    keyrings: Option<PathBuf>,
    /// Allow a setting or a start of a group that deletes or skips messages
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    master_key: MasterKeyArgs,
}

/// A plan, with what it would cost.
struct Proposal {
    plan: Plan,
    /// The messages that each removal takes, by its command.
    counts: BTreeMap<String, u64>,
    /// What a changed setting would delete, by its command.
    losses: BTreeMap<String, String>,
    /// What the command of a schedule does not show, by that command.
    remarks: BTreeMap<String, String>,
    /// What the steps do that needs a yes, in words.
    consequences: Vec<String>,
}

impl Proposal {
    fn changes(&self) -> String {
        counted(self.plan.steps.len() as u64, "change")
    }

    fn print(&self, as_json: bool) {
        let commands = |steps: &[Step]| Vec::from_iter(steps.iter().map(Step::to_string));
        let planned = commands(&self.plan.steps);
        let not_in_file = commands(&self.plan.not_in_file);
        if as_json {
            let removed: u64 = self.counts.values().sum();
            return print(&json!({
                "plan": planned,
                "not_in_file": not_in_file,
                "messages": removed,
                "discards": Vec::from_iter(self.losses.values()),
                "remarks": self.remarks,
            }));
        }
        print_line(format!("plan: {}", self.changes()));
        for command in planned {
            print_line(match (self.counts.get(&command), self.losses.get(&command)) {
                (Some(count), _) => format!("  {command}  # removes {}", messages(*count)),
                (None, Some(loss)) => format!("  {command}  # needs --discard to {loss}"),
                (None, None) => match self.remarks.get(&command) {
                    Some(remark) => format!("  {command}  # {remark}"),
                    None => format!("  {command}"),
                },
            });
        }
        if !not_in_file.is_empty() {
            print_line("not in the file; --prune would also run:");
            not_in_file.iter().for_each(|command| print_line(format!("  {command}")));
        }
    }
}

/// Runs `export`.
pub(crate) async fn export(args: &ExportArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = connect(target, args.bodies).await?;
    let opened = if args.bodies { Messages::All } else { Messages::None };
    let state = state::whole(&client, opened).await?;
    client.close().await;
    if state.has_schedules() && !args.bodies {
        note(
            "this lacks the messages of schedules, which another cluster needs: --bodies prints them",
        );
    }
    let all = state.into_export();
    if !all.has_settings() {
        note("this has only the addresses that you see: settings and principals need admin:*");
    }
    if as_json {
        print(&all);
    } else {
        print_line(all.to_toml());
    }
    Ok(0)
}

/// Runs `apply`.
///
/// * `run_step`: runs the command that a step stands for.
pub(crate) async fn run(
    args: &ApplyArgs,
    target: &Target,
    as_json: bool,
    run_step: impl AsyncFn(&Step, &StepContext) -> Outcomes<()>,
) -> Outcomes<u8> {
    let file = read(args).map_err(unchanged)?;
    let mut client = connect(target, file.has_jobs()).await.map_err(unchanged)?;
    let proposal = propose(args, &client, &file).await.map_err(unchanged)?;
    proposal.print(as_json);
    let steps = &proposal.plan.steps;
    if args.check && !steps.is_empty() {
        client.close().await;
        let message =
            format!("the cluster differs from {} by {}", args.file.display(), proposal.changes());
        return Err(Failure::new(1, "drift", message, "apply the file, or change it"));
    }
    if args.dry_run || steps.is_empty() {
        client.close().await;
        return Ok(0);
    }
    if let Some(loss) = proposal.losses.values().next().filter(|_| !args.discard) {
        let message = format!("the plan would {loss}; nothing was changed");
        return Err(Failure::new(1, "would_discard", message, execution::DISCARD_HINT));
    }
    let master = match steps.iter().any(Step::needs_master_key) {
        true => Some(connect_as_master(args, target).await?),
        false => None,
    };
    confirm(args, &proposal).await?;
    let is_for_jobs = |step: &Step| matches!(step, Step::KeepRecords(..) | Step::Schedule(..));
    if !file.has_jobs() && steps.iter().any(is_for_jobs) {
        client.close().await;
        client = connect(target, true).await.map_err(unchanged)?;
    }
    if let Some(directory) = &args.keyrings {
        // Otherwise a principal would exist without its keyring.
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(|error| {
            let message = format!("cannot create {}: {error}", directory.display());
            unchanged(Failure::local(message, "give another directory with --keyrings"))
        })?;
    }
    let context = StepContext { client, master, discard: Discard::agreed(args.discard), as_json };
    execution::execute(steps, async |step: &Step| run_step(step, &context).await).await?;
    context.client.close().await;
    if let Some(master) = context.master {
        master.client.close().await;
    }
    match as_json {
        true => print(&json!({"applied": steps.len()})),
        false => print_line(format!("made {}", proposal.changes())),
    }
    Ok(0)
}

/// * `for_jobs`: it must find the shards of schedules and records. A connection for administration
///   cannot, but a node accepts one beyond its limit.
async fn connect(target: &Target, for_jobs: bool) -> Outcomes<SwarmMq> {
    match for_jobs {
        true => target.connect(CONNECT_TIME_MAX).await,
        false => target.connect_to_administrate(CONNECT_TIME_MAX).await,
    }
}

fn unchanged(failure: Failure) -> Failure {
    Failure { message: format!("{}; nothing was changed", failure.message), ..failure }
}

fn read(args: &ApplyArgs) -> Outcomes<Definitions> {
    let name = args.file.display();
    let text = swarmmq_text::read_file(&args.file, FILE_BYTES_MAX).map_err(|error| {
        Failure::usage(format!("{name}: {error}"), "name a text file with definitions")
    })?;
    let is_json = args.file.extension().is_some_and(|ending| ending == "json");
    let parsed = Definitions::parse(&text, if is_json { Syntax::Json } else { Syntax::Toml });
    let file = parsed.map_err(|error| {
        file_failure(swarmmq_definitions::Error { subject: Some(name.to_string()), ..error })
    })?;
    // Before the connection, so that a wrong name is reported without a cluster too.
    swarmmq_definitions::addresses_to_read(&file, &[]).map_err(file_failure)?;
    if args.prune && file.is_empty() {
        return Err(Failure::usage(
            format!("{name} has no definitions, so --prune would remove everything"),
            "check the command that wrote the file; to remove all, use `swarmmq address rm` and `swarmmq access remove`",
        ));
    }
    Ok(file)
}

async fn propose(args: &ApplyArgs, client: &SwarmMq, file: &Definitions) -> Outcomes<Proposal> {
    let state = state::for_file(client, file).await?;
    let any_directory = (args.dry_run || args.check).then_some(Path::new("DIR"));
    let keyrings = args.keyrings.as_deref().or(any_directory);
    let options = Options { prune: args.prune, keyrings, parse_start: parse::start };
    let mut plan = Plan::new(file, &state, options).map_err(file_failure)?;
    let counts = state::count_removals(client, &mut plan.steps).await?;
    state::count_removals(client, &mut plan.not_in_file).await?;
    jobs::keep_foreign(client, &mut plan.steps).await?;
    jobs::keep_foreign(client, &mut plan.not_in_file).await?;
    jobs::check(client, &plan.steps).await?;
    let remarks = jobs::remarks(client, &plan.steps).await?;
    refuse_existing_keyrings(&plan.steps)?;
    let mut consequences = consequences(&plan.steps, &state, args.discard);
    if !counts.is_empty() {
        let removed = messages(counts.values().sum());
        consequences.push(format!("remove {removed} and all that arrive until then"));
    }
    let losses = state::find_losses(client, &plan.steps).await?;
    Ok(Proposal { plan, counts, losses, remarks, consequences })
}

fn refuse_existing_keyrings(steps: &[Step]) -> Outcomes<()> {
    for step in steps {
        if let Step::Access(_, AccessAction::Add { keyring, .. }) = step
            && keyring.exists()
        {
            return Err(Failure::usage(
                format!("{} exists", keyring.display()),
                "give another directory with --keyrings; keyrings are never overwritten",
            ));
        }
    }
    Ok(())
}

async fn connect_as_master(args: &ApplyArgs, target: &Target) -> Outcomes<MasterConnection> {
    let options = target.options(CONNECT_TIME_MAX)?;
    let keyring = options.keyring.clone();
    let operator = args.master_key.load(&keyring).await?;
    let client = operator
        .connect(options, async |options| target.connect_with(options).await)
        .await
        .map_err(unchanged)?;
    Ok(MasterConnection { operator, client, keyring })
}

/// A person confirms every plan, and a script only one with consequences.
async fn confirm(args: &ApplyArgs, proposal: &Proposal) -> Outcomes<()> {
    if !std::io::stdin().is_terminal() && proposal.consequences.is_empty() {
        return Ok(());
    }
    let mut actions = vec![format!("make {}", proposal.changes())];
    actions.extend_from_slice(&proposal.consequences);
    args.consent.confirm(actions.join(", and ")).await
}
