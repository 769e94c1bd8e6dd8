//! Join tokens: a text that lets one more node join a cluster, once. An operator carries it from
//! the cluster to the node.
//!
//! ```text
//! swarmmq-join-1.CLUSTER.SECRET.CHECK      32, 64 and 8 hex digits
//! CHECK = the first 4 bytes of SHA-256("swarmmq/join/check/v1" then cluster u128 then secret)
//! ```
//! The cluster stores only SHA-256("swarmmq/join/hash/v1" then secret). With the check digits, a
//! node detects a mistyped token before it contacts the cluster. The cluster id shows which cluster
//! the token is for.

use std::fmt::{self, Write as _};

use base16ct::HexDisplay;
use zeroize::Zeroizing;

use swarmmq_protocol::{id::ClusterId, mac::sha256};

/// First part of the text, with the version of the format.
const BEGIN: &str = "swarmmq-join-1";
/// Longest text that is parsed, in bytes. A complete token has 121.
pub const TEXT_BYTES_MAX: usize = 128;

/// A join token. Its secret is never printed, and is overwritten when the token is dropped.
#[derive(Clone)]
pub struct JoinToken {
    cluster: ClusterId,
    secret: Zeroizing<[u8; 32]>,
}

/// Reason why a text is not a valid join token. It never contains a part of the text. Nothing
/// changed, and no node was contacted. Blame: the person who copied the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not have the form of a join token.
    #[error("this is no join token: one begins with swarmmq-join-1.")]
    Form,
    /// The form is right, but the check digits do not match.
    #[error("the join token is mistyped or cut short: its check digits do not match")]
    Check,
}

impl JoinToken {
    /// Token for this cluster. `secret`: 32 new random bytes.
    pub fn new(cluster: ClusterId, secret: [u8; 32]) -> Self {
        Self { cluster, secret: Zeroizing::new(secret) }
    }

    /// Parses a token and ignores white space around it.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.len() > TEXT_BYTES_MAX {
            return Err(TokenError::Form);
        }
        let mut parts = text.split('.');
        let mut next = || parts.next().ok_or(TokenError::Form);
        let (begin, cluster, secret, check) = (next()?, next()?, next()?, next()?);
        if begin != BEGIN || parts.next().is_some() {
            return Err(TokenError::Form);
        }
        let cluster: [u8; 16] = unhex(cluster)?;
        let token = Self {
            cluster: ClusterId(u128::from_be_bytes(cluster)),
            secret: Zeroizing::new(unhex(secret)?),
        };
        if unhex::<4>(check)? == token.check() { Ok(token) } else { Err(TokenError::Check) }
    }

    /// The token as text. Keep it secret: together with the secret between nodes it lets a node
    /// join.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES_MAX));
        text.push_str(BEGIN);
        let check = self.check();
        for part in [&self.cluster.0.to_be_bytes()[..], &self.secret[..], &check[..]] {
            write!(text, ".{:x}", HexDisplay(part)).expect("a string takes everything");
        }
        text
    }

    /// Cluster that the token is for.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The secret part.
    pub fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// Hash that the cluster stores.
    pub fn hash(&self) -> [u8; 32] {
        hash(&self.secret)
    }

    fn check(&self) -> [u8; 4] {
        let hash =
            sha256(&[b"swarmmq/join/check/v1", &self.cluster.0.to_be_bytes(), &self.secret[..]]);
        hash[..4].try_into().expect("4 of 32 bytes")
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(..)")
    }
}

/// Hash that the cluster stores for this secret.
pub fn hash(secret: &[u8; 32]) -> [u8; 32] {
    sha256(&[b"swarmmq/join/hash/v1", secret])
}

fn unhex<const N: usize>(text: &str) -> Result<[u8; N], TokenError> {
    let mut bytes = [0; N];
    let decoded = base16ct::mixed::decode(text, &mut bytes).map_err(|_| TokenError::Form)?;
    if decoded.len() != N {
        return Err(TokenError::Form);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken::new(ClusterId(0x1234), [0xc7; 32])
    }

    #[test]
    fn a_token_survives_a_round_trip_and_debug_output_hides_it() {
        let text = token().to_text();
        assert_eq!(text.len(), 121);
        let read = JoinToken::parse(&format!("  {}\n", *text)).unwrap();
        assert_eq!((read.cluster(), read.hash()), (ClusterId(0x1234), token().hash()));
        assert_eq!(format!("{read:?}"), "JoinToken(..)");
    }

    #[test]
    fn every_mistyped_digit_is_detected_by_the_check_digits() {
        let text = token().to_text();
        for at in BEGIN.len() + 1..text.len() {
            let mut wrong = text.to_string().into_bytes();
            wrong[at] = match wrong[at] {
                b'.' => b'0',
                b'0' => b'1',
                _ => b'0',
            };
            assert!(JoinToken::parse(std::str::from_utf8(&wrong).unwrap()).is_err(), "digit {at}");
        }
        for length in 0..text.len() {
            assert!(JoinToken::parse(&text[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn texts_that_are_not_tokens_are_distinguished_from_mistyped_tokens() {
        for text in ["", "swarmmq-join-2.00.00.00", "swarmmq-join-1.zz.00.00", &"a.".repeat(100)] {
            assert_eq!(JoinToken::parse(text).unwrap_err(), TokenError::Form, "{text}");
        }
        let text = token().to_text();
        let digit = if text.ends_with('0') { '1' } else { '0' };
        let wrong = format!("{}{digit}", &text[..text.len() - 1]);
        assert_eq!(JoinToken::parse(&wrong).unwrap_err(), TokenError::Check);
    }
}
