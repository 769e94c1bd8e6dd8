//! What a cluster has, collected from its responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    access::PrincipalInfo,
    address::{AddressInfo, GroupInfo, Settings},
    group::Lifetime,
    job::ScheduleRules,
    own_settings::SettingNames,
    settings::Setting,
    trial::SettingView,
};
use swarmmq_protocol::{
    id::{Address, GroupName},
    principal::PrincipalName,
    time::{WallTime, format_duration},
};

use crate::{
    address_settings::options,
    file::{AddressDefinition, Definitions, GroupDefinition, PrincipalDefinition, Scalar},
    schedule_table::{ScheduleDefinition, Template},
};

/// Settings that dead letters do not have of their own.
const NOT_FOR_DEAD_LETTERS: [&str; 4] = ["delay", "expired", "expire-after", "message-bytes"];

/// The part of a cluster that one principal sees.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(crate) tables: Definitions,
    /// All addresses and wildcards, also those that have no table here.
    pub(crate) listed: Vec<Address>,
    /// `None`: the cluster does not record them.
    pub(crate) own_settings: Option<BTreeMap<Address, SettingNames>>,
    /// The end of the latest pause of each group that has had one.
    pauses: BTreeMap<(Address, GroupName), WallTime>,
    /// The addresses that keep records, with their times.
    pub(crate) kept: BTreeMap<Address, Duration>,
    /// By address and name.
    pub(crate) schedules: BTreeMap<(Address, String), PresentSchedule>,
}

/// A schedule that the cluster keeps.
#[derive(Clone, Debug)]
pub struct PresentSchedule {
    /// When it ticks.
    pub rules: ScheduleRules,
    /// Whether a command has paused it. The revocation of its sender does not count.
    pub is_paused: bool,
    /// The principal that its ticks come from.
    pub sender: String,
    /// `None`: it was not read, or the principal cannot read it.
    pub template: Option<Template>,
}

impl State {
    /// A cluster of which only the names are known yet.
    ///
    /// * `listed`: its addresses, dead-letter queues and wildcards.
    /// * `own_settings`: what its addresses have set themselves. `None`: it does not record that,
    ///   as before data format 4.
    pub fn new(
        listed: Vec<Address>,
        own_settings: Option<BTreeMap<Address, SettingNames>>,
    ) -> Self {
        Self { listed, own_settings, ..Self::default() }
    }

    /// Adds an address or a wildcard, with its groups.
    pub fn add_address(&mut self, info: &AddressInfo) {
        let own = self.own_settings.as_ref().and_then(|all| all.get(&info.address));
        let table = address_table(info, own.copied().unwrap_or_default());
        self.tables.addresses.insert(info.address.to_string(), table);
        for group in info.groups.iter().filter(|it| it.controls.paused_until > WallTime(0)) {
            let name = (info.address.clone(), group.name.clone());
            self.pauses.insert(name, group.controls.paused_until);
        }
    }

    /// The groups that are paused at `now`.
    pub fn paused_at(&self, now: WallTime) -> impl Iterator<Item = &(Address, GroupName)> {
        self.pauses.iter().filter(move |(_, until)| now < **until).map(|(name, _)| name)
    }

    /// Adds the time for which an address keeps records.
    pub fn add_kept_records(&mut self, address: Address, time: Duration) {
        self.kept.insert(address, time);
    }

    /// Adds a schedule that the cluster keeps. One that a process holds is no definition.
    pub fn add_schedule(&mut self, address: Address, name: String, schedule: PresentSchedule) {
        self.schedules.insert((address, name), schedule);
    }

    /// Whether it has a schedule.
    pub fn has_schedules(&self) -> bool {
        !self.schedules.is_empty()
    }

    /// Adds a principal.
    pub fn add_principal(&mut self, principal: &PrincipalInfo) {
        let quotas = principal.quotas.iter();
        let quotas =
            quotas.map(|(quota, value)| (quota.text().to_owned(), value.to_string().into()));
        let table = PrincipalDefinition {
            allow: Some(principal.rules.0.iter().map(ToString::to_string).collect()),
            enabled: (!principal.enabled).then_some(false),
            certificate: principal.needs_certificate,
            groups: BTreeSet::new(),
            quotas: quotas.collect(),
        };
        self.tables.principals.insert(principal.name.to_string(), table);
    }

    /// Notes that a group is closed to all but one principal. It counts if both were added.
    pub fn add_closed_group(&mut self, address: &Address, group: &GroupName, to: &PrincipalName) {
        let table = self.tables.addresses.get(address.as_str());
        if table.is_some_and(|table| table.groups.contains_key(group.as_str()))
            && let Some(principal) = self.tables.principals.get_mut(to.as_str())
        {
            principal.groups.insert(format!("{address}@{group}"));
        }
    }

    /// Adds a setting of the cluster.
    pub fn add_setting(&mut self, setting: SettingView) {
        // A local cluster is open, and its export must not open another one.
        let is_defined = setting.name != Setting::OpenJoin(true).name();
        if let Some(default) = setting.default
            && is_defined
            && default != setting.value
        {
            self.tables.changed_defaults.insert(setting.name.clone(), default.into());
        }
        self.tables.settings.get_or_insert_default().insert(setting.name, setting.value.into());
    }

    /// All of it as a file, but only the settings that differ from their defaults and suit another
    /// cluster.
    pub fn into_export(self) -> Definitions {
        let mut all = self.tables;
        for (address, time) in self.kept.into_iter().filter(|(address, _)| takes_jobs(address)) {
            if let Some(table) = all.addresses.get_mut(address.as_str()) {
                table.keep_records = Some(format_duration(time).into());
            }
        }
        for ((address, name), it) in self.schedules {
            if let Some(table) = all.addresses.get_mut(address.as_str()) {
                let defined = ScheduleDefinition::of(&it.rules, it.is_paused, it.template.as_ref());
                table.schedules.insert(name, defined);
            }
        }
        if let Some(settings) = &mut all.settings {
            settings.retain(|name, _| all.changed_defaults.contains_key(name));
        }
        all
    }
}

fn address_table(info: &AddressInfo, own: SettingNames) -> AddressDefinition {
    let is_wildcard = info.address.is_wildcard();
    let is_dead_letter = info.address.is_dead_letter();
    let mut table = AddressDefinition {
        order: (!is_wildcard && !is_dead_letter).then(|| info.order.text().to_owned()),
        shards: info.settings.shards.filter(|count| *count > 1 && !is_dead_letter),
        settings: lines(&info.settings, is_dead_letter),
        defaults: lines(&info.defaults, is_dead_letter),
        own,
        default_groups: info.default_groups.iter().map(ToString::to_string).collect(),
        ..AddressDefinition::default()
    };
    for group in &info.groups {
        let name = group.name.to_string();
        if group.lifetime == Lifetime::Temporary {
            table.temporary.insert(name);
        } else {
            table.groups.insert(name, group_table(group, is_wildcard));
        }
    }
    table
}

fn lines(settings: &Settings, is_dead_letter: bool) -> BTreeMap<String, Scalar> {
    let mut all = options(settings);
    all.retain(|(name, _)| !(is_dead_letter && NOT_FOR_DEAD_LETTERS.contains(name)));
    all.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect()
}

fn group_table(group: &GroupInfo, is_wildcard: bool) -> GroupDefinition {
    let rate = group.controls.rate_limit.to_string().trim_end_matches("/s").to_owned();
    GroupDefinition {
        from: None,
        future_only: is_wildcard,
        expire_after: match group.lifetime {
            Lifetime::Idle(idle) => Some(format_duration(idle)),
            Lifetime::Permanent | Lifetime::Temporary => None,
        },
        rate: (!is_wildcard).then(|| rate.into()),
        per_key: (!is_wildcard).then_some(group.controls.key_limit),
    }
}

pub(crate) fn takes_jobs(address: &Address) -> bool {
    !address.is_wildcard() && !address.is_reserved() && !address.is_dead_letter()
}
