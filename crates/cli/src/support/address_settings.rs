//! The settings of an address as options of the command line.

use std::time::Duration;

use clap::Args;
use swarmmq_admin::address::Settings;
use swarmmq_definitions::address_settings::{attempts, expired_text, lease};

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
    /// Give every new job a record, with its result, for this time after its end; 0: only those
    /// that are sent with --keep. Not for a wildcard
    #[arg(long, value_parser = parse::record_time)]
    pub(crate) keep_records: Option<Duration>,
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
