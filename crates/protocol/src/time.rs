//! Points in time as plain values, and durations as text. Callers that own a clock pass the time
//! in; nothing here reads one.

use std::{
    ops::{Add, Sub},
    time::Duration,
};

use jiff::{
    SignedDuration,
    civil::{Date, DateTime},
    fmt::temporal::Pieces,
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

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats a time as `2026-01-31T12:00:00.123Z`. Times after the year 9999 are shown as its end.
pub fn rfc3339(time: WallTime) -> String {
    format!("{:.3}Z", EPOCH.saturating_add(Duration::from_millis(time.0)))
}

/// Parses a time such as `2026-01-31T12:00:00+01:00`. Month, day and the hours of the offset may
/// have one digit. `None`: any other text, or a time before 1970.
pub fn parse_rfc3339(text: &str) -> Option<WallTime> {
    let (date, rest) = text.split_once(['T', 't', ' '])?;
    let (clock, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    // ISO 8601 also has short forms, in which `2026-01` is a time of day with an offset.
    if clock.matches(':').count() != 2 {
        return None;
    }
    let offset = match offset.split_at(1) {
        (zulu, "") => zulu.to_owned(),
        (sign, amount) if amount.contains(':') && matches!(amount.len(), 4 | 5) => {
            format!("{sign}{amount:0>5}")
        }
        _ => return None,
    };
    let date = Date::strptime("%Y-%m-%d", date).ok()?;
    let padded = format!("{date}T{clock}{offset}");
    let pieces = Pieces::parse(&padded).ok()?;
    let east_of_utc = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    let since_epoch = date.to_datetime(pieces.time()?).duration_since(EPOCH) - east_of_utc;
    u64::try_from(since_epoch.as_millis()).ok().map(WallTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_milliseconds_and_ends_with_the_year_9999() {
        assert_eq!(rfc3339(WallTime(1)), "1970-01-01T00:00:00.001Z");
        assert_eq!(rfc3339(WallTime(u64::MAX)), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn a_time_needs_seconds_and_an_offset() {
        for (text, meant) in [
            ("2026-01-02t03:04:05.6789z", Some("2026-01-02T03:04:05.678Z")),
            ("2026-1-2 03:04:05+5:30", Some("2026-01-01T21:34:05.000Z")),
            ("2026-01-02T03:04:05-01:00", Some("2026-01-02T04:04:05.000Z")),
            ("9999-12-31T23:59:59Z", Some("9999-12-31T23:59:59.000Z")),
            ("2026-01-02T03:04:05", None),
            ("2026-01-02T03:04Z", None),
            ("2026-01-02T2026-01", None),
            ("2026-01-02T3:04:05Z", None),
            ("2026-01-02T03:04:05+5:3", None),
            ("2026-01-02T03:04:05+0100", None),
            ("2026-01-02T03:04:05Z[Europe/Paris]", None),
            ("2026-02-30T03:04:05Z", None),
            ("1969-12-31T23:59:59Z", None),
        ] {
            assert_eq!(parse_rfc3339(text).map(rfc3339).as_deref(), meant, "{text}");
        }
    }
}
