//! `experiment`: alternates the cluster between two values of a setting, and says which is better.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use swarmmq_admin::trial::{TrialPlan, TrialView, Verdict};
use swarmmq_client::{AdminRequest, SwarmMq};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print, print_line},
    parse,
    settings::{self, Names, no_trial},
};

/// Subcommands of `experiment`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ExperimentCommand {
    /// Alternate all nodes between the present value and this one, until one is better
    Start(StartArgs),
    /// Show the running or the latest experiment; also without a quorum
    Status,
    /// End the experiment, and keep the old value
    Stop,
    /// Keep the new value of the running or the latest experiment, unless it was worse
    Promote,
}

/// Options of `experiment start`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StartArgs {
    /// A setting that nodes take back by themselves, such as routing.policy=p2c-ewma
    #[arg(value_name = "NAME=VALUE", value_parser = Names("="), hide_possible_values = true)]
    setting: String,
    /// End without an answer after this time
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse::retention)]
    duration: Duration,
    /// Time with one value, from 6s to 10m. Its first third is ignored
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse::retention)]
    window: Duration,
    /// The percentile of the publish latency that is compared
    #[arg(long, value_name = "N", default_value_t = 90)]
    percentile: u8,
}

/// Runs `experiment`.
pub(crate) async fn run(
    command: &ExperimentCommand,
    target: &Target,
    as_json: bool,
) -> Outcomes<u8> {
    let connect = || target.connect_to_administrate(CONNECT_TIME_MAX);
    match command {
        ExperimentCommand::Start(args) => {
            let plan = settings::checked(TrialPlan {
                window_ms: Some(args.window.as_millis() as u64),
                percentile: args.percentile,
                ..TrialPlan::new(&settings::parsed(&args.setting)?, args.duration, settings::seed())
            })?;
            settings::show(&settings::start(&connect().await?, plan).await?, as_json);
            if !as_json {
                note("it runs by itself; `swarmmq experiment status` shows the answer");
            }
        }
        ExperimentCommand::Status => {
            settings::show(&experiment(settings::latest_trial(&connect().await?).await?)?, as_json);
        }
        ExperimentCommand::Stop => {
            let client = connect().await?;
            let view = experiment(settings::current_report(&client).await?.trial)?;
            settings::end(&client, &view, false, as_json).await?;
        }
        ExperimentCommand::Promote => promote(&connect().await?, as_json).await?,
    }
    Ok(0)
}

fn experiment(latest: Option<TrialView>) -> Outcomes<TrialView> {
    match latest {
        Some(view) if view.trial.plan.window_ms.is_some() => Ok(view),
        Some(_) => Err(no_trial(
            "the latest one is a trial, and no experiment",
            "`swarmmq settings status`; `swarmmq settings history` has earlier experiments",
        )),
        None => Err(no_trial("there has been no experiment", "`swarmmq experiment start --help`")),
    }
}

async fn promote(client: &SwarmMq, as_json: bool) -> Outcomes<()> {
    let report = settings::current_report(client).await?;
    let view = experiment(report.trial)?;
    let (TrialPlan { name, value, .. }, verdict) = (view.trial.plan.clone(), view.finding.verdict);
    let refusal = |why: String| {
        let hint = format!("to set it all the same: `swarmmq settings set {name}={value}`");
        Failure::new(1, "not_promoted", format!("{why}; nothing was changed"), hint)
    };
    if matches!(verdict, Verdict::Worse | Verdict::Harmful) {
        return Err(refusal(format!("{name}={value} was {}", verdict.meaning())));
    }
    if view.trial.end.is_none() {
        return settings::end(client, &view, true, as_json).await;
    }
    let present = report.settings.into_iter().find(|setting| setting.name == name);
    let old = present.map(|setting| setting.value).unwrap_or_default();
    if old != view.trial.old && old != value {
        return Err(refusal(format!("{name} has changed to {old} since the experiment")));
    }
    client.admin(AdminRequest::SettingSet { name: name.clone(), value: value.clone() }).await?;
    match as_json {
        true => {
            print(&json!({ "name": name, "value": value, "old": old, "verdict": verdict.name() }))
        }
        false => {
            print_line(format!("{name}={value} (was {old}); the answer was: {}", verdict.meaning()))
        }
    }
    Ok(())
}
