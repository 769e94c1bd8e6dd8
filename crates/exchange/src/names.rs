//! The addresses of queues and exchanges.
//!
//! ```text
//! PREFIX.QUEUE              a queue
//! PREFIX.-exchange.NAME     an exchange; it holds no messages
//! ```

use ring::digest::{SHA256, digest};
use swarmmq_client::{self as client, Address};

/// No queue has this segment: see [`segment`].
const EXCHANGES: &str = "-exchange";
/// Longest segment of an address, in bytes.
const SEGMENT_BYTES_MAX: usize = 64;
/// Characters of a name that stay in front of its hash.
const READABLE_MAX: usize = 44;

/// Turns the names of one virtual host into addresses.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    pub(crate) prefix: Address,
    /// Covers all of them.
    pub(crate) wildcard: Address,
}

impl Names {
    pub(crate) fn new(prefix: &str) -> Result<Self, client::Error> {
        let longest = format!("{prefix}.{EXCHANGES}.{}", "a".repeat(SEGMENT_BYTES_MAX));
        let invalid = |error| client::Error::Name { given: prefix.to_owned(), error };
        Address::parse(&longest).map_err(invalid)?;
        let wildcard = Address::parse_any(&format!("{prefix}.>")).map_err(invalid)?;
        Ok(Self { prefix: Address::parse(prefix).map_err(invalid)?, wildcard })
    }

    pub(crate) fn queue(&self, name: &str) -> Address {
        self.below(&segment(name))
    }

    pub(crate) fn exchange(&self, name: &str) -> Address {
        self.below(&format!("{EXCHANGES}.{}", segment(name)))
    }

    /// Whether `address` can be a queue or an exchange here, and not one of a longer prefix.
    pub(crate) fn has(&self, address: &Address) -> bool {
        let below = self.wildcard.wildcard_prefix().expect("it is a wildcard");
        let Some(rest) = address.as_str().strip_prefix(below) else { return false };
        let is_plain = !address.is_wildcard() && !address.is_dead_letter();
        match rest.split_once('.') {
            None => is_plain,
            Some((first, last)) => is_plain && first == EXCHANGES && !last.contains('.'),
        }
    }

    fn below(&self, segments: &str) -> Address {
        let address = format!("{}.{segments}", self.prefix);
        Address::parse(&address).expect("the prefix leaves room for the longest segments")
    }
}

/// A name as one segment of an address. Stored tasks are found by it, so it can never change.
fn segment(name: &str) -> String {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_-".contains(letter);
    let begins_well = name.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    if begins_well
        && name.len() <= SEGMENT_BYTES_MAX
        && name.chars().all(is_allowed)
        && name != "dlq"
    {
        return name.to_owned();
    }
    let readable = name.chars().map(|letter| if is_allowed(letter) { letter } else { '-' });
    let readable = String::from_iter(readable.take(READABLE_MAX));
    let hash = base16ct::lower::encode_string(&digest(&SHA256, name.as_bytes()).as_ref()[..8]);
    format!("-{readable}-{hash}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_has_the_address_at_which_release_0_2_stored_its_tasks() {
        let names = Names::new("celery").unwrap();
        for (queue, address) in [
            ("mails", "celery.mails"),
            ("high_priority-2", "celery.high_priority-2"),
            ("dlq", "celery.-dlq-255d5846d4df2b13"),
            ("_own", "celery.-_own-36b46124f9bad724"),
            ("shop.mails", "celery.-shop-mails-fcab1f7a123f7934"),
            ("größe", "celery.-gr--e-d353a2671b67afff"),
            ("", "celery.--e3b0c44298fc1c14"),
        ] {
            assert_eq!(names.queue(queue).as_str(), address);
        }
    }

    #[test]
    fn a_virtual_host_has_its_own_addresses_and_not_those_of_a_longer_prefix() {
        let names = Names::new("shop").unwrap();
        let longer = Names::new("shop.eu").unwrap();
        assert!(names.has(&names.queue("a.b")) && names.has(&names.exchange("a.b")));
        assert!(!names.has(&longer.queue("a")) && !names.has(&longer.exchange("a")));
        assert!(!names.has(&Names::new("shops").unwrap().queue("a")));
        assert!(Names::new("no spaces").is_err() && Names::new("shop.>").is_err());
    }
}
