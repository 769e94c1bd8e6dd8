//! `access`: manages principals, their rules and quotas, and writes their keyrings.

mod change;
mod groups;
mod replace_master_key;
mod schedules;
mod upgrade;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use swarmmq_admin::{
    access::{AccessRequest, PrincipalInfo, Quota, QuotaChanges, Rule, Rules},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::SwarmMq;
use swarmmq_definitions::{AccessAction, values};
use swarmmq_protocol::{
    id::{Address, GroupName, NameError},
    limits::RULES_MAX,
    principal::{PrincipalName, ROOT},
};

use self::{
    change::{Edit, KeyringArgs},
    replace_master_key::ReplaceArgs,
    upgrade::UpgradeArgs,
};
use crate::support::{
    consent::Consent,
    definitions::StepContext,
    discover::{CONNECT_TIME_MAX, Target, load_keyring},
    master_key::MasterKeyArgs,
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    reasons::unexpected,
    roster,
};

/// Arguments of `access`.
#[derive(Args, Clone, Debug)]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
    #[command(flatten)]
    master_key: MasterKeyArgs,
}

/// Subcommands of `access`.
#[derive(Clone, Debug, Subcommand)]
enum AccessCommand {
    /// Create a principal and its keyring; it may do only what --allow names
    Add {
        /// Name of the principal
        name: String,
        /// VERB:PREFIX; verbs are publish, consume, settle, observe, admin, and use for the first
        /// three; the prefix * is every address; use:PREFIX@GROUP receives in that group only
        #[arg(long, value_name = "RULE")]
        allow: Vec<String>,
        /// NAME=NUMBER; names are connections, messages-per-second, bytes-per-second,
        /// in-flight-bytes, stored-bytes, addresses, groups, producers
        #[arg(long, value_name = "QUOTA", value_parser = quota)]
        quota: Vec<(Quota, u64)>,
        #[command(flatten)]
        contents: KeyringArgs,
        /// Where to write the keyring; an existing file is never overwritten
        #[arg(long)]
        out: PathBuf,
    },
    /// Add rules
    Allow {
        /// Name of the principal
        name: String,
        /// VERB:PREFIX or VERB:PREFIX@GROUP, e.g. publish:shop or use:shop.orders@analytics
        #[arg(required = true)]
        rules: Vec<String>,
    },
    /// Remove rules; fails if the principal does not have one of them
    Deny {
        /// Name of the principal
        name: String,
        /// The rule, exactly as `swarmmq access show` prints it
        #[arg(required = true)]
        rules: Vec<String>,
    },
    /// Change quotas; 0 removes a quota
    Quota {
        /// Name of the principal
        name: String,
        /// NAME=NUMBER, e.g. connections=100
        #[arg(required = true, value_parser = quota)]
        quotas: Vec<(Quota, u64)>,
    },
    /// Close a group to all other principals, as if this one had created it
    Give {
        /// Name of the principal
        name: String,
        /// The group, e.g. shop.orders@analytics
        #[arg(value_name = "ADDRESS@GROUP", value_parser = values::group_at)]
        group: (Address, GroupName),
    },
    /// Replace keys while clients run: those of all messages, or those that one principal has
    Rotate {
        /// Name of the principal, or root [default: all]
        name: Option<String>,
        /// Also replace its private key, and write its new keyring here; an existing file is never
        /// overwritten
        #[arg(long, requires = "name")]
        out: Option<PathBuf>,
        /// How long the previous keyring stays valid; 0 for a stolen one
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10m", requires = "out")]
        overlap: Duration,
        /// The principal no longer has to show a certificate
        #[arg(long, requires = "out", conflicts_with = "certificate")]
        no_certificate: bool,
        #[command(flatten)]
        contents: KeyringArgs,
    },
    /// Disable a principal and close its connections; this replaces no key
    Disable {
        /// Name of the principal
        name: String,
    },
    /// Enable a disabled principal
    Enable {
        /// Name of the principal
        name: String,
    },
    /// Delete a principal, close its connections and replace the keys that it has; addresses and
    /// groups that it created stay, and it names those groups
    Remove {
        /// Name of the principal
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Replace the master key while everything runs; stored messages stay readable
    ReplaceMasterKey(ReplaceArgs),
    /// Give a cluster of release 0.2.0 key scheme 2, which locks out the clients of that release
    Upgrade(UpgradeArgs),
    /// List principals
    Ls,
    /// List the key epochs: the current one of each sender, and those that messages may still need
    Keys,
    /// Show the rules, quotas and public key of a principal
    Show {
        /// Name of the principal
        name: String,
    },
}

/// Runs `access`. Usage errors are reported before the command connects.
pub(crate) async fn run(args: &AccessArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let own = || load_keyring(&target.keyring_path()?);
    let edit = match &args.command {
        AccessCommand::Add { name, allow, quota, contents, out } => {
            let (name, rules, quotas) = (principal(name)?, rules(allow)?, quotas(quota)?);
            let keyring = contents.keyring(&own()?, Some(&name), out)?;
            Edit::Add(name, rules, quotas, keyring)
        }
        AccessCommand::Allow { name, rules: texts } => Edit::Allow(principal(name)?, rules(texts)?),
        AccessCommand::Deny { name, rules: texts } => Edit::Deny(principal(name)?, denied(texts)?),
        AccessCommand::Rotate { name: None, .. } => Edit::RotateAll,
        AccessCommand::Rotate { name: Some(name), out, overlap, no_certificate, contents } => {
            let owner = (name != ROOT).then(|| principal(name)).transpose()?;
            let keyring = out.as_ref().map(|out| contents.keyring(&own()?, owner.as_ref(), out));
            let mut keyring = keyring.transpose()?;
            keyring.iter_mut().for_each(|it| it.lifts_certificate = *no_certificate);
            Edit::Rotate(name.clone(), keyring, *overlap)
        }
        AccessCommand::Remove { name, consent } => {
            let name = principal(name)?;
            consent
                .confirm(format!("remove principal {name} with its rules, quotas and keys"))
                .await?;
            Edit::Remove(name)
        }
        AccessCommand::Quota { name, quotas: changes } => {
            let request = AccessRequest::Bound { name: principal(name)?, quotas: quotas(changes)? };
            return connect_and_change(target, name, AdminRequest::Access(request), as_json).await;
        }
        AccessCommand::Give { name, group } => {
            let (address, group) = group.clone();
            let request = AdminRequest::GroupGive { address, group, to: principal(name)? };
            return connect_and_change(target, name, request, as_json).await;
        }
        AccessCommand::Disable { name } | AccessCommand::Enable { name } => {
            let enabled = matches!(args.command, AccessCommand::Enable { .. });
            let request = AccessRequest::Enable { name: principal(name)?, enabled };
            return connect_and_change(target, name, AdminRequest::Access(request), as_json).await;
        }
        AccessCommand::ReplaceMasterKey(replace) => {
            return replace.run(&args.master_key, target, as_json).await;
        }
        AccessCommand::Upgrade(upgrade) => {
            return upgrade.run(&args.master_key, target, as_json).await;
        }
        AccessCommand::Ls | AccessCommand::Keys | AccessCommand::Show { .. } => {
            return inspect(&args.command, target, as_json).await;
        }
    };
    edit.run(&args.master_key, target, as_json).await
}

/// Runs a step of `apply`.
pub(crate) async fn run_step(
    name: &PrincipalName,
    action: &AccessAction,
    context: &StepContext,
) -> Outcomes<()> {
    let master = || context.master.as_ref().expect("`apply` connects for such a step");
    let send = |request| change(&context.client, name.as_str(), request, context.as_json);
    let edit = match action {
        AccessAction::Add { allow, quotas: given, keyring: out } => {
            let keyring = KeyringArgs::default().keyring(&master().keyring, Some(name), out)?;
            Edit::Add(name.clone(), rules(allow)?, quotas(given)?, keyring)
        }
        AccessAction::Allow(texts) => Edit::Allow(name.clone(), rules(texts)?),
        AccessAction::Deny(texts) => Edit::Deny(name.clone(), denied(texts)?),
        AccessAction::Remove => Edit::Remove(name.clone()),
        AccessAction::Quota(given) => {
            let request = AccessRequest::Bound { name: name.clone(), quotas: quotas(given)? };
            return send(AdminRequest::Access(request)).await;
        }
        AccessAction::Give(address, group) => {
            let address = address.clone();
            let group = group.clone();
            return send(AdminRequest::GroupGive { address, group, to: name.clone() }).await;
        }
        AccessAction::Enable | AccessAction::Disable => {
            let enabled = *action == AccessAction::Enable;
            let request = AccessRequest::Enable { name: name.clone(), enabled };
            return send(AdminRequest::Access(request)).await;
        }
    };
    edit.carry_out(&master().operator, &master().client, context.as_json).await
}

async fn connect_and_change(
    target: &Target,
    name: &str,
    request: AdminRequest,
    as_json: bool,
) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    change(&client, name, request, as_json).await?;
    client.close().await;
    Ok(0)
}

/// Makes a change that needs no master key.
async fn change(
    client: &SwarmMq,
    name: &str,
    request: AdminRequest,
    as_json: bool,
) -> Outcomes<()> {
    let disables =
        matches!(request, AdminRequest::Access(AccessRequest::Enable { enabled: false, .. }));
    client.admin(request).await?;
    if as_json {
        print(&json!({ "principal": name, "changed": true }));
        return Ok(());
    }
    print_line(format!("{name}: changed; all nodes apply it within moments"));
    if disables {
        note(format!(
            "{name} keeps its keys: with a disk or a backup it opens new messages too, until `swarmmq access remove {name}`"
        ));
    }
    Ok(())
}

/// `access ls`, `show` and `keys`.
async fn inspect(command: &AccessCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let name =
        if let AccessCommand::Show { name } = command { Some(principal(name)?) } else { None };
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    if let Some(name) = name {
        let one = list(&client).await?.into_iter().find(|one| one.name == name);
        let one = one.ok_or_else(|| no_such_principal(name.as_str()))?;
        if as_json { print(&described(&one)) } else { show(&one) }
    } else if let AccessCommand::Keys = command {
        show_epochs(&client, as_json).await?;
    } else if as_json {
        print(&json!({ "principals": Vec::from_iter(list(&client).await?.iter().map(described)) }));
    } else {
        table(
            &["PRINCIPAL", "STATE", "RULES"],
            &Vec::from_iter(list(&client).await?.iter().map(row)),
        );
    }
    client.close().await;
    Ok(0)
}

async fn show_epochs(client: &SwarmMq, as_json: bool) -> Outcomes<()> {
    let roster = roster::state(client).await?.roster;
    if as_json {
        let epochs = roster.epochs().map(|(id, epoch)| {
            json!({"id": id.to_string(), "sender": epoch.sender, "current": epoch.is_current})
        });
        let scheme = if roster.has_scheme_2() { 2 } else { 1 };
        let epochs = Vec::from_iter(epochs);
        print(&json!({"roster": roster.version(), "key_scheme": scheme, "epochs": epochs}));
        return Ok(());
    }
    let rows = roster.epochs().map(|(id, epoch)| {
        let state = if epoch.is_current { "current" } else { "ended" };
        vec![id.to_string(), epoch.sender.clone(), state.to_owned()]
    });
    table(&["EPOCH", "SENDER", "STATE"], &Vec::from_iter(rows));
    Ok(())
}

fn listed<'a>(rules: impl Iterator<Item = &'a Rule>) -> String {
    rules.map(Rule::to_string).collect::<Vec<_>>().join(" ")
}

fn no_such_principal(name: &str) -> Failure {
    let message = format!("there is no principal {name}");
    Failure::new(1, "no_such_principal", message, "see `swarmmq access ls`")
}

async fn list(client: &SwarmMq) -> Outcomes<Vec<PrincipalInfo>> {
    match client.admin(AdminRequest::Access(AccessRequest::List)).await? {
        Some(AdminResponse::Principals(principals)) => Ok(principals),
        _ => Err(unexpected()),
    }
}

fn row(one: &PrincipalInfo) -> Vec<String> {
    let state = if one.enabled { "enabled" } else { "disabled" };
    vec![one.name.to_string(), state.to_owned(), listed(one.rules.0.iter())]
}

fn described(one: &PrincipalInfo) -> Value {
    let quotas: serde_json::Map<String, Value> =
        one.quotas.iter().map(|(quota, value)| (quota.text().to_owned(), value.into())).collect();
    let [addresses, groups, producers] = one.made;
    json!({
        "principal": one.name.as_str(),
        "enabled": one.enabled,
        "public_key": one.key.to_string(),
        "previous_until": one.previous_until.map(parse::rfc3339),
        "certificate": one.needs_certificate,
        "rules": one.rules.0.iter().map(Rule::to_string).collect::<Vec<_>>(),
        "quotas": quotas,
        "created": { "addresses": addresses, "groups": groups, "producers": producers },
        "stored_bytes": one.stored_bytes,
    })
}

fn show(one: &PrincipalInfo) {
    print_line(format!("{}: {}", one.name, if one.enabled { "enabled" } else { "disabled" }));
    let until = one.previous_until.map(parse::rfc3339);
    let until = until
        .map_or_else(String::new, |until| format!(", the previous one is valid until {until}"));
    print_line(format!("key {}{until}", one.key.fingerprint()));
    if one.needs_certificate {
        print_line("must also show a certificate");
    }
    one.rules.0.iter().for_each(|rule| print_line(format!("may {rule}")));
    if one.rules.0.is_empty() {
        print_line("no rules: it may do nothing");
    }
    one.quotas
        .iter()
        .for_each(|(quota, value)| print_line(format!("quota {}={value}", quota.text())));
    let [addresses, groups, producers] = one.made;
    print_line(format!(
        "created {addresses} addresses, {groups} groups, {producers} producer names"
    ));
    print_line(format!("stores {} bytes", one.stored_bytes));
}

fn principal(name: &str) -> Outcomes<PrincipalName> {
    PrincipalName::parse(name).map_err(|error| match error {
        NameError::Reserved => Failure::usage(
            format!("{name:?} is reserved for the system"),
            "choose another name; root exists already, may do everything and cannot be changed",
        ),
        error => Failure::usage(
            format!("{name:?} is not a valid principal name: {error}"),
            "use only A-Z a-z 0-9 _ -",
        ),
    })
}

fn rules(texts: &[String]) -> Outcomes<Rules> {
    let mut rules = Rules::default();
    for text in texts {
        rules.add(text).map_err(|error| {
            let hint =
                "for example publish:shop.orders, use:shop, use:shop.orders@analytics, admin:*";
            Failure::usage(format!("{text:?}: {error}"), hint)
        })?;
    }
    if rules.0.len() > RULES_MAX {
        let message = format!("{} rules are given, at most {RULES_MAX} are allowed", rules.0.len());
        return Err(Failure::usage(message, "use shorter prefixes, which cover more addresses"));
    }
    Ok(rules)
}

/// Each text with the rules that it stands for.
fn denied(texts: &[String]) -> Outcomes<Vec<(String, Rules)>> {
    texts.iter().map(|text| Ok((text.clone(), rules(std::slice::from_ref(text))?))).collect()
}

fn quota(text: &str) -> Result<(Quota, u64), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=NUMBER"))?;
    Ok((values::quota(name)?, parse::bytes(value)?))
}

fn quotas(changes: &[(Quota, u64)]) -> Outcomes<QuotaChanges> {
    for (at, (quota, _)) in changes.iter().enumerate() {
        if changes[..at].iter().any(|(other, _)| other == quota) {
            let message = format!("the quota {} is given twice", quota.text());
            return Err(Failure::usage(message, "give each quota once"));
        }
    }
    Ok(QuotaChanges(changes.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_rules_and_quotas_are_usage_errors() {
        for name in ["root", "a.b", "", "_x"] {
            assert_eq!(principal(name).unwrap_err().code, "usage", "{name}");
        }
        for rule in ["publish", "send:a", "publish:a.*", "admin:", "admin:a@g", "use:a@"] {
            assert_eq!(rules(&[rule.to_owned()]).unwrap_err().code, "usage", "{rule}");
        }
        let many: Vec<String> = (0..=RULES_MAX).map(|at| format!("publish:a{at}")).collect();
        assert!(rules(&many).unwrap_err().message.contains("33 rules"));
        assert_eq!(quota("in-flight-bytes=4MiB"), Ok((Quota::InFlight, 4 << 20)));
        for wrong in ["connections", "speed=3", "connections=many"] {
            assert!(quota(wrong).is_err(), "{wrong}");
        }
        assert!(quotas(&[(Quota::Groups, 1), (Quota::Groups, 2)]).is_err());
    }
}
