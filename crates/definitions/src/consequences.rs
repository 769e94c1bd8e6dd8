//! What the steps of a plan do that needs a yes: they delete, or they open the cluster.

use swarmmq_admin::{group::counted, settings::Setting};

use crate::{
    cluster_settings::deletion,
    state::State,
    step::{AccessAction, AddressAction, GroupAction, ScheduleAction, Step},
};

/// The consequences of `steps` for a cluster in `state`, in the words of a question for consent.
///
/// * `discard`: the steps may delete or skip messages as a side effect.
pub fn consequences(steps: &[Step], state: &State, discard: bool) -> Vec<String> {
    let count = |is_meant: fn(&Step) -> bool| steps.iter().filter(|step| is_meant(step)).count();
    let mut all = Vec::new();
    match count(|step| matches!(step, Step::Address(_, AddressAction::Remove))) {
        0 => {}
        1 => all.push("remove 1 address".to_owned()),
        addresses => all.push(format!("remove {addresses} addresses")),
    }
    let groups = count(|step| matches!(step, Step::Group(_, _, GroupAction::Remove)));
    let principals = count(|step| matches!(step, Step::Access(_, AccessAction::Remove)));
    let schedules = count(|step| matches!(step, Step::Schedule(_, _, ScheduleAction::Remove)));
    for (removed, noun) in [(groups, "group"), (schedules, "schedule"), (principals, "principal")] {
        if removed > 0 {
            all.push(format!("remove {}", counted(removed as u64, noun)));
        }
    }
    if discard && steps.iter().any(can_discard) {
        all.push("let them delete or skip messages".to_owned());
    }
    for step in steps {
        let Step::Setting(setting) = step else { continue };
        if matches!(setting, Setting::OpenJoin(true)) {
            all.push("let nodes join without a token".to_owned());
        }
        let old = state.tables.settings.as_ref().and_then(|present| present.get(setting.name()));
        all.extend(old.and_then(|old| deletion(setting, &old.to_string())));
    }
    all
}

fn can_discard(step: &Step) -> bool {
    matches!(
        step,
        Step::Address(_, AddressAction::Set { .. } | AddressAction::SetWildcard { .. })
            | Step::Group(_, _, GroupAction::Create { .. } | GroupAction::Set(_))
    )
}
