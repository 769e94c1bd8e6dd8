//! The values that a setting can have, and their text.

use std::{fmt::Display, str::FromStr, time::Duration};

use swarmmq_protocol::{
    id::{Address, Zone},
    policy::Policy,
    size::parse_size,
    time::{format_duration, parse_duration},
};

use crate::overrides::Avoided;

/// A set of values of type `T`.
pub(super) trait Domain<T> {
    /// `None`: the text is no value of this set.
    fn parse(&self, text: &str) -> Option<T>;
    /// [`Domain::parse`] reads it back.
    fn text(&self, value: &T) -> String;
    /// The set in words.
    fn allowed(&self) -> String;
    /// The lowest and the highest value. `None`: the set is no range.
    fn ends(&self) -> Option<[T; 2]> {
        None
    }
}

pub(super) struct Flag;

impl Domain<bool> for Flag {
    fn parse(&self, text: &str) -> Option<bool> {
        text.parse().ok()
    }

    fn text(&self, value: &bool) -> String {
        value.to_string()
    }

    fn allowed(&self) -> String {
        "true or false".to_owned()
    }
}

/// Whole numbers, both ends included.
pub(super) struct Number<T>(pub(super) T, pub(super) T);

impl<T: Copy + Display + FromStr + Ord> Domain<T> for Number<T> {
    fn parse(&self, text: &str) -> Option<T> {
        text.parse().ok().filter(|number| (self.0..=self.1).contains(number))
    }

    fn text(&self, value: &T) -> String {
        value.to_string()
    }

    fn allowed(&self) -> String {
        format!("a number from {} to {}", self.0, self.1)
    }

    fn ends(&self) -> Option<[T; 2]> {
        Some([self.0, self.1])
    }
}

/// Durations, both ends included. [`Duration::MAX`]: there is no upper end.
pub(super) struct Time(pub(super) Duration, pub(super) Duration);

impl Domain<Duration> for Time {
    fn parse(&self, text: &str) -> Option<Duration> {
        parse_duration(text).filter(|time| (self.0..=self.1).contains(time))
    }

    fn text(&self, value: &Duration) -> String {
        format_duration(*value)
    }

    fn allowed(&self) -> String {
        match self.1 {
            Duration::MAX => format!("a time with its unit, at least {}", format_duration(self.0)),
            max => format!(
                "a time in whole units from {} to {}",
                format_duration(self.0),
                format_duration(max)
            ),
        }
    }

    fn ends(&self) -> Option<[Duration; 2]> {
        (self.1 != Duration::MAX).then_some([self.0, self.1])
    }
}

/// Also `never`, which is the duration zero.
pub(super) struct OrNever(pub(super) Time);

impl Domain<Duration> for OrNever {
    fn parse(&self, text: &str) -> Option<Duration> {
        if text == "never" { Some(Duration::ZERO) } else { self.0.parse(text) }
    }

    fn text(&self, value: &Duration) -> String {
        if value.is_zero() { "never".to_owned() } else { self.0.text(value) }
    }

    fn allowed(&self) -> String {
        format!("never, or {}", self.0.allowed())
    }
}

/// Bytes in whole MiB. The ends are in MiB, and included.
pub(super) struct Mebibytes(pub(super) u64, pub(super) u64);

impl Domain<u64> for Mebibytes {
    fn parse(&self, text: &str) -> Option<u64> {
        let fits = |bytes: &u64| (self.0 << 20..=self.1 << 20).contains(bytes);
        parse_size(text).filter(|bytes| fits(bytes) && bytes % (1 << 20) == 0)
    }

    fn text(&self, value: &u64) -> String {
        format!("{}MiB", value >> 20)
    }

    fn allowed(&self) -> String {
        format!("a size in whole MiB, from {}MiB to {}GiB", self.0, self.1 >> 10)
    }

    fn ends(&self) -> Option<[u64; 2]> {
        Some([self.0 << 20, self.1 << 20])
    }
}

/// Any other set.
pub(super) struct Custom<T> {
    parse: fn(&str) -> Option<T>,
    text: fn(&T) -> String,
    allowed: &'static str,
}

impl<T> Domain<T> for Custom<T> {
    fn parse(&self, text: &str) -> Option<T> {
        (self.parse)(text)
    }

    fn text(&self, value: &T) -> String {
        (self.text)(value)
    }

    fn allowed(&self) -> String {
        self.allowed.to_owned()
    }
}

pub(super) const POLICIES: Custom<Policy> = Custom {
    parse: Policy::parse,
    text: Policy::to_string,
    allowed: "static-hash, round-robin, least-cost or p2c-ewma",
};

pub(super) const AVOIDED: Custom<Avoided> = Custom {
    parse: Avoided::parse,
    text: Avoided::to_string,
    allowed: "none, or up to 8 nodes and links such as 3,1-2",
};

pub(super) const REPLICAS: Custom<u8> = Custom {
    parse: |text| text.parse().ok().filter(|count| [3, 5].contains(count)),
    text: u8::to_string,
    allowed: "3 or 5",
};

pub(super) const ADDRESSES: Custom<Vec<Address>> = Custom {
    parse: |text| list(text, |name| Address::parse(name).ok()).filter(|all| all.len() <= 16),
    text: |all| list_text(all),
    allowed: "none, or up to 16 addresses with commas, in 255 bytes",
};

pub(super) const ZONES: Custom<Vec<Zone>> = Custom {
    parse: |text| {
        let all = list(text, Zone::parse)?;
        all.iter().enumerate().all(|(at, zone)| !all[..at].contains(zone)).then_some(all)
    },
    text: |all| list_text(all),
    allowed: "none, or different zones with commas, in 255 bytes",
};

fn list<T>(text: &str, item: fn(&str) -> Option<T>) -> Option<Vec<T>> {
    let names = text.split(',').filter(|_| text != "none");
    names.map(item).collect::<Option<_>>().filter(|_| text.len() <= 255)
}

fn list_text(all: &[impl Display]) -> String {
    let names: Vec<String> = all.iter().map(ToString::to_string).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(",") }
}
