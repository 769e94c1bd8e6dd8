//! Points in time as plain values, and durations as text. Callers that own a clock pass the time
//! in; nothing here reads one.

use std::{
    ops::{Add, Sub},
    time::Duration,
};

use crate::size::scaled;

/// A point on the monotonic clock of one process, in nanoseconds since an arbitrary start. Instants
/// of different processes cannot be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// The instant `millis` milliseconds after the start of the clock.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis * 1_000_000)
    }

    /// Time since `earlier`; zero if `earlier` is in the future.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// Parses `200ms`, `1.5s`, `10m` or `10min`, `12h` or `7d`, for the command line and for settings.
///
/// `None`: any other text, or not a whole number of milliseconds. Only `0` needs no unit, because
/// `7` may mean seconds, days, or a count.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = match unit {
        "" if number == "0" => "s",
        "min" => "m",
        unit => unit,
    };
    let (_, millis) = UNITS.iter().find(|(name, _)| *name == unit)?;
    scaled(number, *millis).map(Duration::from_millis)
}

/// Writes a duration in whole milliseconds in the largest unit that fits. [`parse_duration`] reads
/// it back.
pub fn format_duration(duration: Duration) -> String {
    let all = duration.as_millis() as u64;
    let (name, millis) = UNITS
        .iter()
        .find(|(_, millis)| all > 0 && all.is_multiple_of(*millis))
        .unwrap_or(&("s", 1000));
    format!("{}{name}", all / millis)
}

/// Milliseconds per unit, largest unit first.
const UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Wall-clock time in milliseconds since 1970-01-01 UTC. For timestamps and display, never for
/// correctness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(pub u64);

impl WallTime {
    /// This time plus `duration`, in whole milliseconds.
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Time since `earlier`; zero if `earlier` is in the future.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Converts a date to days since 1970, after "chrono-Compatible Low-Level Date Algorithms"
/// (Hinnant).
fn days_of(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let of_era = year.rem_euclid(400);
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * 146_097 + of_era * 365 + of_era / 4 - of_era / 100 + of_year - 719_468
}

fn date_of(days: i64) -> (i64, i64, i64) {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let of_era = days.rem_euclid(146_097);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted = (5 * of_year + 2) / 153;
    let month = if shifted < 10 { shifted + 3 } else { shifted - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    (year, month, of_year - (153 * shifted + 2) / 5 + 1)
}

/// Formats a time as `2026-01-31T12:00:00.123Z`.
pub fn rfc3339(time: WallTime) -> String {
    let (seconds, millis) = (time.0 / 1000, time.0 % 1000);
    let (year, month, day) = date_of((seconds / 86_400) as i64);
    let of_day = seconds % 86_400;
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{millis:03}Z",
        of_day / 3600,
        of_day / 60 % 60,
        of_day % 60
    )
}

/// Parses a time such as `2026-01-31T12:00:00+01:00`. `None`: any other text.
pub fn parse_rfc3339(text: &str) -> Option<WallTime> {
    let (date, clock) = text.split_once(['T', 't', ' '])?;
    let (clock, east_of_utc_s) = match clock.find(['Z', 'z', '+', '-']) {
        Some(at) if clock[at..].eq_ignore_ascii_case("z") => (&clock[..at], 0),
        Some(at) => {
            let (hours, minutes) = clock[at + 1..].split_once(':')?;
            let seconds = number(hours, 23)? * 3600 + two_digits(minutes, 59)? * 60;
            (&clock[..at], if clock[at..].starts_with('-') { -seconds } else { seconds })
        }
        None => return None,
    };
    let (year, rest) = date.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    let (year, month, day) = (number(year, 9999)?, number(month, 12)?, number(day, 31)?);
    let days = days_of(year, month, day);
    if date_of(days) != (year, month, day) {
        return None;
    }
    let (whole, fraction) = clock.split_once('.').unwrap_or((clock, "0"));
    let (hour, rest) = whole.split_once(':')?;
    let (minute, second) = rest.split_once(':')?;
    let seconds =
        two_digits(hour, 23)? * 3600 + two_digits(minute, 59)? * 60 + two_digits(second, 60)?;
    if fraction.is_empty() || !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let millis = (format!("0.{fraction}").parse::<f64>().ok()? * 1000.0).floor() as i64;
    u64::try_from((days * 86_400 + seconds - east_of_utc_s) * 1000 + millis).ok().map(WallTime)
}

/// Parses a field of a time of day. With fewer digits, `8:8` could be a shard and an offset, a
/// duration, or a typing error.
fn two_digits(text: &str, max: i64) -> Option<i64> {
    number(text, max).filter(|_| text.len() == 2)
}

/// Parses a number that has only digits and is at most `max`.
fn number(text: &str, max: i64) -> Option<i64> {
    if text.is_empty() || !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|number| *number <= max)
}
