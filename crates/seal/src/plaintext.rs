//! Plaintext of a message: user headers, key and body, with their limits and encoding.
//!
//! ```text
//! | form u8 | [ count u8 | { name_len u16 | name | value_len u16 | value } * ] |
//! | [ key_len u16 | key ] | [ producer u128 | epoch u64 | lane u32 | sequence u64 | depth u32 ] |
//! | body |
//! ```
//! `form` is a sum: 1 = the message has a key, 2 = the body is compressed (see
//! [`crate::compression`]), 4 = it has user headers, 8 = it has an [`Origin`].

use std::{fmt, sync::Arc};

use bytes::{BufMut, Bytes};
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    id::{LaneId, MessageId, ProducerEpoch, ProducerId, Sequence},
    limits::{
        CIPHERTEXT_BYTES_MAX, KEY_BYTES_MAX, ORIGIN_BYTES, PLAINTEXT_BYTES_MAX, TAG_BYTES,
        USER_HEADERS_BYTES_MAX, USER_HEADERS_MAX,
    },
};

use crate::compression;

/// Form bit: the message has a key.
const KEYED: u8 = 1;
/// Form bit: the body is compressed.
const COMPRESSED: u8 = 2;
/// Form bit: the message has at least one user header.
const HEADERS: u8 = 4;
/// Form bit: the message is a copy.
const COPY: u8 = 8;

/// What a message is a copy of, as its sender says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The first message of the line, which is no copy.
    pub id: MessageId,
    /// 1 for a copy of that, 2 for a copy of such a copy, and so on.
    pub depth: u32,
}

impl Origin {
    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (producer, epoch) = (ProducerId(reader.u128()?), ProducerEpoch(reader.u64()?));
        let (lane, sequence) = (LaneId(reader.u32()?), Sequence(reader.u64()?));
        Ok(Self { id: MessageId { producer, epoch, lane, sequence }, depth: reader.u32()? })
    }

    fn write(&self, out: &mut impl BufMut) {
        out.put_u128(self.id.producer.0);
        out.put_u64(self.id.epoch.0);
        out.put_u32(self.id.lane.0);
        out.put_u64(self.id.sequence.0);
        out.put_u32(self.depth);
    }
}

/// A header that the application adds to a message. It is encrypted, so nodes cannot read it.
#[derive(Clone, PartialEq, Eq)]
pub struct UserHeader {
    /// Name; not empty, and unique within the message.
    pub name: String,
    /// Value; any bytes.
    pub value: Bytes,
}

impl fmt::Debug for UserHeader {
    /// Prints only sizes, so that the content does not get into logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserHeader")
            .field("name_bytes", &self.name.len())
            .field("value_bytes", &self.value.len())
            .finish()
    }
}

/// Content of a decrypted message. All parts share one buffer.
#[derive(Clone, PartialEq, Eq)]
pub struct Opened {
    /// The principal whose key has sealed it. Empty for a reply.
    pub sender: Arc<str>,
    /// Key of the message, if it has one.
    pub key: Option<Bytes>,
    /// User headers in the order of the sender.
    pub headers: Vec<UserHeader>,
    /// Body of the message.
    pub body: Bytes,
    /// Set if it was restored from a backup.
    pub origin: Option<Box<Origin>>,
}

impl Opened {
    /// Decodes an authenticated plaintext.
    ///
    /// * `has_key_hash`: whether the clear header contains a key hash.
    pub(crate) fn read(
        plaintext: Bytes,
        has_key_hash: bool,
        sender: Arc<str>,
    ) -> Result<Self, DecodeError> {
        let (mut opened, is_compressed) = Self::read_stored(plaintext, has_key_hash, sender)?;
        if is_compressed {
            let headers = Plaintext { body: &[], ..opened.plaintext(false) }.headers_bytes()?;
            opened.body = compression::expand(&opened.body, PLAINTEXT_BYTES_MAX - headers)?;
        }
        Ok(opened)
    }

    /// Decodes a plaintext without decompressing the body. Also returns whether the body is
    /// compressed.
    fn read_stored(
        plaintext: Bytes,
        has_key_hash: bool,
        sender: Arc<str>,
    ) -> Result<(Self, bool), DecodeError> {
        let mut reader = Reader::new(plaintext);
        let form = reader.u8()?;
        let count = if form & HEADERS != 0 { usize::from(reader.u8()?) } else { 0 };
        if form & !(KEYED | COMPRESSED | HEADERS | COPY) != 0 || form & HEADERS != 0 && count == 0 {
            return Err(DecodeError::Invalid("form"));
        }
        if count > USER_HEADERS_MAX {
            return Err(DecodeError::TooLarge("user headers"));
        }
        let mut headers = Vec::with_capacity(count);
        for _ in 0..count {
            let name = reader.text("user header name")?;
            let value_bytes = usize::from(reader.u16()?);
            headers.push(UserHeader { name, value: reader.take(value_bytes)? });
        }
        let key = if form & KEYED != 0 {
            let key_bytes = usize::from(reader.u16()?);
            Some(reader.take(key_bytes)?)
        } else {
            None
        };
        // Nodes ordered the message by the key hash in the clear header. A plaintext that
        // contradicts it is invalid.
        if key.is_some() != has_key_hash {
            return Err(DecodeError::Invalid("key flag"));
        }
        let origin = (form & COPY != 0).then(|| Origin::read(&mut reader).map(Box::new));
        let origin = origin.transpose()?;
        let opened = Self { sender, key, headers, body: reader.rest(), origin };
        let is_compressed = form & COMPRESSED != 0;
        // The same limits apply to encryption and decryption.
        opened.plaintext(is_compressed).bytes()?;
        Ok((opened, is_compressed))
    }

    fn plaintext(&self, is_compressed: bool) -> Plaintext<'_> {
        let Self { key, headers, body, origin, .. } = self;
        Plaintext { key: key.as_deref(), headers, origin: origin.as_deref(), body, is_compressed }
    }
}

impl fmt::Debug for Opened {
    /// Prints only sizes, so that the content does not get into logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opened")
            .field("key_bytes", &self.key.as_ref().map(Bytes::len))
            .field("headers", &self.headers.len())
            .field("body_bytes", &self.body.len())
            .finish()
    }
}

/// Parts of a plaintext, for encoding and for checking limits.
pub(crate) struct Plaintext<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) headers: &'a [UserHeader],
    pub(crate) origin: Option<&'a Origin>,
    /// Body as encoded, so possibly compressed.
    pub(crate) body: &'a [u8],
    pub(crate) is_compressed: bool,
}

// Lengths within their limits fit into their fields.
const _: () = assert!(USER_HEADERS_BYTES_MAX <= u16::MAX as usize);
const _: () = assert!(KEY_BYTES_MAX <= u16::MAX as usize);

impl Plaintext<'_> {
    /// Checks all limits and returns the length of the encoded plaintext.
    pub(crate) fn bytes(&self) -> Result<usize, ContentError> {
        let content = self.headers_bytes()? + self.body.len();
        if content > PLAINTEXT_BYTES_MAX {
            return Err(ContentError::TooLarge { bytes: content, max: PLAINTEXT_BYTES_MAX });
        }
        let key = self.key.map_or(0, <[u8]>::len);
        if key > KEY_BYTES_MAX {
            return Err(ContentError::KeyTooLong { bytes: key, max: KEY_BYTES_MAX });
        }
        let count = self.headers.len();
        let framing = 1 + count.min(1) + 4 * count + if self.key.is_some() { 2 } else { 0 };
        let origin = self.origin.map_or(0, |_| ORIGIN_BYTES);
        let (bytes, max) = (framing + key + origin + content, CIPHERTEXT_BYTES_MAX - TAG_BYTES);
        if bytes > max {
            return Err(ContentError::TooLarge { bytes, max });
        }
        Ok(bytes)
    }

    /// Checks the user headers. Returns the total length of names and values, in bytes.
    fn headers_bytes(&self) -> Result<usize, ContentError> {
        let headers = self.headers;
        if headers.len() > USER_HEADERS_MAX {
            return Err(ContentError::TooManyHeaders {
                count: headers.len(),
                max: USER_HEADERS_MAX,
            });
        }
        let bytes = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
        if bytes > USER_HEADERS_BYTES_MAX {
            return Err(ContentError::HeadersTooLarge { bytes, max: USER_HEADERS_BYTES_MAX });
        }
        for (index, UserHeader { name, .. }) in headers.iter().enumerate() {
            if name.is_empty() {
                return Err(ContentError::EmptyHeaderName);
            }
            if headers[..index].iter().any(|earlier| earlier.name == *name) {
                return Err(ContentError::RepeatedHeader { index });
            }
        }
        Ok(bytes)
    }

    /// Appends the encoded plaintext. [`Plaintext::bytes`] must have accepted it.
    pub(crate) fn write(&self, out: &mut impl BufMut) {
        let has_headers = !self.headers.is_empty();
        let form = [
            (self.key.is_some(), KEYED),
            (self.is_compressed, COMPRESSED),
            (has_headers, HEADERS),
            (self.origin.is_some(), COPY),
        ];
        out.put_u8(form.into_iter().filter(|(is, _)| *is).map(|(_, bit)| bit).sum());
        if has_headers {
            out.put_u8(self.headers.len() as u8);
        }
        for header in self.headers {
            out.put_u16(header.name.len() as u16);
            out.put_slice(header.name.as_bytes());
            out.put_u16(header.value.len() as u16);
            out.put_slice(&header.value);
        }
        if let Some(key) = self.key {
            out.put_u16(key.len() as u16);
            out.put_slice(key);
        }
        self.origin.inspect(|origin| origin.write(out));
        out.put_slice(self.body);
    }
}

/// Reason why the content of a message is not allowed. Blame: the sender.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// Body and headers together are too large.
    #[error("body and headers take {bytes} bytes where at most {max} are allowed")]
    TooLarge {
        /// Actual size, in bytes.
        bytes: usize,
        /// Largest allowed size, in bytes.
        max: usize,
    },
    /// The key is too long.
    #[error("the key has {bytes} bytes where at most {max} are allowed")]
    KeyTooLong {
        /// Actual length, in bytes.
        bytes: usize,
        /// Longest allowed length, in bytes.
        max: usize,
    },
    /// The deduplication key is empty or too long.
    #[error("the deduplication key has {bytes} bytes where 1 to {max} are allowed")]
    DedupKey {
        /// Actual length, in bytes.
        bytes: usize,
        /// Longest allowed length, in bytes; the shortest is one.
        max: usize,
    },
    /// The message has too many headers.
    #[error("{count} headers where at most {max} are allowed")]
    TooManyHeaders {
        /// Actual number of headers.
        count: usize,
        /// Most allowed headers.
        max: usize,
    },
    /// Names and values of all headers together are too large.
    #[error("the headers take {bytes} bytes where at most {max} are allowed")]
    HeadersTooLarge {
        /// Actual size, in bytes.
        bytes: usize,
        /// Largest allowed size, in bytes.
        max: usize,
    },
    /// A header has an empty name.
    #[error("a header has an empty name")]
    EmptyHeaderName,
    /// A header has the same name as an earlier one. Names are encrypted too, so the error does not
    /// quote them.
    #[error("header {} has the name of an earlier one", .index + 1)]
    RepeatedHeader {
        /// Index of the header, from 0.
        index: usize,
    },
}

impl From<ContentError> for DecodeError {
    fn from(error: ContentError) -> Self {
        match error {
            ContentError::TooLarge { .. } => Self::TooLarge("body"),
            ContentError::KeyTooLong { .. } | ContentError::DedupKey { .. } => {
                Self::TooLarge("key")
            }
            ContentError::TooManyHeaders { .. } | ContentError::HeadersTooLarge { .. } => {
                Self::TooLarge("user headers")
            }
            ContentError::EmptyHeaderName | ContentError::RepeatedHeader { .. } => {
                Self::Invalid("user header name")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header(name: &str, value: &[u8]) -> UserHeader {
        UserHeader { name: name.into(), value: Bytes::copy_from_slice(value) }
    }

    #[test]
    fn every_limit_of_the_content_has_its_own_error() {
        let refused = |key, headers: &[UserHeader], body: &[u8]| {
            Plaintext { key, headers, origin: None, body, is_compressed: false }
                .bytes()
                .expect_err("must be refused")
        };
        let body = vec![0; PLAINTEXT_BYTES_MAX + 1];
        let many: Vec<UserHeader> = (0..33).map(|i| header(&format!("h{i}"), b"")).collect();
        let large = [header("h", &vec![0; USER_HEADERS_BYTES_MAX])];
        let (bytes, max) = (PLAINTEXT_BYTES_MAX + 1, PLAINTEXT_BYTES_MAX);
        assert_eq!(refused(None, &[], &body), ContentError::TooLarge { bytes, max });
        assert_eq!(
            refused(None, &[header("h", b"")], &body[1..]),
            ContentError::TooLarge { bytes, max }
        );
        assert_eq!(
            refused(Some(&body[..257]), &[], b""),
            ContentError::KeyTooLong { bytes: 257, max: 256 }
        );
        assert_eq!(refused(None, &many, b""), ContentError::TooManyHeaders { count: 33, max: 32 });
        let (bytes, max) = (USER_HEADERS_BYTES_MAX + 1, USER_HEADERS_BYTES_MAX);
        assert_eq!(refused(None, &large, b""), ContentError::HeadersTooLarge { bytes, max });
        assert_eq!(refused(None, &[header("", b"")], b""), ContentError::EmptyHeaderName);
        let twice = [header("h", b"1"), header("h", b"2")];
        assert_eq!(refused(None, &twice, b""), ContentError::RepeatedHeader { index: 1 });
    }

    #[test]
    fn authentic_bytes_without_a_valid_message_are_refused() {
        let read = |plaintext: &[u8], has_key_hash| {
            Opened::read(Bytes::copy_from_slice(plaintext), has_key_hash, Arc::default())
        };
        let name = Err(DecodeError::Invalid("user header name"));
        assert_eq!(read(b"", false), Err(DecodeError::Truncated));
        assert_eq!(read(&[4], false), Err(DecodeError::Truncated));
        assert_eq!(read(&[4, 33], false), Err(DecodeError::TooLarge("user headers")));
        assert_eq!(read(&[4, 1, 0xff, 0xff, 1], false), Err(DecodeError::Truncated));
        assert_eq!(read(&[4, 1, 0, 1, 0xff, 0, 0], false), name);
        assert_eq!(read(&[4, 1, 0, 0, 0, 0], false), name);
        assert_eq!(read(&[4, 2, 0, 1, b'h', 0, 0, 0, 1, b'h', 0, 0], false), name);
        assert_eq!(read(&[8, 0], false), Err(DecodeError::Truncated));
        assert_eq!(read(&[16], false), Err(DecodeError::Invalid("form")));
        assert_eq!(read(&[4, 0], false), Err(DecodeError::Invalid("form")));
        assert_eq!(read(&[2], false), Err(DecodeError::Truncated));
        assert_eq!(read(&[2, 0, 0, 0, 9, 1], false), Err(DecodeError::Invalid("compressed body")));
        assert_eq!(read(&[2, 1, 0, 0, 1], false), Err(DecodeError::TooLarge("body")));
        assert_eq!(read(&[2], true), Err(DecodeError::Invalid("key flag")));
        assert_eq!(read(&[0], true), Err(DecodeError::Invalid("key flag")));
        assert_eq!(read(&[1, 0, 1, 7], false), Err(DecodeError::Invalid("key flag")));
        assert_eq!(
            read(&[&[1, 1, 1][..], &[7; 257]].concat(), true),
            Err(DecodeError::TooLarge("key"))
        );
        let body = vec![0; 1 + PLAINTEXT_BYTES_MAX + 1];
        assert_eq!(read(&body, false), Err(DecodeError::TooLarge("body")));
        assert_eq!(read(&[1, 0, 1, 7], true).unwrap().key.as_deref(), Some(&[7][..]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_valid_plaintext_has_exactly_one_encoding(
            plaintext in proptest::collection::vec(0..8u8, 0..40),
            keyed: bool,
        ) {
            if let Ok((opened, is_compressed)) = Opened::read_stored(Bytes::from(plaintext.clone()), keyed, Arc::default()) {
                let again = opened.plaintext(is_compressed);
                let mut bytes = Vec::new();
                again.write(&mut bytes);
                prop_assert_eq!(again.bytes(), Ok(bytes.len()));
                prop_assert_eq!(bytes, plaintext);
            }
        }
    }
}
