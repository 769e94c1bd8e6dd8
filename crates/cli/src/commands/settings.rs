//! `settings`: lists, changes, tries and takes back the settings of the whole cluster.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use swarmmq_admin::{
    history::{Body, Filter, Kind},
    settings::{Declaration, Revert, Setting},
    trial::{TrialPlan, TrialView, Verdict},
};
use swarmmq_client::{AdminRequest, SwarmMq};
use swarmmq_definitions::cluster_settings::{deletion, keeps_less};
use tokio::time::Instant;

use crate::support::{
    consent::Consent,
    definitions::StepContext,
    discover::{CONNECT_TIME_MAX, Target},
    history::{History, SourceArgs, SpanArgs, printer::Printer},
    output::{Failure, Outcomes, note, print, print_line},
    parse,
    settings::{self, Names, current_report, declared, no_trial, parsed, values},
    signals,
};

/// Pause between two requests for the state of a trial.
const FOLLOW_PAUSE: Duration = Duration::from_millis(250);
/// Longest time between two lines of its progress.
const PROGRESS_PAUSE: Duration = Duration::from_secs(10);
/// For how long after the deadline the command waits for the outcome.
const OUTCOME_TIME_MAX: Duration = Duration::from_secs(20);

/// Subcommands of `settings`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// List all settings, and mark those that differ from their default
    Ls,
    /// Print the value of one setting; its meaning and range go to standard error
    Get {
        #[arg(value_parser = Names(""), hide_possible_values = true)]
        name: String,
    },
    /// Change a setting, for good or as a trial; --help lists all
    Set(SetArgs),
    /// Give a setting its default
    Reset {
        #[arg(value_parser = Names(""), hide_possible_values = true)]
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Take back the running trial, or else the latest change; a second undo repeats that change
    Undo {
        /// The latest change of this setting
        #[arg(value_parser = Names(""), hide_possible_values = true)]
        name: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Keep the value of the running trial
    Confirm,
    /// Show the running or the latest trial; also without a quorum
    Status,
    /// List the changes of settings, and the trials with their verdicts
    History {
        /// Only those of this setting
        #[arg(value_parser = Names(""), hide_possible_values = true)]
        name: Option<String>,
        #[command(flatten)]
        span: SpanArgs,
    },
}

/// Options of every change.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ChangeArgs {
    /// Check the value and say what it would affect; change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Options of `settings set`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SetArgs {
    #[arg(value_name = "NAME=VALUE", value_parser = Names("="), hide_short_help = true)]
    setting: String,
    /// Try the value for this long, such as 10m. It is taken back then unless it was confirmed, and
    /// earlier on harm
    #[arg(long = "try", value_name = "TIME", value_parser = parse::retention, conflicts_with = "dry_run")]
    duration: Option<Duration>,
    /// Return when the trial has begun
    #[arg(long, requires = "duration")]
    detach: bool,
    /// Keep the value if the verdict is "no harm seen"
    #[arg(long, requires = "duration")]
    keep_if_harmless: bool,
    /// Try a value that does not fit the other settings, to see it taken back. It can stop the
    /// cluster until then
    #[arg(long, requires = "duration", conflicts_with = "keep_if_harmless")]
    drill: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Runs `settings`.
pub(crate) async fn run(command: &SettingsCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let connect = || target.connect_to_administrate(CONNECT_TIME_MAX);
    match command {
        SettingsCommand::Ls => list(&connect().await?, as_json).await?,
        SettingsCommand::Get { name } => get(declared(name)?, &connect().await?, as_json).await?,
        SettingsCommand::Set(args) => {
            let setting = parsed(&args.setting)?;
            let Some(duration) = args.duration else {
                return set(&connect().await?, &setting, args.change, as_json).await.map(|()| 0);
            };
            let plan = settings::checked(TrialPlan {
                keeps_if_harmless: args.keep_if_harmless,
                is_drill: args.drill,
                ..TrialPlan::new(&setting, duration, settings::seed())
            })?;
            return try_value(&connect().await?, plan, args.detach, as_json).await;
        }
        SettingsCommand::Reset { name, change } => {
            let default = declared(name)?.default_value().ok_or_else(|| {
                Failure::usage(format!("{name} has no default: it only rises"), "leave it as it is")
            })?;
            let setting = parsed(&format!("{name}={default}"))?;
            set(&connect().await?, &setting, *change, as_json).await?;
        }
        SettingsCommand::Undo { name, change } => {
            name.as_deref().map(declared).transpose()?;
            undo(&connect().await?, name.as_deref(), *change, as_json).await?;
        }
        SettingsCommand::Confirm => confirm(&connect().await?, as_json).await?,
        SettingsCommand::Status => {
            let latest = settings::latest_trial(&connect().await?).await?;
            settings::show(&latest.ok_or_else(nothing_tried)?, as_json);
        }
        SettingsCommand::History { name, span } => {
            name.as_deref().map(declared).transpose()?;
            history(name.as_deref(), *span, target, as_json).await?;
        }
    }
    Ok(0)
}

/// Runs a step of `apply`.
pub(crate) async fn run_step(setting: &Setting, context: &StepContext) -> Outcomes<()> {
    let args = ChangeArgs { dry_run: false, consent: Consent::GIVEN };
    set(&context.client, setting, args, context.as_json).await
}

fn nothing_tried() -> Failure {
    no_trial("there has been no trial", "`swarmmq settings set NAME=VALUE --try 10m` begins one")
}

/// Says on standard error that some nodes use another value than the one printed.
async fn note_trial(client: &SwarmMq, name: Option<&str>) {
    // The values are printed already, so a failure only costs this note.
    let latest = settings::report(client).await.ok().and_then(|report| report.trial);
    let running = latest.map(|view| view.trial).filter(|trial| trial.end.is_none());
    if let Some(trial) = running.filter(|trial| name.is_none_or(|name| name == trial.plan.name)) {
        let TrialPlan { name, value, .. } = &trial.plan;
        let (kind, old) = (trial.plan.kind(), &trial.old);
        note(format!("the {kind} of {name}={value} (was {old}) runs: `swarmmq settings status`"));
    }
}

async fn list(client: &SwarmMq, as_json: bool) -> Outcomes<()> {
    let all = values(client).await?;
    if as_json {
        print(&all.into_iter().collect::<serde_json::Value>());
        return Ok(());
    }
    for (name, value) in all {
        match Declaration::of(&name).ok().and_then(Declaration::default_value) {
            Some(default) if default != value => {
                print_line(format!("{name}={value}  # default: {default}"))
            }
            _ => print_line(format!("{name}={value}")),
        }
    }
    note_trial(client, None).await;
    Ok(())
}

async fn value_of(client: &SwarmMq, name: &str) -> Outcomes<String> {
    let found = values(client).await?.into_iter().find(|(known, _)| known == name);
    found.map(|(_, value)| value).ok_or_else(|| {
        let message = format!("the node runs a release without {name}");
        Failure::new(1, "version", message, "upgrade it; `swarmmq status` shows the versions")
    })
}

async fn get(declared: &Declaration, client: &SwarmMq, as_json: bool) -> Outcomes<()> {
    let Declaration { name, meaning, .. } = *declared;
    let (value, default) = (value_of(client, name).await?, declared.default_value());
    let allowed = (declared.allowed)();
    if as_json {
        print(&json!({
            "name": name, "value": value, "default": default, "allowed": allowed, "meaning": meaning,
        }));
        return Ok(());
    }
    print_line(value);
    let default = default.map_or(String::new(), |default| format!(" Default: {default}."));
    note(format!("{meaning}. Values: {allowed}.{default}"));
    note_trial(client, Some(name)).await;
    Ok(())
}

async fn set(client: &SwarmMq, setting: &Setting, args: ChangeArgs, as_json: bool) -> Outcomes<()> {
    let (name, value) = (setting.name().to_owned(), setting.value());
    let old = value_of(client, &name).await?;
    let deletes = Setting::parse(&name, &old).is_ok_and(|old| keeps_less(setting, &old));
    if args.dry_run {
        client
            .admin(AdminRequest::SettingCheck { name: name.clone(), value: value.clone() })
            .await?;
        let effect = if old == value { "nothing".to_owned() } else { effect(setting, deletes) };
        match as_json {
            true => print(&json!({
                "name": name, "value": value, "old": old, "dry_run": true, "affects": effect,
            })),
            false => print_line(format!("would set {setting} (is {old}); it affects {effect}")),
        }
        return Ok(());
    }
    if let Some(deletion) = deletion(setting, &old) {
        args.consent.confirm(deletion).await?;
    }
    let request = AdminRequest::SettingSet { name: name.clone(), value: value.clone() };
    client.admin(request).await.map_err(settings::failed_change)?;
    match as_json {
        true => print(&json!({ "name": name, "value": value, "old": old })),
        false => print_line(format!("{setting} (was {old})")),
    }
    Ok(())
}

/// What a change affects, and how it can be taken back.
fn effect(setting: &Setting, deletes: bool) -> String {
    let meaning = Declaration::of(setting.name()).map_or("", |declared| declared.meaning);
    let back = match setting.revert() {
        Revert::Deletes if deletes => {
            "It lets the nodes delete earlier, which cannot be undone".into()
        }
        Revert::Deletes => "Going back would let the nodes delete earlier".into(),
        Revert::Never => "It cannot be undone".into(),
        Revert::ByHand(why) => format!("It cannot be tried: {why}. `settings undo` takes it back"),
        Revert::ByEntry => "With --try it is taken back by itself, which needs a quorum".into(),
        Revert::ByNode => {
            "With --try one node has it first, and each takes it back by itself".into()
        }
    };
    format!("all nodes at once. {meaning}. {back}")
}

async fn undo(
    client: &SwarmMq,
    name: Option<&str>,
    args: ChangeArgs,
    as_json: bool,
) -> Outcomes<()> {
    let report = current_report(client).await?;
    let is_meant = |known: &str| name.is_none_or(|name| name == known);
    let latest = report.trial.filter(|view| is_meant(&view.trial.plan.name));
    if let Some(view) = latest.as_ref().filter(|view| view.trial.end.is_none()) {
        if !args.dry_run {
            return settings::end(client, view, false, as_json).await;
        }
        note("would take back:");
        settings::show(view, as_json);
        return Ok(());
    }
    let last = report.previous.iter().rfind(|(known, _)| is_meant(known));
    // An undo that was meant for a trial must not reach past it if the trial ends a moment earlier.
    if let Some(view) = latest.filter(|_| name.is_none() && report.is_trial_latest) {
        let (kind, number) = (view.trial.plan.kind(), view.trial.number);
        let hint = "for an earlier change name its setting: `swarmmq settings undo NAME`";
        let message = format!("the latest change, {kind} {number}, has been taken back already");
        return Err(Failure::new(1, "no_change", message, hint));
    }
    let (name, old) = last.ok_or_else(|| {
        let hint = "`swarmmq settings history`";
        Failure::new(1, "no_change", "no such change is remembered", hint)
    })?;
    set(client, &parsed(&format!("{name}={old}"))?, args, as_json).await
}

async fn confirm(client: &SwarmMq, as_json: bool) -> Outcomes<()> {
    let view = current_report(client).await?.trial.ok_or_else(nothing_tried)?;
    if view.trial.plan.window_ms.is_some() {
        let hint = "`swarmmq experiment status`, then `swarmmq experiment promote`";
        return Err(no_trial("the latest one is an experiment, and no trial", hint));
    }
    settings::end(client, &view, true, as_json).await
}

async fn try_value(client: &SwarmMq, plan: TrialPlan, detach: bool, as_json: bool) -> Outcomes<u8> {
    let view = settings::start(client, plan).await?;
    settings::show(&view, as_json);
    if !view.trial.plan.is_drill && !as_json {
        note("`swarmmq settings confirm` keeps the value, `swarmmq settings undo` takes it back");
    }
    if detach {
        return Ok(0);
    }
    tokio::select! {
        code = follow(client, view, as_json) => code,
        signalled = signals::wait() => signalled.and(Err(Failure {
            hint: "`swarmmq settings status`, `confirm` or `undo`".to_owned(),
            ..Failure::interrupted(false, "interrupted; the trial continues, and ends by itself")
        })),
    }
}

/// Prints the progress of a trial until it has ended. Returns the exit code.
async fn follow(client: &SwarmMq, mut shown: TrialView, as_json: bool) -> Outcomes<u8> {
    let until = Instant::now() + Duration::from_millis(shown.left_ms) + OUTCOME_TIME_MAX;
    let mut shown_at = Instant::now();
    while shown.trial.end.is_none() {
        tokio::time::sleep(FOLLOW_PAUSE).await;
        if Instant::now() >= until {
            return Err(without_outcome(&shown));
        }
        // The value may have stopped this node, or all. They are asked until the time is over.
        let Ok(Ok(report)) = tokio::time::timeout_at(until, settings::report(client)).await else {
            continue;
        };
        let Some(view) = report.trial.filter(|it| it.trial.number >= shown.trial.number) else {
            continue;
        };
        if view.trial.number > shown.trial.number {
            return Err(settings::replaced());
        }
        let state = |it: &TrialView| (settings::stage(&it.trial), it.trial.end.is_some());
        if state(&view) != state(&shown) || shown_at.elapsed() >= PROGRESS_PAUSE {
            settings::show(&view, as_json);
            (shown, shown_at) = (view, Instant::now());
        }
    }
    let is_good = shown.trial.end.is_some_and(|end| {
        end.is_kept || !end.is_by_operator && end.finding.verdict == Verdict::NoHarm
    });
    Ok(u8::from(!is_good))
}

fn without_outcome(view: &TrialView) -> Failure {
    let then = match view.trial.is_by_entry() {
        true => "the old value returns when a majority commits that",
        false => "unless it was confirmed, each node has returned to the old value",
    };
    let message =
        format!("the time of the trial is over, but no node has told its outcome; {then}");
    let hint = "`swarmmq status`, then `swarmmq settings status`";
    Failure { unknown: true, ..Failure::new(5, "quorum_lost", message, hint) }
}

async fn history(
    name: Option<&str>,
    span: SpanArgs,
    target: &Target,
    as_json: bool,
) -> Outcomes<()> {
    let filter = span.limit(Filter::of(&[Kind::Setting, Kind::Trial]))?;
    let mut events = History::open(&SourceArgs::default(), target).await?.all(filter).await?;
    events.retain(|event| match &event.body {
        Body::Setting { address, .. } if !address.is_empty() => false,
        Body::Setting { name: of, .. } | Body::Trial { plan: TrialPlan { name: of, .. }, .. } => {
            name.is_none_or(|name| name == of)
        }
        _ => true,
    });
    if Printer::new(as_json).print(events) == 0 {
        note("the history has no such change");
    }
    Ok(())
}
