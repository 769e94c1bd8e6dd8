//! One step of a plan, and the command that it stands for.

use std::{fmt, path::PathBuf, time::Duration};

use swarmmq_admin::{
    access::Quota,
    address::Settings,
    group::{ControlChange, Lifetime},
    job::ScheduleRules,
    own_settings::SettingNames,
    settings::Setting,
};
use swarmmq_protocol::{
    frame::StartAt,
    id::{Address, GroupName},
    limits::CATCH_UP,
    order::Order,
    principal::PrincipalName,
    time::format_duration,
};

use crate::{
    address_settings::{names, options},
    schedule_table::{DEFAULT_ZONE, Template},
};

/// One change. It is displayed as the command that a person would type for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// `settings set`.
    Setting(Setting),
    /// `address`, for an address or a wildcard.
    Address(Address, AddressAction),
    /// `group`.
    Group(Address, GroupName, GroupAction),
    /// `address set --keep-records`.
    KeepRecords(Address, Duration),
    /// `schedule`, for the one with this name.
    Schedule(Address, String, ScheduleAction),
    /// `access`.
    Access(PrincipalName, AccessAction),
}

/// What happens to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressAction {
    /// `address create`.
    Create {
        /// `None`: the default order.
        order: Option<Order>,
        /// With its number of shards.
        settings: Settings,
        /// Those of `settings` that are not its own.
        inherited: SettingNames,
    },
    /// `address set`.
    Set {
        /// Only those that change.
        settings: Settings,
        /// Those of `settings` that are not its own.
        inherited: SettingNames,
    },
    /// `address set --future-only`. The addresses that exist have steps of their own.
    SetWildcard {
        /// Only those that change.
        settings: Settings,
        /// Those that it no longer has.
        reset: SettingNames,
    },
    /// `address rm`.
    Remove,
}

/// What happens to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupAction {
    /// `group create`.
    Create {
        /// `None` only with `future_only`.
        from: Option<Start>,
        /// `None`: it is permanent.
        expire_after: Option<Duration>,
        /// The addresses that exist below its wildcard do not get it.
        future_only: bool,
    },
    /// `group set`.
    Set(ControlChange),
    /// `group rm`.
    Remove,
}

/// Where a new group begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// As the file has it.
    pub text: String,
    /// What that meant when the plan was made.
    pub at: StartAt,
}

/// What happens to a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleAction {
    /// `schedule add`. Its command is displayed without the message, because plans get into logs.
    Set(Box<ScheduleChange>),
    /// `schedule pause`.
    Pause,
    /// `schedule resume`.
    Resume,
    /// `schedule rm`.
    Remove,
}

/// A schedule that is new, or differs from the one with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleChange {
    /// When it ticks.
    pub rules: ScheduleRules,
    /// What it stores.
    pub template: Template,
    /// Its sender so far. `None`: it is new.
    pub sender: Option<String>,
    /// It is new, and is not to tick.
    pub begins_paused: bool,
}

/// What happens to a principal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessAction {
    /// `access add`.
    Add {
        /// Its rules.
        allow: Vec<String>,
        /// Its quotas.
        quotas: Vec<(Quota, u64)>,
        /// Where its keyring is written.
        keyring: PathBuf,
    },
    /// `access allow`.
    Allow(Vec<String>),
    /// `access deny`.
    Deny(Vec<String>),
    /// `access quota`.
    Quota(Vec<(Quota, u64)>),
    /// `access give`.
    Give(Address, GroupName),
    /// `access enable`.
    Enable,
    /// `access disable`.
    Disable,
    /// `access remove`.
    Remove,
}

impl Step {
    /// Whether it creates an address or a group.
    pub(crate) fn creates(&self) -> bool {
        matches!(
            self,
            Self::Address(_, AddressAction::Create { .. })
                | Self::Group(_, _, GroupAction::Create { .. })
        )
    }

    /// Whether it removes an address or a group, and so can remove messages.
    pub fn removes_messages(&self) -> bool {
        matches!(
            self,
            Self::Address(_, AddressAction::Remove) | Self::Group(_, _, GroupAction::Remove)
        )
    }

    /// Whether it changes the roster, which the master key signs.
    pub fn needs_master_key(&self) -> bool {
        use AccessAction::{Add, Allow, Deny, Remove};
        matches!(self, Self::Access(_, Add { .. } | Allow(_) | Deny(_) | Remove))
    }

    /// The address or wildcard that it is about.
    pub(crate) fn address(&self) -> Option<&Address> {
        match self {
            Self::Address(address, _)
            | Self::Group(address, ..)
            | Self::KeepRecords(address, _)
            | Self::Schedule(address, ..) => Some(address),
            Self::Setting(_) | Self::Access(..) => None,
        }
    }

    /// The words of its command, with the names last if one of them looks like an option.
    pub(crate) fn words(&self) -> Vec<String> {
        let (noun, names, Verb { verb, options }) = match self {
            Self::Setting(setting) => {
                let assignment = format!("{}={}", setting.name(), setting.value());
                ("settings", vec![assignment], Verb::alone("set"))
            }
            Self::Address(address, action) => ("address", vec![address.to_string()], action.verb()),
            Self::Group(address, group, action) => {
                ("group", vec![address.to_string(), group.to_string()], action.verb())
            }
            Self::KeepRecords(address, time) => {
                let options = vec![format!("--keep-records={}", format_duration(*time))];
                ("address", vec![address.to_string()], Verb { verb: "set", options })
            }
            Self::Schedule(address, name, action @ ScheduleAction::Set(_)) => {
                let names = vec![name.clone(), address.to_string(), "...".to_owned()];
                ("schedule", names, action.verb())
            }
            Self::Schedule(address, name, action) => {
                let options = vec![format!("--address={address}")];
                ("schedule", vec![name.clone()], Verb { options, ..action.verb() })
            }
            Self::Access(name, action) => ("access", vec![name.to_string()], action.verb()),
        };
        let command = vec![noun.to_owned(), verb.to_owned()];
        if names.iter().any(|name| name.starts_with('-')) {
            [command, options, vec!["--".to_owned()], names].concat()
        } else {
            [command, names, options].concat()
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:=/".contains(c);
        f.write_str("swarmmq")?;
        for word in self.words() {
            if word.chars().all(is_plain) {
                write!(f, " {word}")?;
            } else {
                write!(f, " '{}'", word.replace('\'', r"'\''"))?;
            }
        }
        Ok(())
    }
}

/// A subcommand, and its words other than the names.
struct Verb {
    verb: &'static str,
    options: Vec<String>,
}

impl Verb {
    fn alone(verb: &'static str) -> Self {
        Self { verb, options: Vec::new() }
    }
}

impl AddressAction {
    fn verb(&self) -> Verb {
        match self {
            Self::Create { order, settings, inherited } => {
                let mut options = Vec::new();
                if let Some(order) = order {
                    options.extend(["--order".to_owned(), order.text().to_owned()]);
                }
                if let Some(count) = settings.shards {
                    options.extend(["--shards".to_owned(), count.to_string()]);
                }
                options.extend(setting_words(settings, *inherited));
                Verb { verb: "create", options }
            }
            Self::Set { settings, inherited } => {
                Verb { verb: "set", options: setting_words(settings, *inherited) }
            }
            Self::SetWildcard { settings, reset } => {
                let mut options = setting_words(settings, SettingNames::default());
                options.extend(reset.names().map(|name| format!("--reset={name}")));
                options.push("--future-only".to_owned());
                Verb { verb: "set", options }
            }
            Self::Remove => Verb::alone("rm"),
        }
    }
}

fn setting_words(settings: &Settings, inherited: SettingNames) -> Vec<String> {
    let given = options(settings).into_iter();
    let mut words = Vec::from_iter(given.flat_map(|(name, value)| [format!("--{name}"), value]));
    if inherited.is_empty() {
        return words;
    }
    if inherited == names(settings) {
        words.push("--inherit".to_owned());
    } else {
        words.push(format!("--inherit={}", Vec::from_iter(inherited.names()).join(",")));
    }
    words
}

impl GroupAction {
    fn verb(&self) -> Verb {
        let expire_word = |idle: Duration| format!("--expire-after={}", format_duration(idle));
        let mut options = Vec::new();
        match self {
            Self::Create { from, expire_after, future_only } => {
                options.extend(from.as_ref().map(|from| format!("--from={}", from.text)));
                options.extend(expire_after.map(expire_word));
                options.extend(future_only.then(|| "--future-only".to_owned()));
                Verb { verb: "create", options }
            }
            Self::Set(change) => {
                options.extend(change.lifetime.map(|lifetime| match lifetime {
                    Lifetime::Idle(idle) => expire_word(idle),
                    Lifetime::Permanent | Lifetime::Temporary => "--expire-after=0".to_owned(),
                }));
                options.extend(change.rate_limit.map(|rate| format!("--rate={rate}")));
                options.extend(change.key_limit.map(|limit| format!("--per-key={limit}")));
                Verb { verb: "set", options }
            }
            Self::Remove => Verb::alone("rm"),
        }
    }
}

impl ScheduleAction {
    fn verb(&self) -> Verb {
        match self {
            Self::Set(change) => {
                let ScheduleRules { expression, zone, catch_up, skips_overlap } = &change.rules;
                let mut options = vec!["--cron".to_owned(), expression.clone()];
                options.extend((zone != DEFAULT_ZONE).then(|| format!("--time-zone={zone}")));
                if *catch_up != CATCH_UP {
                    options.push(format!("--catch-up={}", format_duration(*catch_up)));
                }
                options.extend(skips_overlap.then(|| "--skip-overlap".to_owned()));
                Verb { verb: "add", options }
            }
            Self::Pause => Verb::alone("pause"),
            Self::Resume => Verb::alone("resume"),
            Self::Remove => Verb::alone("rm"),
        }
    }
}

impl AccessAction {
    fn verb(&self) -> Verb {
        let assignments = |quotas: &[(Quota, u64)]| {
            Vec::from_iter(quotas.iter().map(|(quota, value)| format!("{}={value}", quota.text())))
        };
        match self {
            Self::Add { allow, quotas, keyring } => {
                let mut options =
                    Vec::from_iter(allow.iter().map(|rule| format!("--allow={rule}")));
                options.extend(assignments(quotas).iter().map(|quota| format!("--quota={quota}")));
                options.push(format!("--out={}", keyring.display()));
                Verb { verb: "add", options }
            }
            Self::Allow(rules) => Verb { verb: "allow", options: rules.clone() },
            Self::Deny(rules) => Verb { verb: "deny", options: rules.clone() },
            Self::Quota(quotas) => Verb { verb: "quota", options: assignments(quotas) },
            Self::Give(address, group) => {
                Verb { verb: "give", options: vec![format!("{address}@{group}")] }
            }
            Self::Enable => Verb::alone("enable"),
            Self::Disable => Verb::alone("disable"),
            Self::Remove => Verb::alone("remove"),
        }
    }
}
