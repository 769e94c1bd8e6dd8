//! How frames, hellos, entries and snapshots grow: extensions after their last field, and features
//! that both ends of a connection announce.
//!
//! ```text
//! extensions | { kind u8 | length u32 | value } *        kinds ascend
//! ```
//! A reader skips an unknown kind below [`REQUIRED`] and refuses any other. So a writer may always
//! add an optional extension, but a required one only if its reader has announced the feature or
//! the [data format](swarmmq_admin::format) that goes with it. This release defines none of either.
//!
//! Source: the extensions of TLS (RFC 8446, 4.2) and the critical flag of X.509 (RFC 5280, 4.2).

use crate::codec::DecodeError;

/// Extensions from this kind on change the meaning of what carries them.
pub const REQUIRED: u8 = 128;

/// What one end of a connection understands beyond the first release, one bit each. Unknown bits
/// are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(pub u64);

impl Features {
    /// Features of this build.
    pub const THIS_BUILD: Self = Self(0);
}

/// Checks the extensions that fill `bytes`, and skips them. Allocates nothing.
///
/// [`DecodeError::Unsupported`]: one of them is required.
pub fn skip(mut bytes: &[u8]) -> Result<(), DecodeError> {
    let mut least = 0;
    while let Some((&kind, rest)) = bytes.split_first() {
        let (length, rest) = rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        bytes = rest.get(u32::from_be_bytes(*length) as usize..).ok_or(DecodeError::Truncated)?;
        if kind < least {
            return Err(DecodeError::Invalid("order of extensions"));
        }
        if kind >= REQUIRED {
            return Err(DecodeError::Unsupported("extension", kind));
        }
        least = kind + 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_extensions_are_skipped_and_required_ones_refused() {
        assert_eq!(skip(&[]), Ok(()));
        assert_eq!(skip(&[0, 0, 0, 0, 0, 127, 0, 0, 0, 2, 200, 200]), Ok(()));
        let required = skip(&[1, 0, 0, 0, 0, 128, 0, 0, 0, 0]);
        assert_eq!(required, Err(DecodeError::Unsupported("extension", 128)));
    }

    #[test]
    fn lengths_and_order_are_checked() {
        assert_eq!(skip(&[1, 0, 0]), Err(DecodeError::Truncated));
        assert_eq!(skip(&[1, 255, 255, 255, 255, 7]), Err(DecodeError::Truncated));
        let twice = skip(&[1, 0, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert_eq!(twice, Err(DecodeError::Invalid("order of extensions")));
    }
}
