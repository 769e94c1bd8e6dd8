//! Refuses values that a node would refuse, so that a plan does not fail halfway for them.

use swarmmq_admin::{
    address::Settings, address_limits, own_settings::SETTING_NAMES, settings::Setting,
};
use swarmmq_protocol::{
    id::Address,
    limits::{BACKOFF_FIRST, BACKOFF_MAX, LEASE_TOTAL_LIMIT},
};

use crate::{
    address_settings::parsed,
    cluster_settings,
    defaults::values_after,
    error::{Error, Result},
    file::Sides,
    step::{AddressAction, Step},
};

/// Checks what the `steps` for a completed file give its addresses and wildcards.
pub(crate) fn check(sides: Sides<'_>, steps: &[Step]) -> Result<()> {
    for step in steps {
        if let Step::Address(address, action) = step {
            check_action(sides, address, action).map_err(|error| error.about(address.as_str()))?;
        }
    }
    Ok(())
}

fn check_action(sides: Sides<'_>, address: &Address, action: &AddressAction) -> Result<()> {
    let (AddressAction::Create { settings, .. }
    | AddressAction::Set { settings, .. }
    | AddressAction::SetWildcard { settings, .. }) = action
    else {
        return Ok(());
    };
    let lease_max = match cluster_setting(sides, "consumer.lease_max")? {
        Some(Setting::LeaseMax(max)) => max,
        _ => LEASE_TOTAL_LIMIT,
    };
    let all = settings_after(sides, address)?;
    address_limits::check(address, settings, &all, lease_max).map_err(Error::invalid)?;
    if let Some(Setting::Shards(max)) = cluster_setting(sides, "cluster.shards")?
        && settings.shards > Some(max)
    {
        return Err(Error::invalid(format!("the cluster has only {max} shards (cluster.shards)")));
    }
    Ok(())
}

/// `None`: the principal cannot see it.
fn cluster_setting(sides: Sides<'_>, name: &str) -> Result<Option<Setting>> {
    let tables = [&sides.wanted.settings, &sides.present.settings];
    let value = tables.into_iter().flatten().find_map(|table| table.get(name));
    value.map(|value| cluster_settings::parsed(name, &value.to_string())).transpose()
}

fn settings_after(sides: Sides<'_>, address: &Address) -> Result<Settings> {
    let value = values_after(sides, address.as_str());
    let lines = SETTING_NAMES.into_iter().filter_map(|name| Some((name, value(name)?.to_string())));
    let mut all = parsed(lines).map_err(Error::invalid)?;
    if address.is_dead_letter() {
        // What it takes from its address does not include these.
        all.delay = None;
        all.dead_letters_expired = None;
    }
    // Only a principal that sees the settings of the cluster also sees all wildcards.
    if sides.present.settings.is_some() {
        all.backoff_first.get_or_insert(BACKOFF_FIRST);
        all.backoff_max.get_or_insert(BACKOFF_MAX);
    }
    Ok(all)
}
