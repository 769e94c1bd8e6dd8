//! `export` and `apply`: addresses, groups, principals and settings as a file.
//!
//! A plan is a list of ordinary commands. So each change has the checks of its command, and an
//! interrupted `apply` is completed by another one.

mod definitions;
mod plan;

use std::{
    collections::{BTreeSet, VecDeque},
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;

use self::{definitions::Definitions, plan::Step};
use crate::support::{
    addresses::{address, wildcards},
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, counted, print, print_line},
    runtime::wait,
};

/// Arguments of `apply`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ApplyArgs {
    /// A file as `swarmmq export` prints it; what it does not name stays as it is
    file: PathBuf,
    /// Only print the plan; change nothing
    #[arg(long)]
    dry_run: bool,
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

/// Runs `export`.
pub(crate) async fn export(target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let all = Definitions::export(&client).await?;
    client.close().await;
    match as_json {
        true => print(&all),
        false => print_line(toml::to_string(&all).expect("its keys are texts").trim_end()),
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
    let steps = wait(plan(args, target)).map_err(unchanged)?;
    steps
        .iter()
        .try_for_each(|step| parse(&words(&args.unasked(step))).map(drop))
        .map_err(unchanged)?;
    let (lines, count) =
        (steps.iter().map(line).collect::<Vec<_>>(), counted(steps.len() as u64, "change"));
    if as_json {
        print(&json!({"plan": lines}));
    } else {
        print_line(format!("plan: {count}"));
        lines.iter().for_each(|line| print_line(format!("  {line}")));
    }
    if args.dry_run || steps.is_empty() {
        return Ok(0);
    }
    if steps.iter().any(|it| it[0] == "access" && ["add", "allow", "deny"].contains(&&*it[1])) {
        wait(args.master_key.load(&load_keyring(&target.keyring_path()?)?))?;
    }
    args.consent.confirm_blocking(&format!("make {count}"))?;
    if let Some(directory) = &args.keyrings {
        // Otherwise a principal would exist without its keyring.
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(|error| {
            let message = format!("cannot create {}: {error}", directory.display());
            unchanged(Failure::local(message, "give another directory with --keyrings"))
        })?;
    }
    execute(&steps, |step| parse(&words(&args.unasked(step)))?())?;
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
                hint: "if these messages are not needed, run that command with --discard, then `apply` again".to_owned(),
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
            ["address", "set"] | ["group", "create"] if self.discard => &["--discard", "--yes"],
            ["settings", "set"] => &["--yes"],
            _ => &[],
        };
        step.iter().cloned().chain(more.iter().map(|word| (*word).to_owned())).collect()
    }
}

async fn plan(args: &ApplyArgs, target: &Target) -> Outcomes<Vec<Step>> {
    let wanted = read(&args.file)?;
    let names = wanted.addresses.keys().map(|name| address(name)).collect::<Outcomes<Vec<_>>>()?;
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let matched = client.matching(&names).await?;
    let names = names
        .into_iter()
        .flat_map(|name| [name.base(), name])
        .chain(matched)
        .chain(wildcards(&client).await?);
    let names = names.collect::<BTreeSet<_>>().into_iter().collect();
    let present = Definitions::present(&client, &wanted, names).await?;
    client.close().await;
    let any = args.dry_run.then_some(Path::new("DIR"));
    let steps = plan::plan(&wanted, &present, args.keyrings.as_deref().or(any))?;
    let mut keyrings = steps.iter().flatten().filter_map(|word| word.strip_prefix("--out="));
    match keyrings.find(|path| Path::new(path).exists()) {
        Some(path) => Err(Failure::usage(
            format!("{path} exists"),
            "give another directory with --keyrings; keyrings are never overwritten",
        )),
        None => Ok(steps),
    }
}

fn read(path: &Path) -> Outcomes<Definitions> {
    let invalid = |why: String| {
        Failure::usage(
            format!("{}: {}", path.display(), why.trim_end()),
            "`swarmmq export` prints a valid file",
        )
    };
    let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
    match text.trim_start().starts_with('{') {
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
