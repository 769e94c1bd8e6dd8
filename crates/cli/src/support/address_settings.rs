//! The settings of an address as options of the command line.

use std::time::Duration;

use clap::Args;
use swarmmq_admin::address::{Settings, UNLIMITED_ATTEMPTS};
use swarmmq_protocol::{limits::LEASE_TOTAL_LIMIT, time::format_duration};

use super::parse;

/// Settings of an address; those not given stay unchanged.
#[derive(Args, Clone, Debug)]
pub(crate) struct SettingArgs {
    /// Keep settled messages until they are this old, unless they expire or the address is full
    #[arg(long, value_parser = parse::retention)]
    min_age: Option<Duration>,
    /// Failed attempts before a message is dead-lettered, or `unlimited`
    #[arg(long, value_parser = attempts)]
    attempts: Option<u32>,
    /// Time that a consumer has for a message before it is redelivered; at most the setting
    /// consumer.lease_max (12 hours)
    #[arg(long, value_parser = lease)]
    lease: Option<Duration>,
    /// Backlog of one shard, in bytes, above which publishes are refused
    #[arg(long, value_parser = parse::bytes)]
    backlog_bytes: Option<u64>,
    /// Time for which a deduplication key outlasts its message: up to 30d, at first 24h; 0 frees it
    /// as soon as all groups have settled the message
    #[arg(long, value_parser = parse::retention)]
    dedup_window: Option<Duration>,
    /// Delay of messages that are sent without --delay and --at
    #[arg(long, value_parser = parse::retention)]
    delay: Option<Duration>,
    /// Let messages expire this long after they became ready; 0: never. For dead letters, set it on
    /// ADDRESS.dlq
    #[arg(long, value_parser = parse::retention)]
    max_age: Option<Duration>,
    /// What happens to messages that expire; at first drop
    #[arg(long, value_parser = ["drop", "dead-letter"])]
    expired: Option<String>,
    /// Pause after the first failed attempt, which doubles with every further one; at first 1s
    #[arg(long, value_parser = parse::retention)]
    backoff: Option<Duration>,
    /// Longest pause after a failed attempt; at first 60s
    #[arg(long, value_parser = parse::retention)]
    backoff_max: Option<Duration>,
    /// Remove the address after this time without messages and consumers; at least 10s, 0s: never
    #[arg(long, value_parser = parse::retention)]
    expire_after: Option<Duration>,
    /// Largest message, body and headers together; at first 1MiB, at most 16MiB
    #[arg(long, value_parser = parse::bytes)]
    message_bytes: Option<u64>,
}

fn attempts(text: &str) -> Result<u32, &'static str> {
    let number = if text == "unlimited" { Some(UNLIMITED_ATTEMPTS) } else { text.parse().ok() };
    number.filter(|it| *it > 0).ok_or("give a number from 1, or `unlimited`")
}

pub(crate) fn attempts_text(attempts: u32) -> String {
    if attempts == UNLIMITED_ATTEMPTS { "unlimited".to_owned() } else { attempts.to_string() }
}

pub(crate) fn expired_text(dead_letters: bool) -> &'static str {
    if dead_letters { "dead-letter" } else { "drop" }
}

fn lease(text: &str) -> Result<Duration, String> {
    let lease = parse::duration(text)?;
    if lease.is_zero() || lease > LEASE_TOTAL_LIMIT {
        return Err(format!(
            "a lease must be longer than 0 and at most {} s",
            LEASE_TOTAL_LIMIT.as_secs()
        ));
    }
    Ok(lease)
}

impl SettingArgs {
    pub(crate) fn settings(&self) -> Settings {
        Settings {
            min_age: self.min_age,
            attempts_max: self.attempts,
            lease: self.lease,
            backlog_bytes_max: self.backlog_bytes,
            dedup_window: self.dedup_window,
            delay: self.delay,
            max_age: self.max_age,
            dead_letters_expired: self.expired.as_ref().map(|it| it == expired_text(true)),
            backoff_first: self.backoff,
            backoff_max: self.backoff_max,
            expire_after: self.expire_after,
            message_bytes_max: self.message_bytes,
            shards: None,
        }
    }
}

/// The settings that options with these names and values give. `Err`: what is wrong with them.
pub(crate) fn parsed<'a>(
    options: impl IntoIterator<Item = (&'a str, String)>,
) -> Result<Settings, clap::Error> {
    #[derive(clap::Parser)]
    #[command(no_binary_name = true)]
    struct Options {
        #[command(flatten)]
        settings: SettingArgs,
    }
    let words = options.into_iter().map(|(name, value)| format!("--{name}={value}"));
    <Options as clap::Parser>::try_parse_from(words).map(|it| it.settings.settings())
}

/// Name and value of the option for each given setting. Parsing them gives the same settings.
pub(crate) fn options(settings: &Settings) -> Vec<(&'static str, String)> {
    let bytes = |bytes: u64| {
        let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
        let whole = units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift);
        whole.map_or(bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
    };
    let all = [
        ("min-age", settings.min_age.map(format_duration)),
        ("attempts", settings.attempts_max.map(attempts_text)),
        ("lease", settings.lease.map(format_duration)),
        ("backlog-bytes", settings.backlog_bytes_max.map(bytes)),
        ("dedup-window", settings.dedup_window.map(format_duration)),
        ("delay", settings.delay.map(format_duration)),
        ("max-age", settings.max_age.map(format_duration)),
        ("expired", settings.dead_letters_expired.map(|it| expired_text(it).to_owned())),
        ("backoff", settings.backoff_first.map(format_duration)),
        ("backoff-max", settings.backoff_max.map(format_duration)),
        ("expire-after", settings.expire_after.map(format_duration)),
        ("message-bytes", settings.message_bytes_max.map(bytes)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}
