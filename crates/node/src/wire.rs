//! The form in which calls and results cross between JavaScript and Rust.
//!
//! A call is a line `NUMBER VERB ARGUMENTS`, whose arguments are a JSON array. The results of a
//! step are one JSON array of `[NUMBER, VALUE]` and `[NUMBER, null, FAILURE]`. Bodies, keys and
//! other data travel beside the text in one buffer, and stand in the JSON as `[START, END]`.

use std::{cell::RefCell, fmt::Write};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned, de::Error};
use serde_path_to_error::Segment;
use swarmmq_client::Bytes;

use crate::failure::Failure;

/// What the errors of serde say, and what a programmer of JavaScript would call that.
const TERMS: [(&str, &str); 8] = [
    ("unknown field", "there is no option"),
    ("a nonzero u16", "a whole number from 1 to 65535"),
    ("a nonzero u32", "a whole number from 1 on"),
    ("a nonzero usize", "a whole number from 1 on"),
    ("expected u32", "expected a whole number"),
    ("expected u64", "expected a whole number"),
    ("expected usize", "expected a whole number"),
    ("invalid type: map", "invalid type: object"),
];
/// The number of calls that never wait, and whose success is not reported.
const UNAWAITED: u64 = 0;

thread_local! {
    static INCOMING: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
    static OUTGOING: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Runs `step`, within which [`Data`] refers to `incoming` and to the buffer that this returns.
pub(crate) fn with_data<T>(incoming: &[u8], step: impl FnOnce() -> T) -> (T, Vec<u8>) {
    INCOMING.set(Bytes::copy_from_slice(incoming));
    let result = step();
    INCOMING.take();
    (result, OUTGOING.take())
}

/// Bytes beside the JSON.
#[derive(PartialEq)]
pub(crate) struct Data(pub(crate) Bytes);

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let range = OUTGOING.with_borrow_mut(|all| {
            let start = all.len();
            all.extend_from_slice(&self.0);
            [start, all.len()]
        });
        range.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let [start, end] = <[usize; 2]>::deserialize(deserializer)?;
        INCOMING.with_borrow(|all| match all.get(start..end) {
            Some(_) => Ok(Self(all.slice(start..end))),
            None => Err(D::Error::custom("expected a string or a Uint8Array")),
        })
    }
}

/// The number, the verb and the arguments of a call.
pub(crate) fn split_call(line: &str) -> Option<(u64, &str, &str)> {
    let (number, rest) = line.split_once(' ')?;
    let (verb, arguments) = rest.split_once(' ')?;
    Some((number.parse().ok()?, verb, arguments))
}

/// A failure names the option that is wrong.
pub(crate) fn parse_arguments<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    let error = match serde_json::from_str(json) {
        Ok(arguments) => return Ok(arguments),
        Err(error) => error,
    };
    let text = error.to_string();
    let place = format!(" at line {} column {}", error.line(), error.column());
    let why = text.trim_end_matches(&place).to_owned();
    let why = TERMS.iter().fold(why, |why, (of_serde, ours)| why.replace(of_serde, ours));
    // Keeping track of the path costs time, so only a second attempt does it.
    let tracked = serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(json));
    let option = tracked.map(|_: T| ()).err().and_then(|tracked| {
        tracked.path().iter().rev().find_map(|segment| match segment {
            Segment::Map { key } => Some(key.clone()),
            _ => None,
        })
    });
    Err(Failure::invalid(match option {
        Some(name) if !why.starts_with("there is no option") => format!("{name}: {why}"),
        _ => why,
    }))
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all keys are text")
}

/// The results of one step.
#[derive(Default)]
pub(crate) struct ResultList(String);

impl ResultList {
    pub(crate) fn push(&mut self, number: u64, result: Result<String, Failure>) {
        if number == UNAWAITED && result.is_ok() {
            return;
        }
        let separator = if self.0.is_empty() { '[' } else { ',' };
        let written = match result {
            Ok(json) => write!(self.0, "{separator}[{number},{json}]"),
            Err(failure) => write!(self.0, "{separator}[{number},null,{}]", to_json(&failure)),
        };
        written.expect("a string takes all");
    }

    /// Empty if there are none.
    pub(crate) fn finish(mut self) -> String {
        if !self.0.is_empty() {
            self.0.push(']');
        }
        self.0
    }
}
