//! Records and reads which settings addresses have set themselves.
//!
//! A cluster records that from data format 4 on. Before, a value counts as an address's own only
//! while it differs from its default.

use std::collections::BTreeMap;

use clap::Args;
use swarmmq_admin::own_settings::{OwnSettingsChange, SETTING_NAMES, SettingNames};
use swarmmq_client::{AdminRequest, AdminResponse, Code, Error, SwarmMq};
use swarmmq_protocol::{id::Address, limits::ADDRESS_PAGE_MAX};

use super::{
    output::{Failure, Outcomes},
    reasons::unexpected,
};

/// The option of the commands that give an address settings.
#[derive(Args, Clone, Debug)]
pub(crate) struct InheritArgs {
    /// Let the given settings, or only those named here, follow a later change of a wildcard if
    /// they equal its value until then
    #[arg(long, value_name = "SETTING,...", num_args = 0..=1, require_equals = true)]
    #[arg(value_delimiter = ',', value_parser = SETTING_NAMES, hide_possible_values = true)]
    inherit: Option<Vec<String>>,
}

impl InheritArgs {
    /// The settings that are not the address's own, although they are `given`.
    pub(crate) fn among(&self, given: SettingNames) -> Outcomes<SettingNames> {
        let inherited = match self.inherit.as_deref() {
            None => SettingNames::default(),
            Some([]) => given,
            Some(names) => SettingNames::of(names.iter().map(String::as_str)),
        };
        match inherited.difference(given).names().next() {
            None => Ok(inherited),
            Some(name) => Err(Failure::usage(
                format!("--inherit names {name}, which is not given"),
                format!(
                    "to return it to its default: `swarmmq address set ADDRESS --reset {name}`"
                ),
            )),
        }
    }
}

/// Records whose settings the values are that an address has just got.
pub(crate) async fn record(client: &SwarmMq, change: OwnSettingsChange) -> Outcomes<()> {
    let address = change.address.clone();
    if address.is_dead_letter() || change.own.union(change.inherited).is_empty() {
        return Ok(());
    }
    match client.admin(AdminRequest::OwnSettingsChange(change)).await {
        Ok(_) => Ok(()),
        // The cluster keeps no such record; the principal may create the address by a quota, but
        // does not administer it; or the address was removed meanwhile.
        Err(Error::Failed {
            code: Code::Version | Code::NotAllowed | Code::NoSuchAddress, ..
        }) => Ok(()),
        Err(error) => {
            let failure = Failure::from(error);
            let why = failure.message.replace("; nothing was changed", "");
            Err(Failure {
                message: format!(
                    "{address} has its settings, but it is not recorded which are its own: {why}"
                ),
                hint: format!("{}; then repeat this command", failure.hint),
                unknown: true,
                ..failure
            })
        }
    }
}

/// The own settings of the addresses below `wildcard`. `None`: the cluster does not record them.
pub(crate) async fn below(
    client: &SwarmMq,
    wildcard: &Address,
) -> Outcomes<Option<BTreeMap<Address, SettingNames>>> {
    let mut all = BTreeMap::new();
    loop {
        let after = all.keys().next_back().cloned();
        let request = AdminRequest::OwnSettingsList { wildcard: wildcard.clone(), after };
        let page = match client.admin(request).await {
            Ok(Some(AdminResponse::OwnSettings(page))) => page,
            Ok(_) => return Err(unexpected()),
            Err(Error::Failed { code: Code::Version, .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let is_last = page.len() < ADDRESS_PAGE_MAX;
        all.extend(page);
        if is_last {
            return Ok(Some(all));
        }
    }
}
