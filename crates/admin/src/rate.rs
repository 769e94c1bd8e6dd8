//! The rate limit of a group: a count for each period, such as `1/5s`.

use std::{
    fmt,
    num::{IntErrorKind, ParseIntError},
    str::FromStr,
    time::Duration,
};

use swarmmq_protocol::time::{format_duration, parse_duration};

use crate::json::view;

view! {
    /// At most `count` deliveries in any span of time as long as the period. The default is no
    /// limit.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Rate {
        /// 0: no limit.
        pub count: u32,
        /// From 1 to [`Rate::PERIOD_MAX`], if there is a limit.
        pub period_ms: u64,
    }
}

impl Rate {
    /// No limit.
    pub const UNLIMITED: Self = Self { count: 0, period_ms: 0 };
    /// Longest period. A new leader waits for up to a period, and leaders seldom last longer.
    pub const PERIOD_MAX: Duration = Duration::from_hours(24);

    /// `count` deliveries for each `period`, which is rounded up to milliseconds.
    pub fn new(count: u32, period: Duration) -> Self {
        let period_ms = period.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX);
        if count == 0 { Self::UNLIMITED } else { Self { count, period_ms } }
    }

    /// Whether it limits anything.
    pub fn is_limited(self) -> bool {
        self.count > 0
    }

    /// The time in which `count` deliveries may begin.
    pub fn period(self) -> Duration {
        Duration::from_millis(self.period_ms)
    }

    /// Fails with the reason if the period is out of range.
    pub fn check(self) -> Result<Self, &'static str> {
        let is_in_range = self.period_ms > 0 && self.period() <= Self::PERIOD_MAX;
        if is_in_range || !self.is_limited() {
            Ok(self)
        } else {
            Err("the period of a rate lasts from 1ms to 1d")
        }
    }
}

impl FromStr for Rate {
    type Err = &'static str;

    /// Parses `100`, which is per second, `12/min`, `1/5s`, or `0` for no limit.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const MALFORMED: &str =
            "a rate is a whole number for each period, as in 100, 12/min or 1/5s";
        let (count, period) = text.split_once('/').unwrap_or((text, "s"));
        let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
        let period = parse_duration(&format!("{one}{period}"))
            .ok_or("the period of a rate needs one of the units ms, s, min, h or d, as in 1/5s")?;
        let explain = |error: ParseIntError| match error.kind() {
            IntErrorKind::PosOverflow => "the count of a rate is at most 4294967295",
            _ => MALFORMED,
        };
        match count.parse().map_err(explain)? {
            // It reads like "none at all", and would remove the limit (promise P9).
            0 if text.contains('/') => {
                Err("0 without a period is no limit; to stop a group, pause it")
            }
            count => Self::new(count, period).check(),
        }
    }
}

impl fmt::Display for Rate {
    /// Writes what [`Rate::from_str`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.is_limited() {
            return f.write_str("0");
        }
        let period = format_duration(self.period());
        let unit = period.strip_prefix('1').filter(|it| it.starts_with(char::is_alphabetic));
        let period = unit.map_or(&period[..], |unit| if unit == "m" { "min" } else { unit });
        write!(f, "{}/{period}", self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_count_for_each_period() {
        for (text, count, period_ms, written) in [
            ("100", 100, 1000, "100/s"),
            ("1/5s", 1, 5000, "1/5s"),
            ("12/min", 12, 60_000, "12/min"),
            ("3/1.5s", 3, 1500, "3/1500ms"),
            ("7/10m", 7, 600_000, "7/10m"),
            ("2/24h", 2, 86_400_000, "2/d"),
            ("0", 0, 0, "0"),
        ] {
            let rate = Rate { count, period_ms };
            assert_eq!([text, written].map(str::parse), [Ok(rate); 2], "{text}");
            assert_eq!(rate.to_string(), written);
        }
    }

    #[test]
    fn what_is_no_rate_is_refused() {
        assert!("0/5s".parse::<Rate>().is_err());
        for text in ["", "0.5", "-1", "1/", "/s", "1/5", "1/0", "1/0s", "1/2d", "1/week", "1/s/s"] {
            assert!(text.parse::<Rate>().is_err(), "{text}");
        }
    }
}
