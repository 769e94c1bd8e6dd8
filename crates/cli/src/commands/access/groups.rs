//! What a change of principals means for groups: which stay behind, and who loses one.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarmmq_admin::{
    access::{Pattern, Rule, Rules, Verb},
    request::AdminRequest,
    response::AdminResponse,
    roster::Members,
};
use swarmmq_client::{Code, Error, SwarmMq};
use swarmmq_protocol::{
    id::{Address, GroupName},
    limits::ADDRESS_PAGE_MAX,
    principal::{PrincipalName, ROOT},
};

use crate::support::{
    output::{Outcomes, counted, note},
    reasons::unexpected,
};

/// Groups that the text names. JSON has all.
const GROUPS_SHOWN_MAX: usize = 20;

/// The groups that a principal has created, or that its rules name. `None`: the node cannot tell.
pub(super) async fn of_principal(
    client: &SwarmMq,
    name: &PrincipalName,
) -> Outcomes<Option<Vec<(Address, GroupName)>>> {
    let mut all = Vec::new();
    loop {
        let after = all.last().cloned();
        let request = AdminRequest::GroupsOfPrincipal { name: name.clone(), after };
        let page = match client.admin(request).await {
            Err(Error::Failed { code: Code::Version, .. }) => {
                note(format!("warning: this node is too old to name the groups of {name}"));
                return Ok(None);
            }
            response => response?,
        };
        let Some(AdminResponse::GroupsOfPrincipal(page)) = page else { return Err(unexpected()) };
        let is_last = page.len() < ADDRESS_PAGE_MAX;
        all.extend(page);
        if is_last {
            return Ok(Some(all));
        }
    }
}

pub(super) fn to_json(groups: &[(Address, GroupName)]) -> Value {
    let one = |(address, group): &(Address, GroupName)| json!({"address": address.as_str(), "group": group.as_str()});
    groups.iter().map(one).collect()
}

/// The lines about the groups of a removed principal.
pub(super) fn describe_left(groups: &[(Address, GroupName)]) -> Vec<String> {
    if groups.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![format!(
        "it leaves {} behind; each keeps its messages until `swarmmq group rm ADDRESS GROUP`, and is open to other principals with its dead letters, unless a rule names it:",
        counted(groups.len() as u64, "group")
    )];
    let shown = groups.iter().take(GROUPS_SHOWN_MAX);
    lines.extend(shown.map(|(address, group)| format!("  {address} {group}")));
    lines.extend((groups.len() > GROUPS_SHOWN_MAX).then(|| "  and more: see --json".into()));
    lines
}

/// One warning for each group that a new rule closes to principals that may have used it.
pub(super) fn closings(old: &Members, new: &Members) -> Vec<String> {
    let known = named_groups(old);
    let mut warnings = Vec::new();
    for (pattern, group) in named_groups(new).difference(&known) {
        let others = new.iter().filter(|(name, _)| *name != ROOT);
        let losers = others.filter(|(_, member)| loses(&member.rules, pattern, group));
        let losers = Vec::from_iter(losers.map(|(name, _)| name.as_str()));
        if !losers.is_empty() {
            let prefix = pattern.as_str();
            warnings.push(format!(
                "note: the group {group} of {prefix} is now closed to {}; without `admin` they also cannot receive from the dead-letter queues there",
                losers.join(", ")
            ));
        }
    }
    warnings
}

fn named_groups(members: &Members) -> BTreeSet<(&Pattern, &GroupName)> {
    let rules = members.values().flat_map(|member| &member.rules.0);
    rules.filter_map(|rule| Some((&rule.pattern, rule.group.as_ref()?))).collect()
}

/// Whether only plain rules let a principal into `group` somewhere below `pattern`.
fn loses(rules: &Rules, pattern: &Pattern, group: &GroupName) -> bool {
    let is_plain = |rule: &&Rule| rule.verb == Verb::Settle && rule.group.is_none();
    let mut shared =
        rules.0.iter().filter(is_plain).filter_map(|it| it.pattern.intersection(pattern));
    shared.any(|prefix| !rules.name_group(prefix.as_str(), group))
}
