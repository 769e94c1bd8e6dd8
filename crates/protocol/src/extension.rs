//! How frames, hellos, entries and snapshots grow: extensions after their last field, and features
//! that both ends of a connection announce.
//!
//! ```text
//! extensions | { kind u8 | length u32 | value } *        kinds ascend
//! ```
//! A reader skips an unknown kind below [`REQUIRED`] and refuses any other. So a writer may always
//! add an optional extension, but a required one only if its reader has announced the feature or
//! the [data format](swarmmq_admin::format) that goes with it.
//!
//! Source: the extensions of TLS (RFC 8446, 4.2) and the critical flag of X.509 (RFC 5280, 4.2).

use bytes::BufMut;

use crate::codec::DecodeError;

/// Extensions from this kind on change the meaning of what carries them.
pub const REQUIRED: u8 = 128;

/// What one end of a connection understands beyond its protocol version, one bit each. Unknown bits
/// are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(pub u64);

impl Features {
    /// What both ends of every connection of this build announce.
    pub const THIS_BUILD: Self = Self(0);
    /// Only a proof of the client's death ends its leases early: see
    /// [`Endpoint`](crate::handshake::Endpoint). A node announces it to a client that does.
    pub const PROOF_OF_DEATH: Self = Self(1);
    /// The client reads the keys of key scheme 2. A cluster with that scheme admits no other.
    pub const KEY_SCHEME_2: Self = Self(2);
    /// The client wants the signatures of the nodes' identity keys in its `Welcome`.
    pub const NODE_SIGNATURES: Self = Self(4);
    /// The node takes a [`Withdraw`](crate::frame::Withdraw).
    pub const WITHDRAWAL: Self = Self(8);
    /// The client reads [`DeliverItem::orders_keys`](crate::frame::DeliverItem::orders_keys).
    pub const KEY_RUNS: Self = Self(16);

    /// Whether these include all of `wanted`.
    pub fn has(self, wanted: Self) -> bool {
        self.0 & wanted.0 == wanted.0
    }
}

/// Appends one extension. The caller keeps the kinds ascending.
pub fn put(out: &mut impl BufMut, kind: u8, value: &[u8]) {
    out.put_u8(kind);
    out.put_u32(value.len() as u32);
    out.put_slice(value);
}

/// Checks the extensions that fill `bytes`, and skips them. Allocates nothing.
///
/// [`DecodeError::Unsupported`]: one of them is required.
pub fn skip(bytes: &[u8]) -> Result<(), DecodeError> {
    read(bytes, []).map(|[]| ())
}

/// Checks the extensions that fill `bytes`, and returns the values of the `known` kinds. Allocates
/// nothing.
///
/// [`DecodeError::Unsupported`]: one of the others is required.
pub fn read<const N: usize>(
    mut bytes: &[u8],
    known: [u8; N],
) -> Result<[Option<&[u8]>; N], DecodeError> {
    let (mut values, mut previous) = ([None; N], None);
    while let Some((&kind, rest)) = bytes.split_first() {
        let (length, rest) = rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (value, rest) = rest.split_at_checked(length).ok_or(DecodeError::Truncated)?;
        if previous.replace(kind) >= Some(kind) {
            return Err(DecodeError::Invalid("order of extensions"));
        }
        match known.iter().position(|known| *known == kind) {
            Some(at) => values[at] = Some(value),
            None if kind >= REQUIRED => return Err(DecodeError::Unsupported("extension", kind)),
            None => {}
        }
        bytes = rest;
    }
    Ok(values)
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
    fn known_extensions_are_returned_among_unknown_ones() {
        let mut bytes = Vec::new();
        for (kind, value) in [(1, &b"a"[..]), (2, b"later"), (255, b"")] {
            put(&mut bytes, kind, value);
        }
        assert_eq!(read(&bytes, [1, 3, 255]), Ok([Some(&b"a"[..]), None, Some(b"")]));
    }

    #[test]
    fn lengths_and_order_are_checked() {
        assert_eq!(skip(&[1, 0, 0]), Err(DecodeError::Truncated));
        assert_eq!(skip(&[1, 255, 255, 255, 255, 7]), Err(DecodeError::Truncated));
        let twice = skip(&[1, 0, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert_eq!(twice, Err(DecodeError::Invalid("order of extensions")));
    }
}
