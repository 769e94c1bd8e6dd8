//! The plan for a file, and the addresses that it has to know about.

use std::collections::BTreeSet;

use swarmmq_admin::own_settings::SettingNames;
use swarmmq_protocol::id::Address;

use crate::{
    defaults::complete,
    differences,
    error::{Result, parse_address},
    file::{Definitions, Sides},
    jobs, limits,
    options::Options,
    pruning,
    state::State,
    step::{AddressAction, Step},
    wildcards::wildcards_above,
};

/// What `apply` is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// In the order in which they have to run; but see [`stages`](crate::stages()).
    pub steps: Vec<Step>,
    /// The further steps that [`Options::prune`] would add.
    pub not_in_file: Vec<Step>,
}

impl Plan {
    /// Plans the steps from `state`, which has the [`addresses_to_read`], to what `file` defines.
    pub fn new(file: &Definitions, state: &State, options: Options<'_>) -> Result<Self> {
        let present = &state.tables;
        let prune = || pruning::steps(file, state, options);
        let mut plan = if options.prune {
            Self { steps: prune()?, not_in_file: Vec::new() }
        } else {
            let wanted = &complete(Sides { wanted: file, present });
            let mut steps = differences::steps(Sides { wanted, present }, options)?;
            limits::check(Sides { wanted, present }, &steps)?;
            steps.extend(jobs::steps(file, state)?);
            let not_in_file = only_in(prune()?, &steps);
            Self { steps, not_in_file }
        };
        if state.own_settings.is_none() {
            plan.steps.iter_mut().chain(&mut plan.not_in_file).for_each(forget_inheritance);
        }
        Ok(plan)
    }
}

/// The steps of `pruning` that create nothing, and that `planned` lacks.
fn only_in(mut pruning: Vec<Step>, planned: &[Step]) -> Vec<Step> {
    let planned =
        BTreeSet::from_iter(planned.iter().filter(|step| !step.creates()).map(Step::words));
    pruning.retain(|step| !step.creates() && !planned.contains(&step.words()));
    pruning
}

/// For a cluster that does not record which settings are inherited.
fn forget_inheritance(step: &mut Step) {
    if let Step::Address(
        _,
        AddressAction::Create { inherited, .. } | AddressAction::Set { inherited, .. },
    ) = step
    {
        *inherited = SettingNames::default();
    }
}

/// The addresses that a plan for `file` depends on, whether they exist or not: those that it names
/// or has wildcards for, their dead letters, and all wildcards.
///
/// * `listed`: the addresses, dead-letter queues and wildcards of the cluster.
pub fn addresses_to_read(file: &Definitions, listed: &[Address]) -> Result<BTreeSet<Address>> {
    let mut all = BTreeSet::new();
    for name in file.addresses.keys() {
        let address = parse_address(name)?;
        all.extend([address.base(), address]);
    }
    let is_in_file = |name: &String| file.addresses.contains_key(name);
    for address in listed {
        let base = address.base();
        if address.is_wildcard()
            || all.contains(&base)
            || wildcards_above(&base).iter().any(is_in_file)
        {
            all.insert(address.clone());
        }
    }
    Ok(all)
}
