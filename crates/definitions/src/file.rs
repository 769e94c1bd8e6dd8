//! The file of `apply` and `export`. The same tables hold what a cluster has.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use swarmmq_admin::{own_settings::SettingNames, rate::Rate};
use swarmmq_protocol::id::Address;

use crate::{
    error::{Error, Result},
    schedule_table::ScheduleDefinition,
};

/// The first and the last line of an export in TOML, whose beginning is valid by itself.
const FIRST_LINE: &str =
    "# swarmmq export: `apply` refuses this file without its line about the end";
const LAST_LINE: &str = "# end of swarmmq export";

/// How a file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// As [`Definitions::to_toml`] writes it.
    Toml,
    /// As `export --json` prints it.
    Json,
}

/// What a cluster has, or is to have.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Definitions {
    /// `None`: the file has no such table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<BTreeMap<String, Scalar>>,
    /// The defaults of the settings that differ from them and can return. No file has them.
    #[serde(skip)]
    pub(crate) changed_defaults: BTreeMap<String, Scalar>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) addresses: BTreeMap<String, AddressDefinition>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) principals: BTreeMap<String, PrincipalDefinition>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct AddressDefinition {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) order: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shards: Option<u32>,
    #[serde(rename = "keep-records", skip_serializing_if = "Option::is_none")]
    pub(crate) keep_records: Option<Scalar>,
    /// The other options of `address set`, without their dashes.
    #[serde(flatten)]
    pub(crate) settings: BTreeMap<String, Scalar>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) groups: BTreeMap<String, GroupDefinition>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) schedules: BTreeMap<String, ScheduleDefinition>,
    /// Groups that end with their consumers. No file defines them.
    #[serde(skip)]
    pub(crate) temporary: BTreeSet<String>,
    /// The settings that it would begin with now. No file has them.
    #[serde(skip)]
    pub(crate) defaults: BTreeMap<String, Scalar>,
    /// In a cluster: the settings that it is recorded to have set itself.
    #[serde(skip)]
    pub(crate) own: SettingNames,
    /// In a completed file: the lines that were added, because they return to their defaults.
    #[serde(skip)]
    pub(crate) added: SettingNames,
    /// In a completed file: the lines that are not its own, although the file has them.
    #[serde(skip)]
    pub(crate) inherited: SettingNames,
    /// The groups that wildcards would give it now, also those that the principal cannot see.
    #[serde(skip)]
    pub(crate) default_groups: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct GroupDefinition {
    /// Only for its creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<String>,
    /// Only for its creation at a wildcard: the addresses that exist, or that the file creates, do
    /// not get it. An export names the groups of each of those itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) future_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expire_after: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) per_key: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PrincipalDefinition {
    /// All its rules.
    pub(crate) allow: Option<Vec<String>>,
    pub(crate) enabled: Option<bool>,
    /// It must show one. A file cannot change that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) certificate: bool,
    /// Groups that are closed to all others, as `ADDRESS@GROUP`. A file opens none.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) groups: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) quotas: BTreeMap<String, Scalar>,
}

/// A value as it stands on the command line.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(
    untagged,
    expecting = "this is no setting: put a name with dots in quotes, as in [addresses.\"shop.orders\"]"
)]
pub(crate) enum Scalar {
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

/// The two sides of a plan.
#[derive(Clone, Copy)]
pub(crate) struct Sides<'a> {
    pub(crate) wanted: &'a Definitions,
    pub(crate) present: &'a Definitions,
}

impl Definitions {
    /// Reads the text of a file. Names and values are checked when it is planned.
    pub fn parse(text: &str, syntax: Syntax) -> Result<Self> {
        let count = |mark: &str| text.lines().filter(|line| line.trim_end() == mark).count();
        if count(FIRST_LINE) > count(LAST_LINE) {
            let hint = format!("export it again; if it is complete, add the line `{LAST_LINE}`");
            return Err(Error::invalid_with("it is an export that was cut off", hint));
        }
        let parsed = match syntax {
            Syntax::Toml => toml::from_str(text).map_err(|error| error.to_string()),
            Syntax::Json => serde_json::from_str(text).map_err(|error| error.to_string()),
        };
        let hint = "`swarmmq export` prints a valid file";
        parsed.map_err(|why| Error::invalid_with(why.trim_end(), hint))
    }

    /// The text of an export. [`Definitions::parse`] refuses it if it is cut off.
    pub fn to_toml(&self) -> String {
        let tables = toml::to_string(self).expect("its keys are texts");
        format!("{FIRST_LINE}\n{tables}\n{LAST_LINE}")
    }

    /// Whether it defines nothing, like the file of an `export` that failed.
    pub fn is_empty(&self) -> bool {
        let has_settings = self.settings.as_ref().is_some_and(|all| !all.is_empty());
        !has_settings && self.addresses.is_empty() && self.principals.is_empty()
    }

    /// Whether it has a table of settings, even an empty one.
    pub fn has_settings(&self) -> bool {
        self.settings.is_some()
    }

    /// Whether it defines a principal.
    pub fn has_principals(&self) -> bool {
        !self.principals.is_empty()
    }

    /// Whether it has a schedule or a time for records, which need data format 4.
    pub fn has_jobs(&self) -> bool {
        self.addresses.values().any(AddressDefinition::has_jobs)
    }

    /// Whether it has a table for this schedule.
    pub fn has_schedule(&self, address: &Address, name: &str) -> bool {
        self.addresses.get(address.as_str()).is_some_and(|it| it.schedules.contains_key(name))
    }
}

impl AddressDefinition {
    pub(crate) fn has_jobs(&self) -> bool {
        self.keep_records.is_some() || !self.schedules.is_empty()
    }
}

impl GroupDefinition {
    /// Where it begins. The default does not depend on the groups that exist, as that of
    /// `group create` does: a second run after a failure would skip the backlog.
    pub(crate) fn start(&self) -> Option<&str> {
        self.from.as_deref().or((!self.future_only).then_some("start"))
    }

    pub(crate) fn rate(&self) -> Result<Option<Rate>> {
        let parse = |rate: &Scalar| rate.to_string().parse::<Rate>().map_err(Error::invalid);
        self.rate.as_ref().map(parse).transpose()
    }
}
