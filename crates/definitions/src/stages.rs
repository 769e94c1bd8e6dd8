//! Which steps of a plan can run at the same time.
//!
//! A step that concerns one address depends only on earlier steps for that address and its dead
//! letters, and one for a schedule on those for that schedule. Settings, wildcards and principals
//! concern many, so their steps run alone.

use std::collections::BTreeMap;

use swarmmq_protocol::id::Address;

use crate::step::{AddressAction, GroupAction, ScheduleAction, Step};

/// Steps that run one after the other.
pub type Chain<'a> = Vec<&'a Step>;

/// Steps of different kinds never overlap. So nothing is removed until all else has succeeded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Alone,
    CreateAddress,
    SetAddress,
    CreateOrSetGroup,
    KeepRecords,
    ChangeSchedule,
    RemoveSchedule,
    RemoveGroup,
    RemoveAddress,
}

fn kind(step: &Step) -> Kind {
    match step {
        _ if step.address().is_some_and(Address::is_wildcard) => Kind::Alone,
        Step::Setting(_) | Step::Access(..) => Kind::Alone,
        Step::Address(_, AddressAction::Create { .. }) => Kind::CreateAddress,
        Step::Address(_, AddressAction::Remove) => Kind::RemoveAddress,
        Step::Address(..) => Kind::SetAddress,
        Step::Group(_, _, GroupAction::Remove) => Kind::RemoveGroup,
        Step::Group(..) => Kind::CreateOrSetGroup,
        Step::KeepRecords(..) => Kind::KeepRecords,
        Step::Schedule(_, _, ScheduleAction::Remove) => Kind::RemoveSchedule,
        Step::Schedule(..) => Kind::ChangeSchedule,
    }
}

/// Divides `steps` into stages that run one after the other. The chains of one stage can run at the
/// same time.
pub fn stages(steps: &[Step]) -> Vec<Vec<Chain<'_>>> {
    steps.chunk_by(|earlier, later| kind(earlier) == kind(later)).map(chains).collect()
}

fn chains(stage: &[Step]) -> Vec<Chain<'_>> {
    let mut chains: Vec<Chain<'_>> = Vec::new();
    let mut places = BTreeMap::new();
    for step in stage {
        let base = step.address().filter(|address| !address.is_wildcard()).map(Address::base);
        let schedule = if let Step::Schedule(_, name, _) = step { Some(name) } else { None };
        let place = *places.entry((base, schedule)).or_insert(chains.len());
        if place == chains.len() {
            chains.push(Chain::new());
        }
        chains[place].push(step);
    }
    chains
}
