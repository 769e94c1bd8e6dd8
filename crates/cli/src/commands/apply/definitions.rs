//! The file of `apply` and `export`, and the same read from a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use swarmmq_admin::{
    access::{AccessRequest, PrincipalInfo, Quota},
    address::{AddressInfo, GroupInfo},
    group::Lifetime,
    rate::Rate,
    request::AdminRequest,
    response::AdminResponse,
    settings::Setting,
};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::{error::Code, id::Address, time::format_duration};

use crate::support::{
    address_settings::options,
    addresses::{SoFar, wildcards},
    output::Outcomes,
    reasons::unexpected,
    settings,
};

/// Settings that dead letters do not have of their own.
const NOT_FOR_DEAD_LETTERS: [&str; 4] = ["delay", "expired", "expire-after", "message-bytes"];

/// What a cluster has, or is to have.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Definitions {
    /// `None`: the file has no such table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) settings: Option<BTreeMap<String, Scalar>>,
    /// The defaults of the settings that differ from them and can return. No file has them.
    #[serde(skip)]
    pub(super) changed_defaults: BTreeMap<String, Scalar>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) addresses: BTreeMap<String, AddressDefinition>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) principals: BTreeMap<String, PrincipalDefinition>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct AddressDefinition {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) order: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) shards: Option<u32>,
    /// The options of `address set`, without their dashes.
    #[serde(flatten)]
    pub(super) settings: BTreeMap<String, Scalar>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) groups: BTreeMap<String, GroupDefinition>,
    /// Groups that end with their consumers. No file defines them.
    #[serde(skip)]
    pub(super) temporary: BTreeSet<String>,
    /// The settings that it would begin with now. No file has them.
    #[serde(skip)]
    pub(super) defaults: BTreeMap<String, Scalar>,
    /// The groups that wildcards would give it now, also those that the principal cannot see.
    #[serde(skip)]
    pub(super) default_groups: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct GroupDefinition {
    /// Only for its creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) from: Option<String>,
    /// Only for its creation at a wildcard: the addresses that exist, or that the file creates, do
    /// not get it. An export names the groups of each of those itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) future_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expire_after: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rate: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) per_key: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PrincipalDefinition {
    /// All its rules.
    pub(super) allow: Option<Vec<String>>,
    pub(super) enabled: Option<bool>,
    /// It must show one. A file cannot change that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) certificate: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) quotas: BTreeMap<String, Scalar>,
}

/// A value as it stands on the command line.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(untagged, expecting = "a text, a number, true or false; put names with dots in quotes")]
pub(super) enum Scalar {
    Flag(bool),
    Whole(i64),
    Fraction(f64),
    Text(String),
}

impl From<String> for Scalar {
    fn from(text: String) -> Self {
        let typed = text.parse().map(Self::Flag).ok().or(text.parse().map(Self::Whole).ok());
        typed.filter(|typed| typed.to_string() == text).unwrap_or(Self::Text(text))
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(value) => value.fmt(f),
            Self::Whole(value) => value.fmt(f),
            Self::Fraction(value) => value.fmt(f),
            Self::Text(value) => value.fmt(f),
        }
    }
}

impl Definitions {
    /// Whether it defines nothing, like the file of an `export` that failed.
    pub(super) fn is_empty(&self) -> bool {
        let has_settings = self.settings.as_ref().is_some_and(|all| !all.is_empty());
        !has_settings && self.addresses.is_empty() && self.principals.is_empty()
    }

    /// Everything that the principal administers or sees, but only the settings that differ from
    /// their defaults and suit another cluster.
    pub(super) async fn export(client: &SwarmMq) -> Outcomes<Self> {
        let mut all = Self::present(client, &Self::default(), Vec::new()).await?;
        if let Some(settings) = &mut all.settings {
            settings.retain(|name, _| all.changed_defaults.contains_key(name));
        }
        let listed = client.list_addresses().await?;
        let names = listed.into_iter().map(|(name, _)| name).chain(wildcards(client).await?);
        all.addresses = addresses(client, names).await?;
        Ok(all)
    }

    /// The addresses with these `names`, the settings and the principals. It needs rules only for
    /// what `wanted` has tables for, and lacks the rest without them.
    pub(super) async fn present(
        client: &SwarmMq,
        wanted: &Self,
        names: Vec<Address>,
    ) -> Outcomes<Self> {
        let mut all =
            Self { addresses: addresses(client, names.into_iter()).await?, ..Self::default() };
        let principals =
            if_allowed(principals(client).await.map(Some), !wanted.principals.is_empty())?;
        // Only those who may list principals may change settings.
        if principals.is_some() || wanted.settings.is_some() {
            all.read_settings(client).await?;
        }
        all.principals = principals.unwrap_or_default();
        Ok(all)
    }

    async fn read_settings(&mut self, client: &SwarmMq) -> Outcomes<()> {
        for view in settings::current_report(client).await?.settings {
            // A local cluster is open, and its export must not open another one.
            let is_defined = view.name != Setting::OpenJoin(true).name();
            let is_changed = |default: &String| is_defined && *default != view.value;
            let default = view.default.filter(is_changed);
            self.changed_defaults.extend(default.map(|it| (view.name.clone(), it.into())));
            self.settings.get_or_insert_default().insert(view.name, view.value.into());
        }
        Ok(())
    }
}

/// Takes what the principal may not see for empty, unless it `is_needed`.
pub(super) fn if_allowed<T: Default>(result: Outcomes<T>, is_needed: bool) -> Outcomes<T> {
    match result {
        Err(failure) if failure.code == Code::NotAllowed.text() && !is_needed => Ok(T::default()),
        result => result,
    }
}

/// Those of `names` that exist.
async fn addresses(
    client: &SwarmMq,
    names: impl Iterator<Item = Address>,
) -> Outcomes<BTreeMap<String, AddressDefinition>> {
    let mut all = BTreeMap::new();
    for name in names {
        match SoFar::of(client, &name).await {
            Ok(SoFar { info, .. }) => {
                _ = all.insert(name.to_string(), AddressDefinition::of(&info))
            }
            Err(failure) if failure.code == Code::NoSuchAddress.text() => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(all)
}

impl AddressDefinition {
    fn of(
        AddressInfo { address, order, settings, groups, defaults, default_groups, .. }: &AddressInfo,
    ) -> Self {
        let (is_wildcard, is_dead) = (address.is_wildcard(), address.is_dead_letter());
        let has = |name: &&str| !(is_dead && NOT_FOR_DEAD_LETTERS.contains(name));
        let shards = settings.shards.filter(|count| *count > 1 && !is_dead);
        let lines = |settings| {
            let own = options(settings).into_iter().filter(|(name, _)| has(name));
            own.map(|(name, value)| (name.to_owned(), value.into())).collect()
        };
        let (lasting, temporary): (Vec<_>, Vec<_>) =
            groups.iter().partition(|group| group.lifetime != Lifetime::Temporary);
        let group = |it: &GroupInfo| (it.name.to_string(), GroupDefinition::of(it, is_wildcard));
        Self {
            order: (!is_wildcard && !is_dead).then(|| order.text().to_owned()),
            shards,
            settings: lines(settings),
            defaults: lines(defaults),
            default_groups: default_groups.iter().map(ToString::to_string).collect(),
            groups: lasting.into_iter().map(group).collect(),
            temporary: temporary.iter().map(|group| group.name.to_string()).collect(),
        }
    }
}

impl GroupDefinition {
    /// Where it begins. The default does not depend on the groups that exist, as that of
    /// `group create` does: a second run after a failure would skip the backlog.
    pub(super) fn start(&self) -> Option<&str> {
        self.from.as_deref().or((!self.future_only).then_some("start"))
    }

    /// `Err`: why it is no rate.
    pub(super) fn rate(&self) -> Result<Option<Rate>, &'static str> {
        self.rate.as_ref().map(|rate| rate.to_string().parse()).transpose()
    }

    fn of(GroupInfo { lifetime, controls, .. }: &GroupInfo, is_wildcard: bool) -> Self {
        Self {
            from: None,
            future_only: is_wildcard,
            expire_after: match lifetime {
                Lifetime::Idle(idle) => Some(format_duration(*idle)),
                _ => None,
            },
            rate: (!is_wildcard)
                .then(|| controls.rate_limit.to_string().trim_end_matches("/s").to_owned().into()),
            per_key: (!is_wildcard).then_some(controls.key_limit),
        }
    }
}

async fn principals(client: &SwarmMq) -> Outcomes<BTreeMap<String, PrincipalDefinition>> {
    let response = client.admin(AdminRequest::Access(AccessRequest::List)).await?;
    let Some(AdminResponse::Principals(all)) = response else { return Err(unexpected()) };
    let quota = |(quota, value): (Quota, u64)| (quota.text().to_owned(), value.to_string().into());
    let definition = |one: PrincipalInfo| {
        let allow = Some(one.rules.0.iter().map(ToString::to_string).collect());
        let quotas = one.quotas.iter().map(quota).collect();
        (
            one.name.to_string(),
            PrincipalDefinition {
                allow,
                enabled: (!one.enabled).then_some(false),
                certificate: one.needs_certificate,
                quotas,
            },
        )
    };
    Ok(all.into_iter().map(definition).collect())
}
