//! The settings of an address as text, with the names and values of the options of `address set`.

use std::time::Duration;

use swarmmq_admin::{
    address::{Settings, UNLIMITED_ATTEMPTS},
    own_settings::{SETTING_NAMES, SettingNames},
};
use swarmmq_protocol::{limits::LEASE_TOTAL_LIMIT, time::format_duration};

use crate::values::{self, retention};

/// The settings that these names and values give. `Err`: what is wrong with them.
pub fn parsed<'a>(lines: impl IntoIterator<Item = (&'a str, String)>) -> Result<Settings, String> {
    let mut settings = Settings::default();
    for (name, value) in lines {
        set(&mut settings, name, &value).map_err(|why| format!("{name} = {value}: {why}"))?;
    }
    Ok(settings)
}

fn set(settings: &mut Settings, name: &str, text: &str) -> Result<(), String> {
    match name {
        "min-age" => settings.min_age = Some(retention(text)?),
        "attempts" => settings.attempts_max = Some(attempts(text)?),
        "lease" => settings.lease = Some(lease(text)?),
        "backlog-bytes" => settings.backlog_bytes_max = Some(values::bytes(text)?),
        "dedup-window" => settings.dedup_window = Some(retention(text)?),
        "delay" => settings.delay = Some(retention(text)?),
        "max-age" => settings.max_age = Some(retention(text)?),
        "expired" => settings.dead_letters_expired = Some(expired(text)?),
        "backoff" => settings.backoff_first = Some(retention(text)?),
        "backoff-max" => settings.backoff_max = Some(retention(text)?),
        "expire-after" => settings.expire_after = Some(retention(text)?),
        "message-bytes" => settings.message_bytes_max = Some(values::bytes(text)?),
        _ => return Err(format!("unknown setting; settings are {}", SETTING_NAMES.join(", "))),
    }
    Ok(())
}

/// Name and value of the option for each given setting. Parsing them gives the same settings.
pub fn options(settings: &Settings) -> Vec<(&'static str, String)> {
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
        ("expired", settings.dead_letters_expired.map(|keeps| expired_text(keeps).to_owned())),
        ("backoff", settings.backoff_first.map(format_duration)),
        ("backoff-max", settings.backoff_max.map(format_duration)),
        ("expire-after", settings.expire_after.map(format_duration)),
        ("message-bytes", settings.message_bytes_max.map(bytes)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// The names of the given settings.
pub fn names(settings: &Settings) -> SettingNames {
    SettingNames::of(options(settings).into_iter().map(|(name, _)| name))
}

/// Parses a number of attempts, or `unlimited`.
pub fn attempts(text: &str) -> Result<u32, &'static str> {
    let number = if text == "unlimited" { Some(UNLIMITED_ATTEMPTS) } else { text.parse().ok() };
    number.filter(|count| *count > 0).ok_or("give a number from 1, or `unlimited`")
}

/// The text that [`attempts`] reads.
pub fn attempts_text(attempts: u32) -> String {
    if attempts == UNLIMITED_ATTEMPTS { "unlimited".to_owned() } else { attempts.to_string() }
}

/// What happens to messages that expire, as the setting `expired` names it.
pub fn expired_text(dead_letters: bool) -> &'static str {
    if dead_letters { "dead-letter" } else { "drop" }
}

/// Parses the length of a lease.
pub fn lease(text: &str) -> Result<Duration, String> {
    let lease = values::duration(text)?;
    if lease.is_zero() || lease > LEASE_TOTAL_LIMIT {
        return Err(format!(
            "a lease must be longer than 0 and at most {} s",
            LEASE_TOTAL_LIMIT.as_secs()
        ));
    }
    Ok(lease)
}

fn expired(text: &str) -> Result<bool, &'static str> {
    let meant = [false, true].into_iter().find(|dead_letters| expired_text(*dead_letters) == text);
    meant.ok_or("give `drop` or `dead-letter`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_read_as_it_is_written() {
        let values = [
            "1s",
            "unlimited",
            "2m",
            "3GiB",
            "4h",
            "5s",
            "6d",
            "dead-letter",
            "7s",
            "8m",
            "9h",
            "10",
        ];
        let lines = Vec::from_iter(SETTING_NAMES.into_iter().zip(values.map(str::to_owned)));

        let settings = parsed(lines.clone()).unwrap();

        assert_eq!(options(&settings), lines);
        assert_eq!(names(&settings), SettingNames::ALL);
    }
}
