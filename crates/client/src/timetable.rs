//! When a schedule ticks: a cron expression in a time zone.

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Year},
};
use jiff::{Timestamp, tz::TimeZone};
use swarmmq_protocol::time::WallTime;

use crate::Error;

/// The ticks of a schedule. Changes of summer time are treated as by Vixie's cron.
#[derive(Clone, Debug)]
pub(crate) struct Timetable {
    cron: Cron,
    zone: TimeZone,
}

impl Timetable {
    /// Fails unless both are valid, and there are ticks.
    pub(crate) fn new(expression: &str, zone: &str) -> Result<Self, Error> {
        let parser =
            CronParser::builder().year(Year::Disallowed).fixed_time_rule(FixedTimeRule::NoWildcard);
        let cron = parser.build().parse(expression).map_err(|error| {
            Error::Schedule(format!("{expression:?} is no cron expression: {error}"))
        })?;
        let known = TimeZone::get(zone).ok().filter(|it| !it.is_unknown());
        let zone = known.ok_or_else(|| {
            Error::Schedule(format!("{zone:?} is no time zone, such as Europe/Berlin or UTC"))
        })?;
        let timetable = Self { cron, zone };
        // Without years, what has a tick once has ticks for ever.
        timetable.after(WallTime(0))?;
        Ok(timetable)
    }

    /// The first tick later than `time`.
    pub(crate) fn after(&self, time: WallTime) -> Result<WallTime, Error> {
        let second = Timestamp::from_second((time.0 / 1_000) as i64).ok();
        let start = second.map(|it| it.to_zoned_datetime(self.zone.clone()));
        let tick = start.and_then(|it| self.cron.find_next_occurrence(&it, false).ok());
        let tick = tick.map(|it| WallTime(it.timestamp().as_millisecond().unsigned_abs()));
        tick.ok_or_else(|| Error::Schedule(format!("{:?} never fires", self.cron.as_str())))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::time::{parse_rfc3339, rfc3339};

    use super::*;

    /// Days and times in UTC of the next ticks in Berlin.
    fn ticks<const N: usize>(expression: &str, from: &str) -> [String; N] {
        let timetable = Timetable::new(expression, "Europe/Berlin").unwrap();
        let mut time = parse_rfc3339(from).unwrap();
        std::array::from_fn(|_| {
            time = timetable.after(time).unwrap();
            rfc3339(time)[8..16].to_owned()
        })
    }

    #[test]
    fn a_time_of_day_ticks_once_a_day_also_if_summer_time_skips_or_repeats_it() {
        let [spring, autumn] = ["2027-03-27T00:00:00Z", "2027-10-30T00:00:00Z"];
        assert_eq!(ticks("30 2 * * *", spring), ["27T01:30", "28T01:00", "29T00:30"]);
        assert_eq!(ticks("30 2 * * *", autumn), ["30T00:30", "31T00:30", "01T01:30"]);
        assert_eq!(ticks("30 2,14 * * *", "2027-10-31T00:00:00Z"), ["31T00:30", "31T13:30"]);
        // A process that starts in the repeated hour agrees with one that has run before.
        assert_eq!(ticks("30 2 * * *", "2027-10-31T01:10:00Z"), ["01T01:30"]);
    }

    #[test]
    fn an_interval_keeps_its_length_through_both_changes() {
        assert_eq!(ticks("30 * * * *", "2027-03-28T00:00:00Z"), ["28T00:30", "28T01:30"]);
        assert_eq!(
            ticks("30 * * * *", "2027-10-31T00:00:00Z"),
            ["31T00:30", "31T01:30", "31T02:30"]
        );
    }

    #[test]
    fn the_next_tick_is_later_than_any_moment_of_the_last_one() {
        let timetable = Timetable::new("* * * * * *", "UTC").unwrap();
        let after = |ms| timetable.after(WallTime(ms)).unwrap().0;
        assert_eq!([4_999, 5_000, 5_999].map(after), [5_000, 6_000, 6_000]);
        assert_eq!(ticks("0 9 * * 1-5", "2027-01-01T08:00:00Z"), ["04T08:00"]);
    }

    #[test]
    fn what_never_fires_and_unknown_zones_are_refused() {
        let bad = ["0 0 30 2 *", "", "* * * *", "61 * * * *", "*/0 * * * *", "@reboot", "ä"];
        assert_eq!(bad.into_iter().find(|it| Timetable::new(it, "UTC").is_ok()), None);
        let bad = ["", "Berlin", "Etc/Unknown", "../../etc/passwd", "+01:00"];
        assert_eq!(bad.into_iter().find(|it| Timetable::new("@daily", it).is_ok()), None);
    }
}
