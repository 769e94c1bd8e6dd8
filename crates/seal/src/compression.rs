//! Optional LZ4 compression of message bodies before encryption.
//!
//! ```text
//! | length of the body u32 | LZ4 block |
//! ```
//! Encryption does not hide lengths, and the compressed length reveals something about the content.
//! An attacker who can place text next to a secret and observe lengths can guess the secret piece
//! by piece (CRIME, 2012; BREACH, 2013). So compression is off by default, and every message is
//! compressed separately.

use bytes::Bytes;
use lz4_flex::block;
use swarmmq_protocol::codec::DecodeError;

/// Shorter bodies are not compressed, because they hardly contain repetitions.
const BODY_BYTES_MIN: usize = 64;
const LENGTH_BYTES: usize = 4;

/// Compresses `body`. `None`: the result would not be shorter. Cost: one allocation of slightly
/// more than the body's length.
pub(crate) fn compress(body: &[u8]) -> Option<Vec<u8>> {
    if body.len() < BODY_BYTES_MIN {
        return None;
    }
    let mut stored = vec![0; LENGTH_BYTES + block::get_maximum_output_size(body.len())];
    let (length, out) = stored.split_at_mut(LENGTH_BYTES);
    length.copy_from_slice(&u32::try_from(body.len()).ok()?.to_be_bytes());
    let bytes = LENGTH_BYTES + block::compress_into(body, out).ok()?;
    stored.truncate(bytes);
    (bytes < body.len()).then_some(stored)
}

/// Decompresses the output of [`compress`]. The claimed length is checked against `most` before
/// anything is allocated.
pub(crate) fn expand(stored: &[u8], most: usize) -> Result<Bytes, DecodeError> {
    let (length, block) =
        stored.split_first_chunk::<LENGTH_BYTES>().ok_or(DecodeError::Truncated)?;
    let bytes = u32::from_be_bytes(*length) as usize;
    if bytes > most {
        return Err(DecodeError::TooLarge("body"));
    }
    let mut body = vec![0; bytes];
    match block::decompress_into(block, &mut body) {
        Ok(found) if found == bytes => Ok(body.into()),
        _ => Err(DecodeError::Invalid("compressed body")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MOST: usize = 1 << 20;

    #[test]
    fn text_survives_a_round_trip_and_is_shorter_when_compressed() {
        let body = b"{\"customer\":17,\"item\":\"a book\",\"count\":1}\n".repeat(20);
        let stored = compress(&body).unwrap();
        assert!(stored.len() < body.len() / 5, "{} of {}", stored.len(), body.len());
        assert_eq!(expand(&stored, MOST).unwrap(), body);
    }

    #[test]
    fn bodies_that_would_not_shrink_are_not_compressed() {
        assert_eq!(compress(b""), None);
        assert_eq!(compress(&[7; BODY_BYTES_MIN - 1]), None);
        let mut seed = 7_u64;
        let mut next = || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as u8
        };
        let noise: Vec<u8> = (0..1000).map(|_| next()).collect();
        assert_eq!(compress(&noise), None);
    }

    /// A decompression bomb: a few bytes that claim to expand to a gigabyte, or really do.
    #[test]
    fn a_length_above_the_limit_is_refused_before_allocation() {
        let mut stored = compress(&[7; 4096]).unwrap();
        assert_eq!(expand(&stored, 4095), Err(DecodeError::TooLarge("body")));
        assert_eq!(expand(&stored, 4096).unwrap(), [7; 4096][..]);
        stored[..4].copy_from_slice(&u32::MAX.to_be_bytes());
        assert_eq!(expand(&stored, MOST), Err(DecodeError::TooLarge("body")));
        for lie in [4095_u32, 4097, 0] {
            stored[..4].copy_from_slice(&lie.to_be_bytes());
            assert_eq!(
                expand(&stored, MOST),
                Err(DecodeError::Invalid("compressed body")),
                "{lie}"
            );
        }
        assert_eq!(expand(&stored[..3], MOST), Err(DecodeError::Truncated));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn compressed_bodies_are_shorter_and_survive_a_round_trip(body in prop::collection::vec(0..4u8, 0..2000)) {
            if let Some(stored) = compress(&body) {
                prop_assert!(stored.len() < body.len());
                prop_assert_eq!(expand(&stored, body.len()).unwrap(), body);
            }
        }

        #[test]
        fn arbitrary_bytes_never_cause_a_panic_or_expand_beyond_the_limit(
            bytes in 0..2000_u32, block in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let stored = [&bytes.to_be_bytes()[..], &block].concat();
            if let Ok(body) = expand(&stored, 1000) {
                prop_assert_eq!(body.len(), bytes as usize);
                prop_assert!(body.len() <= 1000);
            }
        }
    }
}
