//! What `settings` and `experiment` share: names and values on the command line, and the state of a
//! trial.

use std::{ffi::OsStr, time::Duration};

use clap::builder::{PossibleValue, TypedValueParser};
use swarmmq_admin::{
    history::{time_text, trial_text},
    json::Json,
    settings::{DECLARATIONS, Declaration, Setting},
    trial::{SettingsReport, Trial, TrialPlan, TrialView},
};
use swarmmq_client::{AdminRequest, AdminResponse, Error, SwarmMq};
use swarmmq_definitions::cluster_settings;
use swarmmq_protocol::error::Code;

use super::{
    definitions::file_failure,
    output::{Failure, Outcomes, note, print_line},
    random::random,
    reasons::unexpected,
};

/// How long a command that works without a quorum waits for one.
const QUORUM_TIME_MAX: Duration = Duration::from_secs(2);

/// Takes any text, and offers the names of the settings, with this ending, to help and completion.
#[derive(Clone)]
pub(crate) struct Names(pub(crate) &'static str);

impl TypedValueParser for Names {
    type Value = String;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        clap::builder::StringValueParser::new().parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(DECLARATIONS.iter().map(|it| {
            let help = format!("{}. Values: {}", it.meaning, (it.allowed)());
            PossibleValue::new(format!("{}{}", it.name, self.0)).help(help)
        })))
    }
}

/// The declaration of `name`, or a usage error.
pub(crate) fn declared(name: &str) -> Outcomes<&'static Declaration> {
    Declaration::of(name).map_err(|it| Failure::usage(it.to_string(), "`swarmmq settings ls`"))
}

/// Parses NAME=VALUE. A mistake is reported before the command connects.
pub(crate) fn parsed(text: &str) -> Outcomes<Setting> {
    let (name, value) = text.split_once('=').ok_or_else(|| {
        Failure::usage(format!("{text:?} is not NAME=VALUE"), "`swarmmq settings ls` has examples")
    })?;
    cluster_settings::parsed(name, value).map_err(file_failure)
}

/// Names and values of all settings. Afterwards the node of `client` knows every earlier change.
pub(crate) async fn values(client: &SwarmMq) -> Outcomes<Vec<(String, String)>> {
    match client.admin(AdminRequest::SettingList).await? {
        Some(AdminResponse::Settings(settings)) => Ok(settings),
        _ => Err(unexpected()),
    }
}

/// The settings and the latest trial as one node sees them, also without a quorum.
pub(crate) async fn report(client: &SwarmMq) -> Outcomes<SettingsReport> {
    match client.admin(AdminRequest::SettingsReport).await? {
        Some(AdminResponse::SettingsReport(report)) => Ok(*report),
        _ => Err(unexpected()),
    }
}

/// As [`report`], with every earlier change. It needs a quorum.
pub(crate) async fn current_report(client: &SwarmMq) -> Outcomes<SettingsReport> {
    values(client).await?;
    report(client).await
}

/// The running or the latest trial. Without a quorum it is what one node knows, and a note says so.
pub(crate) async fn latest_trial(client: &SwarmMq) -> Outcomes<Option<TrialView>> {
    if let Ok(Ok(report)) = tokio::time::timeout(QUORUM_TIME_MAX, current_report(client)).await {
        return Ok(report.trial);
    }
    // A failure that has another cause than the quorum is repeated here.
    let report = report(client).await?;
    note("no quorum has answered: this is what one node knows, and it may lack the latest changes");
    Ok(report.trial)
}

/// A seed for a new plan. JSON readers keep all its bits.
pub(crate) fn seed() -> u64 {
    let mut bytes = [0; 8];
    random(&mut bytes);
    u64::from_be_bytes(bytes) >> 11
}

/// Refuses a plan that no cluster would take.
pub(crate) fn checked(plan: TrialPlan) -> Outcomes<TrialPlan> {
    let hint = "nothing was changed; docs/operate/settings.md says what can be tried";
    plan.check().map(|_| plan).map_err(|why| Failure::usage(why, hint))
}

/// Starts a trial or an experiment, and returns it.
pub(crate) async fn start(client: &SwarmMq, plan: TrialPlan) -> Outcomes<TrialView> {
    values(client).await?;
    client.admin(AdminRequest::TrialStart(Box::new(plan.clone()))).await.map_err(failed_change)?;
    let view = current_report(client).await?.trial;
    view.filter(|view| view.trial.plan == plan).ok_or_else(replaced)
}

/// Ends the running trial or experiment `view`, and prints how.
pub(crate) async fn end(
    client: &SwarmMq,
    view: &TrialView,
    keeps: bool,
    as_json: bool,
) -> Outcomes<()> {
    let number = view.trial.number;
    client.admin(AdminRequest::TrialEnd { number, keeps }).await.map_err(failed_change)?;
    let ended = current_report(client).await?.trial.filter(|view| view.trial.number == number);
    show(&ended.ok_or_else(replaced)?, as_json);
    Ok(())
}

/// A change has failed, or has no outcome.
pub(crate) fn failed_change(error: Error) -> Failure {
    let what = match &error {
        Error::Unknown { .. } => "it may still take effect",
        // Only a refusal by the catalog itself has no text.
        Error::Failed { code: Code::Exists, message } if !message.contains("next:") => {
            "another command or the end of a trial came first"
        }
        _ => return error.into(),
    };
    let hint = format!("{what}; check with `swarmmq settings status` and `swarmmq settings ls`");
    Failure { hint, ..error.into() }
}

/// The trial that the command was about is no longer the latest one.
pub(crate) fn replaced() -> Failure {
    let hint = "`swarmmq settings history` shows how it ended";
    Failure::new(1, "trial_ended", "it has ended, and another one has begun since", hint)
}

/// There is no trial or experiment that the command could be about.
pub(crate) fn no_trial(message: impl Into<String>, hint: impl Into<String>) -> Failure {
    Failure::new(1, "no_trial", message, hint)
}

/// Prints the state of a trial or an experiment as one line.
pub(crate) fn show(view: &TrialView, as_json: bool) {
    let Trial { number, plan, old, end, .. } = &view.trial;
    if as_json {
        return print_line(view.json());
    }
    if end.is_some() {
        return print_line(trial_text(*number, plan, old, end.as_ref()));
    }
    let left = match view.left_ms {
        0 => "its time is over".to_owned(),
        ms => format!("{} left", time_text(ms * 1_000)),
    };
    // A node that has restarted keeps the old value.
    let using = match plan.window_ms {
        None => format!(" ({} of {} report it)", view.trying.len(), view.trial.nodes.len()),
        Some(_) => String::new(),
    };
    let TrialPlan { name, value, .. } = plan;
    print_line(format!(
        "{} {number} of {name}={value} (was {old}): {}{using}, {left}; so far {}: {}",
        plan.kind(),
        stage(&view.trial),
        view.finding.verdict.meaning(),
        view.finding.figures
    ));
}

/// Which nodes are to use which value now.
pub(crate) fn stage(trial: &Trial) -> String {
    if trial.plan.window_ms.is_some() {
        let value = if trial.plan.is_new_in(trial.step) { &trial.plan.value } else { &trial.old };
        return format!("window {} with {value}", trial.step + 1);
    }
    let Some(count) = trial.stage() else { return "for all nodes".to_owned() };
    let nodes: Vec<String> = trial.nodes[..count].iter().map(|node| node.0.to_string()).collect();
    format!("for node{} {}", if count > 1 { "s" } else { "" }, nodes.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_settings_and_invalid_values_are_usage_errors() {
        assert_eq!(parsed("routing.samples=5"), Ok(Setting::Samples(5)));
        for wrong in
            ["routing.policy", "routing.policy=fast", "colour=red", "=", "routing.samples=0"]
        {
            assert_eq!(parsed(wrong).unwrap_err().code, "usage", "{wrong}");
        }
    }
}
