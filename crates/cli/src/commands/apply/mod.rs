//! `export` and `apply`: addresses, groups, principals and settings as a file.
//!
//! A plan is a list of ordinary commands. So each change has the checks of its command, and an
//! interrupted `apply` is completed by another one.

mod consequences;
mod defaults;
mod definitions;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs::DirBuilder,
    io::IsTerminal,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use swarmmq_client::{AdminRequest, SwarmMq};
use swarmmq_protocol::id::Address;

use self::{
    defaults::complete,
    definitions::{Definitions, if_allowed},
    plan::Step,
};
use crate::support::{
    addresses::{address, count, dead_letter_count, info, messages, wildcards},
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    groups,
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, counted, note, print, print_line},
    runtime::wait,
};

/// Limit of a file, in bytes: about 670 for each of 100,000 addresses.
const FILE_BYTES_MAX: usize = 64 << 20;

/// The first and the last line of an export in TOML, whose beginning is valid by itself.
const FIRST_LINE: &str =
    "# swarmmq export: `apply` refuses this file without its line about the end";
const LAST_LINE: &str = "# end of swarmmq export";

/// Arguments of `apply`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ApplyArgs {
    /// A file as `swarmmq export` prints it, in JSON if its name ends in .json; a line that a table
    /// lacks returns to its default
    file: PathBuf,
    /// Only print the plan; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Like --dry-run, but end with exit code 1 if the plan has a change
    #[arg(long)]
    check: bool,
    /// Also remove the addresses, groups and principals that the file does not name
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
    pub(crate) master_key: MasterKeyArgs,
}

/// What `apply` is to do.
struct Plan {
    steps: Vec<Step>,
    /// Those that only `--prune` adds.
    pruned: Vec<Step>,
    /// The messages that each step removes, where it can remove any.
    counts: BTreeMap<Step, u64>,
    /// What the steps do that needs a yes, in words.
    consequences: Vec<String>,
}

impl Plan {
    fn print(&self, as_json: bool) {
        if as_json {
            let [plan, pruned] =
                [&self.steps, &self.pruned].map(|it| Vec::from_iter(it.iter().map(line)));
            return print(
                &json!({"plan": plan, "not_in_file": pruned, "messages": self.removed()}),
            );
        }
        print_line(format!("plan: {}", counted(self.steps.len() as u64, "change")));
        for step in &self.steps {
            let count = self.counts.get(step).map(|it| format!("  # removes {}", messages(*it)));
            print_line(format!("  {}{}", line(step), count.unwrap_or_default()));
        }
        if !self.pruned.is_empty() {
            print_line("not in the file; --prune would also run:");
            self.pruned.iter().for_each(|step| print_line(format!("  {}", line(step))));
        }
    }

    fn removed(&self) -> u64 {
        self.counts.values().sum()
    }
}

/// Runs `export`.
pub(crate) async fn export(target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let all = Definitions::export(&client).await?;
    client.close().await;
    if all.settings.is_none() {
        note("this has only the addresses that you see: settings and principals need admin:*");
    }
    if as_json {
        print(&all);
    } else {
        let tables = toml::to_string(&all).expect("its keys are texts");
        print_line(format!("{FIRST_LINE}\n{tables}\n{LAST_LINE}"));
    }
    Ok(0)
}

/// Runs `apply`.
///
/// * `parse`: turns the words of a command into a function that runs it.
pub(crate) fn run<Run: FnOnce() -> Outcomes<u8>>(
    args: &ApplyArgs,
    target: &Target,
    as_json: bool,
    parse: impl Fn(&[String]) -> Outcomes<Run>,
) -> Outcomes<u8> {
    let unchanged = |failure: Failure| Failure {
        message: format!("{}; nothing was changed", failure.message),
        ..failure
    };
    let plan = wait(plan(args, target)).map_err(unchanged)?;
    let steps = &plan.steps;
    steps
        .iter()
        .try_for_each(|step| parse(&words(&args.unasked(step))).map(drop))
        .map_err(unchanged)?;
    plan.print(as_json);
    let count = counted(steps.len() as u64, "change");
    if args.check && !steps.is_empty() {
        let message = format!("the cluster differs from {} by {count}", args.file.display());
        return Err(Failure::new(1, "drift", message, "apply the file, or change it"));
    }
    if args.dry_run || steps.is_empty() {
        return Ok(0);
    }
    let needs_master_key = |verb| ["add", "allow", "deny", "remove"].contains(&verb);
    if steps.iter().any(|it| it[0] == "access" && needs_master_key(it[1].as_str())) {
        wait(args.master_key.load(&load_keyring(&target.keyring_path()?)?))?;
    }
    // A person confirms every plan, and a script only one with consequences.
    if std::io::stdin().is_terminal() || !plan.consequences.is_empty() {
        let mut actions = vec![format!("make {count}")];
        actions.extend_from_slice(&plan.consequences);
        args.consent.confirm_blocking(&actions.join(", and "))?;
    }
    if let Some(directory) = &args.keyrings {
        // Otherwise a principal would exist without its keyring.
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(|error| {
            let message = format!("cannot create {}: {error}", directory.display());
            unchanged(Failure::local(message, "give another directory with --keyrings"))
        })?;
    }
    execute(steps, |step| parse(&words(&args.unasked(step)))?())?;
    match as_json {
        true => print(&json!({"applied": steps.len()})),
        false => print_line(format!("made {count}")),
    }
    Ok(0)
}

/// Runs the steps until one fails.
fn execute(steps: &[Step], run: impl Fn(&Step) -> Outcomes<u8>) -> Outcomes<()> {
    let (mut left, mut postponed) = (VecDeque::from_iter(steps), 0);
    while let Some(step) = left.pop_front() {
        let result = run(step).or_else(|failure| {
            if step[..2] != ["group", "create"] || failure.code != "exists" {
                return Err(failure);
            }
            // A consumer has created it since the plan. Its lifetime must still fit.
            run(&step.iter().filter(|word| !word.starts_with("--from=")).cloned().collect())
        });
        let settings = left.iter().take_while(|later| later[0] == "settings").count();
        let failure = match result {
            Ok(0) => {
                postponed = 0;
                continue;
            }
            // A setting may fit only once another one has changed.
            Err(failure) if failure.code == "limit" && postponed < settings => {
                left.insert(settings, step);
                postponed += 1;
                continue;
            }
            Err(failure) if failure.code == "exists" && step[0] != "group" => Failure {
                hint: "it was created since the plan was made: run `apply` again".to_owned(),
                ..failure
            },
            Err(failure) if failure.code == "would_discard" => Failure {
                hint: "if these messages are not needed, run that command with --discard and --yes, then `apply` again".to_owned(),
                ..failure
            },
            Ok(exit) => Failure::new(exit, "command_failed", "see above", ""),
            Err(failure) => failure,
        };
        let (done, count) = (steps.len() - left.len() - 1, counted(steps.len() as u64, "change"));
        let why = failure.message.replace("nothing was changed", "that command changed nothing");
        let message = format!("made {done} of {count}, then `{}` failed: {why}", line(step));
        return Err(Failure { message, unknown: failure.unknown || done > 0, ..failure });
    }
    Ok(())
}

impl ApplyArgs {
    /// The command, so that it does not ask again.
    fn unasked(&self, step: &Step) -> Step {
        let more: &[&str] = match [step[0].as_str(), step[1].as_str()] {
            ["address", "set"] | ["group", "create" | "set"] if self.discard => {
                &["--discard", "--yes"]
            }
            ["settings", "set"] | [_, "rm" | "remove"] => &["--yes"],
            _ => &[],
        };
        step.iter().cloned().chain(more.iter().map(|word| (*word).to_owned())).collect()
    }
}

async fn plan(args: &ApplyArgs, target: &Target) -> Outcomes<Plan> {
    let wanted = read(&args.file)?;
    if args.prune && wanted.is_empty() {
        return Err(Failure::usage(
            format!(
                "{} has no definitions, so --prune would remove everything",
                args.file.display()
            ),
            "check the command that wrote the file; to remove all, use `swarmmq address rm` and `swarmmq access remove`",
        ));
    }
    let names = wanted.addresses.keys().map(|name| address(name)).collect::<Outcomes<Vec<_>>>()?;
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let listed = if_allowed(client.list_addresses().await.map_err(Failure::from), args.prune)?;
    let listed = Vec::from_iter(listed.into_iter().map(|(name, _)| name));
    let matched = client.matching(&names).await?;
    let bases = BTreeSet::from_iter(names.iter().chain(&matched).map(Address::base));
    let own = listed.iter().filter(|it| bases.contains(&it.base()));
    let names = names
        .into_iter()
        .flat_map(|name| [name.base(), name])
        .chain(matched)
        .chain(own.cloned())
        .chain(wildcards(&client).await?);
    let names = names.collect::<BTreeSet<_>>().into_iter().collect();
    let present = Definitions::present(&client, &wanted, names).await?;
    let settings = present.settings.clone().unwrap_or_default();
    let any = (args.dry_run || args.check).then_some(Path::new("DIR"));
    let keyrings = args.keyrings.as_deref().or(any);
    let (mut steps, mut pruned) = if args.prune {
        (defaults::plan_with_pruning(&wanted, present, &listed, keyrings)?, Vec::new())
    } else {
        let steps = plan::plan(&complete(&wanted, &present), &present, keyrings)?;
        let all = defaults::plan_with_pruning(&wanted, present, &listed, keyrings)?;
        let planned = BTreeSet::from_iter(&steps);
        let only_pruned = |step: &Step| step[1] != "create" && !planned.contains(step);
        let pruned = all.into_iter().filter(only_pruned).collect();
        (steps, pruned)
    };
    let mut counts = BTreeMap::new();
    for step in steps.iter().chain(&pruned).filter(|it| it[1] == "rm") {
        let count = if_allowed(count_removed(&client, step).await.map(Some), false)?;
        counts.extend(count.map(|count| (step.clone(), count)));
    }
    // What this principal sees and does not administer belongs to others.
    for steps in [&mut steps, &mut pruned] {
        steps.retain(|step| step[1] != "rm" || counts.contains_key(step));
    }
    let planned = BTreeSet::from_iter(&steps);
    counts.retain(|step, _| planned.contains(step));
    let mut consequences = consequences::of(&steps, &settings, args.discard)?;
    if !counts.is_empty() {
        let removed = messages(counts.values().sum());
        consequences.push(format!("remove {removed} and all that arrive until then"));
    }
    client.close().await;
    let mut keyrings = steps.iter().flatten().filter_map(|word| word.strip_prefix("--out="));
    match keyrings.find(|path| Path::new(path).exists()) {
        Some(path) => Err(Failure::usage(
            format!("{path} exists"),
            "give another directory with --keyrings; keyrings are never overwritten",
        )),
        None => Ok(Plan { steps, pruned, counts, consequences }),
    }
}

/// The messages that `step` removes with an address, or that its group has still to get.
async fn count_removed(client: &SwarmMq, step: &Step) -> Outcomes<u64> {
    let of = address(&step[2])?;
    let (address, dry_run) = (of.clone(), true);
    Ok(match step.get(3) {
        Some(group) => {
            let request =
                AdminRequest::GroupRemove { address, group: groups::name(group)?, dry_run };
            count(client, request).await? + info(client, &of).await?.delayed
        }
        None => {
            let request = AdminRequest::AddressRemove { address, dry_run };
            count(client, request).await? + dead_letter_count(client, &of).await?
        }
    })
}

fn read(path: &Path) -> Outcomes<Definitions> {
    let invalid = |why: String| {
        Failure::usage(
            format!("{}: {}", path.display(), why.trim_end()),
            "`swarmmq export` prints a valid file",
        )
    };
    let text = swarmmq_text::read_file(path, FILE_BYTES_MAX);
    let text = text.map_err(|error| invalid(error.to_string()))?;
    let count = |mark: &str| text.lines().filter(|line| line.trim_end() == mark).count();
    if count(FIRST_LINE) > count(LAST_LINE) {
        return Err(Failure::usage(
            format!("{} is an export that was cut off", path.display()),
            format!("export it again; if it is complete, add the line `{LAST_LINE}`"),
        ));
    }
    match path.extension().is_some_and(|it| it == "json") {
        true => serde_json::from_str(&text).map_err(|error| invalid(error.to_string())),
        false => toml::from_str(&text).map_err(|error| invalid(error.to_string())),
    }
}

/// The words of a step, with its names last if one of them looks like an option.
fn words(step: &Step) -> Vec<String> {
    let (names, options) = step[2..].split_at(if step[0] == "group" { 2 } else { 1 });
    match names.iter().any(|name| name.starts_with('-')) {
        true => [&step[..2], options, &["--".to_owned()], names].concat(),
        false => step.clone(),
    }
}

/// The command as it would be typed.
fn line(step: &Step) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:=/".contains(c);
    let quoted = |word: &String| match word.chars().all(is_plain) {
        true => format!(" {word}"),
        false => format!(" '{}'", word.replace('\'', r"'\''")),
    };
    format!("swarmmq{}", words(step).iter().map(quoted).collect::<String>())
}
