//! `access`: manages principals, their rules and quotas, and writes their keyrings.
//!
//! Tokens are never sent over the network. This command derives them from root's keyring and the
//! generation that the cluster returns.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use serde_json::{Value, json};
use swarmmq_admin::{
    access::{AccessRequest, Pattern, PrincipalInfo, Quota, QuotaChanges, Rule, Rules},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::{
    id::NameError,
    limits::RULES_MAX,
    principal::{PrincipalName, ROOT},
};
use swarmmq_seal::{ClientCertificate, ClientKeyring, Trust};
use swarmmq_tls::{Identity, Name};

use crate::support::{
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    keyrings,
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    reasons::unexpected,
};

/// Subcommands of `access`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Create a principal and its keyring; it may do only what --allow names
    Add {
        /// Name of the principal
        name: String,
        /// VERB:PREFIX; verbs are publish, consume, settle, admin, and use for the first three; the
        /// prefix * is every address
        #[arg(long, value_name = "RULE")]
        allow: Vec<String>,
        /// NAME=NUMBER; names are connections, messages-per-second, bytes-per-second,
        /// in-flight-bytes, stored-bytes, addresses, groups, producers
        #[arg(long, value_name = "QUOTA", value_parser = quota)]
        quota: Vec<(Quota, u64)>,
        /// Authenticate with this certificate instead of a token; the keyring stores the path,
        /// relative to the keyring's directory
        #[arg(long, value_name = "FILE", requires = "certificate_key")]
        certificate: Option<PathBuf>,
        /// Private key of that certificate
        #[arg(long, value_name = "FILE", requires = "certificate")]
        certificate_key: Option<PathBuf>,
        /// Where to write the keyring; an existing file is never overwritten
        #[arg(long)]
        out: PathBuf,
    },
    /// Add rules
    Allow {
        /// Name of the principal
        name: String,
        /// VERB:PREFIX, e.g. publish:shop
        #[arg(required = true)]
        rules: Vec<String>,
    },
    /// Remove rules; fails if the principal does not have one of them
    Deny {
        /// Name of the principal
        name: String,
        /// VERB:PREFIX, exactly as `swarmmq access show` prints it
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
    /// Create the next token of a principal and a keyring with it
    Rotate {
        /// Name of the principal
        name: String,
        /// How long the previous token stays valid
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10m")]
        overlap: Duration,
        /// Where to write the keyring; an existing file is never overwritten
        #[arg(long)]
        out: PathBuf,
    },
    /// Disable a principal and close its connections
    Disable {
        /// Name of the principal
        name: String,
    },
    /// Enable a disabled principal
    Enable {
        /// Name of the principal
        name: String,
    },
    /// Delete a principal and close its connections; addresses and groups that it created stay
    Remove {
        /// Name of the principal
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// List principals
    Ls,
    /// Show the rules, quotas and token of a principal
    Show {
        /// Name of the principal
        name: String,
    },
}

/// Runs `access`.
pub(crate) async fn run(command: &AccessCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    // Usage errors are reported before the command connects.
    let plan = Plan::of(command)?;
    let keyring = target.options(CONNECT_TIME_MAX)?.keyring;
    if let Plan::Make { name, certificate, out, .. } = &plan {
        if keyring.principal() != ROOT {
            return Err(Failure::usage(
                format!(
                    "this is the keyring of {}; tokens can only be created with root's",
                    keyring.principal()
                ),
                "give root's keyring with --keyring: the client.keyring that `swarmmq keys generate` or `swarmmq dev up` wrote",
            ));
        }
        refuse_existing(out)?;
        certificate
            .iter()
            .try_for_each(|certificate| check(&keyring, name, &certificate.beside(out)))?;
    }
    if let AccessCommand::Remove { name, consent } = command {
        consent
            .confirm(format!("remove principal {name} with its rules, quotas and token"))
            .await?;
    }
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let result = carry_out(&client, &keyring, plan, as_json).await;
    client.close().await;
    result
}

/// A parsed command.
enum Plan {
    /// Creates a token and writes a keyring with it.
    Make {
        name: PrincipalName,
        request: AccessRequest,
        certificate: Option<ClientCertificate>,
        out: PathBuf,
    },
    /// Changes a principal.
    Change {
        name: PrincipalName,
        request: AccessRequest,
    },
    /// Removes rules, which are listed by argument: `use` stands for three.
    Deny(PrincipalName, Vec<(String, Rules)>),
    List,
    Show(PrincipalName),
}

impl Plan {
    fn of(command: &AccessCommand) -> Outcomes<Self> {
        Ok(match command {
            AccessCommand::Add { name, allow, quota, certificate, certificate_key, out } => {
                let name = principal(name)?;
                let paths = certificate.clone().zip(certificate_key.clone());
                let certificate =
                    paths.map(|(certificate, key)| ClientCertificate { certificate, key });
                let (rules, quotas) = (rules(allow)?, quotas(quota)?);
                let request = AccessRequest::Add { name: name.clone(), rules, quotas };
                Self::Make { name, request, certificate, out: out.clone() }
            }
            AccessCommand::Rotate { name, overlap, out } => {
                let name = principal(name)?;
                let request = AccessRequest::Rotate { name: name.clone(), overlap: *overlap };
                Self::Make { name, request, certificate: None, out: out.clone() }
            }
            AccessCommand::Allow { name, rules: granted } => Self::change(name, |name| {
                Ok(AccessRequest::Change {
                    name,
                    granted: rules(granted)?,
                    revoked: Rules::default(),
                })
            })?,
            AccessCommand::Deny { name, rules: texts } => {
                let one = |text: &String| Ok((text.clone(), rules(std::slice::from_ref(text))?));
                Self::Deny(principal(name)?, texts.iter().map(one).collect::<Outcomes<_>>()?)
            }
            AccessCommand::Quota { name, quotas: changes } => Self::change(name, |name| {
                Ok(AccessRequest::Bound { name, quotas: quotas(changes)? })
            })?,
            AccessCommand::Disable { name } => {
                Self::change(name, |name| Ok(AccessRequest::Enable { name, enabled: false }))?
            }
            AccessCommand::Enable { name } => {
                Self::change(name, |name| Ok(AccessRequest::Enable { name, enabled: true }))?
            }
            AccessCommand::Remove { name, .. } => {
                Self::change(name, |name| Ok(AccessRequest::Remove { name }))?
            }
            AccessCommand::Ls => Self::List,
            AccessCommand::Show { name } => Self::Show(principal(name)?),
        })
    }

    fn change(
        name: &str,
        request: impl FnOnce(PrincipalName) -> Outcomes<AccessRequest>,
    ) -> Outcomes<Self> {
        let name = principal(name)?;
        Ok(Self::Change { request: request(name.clone())?, name })
    }
}

/// Checks that nodes will accept the certificate for `name`, before the principal is created.
fn check(keyring: &ClientKeyring, name: &PrincipalName, paths: &ClientCertificate) -> Outcomes<()> {
    let Trust::Authorities(authorities) = keyring.trust() else {
        return Err(Failure::usage(
            "this keyring trusts no certificate authority, so the cluster does not check client certificates"
                .to_owned(),
            "omit --certificate, or set up TLS first: `swarmmq certs init --out DIR`",
        ));
    };
    let identity = Identity::load_for(&paths.certificate, &paths.key, authorities.as_bytes())
        .map_err(|error| Failure::usage(error.to_string(), error.hint()))?;
    if *identity.name() == Name::Client(name.to_string()) {
        return Ok(());
    }
    let (file, of) = (paths.certificate.display(), identity.name());
    Err(Failure::usage(
        format!("{file} is the certificate of {of}, not of {name}; no principal was created"),
        "create one with `swarmmq certs issue --ca DIR --client NAME`",
    ))
}

fn write_keyring(keyring: &ClientKeyring, name: &PrincipalName, out: &Path) -> Outcomes<()> {
    keyrings::write(out, keyring.to_text().as_bytes()).map_err(|failure| Failure {
        hint: format!("the cluster has the principal, but its keyring was not written: `swarmmq access rotate {name} --out FILE`"),
        ..failure
    })
}

async fn carry_out(
    client: &SwarmMq,
    keyring: &ClientKeyring,
    plan: Plan,
    as_json: bool,
) -> Outcomes<u8> {
    match plan {
        Plan::Make { name, request, certificate, out } => {
            let response = client.admin(AdminRequest::Access(request)).await?;
            let Some(AdminResponse::Generation(generation)) = response else {
                return Err(unexpected());
            };
            let made = match certificate {
                None => keyring.for_principal(client.cluster(), &name, generation),
                Some(certificate) => keyring.for_certificate(&name, certificate),
            };
            let made =
                made.map_err(|error| Failure::local(error.to_string(), "use root's keyring"))?;
            write_keyring(&made, &name, &out)?;
            if as_json {
                print(
                    &json!({ "principal": name.as_str(), "generation": generation, "keyring": out }),
                );
            } else {
                print_line(format!(
                    "{}: keyring of {name}; keep it secret, because it lets {name} in; {name} also needs the servers (SWARMMQ_SERVERS)",
                    out.display()
                ));
            }
        }
        Plan::Change { name, request } => change(client, &name, request, as_json).await?,
        Plan::Deny(name, given) => deny(client, &name, &given, as_json).await?,
        Plan::List => {
            let all = list(client).await?;
            if as_json {
                print(&json!({ "principals": all.iter().map(described).collect::<Vec<_>>() }));
            } else {
                table(&["PRINCIPAL", "STATE", "RULES"], &all.iter().map(row).collect::<Vec<_>>());
            }
        }
        Plan::Show(name) => {
            let one = find(client, &name).await?;
            if as_json { print(&described(&one)) } else { show(&one) }
        }
    }
    Ok(0)
}

async fn change(
    client: &SwarmMq,
    name: &PrincipalName,
    request: AccessRequest,
    as_json: bool,
) -> Outcomes<()> {
    client.admin(AdminRequest::Access(request)).await?;
    if as_json {
        print(&json!({ "principal": name.as_str(), "changed": true }));
    } else {
        print_line(format!("{name}: changed; all nodes apply it within moments"));
    }
    Ok(())
}

/// Removes rules. No rule forbids anything, so naming one that the principal lacks would leave the
/// access that the user wants to end.
async fn deny(
    client: &SwarmMq,
    name: &PrincipalName,
    given: &[(String, Rules)],
    as_json: bool,
) -> Outcomes<()> {
    let has = find(client, name).await?.rules;
    if let Some((text, _)) = given.iter().find(|(_, rules)| rules.0.is_disjoint(&has.0)) {
        let all = if has.0.is_empty() { "none".to_owned() } else { listed(has.0.iter()) };
        return Err(Failure::new(
            1,
            "no_such_rule",
            format!("{name} has no rule {text}; nothing was changed. Its rules: {all}"),
            format!(
                "name rules exactly. To narrow one, `swarmmq access allow {name}` the narrower rules, then deny the wide one"
            ),
        ));
    }
    let revoked = Rules(given.iter().flat_map(|(_, rules)| rules.0.iter().cloned()).collect());
    let overlapping = |left: &&Rule| revoked.0.iter().any(|gone| overlap(left, gone));
    let left = listed(has.0.difference(&revoked.0).filter(overlapping));
    let request = AccessRequest::Change { name: name.clone(), granted: Rules::default(), revoked };
    change(client, name, request, as_json).await?;
    if !left.is_empty() {
        note(format!("other rules still allow {name} some or all of that: {left}"));
    }
    Ok(())
}

/// Whether two rules allow the same verb for some address.
fn overlap(a: &Rule, b: &Rule) -> bool {
    let covers = |wide: &Pattern, narrow: &Pattern| wide.covers(narrow.as_str());
    a.verb == b.verb && (covers(&a.pattern, &b.pattern) || covers(&b.pattern, &a.pattern))
}

fn listed<'a>(rules: impl Iterator<Item = &'a Rule>) -> String {
    rules.map(Rule::to_string).collect::<Vec<_>>().join(" ")
}

async fn find(client: &SwarmMq, name: &PrincipalName) -> Outcomes<PrincipalInfo> {
    list(client).await?.into_iter().find(|one| one.name == *name).ok_or_else(|| {
        let message = format!("there is no principal {name}");
        Failure::new(1, "no_such_principal", message, "see `swarmmq access ls`")
    })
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
        "generation": one.generation,
        "previous_until": one.previous_until.map(parse::rfc3339),
        "rules": one.rules.0.iter().map(Rule::to_string).collect::<Vec<_>>(),
        "quotas": quotas,
        "created": { "addresses": addresses, "groups": groups, "producers": producers },
    })
}

fn show(one: &PrincipalInfo) {
    print_line(format!("{}: {}", one.name, if one.enabled { "enabled" } else { "disabled" }));
    let until = one.previous_until.map(parse::rfc3339);
    let until = until
        .map_or_else(String::new, |until| format!(", the previous one is valid until {until}"));
    print_line(format!("token {}{until}", one.generation));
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
            let hint = "for example publish:shop.orders, use:shop, admin:*";
            Failure::usage(format!("{text:?}: {error}"), hint)
        })?;
    }
    if rules.0.len() > RULES_MAX {
        let message = format!("{} rules are given, at most {RULES_MAX} are allowed", rules.0.len());
        return Err(Failure::usage(message, "use shorter prefixes, which cover more addresses"));
    }
    Ok(rules)
}

fn quota(text: &str) -> Result<(Quota, u64), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=NUMBER"))?;
    let known = Quota::parse(&name.replace('-', "_")).ok_or_else(|| {
        let names: Vec<&str> = Quota::ALL.iter().map(|quota| quota.text()).collect();
        format!("unknown quota {name:?}; quotas are {}", names.join(", "))
    })?;
    Ok((known, parse::bytes(value)?))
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

fn refuse_existing(path: &Path) -> Outcomes<()> {
    if path.exists() {
        return Err(Failure::local(
            format!("{} exists; nothing was changed", path.display()),
            "choose another --out; keyrings are never overwritten",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_rules_and_quotas_are_usage_errors() {
        for name in ["root", "a.b", "", "_x"] {
            assert_eq!(principal(name).unwrap_err().code, "usage", "{name}");
        }
        for rule in ["publish", "send:a", "publish:a.*", "admin:"] {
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
