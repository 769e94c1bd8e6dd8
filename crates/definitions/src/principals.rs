//! The steps for one principal of a file.

use std::collections::BTreeSet;

use swarmmq_admin::access::{Quota, Rules};
use swarmmq_protocol::principal::{PrincipalName, ROOT};

use crate::{
    error::{Error, Result},
    file::{Definitions, PrincipalDefinition, Sides},
    options::Options,
    step::{AccessAction, Step},
    values,
};

/// The steps that give the principal `name` its completed table.
pub(crate) fn steps(
    sides: Sides<'_>,
    name: &str,
    wanted: &PrincipalDefinition,
    options: Options<'_>,
) -> Result<Vec<Step>> {
    let has = sides.present.principals.get(name);
    let principal = parse_name(name)?;
    if wanted.certificate != has.is_some_and(|has| has.certificate) {
        let message = "the file and the cluster differ in whether it must show a certificate";
        let hint = "correct the line `certificate`; or run `swarmmq access add` or `rotate` with --certificate, or `rotate` with --no-certificate";
        return Err(Error::conflict(message, hint));
    }
    let rules = rules(wanted)?;
    let quotas = changed_quotas(wanted, has)?;
    let mut actions = match has {
        Some(has) => changes(&rules, quotas, has),
        None => {
            let Some(directory) = options.keyrings else {
                let hint = "name a directory for them with --keyrings DIR";
                return Err(Error::invalid_with("a new principal gets a keyring", hint));
            };
            let keyring = directory.join(format!("{name}.keyring"));
            vec![AccessAction::Add { allow: rules.into_iter().collect(), quotas, keyring }]
        }
    };
    for text in wanted.groups.iter().filter(|it| has.is_none_or(|has| !has.groups.contains(*it))) {
        let (address, group) = values::group_at(text).map_err(Error::invalid)?;
        let has_group = |side: &Definitions| {
            let table = side.addresses.get(address.as_str());
            table.is_some_and(|table| table.groups.contains_key(group.as_str()))
        };
        if !has_group(sides.wanted) && !has_group(sides.present) {
            return Err(Error::invalid(format!("there is no table for the group {text}")));
        }
        actions.push(AccessAction::Give(address, group));
    }
    let is_enabled = has.and_then(|has| has.enabled).unwrap_or(true);
    if wanted.enabled == Some(!is_enabled) {
        actions.push(if is_enabled { AccessAction::Disable } else { AccessAction::Enable });
    }
    Ok(actions.into_iter().map(|action| Step::Access(principal.clone(), action)).collect())
}

pub(crate) fn parse_name(name: &str) -> Result<PrincipalName> {
    if name == ROOT {
        return Err(Error::invalid("root has all rights, and cannot be defined"));
    }
    PrincipalName::parse(name)
        .map_err(|error| Error::invalid(format!("that is not a valid principal name: {error}")))
}

/// The rules of a table, as the cluster writes them.
fn rules(table: &PrincipalDefinition) -> Result<BTreeSet<String>> {
    let mut rules = Rules::default();
    for text in table.allow.iter().flatten() {
        rules.add(text).map_err(|error| Error::invalid(format!("{text}: {error}")))?;
    }
    Ok(rules.0.iter().map(ToString::to_string).collect())
}

fn changed_quotas(
    wanted: &PrincipalDefinition,
    has: Option<&PrincipalDefinition>,
) -> Result<Vec<(Quota, u64)>> {
    let mut changed = Vec::new();
    for (name, value) in &wanted.quotas {
        let quota = values::quota(name).map_err(Error::invalid)?;
        let value = values::bytes(&value.to_string()).map_err(Error::invalid)?;
        let present = has.and_then(|has| has.quotas.get(quota.text()));
        if present.map_or("0".to_owned(), ToString::to_string) != value.to_string() {
            changed.push((quota, value));
        }
    }
    Ok(changed)
}

/// What an existing principal needs to have exactly `rules`, and these quotas.
fn changes(
    rules: &BTreeSet<String>,
    quotas: Vec<(Quota, u64)>,
    has: &PrincipalDefinition,
) -> Vec<AccessAction> {
    let old = has.allow.as_deref().unwrap_or_default();
    let added = Vec::from_iter(rules.iter().filter(|rule| !old.contains(rule)).cloned());
    let removed = Vec::from_iter(old.iter().filter(|rule| !rules.contains(*rule)).cloned());
    let actions = [
        (!added.is_empty()).then_some(AccessAction::Allow(added)),
        (!removed.is_empty()).then_some(AccessAction::Deny(removed)),
        (!quotas.is_empty()).then_some(AccessAction::Quota(quotas)),
    ];
    actions.into_iter().flatten().collect()
}
