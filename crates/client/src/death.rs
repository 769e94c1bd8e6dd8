//! The token with which a process that outlives a worker reports its death.

use std::{fmt, str::FromStr};

use swarmmq_protocol::{id::ConsumerId, mac};

#[cfg(doc)]
use crate::SwarmMq;

/// Entitles a process of the same principal to [report](SwarmMq::report_death) the death of one
/// consumer. Its text has 64 hex digits, and is a secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DeathToken {
    pub(crate) consumer: ConsumerId,
    pub(crate) secret: u128,
}

/// A text is not that of a [`DeathToken`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeathTokenError;

impl fmt::Display for DeathTokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a death token has 64 hex digits")
    }
}

impl std::error::Error for DeathTokenError {}

impl DeathToken {
    /// The token of a new consumer, and with it that consumer's id.
    pub(crate) fn new(principal: &str) -> Self {
        let secret = u128::from_be_bytes(crate::random());
        Self { consumer: mac::consumer_of(principal, secret), secret }
    }
}

impl fmt::Display for DeathToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{:032x}", self.consumer.0, self.secret)
    }
}

impl fmt::Debug for DeathToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeathToken").finish_non_exhaustive()
    }
}

impl FromStr for DeathToken {
    type Err = DeathTokenError;

    fn from_str(text: &str) -> Result<Self, DeathTokenError> {
        let halves = text.split_at_checked(32).filter(|_| text.len() == 64);
        let (consumer, secret) = halves.ok_or(DeathTokenError)?;
        let number = |digits| u128::from_str_radix(digits, 16).map_err(|_| DeathTokenError);
        Ok(Self { consumer: ConsumerId(number(consumer)?), secret: number(secret)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_from_its_text_and_from_nothing_shorter_or_longer() {
        let token = DeathToken::new("shop");
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token));
        for wrong in [&text[1..], &format!("{text}0"), &"é".repeat(32), ""] {
            assert_eq!(wrong.parse::<DeathToken>(), Err(DeathTokenError));
        }
    }
}
