//! Filter policies of subscriptions: which messages a queue gets.
//!
//! Source: Amazon SNS Developer Guide, "Amazon SNS subscription filter policies".

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde_json::{Map, Value, from_str, value::RawValue};

use crate::message::Content;

const POLICY_BYTES_MAX: usize = 256 << 10;
const KEYS_MAX: usize = 5;
const COMBINATIONS_MAX: usize = 150;
/// Each level reads all below it again.
const LENIENT_DEPTH_MAX: usize = 16;
const NUMBER_MAX: f64 = 1e9;
/// Why [`Filter::read`] refuses a policy that would be valid for bodies.
pub(crate) const NESTED: &str =
    "Filter policy scope MessageAttributes does not support nested filter policy";

/// The error is a sentence for the caller.
type Result<T> = std::result::Result<T, String>;

/// A valid policy.
#[derive(Debug)]
pub(crate) struct Filter {
    is_of_body: bool,
    terms: Vec<Term>,
}

/// A message must meet all terms of a list.
#[derive(Debug)]
enum Term {
    /// A value of this key meets one of the conditions.
    Leaf(String, Vec<Condition>),
    /// One object below this key meets the terms.
    Nested(String, Vec<Term>),
    Or(Vec<Vec<Term>>),
}

#[derive(Debug)]
enum Condition {
    Equal(Value),
    Exists(bool),
    Pattern(Pattern),
    /// In lower case.
    Caseless(String),
    /// Each of these comparisons holds.
    Numeric(Vec<(String, f64)>),
    Network(IpAddr, u32),
    /// It does not hold.
    Not(Box<Condition>),
    /// SNS counts such a list as one combination, so it can be as long as the policy.
    OneOf {
        texts: BTreeSet<String>,
        numbers: BTreeSet<i64>,
    },
}

/// Texts with anything between them.
#[derive(Debug)]
struct Pattern {
    /// The texts between its wildcards. A prefix has an empty one at its end.
    parts: Vec<String>,
    /// Their total length.
    bytes: usize,
}

/// A value of a message that conditions test. What they derive from it is derived once.
struct Leaf<'a> {
    value: &'a Value,
    number: Option<f64>,
    lower_case: OnceCell<Option<String>>,
    address: OnceCell<Option<IpAddr>>,
}

impl Filter {
    /// * `is_of_body`: it applies to bodies, and not to attributes.
    pub(crate) fn read(policy: &str, is_of_body: bool) -> Result<Self> {
        if policy.len() > POLICY_BYTES_MAX {
            return Err("Filter policy is larger than 256 KB".into());
        }
        let fields: Map<String, Value> =
            from_str(policy).map_err(|error| format!("failed to parse JSON. {error}"))?;
        let terms = read_terms(&fields)?;
        if !is_of_body && is_nested(&terms) {
            return Err(NESTED.into());
        }
        match size_of_terms(&terms, 1) {
            (keys, _) if keys > KEYS_MAX => {
                Err("Filter policy can not have more than 5 keys".into())
            }
            (_, all) if all > COMBINATIONS_MAX => Err("Filter policy is too complex".into()),
            _ => Ok(Self { is_of_body, terms }),
        }
    }

    /// Whether the queue gets this message. Cost: O(its size × conditions).
    pub(crate) fn passes(&self, content: &Content) -> bool {
        let fields = match self.is_of_body {
            true => Some(read_body(&content.body, LENIENT_DEPTH_MAX)).filter(Value::is_object),
            false => Some(attributes_of(content)),
        };
        self.terms.is_empty() || fields.is_some_and(|it| meets(&it, &[], &self.terms))
    }
}

/// Valid JSON can have half a surrogate pair, a number beyond all floats, or any depth. Such a part
/// counts as its text, so that a filter still sees the others.
fn read_body(text: &str, depth_max: usize) -> Value {
    let part = |raw: &RawValue| read_body(raw.get(), depth_max - 1);
    let fields = || from_str::<BTreeMap<String, &RawValue>>(text).ok();
    let items = || from_str::<Vec<&RawValue>>(text).ok();
    let by_parts = || match fields() {
        _ if depth_max == 0 => None,
        Some(all) => Some(all.into_iter().map(|(key, raw)| (key, part(raw))).collect()),
        None => items().map(|all| all.into_iter().map(part).collect()),
    };
    from_str(text).ok().or_else(by_parts).unwrap_or_else(|| text.trim_matches('"').into())
}

/// Filters do not see binary attributes.
fn attributes_of(content: &Content) -> Value {
    let all = content.extras.attributes.iter().filter(|(_, it)| !it.is_binary());
    let fields = all.map(|(name, it)| {
        let value = match it.0.as_str() {
            "String.Array" => from_str(&it.1).ok(),
            kind if kind.starts_with("Number") => it.1.parse::<f64>().ok().map(Value::from),
            _ => None,
        };
        (name.clone(), value.unwrap_or_else(|| it.1.clone().into()))
    });
    Value::Object(fields.collect())
}

fn read_terms(fields: &Map<String, Value>) -> Result<Vec<Term>> {
    let term = |(key, value): (&String, &Value)| match value {
        Value::Object(inner) if inner.is_empty() => Err("Empty objects are not allowed".into()),
        Value::Object(inner) => Ok(Term::Nested(key.clone(), read_terms(inner)?)),
        Value::Array(all) if all.is_empty() => Err("Empty arrays are not allowed".into()),
        Value::Array(all) => match all.iter().map(Value::as_object).collect::<Option<Vec<_>>>() {
            Some(each) if key == "$or" && each.len() > 1 => {
                Ok(Term::Or(each.into_iter().map(read_terms).collect::<Result<_>>()?))
            }
            _ => {
                Ok(Term::Leaf(key.clone(), all.iter().map(read_condition).collect::<Result<_>>()?))
            }
        },
        _ => Err(format!("\"{key}\" must be an object or an array")),
    };
    fields.iter().map(term).collect()
}

fn is_nested(terms: &[Term]) -> bool {
    terms.iter().any(|term| match term {
        Term::Leaf(..) => false,
        Term::Nested(..) => true,
        Term::Or(all) => all.iter().any(|it| is_nested(it)),
    })
}

/// Its keys and its combinations, as SNS counts them.
fn size_of_terms(terms: &[Term], depth: usize) -> (usize, usize) {
    let sizes = terms.iter().map(|term| match term {
        Term::Leaf(_, conditions) => (1, conditions.len() * depth),
        Term::Nested(_, inner) => size_of_terms(inner, depth + 1),
        Term::Or(all) => {
            let each = all.iter().map(|it| size_of_terms(it, depth));
            each.fold((0, 0), |sum: (usize, usize), it| {
                (sum.0.max(it.0), sum.1.saturating_add(it.1))
            })
        }
    });
    sizes.fold((0, 1), |all, it| (all.0 + it.0, all.1.saturating_mul(it.1)))
}

fn read_condition(value: &Value) -> Result<Condition> {
    let fields = match value {
        Value::Object(fields) => fields,
        Value::Array(_) => {
            return Err("Match value must be String, number, true, false, or null".into());
        }
        Value::Number(number) if number.as_f64().is_none_or(|it| it.abs() > NUMBER_MAX) => {
            return Err("Numbers must be between -1000000000 and 1000000000".into());
        }
        _ => return Ok(Condition::Equal(value.clone())),
    };
    let [(operator, operand)] = Vec::from_iter(fields)[..] else {
        return Err("Only one key allowed in match expression".into());
    };
    let text = || {
        let named = if operator == "cidr" { "prefix" } else { operator };
        operand.as_str().ok_or_else(|| format!("{named} match pattern must be a string"))
    };
    Ok(match operator.as_str() {
        "prefix" => Condition::Pattern(Pattern::new(&[text()?, ""])),
        "suffix" => Condition::Pattern(Pattern::new(&["", text()?])),
        "wildcard" => Condition::Pattern(Pattern::new(&Vec::from_iter(text()?.split('*')))),
        "equals-ignore-case" => Condition::Caseless(text()?.to_lowercase()),
        "exists" => Condition::Exists(
            operand.as_bool().ok_or("exists match pattern must be either true or false.")?,
        ),
        "numeric" => read_numeric(operand.as_array().ok_or("Value of numeric must be an array.")?)?,
        "cidr" => read_network(text()?)?,
        "anything-but" => Condition::Not(Box::new(read_exceptions(operand)?)),
        _ => return Err(format!("Unrecognized match type {operator}")),
    })
}

fn read_exceptions(operand: &Value) -> Result<Condition> {
    let all = operand.as_array().map_or(std::slice::from_ref(operand), Vec::as_slice);
    let is_pattern = |name: &&String| ["prefix", "suffix", "wildcard"].contains(&name.as_str());
    match operand.as_object().map(|it| it.keys().find(|name| !is_pattern(name))) {
        Some(Some(other)) => Err(format!("Unsupported anything-but pattern: {other}")),
        Some(None) => read_condition(operand),
        None if all.is_empty() => Err("Empty arrays are not allowed".into()),
        None if all.iter().all(|it| it.is_string() || it.is_number()) => {
            all.iter().try_for_each(|value| read_condition(value).map(drop))?;
            let texts = all.iter().filter_map(Value::as_str).map(str::to_owned).collect();
            let numbers = all.iter().filter_map(number_in).map(|number| number as i64).collect();
            Ok(Condition::OneOf { texts, numbers })
        }
        None => Err("Value of anything-but must be an array or single string/number value.".into()),
    }
}

fn read_numeric(parts: &[Value]) -> Result<Condition> {
    let bound = |operator: &str, at: usize| {
        let named = if operator == "=" { "equals" } else { operator };
        let number = parts.get(at).and_then(number_in);
        number.ok_or_else(|| format!("Value of {named} must be numeric"))
    };
    let first = match parts.first() {
        None => return Err("Invalid member in numeric match: ]".into()),
        Some(Value::String(it)) if ["<", "<=", "=", ">=", ">"].contains(&it.as_str()) => it,
        Some(Value::String(it)) => {
            return Err(format!("Unrecognized numeric range operator: {it}"));
        }
        Some(other) => return Err(format!("Invalid member in numeric match: {other}")),
    };
    let mut all = vec![(first.clone(), bound(first, 1)?)];
    match parts.get(2) {
        None => return Ok(Condition::Numeric(all)),
        _ if !first.starts_with('>') => {
            return Err("Too many elements in numeric expression".into());
        }
        Some(Value::String(it)) if it == "<" || it == "<=" => all.push((it.clone(), bound(it, 3)?)),
        Some(Value::String(it)) => return Err(format!("Bad numeric range operator: {it}")),
        Some(other) => return Err(format!("Bad value in numeric range: {other}")),
    }
    match parts.len() {
        _ if all[0].1 >= all[1].1 => Err("Bottom must be less than top".into()),
        4 => Ok(Condition::Numeric(all)),
        _ => Err("Too many terms in numeric range expression".into()),
    }
}

fn read_network(text: &str) -> Result<Condition> {
    let [address, bits] = Vec::from_iter(text.split('/'))[..] else {
        return Err("Malformed CIDR, one '/' required".into());
    };
    let bits = bits.parse().map_err(|_| "Malformed CIDR, mask bits must be an integer")?;
    match address.parse() {
        Err(_) => Err(format!("Nonstandard IP address: {address}")),
        Ok(IpAddr::V4(_)) if bits > 32 => Err("IPv4 mask bits must be at most 32".into()),
        Ok(_) if bits > 128 => Err("IPv6 mask bits must be at most 128".into()),
        Ok(address) => Ok(Condition::Network(address, bits)),
    }
}

/// * `above`: keys that `object` lacks as levels, and that its own keys may begin with. A key with
///   a dot is the same as two levels.
fn meets<'a>(object: &Value, above: &[&'a str], terms: &'a [Term]) -> bool {
    let path_to = |key: &'a str| [above, &[key]].concat();
    let found = |path: &[&str]| {
        let mut all = Vec::new();
        collect(object, Path::of(path), &mut all);
        all
    };
    terms.iter().all(|term| match term {
        Term::Or(all) => all.iter().any(|it| meets(object, above, it)),
        Term::Leaf(key, conditions) => {
            let values = found(&path_to(key)).into_iter().filter(|value| !value.is_object());
            let mut leaves = values.map(Leaf::new).peekable();
            match leaves.peek() {
                None => conditions.iter().any(|one| matches!(one, Condition::Exists(false))),
                Some(_) => leaves.any(|leaf| conditions.iter().any(|one| one.holds_for(&leaf))),
            }
        }
        Term::Nested(key, inner) => {
            let path = path_to(key);
            match &found(&path)[..] {
                [] => meets(object, &path, inner),
                all => all.iter().any(|it| meets(it, &[], inner)),
            }
        }
    })
}

/// What is left of some keys with dots between them. Joining them would copy a long key for each
/// object of a message.
#[derive(Clone, Copy)]
struct Path<'a> {
    first: &'a str,
    rest: &'a [&'a str],
}

impl<'a> Path<'a> {
    /// `None`: nothing is left.
    fn of(keys: &'a [&'a str]) -> Option<Self> {
        keys.split_first().map(|(first, rest)| Self { first, rest })
    }

    /// Adds what lies at this path below the field `key`, which has `value`.
    fn collect_in<'v>(self, key: &str, value: &'v Value, into: &mut Vec<&'v Value>) {
        if key == self.first {
            collect(value, Self::of(self.rest), into);
        } else if let Some(first) = below(self.first, key) {
            collect(value, Some(Self { first, ..self }), into);
        } else if let Some(key) = below(key, self.first)
            && let Some(rest) = Self::of(self.rest)
        {
            rest.collect_in(key, value, into);
        }
    }
}

/// What follows `start` and a dot in `key`.
fn below<'a>(key: &'a str, start: &str) -> Option<&'a str> {
    key.strip_prefix(start)?.strip_prefix('.')
}

/// Adds what lies at `path` below `value`. An array stands for each of its items.
fn collect<'a>(value: &'a Value, path: Option<Path<'_>>, into: &mut Vec<&'a Value>) {
    match (value, path) {
        (Value::Array(items), _) => items.iter().for_each(|it| collect(it, path, into)),
        (_, None) => into.push(value),
        (Value::Object(fields), Some(path)) => {
            fields.iter().for_each(|(key, inner)| path.collect_in(key, inner, into));
        }
        _ => {}
    }
}

impl<'a> Leaf<'a> {
    fn new(value: &'a Value) -> Self {
        let number = number_in(value);
        Self { value, number, lower_case: OnceCell::new(), address: OnceCell::new() }
    }

    fn lower_case(&self) -> Option<&String> {
        self.lower_case.get_or_init(|| self.value.as_str().map(str::to_lowercase)).as_ref()
    }

    fn address(&self) -> Option<IpAddr> {
        *self.address.get_or_init(|| self.value.as_str()?.parse().ok())
    }
}

impl Condition {
    /// Cost: O(size of the leaf), however large the condition is.
    fn holds_for(&self, leaf: &Leaf<'_>) -> bool {
        let text = leaf.value.as_str();
        let number = leaf.number;
        match self {
            Self::Equal(wanted) => {
                wanted == leaf.value || number.is_some() && number == number_in(wanted)
            }
            Self::Exists(is_wanted) => *is_wanted,
            Self::Pattern(pattern) => text.is_some_and(|text| pattern.fits(text)),
            Self::Caseless(wanted) => leaf.lower_case() == Some(wanted),
            Self::Numeric(all) => number.is_some_and(|number| {
                let sign = |bound: f64| match () {
                    () if number < bound => '<',
                    () if number > bound => '>',
                    () => '=',
                };
                all.iter().all(|(operator, bound)| operator.contains(sign(*bound)))
            }),
            Self::Network(network, bits) => {
                let same_bits = match (network, leaf.address()) {
                    (IpAddr::V4(a), Some(IpAddr::V4(b))) => {
                        (a.to_bits() ^ b.to_bits()).leading_zeros()
                    }
                    (IpAddr::V6(a), Some(IpAddr::V6(b))) => {
                        (a.to_bits() ^ b.to_bits()).leading_zeros()
                    }
                    _ => return false,
                };
                same_bits >= *bits
            }
            Self::Not(condition) => !condition.holds_for(leaf),
            Self::OneOf { texts, numbers } => {
                text.is_some_and(|text| texts.contains(text))
                    || number.is_some_and(|number| numbers.contains(&(number as i64)))
            }
        }
    }
}

/// SNS compares five digits after the point.
fn number_in(value: &Value) -> Option<f64> {
    value.as_f64().map(|number| (number * 1e5).round())
}

impl Pattern {
    fn new(parts: &[&str]) -> Self {
        let mut kept = Vec::new();
        for (at, part) in parts.iter().enumerate() {
            // Several wildcards in a row are one.
            if !part.is_empty() || at == 0 || at == parts.len() - 1 {
                kept.push((*part).to_owned());
            }
        }
        Self { bytes: kept.iter().map(String::len).sum(), parts: kept }
    }

    fn fits(&self, text: &str) -> bool {
        // A search begins by reading all of the part that it looks for.
        if text.len() < self.bytes {
            return false;
        }
        let [first, middle @ .., last] = &self.parts[..] else { return self.parts == [text] };
        let inner = text.strip_prefix(first.as_str()).and_then(|it| it.strip_suffix(last.as_str()));
        let after = |rest, part: &String| str::split_once(rest, part.as_str()).map(|it| it.1);
        inner.and_then(|inner| middle.iter().try_fold(inner, after)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn passes(policy: &Value, body: &Value) -> bool {
        let content = Content { body: body.to_string(), group: None, extras: Default::default() };
        Filter::read(&policy.to_string(), true).unwrap().passes(&content)
    }

    /// Each of these takes many minutes if its cost is the product of both sizes.
    #[test]
    fn large_policies_decide_about_large_messages() {
        let blocked = Vec::from_iter(1..=40_000);
        let block_list = json!({"id": [{"anything-but": blocked}]});
        assert!(!passes(&block_list, &json!({"id": vec![40_000; 150_000]})));
        assert!(passes(&block_list, &json!({"id": [1, 40_001]})));

        let long = "x".repeat(200_000);
        let texts = json!({"a": vec!["y"; 200_000]});
        for wildcard in ["*".repeat(200_000) + "z*", format!("*{long}*")] {
            assert!(!passes(&json!({"a": [{"wildcard": wildcard}]}), &texts));
        }
        let objects = json!({"a": vec![json!({}); 300_000]});
        assert!(!passes(&json!({"a": {long: {"b": [1]}}}), &objects));
    }

    #[test]
    fn a_policy_passes_what_the_guide_of_sns_says() {
        for (policy, passing, failing) in [
            (r#"{"a":[1,"x"]}"#, r#"{"a":[[2],[1.0]]}"#, r#"{"a":"1"}"#),
            (r#"{"a":[1]}"#, r#"{"a":[1e999,1],"b":"\ud83d"}"#, r#"{"a":1e999}"#),
            (r#"{"a.b":[null]}"#, r#"{"a":{"b":null}}"#, r#"{"a":{}}"#),
            (r#"{"a":{"b":[true]}}"#, r#"{"a.b":true}"#, "no json"),
            (
                r#"{"a":{"b":[1],"c":[2]}}"#,
                r#"{"a":[{"b":1,"c":2}]}"#,
                r#"{"a":[{"b":1},{"c":2}]}"#,
            ),
            (r#"{"a":{"b":[{"exists":false}]}}"#, r#"{"c":1}"#, r#"{"a":{"b":0}}"#),
            (r#"{"a":[{"anything-but":{"suffix":"z"}}]}"#, r#"{"a":"zy"}"#, "{}"),
            (r#"{"a":[{"wildcard":"ab*b*bc"}]}"#, r#"{"a":"abbbc"}"#, r#"{"a":"abbc"}"#),
            (r#"{"a":[{"wildcard":"a**"}]}"#, r#"{"a":"a"}"#, r#"{"a":"ba"}"#),
            (r#"{"a":[{"anything-but":[1,"x"]}]}"#, r#"{"a":["x","1"]}"#, r#"{"a":["x",1.0]}"#),
            (r#"{"a":[{"equals-ignore-case":"Ab"}]}"#, r#"{"a":"aB"}"#, r#"{"a":"a"}"#),
            (r#"{"a":{"b.c":{"d":[1]}}}"#, r#"{"a.b":{"c.d":1}}"#, r#"{"a.b":{"cd":1}}"#),
            (r#"{"a":[{"numeric":[">",1,"<=",2]}]}"#, r#"{"a":2}"#, r#"{"a":1}"#),
            (r#"{"a":[{"cidr":"10.0.0.0/9"}]}"#, r#"{"a":"10.127.0.1"}"#, r#"{"a":"10.128.0.1"}"#),
            (r#"{"$or":[{"a":[1]},{"b":[2]}],"c":[3]}"#, r#"{"b":2,"c":3}"#, r#"{"a":1,"b":2}"#),
        ] {
            let filter = Filter::read(policy, true).unwrap();
            let passes = |body: &str| {
                filter.passes(&Content {
                    body: body.into(),
                    group: None,
                    extras: Default::default(),
                })
            };
            assert_eq!([passing, failing].map(passes), [true, false], "{policy}");
        }
    }
}
