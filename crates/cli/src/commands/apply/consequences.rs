//! What the steps of a plan do that needs a yes: they delete, or they open the cluster. Pure.

use std::collections::BTreeMap;

use swarmmq_admin::settings::Setting;

use super::{definitions::Scalar, plan::Step};
use crate::support::{
    output::{Outcomes, counted},
    settings,
};

/// The consequences of `steps`, in the words of a question for consent.
///
/// * `present`: the settings of the cluster.
/// * `discard`: the steps may delete or skip messages as a side effect.
pub(super) fn of(
    steps: &[Step],
    present: &BTreeMap<String, Scalar>,
    discard: bool,
) -> Outcomes<Vec<String>> {
    let count = |command: [&str; 2]| steps.iter().filter(|step| step[..2] == command).count();
    let mut all = Vec::new();
    match count(["address", "rm"]) {
        0 => {}
        1 => all.push("remove 1 address".to_owned()),
        addresses => all.push(format!("remove {addresses} addresses")),
    }
    for (command, noun) in [(["group", "rm"], "group"), (["access", "remove"], "principal")] {
        if let removed @ 1.. = count(command) {
            all.push(format!("remove {}", counted(removed as u64, noun)));
        }
    }
    let may_delete = [["address", "set"], ["group", "create"], ["group", "set"]];
    if discard && may_delete.into_iter().any(|command| count(command) > 0) {
        all.push("let them delete or skip messages".to_owned());
    }
    for step in steps.iter().filter(|step| step[0] == "settings") {
        let setting = settings::parsed(&step[2])?;
        if matches!(setting, Setting::OpenJoin(true)) {
            all.push("let nodes join without a token".to_owned());
        }
        let old = present.get(setting.name());
        all.extend(old.and_then(|old| settings::deletion(&setting, &old.to_string())));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consequences(lines: &[&str], discard: bool) -> Vec<String> {
        let step = |line: &&str| line.split(' ').map(str::to_owned).collect();
        let steps: Vec<Step> = lines.iter().map(step).collect();
        let present = toml::from_str("'history.max_age' = '90d'").unwrap();
        of(&steps, &present, discard).unwrap()
    }

    #[test]
    fn only_steps_that_delete_or_open_the_cluster_have_consequences() {
        let harmless = [
            "address set a --attempts 3",
            "group create a g",
            "settings set history.max_age=91d",
            "settings set cluster.open_join=false",
        ];
        assert_eq!(consequences(&harmless, false), [""; 0]);
        assert_eq!(consequences(&harmless, true), ["let them delete or skip messages"]);
        let harmful = [
            "address rm a",
            "address rm b",
            "group rm c g",
            "access remove bob",
            "settings set history.max_age=89d",
            "settings set cluster.open_join=true",
        ];
        let expected = [
            "remove 2 addresses",
            "remove 1 group",
            "remove 1 principal",
            "delete the oldest records that exceed history.max_age=89d",
            "let nodes join without a token",
        ];
        assert_eq!(consequences(&harmful, false), expected);
    }
}
