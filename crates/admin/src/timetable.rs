//! When a schedule ticks: a cron expression in a time zone.

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Year},
};
use jiff::{
    Timestamp,
    tz::{TimeZone, TimeZoneDatabase},
};
use swarmmq_protocol::time::WallTime;

/// The sealed header of a template with its zone, a space and its expression.
pub const TIMETABLE_HEADER: &str = "swarmmq-cron";
/// The sealed header of a template with the name of its schedule.
pub const NAME_HEADER: &str = "swarmmq-schedule";
/// The header with the time of a tick (RFC 3339).
pub const TICK_HEADER: &str = "swarmmq-tick";

/// Why there is no timetable, for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TimetableError(pub String);

/// The ticks of a schedule. For five fields they are those of Debian's cron, which
/// `xtask/src/cron/judge.py` checks.
#[derive(Clone, Debug)]
pub struct Timetable {
    cron: Cron,
    #[allow(clippy::disallowed_types, reason = "nodes use only the zones that are built in")]
    zone: TimeZone,
}

impl Timetable {
    /// A timetable with the zones that are built in, so that nodes and consumers agree on it. Fails
    /// unless expression and zone are valid, and there are ticks.
    pub fn new(expression: &str, zone: &str) -> Result<Self, TimetableError> {
        Self::with_zones(expression, zone, &TimeZoneDatabase::bundled())
    }

    /// The same with other `zones`.
    pub fn with_zones(
        expression: &str,
        zone: &str,
        zones: &TimeZoneDatabase,
    ) -> Result<Self, TimetableError> {
        let cron = parse(expression).map_err(|why| {
            TimetableError(format!("{expression:?} is no cron expression: {why}"))
        })?;
        let known = zones.get(zone).ok().filter(|it| !it.is_unknown());
        let zone = known.ok_or_else(|| {
            TimetableError(format!("{zone:?} is no time zone, such as Europe/Berlin or UTC"))
        })?;
        let timetable = Self { cron, zone };
        // Without years, what has a tick once has ticks for ever.
        timetable.after(WallTime(0))?;
        Ok(timetable)
    }

    /// The first tick later than `time`.
    pub fn after(&self, time: WallTime) -> Result<WallTime, TimetableError> {
        let second = Timestamp::from_second((time.0 / 1_000) as i64).ok();
        let start = second.map(|it| it.to_zoned_datetime(self.zone.clone()));
        let tick = start.and_then(|it| self.cron.find_next_occurrence(&it, false).ok());
        let tick = tick.map(|it| WallTime(it.timestamp().as_millisecond().unsigned_abs()));
        tick.ok_or_else(|| TimetableError(format!("{:?} never fires", self.cron.as_str())))
    }

    /// Whether a node can have computed a tick at `time`. A node of another release may know other
    /// rules of summer time, so an hour earlier or later passes too, except in a zone without any.
    pub fn admits(&self, time: WallTime) -> bool {
        const HOUR_MS: i64 = 3_600_000;
        let has_changes = self.zone.following(Timestamp::UNIX_EPOCH).next().is_some();
        let shifts: &[i64] = if has_changes { &[0, HOUR_MS, -HOUR_MS] } else { &[0] };
        shifts.iter().any(|shift| {
            let shifted = time.0.saturating_add_signed(*shift);
            self.after(WallTime(shifted.saturating_sub(1))) == Ok(WallTime(shifted))
        })
    }
}

/// Cron decides two things by whether a field begins with `*`, whatever follows. With such a day
/// field, both day fields must match. Without such a time field, the line names times of day, which
/// tick once also where summer time skips or repeats them.
fn parse(expression: &str) -> Result<Cron, String> {
    let fields = Vec::from_iter(expression.split_whitespace());
    let mut parser =
        CronParser::builder().year(Year::Disallowed).fixed_time_rule(FixedTimeRule::NoWildcard);
    if let [times @ .., days, _months, weekdays] = &fields[..] {
        if fields.len() == 5 {
            check_weekdays(weekdays)?;
        }
        parser = parser.dom_and_dow(days.starts_with('*') || weekdays.starts_with('*'));
        if !times.iter().any(|field| field.starts_with('*')) {
            parser = parser.fixed_time_rule(FixedTimeRule::All);
        }
    }
    let note = if fields.len() > 5 {
        "; six fields begin with the seconds, and none is a year or a command"
    } else {
        "; the fields are minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7)"
    };
    parser
        .build()
        .parse(expression)
        .map_err(|error| format!("{}{note}", error.to_string().trim_end_matches('.')))
}

/// Refuses what cron accepts with another meaning than its author intends.
fn check_weekdays(field: &str) -> Result<(), String> {
    if field.contains('#') {
        return Err("cron ignores # and its number; for the nth weekday of a month, write six fields with the seconds first".into());
    }
    for item in field.to_lowercase().split(',') {
        let range = item.split('/').next().unwrap_or_default();
        if let Some(first) = range.strip_suffix("-sun")
            && first != "sun"
        {
            return Err(format!(
                "cron takes sun as 0, also at the end of a range; write {first}-7 to end at Sunday"
            ));
        }
    }
    Ok(())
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
    fn both_day_fields_must_match_only_if_one_begins_with_a_star() {
        let from = "2027-01-01T00:00:00Z";
        assert_eq!(ticks("0 9 */2 * 1", from), ["11T08:00", "25T08:00", "01T08:00"]);
        assert_eq!(ticks("0 0 9 */2 * 1", from), ["11T08:00", "25T08:00", "01T08:00"]);
        assert_eq!(ticks("0 0 1-7 * */7", from), ["02T23:00", "06T23:00", "06T23:00"]);
        assert_eq!(ticks("0 9 1-31/2 * 1", from), ["01T08:00", "03T08:00", "04T08:00"]);
        assert_eq!(ticks("0 9 1,*/20 * 1", from), ["01T08:00", "04T08:00", "11T08:00"]);
    }

    #[test]
    fn a_step_names_times_of_day_unless_its_field_begins_with_a_star() {
        let spring = "2027-03-28T00:00:00Z";
        assert_eq!(ticks("30 0-23/2 * * *", spring), ["28T01:00", "28T02:30"]);
        assert_eq!(ticks("30 */2 * * *", spring), ["28T02:30", "28T04:30"]);
        let autumn = "2027-10-31T00:00:00Z";
        assert_eq!(ticks("30 0-23/2 * * *", autumn), ["31T00:30", "31T03:30"]);
        assert_eq!(ticks("30 5,*/2 * * *", autumn), ["31T00:30", "31T03:30"]);
        assert_eq!(ticks("30 */2 * * *", autumn), ["31T00:30", "31T01:30"]);
    }

    #[test]
    fn weekdays_that_cron_misreads_are_refused_with_a_form_that_works() {
        let refusal = |line| Timetable::new(line, "UTC").unwrap_err().to_string();
        let from = "2027-01-01T12:00:00Z";
        assert!(refusal("0 9 * * 1#2").contains("six fields"));
        assert_eq!(ticks("0 0 9 * * 1#2", from), ["11T08:00"]);
        assert!(refusal("0 9 * * 1,FRI-SUN/2").contains("write fri-7"));
        assert_eq!(ticks("0 9 * * fri-7", from), ["02T08:00", "03T08:00", "08T08:00"]);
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

/// `xtask/src/cron/judge.py` runs this.
#[cfg(test)]
mod by_hand {
    use std::collections::BTreeSet;

    use swarmmq_protocol::time::rfc3339;

    use super::*;

    /// Lines that cron runs, and that are refused here. `docs/guides/schedules.md` lists them.
    fn may_be_refused(line: &str) -> bool {
        let names = "sun mon tue wed thu fri sat jan feb mar apr may jun jul aug sep oct nov dec";
        let number = |word: &str| match names.split(' ').position(|name| name == word) {
            Some(weekday @ ..7) => weekday,
            Some(month) => month - 6,
            None => word.parse().unwrap(),
        };
        let line = line.to_lowercase();
        let mut ranges = line.split([' ', ',', '/']).filter_map(|item| item.split_once('-'));
        line.contains('#')
            || ranges.any(|(first, last)| number(first) > number(last) || last == "sun")
    }

    /// How the ticks of a row of `xtask/src/cron/judge.py` differ from those of cron, if they do.
    fn difference(row: &str) -> Option<String> {
        let [zone, from, until, line, verdict] = Vec::from_iter(row.split('|'))[..] else {
            panic!("{row}");
        };
        let time = |seconds: &str| WallTime(seconds.parse::<u64>().unwrap() * 1_000);
        let timetable = match Timetable::new(line, zone) {
            // Extensions change the meaning of no line that cron runs.
            _ if verdict == "refused" => return None,
            Err(_) if verdict.is_empty() || may_be_refused(line) => return None,
            Err(error) => return Some(error.to_string()),
            Ok(timetable) => timetable,
        };
        let all = std::iter::successors(Some(time(from)), |last| timetable.after(*last).ok());
        let ours = BTreeSet::from_iter(all.skip(1).take_while(|tick| *tick < time(until)));
        let theirs = BTreeSet::from_iter(verdict.split_whitespace().map(time));
        let first = ours.symmetric_difference(&theirs).next()?;
        let who = if ours.contains(first) { "the schedule" } else { "cron" };
        Some(format!("{line} in {zone}: only {who} ticks at {}", rfc3339(*first)))
    }

    #[test]
    #[ignore = "long"]
    #[allow(clippy::disallowed_methods, reason = "the judge passes its verdicts in a file")]
    fn the_ticks_are_those_that_debians_cron_has_recorded() {
        let path = std::env::var("SWARMMQ_CRON_VERDICTS").unwrap();
        let rows = std::fs::read_to_string(path).unwrap();
        let differences = Vec::from_iter(rows.lines().filter_map(difference));
        assert!(!rows.is_empty() && differences.is_empty(), "{}", differences.join("\n"));
    }
}
