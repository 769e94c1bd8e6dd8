//! `settings`: lists and changes the settings of the whole cluster.

use clap::Subcommand;
use serde_json::json;
use swarmmq_admin::settings::{Setting, SettingError};
use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};

use crate::support::{
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, print, print_line},
    reasons::unexpected,
};

/// Subcommands of `settings`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// List all settings and their values
    #[command(alias = "list")]
    Ls,
    /// Change a setting, e.g. routing.policy=least-cost, routing.cohort=p2c-ewma:100 (of 1,000
    /// producer sessions), routing.cohort=none, cluster.open_join=false
    Set {
        /// NAME=VALUE
        setting: String,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs `settings`.
pub(crate) async fn run(command: &SettingsCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        SettingsCommand::Ls => {
            let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
            let response = client.admin(AdminRequest::SettingList).await?;
            let Some(AdminResponse::Settings(settings)) = response else {
                return Err(unexpected());
            };
            if as_json {
                let map: serde_json::Map<String, serde_json::Value> =
                    settings.into_iter().map(|(name, value)| (name, value.into())).collect();
                print(&map);
            } else {
                settings.iter().for_each(|(name, value)| print_line(format!("{name}={value}")));
            }
        }
        SettingsCommand::Set { setting, consent } => {
            let (name, value) = parsed(setting)?;
            let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
            if consent.is_needed() && shortens_retention(&client, &name, &value).await? {
                consent.confirm(format!("delete the oldest records that exceed {setting}")).await?;
            }
            let request = AdminRequest::SettingSet { name: name.clone(), value: value.clone() };
            client.admin(request).await?;
            if as_json {
                print(&json!({ "name": name, "value": value }));
            } else {
                print_line(format!("{name}={value}"));
            }
        }
    }
    Ok(0)
}

/// Whether a new value makes the nodes keep less of their history or log.
async fn shortens_retention(client: &SwarmMq, name: &str, value: &str) -> Outcomes<bool> {
    let kept = |value: &str| match Setting::parse(name, value) {
        Ok(Setting::HistoryAge(time) | Setting::KeepLog(time)) => Some(time.as_millis()),
        Ok(Setting::HistoryBytes(bytes)) => Some(bytes.into()),
        _ => None,
    };
    if kept(value).is_none() {
        return Ok(false);
    }
    let response = client.admin(AdminRequest::SettingList).await?;
    let Some(AdminResponse::Settings(settings)) = response else { return Err(unexpected()) };
    Ok(settings.iter().any(|(known, old)| known == name && kept(value) < kept(old)))
}

/// Parses NAME=VALUE. A mistake is reported before the command connects.
fn parsed(text: &str) -> Outcomes<(String, String)> {
    let hint = "`swarmmq settings ls` lists them";
    let Some((name, value)) = text.split_once('=') else {
        return Err(Failure::usage(format!("{text:?} is not NAME=VALUE"), hint));
    };
    match Setting::parse(name, value) {
        Ok(_) => Ok((name.to_owned(), value.to_owned())),
        Err(error @ SettingError::Name(..)) => Err(Failure::usage(error.to_string(), hint)),
        Err(error) => Err(Failure::usage(
            format!("{name}: {error}"),
            "`swarmmq settings ls` shows the current values",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_settings_and_invalid_values_are_usage_errors() {
        assert_eq!(
            parsed("routing.policy=p2c-ewma").unwrap(),
            ("routing.policy".to_owned(), "p2c-ewma".to_owned())
        );
        for wrong in [
            "routing.policy",
            "routing.policy=fast",
            "colour=red",
            "=",
            "routing.cohort=least-cost:2000",
        ] {
            assert_eq!(parsed(wrong).unwrap_err().code, "usage", "{wrong}");
        }
    }
}
