//! The settings that operators change for the whole cluster: names, ranges and texts.

use std::{ops::RangeInclusive, time::Duration};

use swarmmq_protocol::{
    id::{Address, Zone},
    limits::{LEASE_MIN, LEASE_TOTAL_LIMIT, SHARDS_MAX},
    policy::{Cohort, Policy},
    size::parse_size,
    time::{format_duration, parse_duration},
};

use crate::overrides::Avoided;

/// A setting that operators change for the whole cluster while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// `cluster.format`: the data format that the nodes write (see [`crate::format`]). It only
    /// rises.
    Format(u8),
    /// `backup.keep_log`: how long nodes keep log that only the next backup needs.
    KeepLog(Duration),
    /// `history.max_bytes`: size of the journal on each node.
    HistoryBytes(u64),
    /// `history.max_age`: age at which events are deleted.
    HistoryAge(Duration),
    /// `history.trace_sample`: one in this many messages is traced. Zero: none.
    TraceSample(u32),
    /// `history.trace_slow`: a message is traced if one of its steps takes this long. Zero: never.
    TraceSlow(Duration),
    /// `routing.avoid`: nodes and links that are used only where nothing else works.
    Avoid(Avoided),
    /// `routing.frozen`: paths change only when they break.
    Frozen(bool),
    /// `placement.paused`: replicas and leaders stay where they are.
    Paused(bool),
    /// `metrics.addresses`: addresses with latency histograms of their own.
    Measured(Vec<Address>),
    /// `dedup.max_keys`: deduplication keys that one shard remembers.
    DedupKeys(u32),
    /// `clock.grace`: how long a jump of the wall clocks must last before it counts.
    ClockGrace(Duration),
    /// `cluster.shards`: number of data shards. It only rises.
    Shards(u32),
    /// `cluster.replicas`: replicas of each data shard, 3 or 5.
    Replicas(u8),
    /// `placement.planner`: whether the planner chooses leaders. Without it, a hash does.
    Planner(bool),
    /// `placement.leader_zones`: zones that leaders are wanted in, the best first.
    LeaderZones(Vec<Zone>),
    /// `placement.copy_rate`: bytes per second that one node sends to replicas that move.
    CopyRate(u64),
}

impl Setting {
    /// Names of all settings.
    pub const NAMES: [&'static str; 22] = [
        "routing.policy",
        "routing.cohort",
        "cluster.open_join",
        "consumer.lease_max",
        "cluster.rebuild_after",
        "cluster.format",
        "backup.keep_log",
        "history.max_bytes",
        "history.max_age",
        "history.trace_sample",
        "history.trace_slow",
        "routing.avoid",
        "routing.frozen",
        "placement.paused",
        "metrics.addresses",
        "dedup.max_keys",
        "clock.grace",
        "cluster.shards",
        "cluster.replicas",
        "placement.planner",
        "placement.leader_zones",
        "placement.copy_rate",
    ];

    /// Parses a setting from its name and value.
    pub fn parse(name: &str, value: &str) -> Result<Self, SettingError> {
        let flag = || value.parse().map_err(|_| SettingError::Value("true or false"));
        match name {
            "routing.policy" => {
                Policy::parse(value).map(Self::Policy).ok_or(SettingError::Value(POLICIES))
            }
            "routing.cohort" if value == "none" => Ok(Self::Cohort(None)),
            "routing.cohort" => {
                let cohort = value.split_once(':').and_then(|(policy, permille)| {
                    let permille = permille.parse().ok().filter(|permille| *permille <= 1000)?;
                    Some(Cohort { policy: Policy::parse(policy)?, permille })
                });
                cohort.map(|cohort| Self::Cohort(Some(cohort))).ok_or(SettingError::Value(COHORTS))
            }
            "cluster.open_join" => flag().map(Self::OpenJoin),
            "routing.frozen" => flag().map(Self::Frozen),
            "placement.paused" => flag().map(Self::Paused),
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
            "history.max_bytes" => parse_size(value)
                .filter(|bytes| (8 << 20..=64 << 30).contains(bytes) && bytes % (1 << 20) == 0)
                .map(Self::HistoryBytes)
                .ok_or(SettingError::Value("a size in whole MiB, from 8MiB to 64GiB")),
            "clock.grace" => parse_duration(value)
                .filter(|time| (1..=30 * 86_400).contains(&time.as_secs()))
                .map(Self::ClockGrace)
                .ok_or(SettingError::Value("a time between 1s and 30d, such as 1h")),
            "history.max_age" => parse_duration(value)
                .filter(|time| time.as_secs() >= 3_600)
                .map(Self::HistoryAge)
                .ok_or(SettingError::Value("a time of at least 1h, such as 90d")),
            "history.trace_sample" => value
                .parse()
                .map(Self::TraceSample)
                .map_err(|_| SettingError::Value("N to trace one in N messages, or 0")),
            "history.trace_slow" if value == "never" => Ok(Self::TraceSlow(Duration::ZERO)),
            "history.trace_slow" => parse_duration(value)
                .filter(|time| !time.is_zero())
                .map(Self::TraceSlow)
                .ok_or(SettingError::Value("never, or a time such as 500ms")),
            "routing.avoid" => Avoided::parse(value)
                .map(Self::Avoid)
                .ok_or(SettingError::Value("none, or up to 8 nodes and links such as 3,1-2")),
            "metrics.addresses" => parse_addresses(value).map(Self::Measured).ok_or(
                SettingError::Value("none, or up to 16 addresses with commas, in 255 bytes"),
            ),
            "dedup.max_keys" => {
                let keys = value.parse().ok().filter(|keys| (2..=100_000_000).contains(keys));
                keys.map(Self::DedupKeys).ok_or(SettingError::Value("a number from 2 to 100000000"))
            }
            "cluster.shards" => {
                let count = value.parse().ok().filter(|count| (1..=SHARDS_MAX).contains(count));
                count.map(Self::Shards).ok_or(SettingError::Value("a number from 1 to 256"))
            }
            _ => Self::parse_placement(name, value),
        }
    }

    fn parse_placement(name: &str, value: &str) -> Result<Self, SettingError> {
        let (setting, allowed) = match name {
            "cluster.replicas" => {
                let count = value.parse().ok().filter(|count| [3, 5].contains(count));
                (count.map(Self::Replicas), "3 or 5")
            }
            "placement.planner" => (value.parse().ok().map(Self::Planner), "true or false"),
            "placement.leader_zones" => (
                parse_zones(value).map(Self::LeaderZones),
                "none, or different zones with commas, the best first, in 255 bytes",
            ),
            "placement.copy_rate" => (
                (parse_size(value))
                    .filter(|bytes| (4 << 20..=16 << 30).contains(bytes) && bytes % (1 << 20) == 0)
                    .map(Self::CopyRate),
                "the bytes of one second in whole MiB, from 4MiB to 16GiB",
            ),
            other => return Err(SettingError::Name(other.to_owned())),
        };
        setting.ok_or(SettingError::Value(allowed))
    }

    /// Name of the setting.
    pub fn name(&self) -> &'static str {
        match self {
            Self::ClockGrace(_) => "clock.grace",
            Self::Shards(_) => "cluster.shards",
            Self::Replicas(_) => "cluster.replicas",
            Self::Planner(_) => "placement.planner",
            Self::LeaderZones(_) => "placement.leader_zones",
            Self::CopyRate(_) => "placement.copy_rate",
            Self::Policy(_) => Self::NAMES[0],
            Self::Cohort(_) => Self::NAMES[1],
            Self::OpenJoin(_) => Self::NAMES[2],
            Self::LeaseMax(_) => Self::NAMES[3],
            Self::RebuildAfter(_) => Self::NAMES[4],
            Self::Format(_) => Self::NAMES[5],
            Self::KeepLog(_) => Self::NAMES[6],
            Self::HistoryBytes(_) => Self::NAMES[7],
            Self::HistoryAge(_) => Self::NAMES[8],
            Self::TraceSample(_) => Self::NAMES[9],
            Self::TraceSlow(_) => Self::NAMES[10],
            Self::Avoid(_) => Self::NAMES[11],
            Self::Frozen(_) => Self::NAMES[12],
            Self::Paused(_) => Self::NAMES[13],
            Self::Measured(_) => Self::NAMES[14],
            Self::DedupKeys(_) => Self::NAMES[15],
        }
    }

    /// Value as text. [`Setting::parse`] reads it back.
    pub fn value(&self) -> String {
        match self {
            Self::Policy(policy) => policy.to_string(),
            Self::Cohort(None) => "none".into(),
            Self::Cohort(Some(cohort)) => format!("{}:{}", cohort.policy, cohort.permille),
            Self::OpenJoin(flag)
            | Self::Frozen(flag)
            | Self::Paused(flag)
            | Self::Planner(flag) => flag.to_string(),
            Self::HistoryBytes(bytes) | Self::CopyRate(bytes) => format!("{}MiB", bytes >> 20),
            Self::TraceSample(number) | Self::DedupKeys(number) | Self::Shards(number) => {
                number.to_string()
            }
            Self::Measured(addresses) if addresses.is_empty() => "none".into(),
            Self::Measured(addresses) => {
                addresses.iter().map(Address::as_str).collect::<Vec<_>>().join(",")
            }
            Self::Avoid(avoided) => avoided.to_string(),
            Self::ClockGrace(time) => format_duration(*time),
            Self::LeaseMax(time) | Self::KeepLog(time) | Self::HistoryAge(time) => {
                format_duration(*time)
            }
            Self::RebuildAfter(Duration::ZERO) | Self::TraceSlow(Duration::ZERO) => "never".into(),
            Self::RebuildAfter(time) | Self::TraceSlow(time) => format_duration(*time),
            Self::Format(number) | Self::Replicas(number) => number.to_string(),
            Self::LeaderZones(zones) if zones.is_empty() => "none".into(),
            Self::LeaderZones(zones) => {
                zones.iter().map(Zone::as_str).collect::<Vec<_>>().join(",")
            }
        }
    }
}

/// The settings that limit the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistorySettings {
    /// See [`Setting::HistoryBytes`].
    pub bytes_max: u64,
    /// See [`Setting::HistoryAge`].
    pub age_max: Duration,
    /// See [`Setting::TraceSample`].
    pub trace_sample: u32,
    /// See [`Setting::TraceSlow`].
    pub trace_slow: Duration,
}

impl Default for HistorySettings {
    fn default() -> Self {
        let (age_max, trace_slow) = (Duration::from_secs(90 * 86_400), Duration::from_secs(5));
        Self { bytes_max: 224 << 20, age_max, trace_sample: 1_000, trace_slow }
    }
}

/// Reason why a setting is not valid. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// There is no setting with this name.
    #[error("no setting `{0}`; there are {names}", names = Setting::NAMES.join(", "))]
    Name(String),
    /// The value is not allowed. Contains a description of the allowed values.
    #[error("the value must be {0}")]
    Value(&'static str),
}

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

fn parse_addresses(text: &str) -> Option<Vec<Address>> {
    let names = text.split(',').filter(|_| text != "none");
    let all: Vec<Address> = names.map(|name| Address::parse(name).ok()).collect::<Option<_>>()?;
    (all.len() <= 16 && text.len() <= 255).then_some(all)
}

fn parse_zones(text: &str) -> Option<Vec<Zone>> {
    let names = text.split(',').filter(|_| text != "none");
    let all: Vec<Zone> = names.map(Zone::parse).collect::<Option<_>>()?;
    let differ = all.iter().enumerate().all(|(at, zone)| !all[..at].contains(zone));
    (differ && text.len() <= 255).then_some(all)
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
            ("cluster.replicas", "5"),
            ("placement.planner", "false"),
            ("placement.leader_zones", "none"),
            ("placement.leader_zones", "eu-1a,eu.b"),
            ("placement.copy_rate", "4MiB"),
            ("clock.grace", "90s"),
            ("history.max_bytes", "64MiB"),
            ("history.max_age", "30d"),
            ("history.trace_sample", "0"),
            ("history.trace_slow", "never"),
            ("routing.avoid", "3,1-2"),
            ("routing.avoid", "none"),
            ("routing.frozen", "true"),
            ("dedup.max_keys", "5000000"),
            ("placement.paused", "false"),
        ] {
            let setting = Setting::parse(name, value).unwrap();
            assert_eq!((setting.name(), setting.value().as_str()), (name, value));
        }
        assert_eq!(Setting::parse("routing.policy", "best"), Err(SettingError::Value(POLICIES)));
        for bad in ["p2c-ewma:1001", "p2c-ewma", "p2c-ewma:-1", ":5", "best:5", ""] {
            assert_eq!(
                Setting::parse("routing.cohort", bad),
                Err(SettingError::Value(COHORTS)),
                "{bad}"
            );
        }
        for bad in ["0", "31d", "long", "12"] {
            assert_eq!(
                Setting::parse("consumer.lease_max", bad),
                Err(SettingError::Value(LEASES)),
                "{bad}"
            );
        }
        for bad in ["4s", "0", "", "m", "10 m", "-5m", "99999999999999999999h"] {
            let refused = Err(SettingError::Value(REBUILDS));
            assert_eq!(Setting::parse("cluster.rebuild_after", bad), refused, "{bad}");
        }
        for bad in ["0", "256", "new", ""] {
            assert_eq!(
                Setting::parse("cluster.format", bad),
                Err(SettingError::Value(FORMATS)),
                "{bad}"
            );
        }
        let unknown = Setting::parse("routing.colour", "red").unwrap_err();
        assert!(
            unknown
                .to_string()
                .starts_with("no setting `routing.colour`; there are routing.policy, ")
        );
        for bad in ["0", "2-2", "routes", "1,", "1,2,3,4,5,6,7,8,9"] {
            assert!(Setting::parse("routing.avoid", bad).is_err(), "{bad}");
        }
    }
}
