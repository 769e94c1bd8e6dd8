//! Routing policies for choosing between paths or shards, and the settings that operators change
//! for the whole cluster.

use std::{fmt, ops::RangeInclusive, time::Duration};

use bytes::{BufMut, BytesMut};

use crate::{
    codec::{DecodeError, Reader},
    id::ProducerId,
    limits::{LEASE_MIN, LEASE_TOTAL_LIMIT},
    split_mix::mix,
    time::{format_duration, parse_duration},
};

/// Strategy for choosing between several suitable paths or shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Policy {
    /// Chooses by a hash of the message's number. Uses direct links only, and leadership does not
    /// move. This is the baseline for comparisons: no measurement has any effect.
    StaticHash,
    /// Takes turns. Uses direct links only, and leadership does not move.
    RoundRobin,
    /// Takes turns among those that are about as good as the best one.
    #[default]
    LeastCost,
    /// Draws two at random and takes the better one, by response time and queue length.
    ///
    /// Source: "The power of two choices in randomized load balancing", Mitzenmacher, 2001.
    P2cEwma,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 4] = [Self::StaticHash, Self::RoundRobin, Self::LeastCost, Self::P2cEwma];

    /// Name on the command line and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::StaticHash => "static-hash",
            Self::RoundRobin => "round-robin",
            Self::LeastCost => "least-cost",
            Self::P2cEwma => "p2c-ewma",
        }
    }

    /// Policy with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.name() == name)
    }

    /// Number on the wire.
    pub fn number(self) -> u8 {
        match self {
            Self::StaticHash => 1,
            Self::RoundRobin => 2,
            Self::LeastCost => 3,
            Self::P2cEwma => 4,
        }
    }

    /// Policy for a number on the wire. `None`: a policy of a later version.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.number() == number)
    }

    /// Whether measurements affect the choice.
    pub fn is_adaptive(self) -> bool {
        matches!(self, Self::LeastCost | Self::P2cEwma)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A share of the producer sessions that uses another policy, for a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cohort {
    /// Policy of these sessions.
    pub policy: Policy,
    /// Size of the share in thousandths, at most 1,000.
    pub permille: u16,
}

/// Routing policy of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Policy of all sessions outside the cohort.
    pub policy: Policy,
    /// Sessions with another policy, for a comparison.
    pub cohort: Option<Cohort>,
}

impl Routing {
    /// Policy for one producer session. It does not change while the cohort stays the same.
    pub fn of_flow(&self, producer: ProducerId) -> Policy {
        match self.cohort {
            Some(cohort)
                if mix((producer.0 >> 64) as u64 ^ producer.0 as u64) % 1000 < u64::from(cohort.permille) =>
            {
                cohort.policy
            }
            _ => self.policy,
        }
    }

    /// Copy with one setting changed.
    pub fn with(mut self, setting: Setting) -> Self {
        match setting {
            Setting::Policy(policy) => self.policy = policy,
            Setting::Cohort(cohort) => self.cohort = cohort,
            // These settings do not concern routing.
            Setting::OpenJoin(_)
            | Setting::LeaseMax(_)
            | Setting::RebuildAfter(_)
            | Setting::Format(_)
            | Setting::KeepLog(_) => {}
        }
        self
    }

    /// All settings that concern routing, with their current values.
    pub fn settings(&self) -> [Setting; 2] {
        [Setting::Policy(self.policy), Setting::Cohort(self.cohort)]
    }

    /// Appends the encoded routing policy.
    pub fn put(&self, out: &mut BytesMut) {
        self.settings().into_iter().for_each(|setting| setting.put(out));
    }

    /// Decodes the output of [`Routing::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let first = Setting::read(reader)?;
        let second = Setting::read(reader)?;
        Ok(Self::default().with(first).with(second))
    }
}

/// A setting that operators change for the whole cluster while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// `routing.policy`: name of a policy.
    Policy(Policy),
    /// `routing.cohort`: `none` or POLICY:PERMILLE.
    Cohort(Option<Cohort>),
    /// `cluster.open_join`: whether nodes that know the peer secret can join without a join token.
    OpenJoin(bool),
    /// `consumer.lease_max`: longest time that a consumer can keep one message by extending its
    /// lease.
    LeaseMax(Duration),
    /// `cluster.rebuild_after`: absence of a node after which its replicas are rebuilt on other
    /// nodes. Zero: never.
    RebuildAfter(Duration),
    /// `cluster.format`: the data format that the nodes write (see [`crate::format`]). It only rises.
    Format(u8),
    /// `backup.keep_log`: how long nodes keep log that only the next backup needs.
    KeepLog(Duration),
}

/// Reason why a setting is not valid. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingError {
    /// There is no setting with this name.
    Name(String),
    /// The value is not allowed. Contains a description of the allowed values.
    Value(&'static str),
}

impl fmt::Display for SettingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "no setting `{name}`; there are {}", Setting::NAMES.join(", ")),
            Self::Value(fits) => write!(f, "the value must be {fits}"),
        }
    }
}

impl std::error::Error for SettingError {}

const POLICIES: &str = "static-hash, round-robin, least-cost or p2c-ewma";
const LEASES: &str = "a time between 100ms and 30d, such as 12h";
const KEEPS: &str = "0s, or a time of at most 30d such as 2h";
const KEEP_LOG_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
const FORMATS: &str = "a number from 1 to 255";
const REBUILDS: &str = "never, or a time of at least 5s such as 90s, 10m or 2h";
/// Allowed values. A shorter absence can be an election or a restart; a value above a century is a
/// mistake.
const REBUILD_AFTER: RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_secs(100 * 31_557_600);
const COHORTS: &str = "none, or POLICY:PERMILLE such as p2c-ewma:100, at most 1000";

impl Setting {
    /// Names of all settings.
    pub const NAMES: [&'static str; 7] = [
        "routing.policy",
        "routing.cohort",
        "cluster.open_join",
        "consumer.lease_max",
        "cluster.rebuild_after",
        "cluster.format",
        "backup.keep_log",
    ];

    /// Parses a setting from its name and value.
    pub fn parse(name: &str, value: &str) -> Result<Self, SettingError> {
        match name {
            "routing.policy" => Policy::parse(value).map(Self::Policy).ok_or(SettingError::Value(POLICIES)),
            "routing.cohort" if value == "none" => Ok(Self::Cohort(None)),
            "routing.cohort" => {
                let cohort = value.split_once(':').and_then(|(policy, permille)| {
                    let permille = permille.parse().ok().filter(|permille| *permille <= 1000)?;
                    Some(Cohort { policy: Policy::parse(policy)?, permille })
                });
                cohort.map(|cohort| Self::Cohort(Some(cohort))).ok_or(SettingError::Value(COHORTS))
            }
            "cluster.open_join" => match value {
                "true" => Ok(Self::OpenJoin(true)),
                "false" => Ok(Self::OpenJoin(false)),
                _ => Err(SettingError::Value("true or false")),
            },
            "consumer.lease_max" => parse_duration(value)
                .filter(|time| (LEASE_MIN..=LEASE_TOTAL_LIMIT).contains(time))
                .map(Self::LeaseMax)
                .ok_or(SettingError::Value(LEASES)),
            "cluster.rebuild_after" if value == "never" => Ok(Self::RebuildAfter(Duration::ZERO)),
            "cluster.rebuild_after" => parse_duration(value)
                .filter(|time| REBUILD_AFTER.contains(time))
                .map(Self::RebuildAfter)
                .ok_or(SettingError::Value(REBUILDS)),
            "cluster.format" => {
                let format = value.parse().ok().filter(|format| *format > 0);
                format.map(Self::Format).ok_or(SettingError::Value(FORMATS))
            }
            "backup.keep_log" => parse_duration(value)
                .filter(|time| *time <= KEEP_LOG_MAX)
                .map(Self::KeepLog)
                .ok_or(SettingError::Value(KEEPS)),
            other => Err(SettingError::Name(other.to_owned())),
        }
    }

    /// Name of the setting.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Policy(_) => Self::NAMES[0],
            Self::Cohort(_) => Self::NAMES[1],
            Self::OpenJoin(_) => Self::NAMES[2],
            Self::LeaseMax(_) => Self::NAMES[3],
            Self::RebuildAfter(_) => Self::NAMES[4],
            Self::Format(_) => Self::NAMES[5],
            Self::KeepLog(_) => Self::NAMES[6],
        }
    }

    /// Value as text. [`Setting::parse`] reads it back.
    pub fn value(&self) -> String {
        match self {
            Self::Policy(policy) => policy.to_string(),
            Self::Cohort(None) => "none".into(),
            Self::Cohort(Some(cohort)) => format!("{}:{}", cohort.policy, cohort.permille),
            Self::OpenJoin(open) => open.to_string(),
            Self::LeaseMax(time) | Self::KeepLog(time) => format_duration(*time),
            Self::RebuildAfter(Duration::ZERO) => "never".into(),
            Self::RebuildAfter(time) => format_duration(*time),
            Self::Format(format) => format.to_string(),
        }
    }

    /// Appends the encoded setting.
    pub fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Policy(policy) => {
                out.put_u8(1);
                out.put_u8(policy.number());
            }
            Self::Cohort(cohort) => {
                out.put_u8(2);
                out.put_u8(cohort.map_or(0, |cohort| cohort.policy.number()));
                out.put_u16(cohort.map_or(0, |cohort| cohort.permille));
            }
            Self::OpenJoin(open) => {
                out.put_u8(3);
                out.put_u8((*open).into());
            }
            Self::LeaseMax(time) => {
                out.put_u8(10);
                out.put_u32(time.as_millis() as u32);
            }
            Self::RebuildAfter(time) => {
                out.put_u8(22);
                out.put_u64(time.as_secs());
            }
            Self::Format(format) => out.put_slice(&[23, *format]),
            Self::KeepLog(time) => {
                out.put_u8(24);
                out.put_u32(time.as_millis() as u32);
            }
        }
    }

    /// Decodes the output of [`Setting::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let policy = |number| Policy::from_number(number).ok_or(DecodeError::Invalid("policy"));
        match reader.u8()? {
            1 => Ok(Self::Policy(policy(reader.u8()?)?)),
            2 => {
                let (number, permille) = (reader.u8()?, reader.u16()?);
                if permille > 1000 {
                    return Err(DecodeError::Invalid("permille"));
                }
                let cohort = (number > 0).then(|| policy(number)).transpose()?;
                Ok(Self::Cohort(cohort.map(|policy| Cohort { policy, permille })))
            }
            3 => Ok(Self::OpenJoin(reader.flag("open join")?)),
            10 => {
                let time = Duration::from_millis(reader.u32()?.into());
                let fits = (LEASE_MIN..=LEASE_TOTAL_LIMIT).contains(&time);
                if fits { Ok(Self::LeaseMax(time)) } else { Err(DecodeError::Invalid("lease")) }
            }
            22 => {
                let time = Duration::from_secs(reader.u64()?);
                let fits = time.is_zero() || REBUILD_AFTER.contains(&time);
                if fits { Ok(Self::RebuildAfter(time)) } else { Err(DecodeError::Invalid("rebuild after")) }
            }
            23 => match reader.u8()? {
                0 => Err(DecodeError::Invalid("format")),
                format => Ok(Self::Format(format)),
            },
            24 => match Duration::from_millis(reader.u32()?.into()) {
                time if time <= KEEP_LOG_MAX => Ok(Self::KeepLog(time)),
                _ => Err(DecodeError::Invalid("keep log")),
            },
            _ => Err(DecodeError::Invalid("setting")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed_from_text_and_errors_name_the_allowed_values() {
        for (name, value) in [
            ("routing.policy", "static-hash"),
            ("routing.policy", "p2c-ewma"),
            ("routing.cohort", "none"),
            ("routing.cohort", "round-robin:1000"),
            ("cluster.open_join", "true"),
            ("cluster.open_join", "false"),
            ("consumer.lease_max", "36h"),
            ("cluster.rebuild_after", "never"),
            ("cluster.rebuild_after", "90s"),
            ("cluster.rebuild_after", "10m"),
            ("cluster.rebuild_after", "2h"),
            ("cluster.format", "2"),
        ] {
            let setting = Setting::parse(name, value).unwrap();
            assert_eq!((setting.name(), setting.value().as_str()), (name, value));
            let mut bytes = BytesMut::new();
            setting.put(&mut bytes);
            let mut reader = Reader::new(bytes.freeze());
            assert_eq!(Setting::read(&mut reader), Ok(setting));
        }
        assert_eq!(Setting::parse("routing.policy", "best"), Err(SettingError::Value(POLICIES)));
        for bad in ["p2c-ewma:1001", "p2c-ewma", "p2c-ewma:-1", ":5", "best:5", ""] {
            assert_eq!(Setting::parse("routing.cohort", bad), Err(SettingError::Value(COHORTS)), "{bad}");
        }
        for bad in ["0", "31d", "long", "1.5h"] {
            assert_eq!(Setting::parse("consumer.lease_max", bad), Err(SettingError::Value(LEASES)), "{bad}");
        }
        for bad in ["4s", "0", "", "m", "10 m", "-5m", "99999999999999999999h"] {
            let refused = Err(SettingError::Value(REBUILDS));
            assert_eq!(Setting::parse("cluster.rebuild_after", bad), refused, "{bad}");
        }
        for bad in ["0", "256", "new", ""] {
            assert_eq!(Setting::parse("cluster.format", bad), Err(SettingError::Value(FORMATS)), "{bad}");
        }
        let unknown = Setting::parse("routing.colour", "red").unwrap_err();
        assert_eq!(
            unknown.to_string(),
            "no setting `routing.colour`; there are routing.policy, routing.cohort, cluster.open_join, \
             consumer.lease_max, cluster.rebuild_after, cluster.format, backup.keep_log"
        );
    }

    #[test]
    fn a_cohort_has_about_the_configured_size_and_sessions_stay_in_it() {
        let cohort = Some(Cohort { policy: Policy::StaticHash, permille: 100 });
        let routing = Routing { policy: Policy::LeastCost, cohort };
        let policies: Vec<Policy> =
            (1..=10_000).map(|n| routing.of_flow(ProducerId(u128::MAX / 10_007 * n))).collect();
        let of_cohort = policies.iter().filter(|policy| **policy == Policy::StaticHash).count();
        assert!((900..1100).contains(&of_cohort), "{of_cohort}");
        assert_eq!(routing.of_flow(ProducerId(77)), routing.of_flow(ProducerId(77)));
        let all = routing.with(Setting::Cohort(Some(Cohort { policy: Policy::RoundRobin, permille: 1000 })));
        assert_eq!(all.of_flow(ProducerId(5)), Policy::RoundRobin);
        assert_eq!(routing.with(Setting::Cohort(None)).of_flow(ProducerId(5)), Policy::LeastCost);
    }

    #[test]
    fn unknown_settings_of_a_later_version_are_refused() {
        for bytes in [&[1u8, 9][..], &[2, 9, 0, 5], &[2, 1, 255, 255], &[3, 2], &[4, 1], &[1]] {
            assert!(Setting::read(&mut Reader::new(bytes.to_vec().into())).is_err(), "{bytes:?}");
        }
    }
}
