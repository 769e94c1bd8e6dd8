//! The settings that operators change for the whole cluster.
//!
//! Each one is declared once, in the list at the end. Its parser, its range, the help, the
//! completion, the reference page and the dashboard follow from that line.

mod domain;
#[cfg(test)]
mod tests;

use std::time::Duration;

use swarmmq_protocol::{
    id::{Address, Zone},
    limits::{GROUP_ACTIVE_MAX, LEASE_MIN, LEASE_TOTAL_LIMIT, LEASE_TOTAL_MAX, SHARDS_MAX},
    policy::Policy,
    time::format_duration,
};

use self::domain::{
    ADDRESSES, AVOIDED, Domain, Flag, Mebibytes, Number, OrNever, POLICIES, REPLICAS, Time, ZONES,
};
use crate::{format::Formats, overrides::Avoided, route::Damping};

/// How a change of a setting is taken back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revert {
    /// Each node does it by itself, also without a quorum. No entry of a log depends on the value.
    ByNode,
    /// The catalog holds the value, so an entry does it. That needs a quorum.
    ByEntry,
    /// Only an operator does it, for this reason.
    ByHand(&'static str),
    /// As [`Revert::ByHand`], because a lower value deletes.
    Deletes,
    /// The value only rises.
    Never,
}

impl Revert {
    /// Why a trial cannot take the change back. `None`: it can.
    pub fn why_no_trial(self) -> Option<&'static str> {
        match self {
            Self::ByNode | Self::ByEntry => None,
            Self::ByHand(why) => Some(why),
            Self::Deletes => Some("a lower value deletes, which cannot be undone"),
            Self::Never => Some("it only rises, which cannot be undone"),
        }
    }
}

/// Everything about a setting but its value.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// Name on the command line and in the log.
    pub name: &'static str,
    /// What it does, in one or two sentences.
    pub meaning: &'static str,
    /// How a change is taken back.
    pub revert: Revert,
    /// Its values in words.
    pub allowed: fn() -> String,
    /// The lowest and the highest value. `None`: the values are no range.
    pub ends: fn() -> Option<[Setting; 2]>,
}

impl Declaration {
    /// The declaration of `name`.
    ///
    /// # Errors
    ///
    /// [`SettingError::Name`], with the most similar name.
    pub fn of(name: &str) -> Result<&'static Self, SettingError> {
        DECLARATIONS.iter().find(|it| it.name == name).ok_or_else(|| unknown(name))
    }

    /// The value of a new cluster. `None`: that is chosen when the cluster is created.
    pub fn default_value(&self) -> Option<String> {
        ClusterSettings::default().value(self.name).filter(|_| self.revert != Revert::Never)
    }
}

/// Reason why a setting is not valid. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// There is no setting with the first name. The second one is the most similar.
    #[error("no setting `{0}`; did you mean `{1}`?")]
    Name(String, &'static str),
    /// The value is not allowed. Contains a description of the allowed values.
    #[error("the value must be {0}")]
    Value(String),
}

/// The most similar name is the one with the most pairs of letters in common (Dice, 1945).
fn unknown(name: &str) -> SettingError {
    let typed = &name.as_bytes()[..name.len().min(64)];
    let similarity = |known: &&Declaration| {
        let is_known = |pair: &&[u8]| known.name.as_bytes().windows(2).any(|it| it == *pair);
        typed.windows(2).filter(is_known).count() * 1_000 / (typed.len() + known.name.len())
    };
    let best = DECLARATIONS.iter().max_by_key(similarity).expect("there are settings");
    SettingError::Name(name.to_owned(), best.name)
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
        ClusterSettings::default().history()
    }
}

impl ClusterSettings {
    /// The settings of the history.
    pub fn history(&self) -> HistorySettings {
        let Self {
            history_bytes: bytes_max, history_age: age_max, trace_sample, trace_slow, ..
        } = *self;
        HistorySettings { bytes_max, age_max, trace_sample, trace_slow }
    }

    /// When a node takes a cheaper path.
    pub fn damping(&self) -> Damping {
        let gain_us = self.gain.as_micros() as u64;
        Damping { gain_us, gain_percent: self.gain_percent, samples: self.samples }
    }

    /// The value of `name` as text. `None`: there is no such setting.
    pub fn value(&self, name: &str) -> Option<String> {
        self.all().into_iter().find(|setting| setting.name() == name).map(|it| it.value())
    }

    /// Names and values of all settings.
    pub fn as_text(&self) -> Vec<(String, String)> {
        self.all().iter().map(|setting| (setting.name().to_owned(), setting.value())).collect()
    }

    /// These settings after one change.
    #[must_use]
    pub fn with(mut self, setting: Setting) -> Self {
        self.set(setting);
        self
    }

    /// Checks the values that must fit together.
    ///
    /// # Errors
    ///
    /// The first two that do not, in words.
    pub fn check(&self) -> Result<(), String> {
        let election = Setting::ElectionTimeout(self.election_timeout);
        let rules = [
            (Setting::ElectionSilence(self.election_silence), 1, &election, "comes earlier"),
            (Setting::WritePause(self.write_pause), 4, &election, "leaves time for votes"),
            (Setting::Confirm(self.confirm), 1, &Setting::Rest(self.rest), "lets moves rest"),
        ];
        let time = |it: &Setting| swarmmq_protocol::time::parse_duration(&it.value());
        for (short, factor, long, purpose) in rules {
            let limit = time(long).expect("the rules compare times") / factor;
            if time(&short) > Some(limit) {
                let (name, limit) = (short.name(), format_duration(limit));
                return Err(format!(
                    "{short} does not fit {long}: only {name} of at most {limit} {purpose}"
                ));
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}={}", self.name(), self.value())
    }
}

macro_rules! settings {
    ($($name:literal => $variant:ident, $field:ident: $type:ty = $default:expr, $domain:expr,
        $revert:expr, $meaning:literal;)*) => {
        /// One setting with a value.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Setting { $(#[doc = concat!("`", $name, "`: ", $meaning)] $variant($type),)* }

        /// The values of all settings.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct ClusterSettings {
            $(#[doc = concat!("`", $name, "`: ", $meaning)] pub $field: $type,)*
        }

        impl Default for ClusterSettings {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        /// All settings, by name.
        pub const DECLARATIONS: &[Declaration] = &[$(Declaration {
            name: $name,
            meaning: $meaning,
            revert: $revert,
            allowed: || Domain::<$type>::allowed(&$domain),
            ends: || Some(Domain::<$type>::ends(&$domain)?.map(Setting::$variant)),
        },)*];

        impl Setting {
            /// Parses a setting from its name and value.
            ///
            /// # Errors
            ///
            /// The name is unknown, or the value is not allowed.
            pub fn parse(name: &str, value: &str) -> Result<Self, SettingError> {
                let declaration = Declaration::of(name)?;
                let setting = match name {
                    $($name => $domain.parse(value).map(Self::$variant),)*
                    _ => None,
                };
                setting.ok_or_else(|| SettingError::Value((declaration.allowed)()))
            }

            /// Name of the setting.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => $name,)* }
            }

            /// Value as text. [`Setting::parse`] reads it back.
            pub fn value(&self) -> String {
                match self { $(Self::$variant(value) => $domain.text(value),)* }
            }

            /// How a change of it is taken back.
            pub fn revert(&self) -> Revert {
                match self { $(Self::$variant(_) => $revert,)* }
            }
        }

        impl ClusterSettings {
            /// Changes one value.
            pub fn set(&mut self, setting: Setting) {
                match setting { $(Setting::$variant(value) => self.$field = value,)* }
            }

            /// All settings, in the order of [`DECLARATIONS`].
            pub fn all(&self) -> Vec<Setting> {
                vec![$(Setting::$variant(Clone::clone(&self.$field)),)*]
            }
        }
    };
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn days(days: u64) -> Duration {
    secs(days * 86_400)
}

const OVERRIDE: Revert = Revert::ByHand("`swarmmq override` does that for a limited time");

settings! {
    "backup.keep_log" => KeepLog, keep_log: Duration = ms(0), Time(ms(0), days(30)),
        Revert::Deletes,
        "How long nodes keep their log, so that the next backup has every moment since the previous one. Once a backup exists, they also keep its last 2 GiB";
    "batch.ack_linger" => AckLinger, ack_linger: Duration = ms(4), Time(ms(0), ms(100)),
        Revert::ByNode,
        "Longest time that an acknowledgement waits for a new message, or the next run of its worker, to share a disk write";
    "batch.write_pause" => WritePause, write_pause: Duration = ms(0), Time(ms(0), ms(1_250)),
        Revert::ByNode,
        "Least time between two writes of a node's log. It saves syncs, and adds to the latency of every message";
    "clock.grace" => ClockGrace, clock_grace: Duration = secs(3_600), Time(secs(1), days(30)),
        Revert::Deletes,
        "How long a jump of the clocks must last before it counts, and how long deletions wait after downtime";
    "cluster.format" => Format, format: u8 = Formats::THIS_BUILD.newest, Number(1, 255),
        Revert::Never,
        "The data format that nodes write; `upgrade finalize` raises it";
    "cluster.open_join" => OpenJoin, open_join: bool = false, Flag,
        Revert::ByHand("a node that has joined meanwhile would stay"),
        "Whether nodes that know the peer secret join without a token";
    "cluster.rebuild_after" => RebuildAfter, rebuild_after: Duration = secs(600),
        OrNever(Time(secs(5), days(36_525))), Revert::ByEntry,
        "Absence of a node after which its replicas are rebuilt on other nodes";
    "cluster.replicas" => Replicas, replicas: u8 = 3, REPLICAS,
        Revert::ByHand("it copies or drops replicas of every shard"),
        "Replicas of each shard";
    "cluster.shards" => Shards, shards: u32 = 16, Number(1, SHARDS_MAX), Revert::Never,
        "Number of data shards";
    "consumer.lease_max" => LeaseMax, lease_max: Duration = LEASE_TOTAL_MAX,
        Time(LEASE_MIN, LEASE_TOTAL_LIMIT), Revert::ByEntry,
        "Up to when a consumer can extend its lease of one message. It does not cut the `--lease` of an existing address";
    "consumer.max_active" => ActiveMax, active_max: u32 = GROUP_ACTIVE_MAX,
        Number(1, 1_000_000), Revert::ByEntry,
        "Leases that a group can have in one shard, and as many keys with messages that wait behind another";
    "election.silence" => ElectionSilence, election_silence: Duration = ms(180),
        Time(ms(120), secs(5)), Revert::ByNode,
        "Least silence after which the leader of a busy shard is replaced. Measured delays lengthen it";
    "election.timeout" => ElectionTimeout, election_timeout: Duration = ms(600),
        Time(ms(600), secs(5)), Revert::ByNode,
        "Any leader is replaced after one to two times this silence. One that commits nothing for twice as long steps down";
    "history.max_age" => HistoryAge, history_age: Duration = days(90),
        Time(secs(3_600), Duration::MAX), Revert::Deletes,
        "Age at which events are deleted";
    "history.max_bytes" => HistoryBytes, history_bytes: u64 = 224 << 20, Mebibytes(8, 64 << 10),
        Revert::Deletes,
        "Size of the history on each node";
    "history.trace_sample" => TraceSample, trace_sample: u32 = 1_000, Number(0, u32::MAX),
        Revert::ByEntry,
        "One in this many messages is traced; with 0 none";
    "history.trace_slow" => TraceSlow, trace_slow: Duration = secs(5),
        OrNever(Time(ms(1), Duration::MAX)), Revert::ByEntry,
        "A message is traced if one of its steps takes this long";
    "keys.overlap" => KeyOverlap, key_overlap: Duration = secs(600), Time(secs(1), days(30)),
        Revert::ByHand("keys that were dropped meanwhile would stay so"),
        "How long messages are accepted that were sealed before a rotation. After twice that, unused keys go";
    "log.scrub_interval" => ScrubInterval, scrub_interval: Duration = days(1),
        Time(secs(1), days(365)), Revert::ByNode,
        "Time after which a node checks the stored messages on its disk again";
    "log.scrub_rate" => ScrubRate, scrub_rate: u64 = 8 << 20, Mebibytes(1, 1 << 10), Revert::ByNode,
        "Most bytes per second that a node reads to check the stored messages on its disk";
    "membership.dead_after" => DeadAfter, dead_after: Duration = ms(750), Time(ms(250), secs(10)),
        Revert::ByNode,
        "Further silence after which two observers declare a suspect node dead";
    "membership.slow_factor" => SlowFactor, slow_factor: u32 = 4, Number(2, 100), Revert::ByNode,
        "A node is slow only if it needs this many times as long for a request as the others";
    "membership.slow_floor" => SlowFloor, slow_floor: Duration = ms(20), Time(ms(2), secs(10)),
        Revert::ByNode,
        "A node that needs less than this for a request is never slow";
    "membership.suspect_after" => SuspectAfter, suspect_after: Duration = ms(400),
        Time(ms(200), secs(10)), Revert::ByNode,
        "Silence beyond its usual gaps after which a node is suspect";
    "metrics.addresses" => Measured, measured: Vec<Address> = Vec::new(), ADDRESSES,
        Revert::ByEntry,
        "Addresses with latency histograms of their own";
    "placement.confirm" => Confirm, confirm: Duration = secs(6), Time(secs(2), secs(600)),
        Revert::ByNode,
        "For how long measurements must ask for the move of a leader. A copy needs ten times as long";
    "placement.copy_rate" => CopyRate, copy_rate: u64 = 64 << 20, Mebibytes(4, 16 << 10),
        Revert::ByNode,
        "Bytes of stored messages per second that one node sends to replicas that move";
    "placement.latency_slack" => LatencySlack, latency_slack: Duration = ms(10),
        Time(ms(1), secs(1)), Revert::ByNode,
        "A leader moves if its commits take twice as long as those of another replica, and this much more";
    "placement.leader_zones" => LeaderZones, leader_zones: Vec<Zone> = Vec::new(), ZONES,
        Revert::ByEntry,
        "Zones that leaders are wanted in, the best first";
    "placement.load_floor" => LoadFloor, load_floor: u32 = 512, Number(16, 1_000_000),
        Revert::ByNode,
        "Load in KiB per second below which no leader moves for load. A message counts as its size plus 1 KiB";
    "placement.paused" => Paused, is_paused: bool = false, Flag, OVERRIDE,
        "Whether replicas and leaders stay where they are";
    "placement.planner" => Planner, uses_planner: bool = true, Flag, Revert::ByEntry,
        "Whether the planner chooses leaders. Without it a hash does, and its moves are undone. Zones of replicas and pins still hold";
    "placement.rest" => Rest, rest: Duration = secs(300), Time(secs(10), days(1)), Revert::ByNode,
        "Time for which a shard stays where measurements have moved it";
    "routing.avoid" => Avoid, avoided: Avoided = Avoided::default(), AVOIDED, OVERRIDE,
        "Nodes and links that are used only where nothing else works";
    "routing.frozen" => Frozen, is_frozen: bool = false, Flag, OVERRIDE,
        "Whether paths change only when they break";
    "routing.gain" => Gain, gain: Duration = ms(Damping::DEFAULT.gain_us / 1_000),
        Time(ms(1), secs(1)), Revert::ByNode,
        "Another path is taken only if it is cheaper by this much";
    "routing.gain_percent" => GainPercent, gain_percent: u8 = Damping::DEFAULT.gain_percent,
        Number(5, 90), Revert::ByNode,
        "Another path is taken only if it is cheaper by this part of the present cost";
    "routing.loss_cost" => LossCost, loss_cost: Duration = ms(2), Time(ms(0), ms(10)),
        Revert::ByNode,
        "Cost of a link for each percent of packets that it loses beyond 2";
    "routing.policy" => Policy, policy: Policy = Policy::default(), POLICIES, Revert::ByNode,
        "How messages without a fixed shard are spread, and how nodes choose paths";
    "routing.relay_penalty" => RelayPenalty, relay_penalty: Duration = ms(0), Time(ms(0), ms(100)),
        Revert::ByNode,
        "Cost of passing through another node, beyond its measured delay and 1.5 ms";
    "routing.samples" => Samples, samples: u8 = Damping::DEFAULT.samples, Number(1, 50),
        Revert::ByNode,
        "Another path is taken only after it was cheaper in this many samples in a row, one every 200 ms";
}
