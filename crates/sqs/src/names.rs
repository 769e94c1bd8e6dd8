//! Names of queues and topics, their addresses, URLs and ARNs.
//!
//! A rule covers all addresses below its prefix, so no queue or topic lies below another. Segments
//! that begin with a hyphen are ours.

use base16ct::lower::encode_string as hex;

use crate::sha256;

/// Longest segment of an address.
const SEGMENT_BYTES: usize = 64;
const WORD_BYTES_MAX: usize = 80;
const FIFO_SUFFIX: &str = ".fifo";

/// Whose operations a request calls: those on queues, or those on topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    #[default]
    Sqs,
    Sns,
}

impl Service {
    /// What stands between the prefix and a name.
    fn branch(self, is_fifo: bool) -> &'static str {
        match (self, is_fifo) {
            (Self::Sqs, false) => "",
            (Self::Sqs, true) => "-fifo.",
            (Self::Sns, false) => "-topic.",
            (Self::Sns, true) => "-fifo-topic.",
        }
    }
}

/// Whether `text` has only letters, digits, hyphens and underscores, and at least one.
pub(crate) fn is_plain(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
}

pub(crate) fn is_path_of_queue(path: &str) -> bool {
    let is_account = |it: &str| it.len() == 12 && it.bytes().all(|byte| byte.is_ascii_digit());
    path.trim_matches('/').split_once('/').is_some_and(|(account, _)| is_account(account))
}

pub(crate) fn is_fifo(name: &str) -> bool {
    name.ends_with(FIFO_SUFFIX)
}

/// The address of a queue or topic. `None`: none can have this name.
///
/// A name that is too long for a segment, begins with a hyphen or would mean dead letters takes two
/// segments below `-`. What does not fit even there is replaced by a hash.
pub(crate) fn address_of(prefix: &str, service: Service, name: &str) -> Option<String> {
    let word = name.strip_suffix(FIFO_SUFFIX).unwrap_or(name);
    let bytes_max = if service == Service::Sqs { WORD_BYTES_MAX } else { 256 };
    if name.len() > bytes_max || !is_plain(word) {
        return None;
    }
    let branch = service.branch(is_fifo(name));
    if word.len() <= SEGMENT_BYTES && !word.starts_with('-') && word != "dlq" {
        return Some([prefix, ".", branch, word].concat());
    }
    let (first, rest) = word.split_at(word.len().min(SEGMENT_BYTES - 1));
    Some(match rest.len() < SEGMENT_BYTES {
        true => format!("{prefix}.{branch}-.-{first}.-{rest}"),
        false => format!("{prefix}.{branch}-.-{first}.{}", hex(&sha256(word.as_bytes()))),
    })
}

/// Reverses [`address_of`]. `None`: the address has no name of this service, or only its hash.
pub(crate) fn name_of(prefix: &str, service: Service, address: &str) -> Option<String> {
    let below = address.strip_prefix(prefix)?.strip_prefix('.')?;
    [false, true].into_iter().find_map(|is_fifo| {
        let word = below.strip_prefix(service.branch(is_fifo))?;
        let word = word.strip_prefix("-.-").map_or(word.to_owned(), |it| it.replacen(".-", "", 1));
        let name = word + if is_fifo { FIFO_SUFFIX } else { "" };
        (address_of(prefix, service, &name)? == address).then_some(name)
    })
}

/// Whether `address` has the form of a topic with a hash of its name.
pub(crate) fn has_hash(prefix: &str, address: &str) -> bool {
    let is_below = |is_fifo| {
        let rest = address.strip_prefix(&format!("{prefix}.{}-.", Service::Sns.branch(is_fifo)));
        rest.and_then(|it| it.split_once('.'))
            .is_some_and(|(_, it)| is_plain(it) && &it[..1] != "-")
    };
    is_below(false) || is_below(true)
}

/// The address that keeps the filter policies of a topic, as sealed messages.
pub(crate) fn filters_of(topic_address: &str) -> String {
    format!("{topic_address}.-filters")
}

/// The name at the end of a URL, of a path, or alone. Host and account do not matter.
pub(crate) fn name_in_url(url: &str) -> &str {
    url.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

/// The name in `arn:PARTITION:sqs:REGION:ACCOUNT:NAME`.
pub(crate) fn name_in_arn(arn: &str) -> Option<&str> {
    match arn.split(':').collect::<Vec<_>>()[..] {
        ["arn", _, "sqs", _, _, name] => Some(name),
        _ => None,
    }
}

/// The prefix in an ARN that has `prefix=PREFIX` in the place of the account.
pub(crate) fn prefix_in_arn(arn: &str) -> Option<&str> {
    arn.split(':').nth(4)?.strip_prefix("prefix=")
}

/// `arn` with another name at its end.
pub(crate) fn arn_with(arn: &str, name: &str) -> String {
    format!("{}:{name}", arn.rsplit_once(':').map_or("", |(start, _)| start))
}

#[cfg(test)]
mod tests {
    use super::{Service::*, *};

    #[test]
    fn each_name_has_a_valid_address_that_lies_below_no_other() {
        let long = [63, 64, 65, 75].map(|bytes| "x".repeat(bytes));
        let short = ["a", "_a", "-", "-a", "-fifo", "-topic", "dlq", "fifo"].map(String::from);
        let names = short.into_iter().chain(long).flat_map(|it| [it.clone() + ".fifo", it]);
        let mut all = Vec::new();
        for (service, name) in names.flat_map(|name| [(Sqs, name.clone()), (Sns, name)]) {
            let address = address_of("sqs", service, &name).unwrap();
            assert!(!swarmmq_client::Address::parse(&address).unwrap().is_dead_letter());
            assert_eq!(name_of("sqs", service, &address), Some(name));
            assert!(!has_hash("sqs", &address));
            all.push(address + ".");
        }
        for one in &all {
            assert_eq!(all.iter().filter(|other| other.starts_with(one)).count(), 1, "{one}");
        }
        assert!(has_hash("sqs", &address_of("sqs", Sns, &"x".repeat(256)).unwrap()));
        for name in ["", ".fifo", "a.b", "a.dlq", ">", "ä", &"x".repeat(81)] {
            assert_eq!(address_of("sqs", Sqs, name), None, "{name}");
        }
        for address in ["sqs", "sqsa", "sqs.a.dlq", "sqs.a.fifo", "sqs.dlq", "sqs.-topic.a", "b.a"]
        {
            assert_eq!(name_of("sqs", Sqs, address), None, "{address}");
        }
    }
}
