//! Parses durations, sizes, times and other values of the command line, and formats durations and
//! times.

use std::{ops::Range, time::Duration};

use swarmmq_protocol::{
    frame::StartAt,
    id::Zone,
    limits::RECORD_KEPT_MAX,
    position,
    time::{WallTime, parse_duration, parse_rfc3339},
};

pub(crate) use swarmmq_definitions::values::{bytes, duration, order, retention};
pub(crate) use swarmmq_operate::time::{age, now};
pub(crate) use swarmmq_protocol::time::rfc3339;

/// Plain numbers that are points in time: seconds since 1970, from 2001 to 2286. Smaller ones may
/// mean an offset, a date or seconds ago; larger ones are probably milliseconds.
const EPOCH_SECONDS: Range<f64> = 1e9..1e10;
/// Plain numbers from here on can be dates, such as 20260131, so they are not seconds ago.
const SECONDS_AGO_MAX: f64 = 1e7;
/// How far the clock of the user may be ahead of this machine's.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// Parses a [`retention`] of backups or keys, where `6m` may mean six months.
pub(crate) fn long_retention(text: &str) -> Result<Duration, String> {
    let time = retention(text)?;
    if text.ends_with('m') {
        return Err(format!(
            "{text:?} may mean minutes or months; write {text}in, or days as in 30d"
        ));
    }
    Ok(time)
}

/// Parses the time for which a record is kept.
pub(crate) fn record_time(text: &str) -> Result<Duration, String> {
    let time = retention(text)?;
    if time > RECORD_KEPT_MAX {
        return Err(format!("a record is kept for at most {}", time_span(RECORD_KEPT_MAX)));
    }
    Ok(time)
}

/// Parses a timeout.
pub(crate) fn time_limit(text: &str) -> Result<Duration, String> {
    let timeout = duration(text)?;
    if timeout.is_zero() {
        return Err("0 leaves no time for anything; for no limit, omit this option".to_owned());
    }
    Ok(timeout)
}

/// Formats a duration, such as `7 d`, `90 min` or `1.5 s`, in the largest unit that gives a whole
/// number.
pub(crate) fn time_span(span: Duration) -> String {
    let seconds = span.as_secs();
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let whole = units.iter().find(|(unit, _)| seconds >= *unit && seconds.is_multiple_of(*unit));
    match whole.filter(|_| span.subsec_nanos() == 0) {
        Some((unit, name)) => format!("{} {name}", seconds / unit),
        None => format!("{} s", span.as_secs_f64()),
    }
}

/// The [`age`] of a moment, by the clock of this machine.
pub(crate) fn ago(time: WallTime) -> String {
    format!("{} ago", age(now().since(time)))
}

/// Parses a shell command. An empty one, usually from an unset variable, would acknowledge every
/// message.
pub(crate) fn command(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        Err("the command is empty".to_owned())
    } else {
        Ok(text.to_owned())
    }
}

/// Parses `name=value`.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not a header; write name=value")),
    }
}

/// Whether bytes are text, in UTF-8 or in an encoding with one byte per character.
///
/// Text has no zero byte. Outside UTF-8, it also has no control characters that are unusual in
/// text.
pub(crate) fn is_text(bytes: &[u8]) -> bool {
    // The bytes may end within a character.
    let is_utf8 =
        std::str::from_utf8(bytes).map_or_else(|error| error.error_len().is_none(), |_| true);
    let is_foreign = |byte: &u8| match byte {
        0 => true,
        1..=6 | 14..=26 | 28..=31 => !is_utf8,
        _ => false,
    };
    !bytes.iter().any(is_foreign)
}

/// A priority.
pub(crate) fn priority(text: &str) -> Result<swarmmq_client::Priority, &'static str> {
    swarmmq_client::Priority::parse(text).ok_or("a priority is high, normal or low")
}

/// Parses `start`, `end`, or a [`time`] that is not in the future, where it would mean `end`.
pub(crate) fn start(text: &str) -> Result<StartAt, String> {
    match text {
        "start" => Ok(StartAt::Oldest),
        "end" => Ok(StartAt::End),
        _ if text.contains('/') => position::parse_start(text).map_err(|why| why.to_string()),
        _ => match time(text).map_err(|why| format!("{why}; or start, end, or a position"))? {
            time if time > now().plus(AHEAD_MAX) => {
                Err(format!("{} is in the future; times without an offset are UTC", rfc3339(time)))
            }
            time => Ok(StartAt::Time(time)),
        },
    }
}

const TIMES: &str = "2h (ago), 03:15 (UTC, two digits each), 2026-01-31T12:00:00Z";

/// Parses `now`, `2h` or `-2h` (ago), the latest occurrence of a time of day, a date, an RFC 3339
/// time, or [`EPOCH_SECONDS`]. Without an offset it is UTC.
pub(crate) fn time(text: &str) -> Result<WallTime, String> {
    time_from(now(), text).ok_or_else(|| match text.parse::<f64>() {
        Ok(_) => format!(
            "{text:?} is ambiguous: a plain number must be seconds since 1970, with 10 digits; other examples: {TIMES}"
        ),
        Err(_) => format!("{text:?} is not a time; examples: {TIMES}"),
    })
}

/// Parses a [`time`] that can lie ahead. A duration or a time of day could mean either direction.
pub(crate) fn date(text: &str) -> Result<WallTime, String> {
    let is_whole = text.parse::<f64>().is_ok() || text.get(4..5) == Some("-");
    time_from(now(), text).filter(|_| is_whole).ok_or_else(|| {
        format!("{text:?} is not a date such as 2027-01-31T12:00:00Z, or seconds since 1970; for a duration use --delay")
    })
}

/// Parses a [`time`] of the history, which is only read: a small plain number is seconds ago.
pub(crate) fn past(text: &str) -> Result<WallTime, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds.abs() < SECONDS_AGO_MAX => time(&format!("{text}s")),
        _ => time(text),
    }
}

fn time_from(now: WallTime, text: &str) -> Option<WallTime> {
    const DAY_MS: u64 = 86_400_000;
    let completed = |text: &str| {
        ["", "Z", ":00Z", "T00:00:00Z"]
            .iter()
            .find_map(|end| parse_rfc3339(&format!("{text}{end}")))
    };
    if text == "now" {
        return Some(now);
    }
    if let Ok(seconds) = text.parse::<f64>() {
        return EPOCH_SECONDS.contains(&seconds).then_some(WallTime((seconds * 1000.0) as u64));
    }
    if let Some(ago) = parse_duration(text.strip_prefix('-').unwrap_or(text)) {
        return Some(WallTime(now.0.saturating_sub(ago.as_millis().try_into().ok()?)));
    }
    let today = completed(&format!("{}{text}", &rfc3339(now)[..11]));
    let latest = today.map(|time| {
        if time > now.plus(AHEAD_MAX) { WallTime(time.0.saturating_sub(DAY_MS)) } else { time }
    });
    latest.or_else(|| completed(text))
}

/// Parses one or more HOST:PORT, separated by commas.
pub(crate) fn servers(text: &str) -> Result<Vec<String>, String> {
    let servers: Vec<String> = text.split(',').map(|server| server.trim().to_owned()).collect();
    for server in &servers {
        let valid = server.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
        });
        if !valid {
            return Err(format!(
                "{server:?} is not a server address; write HOST:PORT, several separated by commas"
            ));
        }
    }
    Ok(servers)
}

/// Parses the name of a zone.
pub(crate) fn zone(text: &str) -> Result<Zone, String> {
    Zone::parse(text).ok_or_else(|| format!("a zone has {}", Zone::RULE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_never_meant_to_be_in_the_future() {
        let now = time("2026-01-31T12:00:00Z").unwrap();
        for (text, meant) in [
            ("now", "31T12:00:00"),
            ("2h", "31T10:00:00"),
            ("-90s", "31T11:58:30"),
            ("03:15", "31T03:15:00"),
            ("23:15:07", "30T23:15:07"),
            ("2026-01-02", "02T00:00:00"),
            ("2026-01-02 03:04", "02T03:04:00"),
            ("1767225600", "01T00:00:00"),
        ] {
            assert_eq!(
                time_from(now, text).map(rfc3339),
                Some(format!("2026-01-{meant}.000Z")),
                "{text}"
            );
        }
        let short_fields = ["8:8", "8:15", "08:8", "08:15:7", "2026-01-02 3:4", "08:15:00+5:3"];
        for text in ["25:00", "008:15", "soon", ""].into_iter().chain(short_fields) {
            assert_eq!(time_from(now, text), None, "{text}");
        }
    }

    #[test]
    fn all_commands_take_the_same_times_but_for_small_plain_numbers() {
        for text in ["12h", "-12h", "03:15", "2026-01-31", "now"] {
            assert!(start(text).is_ok() && time(text).is_ok() && past(text).is_ok(), "{text}");
        }
        for ambiguous in ["0", "90", "-90", "20260131", "1767225600000", "1767225600000000"] {
            assert!(start(ambiguous).is_err() && time(ambiguous).is_err(), "{ambiguous}");
        }
        assert!(past("20260131").unwrap_err().contains("ambiguous"));
        assert!(start("2200-01-01").unwrap_err().contains("future"));
        assert!(now().since(past("90").unwrap()).as_secs().abs_diff(90) < 60);
    }

    #[test]
    fn durations_and_sizes_have_units() {
        assert_eq!(duration("5"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("200ms"), Ok(Duration::from_millis(200)));
        assert_eq!(duration("1.5h"), Ok(Duration::from_mins(90)));
        assert!(duration("5 parsecs").is_err() && duration("").is_err() && duration("-1").is_err());
        assert!(retention("7").is_err() && long_retention("7").is_err());
        assert_eq!(retention("0"), Ok(Duration::ZERO));
        assert!(long_retention("6m").is_err());
        assert_eq!(long_retention("6min"), retention("6m"));
        assert_eq!(bytes("16KiB"), Ok(16_384));
        assert_eq!(bytes("7"), Ok(7));
        assert!(bytes("1kb").is_err() && bytes("99999999999GiB").is_err());
    }

    #[test]
    fn times_are_written_and_read_back() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_763_969_445_678, "2025-11-24T07:30:45.678Z"),
        ] {
            assert_eq!(rfc3339(WallTime(millis)), text);
            assert_eq!(start(text), Ok(StartAt::Time(WallTime(millis))));
        }
        assert_eq!(start("2000-02-29T00:00:00Z"), Ok(StartAt::Time(WallTime(951_782_400_000))));
        assert_eq!(start("start"), Ok(StartAt::Oldest));
        assert_eq!(
            start("2000-02-29T02:00:00+02:00"),
            Ok(StartAt::Time(WallTime(951_782_400_000)))
        );
        assert_eq!(start("1763969445"), Ok(StartAt::Time(WallTime(1_763_969_445_000))));
        let Ok(StartAt::Time(ago)) = start("-1h") else { panic!("-1h is a time") };
        assert!((3_599_000..3_700_000).contains(&(now().0 - ago.0)));
        let bad = ["yesterday", "nan", "2000-13-01T00:00:00Z", "2001-02-29T00:00:00Z", "-", ""];
        for bad in bad {
            assert!(start(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn text_is_recognised_in_common_encodings_and_binary_files_are_not() {
        let texts = [
            "".as_bytes(),
            "caf\u{e9}\tx\n".as_bytes(),
            b"caf\xe9 in Latin-1\r\n",
            b"8=FIX.4.4\x019=12\x01",
            b"cut within a character \xc3",
        ];
        texts.iter().for_each(|text| assert!(is_text(text), "{text:?}"));
        let others = [b"PK\x03\x04\n\0\xff".as_slice(), b"a\0b", b"\x1f\x8b\x08\x08\xff\x02\x03"];
        others.iter().for_each(|bytes| assert!(!is_text(bytes), "{bytes:?}"));
    }

    #[test]
    fn servers_are_hosts_with_ports() {
        assert_eq!(servers("a:1, [::1]:7420"), Ok(vec!["a:1".to_owned(), "[::1]:7420".to_owned()]));
        for bad in ["", "a", "a:", ":1", "a:0", "a:70000", "a:1,"] {
            assert!(servers(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn headers_have_a_name_and_a_value() {
        assert_eq!(header("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(header("a").is_err() && header("=b").is_err());
    }
}
