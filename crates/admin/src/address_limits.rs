//! Which values the settings of an address can have. Nodes enforce that, and plans check it first.

use std::time::Duration;

use swarmmq_protocol::{
    id::Address,
    limits::{
        ADDRESS_IDLE_MIN, BACKOFF_LIMIT, DEDUP_WINDOW_MAX, DELAY_MAX, LEASE_MIN,
        PLAINTEXT_BYTES_MAX,
    },
    time::format_duration,
};

use crate::address::Settings;

/// Checks the `changes` of an address or a wildcard. `Err`: what is wrong with them.
///
/// * `all`: its settings afterwards, as far as they are known.
/// * `lease_max`: the setting `consumer.lease_max` of the cluster.
pub fn check(
    address: &Address,
    changes: &Settings,
    all: &Settings,
    lease_max: Duration,
) -> Result<(), String> {
    check_changes(changes, lease_max)?;
    check_together(all)?;
    check_for_address(address, changes, all).map_err(str::to_owned)
}

fn check_changes(changes: &Settings, lease_max: Duration) -> Result<(), String> {
    if changes.backlog_bytes_max == Some(0) {
        return Err("a backlog limit of 0 bytes would refuse every message".to_owned());
    }
    if changes.dedup_window > Some(DEDUP_WINDOW_MAX) {
        let max = format_duration(DEDUP_WINDOW_MAX);
        return Err(format!("a deduplication window lasts at most {max}"));
    }
    if changes.lease.is_some_and(|lease| lease < LEASE_MIN) {
        return Err(format!("a lease lasts at least {}", format_duration(LEASE_MIN)));
    }
    if changes.lease > Some(lease_max) {
        return Err(format!(
            "a lease lasts at most {} here; `swarmmq settings set consumer.lease_max=…` changes that",
            format_duration(lease_max)
        ));
    }
    Ok(())
}

fn check_together(all: &Settings) -> Result<(), String> {
    if all.delay > Some(DELAY_MAX) {
        return Err("a delay lasts at most 366d".to_owned());
    }
    if all.backoff_max > Some(BACKOFF_LIMIT) {
        return Err("a pause between attempts lasts at most 7d".to_owned());
    }
    if let Some(max) = all.backoff_max.filter(|max| all.backoff_first > Some(*max)) {
        let max = format_duration(max);
        return Err(format!("backoff must not exceed backoff-max, which is {max}"));
    }
    if all.max_age.is_some_and(|max| !max.is_zero() && Some(max) < all.min_age) {
        return Err("max-age must not be below min-age".to_owned());
    }
    if all.expire_after.is_some_and(|idle| !idle.is_zero() && idle < ADDRESS_IDLE_MIN) {
        return Err("an address expires after at least 10s".to_owned());
    }
    if all.message_bytes_max.is_some_and(|max| !(1..=PLAINTEXT_BYTES_MAX as u64).contains(&max)) {
        return Err("message-bytes is from 1 to 16MiB".to_owned());
    }
    Ok(())
}

fn check_for_address(
    address: &Address,
    changes: &Settings,
    all: &Settings,
) -> Result<(), &'static str> {
    if address.is_dead_letter() {
        if all.delay > Some(Duration::ZERO) || all.dead_letters_expired == Some(true) {
            return Err("dead letters are not delayed, and expired ones are dropped");
        }
        if changes.expire_after.is_some() || changes.message_bytes_max.is_some() {
            return Err("dead letters follow expire-after and message-bytes of their address");
        }
    }
    let has_no_dead_letters = !address.is_wildcard() && address.dead_letter().is_none();
    if changes.dead_letters_expired == Some(true) && has_no_dead_letters {
        return Err(
            "this name is too long for `.dlq`, so expired messages cannot become dead letters",
        );
    }
    Ok(())
}
