//! Names of queues, their addresses, URLs and ARNs.

/// Longest segment of an address.
const SEGMENT_BYTES: usize = 64;
const NAME_BYTES_MAX: usize = 80;
const FIFO_SUFFIX: &str = ".fifo";

/// Whether `text` has 1 to 80 letters, digits, hyphens and underscores.
pub(crate) fn is_word(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

pub(crate) fn is_path_of_queue(path: &str) -> bool {
    let is_account = |it: &str| it.len() == 12 && it.bytes().all(|byte| byte.is_ascii_digit());
    path.trim_matches('/').split_once('/').is_some_and(|(account, _)| is_account(account))
}

pub(crate) fn is_fifo(name: &str) -> bool {
    name.ends_with(FIFO_SUFFIX)
}

/// The address of a queue. `None`: no queue can have this name.
///
/// A name that is too long for a segment, or that would mean dead letters, continues in a second
/// one, which begins with a hyphen.
pub(crate) fn address_of(prefix: &str, name: &str) -> Option<String> {
    let word = name.strip_suffix(FIFO_SUFFIX).unwrap_or(name);
    if name.len() > NAME_BYTES_MAX || !is_word(word) {
        return None;
    }
    let (first, rest) = name.split_at(word.len().min(SEGMENT_BYTES));
    let continues = word.len() > SEGMENT_BYTES || word == "dlq";
    Some(format!("{prefix}.{first}{}{rest}", if continues { ".-" } else { "" }))
}

/// Reverses [`address_of`]. `None`: the address is no queue.
pub(crate) fn name_of(prefix: &str, address: &str) -> Option<String> {
    let name = address.strip_prefix(prefix)?.strip_prefix('.')?.replacen(".-", "", 1);
    (address_of(prefix, &name)? == address).then_some(name)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_has_its_own_valid_address() {
        let long =
            ["x".repeat(64), "x".repeat(65), "x".repeat(64) + "fifo", "x".repeat(75) + ".fifo"];
        let short = ["a", "_a", "-", "dlq", "dlq.fifo", "fifo", "a.fifo"].map(String::from);
        for name in short.into_iter().chain(long) {
            let address = address_of("sqs", &name).unwrap();
            assert!(!swarmmq_client::Address::parse(&address).unwrap().is_dead_letter());
            assert_eq!(name_of("sqs", &address), Some(name));
        }
        for name in ["", ".fifo", "a.b", "a.dlq", ">", "ä", &"x".repeat(81)] {
            assert_eq!(address_of("sqs", name), None, "{name}");
        }
        for address in ["sqs", "sqsa", "sqs.a.dlq", "sqs.a.-b", "sqs.dlq", "other.a"] {
            assert_eq!(name_of("sqs", address), None, "{address}");
        }
    }
}
